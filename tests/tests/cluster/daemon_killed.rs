//! The daemons are killed and restarted under load. The engine, the application and the address
//! keep running and are adopted by the new daemon.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use tests::cluster::{REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

#[test]
fn engine_and_application_survive_daemon_restarts() {
    run_scenario("c-daemon", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        let (clients, watch) = (site.start_clients("c-daemon"), site.start_vip_monitor());
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        let before = [
            site.nodes[0].engine_pid(),
            site.nodes[0].application_pid(),
            site.nodes[1].engine_pid(),
        ];
        site.nodes[0].kill_daemon();
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        site.nodes[0].start_daemon();
        site.wait_in_sync_with_primary(0);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        // Stop both daemons cleanly, as an upgrade does.
        site.nodes[0].stop_daemon();
        site.nodes[1].stop_daemon();
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        site.nodes[0].start_daemon();
        site.nodes[1].start_daemon();
        site.wait_in_sync_with_primary(0);
        clients.wait_for_acks_from("a", 200, WORK_TIMEOUT);
        assert_eq!(
            before,
            [
                site.nodes[0].engine_pid(),
                site.nodes[0].application_pid(),
                site.nodes[1].engine_pid()
            ]
        );
        // The adopted module can still be switched over.
        site.nodes[0].send_module_request("swap", serde_json::json!({}));
        clients.wait_for_acks_from("b", 200, WORK_TIMEOUT);
        site.wait_in_sync_with_primary(1);
        site.stop_and_assert_no_data_loss(1, clients, Some(watch));
    });
}

/// Regression test: a check that was running when the daemon exited was left behind without a
/// timeout, and systemd reported it as a left-over process at the next start.
#[test]
fn running_check_does_not_outlive_the_daemon() {
    run_scenario("c-orphan", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            check: Some("wait"),
            ..Setup::default()
        };
        let mut site = Site::start_in_sync(lab, setup);
        let is_check_running = |site: &Site| {
            let processes = site.nodes[1].host.processes();
            processes.iter().any(|(_, line)| line.contains("sleep 600"))
        };
        std::fs::write(lab.dir.join("b.hang"), "").expect("make the check hang");
        assert!(poll_until_some(WORK_TIMEOUT, || is_check_running(&site).then_some(())).is_some());
        site.nodes[1].stop_daemon();
        assert!(!is_check_running(&site));
    });
}

/// Regression test: the engine and the application of a daemon that had re-executed itself became
/// zombies when they exited.
#[test]
fn reexecuted_daemon_reaps_its_earlier_children() {
    run_scenario("c-daemon-reaps", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        let node = &site.nodes[0];
        let children = [node.engine_pid(), node.application_pid()]
            .map(|pid| format!("/proc/{}", pid.expect("the process is running")));
        node.reexecute_daemon();
        node.wait_phase("Prim", REACTION_TIMEOUT);
        site.stop_module_on_both_nodes();
        let are_reaped = || {
            children
                .iter()
                .all(|dir| !std::path::Path::new(dir).exists())
        };
        poll_until_some(REACTION_TIMEOUT, || are_reaped().then_some(()))
            .expect("no zombie remains");
    });
}
