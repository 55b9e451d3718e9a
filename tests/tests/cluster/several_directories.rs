//! A module with two directories, whose application writes to both in turn, so that the content of
//! one depends on writes acknowledged in the other. The checker of the test application (the
//! ledger) treats both as one tree and detects a write whose predecessor is missing.

use crate::common::{
    assert_fails_over, power_cycle_primary_and_wait_until_in_sync, throttle_incoming_data,
};
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;
use testbed::SlowSuite;
use tests::cluster::ledger_server::read_all_registers;
use tests::cluster::{MODULE, REACTION_TIMEOUT, SECOND_DIRECTORY, Setup, Site};
use tests::engine::poll_until_some;
use tests::hosts::send_signal;
use tests::lab::run_scenario;
use tests::ledger::{check_final_state, check_state_allowing_write_behind_loss};

const TWO_DIRECTORIES: Setup = Setup {
    directories: 2,
    ..Setup::DEFAULT
};
const WRITE_BEHIND: Setup = Setup {
    ack: "fsync",
    ..TWO_DIRECTORIES
};
const LONG_DEADLINE: Duration = Duration::from_secs(240);
const CRASH_SWEEP: SlowSuite = SlowSuite {
    name: "a crash at every step of a generation change",
    files: &[],
};

fn query_directory_generations(site: &Site, index: usize) -> Vec<String> {
    let status = site.nodes[index].module_status();
    let directories = status["directory_states"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    directories
        .iter()
        .map(|directory| {
            directory["generation"]
                .as_str()
                .unwrap_or_default()
                .to_owned()
        })
        .collect()
}

/// Fails over, brings the old primary back, and switches over to it.
fn fail_over_and_switch_back(name: &'static str, setup: Setup) {
    run_scenario(name, LONG_DEADLINE, move |lab| {
        let mut site = Site::start_in_sync(lab, setup);
        let (clients, vip_monitor) = (site.start_clients(name), site.start_vip_monitor());
        power_cycle_primary_and_wait_until_in_sync(&mut site, &clients, &vip_monitor, |site| {
            let both = query_directory_generations(site, 1);
            assert!(
                both.len() == 2 && both[0] == both[1],
                "directories at different generations: {both:?}"
            );
        });
        clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);
        site.nodes[1].send_local_module_request("swap");
        site.wait_in_sync_with_primary(0);
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        site.stop_and_assert_no_data_loss(0, clients, Some(vip_monitor));
    });
}

#[test]
fn failover_keeps_prefix_consistency_across_directories() {
    fail_over_and_switch_back("c-two-gone", TWO_DIRECTORIES);
}

#[test]
fn failover_with_witness_keeps_prefix_consistency() {
    fail_over_and_switch_back(
        "c-two-witness",
        Setup {
            witness: true,
            ..TWO_DIRECTORIES
        },
    );
}

/// The secondary's data is inspected before any application runs on it.
#[test]
fn secondary_is_prefix_consistent_across_directories() {
    run_scenario("c-two-prefix", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, TWO_DIRECTORIES);
        let clients = site.start_clients("c-two-prefix");
        clients.wait_for_acks_from("a", 500, WORK_TIMEOUT);
        site.power_off(0);
        site.power_off(1);
        let history = clients.stop();
        check_final_state(
            &history,
            &read_all_registers(
                &site.nodes[1].backing_dirs(),
                tests::cluster::site::CLIENT_THREADS,
            ),
        )
        .assert_no_problems();
    });
}

#[test]
fn killing_the_engine_fails_over_the_module() {
    assert_fails_over("c-two-engine", TWO_DIRECTORIES, |_, site| {
        site.nodes[0].kill_named_process("engine")
    });
}

/// The secondary's engine hangs, so it cannot consent to the primary continuing degraded. The
/// primary must continue degraded in both directories, and the secondary must not be promoted with
/// its data, even if the primary dies.
#[test]
fn secondary_with_hung_engine_is_not_promoted() {
    run_scenario("c-two-session", LONG_DEADLINE, |lab| {
        let mut site = Site::start_in_sync(
            lab,
            Setup {
                witness: true,
                ..TWO_DIRECTORIES
            },
        );
        let clients = site.start_clients("c-two-session");
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        let before = query_directory_generations(&site, 0);
        let engine = site.nodes[1].engine_pid().expect("the engine is running");
        // A running daemon would replace the frozen engine, and the node would resynchronise.
        site.nodes[1].freeze_daemon();
        send_signal(engine, Signal::STOP);
        site.nodes[0].wait_phase("Alone", WORK_TIMEOUT);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        let after = query_directory_generations(&site, 0);
        assert!(
            after[0] == after[1] && after[0] != before[0],
            "before {before:?}, after {after:?}"
        );
        site.power_off(0);
        send_signal(engine, Signal::CONT);
        site.nodes[1].thaw();
        site.nodes[1].wait_for_status("waiting instead of taking over", WORK_TIMEOUT, |status| {
            status["state"] == "WAIT"
        });
        site.power_on(0);
        site.wait_in_sync_with_primary(0);
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        assert_eq!(
            clients.stats().by_node.len(),
            1,
            "only the primary may acknowledge: {:?}",
            clients.stats().by_node
        );
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

/// The secondary's engine is killed, and the secondary consents to the primary's new generation.
/// All directories of the module then resume replication together.
#[test]
fn secondary_rejoins_with_all_directories() {
    run_scenario("c-two-second", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, TWO_DIRECTORIES);
        let clients = site.start_clients("c-two-second");
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        let before = query_directory_generations(&site, 0);
        site.nodes[1].kill_named_process("engine");
        site.nodes[0].wait_for_status("at a new generation", WORK_TIMEOUT, |_| {
            let current = query_directory_generations(&site, 0);
            current.len() == 2 && current[0] == current[1] && current[0] != before[0]
        });
        site.wait_in_sync_with_primary(0);
        assert_eq!(
            query_directory_generations(&site, 0),
            query_directory_generations(&site, 1)
        );
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

/// Writes a file named `unique` into each of `directories`, with the directory's index as content.
fn write_unique_files(directories: &[PathBuf]) {
    for (index, directory) in directories.iter().enumerate() {
        fs::write(directory.join("unique"), index.to_string()).expect("write a file");
    }
}

/// Waits until both directories on `b` have a part of the same conflict copy, and returns its ID.
fn wait_for_conflict_copy_of_both_directories(site: &Site) -> String {
    let has_parts = |status: &Value| {
        let parts = status["conflict_copies"]
            .as_array()
            .filter(|parts| parts.len() == 2);
        parts.is_some_and(|parts| {
            parts
                .iter()
                .all(|part| part["moving"].is_null() && part["directory"].is_string())
        })
    };
    let status =
        site.nodes[0].wait_for_status("reporting the conflict copy", REACTION_TIMEOUT, has_parts);
    assert_eq!(
        status["conflict_copies"][0]["id"], status["conflict_copies"][1]["id"],
        "{status}"
    );
    status["conflict_copies"][0]["id"]
        .as_str()
        .expect("an ID")
        .to_owned()
}

/// Exports the conflict copy of the files from [`write_unique_files`] to `name` on `b`.
fn assert_conflict_copy_export_covers_both_dirs(site: &Site, id: &str, name: &str) {
    let to = site.nodes[1].host.dir.join(name);
    let path = to.to_str().expect("a UTF-8 path");
    let output = site.nodes[0].run_cli(["conflicts", MODULE, "export", id, path]);
    assert!(output.contains("contains all directories"), "{output}");
    for (name, content) in [("data", "0"), (SECOND_DIRECTORY, "1")] {
        let exported = fs::read_to_string(to.join(name).join("unique"));
        assert_eq!(exported.expect("read the export"), content);
    }
}

fn assert_conflict_copy_removal_covers_both_dirs(site: &Site, id: &str) {
    let output = site.nodes[0].run_cli(["conflicts", MODULE, "remove", id, "--dry-run"]);
    assert!(output.contains("would be removed"), "{output}");
    // The removal succeeds only if the dry run has left both parts in place.
    let output = site.nodes[0].run_cli(["conflicts", MODULE, "remove", id]);
    assert!(output.contains("from directories data, second"), "{output}");
    let output = site.nodes[0].run_cli(["conflicts", MODULE]);
    assert!(output.contains("no conflict copies"), "{output}");
}

/// Regression test: `export` and `remove` acted only on the first directory.
#[test]
fn conflict_copy_after_split_brain_covers_all_directories() {
    run_scenario("c-two-split", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, TWO_DIRECTORIES);
        site.set_network_cut(0, true);
        for node in &site.nodes {
            node.wait_phase("Alone", REACTION_TIMEOUT);
        }
        fs::write(site.nodes[0].mounted_dir().join("winner"), "a").expect("write a file");
        write_unique_files(&site.nodes[1].mounted_dirs());
        site.set_network_cut(0, false);
        site.wait_in_sync_with_primary(0);
        let id = wait_for_conflict_copy_of_both_directories(&site);
        let output = site.nodes[0].run_cli(["conflicts", MODULE]);
        assert_eq!(output.matches("  created").count(), 1, "{output}");
        assert_conflict_copy_export_covers_both_dirs(&site, &id, "running");
        site.stop_module_on_both_nodes();
        assert_conflict_copy_export_covers_both_dirs(&site, &id, "stopped");
        site.nodes[0].send_module_request("start", json!({}));
        site.wait_in_sync_with_primary(site.wait_for_primary());
        assert_conflict_copy_removal_covers_both_dirs(&site, &id);
    });
}

#[test]
fn initial_sync_previews_and_saves_replaced_files_of_all_directories() {
    run_scenario("c-two-first", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, TWO_DIRECTORIES);
        write_unique_files(&site.nodes[1].backing_dirs());
        for node in &mut site.nodes {
            node.start_daemon();
        }
        site.nodes[0].send_module_request("start", json!({}));
        for node in &site.nodes {
            node.wait_for_status("waiting for the first start", REACTION_TIMEOUT, |status| {
                status["reason_code"] == "first_start"
            });
        }
        let output =
            site.nodes[0].run_cli(["promote", MODULE, "--accept", "first", "--replace", "b"]);
        for expected in [
            "/data/unique\n",
            "/second/unique\n",
            "/second on b will be replaced by a copy from a.",
        ] {
            assert!(output.contains(expected), "{expected}: {output}");
        }
        site.wait_in_sync_with_primary(0);
        let id = wait_for_conflict_copy_of_both_directories(&site);
        assert_conflict_copy_export_covers_both_dirs(&site, &id, "old");
        assert_conflict_copy_removal_covers_both_dirs(&site, &id);
    });
}

/// A restarted daemon adopts the running engine.
#[test]
fn restarted_daemon_reattaches_to_the_engine_of_several_directories() {
    run_scenario("c-two-daemon", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, TWO_DIRECTORIES);
        let clients = site.start_clients("c-two-daemon");
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        let engine = site.nodes[0].engine_pid().expect("the engine is running");
        site.nodes[0].kill_daemon();
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        site.nodes[0].start_daemon();
        site.wait_in_sync_with_primary(0);
        assert_eq!(site.nodes[0].engine_pid(), Some(engine));
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

/// The replication session restarts under load, the roles switch, and finally the secondary stalls
/// while the primary continues to acknowledge writes.
#[test]
fn write_behind_preserves_write_order_and_flushed_writes() {
    run_scenario("c-two-ahead", LONG_DEADLINE, |lab| {
        let mut site = Site::start_in_sync(
            lab,
            Setup {
                directories: 3,
                ..WRITE_BEHIND
            },
        );
        let clients = site.start_clients("c-two-ahead");
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        let before = query_directory_generations(&site, 0);
        site.nodes[1].kill_named_process("engine");
        site.nodes[0].wait_for_status("at a new generation", WORK_TIMEOUT, |_| {
            query_directory_generations(&site, 0)
                .iter()
                .all(|current| *current != before[0])
        });
        site.wait_in_sync_with_primary(0);
        site.nodes[0].send_local_module_request("swap");
        site.wait_in_sync_with_primary(1);
        clients.wait_for_acks_from("b", 300, WORK_TIMEOUT);
        // With its daemon dead, this node can neither consent to the primary continuing degraded
        // nor take over.
        site.nodes[0].kill_daemon();
        send_signal(
            site.nodes[0].engine_pid().expect("the engine is running"),
            Signal::STOP,
        );
        site.nodes[1].freeze();
        site.power_off(1);
        site.power_off(0);
        check_state_allowing_write_behind_loss(
            &clients.stop(),
            &read_all_registers(
                &site.nodes[0].backing_dirs(),
                tests::cluster::site::CLIENT_THREADS,
            ),
        )
        .assert_no_problems();
    });
}

#[test]
fn flush_also_makes_earlier_writes_in_other_directories_durable() {
    run_scenario("c-two-flush", LONG_DEADLINE, |lab| {
        let site = Site::start_in_sync(
            lab,
            Setup {
                profile: "virtual",
                ..WRITE_BEHIND
            },
        );
        let mounted: Vec<_> = site.nodes[0]
            .data
            .iter()
            .map(|path| site.nodes[0].host.path_from_test_process(path))
            .collect();
        let replicas = site.nodes[1].backing_dirs();
        // Without a backlog, the write would arrive in time even if the flush did not wait.
        throttle_incoming_data(&site.nodes[1]);
        fs::write(mounted[1].join("backlog"), vec![7; 1 << 20]).expect("write");
        fs::write(mounted[1].join("covered"), "by a flush elsewhere").expect("write");
        File::open(&mounted[0])
            .and_then(|directory| directory.sync_all())
            .expect("flush");
        assert_eq!(
            fs::read_to_string(replicas[1].join("covered"))
                .expect("the flushed file is replicated"),
            "by a flush elsewhere"
        );
    });
}

/// Writes that were still in flight when the primary died must not prevent the promotion.
#[test]
fn write_behind_does_not_block_failover() {
    run_scenario("c-two-ahead-gone", LONG_DEADLINE, |lab| {
        let mut site = Site::start_in_sync(
            lab,
            Setup {
                witness: true,
                ..WRITE_BEHIND
            },
        );
        let clients = site.start_clients("c-two-ahead-gone");
        clients.wait_for_acks_from("a", 300, WORK_TIMEOUT);
        site.power_off(0);
        clients.wait_for_acks_from("b", 300, WORK_TIMEOUT);
        site.power_on(0);
        site.wait_in_sync_with_primary(1);
        clients.stop();
        site.stop_module_on_both_nodes();
        site.assert_trees_equal();
    });
}

/// Returns the primary if the pair is in sync and all directories of both nodes have one
/// generation, other than `previous`.
fn find_primary_with_new_data_generation(site: &Site, previous: &str) -> Option<usize> {
    let generations = [0, 1]
        .map(|node| query_directory_generations(site, node))
        .concat();
    let is_new = generations.len() == 2 * site.setup.directories
        && generations[0] != previous
        && generations.iter().all(|other| *other == generations[0]);
    let has_phase = |node: usize, phase: &str| site.nodes[node].module_status()["phase"] == phase;
    (0..2).find(|&node| is_new && has_phase(node, "Prim") && has_phase(1 - node, "Second"))
}

/// Crashes the primary's engine at each of `steps` while it starts a generation under load. The
/// engine writes the replica's metadata file twice in each of three directories: writes 1 to 3
/// record the intent to start the generation, and writes 4 to 6 record the new generation itself.
fn assert_recovers_from_crashes(name: &'static str, steps: Vec<(&'static str, u32)>) {
    let limit = SCENARIO_TIMEOUT + REACTION_TIMEOUT * steps.len() as u32;
    run_scenario(name, limit, move |lab| {
        let setup = Setup {
            directories: 3,
            witness: true,
            ..Setup::DEFAULT
        };
        let site = Site::start_in_sync(lab, setup);
        let clients = site.start_clients(name);
        let mut primary = 0;
        for (step, count) in steps {
            let fault = format!("{step}:{count}:crash");
            eprintln!("{fault}");
            let node = &site.nodes[primary];
            clients.wait_for_acks_from(node.name, 30, WORK_TIMEOUT);
            let previous = query_directory_generations(&site, primary).remove(0);
            fs::write(node.disk_fault_trigger_file(), &fault).expect("arm the fault");
            site.nodes[1 - primary].kill_named_process("engine");
            let has_crashed = || (!node.disk_fault_trigger_file().exists()).then_some(());
            poll_until_some(REACTION_TIMEOUT, has_crashed)
                .unwrap_or_else(|| panic!("{fault} was not reached"));
            primary = poll_until_some(REACTION_TIMEOUT, || {
                // Status requests are expensive in a debug build.
                std::thread::sleep(Duration::from_millis(50));
                find_primary_with_new_data_generation(&site, &previous)
            })
            .unwrap_or_else(|| {
                let [a, b] = site.nodes.each_ref().map(|node| node.module_status());
                panic!("no recovery from {fault}: {a:#}, {b:#}")
            });
            site.wait_in_sync_with_primary(primary);
            // Reset the failure counter, because the repeated crashes would eventually delay the
            // recovery.
            site.nodes[primary].run_cli(["reset", MODULE]);
        }
        clients.wait_for_acks_from(site.nodes[primary].name, 30, WORK_TIMEOUT);
        site.stop_and_assert_no_data_loss(primary, clients, None);
    });
}

#[test]
fn generation_change_survives_a_crash_between_directories() {
    assert_recovers_from_crashes(
        "c-crash-sample",
        vec![("identity-flush", 1), ("identity-rename", 6)],
    );
}

#[test]
fn generation_change_survives_a_crash_at_every_step() {
    if !CRASH_SWEEP.should_run() {
        return;
    }
    let steps = ["identity-write", "identity-rename", "identity-flush"]
        .into_iter()
        .flat_map(|step| (1..=6).map(move |count| (step, count)));
    assert_recovers_from_crashes("c-crash-sweep", steps.collect());
}
