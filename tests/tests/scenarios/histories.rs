//! Runs a pair through random sequences of faults (histories). The runner is in `tests::history`.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use tests::disk::configured_fs_type;
use tests::history::{
    Faults, History, consecutive_seeds, number_of_random_runs, time_limit_for_runs,
};
use tests::lab::{Lab, run_scenario};

const ROUNDS: u64 = 4;

fn run_random_fault_sequence(
    lab: &Arc<Lab>,
    seed: u64,
    fs_type: &str,
    faults: Faults,
    rounds: u64,
) {
    let mut history = History::start_in_sync_pair(lab, seed, fs_type, faults);
    for _ in 0..rounds {
        history.run_fault_and_recovery_round();
    }
    history.stop_and_compare_replicas(|_| {});
    lab.clear_scratch_dir();
}

fn run_random_fault_sequences(name: &'static str, default_count: u64, faults: Faults) {
    let count = number_of_random_runs(default_count);
    run_scenario(name, time_limit_for_runs(count), move |lab| {
        for seed in consecutive_seeds(name, count) {
            run_random_fault_sequence(lab, seed, &configured_fs_type(), faults, ROUNDS);
        }
    });
}

#[test]
fn replicas_converge_after_random_kills_and_link_cuts() {
    run_random_fault_sequences(
        "histories-kills",
        2,
        Faults {
            split_brain: true,
            ..Faults::default()
        },
    );
}

#[test]
fn replicas_converge_after_random_power_cuts() {
    run_random_fault_sequences(
        "histories-power",
        3,
        Faults {
            power_cuts: true,
            ..Faults::default()
        },
    );
}

#[test]
fn replicas_converge_after_resyncs_killed_at_fail_points() {
    run_random_fault_sequences(
        "histories-points",
        2,
        Faults {
            power_cuts: true,
            fail_points: true,
            split_brain: true,
        },
    );
}

#[test]
fn replicas_converge_after_faults_on_other_file_systems() {
    run_scenario("histories-kinds", time_limit_for_runs(2), |lab| {
        for (fs_type, seed) in ["xfs", "btrfs"]
            .into_iter()
            .zip(consecutive_seeds("histories-kinds", 2))
        {
            run_random_fault_sequence(
                lab,
                seed,
                fs_type,
                Faults {
                    power_cuts: true,
                    ..Faults::default()
                },
                2,
            );
        }
    });
}

/// The negative control: one byte of the replica is modified out of band, and its modification time
/// is restored.
#[test]
#[should_panic(expected = "content at byte")]
fn replica_comparison_detects_one_changed_byte() {
    run_scenario("histories-control", time_limit_for_runs(1), |lab| {
        let seed = consecutive_seeds("histories-control", 1)
            .next()
            .expect("one seed was requested");
        let history =
            History::start_in_sync_pair(lab, seed, &configured_fs_type(), Faults::default());
        history.stop_and_compare_replicas(|root| {
            let path = root.join("durable/victim");
            let victim = [path, root.join("calm1/big")]
                .into_iter()
                .find(|path| path.exists())
                .expect("the tree has a big file");
            let time = File::open(&victim)
                .and_then(|file| file.metadata())
                .and_then(|meta| meta.modified())
                .expect("read the modification time");
            let file = OpenOptions::new()
                .read(true)
                .write(true)
                .open(&victim)
                .expect("open the file");
            let mut byte = [0];
            file.read_exact_at(&mut byte, 70_000).expect("read");
            file.write_all_at(&[byte[0] ^ 1], 70_000).expect("write");
            file.set_modified(time)
                .expect("restore the modification time");
        });
    });
}
