//! The primary still sends its heartbeats, but receives nothing.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Instant;
use tests::cluster::ledger_server::UpdateRequest;
use tests::cluster::vip_monitor::has_address;
use tests::cluster::{MODULE, PORT, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;
use tests::ledger::Register;

const WITNESS: Setup = Setup {
    witness: true,
    ..Setup::DEFAULT
};

/// Has the effect of `iptables -F` with the policy DROP for incoming packets.
pub fn set_input_policy_drop(site: &Site, is_on: bool) {
    let command = if is_on {
        "table inet closed { chain in { type filter hook input priority 0; policy drop; }; }"
    } else {
        "delete table inet closed"
    };
    site.nodes[0].host.run(["nft", command]);
}

/// The timeout is shorter than `suspend_timeout`, after which the address is removed in any case.
fn wait_for_address_on_first_node(site: &Site, is_expected: bool) {
    let is_as_expected = || {
        let has_it = has_address(site.nodes[0].host.init_pid(), site.virtual_address());
        (has_it == is_expected).then_some(())
    };
    assert!(poll_until_some(REACTION_TIMEOUT, is_as_expected).is_some());
}

/// Regression test: the secondary never asked for the role, and only warned.
fn assert_deaf_primary_is_replaced(name: &'static str, setup: Setup, set_deaf: fn(&Site, bool)) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let site = Site::start_in_sync(lab, setup);
        let clients = site.start_clients(name);
        clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);

        set_deaf(&site, true);
        let started = Instant::now();
        clients.wait_for_acks_from("b", 1, REACTION_TIMEOUT);
        eprintln!("served by b after {:.1?}", started.elapsed());
        wait_for_address_on_first_node(&site, false);
        eprintln!("released by a after {:.1?}", started.elapsed());
        clients.wait_for_acks_from("b", 50, WORK_TIMEOUT);

        // The last report of the old primary must not be taken for a second primary.
        let status = site.nodes[1].module_status();
        assert_eq!(status["nodes"][0]["reachable"], false, "{status:#}");

        let is_critical = || {
            let (code, _) = site.nodes[0].try_run_cli(["status", "--check"]);
            (code == Some(2)).then_some(())
        };
        assert!(poll_until_some(REACTION_TIMEOUT, is_critical).is_some());

        set_deaf(&site, false);
        site.wait_in_sync_with_primary(1);
        site.stop_and_assert_no_data_loss(1, clients, None);
    });
}

#[test]
fn witness_replaces_a_primary_that_drops_incoming_ip_packets() {
    assert_deaf_primary_is_replaced("c-deaf-ip", WITNESS, set_input_policy_drop);
}

#[test]
fn etcd_replaces_a_primary_that_drops_incoming_ip_packets() {
    let setup = Setup {
        etcd: true,
        ..WITNESS
    };
    assert_deaf_primary_is_replaced("c-deaf-etcd", setup, set_input_policy_drop);
}

/// Regression test: its heartbeats use UDP, so the secondary kept waiting for it.
#[test]
fn witness_replaces_a_primary_that_drops_incoming_tcp() {
    run_scenario("c-deaf-tcp", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, WITNESS);
        let clients = site.start_clients("c-deaf-tcp");
        clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);

        let filter = "table inet closed { chain in { type filter hook input priority 0; \
                      iif != lo meta l4proto tcp drop; }; }";
        site.nodes[0].host.run(["nft", filter]);
        clients.wait_for_acks_from("b", 50, REACTION_TIMEOUT);
        wait_for_address_on_first_node(&site, false);

        set_input_policy_drop(&site, false);
        site.wait_in_sync_with_primary(1);
        site.stop_and_assert_no_data_loss(1, clients, None);
    });
}

/// The primary gives up after `suspend_timeout`, and announces that.
#[test]
fn tiebreaker_replaces_a_deaf_primary_that_has_resigned() {
    let setup = Setup {
        tiebreaker: true,
        times: "suspend_timeout = \"5s\"",
        ..Setup::DEFAULT
    };
    assert_deaf_primary_is_replaced("c-deaf-tie", setup, set_input_policy_drop);
}

/// Regression test: after a gap in the heartbeats, the secondary dropped every resignation.
#[test]
fn resignation_is_accepted_after_a_pause_of_the_deaf_primary() {
    run_scenario("c-deaf-pause", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            tiebreaker: true,
            times: "suspend_timeout = \"10s\"",
            ..Setup::DEFAULT
        };
        let site = Site::start_in_sync(lab, setup);
        let clients = site.start_clients("c-deaf-pause");
        clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);

        set_input_policy_drop(&site, true);
        site.nodes[1].wait_for_status("the doubt", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "consent_needed"
        });
        site.nodes[0].freeze_daemon();
        let is_silent = || {
            let status = site.nodes[1].send_daemon_request("status", &json!({}));
            let silence = status.ok()?["nodes"][0]["networks"][0]["silence_seconds"].as_f64()?;
            (silence > 2.0).then_some(())
        };
        assert!(poll_until_some(REACTION_TIMEOUT, is_silent).is_some());
        site.nodes[0].thaw();

        clients.wait_for_acks_from("b", 50, WORK_TIMEOUT);
        site.assert_acked_writes_present(1, &clients.stop());
    });
}

/// The primary misses the announcements of its successor too.
#[test]
fn witness_replaces_a_primary_that_receives_no_frame() {
    assert_deaf_primary_is_replaced("c-deaf-link", WITNESS, |site, is_deaf| {
        site.set_inbound_blocked(0, 0, is_deaf)
    });
}

/// A primary cannot distinguish a restart of the only switch from its own deafness.
#[test]
fn connection_survives_a_withdrawal_without_a_takeover() {
    run_scenario("c-deaf-switch", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, WITNESS);
        let address = (site.virtual_address(), PORT);
        let connect = || TcpStream::connect(address);
        let stream = site.open_hub_network().run_in_namespace(connect);
        let mut stream = stream.unwrap().unwrap();
        stream.set_read_timeout(Some(REACTION_TIMEOUT)).unwrap();

        (0..2).for_each(|node| site.set_port_forwarding(node, 0, false));
        wait_for_address_on_first_node(&site, false);
        // The secondary stays disconnected, so that it cannot win the arbitration.
        site.set_port_forwarding(0, 0, true);
        wait_for_address_on_first_node(&site, true);

        let request = UpdateRequest {
            number: 1,
            register: Register::Log(0),
            version: 1,
            is_removal: false,
            sync: true,
        };
        let mut response = String::new();
        stream
            .write_all(request.to_protocol_line().as_bytes())
            .unwrap();
        BufReader::new(stream).read_line(&mut response).unwrap();
        assert_eq!(response, "ok a\n");
    });
}

#[test]
fn default_cluster_explains_the_outage_and_can_be_promoted() {
    run_scenario("c-deaf-manual", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            has_manual_failover: true,
            ..Setup::DEFAULT
        };
        let mut site = Site::start_in_sync(lab, setup);
        let clients = site.start_clients("c-deaf-manual");
        clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);

        set_input_policy_drop(&site, true);
        site.nodes[1].wait_for_status("the reason", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "lease_at_peer"
        });
        let (code, output) = site.nodes[1].try_run_cli(["status", "--check"]);
        eprintln!("{}", site.nodes[1].try_run_cli(["status"]).1);
        assert_eq!(code, Some(2), "{output}");

        site.power_off(0);
        site.nodes[1].run_cli(["promote", MODULE, "--accept", "outdated"]);
        clients.wait_for_acks_from("b", 50, WORK_TIMEOUT);
        site.assert_acked_writes_present(1, &clients.stop());
    });
}
