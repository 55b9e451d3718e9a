//! A copy of the secondary's directory is mounted over it. Regression tests: with `ack = "disk"`,
//! the copy was promoted, and flushed writes were lost.

use crate::backup::run;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::sync::Arc;
use tests::cluster::{Clients, MODULE, REACTION_TIMEOUT, Setup, Site};
use tests::lab::{Lab, run_scenario};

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
        let setup = Setup {
            witness: true,
            ..Setup::DEFAULT
        };
        let (site, clients) = start_and_hide(lab, "c-hidden-swap", setup);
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
    run_scenario("c-hidden-fail", SCENARIO_TIMEOUT, |lab| {
        let (mut site, clients) = start_and_hide(lab, "c-hidden-fail", Setup::DEFAULT);
        site.power_off(0);
        wait_for_refusal(&site);

        run(&site.nodes[1], "umount --lazy $LAB/srv");
        clients.wait_for_acks_from("b", 50, WORK_TIMEOUT);
        site.assert_acked_writes_present(1, &clients.stop());
    });
}
