//! The measurements of a daemon with a tiebreaker, and the one split brain that it may permit.

use super::ledger::Rule;
use super::log::node_name;
use super::net::BOTH;
use super::queue::{Ms, QUORUM_HOST};
use super::world::World;
use cluster_core::Moment;
use cluster_core::controller::{Connectivity, Input};
use cluster_core::heartbeat::LinkState;
use cluster_core::quorum::ArbitrationEvent;
use cluster_core::quorum::tiebreaker::probe_duration;
use cluster_core::replica::{DataState, Generation};

impl World {
    /// Pings the tiebreaker, and passes the results so far to the controller.
    pub(super) fn measure_connectivity(&mut self, node: usize, now: Moment) {
        self.query_quorum(node);
        let Some(daemon) = &self.hosts[node].daemon else {
            return;
        };

        let has_link = |wanted| daemon.peer.link_statuses().any(|link| link.1 == wanted);
        let mut connectivity = Connectivity {
            replying_since: daemon.tiebreaker_replies.unbroken_since(now),
            is_unheard: has_link(LinkState::OneWay) && !has_link(LinkState::Up),
        };
        if self.defects.forgets_isolation {
            connectivity.replying_since = Some(Moment::ZERO);
        }
        connectivity.is_unheard &= !self.defects.ignores_one_way_links;

        self.run_controller(node, Input::Connectivity(connectivity));
    }

    /// Checks that a resignation is on the disk of `node` before it is announced.
    pub(super) fn check_resignation(&mut self, node: usize, generation: Generation) {
        let host = &self.hosts[node];
        let replica = &host.disk.replica;
        let is_durable = replica.data == DataState::Outdated || host.deferred_outdate.is_some();
        if !is_durable || replica.current != Some(generation) || host.engine.is_some() {
            let text = format!("{} announces a resignation too early", node_name(node));
            self.record_failure(Rule::SplitBrain, text);
        }
    }

    /// Starts a probe of the virtual IPs, unless one is in progress.
    pub(super) fn start_address_probe(&mut self, node: usize) {
        let now = self.hosts[node].clock.local_time(self.now);
        let ends_at = now + probe_duration(&self.config.policy.profile);
        self.with_daemon(node, |daemon| {
            daemon.address_probe_ends_at.get_or_insert(ends_at);
        });
        self.advance_address_probe(node, now);
    }

    pub(super) fn advance_address_probe(&mut self, node: usize, now: Moment) {
        let is_answered = self.does_peer_answer_arp(node) && !self.defects.ignores_arp;
        let Some(daemon) = &mut self.hosts[node].daemon else {
            return;
        };

        let has_ended = |ends_at: &mut Moment| is_answered || now >= *ends_at;
        if daemon.address_probe_ends_at.take_if(has_ended).is_some() {
            self.advance_daemon_arbitration(
                node,
                ArbitrationEvent::AddressesProbed { is_answered },
            );
        }
    }

    fn does_peer_answer_arp(&self, node: usize) -> bool {
        let peer = &self.hosts[1 - node];
        let is_machine_paused = peer.paused_until.iter().all(|&until| until > self.now);
        peer.addresses && !is_machine_paused && self.does_arp_pass()
    }

    fn does_arp_pass(&self) -> bool {
        self.config.policy.has_probed_address
            && !self.net.is_arp_cut
            && (0..2).all(|node| self.passes_client_arp(node, BOTH))
    }

    /// Returns true for a primary whose packets do not reach the peer. It continues because it
    /// expects its virtual IP to answer the peer's probe, which a cut client link prevents.
    fn relies_on_lost_arp_answer(&self, node: usize) -> bool {
        let net = &self.net;
        let engine = self.hosts[node].engine.as_ref();
        engine.is_some_and(|engine| engine.is_primary())
            && (0..net.networks).all(|network| !net.is_link_up(node, 1 - node, network))
            && self.config.policy.has_probed_address
            && net.is_client_arp_cut
            && net.client_cut != [0; 2]
    }

    /// Records whether both nodes reach the tiebreaker and nothing of each other. That excuses a
    /// split brain until the pair is in sync again.
    pub(super) fn track_blind_partition(&mut self) {
        let net = &self.net;
        let reaches_tiebreaker = |node: usize| {
            self.hosts[node].up
                && net.is_link_up(node, QUORUM_HOST, 0)
                && net.is_link_up(QUORUM_HOST, node, 0)
        };
        let is_cut = net.cut[..net.networks].iter().all(|&cut| cut == BOTH)
            || (0..2).any(|node| self.relies_on_lost_arp_answer(node));
        // Random loss can drop every packet between the nodes, and spare the pings.
        let may_be_blind = is_cut && !self.does_arp_pass() || net.loss > 0 || net.max_delay > 0;

        if may_be_blind && self.quorum_host.up && (0..2).all(reaches_tiebreaker) {
            self.blind_partition_at = Some(self.now);
            return;
        }

        // An engine needs some time to notice that its session has ended.
        let grace = self.config.policy.profile.promote.as_millis() as Ms * 2;
        let is_in_sync = self.hosts.iter().all(|host| {
            let is_running = host.paused_until.iter().all(|&until| until <= self.now);
            is_running
                && host
                    .engine
                    .as_ref()
                    .is_some_and(|engine| engine.is_in_sync())
        });
        let now = self.now;
        self.blind_partition_at
            .take_if(|at| is_in_sync && now > *at + grace);
    }
}
