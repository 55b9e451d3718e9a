//! Detects a resync that cannot complete because the secondary declines every attempt, or
//! because the primary cannot read some pages.

use crate::engine::api::{SECONDARY_FAILURES, Status, UNREADABLE_PAGES};
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::{EngineReason, Failure, FailureKind};
use std::collections::BTreeMap;

/// The number of failed attempts after which a resync counts as blocked. One is not enough: the
/// secondary also declines for transient reasons.
const MAX_ATTEMPTS: u64 = 3;

/// Counts the resync attempts that the secondary has declined since the first check. Earlier ones
/// are ignored, because the operator may just have removed their cause.
#[derive(Default)]
pub struct ResyncDeclineTracker {
    /// The secondary's failure count at the first check, by directory name.
    initial: BTreeMap<Option<String>, u64>,
}

impl ResyncDeclineTracker {
    /// Checks `status`, which the primary of `name` reported, for newly declined resync attempts.
    ///
    /// # Errors
    /// The resync of one of its directories is blocked.
    pub fn fail_if_resync_blocked(&mut self, name: &str, status: &Status) -> EngineResult {
        if !status.by_directory.is_empty() {
            return status
                .by_directory
                .iter()
                .try_for_each(|directory| self.fail_if_resync_blocked(name, directory));
        }
        // The reason follows the counter after a moment.
        if status.counters.contains_key(UNREADABLE_PAGES)
            && status.reason_code == EngineReason::ResyncFailed
        {
            return Err(Failure::new(
                FailureKind::Refused,
                format!("the resync of {name} is blocked"),
                &status.reason,
                "see \"Bad sectors\" in the manual",
            ));
        }

        let count = status
            .counters
            .get(SECONDARY_FAILURES)
            .copied()
            .unwrap_or(0);
        let initial = self
            .initial
            .entry(status.directory_name.clone())
            .or_insert(count);
        if count.saturating_sub(*initial) < MAX_ATTEMPTS {
            return Ok(());
        }
        Err(Failure::new(
            FailureKind::Refused,
            format!("the resync of {name} is blocked"),
            &status.reason,
            "it is retried automatically; see `understudy status`",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resync_is_blocked_after_secondary_declines_it_three_times() {
        let directory = |name: &str, count| Status {
            directory_name: Some(name.into()),
            reason: format!("reason of {name}"),
            counters: [(SECONDARY_FAILURES.into(), count)].into(),
            ..Status::default()
        };
        let mut declines = ResyncDeclineTracker::default();
        let mut check = |data, wal| {
            let status = Status {
                by_directory: vec![directory("data", data), directory("wal", wal)],
                ..Status::default()
            };
            declines
                .fail_if_resync_blocked("db", &status)
                .map_err(|failure| failure.reason)
        };
        assert_eq!(check(50, 7), Ok(()));
        assert_eq!(check(52, 9), Ok(()));
        assert_eq!(check(52, 10), Err("reason of wal".into()));
    }
}
