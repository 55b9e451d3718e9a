//! Without a quorum, a partition causes a split brain. When the nodes reconnect, one yields by a
//! fixed rule, and its changes are saved as a conflict copy.

use crate::conditions::assert_reported;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::Value;
use tests::cluster::client::Clients;
use tests::cluster::site::REACTION_TIMEOUT;
use tests::cluster::{MODULE, Setup, Site};
use tests::lab::run_scenario;
use tests::ledger::{Register, check_final_state, read_all_registers};
use tests::rng::choose_and_print_seed;

#[test]
fn split_brain_is_resolved_with_a_conflict_copy() {
    run_scenario("c-isolated", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        let hub = site.hub.init_pid();
        let first = Clients::start_with_first_thread_number(
            hub,
            site.application_address_on(0),
            0,
            1,
            choose_and_print_seed("c-isolated"),
        );
        first.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        site.set_network_cut(0, true);
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        site.nodes[1].wait_phase("Alone", REACTION_TIMEOUT);
        let second = Clients::start_with_first_thread_number(
            hub,
            site.application_address_on(1),
            1,
            1,
            choose_and_print_seed("c-isolated"),
        );
        second.wait_for_acks_from("b", 200, WORK_TIMEOUT);
        first.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        let lost = second.stop();
        assert!(!lost.is_empty());
        site.set_network_cut(0, false);
        // The node that was primary before the partition wins the split brain.
        site.wait_in_sync_with_primary(0);
        first.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        let acked = first.stop();
        check_final_state(&acked, &read_all_registers(&site.nodes[0].mounted_dir(), 1))
            .assert_no_problems();
        // Both nodes report the conflict copy, regardless of which one holds it.
        let has_copy = |status: &Value| {
            status["conflict_copies"][0]["node"] == "b"
                && status["conflict_copies"][0]["whole"] == true
        };
        let kept = site
            .nodes
            .iter()
            .map(|node| {
                node.wait_for_status("reporting the conflict copy", REACTION_TIMEOUT, has_copy)
            })
            .last()
            .expect("there are two nodes");
        let id = kept["conflict_copies"][0]["id"]
            .as_str()
            .expect("an ID")
            .to_owned();
        let export_dir = site.nodes[1].host.dir.join("lost");
        site.nodes[0].run_cli([
            "conflicts",
            MODULE,
            "export",
            &id,
            export_dir.to_str().expect("a UTF-8 path"),
        ]);
        let mut seen = read_all_registers(&export_dir, 2);
        seen.retain(|(register, _)| {
            matches!(
                register,
                Register::Slot(1, _) | Register::Log(1) | Register::Name(1, _)
            )
        });
        let report = check_final_state(&lost, &seen);
        assert!(report.acknowledged > 0);
        report.assert_no_problems();

        // The condition and its acknowledgement both outlast the daemons.
        let restart_daemons = |site: &mut Site| {
            for index in 0..2 {
                site.nodes[index].stop_daemon();
                site.nodes[index].start_daemon();
                site.wait_in_sync_with_primary(0);
            }
        };
        restart_daemons(&mut site);
        assert_reported(&site, "split_brain_copy", "critical");
        site.nodes[0].run_cli(["acknowledge", "split_brain_copy", MODULE]);
        restart_daemons(&mut site);
        for node in &site.nodes {
            crate::backup::wait_until(node, "understudy status | grep 'ACKNOWLEDGED.*split_brain'");
        }
        crate::conditions::wait_until_ok(&site);
        site.stop_and_assert_replicas_have_acked_writes(&acked);
    });
}
