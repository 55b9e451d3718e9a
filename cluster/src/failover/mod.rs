//! What one node does with one module: one table ([`table`]) of state, event and guard → next state, actions and the
//! reason in the operator's words. [`Machine`] keeps what is known, finds the row, and returns what to do; the shell does
//! it and tells what came of it. Here: the states, what the configuration says, and the budget of restarts.

mod event;
mod machine;
pub mod table;
#[cfg(test)]
mod tests;
mod view;

pub use event::{Accept, Action, Command, Event, Facts, OnFailure, Timer, Trigger};
pub use machine::{Machine, Step};
pub use table::{Row, document};
pub use view::{Culprit, Guard, Trouble, View};

use crate::heartbeat::Profile;
use crate::quorum::QuorumKind;
use crate::replica::{Replica, Role};
use crate::{Moment, NodeId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// State of a mirror module on a node, in the words of the contract.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum State {
    /// Not started.
    Stop,
    /// Started, and serves nothing.
    Wait,
    /// Serves without a secondary that has everything.
    Alone,
    /// Serves, and the secondary has everything.
    Prim,
    /// Follows a primary.
    Second,
}

impl State {
    /// As it is printed.
    pub fn word(self) -> &'static str {
        match self {
            State::Stop => "STOP",
            State::Wait => "WAIT",
            State::Alone => "ALONE",
            State::Prim => "PRIM",
            State::Second => "SECOND",
        }
    }
}

/// Whether a state is what it should be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Readiness {
    /// As it should be.
    Ready,
    /// On the way.
    Transient,
    /// Needs something from outside.
    #[default]
    #[serde(other)]
    NotReady,
}

impl Readiness {
    /// The contract's word.
    pub fn word(self) -> &'static str {
        match self {
            Readiness::Ready => "ready",
            Readiness::Transient => "transient",
            Readiness::NotReady => "not_ready",
        }
    }
}

/// Where the machine is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Phase {
    /// Not started.
    Stopped,
    /// Looks for its role.
    Waiting,
    /// Wants to lead; the question is out.
    Asking,
    /// May lead; the engine is being started as primary.
    Promoting,
    /// The application is being started.
    Starting,
    /// Serves alone.
    Alone,
    /// Serves in sync.
    Prim,
    /// The application is being stopped, to start again here.
    Restarting,
    /// It failed again and again: the next start waits.
    Pausing,
    /// Follows, and does not have everything yet.
    Joining,
    /// Follows, and has everything.
    Second,
    /// Handing over: the application stops.
    HandStop,
    /// Handing over: the engine takes nothing any more and drains.
    HandSeal,
    /// Handing over: the peer is to take it.
    HandOffer,
    /// The application cannot run here: the engine goes on without it, until the peer is in sync and takes it back.
    Returning,
    /// May no longer serve.
    Fencing,
    /// Stopping: the application.
    StopApp,
    /// Stopping: the engine drains.
    StopSeal,
    /// Stopping as secondary: the primary is told.
    Leaving,
}

impl Phase {
    /// All of them, in the order of the document.
    pub const ALL: [Phase; 19] = [
        Phase::Stopped,
        Phase::Waiting,
        Phase::Asking,
        Phase::Promoting,
        Phase::Starting,
        Phase::Alone,
        Phase::Prim,
        Phase::Restarting,
        Phase::Pausing,
        Phase::Joining,
        Phase::Second,
        Phase::HandStop,
        Phase::HandSeal,
        Phase::HandOffer,
        Phase::Returning,
        Phase::Fencing,
        Phase::StopApp,
        Phase::StopSeal,
        Phase::Leaving,
    ];

    /// The state that is shown. `in_sync` of a primary tells PRIM from ALONE where both are possible.
    pub fn state(self, in_sync: bool) -> State {
        match self {
            Phase::Stopped => State::Stop,
            Phase::Waiting | Phase::Asking | Phase::Promoting | Phase::Returning => State::Wait,
            Phase::Fencing | Phase::HandOffer | Phase::StopSeal => State::Wait,
            Phase::Alone => State::Alone,
            Phase::Prim => State::Prim,
            Phase::Starting | Phase::Restarting | Phase::Pausing if in_sync => State::Prim,
            Phase::HandStop | Phase::HandSeal | Phase::StopApp if in_sync => State::Prim,
            Phase::Starting
            | Phase::Restarting
            | Phase::Pausing
            | Phase::HandStop
            | Phase::HandSeal
            | Phase::StopApp => State::Alone,
            Phase::Joining | Phase::Second | Phase::Leaving => State::Second,
        }
    }

    /// How it stands. Waiting is told from being stuck by whether anything is missing.
    pub fn readiness(self) -> Readiness {
        match self {
            Phase::Prim | Phase::Second | Phase::Alone => Readiness::Ready,
            Phase::Stopped | Phase::Waiting => Readiness::NotReady,
            _ => Readiness::Transient,
        }
    }

    /// The engine is, or is becoming, a primary that takes operations.
    pub fn leads(self) -> bool {
        use Phase::{
            Alone, HandSeal, HandStop, Pausing, Prim, Promoting, Restarting, Returning, Starting,
            StopApp,
        };
        matches!(
            self,
            Promoting
                | Starting
                | Alone
                | Prim
                | Restarting
                | Pausing
                | HandStop
                | HandSeal
                | Returning
                | StopApp
        )
    }

    /// On the way to stop, or handing over: would not take the lead.
    pub fn departing(self) -> bool {
        use Phase::{HandOffer, HandSeal, HandStop, Leaving, StopApp, StopSeal, Stopped};
        matches!(
            self,
            Stopped | HandStop | HandSeal | HandOffer | StopApp | StopSeal | Leaving
        )
    }
}

/// Of one module on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Who decides between isolated nodes.
    pub kind: QuorumKind,
    /// There is no quorum, and a fence agent takes its place ([`crate::quorum::fence`]).
    pub arbitrates_by_fencing: bool,
    /// Times.
    pub profile: Profile,
    /// Automatic failover (`understudy failover on|off`).
    pub failover: bool,
    /// The secondary may lack what an application has flushed (`ack = async`).
    pub lags: bool,
    /// Where the module should run.
    pub preferred: Option<NodeId>,
    /// It returns there by itself.
    pub failback: bool,
    /// Failures of the application within `restart_window` that are answered by a restart in place.
    pub max_restarts: usize,
    pub restart_window: Duration,
    /// For the application.
    pub start_timeout: Duration,
    /// For the application.
    pub stop_timeout: Duration,
    /// A primary that lost its memory in sync starts without its peer, though that may have what was acknowledged from
    /// memory and is missing here ([ADR 20](../../docs/adr/0020-a-lone-primary-after-a-power-cut-waits.md)).
    pub start_after_power_cut: bool,
}

impl Policy {
    /// A node's data as it counts against the other one's.
    pub fn weigh(&self, mut replica: Replica) -> Replica {
        if self.lags && replica.role == Role::Primary {
            // What was flushed is surely on this disk only, so a power cut makes nobody else the better one.
            (replica.whole, replica.rebooted) = (true, false);
        }
        replica
    }

    /// With the defaults of `module.toml`.
    pub fn new(kind: QuorumKind, profile: Profile) -> Policy {
        Policy {
            kind,
            arbitrates_by_fencing: false,
            profile,
            failover: true,
            lags: false,
            preferred: None,
            failback: false,
            max_restarts: 3,
            restart_window: Duration::from_secs(24 * 3600),
            start_timeout: Duration::from_secs(60),
            stop_timeout: Duration::from_secs(60),
            start_after_power_cut: false,
        }
    }

    /// Without a memory, isolated nodes may both go on, and that is resolved by rule.
    pub fn resolves(&self) -> bool {
        !self.kind.remembers()
    }

    /// How long a phase may take; a pause depends on what happened ([`RestartBudget::not_before`]).
    pub fn time(&self, timer: Timer) -> Duration {
        match timer {
            Timer::Start => self.start_timeout,
            Timer::Stop => self.stop_timeout,
            // The last writes of both nodes reach the disks; a disk that needs longer is a failed one.
            Timer::Seal => Duration::from_secs(30),
            // The peer is there and ready: it needs a few round trips.
            Timer::Offer => self.profile.promote * 2,
            Timer::Settle => self.profile.settle,
            Timer::Pause => Duration::ZERO,
        }
    }

    /// After something failed at once.
    pub fn rest(&self) -> Duration {
        self.profile.degrade
    }
}

/// Most failures that are remembered: more than any configuration allows.
const MOST: usize = 1000;
/// Before the second restart in a row; it doubles. Three restarts outlive what is in the way for six seconds.
const PAUSE: Duration = Duration::from_secs(2);
/// Up to this: a service that nobody starts is away.
const PAUSE_MOST: Duration = Duration::from_secs(30);
/// Failures are in a row when no more than this is between them: more than the longest pause and most applications' start.
const IN_A_ROW: Duration = Duration::from_secs(600);

/// The count.
#[derive(Clone, Debug, Default)]
pub struct RestartBudget {
    failures: Vec<Moment>,
}

impl RestartBudget {
    /// One more.
    pub fn count(&mut self, now: Moment) {
        if self.failures.len() == MOST {
            self.failures.remove(0);
        }
        self.failures.push(now);
    }

    /// How many within `window`.
    pub fn within(&self, now: Moment, window: Duration) -> usize {
        self.failures
            .iter()
            .filter(|&&at| now.saturating_sub(at) < window)
            .count()
    }

    /// The application is not started again before: after a first failure at once.
    pub fn not_before(&self) -> Moment {
        let Some(&last) = self.failures.last() else {
            return Moment::ZERO;
        };
        let again = self
            .failures
            .windows(2)
            .rev()
            .take_while(|pair| pair[1].saturating_sub(pair[0]) < IN_A_ROW)
            .count();
        let doubled = again
            .checked_sub(1)
            .map_or(Duration::ZERO, |times| PAUSE * (1 << times.min(10)));
        last + doubled.min(PAUSE_MOST)
    }

    /// `understudy reset`.
    pub fn reset(&mut self) {
        self.failures.clear();
    }
}
