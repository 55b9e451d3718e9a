//! Derives the condition of one interface from its link state and from responses to probes. It
//! performs no I/O and reads no clock. Time is counted in ticks and in unanswered probes, so a
//! pause of the daemon, however long, counts as one tick.

use cluster_core::heartbeat::Profile;
use cluster_core::node_health::ComponentHealth;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
use vip::probe::{Delivery, MacAddr, Observation, Probe, Received};

/// The interval between calls of [`InterfaceState::tick`].
pub const TICK: Duration = Duration::from_millis(250);
/// The number of unanswered probes per neighbour after which the interface is suspect.
const SUSPECT_PROBES: u32 = 4;
/// The number of unanswered probes per neighbour after which the interface has failed.
const FAILED_PROBES: u32 = 12;
/// The number of accumulated lost rounds after which a flapping interface is suspect. It is far
/// enough below [`FAILED_PROBES`] that both nodes suspect a common fault before either has failed.
const SUSPECT_LOST_ROUNDS: u32 = FAILED_PROBES / 2;
/// The number of probes that a new daemon sends before a recorded fault can be a failure.
const RECHECK_PROBES: u32 = 3;
/// A neighbour that has missed this many more probes than another one has left on its own.
const DEPARTED_PROBES: u32 = 3;
/// The number of responses after which a neighbour's silence can prove a failure. By then the peer
/// has learnt of it too, and becomes suspect if a fault affects both nodes.
const ESTABLISHED_RESPONSES: u32 = 4;
/// An established neighbour is shared with the peer again after this many responses.
const SHARE_PERIOD: u32 = 10;
/// No candidates are accepted while this many discovered hosts respond, or await a first response.
const MAX_DISCOVERED: usize = 4;

/// The IP and MAC addresses of the neighbours whose silence can prove a failure.
pub type EstablishedHosts = BTreeMap<IpAddr, [u8; 6]>;

/// The time limits, in ticks.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub link_failure: u32,
    probe_interval: u32,
    /// How long an interface stays suspect after a fault. When a fault of both nodes ends, the
    /// first node to notice must not look healthy while the other is still failed.
    pub recovery: u32,
}

impl Timing {
    /// Scales the limits with `promote`. They are never shorter than those of the `lan` profile,
    /// because the kernel may delay a link notification by a second, and routers limit ARP rates.
    pub fn from_profile(profile: &Profile) -> Timing {
        let base = profile.promote.max(Profile::LAN.promote);
        let ticks = u32::try_from(base.as_millis() / TICK.as_millis()).unwrap_or(u32::MAX);
        Timing {
            link_failure: ticks,
            probe_interval: ticks / 3,
            recovery: ticks.saturating_mul(2),
        }
    }
}

/// The state of the link, as the kernel reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    Up,
    NoCarrier,
    Down,
    Missing,
}

/// The reason why a neighbour is probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Another node of the cluster.
    Peer,
    /// A gateway or the quorum, which is expected to be always present.
    Infrastructure,
    /// Any other host. It may leave at any time, or be the peer under an unlisted address.
    Discovered,
}

struct Neighbor {
    role: Role,
    mac: Option<MacAddr>,
    /// The number of responses, or 0 if the host has never responded or has left.
    responses: u32,
    /// The number of probes since the last response.
    unanswered: u32,
}

impl Neighbor {
    fn new(role: Role) -> Neighbor {
        Neighbor {
            role,
            mac: None,
            responses: 0,
            unanswered: 0,
        }
    }
}

/// The measurements of one interface.
pub struct InterfaceState {
    name: String,
    timing: Timing,
    neighbors: BTreeMap<IpAddr, Neighbor>,
    ticks_without_link: u32,
    /// The probe rounds without a link or a response, less those with one, up to
    /// [`FAILED_PROBES`]. A brief recovery therefore does not cancel the preceding interruption.
    lost_rounds: u32,
    ticks_until_probe: u32,
    ticks_until_recovered: u32,
    condition: ComponentHealth,
}

impl InterfaceState {
    pub fn new(name: &str, timing: Timing) -> InterfaceState {
        InterfaceState {
            name: name.to_owned(),
            timing,
            neighbors: BTreeMap::new(),
            ticks_without_link: 0,
            lost_rounds: 0,
            ticks_until_probe: 0,
            ticks_until_recovered: 0,
            condition: ComponentHealth::Healthy,
        }
    }

    /// Returns the result of the last tick.
    pub fn condition(&self) -> &ComponentHealth {
        &self.condition
    }

    /// Sets the hosts that are probed even if they do not respond. Previous ones are kept for as
    /// long as a discovered host would be, because routes can disappear as a result of the fault.
    pub fn set_configured_hosts(&mut self, hosts: &BTreeMap<IpAddr, Role>) {
        for neighbor in self.neighbors.values_mut() {
            neighbor.role = Role::Discovered;
        }
        for (&ip, &role) in hosts {
            self.neighbors.entry(ip).or_insert(Neighbor::new(role)).role = role;
        }
    }

    /// Returns the neighbours that the next daemon needs in order to detect a fault in progress.
    pub fn list_established_hosts(&self) -> EstablishedHosts {
        self.neighbors
            .iter()
            .filter(|(_, neighbor)| neighbor.responses >= ESTABLISHED_RESPONSES)
            .filter_map(|(&ip, neighbor)| Some((ip, neighbor.mac?.octets())))
            .collect()
    }

    /// Continues with the neighbours of the previous daemon. Their silence is measured from now.
    /// Call [`InterfaceState::set_configured_hosts`] afterwards, to assign their roles.
    pub fn restore_established_hosts(&mut self, hosts: EstablishedHosts) {
        for (ip, mac) in hosts {
            let neighbor = Neighbor {
                mac: Some(MacAddr::from(mac)),
                responses: ESTABLISHED_RESPONSES,
                ..Neighbor::new(Role::Discovered)
            };
            self.neighbors.insert(ip, neighbor);
        }
    }

    /// Returns `None` if the interface is healthy, and otherwise the number of unanswered probes
    /// with which the next daemon continues. The number is constant during a lasting fault.
    pub fn save_fault(&self) -> Option<u32> {
        let silent_rounds = self
            .count_silent_rounds()
            .filter(|&rounds| rounds >= SUSPECT_PROBES)
            .map_or(0, |rounds| rounds.min(FAILED_PROBES - RECHECK_PROBES));
        (!self.condition.is_healthy()).then_some(silent_rounds)
    }

    /// Continues the fault that [`InterfaceState::save_fault`] returned in the previous daemon. The
    /// interface is suspect until it has recovered or has failed again. Call it after
    /// [`InterfaceState::restore_established_hosts`].
    pub fn restore_fault(&mut self, silent_rounds: u32) {
        // This outlasts the time needed to detect any fault again.
        self.ticks_until_recovered = self.timing.recovery;
        for neighbor in self.neighbors.values_mut() {
            neighbor.unanswered = silent_rounds;
        }
    }

    /// Starts probing `ip`, unless enough hosts are probed already.
    pub fn add_candidate(&mut self, ip: IpAddr) {
        let (mut responding, mut untested) = (0, 0);
        for neighbor in self.neighbors.values() {
            match (neighbor.role, neighbor.responses) {
                (Role::Discovered, 0) => untested += 1,
                (Role::Discovered, _) if neighbor.unanswered < SUSPECT_PROBES => responding += 1,
                _ => {}
            }
        }
        if responding + untested < MAX_DISCOVERED {
            self.neighbors
                .entry(ip)
                .or_insert(Neighbor::new(Role::Discovered));
        }
    }

    /// Advances by one tick, and returns the probes to send.
    pub fn tick(&mut self, link: Link, received: &Received) -> Vec<Probe> {
        let link_fault = match link {
            Link::Up => None,
            Link::NoCarrier => Some("has no carrier"),
            Link::Down => Some("is down"),
            Link::Missing => Some("does not exist"),
        };
        if let Some(fault) = link_fault {
            self.record_link_fault(fault);
            return Vec::new();
        }
        self.ticks_without_link = 0;
        for observation in &received.observations {
            match *observation {
                Observation::Candidate(ip) => self.add_candidate(ip),
                Observation::Response { ip, mac } => self.record_response(ip, mac),
            }
        }
        if received.may_be_incomplete {
            self.discard_unanswered_probes();
        }
        self.forget_departed_neighbors();
        self.condition = match self.evaluate_silence() {
            Some(condition) => {
                self.ticks_until_recovered = self.timing.recovery;
                condition
            }
            None if self.ticks_until_recovered > 0 => {
                self.ticks_until_recovered -= 1;
                if self.ticks_until_recovered == 0 {
                    self.lost_rounds = 0;
                }
                ComponentHealth::Suspect(format!("interface {} has only just recovered", self.name))
            }
            None => ComponentHealth::Healthy,
        };
        self.take_due_probes()
    }

    fn record_link_fault(&mut self, fault: &str) {
        let reason = format!("interface {} {fault}", self.name);
        let has_failed = self.ticks_without_link >= self.timing.link_failure;
        if has_failed {
            // A switch that has restarted needs the full time to begin forwarding.
            self.lost_rounds = 0;
        } else if self
            .ticks_without_link
            .is_multiple_of(self.timing.probe_interval)
        {
            self.record_lost_round();
        }
        self.condition = if has_failed || self.lost_rounds >= FAILED_PROBES {
            ComponentHealth::Failed(reason)
        } else {
            ComponentHealth::Suspect(reason)
        };
        self.ticks_without_link = self.ticks_without_link.saturating_add(1);
        self.ticks_until_recovered = self.timing.recovery;
        self.discard_unanswered_probes();
    }

    fn record_lost_round(&mut self) {
        self.lost_rounds = (self.lost_rounds + 1).min(FAILED_PROBES);
    }

    fn record_response(&mut self, ip: IpAddr, mac: MacAddr) {
        if let Some(neighbor) = self.neighbors.get_mut(&ip) {
            // Count one response per round, so that the count measures time.
            if neighbor.unanswered > 0 {
                neighbor.responses = neighbor.responses.saturating_add(1);
            }
            (neighbor.mac, neighbor.unanswered) = (Some(mac), 0);
        } else {
            self.add_candidate(ip);
        }
    }

    fn discard_unanswered_probes(&mut self) {
        for neighbor in self.neighbors.values_mut() {
            if neighbor.responses > 0 || neighbor.role != Role::Discovered {
                neighbor.unanswered = 0;
            }
        }
    }

    /// Returns the number of probes that every previously responding neighbour has missed, or
    /// `None` if there is no such neighbour.
    fn count_silent_rounds(&self) -> Option<u32> {
        self.neighbors
            .values()
            .filter(|neighbor| neighbor.responses > 0)
            .map(|neighbor| neighbor.unanswered)
            .min()
    }

    /// Forgets the hosts whose silence cannot be explained by a fault of this node, so that they
    /// do not count as evidence when another host fails later.
    fn forget_departed_neighbors(&mut self) {
        let silent_rounds = self.count_silent_rounds().unwrap_or(0);
        let is_inconclusive = silent_rounds >= FAILED_PROBES && !self.has_independent_host(1);
        self.neighbors.retain(|_, neighbor| {
            if is_inconclusive
                || neighbor.unanswered >= silent_rounds.saturating_add(DEPARTED_PROBES)
            {
                neighbor.responses = 0;
            }
            neighbor.role != Role::Discovered
                || neighbor.responses > 0
                || neighbor.unanswered < DEPARTED_PROBES
        });
    }

    /// Returns true if the neighbours with at least `min_responses` certainly include a host other
    /// than the peer. One discovered host alone is not enough.
    fn has_independent_host(&self, min_responses: u32) -> bool {
        let is_peer = |mac: MacAddr| {
            self.neighbors
                .values()
                .any(|other| other.role == Role::Peer && other.mac == Some(mac))
        };
        let hosts: Vec<(Role, MacAddr)> = self
            .neighbors
            .values()
            .filter(|neighbor| neighbor.responses >= min_responses)
            .filter_map(|neighbor| Some((neighbor.role, neighbor.mac?)))
            .collect();
        let macs: BTreeSet<MacAddr> = hosts.iter().map(|&(_, mac)| mac).collect();
        hosts
            .iter()
            .any(|&(role, mac)| !is_peer(mac) && (role == Role::Infrastructure || macs.len() > 1))
    }

    /// Returns the condition that the missing responses imply, or `None` if they imply no fault.
    fn evaluate_silence(&self) -> Option<ComponentHealth> {
        let reason = || format!("no host responds on interface {}", self.name);
        let Some(silent_rounds) = self.count_silent_rounds() else {
            // The daemon may have started during the fault. That proves no failure, but this node
            // must not look like a better primary either.
            let is_missed = |neighbor: &Neighbor| {
                neighbor.role == Role::Infrastructure && neighbor.unanswered >= SUSPECT_PROBES
            };
            let is_suspect = self.neighbors.values().any(is_missed);
            return is_suspect.then(|| ComponentHealth::Suspect(reason()));
        };
        // Earlier interruptions count only during another one, so that a recovery takes effect at
        // once. The response to the latest probe may still arrive.
        let lost_rounds = if silent_rounds > 1 {
            self.lost_rounds
        } else {
            0
        };
        let has_failed = silent_rounds.max(lost_rounds) >= FAILED_PROBES;
        let is_suspect = silent_rounds >= SUSPECT_PROBES || lost_rounds >= SUSPECT_LOST_ROUNDS;
        if has_failed && self.has_independent_host(ESTABLISHED_RESPONSES) {
            Some(ComponentHealth::Failed(reason()))
        } else if is_suspect && self.has_independent_host(1) {
            Some(ComponentHealth::Suspect(reason()))
        } else {
            None
        }
    }

    fn take_due_probes(&mut self) -> Vec<Probe> {
        self.ticks_until_probe = self.ticks_until_probe.saturating_sub(1);
        if self.ticks_until_probe > 0 {
            return Vec::new();
        }
        self.ticks_until_probe = self.timing.probe_interval;
        if self.count_silent_rounds().is_some_and(|rounds| rounds > 0)
            && self.has_independent_host(ESTABLISHED_RESPONSES)
        {
            self.record_lost_round();
        } else {
            self.lost_rounds = self.lost_rounds.saturating_sub(1);
        }
        let mut probes = Vec::new();
        for (&target, neighbor) in &mut self.neighbors {
            let mut send = |delivery| probes.push(Probe { target, delivery });
            match neighbor.mac {
                Some(mac) if neighbor.unanswered == 0 => {
                    send(Delivery::Unicast(mac));
                    if neighbor.role == Role::Discovered
                        && (neighbor.responses < ESTABLISHED_RESPONSES
                            || neighbor.responses.is_multiple_of(SHARE_PERIOD))
                    {
                        send(Delivery::Shared(mac));
                    }
                }
                _ => send(Delivery::Resolve),
            }
            neighbor.unanswered = neighbor.unanswered.saturating_add(1);
        }
        probes
    }
}

/// Returns the letter that stands for `condition` in the history of a test.
#[cfg(test)]
pub fn to_initial(condition: &ComponentHealth) -> char {
    match condition {
        ComponentHealth::Healthy => 'H',
        ComponentHealth::Suspect(_) => 'S',
        ComponentHealth::Failed(_) => 'F',
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: u8 = 2;
    const GATEWAY: u8 = 3;
    const CLIENT: u8 = 9;
    /// A second address of the peer, with the same MAC address.
    const PEER_ALIAS: u8 = 102;

    fn to_ip(host: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, host])
    }

    struct Network {
        state: InterfaceState,
        received: Received,
    }

    impl Network {
        /// Creates an interface on which `hosts` have not been probed yet.
        fn new(hosts: &[u8]) -> Network {
            let mut state = InterfaceState::new("eth0", Timing::from_profile(&Profile::LAN));
            let configured = [(PEER, Role::Peer), (GATEWAY, Role::Infrastructure)]
                .into_iter()
                .filter(|(host, _)| hosts.contains(host))
                .map(|(host, role)| (to_ip(host), role));
            state.set_configured_hosts(&configured.collect());
            for &host in hosts {
                state.add_candidate(to_ip(host));
            }
            let received = Received::default();
            Network { state, received }
        }

        fn with_responding(hosts: &[u8]) -> Network {
            let mut network = Network::new(hosts);
            assert_eq!(network.run(20, Link::Up, hosts), "H".repeat(20));
            network
        }

        /// Runs while only `hosts` respond. Returns the initial of the condition after each tick.
        fn run(&mut self, ticks: usize, link: Link, hosts: &[u8]) -> String {
            let mut history = String::new();
            for _ in 0..ticks {
                let probes = self.state.tick(link, &self.received);
                self.received.observations = hosts
                    .iter()
                    .filter(|&&host| probes.iter().any(|probe| probe.target == to_ip(host)))
                    .map(|&host| Observation::Response {
                        ip: to_ip(host),
                        mac: MacAddr(2, 0, 0, 0, 0, host % 100),
                    })
                    .collect();
                history.push(to_initial(self.state.condition()));
            }
            history
        }
    }

    #[test]
    fn link_fault_is_suspect_at_once_and_fails_later() {
        for link in [Link::NoCarrier, Link::Down, Link::Missing] {
            let mut network = Network::with_responding(&[PEER]);
            assert_eq!(network.run(8, link, &[]), "SSSSSSFF");
            assert_eq!(network.run(13, Link::Up, &[PEER]), "SSSSSSSSSSSSH");
            assert_eq!(network.run(6, link, &[]), "SSSSSS");
        }
    }

    #[test]
    fn silence_of_all_hosts_fails_and_recovers_through_suspect() {
        for hosts in [&[PEER, CLIENT][..], &[PEER, GATEWAY][..], &[GATEWAY][..]] {
            let mut network = Network::with_responding(hosts);
            let history = network.run(100, Link::Up, &[]);
            assert_eq!(history, "H".repeat(7) + &"S".repeat(16) + &"F".repeat(77));
            let history = network.run(14, Link::Up, &hosts[..1]);
            assert_eq!(history, "FSSSSSSSSSSSSH");
        }
    }

    /// Returns the history of ten interruptions of `down` ticks, each followed by `up` good ticks.
    fn flap(link: Link, down: usize, up: usize) -> String {
        let hosts = [PEER, GATEWAY];
        let mut network = Network::with_responding(&hosts);
        let mut history = String::new();
        for _ in 0..10 {
            history += &network.run(down, link, &[]);
            history += &network.run(up, Link::Up, &hosts);
        }
        assert!(network.run(16, Link::Up, &hosts).ends_with('H'));
        history
    }

    /// Regression test: one response cancelled any number of lost probes.
    #[test]
    fn flapping_interface_fails_after_being_suspect() {
        for (link, down, up) in [(Link::Up, 18, 2), (Link::Up, 6, 2), (Link::NoCarrier, 5, 1)] {
            let history = flap(link, down, up);
            let (before, after) = history.split_once('F').expect(&history);
            assert!(before.ends_with("SSSSSSSS"), "{history}");
            assert!(!after.contains('H'), "{history}");
        }
        assert!(flap(Link::Up, 18, 2)[..40].contains('F'));
    }

    #[test]
    fn isolated_interruptions_do_not_accumulate() {
        for (link, down, up) in [
            (Link::Up, 18, 16),
            (Link::Up, 2, 2),
            (Link::NoCarrier, 5, 13),
        ] {
            let history = flap(link, down, up);
            assert!(!history.contains('F'), "{history}");
        }
    }

    #[test]
    fn loss_of_one_machine_is_not_a_fault() {
        let cases: [(&[u8], &[u8]); 6] = [
            (&[PEER], &[]),
            (&[PEER, PEER_ALIAS], &[]),
            (&[CLIENT], &[]),
            (&[PEER, CLIENT], &[CLIENT]),
            (&[PEER, CLIENT], &[PEER]),
            (&[PEER, GATEWAY], &[PEER]),
        ];
        for (before, after) in cases {
            let history = Network::with_responding(before).run(100, Link::Up, after);
            assert_eq!(history, "H".repeat(100), "{before:?}, then {after:?}");
        }
    }

    #[test]
    fn hosts_that_leave_one_after_the_other_are_not_a_fault() {
        for last in [PEER, CLIENT] {
            let mut network = Network::with_responding(&[PEER, CLIENT]);
            assert_eq!(network.run(8, Link::Up, &[last]), "H".repeat(8));
            assert_eq!(network.run(100, Link::Up, &[]), "H".repeat(100));
        }
    }

    #[test]
    fn new_or_never_seen_hosts_cannot_prove_a_failure() {
        for ticks in [0, 2] {
            let mut network = Network::new(&[PEER, GATEWAY]);
            network.run(ticks, Link::Up, &[PEER, GATEWAY]);
            let history = network.run(100, Link::Up, &[]);
            assert!(
                history.ends_with('S') && !history.contains('F'),
                "{history}"
            );
        }
    }

    /// Returns the interface as a new daemon sees it, if the peer and `other` responded before.
    fn restart_daemon(other: u8) -> Network {
        continue_after(&Network::with_responding(&[PEER, other]))
    }

    /// Returns the interface as the daemon that follows `previous` sees it.
    fn continue_after(previous: &Network) -> Network {
        let mut network = Network::new(&[]);
        let hosts = previous.state.list_established_hosts();
        network.state.restore_established_hosts(hosts);
        if let Some(silent_rounds) = previous.state.save_fault() {
            network.state.restore_fault(silent_rounds);
        }
        let configured = BTreeMap::from([(to_ip(PEER), Role::Peer)]);
        network.state.set_configured_hosts(&configured);
        network
    }

    #[test]
    fn restored_hosts_prove_a_failure_after_a_restart() {
        let history = restart_daemon(CLIENT).run(100, Link::Up, &[]);
        assert_eq!(history, "H".repeat(7) + &"S".repeat(16) + &"F".repeat(77));
    }

    /// Regression test: the interface was healthy for 2 s, and the detection started again.
    #[test]
    fn restart_continues_a_fault() {
        for (ticks_before, suspect_ticks) in [(12, 11), (100, 5)] {
            let mut previous = Network::with_responding(&[PEER, CLIENT]);
            previous.run(ticks_before, Link::Up, &[]);
            let history = continue_after(&previous).run(30, Link::Up, &[]);
            let expected = "S".repeat(suspect_ticks) + &"F".repeat(30 - suspect_ticks);
            assert_eq!(history, expected);
        }
    }

    #[test]
    fn fault_that_ended_during_a_restart_is_not_a_failure() {
        for link in [Link::Up, Link::NoCarrier] {
            let mut previous = Network::with_responding(&[PEER, CLIENT]);
            previous.run(100, link, &[]);
            let history = continue_after(&previous).run(100, Link::Up, &[PEER, CLIENT]);
            assert!(
                history.starts_with('S') && history.ends_with('H'),
                "{history}"
            );
            assert!(!history.contains('F'), "{history}");
        }
    }

    #[test]
    fn loss_of_one_machine_during_a_restart_is_not_a_fault() {
        let cases: [(u8, &[u8]); 3] = [(CLIENT, &[PEER]), (CLIENT, &[CLIENT]), (PEER_ALIAS, &[])];
        for (other, after) in cases {
            let history = restart_daemon(other).run(100, Link::Up, after);
            assert_eq!(history, "H".repeat(100), "{other}, then {after:?}");
        }
    }

    #[test]
    fn dropped_responses_are_not_evidence() {
        let mut network = Network::with_responding(&[PEER, GATEWAY]);
        network.received.may_be_incomplete = true;
        assert_eq!(network.run(100, Link::Up, &[]), "H".repeat(100));
    }

    #[test]
    fn discovered_hosts_are_bounded_and_shared() {
        let hosts: Vec<u8> = (10..50).collect();
        let mut network = Network::new(&hosts);
        network.run(2, Link::Up, &hosts);
        let probes = network.state.tick(Link::Up, &network.received);
        let is_shared = |probe: &&Probe| matches!(probe.delivery, Delivery::Shared(_));
        assert_eq!(probes.iter().filter(is_shared).count(), MAX_DISCOVERED);
        assert_eq!(probes.len(), 2 * MAX_DISCOVERED);
    }
}
