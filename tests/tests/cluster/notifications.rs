//! The serving node sends one notification for each lasting condition, and one when it is resolved.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::fs;
use tests::cluster::{Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// Regression test: a failover produced half a dozen notifications, from both nodes.
#[test]
fn each_health_problem_sends_one_notification() {
    run_scenario("c-told", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        let log_path = lab.dir.join("told");
        let notifications = || fs::read_to_string(&log_path).unwrap_or_default();
        for node in &site.nodes {
            let file = node.host.dir.join("config/cluster.toml");
            let script = format!(
                "echo $UNDERSTUDY_NODE $UNDERSTUDY_EVENT $UNDERSTUDY_CODE >> {}",
                log_path.display()
            );
            let notify = format!("\n[notify]\ncommand = [\"/bin/sh\", \"-c\", \"{script}\"]\n");
            fs::write(
                &file,
                fs::read_to_string(&file).expect("read cluster.toml") + &notify,
            )
            .expect("write cluster.toml");
            node.run_cli(["reload"]);
        }
        let wait = |last: &str| {
            poll_until_some(WORK_TIMEOUT, || {
                notifications().ends_with(last).then_some(())
            })
            .unwrap_or_else(|| {
                panic!(
                    "timed out waiting for {last:?}; received: {}",
                    notifications()
                )
            });
        };
        site.nodes[1].send_local_module_request("stop");
        wait("a unprotected peer_stopped\n");
        site.nodes[1].send_local_module_request("start");
        wait("a solved in_sync\n");
        site.power_off(0);
        wait("b moved peer_silent\n");
        site.boot(0);
        site.copy_cluster_config_from_peer(0);
        site.nodes[0].start_daemon();
        wait("b solved in_sync\n");
        assert_eq!(notifications().lines().count(), 4, "{}", notifications());
    });
}
