//! `understudy log` without a module tells what has happened to the cluster.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::Value;
use std::fs;
use std::path::Path;
use tests::cluster::node::Node;
use tests::cluster::{MODULE, Setup, Site};
use tests::engine::poll_until_some;
use tests::fault_injection::loop_disk::LoopDisk;
use tests::lab::run_scenario;

/// The seconds by which a client may disagree. It notices a dead server only after its timeout.
const OUTAGE_TOLERANCE: f64 = 1.0;

/// Returns the records whose JSON contains all of `words`.
fn find_records(node: &Node, words: &[&str]) -> Vec<Value> {
    let output = node.run_cli(["log", "--since", "12h", "-n", "500", "--json"]);
    let lines = output
        .lines()
        .filter(|line| words.iter().all(|word| line.contains(word)));
    lines
        .map(|line| serde_json::from_str(line).expect("a record"))
        .collect()
}

pub fn wait_for_record(node: &Node, words: &[&str]) -> Value {
    poll_until_some(WORK_TIMEOUT, || find_records(node, words).pop())
        .unwrap_or_else(|| panic!("no record with {words:?}:\n{}", node.run_cli(["log"])))
}

fn boot_with_new_id(site: &mut Site, index: usize) {
    site.boot(index);
    let host = &site.nodes[index].host;
    let (file, kernel) = (
        host.dir.join("boot_id"),
        Path::new("/proc/sys/kernel/random"),
    );
    let id = fs::read(kernel.join("uuid")).expect("generate a boot ID");
    fs::write(&file, id).expect("write the boot ID");
    host.run([
        Path::new("mount"),
        Path::new("--bind"),
        &file,
        &kernel.join("boot_id"),
    ]);
    site.nodes[index].start_daemon();
}

#[test]
fn five_incidents_are_listed_on_either_node_after_both_have_rebooted() {
    run_scenario("c-night", SCENARIO_TIMEOUT * 2, |lab| {
        let mut site = Site::start_in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::default()
            },
        );
        let incidents: [&[&str]; 5] = [
            &["\"failover\"", "from a to b", "a was lost"],
            &["\"switchover\"", "from b to a"],
            &["\"restart\"", "the application failed"],
            &["[failover_off]"],
            &["\"id\":\"quorum_unreachable\""],
        ];
        let clients = site.start_clients("c-night");
        let mut outages = Vec::new();
        for (step, primary) in [(0, 1), (1, 0), (2, 0)] {
            clients.reset_ack_timing_stats();
            clients.wait_for_acks(100, WORK_TIMEOUT);
            match step {
                0 => site.power_off(0),
                1 => drop(site.nodes[0].run_cli(["swap", MODULE])),
                _ => site.nodes[0].kill_named_process("application"),
            }
            let record = wait_for_record(&site.nodes[primary], incidents[step]);
            clients.wait_for_acks(100, WORK_TIMEOUT);
            let reported = record["outage_seconds"].as_f64().expect("an outage");
            outages.push((reported, clients.stats().longest_gap.as_secs_f64()));
            if step == 0 {
                wait_for_record(&site.nodes[1], &["The records of a are missing"]);
                boot_with_new_id(&mut site, 0);
                wait_for_record(&site.nodes[1], &["a was lost", "One copy"]);
                wait_for_record(&site.nodes[1], &["a has rebooted"]);
                let absence = wait_for_record(&site.nodes[1], &["] a is unreachable (for"]);
                assert_eq!(absence["end_unknown"], false, "{absence}");
                // A daemon may miss a service that it could observe for less than a second.
                site.nodes[0].wait_for_status("the failover", WORK_TIMEOUT, |status| {
                    status["recent_failover"].is_object()
                });
            }
            site.wait_in_sync_with_primary(primary);
        }
        clients.stop();
        eprintln!("outages, reported and measured: {outages:?}");
        site.nodes[1].run_cli(["failover", "off", MODULE]);
        wait_for_record(&site.nodes[0], incidents[3]);
        site.nodes[1].run_cli(["failover", "on", MODULE]);
        site.kill_witness();
        wait_for_record(&site.nodes[0], incidents[4]);
        site.start_witness();
        wait_for_record(&site.nodes[0], &[incidents[4][0], "(for "]);

        (0..2).for_each(|index| site.power_off(index));
        (0..2).for_each(|index| boot_with_new_id(&mut site, index));
        for node in &site.nodes {
            wait_for_record(node, &["on a: `swap ledger` (ok)"]);
            wait_for_record(node, &["on b: `failover off ledger` (ok)"]);
            wait_for_record(node, &["The daemon of b was not recording"]);
            eprintln!("{}", node.run_cli(["log"]));
            for words in incidents {
                assert_eq!(find_records(node, words).len(), 1, "{words:?}");
            }
            assert!(node.try_run_cli(["status"]).1.contains("FAILOVER at"));
        }
        for (reported, measured) in outages {
            assert!(
                (reported - measured).abs() < OUTAGE_TOLERANCE,
                "{reported} {measured}"
            );
        }
    });
}

/// Also a regression test: a restart of the daemon erased the outage and the loss from the status.
#[test]
fn failover_with_a_frozen_log_disk_is_remembered_by_the_next_daemon() {
    run_scenario("c-night-frozen", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        let host = &site.nodes[1].host;
        let (disk, log) = (
            LoopDisk::create(host.dir.join("disk"), 64),
            host.dir.join("state/log"),
        );
        disk.mount(host);
        fs::create_dir_all(host.path_from_test_process(&log)).expect("create the directory");
        host.run([
            Path::new("mount"),
            Path::new("--bind"),
            &disk.mount_point().join("."),
            &log,
        ]);
        site.perform_first_start();
        let freeze = disk.freeze(&site.nodes[1].host, SCENARIO_TIMEOUT);
        site.power_off(0);
        let survivor = &mut site.nodes[1];
        let before = survivor.wait_phase("Alone", WORK_TIMEOUT);
        let record = wait_for_record(survivor, &["a was lost"]);
        drop(freeze);
        survivor.stop_daemon();
        assert!(survivor.run_cli(["log"]).contains("a was lost"));
        survivor.start_daemon();
        survivor.wait_for_status("the same outage and loss", WORK_TIMEOUT, |status| {
            status["service"]["since"] == before["service"]["since"]
                && status["summary"]["data_loss"] == before["summary"]["data_loss"]
        });
        let screen = survivor.try_run_cli(["status", MODULE]).1;
        assert!(screen.contains("Outage: "), "{screen}");
        assert_eq!(
            wait_for_record(survivor, &["a was lost"])["text"],
            record["text"]
        );
    });
}
