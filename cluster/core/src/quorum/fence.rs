//! Fencing as the arbiter of a cluster that has no quorum.
//!
//! Two rules prevent the nodes' data from diverging:
//!
//! 1. A node that needs permission to continue alone, and gets no response from its peer, powers
//!    the peer off first.
//! 2. A node that has rebooted since it was last in sync may have been fenced. It neither fences
//!    nor continues without its peer's consent.
//!
//! Timing only selects the survivor. If both nodes fence each other, both are off and no
//! acknowledged write is lost.

use crate::heartbeat::Profile;
use crate::replica::{DataState, LeaseHolder, Replica, Role};
use crate::{Moment, NodeId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The pause between a failed run of the fence agent and the next run on the same node.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The condition under which a replica may continue without a peer that does not respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// No fencing or consent is needed, because the peer has durably recorded that it may not be
    /// promoted.
    Nothing,
    /// The peer must be fenced.
    Fence,
    /// The peer may have continued alone, so only its consent or the operator can decide.
    Consent,
}

/// Returns what `replica` needs before it may continue alone.
pub fn precondition_for_running_without_peer(replica: &Replica) -> Requirement {
    match replica.lease_holder {
        LeaseHolder::Here => Requirement::Nothing,
        LeaseHolder::Quorum if !replica.rebooted && !is_cleanly_disconnected_secondary(replica) => {
            Requirement::Fence
        }
        LeaseHolder::Quorum | LeaseHolder::Peer => Requirement::Consent,
    }
}

/// Returns true for a secondary whose primary ended the replication session cleanly. Such a
/// secondary never takes over without its peer's consent, which [`may_reclaim_failover_lease`]
/// relies on.
fn is_cleanly_disconnected_secondary(replica: &Replica) -> bool {
    replica.role != Role::Primary && replica.clean
}

/// Returns true if a stopped primary may take back the failover lease (the right to continue
/// without the peer), so that it can start later without fencing a peer that was shut down in the
/// meantime.
///
/// This requires the secondary to have recorded a clean end of the session. The primary's own
/// `clean` flag is no evidence, because it is also set when the secondary never received the end of
/// the session.
pub fn may_reclaim_failover_lease(local: &Replica, peer: &Replica) -> bool {
    local.role == Role::Primary
        && local.data == DataState::Uptodate
        && local.lease_holder == LeaseHolder::Quorum
        && local.current == peer.current
        && is_cleanly_disconnected_secondary(peer)
}

/// Returns how long `local` waits before it fences its peer: the configured delay on the node that
/// is listed later, and zero on the other. The result is the same for every module, so all modules
/// agree on which node survives.
pub fn local_fence_delay(local: NodeId, peer: NodeId, configured: Duration) -> Duration {
    if local > peer {
        configured
    } else {
        Duration::ZERO
    }
}

/// Returns the worst-case time for which a primary's I/O stays suspended when its peer goes silent,
/// up to the end of the first run of the fence agent.
pub fn longest_io_suspension(profile: &Profile, delay: Duration, timeout: Duration) -> Duration {
    time_without_peer_response_before_fencing(profile, delay, true) + timeout
}

/// Returns how long the peer must stay silent after an arbitration request begins before the fence
/// agent may run.
///
/// `degrade` and `promote` are timeouts of the heartbeat profile. A primary begins its request
/// after `degrade` of silence and then waits for `promote`. A secondary begins after `promote` and
/// waits for `degrade`. Without a fencing `delay`, both finish waiting at the same time.
///
/// A primary whose connection was reset begins its request immediately, which is `degrade` earlier.
/// A primary with a `delay` therefore also waits for `degrade`, so that a reset cannot shorten the
/// delay.
fn time_without_peer_response_before_fencing(
    profile: &Profile,
    delay: Duration,
    is_serving: bool,
) -> Duration {
    match (is_serving, delay.is_zero()) {
        (true, true) => profile.promote,
        (true, false) => profile.promote + profile.degrade + delay,
        (false, _) => profile.degrade + delay,
    }
}

/// A query whether the peer has been fenced. All modules of a node share the fencing state that it
/// is evaluated against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceQuery {
    /// A lower bound on the time since the last contact with the peer. A run of the fence agent
    /// that started before that contact does not prove that the peer is off.
    pub since_contact: Duration,
    /// Whether the fence agent may be started if no earlier run proves that the peer is off.
    pub may_run: bool,
}

/// Tracks the peer's silence and whether it has been fenced, for one request to continue without
/// the peer ([`super::LeadRequest`]).
#[derive(Clone, Copy, Debug)]
pub(super) struct FenceWait {
    delay: Duration,
    began: Moment,
    /// How long the peer had already been silent at `began`, when the request started.
    earlier_silence: Duration,
    last_seen: Option<Moment>,
    /// When this process last resumed after being paused. Time spent paused does not count as
    /// silence of the peer.
    listening_since: Moment,
    is_fenced: bool,
}

impl FenceWait {
    pub(super) fn new(delay: Duration, earlier_silence: Duration, now: Moment) -> FenceWait {
        FenceWait {
            delay,
            began: now,
            earlier_silence,
            last_seen: None,
            listening_since: now,
            is_fenced: false,
        }
    }

    pub(super) fn with_response_timeout_restarted(self, now: Moment) -> FenceWait {
        FenceWait {
            listening_since: now,
            ..self
        }
    }

    /// Records that the peer has refused to consent to this node's new generation. Such a peer is
    /// never fenced.
    pub(super) fn record_peer_refusal(&mut self, now: Moment) {
        self.last_seen = Some(now);
        self.is_fenced = false;
    }

    /// Records that the peer is reachable. This defers fencing for a limited time.
    pub(super) fn record_peer_reachable(&mut self, now: Moment, profile: &Profile) {
        if now.saturating_sub(self.began) < profile.slow_peer_timeout() {
            self.record_peer_refusal(now);
        }
    }

    pub(super) fn record_peer_fenced(&mut self) {
        self.is_fenced = true;
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.is_fenced
    }

    pub(super) fn build_query(
        &self,
        now: Moment,
        profile: &Profile,
        is_serving: bool,
    ) -> FenceQuery {
        let silence = now.saturating_sub(self.last_seen.unwrap_or(self.began));
        FenceQuery {
            since_contact: match self.last_seen {
                Some(_) => silence,
                None => silence + self.earlier_silence,
            },
            may_run: silence
                >= time_without_peer_response_before_fencing(profile, self.delay, is_serving)
                && now.saturating_sub(self.listening_since) >= profile.degrade,
        }
    }
}

/// One run of the fence agent. Times are those of a clock that all processes of the node share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// When the fence agent was started.
    pub started: Moment,
    /// The progress of the run.
    pub state: AttemptState,
}

/// The progress of an [`Attempt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttemptState {
    /// The fence agent is running, or the process that started it has died.
    Running {
        /// When the agent's timeout expires.
        deadline: Moment,
    },
    /// The fence agent succeeded, so the peer was off at some time after the agent started.
    Succeeded,
    /// The fence agent failed or timed out.
    Failed {
        /// When the fence agent exited or timed out.
        ended: Moment,
    },
}

/// A node's response to a [`FenceQuery`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceStep {
    /// Report that the peer is fenced.
    Fenced,
    /// Start the fence agent.
    Run,
    /// Do nothing until the next query.
    Wait,
}

/// Decides whether the peer counts as fenced or the fence agent must run, given the agent's latest
/// run on this node.
///
/// A success counts only if the agent was *started* after the last contact with the peer. The time
/// at which it exited proves nothing, because the peer may reboot and resynchronise before a slow
/// agent exits.
pub fn decide_fence_step(latest: Option<Attempt>, query: FenceQuery, now: Moment) -> FenceStep {
    if let Some(Attempt { started, state }) = latest {
        match state {
            AttemptState::Succeeded if now.saturating_sub(started) <= query.since_contact => {
                return FenceStep::Fenced;
            }
            AttemptState::Running { deadline } if now < deadline + RETRY_INTERVAL => {
                return FenceStep::Wait;
            }
            AttemptState::Failed { ended } if now < ended + RETRY_INTERVAL => {
                return FenceStep::Wait;
            }
            _ => {}
        }
    }
    if query.may_run {
        FenceStep::Run
    } else {
        FenceStep::Wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAN: Profile = Profile::LAN;

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn fencing_counts_only_if_the_agent_started_after_the_last_contact() {
        let success = Some(Attempt {
            started: secs(10),
            state: AttemptState::Succeeded,
        });
        let query = |since_contact| FenceQuery {
            since_contact,
            may_run: true,
        };
        assert_eq!(
            decide_fence_step(success, query(secs(11)), secs(20)),
            FenceStep::Fenced
        );
        assert_eq!(
            decide_fence_step(success, query(secs(9)), secs(20)),
            FenceStep::Run
        );
    }

    #[test]
    fn fence_agent_runs_never_overlap_and_retries_are_delayed() {
        let query = FenceQuery {
            since_contact: secs(100),
            may_run: true,
        };
        for state in [
            AttemptState::Running { deadline: secs(12) },
            AttemptState::Failed { ended: secs(12) },
        ] {
            let latest = Some(Attempt {
                started: secs(10),
                state,
            });
            assert_eq!(decide_fence_step(latest, query, secs(16)), FenceStep::Wait);
            assert_eq!(decide_fence_step(latest, query, secs(17)), FenceStep::Run);
        }
    }

    #[test]
    fn reachable_peer_is_fenced_only_if_it_neither_consents_nor_refuses() {
        let first_run = |refuses: bool| {
            let mut wait = FenceWait::new(Duration::ZERO, Duration::ZERO, Moment::ZERO);
            (0..LAN.suspend_timeout.as_secs()).map(secs).find(|&now| {
                if refuses {
                    wait.record_peer_refusal(now);
                } else {
                    wait.record_peer_reachable(now, &LAN);
                }
                wait.build_query(now, &LAN, true).may_run
            })
        };
        assert_eq!(first_run(true), None);
        assert_eq!(first_run(false), Some(secs(16)));
    }

    #[test]
    fn node_with_fence_delay_always_fences_after_its_peer() {
        let delay = secs(5);
        for profile in [Profile::FAST, LAN, Profile::VIRTUAL, Profile::WAN] {
            let wait = |delay, is_serving| {
                time_without_peer_response_before_fencing(&profile, delay, is_serving)
            };
            let latest_undelayed = (profile.degrade + wait(Duration::ZERO, true))
                .max(profile.promote + wait(Duration::ZERO, false));
            let earliest_delayed = wait(delay, true).min(profile.promote + wait(delay, false));
            assert_eq!(earliest_delayed, latest_undelayed + delay);
        }
    }
}
