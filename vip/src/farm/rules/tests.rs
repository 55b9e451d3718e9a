//! Snapshot tests, which make every change to the generated rules visible in review.

use super::super::heartbeat::{MapEntry, MapVersion, MembershipMap, PastDistribution};
use super::super::parameters::Parameters;
use super::super::plan::{FlowPolicy, PeerKnowledge};
use super::super::settings::{Affinity, Rule};
use super::*;
use crate::farm::PortRange;
use crate::farm::share::Members;
use std::cmp::Reverse;

fn make_farm_settings() -> Settings {
    let mut farm = Settings::new("web-shop", &["n1", "n2", "n3"]);
    farm.rules.push(Rule {
        name: "http".into(),
        protocol: Protocol::Tcp,
        ports: PortRange::single(80),
        affinity: Affinity::ClientIp,
    });
    farm.rules.push(Rule {
        name: "dns".into(),
        protocol: Protocol::Udp,
        ports: PortRange::single(53),
        affinity: Affinity::ClientPort,
    });
    farm
}

fn make_local_address(ip: &str, node: &str) -> LocalAddress {
    LocalAddress {
        ip: ip.parse().unwrap(),
        interface: "eth0".into(),
        interface_index: Some(2),
        mac: [2, 0, 0, 0, 0, 0],
        node_ip: node.parse().unwrap(),
        prefix: 24,
        needs_subnet_route: false,
    }
}

fn make_filter_plan(
    farm: &Settings,
    seats: &[(Member, u64)],
    arp: Member,
    history: &[PastDistribution],
) -> Plan {
    let seats: Vec<MapEntry> = seats
        .iter()
        .map(|(member, joined)| MapEntry {
            member: *member,
            run: 1,
            joined: *joined,
        })
        .collect();
    let live: Members = seats.iter().map(|seat| seat.member).collect();
    let map = MembershipMap {
        stamp: MapVersion {
            epoch: 9,
            by: Reverse(0),
        },
        arp: Some(arp),
        serving: live,
        seats,
        parameters: Parameters::from_settings(farm),
        ..MembershipMap::default()
    };
    let macs = live
        .iter()
        .map(|member| (member, vec![[2, 0, 0, 0, 0, member]; 2]))
        .collect();
    Plan::new(
        &farm.build_bucket_assignment_table(),
        &map,
        history,
        0,
        PeerKnowledge {
            is_in_map: true,
            macs,
            released: live,
        },
    )
}

#[test]
fn closed_farm() {
    let locals = [
        make_local_address("10.0.0.100", "10.0.0.1"),
        make_local_address("fd00::64", "fd00::1"),
    ];
    insta::assert_snapshot!(build_drop_all_ruleset(&make_farm_settings(), &locals).text);
}

#[test]
fn three_servers_answering_arp() {
    let farm = make_farm_settings();
    let plan = make_filter_plan(&farm, &[(0, 1), (1, 1), (2, 1)], 0, &[]);
    insta::assert_snapshot!(
        build_ruleset(
            &farm,
            &[make_local_address("10.0.0.100", "10.0.0.1")],
            &plan,
            Members::NONE,
            &BTreeSet::new()
        )
        .text
    );
}

#[test]
fn rejoined_server_ipv6_not_answering_arp() {
    let farm = make_farm_settings();
    let history = [PastDistribution {
        serving: Members::first_n(2),
        epoch: 5,
        shares: farm.build_bucket_assignment_table(),
    }];
    let plan = make_filter_plan(&farm, &[(0, 1), (1, 1), (2, 9)], 1, &history);
    let old = BTreeSet::from(["a0r0".to_owned(), "a0r0_either7".to_owned()]);
    insta::assert_snapshot!(
        build_ruleset(
            &farm,
            &[make_local_address("fd00::64", "fe80::1")],
            &plan,
            Members::NONE.with(2),
            &old
        )
        .text
    );
}

#[test]
fn port_ranges_are_matched_as_intervals() {
    let mut farm = make_farm_settings();
    farm.rules[0].ports = PortRange::new(5000, 5099).unwrap();
    farm.rules[1].ports = PortRange::ALL;
    let locals = [make_local_address("10.0.0.100", "10.0.0.1")];
    let text = build_drop_all_ruleset(&farm, &locals).text;
    assert!(text.contains("tcp dport 5000-5099 "), "{text}");
    assert!(text.contains("udp dport 1-65535 "), "{text}");
}

#[test]
fn early_fragments_are_routed_only_with_client_ip_udp_rule() {
    let mut farm = make_farm_settings();
    let history = [PastDistribution {
        serving: Members::first_n(2),
        epoch: 5,
        shares: farm.build_bucket_assignment_table(),
    }];
    let locals = [make_local_address("10.0.0.100", "10.0.0.1")];
    let build = |farm: &Settings| {
        let plan = make_filter_plan(farm, &[(0, 1), (1, 1), (2, 9)], 0, &history);
        build_ruleset(farm, &locals, &plan, Members::NONE, &BTreeSet::new()).text
    };
    assert!(!build(&farm).contains("a0_early"));
    farm.rules[1].affinity = Affinity::ClientIp;
    let text = build(&farm);
    for expected in [
        "ip protocol udp jhash ip saddr mod",
        "udp dport { 53 } update @udpclient4_1 { ip saddr . ip daddr }",
        "ip saddr . ip daddr @udpclient4_1 ether daddr set 02:00:00:00:00:01",
    ] {
        assert!(text.contains(expected), "{expected}\n{text}");
    }
}

/// Regression test: a previous owner without its own pin dropped a UDP flow permanently, because
/// the ARP owner kept forwarding the flow to it.
#[test]
fn forwarded_datagrams_need_no_local_pin_unless_application_is_down() {
    let farm = make_farm_settings();
    let locals = [make_local_address("10.0.0.100", "10.0.0.1")];
    let assert_forwarded_to = |plan: &Plan, chain: &str| {
        let text = build_ruleset(&farm, &locals, plan, Members::NONE, &BTreeSet::new()).text;
        let expected = format!("ether saddr {{ 02:00:00:00:00:01 }} goto {chain}\n");
        assert!(text.contains(&expected), "{expected}{text}");
    };
    let mut plan = make_filter_plan(&farm, &[(0, 1), (1, 1)], 1, &[]);
    assert_forwarded_to(&plan, "a0r0_here");
    assert_forwarded_to(&plan, "a0r1_take");
    plan.flows = FlowPolicy::new(&MembershipMap {
        down: Members::NONE.with(0),
        parameters: Parameters::from_settings(&farm),
        ..MembershipMap::default()
    });
    assert_forwarded_to(&plan, "a0r1_here");
}

#[test]
fn module_names_are_escaped() {
    assert_eq!(table_name("web-shop_1"), "understudy_farm_web_2dshop_5f1");
    assert_eq!(table_name("a\"}; x"), "understudy_farm_a_22_7d_3b_20x");
    assert_ne!(table_name("a-b"), table_name("a_2db"));
}
