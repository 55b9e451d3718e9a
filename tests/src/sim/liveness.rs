//! Checks that clients are served while cuts last.
//!
//! A *good copy* is a running node that has every promised write, and reaches the clients and the
//! quorum. If there is one, a client must be served within `SERVICE_BOUND`, unless the records on
//! the disks cannot rule out that the peer has continued, and the node's status says so.

use super::host::AppState;
use super::ledger::Rule;
use super::log::node_name;
use super::net::{BOTH, NETWORKS, TO_FIRST, TO_SECOND};
use super::queue::Ms;
use super::quorum_host::MODULE;
use super::world::World;
use crate::cuts::{Cuts, Party};
use cluster_core::failover::ReasonCode;
use cluster_core::quorum::QuorumKind;
use cluster_core::replica::{DataState, LeaseHolder, Role};

/// The time after the cuts within which a client must be served.
const SERVICE_BOUND: Ms = 10_000;
/// The same if fencing decides, which waits for a peer that is heard, and repeats a failed agent.
const FENCING_SERVICE_BOUND: Ms = 60_000;
/// The same with a tiebreaker, where a primary gives up its role only after `suspend_timeout`.
const TIEBREAKER_SERVICE_BOUND: Ms = 70_000;
/// The interval at which the operator starts a module that earlier faults have stopped.
const OPERATOR_INTERVAL: Ms = 500;

/// The reason codes with which a node explains that it waits for its peer to protect the data.
const SAFETY_REASONS: [ReasonCode; 6] = [
    ReasonCode::AwaitingPrimary,
    ReasonCode::ConsentNeeded,
    ReasonCode::Inconsistent,
    ReasonCode::LeaseAtPeer,
    ReasonCode::Outdated,
    ReasonCode::PowerCut,
];

/// The packets that the cuts between a node and the client drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layer {
    /// IP packets, as in a firewall. ARP passes.
    Ip,
    /// All frames, as on a broken cable.
    Link,
}

/// The state of the service when the bound has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    ServedBy(usize),
    NoGoodCopy,
    /// A good copy waits for a reason of safety, which its status names.
    Forbidden,
    /// Only the IP packets between the primary and the client are lost, which no node can observe.
    Unobservable,
    /// This check or another one has failed.
    Violated(Rule),
}

impl World {
    /// Applies `cuts` until the next repair. The first node is [`Party::Primary`].
    pub(super) fn apply_lasting_cuts(&mut self, cuts: Cuts, layer: Layer) {
        self.log
            .info(self.now, "fault", || format!("{layer:?} cuts: {cuts:?}"));
        let mask = |one, other| {
            let forward = u8::from(cuts.is_cut(one, other)) * TO_SECOND;
            forward | (u8::from(cuts.is_cut(other, one)) * TO_FIRST)
        };
        let nodes = [Party::Primary, Party::Secondary];

        let net = &mut self.net;
        // A node arbitrates on new connections, so no request crosses these cuts.
        net.link_fault_id = (net.link_fault_id + 1).next_multiple_of(2);
        net.cut = [mask(Party::Primary, Party::Secondary); NETWORKS];
        net.quorum_cut = nodes.map(|node| mask(node, Party::Quorum));
        net.client_cut = nodes.map(|node| mask(node, Party::Client));
        net.is_client_arp_cut = layer == Layer::Link;
        self.last_fault_at = self.now;
    }

    /// Runs until the bound has passed, and checks the service.
    pub(super) fn run_and_check_service(&mut self) -> Service {
        let policy = &self.config.policy;
        let bound = match policy.kind {
            _ if policy.arbitrates_by_fencing => FENCING_SERVICE_BOUND,
            QuorumKind::Tiebreaker => TIEBREAKER_SERVICE_BOUND,
            _ => SERVICE_BOUND,
        };
        let started = self.now;
        while self.now < started + bound {
            self.issue_non_destructive_recovery_commands();
            self.run_until(self.now + OPERATOR_INTERVAL);
            if self.now >= started + SERVICE_BOUND && self.classify_service().is_ok() {
                break;
            }
        }

        if let Some(failure) = &self.failure {
            return Service::Violated(failure.rule);
        }
        self.classify_service().unwrap_or_else(|node| {
            let text = format!(
                "no client is served after {bound} ms, although {} has a good copy: {}",
                node_name(node),
                self.describe_state()
            );
            self.record_failure(Rule::NotServed, text);
            Service::Violated(Rule::NotServed)
        })
    }

    /// Returns the state of the service, or a good copy that should be serving.
    fn classify_service(&self) -> Result<Service, usize> {
        if let Some(node) = self.find_server() {
            return Ok(Service::ServedBy(node));
        }

        let mut service = Service::NoGoodCopy;
        for node in (0..2).filter(|&node| self.is_good_copy(node)) {
            let peer = 1 - node;
            let is_peer_cut_unnoticed =
                self.net.client_cut[peer] != 0 && self.passes_client_arp(peer, BOTH);
            service = if self.is_active(peer) && is_peer_cut_unnoticed && self.net.is_connected() {
                Service::Unobservable
            } else if self.may_peer_have_continued(node) && self.reports_safety_reason(node) {
                Service::Forbidden
            } else {
                return Err(node);
            };
        }
        Ok(service)
    }

    /// Returns the node on which a client can commit.
    fn find_server(&self) -> Option<usize> {
        (0..2).find(|&node| {
            // The announcements of a second holder divert the client.
            let peer = 1 - node;
            let is_diverted = self.hosts[peer].addresses
                && self.passes_client_arp(peer, TO_SECOND)
                && !(self.is_active(peer) && self.net.client_cut[peer] == 0);
            self.is_active(node) && self.net.client_cut[node] == 0 && !is_diverted
        })
    }

    /// Returns true if the node runs the application at the virtual IPs, and completes its writes.
    fn is_active(&self, node: usize) -> bool {
        let host = &self.hosts[node];
        let is_acknowledging = host.engine.as_ref().is_some_and(|engine| {
            !engine.fails_requests && engine.status_report().is_acknowledging_writes()
        });
        host.addresses && host.app.state == AppState::Running && is_acknowledging
    }

    fn is_good_copy(&self, node: usize) -> bool {
        let host = &self.hosts[node];
        let missing = self.ledger.acked_writes_that_must_survive() & !host.disk.data.applied;
        let has_quorum =
            self.config.policy.kind == QuorumKind::Operator || self.net.reaches_quorum_host(node);
        host.daemon.is_some()
            && missing == 0
            && !self.ledger.torn[node]
            && self.net.client_cut[node] == 0
            && has_quorum
    }

    /// Returns true if nothing that `node` can read proves that it has every promised write.
    fn may_peer_have_continued(&self, node: usize) -> bool {
        if self.net.is_connected() {
            return false;
        }
        let replica = &self.hosts[node].disk.replica;
        if replica.data != DataState::Uptodate
            || replica.lease_holder == LeaseHolder::Peer
            || !replica.has_all_acked_writes
        {
            return true;
        }

        let policy = &self.config.policy;
        if policy.kind == QuorumKind::Witness {
            let record = self.quorum_host.witness.module_record(MODULE);
            return record.is_none_or(|record| !record.in_sync.contains(&World::node_id(node)));
        }
        if policy.arbitrates_by_fencing {
            return replica.rebooted || replica.clean;
        }
        // A peer that the tiebreaker cannot let continue is able to say so, if it is heard.
        let can_peer_resign = policy.kind == QuorumKind::Tiebreaker
            && replica.role != Role::Primary
            && !self.net.reaches_quorum_host(1 - node)
            && self.net.is_link_up(1 - node, node, 0);
        replica.rebooted || replica.lease_holder != LeaseHolder::Here && !can_peer_resign
    }

    fn reports_safety_reason(&self, node: usize) -> bool {
        self.hosts[node].daemon.as_ref().is_some_and(|daemon| {
            let (_, code) = daemon.controller.failover_state_machine().reason_and_code();
            SAFETY_REASONS.contains(&code)
        })
    }
}
