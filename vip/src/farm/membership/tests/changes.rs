//! Tests configuration changes, incompatible servers, and the movement of established flows.

use super::{LOSS, SETTLE_TIME, STEP, SimFarm, build_settings};
use crate::farm::limits::BUCKETS;
use crate::farm::membership::Membership;
use crate::farm::parameters::Parameters;
use crate::farm::plan::Plan;
use crate::farm::settings::{Affinity, Protocol, Rule, Settings};
use crate::farm::share::{Member, Members, Mode};
use proptest::prelude::*;
use std::time::Duration;

impl SimFarm {
    /// Changes the settings, and reloads `member`, or all servers if it is `None`. Servers that
    /// start later have the new settings too.
    pub(super) fn reload(&mut self, member: Option<Member>, change: impl FnOnce(&mut Settings)) {
        change(&mut self.settings);
        for node in self.nodes.iter_mut().flatten() {
            if member.is_none_or(|member| member == node.me) {
                node.reconfigure(self.settings.clone(), self.now).unwrap();
            }
        }
    }

    pub(super) fn assert_settings_in_force(&self) {
        for node in self.live_nodes() {
            let map = node.membership_map().unwrap();
            assert_eq!(map.parameters, Parameters::from_settings(&self.settings));
            assert!(
                node.find_servers_with_pending_parameters(self.now)
                    .is_empty()
            );
        }
    }

    fn server_mut(&mut self, member: Member) -> &mut Membership {
        self.nodes[usize::from(member)].as_mut().unwrap()
    }

    /// Returns the plan of server `member` for its rule number `index`.
    fn plan_for_rule(&mut self, member: Member, index: usize) -> Plan {
        let plan = self.server_mut(member).loaded_plan().unwrap();
        plan.adjust_for_rule(&plan.flows.list_rules()[index])
    }

    /// Restarts `member` with one of several incompatible configurations.
    fn restart_with_address(&mut self, member: Member, variant: u8) {
        self.settings.addresses[0].ip = [10, 0, 0, 100 + variant].into();
        self.kill_server(member);
        self.start_server(member);
    }

    /// Runs the farm, and asserts that incompatible servers never respond to ARP together.
    fn run_without_rival_arp_owners(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            self.step();
            let owners: Vec<u64> = self
                .live_nodes()
                .filter(|node| node.loaded_plan().is_some_and(|plan| plan.answers_arp))
                .map(|node| node.settings.compute_digest())
                .collect();
            assert!(
                owners.windows(2).all(|pair| pair[0] == pair[1]),
                "incompatible ARP owners"
            );
        }
    }
}

/// Returns, for each bucket, the servers to which `plan` can route an established flow.
fn list_candidates(plan: &Plan) -> Vec<Members> {
    let mut candidates = vec![Members::NONE; BUCKETS as usize];
    for range in &plan.ranges {
        let members = range
            .owner
            .map_or(range.previous, |owner| range.previous.with(owner));
        candidates[range.from as usize..=range.to as usize].fill(members);
    }
    candidates
}

fn routes_flows_to(plan: &Plan, member: Member) -> bool {
    list_candidates(plan)
        .iter()
        .any(|members| members.contains(member))
}

/// Asserts that `after` can route the connections that were accepted under `before`.
fn assert_connections_are_routed(before: &Plan, after: &Plan) {
    let candidates = list_candidates(after);
    for range in &before.ranges {
        let buckets = &candidates[range.from as usize..=range.to as usize];
        assert!(
            buckets
                .iter()
                .all(|members| members.contains(range.owner.unwrap()))
        );
    }
}

const TCP_RULE: usize = 0;
const UDP_RULE: usize = 1;

/// Starts three servers with a TCP and a UDP rule, and a drain timeout of 10 s.
fn start_farm_with_udp() -> SimFarm {
    let mut farm = SimFarm::new(3);
    farm.reload(None, |settings| {
        let udp = Rule {
            protocol: Protocol::Udp,
            ..settings.rules[0].clone()
        };
        settings.rules.push(udp);
        settings.drain_timeout = Duration::from_secs(10);
    });
    farm.run_for(SETTLE_TIME);
    farm
}

#[test]
fn weights_change_when_all_servers_have_reloaded() {
    let mut farm = start_farm_with_udp();
    let before = farm.plan_for_rule(0, TCP_RULE);
    for member in [0, 1] {
        farm.reload(Some(member), |settings| settings.servers[1].weight = 8);
        farm.run_for(SETTLE_TIME);
        assert_eq!(farm.plan_for_rule(0, TCP_RULE), before);
        let now = farm.now;
        assert_eq!(
            farm.server_mut(2).find_servers_with_pending_parameters(now),
            Members::first_n(usize::from(member) + 1)
        );
    }
    farm.reload(Some(2), |_| {});
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[0, 1, 2]);
    farm.assert_settings_in_force();
    assert_connections_are_routed(&before, &farm.plan_for_rule(0, TCP_RULE));

    farm.reload(None, |settings| settings.mode = Mode::Chain);
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[0, 1, 2]);
    farm.assert_settings_in_force();
    assert_connections_are_routed(&before, &farm.plan_for_rule(0, TCP_RULE));
}

/// Regression test: a server that restarted with another weight formed a second farm.
#[test]
fn rolling_restart_changes_weights_within_one_farm() {
    let mut farm = start_farm_with_udp();
    farm.settings.servers[0].weight = 3;
    for member in [2, 1, 0] {
        farm.kill_server(member);
        farm.run_without_rival_arp_owners(LOSS * 2);
        farm.start_server(member);
        farm.run_without_rival_arp_owners(SETTLE_TIME);
        farm.assert_converged(&[0, 1, 2]);
    }
    farm.assert_settings_in_force();
}

#[test]
fn connections_of_changed_and_removed_rules_are_still_routed() {
    let mut farm = start_farm_with_udp();
    let everywhere = vec![Members::first_n(3); BUCKETS as usize];
    let unchanged = farm.plan_for_rule(1, UDP_RULE).ranges;
    farm.reload(None, |settings| {
        settings.rules[TCP_RULE].affinity = Affinity::ClientPort
    });
    farm.run_for(SETTLE_TIME);
    assert!(list_candidates(&farm.plan_for_rule(1, TCP_RULE)) == everywhere);
    assert_eq!(farm.plan_for_rule(1, UDP_RULE).ranges, unchanged);

    farm.reload(None, |settings| {
        settings.rules.retain(|rule| rule.protocol == Protocol::Udp)
    });
    farm.run_for(SETTLE_TIME);
    // The removed rule follows the remaining one, and its new connections stay on the ARP owner.
    let removed = farm.plan_for_rule(1, 1);
    assert_eq!(removed.flows.list_rules().len(), 2);
    assert!(list_candidates(&removed) == everywhere);
    assert!(removed.ranges.iter().all(|range| range.owner == Some(0)));
    assert!(removed.accepting.is_empty());
    assert_eq!(farm.plan_for_rule(0, 1).accepting, [(0, BUCKETS - 1)]);
}

#[test]
fn udp_flows_leave_a_server_whose_application_is_down() {
    let mut farm = start_farm_with_udp();
    let now = farm.now;
    farm.server_mut(1).set_application_up(false, now);
    farm.run_for(LOSS);
    assert!(!routes_flows_to(&farm.plan_for_rule(0, UDP_RULE), 1));
    assert!(routes_flows_to(&farm.plan_for_rule(0, TCP_RULE), 1));
}

#[test]
fn flows_move_at_the_drain_deadline() {
    let mut farm = start_farm_with_udp();
    let now = farm.now;
    farm.server_mut(0).set_drained(1, true, now);
    farm.run_for(SETTLE_TIME);
    // Neither a repeated command nor a restart of the server that received it extends the drain.
    let now = farm.now;
    farm.server_mut(0).set_drained(1, true, now);
    assert_eq!(farm.server_mut(0).drain_seconds_left(1, now), Some(7));
    farm.run_for(LOSS);
    farm.kill_server(0);
    farm.run_for(LOSS * 2);
    farm.start_server(0);
    farm.run_for(SETTLE_TIME);
    for rule in [TCP_RULE, UDP_RULE] {
        assert!(routes_flows_to(&farm.plan_for_rule(0, rule), 1));
    }
    farm.run_for(SETTLE_TIME * 2);
    for rule in [TCP_RULE, UDP_RULE] {
        assert!(!routes_flows_to(&farm.plan_for_rule(0, rule), 1));
    }
    let now = farm.now;
    assert_eq!(farm.server_mut(2).drain_seconds_left(1, now), Some(0));
    farm.server_mut(2).set_drained(1, false, now);
    farm.run_for(SETTLE_TIME);
    assert!(routes_flows_to(&farm.plan_for_rule(0, UDP_RULE), 1));
}

/// Regression test: the other servers' older command overrode one given while the farm was stopped.
#[test]
fn stored_drain_setting_overrides_older_commands() {
    let mut farm = SimFarm::new(3);
    for drained in [true, false, true] {
        farm.kill_server(1);
        farm.run_for(LOSS * 2);
        farm.start_server(1);
        for _ in 0..SETTLE_TIME.as_millis() / STEP.as_millis() {
            let now = farm.now;
            farm.server_mut(1).align_local_drain(drained, now);
            farm.step();
        }
        let map = farm.server_mut(0).membership_map().unwrap();
        assert_eq!(map.serving.contains(1), !drained);
    }
}

#[test]
fn weight_zero_has_the_drain_deadline() {
    let mut farm = start_farm_with_udp();
    farm.reload(None, |settings| settings.servers[1].weight = 0);
    farm.run_for(SETTLE_TIME);
    assert!(routes_flows_to(&farm.plan_for_rule(0, UDP_RULE), 1));
    farm.run_for(SETTLE_TIME * 3);
    assert!(!routes_flows_to(&farm.plan_for_rule(0, UDP_RULE), 1));
}

#[test]
fn incompatible_server_waits_until_the_running_farm_has_stopped() {
    let mut farm = SimFarm::new(2);
    farm.kill_server(0);
    farm.run_for(SETTLE_TIME);
    farm.restart_with_address(0, 1);
    farm.run_without_rival_arp_owners(SETTLE_TIME);
    assert_eq!(farm.arp_responders(), [1]);
    for (member, other) in [(0, "n01"), (1, "n00")] {
        let conflicts = farm.server_mut(member).list_conflicts();
        assert!(conflicts[0].0 == other && conflicts[0].1.contains("virtual IPs"));
    }
    farm.kill_server(1);
    farm.run_for(SETTLE_TIME);
    farm.assert_converged(&[0]);
    assert!(farm.server_mut(0).list_conflicts().is_empty());
}

#[test]
fn incompatible_or_undecodable_sender_keeps_a_server_from_starting_a_farm() {
    let mut now = Duration::ZERO;
    let mut settings = build_settings(3);
    settings.addresses[0].ip = [10, 0, 0, 101].into();
    let mut unlisted = Membership::new(settings, 2, 1, vec![[2; 6]], now);
    unlisted.joining = false;
    let foreign = unlisted.build_heartbeat(now).encode();
    for (bytes, reason) in [(foreign, "virtual IPs"), (vec![0x91, 9], "protocol")] {
        let mut node = Membership::new(build_settings(2), 0, 2, vec![[2; 6]], now);
        for _ in 0..200 {
            now += STEP;
            node.decode_compatible_heartbeat("n02", &bytes, now)
                .unwrap_err();
            node.tick(now);
        }
        assert_eq!(node.membership_map(), None);
        assert!(node.list_conflicts()[0].1.contains(reason));
    }
}

/// Runs two single servers, to each of which the other appears to have a different protocol
/// version. Server 1 is the older one. Only `receivers` get heartbeats, starting after `delay`.
/// Returns whether each responds to ARP at the end.
fn run_two_protocol_versions(delay: Duration, receivers: &[usize]) -> [bool; 2] {
    let mut farms = [0, 1].map(|member| {
        let mut farm = SimFarm::new(2);
        farm.kill_server(1 - member);
        farm
    });
    let mut now = farms[0].now;
    let meet_at = now + delay;
    while now < meet_at + SETTLE_TIME * 2 {
        farms.iter_mut().for_each(|farm| farm.run_for(STEP));
        now = farms[0].now;
        for &to in receivers.iter().filter(|_| now >= meet_at) {
            let from = 1 - to;
            let mut heartbeat = farms[from].server_mut(from as Member).build_heartbeat(now);
            heartbeat.version = [heartbeat.version + 1, heartbeat.version - 1][from];
            let receiver = farms[to].server_mut(to as Member);
            receiver
                .decode_compatible_heartbeat(&format!("n0{from}"), &heartbeat.encode(), now)
                .unwrap_err();
        }
    }
    farms.map(|farm| !farm.arp_responders().is_empty())
}

/// Regression test: running farms both responded, and starting servers both waited.
#[test]
fn servers_with_different_protocols_choose_one_arp_owner() {
    assert_eq!(run_two_protocol_versions(SETTLE_TIME, &[]), [true, true]);
    assert_eq!(
        run_two_protocol_versions(SETTLE_TIME, &[0, 1]),
        [false, true]
    );
    assert_eq!(run_two_protocol_versions(SETTLE_TIME, &[0]), [false, true]);
    assert_eq!(run_two_protocol_versions(SETTLE_TIME, &[1]), [true, false]);
    assert_eq!(
        run_two_protocol_versions(Duration::ZERO, &[0, 1]),
        [true, false]
    );
}

#[test]
fn smaller_incompatible_farm_yields_after_a_partition() {
    let mut farm = SimFarm::new(3);
    farm.check_overlap = false;
    farm.partition(&[0]);
    farm.restart_with_address(0, 1);
    farm.run_for(SETTLE_TIME);
    assert_eq!(farm.arp_responders(), [0, 1]);
    farm.cut_links.clear();
    farm.run_for(LOSS);
    farm.run_without_rival_arp_owners(SETTLE_TIME);
    assert_eq!(farm.arp_responders(), [1]);
    farm.kill_server(1);
    farm.kill_server(2);
    farm.run_for(SETTLE_TIME);
    assert_eq!(farm.arp_responders(), [0]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(
        testbed::scale_case_count_to_test_tier(20) as u32
    ))]

    /// Servers with up to three incompatible configurations start together or shortly after each
    /// other. Exactly one of them becomes the ARP owner.
    #[test]
    fn incompatible_servers_start_one_farm(
        starts in prop::collection::vec((0_u8..3, prop_oneof![Just(0_u64), 0_u64..1_000]), 4),
        order in Just(vec![0_u8, 1, 2, 3]).prop_shuffle(),
        rng_state in any::<u64>(),
    ) {
        let mut farm = SimFarm::new(4);
        farm.rng_state = rng_state;
        // Compatible servers that have not met yet behave like a partitioned farm.
        farm.check_overlap = false;
        for member in 0..4 {
            farm.kill_server(member)
        }
        for (member, (variant, delay)) in order.into_iter().zip(starts) {
            farm.restart_with_address(member, variant);
            farm.run_without_rival_arp_owners(Duration::from_millis(delay));
        }
        farm.run_without_rival_arp_owners(SETTLE_TIME);
        prop_assert_eq!(farm.arp_responders().len(), 1);
    }
}
