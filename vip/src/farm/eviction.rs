//! Resets the TCP connections of a server whose drain deadline has passed.
//!
//! Their packets now go to other servers, which drop them silently if a third server might have
//! the connection. Without a reset from this server, the clients would have to time out.

use super::plan::Plan;
use super::rules::LocalAddress;
use super::settings::Protocol;
use crate::host::tcp::reset_connections_on_ports;
use std::net::IpAddr;
use std::time::Duration;
use tracing::warn;

/// The maximum time spent on the connections of one address.
const RESET_TIMEOUT: Duration = Duration::from_secs(5);

/// Resets the local connections on distributed ports if `new` evicts this server and `old` did not.
/// This runs in the background, so that heartbeats are not delayed.
pub fn reset_connections_if_evicted(locals: &[LocalAddress], old: Option<&Plan>, new: &Plan) {
    let is_evicted = |plan: &Plan| {
        plan.flows
            .unpinned_servers(Protocol::Tcp)
            .contains(plan.local_member)
    };
    if !is_evicted(new) || old.is_some_and(is_evicted) {
        return;
    }
    let ips: Vec<IpAddr> = locals.iter().map(|local| local.ip).collect();
    let rules = new.flows.list_rules();
    let reset_all = move || {
        let is_distributed = |port: u16| {
            rules
                .iter()
                .any(|rule| rule.protocol == Protocol::Tcp && rule.ports.contains(port))
        };
        for ip in ips {
            if let Err(err) = reset_connections_on_ports(ip, RESET_TIMEOUT, is_distributed) {
                warn!(%ip, %err, "failed to reset the connections at the drain deadline");
            }
        }
    };
    if let Err(err) = std::thread::Builder::new()
        .name("farm-evict".into())
        .spawn(reset_all)
    {
        warn!(%err, "failed to start the thread that resets connections at the drain deadline");
    }
}
