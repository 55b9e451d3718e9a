//! Renders the status of a replica as a block of text, with the state and its reason first and the
//! metrics last.

pub mod cluster;
pub mod table;

use crate::engine::api::{
    ConflictCopyInfo, DataAtRisk, PendingCopy, Resync, ResyncPhase, Status, VerifyStatus,
};
use crate::output::to_single_line;
use cluster_api::health::snapshot::CRASH_CONSISTENT;
use fsrepl::engine::control::estimate::Estimate;
use fsrepl::engine::options::Ack;
use fsrepl::preserve::snapshot::SnapshotStatus;
use fsrepl::verify::{Difference, DifferenceKind};
use fsrepl_types::latency::CommitLatency;
pub use fsrepl_types::report::{format_bytes, format_count};
use std::time::{Duration, SystemTime};

/// The width of the label column.
const LABEL_WIDTH: usize = 11;

/// Formats the names of replicated directories, such as "directories data, wal".
pub fn format_directory_names(names: &[String]) -> String {
    match names {
        [name] => format!("directory {name}"),
        _ => format!("directories {}", names.join(", ")),
    }
}

/// Formats the mean duration of a commit and its parts in milliseconds.
fn format_commit(commit: CommitLatency, peer: &str) -> String {
    let millis = |seconds: f64| format!("{:.*}", usize::from(seconds < 0.01), seconds * 1000.0);
    let remote = match [commit.network, commit.peer_disk].map(|part| part.map(millis)) {
        [Some(network), Some(disk)] => format!(", network {network}, {peer}'s disk {disk}"),
        _ => String::new(),
    };
    let [total, local, other] = [commit.total, commit.local_disk, commit.other].map(millis);
    format!("{total} ms: local disk {local}{remote}, other {other}")
}

/// Returns the label for a key of [`Status::counters`].
fn counter_label(key: &str) -> String {
    let label = match key {
        "sequence" => "last operation issued",
        "acknowledged" => "last operation acknowledged",
        "applied" => "last operation applied",
        "objects" => "files and directories",
        "on_way_operations" => "unacknowledged operations",
        "lag_bytes" => "unacknowledged bytes",
        "lag_milliseconds" => "lag in milliseconds",
        "change_wait_milliseconds" => "milliseconds that changes waited",
        "relaxed_disks" => "disks with relaxed throttling",
        "activity_log_flushes" => "activity log writes",
        "activity_log_hits" => "activity log writes avoided",
        "activity_log_slots" => "activity log slots in use",
        _ => key,
    };
    label.replace('_', " ")
}

/// Renders one replica, without the blank line that separates blocks.
pub fn render_replica(status: &Status, now: SystemTime) -> String {
    let role = if status.role.is_empty() {
        String::new()
    } else {
        format!("  ({})", status.role)
    };
    let mut lines = vec![format!(
        "{}  {}{role}",
        status.name,
        format_role_and_data_state(status)
    )];
    lines.push(format_row(
        "reason",
        &format!(
            "{} [{}], {}",
            status.reason,
            status.reason_code,
            format_elapsed_since(&status.since, now)
        ),
    ));
    lines.push(format_row(
        "directory",
        &status.directory.display().to_string(),
    ));
    lines.push(format_row("peer", status.peer.as_deref().unwrap_or("none")));
    lines.extend(
        status
            .transport
            .as_ref()
            .map(|transport| format_row("transport", &transport.to_string())),
    );
    lines.extend(
        status
            .resync
            .as_ref()
            .map(|resync| format_row("resync", &format_resync_progress(resync))),
    );
    lines.extend(
        status
            .verify
            .as_ref()
            .map(|verify| format_row("verify", &format_verify_status_summary(verify))),
    );
    let is_unrepaired = |verify: &VerifyStatus| {
        !verify.running && verify.remaining_count.unwrap_or(verify.difference_count) > 0
    };
    if status.verify.as_ref().is_some_and(is_unrepaired) {
        let hint = "either copy may be the damaged one; inspect both before you repair \
             (`understudy verify --help`)";
        lines.push(format_row("", hint));
    }
    if let Some(commit) = status.commit {
        lines.push(format_row("commit", &format_commit(commit, "peer")));
    }
    if let Some(snapshot) = &status.snapshot {
        lines.push(format_row("snapshot", &format_snapshot_summary(snapshot)));
    }
    if status.crash_consistent {
        lines.push(format_row("data", CRASH_CONSISTENT));
    }
    let ack = status
        .ack
        .as_ref()
        .map(|ack| match ack.known() {
            Some(Ack::Fsync) => "writes wait for the secondary only at fsync, ".to_owned(),
            Some(Ack::Async) => "writes do not wait for the secondary (async), ".to_owned(),
            _ => format!("writes wait for the secondary's {ack}, "),
        })
        .unwrap_or_default();
    let generation = status
        .generation
        .map_or_else(|| "?".to_owned(), |generation| generation.to_string());
    lines.push(format_row(
        "details",
        &format!("{ack}data generation {generation}"),
    ));
    let counters: Vec<String> = status
        .counters
        .iter()
        .map(|(name, count)| format!("{} {count}", counter_label(name)))
        .collect();
    lines.push(format_row("counters", &counters.join(", ")));
    join_lines(&lines)
}

/// Renders a replica that does not respond.
pub fn render_unreachable_replica(name: &str, error: &str) -> String {
    join_lines(&[name.to_owned(), format_row("problem", error)])
}

/// Returns the replica's state and data state.
pub fn format_role_and_data_state(status: &Status) -> String {
    format!("{}  {}", status.state, status.data)
}

/// Describes the estimated work of a resync.
pub fn format_resync_estimate(estimate: &Estimate) -> String {
    if estimate.everything {
        return "full resync: all directories and file contents are compared, and the differences \
             are sent"
            .into();
    }
    let directories = format_count(estimate.directories, "directory");
    let files = format_count(estimate.files, "file");
    let attributes = format_count(estimate.attributes, "other object");
    let more = if estimate.more { ", and more" } else { "" };
    let max_bytes = format_bytes(estimate.bytes_at_most);
    format!(
        "a resync would read at most {max_bytes} in {files}, the entries of {directories} and the \
         attributes of {attributes}{more}\nThis includes recent writes that the secondary has, \
         which are skipped if it was stopped cleanly."
    )
}

/// Describes the progress of a verify, for display next to its progress bar.
pub fn format_verify_progress(verify_status: &VerifyStatus) -> String {
    let mut line = format!(
        "{}, {} compared",
        format_verify_phase(verify_status),
        format_bytes(verify_status.bytes_done)
    );
    if verify_status.rate_bytes_per_second > 0 {
        line += &format!(
            " at {}/s",
            format_bytes(verify_status.rate_bytes_per_second)
        );
    }
    if let Some(eta) = verify_status.eta_seconds {
        line += &format!(", {} remaining", format_age(eta.max(0.0).ceil() as u64));
    }
    format!("{line}, {}", format_findings(verify_status))
}

/// Counts the differences between readable data, and mentions any unreadable data.
pub fn format_findings(status: &VerifyStatus) -> String {
    let differences = status
        .difference_count
        .saturating_sub(status.unreadable_count);
    match (differences, status.unreadable_count) {
        (_, 0) => format_count(differences, "difference"),
        (0, _) => "unreadable data".into(),
        _ => format_count(differences, "difference") + " and unreadable data",
    }
}

fn format_verify_phase(verify_status: &VerifyStatus) -> String {
    verify_status.phase.to_string()
}

fn format_verify_status_summary(verify: &VerifyStatus) -> String {
    let done = verify.objects_done;
    match verify.running {
        true => format!(
            "{done} of {} objects, {}",
            verify.objects_total,
            format_verify_progress(verify)
        ),
        false => format!(
            "{}: {}, {}",
            format_verify_phase(verify),
            format_count(done, "object"),
            format_findings(verify)
        ),
    }
}

/// Lists the differences that a verify found, one per line, followed by a summary. `nodes`
/// describes the primary and the secondary.
pub fn render_verify_report(result: &VerifyStatus, nodes: &[String; 2]) -> String {
    let mut lines: Vec<String> = result
        .differences
        .iter()
        .map(|found| match &found.directory {
            Some(name) => format!("{name}:{}", describe_difference(&found.difference, nodes)),
            None => describe_difference(&found.difference, nodes),
        })
        .collect();
    let (count, listed) = (result.difference_count, result.differences.len() as u64);
    if count > listed {
        lines.push(format!("and {} more", count - listed));
    }
    if result.rewritten_pages > 0 {
        let pages = format_count(result.rewritten_pages, "unreadable page");
        lines.push(format!("rewrote {pages} of 4 KiB from the other node"));
    }
    let (objects, read, seconds) = (
        result.objects_done,
        format_bytes(result.bytes_done),
        result.seconds,
    );
    lines.push(format!(
        "{} and {read} compared in {seconds:.1} s: {}",
        format_count(objects, "object"),
        format_findings(result)
    ));
    join_lines(&lines)
}

fn describe_difference(found: &Difference, [primary, secondary]: &[String; 2]) -> String {
    let ranges = found
        .ranges
        .iter()
        .map(|(from, length)| format!("{from}+{length}"));
    let location = match Vec::from_iter(ranges).join(", ") {
        list if list.is_empty() => "(metadata)".into(),
        list => format!("at {list} (offset+length in bytes)"),
    };
    let description = match found.kind {
        DifferenceKind::Missing => format!("is missing on {secondary}"),
        DifferenceKind::Extra => format!("exists only on {secondary}"),
        DifferenceKind::Replaced => "is a different object on each node".into(),
        DifferenceKind::Attributes => format!("differs in {}", found.attributes.join(", ")),
        DifferenceKind::Content => format!("differs in content {location}"),
        DifferenceKind::UnreadableOnPrimary => format!("is unreadable on {primary} {location}"),
        DifferenceKind::UnreadableOnSecondary => {
            format!("is unreadable on {secondary} {location}")
        }
    };
    format!("{}: {description}", found.path)
}

/// Renders the most recently modified files, one row for each.
pub fn render_newest_files(
    files: &[fsrepl::preserve::conflict_copy::NewestFile],
) -> impl Iterator<Item = String> {
    files.iter().enumerate().map(|(index, file)| {
        format_row(
            if index == 0 { "newest" } else { "" },
            &format!(
                "{} {:>10}  {}",
                file.time,
                format_bytes(file.bytes),
                file.name
            ),
        )
    })
}

/// Renders a conflict copy, which has one part for each directory that it covers. `directory_names`
/// lists the module's directories if there are several.
pub fn render_conflict_copy(parts: &[&ConflictCopyInfo], directory_names: &[String]) -> String {
    let Some(first) = parts.first() else {
        return String::new();
    };
    let (name, id) = (first.module.as_deref().unwrap_or("?"), &first.id);
    let node = first
        .node
        .as_ref()
        .map(|node| format!(" on {node}"))
        .unwrap_or_default();
    let mut lines = vec![
        format!("{name}  {id}"),
        format_row("created", &first.time),
        format_row("reason", &first.reason),
    ];
    for part in parts {
        lines.extend(render_one_directory_of_conflict_copy(part, &node));
    }
    let missing: Vec<String> = directory_names
        .iter()
        .filter(|&name| {
            !parts
                .iter()
                .any(|part| part.directory.as_ref() == Some(name))
        })
        .cloned()
        .collect();
    if !missing.is_empty() {
        let names = format_directory_names(&missing);
        lines.push(format_row(
            "missing",
            &format!("the copy has no files of {names}"),
        ));
    }
    lines.push(format_row(
        "export",
        &format!("`understudy conflicts {name} export {id} DIR` copies it to DIR{node}"),
    ));
    lines.push(format_row(
        "remove",
        &format!("`understudy conflicts {name} remove {id}` deletes it permanently"),
    ));
    join_lines(&lines)
}

/// Renders the rows for one directory of a conflict copy. `node` is appended to the location.
fn render_one_directory_of_conflict_copy(tree: &ConflictCopyInfo, node: &str) -> Vec<String> {
    let (description, dirs_label) = match (tree.moving, tree.whole) {
        (None, true) => ("the entire directory", "directory"),
        (None, false) => ("only the changed files", "new directory"),
        (Some(_), false) => (
            "part of the directory (totals are not final yet)",
            "directory",
        ),
        _ => (
            "the entire directory (totals are not final yet)",
            "directory",
        ),
    };
    let mut lines = Vec::from_iter(
        tree.directory
            .as_ref()
            .map(|name| format_row("directory", name)),
    );
    if let Some(image) = tree.image {
        let (size, saved) = (format_bytes(image.size), format_bytes(tree.bytes));
        lines.push(format_row(
            "contents",
            &format!("the overwritten blocks of a {size} volume: {saved}"),
        ));
        let accuracy = if image.exact {
            "exact; export it before this node becomes primary"
        } else {
            "mixed; blocks that were not saved may have changed since"
        };
        lines.push(format_row("image", accuracy));
    } else {
        lines.push(format_row(
            "contents",
            &format!(
                "{description}: {}, {}, {}",
                format_count(tree.files, "file"),
                format_count(tree.directories, dirs_label),
                format_bytes(tree.bytes)
            ),
        ));
    }
    if let Some(files) = tree.large_files {
        let (count, exact) = (format_count(files.count, "large file"), files.exact);
        let text =
            format!("only the overwritten blocks of {count}; {exact} can be exported exactly");
        lines.push(format_row("blocks", &text));
    }
    lines.extend(render_newest_files(&tree.newest_files));
    let renamed = &tree.renamed_in;
    if !renamed.is_empty() {
        let more = if renamed.len() > 3 {
            format!(" and {} more", renamed.len() - 3)
        } else {
            String::new()
        };
        lines.push(format_row(
            "changes",
            &format!(
                "entries were added, moved or removed in {}{more}",
                renamed[..renamed.len().min(3)].join(", ")
            ),
        ));
    }
    lines.push(format_row(
        "location",
        &format!("{}{node}", tree.path.display()),
    ));
    lines
}

/// Describes a conflict copy that the replica `name` has yet to make.
pub fn render_pending_conflict_copy(name: &str, node: Option<&str>, copy: &PendingCopy) -> String {
    let node = node.map(|node| format!(" on {node}")).unwrap_or_default();
    let state = copy
        .error
        .as_deref()
        .unwrap_or("the conflict copy will be made before the next resync begins");
    let command = format!("`understudy conflicts {name} waive --dry-run` shows the affected data");
    join_lines(&[
        format!("{name}  conflict copy not made yet"),
        format_row("directory", &format!("{}{node}", copy.path.display())),
        format_row("state", state),
        format_row("inspect", &command),
    ])
}

/// Describes the data in one directory that would be lost if the resync ran without first making a
/// conflict copy (`conflicts waive`).
pub fn render_data_lost_without_conflict_copy(node: &str, data: &DataAtRisk) -> String {
    let mut lines = vec![
        format!("{} on {node}", data.path.display()),
        format_row(
            "contents",
            &format!(
                "{}, {}",
                format_count(data.files, "file"),
                format_bytes(data.bytes)
            ),
        ),
        format_row(
            "discarded",
            "every file or change in it that the primary lacks",
        ),
    ];
    lines.extend(render_newest_files(&data.newest_files));
    join_lines(&lines)
}

/// Describes a pre-resync snapshot in one line.
fn format_snapshot_summary(snapshot: &SnapshotStatus) -> String {
    match &snapshot.reason {
        Some(reason) => format!(
            "the secondary has no snapshot to return to if the resync is interrupted: {reason}"
        ),
        None => format!(
            "the secondary keeps a snapshot of its data from before the resync that began at {}; \
             the snapshot is {}",
            snapshot.since,
            snapshot_consistency_label(snapshot)
        ),
    }
}

fn snapshot_consistency_label(snapshot: &SnapshotStatus) -> &'static str {
    if snapshot.crash_consistent {
        CRASH_CONSISTENT
    } else {
        "consistent"
    }
}

/// Renders the pre-resync snapshot of replica `name`.
pub fn render_pre_resync_snapshot(name: &str, state: &SnapshotStatus) -> String {
    let mut lines = vec![
        format!("{name}  pre-resync snapshot"),
        format_row("created", &state.since),
    ];
    if let Some(reason) = &state.reason {
        lines.push(format_row("discarded", reason));
    } else {
        lines.push(format_row("data", snapshot_consistency_label(state)));
        let used = state
            .bytes
            .map(|used| format!("{} of ", format_bytes(used)))
            .unwrap_or_default();
        lines.push(format_row(
            "budget",
            &format!("{used}{}", format_bytes(state.budget_bytes)),
        ));
        lines.push(format_row(
            "restore",
            &format!(
                "run `understudy conflicts {name} restore` if the resync can never be completed"
            ),
        ));
    }
    join_lines(&lines)
}

fn join_lines(lines: &[String]) -> String {
    lines
        .iter()
        .map(|line| to_single_line(line) + "\n")
        .collect()
}

fn format_row(label: &str, value: &str) -> String {
    format!("  {label:<LABEL_WIDTH$}{value}")
}

/// Formats a time for people, in their own zone. `--to` accepts the result.
pub fn format_local_time(time: SystemTime) -> String {
    let local = chrono::DateTime::<chrono::Local>::from(time);
    local.to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
}

fn format_elapsed_since(since: &str, now: SystemTime) -> String {
    let age = humantime::parse_rfc3339(since)
        .ok()
        .and_then(|since| now.duration_since(since).ok());
    match age {
        Some(age) => format!("for {}", format_age(age.as_secs())),
        None => format!("since {since}"),
    }
}

/// Formats a duration with its two largest units.
pub fn format_age(seconds: u64) -> String {
    let formatted = humantime::format_duration(Duration::from_secs(seconds)).to_string();
    formatted.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

/// Describes the progress of a resync in one line.
pub fn format_resync_progress(resync: &Resync) -> String {
    let phase = if resync.phase == ResyncPhase::Names {
        "comparing directories"
    } else {
        "copying data"
    };
    let (done, total) = (resync.bytes_done, resync.bytes_total);
    let (files, all) = (resync.files_done, resync.files_total);
    let mut line = format!(
        "{phase}: {files} of {}, {} of {}",
        format_count(all, "file"),
        format_bytes(done),
        format_bytes(total)
    );
    let (part, whole) = if total > 0 {
        (done, total)
    } else {
        (files, all)
    };
    if let Some(percent) = (u128::from(part.min(whole)) * 100).checked_div(whole.into()) {
        line += &format!(" ({percent} %)");
    }
    if resync.rate_bytes_per_second > 0 {
        line += &format!(", {}/s", format_bytes(resync.rate_bytes_per_second));
    }
    if let Some(eta) = resync.eta_seconds {
        line += &format!(", {} remaining", format_age(eta.max(0.0).ceil() as u64));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parse_response<T: serde::de::DeserializeOwned>(value: &serde_json::Value) -> T {
        serde_json::from_value(value.clone()).expect("a valid response")
    }

    fn fixed_test_time() -> SystemTime {
        humantime::parse_rfc3339("2026-11-23T21:00:00Z").expect("a time")
    }

    #[test]
    fn replica_status_shows_state_and_reason_first() {
        let status = json!({
            "name": "data",
            "role": "primary",
            "directory": "/srv/data",
            "peer": "10.0.0.2:7400",
            "state": "ALONE",
            "data": "uptodate",
            "reason": "the secondary is being brought up to date",
            "reason_code": "resync",
            "since": "2026-11-23T20:56:40.5Z",
            "generation": "01234567-89ab-cdef-0123-456789abcdef",
            "ack": "memory",
            "resync": {
                "phase": "content",
                "bytes_total": 4_294_967_296_u64,
                "bytes_done": 1_073_741_824,
                "files_total": 10,
                "files_done": 3,
                "rate_bytes_per_second": 52_428_800,
                "eta_seconds": 61.2,
            },
            "counters": {"operations_sent": 12},
        });
        assert_eq!(
            render_replica(&parse_response(&status), fixed_test_time()),
            "data  ALONE  uptodate  (primary)\n  reason     the secondary is being brought up to \
             date [resync], for 3m 19s\n  directory  /srv/data\n  peer       10.0.0.2:7400\n  \
             resync     copying data: 3 of 10 files, 1.0 GiB of 4.0 GiB (25 %), 50.0 MiB/s, 1m \
             2s remaining\n  details    writes wait for the secondary's memory, data generation \
             01234567-89ab-cdef-0123-456789abcdef\n  counters   operations sent 12\n"
        );
    }

    #[test]
    fn replica_status_renders_despite_missing_fields_and_control_characters() {
        let block = render_replica(
            &parse_response(
                &json!({"name": "a\nb", "state": "WAIT", "peer": null, "resync": null}),
            ),
            fixed_test_time(),
        );
        assert!(block.starts_with("a b  WAIT  inconsistent\n"), "{block}");
        assert!(block.contains("peer       none"));
        assert!(!block.contains("resync"));
        assert_eq!(
            render_unreachable_replica("a", "it did not answer"),
            "a\n  problem    it did not answer\n"
        );
    }

    #[test]
    fn verify_report_lists_differing_paths_and_ranges() {
        let result = json!({
            "phase": "done",
            "running": false,
            "objects_done": 12,
            "bytes_done": 2048,
            "seconds": 1.25,
            "difference_count": 3,
            "differences": [
                {"path": "/a\nb", "kind": "content", "ranges": [[4096, 8192], [1_048_576, 100]]},
                {"path": "/c", "kind": "attributes", "attributes": ["mode", "xattr user.x"]},
            ],
        });
        assert_eq!(
            render_verify_report(&parse_response(&result), &Default::default()),
            "/a b: differs in content at 4096+8192, 1048576+100 (offset+length in bytes)\n\
             /c: differs in mode, xattr user.x\n\
             and 1 more\n\
             12 objects and 2.0 KiB compared in 1.2 s: 3 differences\n"
        );
        let status = json!({"name": "a", "state": "PRIM", "verify": result});
        assert!(
            render_replica(&parse_response(&status), fixed_test_time())
                .contains("verify     done: 12 objects, 3 differences\n")
        );
    }

    #[test]
    fn conflict_copy_is_listed_once_with_its_parts() {
        let part = |name: &str| {
            parse_response::<ConflictCopyInfo>(&json!({
                "module": "db", "node": "b", "id": "1-a", "time": "T", "reason": "R",
                "whole": true, "directory": name, "path": format!("/{name}"),
            }))
        };
        let names = ["data", "wal", "logs"].map(str::to_owned);
        let text = render_conflict_copy(&[&part("data"), &part("wal")], &names);
        for expected in [
            "db  1-a\n",
            "directory  data\n  contents   the entire directory",
            "location   /data on b\n  directory  wal\n",
            "missing    the copy has no files of directory logs\n",
            "remove 1-a",
        ] {
            assert_eq!(text.matches(expected).count(), 1, "{expected}: {text}");
        }
    }

    #[test]
    fn a_noun_agrees_with_its_count() {
        assert_eq!(format_count(0_u64, "file"), "0 files");
        assert_eq!(format_count(1_u64, "directory"), "1 directory");
        assert_eq!(format_count(2_usize, "directory"), "2 directories");
    }

    #[test]
    fn counters_have_readable_labels() {
        assert_eq!(counter_label("lag_bytes"), "unacknowledged bytes");
        assert_eq!(counter_label("bytes_sent"), "bytes sent");
    }

    #[test]
    fn sizes_use_binary_units() {
        assert_eq!(format_bytes(0), "0 B");
        assert_eq!(format_bytes(1536), "1.5 KiB");
        assert_eq!(format_bytes(u64::MAX), "16384.0 PiB");
    }

    #[test]
    fn commit_line_names_the_peer_only_if_commits_wait_for_it() {
        let mut commit = CommitLatency {
            total: 0.108,
            local_disk: 0.106,
            other: 0.002,
            ..CommitLatency::default()
        };
        assert_eq!(
            format_commit(commit, "node2"),
            "108 ms: local disk 106, other 2.0"
        );
        (commit.network, commit.peer_disk) = (Some(0.0002), Some(0.001));
        assert_eq!(
            format_commit(commit, "node2"),
            "108 ms: local disk 106, network 0.2, node2's disk 1.0, other 2.0"
        );
    }
}
