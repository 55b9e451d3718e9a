//! A server fails permanently. A new one with an empty disk takes its name and gets an initial sync
//! while the application keeps running.
//!
//! The old disk then returns with its old configuration. It must be refused, serve nothing, and
//! stay unmodified.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::{Value, json};
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{MODULE, Setup, Site, VipMonitor, vip_monitor};
use tests::engine::poll_until_some;
use tests::files::copy_tree;
use tests::lab::run_scenario;
use tests::tree::{Ignore, list_tree_differences};

/// Boots node `a` with its current disk and the other node's configuration, and waits until it is
/// the secondary.
fn rejoin_as_secondary(site: &mut Site, watch: &VipMonitor) {
    site.boot(0);
    site.copy_cluster_config_from_peer(0);
    watch.include_host(0, site.nodes[0].host.init_pid());
    site.nodes[0].start_daemon();
    site.nodes[0].send_local_module_request("start");
    site.wait_in_sync_with_primary(1);
    // Both nodes run the same configuration, including the node that learned of the new server
    // without a restart.
    let same = || {
        site.nodes.iter().all(|node| {
            node.send_daemon_request("status", &json!({}))
                .is_ok_and(|status| all_nodes_have_same_config(&status))
        })
    };
    assert!(
        poll_until_some(REACTION_TIMEOUT, || same().then_some(())).is_some(),
        "{:#}",
        site.nodes[1]
            .send_daemon_request("status", &json!({}))
            .unwrap_or_default()
    );
    // The comparison of the nodes' configurations that `config check` reports must agree with the
    // status.
    for node in &site.nodes {
        let comparison = node
            .send_daemon_request("config-facts", &json!({}))
            .expect("compare the configurations");
        assert_eq!(comparison["unreachable"], json!([]), "{comparison:#}");
        let findings = comparison["findings"]
            .as_array()
            .expect("a list of findings");
        assert!(
            findings
                .iter()
                .all(|finding| finding["subject"] != "cluster"),
            "{comparison:#}"
        );
    }
}

fn all_nodes_have_same_config(status: &Value) -> bool {
    status["nodes"].as_array().is_some_and(|nodes| {
        nodes
            .iter()
            .all(|node| node["config_digest"] == nodes[0]["config_digest"])
    })
}

fn power_off_and_remove_disk(site: &mut Site, watch: &VipMonitor, label: &str) {
    watch.exclude_host(0);
    site.power_off(0);
    site.remove_disk(0, label);
    site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
}

fn is_refused_as_replaced_node(status: &Value) -> bool {
    status["reason_code"] == "replaced"
        && status["state"] == "WAIT"
        && status["reason"]
            .as_str()
            .is_some_and(|reason| reason.contains("as node a on 20"))
}

fn assert_no_engine_running(site: &Site) {
    let node = &site.nodes[0];
    assert_eq!(node.engine_pid(), None, "{:#}", node.module_status());
    assert_not_primary(site);
}

/// Asserts that node `a` is not primary. It may still periodically try to join as secondary.
fn assert_not_primary(site: &Site) {
    let node = &site.nodes[0];
    let status = node.module_status();
    assert!(
        node.application_pid().is_none() && status["state"] != "ALONE" && status["state"] != "PRIM",
        "{status:#}"
    );
    assert!(!vip_monitor::has_address(
        node.host.init_pid(),
        site.virtual_address()
    ));
}

fn run_server_replacement(name: &'static str, setup: Setup) {
    let witness = setup.witness;
    run_scenario(name, SCENARIO_TIMEOUT * 2, move |lab| {
        let mut site = Site::start_in_sync(lab, setup);
        let (clients, watch) = (site.start_clients(name), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        let reason = site.nodes[1]
            .send_daemon_request("node-replace", &json!({ "node": "a" }))
            .expect_err("the server is still running");
        assert!(
            reason.contains("its daemon is still responding"),
            "{reason}"
        );
        crate::console::create_user(&site, 1);
        power_off_and_remove_disk(&mut site, &watch, "former");
        clients.wait_for_acks_from("b", 300, WORK_TIMEOUT);
        let application = site.nodes[1].application_pid();
        let output = site.nodes[1].run_cli(["node", "replace", "a"]);
        assert!(
            output.contains("a is replaced")
                && output.contains(&format!("the replaced node: {MODULE}")),
            "{output}"
        );

        assert!(!site.nodes[0].host.dir.join("config/users.toml").exists());
        rejoin_as_secondary(&mut site, &watch);
        crate::console::wait_for_user(&site, 0);
        clients.wait_for_acks_from("b", 200, WORK_TIMEOUT);
        assert!(
            site.nodes[0]
                .logged_reason_codes()
                .contains(&"in_sync".to_owned())
        );
        power_off_and_remove_disk(&mut site, &watch, "next");

        // Put back the original disk. Its node was primary when it failed, and its recorded state
        // shows no shutdown.
        site.insert_disk(0, "former");
        let before = lab.dir.join("before");
        copy_tree(&site.nodes[0].backing_dir(), &before);
        site.boot(0);
        site.nodes[0].boots = 1;
        watch.include_host(0, site.nodes[0].host.init_pid());
        if witness {
            // Cut the old server off from its peer, so that only the witness, which knows the newer
            // generation, can refuse it.
            site.set_network_cut(0, true);
            site.nodes[0].start_daemon();
            site.nodes[0].wait_for_status("refused by the witness", REACTION_TIMEOUT, |status| {
                status["data"] == "outdated" && status["state"] == "WAIT"
            });
            assert_no_engine_running(&site);
            site.set_network_cut(0, false);
        } else {
            site.nodes[0].start_daemon();
        }
        site.nodes[0].wait_for_status(
            "aware that it was replaced",
            REACTION_TIMEOUT,
            is_refused_as_replaced_node,
        );
        assert_no_engine_running(&site);
        site.nodes[1].wait_for_status("aware of the old server", REACTION_TIMEOUT, |_| {
            site.nodes[1]
                .logged_reason_codes()
                .contains(&"replaced_returned".to_owned())
        });
        assert!(
            site.nodes[0]
                .logged_reason_codes()
                .contains(&"replaced".to_owned())
        );
        let reason = site.nodes[0]
            .send_daemon_request(
                "promote",
                &json!({ "module": MODULE, "node": "a", "accept": "outdated" }),
            )
            .expect_err("replaced");
        assert!(
            reason.contains(&format!("cannot promote {MODULE}"))
                && reason.contains("this server was replaced"),
            "{reason}"
        );
        // The old server remembers that it was replaced, even if it restarts and can reach no other
        // node.
        site.set_links_up(0, false);
        site.nodes[0].kill_daemon();
        site.nodes[0].start_daemon();
        site.nodes[0].wait_for_status(
            "still aware that it was replaced",
            REACTION_TIMEOUT,
            is_refused_as_replaced_node,
        );
        assert_no_engine_running(&site);
        clients.wait_for_acks_from("b", 200, WORK_TIMEOUT);
        let found =
            list_tree_differences(&before, &site.nodes[0].backing_dir(), &Ignore::default());
        assert!(
            found.is_empty(),
            "the old disk was modified:\n{}",
            found.join("\n")
        );
        watch.exclude_host(0);
        site.power_off(0);
        site.remove_disk(0, "former");

        // The old disk is also refused under the new configuration.
        site.insert_disk(0, "former");
        site.boot(0);
        site.copy_cluster_config_from_peer(0);
        watch.include_host(0, site.nodes[0].host.init_pid());
        site.nodes[0].start_daemon();
        let refused = |_: &Value| {
            site.nodes[0]
                .send_module_request("read-log", json!({ "count": 1000 }))
                .to_string()
                .contains("the secondary's disk was replaced")
        };
        site.nodes[0].wait_for_status("refused because of its disk", REACTION_TIMEOUT, refused);
        assert_not_primary(&site);
        let found =
            list_tree_differences(&before, &site.nodes[0].backing_dir(), &Ignore::default());
        assert!(
            found.is_empty(),
            "the old disk was modified:\n{}",
            found.join("\n")
        );
        watch.exclude_host(0);
        site.power_off(0);
        site.remove_disk(0, "former");

        // The replacement disk needs only an incremental resync.
        site.insert_disk(0, "next");
        rejoin_as_secondary(&mut site, &watch);
        clients.wait_for_acks_from("b", 200, WORK_TIMEOUT);
        assert_eq!(
            site.nodes[1].application_pid(),
            application,
            "the application was stopped"
        );
        assert_eq!(clients.stats().by_node.len(), 2);
        site.stop_and_assert_no_data_loss(1, clients, Some(watch));
    });
}

#[test]
fn server_is_replaced_without_a_quorum() {
    run_server_replacement("c-replaced", Setup::default());
}

#[test]
fn server_is_replaced_with_a_witness() {
    run_server_replacement(
        "c-replaced-witness",
        Setup {
            witness: true,
            ..Setup::default()
        },
    );
}
