//! The health of the parts of a node that a module needs, as an input to failover. See
//! `docs/internals/design-cluster.md`.

use crate::Moment;
use crate::heartbeat::Profile;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The time without progress after which a disk is suspect. A fault that hits both nodes at once is
/// seen by their probes up to 3 s apart, so with a `disk_timeout` of more than 6 s, one node is
/// suspect before the other has failed.
pub const DISK_SUSPECT_AFTER: Duration = Duration::from_secs(3);
/// The number of consecutive unanswered requests after which an engine is suspect.
const ENGINE_SUSPECT_AFTER: u32 = 2;
/// The number of consecutive unanswered requests after which an engine has failed. Requests are
/// counted instead of time, so that a pause of the whole machine counts only once.
const ENGINE_FAILED_AFTER: u32 = 4;
/// The time allowed for a node to take a measurement and to advertise its result.
const REPORT_MARGIN: Duration = Duration::from_secs(1);
/// The time after which a damaged primary repeats a handover that did not complete.
pub const DAMAGE_HANDOVER_RETRY: Duration = Duration::from_secs(300);

/// Returns the time within which a daemon that starts during a fault reports it as suspect. A
/// silent client network takes four probes, at intervals of a third of `promote`.
pub fn time_to_detect_existing_fault(profile: &Profile) -> Duration {
    DISK_SUSPECT_AFTER.max(profile.promote * 4 / 3) + REPORT_MARGIN
}

/// A part of a node whose health is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Component {
    /// The file systems of the replicated directories.
    Disk,
    /// The replication engine's process.
    Engine,
    /// The network on which clients reach the virtual addresses.
    ClientNetwork,
}

/// The measured condition of a component. The text is a clause for the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "level", content = "reason", rename_all = "snake_case")]
pub enum ComponentHealth {
    #[default]
    Healthy,
    /// The component does not respond, but may still recover by itself.
    Suspect(String),
    /// The node cannot serve clients until the component is repaired.
    Failed(String),
}

impl ComponentHealth {
    /// Classifies a disk whose probe has failed with `error`, or has been pending for `stalled_for`
    /// without any progress of the device. `directory` is its name in messages.
    pub fn of_disk(
        directory: &str,
        error: Option<&str>,
        stalled_for: Duration,
        disk_timeout: Duration,
    ) -> ComponentHealth {
        match error {
            Some(err) => {
                ComponentHealth::Failed(format!("the disk of {directory} has failed: {err}"))
            }
            None if stalled_for >= disk_timeout => ComponentHealth::Failed(format!(
                "the disk of {directory} has not responded for more than {} s",
                disk_timeout.as_secs()
            )),
            None if stalled_for >= DISK_SUSPECT_AFTER => {
                ComponentHealth::Suspect(format!("the disk of {directory} is not responding"))
            }
            None => ComponentHealth::Healthy,
        }
    }

    /// Classifies an engine that has left this many consecutive requests unanswered.
    pub fn of_engine(unanswered_requests: u32) -> ComponentHealth {
        let reason = || "the replication engine is not responding".to_owned();
        match unanswered_requests {
            ENGINE_FAILED_AFTER.. => ComponentHealth::Failed(reason()),
            ENGINE_SUSPECT_AFTER.. => ComponentHealth::Suspect(reason()),
            _ => ComponentHealth::Healthy,
        }
    }

    pub fn level(&self) -> HealthLevel {
        match self {
            ComponentHealth::Healthy => HealthLevel::Healthy,
            ComponentHealth::Suspect(_) => HealthLevel::Suspect,
            ComponentHealth::Failed(_) => HealthLevel::Failed,
        }
    }

    pub fn is_healthy(&self) -> bool {
        self.level().is_healthy()
    }

    pub fn has_failed(&self) -> bool {
        self.level() == HealthLevel::Failed
    }

    /// Returns the description of the problem, which is empty if there is none.
    pub fn reason(&self) -> &str {
        match self {
            ComponentHealth::Healthy => "",
            ComponentHealth::Suspect(reason) | ComponentHealth::Failed(reason) => reason,
        }
    }
}

/// The severity of a [`ComponentHealth`], in ascending order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthLevel {
    #[default]
    Healthy,
    Suspect,
    /// A level that only a newer version knows also counts as a failure.
    #[serde(other)]
    Failed,
}

impl HealthLevel {
    pub fn is_healthy(&self) -> bool {
        *self == HealthLevel::Healthy
    }
}

/// A failed write, flush or access to metadata on a disk that otherwise works. Unlike a failed
/// component, it leaves the node usable, and only makes an undamaged peer preferable.
#[derive(Clone, Copy, Debug)]
pub struct Damage {
    /// The earliest time of a handover.
    pub handover_at: Moment,
    /// True if the module has since failed on the peer, so that a handover would be reversed.
    pub has_peer_failed: bool,
}

impl Damage {
    /// Delays the handover until the probes have shown whether the whole disk has failed, which
    /// rules out an orderly switchover, and whether the peer is affected too.
    pub fn new(now: Moment, profile: &Profile) -> Damage {
        Damage {
            handover_at: now + time_to_detect_existing_fault(profile),
            has_peer_failed: false,
        }
    }
}

/// The condition of every component of one node, for one module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeHealth {
    pub disk: ComponentHealth,
    pub engine: ComponentHealth,
    pub client_network: ComponentHealth,
}

impl NodeHealth {
    pub fn get(&self, component: Component) -> &ComponentHealth {
        match component {
            Component::Disk => &self.disk,
            Component::Engine => &self.engine,
            Component::ClientNetwork => &self.client_network,
        }
    }

    pub fn set(&mut self, component: Component, condition: ComponentHealth) {
        match component {
            Component::Disk => self.disk = condition,
            Component::Engine => self.engine = condition,
            Component::ClientNetwork => self.client_network = condition,
        }
    }

    /// Discards the measurements that were taken through an engine that no longer runs.
    pub fn clear_engine_measurements(&mut self) {
        (self.disk, self.engine) = Default::default();
    }

    /// Returns the most severe condition. On a tie, the disk comes first.
    pub fn worst(&self) -> &ComponentHealth {
        [&self.engine, &self.client_network]
            .into_iter()
            .fold(&self.disk, |worst, other| {
                if other.level() > worst.level() {
                    other
                } else {
                    worst
                }
            })
    }

    /// Returns true if neither a disk nor the engine is suspect or has failed.
    pub fn is_storage_healthy(&self) -> bool {
        self.disk.is_healthy() && self.engine.is_healthy()
    }

    /// Returns true if the application's file operations cannot complete on this node.
    pub fn is_storage_failed(&self) -> bool {
        self.disk.has_failed() || self.engine.has_failed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_disk_is_suspect_before_it_fails() {
        let level = |seconds| {
            let stalled_for = Duration::from_secs(seconds);
            ComponentHealth::of_disk("/d", None, stalled_for, Profile::LAN.disk_timeout).level()
        };
        assert_eq!(
            [0, 2, 3, 8, 12].map(level),
            [
                HealthLevel::Healthy,
                HealthLevel::Healthy,
                HealthLevel::Suspect,
                HealthLevel::Suspect,
                HealthLevel::Failed
            ]
        );
    }

    #[test]
    fn disk_error_fails_at_once() {
        let timeout = Profile::LAN.disk_timeout;
        assert!(ComponentHealth::of_disk("/d", Some("EIO"), Duration::ZERO, timeout).has_failed());
    }

    #[test]
    fn suspect_disk_or_engine_makes_storage_unhealthy() {
        for (component, is_healthy) in [
            (Component::Disk, false),
            (Component::Engine, false),
            (Component::ClientNetwork, true),
        ] {
            let mut health = NodeHealth::default();
            health.set(component, ComponentHealth::Suspect("it is slow".into()));
            assert_eq!(health.is_storage_healthy(), is_healthy, "{component:?}");
        }
    }

    #[test]
    fn one_unanswered_request_does_not_make_an_engine_suspect() {
        assert!(ComponentHealth::of_engine(1).is_healthy());
        assert_eq!(ComponentHealth::of_engine(3).level(), HealthLevel::Suspect);
        assert!(ComponentHealth::of_engine(4).has_failed());
    }
}
