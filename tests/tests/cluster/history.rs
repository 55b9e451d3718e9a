//! The history and the free space of a mirror, as the console's API returns them.

use crate::console::call_api_as_admin;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::{Value, json};
use std::fs::File;
use std::io::Write;
use std::time::Duration;
use testbed::SlowSuite;
use tests::cluster::{MODULE, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// The test waits for several samples, which are 10 s apart.
const SUITE: SlowSuite = SlowSuite {
    name: "history",
    files: &[],
};
const DISK_MEGABYTES: u64 = 128;
const FILE_BYTES: u64 = 32 << 20;

fn query_history(site: &Site, node_index: usize) -> Value {
    call_api_as_admin(site, node_index, &format!("modules/{MODULE}/history"), &[])
}

fn wait_for_history(site: &Site, node_index: usize, is_done: impl Fn(&Value) -> bool) -> Value {
    let poll = || {
        // Each query starts several processes.
        std::thread::sleep(Duration::from_millis(500));
        Some(query_history(site, node_index)).filter(&is_done)
    };
    poll_until_some(2 * WORK_TIMEOUT, poll)
        .unwrap_or_else(|| panic!("unexpected history: {}", query_history(site, node_index)))
}

/// Returns the throughput of each sample that was taken under load.
fn list_busy_samples(history: &Value) -> Vec<u64> {
    history["samples"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|sample| sample["commit_latency"].as_f64() > Some(0.0))
        .filter(|sample| sample["lag_bytes"].is_u64())
        .filter_map(|sample| sample["throughput"].as_u64().filter(|rate| *rate > 0))
        .collect()
}

fn find_space(history: &Value, node: &str, key: &str) -> Option<u64> {
    let mut all = history["space"].as_array()?.iter();
    all.find(|space| space["node"] == node)?[key].as_u64()
}

#[test]
fn history_continues_after_a_switchover_and_reports_free_space() {
    if !SUITE.should_run() {
        return;
    }
    run_scenario("c-history", 2 * SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            small_disk: Some((0, DISK_MEGABYTES)),
            ..Setup::default()
        };
        let mut site = Site::start_in_sync(lab, setup);
        let clients = site.start_clients("history");
        clients.slow_down();

        // The secondary returns the primary's samples, and the space of both nodes.
        let before = wait_for_history(&site, 1, |history| {
            !list_busy_samples(history).is_empty()
                && ["a", "b"].map(|node| find_space(history, node, "total_bytes").is_some())
                    == [true; 2]
        });
        assert_eq!(before["interval"], 10);
        assert!(site.nodes[0].module_status()["commit"]["peer_disk"].as_f64() > Some(0.0));
        let total = find_space(&before, "a", "total_bytes").expect("the size");
        assert!((DISK_MEGABYTES << 19..=DISK_MEGABYTES << 20).contains(&total));
        let free = find_space(&before, "a", "free_bytes").expect("the free space");
        let space = &site.nodes[0].module_status()["space"][0];
        assert_eq!(
            (&space["kind"], &space["total_bytes"]),
            (&json!("directory"), &json!(total))
        );

        let mut file = File::create(site.nodes[0].mounted_dir().join("large")).expect("create");
        file.write_all(&vec![1; FILE_BYTES as usize])
            .expect("write");
        file.sync_all().expect("flush");
        drop(file);
        let filled = wait_for_history(&site, 0, |history| {
            find_space(history, "a", "free_bytes").is_some_and(|now| now <= free - FILE_BYTES / 2)
        });

        site.nodes[0].run_cli(["swap", MODULE]);
        site.wait_in_sync_with_primary(1);
        let of_first_primary = list_busy_samples(&query_history(&site, 0));
        let both = wait_for_history(&site, 0, |history| {
            list_busy_samples(history).len() > of_first_primary.len()
        });
        assert!(list_busy_samples(&both).starts_with(&list_busy_samples(&filled)));
        clients.stop();

        site.nodes[0].kill_daemon();
        let partial = query_history(&site, 1);
        assert_eq!(partial["unreachable"], json!(["a"]), "{partial}");
        assert_eq!(find_space(&partial, "a", "free_bytes"), None);
        assert!(!list_busy_samples(&partial).is_empty(), "{partial}");

        site.nodes[0].start_daemon();
        wait_for_history(&site, 1, |history| {
            list_busy_samples(history).starts_with(&list_busy_samples(&both))
        });
        let unknown = call_api_as_admin(&site, 1, "modules/missing/history", &[]);
        assert!(unknown["reason_code"].is_string(), "{unknown}");
    });
}
