//! The statement about data loss claims only what the module guarantees.

use crate::SCENARIO_TIMEOUT;
use tests::cluster::site::{REACTION_TIMEOUT, Site};
use tests::fault_injection::check::AckMode;
use tests::fault_injection::rig::Rig;
use tests::lab::run_scenario;

/// Waits until `node` serves alone, and checks the beginning of its statement.
#[track_caller]
fn assert_statement(site: &Site, node: usize, expected: &str) {
    let status = site.nodes[node].wait_for_status("serving alone", REACTION_TIMEOUT, |status| {
        status["state"] == "ALONE" && status["summary"]["level"] == "warning"
    });
    let statement = status["summary"]["data_loss"]
        .as_str()
        .expect("a statement");
    assert!(statement.starts_with(expected), "{}", status["summary"]);
}

fn fail_over(rig: &mut Rig) {
    rig.site.wait_in_sync_with_primary(0);
    rig.cut_power(&[0]);
}

#[test]
fn only_flushed_writes_are_claimed_with_ack_fsync() {
    run_scenario("c-claim-fsync", SCENARIO_TIMEOUT, |lab| {
        let mut rig = Rig::start(lab, AckMode::Fsync, 1, true);
        fail_over(&mut rig);
        assert_statement(&rig.site, 1, "No flushed writes were lost.");
    });
}

#[test]
fn only_flushed_writes_are_claimed_after_a_lone_primary_loses_power() {
    run_scenario("c-claim-alone", SCENARIO_TIMEOUT, |lab| {
        let mut rig = Rig::start(lab, AckMode::Memory, 1, true);
        fail_over(&mut rig);
        assert_statement(&rig.site, 1, "No acknowledged writes were lost.");
        rig.cut_power(&[1]);
        rig.boot(1);
        assert_statement(&rig.site, 1, "No flushed writes were lost.");
    });
}
