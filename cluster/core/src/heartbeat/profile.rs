//! Timing profiles: all failure detection intervals and timeouts, each with its rationale.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The timings of one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// The interval between heartbeats. Several must be lost in a row before a timeout
    /// expires.
    pub heartbeat_interval: Duration,
    /// The silence on the replication connection after which the primary requests permission to
    /// continue degraded. It is shorter than `promote`, so that after a link failure the primary
    /// has that permission before the secondary may request promotion, and the application stays on
    /// its node.
    pub degrade: Duration,
    /// The silence on all networks after which the secondary may request promotion.
    pub promote: Duration,
    /// How long to wait for the peer's response before querying the quorum. It covers
    /// a few round trips, because the peer's consent is preferable: it is recorded on the peer's
    /// disk and does not load the witness.
    pub consent_timeout: Duration,
    /// The interval between retransmissions of an unanswered request.
    pub resend: Duration,
    /// The silence after which the witness counts as unavailable. An in-sync pair then moves the
    /// failover lease (the right to continue without the peer) to the primary. It is long enough
    /// for a restart of the witness to have no effect.
    pub witness_timeout: Duration,
    /// The interval between requests to the witness during normal operation. It
    /// limits the load that idle clusters cause.
    pub witness_poll_interval: Duration,
    /// How long to wait for the peer after startup before it counts as lost. Two machines
    /// rarely finish booting in the same second.
    pub startup_wait: Duration,
    /// The time after which suspended requests fail with an error, so that an application
    /// never hangs indefinitely.
    pub suspend_timeout: Duration,
    /// How long the pair must be healthy before a module fails back to its preferred node.
    pub settle: Duration,
    /// How long a disk may make no progress before it counts as failed. It exceeds the stalls of a
    /// working disk, such as a snapshot or a path failover of a storage array.
    #[serde(default = "default_disk_timeout")]
    pub disk_timeout: Duration,
}

fn default_disk_timeout() -> Duration {
    Profile::LAN.disk_timeout
}

/// The smallest valid `disk_timeout`.
const MIN_DISK_TIMEOUT: Duration = ms(4_000);

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl Profile {
    /// For two hosts with dedicated cores on one lightly loaded switch. An interruption of 150 ms
    /// counts as a failure.
    pub const FAST: Profile = Profile {
        heartbeat_interval: ms(25),
        degrade: ms(150),
        promote: ms(250),
        consent_timeout: ms(30),
        resend: ms(50),
        witness_timeout: ms(1_000),
        witness_poll_interval: ms(250),
        startup_wait: ms(3_000),
        suspend_timeout: ms(30_000),
        settle: ms(60_000),
        disk_timeout: ms(10_000),
    };

    /// The default. Scheduling delays under load and switch relearning stay below half a second.
    pub const LAN: Profile = Profile {
        heartbeat_interval: ms(100),
        degrade: ms(1_000),
        promote: ms(1_500),
        consent_timeout: ms(150),
        resend: ms(200),
        witness_timeout: ms(3_000),
        witness_poll_interval: ms(1_000),
        startup_wait: ms(5_000),
        suspend_timeout: ms(60_000),
        settle: ms(60_000),
        disk_timeout: ms(12_000),
    };

    /// For virtual machines, which may be paused for up to 10 s (snapshot, migration) without
    /// having failed.
    pub const VIRTUAL: Profile = Profile {
        heartbeat_interval: ms(250),
        degrade: ms(11_000),
        promote: ms(13_000),
        consent_timeout: ms(500),
        resend: ms(500),
        witness_timeout: ms(20_000),
        witness_poll_interval: ms(2_000),
        startup_wait: ms(20_000),
        suspend_timeout: ms(120_000),
        settle: ms(300_000),
        disk_timeout: ms(45_000),
    };

    /// For links with a latency of tens of milliseconds that drop packets for seconds while routes
    /// change.
    pub const WAN: Profile = Profile {
        heartbeat_interval: ms(250),
        degrade: ms(5_000),
        promote: ms(7_500),
        consent_timeout: ms(1_000),
        resend: ms(1_000),
        witness_timeout: ms(15_000),
        witness_poll_interval: ms(2_000),
        startup_wait: ms(15_000),
        suspend_timeout: ms(120_000),
        settle: ms(300_000),
        disk_timeout: ms(30_000),
    };

    /// Returns the profile with this name in `cluster.toml`, or `None` if there is none.
    pub fn from_name(name: &str) -> Option<Profile> {
        match name {
            "fast" => Some(Profile::FAST),
            "lan" => Some(Profile::LAN),
            "virtual" => Some(Profile::VIRTUAL),
            "wan" => Some(Profile::WAN),
            _ => None,
        }
    }

    /// Returns how long a reachable peer may leave a consent request unanswered. The time is
    /// limited because a peer with failed disks can never record its consent.
    pub(crate) fn slow_peer_timeout(&self) -> Duration {
        self.suspend_timeout / 4
    }

    /// Checks individually configured timings for consistency. Returns a message for the operator
    /// if they are invalid.
    pub fn validation_error(&self) -> Option<&'static str> {
        if self.heartbeat_interval.is_zero() {
            Some("the heartbeat interval `heartbeat_interval` must be greater than 0")
        } else if self.degrade < self.heartbeat_interval * 4 {
            Some(
                "the timeout `degrade` must be at least four times the heartbeat interval \
                 `heartbeat_interval`, so that one lost heartbeat does not count as a failure",
            )
        } else if self.promote
            < self.degrade + self.consent_timeout.max(self.heartbeat_interval * 2)
        {
            Some(
                "the timeout `promote` must exceed the timeout `degrade` by at least \
                 `consent_timeout` (the wait for the peer's consent) and by at least two heartbeat \
                 intervals , so that a link failure does not move the application",
            )
        } else if self.suspend_timeout < self.promote {
            Some(
                "the I/O suspension limit `suspend_timeout` must not be shorter than the \
                 timeout `promote`",
            )
        } else if self.disk_timeout < MIN_DISK_TIMEOUT {
            Some("`disk_timeout` must be at least 4 s, because disks are probed every 3 s")
        } else {
            None
        }
    }
}
