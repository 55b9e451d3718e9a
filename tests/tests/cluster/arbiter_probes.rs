//! An arbiter that responds, but would fail in a failover, is reported with its cause.

use crate::backup::run;
use crate::conditions::wait_until_ok;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::time::Duration;
use tests::cluster::setup::FENCE_AGENT;
use tests::cluster::{MODULE, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// The documented detection time, doubled for an overloaded machine.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(120);

fn wait_for_cause(site: &Site, code: &str, cause: &str) {
    for node in &site.nodes {
        let status = || node.try_run_cli(["status", MODULE]).1;
        let is_named = |text: &String| text.contains(code) && text.contains(cause);
        let found = poll_until_some(DETECTION_TIMEOUT, || Some(status()).filter(is_named));
        eprintln!("{}", status());
        assert!(found.is_some(), "{} does not report: {cause}", node.name);
    }
}

/// Regression test: the status was OK, and the loss of either node was an outage.
#[test]
fn witness_that_only_reads_returns_the_lease() {
    run_scenario("c-witness-reads", 2 * SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(
            lab,
            Setup {
                witness: true,
                ..Setup::DEFAULT
            },
        );
        let clients = site.start_clients("c-witness-reads");
        let state = site.hub.dir.join("state/witness").display().to_string();
        site.hub.run(["mount", "-o", "bind,ro", &state, &state]);
        wait_for_cause(&site, "quorum_unreachable", "Read-only file system");
        site.nodes[0].wait_lease_holder("here", DETECTION_TIMEOUT);
        site.power_off(1);
        site.nodes[0].wait_phase("Alone", WORK_TIMEOUT);
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        site.power_on(1);
        wait_for_cause(&site, "quorum_unreachable", "a cannot use the witness");
        site.hub.run(["umount", "-l", &state]);
        site.wait_in_sync_with_primary(0);
        wait_until_ok(&site);
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

#[test]
fn fence_agent_is_probed_without_fencing() {
    const SLOW: testbed::SlowSuite = testbed::SlowSuite {
        name: "probes of a fence agent",
        files: &[],
    };
    if !SLOW.should_run() {
        return;
    }
    run_scenario("c-fence-probe", 3 * SCENARIO_TIMEOUT, |lab| {
        let device = lab.dir.join("device");
        let fence: &str = format!("monitor = ['/bin/cat', '{}']", device.display()).leak();
        let site = Site::start_in_sync(
            lab,
            Setup {
                fence: Some(fence),
                ..Setup::DEFAULT
            },
        );
        wait_for_cause(&site, "fence_unavailable", FENCE_AGENT);
        let agent = format!("$LAB/{FENCE_AGENT}");
        let install = format!("echo '#!/bin/sh\ntouch '$LAB/fenced > {agent}; chmod +x {agent}");
        run(&site.nodes[0], &install);
        wait_for_cause(&site, "fence_unavailable", "device: No such file");
        std::fs::write(device, "").expect("repair the device");
        wait_until_ok(&site);
        assert!(!lab.dir.join("fenced").exists());
    });
}
