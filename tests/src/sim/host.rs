//! A simulated machine with its clock, disk and processes.

use super::arbiter_change::ArbiterChoice;
use super::daemon::Daemon;
use super::engine::Engine;
use super::evidence::Evidence;
use super::health::{DeferredOutdate, DiskFault};
use super::plan::TakeoverStep;
use super::queue::Ms;
use cluster_core::Moment;
use cluster_core::hold::Hold;
use cluster_core::quorum::fence::Attempt;
use cluster_core::replica::Identity;
use cluster_core::replica::Replica;
use std::time::Duration;

/// A set of operations, with one bit for each. A simulation run never has more operations than fit.
pub(super) type Ops = u128;
/// The maximum number of operations in one simulation run.
pub(super) const MAX_OPS: u32 = 120;

/// A monotonic clock that can drift and jump forward.
#[derive(Clone, Debug)]
pub(super) struct Clock {
    base: u64,
    since: Ms,
    /// The number of microseconds that it advances per millisecond of simulated time.
    pub rate: u64,
}

impl Clock {
    pub fn new(base: u64) -> Clock {
        Clock {
            base,
            since: 0,
            rate: 1000,
        }
    }

    fn local_time_micros(&self, now: Ms) -> u64 {
        self.base + (now - self.since) * self.rate
    }

    pub fn local_time(&self, now: Ms) -> Moment {
        Duration::from_micros(self.local_time_micros(now))
    }

    /// Changes the rate and jumps forward by `jump` milliseconds.
    pub fn set_rate(&mut self, now: Ms, rate: u64, jump: Ms) {
        self.base = self.local_time_micros(now) + jump * 1000;
        self.since = now;
        self.rate = rate;
    }

    /// Returns the simulated time that passes while this clock advances by `span`.
    pub fn to_sim_time(&self, span: Duration) -> Ms {
        (span.as_micros() as u64 / self.rate).max(1)
    }
}

/// The operations in the replicated directory, and those of them that survive a power cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Data {
    pub applied: Ops,
    pub stable: Ops,
}

impl Data {
    pub fn flush(&mut self) {
        self.stable = self.applied;
    }
}

/// The content of a disk. The replica's metadata (`identity`) is always stored synchronously.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    /// The replica's metadata (generation and sync state). It changes only through the real
    /// engine's state transitions.
    pub identity: Option<Identity>,
    /// The daemon's summary of `identity`.
    pub replica: Replica,
    /// The number of the latest replication session, which is the same on both nodes.
    pub session: u32,
    pub data: Data,
    /// True if the operator has started the module on this node.
    pub started: bool,
    pub failover: bool,
    pub hold: Hold,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AppState {
    Down,
    Starting,
    Running,
    Stopping,
}

#[derive(Clone, Debug)]
pub(super) struct App {
    pub run: u32,
    pub state: AppState,
    /// True if the application ignores stop requests.
    pub hangs: bool,
    /// True from an accepted stop until the operator starts the module on this node.
    pub must_stay_stopped: bool,
}

/// The point at which the host loses power during its next write of the replica's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CrashPoint {
    /// Before the write, so the metadata update is lost.
    Before,
    /// After the write, but before any action that depends on it.
    After,
}

#[derive(Clone, Debug)]
pub(super) struct Host {
    pub up: bool,
    pub boot: u32,
    pub clock: Clock,
    pub disk: Disk,
    /// The snapshot to which the disk can be rolled back.
    pub snapshot: Option<(Option<Identity>, u32, Data)>,
    pub daemon: Option<Daemon>,
    pub engine: Option<Engine>,
    pub app: App,
    /// Counts process starts, to give each run a unique ID.
    pub runs: u32,
    /// The run ID of the most recently started engine.
    pub engine_run: u32,
    /// The times until which the daemon, the engine and the application are paused.
    pub paused_until: [Ms; 3],
    pub crash_point: Option<CrashPoint>,
    /// The step of a takeover that fails, and the number of remaining failures.
    pub failing_step: Option<(TakeoverStep, u32)>,
    /// True if the disk was rolled back to a snapshot, which the node cannot detect from the disk
    /// alone.
    pub rolled_back: bool,
    /// The evidence against this node's latest promotion request.
    pub evidence: Evidence,
    pub addresses: bool,
    /// The local time at which the peer last announced the virtual IPs.
    pub claimed_at: Option<Moment>,
    /// The current failure of the replica's disk. A reboot does not end it.
    pub disk_fault: Option<DiskFault>,
    pub deferred_outdate: Option<DeferredOutdate>,
    pub client_network_failed_until: Ms,
    /// True if the state directory records damage of the disk.
    pub is_damaged: bool,
    /// The latest run of the fence agent in this boot.
    pub fence: Option<Attempt>,
    pub arbiter: ArbiterChoice,
}

impl Host {
    pub fn new(base: u64) -> Host {
        Host {
            up: false,
            boot: 0,
            clock: Clock::new(base),
            disk: Disk {
                failover: true,
                ..Disk::default()
            },
            snapshot: None,
            daemon: None,
            engine: None,
            app: App {
                run: 0,
                state: AppState::Down,
                hangs: false,
                must_stay_stopped: false,
            },
            runs: 0,
            engine_run: 0,
            paused_until: [0; 3],
            crash_point: None,
            failing_step: None,
            rolled_back: false,
            evidence: Evidence::default(),
            addresses: false,
            claimed_at: None,
            disk_fault: None,
            deferred_outdate: None,
            client_network_failed_until: 0,
            is_damaged: false,
            fence: None,
            arbiter: ArbiterChoice::default(),
        }
    }

    pub fn boot_id(&self) -> String {
        self.boot.to_string()
    }

    /// Recomputes `disk.replica`, the daemon's summary of the replica's metadata. `durable` is true
    /// for `ack = "disk"`.
    pub fn refresh_replica_summary(&mut self, durable: bool) {
        let summary = |identity| Replica::from_identity(identity, &self.boot_id(), durable);
        self.disk.replica = self.disk.identity.as_ref().map(summary).unwrap_or_default();
    }

    pub fn next_run_id(&mut self) -> u32 {
        self.runs += 1;
        self.runs
    }
}
