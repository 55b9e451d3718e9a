//! Reports the changes of the host that may damage a farm. For example, restarting a firewall
//! service runs `nft flush ruleset`.

use super::limits::CHECK_INTERVAL;
use crate::host::{Watcher, nftables};
use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::time::Instant;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostEvent {
    /// The farm's table was changed through these netlink sockets, which are identified by the PID
    /// of their owner. The farm's own changes are included.
    RulesChanged(BTreeSet<u32>),
    /// An interface, an address or a subnet route has changed.
    NetworkChanged,
    /// A periodic tick, every [`CHECK_INTERVAL`], to detect changes that the kernel did not report.
    Tick,
}

/// Passes events to `on_event` until it returns false.
pub fn forward_host_events(table: &str, mut on_event: impl FnMut(HostEvent) -> bool) {
    let mut watcher = Watcher::open();
    let rules = nftables::subscribe()
        .inspect_err(|err| {
            tracing::warn!("failed to subscribe to changes of nftables, polling instead: {err}");
        })
        .ok();
    // Changes before the subscription were not reported.
    if !on_event(HostEvent::NetworkChanged) {
        return;
    }
    let mut last_tick = Instant::now();
    loop {
        let timeout = CHECK_INTERVAL.saturating_sub(last_tick.elapsed());
        let changes = watcher.wait(rules.as_ref().map(AsFd::as_fd), timeout);
        let is_due = last_tick.elapsed() >= CHECK_INTERVAL;
        if is_due {
            last_tick = Instant::now();
        }
        let writers = rules
            .as_ref()
            .map(|rules| nftables::take_table_writers(rules, table));
        let events = [
            writers
                .filter(|pids| !pids.is_empty())
                .map(HostEvent::RulesChanged),
            changes
                .affects_virtual_ips()
                .then_some(HostEvent::NetworkChanged),
            is_due.then_some(HostEvent::Tick),
        ];
        if !events.into_iter().flatten().all(&mut on_event) {
            return;
        }
    }
}
