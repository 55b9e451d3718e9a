//! A former primary returns with data of its own and too little space for a conflict copy. The
//! resync must wait, across reconnections and reboots, until the copy is made or waived.

use crate::LIMIT;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use tests::cluster::MODULE;
use tests::cluster::site::SOON;
use tests::fault_injection::check::AckMode;
use tests::fault_injection::rig::Rig;
use tests::files::pattern;
use tests::lab::{Lab, scenario};

const DATA_SIZE: usize = 20 << 20;
/// Leaves about 15 MiB free on the 128 MiB disk.
const BALLAST_SIZE: usize = 70 << 20;

/// A file outside the replicated directory that occupies node 0's disk.
fn ballast(rig: &Rig) -> PathBuf {
    rig.replicas(0)[0].with_file_name("ballast")
}

fn is_intact(path: PathBuf) -> bool {
    fs::read(path).is_ok_and(|content| content == pattern(DATA_SIZE))
}

fn wait_until_blocked(rig: &Rig) {
    rig.site.nodes[1].wait("blocked by the conflict copy", SOON, |shown| {
        shown["verdict"]["code"] == "resync_blocked"
    });
    assert!(is_intact(rig.replicas(0)[0].join("unique")));
}

/// Returns a pair in which node 1 was promoted without the file `unique` of node 0.
fn with_blocked_resync(lab: &Arc<Lab>) -> Rig {
    let mut rig = Rig::start(lab, AckMode::Memory, 1, true);
    rig.site.wait_roles(0);
    let [first, second] = &rig.site.nodes;
    let (code, output) = first.try_operate(["kept", MODULE, "waive"]);
    assert_eq!(code, Some(3), "nothing to waive: {output}");
    second.operate(["stop", MODULE, "--node", second.name]);
    let status = second.wait("stopped", SOON, |shown| shown["state"] == "STOP");
    let stopped = status["since"].as_str().expect("a time").to_owned();
    first.wait_state("ALONE", SOON);
    fs::write(ballast(&rig), vec![1; BALLAST_SIZE]).expect("write the ballast");
    fs::write(first.seen().join("unique"), pattern(DATA_SIZE)).expect("write a file");
    first.operate(["sync", MODULE]);
    rig.cut_power(&[0]);
    let second = &rig.site.nodes[1];
    second.order_here("start");
    second.wait("outdated", SOON, |shown| shown["reason_code"] == "outdated");
    let output = second.operate(["promote", MODULE, "--accept", "outdated"]);
    let reported = output
        .split_once("up to date (at ")
        .and_then(|(_, rest)| rest.split_once(' '));
    assert!(
        reported.is_some_and(|(time, _)| time <= stopped.as_str()),
        "{output}"
    );
    rig.boot(0);
    wait_until_blocked(&rig);
    rig
}

#[test]
fn the_obligation_survives_a_power_cut_and_is_fulfilled_when_there_is_space() {
    scenario("c-conflict-space", LIMIT, |lab| {
        let mut rig = with_blocked_resync(lab);
        rig.cut_power(&[0]);
        rig.boot(0);
        rig.site.nodes[0].wait("blocked again", SOON, |shown| {
            shown["reason_code"] == "resync_blocked"
        });
        wait_until_blocked(&rig);
        for node in &rig.site.nodes {
            let (code, output) = node.try_operate(["status", "--check"]);
            assert_ne!(code, Some(0), "{output}");
            let output = node.try_operate(["status", MODULE]).1;
            assert!(output.contains("kept ledger waive"), "{output}");
            eprintln!("{output}");
        }
        fs::remove_file(ballast(&rig)).expect("remove the ballast");
        rig.site.wait_roles(1);
        let copies = rig.conflict_copies(0);
        assert_eq!(copies.len(), 1);
        assert!(is_intact(copies[0].join("tree/unique")));
        assert!(!rig.replicas(0)[0].join("unique").exists());
    });
}

#[test]
fn the_operator_can_waive_the_copy() {
    scenario("c-conflict-waive", LIMIT, |lab| {
        let rig = with_blocked_resync(lab);
        let primary = &rig.site.nodes[1];
        primary.operate(["kept", MODULE, "waive", "--dry-run"]);
        // A second dry run is refused if the first one has waived anything.
        primary.operate(["kept", MODULE, "waive", "--dry-run"]);
        primary.operate(["kept", MODULE, "waive"]);
        rig.site.wait_roles(1);
        assert!(rig.conflict_copies(0).is_empty());
        assert!(!rig.replicas(0)[0].join("unique").exists());
    });
}

#[test]
fn commands_report_a_blocked_resync_and_the_affected_data() {
    scenario("c-conflict-report", LIMIT, |lab| {
        let rig = with_blocked_resync(lab);
        for node in &rig.site.nodes {
            let (code, output) = node.try_operate(["resync", MODULE]);
            assert_eq!(code, Some(3), "{output}");
            assert!(output.contains("not enough free space"), "{output}");
            let output = node.operate(["kept", MODULE]);
            assert!(output.contains("outstanding conflict copy"), "{output}");
            let output = node.operate(["kept", MODULE, "waive", "--dry-run"]);
            assert!(output.contains("20.0 MiB  unique"), "{output}");
        }
        let primary = &rig.site.nodes[1];
        let (code, output) = primary.try_operate(["resync", MODULE, "--full"]);
        assert_eq!(code, Some(3), "{output}");
        assert!(output.contains("not enough free space"), "{output}");

        // Earlier failures do not count once their cause has been removed.
        fs::remove_file(ballast(&rig)).expect("remove the ballast");
        primary.operate(["resync", MODULE]);
        let output = primary.operate(["kept", MODULE]);
        assert!(!output.contains("outstanding"), "{output}");
    });
}
