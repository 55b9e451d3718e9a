//! Renders the cluster status as text: the `status` overview, event lines, changes between two
//! polls, and the monitoring plugin line.

use super::table::{paint, render_table};
use super::{format_age, format_bytes, format_commit, format_count, format_resync_progress};
use crate::engine::api::{ConflictCopyInfo, group_conflict_copies};
use crate::model::{ClusterStatus, ModuleOnNode, ModuleStatus};
use crate::output::to_single_line;
use cluster_api::Timestamp;
use cluster_api::backup::BackupStatus;
use cluster_api::events::{Entry, EventKind};
use cluster_api::health::snapshot::CRASH_CONSISTENT;
use cluster_api::health::{Cause, Condition, HealthSummary, Level, format_time, group_by_cause};
use cluster_api::timeline::Record;
use cluster_config::QuorumBackend;
use cluster_core::failover::{Readiness, ReasonCode, State};
use fsrepl::preserve::snapshot::SnapshotStatus;
use std::time::SystemTime;

/// The column headers of a module's node table.
const HEADERS: [&str; 6] = ["NODE", "STATE", "DATA", "READY", "SINCE", "REASON"];

/// The width at which the descriptions of causes are wrapped.
const WRAP_COLUMNS: usize = 100;

/// Renders each cause once, and then one line per module. `colours` enables terminal colours.
pub fn render_cluster_status(status: &ClusterStatus, now: SystemTime, colours: bool) -> String {
    let mut lines = vec![render_heading(status)];
    lines.extend(render_operations(status));
    let (problems, notes): (Vec<_>, Vec<_>) = status
        .causes
        .iter()
        .partition(|cause| cause.level != Level::Ok && !cause.acknowledged);
    let render = |cause: &&Cause| render_cause(cause, now, colours, WRAP_COLUMNS);
    lines.extend(problems.iter().flat_map(render));
    lines.push(String::new());
    if status.modules.is_empty() {
        lines.push(
            "no modules: create one with `understudy protect UNIT` or `understudy module create`"
                .into(),
        );
    } else {
        lines.extend(render_module_table(&status.modules, colours));
    }
    lines.extend(render_failovers(status, now));
    lines.extend(notes.iter().flat_map(render));
    lines.join("\n") + "\n"
}

/// Describes only the latest failover, because the loss of a node moves all its modules.
fn render_failovers(status: &ClusterStatus, now: SystemTime) -> Option<String> {
    let records = Vec::from_iter(status.modules.iter().flat_map(|one| &one.recent_failover));
    let latest = records.iter().max_by_key(|record| record.began)?;
    let time = format_time(latest.began, now);
    let mut lines = wrap(&to_single_line(&latest.text), WRAP_COLUMNS);
    if records.len() > 1 {
        let others = format_count(records.len() - 1, "other module");
        lines.push(format!(
            "  {others} also failed over; see `understudy log`."
        ));
    }
    Some(format!("\nFAILOVER at {time}\n{}", lines.join("\n")))
}

pub fn format_record(record: &Record) -> String {
    let time = String::from(record.began);
    to_single_line(&format!("{time}  {:<10}  {}", record.kind, record.text))
}

fn render_operations(status: &ClusterStatus) -> impl Iterator<Item = String> {
    let render = |operation| crate::output::to_single_line(&format!("operation: {operation}"));
    status.operations.iter().map(render)
}

/// Renders the modules of `status` in detail, followed by the conditions that their summaries do
/// not describe.
pub fn render_module_details(status: &ClusterStatus, now: SystemTime, colours: bool) -> String {
    let mut text = render_heading(status) + "\n";
    text.extend(render_operations(status).map(|line| line + "\n"));
    for module in &status.modules {
        if let Some(summary) = &module.summary {
            text += "\n";
            text += &render_module_block(module, summary, now, colours);
        }
    }
    text.extend(render_failovers(status, now).map(|line| line + "\n"));
    let mut others = status.conditions.clone();
    let is_in_summary = |condition: &Condition| {
        let summary = status
            .module(&condition.module)
            .and_then(|module| module.summary.as_ref());
        condition.paths.is_empty()
            && summary.is_some_and(|summary| summary.next_step.starts_with(&condition.text))
    };
    others.retain(|condition| !condition.is_state() && !is_in_summary(condition));
    for cause in group_by_cause(&others) {
        text += &(render_cause(&cause, now, colours, usize::MAX).join("\n") + "\n");
    }
    text
}

fn render_heading(status: &ClusterStatus) -> String {
    let quorum = if status.quorum.kind.is_empty() || status.quorum.kind == QuorumBackend::None {
        "no quorum configured".to_owned()
    } else {
        format!("quorum: {}", status.quorum.description)
    };
    to_single_line(&format!(
        "cluster {}, seen from {}; {}, {quorum}",
        status.cluster,
        status.node,
        format_count(status.nodes.len(), "node")
    ))
}

fn level_colour_code(level: Level) -> &'static str {
    match level {
        Level::Ok => "1",
        Level::Warning => "1;33",
        Level::Critical => "1;31",
    }
}

/// Renders a cause as a paragraph of at most `width` columns, after an empty line.
fn render_cause(cause: &Cause, now: SystemTime, colours: bool, width: usize) -> Vec<String> {
    let (label, level) = match cause.level {
        _ if cause.acknowledged => ("ACKNOWLEDGED".to_owned(), Level::Ok),
        Level::Ok => ("NOTE".to_owned(), Level::Ok),
        level => (level.to_string(), level),
    };
    let since = cause.since.filter(|_| cause.level != Level::Ok);
    let since = since.map_or_else(String::new, |time| {
        format!(" since {}", format_time(time, now))
    });
    let head = to_single_line(&format!("{label} [{}]{since}", cause.code));
    let paths = (!cause.paths.is_empty()).then(|| format!("Affected: {}", cause.paths.join(", ")));
    let next_step = (!cause.next_step.is_empty()).then(|| format!("-> {}", cause.next_step));
    let paragraphs = [&cause.text]
        .into_iter()
        .chain(&paths)
        .chain(&cause.details)
        .chain(&next_step);
    [
        String::new(),
        paint(head, colours.then(|| level_colour_code(level))),
    ]
    .into_iter()
    .chain(paragraphs.flat_map(|text| wrap(&to_single_line(text), width)))
    .collect()
}

/// Indents `text` and breaks it at spaces, but never within a command in backticks.
pub fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut is_quoted = false;
    let words = text.split(|character| {
        is_quoted ^= character == '`';
        character == ' ' && !is_quoted
    });
    let mut lines: Vec<String> = Vec::new();
    for word in words {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < width => {
                *line += &format!(" {word}")
            }
            _ => lines.push(format!("  {word}")),
        }
    }
    lines
}

fn render_module_table(modules: &[ModuleStatus], colours: bool) -> Vec<String> {
    let build_row = |module: &ModuleStatus| {
        let (serving, others): (Vec<_>, Vec<_>) =
            module.nodes.iter().partition(|on| on.is_serving());
        let describe = |on: &&ModuleOnNode| match on.reachable {
            true => format!("{} ({})", on.node, on.state),
            false => format!("{} (unreachable)", on.node),
        };
        let join = |names: Vec<String>| {
            if names.is_empty() {
                "-".to_owned()
            } else {
                names.join(", ")
            }
        };
        let summary = module.summary.as_ref();
        let cells = [
            module.name.clone(),
            module.kind.to_string(),
            summary.map_or_else(String::new, |summary| summary.level.to_string()),
            summary.map_or_else(String::new, |summary| summary.code.to_string()),
            join(serving.iter().map(|on| on.node.clone()).collect()),
            join(others.iter().map(describe).collect()),
        ];
        let colour = summary
            .filter(|_| colours)
            .map(|summary| level_colour_code(summary.level));
        (cells.map(|cell| to_single_line(&cell)), colour)
    };
    let headers = ["MODULE", "KIND", "HEALTH", "CODE", "SERVING", "OTHER NODES"];
    render_table(headers, &Vec::from_iter(modules.iter().map(build_row)), 2)
}

/// Renders a health summary as up to three lines: the situation, any data loss, and the next step.
pub fn render_health_lines(health: &HealthSummary) -> Vec<String> {
    let next_step = if health.next_step.is_empty() {
        String::new()
    } else {
        format!("-> {}", health.next_step)
    };
    let lines = [
        health.situation.clone(),
        health.data_loss.clone(),
        next_step,
    ];
    lines
        .into_iter()
        .filter(|line| !line.is_empty())
        .map(|line| to_single_line(&format!("  {line}")))
        .collect()
}

fn render_module_block(
    module: &ModuleStatus,
    health: &HealthSummary,
    now: SystemTime,
    colours: bool,
) -> String {
    let head = to_single_line(&format!(
        "{}  {}  {} [{}]",
        module.name, module.kind, health.level, health.code
    ));
    let mut lines = vec![paint(
        head,
        colours.then(|| level_colour_code(health.level)),
    )];
    lines.extend(render_health_lines(health));
    let failed_path = module
        .primary_node()
        .and_then(|primary| primary.resync_failure.as_ref()?.path.as_ref());
    if let Some(path) = failed_path {
        lines.push(to_single_line(&format!(
            "  The last resync failed at: {path}"
        )));
    }
    lines.push(String::new());
    lines.extend(render_node_table(module, now, colours));
    lines.extend(
        render_detail_lines(module, now)
            .iter()
            .map(|line| to_single_line(line)),
    );
    lines.join("\n") + "\n"
}

fn render_node_table(module: &ModuleStatus, now: SystemTime, colours: bool) -> Vec<String> {
    let build_row = |on| {
        (
            build_node_row(on, now),
            colours.then(|| state_colour_code(on)),
        )
    };
    let lines = render_table(
        HEADERS,
        &Vec::from_iter(module.nodes.iter().map(build_row)),
        1,
    );
    lines.iter().map(|line| format!("  {line}")).collect()
}

fn build_node_row(on: &ModuleOnNode, now: SystemTime) -> [String; 6] {
    let ready = match on.readiness {
        Readiness::Ready => "yes",
        Readiness::Transient => "soon",
        Readiness::NotReady => "no",
    };
    let state = if on.reachable {
        on.state.to_string()
    } else {
        format!("({})", on.state)
    };
    let since = on
        .since
        .map_or_else(|| "-".to_owned(), |since| format_age_since(since, now));
    let data = on
        .data
        .as_ref()
        .filter(|data| !data.is_empty())
        .map_or_else(|| "-".to_owned(), ToString::to_string);
    let reason = format!("{} [{}]", on.reason, on.reason_code);
    [
        on.node.clone(),
        state,
        data,
        ready.to_owned(),
        since,
        reason,
    ]
    .map(|cell| to_single_line(&cell))
}

/// Returns the ANSI colour of a node's state: green, yellow, red, or none if an operator stopped
/// it.
fn state_colour_code(on: &ModuleOnNode) -> &'static str {
    match on.readiness {
        _ if !on.reachable => "31",
        Readiness::Ready if matches!(on.state.known(), Some(State::Alone) | None) => "33",
        Readiness::Ready => "32",
        Readiness::Transient => "33",
        Readiness::NotReady if on.reason_code == ReasonCode::Stopped => "0",
        Readiness::NotReady if on.reason_code == ReasonCode::Drained => "33",
        Readiness::NotReady => "31",
    }
}

fn format_age_since(since: Timestamp, now: SystemTime) -> String {
    format_age(since.age(now).as_secs())
}

/// Renders the detail lines below the node table.
fn render_detail_lines(module: &ModuleStatus, now: SystemTime) -> Vec<String> {
    let mut lines = Vec::new();
    // All directories share one state, so only the one that is being resynchronised is named. The
    // progress covers the whole resync.
    if let Some(resync) = &module.resync {
        let directory = module
            .directory_states
            .iter()
            .find(|directory| directory.resync.is_some())
            .map(|directory| format!("; now in directory {}", directory.name))
            .unwrap_or_default();
        lines.push(format!(
            "  resync    {}{directory}",
            format_resync_progress(resync)
        ));
    }
    if let Some(lag) = module
        .lag
        .or_else(|| module.nodes.iter().find_map(|on| on.congestion))
    {
        let amount = match lag.bytes {
            0 => String::new(),
            bytes => format!(" ({} not yet acknowledged)", format_bytes(bytes)),
        };
        lines.push(format!(
            "  lag       the secondary is {:.1} s behind{amount}",
            lag.seconds
        ));
    }
    let peer = module.nodes.iter().find(|on| on.node != module.node);
    if let (Some(commit), Some(peer)) = (module.commit, peer) {
        lines.push(format!("  commit    {}", format_commit(commit, &peer.node)));
    }
    lines.extend(format_replication_transports(module));
    lines.extend(
        module
            .directories
            .iter()
            .map(|path| format!("  directory {}", path.display())),
    );
    lines.extend(
        module
            .local
            .backup
            .as_ref()
            .map(|backup| format_backup(backup, now)),
    );
    lines.extend(format_points(module, now));
    for address in &module.virtual_ips {
        let interface = address
            .interface
            .as_deref()
            .map(|name| format!(" ({name})"))
            .unwrap_or_default();
        let location = address
            .node
            .as_deref()
            .map_or_else(|| "unassigned".into(), |node| format!("on {node}"));
        lines.push(format!(
            "  address   {}{interface} {location}",
            address.address
        ));
    }
    if !module.checks.is_empty() {
        let parts: Vec<String> = module
            .checks
            .iter()
            .map(format_health_check_result)
            .collect();
        lines.push(format!("  checks    {}", parts.join(", ")));
    }
    let copies = group_conflict_copies(&module.conflict_copies);
    lines.extend(
        copies
            .iter()
            .filter_map(|parts| format_conflict_copy(parts)),
    );
    let snapshots = [&module.snapshot, &module.peer_snapshot];
    lines.extend(snapshots.into_iter().flatten().map(format_snapshot));
    if module.crash_consistent {
        lines.push(format!(
            "  data      on {}: {CRASH_CONSISTENT}",
            module.node
        ));
    }
    lines.extend(format_last_runs(module, now));
    lines.extend(format_verify_state(module, now));
    lines.extend(format_farm_client_shares(module));
    lines
}

fn format_last_runs(module: &ModuleStatus, now: SystemTime) -> Option<String> {
    let describe = |on: &ModuleOnNode| match on.last_ran_at {
        _ if on.is_serving() => format!("on {} now", on.node),
        Some(at) => format!("on {} {} ago", on.node, format_age_since(at, now)),
        None if on.reason_code == ReasonCode::NotReported => format!("unknown on {}", on.node),
        None => format!("never on {}", on.node),
    };
    let has_run = module.nodes.iter().any(|on| on.last_ran_at.is_some());
    has_run.then(|| {
        format!(
            "  last run  {}",
            Vec::from_iter(module.nodes.iter().map(describe)).join(", ")
        )
    })
}

fn format_verify_state(module: &ModuleStatus, now: SystemTime) -> Option<String> {
    let mut reachable = module.nodes.iter().filter(|on| on.reachable);
    let verify = reachable.find_map(|on| on.verify.as_ref())?;
    let last = verify
        .verified_at
        .map(|at| format!("last result from {} ago", format_age_since(at, now)));
    let parts = Vec::from_iter(
        verify
            .running
            .then(|| "running".to_owned())
            .into_iter()
            .chain(last),
    );
    (!parts.is_empty()).then(|| format!("  verify    {}", parts.join("; ")))
}

/// Formats the replication transport (io_uring or plain sockets) of the reachable nodes. It is
/// listed per node only if they differ.
fn format_replication_transports(module: &ModuleStatus) -> Option<String> {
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

fn format_health_check_result(check: &crate::model::CheckStatus) -> String {
    let location = check
        .node
        .as_ref()
        .map(|node| format!(" on {node}"))
        .unwrap_or_default();
    match check.ok {
        Some(true) => format!("{} passes{location}", check.name),
        Some(false) => format!(
            "{} FAILS{location} ({})",
            check.name,
            check.output.as_deref().unwrap_or("no output")
        ),
        // Failures during the grace period leave a running check without a result.
        None if check.unconfirmed => match check.output.as_deref() {
            None | Some("") => format!("{} has not passed yet{location}", check.name),
            Some(output) => format!("{} has not passed yet{location} ({output})", check.name),
        },
        None => format!("{} has not run{location}", check.name),
    }
}

fn format_points(module: &ModuleStatus, now: SystemTime) -> Option<String> {
    let reachable = module.nodes.iter().filter(|node| node.reachable);
    let points = Vec::from_iter(reachable.filter_map(|node| node.recovery_points.as_ref()));
    if points.is_empty() {
        return None;
    }
    Some(match points.iter().filter_map(|it| it.oldest).min() {
        Some(oldest) => format!("  rewind    up to {} back", format_age_since(oldest, now)),
        None => "  rewind    no recovery point yet".to_owned(),
    })
}

fn format_backup(backup: &BackupStatus, now: SystemTime) -> String {
    let last = backup
        .history
        .last_success
        .map_or("none has succeeded yet".to_owned(), |time| {
            format!("last success {} ago", format_age_since(time, now))
        });
    match (&backup.running, &backup.next) {
        (Some(running), _) => format!("  backup    {last}; running on {}", running.node),
        (None, Some(next)) => format!(
            "  backup    {last}; next due at {}",
            next.to_string().replace(".000Z", "Z")
        ),
        (None, None) => format!("  backup    {last}"),
    }
}

/// Formats a conflict copy, which has one part for each directory that it covers.
fn format_conflict_copy(parts: &[&ConflictCopyInfo]) -> Option<String> {
    let copy = parts.first()?;
    let node = copy
        .node
        .as_ref()
        .map(|node| format!(" on {node}"))
        .unwrap_or_default();
    let paths: Vec<_> = parts
        .iter()
        .map(|part| part.path.to_string_lossy())
        .collect();
    Some(format!(
        "  conflict  copy {} from {}, {}{node}: {}",
        copy.id,
        copy.time,
        format_bytes(parts.iter().map(|part| part.bytes).sum()),
        paths.join(", ")
    ))
}

/// Renders the pre-resync snapshot of a running or interrupted resync.
fn format_snapshot(state: &SnapshotStatus) -> String {
    format!("  snapshot  {}", super::format_snapshot_summary(state))
}

/// Renders each farm server's share of the clients.
fn format_farm_client_shares(module: &ModuleStatus) -> Option<String> {
    let servers = &module.farm.as_ref()?.map.as_ref()?.servers;
    let parts = servers.iter().map(|server| {
        let drained = if server.drained { ", drained" } else { "" };
        let serves = if server.serving {
            "is serving"
        } else {
            "is not serving"
        };
        let deadline = match server.drain_seconds_left {
            Some(0) => ", drain deadline passed".to_owned(),
            Some(seconds) => format!(", remaining flows move in {seconds} s"),
            None => String::new(),
        };
        format!(
            "{} {serves} ({:.0} % of clients{drained}{deadline})",
            server.name,
            server.share * 100.0
        )
    });
    Some(format!(
        "  servers   {}",
        parts.collect::<Vec<_>>().join(", ")
    ))
}

/// Renders an event as a progress line of a running command.
pub fn format_progress_event(entry: &Entry) -> String {
    let state = if entry.state.is_empty() {
        String::new()
    } else {
        format!("{}  ", entry.state)
    };
    to_single_line(&format!(
        "  {}  {state}{} [{}]",
        entry.node, entry.reason, entry.reason_code
    ))
}

/// Renders an event as a line of `understudy log`.
pub fn format_log_line(entry: &Entry) -> String {
    if entry.kind == EventKind::Output {
        return to_single_line(&format!(
            "{}  {}  | {}",
            entry.time, entry.node, entry.reason
        ));
    }
    let state = if entry.state.is_empty() {
        event_kind_label(entry.kind)
    } else {
        entry.state.as_str()
    };
    let consequence = if entry.consequence.is_empty() {
        String::new()
    } else {
        format!(" -> {}", entry.consequence)
    };
    to_single_line(&format!(
        "{}  {}  {state:<6}  {} [{}]{consequence}",
        entry.time, entry.node, entry.reason, entry.reason_code
    ))
}

fn event_kind_label(kind: EventKind) -> &'static str {
    match kind {
        EventKind::State => "state",
        EventKind::Command => "cmd",
        EventKind::Application => "app",
        EventKind::Check => "check",
        EventKind::Output => "output",
        EventKind::Notice => "note",
        EventKind::Other => "event",
    }
}

/// Returns a one-line summary such as `db: PRIM on node1, SECOND on node2`.
pub fn format_module_summary(module: &ModuleStatus) -> String {
    let nodes: Vec<String> = module
        .nodes
        .iter()
        .map(|on| {
            let state = if on.reachable {
                on.state.as_str()
            } else {
                "unreachable"
            };
            format!("{state} on {}", on.node)
        })
        .collect();
    to_single_line(&format!("{}: {}", module.name, nodes.join(", ")))
}

/// Returns one line per change since `before`, or the whole state if `before` is `None`.
pub fn describe_status_changes(before: Option<&ClusterStatus>, now: &ClusterStatus) -> Vec<String> {
    let mut lines = Vec::new();
    for module in &now.modules {
        let old = before.and_then(|before| before.module(&module.name));
        for on in &module.nodes {
            if old
                .and_then(|old| old.state_on_node(&on.node))
                .is_none_or(|old| {
                    fields_for_change_detection(old) != fields_for_change_detection(on)
                })
            {
                let state = if on.reachable {
                    on.state.to_string()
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
        lines.push(format!("{}  was removed", module.name));
    }
    lines.iter().map(|line| to_single_line(line)).collect()
}

fn fields_for_change_detection(on: &ModuleOnNode) -> (&str, Readiness, &str, &str, bool) {
    (
        on.state.as_str(),
        on.readiness,
        &on.reason,
        on.reason_code.as_str(),
        on.reachable,
    )
}

/// Returns the monitoring plugin's exit code (0 OK, 1 warning, 2 critical) and output line.
///
/// If `only` names a module, the conditions of the nodes are omitted.
pub fn render_monitoring_output(status: &ClusterStatus, only: Option<&str>) -> (u8, String) {
    let mut conditions = status.conditions.clone();
    conditions.retain(|condition| {
        !condition.acknowledged
            && condition.level != Level::Ok
            && only.is_none_or(|name| condition.module == name)
    });
    let describe = |cause: Cause| {
        let parts = [cause.text]
            .into_iter()
            .chain(cause.details)
            .chain([cause.next_step]);
        (
            cause.level,
            format!(
                "{} [{}]",
                Vec::from_iter(parts).join(" ").trim_end(),
                cause.code
            ),
        )
    };
    let found = group_by_cause(&conditions)
        .into_iter()
        .map(describe)
        .collect();
    format_monitoring_result(
        found,
        || {
            status
                .modules
                .iter()
                .map(format_module_summary)
                .collect::<Vec<_>>()
                .join("; ")
        },
        status.modules.len(),
    )
}

/// Returns the exit code and output line of the monitoring plugin for the problems in `found`.
/// `ok_text` supplies the text if there are none.
pub fn format_monitoring_result(
    mut found: Vec<(Level, String)>,
    ok_text: impl Fn() -> String,
    modules: usize,
) -> (u8, String) {
    found.sort_by_key(|(level, _)| std::cmp::Reverse(*level));
    let count = |level: Level| found.iter().filter(|(found, _)| *found == level).count();
    let (critical, warning) = (count(Level::Critical), count(Level::Warning));
    let level = found.first().map_or(Level::Ok, |(level, _)| *level);
    let text = match found.as_slice() {
        [] => ok_text(),
        [(_, only)] => only.clone(),
        [(_, first), more @ ..] => format!("{first} (and {} more)", more.len()),
    };
    let text = if text.is_empty() {
        "no modules".to_owned()
    } else {
        text
    };
    // In plugin output, `|` starts the performance data.
    let text = crate::output::to_single_line(&text).replace('|', "/");
    let code = match level {
        Level::Ok => 0,
        Level::Warning => 1,
        Level::Critical => 2,
    };
    (
        code,
        format!(
            "UNDERSTUDY {level} - {text} | modules={modules} critical={critical} warning={warning}"
        ),
    )
}

#[cfg(test)]
#[path = "cluster_tests.rs"]
mod tests;
