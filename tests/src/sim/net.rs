//! Simulated networks that drop, duplicate, delay and reorder packets, and can be cut in one or
//! both directions.

use super::queue::{Body, Ms, Packet, QUORUM_HOST, SimEvent};
use super::world::World;

/// The maximum number of networks between the nodes.
pub(super) const NETWORKS: usize = 2;

/// The bits that select the directions of a link.
pub(super) const TO_SECOND: u8 = 1;
pub(super) const TO_FIRST: u8 = 2;
pub(super) const BOTH: u8 = TO_SECOND | TO_FIRST;

/// The state of all links.
#[derive(Clone, Debug)]
pub(super) struct Net {
    pub networks: usize,
    /// For each network, a bit mask of the directions that are cut.
    pub cut: [u8; NETWORKS],
    /// For each node, a bit mask of the cut directions: 1 is towards the quorum host, and 2 is from
    /// it.
    pub quorum_cut: [u8; 2],
    /// For each node, a bit mask of the cut directions: 1 is towards the clients, and 2 is from
    /// them.
    pub client_cut: [u8; 2],
    /// True if `client_cut` drops ARP too, so that the node can measure it.
    pub is_client_arp_cut: bool,
    /// True if not even ARP passes between the nodes.
    pub is_arp_cut: bool,
    /// The packet loss rate, per thousand.
    pub loss: u64,
    pub duplication: u64,
    /// The maximum extra delay of a packet.
    pub max_delay: Ms,
    /// Counts link faults, so that the end of an old fault does not end a newer one.
    pub link_fault_id: u32,
    pub packet_fault_id: u32,
}

impl Net {
    pub fn new(networks: usize) -> Net {
        Net {
            networks,
            cut: [0; NETWORKS],
            quorum_cut: [0; 2],
            client_cut: [0; 2],
            is_client_arp_cut: false,
            is_arp_cut: false,
            loss: 0,
            duplication: 0,
            max_delay: 0,
            link_fault_id: 0,
            packet_fault_id: 0,
        }
    }

    pub fn clear_all_faults(&mut self) {
        self.link_fault_id += 1;
        self.packet_fault_id += 1;
        (self.cut, self.quorum_cut) = ([0; NETWORKS], [0; 2]);
        self.client_cut = [0; 2];
        self.is_arp_cut = false;
        (self.loss, self.duplication, self.max_delay) = (0, 0, 0);
    }

    pub fn is_link_up(&self, from: usize, to: usize, network: usize) -> bool {
        match (from, to) {
            (QUORUM_HOST, node) => self.quorum_cut[node] & TO_FIRST == 0,
            (node, QUORUM_HOST) => self.quorum_cut[node] & TO_SECOND == 0,
            (0, _) => self.cut[network] & TO_SECOND == 0,
            _ => self.cut[network] & TO_FIRST == 0,
        }
    }

    /// Returns true if no request crosses the current one-way cuts. One does so only on a
    /// connection that has just been used, which every second link fault assumes.
    pub fn needs_round_trips(&self) -> bool {
        self.link_fault_id.is_multiple_of(2)
    }

    pub fn reaches_quorum_host(&self, node: usize) -> bool {
        self.quorum_cut[node] == 0
    }

    /// Returns true if at least one network works in both directions.
    pub fn is_connected(&self) -> bool {
        self.cut[..self.networks].contains(&0)
    }
}

impl World {
    /// Returns true if ARP passes between a node and the client network in all of `directions`.
    pub(super) fn passes_client_arp(&self, node: usize, directions: u8) -> bool {
        let is_cut = self.net.is_client_arp_cut && self.net.client_cut[node] & directions != 0;
        !is_cut && self.hosts[node].client_network_failed_until <= self.now
    }

    /// Sends a packet. Faults are applied here and again on arrival.
    pub(super) fn send_packet(&mut self, from: usize, to: usize, network: usize, body: Body) {
        if from < 2 && !self.hosts[from].up
            || !self.net.is_link_up(from, to, network) && !matches!(body, Body::Stream { .. })
        {
            return;
        }
        let reliable = matches!(body, Body::Stream { .. });
        let mut copies = 1;
        if !reliable && self.net.loss > 0 && self.rng.random_below(1000) < self.net.loss {
            return;
        }
        if !reliable
            && self.net.duplication > 0
            && self.rng.random_below(1000) < self.net.duplication
        {
            copies = 2;
        }
        for _ in 0..copies {
            let mut delay = 1 + (self.rng.next_u64() & 1);
            if self.net.max_delay > 0 && self.rng.one_in(4) {
                delay += self.rng.random_below(self.net.max_delay);
            }
            let packet = Box::new(Packet {
                from,
                to,
                network,
                body: body.clone(),
            });
            self.queue.push(self.now + delay, SimEvent::Packet(packet));
        }
    }

    /// Sends a packet to the peer on every network, for messages that must arrive if any path
    /// works.
    pub(super) fn send_on_all_networks(&mut self, from: usize, body: &Body) {
        for network in 0..self.net.networks {
            self.send_packet(from, 1 - from, network, body.clone());
        }
    }

    /// Returns the first network that works in both directions, which a new connection would use.
    pub(super) fn first_working_network(&self) -> usize {
        (0..self.net.networks)
            .find(|&network| self.net.cut[network] == 0)
            .unwrap_or(0)
    }

    pub(super) fn deliver_packet(&mut self, packet: Box<Packet>) {
        let Packet {
            from, to, network, ..
        } = *packet;
        if !self.net.is_link_up(from, to, network) {
            if let Body::Stream { session, .. } = packet.body
                && self.has_session(from, session)
            {
                // Model TCP: retransmit until the connection is closed. The receiver restores the
                // order.
                self.queue.push(self.now + 40, SimEvent::Packet(packet));
            }
            return;
        }
        let is_request = matches!(
            packet.body,
            Body::ConsentRequest { .. } | Body::WitnessRequest { .. }
        );
        if is_request && !self.net.is_link_up(to, from, network) && self.net.needs_round_trips() {
            return;
        }
        if to == QUORUM_HOST {
            return self.deliver_to_quorum_host(from, packet.body);
        }
        if !self.hosts[to].up {
            return;
        }
        let process = match &packet.body {
            Body::Heartbeat(_)
            | Body::Advertisement { .. }
            | Body::AdvertisementAck { .. }
            | Body::ConsentRequest { .. }
            | Body::Resignation(_)
            | Body::Lease { .. } => 0,
            Body::ConsentResponse { requester, .. }
            | Body::WitnessReply { requester, .. }
            | Body::Pong { requester, .. } => *requester as usize,
            _ => 1,
        };
        let until = self.hosts[to].paused_until[process];
        if self.now < until {
            return self.queue.push(until, SimEvent::Packet(packet));
        }
        match process {
            0 => self.deliver_to_daemon(to, *packet),
            _ => self.deliver_to_engine(to, *packet),
        }
    }
}
