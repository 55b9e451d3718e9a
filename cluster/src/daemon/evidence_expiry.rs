//! Withdraws the OK status of a primary whose module thread has stopped publishing (ADR 75).
//!
//! That thread may wait for a disk or an engine for many seconds while the heartbeats continue. Both
//! nodes would otherwise keep reporting its last status.

use super::node::Node;
use crate::engine::PROBE_INTERVAL;
use cluster_core::heartbeat::Profile;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the age from which a measurement no longer supports an OK status.
pub(super) fn max_evidence_age(profile: &Profile) -> Duration {
    // One probe may be missed, and the next one may be delayed as long as a heartbeat.
    PROBE_INTERVAL * 2 + profile.promote
}

/// Starts the thread that expires the evidence of all modules for as long as the daemon runs.
pub(super) fn spawn_monitor(node: &Arc<Node>) -> io::Result<()> {
    let max_age = max_evidence_age(&node.config.cluster.profile);
    let node = Arc::downgrade(node);
    let poll_loop = move || {
        while let Some(node) = node.upgrade() {
            let store = &node.status_store;
            if let Some(version) = store.expire_write_evidence(Instant::now(), max_age) {
                node.advertise_state(version);
            }
            drop(node);
            std::thread::sleep(POLL_INTERVAL);
        }
    };
    let thread = std::thread::Builder::new().name("evidence".into());
    thread.spawn(poll_loop).map(drop)
}
