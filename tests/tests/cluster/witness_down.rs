//! The witness goes down without affecting clients, and then the secondary dies. The primary
//! continues because it holds the failover lease: the right to continue alone, which both nodes
//! agreed on while the witness was down.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use tests::cluster::{Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

fn wait_for_quorum_state(site: &Site, is_reachable: bool) {
    let has_state = || {
        let output = site.nodes[0].run_cli(["status", "--json"]);
        let status: serde_json::Value = serde_json::from_str(&output).ok()?;
        (status["quorum"]["reachable"] == is_reachable).then_some(())
    };
    poll_until_some(WORK_TIMEOUT, has_state).expect("the status reports the state of the quorum");
}

fn lose_witness_then_secondary(name: &'static str, etcd: bool) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let mut site = Site::start_in_sync(
            lab,
            Setup {
                witness: true,
                etcd,
                ..Setup::default()
            },
        );
        let clients = site.start_clients(name);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        site.kill_witness();
        let is_witness_down = |status: &serde_json::Value| {
            status["can_fail_over"]["reason_code"] == "quorum_unreachable"
        };
        site.nodes[0].wait_for_status(
            "reporting that the witness is unreachable",
            WORK_TIMEOUT,
            is_witness_down,
        );
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        site.power_off(1);
        site.nodes[0].wait_phase("Alone", WORK_TIMEOUT);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        wait_for_quorum_state(&site, false);
        site.start_witness();
        wait_for_quorum_state(&site, true);
        site.power_on(1);
        site.wait_in_sync_with_primary(0);
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

#[test]
fn primary_survives_loss_of_witness_and_secondary() {
    lose_witness_then_secondary("c-witness", false);
}

/// Two of the three etcd members are down.
#[test]
fn primary_survives_loss_of_etcd_majority_and_secondary() {
    lose_witness_then_secondary("c-witness-etcd", true);
}
