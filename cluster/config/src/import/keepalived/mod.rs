//! Imports a VRRP instance from `keepalived.conf`: its addresses, tracked scripts and notify
//! scripts. The keywords are those of keepalived.conf(5).
//!
//! keepalived moves addresses but no data, so the result is a mirror without data unless
//! `--directory` is given.

mod parser;
mod scripts;

use super::draft::{Check, Draft, Replicate, VirtualIp, format_cidr, format_duration};
use super::{Import, ImportContext, Notes, Source, import_error};
use crate::ModuleKind;
use crate::parse::is_valid_address_label;
use crate::templates::RenderedFile;
use fsrepl_types::report::Failure;
use parser::{Statement, parse_statements, report_unused};
use scripts::{Account, Command};
use std::cmp::Ordering;
use std::net::IpAddr;
use std::time::Duration;

/// keepalived's default priority.
const DEFAULT_PRIORITY: u8 = 100;

/// Keywords that need no conversion, because the behaviour is built in, detected automatically, or
/// specific to VRRP.
const BUILT_IN: [&str; 32] = [
    "accept",
    "advert_int",
    "authentication",
    "check_unicast_src",
    "debug",
    "dont_track_primary",
    "down_timer_adverts",
    "garp_extra_if",
    "garp_lower_prio_delay",
    "garp_lower_prio_repeat",
    "garp_master_delay",
    "garp_master_refresh",
    "garp_master_refresh_repeat",
    "garp_master_repeat",
    "global_tracking",
    "interface",
    "kernel_rx_buf_size",
    "linkbeat_use_polling",
    "mcast_dst_ip",
    "mcast_src_ip",
    "native_ipv6",
    "preempt",
    "promote_secondaries",
    "skip_check_adv_addr",
    "strict_mode",
    "track_src_ip",
    "unicast_fault_no_peer",
    "unicast_peer",
    "unicast_src_ip",
    "unicast_ttl",
    "version",
    "virtual_router_id",
];

/// Converts a VRRP instance in `source` to a module. `instance` names it, and may be omitted if the
/// file has only one.
///
/// # Errors
/// Fails if the file is invalid, or if it has several instances and none is selected.
pub fn import_module(
    name: &str,
    source: Source,
    instance_name: Option<&str>,
    context: &ImportContext,
) -> Result<Import, Failure> {
    let mut notes = Notes {
        lines: source.lines,
        ..Notes::new(name)
    };
    let all = parse_statements(&source.text).map_err(|(line, reason)| {
        let (file, line) = notes.original_location(line);
        import_error(format!("{file}:{line}: {reason}"), "correct the file")
    })?;
    let (unit, parts) = select_instance(name, &all, instance_name)?;
    let kind = ModuleKind::Mirror;
    let mut draft = Draft::new(kind, context.select_nodes(kind)?);
    if context.directories.is_empty() {
        notes.add_info(parts[0].line, unit, draft.declare_dataless());
    }
    for directory in &context.directories {
        draft.add_directory(Replicate {
            directory: directory.clone(),
            ..Replicate::default()
        });
    }
    let globals = || {
        let blocks = all
            .iter()
            .filter(|statement| statement.keyword() == "global_defs");
        blocks.flat_map(|statement| &statement.block)
    };
    let mut reader = InstanceReader {
        notes,
        draft,
        all: &all,
        files: Vec::new(),
        context,
        script_user: Account::take_from_block(globals(), "script_user"),
        has_script_security: globals()
            .any(|statement| statement.keyword() == "enable_script_security"),
        has_start_command: parts
            .iter()
            .any(|part| part.find("notify_master").or(part.find("notify")).is_some()),
    };
    parts
        .iter()
        .for_each(|part| reader.read_instance(part, &parts));
    reader.infer_preferred_node(&parts);
    reader.convert_notify_scripts(&parts);
    all.iter()
        .for_each(|statement| add_notes_for_top_level_statement(&mut reader.notes, statement));
    report_unused(&all, &mut reader.notes);
    reader.draft.replace_unsupported_on_failure_actions();
    Ok(Import::new(
        Some(unit.to_owned()),
        &reader.draft,
        reader.files,
        reader.notes.notes,
    ))
}

/// Adds notes for a top-level statement that was not converted.
fn add_notes_for_top_level_statement(notes: &mut Notes, statement: &Statement) {
    match statement.keyword() {
        _ if statement.is_used() => {}
        "vrrp_instance" | "vrrp_sync_group" => {
            let name = statement.name();
            let text =
                format!("{name} is not part of this module: import it with --instance {name}");
            statement.report_info(notes, text);
        }
        "vrrp_script" => {
            let text = format!("no imported instance uses {}", statement.name());
            statement.report_info(notes, text);
        }
        "global_defs" => {
            statement.take(0);
            for inner in statement.block.iter().filter(|inner| !inner.is_used()) {
                match inner.keyword() {
                    "notification_email" => inner.report_action(
                        notes,
                        "configure the recipients in [notify] of cluster.toml",
                    ),
                    keyword
                        if keyword.starts_with(['$', '@']) || keyword.starts_with("include") => {}
                    _ => inner.report_info(notes, "it applies only to keepalived itself"),
                }
            }
        }
        "virtual_server" | "virtual_server_group" => statement.report_action(
            notes,
            "it balances clients across servers. A module of kind `farm` does that without a \
             separate load balancer; see docs/addresses.md",
        ),
        _ => {}
    }
}

/// Selects an instance, or a sync group with its instances, which move together. Also returns the
/// module's name.
fn select_instance<'a>(
    file: &str,
    all: &'a [Statement],
    instance_name: Option<&str>,
) -> Result<(&'a str, Vec<&'a Statement>), Failure> {
    let with_keyword = |keyword: &'static str| {
        all.iter()
            .filter(move |statement| statement.keyword() == keyword)
    };
    let mut units: Vec<(&str, Vec<&Statement>)> = Vec::new();
    for group in with_keyword("vrrp_sync_group") {
        let names = group
            .block
            .iter()
            .filter(|inner| inner.keyword() == "group")
            .flat_map(|inner| &inner.block)
            .flat_map(Statement::peek_all);
        let members = names.filter_map(|name| {
            with_keyword("vrrp_instance").find(|instance| instance.name() == name)
        });
        let parts: Vec<&Statement> = members.chain([group]).collect();
        units.push((group.name(), parts));
    }
    for instance in with_keyword("vrrp_instance") {
        if !units
            .iter()
            .any(|(_, parts)| parts.iter().any(|part| std::ptr::eq(*part, instance)))
        {
            units.push((instance.name(), vec![instance]));
        }
    }
    let names: Vec<&str> = units.iter().map(|(name, _)| *name).collect();
    let has = |unit: &(&str, Vec<&Statement>), name| {
        unit.0 == name || unit.1.iter().any(|part| part.name() == name)
    };
    let index = match (instance_name, units.len()) {
        (_, 0) => {
            return Err(import_error(
                format!("{file} has no vrrp_instance"),
                "specify the keepalived.conf of a server that has virtual addresses",
            ));
        }
        (None, 1) => 0,
        (None, _) => {
            let hint = format!(
                "each instance becomes a separate module: select one with --instance {}",
                names[0]
            );
            return Err(import_error(
                format!("{file} has several instances: {}", names.join(", ")),
                hint,
            ));
        }
        (Some(name), _) => units
            .iter()
            .position(|unit| has(unit, name))
            .ok_or_else(|| {
                import_error(
                    format!("{file} has no instance {name}"),
                    format!("select one of these with --instance: {}", names.join(", ")),
                )
            })?,
    };
    Ok(units.swap_remove(index))
}

struct InstanceReader<'a> {
    notes: Notes,
    draft: Draft,
    /// The top-level statements of the file.
    all: &'a [Statement],
    files: Vec<RenderedFile>,
    context: &'a ImportContext,
    /// The account for commands that name none.
    script_user: Option<Account<'a>>,
    /// True if keepalived refuses to run a program as root that another user can change.
    has_script_security: bool,
    /// True if a notify command may start the application on the master only.
    has_start_command: bool,
}

impl<'a> InstanceReader<'a> {
    /// Reads an instance or a sync group, which is one of the `parts` of the module.
    fn read_instance(&mut self, part: &'a Statement, parts: &[&Statement]) {
        part.take(1);
        for inner in &part.block {
            match inner.keyword() {
                "virtual_ipaddress" | "virtual_ipaddress_excluded" => {
                    for one in inner.take_block() {
                        self.read_address(one, part.find("interface"));
                    }
                }
                "track_script" => {
                    for one in inner.take_block() {
                        self.convert_tracked_script_to_check(one);
                    }
                }
                "track_interface" => {
                    for name in inner
                        .take_block()
                        .iter()
                        .filter_map(|statement| statement.take(0))
                    {
                        self.draft.add_check(Check {
                            name: name.into(),
                            kind: "interface",
                            interface: Some(name.into()),
                            on_failure: "wait",
                            ..Check::default()
                        });
                    }
                }
                "smtp_alert" | "notify_priority_changes" => inner.report_action(
                    &mut self.notes,
                    "configure notifications about state changes in [notify] of cluster.toml",
                ),
                "virtual_routes" | "virtual_rules" => inner.report_action(
                    &mut self.notes,
                    "routes and rules do not move with the address: add them in the `start` \
                     script and remove them in `stop`",
                ),
                "preempt_delay" => inner.report_info(
                    &mut self.notes,
                    "the delay of a failback is `settle` in [times] of cluster.toml",
                ),
                "group" if part.keyword() == "vrrp_sync_group" => {
                    for line in inner.take_block() {
                        for (index, name) in line.peek_all().enumerate() {
                            if parts.iter().any(|member| member.name() == name) {
                                line.take(index);
                            }
                        }
                    }
                }
                _ => {}
            }
        }
        for inner in &part.block {
            if BUILT_IN.contains(&inner.keyword()) && !inner.is_used() {
                inner.report_info(&mut self.notes, "understudy needs no such setting");
            }
        }
    }

    /// Reads `ADDRESS[/PREFIX] [dev INTERFACE] [label LABEL]`. `interface` is the instance's
    /// directive of that name.
    fn read_address(&mut self, one: &Statement, interface: Option<&Statement>) {
        let (ip, prefix) = match one.keyword().split_once('/') {
            Some((ip, prefix)) => (ip.parse::<IpAddr>(), prefix.parse().map(Some)),
            None => (one.keyword().parse(), Ok(None)),
        };
        let (Ok(ip), Ok(prefix)) = (ip, prefix) else {
            return one.report_action(
                &mut self.notes,
                "it is not an IP address: add [[virtual_ip]] with address = \"ADDRESS/PREFIX\"",
            );
        };
        one.take(0);
        let host_prefix = if ip.is_ipv4() { 32 } else { 128 };
        let prefix = prefix.or_else(|| (self.context.prefix_of)(ip));
        let interface = one.take_option("dev").or_else(|| interface?.take(1));
        let mut label = one.take_option("label");
        let is_valid = |label: &str| {
            ip.is_ipv4() && interface.is_some_and(|name| is_valid_address_label(label, name))
        };
        if let Some(label) = label.take_if(|label| !is_valid(label)) {
            let text = format!(
                "{label} was not imported: a label must have the form INTERFACE:NAME, and belong \
                 to an IPv4 address"
            );
            self.notes.add_action_required_note(one.line, "label", text);
        }
        self.draft.virtual_ip.push(VirtualIp {
            // Without a prefix length, keepalived uses /32 (or /128 for IPv6).
            address: format_cidr(ip, prefix.unwrap_or(host_prefix)),
            interface: interface.map(str::to_owned),
            label: label.map(str::to_owned),
            on_loss: Some("failover"),
            reset_connections: None,
        });
    }

    /// Converts a tracked `vrrp_script` to a check.
    fn convert_tracked_script_to_check(&mut self, tracked: &Statement) {
        let name = tracked.keyword();
        let is_named = |statement: &&Statement| {
            statement.keyword() == "vrrp_script" && statement.name() == name
        };
        let Some(script) = self.all.iter().rfind(is_named) else {
            let text = "there is no vrrp_script of that name, so no check was created";
            return tracked.report_action(&mut self.notes, text);
        };
        // Instances of one sync group may track the same script.
        if script.is_used() {
            return tracked.report_info(&mut self.notes, "the module already has this check");
        }
        let Some((line, text)) = script
            .find("script")
            .and_then(|statement| Some((statement.line, statement.take(1)?)))
        else {
            let text = "it has no `script`, so no check was created";
            return tracked.report_action(&mut self.notes, text);
        };
        tracked.take(0);
        script.take(1);
        let default_weight = script.find("weight").and_then(|inner| inner.take(1));
        let weight = tracked.take_option("weight").or(default_weight);
        let has_weight = weight.is_some_and(|weight| weight != "0");
        // `wait` corresponds to keepalived's FAULT state. A weighted script only changes the
        // priority, so it may test an application that `notify_master` starts. It then always fails
        // on the backup, and `wait` would keep both nodes from serving.
        let needs_application = has_weight && self.has_start_command;
        if has_weight {
            let text = if needs_application {
                "its weight is ignored: the check runs only on the primary, and its failure causes \
                 a failover. If it also passes on a healthy backup, set on_failure = \"wait\""
            } else {
                "its weight is ignored: a node does not hold the address while this check fails \
                 there, even if it fails on both nodes"
            };
            self.notes.add_info(tracked.line, name, text);
        }
        let seconds = |keyword| script.find(keyword)?.take_parsed(parse_seconds);
        let times = |keyword| {
            let parse = |text: &str| text.parse().ok().filter(|times| (1..=1000).contains(times));
            script.find(keyword)?.take_parsed(parse)
        };
        let interval = seconds("interval").unwrap_or(Duration::from_secs(1));
        let timeout = seconds("timeout").unwrap_or(interval);
        if timeout > interval {
            let text = "its timeout was reduced to its interval";
            self.notes.add_info(script.line, name, text);
        }
        let is_valid_file_name = name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
        let path = if is_valid_file_name {
            format!("check-{name}")
        } else {
            format!("check-line-{}", script.line)
        };
        let command = Command {
            line,
            origin: format!("vrrp_script {name}"),
            text: text.to_owned(),
            account: Account::take_from_block(script.block.iter(), "user"),
        };
        self.add_script(&path, &[command]);
        self.draft.add_check(Check {
            name: name.into(),
            kind: "script",
            script: Some(path),
            interval: Some(format_duration(interval)),
            timeout: Some(format_duration(timeout.min(interval))),
            rise: times("rise"),
            fall: Some(times("fall").unwrap_or(1)),
            on_failure: if needs_application {
                "failover"
            } else {
                "wait"
            },
            ..Check::default()
        });
    }

    /// Infers the preferred node. keepalived prefers the server with the higher priority, but the
    /// file describes only one server. Its priority is therefore compared with the default, and
    /// `state` decides if they are equal.
    fn infer_preferred_node(&mut self, parts: &[&Statement]) {
        let list = |keyword: &'static str| parts.iter().filter_map(move |part| part.find(keyword));
        let directives = || list("priority").chain(list("state"));
        let nodes = self.draft.nodes.as_slice();
        let ([one, other], None) = (nodes, list("nopreempt").next()) else {
            for directive in directives().chain(list("nopreempt")) {
                let text = "the module has no preferred node, and stays where it is running";
                directive.report_info(&mut self.notes, text);
            }
            return;
        };
        let parse_priority = |text: &str| text.parse::<u8>().ok();
        let priority = list("priority").find_map(|inner| inner.take_parsed(parse_priority));
        let parse_state =
            |text: &str| matches!(text, "MASTER" | "BACKUP").then(|| text == "MASTER");
        let is_master = list("state").find_map(|inner| inner.take_parsed(parse_state));
        let Some(first) = directives().find(|inner| inner.is_used()) else {
            return;
        };
        let is_local_preferred = match priority.map(|priority| priority.cmp(&DEFAULT_PRIORITY)) {
            None | Some(Ordering::Equal) => is_master == Some(true),
            Some(order) => order == Ordering::Greater,
        };
        let (local, remote) = if self.context.local_node.as_ref() == Some(other) {
            (other, one)
        } else {
            (one, other)
        };
        let preferred = if is_local_preferred { local } else { remote };
        let used = directives().filter(|inner| inner.is_used());
        let used: Vec<String> = used
            .map(|inner| format!("`{} {}`", inner.keyword(), inner.name()))
            .collect();
        let text = format!(
            "preferred_node was set to {preferred}, because this keepalived.conf has {} and is \
             assumed to come from {local}: check that {preferred} had the higher priority",
            used.join(" and ")
        );
        let is_doubtful = is_master != Some(is_local_preferred);
        self.notes
            .add_note(is_doubtful, first.line, first.keyword().into(), text);
        for directive in directives().filter(|inner| !inner.is_used()) {
            let text = "it was not used to select the module's preferred node";
            directive.report_info(&mut self.notes, text);
        }
        (self.draft.preferred_node, self.draft.failback) = (Some(preferred.clone()), Some(true));
    }
}

/// Parses a duration in seconds, which keepalived allows to be fractional.
fn parse_seconds(text: &str) -> Option<Duration> {
    text.parse()
        .ok()
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
        .filter(|time| time.as_millis() > 0 && time.as_secs() < 1 << 24)
}
