//! Moves a session from a lossy network to a better one.
//!
//! A switch is an ordinary loss of the secondary followed by an immediate reconnect, so the usual
//! arbitration and resync protect the acknowledged writes.

use super::{PrimaryShared, spawn_named_thread};
use crate::limits::CONNECT_TIMEOUT;
use fsrepl_net::transport::Link;
use fsrepl_types::report::EngineReason;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

/// Starts a switch if the cluster recommends one for session `epoch`, which uses `links`.
/// Does not wait for the network.
pub(super) fn switch_network_if_lossy(
    shared: &Arc<PrimaryShared>,
    epoch: u32,
    links: &[Arc<Link>; 2],
) {
    let Some(clustered) = &shared.options.clustered else {
        return;
    };
    let current: Vec<SocketAddr> = links
        .iter()
        .filter_map(|link| link.peer_address())
        .collect();
    let Some(target) = clustered.dial.select_switch_target(&current) else {
        return;
    };
    let shared = shared.clone();
    let switch = move || close_session_if_reachable(&shared, epoch, target);
    if let Err(err) = spawn_named_thread("link-switch", switch) {
        tracing::warn!(%err, "failed to start the thread that switches networks; will retry");
    }
}

fn close_session_if_reachable(shared: &PrimaryShared, epoch: u32, target: SocketAddr) {
    // Heartbeats do not prove that a firewall admits TCP, nor that the peer's daemon is still
    // running and can consent to degraded mode. A slow session is better than none.
    if let Err(err) = TcpStream::connect_timeout(&target, CONNECT_TIMEOUT) {
        tracing::warn!(
            %err,
            %target,
            "cannot connect over the other network; replication stays on the lossy one"
        );
        return;
    }
    if shared.primary.connected_session_epoch() == Some(epoch) {
        shared.primary.disconnect_peer(
            format!(
                "the network to the secondary loses packets; switching to {}",
                target.ip()
            ),
            EngineReason::PathLossy,
        );
        // Skip the reconnect backoff, during which the data would be unprotected.
        shared.retry.set();
    }
}
