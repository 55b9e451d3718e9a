//! The primary's file system fails and is mounted again without a reboot. Its unflushed writes are
//! gone, so the secondary must become the primary.

use crate::SCENARIO_TIMEOUT;
use std::fs;
use std::io::Write;
use std::sync::Arc;
use tests::cluster::MODULE;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::fault_injection::check::AckMode;
use tests::fault_injection::fault::{DataDisk, Role, StopScope};
use tests::fault_injection::rig::Rig;
use tests::lab::{Lab, run_scenario};

const FILES: usize = 50;
const PRIMARY_DISK: DataDisk = DataDisk {
    node: Role::Primary,
    directory: 0,
};

/// Returns a pair with node 0 as the primary, and `FILES` files that neither node has flushed.
fn setup_pair_with_unflushed_files(lab: &Arc<Lab>) -> Rig {
    let rig = Rig::start(lab, AckMode::Memory, 1, true);
    rig.site.wait_in_sync_with_primary(0);
    for n in 0..FILES {
        let path = rig.site.nodes[0].mounted_dir().join(format!("file{n}"));
        fs::write(path, n.to_string()).expect("write a file");
    }
    rig
}

fn assert_new_primary_serves_all_files(rig: &Rig) {
    rig.site.wait_in_sync_with_primary(1);
    for root in [
        rig.site.nodes[1].mounted_dir(),
        rig.replica_paths(0).remove(0),
    ] {
        for n in 0..FILES {
            let path = root.join(format!("file{n}"));
            let content = fs::read_to_string(&path).ok();
            assert_eq!(content, Some(n.to_string()), "{}", path.display());
        }
    }
}

#[test]
fn secondary_takes_over_after_file_system_shutdown() {
    run_scenario("c-cache-shutdown", SCENARIO_TIMEOUT, |lab| {
        let mut rig = setup_pair_with_unflushed_files(lab);
        rig.shut_down_disk(PRIMARY_DISK).expect("a working disk");
        while rig.has_failed_disks() {
            rig.remount_failed_disks(0, StopScope::Cluster);
        }
        assert_new_primary_serves_all_files(&rig);
    });
}

#[test]
fn documented_procedure_recovers_failed_disk_without_reboot() {
    run_scenario("c-cache-manual", SCENARIO_TIMEOUT, |lab| {
        let mut rig = setup_pair_with_unflushed_files(lab);
        rig.shut_down_disk(PRIMARY_DISK).expect("a working disk");
        rig.site.nodes[0].run_cli(["stop", MODULE]);
        rig.repair_failed_disks(0);
        rig.site.nodes[0].run_cli(["start", MODULE]);
        assert_new_primary_serves_all_files(&rig);
    });
}

/// The primary's disk turns read-only, so its engine cannot record the failure. The secondary is
/// rebooted cleanly before the disk is remounted.
#[test]
fn rebooted_secondary_takes_over_after_read_only_error() {
    run_scenario("c-cache-read-only", SCENARIO_TIMEOUT, |lab| {
        let mut rig = setup_pair_with_unflushed_files(lab);
        rig.make_disk_read_only(PRIMARY_DISK)
            .expect("a working disk");
        rig.run_operator_command(0, &["stop", MODULE, "--no-wait"]);
        for node in &rig.site.nodes {
            node.wait_state("STOP", REACTION_TIMEOUT);
        }
        rig.shut_down_node(1);
        rig.boot(1);
        while rig.has_failed_disks() {
            rig.remount_failed_disks(0, StopScope::Node);
        }
        rig.run_operator_command(1, &["start", MODULE, "--no-wait"]);
        assert_new_primary_serves_all_files(&rig);
    });
}

/// An operator promotes the damaged copy while the node with the intact one is down.
#[test]
fn forced_promotion_of_damaged_copy_saves_lost_files_as_conflict_copy() {
    run_scenario("c-cache-overruled", SCENARIO_TIMEOUT, |lab| {
        let mut rig = setup_pair_with_unflushed_files(lab);
        // The next disk probe would otherwise cause a handover.
        rig.site.nodes[0].run_cli(["failover", "off", MODULE]);
        rig.shut_down_disk(PRIMARY_DISK).expect("a working disk");
        rig.run_operator_command(0, &["stop", MODULE, "--no-wait"]);
        rig.site.nodes[1].wait_state("STOP", REACTION_TIMEOUT);
        rig.shut_down_node(1);
        while rig.has_failed_disks() {
            rig.remount_failed_disks(0, StopScope::Node);
        }
        let primary = &rig.site.nodes[0];
        primary.wait_for_status("a wait for the intact copy", REACTION_TIMEOUT, |status| {
            status["reason_code"] == "power_cut"
        });
        primary.run_cli(["promote", MODULE, "--accept", "outdated"]);
        rig.boot(1);
        rig.run_operator_command(1, &["start", MODULE, "--no-wait"]);
        rig.site.nodes[0].wait_phase("Prim", REACTION_TIMEOUT);
        // The failed flush counts as damage until a clean verify.
        rig.site.nodes[0].run_cli(["verify", MODULE]);
        rig.site.nodes[1].wait_for_status("the end of the damage", REACTION_TIMEOUT, |_| {
            let (_, text) = rig.site.nodes[1].try_run_cli(["status", MODULE, "--json"]);
            !text.contains("disk_damaged")
        });
        rig.site.nodes[0].run_cli(["failover", "on", MODULE]);
        rig.site.wait_in_sync_with_primary(0);
        let (code, text) = rig.site.nodes[1].try_run_cli(["status", "--check"]);
        assert!(
            code == Some(1) && text.contains("has conflict copies"),
            "{text}"
        );
        let copy = rig.list_conflict_copies(1).pop().expect("a conflict copy");
        for n in 0..FILES {
            let content = fs::read_to_string(copy.join(format!("tree/file{n}"))).ok();
            assert_eq!(content, Some(n.to_string()));
        }
    });
}

#[test]
fn conflict_copy_after_a_power_cut_of_both_nodes_is_not_a_warning() {
    run_scenario("c-cache-both", SCENARIO_TIMEOUT, |lab| {
        let mut rig = setup_pair_with_unflushed_files(lab);
        let mut file =
            fs::File::create(rig.site.nodes[0].mounted_dir().join("large")).expect("create");
        file.write_all(&vec![1; 20 << 20]).expect("write");
        file.sync_all().expect("flush");
        drop(file);
        // A copy without any bytes would not be announced.
        let mut file =
            fs::File::create(rig.site.nodes[0].mounted_dir().join("small")).expect("create");
        file.write_all(b"small").expect("write");
        file.sync_all().expect("flush");
        drop(file);
        rig.cut_power(&[0, 1]);
        (0..2).for_each(|node| rig.boot(node));
        let node = &rig.site.nodes[0];
        let status =
            node.wait_for_status("in sync with a conflict copy", REACTION_TIMEOUT, |status| {
                status["summary"]["code"] == "in_sync" && status["conflict_copies"][0].is_object()
            });
        let (_, check) = node.try_run_cli(["status", "--check"]);
        assert!(!check.contains("has conflict copies"), "{check}");
        let text = node.run_cli(["status", MODULE]);
        let (summary, information) = text.split_once("NOTE [").expect(&text);
        assert!(
            summary.contains("unflushed writes may be missing"),
            "{text}"
        );
        assert!(
            information.contains("conflict copies from a power cut"),
            "{text}"
        );
        assert_eq!(
            status["conflict_copies"][0]["large_files"]["exact"], 1,
            "{status}"
        );
    });
}

#[test]
fn status_warns_after_a_failed_flush_on_the_primary() {
    run_scenario("c-cache-flush-failed", SCENARIO_TIMEOUT, |lab| {
        let mut rig = setup_pair_with_unflushed_files(lab);
        // The next disk probe would otherwise cause a handover.
        rig.site.nodes[0].run_cli(["failover", "off", MODULE]);
        rig.shut_down_disk(PRIMARY_DISK).expect("a working disk");
        assert!(
            !rig.run_operator_command(0, &["sync", MODULE]),
            "the flush succeeded"
        );
        let secondary = &rig.site.nodes[1];
        secondary.wait_for_status("aware of the failed flush", REACTION_TIMEOUT, |status| {
            status["nodes"][0]["flush_failed"] == true
        });
        let (code, text) = secondary.try_run_cli(["status", "--check"]);
        assert_ne!(code, Some(0), "{text}");
        let (_, text) = secondary.try_run_cli(["status"]);
        assert!(text.contains("[disk_damaged]"), "{text}");
        assert!(!text.contains("[flush_failed]"), "{text}");
    });
}
