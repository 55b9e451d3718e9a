//! One node's disk fills up under load. On the primary, the application gets the error and both
//! copies stay equal. A full secondary is disconnected with a reason and resynchronised once there
//! is free space.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{Setup, Site};
use tests::engine::poll_until_some;
use tests::fault_injection::loop_disk::LoopDisk;
use tests::lab::run_scenario;

const SMALL_DISK_MB: u64 = 96;

#[test]
fn full_primary_disk_returns_enospc_and_stays_in_sync() {
    run_scenario("c-full-primary", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                small_disk: Some((0, SMALL_DISK_MB)),
                ..Setup::default()
            },
        );
        let (clients, watch) = (
            site.start_clients("c-full-primary"),
            site.start_vip_monitor(),
        );
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        let application = site.nodes[0].application_pid();
        let name = site.nodes[0].mounted_dir().join("filler");
        let mut filler = File::create(&name).expect("create");
        let mut block = vec![7; 1 << 20];
        // Fill the last block too, because small files would fit in any remainder.
        while !block.is_empty() {
            match filler.write_all(&block) {
                Ok(()) => {}
                Err(err) => {
                    assert_eq!(err.kind(), ErrorKind::StorageFull, "{err}");
                    block.truncate(block.len() / 2);
                }
            }
        }
        drop(filler);
        // Operations that need no space are still acknowledged, and no failover occurs.
        assert_eq!(
            site.nodes[0].module_status()["phase"],
            "Prim",
            "{:#}",
            site.nodes[0].module_status()
        );
        fs::write(
            site.nodes[0].mounted_dir().join("one more"),
            vec![1; 1 << 20],
        )
        .expect_err("the disk is full");
        fs::remove_file(&name).expect("remove the filler");
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        site.wait_in_sync_with_primary(0);
        assert_eq!(
            site.nodes[0].application_pid(),
            application,
            "the application was stopped"
        );
        assert!(
            !site.nodes[0]
                .logged_reason_codes()
                .contains(&"degraded".to_owned()),
            "the primary's error disconnected the secondary"
        );
        site.stop_and_assert_no_data_loss(0, clients, Some(watch));
    });
}

#[test]
fn full_secondary_is_disconnected_and_resynced_later() {
    run_scenario("c-full-secondary", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                small_disk: Some((1, SMALL_DISK_MB)),
                ..Setup::default()
            },
        );
        let (clients, watch) = (
            site.start_clients("c-full-secondary"),
            site.start_vip_monitor(),
        );
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        let application = site.nodes[0].application_pid();
        let name = site.nodes[0].mounted_dir().join("big");
        fs::write(&name, vec![7; 128 << 20]).expect("the primary has enough space");
        let full = |status: &serde_json::Value| {
            let reason = status["reason"].as_str().unwrap_or_default();
            status["phase"] == "Alone" && (reason.contains("full") || reason.contains("space"))
        };
        let status = site.nodes[0].wait_for_status(
            "the degraded state with its reason",
            REACTION_TIMEOUT,
            full,
        );
        assert_eq!(status["can_fail_over"]["now"], false, "{status:#}");
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        fs::remove_file(&name).expect("remove the large file");
        site.wait_in_sync_with_primary(0);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        assert_eq!(
            site.nodes[0].application_pid(),
            application,
            "the application was stopped"
        );
        assert_eq!(
            clients.stats().by_node.len(),
            1,
            "only the primary may acknowledge"
        );
        site.stop_and_assert_no_data_loss(0, clients, Some(watch));
    });
}

/// Regression test: Btrfs needs free space to overwrite a file, so the new generation could not be
/// recorded.
#[test]
fn failover_to_a_full_btrfs() {
    run_scenario("c-full-btrfs", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            small_disk: Some((1, 400)),
            small_disk_fs: "btrfs",
            ..Setup::default()
        };
        let mut site = Site::start_in_sync(lab, setup);
        let host = &site.nodes[1].host;
        tests::hostile::exhaust_blocks(&host.path_from_test_process(&host.dir.join("data")));
        site.nodes[0].power_off();
        site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
    });
}

/// Regression test: every resync began with the first directory and ran out of space there, so it
/// never reached the deletion in the second directory that frees the space.
#[test]
fn resync_of_first_directory_uses_space_freed_by_deletion_in_second() {
    // The secondary's disk can hold this once, but not twice.
    const FILE_SIZE: usize = 56 << 20;
    run_scenario("c-full-shared", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            directories: 2,
            ..Setup::default()
        };
        let mut site = Site::create_without_starting(lab, setup);
        let b = &site.nodes[1];
        let disk = LoopDisk::create(b.host.dir.join("shared"), SMALL_DISK_MB);
        disk.mount(&b.host);
        let replicas = [0, 1].map(|index| {
            let source = disk.mount_point().join(index.to_string());
            let replica = b.host.path_from_test_process(&source);
            fs::create_dir(&replica).expect("create a directory");
            let bind = [Path::new("mount"), Path::new("--bind")];
            b.host.run([bind[0], bind[1], &source, &b.data[index]]);
            replica
        });
        site.perform_first_start();

        let [a, b] = &site.nodes;
        let (dirs, content) = (a.mounted_dirs(), vec![7u8; FILE_SIZE]);
        fs::write(dirs[1].join("old"), &content).expect("write a file");
        let is_replicated = || {
            let size = fs::metadata(replicas[1].join("old")).ok()?.len();
            (size == FILE_SIZE as u64).then_some(())
        };
        poll_until_some(WORK_TIMEOUT, is_replicated).expect("the file is replicated");
        b.send_local_module_request("stop");
        b.wait_state("STOP", REACTION_TIMEOUT);
        a.wait_phase("Alone", REACTION_TIMEOUT);
        fs::remove_file(dirs[1].join("old")).expect("remove a file");
        fs::write(dirs[0].join("new"), &content).expect("write a file");

        b.send_local_module_request("start");
        site.wait_in_sync_with_primary(0);
        assert!(!replicas[1].join("old").exists());
        assert!(fs::read(replicas[0].join("new")).expect("read a file") == content);
    });
}
