//! `--ack disk`: every write is on both disks before it is acknowledged.

use crate::{LIMIT, THREADS, WORK};
use std::time::{Duration, Instant};
use tests::lab::run_scenario;
use tests::ledger::{Workload, check_final_state, read_all_registers};
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

#[test]
fn ack_disk_replicates_all_acknowledged_writes() {
    run_scenario("ack-disk", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(
            pair.primary_engine_command()
                .args(["--ack", "disk"])
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed("ack-disk"),
            false,
        );
        workload.wait_acknowledged(200, WORK);
        let history = workload.stop();
        check_final_state(&history, &read_all_registers(&pair.replica_path(), THREADS))
            .assert_no_problems();
        pair.stop_and_compare();
    });
}

#[test]
fn ack_disk_waits_for_the_secondarys_disk() {
    run_scenario("ack-disk-slow", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        pair.secondary = Some(
            pair.secondary_engine_command()
                .env("UNDERSTUDY_TEST_FSYNC_DELAY", "2s")
                .spawn(),
        );
        pair.secondary().wait_ready();
        pair.primary = Some(
            pair.primary_engine_command()
                .args(["--ack", "disk"])
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let start = Instant::now();
        std::fs::write(pair.mount_path().join("file"), "content").expect("write");
        assert!(
            start.elapsed() >= Duration::from_secs(2),
            "acknowledged after {:?}",
            start.elapsed()
        );
    });
}
