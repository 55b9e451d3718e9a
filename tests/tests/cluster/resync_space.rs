//! The primary is lost while its data does not fit on the secondary. The commands that the status
//! advises must bring the service back.

use crate::SCENARIO_TIMEOUT;
use std::fs;
use std::sync::Arc;
use tests::cluster::MODULE;
use tests::cluster::node::fill_file_system;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::fault_injection::check::AckMode;
use tests::fault_injection::rig::Rig;
use tests::lab::{Lab, run_scenario};

const FILES: usize = 8;
const FILE_SIZE: usize = 1 << 20;

/// Fills two equal disks with a log, and rewrites the files after the secondary has dropped out.
fn fill_both_disks(lab: &Arc<Lab>) -> Rig {
    let rig = Rig::start(lab, AckMode::Memory, 1, true);
    rig.site.wait_in_sync_with_primary(0);
    let primary = &rig.site.nodes[0];
    let write_files = |version: u8| {
        for index in 0..FILES {
            let path = primary.mounted_dir().join(format!("file{index}"));
            fs::write(path, vec![version; FILE_SIZE]).expect("write a file");
        }
    };
    write_files(1);
    primary.run_cli(["sync", MODULE]);
    // These files make sure that the secondary is full first, and that the rewrite has room.
    let ballast = |node: usize| rig.replica_paths(node)[0].with_file_name("ballast");
    fs::write(ballast(0), vec![0; 2 << 20]).expect("write the ballast");
    fs::write(ballast(1), vec![0; 4 << 20]).expect("write the ballast");
    fill_file_system(&primary.mounted_dir());
    fs::remove_file(ballast(0)).expect("remove the ballast");
    primary.wait_state("ALONE", REACTION_TIMEOUT);
    write_files(2);
    let (code, output) = primary.try_run_cli(["resync", MODULE]);
    assert_eq!(code, Some(3), "{output}");
    rig
}

/// Cuts the primary's power, and runs the commands that the secondary's status advises.
fn lose_primary_and_follow_advice(rig: &mut Rig) {
    rig.cut_power(&[0]);
    let survivor = &rig.site.nodes[1];
    let status = survivor.wait_for_status("advice to promote", REACTION_TIMEOUT, |status| {
        status["summary"].to_string().contains("understudy promote")
    });
    let advice = status["summary"].to_string();
    // The application needs some space to start.
    fs::remove_file(rig.replica_paths(1)[0].with_file_name("ballast")).expect("remove");
    for part in advice.split('`') {
        if let Some(command) = part.strip_prefix("understudy ") {
            survivor.run_cli(command.split(' '));
        }
    }
    survivor.wait_state("ALONE", REACTION_TIMEOUT);
}

#[test]
fn consistent_copy_survives_when_a_log_fills_both_disks() {
    run_scenario("c-space-kept", SCENARIO_TIMEOUT, |lab| {
        let mut rig = fill_both_disks(lab);
        lose_primary_and_follow_advice(&mut rig);
        for index in 0..FILES {
            let path = rig.site.nodes[1].mounted_dir().join(format!("file{index}"));
            assert!(fs::read(path).expect("read") == vec![1; FILE_SIZE]);
        }
    });
}

#[test]
fn advice_works_after_the_snapshot_was_waived() {
    run_scenario("c-space-waived", SCENARIO_TIMEOUT, |lab| {
        let mut rig = fill_both_disks(lab);
        let [primary, secondary] = &rig.site.nodes;
        primary.wait_for_status("advice to waive", REACTION_TIMEOUT, |status| {
            let verdict = &status["summary"];
            verdict["code"] == "resync_blocked"
                && verdict.to_string().contains("conflicts ledger waive")
        });
        let output = primary.run_cli(["conflicts", MODULE, "waive", "--dry-run"]);
        assert!(output.contains("without a snapshot"), "{output}");
        assert_eq!(secondary.module_status()["data"], "outdated");
        primary.run_cli(["conflicts", MODULE, "waive"]);
        secondary.wait_for_status("a resync", REACTION_TIMEOUT, |status| {
            status["data"] == "inconsistent"
        });
        lose_primary_and_follow_advice(&mut rig);
    });
}
