//! A node is lost while the disk of the other one is full. That node must serve the data, and allow
//! files to be deleted.
//!
//! The disks are filled next to the replicated directories. Filling them through the mount could
//! exhaust the secondary first, which would then be outdated.

use crate::LIMIT;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;
use tests::hostile::{exhaust_blocks, exhaust_metadata};
use tests::hosts::Host;
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;

const FILE_BYTES: usize = 4 << 20;

/// `wrapper` is a command that runs both engines.
fn start_pair_with_a_file(lab: &Arc<Lab>, fs_type: &str, wrapper: &[&str]) -> Pair {
    let megabytes = if fs_type == "ext4" { 48 } else { 400 };
    let mut pair = Pair::create_on_small_disks(lab, [fs_type; 2], megabytes);
    pair.wrapper = wrapper.iter().map(ToString::to_string).collect();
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
            // A secondary must record every checkpoint, and the filler would take the reserve
            // that it releases for that.
            let wrapper = ["env", "UNDERSTUDY_TEST_CHECKPOINT=30s"];
            let mut pair = start_pair_with_a_file(lab, fs_type, &wrapper);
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
        let mut pair = start_pair_with_a_file(lab, "btrfs", &[]);
        let filler = fill_disk(&pair.a, "btrfs", true);
        pair.kill_secondary_and_wait_degraded();
        read_and_delete_the_file(&pair);
        fs::remove_dir_all(filler).expect("free the space");
        pair.restart_secondary();
        pair.stop_and_compare();
    });
}
