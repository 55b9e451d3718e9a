//! Faults that a running pair does not notice, but that would fail a takeover, are reported.

use crate::SCENARIO_TIMEOUT;
use crate::backup::{run, wait_until};
use crate::conditions::wait_until_ok;
use std::time::{Duration, Instant};
use tests::cluster::{PORT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::{helper_binary, run_scenario};

#[test]
fn obstacles_are_named_on_both_nodes_until_they_are_removed() {
    run_scenario("c-obstacles", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, Setup::default());
        wait_until_ok(&site);
        let [primary, secondary] = &site.nodes;
        let (hand, host) = (helper_binary(), secondary.host.dir.display());
        let faults = format!(
            "mount --bind /dev/null /dev/fuse
            for record in {host}/state/replicas/*.json; do mount --bind /dev/null $record; done
            mount -t tmpfs tmpfs /sys/fs/cgroup
            echo 9 | tee /sys/fs/cgroup/pids.max /sys/fs/cgroup/pids.current
            mkdir other; {} till 0.0.0.0:{PORT} other > /dev/null 2>&1 &
            echo $! > listener",
            hand.display()
        );
        run(secondary, &faults);
        // No check names the port, so the secondary has to learn it from the primary.
        let port = format!("TCP port {PORT}");
        for cause in ["/dev/fuse", "replica record", "too few processes", &port] {
            for node in &site.nodes {
                let pattern = format!("b may be unable to take over.*{cause}");
                wait_until(
                    node,
                    &format!("understudy status --json | grep '{pattern}'"),
                );
            }
        }
        let plan = run(primary, "understudy swap ledger --dry-run");
        assert!(!plan.contains("may not work"), "{plan}");
        let repair = format!("umount /dev/fuse {host}/state/replicas/*.json; kill $(cat listener)");
        run(secondary, &repair);
        run(secondary, "umount --lazy /sys/fs/cgroup");
        wait_until_ok(&site);
    });
}

/// The status may be OK for one second without a result, but not until the second failure.
#[test]
fn restarted_daemon_probes_without_waiting_for_the_interval() {
    run_scenario("c-first-probe", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        let secondary = &mut site.nodes[1];
        secondary.kill_daemon();
        run(secondary, "mount --bind /dev/null /dev/fuse");
        secondary.start_daemon();
        let mut first_ok_at = None;
        let is_named = || {
            let asked_at = Instant::now();
            let (code, text) = secondary.try_run_cli(["status", "--check"]);
            if code == Some(0) {
                let elapsed = asked_at - *first_ok_at.get_or_insert_with(Instant::now);
                assert!(elapsed < Duration::from_secs(2), "OK for {elapsed:?}");
            }
            text.contains("/dev/fuse").then_some(())
        };
        poll_until_some(Duration::from_secs(15), is_named).expect("the obstacle is named");
    });
}
