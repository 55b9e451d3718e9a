//! Imports a VRRP instance from `keepalived.conf`: its addresses, tracked scripts and notify
//! scripts. The keywords are those of keepalived.conf(5).
//!
//! keepalived moves addresses but no data. With `--directory`, the result is a module of kind
//! `mirror`, which fails over as the VRRP instance did. Without it, the result is a module of kind
//! `service`, which stays on one node.

use super::draft::{Application, Check, Draft, Replicate, VirtualIp, format_cidr, format_duration};
use super::{Import, ImportContext, Notes, Source, import_error, make_rendered_file};
use crate::ModuleKind;
use crate::templates::RenderedFile;
use fsrepl_types::report::Failure;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::net::IpAddr;
use std::str::Chars;
use std::time::Duration;

/// Keywords that need no conversion, because the behaviour is built in, detected automatically, or
/// specific to VRRP.
const BUILT_IN: [&str; 34] = [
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
    "priority",
    "promote_secondaries",
    "skip_check_adv_addr",
    "state",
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
    all.iter()
        .for_each(|statement| add_notes_for_top_level_statement(&mut notes, statement));
    let (unit, parts) = select_instance(name, &all, instance_name)?;
    let kind = if context.directories.is_empty() {
        ModuleKind::Service
    } else {
        ModuleKind::Mirror
    };
    let mut draft = Draft::new(kind, context.select_nodes(kind)?);
    if kind == ModuleKind::Service {
        let text = "keepalived moved the address between nodes, but this module stays on one. \
             Import it again with `--directory DIR` to create a mirror that fails over with the \
             contents of DIR. An empty directory is enough";
        notes.add_action_required_note(parts[0].line, unit, text);
    }
    for directory in &context.directories {
        draft.add_directory(Replicate {
            directory: directory.clone(),
            ..Replicate::default()
        });
    }
    let scripts = all
        .iter()
        .filter(|statement| statement.keyword() == "vrrp_script")
        .map(|script| (script.first_argument(), script))
        .collect();
    let mut reader = InstanceReader {
        notes,
        draft,
        scripts,
        files: Vec::new(),
        context,
        commands: BTreeMap::new(),
        has_notify_master: parts
            .iter()
            .flat_map(|part| &part.block)
            .any(|inner| inner.keyword() == "notify_master"),
    };
    parts.iter().for_each(|part| reader.read_instance(part));
    reader.infer_preferred_node(&parts);
    reader.convert_notify_scripts();
    reader.draft.replace_unsupported_on_failure_actions();
    Ok(Import::new(
        Some(unit.to_owned()),
        &reader.draft,
        reader.files,
        reader.notes.notes,
    ))
}

/// Adds notes for a top-level statement that is not part of an instance.
fn add_notes_for_top_level_statement(notes: &mut Notes, statement: &Statement) {
    let (line, keyword) = (statement.line, statement.keyword());
    match keyword {
        "vrrp_script" | "vrrp_instance" | "vrrp_sync_group" => {}
        "global_defs" => {
            if let Some(inner) = statement
                .block
                .iter()
                .find(|inner| inner.keyword() == "notification_email")
            {
                notes.add_action_required_note(
                    inner.line,
                    "notification_email",
                    "configure the recipients in [notify] of cluster.toml",
                );
            }
            let others = statement
                .block
                .iter()
                .map(Statement::keyword)
                .filter(|word| !word.contains("email") && !word.starts_with("smtp"));
            let others: Vec<&str> = others.collect();
            if !others.is_empty() {
                notes.add_info(
                    line,
                    keyword,
                    format!(
                        "these settings apply to keepalived itself and were not imported: {}",
                        others.join(", ")
                    ),
                );
            }
        }
        "virtual_server" | "virtual_server_group" => {
            let text = "it balances clients across servers. A module of kind `farm` does that \
                 without a separate load balancer; see docs/farm.md";
            notes.add_action_required_note(line, keyword, text);
        }
        _ if keyword.starts_with("include") => {
            notes.add_action_required_note(
                line,
                keyword,
                format!(
                    "{} was not found: copy it next to the file, or paste its content into the \
                     file, and import again",
                    statement.first_argument()
                ),
            );
        }
        _ if keyword.starts_with(['$', '@']) => {
            notes.add_action_required_note(
                line,
                keyword,
                "`$` definitions and `@` conditions are not supported: expand them manually and \
                 import again",
            );
        }
        _ => notes.add_action_required_note(line, keyword, NOT_IMPORTED),
    }
}

const NOT_IMPORTED: &str = "it was not imported. Check what it does and whether you need it";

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
            .flat_map(|line| &line.words);
        let members = names.filter_map(|name| {
            with_keyword("vrrp_instance").find(|instance| instance.first_argument() == name)
        });
        let parts: Vec<&Statement> = members.chain([group]).collect();
        units.push((group.first_argument(), parts));
    }
    for instance in with_keyword("vrrp_instance") {
        if !units
            .iter()
            .any(|(_, parts)| parts.iter().any(|part| std::ptr::eq(*part, instance)))
        {
            units.push((instance.first_argument(), vec![instance]));
        }
    }
    let names: Vec<&str> = units.iter().map(|(name, _)| *name).collect();
    let has = |unit: &(&str, Vec<&Statement>), name| {
        unit.0 == name || unit.1.iter().any(|part| part.first_argument() == name)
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
    scripts: BTreeMap<&'a str, &'a Statement>,
    files: Vec<RenderedFile>,
    context: &'a ImportContext,
    /// The `notify_*` statements (commands that keepalived runs on a state change), by keyword.
    commands: BTreeMap<&'a str, &'a Statement>,
    /// True if a `notify_master` command may start the application on the master only.
    has_notify_master: bool,
}

impl<'a> InstanceReader<'a> {
    /// Reads an instance or a sync group.
    fn read_instance(&mut self, part: &'a Statement) {
        let interface = part
            .block
            .iter()
            .find(|inner| inner.keyword() == "interface")
            .map(Statement::first_argument);
        for inner in &part.block {
            let (line, keyword) = (inner.line, inner.keyword());
            match keyword {
                "virtual_ipaddress" | "virtual_ipaddress_excluded" => inner
                    .block
                    .iter()
                    .for_each(|one| self.read_address(one, interface)),
                "track_script" => inner
                    .block
                    .iter()
                    .for_each(|one| self.convert_tracked_script_to_check(one)),
                "track_interface" => inner.block.iter().for_each(|one| {
                    let name = one.keyword();
                    let check = Check {
                        name: name.into(),
                        kind: "interface",
                        interface: Some(name.into()),
                        ..Check::default()
                    };
                    self.draft.add_check(Check {
                        on_failure: "wait",
                        ..check
                    });
                }),
                "notify_master" | "notify_backup" | "notify_fault" | "notify_stop" => {
                    if self.commands.insert(keyword, inner).is_some() {
                        self.notes.add_action_required_note(
                            line,
                            keyword,
                            "it appears several times: only the last one was imported",
                        );
                    }
                }
                "notify" | "smtp_alert" | "notify_priority_changes" => {
                    self.notes.add_action_required_note(
                        line,
                        keyword,
                        "configure notifications about state changes in [notify] of cluster.toml",
                    );
                }
                "virtual_routes" | "virtual_rules" => {
                    self.notes.add_action_required_note(
                        line,
                        keyword,
                        "routes and rules do not move with the address: add them in the `start` \
                         script and remove them in `stop`",
                    );
                }
                "group" if part.keyword() == "vrrp_sync_group" => {}
                "nopreempt" | "preempt_delay" => {}
                _ if BUILT_IN.contains(&keyword) => {}
                _ => self
                    .notes
                    .add_action_required_note(line, keyword, NOT_IMPORTED),
            }
        }
    }

    /// Reads `ADDRESS[/PREFIX] [dev INTERFACE] …`.
    fn read_address(&mut self, one: &Statement, interface: Option<&str>) {
        let (text, mask) = one
            .keyword()
            .split_once('/')
            .map_or((one.keyword(), None), |(text, mask)| (text, Some(mask)));
        let Ok(ip) = text.parse::<IpAddr>() else {
            return self.notes.add_action_required_note(
                one.line,
                one.keyword(),
                "it is not an IP address: add [[virtual_ip]] with address = \"ADDRESS/PREFIX\"",
            );
        };
        let host_prefix = if ip.is_ipv4() { 32 } else { 128 };
        let given = mask
            .and_then(|mask| mask.parse().ok())
            .or_else(|| (self.context.prefix_of)(ip));
        let device = one
            .words
            .iter()
            .skip_while(|word| *word != "dev")
            .nth(1)
            .map(String::as_str);
        self.draft.virtual_ip.push(VirtualIp {
            // Without a prefix length, keepalived uses /32 (or /128 for IPv6).
            address: format_cidr(ip, given.unwrap_or(host_prefix)),
            interface: device.or(interface).map(str::to_owned),
            on_loss: (self.draft.kind == ModuleKind::Mirror).then_some("failover"),
            reset_connections: None,
        });
    }

    /// Converts a tracked `vrrp_script` to a check.
    fn convert_tracked_script_to_check(&mut self, tracked: &Statement) {
        let name = tracked.keyword();
        // Instances of one sync group may track the same script.
        if self.draft.check.iter().any(|check| check.name == name) {
            return;
        }
        let Some(script) = self.scripts.get(name).copied() else {
            return self.notes.add_action_required_note(
                tracked.line,
                name,
                "there is no vrrp_script of that name, so no check was created",
            );
        };
        let get = |keyword: &str| script.block.iter().find(|inner| inner.keyword() == keyword);
        let Some(command) = get("script") else {
            return self.notes.add_action_required_note(
                script.line,
                name,
                "it has no `script`, so no check was created",
            );
        };
        let tracked_weight = tracked
            .words
            .iter()
            .skip_while(|word| *word != "weight")
            .nth(1);
        let has_weight = tracked_weight
            .map(String::as_str)
            .or_else(|| get("weight").map(Statement::first_argument))
            .is_some_and(|weight| weight != "0");
        // `wait` corresponds to keepalived's FAULT state. A weighted script only changes the
        // priority, so it may test an application that `notify_master` starts. It then always fails
        // on the backup, and `wait` would keep both nodes from serving.
        let needs_application = has_weight && self.has_notify_master;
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
        for inner in &script.block {
            if ![
                "script",
                "weight",
                "interval",
                "timeout",
                "rise",
                "fall",
                "user",
                "init_fail",
            ]
            .contains(&inner.keyword())
            {
                self.notes
                    .add_action_required_note(inner.line, inner.keyword(), NOT_IMPORTED);
            }
        }
        let seconds =
            |keyword| get(keyword).and_then(|inner| parse_seconds(inner.first_argument()));
        let times = |keyword| {
            get(keyword)
                .and_then(|inner| inner.first_argument().parse().ok())
                .filter(|times| (1..=1000).contains(times))
        };
        let interval = seconds("interval").unwrap_or(Duration::from_secs(1));
        let timeout = seconds("timeout").unwrap_or(interval).min(interval);
        let is_valid_file_name = name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
        let path = if is_valid_file_name {
            format!("check-{name}")
        } else {
            format!("check-line-{}", script.line)
        };
        self.add_script(
            &path,
            command,
            command.first_argument(),
            &format!("vrrp_script {name}"),
        );
        self.draft.add_check(Check {
            name: name.into(),
            kind: "script",
            script: Some(path),
            interval: Some(format_duration(interval)),
            timeout: Some(format_duration(timeout)),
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

    /// Creates a script at `path` that runs keepalived's command.
    fn add_script(&mut self, path: &str, statement: &Statement, command: &str, origin: &str) {
        let program = command.split_whitespace().next().unwrap_or_default();
        if command.contains('$') {
            self.notes.add_action_required_note(
                statement.line,
                origin,
                format!("`{path}` contains a `$`: replace it with its value from keepalived.conf"),
            );
        }
        if program.starts_with('/') && !(self.context.file_exists)(program) {
            self.notes.add_action_required_note(
                statement.line,
                origin,
                format!(
                    "{program} does not exist on this node: install it, or correct its path in \
                     the script `{path}`"
                ),
            );
        } else if program.contains("/keepalived/") {
            let text = format!(
                "{program} is needed on both nodes, but uninstalling keepalived may delete it: \
                 move it into the module's directory, and update its path in the script `{path}`"
            );
            self.notes
                .add_action_required_note(statement.line, origin, text);
        }
        self.files.push(make_rendered_file(
            path,
            format!("#!/bin/sh\n# {origin} of keepalived.conf\n{command}\n"),
            true,
        ));
    }

    /// Infers the preferred node from the instance's `state`. The file describes only the server
    /// that it came from, so MASTER selects the local node and any other state selects the peer.
    fn infer_preferred_node(&mut self, parts: &[&Statement]) {
        let values = |keyword: &'static str| {
            parts
                .iter()
                .flat_map(|part| &part.block)
                .filter(move |inner| inner.keyword() == keyword)
        };
        let (Some(state), [one, other]) = (values("state").next(), self.draft.nodes.as_slice())
        else {
            return;
        };
        if values("nopreempt").next().is_some() || self.draft.kind != ModuleKind::Mirror {
            return;
        }
        let (local, remote) = if self.context.local_node.as_ref() == Some(other) {
            (other, one)
        } else {
            (one, other)
        };
        let preferred = if state.first_argument() == "MASTER" {
            local.clone()
        } else {
            remote.clone()
        };
        let text = format!(
            "preferred_node was set to {preferred}, because this keepalived.conf has `state {}` \
             and is assumed to come from {local}: check that this is correct",
            state.first_argument()
        );
        self.notes.add_info(state.line, "state", text);
        (self.draft.preferred_node, self.draft.failback) = (Some(preferred), Some(true));
    }

    /// Converts the notify scripts to the application's start and stop scripts.
    fn convert_notify_scripts(&mut self) {
        let command = |keyword| self.commands.get(keyword).copied();
        let (master, backup) = (command("notify_master"), command("notify_backup"));
        let others: Vec<&Statement> = ["notify_fault", "notify_stop"]
            .into_iter()
            .filter_map(command)
            .collect();
        let stop = backup.or(others.first().copied());
        if master.is_none() && stop.is_none() {
            return;
        }
        for other in others.into_iter().filter(|other| {
            stop.is_some_and(|stop| stop.first_argument() != other.first_argument())
        }) {
            self.notes.add_action_required_note(
                other.line,
                other.keyword(),
                "a module has only one stop script: move this script's actions into `stop`",
            );
        }
        for (path, statement) in [("start", master), ("stop", stop)] {
            match statement {
                Some(statement) => {
                    if statement.words.len() > 2 {
                        self.notes.add_info(
                            statement.line,
                            statement.keyword(),
                            "it ran as another user, but module scripts run as root",
                        );
                    }
                    self.add_script(
                        path,
                        statement,
                        statement.first_argument(),
                        statement.keyword(),
                    );
                }
                None => {
                    self.notes.add_action_required_note(
                        0,
                        path,
                        format!(
                            "keepalived.conf has no notify script to {path} the application, so \
                             the module's `{path}` script is empty: add the commands to it"
                        ),
                    );
                    self.files.push(make_rendered_file(
                        path,
                        "#!/bin/sh\n# keepalived had no notify script for this state change.\n",
                        true,
                    ));
                }
            }
        }
        self.draft.application = Some(Application {
            start: "start",
            stop: "stop",
            ..Application::default()
        });
    }
}

/// Parses a duration in seconds, which keepalived allows to be fractional.
fn parse_seconds(text: &str) -> Option<Duration> {
    text.parse()
        .ok()
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
        .filter(|time| time.as_millis() > 0 && time.as_secs() < 1 << 24)
}

// The parser of `keepalived.conf`, which consists of words and blocks in braces.

/// The maximum nesting depth of blocks. Real files have three levels.
const MAX_DEPTH: usize = 16;

/// A keyword with its arguments and block.
#[derive(Debug, Default)]
struct Statement {
    line: u32,
    words: Vec<String>,
    block: Vec<Statement>,
}

impl Statement {
    fn keyword(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    /// Returns the first argument, or an empty string.
    fn first_argument(&self) -> &str {
        self.words.get(1).map_or("", String::as_str)
    }
}

#[derive(Debug, PartialEq)]
enum Token {
    Word(String),
    Open,
    Close,
}

/// Parses a file into statements.
///
/// # Errors
/// Returns the line number and a description of the first syntax error.
fn parse_statements(text: &str) -> Result<Vec<Statement>, (u32, &'static str)> {
    // A stack with the statements of each open block. Each block belongs to the last statement of
    // the block below it.
    let mut open: Vec<Vec<Statement>> = vec![Vec::new()];
    for (content, line) in text.lines().zip(1..) {
        let mut begun = false;
        for token in tokenize(content).ok_or((line, "unterminated quotation mark"))? {
            let within = open
                .last_mut()
                .expect("the block stack should not be empty");
            match token {
                Token::Word(word) if begun => within
                    .last_mut()
                    .expect("the current statement should exist")
                    .words
                    .push(word),
                Token::Word(word) => {
                    within.push(Statement {
                        line,
                        words: vec![word],
                        block: Vec::new(),
                    });
                    begun = true;
                }
                Token::Open if within.is_empty() => return Err((line, "this block has no name")),
                Token::Open if open.len() > MAX_DEPTH => {
                    return Err((line, "blocks are nested too deeply"));
                }
                Token::Open => {
                    open.push(Vec::new());
                    begun = false;
                }
                Token::Close => {
                    let block = open.pop().expect("the block stack should not be empty");
                    let opener = open.last_mut().and_then(|within| within.last_mut());
                    opener.ok_or((line, "unmatched closing brace"))?.block = block;
                    begun = false;
                }
            }
        }
    }
    let all = open.remove(0);
    match all.last() {
        Some(last) if !open.is_empty() => Err((last.line, "this block is not closed")),
        _ => Ok(all),
    }
}

/// Splits a line into tokens. Returns `None` if a quotation mark is unterminated.
fn tokenize(line: &str) -> Option<Vec<Token>> {
    let mut tokens = Vec::new();
    let mut chars = line.chars().peekable();
    while let Some(&ch) = chars.peek() {
        match ch {
            '#' | '!' => break,
            '{' | '}' => {
                chars.next();
                tokens.push(if ch == '{' { Token::Open } else { Token::Close });
            }
            _ if ch.is_whitespace() => drop(chars.next()),
            _ => tokens.push(Token::Word(read_word(&mut chars)?)),
        }
    }
    Some(tokens)
}

/// Reads a word up to the next space or brace. Inside quotation marks and `${NAME}`, these are
/// ordinary characters.
fn read_word(chars: &mut Peekable<Chars<'_>>) -> Option<String> {
    let mut word = String::new();
    while let Some(&ch) = chars.peek() {
        match ch {
            '"' | '\'' => {
                chars.next();
                loop {
                    match chars.next()? {
                        '\\' if chars.peek() == Some(&ch) => word.extend(chars.next()),
                        end if end == ch => break,
                        other => word.push(other),
                    }
                }
            }
            '{' if word.ends_with('$') => {
                for inner in chars.by_ref() {
                    word.push(inner);
                    if inner == '}' {
                        break;
                    }
                }
            }
            '{' | '}' | '#' | '!' => break,
            _ if ch.is_whitespace() => break,
            _ => {
                chars.next();
                word.push(ch);
            }
        }
    }
    Some(word)
}
