//! Compares the results of `status --check` with what a client experienced at the virtual IP. All
//! times are on the client's clock. This module performs no I/O.

use super::check::Violation;
use super::fault::{Fault, Partition, Role};
use super::partial::{Nodes, PartialFault};
use std::ops::Range;
use std::time::Duration;

/// The length of an outage after which the status must not be OK.
pub const OUTAGE_LIMIT: Duration = Duration::from_secs(10);
/// The longest outage during a single fault that leaves a good copy.
pub const SERVICE_LIMIT: Duration = Duration::from_secs(15);
/// The time after the last fault was healed at which the status must be OK.
pub const LIVENESS_LIMIT: Duration = Duration::from_secs(60);
/// The reason codes with which the product waits for an operator in order to protect data.
pub const OPERATOR_DECISION_CODES: [&str; 8] = [
    "disk_damaged",
    "disk_errors",
    "flush_failed",
    "conflict_copies",
    "peer_split",
    "resync_blocked",
    "split_brain",
    "split_brain_copy",
];

/// One attempt to commit a record through the virtual IP. Attempts may overlap.
#[derive(Clone, Copy, Debug)]
pub struct CommitAttempt {
    pub started: Duration,
    pub finished: Duration,
    pub is_committed: bool,
}

/// One run of `status --check`.
#[derive(Clone, Debug)]
pub struct StatusSample {
    pub node: usize,
    pub started: Duration,
    pub finished: Duration,
    pub is_ok: bool,
    /// The reason codes of all warnings and critical conditions; empty if they are unknown.
    pub codes: Vec<String>,
}

impl StatusSample {
    /// Returns true if the status is OK, or if pending operator decisions are its only problems.
    pub fn is_settled(&self) -> bool {
        let needs_operator = |code: &String| OPERATOR_DECISION_CODES.contains(&code.as_str());
        self.is_ok || (!self.codes.is_empty() && self.codes.iter().all(needs_operator))
    }
}

/// Returns the periods without a commit, in order, from the start of the first attempt to the end
/// of the last.
pub fn list_commit_gaps(attempts: &[CommitAttempt]) -> Vec<Range<Duration>> {
    let commits = attempts.iter().filter(|attempt| attempt.is_committed);
    let mut bounds: Vec<Duration> = commits.map(|attempt| attempt.finished).collect();
    bounds.extend(attempts.iter().map(|attempt| attempt.started).min());
    bounds.extend(attempts.iter().map(|attempt| attempt.finished).max());
    bounds.sort();
    bounds.windows(2).map(|pair| pair[0]..pair[1]).collect()
}

/// Checks that the status was not OK after [`OUTAGE_LIMIT`] without a commit.
///
/// A slow machine can delay both the client and the command. A sample therefore counts only if it
/// started after the limit, and if an attempt that started after its end failed before the next
/// commit. Otherwise the service may have returned just before the sample was taken.
pub fn check_truthful_status(
    attempts: &[CommitAttempt],
    samples: &[StatusSample],
) -> Vec<Violation> {
    let gaps = list_commit_gaps(attempts);
    let check_sample = |sample: &StatusSample| {
        let gap = gaps.iter().find(|gap| gap.contains(&sample.started))?;
        let is_outage_confirmed = attempts.iter().any(|attempt| {
            !attempt.is_committed
                && attempt.started >= sample.finished
                && attempt.finished <= gap.end
        });
        (sample.is_ok && sample.started >= gap.start + OUTAGE_LIMIT && is_outage_confirmed).then(
            || Violation::UntruthfulStatus {
                sample: sample.clone(),
                since: gap.start,
            },
        )
    };
    samples.iter().filter_map(check_sample).collect()
}

/// Checks that the client was served within [`SERVICE_LIMIT`] during the first of `faults`, until
/// the second began. Only then is it known which nodes have all promised data.
pub fn check_service(
    attempts: &[CommitAttempt],
    faults: &[(Fault, Range<Duration>)],
) -> Option<Violation> {
    let mut faults = faults.to_vec();
    faults.sort_by_key(|(_, period)| period.start);
    let (fault, period) = faults.first()?;
    if !must_be_survived(*fault) {
        return None;
    }
    let end = match faults.get(1) {
        Some((_, next)) => period.end.min(next.start),
        None => period.end,
    };

    let overlap =
        |gap: Range<Duration>| gap.end.min(end).saturating_sub(gap.start.max(period.start));
    let outage = list_commit_gaps(attempts).into_iter().map(overlap).max()?;
    (outage > SERVICE_LIMIT).then_some(Violation::NotServed { outage })
}

/// Returns true if a pair with a witness must serve its clients during `fault`.
fn must_be_survived(fault: Fault) -> bool {
    match fault {
        Fault::Blackout { .. } | Fault::Partition(Partition::Total) => false,
        Fault::Partition(Partition::Cuts(cuts)) => cuts.required_server().is_some(),
        // A full disk is no reason for a handover, because the other one has the same data.
        Fault::DiskFull(disk) => disk.node == Role::Secondary,
        Fault::Partial(PartialFault::DiskHang { nodes, .. } | PartialFault::CheckFails(nodes)) => {
            nodes != Nodes::Both
        }
        // The client's requests reach no node.
        Fault::Partial(PartialFault::AddressOnOtherHost) => false,
        _ => true,
    }
}

/// Checks that every sample taken [`LIVENESS_LIMIT`] or more after `healed_at` is settled.
pub fn check_liveness(healed_at: Duration, samples: &[StatusSample]) -> Vec<Violation> {
    samples
        .iter()
        .filter(|sample| sample.started >= healed_at + LIVENESS_LIMIT && !sample.is_settled())
        .cloned()
        .map(Violation::NotOkAfterHealing)
        .collect()
}
