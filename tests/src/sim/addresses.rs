//! The virtual IPs on the client network, and their checker.

use super::engine::{EngineRole, Mode};
use super::ledger::Rule;
use super::log::node_name;
use super::net::{TO_FIRST, TO_SECOND};
use super::world::World;
use cluster_core::controller::Input;

/// The number of its ticks within which a daemon must remove a duplicate address. It needs the
/// engine's report, and an announcement after that.
const WITHDRAWAL_TICKS: u32 = 6;

impl World {
    pub(super) fn add_addresses(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        host.addresses |= host
            .daemon
            .as_ref()
            .is_some_and(|daemon| !daemon.controller.are_virtual_ips_withdrawn());
    }

    /// Passes to the controller what the real daemon measures at a tick, and checks the result.
    pub(super) fn exchange_announcements(&mut self, node: usize) {
        let (now, peer) = (self.now, &self.hosts[1 - node]);
        let is_claimed = (peer.addresses || now < self.address_conflict_until)
            && self.passes_client_arp(1 - node, TO_SECOND)
            && self.passes_client_arp(node, TO_FIRST);
        let is_peer_flushing = peer.paused_until[1] <= now
            && self.net.is_connected()
            && peer
                .engine
                .as_ref()
                .is_some_and(|engine| engine.is_secondary() && engine.is_in_sync());
        let host = &mut self.hosts[node];
        let local_time = host.clock.local_time(now);
        let running = host.engine.as_ref().filter(|_| host.paused_until[1] <= now);
        let mode = running.and_then(|engine| match &engine.role {
            EngineRole::Primary(primary) => Some(primary.mode),
            EngineRole::Secondary(_) => None,
        });
        if is_claimed && !self.defects.ignores_claims {
            host.claimed_at = Some(local_time);
        }
        let Some(daemon) = &mut host.daemon else {
            return;
        };
        let is_duplicate = is_claimed && host.addresses && mode == Some(Mode::Suspended);
        daemon.duplicate_ticks = if is_duplicate {
            daemon.duplicate_ticks + 1
        } else {
            0
        };
        if daemon.duplicate_ticks > WITHDRAWAL_TICKS {
            let text = format!(
                "{} is suspended, but keeps an address that another host has",
                node_name(node)
            );
            return self.record_failure(Rule::DuplicateAddress, text);
        }
        if daemon
            .controller
            .watches_claims_since()
            .is_some_and(|since| host.claimed_at >= Some(since))
        {
            self.run_controller(node, Input::AddressClaimed("the address".into()));
        }
        if mode == Some(Mode::Mirror) && is_peer_flushing {
            self.run_controller(node, Input::FlushConfirmed(local_time));
        }
    }
}
