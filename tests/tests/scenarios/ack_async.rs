//! `--ack async`: a flush waits only for the local disk. After a takeover, the new primary lacks
//! only the most recent writes, which are saved as a conflict copy on the old one.

use crate::{LIMIT, THREADS, WORK};
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use tests::engine::EngineBuilder;
use tests::lab::{Lab, run_scenario};
use tests::ledger::{Workload, check_final_state, read_all_registers};
use tests::pair::{PORT, Pair};
use tests::rng::{Rng, choose_and_print_seed};

fn start_pair(lab: &std::sync::Arc<Lab>) -> Pair {
    let mut pair = Pair::create_without_starting(lab);
    pair.secondary = Some(pair.secondary_engine_command().spawn());
    pair.secondary().wait_ready();
    pair.primary = Some(
        pair.primary_engine_command()
            .args(["--ack", "async", "--peer-timeout", "60s"])
            .spawn(),
    );
    pair.primary().wait_ready();
    pair.wait_in_sync();
    pair
}

#[test]
fn unreplicated_flushed_write_becomes_conflict_copy() {
    run_scenario("ack-async-kept", LIMIT, |lab| {
        let mut pair = start_pair(lab);
        fs::write(pair.mount_path().join("before"), "there").expect("write");
        pair.flush_both_nodes();
        pair.b.block_incoming(pair.link.second.0);
        let mut file = File::create(pair.mount_path().join("late")).expect("create");
        file.write_all(b"flushed here").expect("write");
        file.sync_all()
            .expect("the flush does not wait for the secondary");
        drop(file);
        pair.primary.take().expect("the engine is running").kill();
        pair.secondary.take().expect("the engine is running").kill();
        assert!(!pair.replica_path().join("late").exists());

        // Fail over manually: the secondary becomes primary, and the old primary returns as
        // secondary.
        pair.b.unblock_incoming(pair.link.second.0);
        let address = pair.link.first_host_socket_addr(PORT).to_string();
        let with_common_args = |builder: EngineBuilder| {
            builder
                .args(["--name", "pair"])
                .args([Path::new("--key"), &pair.key])
        };
        let new_primary = with_common_args(
            EngineBuilder::with_wrapper(&pair.b, &[], "mount", &pair.dir_b)
                .args(["--to", &address, "--alone"]),
        )
        .spawn();
        new_primary.wait_ready();
        fs::write(pair.replica_path().join("after"), "continued").expect("write");
        let new_secondary = with_common_args(
            EngineBuilder::with_wrapper(&pair.a, &[], "receive", &pair.dir_a)
                .args(["--listen", &address]),
        )
        .spawn();
        new_secondary.wait_ready();
        new_secondary.wait_state("SECOND", "uptodate");
        assert!(
            !pair.mount_path().join("late").exists() && pair.mount_path().join("after").exists()
        );
        let conflict_copy = fs::read_dir(pair.dir_a.join(".understudy/conflicts"))
            .expect("the conflict copy directory exists")
            .flatten()
            .next()
            .expect("a conflict copy exists");
        assert_eq!(
            fs::read_to_string(conflict_copy.path().join("tree/late"))
                .expect("read the conflict copy"),
            "flushed here"
        );
    });
}

#[test]
fn primary_failure_loses_only_latest_writes() {
    run_scenario("ack-async-cut", LIMIT, |lab| {
        let mut rng = Rng::new(choose_and_print_seed("ack-async-cut"));
        for _ in 0..3 {
            let mut pair = start_pair(lab);
            let workload = Workload::start(&pair.mount_path(), THREADS, rng.next_u64(), true);
            workload.wait_acknowledged(200 + rng.random_below(2000), WORK);
            pair.a.power_off();
            let history = workload.stop_after_crash();
            pair.secondary().wait_state("WAIT", "uptodate");
            let result =
                check_final_state(&history, &read_all_registers(&pair.replica_path(), THREADS));
            assert!(result.violations.is_empty(), "{result:?}");
            eprintln!(
                "{} registers lack their latest writes, out of {} operations",
                result.lost.len(),
                result.acknowledged
            );
            pair.secondary.take().expect("the engine is running").stop();
            lab.clear_scratch_dir();
        }
    });
}

/// After a clean shutdown, the secondary has all acknowledged writes.
#[test]
fn clean_shutdown_loses_nothing() {
    run_scenario("ack-async-leaves", LIMIT, |lab| {
        let mut pair = start_pair(lab);
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed("ack-async-leaves"),
            true,
        );
        workload.wait_acknowledged(500, WORK);
        let history = workload.stop();
        pair.primary.take().expect("the engine is running").stop();
        check_final_state(&history, &read_all_registers(&pair.replica_path(), THREADS))
            .assert_no_problems();
    });
}
