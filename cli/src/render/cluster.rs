//! A cluster in lines: what `status` shows of it, a line for each event and for what changed between two looks, and the one line for a
//! monitoring system.

use super::{age_words, bytes, progress};
use crate::engine::api::KeptTree;
use crate::model::{ClusterStatus, ModuleStatus, OnNode};
use crate::output::{data_word, one_line, state_word};
use cluster::failover::Readiness;
use cluster::module::events::{Entry, Kind};
use cluster::verdict::snapshot::CRASH_CONSISTENT;
use cluster::verdict::{self, Level, Verdict, judge};
use fsrepl::kept::consistent::Shown;
use std::time::SystemTime;

/// Columns of a module's nodes.
const HEADS: [&str; 6] = ["NODE", "STATE", "DATA", "READY", "SINCE", "WHY"];

/// All modules, what is wrong with the cluster at the end. `colours`: with terminal colours.
pub fn cluster(status: &ClusterStatus, now: SystemTime, colours: bool) -> String {
    let quorum = match status.quorum.words.as_str() {
        "" | "nobody" => "no quorum".to_owned(),
        words => format!("quorum: {words}"),
    };
    let mut text = one_line(&format!(
        "cluster {}, seen from {}; {} nodes, {quorum}",
        status.cluster,
        status.node,
        status.nodes.len()
    )) + "\n";
    if status.modules.is_empty() {
        text += "\nno modules: make one with `understudy module create`, then `understudy config push`\n";
    }
    for module in &status.modules {
        text += "\n";
        text += &block(module, &verdict(status, module, now), now, colours);
    }
    let look = status
        .to_look_at
        .clone()
        .unwrap_or_else(|| verdict::findings(status));
    if !look.is_empty() {
        text += "\nto look at:\n";
        look.iter()
            .for_each(|finding| text += &(one_line(&format!("  {}", finding.text)) + "\n"));
    }
    text
}

/// The daemon's, or, of an older one, what it would have said.
pub fn verdict(status: &ClusterStatus, module: &ModuleStatus, now: SystemTime) -> Verdict {
    module
        .verdict
        .clone()
        .unwrap_or_else(|| judge(module, &status.quorum, now))
}

/// What happened, what is lost, what to do: a line each.
pub fn told(verdict: &Verdict) -> Vec<String> {
    let todo = if verdict.todo.is_empty() {
        String::new()
    } else {
        format!("-> {}", verdict.todo)
    };
    let lines = [verdict.what.clone(), verdict.lost.clone(), todo];
    lines
        .into_iter()
        .filter(|line| !line.is_empty())
        .map(|line| one_line(&format!("  {line}")))
        .collect()
}

fn block(module: &ModuleStatus, verdict: &Verdict, now: SystemTime, colours: bool) -> String {
    let head = one_line(&format!(
        "{}  {}  {} [{}]",
        module.name,
        module.kind,
        verdict.level.word(),
        verdict.code
    ));
    let colour = match verdict.level {
        Level::Ok => "1",
        Level::Warning => "1;33",
        Level::Critical => "1;31",
    };
    let mut lines = vec![if colours {
        format!("\x1b[{colour}m{head}\x1b[0m")
    } else {
        head
    }];
    lines.extend(told(verdict));
    lines.push(String::new());
    lines.extend(table(module, now, colours));
    lines.extend(more(module).iter().map(|line| one_line(line)));
    lines.join("\n") + "\n"
}

fn table(module: &ModuleStatus, now: SystemTime, colours: bool) -> Vec<String> {
    let rows: Vec<[String; 6]> = module.nodes.iter().map(|on| row(on, now)).collect();
    let width = |column: usize| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.chain([HEADS[column].len()]).max().unwrap_or(0)
    };
    let widths: [usize; 6] = std::array::from_fn(width);
    let line = |cells: [&str; 6], colour: Option<&str>| {
        let mut line = String::from("  ");
        for (column, cell) in cells.iter().enumerate() {
            let padded = if column == 5 {
                (*cell).to_owned()
            } else {
                format!("{cell:<width$}  ", width = widths[column])
            };
            line += &match colour {
                Some(colour) if column == 1 => format!("\x1b[{colour}m{padded}\x1b[0m"),
                _ => padded,
            };
        }
        line.trim_end().to_owned()
    };
    let mut lines = vec![line(HEADS, None)];
    for (row, on) in rows.iter().zip(&module.nodes) {
        let cells: [&str; 6] = std::array::from_fn(|column| row[column].as_str());
        lines.push(line(cells, colours.then(|| colour(on))));
    }
    lines
}

fn row(on: &OnNode, now: SystemTime) -> [String; 6] {
    let ready = match on.readiness {
        Readiness::Ready => "yes",
        Readiness::Transient => "soon",
        Readiness::NotReady => "no",
    };
    let state = if on.reachable {
        on.state.clone()
    } else {
        format!("({})", on.state)
    };
    let since = on
        .since
        .as_deref()
        .map_or_else(|| "-".to_owned(), |since| age(since, now));
    let data = on
        .data
        .clone()
        .filter(|data| !data.is_empty())
        .unwrap_or_else(|| "-".into());
    let why = format!("{} [{}]", on.reason, on.reason_code);
    [on.node.clone(), state, data, ready.to_owned(), since, why].map(|cell| one_line(&cell))
}

/// Green, yellow, red, or none for what an operator stopped.
fn colour(on: &OnNode) -> &'static str {
    match on.readiness {
        _ if !on.reachable => "31",
        Readiness::Ready if on.state == "ALONE" => "33",
        Readiness::Ready => "32",
        Readiness::Transient => "33",
        Readiness::NotReady if on.reason_code == "stopped" => "0",
        Readiness::NotReady => "31",
    }
}

fn age(since: &str, now: SystemTime) -> String {
    let age = humantime::parse_rfc3339(since)
        .ok()
        .map(|since| now.duration_since(since).unwrap_or_default());
    age.map_or_else(|| since.to_owned(), |age| age_words(age.as_secs()))
}

/// Below the table.
fn more(module: &ModuleStatus) -> Vec<String> {
    let mut lines = Vec::new();
    for one in &module.directory_states {
        lines.push(format!(
            "  directory {}: {} {}, {}",
            one.name,
            state_word(one.state),
            data_word(one.data),
            one.reason
        ));
    }
    lines.extend(
        module
            .resync
            .as_ref()
            .map(|resync| format!("  resync    {}", progress(resync))),
    );
    if let Some(lag) = module
        .lag
        .or_else(|| module.nodes.iter().find_map(|on| on.congestion))
    {
        lines.push(format!(
            "  lag       {} on their way, for up to {:.1} s",
            bytes(lag.bytes),
            lag.seconds
        ));
    }
    lines.extend(transports(module));
    for address in &module.virtual_ips {
        let interface = address
            .interface
            .as_deref()
            .map(|name| format!(" ({name})"))
            .unwrap_or_default();
        let place = address
            .node
            .as_deref()
            .map_or_else(|| "nowhere".into(), |node| format!("on {node}"));
        lines.push(format!(
            "  address   {}{interface} {place}",
            address.address
        ));
    }
    if !module.checks.is_empty() {
        let words: Vec<String> = module.checks.iter().map(check).collect();
        lines.push(format!("  checks    {}", words.join(", ")));
    }
    lines.extend(module.kept.iter().map(kept));
    let snapshots = [&module.consistent, &module.peer_consistent];
    lines.extend(snapshots.into_iter().flatten().map(consistent));
    if module.crash_consistent {
        lines.push(format!(
            "  data      on {}: {CRASH_CONSISTENT}",
            module.node
        ));
    }
    lines.extend(farm(module));
    lines
}

/// Formats the replication transport of the reachable nodes; per node, unless both use the same.
fn transports(module: &ModuleStatus) -> Option<String> {
    let in_use: Vec<_> = module
        .nodes
        .iter()
        .filter(|on| on.reachable)
        .filter_map(|on| Some((&on.node, on.transport.as_ref()?)))
        .collect();
    let text = match in_use.as_slice() {
        [] => return None,
        [(_, first), (_, second)] if first == second => first.to_string(),
        _ => in_use
            .iter()
            .map(|(node, transport)| format!("{node}: {transport}"))
            .collect::<Vec<_>>()
            .join("; "),
    };
    Some(format!("  transport {text}"))
}

fn check(check: &crate::model::CheckStatus) -> String {
    let place = check
        .node
        .as_ref()
        .map(|node| format!(" on {node}"))
        .unwrap_or_default();
    match check.ok {
        Some(true) => format!("{} passes{place}", check.name),
        Some(false) => format!(
            "{} FAILS{place} ({})",
            check.name,
            check.output.as_deref().unwrap_or("no output")
        ),
        None => format!("{} has not run{place}", check.name),
    }
}

fn kept(tree: &KeptTree) -> String {
    let node = tree
        .node
        .as_ref()
        .map(|node| format!(" on {node}"))
        .unwrap_or_default();
    format!(
        "  kept      {} of {}, {}{node}: {}",
        tree.id,
        tree.time,
        bytes(tree.bytes),
        tree.path.display()
    )
}

/// The state from before a resync that runs here or was cut off.
fn consistent(state: &Shown) -> String {
    format!("  snapshot  {}", super::snapshot_summary(state))
}

/// The share of each server.
fn farm(module: &ModuleStatus) -> Option<String> {
    let servers = &module.farm.as_ref()?.map.as_ref()?.servers;
    let words = servers.iter().map(|server| {
        let drained = if server.drained { " (drained)" } else { "" };
        let serves = if server.serving {
            "serves"
        } else {
            "does not serve"
        };
        format!(
            "{} {serves} {:.0} %{drained}",
            server.name,
            server.share * 100.0
        )
    });
    Some(format!(
        "  servers   {}",
        words.collect::<Vec<_>>().join(", ")
    ))
}

/// For who follows an order: where, and what.
pub fn step(entry: &Entry) -> String {
    let state = if entry.state.is_empty() {
        String::new()
    } else {
        format!("{}  ", entry.state)
    };
    one_line(&format!(
        "  {}  {state}{} [{}]",
        entry.node, entry.reason, entry.reason_code
    ))
}

/// For who reads the log.
pub fn logged(entry: &Entry) -> String {
    if entry.kind == Kind::Output {
        return one_line(&format!(
            "{}  {}  | {}",
            entry.time, entry.node, entry.reason
        ));
    }
    let state = if entry.state.is_empty() {
        kind(entry.kind)
    } else {
        &entry.state
    };
    let follows = if entry.consequence.is_empty() {
        String::new()
    } else {
        format!(" -> {}", entry.consequence)
    };
    one_line(&format!(
        "{}  {}  {state:<6}  {} [{}]{follows}",
        entry.time, entry.node, entry.reason, entry.reason_code
    ))
}

fn kind(kind: Kind) -> &'static str {
    match kind {
        Kind::State => "state",
        Kind::Command => "order",
        Kind::Application => "app",
        Kind::Check => "check",
        Kind::Output => "output",
        Kind::Notice => "note",
        Kind::Other => "event",
    }
}

/// `db: PRIM on node1, SECOND on node2`
pub fn summary(module: &ModuleStatus) -> String {
    let nodes: Vec<String> = module
        .nodes
        .iter()
        .map(|on| {
            let state = if on.reachable {
                on.state.as_str()
            } else {
                "not heard"
            };
            format!("{state} on {}", on.node)
        })
        .collect();
    one_line(&format!("{}: {}", module.name, nodes.join(", ")))
}

/// Since `before`; everything, if there is none.
pub fn changes(before: Option<&ClusterStatus>, now: &ClusterStatus) -> Vec<String> {
    let mut lines = Vec::new();
    for module in &now.modules {
        let old = before.and_then(|before| before.module(&module.name));
        for on in &module.nodes {
            if old
                .and_then(|old| old.on(&on.node))
                .is_none_or(|old| shown(old) != shown(on))
            {
                let state = if on.reachable {
                    on.state.clone()
                } else {
                    format!("({})", on.state)
                };
                lines.push(format!(
                    "{}  {}  {state}  {} [{}]",
                    module.name, on.node, on.reason, on.reason_code
                ));
            }
        }
        if old.is_none_or(|old| old.can_fail_over.now != module.can_fail_over.now)
            && module.is_mirror()
        {
            let can = &module.can_fail_over;
            lines.push(format!(
                "{}  can fail over: {}, {} [{}]",
                module.name,
                if can.now { "yes" } else { "no" },
                can.reason,
                can.reason_code
            ));
        }
    }
    for module in before
        .into_iter()
        .flat_map(|before| &before.modules)
        .filter(|module| now.module(&module.name).is_none())
    {
        lines.push(format!("{}  is gone", module.name));
    }
    lines.iter().map(|line| one_line(line)).collect()
}

fn shown(on: &OnNode) -> (&str, &str, &str, &str, bool) {
    (
        &on.state,
        on.readiness.word(),
        &on.reason,
        &on.reason_code,
        on.reachable,
    )
}

/// It, and its code: 0 fine, 1 warning, 2 critical. `only`: the module that is asked for; what is wrong with the nodes
/// concerns who asks for everything.
pub fn plugin_line(status: &ClusterStatus, only: Option<&str>, now: SystemTime) -> (u8, String) {
    let findings = status
        .to_look_at
        .clone()
        .unwrap_or_else(|| verdict::findings(status));
    let findings = findings.into_iter().filter(|finding| {
        finding.level != Level::Ok && (only.is_none() || !finding.module.is_empty())
    });
    let verdicts: Vec<Verdict> = status
        .modules
        .iter()
        .map(|module| verdict(status, module, now))
        .collect();
    let bad = verdicts
        .iter()
        .filter(|verdict| verdict.level != Level::Ok)
        .map(|verdict| (verdict.level, verdict.to_string()));
    let found = bad
        .chain(findings.map(|finding| (finding.level, finding.text)))
        .collect();
    plugin_text(
        found,
        || {
            status
                .modules
                .iter()
                .map(summary)
                .collect::<Vec<_>>()
                .join("; ")
        },
        status.modules.len(),
    )
}

/// Of what was found; `well`: what is said when that is nothing.
pub fn plugin_text(
    mut found: Vec<(Level, String)>,
    well: impl Fn() -> String,
    modules: usize,
) -> (u8, String) {
    found.sort_by_key(|(level, _)| std::cmp::Reverse(*level));
    let count = |level: Level| found.iter().filter(|(found, _)| *found == level).count();
    let (critical, warning) = (count(Level::Critical), count(Level::Warning));
    let level = found.first().map_or(Level::Ok, |(level, _)| *level);
    let text = match found.as_slice() {
        [] => well(),
        [(_, one)] => one.clone(),
        [(_, first), more @ ..] => format!("{first} (and {} more)", more.len()),
    };
    let text = if text.is_empty() {
        "no modules".to_owned()
    } else {
        text
    };
    // A bar begins the figures.
    let text = crate::output::one_line(&text).replace('|', "/");
    let code = match level {
        Level::Ok => 0,
        Level::Warning => 1,
        Level::Critical => 2,
    };
    (
        code,
        format!(
            "UNDERSTUDY {} - {text} | modules={modules} critical={critical} warning={warning}",
            level.word()
        ),
    )
}

#[cfg(test)]
#[path = "cluster_tests.rs"]
mod tests;
