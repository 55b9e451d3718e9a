//! Simulates daemons that exit while their hosts keep running.

use super::super::SavedMembership;
use super::{LOSS, SETTLE_TIME, STEP, SimFarm};
use crate::farm::heartbeat::MembershipMap;
use crate::farm::limits::BUCKETS;
use crate::farm::share::Member;
use std::time::Duration;

impl SimFarm {
    fn exit_daemon(&mut self, member: Member) -> SavedMembership {
        let saved = self.nodes[usize::from(member)].as_ref().unwrap().save();
        self.kill_server(member);
        saved
    }

    fn resume_daemon(&mut self, member: Member, saved: SavedMembership) {
        self.start_server(member);
        let node = self.nodes[usize::from(member)].as_mut().unwrap();
        node.resume(saved, self.now);
    }

    fn run_while_hosts_respond(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            for node in self.nodes.iter_mut().flatten() {
                for target in node.list_probe_targets(self.now) {
                    node.record_probe_response(target.run, self.now);
                }
            }
            self.step();
        }
    }

    fn map_of_first_live_node(&self) -> MembershipMap {
        let node = self.live_nodes().next().unwrap();
        node.membership_map().unwrap().clone()
    }
}

fn start_three_servers() -> SimFarm {
    let mut farm = SimFarm::new(3);
    farm.run_for(SETTLE_TIME);
    farm
}

#[test]
fn quick_restart_does_not_change_the_map() {
    let mut farm = start_three_servers();
    let before = farm.map_of_first_live_node();
    for member in 0..3 {
        let saved = farm.exit_daemon(member);
        farm.run_for(LOSS / 4);
        farm.resume_daemon(member, saved);
        farm.run_for(SETTLE_TIME);
        farm.assert_converged(&[0, 1, 2]);
        assert_eq!(farm.map_of_first_live_node(), before);
    }
}

#[test]
fn server_without_daemon_keeps_its_entry_but_not_its_share() {
    let mut farm = start_three_servers();
    let before = farm.map_of_first_live_node();
    let saved = farm.exit_daemon(0);
    farm.run_while_hosts_respond(SETTLE_TIME);
    assert_eq!(farm.map_of_first_live_node().seats, before.seats);
    assert_eq!(farm.arp_responders(), [1]);
    let nodes: Vec<_> = farm.live_nodes().collect();
    assert_eq!(
        farm.count_accepted_buckets_and_detect_overlap(&nodes),
        (BUCKETS, false)
    );

    farm.resume_daemon(0, saved);
    for _ in 0..SETTLE_TIME.as_millis() / STEP.as_millis() {
        farm.run_while_hosts_respond(STEP);
        assert_eq!(farm.arp_responders(), [1], "the saved map was loaded");
    }
    farm.assert_converged(&[0, 1, 2]);
    assert_eq!(farm.map_of_first_live_node().seats, before.seats);
}

#[test]
fn server_without_daemon_is_removed_when_its_host_dies() {
    let mut farm = start_three_servers();
    farm.kill_server(0);
    farm.run_while_hosts_respond(SETTLE_TIME);
    farm.run_for(LOSS * 2);
    farm.assert_converged(&[1, 2]);
}

#[test]
fn all_daemons_can_restart_together() {
    let mut farm = start_three_servers();
    let before = farm.map_of_first_live_node();
    let saved = [0, 1, 2].map(|member| (member, farm.exit_daemon(member)));
    farm.run_for(SETTLE_TIME);
    for (member, saved) in saved {
        farm.resume_daemon(member, saved);
    }
    farm.run_while_hosts_respond(SETTLE_TIME);
    farm.assert_converged(&[0, 1, 2]);
    assert_eq!(farm.map_of_first_live_node().seats, before.seats);
}

#[test]
fn restart_with_a_new_weight_keeps_the_map() {
    let mut farm = start_three_servers();
    let before = farm.map_of_first_live_node();
    let saved = farm.exit_daemon(0);
    farm.settings.servers[0].weight = 5;
    farm.resume_daemon(0, saved);
    farm.run_for(SETTLE_TIME);
    assert_eq!(farm.map_of_first_live_node(), before);
}

#[test]
fn flows_do_not_return_to_a_server_whose_daemon_exits() {
    let mut farm = start_three_servers();
    farm.reload(None, |settings| settings.drain_timeout = SETTLE_TIME * 2);
    let now = farm.now;
    let node = farm.nodes[2].as_mut().unwrap();
    node.set_application_up(false, now);
    node.set_drained(2, true, now);
    farm.run_for(SETTLE_TIME);
    farm.kill_server(2);
    farm.run_while_hosts_respond(farm.settings.drain_timeout + SETTLE_TIME);
    let map = farm.map_of_first_live_node();
    assert!(map.down.contains(2) && map.evicted.contains(2), "{map:?}");
}
