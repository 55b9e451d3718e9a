//! Simulates heartbeats that pass in one direction only.

use super::{LOSS, SETTLE_TIME, STEP, SimFarm};
use crate::farm::limits::BUCKETS;
use crate::farm::share::Member;

impl SimFarm {
    /// Lets the farm settle, and asserts that only `owner` responds to ARP from then on.
    fn assert_stable_arp_owner(&mut self, owner: Member) {
        self.run_for(SETTLE_TIME);
        for _ in 0..LOSS.as_millis() * 2 / STEP.as_millis() {
            self.step();
            assert_eq!(self.arp_responders(), [owner], "{:?}", self.cut_links);
        }
    }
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
        let nodes: Vec<_> = (farm.live_nodes())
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
