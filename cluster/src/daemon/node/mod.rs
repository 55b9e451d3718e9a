//! The state that all parts of a daemon share. A function that needs only one part of [`Node`]
//! takes that part.

mod applied_config;
mod arbiter_record;
mod backup_sessions;
mod changes;
mod config;
mod console;
mod engine_cache;
mod health;
mod hosts;
mod maintenance;
mod measurements;
mod modules;
mod operations;
mod peers;
mod quorum;
mod running;

pub use backup_sessions::BackupSessions;
pub use changes::ConfigChangeState;
pub use config::LocalConfig;
pub use console::ConsoleHooks;
pub use health::HealthState;
pub use hosts::{Freshness, HostKnowledge, VersionedInventory};
pub use maintenance::MaintenanceState;
pub use measurements::{HISTORY_LENGTH, Measurements, SAMPLE_INTERVAL};
pub use modules::{LocalFarm, ModuleHandle, Modules, PeerUpdate};
pub use operations::Operations;
pub use peers::Peers;
pub use quorum::QuorumAccess;
pub use running::RunningConfig;

use super::auxiliary::AuxiliaryFaults;
use super::mailbox::ModuleSnapshot;
use super::status_store::StatusStore;
use crate::arbiter::{ArbiterSettings, ClusterArbiter};
use crate::module::events::LogEvent;
use crate::notify::Notifier;
use cluster_api::events::EventKind;
use cluster_api::health::Condition;
use cluster_api::health::store::Monitor;
use cluster_core::failover::{AdvertisedState, ReasonCode, State};
use cluster_core::heartbeat::Presence;
use cluster_core::{Moment, NodeId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use vip::manager::Manager;

/// The shared state of a daemon.
pub struct Node {
    /// The configuration and identity of this node.
    pub config: LocalConfig,
    /// The settings that have changed since the start, and those that differ from the files.
    pub running: RunningConfig,
    /// The state of configuration changes.
    pub changes: ConfigChangeState,
    /// The locks of operations, and the operations that this node coordinates.
    pub operations: Operations,
    /// Serialises the changes of the modules' switches.
    pub switch_changes: Mutex<()>,
    /// The maintenance of this node, and the running package manager.
    pub maintenance: MaintenanceState,
    /// The backups whose output a client is receiving.
    pub backups: BackupSessions,
    /// The virtual address manager.
    pub addresses: Manager,
    /// The published status of modules and nodes.
    pub status_store: Arc<StatusStore>,
    /// Sends notifications.
    pub notify: Notifier,
    /// The modules that run on this node.
    pub modules: Modules,
    /// The web console.
    pub console: Arc<dyn ConsoleHooks>,
    /// The faults of features that failover does not depend on.
    pub faults: AuxiliaryFaults,
    /// The connections to the other nodes.
    pub peers: Peers,
    /// The connection to the quorum.
    pub quorum: QuorumAccess,
    /// The assessment of the conditions, and their acknowledgements.
    pub health: HealthState,
    /// The inventories of this host and others, and the records of their differences.
    pub hosts: HostKnowledge,
    pub timeline: crate::timeline::TimelineStore,
    /// For each module, the processes that can bypass the write protection of its directories.
    pub writable_views: Mutex<BTreeMap<String, Vec<String>>>,
    /// The time at which this daemon started.
    pub started_at: Instant,
}

impl Node {
    /// Returns true if node `id` is reachable. A daemon that has just started may receive a node's
    /// status before its first valid heartbeat, and that node counts as reachable.
    pub fn is_reachable(&self, id: NodeId) -> bool {
        match self
            .peers
            .heartbeats
            .get()
            .map_or(Presence::Unknown, |beats| beats.node_reachability(id))
        {
            Presence::Reachable => true,
            Presence::Deaf | Presence::Lost => false,
            Presence::Unknown => {
                id == self.config.local_id
                    || self.status_store.remote_status(id).is_some_and(|remote| {
                        remote.at.elapsed() < self.config.cluster.profile.promote
                    })
            }
        }
    }

    /// Returns true if `module` must not use the quorum or the fence agent.
    pub fn is_arbiter_suspended(&self, module: &str) -> bool {
        self.changes.arbiter.is_unconfirmed(module) || self.operations.any(|lock| lock.pins_lease)
    }

    /// Returns the time since this daemon started.
    pub fn time_since_daemon_start(&self) -> Moment {
        self.started_at.elapsed()
    }

    /// Converts `at` to the clock of [`Node::time_since_daemon_start`].
    pub fn to_moment(&self, at: Instant) -> Duration {
        at.saturating_duration_since(self.started_at)
    }

    /// The reverse of [`Node::to_moment`].
    pub fn to_instant(&self, moment: Duration) -> Instant {
        self.started_at + moment
    }

    /// Returns this node's name.
    pub fn name(&self) -> &str {
        self.config.node_name()
    }

    /// Returns the arbiter for promoting this node in `module`. It retries without a timeout.
    pub fn build_promotion_arbiter(&self, module: &str, peer: NodeId) -> ClusterArbiter {
        let profile = cluster_core::heartbeat::Profile {
            suspend_timeout: Duration::from_secs(365 * 86_400),
            ..self.config.cluster.profile
        };
        ClusterArbiter::new(ArbiterSettings {
            local: self.config.identity(),
            peer,
            module: module.to_owned(),
            peer_addresses: self.config.control_addresses_of(peer, |_| true),
            keys: self.peers.keys.clone(),
            serials: self.peers.serials.clone(),
            quorum: self.quorum.client.clone(),
            profile,
        })
    }

    /// Writes a module's state transition to the daemon's log and the module's event log.
    pub fn log_transition(&self, module: &str, is_warning: bool, event: LogEvent) {
        fsrepl::warn_or_inform!(
            is_warning,
            module,
            state = event.state.map(<&str>::from),
            code = event.reason_code.as_str(),
            "{}",
            event.reason
        );
        self.status_store.append_event(module, event);
    }

    /// Publishes a module's current status, and advertises any change to the other nodes.
    pub fn publish_module_status(
        &self,
        module: &str,
        snapshot: ModuleSnapshot,
        advertised: Option<AdvertisedState>,
    ) {
        let Some(version) = self
            .status_store
            .publish_module_status(module, snapshot, advertised)
        else {
            return;
        };
        self.advertise_state(version);
    }

    /// Publishes the conditions of `monitor`, which count as unknown after `lifetime`. `module` is
    /// empty for a monitor of the node.
    pub fn publish_conditions(
        &self,
        monitor: Monitor,
        module: &str,
        conditions: Vec<Condition>,
        lifetime: Option<Duration>,
    ) {
        let expires_at = lifetime.map(|lifetime| Instant::now() + lifetime);
        self.status_store
            .publish_conditions(monitor, module, conditions, expires_at);
        self.update_conditions();
    }

    /// Expires the reports that are too old, and advertises any change to the other nodes.
    pub fn update_conditions(&self) {
        if let Some(version) = self.status_store.update_conditions() {
            self.advertise_state(version);
        }
    }

    /// Sends the state of the local modules, which has changed to `version`, to the other nodes.
    pub fn advertise_state(&self, version: u64) {
        self.peers.outboxes.broadcast_state();
        if let Some(heartbeats) = self.peers.heartbeats.get() {
            heartbeats.set_advertised_state_version(version);
        }
    }
}

/// Builds the log event of a state transition.
pub fn build_state_event(
    state: State,
    reason: &str,
    code: ReasonCode,
    consequence: String,
) -> LogEvent {
    LogEvent {
        kind: EventKind::State,
        state: Some(state),
        reason: reason.to_owned(),
        reason_code: code.into(),
        consequence,
    }
}
