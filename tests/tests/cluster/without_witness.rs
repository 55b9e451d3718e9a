//! Two servers without a third party that keeps records: the default cluster, and one with a
//! tiebreaker. Every acknowledged write must stay in service.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use testbed::SlowSuite;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{MODULE, Setup, Site};
use tests::lab::run_scenario;

const DEFAULT: Setup = Setup {
    has_manual_failover: true,
    ..Setup::DEFAULT
};

const TIEBREAKER: Setup = Setup {
    tiebreaker: true,
    ..Setup::DEFAULT
};

const MIXED_VERSIONS: SlowSuite = SlowSuite {
    name: "clusters with a node of version 0.1.0",
    files: &[],
};

/// Waits until `node` has decided not to serve, for a reason that contains `reason`.
fn wait_until_waiting(site: &Site, node: usize, reason: &str) {
    site.nodes[node].wait_for_status(reason, REACTION_TIMEOUT, |status| {
        status["phase"] == "Waiting"
            && status["reason"]
                .as_str()
                .is_some_and(|text| text.contains(reason))
    });
    assert_eq!(site.nodes[node].application_pid(), None);
}

/// Regression test: the secondary started on its outdated data when its cable returned.
fn assert_unplugged_secondary_waits(name: &'static str, setup: Setup, reason: &'static str) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let mut site = Site::start_in_sync(lab, setup);
        let clients = site.start_clients(name);
        site.set_links_up(1, false);
        site.nodes[0].wait_state("ALONE", REACTION_TIMEOUT);
        clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);

        site.power_off(0);
        site.set_links_up(1, true);
        wait_until_waiting(&site, 1, reason);
        let (code, output) = site.nodes[1].try_run_cli(["promote", MODULE]);
        assert!(
            code == Some(3) && output.contains("switched off"),
            "{output}"
        );

        site.power_on(0);
        site.wait_in_sync_with_primary(0);
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

#[test]
fn unplugged_secondary_waits_in_the_default_cluster() {
    assert_unplugged_secondary_waits("c-unplugged", DEFAULT, "may have continued");
}

#[test]
fn unplugged_secondary_waits_with_a_tiebreaker() {
    assert_unplugged_secondary_waits("c-unplugged-tie", TIEBREAKER, "cut off or paused");
}

/// Regression test: both nodes served, and half of the commits left the service.
fn assert_firewall_moves_nothing(name: &'static str, setup: Setup) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let site = Site::start_in_sync(lab, setup);
        let (clients, vip_monitor) = (site.start_clients(name), site.start_vip_monitor());
        for deaf_nodes in [&[1][..], &[0, 1]] {
            for &node in deaf_nodes {
                site.block_packets_from_peer(node, 0);
            }
            wait_until_waiting(&site, 1, "may have continued");
            site.nodes[0].wait_state("ALONE", REACTION_TIMEOUT);
            clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);

            for &node in deaf_nodes {
                site.set_inbound_blocked(node, 0, false);
            }
            site.wait_in_sync_with_primary(0);
        }
        site.stop_and_assert_no_data_loss(0, clients, Some(vip_monitor));
    });
}

#[test]
fn firewall_moves_nothing_in_the_default_cluster() {
    assert_firewall_moves_nothing("c-firewall", DEFAULT);
}

#[test]
fn firewall_moves_nothing_with_a_tiebreaker() {
    assert_firewall_moves_nothing("c-firewall-tie", TIEBREAKER);
}

/// The primary still answers ARP, so the takeover waits until it has withdrawn the virtual IP.
#[test]
fn tiebreaker_replaces_a_primary_that_drops_all_ip_packets() {
    run_scenario("c-drop-tie", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, TIEBREAKER);
        let (clients, vip_monitor) = (site.start_clients("c-drop-tie"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);
        let chains = [("input", "iif"), ("output", "oif")].map(|(hook, interface)| {
            format!(
                "chain on_{hook} {{ type filter hook {hook} priority 0; {interface} != lo drop; }};"
            )
        });
        let table = format!("table ip closed {{ {} }}", chains.join(" "));
        site.nodes[0].host.run(["nft", &table]);
        clients.wait_for_acks_from("b", 50, WORK_TIMEOUT);

        site.nodes[0].host.run(["nft", "delete table ip closed"]);
        site.wait_in_sync_with_primary(1);
        vip_monitor.stop().assert_vip_never_on_both_hosts();

        // A dead host is survived too, in either role.
        site.power_off(1);
        clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);
        site.power_on(1);
        site.wait_in_sync_with_primary(0);
        site.power_off(1);
        site.nodes[0].wait_state("ALONE", REACTION_TIMEOUT);
        site.power_on(1);
        site.wait_in_sync_with_primary(0);
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

#[test]
fn default_cluster_hands_over_by_itself_and_fails_over_by_command() {
    run_scenario("c-manual", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, DEFAULT);
        let clients = site.start_clients("c-manual");
        let check = || site.nodes[0].try_run_cli(["status", "--check"]);
        let (code, output) = check();
        assert_eq!(code, Some(1), "{output}");
        site.nodes[0].run_cli(["acknowledge", "no_quorum"]);
        let is_ok = || (check().0 == Some(0)).then_some(());
        let result = tests::engine::poll_until_some(REACTION_TIMEOUT, is_ok);
        assert!(result.is_some(), "{}", check().1);

        site.nodes[0].kill_named_process("engine");
        site.wait_in_sync_with_primary(1);

        site.power_off(1);
        wait_until_waiting(&site, 0, "may have continued");
        let output = site.nodes[0].run_cli(["promote", MODULE, "--accept", "outdated"]);
        assert!(output.contains("switched off"), "{output}");
        assert!(output.contains("only its changed files"), "{output}");
        clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);

        site.power_on(1);
        site.wait_in_sync_with_primary(0);
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

/// Regression test: the status ended with the earlier failover, in the opposite direction.
#[test]
fn status_omits_a_failover_that_a_forced_promotion_has_reversed() {
    run_scenario("c-forced-status", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, DEFAULT);
        site.nodes[0].kill_named_process("engine");
        site.wait_in_sync_with_primary(1);
        site.nodes[0].wait_for_status("the failover", REACTION_TIMEOUT, |status| {
            status["recent_failover"]["single_copy_seconds"].is_number()
        });

        site.power_off(1);
        site.nodes[0].stop_daemon();
        site.nodes[0].start_daemon();
        site.nodes[0].run_cli(["start", MODULE, "--node", "a", "--no-wait"]);
        wait_until_waiting(&site, 0, "may have continued");
        site.nodes[0].run_cli(["promote", MODULE, "--accept", "outdated"]);
        let (_, status) = site.nodes[0].try_run_cli(["status"]);
        assert!(!status.contains("moved from a to b"), "{status}");
    });
}

/// Regression test: the former primary won by rule, and everything that was written since the
/// promotion left the service.
#[test]
fn no_rule_overrides_a_forced_promotion() {
    run_scenario("c-forced-tie", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, TIEBREAKER);
        site.set_links_up(1, false);
        site.nodes[0].wait_state("ALONE", REACTION_TIMEOUT);
        site.set_links_up(0, false);
        site.set_links_up(1, true);
        wait_until_waiting(&site, 1, "cut off or paused");
        site.nodes[1].run_cli(["promote", MODULE, "--accept", "outdated"]);
        let clients = site.start_clients("c-forced-tie");
        clients.wait_for_acks_from("b", 50, WORK_TIMEOUT);
        let history = clients.stop();

        site.set_links_up(0, true);
        site.nodes[1].wait_for_status("the split brain", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "split_serving"
        });
        site.assert_acked_writes_present(1, &history);

        site.power_off(0);
        site.power_on(0);
        wait_until_waiting(&site, 0, "an operator must choose");
        site.nodes[1].run_cli(["promote", MODULE, "--accept", "split"]);
        site.wait_in_sync_with_primary(1);
        site.stop_and_assert_replicas_have_acked_writes(&history);
    });
}

/// Regression test: the status blamed an unknown host for the second virtual IP, and `promote`
/// announced a split brain, mentioned a quorum, and returned while both nodes were primary.
#[test]
fn status_and_promote_describe_two_primaries() {
    run_scenario("c-split-texts", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, DEFAULT);
        let node = &site.nodes[1];
        site.set_links_up(0, false);
        wait_until_waiting(&site, 1, "may have continued");
        node.run_cli(["promote", MODULE, "--accept", "outdated"]);
        site.nodes[0].wait_state("ALONE", REACTION_TIMEOUT);
        site.set_links_up(0, true);
        node.wait_for_status("the split brain", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "split_serving"
        });

        let find_conflict = || {
            let (_, status) = node.try_run_cli(["status"]);
            status.contains("address_conflict").then_some(status)
        };
        let status = tests::engine::poll_until_some(REACTION_TIMEOUT, find_conflict).unwrap();
        let preview = node.run_cli(["promote", MODULE, "--accept", "split", "--dry-run"]);
        let output = node.run_cli(["promote", MODULE, "--accept", "split"]);

        assert!(!status.contains("another host"), "{status}");
        for misleading in ["both nodes are primary", "quorum"] {
            assert!(!preview.contains(misleading), "{preview}");
        }
        assert!(!output.contains("ALONE on a"), "{output}");
        site.wait_in_sync_with_primary(1);
    });
}

fn run_with_primary_of_0_1_0(name: &'static str, scenario: fn(Site)) {
    if !MIXED_VERSIONS.should_run() {
        return;
    }
    let Some(released) = testbed::find_released_program() else {
        return;
    };
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let mut site = Site::create_without_starting(lab, DEFAULT);
        site.nodes[0].program = released;
        site.perform_first_start();
        scenario(site);
    });
}

#[test]
fn lease_stays_with_the_primary_while_one_node_runs_0_1_0() {
    run_with_primary_of_0_1_0("c-lease-mixed", |site| {
        let clients = site.start_clients("c-lease-mixed");

        for (primary, name) in ["a", "b"].into_iter().enumerate() {
            site.set_network_cut(0, true);
            wait_until_waiting(&site, 1 - primary, "may have continued");
            site.nodes[primary].wait_state("ALONE", REACTION_TIMEOUT);
            clients.wait_for_acks_from(name, 50, WORK_TIMEOUT);

            site.set_network_cut(0, false);
            site.wait_in_sync_with_primary(primary);
            site.nodes[1].run_cli(["swap", MODULE]);
            site.wait_in_sync_with_primary(1 - primary);
        }
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

/// Regression test: the old primary was OK, and stated that the secondary would take over.
#[test]
fn node_with_0_1_0_reports_that_the_failover_has_become_manual() {
    run_with_primary_of_0_1_0("c-status-mixed", |site| {
        let old = &site.nodes[0];

        for (primary, code) in ["failover_off", "peer_not_ready"].into_iter().enumerate() {
            old.wait_for_status(code, REACTION_TIMEOUT, |status| {
                status["summary"]["code"] == code
            });
            let (_, screen) = old.try_run_cli(["status", MODULE]);
            assert!(!screen.contains("takes over if"), "{screen}");

            site.nodes[1].run_cli(["swap", MODULE]);
            site.wait_in_sync_with_primary(1 - primary);
        }
    });
}

/// Regression test: the messages named only an unknown request and an unknown key.
#[test]
fn features_that_0_1_0_lacks_ask_for_the_upgrade() {
    run_with_primary_of_0_1_0("c-features-mixed", |site| {
        let new = &site.nodes[1];

        let (_, output) = new.try_run_cli(["rewind", MODULE]);
        assert!(output.contains("complete the upgrade"), "{output}");

        let file = new.config_file(&format!("modules/{MODULE}/module.toml"));
        let settings = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, format!("recovery_points = 'events'\n{settings}")).unwrap();
        let (code, output) = new.try_run_cli(["config", "apply", "--yes"]);
        assert_eq!(code, Some(2), "{output}");
        assert!(output.contains("a runs understudy 0.1.0"), "{output}");

        std::fs::write(&file, format!("resync_max_rate = '90MB/s'\n{settings}")).unwrap();
        new.run_cli(["config", "apply", "--yes"]);
    });
}
