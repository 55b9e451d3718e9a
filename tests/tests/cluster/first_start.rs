//! No node becomes primary until the operator chooses the source. The pair then serves, replicates,
//! stops and starts normally.
//!
//! If the other node appears to have the correct files, the operator is warned first. Replaced
//! files are saved as a conflict copy.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::{Value, json};
use std::fs;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{MODULE, Node, Setup, Site};
use tests::lab::run_scenario;

#[test]
fn operator_chooses_initial_sync_source_only_once() {
    run_scenario("c-first", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        site.nodes.iter_mut().for_each(Node::start_daemon);
        site.nodes[0].send_module_request("start", json!({}));
        for node in &site.nodes {
            let status =
                node.wait_for_status("waiting for the first start", REACTION_TIMEOUT, |status| {
                    status["reason_code"] == "first_start"
                });
            assert_eq!(
                status["data"], "",
                "a node without a replica has no data state"
            );
        }
        site.nodes[1].send_module_request("promote", json!({ "accept": "first" }));
        site.wait_in_sync_with_primary(1);
        let clients = site.start_clients("c-first");
        clients.wait_for_acks(300, WORK_TIMEOUT);
        let acked = clients.stop();
        site.stop_module_on_both_nodes();
        site.assert_trees_equal();
        // After the first start, the node whose data is the source need not be chosen again.
        site.nodes[0].send_module_request("start", json!({}));
        // Both nodes are up to date, so the first to request promotion becomes primary.
        let primary = site.wait_for_primary();
        site.wait_in_sync_with_primary(primary);
        site.assert_acked_writes_present(primary, &acked);
        site.stop_and_assert_replicas_have_acked_writes(&acked);
    });
}

/// Waits until both nodes report `count` conflict copies on `b`, and returns them.
fn wait_for_conflict_copies(site: &Site, count: usize) -> Value {
    let has_copies = |status: &Value| {
        let copies = status["conflict_copies"]
            .as_array()
            .filter(|copies| copies.len() == count);
        copies.is_some_and(|copies| {
            copies
                .iter()
                .all(|copy| copy["node"] == "b" && copy["moving"].is_null())
        })
    };
    site.nodes
        .iter()
        .map(|node| {
            node.wait_for_status(
                "reporting the conflict copies",
                REACTION_TIMEOUT,
                has_copies,
            )["conflict_copies"]
                .take()
        })
        .last()
        .expect("there are two nodes")
}

/// Regression test: with the wrong node as the source, the first start replaced the good files with
/// an empty tree in 1.5 s and preserved none of them.
#[test]
fn wrong_initial_sync_source_is_refused_and_replaced_files_are_preserved() {
    run_scenario("c-wrong-side", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        let good = site.nodes[1].backing_dir();
        fs::create_dir(good.join("deep")).expect("create a directory");
        fs::write(good.join("deep/one"), "the only copy").expect("write a file");
        fs::write(good.join("two"), "of it").expect("write a file");
        site.nodes.iter_mut().for_each(Node::start_daemon);
        site.nodes[0].send_module_request("start", json!({}));
        for node in &site.nodes {
            node.wait_for_status("waiting for the first start", REACTION_TIMEOUT, |status| {
                status["reason_code"] == "first_start"
            });
        }
        let (code, output) = site.nodes[0].try_run_cli(["promote", MODULE, "--accept", "first"]);
        assert_eq!(code, Some(3), "{output}");
        for expected in [
            "a: no files",
            "b: 2 files, 18 B",
            "--node b --accept first`",
            "--node a --accept first --replace b`",
        ] {
            assert!(
                output.contains(expected),
                "`{expected}` is missing: {output}"
            );
        }
        assert_eq!(
            fs::read_to_string(good.join("deep/one")).expect("untouched"),
            "the only copy"
        );

        site.nodes[0].run_cli(["promote", MODULE, "--accept", "first", "--replace", "b"]);
        site.wait_in_sync_with_primary(0);
        assert!(!good.join("two").exists());
        let copies = wait_for_conflict_copies(&site, 1);
        assert_eq!(
            (&copies[0]["files"], &copies[0]["whole"]),
            (&json!(2), &json!(true))
        );
        let id = copies[0]["id"].as_str().expect("an ID").to_owned();
        // Export the conflict copy, which is on `b`, using the command line on `a`.
        let export_dir = site.nodes[1].host.dir.join("old");
        let output = site.nodes[0].run_cli([
            "conflicts",
            MODULE,
            "export",
            &id,
            export_dir.to_str().expect("a UTF-8 path"),
        ]);
        assert!(
            output.contains("on b contains the complete directory tree"),
            "{output}"
        );
        assert_eq!(
            fs::read_to_string(export_dir.join("deep/one")).expect("copied"),
            "the only copy"
        );
        // The copies are also listed while the module is stopped.
        site.stop_module_on_both_nodes();
        wait_for_conflict_copies(&site, 1);
        let output = site.nodes[0].run_cli(["conflicts", MODULE]);
        assert!(output.contains(&id) && output.contains("on b"), "{output}");
        site.nodes[0].send_module_request("start", json!({}));
        let primary = site.wait_for_primary();
        site.wait_in_sync_with_primary(primary);
        site.nodes[0].run_cli(["conflicts", MODULE, "remove", &id]);
        wait_for_conflict_copies(&site, 0);
        site.stop_module_on_both_nodes();
        site.assert_trees_equal();
    });
}
