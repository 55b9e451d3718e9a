//! Rebuilds the pins of this server's TCP connections from the kernel's socket table.
//!
//! In a bucket that has had several owners, a server accepts only pinned connections. If the sets
//! are lost, as by `nft flush ruleset`, those connections would stall permanently.

use super::limits;
use super::rules::{self, LocalAddress};
use super::settings::Settings;
use super::share::Member;
use procfs::net::{TcpNetEntries, TcpNetEntry, TcpState};
use procfs::{FromReadSI, ProcError};
use tracing::warn;

/// The number of connections that one run of `nft` pins, so that it stays within its timeout.
const BATCH_LEN: usize = 10_000;

/// Returns the `nft` scripts that add the local TCP connections on the virtual addresses to the
/// sets of `local_member`. They require the rules of a filter plan to be loaded.
pub fn build_pin_scripts(
    settings: &Settings,
    locals: &[LocalAddress],
    local_member: Member,
) -> Vec<String> {
    let mut scripts = Vec::new();
    let table = rules::table_name(&settings.module);
    let sockets = read_connected_sockets(&settings.module);
    for local in locals {
        // An IPv6 socket can carry an IPv4 connection.
        let elements: Vec<String> = sockets
            .iter()
            .filter(|socket| socket.local_address.ip().to_canonical() == local.ip)
            .take(limits::MAX_FLOWS as usize)
            .map(|socket| {
                format!(
                    "{} . {} . {} . {}",
                    socket.remote_address.ip().to_canonical(),
                    local.ip,
                    socket.remote_address.port(),
                    socket.local_address.port()
                )
            })
            .collect();
        let set = rules::tcp_flow_set_name(local.ip, local_member);
        for batch in elements.chunks(BATCH_LEN) {
            let batch = batch.join(", ");
            scripts.push(format!("add element netdev {table} {set} {{ {batch} }}\n"));
        }
    }
    scripts
}

/// Returns the TCP sockets that have a peer, in the network namespace of the calling thread.
fn read_connected_sockets(module: &str) -> Vec<TcpNetEntry> {
    let mut sockets = Vec::new();
    for path in ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"] {
        match TcpNetEntries::from_file(path, procfs::current_system_info()) {
            Ok(entries) => sockets.extend(entries.0),
            // IPv6 is disabled.
            Err(ProcError::NotFound(_)) => {}
            Err(err) => warn!(
                module,
                "failed to list this server's connections, so some of them may stall: {err}"
            ),
        }
    }
    sockets.retain(|socket| {
        !matches!(
            socket.state,
            TcpState::Listen | TcpState::TimeWait | TcpState::Close
        )
    });
    sockets
}
