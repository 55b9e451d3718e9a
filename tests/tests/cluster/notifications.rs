//! The serving node sends one notification for each lasting condition, and one when it is resolved.

use crate::auxiliary::append_to_cluster_file;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::fs;
use std::path::PathBuf;
use tests::cluster::{Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// The notifications of both nodes, each as a line `NODE EVENT CODE`.
pub struct NotificationLog(PathBuf);

impl NotificationLog {
    /// Configures the notifications. The daemons must not have started yet.
    pub fn configure(site: &Site) -> NotificationLog {
        let path = site.hub.dir.join("notifications");
        let script = format!(
            "echo $UNDERSTUDY_NODE $UNDERSTUDY_EVENT $UNDERSTUDY_CODE >> {}",
            path.display()
        );
        append_to_cluster_file(
            site,
            &format!("[notify]\ncommand = [\"/bin/sh\", \"-c\", \"{script}\"]"),
        );
        NotificationLog(path)
    }

    pub fn read(&self) -> Vec<String> {
        let text = fs::read_to_string(&self.0).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// Waits for a line that ends with `text`.
    #[track_caller]
    pub fn wait_for(&self, text: &str) {
        let is_found = || {
            self.read()
                .iter()
                .any(|line| line.ends_with(text))
                .then_some(())
        };
        let found = poll_until_some(WORK_TIMEOUT, is_found);
        assert!(found.is_some(), "no `{text}` in {:?}", self.read());
    }
}

/// Regression test: a failover produced half a dozen notifications, from both nodes.
#[test]
fn each_health_problem_sends_one_notification() {
    run_scenario("c-told", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        let log = NotificationLog::configure(&site);
        site.perform_first_start();
        let expected = [
            "a unprotected peer_stopped",
            "a resolved peer_stopped",
            "b moved node_unreachable",
            "b resolved node_unreachable",
        ];
        site.nodes[1].send_local_module_request("stop");
        log.wait_for(expected[0]);
        site.nodes[1].send_local_module_request("start");
        log.wait_for(expected[1]);
        site.power_off(0);
        log.wait_for(expected[2]);
        site.boot(0);
        site.copy_cluster_config_from_peer(0);
        site.nodes[0].start_daemon();
        log.wait_for(expected[3]);
        assert_eq!(log.read(), expected);
    });
}
