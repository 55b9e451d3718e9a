//! `--ack fsync`: a write is acknowledged once it is queued for sending, and a flush once both
//! nodes have everything before it.

use crate::{LIMIT, THREADS, WORK};
use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some, understudy_command};
use tests::lab::{Lab, run_scenario};
use tests::ledger::{
    Workload, check_final_state, check_state_allowing_write_behind_loss,
    check_tree_read_during_writes, read_all_registers,
};
use tests::pair::Pair;
use tests::rng::{Rng, choose_and_print_seed};

fn start_pair(lab: &Arc<Lab>, options: &[&str]) -> Pair {
    let mut pair = Pair::create_without_starting(lab);
    pair.secondary = Some(pair.secondary_engine_command().args(options).spawn());
    pair.secondary().wait_ready();
    pair.primary = Some(
        pair.primary_engine_command()
            .args(["--ack", "fsync"])
            .args(options)
            .spawn(),
    );
    pair.primary().wait_ready();
    pair.wait_in_sync();
    pair
}

/// Returns one of the primary's counters, from `status`.
fn read_primary_counter(pair: &Pair, name: &str) -> f64 {
    let output = understudy_command(&pair.a)
        .args(["status", "pair", "--json"])
        .output()
        .expect("run nsenter");
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    status["modules"][0]["counters"][name]
        .as_f64()
        .unwrap_or_else(|| panic!("no {name} in {status}"))
}

#[test]
fn only_flush_waits_for_secondary() {
    run_scenario("ack-fsync-waits", LIMIT, |lab| {
        let pair = start_pair(lab, &["--peer-timeout", "60s"]);
        let mut file = File::create(pair.mount_path().join("file")).expect("create");
        pair.secondary().freeze();
        file.write_all(b"on its way").expect("write");
        assert!(
            read_primary_counter(&pair, "on_way_operations") >= 1.0
                && read_primary_counter(&pair, "lag_bytes") >= 10.0
        );
        let written = read_primary_counter(&pair, "sequence");
        let flush = std::thread::spawn(move || file.sync_all());
        poll_until_some(DEFAULT_TIMEOUT, || {
            (read_primary_counter(&pair, "sequence") > written).then_some(())
        })
        .expect("the flush is sent");
        assert!(
            !flush.is_finished(),
            "the flush completed although the secondary is frozen"
        );
        pair.secondary().thaw();
        flush.join().expect("no panic").expect("fsync");
        pair.stop_and_compare();
    });
}

/// Writers block once the replication lag reaches one second, which bounds both memory use and the
/// loss in a crash.
#[test]
fn writers_block_when_lag_exceeds_limit() {
    run_scenario("ack-fsync-ahead", LIMIT, |lab| {
        let pair = start_pair(lab, &["--peer-timeout", "60s"]);
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed("ack-fsync-ahead"),
            false,
        );
        workload.wait_acknowledged(200, WORK);
        pair.secondary().freeze();
        let wait_age = |age: f64| {
            poll_until_some(DEFAULT_TIMEOUT, || {
                (read_primary_counter(&pair, "lag_milliseconds") > age * 1000.0).then_some(())
            })
            .expect("the replication lag grows")
        };
        wait_age(3.0);
        let acknowledged = workload.acknowledged_count();
        wait_age(4.0);
        assert_eq!(
            workload.acknowledged_count(),
            acknowledged,
            "writes must block while the lag exceeds its limit"
        );
        pair.secondary().thaw();
        workload.wait_acknowledged(acknowledged + 200, WORK);
        let history = workload.stop();
        pair.flush_both_nodes();
        check_final_state(&history, &read_all_registers(&pair.replica_path(), THREADS))
            .assert_no_problems();
        pair.stop_and_compare();
    });
}

#[test]
fn reader_on_secondary_sees_consistent_prefix() {
    run_scenario("ack-fsync-live", LIMIT, |lab| {
        let pair = start_pair(lab, &[]);
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed("ack-fsync-live"),
            true,
        );
        for round in 1..=60 {
            workload.wait_acknowledged(round * 60, WORK);
            let observed = read_all_registers(&pair.replica_path(), THREADS);
            check_tree_read_during_writes(&workload.history(), &observed).assert_no_problems();
        }
        workload.stop();
        pair.stop_and_compare();
    });
}

#[test]
fn primary_failure_loses_only_writes_after_last_flush() {
    run_scenario("ack-fsync-cut", LIMIT, |lab| {
        let mut rng = Rng::new(choose_and_print_seed("ack-fsync-cut"));
        let mut missing = 0;
        for round in 0..5 {
            let mut pair = start_pair(lab, &[]);
            let workload = Workload::start(&pair.mount_path(), THREADS, rng.next_u64(), true);
            workload.wait_acknowledged(200 + rng.random_below(2000), WORK);
            // Sleep for a random time, so that the failure hits operations in flight.
            std::thread::sleep(Duration::from_micros(rng.random_below(3000)));
            pair.a.power_off();
            let history = workload.stop_after_crash();
            pair.secondary().wait_state("WAIT", "uptodate");
            let observed = read_all_registers(&pair.replica_path(), THREADS);
            let result = check_state_allowing_write_behind_loss(&history, &observed);
            result.assert_no_problems();
            missing += check_final_state(&history, &observed).lost.len();
            pair.secondary.take().expect("the engine is running").stop();
            eprintln!(
                "round {round}: all {} required operations are present",
                result.acknowledged
            );
            lab.clear_scratch_dir();
        }
        eprintln!("{missing} registers lacked their latest writes");
    });
}

/// After a clean shutdown, the secondary has all acknowledged writes, whether flushed or not.
#[test]
fn clean_shutdown_loses_nothing() {
    run_scenario("ack-fsync-leaves", LIMIT, |lab| {
        for round in 0..3 {
            let mut pair = start_pair(lab, &[]);
            let workload = Workload::start(
                &pair.mount_path(),
                THREADS,
                choose_and_print_seed("ack-fsync-leaves") + round,
                false,
            );
            workload.wait_acknowledged(500, WORK);
            let history = workload.stop();
            pair.primary.take().expect("the engine is running").stop();
            check_final_state(&history, &read_all_registers(&pair.replica_path(), THREADS))
                .assert_no_problems();
            pair.secondary.take().expect("the engine is running").stop();
            lab.clear_scratch_dir();
        }
    });
}

/// The secondary lacks acknowledged writes, so the primary must record it as outdated before it can
/// shut down cleanly.
#[test]
fn shutdown_marks_unresponsive_secondary_as_outdated() {
    run_scenario("ack-fsync-lacks", LIMIT, |lab| {
        let mut pair = start_pair(lab, &[]);
        pair.secondary().freeze();
        let mark = pair.primary().event_count();
        std::fs::write(pair.mount_path().join("file"), "on its way").expect("write");
        let mut primary = pair.primary.take().expect("the engine is running");
        primary.stop();
        // The last output lines may be read after the engine has exited.
        primary.wait_for_event_since(mark, "ALONE", DEFAULT_TIMEOUT, |event| {
            event.is_state("ALONE")
        });
        pair.secondary().thaw();
        pair.primary = Some(
            pair.primary_engine_command()
                .args(["--ack", "fsync"])
                .spawn(),
        );
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}
