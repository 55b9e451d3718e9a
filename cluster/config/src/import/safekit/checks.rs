//! Converts SafeKit's `<errd>` (process monitoring) and `<check>` elements to health checks and
//! their failure policies.

use super::reader::{Attributes, Reader, child_elements};
use super::vip::parse_ip;
use crate::import::draft::{Check, Draft, format_duration};
use roxmltree::Node;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

/// SafeKit's default interval and timeout, used when only one of them is set.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// Converts the `action` attribute to a failure policy. An unsupported action adds a note and
/// becomes `log`. `fallback` is SafeKit's default.
fn read_failure_policy(
    reader: &mut Reader<'_>,
    attrs: &mut Attributes,
    fallback: &str,
    element: &str,
) -> &'static str {
    match attrs.take("action").as_deref().unwrap_or(fallback) {
        "restart" => "restart",
        "stopstart" => "failover",
        "stop" => "stop",
        "wait" => "wait",
        "noaction" => "log",
        other => {
            let text = format!(
                "action=\"{other}\" calls a custom script, which is not supported, so a failure \
                 is only logged. Set `on_failure`"
            );
            reader
                .notes
                .add_action_required_note(attrs.line, element, text);
            "log"
        }
    }
}

/// Returns true if SafeKit ran the check on the node that runs the application, or before the
/// application's start, according to its `when` attribute. Otherwise adds an import note.
fn validate_check_when_attribute(
    reader: &mut Reader<'_>,
    when: Option<String>,
    line: u32,
    element: &str,
) -> bool {
    match when.as_deref() {
        None | Some("prim" | "both" | "pre") => true,
        Some(other) => {
            let text = format!(
                "this check had when=\"{other}\" and was not imported, because checks run only \
                 on the serving node"
            );
            reader.notes.add_action_required_note(line, element, text);
            false
        }
    }
}

pub(super) fn read_process_checks<'a>(
    reader: &mut Reader<'a>,
    node: Node<'a, 'a>,
    draft: &mut Draft,
) {
    let mut attrs = reader.read_attributes(node);
    let poll = reader.take_duration(&mut attrs, "polltimer", "s");
    for child in child_elements(node) {
        if child.tag_name().name() == "proc" {
            read_process_check(reader, child, draft, poll);
        } else {
            reader.report_unknown_element(child);
        }
    }
}

fn read_process_check<'a>(
    reader: &mut Reader<'a>,
    node: Node<'a, 'a>,
    draft: &mut Draft,
    poll: Option<Duration>,
) {
    let element = "<proc>";
    let mut attrs = reader.read_attributes(node);
    let (line, name) = (attrs.line, attrs.take("name").unwrap_or_default());
    let (class, service) = (
        attrs.take("class"),
        attrs.consume_attribute_and_compare("service", "yes"),
    );
    let on_failure = read_failure_policy(reader, &mut attrs, "stopstart", element);
    let min_count = reader
        .take_number::<i32>(&mut attrs, "atleast")
        .unwrap_or(1);
    let after = reader
        .take_number::<u32>(&mut attrs, "start_after")
        .unwrap_or(0);
    let selectors: Vec<String> = ["nameregex", "argregex"]
        .iter()
        .filter_map(|name| attrs.take(name))
        .collect();
    let max_count = reader.take_number::<i32>(&mut attrs, "atmax").unwrap_or(-1);
    reader.report_unsupported_attributes_with_hint(
        &mut attrs,
        &["restart_services"],
        "a restart always applies to the whole application",
    );
    if !validate_check_when_attribute(reader, class, line, element) {
        return;
    }
    if max_count >= 0 {
        reader.notes.add_action_required_note(
            line,
            element,
            format!(
                "{name}: atmax=\"{max_count}\" is not supported: add a check of kind `script` if \
                 you need an upper limit on the number of processes"
            ),
        );
    }
    if min_count < 1 {
        let text = format!("{name}: no check was created, because no process is required");
        return reader.notes.add_info(line, element, text);
    }
    if !selectors.is_empty() {
        let text = format!(
            "{name}: processes cannot be selected by `{}`: add a check of kind `script` that \
             does this",
            selectors.join("` and `")
        );
        return reader.notes.add_action_required_note(line, element, text);
    }
    let grace = poll
        .unwrap_or(Duration::from_secs(30))
        .saturating_mul(after.saturating_sub(1));
    let mut check = Check {
        name: name.clone(),
        interval: poll.map(format_duration),
        grace: (!grace.is_zero()).then(|| format_duration(grace)),
        on_failure,
        ..Check::default()
    };
    if service {
        (check.kind, check.unit) = (
            "unit",
            Some(if name.contains('.') {
                name
            } else {
                format!("{name}.service")
            }),
        );
    } else {
        (check.kind, check.process) = ("process", Some(name));
        check.count = u32::try_from(min_count).ok().filter(|count| *count > 1);
    }
    draft.add_check(check);
}

pub(super) fn read_checks<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    for child in reader.read_children(node) {
        match child.tag_name().name() {
            "tcp" | "ping" => read_network_check(reader, child, draft),
            "custom" => add_note_for_custom_check(reader, child),
            "intf" | "ip" => add_notes_for_local_address_check(reader, child, draft),
            "module" => add_note_for_module_check(reader, child),
            "splitbrain" => {
                let text = "the quorum is configured for the whole cluster: `understudy invite \
                     --witness` adds a witness, which records which node it allowed to continue. \
                     To only ping a router, set [quorum] kind = \"tiebreaker\" in cluster.toml";
                reader.report_element(child, text);
            }
            _ => reader.report_unknown_element(child),
        }
    }
}

/// Converts `<tcp>` and `<ping>`.
fn read_network_check<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    let kind = if node.tag_name().name() == "tcp" {
        "tcp"
    } else {
        "ping"
    };
    let element = format!("<{kind}>");
    let mut attrs = reader.read_attributes(node);
    let (line, name, when) = (
        attrs.line,
        attrs.take("ident").unwrap_or_default(),
        attrs.take("when"),
    );
    let fallback = if kind == "ping" || when.as_deref() == Some("pre") {
        "wait"
    } else {
        "restart"
    };
    let on_failure = read_failure_policy(reader, &mut attrs, fallback, &element);
    if !validate_check_when_attribute(reader, when, line, &element) {
        return;
    }
    for to in child_elements(node) {
        if to.tag_name().name() != "to" {
            reader.report_unknown_element(to);
            continue;
        }
        let mut attrs = reader.read_attributes(to);
        let given = attrs.take("addr").unwrap_or_default();
        let port = if kind == "tcp" {
            reader.take_number::<u16>(&mut attrs, "port")
        } else {
            Some(0)
        };
        let (interval, timeout) = (
            reader.take_duration(&mut attrs, "interval", "s"),
            reader.take_duration(&mut attrs, "timeout", "s"),
        );
        let host = if given == "localhost" {
            Some(IpAddr::V4(Ipv4Addr::LOCALHOST))
        } else {
            parse_ip(&given)
        };
        let address = match (host, port) {
            (Some(host), Some(0)) if kind == "ping" => host.to_string(),
            (Some(host), Some(port)) if port > 0 => SocketAddr::new(host, port).to_string(),
            _ => {
                let text = format!(
                    "{name}: `{given}` is not an IP address with a port, and host names are not \
                     resolved: add [[check]] kind = \"{kind}\" with `address`"
                );
                reader
                    .notes
                    .add_action_required_note(line, element.as_str(), text);
                continue;
            }
        };
        let mut check = Check {
            name: name.clone(),
            kind,
            address: Some(address),
            on_failure,
            ..Check::default()
        };
        if interval.is_some() || timeout.is_some() {
            let interval = interval.unwrap_or(DEFAULT_INTERVAL);
            check.interval = Some(format_duration(interval));
            // Limit the timeout to the interval, because a check must finish before its next run.
            check.timeout = Some(format_duration(
                timeout.unwrap_or(DEFAULT_TIMEOUT).min(interval),
            ));
        }
        draft.add_check(check);
    }
}

/// Adds an import note for a `<custom>` check, which cannot be converted: it names a long-running
/// program that reports to SafeKit, whereas understudy starts a check script again for each check.
fn add_note_for_custom_check<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>) {
    let mut attrs = reader.read_attributes(node);
    let (line, program) = (attrs.line, attrs.take("exec").unwrap_or_default());
    let arguments = attrs
        .take("arg")
        .map(|arguments| format!(" (its arguments were `{arguments}`)"))
        .unwrap_or_default();
    attrs.ignore_attributes(&["ident", "when"]);
    let on_failure = read_failure_policy(reader, &mut attrs, "noaction", "<custom>");
    let text = format!(
        "bin/{program} runs continuously and reports to SafeKit. A check script instead runs \
         once and exits with 0 on success: write one{arguments}, then add [[check]] with kind = \
         \"script\", script = \"…\", on_failure = \"{on_failure}\""
    );
    reader
        .notes
        .add_action_required_note(line, "<custom>", text);
}

/// Adds notes for `<intf>` and `<ip>`, which check a local address and its interface.
fn add_notes_for_local_address_check<'a>(
    reader: &mut Reader<'a>,
    node: Node<'a, 'a>,
    draft: &Draft,
) {
    let name = node.tag_name().name();
    let mut attrs = reader.read_attributes(node);
    attrs.ignore_attributes(&["ident", "when"]);
    let line = attrs.line;
    for to in child_elements(node) {
        let mut attrs = reader.read_attributes(to);
        let address = attrs
            .take("addr")
            .or_else(|| attrs.take("local_addr"))
            .unwrap_or_default();
        attrs.ignore_attributes(&["interval"]);
        // No check is needed for the module's own virtual addresses, which are always monitored.
        if draft
            .virtual_ip
            .iter()
            .any(|ip| ip.address.split('/').next() == Some(&*address))
        {
            let text = format!("{address} is a virtual IP, which is always monitored");
            reader.notes.add_info(line, format!("<{name}>"), text);
            continue;
        }
        let text = format!(
            "this check was not imported: add [[check]] with kind = \"interface\" and on_failure \
             = \"wait\", and set `interface` to the network interface that has {address}"
        );
        reader
            .notes
            .add_action_required_note(line, format!("<{name}>"), text);
    }
}

/// Adds a note for `<module>`, which checks a module on this or another server.
fn add_note_for_module_check<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>) {
    let name = reader
        .read_attributes(node)
        .take("name")
        .unwrap_or_default();
    let remote_addresses: Vec<&str> = child_elements(node)
        .filter_map(|to| to.attribute("addr"))
        .filter(|address| *address != "127.0.0.1")
        .collect();
    let text = match remote_addresses.first() {
        None => format!(
            "after importing {name} too, add depends_on = [\"{name}\"], and [[check]] with kind \
             = \"module\", module = \"{name}\", on_failure = \"wait\""
        ),
        Some(address) => format!(
            "it waits for {name} at {address}: once that module runs under understudy, add \
             [[check]] with kind = \"http\", url = \"http://{address}:7480/health/{name}\", \
             on_failure = \"wait\""
        ),
    };
    reader.report_element(node, text);
}
