//! The daemon's connection to the quorum.

use crate::arbiter::{QuorumClient, QuorumHandle};
use crate::daemon::peers::quorum_poller::QuorumPoller;
use crate::witness::WitnessClient;
use std::sync::Arc;

/// The clients of the configured quorum.
pub struct QuorumAccess {
    /// The client from which arbiters are built.
    pub client: QuorumClient,
    /// The handle that the poller and the modules share.
    pub handle: QuorumHandle,
    /// Monitors the quorum during normal operation. `None` if there is no quorum.
    pub poller: Option<QuorumPoller>,
}

impl QuorumAccess {
    /// Returns the witness client if the quorum is a witness or etcd.
    pub fn witness_client(&self) -> Option<Arc<WitnessClient>> {
        self.handle.witness().cloned()
    }

    /// Returns whether the quorum responds, or `None` if there is none or that is not known yet.
    pub fn is_reachable(&self) -> Option<bool> {
        self.poller.as_ref()?.is_reachable()
    }
}
