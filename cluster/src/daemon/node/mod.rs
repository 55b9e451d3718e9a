//! The state that all parts of a daemon share. A function that needs only one part of [`Node`]
//! takes that part.

mod applied_config;
mod arbiter_record;
mod backup_sessions;
mod changes;
mod config;
mod console;
mod engine_cache;
mod maintenance;
mod measurements;
mod modules;
mod peers;
mod quorum;
mod running;

pub use backup_sessions::BackupSessions;
pub use changes::{ApplyLock, ConfigChangeState, LOCK_TIMEOUT, LockError};
pub use config::LocalConfig;
pub use console::ConsoleHooks;
pub use maintenance::MaintenanceState;
pub use measurements::{HISTORY_LENGTH, Measurements, SAMPLE_INTERVAL};
pub use modules::{LocalFarm, ModuleHandle, Modules, PeerUpdate};
pub use peers::Peers;
pub use quorum::QuorumAccess;
pub use running::RunningConfig;

use super::auxiliary::AuxiliaryFaults;
use super::mailbox::ModuleSnapshot;
use super::status_store::StatusStore;
use crate::api::status::Warning;
use crate::arbiter::{ArbiterSettings, ClusterArbiter};
use crate::health::notify::Notifier;
use crate::module::events::{EventKind, LogEvent};
use crate::redaction::SecretStore;
use cluster_core::failover::{AdvertisedState, ReasonCode, State};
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
    /// The secrets that are masked in the console and in support bundles.
    pub secrets: SecretStore,
    /// The warnings about scripts that another user can change.
    pub unsafe_scripts: Mutex<Vec<Warning>>,
    /// For each module, the processes that can bypass the write protection of its directories.
    pub writable_views: Mutex<BTreeMap<String, Vec<String>>>,
    /// The time at which this daemon started.
    pub started_at: Instant,
}

impl Node {
    /// Returns the time since this daemon started.
    pub fn time_since_daemon_start(&self) -> Moment {
        self.started_at.elapsed()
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
    pub fn log_transition(&self, module: &str, event: LogEvent) {
        tracing::info!(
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
