//! `ack = "async"`: the primary's host is lost with flushed writes that it has not sent. An
//! operator decides on the failover and is shown the possible loss.

use crate::common::throttle_incoming_data;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::Value;
use std::fs::{self, File};
use std::io::Write;
use std::sync::Arc;
use tests::cluster::{MODULE, REACTION_TIMEOUT, Setup, Site};
use tests::lab::{Lab, run_scenario};

/// Returns a cluster whose primary `a` was powered off after flushing the file `late`, which `b`
/// lacks.
fn setup_async_cluster_and_power_off_primary(lab: &Arc<Lab>) -> Site {
    let mut site = Site::create_without_starting(
        lab,
        Setup {
            ack: "async",
            ..Setup::default()
        },
    );
    site.nodes.iter_mut().for_each(|node| node.start_daemon());
    site.nodes[0].run_cli(["promote", MODULE, "--accept", "first"]);
    wait_in_sync(&site, 0);
    assert!(
        query_status_text(&site, 0).contains("an operator must decide"),
        "{}",
        query_status_text(&site, 0)
    );
    assert!(
        query_status_text(&site, 0).contains("s behind"),
        "{}",
        query_status_text(&site, 0)
    );
    let clients = site.start_clients("ack-async");
    clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
    site.set_inbound_blocked(1, 0, true);
    flush_unreplicated_file_on_primary(&site);
    site.power_off(0);
    site.set_inbound_blocked(1, 0, false);
    clients.stop();
    assert!(!site.nodes[1].backing_dir().join("late").exists());
    site.nodes[1].wait_for_status(
        "a request for an operator's decision",
        REACTION_TIMEOUT,
        |status| status["reason_code"] == "may_lag",
    );
    site
}

fn wait_in_sync(site: &Site, primary: usize) {
    site.nodes[primary].wait_phase("Prim", REACTION_TIMEOUT);
    site.nodes[1 - primary].wait_phase("Second", REACTION_TIMEOUT);
    site.nodes[1 - primary].wait_lease_holder("quorum", REACTION_TIMEOUT);
    site.nodes[primary].wait_for_status(
        "the asynchronous in-sync status",
        REACTION_TIMEOUT,
        |status| {
            // A conflict copy is a warning, which would hide that status.
            site.nodes[primary].try_run_cli(["acknowledge", "conflict_copies"]);
            status["summary"]["code"] == "asynchronous"
        },
    );
}

fn flush_unreplicated_file_on_primary(site: &Site) {
    let mut file = File::create(site.nodes[0].mounted_dir().join("late")).expect("create");
    file.write_all(b"flushed").expect("write");
    file.sync_all()
        .expect("an async flush does not wait for the secondary");
}

fn assert_unreplicated_file_in_conflict_copy(site: &Site) {
    let kept = site.nodes[0].run_cli(["conflicts", MODULE, "--json"]);
    let kept: Value = serde_json::from_str(&kept).expect("JSON");
    let tree = kept["conflict_copies"][0]["path"]
        .as_str()
        .unwrap_or_else(|| panic!("there is no conflict copy: {kept}"));
    let tree = site.nodes[0]
        .host
        .path_from_test_process(std::path::Path::new(tree));
    assert_eq!(
        fs::read_to_string(tree.join("late")).expect("the file is in the conflict copy"),
        "flushed"
    );
    let response =
        crate::console::call_api_as_admin(site, 1, &format!("modules/{MODULE}/conflicts"), &[]);
    assert!(
        response["conflict_copies"][0]["newest_files"][0]["name"].is_string(),
        "{response}"
    );
    let lag = || {
        let path = format!("modules/{MODULE}/lag");
        crate::console::call_api_as_admin(site, 0, &path, &[])["lag"]["bytes"].as_u64()
    };
    tests::engine::poll_until_some(REACTION_TIMEOUT, lag)
        .expect("the secondary's console reports the replication lag");
}

fn query_status_text(site: &Site, node_index: usize) -> String {
    site.nodes[node_index].try_run_cli(["status", MODULE]).1
}

#[test]
fn operator_promotes_lagging_secondary() {
    run_scenario("c-async", SCENARIO_TIMEOUT, |lab| {
        let mut site = setup_async_cluster_and_power_off_primary(lab);
        let b = &site.nodes[1];
        assert!(
            query_status_text(&site, 1)
                .contains("`understudy promote ledger --node b --accept outdated`"),
            "{}",
            query_status_text(&site, 1)
        );
        let (code, refused) = b.try_run_cli(["promote", MODULE]);
        assert!(
            code != Some(0) && refused.contains("--accept outdated"),
            "{code:?} {refused}"
        );
        let (code, response) = b.try_run_cli(["promote", MODULE, "--accept", "outdated"]);
        assert!(
            code == Some(0) && response.contains("up to 1 s and 16.0 MiB"),
            "{code:?} {response}"
        );
        b.wait_state("ALONE", REACTION_TIMEOUT);
        fs::write(b.mounted_dir().join("after"), "continued").expect("write");

        site.power_on(0);
        wait_in_sync(&site, 1);
        assert_unreplicated_file_in_conflict_copy(&site);

        // A clean switchover loses nothing and needs no confirmation.
        fs::write(site.nodes[1].mounted_dir().join("last"), "moves along").expect("write");
        site.nodes[1].run_cli(["swap", MODULE]);
        wait_in_sync(&site, 0);
        assert_eq!(
            fs::read_to_string(site.nodes[0].mounted_dir().join("last"))
                .expect("the file was replicated"),
            "moves along"
        );

        // Automatic failover can still be enabled, but the status after such a failover must not
        // claim that no data was lost.
        site.nodes[0].run_cli(["failover", "on", MODULE]);
        site.nodes[0].wait_for_status("failover readiness", REACTION_TIMEOUT, |status| {
            status["can_fail_over"]["now"] == true
        });
        site.power_off(0);
        site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
        let text = query_status_text(&site, 1);
        assert!(
            text.contains("may be missing") && !text.contains("No acknowledged writes were lost"),
            "{text}"
        );
        site.power_on(0);
        site.nodes[1].wait_phase("Prim", REACTION_TIMEOUT);
        site.stop_module_on_both_nodes();
        site.assert_trees_equal();
    });
}

/// Regression test: the secondary took over as soon as it learned that the primary had lost power,
/// and the primary's flushed writes were replaced.
#[test]
fn rebooted_primary_resumes_if_secondary_was_not_promoted() {
    run_scenario("c-async-back", SCENARIO_TIMEOUT, |lab| {
        let mut site = setup_async_cluster_and_power_off_primary(lab);
        site.power_on(0);
        wait_in_sync(&site, 0);
        assert_eq!(
            fs::read_to_string(site.nodes[0].mounted_dir().join("late"))
                .expect("the flushed file exists"),
            "flushed"
        );
        site.stop_module_on_both_nodes();
        site.assert_trees_equal();
    });
}

#[test]
fn slow_link_is_reported_as_congestion() {
    run_scenario("c-async-slow", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(
            lab,
            Setup {
                ack: "async",
                profile: "virtual",
                ..Setup::default()
            },
        );
        site.nodes.iter_mut().for_each(|node| node.start_daemon());
        site.nodes[0].run_cli(["promote", MODULE, "--accept", "first"]);
        wait_in_sync(&site, 0);
        throttle_incoming_data(&site.nodes[1]);
        site.nodes[0].wait_for_status("congested", WORK_TIMEOUT, |status| {
            let congested = status["summary"]["code"] == "congested";
            congested
                || fs::write(site.nodes[0].mounted_dir().join("large"), vec![7; 1 << 20]).is_err()
        });
        let text = query_status_text(&site, 0);
        assert!(
            text.contains("throttled") && text.contains("s behind"),
            "{text}"
        );
        site.nodes[1].host.run(["nft", "delete table ip slow"]);
        site.nodes[0].wait_for_status("the end of the congestion", WORK_TIMEOUT, |status| {
            status["summary"]["code"] == "asynchronous"
        });
    });
}

/// Regression test: the engine of an isolated primary exited by itself instead of crashing, so its
/// last flushed writes were treated as unacknowledged and reverted.
#[test]
fn flushed_writes_of_isolated_primary_are_saved_as_conflict_copy() {
    run_scenario("c-async-cut", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(
            lab,
            Setup {
                ack: "async",
                witness: true,
                ..Setup::default()
            },
        );
        site.nodes.iter_mut().for_each(|node| node.start_daemon());
        site.nodes[0].run_cli(["promote", MODULE, "--accept", "first"]);
        wait_in_sync(&site, 0);
        site.nodes[0].run_cli(["failover", "on", MODULE]);
        site.wait_in_sync_with_primary(0);
        site.nodes[0].run_cli(["sync", MODULE]);
        site.set_links_up(0, false);
        flush_unreplicated_file_on_primary(&site);
        site.nodes[1].wait_phase("Alone", WORK_TIMEOUT);
        site.set_links_up(0, true);
        site.wait_in_sync_with_primary(1);
        assert_unreplicated_file_in_conflict_copy(&site);
    });
}

#[test]
fn switchover_waits_for_a_lagging_secondary() {
    const SLOW: testbed::SlowSuite = testbed::SlowSuite {
        name: "switchover over a slow link",
        files: &[],
    };
    if !SLOW.should_run() {
        return;
    }
    run_scenario("c-async-swap", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            ack: "async",
            profile: "virtual",
            ..Setup::default()
        };
        let mut site = Site::create_without_starting(lab, setup);
        site.nodes.iter_mut().for_each(|node| node.start_daemon());
        let [a, b] = &site.nodes;
        a.run_cli(["promote", MODULE, "--accept", "first"]);
        wait_in_sync(&site, 0);
        throttle_incoming_data(b);
        let content = tests::files::patterned_bytes(3 << 19);
        fs::write(a.mounted_dir().join("late"), &content).expect("write");
        a.run_cli(["swap", MODULE]);
        wait_in_sync(&site, 1);
        assert!(fs::read(b.mounted_dir().join("late")).expect("read") == content);
    });
}
