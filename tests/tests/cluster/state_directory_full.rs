//! Regression tests for full daemon directories.
//!
//! In the first test, the run directories of both nodes are completely full, and the logs of the
//! daemons cannot be written. Each node is then lost in turn, and the survivor must serve.
//! Previously, a failed log write stopped the module permanently, and engines could not be started.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::json;
use tests::cluster::node::fill_file_system;
use tests::cluster::{Setup, Site};
use tests::engine::{open_dev_full, open_pipe_without_reader};
use tests::lab::run_scenario;

#[test]
fn surviving_node_serves_when_run_directory_is_full() {
    run_scenario("c-run-full", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        site.nodes
            .iter()
            .for_each(|node| node.mount_small_run_dir());
        site.nodes[0].log = Some(open_dev_full);
        site.nodes[1].log = Some(open_pipe_without_reader);
        site.perform_first_start();
        site.nodes.iter().for_each(|node| node.fill_run_dir());
        let (text, (code, check)) = (
            site.nodes[0].run_cli(["status"]),
            site.nodes[0].try_run_cli(["status", "--check"]),
        );
        assert!(text.contains("run is nearly full"), "{text}");
        assert!(
            code == Some(1) && check.contains("run is nearly full"),
            "{code:?} {check}"
        );

        let (clients, watch) = (site.start_clients("c-run-full"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        watch.exclude_host(1);
        site.power_off(1);
        site.nodes[0].wait_phase("Alone", WORK_TIMEOUT);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        site.boot(1);
        watch.include_host(1, site.nodes[1].host.init_pid());
        site.nodes[1].mount_small_run_dir();
        site.nodes[1].start_daemon();
        site.wait_in_sync_with_primary(0);

        site.nodes[1].fill_run_dir();
        watch.exclude_host(0);
        site.power_off(0);
        clients.wait_for_acks_from("b", 200, WORK_TIMEOUT);
        site.boot(0);
        watch.include_host(0, site.nodes[0].host.init_pid());
        site.nodes[0].start_daemon();
        site.wait_in_sync_with_primary(1);
        site.stop_and_assert_no_data_loss(1, clients, Some(watch));
    });
}

/// Returns the number that identifies a daemon's last start, as stored in its state directory.
fn read_persisted_daemon_start_counter(site: &Site, which: usize) -> u64 {
    let host = &site.nodes[which].host;
    std::fs::read_to_string(host.path_from_test_process(&host.dir.join("state/epoch")))
        .expect("read")
        .trim()
        .parse()
        .expect("a number")
}

/// Fills the state directories, including the witness's, and keeps them full across boots.
///
/// Previously, an operator's command was lost after a reboot, and a witness that could not write
/// granted nothing.
#[test]
fn surviving_node_serves_when_state_directory_is_full() {
    run_scenario("c-state-full", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        site.kill_witness();
        let witness_disk = site.hub.create_small_disk("state", "ext4", 8);
        site.start_witness();
        site.nodes
            .iter()
            .for_each(|node| node.mount_small_state_dir());
        site.perform_first_start();
        site.nodes
            .iter()
            .for_each(|node| node.fill_file_system("state"));
        fill_file_system(&site.hub.path_from_test_process(&witness_disk));
        let text = site.nodes[0].run_cli(["status"]);
        assert!(text.contains("state is nearly full"), "{text}");

        let (clients, watch) = (site.start_clients("c-state-full"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        for (lost, survivor) in [(1, 0), (0, 1)] {
            let before = read_persisted_daemon_start_counter(&site, lost);
            watch.exclude_host(lost);
            site.power_off(lost);
            clients.wait_for_acks_from(["a", "b"][survivor], 200, WORK_TIMEOUT);
            site.nodes[survivor].wait_phase("Alone", WORK_TIMEOUT);
            site.boot(lost);
            watch.include_host(lost, site.nodes[lost].host.init_pid());
            site.nodes[lost].mount_small_state_dir();
            site.nodes[lost].start_daemon();
            site.wait_in_sync_with_primary(survivor);
            assert!(
                read_persisted_daemon_start_counter(&site, lost) > before,
                "the epoch was not stored, so the next start would look older if the clock \
                 stepped back"
            );
        }
        site.nodes[1].send_module_request("swap", json!({}));
        site.wait_in_sync_with_primary(0);
        site.nodes[1].send_local_module_request("stop");
        site.nodes[0].wait_phase("Alone", WORK_TIMEOUT);
        watch.exclude_host(1);
        site.power_off(1);
        site.boot(1);
        watch.include_host(1, site.nodes[1].host.init_pid());
        site.nodes[1].mount_small_state_dir();
        site.nodes[1].start_daemon();
        site.nodes[1].wait_state("STOP", WORK_TIMEOUT);
        site.nodes[1].send_local_module_request("start");
        site.wait_in_sync_with_primary(0);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        // Once there is space again, new events are appended after those that could not be written.
        let state = site.nodes[0]
            .host
            .path_from_test_process(&site.nodes[0].host.dir.join("state"));
        std::fs::remove_file(state.join("filler")).expect("free space");
        site.nodes[0].send_module_request("swap", json!({}));
        site.wait_in_sync_with_primary(1);
        assert!(
            site.nodes[0]
                .logged_reason_codes()
                .iter()
                .any(|code| code == "in_sync"),
            "{:?}",
            site.nodes[0].logged_reason_codes()
        );
        site.stop_and_assert_no_data_loss(1, clients, Some(watch));
    });
}
