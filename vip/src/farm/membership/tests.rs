//! Simulates a whole farm in one thread, with delayed heartbeats, broken links, server crashes and
//! slow rule loading. The checker inspects the hash buckets (groups of clients) that the loaded
//! filter rules accept, not the state machines' own view.

mod changes;
mod one_way;
mod restart;
mod server_list;

use super::super::limits::BUCKETS;
use super::super::settings::{Affinity, Protocol, Rule, VirtualAddress};
use super::*;
use crate::farm::PortRange;
use proptest::prelude::*;
use std::collections::BTreeSet;

const STEP: Duration = Duration::from_millis(10);
const LOSS: Duration = limits::LOST_AFTER;

fn build_settings(servers: usize) -> Settings {
    let names: Vec<String> = (0..servers).map(|n| format!("n{n:02}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut farm = Settings::new("web", &names);
    farm.addresses.push(VirtualAddress {
        ip: "10.0.0.100".parse().unwrap(),
        prefix: 24,
        interface: None,
    });
    farm.rules.push(Rule {
        name: "http".into(),
        protocol: Protocol::Tcp,
        ports: PortRange::single(80),
        affinity: Affinity::ClientIp,
    });
    farm.validate().unwrap()
}

struct SimFarm {
    settings: Settings,
    now: Duration,
    nodes: Vec<Option<Membership>>,
    /// For each server, the filter plan that is being loaded and the time at which it takes effect.
    loading: Vec<Option<(Plan, Duration)>>,
    in_flight: Vec<(Duration, Member, Member, Vec<u8>)>,
    cut_links: BTreeSet<(Member, Member)>,
    runs: u64,
    rng_state: u64,
    /// If true, fail when two servers accept the same bucket.
    check_overlap: bool,
}

impl SimFarm {
    fn new(servers: usize) -> SimFarm {
        let mut farm = SimFarm {
            settings: build_settings(servers),
            now: Duration::from_secs(1_000),
            nodes: Vec::new(),
            loading: vec![None; servers],
            in_flight: Vec::new(),
            cut_links: BTreeSet::new(),
            runs: 0,
            rng_state: 1,
            check_overlap: true,
        };
        for member in 0..servers {
            farm.nodes.push(None);
            farm.start_server(member as Member);
        }
        farm
    }

    fn start_server(&mut self, member: Member) {
        self.runs += 1;
        let macs = vec![[2, 0, 0, 0, 0, member]];
        let mut node = Membership::new(self.settings.clone(), member, self.runs, macs, self.now);
        node.set_application_up(true, self.now);
        self.nodes[usize::from(member)] = Some(node);
    }

    fn kill_server(&mut self, member: Member) {
        self.nodes[usize::from(member)] = None;
        self.loading[usize::from(member)] = None;
    }

    fn cut_link(&mut self, from: Member, to: Member) {
        self.cut_links.insert((from, to));
    }

    fn partition(&mut self, half: &[Member]) {
        let all_servers = self.settings.all_members();
        for a in all_servers.iter() {
            for b in all_servers
                .iter()
                .filter(|b| half.contains(&a) != half.contains(b))
            {
                self.cut_link(a, b);
            }
        }
    }

    fn random_below(&mut self, below: u64) -> u64 {
        self.rng_state = super::super::share::scramble_bits(self.rng_state);
        self.rng_state % below
    }

    fn step(&mut self) {
        self.now += STEP;
        let (due, later) = std::mem::take(&mut self.in_flight)
            .into_iter()
            .partition(|(position, ..)| *position <= self.now);
        self.in_flight = later;
        for (_, from, to, bytes) in due {
            if let Some(node) = self.nodes[usize::from(to)]
                .as_mut()
                .filter(|_| !self.cut_links.contains(&(from, to)))
            {
                let name = self.settings.member_name(from);
                match node.decode_compatible_heartbeat(name, &bytes, self.now) {
                    Ok(heartbeat) => node.on_heartbeat(heartbeat, self.now).unwrap(),
                    Err(err) => assert!(matches!(err, HeartbeatError::Rejected(..)), "{err}"),
                }
            }
        }
        for position in 0..self.nodes.len() {
            self.step_node(position);
        }
        if self.check_overlap {
            self.assert_no_client_accepted_by_two_servers();
        }
    }

    fn step_node(&mut self, index: usize) {
        let (delay, lag) = (self.random_below(4), self.random_below(9));
        let (now, all_servers) = (self.now, self.settings.all_members());
        let Some(node) = self.nodes[index].as_mut() else {
            return;
        };
        if let Some((plan, _)) = self.loading[index].take_if(|(_, ready)| *ready <= now) {
            node.record_loaded_filter_plan(plan, now);
        }
        for action in node.tick(now) {
            match action {
                // `nft` blocks, so further filter plans must wait.
                Action::Load(plan) if self.loading[index].is_none() => {
                    self.loading[index] = Some((plan, now + STEP * lag as u32))
                }
                Action::Load(_) => {}
                Action::Send(heartbeat) => {
                    let bytes = heartbeat.encode();
                    let to = all_servers.without(index as Member).iter();
                    self.in_flight.extend(to.map(|to| {
                        (
                            now + STEP * delay as u32,
                            index as Member,
                            to,
                            bytes.clone(),
                        )
                    }));
                }
            }
        }
    }

    fn run_for(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            self.step();
        }
    }

    fn live_nodes(&self) -> impl Iterator<Item = &Membership> {
        self.nodes.iter().flatten()
    }

    /// Returns the total number of accepted hash buckets (groups of clients), and whether any
    /// bucket is accepted twice.
    fn count_accepted_buckets_and_detect_overlap(&self, nodes: &[&Membership]) -> (u32, bool) {
        let mut ranges: Vec<(u32, u32)> = nodes
            .iter()
            .filter_map(|node| node.loaded_plan())
            .flat_map(|plan| plan.accepting.clone())
            .collect();
        ranges.sort_unstable();
        let overlaps = ranges.windows(2).any(|pair| pair[0].1 >= pair[1].0);
        (
            ranges.iter().map(|(from, to)| to - from + 1).sum(),
            overlaps,
        )
    }

    fn assert_no_client_accepted_by_two_servers(&self) {
        let (_, overlaps) =
            self.count_accepted_buckets_and_detect_overlap(&self.live_nodes().collect::<Vec<_>>());
        let maps: Vec<_> = self
            .live_nodes()
            .map(|node| {
                (
                    node.me,
                    node.map.as_ref().map(|map| (map.stamp, map.serving)),
                    node.loaded_plan()
                        .map(|plan| (plan.stamp, plan.accepting.len())),
                )
            })
            .collect();
        assert!(!overlaps, "two servers accept the same bucket: {maps:?}");
    }

    /// Asserts that the members form one farm: they share one membership map, exactly one responds
    /// to ARP, and every bucket is accepted exactly once.
    fn assert_converged(&self, members: &[Member]) {
        let nodes: Vec<&Membership> = members
            .iter()
            .map(|member| self.nodes[usize::from(*member)].as_ref().unwrap())
            .collect();
        let first = nodes[0].membership_map().expect("a map must exist");
        assert_eq!(first.live_members(), members.iter().copied().collect());
        for node in &nodes {
            assert_eq!(node.membership_map(), Some(first), "server {}", node.me);
            assert_eq!(node.loaded_plan().unwrap().stamp, first.stamp);
        }
        assert_eq!(
            nodes
                .iter()
                .filter(|node| node.loaded_plan().unwrap().answers_arp)
                .count(),
            1
        );
        assert_eq!(
            self.count_accepted_buckets_and_detect_overlap(&nodes),
            (BUCKETS, false)
        );
    }

    fn arp_responders(&self) -> Vec<Member> {
        self.live_nodes()
            .filter(|node| node.loaded_plan().is_some_and(|plan| plan.answers_arp))
            .map(|node| node.me)
            .collect()
    }
}

/// Long enough for any change to be detected and agreed on.
const SETTLE_TIME: Duration = Duration::from_secs(3);

#[test]
fn new_farm_assigns_every_client_to_exactly_one_server() {
    for servers in [2, 3, 5, 32] {
        let mut farm = SimFarm::new(servers);
        farm.run_for(SETTLE_TIME);
        farm.assert_converged(&(0..servers as Member).collect::<Vec<_>>());
        assert_eq!(farm.arp_responders(), [0]);
    }
}

#[test]
fn single_server_serves_all_clients_until_others_join() {
    let mut farm = SimFarm::new(3);
    farm.kill_server(0);
    farm.kill_server(1);
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[2]);
    farm.start_server(0);
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[0, 2]);
    assert_eq!(
        farm.arp_responders(),
        [2],
        "the ARP responder must not change"
    );
    farm.start_server(1);
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[0, 1, 2]);
}

#[test]
fn crashed_server_is_replaced_within_deadline() {
    let mut farm = SimFarm::new(4);
    farm.run_for(SETTLE_TIME);
    let before: Vec<_> = farm
        .live_nodes()
        .map(|node| node.loaded_plan().unwrap().accepting.clone())
        .collect();
    for dead in [2, 0] {
        farm.kill_server(dead);
        let died = farm.now;
        let count = farm.live_nodes().count();
        while farm.count_accepted_buckets_and_detect_overlap(&farm.live_nodes().collect::<Vec<_>>())
            != (BUCKETS, false)
            || farm.arp_responders().len() != 1
        {
            farm.step();
            assert!(
                farm.now - died < Duration::from_millis(1_100),
                "{count} servers"
            );
        }
    }
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[1, 3]);
    let owned_before = |member: usize, bucket: u32| {
        before[member]
            .iter()
            .any(|(from, to)| (*from..=*to).contains(&bucket))
    };
    for bucket in 0..BUCKETS {
        for member in [1, 3] {
            let owner = farm.nodes[1]
                .as_ref()
                .unwrap()
                .loaded_plan()
                .unwrap()
                .bucket_owner(bucket);
            assert!(
                !owned_before(member, bucket) || owner == Some(member as Member),
                "a survivor's share has moved"
            );
        }
    }
}

fn set_network_state(farm: &mut SimFarm, member: Member, state: NetworkState) {
    let now = farm.now;
    let node = farm.nodes[usize::from(member)].as_mut().unwrap();
    node.set_network_state(state, now);
}

/// Regression test: an ARP responder whose heartbeats used another network kept its role.
#[test]
fn server_without_client_network_gives_up_its_share_and_arp() {
    let mut farm = SimFarm::new(3);
    farm.run_for(SETTLE_TIME);
    // As in a partition, the server's buckets move at once, because no client reaches it.
    farm.check_overlap = false;
    // The first server is also the coordinator.
    for (cut_off, others) in [(0, [1, 2]), (1, [0, 2])] {
        assert_eq!(farm.arp_responders(), [cut_off]);
        for state in [NetworkState::Down, NetworkState::Suspect] {
            set_network_state(&mut farm, cut_off, state);
            farm.run_for(LOSS);
            farm.assert_converged(&others);
            assert_eq!(farm.arp_responders(), [others[0]]);
            for node in farm.live_nodes() {
                assert!(node.member_state(cut_off, farm.now).1.is_some());
            }
        }
        set_network_state(&mut farm, cut_off, NetworkState::Up);
        farm.run_for(SETTLE_TIME);
        farm.assert_converged(&[0, 1, 2]);
    }
}

#[test]
fn client_network_fault_of_all_servers_keeps_the_map() {
    let mut farm = SimFarm::new(3);
    farm.run_for(SETTLE_TIME);
    let read_map = |farm: &SimFarm| farm.nodes[0].as_ref().unwrap().membership_map().cloned();
    let before = read_map(&farm);
    for state in [
        NetworkState::Suspect,
        NetworkState::Down,
        NetworkState::Suspect,
        NetworkState::Up,
    ] {
        for member in 0..3 {
            set_network_state(&mut farm, member, state);
            farm.run_for(LOSS);
        }
    }
    assert_eq!(read_map(&farm), before);
}

#[test]
fn leaving_server_is_replaced_immediately() {
    let mut farm = SimFarm::new(3);
    farm.run_for(SETTLE_TIME);
    let bytes = farm.nodes[0]
        .as_mut()
        .unwrap()
        .begin_leaving_farm(farm.now)
        .encode();
    for to in [1, 2] {
        farm.in_flight.push((farm.now, 0, to, bytes.clone()));
    }
    farm.run_for(STEP * 2);
    farm.kill_server(0);
    farm.run_for(LOSS / 2);
    farm.assert_converged(&[1, 2]);
}

#[test]
fn drained_server_keeps_only_existing_connections() {
    let mut farm = SimFarm::new(3);
    farm.run_for(SETTLE_TIME);
    let now = farm.now;
    farm.nodes[2].as_mut().unwrap().set_drained(1, true, now);
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[0, 1, 2]);
    let plan = farm.nodes[1]
        .as_ref()
        .unwrap()
        .loaded_plan()
        .unwrap()
        .clone();
    assert!(plan.accepting.is_empty());
    assert!(
        plan.ranges.iter().any(|run| run.previous.contains(1)),
        "existing connections must still be forwarded to the drained server"
    );
    // The drain survives the loss of both the server that issued it and the drained server.
    farm.kill_server(2);
    farm.kill_server(1);
    farm.run_for(SETTLE_TIME);
    farm.start_server(1);
    farm.run_for(SETTLE_TIME);
    assert!(
        farm.nodes[1]
            .as_ref()
            .unwrap()
            .loaded_plan()
            .unwrap()
            .accepting
            .is_empty()
    );
    let now = farm.now;
    farm.nodes[0].as_mut().unwrap().set_drained(1, false, now);
    farm.run_for(SETTLE_TIME);
    assert!(
        !farm.nodes[1]
            .as_ref()
            .unwrap()
            .loaded_plan()
            .unwrap()
            .accepting
            .is_empty()
    );
    farm.assert_converged(&[0, 1]);
}

#[test]
fn partitioned_farm_serves_both_sides_and_merges() {
    let mut farm = SimFarm::new(5);
    farm.run_for(SETTLE_TIME);
    farm.check_overlap = false;
    farm.partition(&[0, 1]);
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[0, 1]);
    farm.assert_converged(&[2, 3, 4]);
    assert_eq!(farm.arp_responders(), [0, 2]);
    farm.cut_links.clear();
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[0, 1, 2, 3, 4]);
    assert_eq!(farm.arp_responders().len(), 1);
    // Connections that a server accepted in either half of the partition can still be routed to it.
    let plan = farm.nodes[0].as_ref().unwrap().loaded_plan().unwrap();
    let all: Members = plan
        .ranges
        .iter()
        .flat_map(|run| run.previous.iter())
        .collect();
    assert_eq!(all.count(), 5);
}

/// Two servers can reach a third but not each other. The membership map must not flap.
#[test]
fn partial_partition_does_not_make_membership_flap() {
    let mut farm = SimFarm::new(3);
    farm.run_for(SETTLE_TIME);
    farm.check_overlap = false;
    farm.cut_link(0, 1);
    farm.run_for(SETTLE_TIME);
    let epoch = farm.nodes[2]
        .as_ref()
        .unwrap()
        .membership_map()
        .unwrap()
        .stamp;
    farm.run_for(SETTLE_TIME);
    assert_eq!(
        farm.nodes[2]
            .as_ref()
            .unwrap()
            .membership_map()
            .unwrap()
            .stamp,
        epoch,
        "the map keeps changing"
    );
    assert_eq!(farm.arp_responders().len(), 1);
    assert!(
        farm.nodes[1]
            .as_ref()
            .unwrap()
            .loaded_plan()
            .unwrap()
            .accepting
            .is_empty()
    );
    assert_eq!(
        farm.nodes[0].as_ref().unwrap().member_state(1, farm.now).0,
        View::OneWay
    );
    farm.cut_links.clear();
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[0, 1, 2]);
}

#[test]
fn paused_server_does_not_declare_peers_lost() {
    let mut farm = SimFarm::new(3);
    farm.run_for(SETTLE_TIME);
    let mut paused = farm.nodes[0].take().unwrap();
    farm.check_overlap = false;
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[1, 2]);
    paused.tick(farm.now);
    assert_eq!(
        paused.membership_map().unwrap().live_members().count(),
        3,
        "the paused server must not drop its peers"
    );
    farm.nodes[0] = Some(paused);
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[0, 1, 2]);
}

/// Regression test: a resumed ARP owner renewed its lease and sent an overdue announcement before
/// it had received the current map.
#[test]
fn paused_arp_owner_does_not_respond_with_its_outdated_map() {
    let mut farm = SimFarm::new(3);
    farm.run_for(SETTLE_TIME);
    let mut paused = farm.nodes[0].take().unwrap();
    farm.run_for(SETTLE_TIME);
    let actions = paused.tick(farm.now);
    assert!(!paused.is_answering_arp(farm.now));
    let withdraws = |action: &Action| matches!(action, Action::Load(plan) if !plan.answers_arp);
    assert!(actions.iter().any(withdraws));
}

/// Regression test: the sender of the first queued heartbeat counted as reachable for the length of
/// the pause, even if it had died.
#[test]
fn pause_does_not_extend_the_timeout_of_a_later_heartbeat() {
    let mut farm = SimFarm::new(2);
    farm.run_for(SETTLE_TIME);
    let queued = farm.nodes[1].as_mut().unwrap().build_heartbeat(farm.now);
    let resumed = farm.now + Duration::from_secs(600);
    let node = farm.nodes[0].as_mut().unwrap();
    node.on_heartbeat(queued, resumed).unwrap();
    node.tick(resumed);
    assert!(node.is_reachable(1, resumed));
    assert!(!node.is_reachable(1, resumed + LOSS));
}

/// Regression test: with a long `lost_after`, the last heartbeat of a silent server was taken as
/// evidence that forwarded requests did not arrive.
#[test]
fn forwarding_report_expires_before_its_sender_is_lost() {
    let mut farm = SimFarm::new(2);
    farm.run_for(SETTLE_TIME);
    let sender = farm.nodes[1].as_mut().unwrap();
    sender.set_forwarded_requests([(7, Members::first_n(1)), (8, Members::NONE.with(1))].into());
    farm.run_for(LOSS);
    let node = farm.nodes[0].as_mut().unwrap();
    node.settings.lost_after = Duration::from_secs(60);
    assert_eq!(node.list_classes_forwarded_here(farm.now), [7].into());
    let later = farm.now + SETTLE_TIME;
    assert!(node.list_classes_forwarded_here(later).is_empty());
}

#[test]
fn configuration_mismatch_is_rejected_and_reported() {
    let mut farm = SimFarm::new(2);
    let mut other = build_settings(2);
    other.addresses[0].ip = "10.0.0.101".parse().unwrap();
    farm.nodes[1] = None;
    farm.run_for(SETTLE_TIME);
    let mut misconfigured = Membership::new(other, 1, 77, vec![[2, 0, 0, 0, 0, 1]], farm.now);
    let Some(Action::Send(heartbeat)) = misconfigured
        .tick(farm.now)
        .into_iter()
        .find(|action| matches!(action, Action::Send(_)))
    else {
        panic!("expected a heartbeat")
    };
    let now = farm.now;
    let node = farm.nodes[0].as_mut().unwrap();
    node.decode_compatible_heartbeat("n01", &heartbeat.encode(), now)
        .unwrap_err();
    assert!(
        node.on_heartbeat(*heartbeat, now)
            .unwrap_err()
            .to_string()
            .contains("configuration")
    );
    assert_eq!(node.member_state(1, now).0, View::Refused);
    farm.assert_converged(&[0]);
}

#[test]
fn delayed_heartbeat_from_before_restart_is_ignored() {
    let mut farm = SimFarm::new(2);
    farm.run_for(SETTLE_TIME);
    let now = farm.now;
    let late = farm.nodes[1].as_mut().unwrap().build_heartbeat(now);
    farm.kill_server(1);
    farm.start_server(1);
    farm.run_for(SETTLE_TIME);
    let node = farm.nodes[0].as_mut().unwrap();
    let map = node.membership_map().cloned();
    node.on_heartbeat(
        FarmHeartbeat {
            leaving: true,
            ..late
        },
        now + SETTLE_TIME,
    )
    .unwrap();
    assert!(node.is_connected(1, now + SETTLE_TIME));
    assert_eq!(node.membership_map().cloned(), map);
}

#[derive(Clone, Debug)]
enum Fault {
    Kill(Member),
    Start(Member),
    Down(Member),
    Up(Member),
    Drain(Member, bool),
    /// Reloads a server, or all servers, with this weight for server 0.
    Reload(Option<Member>, u32),
    Wait(u64),
}

fn arbitrary_fault(servers: Member) -> impl Strategy<Value = Fault> {
    prop_oneof![
        (0..servers).prop_map(Fault::Kill),
        (0..servers).prop_map(Fault::Start),
        (0..servers).prop_map(Fault::Down),
        (0..servers).prop_map(Fault::Up),
        (0..servers, any::<bool>()).prop_map(|(member, drained)| Fault::Drain(member, drained)),
        (prop::option::of(0..servers), 0_u32..4)
            .prop_map(|(member, weight)| Fault::Reload(member, weight)),
        (1_u64..3_000).prop_map(Fault::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(
        testbed::scale_case_count_to_test_tier(30) as u32
    ))]

    /// Under any sequence of crashes, restarts, drains and reloads, no bucket is accepted by two
    /// servers, and the farm converges.
    #[test]
    fn no_client_is_accepted_by_two_servers(
        faults in prop::collection::vec(arbitrary_fault(4), 1..12),
        rng_state in any::<u64>(),
    ) {
        let mut farm = SimFarm::new(4);
        farm.rng_state = rng_state;
        farm.reload(None, |settings| {
            settings.drain_timeout = Duration::from_secs(1)
        });
        farm.run_for(SETTLE_TIME);
        for fault in faults {
            let now = farm.now;
            let node = |farm: &mut SimFarm, member: Member, action: &dyn Fn(&mut Membership)| {
                if let Some(node) = farm.nodes[usize::from(member)].as_mut() {
                    action(node)
                }
            };
            match fault {
                Fault::Kill(member) => farm.kill_server(member),
                Fault::Start(member) if farm.nodes[usize::from(member)].is_none() => {
                    farm.start_server(member)
                }
                Fault::Start(_) => {}
                Fault::Down(member) => node(&mut farm, member, &|node| {
                    node.set_application_up(false, now)
                }),
                Fault::Up(member) => node(&mut farm, member, &|node| {
                    node.set_application_up(true, now)
                }),
                Fault::Drain(member, drained) => {
                    node(&mut farm, 0, &|node| node.set_drained(member, drained, now))
                }
                Fault::Reload(member, weight) => {
                    farm.reload(member, |settings| settings.servers[0].weight = weight)
                }
                Fault::Wait(time) => farm.run_for(Duration::from_millis(time)),
            }
        }
        let now = farm.now;
        for member in 0..4 {
            if farm.nodes[member].is_none() {
                farm.start_server(member as Member)
            }
            farm.nodes[member]
                .as_mut()
                .unwrap()
                .set_application_up(true, now);
        }
        farm.run_for(SETTLE_TIME);
        let now = farm.now;
        for member in 0..4 {
            farm.nodes[0]
                .as_mut()
                .unwrap()
                .set_drained(member, false, now)
        }
        farm.reload(None, |settings| settings.servers[0].weight = 2);
        farm.run_for(SETTLE_TIME);
        farm.assert_settings_in_force();
        farm.assert_converged(&[0, 1, 2, 3]);
    }
}
