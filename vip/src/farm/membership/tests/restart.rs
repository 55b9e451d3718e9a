//! Simulates daemons that exit while their hosts keep running.

use super::super::SavedMembership;
use super::{LOSS, SETTLE_TIME, STEP, SimFarm, set_network_state};
use crate::farm::heartbeat::MembershipMap;
use crate::farm::limits::BUCKETS;
use crate::farm::reachability::NetworkState;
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
        self.run_while_hosts_respond_except_to(None, time);
    }

    /// Runs while the probes of all servers other than `cut_off` receive a response.
    fn run_while_hosts_respond_except_to(&mut self, cut_off: Option<Member>, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            let nodes = self.nodes.iter_mut().flatten();
            for node in nodes.filter(|node| Some(node.me) != cut_off) {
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

/// Regression test: only the coordinator's own probes counted, so the server lost its entry.
#[test]
fn restart_keeps_the_entry_while_the_coordinator_lacks_the_client_network() {
    // The first two states apply while the fault is being detected.
    for state in [NetworkState::Up, NetworkState::Suspect, NetworkState::Down] {
        let mut farm = start_three_servers();
        // The buckets of an excluded server move at once, because no client reaches it.
        farm.check_overlap = false;
        set_network_state(&mut farm, 0, state);
        farm.run_for(SETTLE_TIME);
        farm.check_overlap = true;
        let before = farm.map_of_first_live_node();
        for member in [1, 2] {
            let saved = farm.exit_daemon(member);
            farm.run_while_hosts_respond_except_to(Some(0), SETTLE_TIME);
            let map = farm.map_of_first_live_node();
            assert_eq!(map.seats, before.seats, "{state:?}");
            assert!(!map.serving.contains(member), "{state:?}");

            farm.resume_daemon(member, saved);
            farm.run_while_hosts_respond_except_to(Some(0), SETTLE_TIME);
            let map = farm.map_of_first_live_node();
            assert_eq!((&map.seats, map.serving), (&before.seats, before.serving));
        }
    }
}

#[test]
fn reported_probe_response_expires_with_the_reporting_server() {
    let mut farm = start_three_servers();
    farm.kill_server(1);
    farm.run_while_hosts_respond_except_to(Some(0), SETTLE_TIME);
    farm.kill_server(2);
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[0]);
}

/// Regression test: the new daemon reported no fault until it had measured one.
#[test]
fn excluded_server_stays_excluded_after_a_restart() {
    for (cut_off, others) in [(0, [1, 2]), (2, [0, 1])] {
        for downtime in [LOSS / 4, SETTLE_TIME] {
            let mut farm = start_three_servers();
            // The buckets of an excluded server move at once, because no client reaches it.
            farm.check_overlap = false;
            set_network_state(&mut farm, cut_off, NetworkState::Down);
            farm.run_for(SETTLE_TIME);
            farm.check_overlap = true;
            let before = farm.map_of_first_live_node();
            let saved = farm.exit_daemon(cut_off);
            farm.run_for(downtime);
            farm.resume_daemon(cut_off, saved);
            farm.run_for(SETTLE_TIME);
            farm.assert_converged(&others);
            assert_eq!(farm.map_of_first_live_node(), before);

            set_network_state(&mut farm, cut_off, NetworkState::Up);
            farm.run_for(SETTLE_TIME);
            farm.assert_converged(&[0, 1, 2]);
        }
    }
}

#[test]
fn common_fault_that_ended_during_a_restart_costs_no_entry() {
    let mut farm = start_three_servers();
    let before = farm.map_of_first_live_node();
    for state in [NetworkState::Suspect, NetworkState::Down] {
        (0..3).for_each(|member| set_network_state(&mut farm, member, state));
        farm.run_for(LOSS);
    }
    for member in [0, 1] {
        set_network_state(&mut farm, member, NetworkState::Suspect);
    }
    let saved = farm.exit_daemon(2);
    farm.run_while_hosts_respond(SETTLE_TIME);
    for member in [0, 1] {
        set_network_state(&mut farm, member, NetworkState::Up);
    }
    farm.resume_daemon(2, saved);
    farm.run_while_hosts_respond(SETTLE_TIME);
    assert_eq!(farm.map_of_first_live_node().seats, before.seats);
}
