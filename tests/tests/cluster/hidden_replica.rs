//! A copy of the secondary's directory is mounted over it. Regression tests: with `ack = "disk"`,
//! the copy was promoted, and flushed writes were lost.

use crate::backup::run;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::sync::Arc;
use tests::cluster::{Clients, MODULE, REACTION_TIMEOUT, Setup, Site};
use tests::lab::{Lab, run_scenario};

const WITH_WITNESS: Setup = Setup {
    witness: true,
    ..Setup::DEFAULT
};

/// Starts a cluster and its clients, and hides the secondary's directory.
fn start_and_hide(lab: &Arc<Lab>, name: &str, setup: Setup) -> (Site, Clients) {
    let setup = Setup {
        ack: "disk",
        ..setup
    };
    let data = vec![lab.dir.join("srv/data")];
    let mut site = Site::create_with_directories(lab, setup, data, Box::new(|_| ()));
    site.perform_first_start();

    run(
        &site.nodes[1],
        "cp -a $LAB/srv $LAB/copy; mount --bind $LAB/copy $LAB/srv",
    );
    let clients = site.start_clients(name);
    clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);
    (site, clients)
}

fn wait_for_refusal(site: &Site) {
    site.nodes[1].wait_for_status("the refusal", REACTION_TIMEOUT, |status| {
        status["reason_code"] == "directory_unavailable"
    });
}

#[test]
fn switchover_leaves_the_role_until_the_copy_is_resynchronised() {
    run_scenario("c-hidden-swap", SCENARIO_TIMEOUT, |lab| {
        let (site, clients) = start_and_hide(lab, "c-hidden-swap", WITH_WITNESS);
        let (code, output) = site.nodes[0].try_run_cli(["swap", MODULE, "--yes"]);
        assert_eq!(code, Some(1), "{output}");
        wait_for_refusal(&site);
        clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);

        site.nodes[1].run_cli(["stop", MODULE, "--node", "b"]);
        site.nodes[1].run_cli(["start", MODULE, "--node", "b"]);
        site.wait_in_sync_with_primary(0);
        site.nodes[0].run_cli(["swap", MODULE, "--yes"]);
        clients.wait_for_acks_from("b", 50, WORK_TIMEOUT);
        site.assert_acked_writes_present(1, &clients.stop());
    });
}

#[test]
fn failover_waits_until_the_copy_is_unmounted() {
    assert_failover_waits("c-hidden-fail", Setup::DEFAULT, |_| (), |_| ());
}

#[test]
fn copy_stays_refused_if_the_daemon_restarts_before_the_failover() {
    let restart = |site: &mut Site| {
        site.nodes[1].kill_daemon();
        site.nodes[1].start_daemon();
        site.wait_in_sync_with_primary(0);
    };
    assert_failover_waits("c-hidden-before", WITH_WITNESS, restart, |_| ());
}

#[test]
fn copy_stays_refused_if_the_daemon_restarts_after_the_failover() {
    let restart = |site: &mut Site| {
        site.nodes[1].kill_daemon();
        site.nodes[1].start_daemon();
        wait_for_refusal(site);
    };
    assert_failover_waits("c-hidden-after", WITH_WITNESS, |_| (), restart);
}

#[test]
fn copy_stays_refused_after_a_start_without_a_primary() {
    let restart = |site: &mut Site| {
        site.nodes[1].run_cli(["stop", MODULE, "--node", "b"]);
        let (_, output) = site.nodes[1].try_run_cli(["start", MODULE, "--node", "b"]);
        assert!(output.contains("leads to a copy"), "{output}");
    };
    assert_failover_waits("c-hidden-start", WITH_WITNESS, |_| (), restart);
}

/// Calls `before` and `after` around the refused failover.
fn assert_failover_waits(
    name: &'static str,
    setup: Setup,
    before: fn(&mut Site),
    after: fn(&mut Site),
) {
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        let (mut site, clients) = start_and_hide(lab, name, setup);
        before(&mut site);
        site.power_off(0);
        wait_for_refusal(&site);
        after(&mut site);

        run(&site.nodes[1], "umount --lazy $LAB/srv");
        clients.wait_for_acks_from("b", 50, WORK_TIMEOUT);
        site.assert_acked_writes_present(1, &clients.stop());
    });
}
