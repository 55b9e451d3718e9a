//! Finds a primary whose heartbeats pass in both directions, but that opens no connection.
//!
//! A filter for TCP causes that. The primary then serves no client, and this node cannot learn
//! its state, so the peer counts as [`Presence::Deaf`] and the arbiter decides.

use crate::daemon::peers::outbox::RESEND_INTERVAL;
use cluster_core::failover::Policy;
use cluster_core::heartbeat::Presence;
use cluster_core::quorum::QuorumKind;
use std::time::Instant;

/// The number of repetitions of the peer's state that must be missing.
const MISSED_REPORTS: u32 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Watch {
    #[default]
    Idle,
    /// The report of the first time has been the last one since the second.
    Suspected(Option<Instant>, Instant),
    /// The peer counts as deaf until there is another report than the one of this time.
    Silent(Option<Instant>),
}

#[derive(Debug, Default)]
pub(super) struct SilentPeer {
    is_reachable_by_heartbeats: bool,
    watch: Watch,
}

/// Returns true if the arbiter keeps both nodes from serving. A tiebreaker would grant both.
pub(super) fn can_arbitrate(policy: &Policy) -> bool {
    matches!(policy.kind, QuorumKind::Witness | QuorumKind::Operator)
        || policy.arbitrates_by_fencing
}

impl SilentPeer {
    /// Records a change of the heartbeats, which replaces any result of [`SilentPeer::update`].
    pub fn record_heartbeats(&mut self, presence: Presence) {
        self.is_reachable_by_heartbeats = presence == Presence::Reachable;
        self.watch = Watch::Idle;
    }

    /// Returns the peer's presence if it has changed. `reported_at` is the arrival of its last
    /// state. `lacks_session` is true if it is the primary, but does not replicate to this node.
    pub fn update(
        &mut self,
        now: Instant,
        reported_at: Option<Instant>,
        lacks_session: bool,
    ) -> Option<Presence> {
        match self.watch {
            Watch::Silent(last) if last == reported_at => {}
            Watch::Silent(_) => {
                self.watch = Watch::Idle;
                return Some(Presence::Reachable);
            }
            _ if !lacks_session || !self.is_reachable_by_heartbeats => self.watch = Watch::Idle,
            Watch::Suspected(last, since) if last == reported_at => {
                if now >= since + RESEND_INTERVAL * MISSED_REPORTS {
                    self.watch = Watch::Silent(last);
                    return Some(Presence::Deaf);
                }
            }
            Watch::Idle | Watch::Suspected(..) => self.watch = Watch::Suspected(reported_at, now),
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Returns the changes within a minute, if `last_report` gives the second of the last report.
    fn list_changes(last_report: fn(u64) -> u64, lacks_session: bool) -> Vec<(u64, Presence)> {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut peer = SilentPeer::default();
        peer.record_heartbeats(Presence::Reachable);

        let observe = |second| {
            let change = peer.update(at(second), Some(at(last_report(second))), lacks_session);
            Some((second, change?))
        };
        (0..60).filter_map(observe).collect()
    }

    #[test]
    fn peer_is_deaf_only_while_both_its_reports_and_its_session_are_missing() {
        assert_eq!(list_changes(|second| second - second % 10, true), []);
        assert_eq!(list_changes(|_| 0, false), []);
        assert_eq!(
            list_changes(|second| second - second % 50, true),
            [(20, Presence::Deaf), (50, Presence::Reachable)]
        );
    }
}
