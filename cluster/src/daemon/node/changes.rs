//! The state of configuration changes on this node.

use super::applied_config::AppliedConfig;
use super::arbiter_record::ArbiterRecord;
use cluster_config::Cluster;
use crossbeam::channel::{Receiver, Sender, bounded};
use std::path::Path;
use std::time::Duration;

/// The state of configuration changes on this node.
pub struct ConfigChangeState {
    pub applied: AppliedConfig,
    pub arbiter: ArbiterRecord,
    wake_ups: (Sender<()>, Receiver<()>),
}

impl ConfigChangeState {
    /// Reads the state that earlier daemons have left.
    pub fn load(config: &Path, state: &Path, cluster: &Cluster) -> ConfigChangeState {
        ConfigChangeState {
            applied: AppliedConfig::load(state, config),
            arbiter: ArbiterRecord::load(state, cluster),
            wake_ups: bounded(1),
        }
    }

    /// Makes [`ConfigChangeState::wait_for_wake_up`] return.
    pub fn wake_reconciler(&self) {
        // If the channel is full, a wake-up is already pending.
        let _ = self.wake_ups.0.try_send(());
    }

    /// Waits for a wake-up. Returns false on timeout.
    pub fn wait_for_wake_up(&self, timeout: Duration) -> bool {
        self.wake_ups.1.recv_timeout(timeout).is_ok()
    }
}
