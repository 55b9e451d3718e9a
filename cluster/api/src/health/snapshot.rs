//! Messages about the pre-resync snapshot and about data that was restored from it.

use fsrepl::engine::control::api::ConflictCopies;

/// Labels a snapshot, or restored data, that dates from after a crash.
pub const CRASH_CONSISTENT: &str =
    "crash-consistent (writes that were not flushed before the crash may be missing)";

/// Returns a warning about crash consistency or an unrestored pre-resync snapshot, to show before
/// promoting the node that reported `conflicts`.
pub fn build_snapshot_warning_before_promotion(
    module: &str,
    kept: &ConflictCopies,
) -> Option<String> {
    if kept.crash_consistent {
        return Some(format!("this copy is {CRASH_CONSISTENT}"));
    }
    let snapshot = kept.snapshot.as_ref()?;
    if snapshot.reason.is_some() {
        return None;
    }
    let consistency = if snapshot.crash_consistent {
        CRASH_CONSISTENT
    } else {
        "consistent"
    };
    Some(format!(
        "the node has a snapshot of its data from before the resync, which is {consistency}; a \
         promotion discards the snapshot, so to use it, first run `understudy conflicts {module} \
         restore`"
    ))
}
