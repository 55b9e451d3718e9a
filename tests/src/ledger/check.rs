//! Checks the observed state of a tree against the recorded operations.

use super::work::OpHistory;
use super::{Observed, Op, Register};
use std::collections::BTreeMap;

/// The result of a check.
#[derive(Debug, Default)]
pub struct CheckResult {
    /// The number of operations that had been acknowledged.
    pub acknowledged: u64,
    /// The acknowledged operations that are missing from the tree.
    pub lost: Vec<String>,
    /// Violations of prefix consistency, where an operation is visible without one that was
    /// acknowledged before it was issued. Also contains data that was never written.
    pub violations: Vec<String>,
}

impl CheckResult {
    /// Panics if the check found any problem.
    pub fn assert_no_problems(&self) {
        let CheckResult {
            acknowledged,
            lost,
            violations,
        } = self;
        assert!(
            lost.is_empty() && violations.is_empty(),
            "acknowledged {acknowledged}; lost {lost:#?}; ordering violations {violations:#?}"
        );
    }
}

/// Checks a tree after the workload has ended. Every acknowledged operation must be present, and
/// any further visible operations must have no gaps.
pub fn check_final_state(history: &OpHistory, seen: &[(Register, Observed)]) -> CheckResult {
    let mut result = check_prefix_consistency(history, seen, ReadMode::Static);
    for &(register, observed) in seen {
        let ops = operations_on_write_target(history, register);
        let last = ops
            .iter()
            .rposition(|op| op.acknowledged != u64::MAX)
            .map_or(0, |i| i + 1);
        result.acknowledged += last as u64;
        if let Some((_, visible)) = possible_version_range(ops, observed)
            && visible < last
        {
            result.lost.push(format!(
                "{register:?}: version {last} was acknowledged, but found {observed:?}"
            ));
        }
    }
    result
}

/// Checks a tree after the loss of a primary that acknowledges writes early (`ack = fsync`).
///
/// The tree must show one point in the history, including everything up to the last flush. A flush
/// covers the operations of all threads that were acknowledged before it was issued.
pub fn check_state_allowing_write_behind_loss(
    history: &OpHistory,
    seen: &[(Register, Observed)],
) -> CheckResult {
    let mut result = check_prefix_consistency(history, seen, ReadMode::Static);
    let flush = history
        .values()
        .flatten()
        .filter(|op| op.flushed)
        .map(|op| op.issued)
        .max()
        .unwrap_or(0);
    for &(register, observed) in seen {
        let ops = operations_on_write_target(history, register);
        let last = ops
            .iter()
            .rposition(|op| op.flushed || op.acknowledged < flush)
            .map_or(0, |i| i + 1);
        result.acknowledged += last as u64;
        if let Some((_, visible)) = possible_version_range(ops, observed)
            && visible < last
        {
            result.lost.push(format!(
                "{register:?}: version {last} was flushed or acknowledged before a flush, but \
                 found {observed:?}"
            ));
        }
    }
    result
}

/// The latest version of each register that an fsync has made durable, directly or together with
/// another register.
pub type Flushed = BTreeMap<Register, u64>;

/// Checks a tree after a power cut of all nodes. Every flushed operation must be present. Unflushed
/// operations may be present in any combination, and a name that was published without a flush may
/// be torn.
pub fn check_flushed_operations_present(
    history: &OpHistory,
    flushed: &Flushed,
    seen: &[(Register, Observed)],
) -> CheckResult {
    let mut result = CheckResult::default();
    for &(register, observed) in seen {
        let ops = operations_on_write_target(history, register);
        let last = flushed.get(&register).copied().unwrap_or(0) as usize;
        result.acknowledged += last as u64;
        match (observed, possible_version_range(ops, observed)) {
            (Observed::Torn, _) if matches!(register, Register::Name(..)) && ops.len() > last => {}
            (Observed::Torn, _) => result.violations.push(format!("{register:?} is torn")),
            (_, None) => result.violations.push(format!(
                "{register:?} shows {observed:?}, which was never written"
            )),
            (_, Some((_, highest))) if highest < last => {
                result.lost.push(format!(
                    "{register:?}: version {last} was flushed, but found {observed:?}"
                ));
            }
            _ => {}
        }
    }
    result
}

/// Checks a tree that was read one register at a time while it was changing. If a read shows an
/// operation, later reads must show every operation that was acknowledged before that one was
/// issued.
pub fn check_tree_read_during_writes(
    history: &OpHistory,
    seen: &[(Register, Observed)],
) -> CheckResult {
    check_prefix_consistency(history, seen, ReadMode::Live)
}

#[derive(Clone, Copy, PartialEq)]
enum ReadMode {
    /// The tree did not change while it was read.
    Static,
    /// The registers were read sequentially from a changing tree.
    Live,
}

fn operations_on_write_target(history: &OpHistory, register: Register) -> &[Op] {
    history.get(&register).map_or(&[], Vec::as_slice)
}

/// Returns the range of versions that the register may be at, as (lowest, highest). It is a range
/// because a missing file does not show which unlink removed it. Returns `None` if the content was
/// never written.
fn possible_version_range(ops: &[Op], observed: Observed) -> Option<(usize, usize)> {
    match observed {
        Observed::Version(v) if v as usize <= ops.len() => Some((v as usize, v as usize)),
        Observed::Version(_) => None,
        Observed::Missing => {
            // A missing file may have been unlinked or may never have been published, so the range
            // starts at version 0.
            let last = ops.iter().rposition(|op| op.removes).map_or(0, |i| i + 1);
            Some((0, last))
        }
        // Only an unacknowledged operation may be partially present.
        Observed::Torn => None,
    }
}

fn check_prefix_consistency(
    history: &OpHistory,
    seen: &[(Register, Observed)],
    mode: ReadMode,
) -> CheckResult {
    let mut result = CheckResult::default();
    let mut latest: Option<(u64, Register, usize)> = None;
    if mode == ReadMode::Static {
        latest = seen
            .iter()
            .filter_map(|&(r, observed)| issue_time_of_observed_write(history, r, observed))
            .max();
    }
    for &(register, observed) in seen {
        let ops = operations_on_write_target(history, register);
        if observed == Observed::Torn {
            check_partially_written_data(ops, register, mode, &mut result);
            continue;
        }
        if mode == ReadMode::Live {
            latest = latest.max(issue_time_of_observed_write(history, register, observed));
        }
        let Some((_, highest)) = possible_version_range(ops, observed) else {
            result.violations.push(format!(
                "{register:?} shows {observed:?}, which was never written"
            ));
            continue;
        };
        let Some((issued, later_register, version)) = latest else {
            continue;
        };
        if let Some(missing) = ops.get(highest)
            && missing.acknowledged < issued
        {
            result.violations.push(format!(
                "{register:?} is at {observed:?}, but {later_register:?} shows version \
                 {version}, issued after version {} was acknowledged",
                highest + 1
            ));
        }
    }
    result
}

/// Returns the time at which the write of the register's observed version was issued, or `None` if
/// the observation does not identify a write.
fn issue_time_of_observed_write(
    history: &OpHistory,
    register: Register,
    observed: Observed,
) -> Option<(u64, Register, usize)> {
    let (lowest, _) =
        possible_version_range(operations_on_write_target(history, register), observed)?;
    let op = operations_on_write_target(history, register).get(lowest.checked_sub(1)?)?;
    Some((op.issued, register, lowest))
}

/// Checks whether a torn (partially written) register is acceptable. While the tree is changing, a
/// slot may be read in the middle of a write. Afterwards, only a slot with an unacknowledged write
/// may be torn. A name must never be torn.
fn check_partially_written_data(
    ops: &[Op],
    register: Register,
    mode: ReadMode,
    result: &mut CheckResult,
) {
    let in_flight = ops.last().is_some_and(|op| op.acknowledged == u64::MAX);
    let in_place = matches!(register, Register::Slot(_, _));
    if !in_place || (mode == ReadMode::Static && !in_flight) {
        result.violations.push(format!("{register:?} is torn"));
    }
}
