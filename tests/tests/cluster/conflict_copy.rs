//! A previous primary returns with unique data and too little space for a conflict copy. The resync
//! must wait, across reconnections and reboots, until the copy is made or waived.

use crate::SCENARIO_TIMEOUT;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use tests::cluster::MODULE;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::fault_injection::check::AckMode;
use tests::fault_injection::rig::Rig;
use tests::files::patterned_bytes;
use tests::lab::{Lab, run_scenario};

const DATA_SIZE: usize = 20 << 20;
/// Leaves about 15 MiB free on the 128 MiB disk.
const BALLAST_SIZE: usize = 70 << 20;

/// A file outside the replicated directory that occupies node 0's disk.
fn disk_filler_path(rig: &Rig) -> PathBuf {
    rig.replica_paths(0)[0].with_file_name("ballast")
}

fn has_expected_content(path: PathBuf) -> bool {
    fs::read(path).is_ok_and(|content| content == patterned_bytes(DATA_SIZE))
}

fn wait_until_resync_blocked(rig: &Rig) {
    rig.site.nodes[1].wait_for_status(
        "a resync blocked by the conflict copy",
        REACTION_TIMEOUT,
        |status| status["summary"]["code"] == "resync_blocked",
    );
    assert!(has_expected_content(rig.replica_paths(0)[0].join("unique")));
}

/// Returns a pair in which node 1 was promoted without the file `unique` of node 0.
fn setup_pair_with_blocked_resync(lab: &Arc<Lab>) -> Rig {
    let mut rig = Rig::start(lab, AckMode::Memory, 1, true);
    rig.site.wait_in_sync_with_primary(0);
    let [first, second] = &rig.site.nodes;
    let (code, output) = first.try_run_cli(["conflicts", MODULE, "waive"]);
    assert_eq!(code, Some(3), "nothing to waive: {output}");
    second.run_cli(["stop", MODULE, "--node", second.name]);
    let status = second.wait_for_status("stopped", REACTION_TIMEOUT, |shown| {
        shown["state"] == "STOP"
    });
    let stopped = status["since"].as_str().expect("a time").to_owned();
    first.wait_state("ALONE", REACTION_TIMEOUT);
    fs::write(disk_filler_path(&rig), vec![1; BALLAST_SIZE]).expect("write the ballast");
    fs::write(
        first.mounted_dir().join("unique"),
        patterned_bytes(DATA_SIZE),
    )
    .expect("write a file");
    first.run_cli(["sync", MODULE]);
    rig.cut_power(&[0]);
    let second = &rig.site.nodes[1];
    second.send_local_module_request("start");
    second.wait_for_status("outdated", REACTION_TIMEOUT, |shown| {
        shown["reason_code"] == "outdated"
    });
    let output = second.run_cli(["promote", MODULE, "--accept", "outdated"]);
    let reported = output
        .split_once("up to date (at ")
        .and_then(|(_, rest)| rest.split_once(' '));
    assert!(
        reported.is_some_and(|(time, _)| time <= stopped.as_str()),
        "{output}"
    );
    rig.boot(0);
    wait_until_resync_blocked(&rig);
    rig
}

#[test]
fn resync_waits_for_conflict_copy_space_even_after_power_cut() {
    run_scenario("c-conflict-space", SCENARIO_TIMEOUT, |lab| {
        let mut rig = setup_pair_with_blocked_resync(lab);
        rig.cut_power(&[0]);
        rig.boot(0);
        rig.site.nodes[0].wait_for_status(
            "a blocked resync after the reboot",
            REACTION_TIMEOUT,
            |status| status["reason_code"] == "resync_blocked",
        );
        wait_until_resync_blocked(&rig);
        for node in &rig.site.nodes {
            let (code, output) = node.try_run_cli(["status", "--check"]);
            assert_ne!(code, Some(0), "{output}");
            let output = node.try_run_cli(["status", MODULE]).1;
            assert!(output.contains("conflicts ledger waive"), "{output}");
            eprintln!("{output}");
        }
        fs::remove_file(disk_filler_path(&rig)).expect("remove the ballast");
        rig.site.wait_in_sync_with_primary(1);
        let copies = rig.list_conflict_copies(0);
        assert_eq!(copies.len(), 1);
        assert!(has_expected_content(copies[0].join("tree/unique")));
        assert!(!rig.replica_paths(0)[0].join("unique").exists());
    });
}

#[test]
fn operator_can_let_resync_proceed_without_conflict_copy() {
    run_scenario("c-conflict-waive", SCENARIO_TIMEOUT, |lab| {
        let rig = setup_pair_with_blocked_resync(lab);
        let primary = &rig.site.nodes[1];
        primary.run_cli(["conflicts", MODULE, "waive", "--dry-run"]);
        // The second dry run would be refused if the first one had actually waived the conflict
        // copy.
        primary.run_cli(["conflicts", MODULE, "waive", "--dry-run"]);
        primary.run_cli(["conflicts", MODULE, "waive"]);
        rig.site.wait_in_sync_with_primary(1);
        assert!(rig.list_conflict_copies(0).is_empty());
        assert!(!rig.replica_paths(0)[0].join("unique").exists());
    });
}

#[test]
fn commands_report_a_blocked_resync_and_the_affected_data() {
    run_scenario("c-conflict-report", SCENARIO_TIMEOUT, |lab| {
        let rig = setup_pair_with_blocked_resync(lab);
        for node in &rig.site.nodes {
            let (code, output) = node.try_run_cli(["resync", MODULE]);
            assert_eq!(code, Some(3), "{output}");
            assert!(output.contains("not enough free space"), "{output}");
            let output = node.run_cli(["conflicts", MODULE]);
            assert!(output.contains("conflict copy not made yet"), "{output}");
            let output = node.run_cli(["conflicts", MODULE, "waive", "--dry-run"]);
            assert!(output.contains("20.0 MiB  unique"), "{output}");
        }
        let primary = &rig.site.nodes[1];
        let (code, output) = primary.try_run_cli(["resync", MODULE, "--full"]);
        assert_eq!(code, Some(3), "{output}");
        assert!(output.contains("not enough free space"), "{output}");

        // Earlier resync failures must not fail the command once there is enough free space.
        fs::remove_file(disk_filler_path(&rig)).expect("remove the ballast");
        primary.run_cli(["resync", MODULE]);
        let output = primary.run_cli(["conflicts", MODULE]);
        assert!(!output.contains("not made yet"), "{output}");
    });
}
