//! Tests that the TPM state of a guest survives an upgrade of real daemons from release 0.1.0.

use super::firmware::{ADD_TPM, read_tpm_identity};
use super::{Guest, LIBVIRT, LIMIT, create_module, create_site};
use crate::WAIT_TIMEOUT;
use std::path::Path;
use tests::cluster::{MODULE, Site};
use tests::engine::poll_until_some;
use tests::lab::{run_scenario, understudy_binary};

/// Runs `body` with a guest that 0.1.0 runs on the first node, and with the identity of its TPM.
/// The second node has been upgraded.
fn run_with_old_primary(name: &str, body: fn(&mut Site, &Path, &str)) {
    if !LIBVIRT.should_run() {
        return;
    }
    let Some(released) = testbed::find_released_program() else {
        return;
    };
    run_scenario(name, LIMIT, move |lab| {
        let data = lab.dir.join("data");
        let mut site = create_site(lab, &data);
        for node in &mut site.nodes {
            node.program.clone_from(&released);
        }
        let guest = Guest::new(&site.nodes[0].host, &data);
        guest.install();
        guest.run(ADD_TPM);
        create_module(&mut site, &data);

        let guest = Guest::new(&site.nodes[0].host, &data);
        guest.wait_for_boot_count(1);
        let identity = read_tpm_identity(&guest);

        upgrade_node(&mut site, 1);
        body(&mut site, &data, &identity);
    });
}

fn upgrade_node(site: &mut Site, index: usize) {
    let node = &mut site.nodes[index];
    node.kill_daemon();
    node.program = understudy_binary().to_owned();
    node.start_daemon();
    site.wait_in_sync_with_primary(0);
}

/// Waits until the guest has moved to the given node, and asserts that it has the expected TPM.
#[track_caller]
fn assert_tpm_on(site: &Site, data: &Path, target: usize, identity: &str) {
    site.wait_in_sync_with_primary(target);

    let guest = Guest::new(&site.nodes[target].host, data);
    assert_eq!(read_tpm_identity(&guest), identity);
}

#[test]
fn switchover_after_the_upgrade_keeps_the_tpm_state() {
    run_with_old_primary("libvirt-upgrade-swap", |site, data, identity| {
        upgrade_node(site, 0);
        site.nodes[0].run_cli(["swap", MODULE]);
        assert_tpm_on(site, data, 1, identity);
    });
}

#[test]
fn failover_during_the_upgrade_is_reported_and_does_not_displace_the_tpm_state() {
    run_with_old_primary("libvirt-upgrade-failover", |site, data, identity| {
        site.power_off(0);
        site.nodes[1].wait_phase("Alone", WAIT_TIMEOUT);
        let has_warned = || {
            let (_, status) = site.nodes[1].try_run_cli(["status"]);
            status.contains(".origin").then_some(())
        };
        assert!(poll_until_some(WAIT_TIMEOUT, has_warned).is_some());

        // The node boots with the new version.
        site.power_on(0);
        site.wait_in_sync_with_primary(1);
        site.nodes[1].run_cli(["swap", MODULE, "--yes"]);
        assert_tpm_on(site, data, 0, identity);

        site.nodes[0].run_cli(["swap", MODULE]);
        assert_tpm_on(site, data, 1, identity);
    });
}
