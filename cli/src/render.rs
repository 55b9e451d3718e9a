//! The status of a replica as a block of text: the state and its reason first, numbers after.

pub mod cluster;

use crate::engine::api::{
    DataAtRisk, KeptTree, PendingCopy, Resync, ResyncPhase, Status, VerifyStatus,
};
use crate::output::{data_word, one_line, state_word};
pub use ::cluster::verdict::bytes;
use ::cluster::verdict::snapshot::CRASH_CONSISTENT;
use fsrepl::kept::consistent::Shown;
use fsrepl::node::estimate::Estimate;
use fsrepl::verify::{Difference, How};
use std::time::{Duration, SystemTime};

/// Of the labels.
const WIDTH: usize = 11;

/// One block, without the blank line that separates blocks.
pub fn replica(status: &Status, now: SystemTime) -> String {
    let role = if status.role.is_empty() {
        String::new()
    } else {
        format!("  ({})", status.role)
    };
    let mut lines = vec![format!("{}  {}{role}", status.name, standing(status))];
    lines.push(row(
        "why",
        &format!(
            "{} [{}], {}",
            status.reason,
            status.reason_code,
            since_words(&status.since, now)
        ),
    ));
    lines.push(row("directory", &status.directory.display().to_string()));
    lines.push(row("peer", status.peer.as_deref().unwrap_or("none")));
    lines.extend(
        status
            .transport
            .as_ref()
            .map(|transport| row("transport", &transport.to_string())),
    );
    lines.extend(
        status
            .resync
            .as_ref()
            .map(|resync| row("resync", &progress(resync))),
    );
    lines.extend(
        status
            .verify
            .as_ref()
            .map(|verify| row("verify", &verify_line(verify))),
    );
    let is_unrepaired = |verify: &VerifyStatus| {
        !verify.running && verify.left_count.unwrap_or(verify.difference_count) > 0
    };
    if status.verify.as_ref().is_some_and(is_unrepaired) {
        let hint = "either copy may be the damaged one; inspect both before you repair (`understudy verify --help`)";
        lines.push(row("", hint));
    }
    if let Some(snapshot) = &status.consistent {
        lines.push(row("snapshot", &snapshot_summary(snapshot)));
    }
    if status.crash_consistent {
        lines.push(row("data", CRASH_CONSISTENT));
    }
    let ack = status
        .ack
        .as_ref()
        .map(|ack| match ack.as_str() {
            "fsync" => "acknowledged at fsync, ".to_owned(),
            "async" => "acknowledged here, ahead of the other server (async), ".to_owned(),
            _ => format!("acknowledged in {ack}, "),
        })
        .unwrap_or_default();
    let generation = status
        .generation
        .map_or_else(|| "?".to_owned(), |generation| generation.to_string());
    lines.push(row("details", &format!("{ack}generation {generation}")));
    let counters: Vec<String> = status
        .counters
        .iter()
        .map(|(name, count)| format!("{} {count}", name.replace('_', " ")))
        .collect();
    lines.push(row("counters", &counters.join(", ")));
    finish(&lines)
}

/// A replica that does not answer.
pub fn silent(name: &str, error: &str) -> String {
    finish(&[name.to_owned(), row("problem", error)])
}

/// Its state and its data, in the contract's words.
pub fn standing(status: &Status) -> String {
    format!("{}  {}", state_word(status.state), data_word(status.data))
}

/// What a resync would take, in a line.
pub fn estimate(estimate: &Estimate) -> String {
    if estimate.everything {
        return "everything: all names and all content are compared, and what differs is sent"
            .into();
    }
    let Estimate {
        directories,
        files,
        attributes,
        ..
    } = estimate;
    let more = if estimate.more { ", and more" } else { "" };
    let most = bytes(estimate.bytes_at_most);
    format!(
        "names in {directories} directories, content of {files} files (at most {most} compared, what differs is sent), attributes of {attributes} more{more}"
    )
}

/// How far a verify is, beside its bar.
pub fn verifying(look: &VerifyStatus) -> String {
    let mut line = format!("{}, {} compared", phase(look), bytes(look.bytes_done));
    if look.rate_bytes_per_second > 0 {
        line += &format!(" at {}/s", bytes(look.rate_bytes_per_second));
    }
    if let Some(eta) = look.eta_seconds {
        line += &format!(", {} to go", age_words(eta.max(0.0).ceil() as u64));
    }
    line + &format!(", {} differences", look.difference_count)
}

fn phase(look: &VerifyStatus) -> String {
    format!("{:?}", look.phase).to_lowercase()
}

fn verify_line(verify: &VerifyStatus) -> String {
    let done = verify.objects_done;
    match verify.running {
        true => format!(
            "{done} of {} objects, {}",
            verify.objects_total,
            verifying(verify)
        ),
        false => format!(
            "{}: {done} objects, {} differences",
            phase(verify),
            verify.difference_count
        ),
    }
}

/// What a verify found, a line each, and what it looked at.
pub fn verified(ended: &VerifyStatus) -> String {
    let mut lines: Vec<String> = ended
        .differences
        .iter()
        .map(|found| difference(&found.difference))
        .collect();
    let (count, listed) = (ended.difference_count, ended.differences.len() as u64);
    if count > listed {
        lines.push(format!("and {} more", count - listed));
    }
    let (objects, read, seconds) = (ended.objects_done, bytes(ended.bytes_done), ended.seconds);
    lines.push(format!(
        "{objects} objects and {read} compared in {seconds:.1} s: {count} differences"
    ));
    finish(&lines)
}

fn difference(found: &Difference) -> String {
    let what = match found.kind {
        How::Missing => "is missing on the secondary".into(),
        How::Extra => "exists only on the secondary".into(),
        How::Replaced => "is a different object on each node".into(),
        How::Attributes => format!("differs in {}", found.what.join(", ")),
        How::Content => {
            let ranges: Vec<String> = found
                .ranges
                .iter()
                .map(|(from, length)| format!("{from}+{length}"))
                .collect();
            format!("differs in content at {}", ranges.join(", "))
        }
    };
    format!("{}: {what}", found.path)
}

/// A row for each.
pub fn newest_files(files: &[fsrepl::kept::NewestFile]) -> impl Iterator<Item = String> {
    files.iter().enumerate().map(|(at, file)| {
        row(
            if at == 0 { "newest" } else { "" },
            &format!("{} {:>10}  {}", file.time, bytes(file.bytes), file.name),
        )
    })
}

pub fn kept(tree: &KeptTree) -> String {
    let name = tree.module.as_deref().unwrap_or("?");
    let (id, files) = (&tree.id, tree.files);
    let (what, folders) = match (tree.moving, tree.whole) {
        (None, true) => ("everything that was there", "directories"),
        (None, false) => ("only what had changed", "new directories"),
        _ => ("everything that was there, being counted", "directories"),
    };
    let mut lines = vec![
        format!("{name}  {id}"),
        row("kept", &tree.time),
        row("why", &tree.reason),
    ];
    lines.push(row(
        "holds",
        &format!(
            "{what}: {files} files, {} {folders}, {}",
            tree.directories,
            bytes(tree.bytes)
        ),
    ));
    lines.extend(newest_files(&tree.newest_files));
    let renamed = &tree.renamed_in;
    if !renamed.is_empty() {
        let more = if renamed.len() > 3 {
            format!(" and {} more", renamed.len() - 3)
        } else {
            String::new()
        };
        lines.push(row(
            "names",
            &format!(
                "were added, moved or removed in {}{more}",
                renamed[..renamed.len().min(3)].join(", ")
            ),
        ));
    }
    let node = tree
        .node
        .as_ref()
        .map(|node| format!(" on {node}"))
        .unwrap_or_default();
    lines.push(row("where", &format!("{}{node}", tree.path.display())));
    lines.push(row(
        "use it",
        &format!("`understudy kept {name} export {id} DIR` copies it to DIR{node}"),
    ));
    lines.push(row(
        "remove",
        &format!("`understudy kept {name} remove {id}` frees its room, for good"),
    ));
    finish(&lines)
}

/// Describes a conflict copy that the replica `name` has yet to make.
pub fn pending_copy(name: &str, node: Option<&str>, copy: &PendingCopy) -> String {
    let node = node.map(|node| format!(" on {node}")).unwrap_or_default();
    let state = copy
        .error
        .as_deref()
        .unwrap_or("it is made before the next resync begins");
    let command = format!("`understudy kept {name} waive --dry-run` shows the affected data");
    finish(&[
        format!("{name}  outstanding conflict copy"),
        row("of", &format!("{}{node}", copy.path.display())),
        row("state", state),
        row("inspect", &command),
    ])
}

/// Describes a directory in which a waiver would discard data.
pub fn data_at_risk(node: &str, data: &DataAtRisk) -> String {
    let mut lines = vec![
        format!("{} on {node}", data.path.display()),
        row(
            "holds",
            &format!("{} files, {}", data.files, bytes(data.bytes)),
        ),
        row(
            "discarded",
            "every file or change in it that the primary lacks",
        ),
    ];
    lines.extend(newest_files(&data.newest_files));
    finish(&lines)
}

/// Describes a pre-resync snapshot in one line.
fn snapshot_summary(snapshot: &Shown) -> String {
    match &snapshot.reason {
        Some(reason) => format!("the secondary has no pre-resync snapshot: {reason}"),
        None => format!(
            "the secondary's state before the resync of {} is kept; it is {}",
            snapshot.since,
            consistency(snapshot)
        ),
    }
}

fn consistency(snapshot: &Shown) -> &'static str {
    if snapshot.crash_consistent {
        CRASH_CONSISTENT
    } else {
        "consistent"
    }
}

/// The state from before a resync, of the replica `name`.
pub fn consistent(name: &str, state: &Shown) -> String {
    let mut lines = vec![
        format!("{name}  state of before the resync"),
        row("kept", &state.since),
    ];
    if let Some(why) = &state.reason {
        lines.push(row("given up", why));
    } else {
        lines.push(row("data", consistency(state)));
        let used = state
            .bytes
            .map(|used| format!("{} of ", bytes(used)))
            .unwrap_or_default();
        lines.push(row(
            "may take",
            &format!("{used}{}", bytes(state.budget_bytes)),
        ));
        lines.push(row(
            "back",
            &format!("`understudy kept {name} restore`, when the resync is cut off for good"),
        ));
    }
    finish(&lines)
}

fn finish(lines: &[String]) -> String {
    lines.iter().map(|line| one_line(line) + "\n").collect()
}

fn row(label: &str, value: &str) -> String {
    format!("  {label:<WIDTH$}{value}")
}

fn since_words(since: &str, now: SystemTime) -> String {
    let age = humantime::parse_rfc3339(since)
        .ok()
        .and_then(|since| now.duration_since(since).ok());
    match age {
        Some(age) => format!("for {}", age_words(age.as_secs())),
        None => format!("since {since}"),
    }
}

/// The two largest units: nobody plans by the seconds of a day.
pub fn age_words(seconds: u64) -> String {
    let words = humantime::format_duration(Duration::from_secs(seconds)).to_string();
    words.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

/// How far a resync is, in a line.
pub fn progress(resync: &Resync) -> String {
    let phase = if resync.phase == ResyncPhase::Names {
        "names"
    } else {
        "content"
    };
    let (done, total) = (resync.bytes_done, resync.bytes_total);
    let (files, all) = (resync.files_done, resync.files_total);
    let mut line = format!(
        "{phase}: {files} of {all} files, {} of {}",
        bytes(done),
        bytes(total)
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
        line += &format!(", {}/s", bytes(resync.rate_bytes_per_second));
    }
    if let Some(eta) = resync.eta_seconds {
        line += &format!(", {} to go", age_words(eta.max(0.0).ceil() as u64));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn from<T: serde::de::DeserializeOwned>(value: &serde_json::Value) -> T {
        serde_json::from_value(value.clone()).expect("an answer")
    }

    fn now() -> SystemTime {
        humantime::parse_rfc3339("2026-11-23T21:00:00Z").expect("a time")
    }

    #[test]
    fn a_block_shows_state_and_reason_first() {
        let status = json!({
            "name": "data", "role": "primary", "directory": "/srv/data", "peer": "10.0.0.2:7400", "state": "ALONE",
            "data": "uptodate", "reason": "the secondary is being brought up to date", "reason_code": "resync",
            "since": "2026-11-23T20:56:40.5Z", "generation": "01234567-89ab-cdef-0123-456789abcdef", "ack": "memory",
            "resync": {"phase": "content", "bytes_total": 4_294_967_296_u64, "bytes_done": 1_073_741_824, "files_total": 10,
                       "files_done": 3, "rate_bytes_per_second": 52_428_800, "eta_seconds": 61.2},
            "counters": {"operations_sent": 12},
        });
        assert_eq!(
            replica(&from(&status), now()),
            "data  ALONE  uptodate  (primary)\n  \
             why        the secondary is being brought up to date [resync], for 3m 19s\n  \
             directory  /srv/data\n  \
             peer       10.0.0.2:7400\n  \
             resync     content: 3 of 10 files, 1.0 GiB of 4.0 GiB (25 %), 50.0 MiB/s, 1m 2s to go\n  \
             details    acknowledged in memory, generation 01234567-89ab-cdef-0123-456789abcdef\n  \
             counters   operations sent 12\n"
        );
    }

    #[test]
    fn what_is_missing_or_hostile_does_not_hurt() {
        let block = replica(
            &from(&json!({"name": "a\nb", "state": "WAIT", "peer": null, "resync": null})),
            now(),
        );
        assert!(block.starts_with("a b  WAIT  inconsistent\n"), "{block}");
        assert!(block.contains("peer       none"));
        assert!(!block.contains("resync"));
        assert_eq!(
            silent("a", "it did not answer"),
            "a\n  problem    it did not answer\n"
        );
    }

    #[test]
    fn a_verify_lists_paths_and_ranges() {
        let ended = json!({
            "phase": "done", "running": false, "objects_done": 12, "bytes_done": 2048, "seconds": 1.25, "difference_count": 3,
            "differences": [
                {"path": "/a\nb", "kind": "content", "ranges": [[4096, 8192], [1_048_576, 100]]},
                {"path": "/c", "kind": "attributes", "what": ["mode", "xattr user.x"]},
            ],
        });
        assert_eq!(
            verified(&from(&ended)),
            "/a b: differs in content at 4096+8192, 1048576+100\n/c: differs in mode, xattr user.x\nand 1 more\n\
             12 objects and 2.0 KiB compared in 1.2 s: 3 differences\n"
        );
        let status = json!({"name": "a", "state": "PRIM", "verify": ended});
        assert!(
            replica(&from(&status), now()).contains("verify     done: 12 objects, 3 differences\n")
        );
    }

    #[test]
    fn sizes() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(u64::MAX), "16384.0 PiB");
    }
}
