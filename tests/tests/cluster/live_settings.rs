//! Timings, the resync rate limit and node addresses change while the primary keeps running.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use std::fs;
use std::net::Ipv4Addr;
use tests::cluster::{Clients, MODULE, Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// Replaces `old` by `new` in a configuration file of both nodes.
fn edit_on_both_nodes(site: &Site, file: &str, old: &str, new: &str) {
    for node in &site.nodes {
        let path = node.host.dir.join("config").join(file);
        let text = fs::read_to_string(&path).expect("read the configuration");
        assert!(text.contains(old), "{text}");
        fs::write(path, text.replace(old, new)).expect("write the configuration");
    }
}

/// Returns the PIDs of the primary's engine and application. A secondary restarts its engine
/// whenever the primary has continued without it.
pub fn list_pids(site: &Site) -> [Option<i32>; 2] {
    [site.nodes[0].engine_pid(), site.nodes[0].application_pid()]
}

/// Returns the local address of each connection from the primary's node to the secondary's.
fn list_connections(site: &Site) -> Vec<String> {
    let sockets = site.nodes[0]
        .host
        .run(["ss", "-Htn", "state", "established", "dport", "7400"]);
    let read_local_address = |line: &str| line.split_whitespace().nth(2).map(str::to_owned);
    sockets.lines().filter_map(read_local_address).collect()
}

/// Returns the generation of the primary's data, which changes whenever it loses a session.
pub fn read_generation(site: &Site) -> String {
    let status = site.nodes[0].query_engine("status");
    status.expect("the engine's status")["generation"].to_string()
}

/// Waits until the pair is in sync again in a generation other than `previous`.
pub fn wait_for_new_session(site: &Site, previous: &str) {
    let is_renewed = || {
        let status = site.nodes[0].query_engine("status").ok()?;
        let generation = status["generation"].to_string();
        (generation != previous && status["reason_code"] == "in_sync").then_some(())
    };
    poll_until_some(REACTION_TIMEOUT, is_renewed).expect("the session is reopened");
    site.wait_in_sync_with_primary(0);
}

fn assert_nothing_pending(site: &Site) {
    for node in &site.nodes {
        let is_applied = || {
            (!node
                .try_run_cli(["status", "--json"])
                .1
                .contains("config_not_applied"))
            .then_some(())
        };
        poll_until_some(REACTION_TIMEOUT, is_applied).expect("every process uses the files");
    }
}

/// Prints the longest pause that the clients have seen since the previous call.
pub fn report_longest_gap(clients: &Clients, step: &str) {
    clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
    eprintln!("{step}: longest gap {:?}", clients.stats().longest_gap);
    clients.reset_ack_timing_stats();
}

/// Restarts the secondary's engine, and checks that a failover then loses nothing.
fn restart_secondary_and_fail_over(mut site: Site, clients: Clients) {
    clients.speed_up(WORK_TIMEOUT);
    site.nodes[1].send_local_module_request("stop");
    site.nodes[1].wait_state("STOP", REACTION_TIMEOUT);
    site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
    site.nodes[1].send_local_module_request("start");
    site.wait_in_sync_with_primary(0);
    site.power_off(0);
    clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);
    site.assert_acked_writes_present(1, &clients.stop());
}

/// Adds or deletes an address on a node's first network.
fn change_address(site: &Site, index: usize, verb: &str, address: Ipv4Addr) {
    let (host, device) = (&site.nodes[index].host, site.node_interface(index, 0));
    // Otherwise, deleting the first address of a subnet deletes the others too.
    let setting = format!("/proc/sys/net/ipv4/conf/{device}/promote_secondaries");
    host.run(["sh", "-c", &format!("echo 1 > {setting}")]);
    host.run([
        "ip",
        "address",
        verb,
        &format!("{address}/24"),
        "dev",
        &device,
    ]);
}

fn replace_configured_address(site: &Site, old: Ipv4Addr, new: Ipv4Addr) {
    edit_on_both_nodes(
        site,
        "cluster.toml",
        &format!("\"{old}\""),
        &format!("\"{new}\""),
    );
}

/// Regression test: after a node's address had changed, replication never reconnected.
#[test]
fn addresses_of_both_nodes_change_while_the_primary_keeps_running() {
    run_scenario("c-live-address", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            witness: true,
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let (clients, pids) = (site.start_clients("c-live-address"), list_pids(&site));
        report_longest_gap(&clients, "start");
        for index in [1, 0] {
            let (old, new) = (
                site.node_address(index, 0),
                site.host_address(21 + index as u8),
            );
            let generation = read_generation(&site);
            change_address(&site, index, "add", new);
            replace_configured_address(&site, old, new);
            site.nodes[index].reexecute_daemon();
            // The daemons now miss each other's heartbeats. Closing the session would make the
            // secondary take over.
            let has_lost_primary = || {
                let status = site.nodes[1]
                    .send_daemon_request("status", &json!({}))
                    .ok()?;
                (status["nodes"][0]["reachable"] == false).then_some(())
            };
            poll_until_some(REACTION_TIMEOUT, has_lost_primary).expect("heartbeats are lost");
            report_longest_gap(&clients, "one daemon restarted");
            assert_eq!(read_generation(&site), generation);

            site.nodes[1 - index].reexecute_daemon();
            wait_for_new_session(&site, &generation);
            // Writes are acknowledged in the same generation only if the session has left the old
            // address.
            let generation = read_generation(&site);
            change_address(&site, index, "delete", old);
            report_longest_gap(&clients, "address changed");
            site.wait_in_sync_with_primary(0);
            assert_eq!(read_generation(&site), generation);
        }
        assert_eq!(list_pids(&site), pids);
        clients.slow_down();
        assert_nothing_pending(&site);
        restart_secondary_and_fail_over(site, clients);
    });
}

/// Without a quorum, the primary's writes are suspended until the secondary consents.
#[test]
fn suspended_primary_finds_the_secondary_at_its_new_address() {
    run_scenario("c-live-moved", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            times: "suspend_timeout = \"10m\"",
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let (clients, pids) = (site.start_clients("c-live-moved"), list_pids(&site));
        site.nodes[0].send_module_request("failover", json!({ "on": false }));
        let (old, new) = (site.node_address(1, 0), site.host_address(22));
        let generation = read_generation(&site);
        change_address(&site, 1, "add", new);
        change_address(&site, 1, "delete", old);
        let is_suspended = || {
            let view = site.nodes[0].query_engine_view().ok()?;
            (view["reason_code"] == "suspended").then_some(())
        };
        poll_until_some(REACTION_TIMEOUT, is_suspended).expect("the primary suspends its writes");
        replace_configured_address(&site, old, new);
        site.nodes.iter().for_each(Node::reexecute_daemon);
        site.nodes[0].send_module_request("failover", json!({ "on": true }));
        wait_for_new_session(&site, &generation);
        assert_eq!(list_pids(&site), pids);
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

#[test]
fn running_engines_adopt_the_degrade_timeout() {
    run_scenario("c-live-degrade", SCENARIO_TIMEOUT, |lab| {
        const SHORT: &str = "degrade = \"2s\"\npromote = \"3s\"\nsuspend_timeout = \"2h\"";
        const LONG: &str = "degrade = \"30m\"\npromote = \"31m\"\nsuspend_timeout = \"2h\"";
        let setup = Setup {
            witness: true,
            times: LONG,
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let (clients, pids) = (site.start_clients("c-live-degrade"), list_pids(&site));
        report_longest_gap(&clients, "start");
        let generation = read_generation(&site);
        clients.slow_down();
        edit_on_both_nodes(&site, "cluster.toml", LONG, SHORT);

        // The session keeps its timeout until both nodes have the new one.
        site.nodes[0].reexecute_daemon();
        let is_reported = || {
            let output = site.nodes[0].try_run_cli(["status", "--json"]).1;
            output
                .contains("still uses an earlier key, address or timeout")
                .then_some(())
        };
        poll_until_some(REACTION_TIMEOUT, is_reported).expect("the status reports the session");
        assert_eq!(read_generation(&site), generation);
        clients.speed_up(WORK_TIMEOUT);
        site.nodes[1].reexecute_daemon();
        wait_for_new_session(&site, &generation);
        report_longest_gap(&clients, "timings changed");
        assert_eq!(list_pids(&site), pids);
        clients.slow_down();
        assert_nothing_pending(&site);
        clients.speed_up(WORK_TIMEOUT);

        // Neither engine would notice the silence within the old timeout. The hosts still
        // acknowledge TCP segments, so no other timeout applies.
        for (frozen, code) in [(1, "peer_timeout"), (0, "primary_timeout")] {
            let generation = read_generation(&site);
            site.nodes[0].send_module_request("failover", json!({ "on": false }));
            site.nodes[frozen].freeze();
            let has_timed_out = || {
                let view = site.nodes[1 - frozen].query_engine_view().ok()?;
                (view["session"] == false && view["reason_code"] == code).then_some(())
            };
            poll_until_some(REACTION_TIMEOUT, has_timed_out).expect(code);
            site.nodes[frozen].thaw();
            site.nodes[0].send_module_request("failover", json!({ "on": true }));
            wait_for_new_session(&site, &generation);
        }
        restart_secondary_and_fail_over(site, clients);
    });
}

#[test]
fn running_resync_adopts_the_rate_limit() {
    run_scenario("c-live-rate", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            witness: true,
            resync_max_rate: Some("10KiB/s"),
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let clients = site.start_clients("c-live-rate");
        site.nodes[1].send_local_module_request("stop");
        site.nodes[1].wait_state("STOP", REACTION_TIMEOUT);
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        // At the initial limit, this takes half an hour.
        let content: Vec<u8> = (0..18_u32 << 20).map(|at| (at % 251) as u8).collect();
        fs::write(site.nodes[0].mounted_dir().join("large"), content).expect("write a file");
        site.nodes[1].send_local_module_request("start");
        let is_sending = || {
            let status = site.nodes[0].query_engine("status").ok()?;
            (status["resync"]["bytes_sent"].as_u64()? > 0).then_some(())
        };
        poll_until_some(REACTION_TIMEOUT, is_sending).expect("the resync starts");
        // Regression test: the daemon read the progress only every 20 s.
        let mut reports = std::collections::BTreeSet::new();
        let has_advanced = || {
            reports.insert(site.nodes[0].module_status()["resync"].to_string());
            (reports.len() > 3).then_some(())
        };
        poll_until_some(REACTION_TIMEOUT, has_advanced).expect("the status follows the resync");
        report_longest_gap(&clients, "start");
        let (engine, connections) = (site.nodes[0].engine_pid(), list_connections(&site));

        let file = format!("modules/{MODULE}/module.toml");
        edit_on_both_nodes(&site, &file, "10KiB/s", "100MiB/s");
        site.nodes.iter().for_each(Node::reexecute_daemon);
        site.wait_in_sync_with_primary(0);
        report_longest_gap(&clients, "rate limit changed");
        assert_eq!(site.nodes[0].engine_pid(), engine);
        // Only the connections of the session survive the restart of the daemons.
        let remaining = list_connections(&site);
        let kept = connections.iter().filter(|one| remaining.contains(one));
        assert!(kept.count() >= 2, "{connections:?}, {remaining:?}");
        clients.slow_down();
        assert_nothing_pending(&site);
        restart_secondary_and_fail_over(site, clients);
    });
}
