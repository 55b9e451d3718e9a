//! Simulates heartbeats that pass in one direction only.

use super::{LOSS, SETTLE_TIME, STEP, SimFarm};
use crate::farm::limits::BUCKETS;
use crate::farm::membership::{Membership, View};
use crate::farm::share::Member;
use std::time::Duration;

impl SimFarm {
    /// Runs the farm while each server probes for other ARP responders once a second. Calls `check`
    /// after each step.
    fn run_with_probes(&mut self, time: Duration, mut check: impl FnMut(&SimFarm)) {
        for step in 0..time.as_millis() / STEP.as_millis() {
            if (step * STEP.as_millis()).is_multiple_of(1_000) {
                let responders = self.arp_responders();
                for node in self.nodes.iter_mut().flatten() {
                    let is_seen = responders.iter().any(|member| *member != node.me);
                    node.set_other_responder_seen(is_seen);
                }
            }
            self.step();
            check(self);
        }
    }

    /// Like [`SimFarm::assert_stable_arp_owner`], but with probes.
    fn assert_stable_arp_owner_with_probes(&mut self, owner: Member) {
        self.run_with_probes(SETTLE_TIME, |_| {});
        self.run_with_probes(SETTLE_TIME, |farm| {
            assert_eq!(farm.arp_responders(), [owner])
        });
    }

    fn server(&self, member: Member) -> &Membership {
        self.nodes[usize::from(member)].as_ref().unwrap()
    }

    fn set_outage(&mut self, member: Member, outage: Outage, is_active: bool) {
        let node = self.nodes[usize::from(member)].as_mut().unwrap();
        match outage {
            Outage::Drained => node.set_drained(member, is_active, self.now),
            Outage::ApplicationDown => node.set_application_up(!is_active, self.now),
        }
    }

    /// Lets the farm settle, and asserts that only `owner` responds to ARP from then on.
    fn assert_stable_arp_owner(&mut self, owner: Member) {
        self.run_for(SETTLE_TIME);
        for _ in 0..LOSS.as_millis() * 2 / STEP.as_millis() {
            self.step();
            assert_eq!(self.arp_responders(), [owner], "{:?}", self.cut_links);
        }
    }
}

/// The reason why a server is not serving.
#[derive(Clone, Copy)]
enum Outage {
    Drained,
    ApplicationDown,
}

/// Starts three servers, of which the first is the ARP owner and `member` is not serving.
fn start_with_outage(member: Member, outage: Outage) -> SimFarm {
    let mut farm = start_and_cut(&[]);
    farm.set_outage(member, outage, true);
    farm.run_with_probes(SETTLE_TIME, |_| {});
    farm
}

/// Starts three servers, of which the first is the ARP owner, and then cuts `links`.
fn start_and_cut(links: &[(Member, Member)]) -> SimFarm {
    let mut farm = SimFarm::new(3);
    farm.run_for(SETTLE_TIME);
    // As in a partition, each side accepts all buckets.
    farm.check_overlap = false;
    farm.cut_links.extend(links.iter().copied());
    farm
}

/// Regression test: both sides of a one-way link responded to ARP.
#[test]
fn one_way_heartbeats_leave_one_arp_owner() {
    let cases = [
        // A server cannot send.
        (vec![(0, 1), (0, 2)], 1),
        (vec![(2, 0), (2, 1)], 0),
        // A server cannot receive.
        (vec![(1, 0), (2, 0)], 0),
        (vec![(0, 2), (1, 2)], 2),
        // Each server receives the heartbeats of only one other.
        (vec![(0, 1), (1, 2), (2, 0)], 1),
        (vec![(1, 0), (2, 1), (0, 2)], 0),
    ];
    for (links, owner) in cases {
        let mut farm = start_and_cut(&links);
        farm.assert_stable_arp_owner(owner);
        let map = farm.nodes[usize::from(owner)].as_ref().unwrap().map.clone();
        let serving = map.unwrap().serving;
        let nodes: Vec<_> = farm
            .live_nodes()
            .filter(|node| serving.contains(node.me))
            .collect();
        assert_eq!(
            farm.count_accepted_buckets_and_detect_overlap(&nodes),
            (BUCKETS, false)
        );
        farm.cut_links.clear();
        farm.run_for(SETTLE_TIME);
        farm.assert_converged(&[0, 1, 2]);
    }
}

/// Clients still send to the previous ARP owner until the new one has announced itself.
#[test]
fn arp_owner_that_cannot_send_keeps_forwarding_to_the_others() {
    let mut farm = start_and_cut(&[(0, 1), (0, 2)]);
    for _ in 0..SETTLE_TIME.as_millis() / STEP.as_millis() {
        farm.step();
        let plan = farm.nodes[0].as_ref().unwrap().loaded_plan().unwrap();
        assert_eq!(plan.others.len(), 2);
    }
}

#[test]
fn server_that_starts_without_being_able_to_send_never_responds_to_arp() {
    let mut farm = start_and_cut(&[(0, 1), (0, 2)]);
    farm.kill_server(0);
    farm.run_for(SETTLE_TIME);
    farm.start_server(0);
    for _ in 0..SETTLE_TIME.as_millis() / STEP.as_millis() {
        farm.step();
        assert_eq!(farm.arp_responders(), [1]);
    }
}

/// Regression test: the larger farm kept responding, although the other one could not yield.
#[test]
fn farm_yields_to_an_incompatible_server_that_cannot_receive() {
    let mut farm = start_and_cut(&[(0, 2), (1, 2)]);
    farm.settings.addresses[0].ip = [10, 0, 0, 101].into();
    farm.kill_server(2);
    farm.start_server(2);
    farm.assert_stable_arp_owner(2);
    farm.cut_links.clear();
    farm.assert_stable_arp_owner(0);
}

/// The first heartbeats after a partition look like a one-way link, so both owners may yield. A
/// server announces the addresses when it resumes, so it must know the other's connections by then.
#[test]
fn owner_resumes_only_with_the_merged_map_after_a_partition() {
    let mut farm = SimFarm::new(2);
    farm.check_overlap = false;
    for _ in 0..5 {
        farm.partition(&[0]);
        farm.run_for(SETTLE_TIME);
        farm.cut_links.clear();
        for _ in 0..SETTLE_TIME.as_millis() / STEP.as_millis() {
            let before = farm.arp_responders();
            farm.step();
            for node in farm.live_nodes().filter(|node| !before.contains(&node.me)) {
                let plan = node.loaded_plan().unwrap();
                assert!(!plan.answers_arp || plan.others.len() == 1);
            }
        }
        farm.assert_converged(&[0, 1]);
    }
}

/// Regression test: the serving servers yielded to one that dropped all new connections.
#[test]
fn server_that_can_neither_receive_nor_serve_leaves_the_clients_to_the_others() {
    for outage in [Outage::Drained, Outage::ApplicationDown] {
        for (deaf, others) in [(0, [1, 2]), (2, [0, 1])] {
            let mut farm = start_with_outage(deaf, outage);
            farm.cut_links.extend(others.map(|from| (from, deaf)));
            farm.assert_stable_arp_owner_with_probes(others[0]);
            let nodes = others.map(|member| farm.server(member));
            assert_eq!(
                farm.count_accepted_buckets_and_detect_overlap(&nodes),
                (BUCKETS, false)
            );
            // The status of every server shows the fault.
            for node in nodes {
                assert_eq!(node.member_state(deaf, farm.now).0, View::OneWay);
                let view = farm.server(deaf).member_state(node.me, farm.now).0;
                assert_eq!(view, View::Lost);
            }

            farm.set_outage(deaf, outage, false);
            farm.assert_stable_arp_owner_with_probes(deaf);
            farm.set_outage(deaf, outage, true);
            farm.assert_stable_arp_owner_with_probes(others[0]);

            farm.cut_links.clear();
            farm.run_with_probes(SETTLE_TIME, |_| {});
            farm.assert_converged(&[0, 1, 2]);
        }
    }
}

/// The owner announces the addresses when the result changes.
#[test]
fn owner_knows_whether_a_server_on_standby_responds() {
    let mut farm = start_with_outage(0, Outage::Drained);
    farm.cut_links.extend([(1, 0), (2, 0)]);
    farm.run_for(SETTLE_TIME);
    assert!(farm.server(1).has_responding_standby_peer(farm.now));
    farm.run_with_probes(SETTLE_TIME, |_| {});
    assert!(!farm.server(1).has_responding_standby_peer(farm.now));
}

/// Its established connections, and the ports without a rule, need an ARP owner.
#[test]
fn last_server_responds_to_arp_although_it_is_not_serving() {
    for outage in [Outage::Drained, Outage::ApplicationDown] {
        for (last, others) in [(0, [1, 2]), (2, [0, 1])] {
            let mut farm = start_with_outage(last, outage);
            for member in others {
                farm.kill_server(member);
            }
            farm.assert_stable_arp_owner_with_probes(last);
        }
    }
}

#[test]
fn probes_do_not_affect_an_owner_that_has_a_serving_server() {
    let mut farm = start_with_outage(0, Outage::Drained);
    farm.kill_server(2);
    let owner = farm.nodes[0].as_mut().unwrap();
    owner.set_other_responder_seen(true);
    farm.assert_stable_arp_owner(0);
}
