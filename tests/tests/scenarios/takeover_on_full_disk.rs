//! A node is lost while the disk of the other one is full. That node must serve the data, and allow
//! files to be deleted.
//!
//! The disks are filled next to the replicated directories. Filling them through the mount could
//! exhaust the secondary first, which would then be outdated.

use crate::LIMIT;
use crate::first_checkpoint::wait_for_first_checkpoint;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some};
use tests::hostile::{exhaust_blocks, exhaust_metadata};
use tests::hosts::Host;
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;

const FILE_BYTES: usize = 4 << 20;

fn start_pair_with_a_file(lab: &Arc<Lab>, fs_type: &str) -> Pair {
    let megabytes = if fs_type == "ext4" { 48 } else { 400 };
    let mut pair = Pair::create_on_small_disks(lab, [fs_type; 2], megabytes);
    pair.start_with_mount_options(&["--peer-timeout", "15s"]);
    fs::write(pair.mount_path().join("file"), vec![7; FILE_BYTES]).expect("write");
    pair.flush_both_nodes();
    pair
}

/// Returns the directory that occupies the space.
fn fill_disk(host: &Host, fs_type: &str, fills_metadata: bool) -> PathBuf {
    let dir = host.path_from_test_process(&host.dir.join("disk/other"));
    fs::create_dir(&dir).expect("mkdir");
    File::create(dir.join("filler")).expect("create");
    if fills_metadata && fs_type == "ext4" {
        // The number of inodes is fixed, and their names need blocks.
        exhaust_metadata(&dir);
    }
    exhaust_blocks(&dir);
    if fills_metadata {
        exhaust_metadata(&dir);
    }
    dir
}

fn read_and_delete_the_file(pair: &Pair) {
    let path = pair.mount_path().join("file");
    assert!(fs::read(&path).expect("read") == vec![7; FILE_BYTES]);
    fs::remove_file(&path).expect("delete a file on the full disk");
}

fn run_takeover(fs_type: &'static str, fills_metadata: bool) {
    run_scenario(
        &format!("full-{fs_type}-{fills_metadata}"),
        LIMIT,
        move |lab| {
            let mut pair = start_pair_with_a_file(lab, fs_type);
            let filler = fill_disk(&pair.b, fs_type, fills_metadata);
            pair.primary.take().expect("running").kill();
            pair.secondary().wait_state("WAIT", "uptodate");
            pair.secondary.take().expect("running").stop();
            pair.swap_primary_and_secondary_hosts();
            pair.primary = Some(pair.primary_engine_command().args(["--alone"]).spawn());
            pair.primary().wait_ready();
            read_and_delete_the_file(&pair);
            fs::remove_dir_all(filler).expect("free the space");
            pair.restart_secondary();
            pair.stop_and_compare();
        },
    );
}

#[test]
fn takeover_on_btrfs_without_data_space() {
    run_takeover("btrfs", false);
}

#[test]
fn takeover_on_btrfs_without_metadata_space() {
    run_takeover("btrfs", true);
}

#[test]
fn takeover_on_ext4_without_blocks_and_inodes() {
    run_takeover("ext4", true);
}

#[test]
fn takeover_on_xfs_without_blocks_and_inodes() {
    run_takeover("xfs", true);
}

#[test]
fn primary_degrades_on_btrfs_without_metadata_space() {
    run_scenario("full-btrfs-degrade", LIMIT, |lab| {
        let mut pair = start_pair_with_a_file(lab, "btrfs");
        let filler = fill_disk(&pair.a, "btrfs", true);
        pair.kill_secondary_and_wait_degraded();
        read_and_delete_the_file(&pair);
        fs::remove_dir_all(filler).expect("free the space");
        pair.restart_secondary();
        pair.stop_and_compare();
    });
}

/// Regression test: the secondary stored its identity instead, for which it releases its reserve.
#[test]
fn light_checkpoint_without_space_leaves_the_identity_of_the_secondary_alone() {
    run_scenario("full-light-checkpoint", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let fault = "UNDERSTUDY_TEST_STEP=light-checkpoint:1,2,3,4,5,6:enospc";
        pair.wrapper = vec!["env".into(), fault.into()];
        pair.start();
        wait_for_first_checkpoint(&pair);
        let identity = pair.dir_b.join(".understudy/identity");
        let before = fs::read(&identity).expect("read");

        let count_faults = || pair.secondary().stderr().matches("test fault").count();
        let earlier = count_faults();
        let file = File::create(pair.mount_path().join("file")).expect("create");
        file.sync_all().expect("flush");
        // The second attempt shows that the first has been acknowledged.
        let has_repeated = || (count_faults() >= earlier + 2).then_some(());
        poll_until_some(DEFAULT_TIMEOUT, has_repeated).expect("two light checkpoints");
        assert!(fs::read(&identity).expect("read") == before);
    });
}
