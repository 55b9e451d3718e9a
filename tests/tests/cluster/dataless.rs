//! A mirror without data, imported from keepalived, does not wait for a newer replica. With a
//! witness or etcd, it still has at most one primary.

use crate::SCENARIO_TIMEOUT;
use serde_json::json;
use std::fs;
use std::sync::Arc;
use tests::cluster::vip_monitor::has_address;
use tests::cluster::{MODULE, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::{Lab, run_scenario};

fn start_imported_pair(lab: &Arc<Lab>, setup: Setup) -> Site {
    let mut site = Site::create_without_starting(lab, setup);
    site.keep_config_at_boot();
    let file = lab.dir.join("keepalived.conf").display().to_string();
    let address = site.virtual_address();
    let instance = format!(
        "vrrp_instance {MODULE} {{\nnopreempt\nvirtual_ipaddress {{\n{address}/24\n}}\n}}\n"
    );
    fs::write(&file, instance).expect("write keepalived.conf");
    for node in &site.nodes {
        fs::remove_dir_all(node.config_file(&format!("modules/{MODULE}")))
            .expect("remove the default module");
        node.run_cli(["import", "keepalived", &file]);
        node.run_cli(["config", "check"]);
    }
    site.perform_first_start();
    site
}

fn holds_address(site: &Site, node: usize) -> bool {
    has_address(site.nodes[node].host.init_pid(), site.virtual_address())
}

fn wait_serving_alone(site: &Site, node: usize) {
    let status = site.nodes[node].wait_phase("Alone", REACTION_TIMEOUT);
    poll_until_some(REACTION_TIMEOUT, || holds_address(site, node).then_some(()))
        .expect("the node holds the virtual IP");
    assert_eq!(status["summary"]["data_loss"], "", "{status:#}");
}

fn wait_healthy(site: &Site, primary: usize) {
    site.wait_in_sync_with_primary(primary);
    assert!(holds_address(site, primary) && !holds_address(site, 1 - primary));
    for node in &site.nodes {
        let status = node.wait_for_status("a healthy pair", REACTION_TIMEOUT, |status| {
            status["summary"]["level"] == "ok"
        });
        assert_eq!(status["conflict_copies"], json!([]));
    }
}

/// Powers both nodes off, without letting either notice the loss of the other.
fn cut_power(site: &mut Site) {
    site.nodes.iter().for_each(|node| node.freeze());
    (0..2).for_each(|node| site.set_links_up(node, false));
    (0..2).for_each(|node| site.power_off(node));
}

#[test]
fn without_a_quorum_either_node_starts_alone() {
    run_scenario("c-dataless", SCENARIO_TIMEOUT, |lab| {
        let mut site = start_imported_pair(lab, Setup::DEFAULT);
        cut_power(&mut site);
        site.power_on(1);
        wait_serving_alone(&site, 1);
        site.power_off(1);
        site.power_on(0);
        wait_serving_alone(&site, 0);
        site.power_on(1);
        wait_healthy(&site, 0);

        // This time, `b` has recorded that it is outdated.
        site.nodes[0].run_cli(["stop", MODULE, "--node", "b"]);
        wait_serving_alone(&site, 0);
        site.power_off(0);
        site.nodes[1].send_local_module_request("start");
        wait_serving_alone(&site, 1);
    });
}

#[test]
fn with_a_witness_only_one_node_starts() {
    assert_only_one_node_starts(
        "c-dataless-witness",
        Setup {
            witness: true,
            ..Setup::DEFAULT
        },
    );
}

#[test]
fn with_etcd_only_one_node_starts() {
    const SLOW: testbed::SlowSuite = testbed::SlowSuite {
        name: "a module without data, with etcd",
        files: &[],
    };
    if !SLOW.should_run() {
        return;
    }
    assert_only_one_node_starts(
        "c-dataless-etcd",
        Setup {
            witness: true,
            etcd: true,
            ..Setup::DEFAULT
        },
    );
}

fn assert_only_one_node_starts(name: &'static str, setup: Setup) {
    run_scenario(name, SCENARIO_TIMEOUT, |lab| {
        let mut site = start_imported_pair(lab, setup);
        cut_power(&mut site);
        site.power_on(1);
        wait_serving_alone(&site, 1);

        site.boot(0);
        site.set_network_cut(0, true);
        let monitor = site.start_vip_monitor();
        site.nodes[0].start_daemon();
        site.nodes[0].wait_for_status("the witness's refusal", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "lease_at_peer"
        });

        // The newer node consents once it is stopped.
        site.nodes[1].run_cli(["stop", MODULE, "--node", "b"]);
        site.set_network_cut(0, false);
        wait_serving_alone(&site, 0);
        site.nodes[1].send_local_module_request("start");
        wait_healthy(&site, 0);
        monitor.stop().assert_vip_never_on_both_hosts();
    });
}

#[test]
fn data_is_added_and_removed_only_while_the_module_is_stopped() {
    run_scenario("c-dataless-apply", SCENARIO_TIMEOUT, |lab| {
        let site = start_imported_pair(lab, Setup::DEFAULT);
        let node = &site.nodes[0];
        for command in [
            ["backup", MODULE, "--timeout", "1m"],
            ["restore", MODULE, "--from", "/"],
        ] {
            let (code, text) = node.try_run_cli(command);
            assert!(
                code == Some(2) && text.contains("no replicated data"),
                "{text}"
            );
        }
        node.run_cli(["verify", MODULE]);

        let apply = |old: &str, new: &str| {
            node.edit_module(|text| text.replace(old, new));
            let (code, text) = node.try_run_cli(["config", "apply", "--yes"]);
            assert!(code == Some(3) && text.contains("stop"), "{text}");
            node.run_cli(["stop", MODULE]);
            node.run_cli(["config", "apply", "--yes"]);
            for node in &site.nodes {
                node.send_local_module_request("start");
            }
        };
        let with_data = format!("replicate = [{{ directory = {:?} }}]", lab.dir.join("data"));
        fs::write(site.nodes[1].backing_dir().join("file"), "content").unwrap();
        apply("replicate = []", &with_data);
        // Having been the primary says nothing about which node has the files.
        node.wait_for_status("a first start", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "first_start"
        });
        node.run_cli(["promote", MODULE, "--node", "b", "--accept", "first"]);
        wait_healthy(&site, 1);

        apply(&with_data, "replicate = []");
        wait_healthy(&site, site.wait_for_primary());
        for node in &site.nodes {
            assert_eq!(
                fs::read(node.backing_dir().join("file")).unwrap(),
                b"content"
            );
        }
    });
}
