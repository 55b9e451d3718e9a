//! The directory already contains objects of every kind. All of them are copied while the
//! application is running.

use crate::{LIMIT, THREADS, WORK};
use std::fs;
use tests::files::create_varied_tree;
use tests::lab::run_scenario;
use tests::ledger::{Workload, check_final_state, read_all_registers};
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;

#[test]
fn initial_copy_completes_under_load() {
    run_scenario("initial-copy", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        create_varied_tree(&pair.dir_a.join("tree"));
        for n in 0..3000 {
            fs::write(
                pair.dir_a.join(format!("tree/deep/er/{n}")),
                format!("file {n}"),
            )
            .expect("write");
        }
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        let workload = Workload::start(
            &pair.mount_path(),
            THREADS,
            choose_and_print_seed("initial-copy"),
            false,
        );
        pair.wait_in_sync();
        workload.wait_acknowledged(200, WORK);
        let history = workload.stop();
        pair.flush_both_nodes();
        check_final_state(&history, &read_all_registers(&pair.replica_path(), THREADS))
            .assert_no_problems();
        assert!(
            !pair.mount_path().join(".understudy").exists(),
            "the metadata directory is visible in the mount"
        );
        assert!(
            !fs::read_dir(pair.mount_path())
                .expect("list")
                .flatten()
                .any(|e| e.file_name() == ".understudy")
        );
        pair.stop_and_compare();
    });
}
