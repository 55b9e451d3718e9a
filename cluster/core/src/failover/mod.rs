//! The failover state machine of one module on one node.
//!
//! A single transition table ([`table`]) maps a phase, an event and a guard to the next phase, the
//! actions and a reason for the operator. [`Machine`] tracks the known state, selects the row and
//! returns the actions. The I/O layer performs them and reports the results as events.
//!
//! This file defines the states, the configured policy and the restart budget.

mod doubt;
mod event;
mod history;
mod machine;
mod reason_code;
pub mod table;
#[cfg(test)]
mod tests;
mod view;

pub use doubt::Doubt;
pub use event::{Accept, Action, AdvertisedState, Command, Event, OnFailure, Timer, Trigger};
pub use history::FailoverHistory;
pub use machine::{Machine, Step};
pub use reason_code::{Obstacle, ReasonCode};
pub use table::{Row, render_transition_table_markdown};
pub use view::{FailedComponent, Guard, LastFailure, View};

use crate::heartbeat::Profile;
use crate::quorum::QuorumKind;
use crate::replica::{LeaseHolder, Replica, RetainedWrites, Role};
use crate::{Moment, NodeId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use strum::{Display, EnumString, IntoStaticStr, VariantNames};

/// The externally visible state of a module on a node. The names are a stable interface.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    Display,
    EnumString,
    IntoStaticStr,
    VariantNames,
)]
#[serde(rename_all = "UPPERCASE")]
#[strum(serialize_all = "UPPERCASE")]
pub enum State {
    /// The module is stopped.
    Stop,
    /// The module is started but is not serving.
    Wait,
    /// The node is serving without an in-sync secondary (degraded).
    Alone,
    /// The node is serving, and the secondary is in sync.
    Prim,
    /// The node is replicating from a primary.
    Second,
    /// The node is serving a farm or a service. A mirror never has this state.
    Up,
}

impl State {
    /// Returns true for the primary of a mirror, and for a running farm server or service.
    pub fn is_primary(self) -> bool {
        matches!(self, State::Prim | State::Alone | State::Up)
    }
}

/// Whether a module has reached its intended state.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    JsonSchema,
    Display,
    IntoStaticStr,
    VariantNames,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Readiness {
    /// The module is in its intended state.
    Ready,
    /// A transition is in progress.
    Transient,
    /// The module is waiting for an external event or for the operator.
    #[default]
    #[serde(other)]
    NotReady,
}

/// The internal state of the failover state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Phase {
    /// The module is stopped.
    Stopped,
    /// The node is determining its role.
    Waiting,
    /// The node has requested promotion and is waiting for permission from the peer or the quorum.
    AwaitingGrant,
    /// Promotion was granted, and the engine is starting as primary.
    Promoting,
    /// The application is starting.
    Starting,
    /// The node is serving in degraded mode.
    Alone,
    /// The node is serving with an in-sync secondary.
    Prim,
    /// The application is being stopped for a local restart.
    Restarting,
    /// The application has failed repeatedly, so its next start is delayed.
    RestartDelay,
    /// The node is a secondary that is not in sync yet.
    Joining,
    /// The node is a secondary that is in sync.
    Second,
    /// Switchover: the application is stopping.
    SwitchoverStop,
    /// Switchover: the engine accepts no more operations and is draining.
    SwitchoverDrain,
    /// Switchover: the primary role has been offered to the peer.
    SwitchoverOffer,
    /// A switchover is being reversed, because the application cannot run here. The engine stays
    /// primary until the peer is in sync and takes the role back.
    Returning,
    /// The node has lost the right to serve and is fencing itself.
    Fencing,
    /// The module is stopping, step 1: the application is stopping.
    StoppingApplication,
    /// The module is stopping, step 2: the engine is completing its last writes.
    StoppingEngine,
    /// Stopping as secondary: the primary is being notified.
    Leaving,
}

impl Phase {
    /// All phases, in the order of the generated documentation.
    pub const ALL: [Phase; 19] = [
        Phase::Stopped,
        Phase::Waiting,
        Phase::AwaitingGrant,
        Phase::Promoting,
        Phase::Starting,
        Phase::Alone,
        Phase::Prim,
        Phase::Restarting,
        Phase::RestartDelay,
        Phase::Joining,
        Phase::Second,
        Phase::SwitchoverStop,
        Phase::SwitchoverDrain,
        Phase::SwitchoverOffer,
        Phase::Returning,
        Phase::Fencing,
        Phase::StoppingApplication,
        Phase::StoppingEngine,
        Phase::Leaving,
    ];

    /// Returns the externally visible state. `in_sync` selects `PRIM` or `ALONE` in the phases that
    /// allow both.
    pub fn state(self, in_sync: bool) -> State {
        match self {
            Phase::Stopped => State::Stop,
            Phase::Waiting | Phase::AwaitingGrant | Phase::Promoting | Phase::Returning => {
                State::Wait
            }
            Phase::Fencing | Phase::SwitchoverOffer | Phase::StoppingEngine => State::Wait,
            Phase::Alone => State::Alone,
            Phase::Prim => State::Prim,
            Phase::Starting | Phase::Restarting | Phase::RestartDelay if in_sync => State::Prim,
            Phase::SwitchoverStop | Phase::SwitchoverDrain | Phase::StoppingApplication
                if in_sync =>
            {
                State::Prim
            }
            Phase::Starting
            | Phase::Restarting
            | Phase::RestartDelay
            | Phase::SwitchoverStop
            | Phase::SwitchoverDrain
            | Phase::StoppingApplication => State::Alone,
            Phase::Joining | Phase::Second | Phase::Leaving => State::Second,
        }
    }

    /// Returns the readiness of the phase. A phase that ends by itself is transient, and one that
    /// needs an external event is not ready.
    pub fn readiness(self) -> Readiness {
        match self {
            Phase::Prim | Phase::Second | Phase::Alone => Readiness::Ready,
            Phase::Stopped | Phase::Waiting => Readiness::NotReady,
            _ => Readiness::Transient,
        }
    }

    /// Returns true if the engine is, or is becoming, a primary that accepts operations.
    pub fn is_primary(self) -> bool {
        use Phase::{
            Alone, Prim, Promoting, RestartDelay, Restarting, Returning, Starting,
            StoppingApplication, SwitchoverDrain, SwitchoverStop,
        };
        matches!(
            self,
            Promoting
                | Starting
                | Alone
                | Prim
                | Restarting
                | RestartDelay
                | SwitchoverStop
                | SwitchoverDrain
                | Returning
                | StoppingApplication
        )
    }

    /// Returns true if the module is stopped, stopping or handing over, and therefore would not
    /// accept promotion.
    pub fn is_stopping_or_handing_over(self) -> bool {
        use Phase::{
            Leaving, Stopped, StoppingApplication, StoppingEngine, SwitchoverDrain,
            SwitchoverOffer, SwitchoverStop,
        };
        matches!(
            self,
            Stopped
                | SwitchoverStop
                | SwitchoverDrain
                | SwitchoverOffer
                | StoppingApplication
                | StoppingEngine
                | Leaving
        )
    }
}

/// The failover settings of one module on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The kind of quorum that arbitrates between partitioned nodes.
    pub kind: QuorumKind,
    /// There is no quorum, and a fence agent takes its place ([`crate::quorum::fence`]).
    pub arbitrates_by_fencing: bool,
    /// The extra time that the peer waits before it fences this node.
    pub peer_fence_delay: Duration,
    /// The timing profile.
    pub profile: Profile,
    /// True if automatic failover is enabled (`understudy failover on|off`).
    pub failover: bool,
    /// True if the secondary may lack data that an application has flushed (`ack = async`).
    pub is_async: bool,
    /// True if only flushed writes are promised to survive a failure (`ack = fsync`).
    pub promises_only_flushes: bool,
    /// The node on which the module should preferably run.
    pub preferred: Option<NodeId>,
    /// True if the module returns to the preferred node automatically.
    pub failback: bool,
    /// The number of application failures within `restart_window` that are handled by a local
    /// restart.
    pub max_restarts: usize,
    pub restart_window: Duration,
    /// The time allowed for the application to start.
    pub start_timeout: Duration,
    /// The time allowed for the application to stop.
    pub stop_timeout: Duration,
    /// If true, a primary that lost power while in sync starts without its peer, although the peer
    /// may have acknowledged writes that never reached the local disk.
    pub start_after_power_cut: bool,
    /// True if the module has a virtual IP that the secondary can probe on its interface.
    pub has_probed_address: bool,
    /// True if the module has block volumes.
    pub has_volumes: bool,
    /// True if the module is configured without data, so that its generations only determine which
    /// node may serve.
    pub is_dataless: bool,
}

impl Policy {
    /// Adjusts this node's replica state for comparison with that of the other node.
    pub fn adjust_for_election(&self, replica: Replica) -> Replica {
        self.favour_async_primary(self.adjust_for_arbitration(replica))
    }

    /// Makes an asynchronous primary compare as if it had not crashed.
    pub fn favour_async_primary(&self, mut replica: Replica) -> Replica {
        if self.is_async && replica.role == Role::Primary {
            // With `ack = async`, only the primary's disk is certain to have all flushed data, so
            // even a power cut on the primary does not make the secondary's copy preferable.
            (replica.has_all_acked_writes, replica.rebooted) = (true, false);
        }
        replica
    }

    /// Removes the parts of this node's replica state that protect only data, if there is none, or
    /// only writes that the `ack` mode does not promise.
    pub fn adjust_for_arbitration(&self, mut replica: Replica) -> Replica {
        // An asynchronous secondary may lack even the writes that its primary has flushed.
        let promises_no_unflushed_write =
            self.promises_only_flushes || self.is_async && replica.role == Role::Primary;
        if promises_no_unflushed_write && replica.retained_writes == Some(RetainedWrites::Flushed) {
            replica.retained_writes = Some(RetainedWrites::Promised);
        }
        if self.is_dataless {
            replica.checkpoint = None;
            (replica.is_dataless, replica.has_all_acked_writes) = (true, true);
        }
        if self.ignores_lease_of_lost_peer() && replica.lease_holder == LeaseHolder::Peer {
            replica.lease_holder = LeaseHolder::Quorum;
        }
        replica
    }

    /// Returns true if a node may start although its lost peer holds the failover lease. Without a
    /// witness or fencing, a partition leads to two primaries anyway,
    /// so the lease protects only data.
    pub fn ignores_lease_of_lost_peer(&self) -> bool {
        self.is_dataless
            && !self.kind.remembers_which_node_may_be_primary()
            && !self.arbitrates_by_fencing
    }

    /// Creates a policy with the defaults of `module.toml`.
    pub fn new(kind: QuorumKind, profile: Profile) -> Policy {
        Policy {
            kind,
            arbitrates_by_fencing: false,
            peer_fence_delay: Duration::ZERO,
            profile,
            failover: true,
            is_async: false,
            promises_only_flushes: false,
            preferred: None,
            failback: false,
            max_restarts: 3,
            restart_window: Duration::from_secs(24 * 3600),
            start_timeout: Duration::from_secs(60),
            stop_timeout: Duration::from_secs(60),
            start_after_power_cut: false,
            has_probed_address: false,
            has_volumes: false,
            is_dataless: false,
        }
    }

    /// Returns true if a split brain of these replicas is resolved automatically, in favour of the
    /// node that was primary before the split.
    ///
    /// That applies if no data is at stake, or if the administrator has chosen an arbiter that can
    /// let both nodes continue. The rule never overrides a forced promotion.
    pub fn auto_resolves_split_brain(&self, local: &Replica, peer: &Replica) -> bool {
        let permits_split = matches!(self.kind, QuorumKind::None | QuorumKind::Tiebreaker);
        let is_forced = local.is_forced || peer.is_forced;
        let has_image = local.has_served_from_image(peer) || peer.has_served_from_image(local);
        self.is_dataless || permits_split && !is_forced && !has_image
    }

    /// Returns the duration of a timer. The restart delay depends on the failure history instead
    /// ([`RestartBudget::earliest_restart_time`]).
    pub fn timer_duration(&self, timer: Timer) -> Duration {
        match timer {
            Timer::Start => self.start_timeout,
            Timer::Stop => self.stop_timeout,
            // The unmount of a volume writes back its whole page cache. The engine gives up much
            // earlier if that makes no progress.
            Timer::Quiesce if self.has_volumes => Duration::from_secs(1800),
            // The last writes must reach both disks. A disk that takes longer is considered failed.
            Timer::Quiesce => Duration::from_secs(30),
            // When the primary role is offered, the peer is reachable and ready, so it needs only a
            // few round trips to accept.
            Timer::Offer => self.profile.promote * 2,
            Timer::Settle => self.profile.settle,
            Timer::RestartDelay => Duration::ZERO,
            Timer::Retry => MAX_RESTART_DELAY,
        }
    }

    /// Returns the delay before retrying an operation that failed immediately.
    pub fn retry_backoff(&self) -> Duration {
        self.profile.degrade
    }

    /// Returns the delay before replicating again after a failure. The data has only one copy
    /// meanwhile, so slower profiles do not extend it.
    pub fn rejoin_backoff(&self) -> Duration {
        self.retry_backoff().min(Profile::LAN.degrade)
    }
}

/// The maximum number of recorded failures. It exceeds what any configuration allows.
const MAX_RECORDED_FAILURES: usize = 1000;
/// The delay before the second consecutive restart. It doubles each time, so three restarts outlast
/// a transient problem of six seconds.
const INITIAL_RESTART_DELAY: Duration = Duration::from_secs(2);
/// The maximum restart delay. It is short, because the service is down during the delay.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(30);
/// Failures count as consecutive if they are less than this far apart. It exceeds the longest
/// restart delay plus the start time of most applications.
const CONSECUTIVE_FAILURE_GAP: Duration = Duration::from_secs(600);

/// The recent application failures, which limit and delay restarts.
#[derive(Clone, Debug, Default)]
pub struct RestartBudget {
    failures: Vec<Moment>,
}

impl RestartBudget {
    /// Records a failure at `now`.
    pub fn record_failure(&mut self, now: Moment) {
        if self.failures.len() == MAX_RECORDED_FAILURES {
            self.failures.remove(0);
        }
        self.failures.push(now);
    }

    /// Returns the number of failures in the last `window`.
    pub fn failures_within(&self, now: Moment, window: Duration) -> usize {
        self.failures
            .iter()
            .filter(|&&at| now.saturating_sub(at) < window)
            .count()
    }

    /// Returns the earliest time at which the application may be restarted. After a first failure,
    /// there is no delay.
    pub fn earliest_restart_time(&self) -> Moment {
        let Some(&last) = self.failures.last() else {
            return Moment::ZERO;
        };
        let consecutive = self
            .failures
            .windows(2)
            .rev()
            .take_while(|pair| pair[1].saturating_sub(pair[0]) < CONSECUTIVE_FAILURE_GAP)
            .count();
        let delay = consecutive
            .checked_sub(1)
            .map_or(Duration::ZERO, |doublings| {
                INITIAL_RESTART_DELAY * (1 << doublings.min(10))
            });
        last + delay.min(MAX_RESTART_DELAY)
    }

    /// Returns the time until which a node that has failed too often declines the primary role.
    /// Only another attempt can show whether the cause is gone, so this time is bounded.
    pub fn cooldown_end(&self) -> Moment {
        self.failures
            .last()
            .map_or(Moment::ZERO, |&last| last + MAX_RESTART_DELAY)
    }

    /// Clears the recorded failures (`understudy reset`).
    pub fn reset(&mut self) {
        self.failures.clear();
    }
}
