//! The daemon's connection to the quorum.

use crate::arbiter::{QuorumClient, QuorumHandle};
use crate::daemon::peers::quorum_poller::QuorumPoller;
use crate::witness::WitnessClient;
use cluster_core::quorum::witness::WitnessRequest;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use uuid::Uuid;

/// The clients of the configured quorum.
pub struct QuorumAccess {
    /// The client from which arbiters are built.
    pub client: QuorumClient,
    /// The handle that the poller and the modules share.
    pub handle: QuorumHandle,
    /// Monitors the quorum during normal operation. `None` if there is no quorum.
    pub poller: Option<QuorumPoller>,
    pub writes: Arc<Mutex<WitnessWrites>>,
}

/// The state that the modules share with the thread that probes the witness.
#[derive(Default)]
pub struct WitnessWrites {
    /// The replica set of each module, by the module's name.
    pub sets: BTreeMap<String, Uuid>,
    /// The last failed request for each replica set. A probe succeeds only if these do too.
    pub failed: BTreeMap<Uuid, WitnessRequest>,
    /// The reason why this node cannot write to the witness, if it cannot.
    pub failure: Option<String>,
}

impl QuorumAccess {
    /// Returns the witness client if the quorum is a witness or etcd.
    pub fn witness_client(&self) -> Option<Arc<WitnessClient>> {
        self.handle.witness().cloned()
    }

    /// Returns the reason why this node cannot write to the quorum, or cannot reach it.
    pub fn failure_reason(&self) -> Option<String> {
        let failure = self.writes.lock().failure.clone();
        failure.or_else(|| self.poller.as_ref()?.failure_reason())
    }

    /// Returns whether the quorum responds, or `None` if there is none or that is not known yet.
    pub fn is_reachable(&self) -> Option<bool> {
        self.poller.as_ref()?.is_reachable()
    }
}
