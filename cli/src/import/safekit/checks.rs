//! `<errd>` and `<check>`: what is looked at, and what a failure asks for.

use super::reader::{Attributes, Reader, elements};
use super::vip::ip;
use crate::import::draft::{Check, Draft, written};
use roxmltree::Node;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

/// How often SafeKit looks, and how long it waits, where only one of both is said.
const INTERVAL: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(5);

/// What a failure asks for; none, and a note: something that is not here. `fallback`: what SafeKit does unless it is said.
fn action(
    reader: &mut Reader<'_>,
    has: &mut Attributes,
    fallback: &str,
    about: &str,
) -> &'static str {
    match has.take("action").as_deref().unwrap_or(fallback) {
        "restart" => "restart",
        "stopstart" => "failover",
        "stop" => "stop",
        "wait" => "wait",
        "noaction" => "log",
        other => {
            let text = format!(
                "action=\"{other}\" calls a script of its own: here a failure is only logged. Set `on_failure`"
            );
            reader.notes.todo(has.line, about, text);
            "log"
        }
    }
}

/// Whether it was looked at where the application runs, or before it starts; anything else is told.
fn looks(reader: &mut Reader<'_>, when: Option<String>, line: u32, about: &str) -> bool {
    match when.as_deref() {
        None | Some("prim" | "both" | "pre") => true,
        Some(other) => {
            let text = format!(
                "it belonged to `{other}`: here only the node that serves is looked at, and nothing was made of it"
            );
            reader.notes.todo(line, about, text);
            false
        }
    }
}

pub(super) fn processes<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    let mut has = reader.open(node);
    let poll = reader.time(&mut has, "polltimer", "s");
    reader.close(has);
    for child in elements(node) {
        if child.tag_name().name() == "proc" {
            process(reader, child, draft, poll);
        } else {
            reader.unknown(child);
        }
    }
}

fn process<'a>(
    reader: &mut Reader<'a>,
    node: Node<'a, 'a>,
    draft: &mut Draft,
    poll: Option<Duration>,
) {
    let about = "<proc>";
    let mut has = reader.open(node);
    let (line, name) = (has.line, has.take("name").unwrap_or_default());
    let (class, service) = (has.take("class"), has.is("service", "yes"));
    let on_failure = action(reader, &mut has, "stopstart", about);
    let least = reader.number::<i32>(&mut has, "atleast").unwrap_or(1);
    let after = reader.number::<u32>(&mut has, "start_after").unwrap_or(0);
    let chosen: Vec<String> = ["nameregex", "argregex"]
        .iter()
        .filter_map(|name| has.take(name))
        .collect();
    let most = reader.number::<i32>(&mut has, "atmax").unwrap_or(-1);
    reader.replaced(
        &mut has,
        &["restart_services"],
        "a restart here is one of the whole application",
    );
    reader.close(has);
    if !looks(reader, class, line, about) {
        return;
    }
    if most >= 0 {
        reader.notes.todo(
            line,
            about,
            format!("{name}: that there are not more than {most} is not looked at here"),
        );
    }
    if least < 1 {
        return;
    }
    if !chosen.is_empty() {
        let text = format!(
            "{name}: processes are not chosen by `{}` here: add a check of kind `script` that does",
            chosen.join("` and `")
        );
        return reader.notes.todo(line, about, text);
    }
    let grace = poll
        .unwrap_or(Duration::from_secs(30))
        .saturating_mul(after.saturating_sub(1));
    let mut check = Check {
        name: name.clone(),
        interval: poll.map(written),
        grace: (!grace.is_zero()).then(|| written(grace)),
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
        check.count = u32::try_from(least).ok().filter(|count| *count > 1);
    }
    draft.check(check);
}

pub(super) fn read<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    for child in elements(node) {
        let name = child.tag_name().name();
        let about = format!("<{name}>");
        let line = reader.line(child);
        match name {
            "tcp" | "ping" => reached(reader, child, draft),
            "custom" => custom(reader, child),
            "intf" | "ip" => local(reader, child, draft),
            "module" => other_module(reader, child),
            "splitbrain" => {
                let text = "who decides between isolated nodes is said once for the cluster: `understudy invite --witness` brings a witness, which \
                            remembers whom it let go on. A router that is only pinged is [quorum] kind = \"tiebreaker\" in cluster.toml";
                reader.notes.todo(line, about, text);
            }
            _ => reader.unknown(child),
        }
    }
}

/// `<tcp>` and `<ping>`.
fn reached<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &mut Draft) {
    let kind = if node.tag_name().name() == "tcp" {
        "tcp"
    } else {
        "ping"
    };
    let about = format!("<{kind}>");
    let mut has = reader.open(node);
    let (line, name, when) = (
        has.line,
        has.take("ident").unwrap_or_default(),
        has.take("when"),
    );
    let fallback = if kind == "ping" || when.as_deref() == Some("pre") {
        "wait"
    } else {
        "restart"
    };
    let on_failure = action(reader, &mut has, fallback, &about);
    reader.close(has);
    if !looks(reader, when, line, &about) {
        return;
    }
    for to in elements(node) {
        if to.tag_name().name() != "to" {
            reader.unknown(to);
            continue;
        }
        let mut has = reader.open(to);
        let given = has.take("addr").unwrap_or_default();
        let port = if kind == "tcp" {
            reader.number::<u16>(&mut has, "port")
        } else {
            Some(0)
        };
        let (interval, timeout) = (
            reader.time(&mut has, "interval", "s"),
            reader.time(&mut has, "timeout", "s"),
        );
        reader.close(has);
        let host = if given == "localhost" {
            Some(IpAddr::V4(Ipv4Addr::LOCALHOST))
        } else {
            ip(&given)
        };
        let address = match (host, port) {
            (Some(host), Some(0)) if kind == "ping" => host.to_string(),
            (Some(host), Some(port)) if port > 0 => SocketAddr::new(host, port).to_string(),
            _ => {
                let text = format!(
                    "{name}: `{given}` is no IP address with a port, and names are not looked up: add [[check]] kind = \"{kind}\" with `address`"
                );
                reader.notes.todo(line, about.as_str(), text);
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
            let interval = interval.unwrap_or(INTERVAL);
            check.interval = Some(written(interval));
            // A check ends here before the next one begins.
            check.timeout = Some(written(timeout.unwrap_or(TIMEOUT).min(interval)));
        }
        draft.check(check);
    }
}

/// `<custom>`: a program that never ends and tells SafeKit what it finds; a script is called for each look here.
fn custom<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>) {
    let mut has = reader.open(node);
    let (line, program) = (has.line, has.take("exec").unwrap_or_default());
    let arguments = has
        .take("arg")
        .map(|arguments| format!(" (it got `{arguments}`)"))
        .unwrap_or_default();
    has.built_in(&["ident", "when"]);
    let on_failure = action(reader, &mut has, "noaction", "<custom>");
    reader.close(has);
    let text = format!(
        "bin/{program} runs for ever and tells SafeKit what it finds. Here a script looks once, and ends with code 0 if all is well: write one{arguments}, \
         then add [[check]] with kind = \"script\", script = \"…\", on_failure = \"{on_failure}\""
    );
    reader.notes.todo(line, "<custom>", text);
}

/// `<intf>` and `<ip>`: an address of this node, and what carries it.
fn local<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>, draft: &Draft) {
    let name = node.tag_name().name();
    let mut has = reader.open(node);
    has.built_in(&["ident", "when"]);
    let line = has.line;
    reader.close(has);
    for to in elements(node) {
        let mut has = reader.open(to);
        let address = has
            .take("addr")
            .or_else(|| has.take("local_addr"))
            .unwrap_or_default();
        has.built_in(&["interval"]);
        reader.close(has);
        // The module's own are watched in any case.
        if draft
            .virtual_ip
            .iter()
            .any(|ip| ip.address.split('/').next() == Some(&*address))
        {
            continue;
        }
        let text = format!(
            "add [[check]] with kind = \"interface\", interface = the one that has {address}, on_failure = \"wait\""
        );
        reader.notes.todo(line, format!("<{name}>"), text);
    }
}

/// `<module>`: on this server, or anywhere.
fn other_module<'a>(reader: &mut Reader<'a>, node: Node<'a, 'a>) {
    let mut has = reader.open(node);
    let (line, name) = (has.line, has.take("name").unwrap_or_default());
    has.built_in(&["ident"]);
    reader.close(has);
    let far: Vec<&str> = elements(node)
        .filter_map(|to| to.attribute("addr"))
        .filter(|address| *address != "127.0.0.1")
        .collect();
    let text = match far.first() {
        None => format!(
            "when {name} has been imported as well: add depends_on = [\"{name}\"], and [[check]] with kind = \"module\", module = \"{name}\", on_failure = \"wait\""
        ),
        Some(address) => format!(
            "it waits for {name} at {address}: when that runs with understudy, add [[check]] with kind = \"http\", \
             url = \"http://{address}:7480/health/{name}\", on_failure = \"wait\""
        ),
    };
    reader.notes.todo(line, "<module>", text);
}
