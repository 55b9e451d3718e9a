//! One node's disk fills up under load. On the primary, the application gets the error and both
//! copies stay equal. A full secondary is disconnected with a reason and resynchronised once there
//! is free space.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{Setup, Site};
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
