//! Decides when a module's thread must read the mount table again.

use cluster_core::failover::Phase;
use fsrepl::engine::mount::mountinfo::MountTableWatch;
use std::time::{Duration, Instant};

/// The delay between a change of the mount table and the next check. It lets an operator's
/// `umount --all-targets` remove both the read-only mount and the disk, and limits the checks while
/// a failover of many modules changes the table continuously.
const CHECK_DELAY: Duration = Duration::from_secs(1);
/// The interval between checks while the mount table is unchanged, which retries a failed mount.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The most recent inspection of the mount table.
pub(super) struct MountCheck {
    at: Instant,
    phase: Phase,
    /// Reports later changes of the mount table. `None` if the table could not be opened.
    watch: Option<MountTableWatch>,
    /// The time at which the first such change was noticed.
    changed_at: Option<Instant>,
}

impl MountCheck {
    /// Returns true if an inspection is due after the one in `last`, and then records its start.
    pub fn start_if_due(last: &mut Option<MountCheck>, phase: Phase) -> bool {
        let now = Instant::now();
        let is_due = last
            .as_mut()
            .is_none_or(|check| check.is_outdated(phase, now));
        if is_due {
            // Open the watch first, so that a change during the inspection causes another one.
            *last = Some(MountCheck {
                at: now,
                phase,
                watch: MountTableWatch::open().ok(),
                changed_at: None,
            });
        }
        is_due
    }

    /// Schedules another inspection, as if the table had changed.
    pub fn schedule_repetition(&mut self) {
        self.changed_at.get_or_insert(self.at);
    }

    /// Returns true if the inspection must be repeated. A new phase always requires it, because the
    /// phase is about to be published, and `stop` returns as soon as it is.
    fn is_outdated(&mut self, phase: Phase, now: Instant) -> bool {
        if self.changed_at.is_none() && self.watch.as_ref().is_none_or(MountTableWatch::has_changed)
        {
            self.changed_at = Some(now);
        }
        phase != self.phase
            || now >= self.at + MAX_CHECK_INTERVAL
            || self.changed_at.is_some_and(|at| now >= at + CHECK_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a stop in phase `AwaitingGrant` left the directories writable.
    #[test]
    fn only_a_phase_change_bypasses_the_check_delay() {
        let at = Instant::now();
        let mut check = MountCheck {
            at,
            phase: Phase::AwaitingGrant,
            watch: None,
            changed_at: None,
        };
        assert!(check.is_outdated(Phase::Stopped, at));
        assert!(!check.is_outdated(Phase::AwaitingGrant, at));
        assert!(check.is_outdated(Phase::AwaitingGrant, at + CHECK_DELAY));
    }
}
