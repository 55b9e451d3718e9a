//! Sets up a cluster with the package of the previous release, and upgrades the witness and both
//! nodes one after the other, while a client writes. In between, each version replicates to the
//! other.

use crate::{Machine, PACKAGE, Pair};
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

/// Succeeds if a process runs a program that the package manager has replaced.
const FIND_OLD_PROGRAM: &str = "ls -l /proc/[0-9]*/exe | grep 'bin/understudy.* (deleted)'";
const READ_SETTINGS_AS_NOBODY: &str = "runuser -u nobody cat /etc/understudy/cluster.toml";

pub fn run_scenario(lab: &Arc<Lab>, image: &Path, release: &Path) {
    let pair = Pair::set_up(lab, image, |_| false);
    let witness = pair.boot_machine(lab, 2);
    set_up_release(&pair, &witness, release);

    let [one, two] = &pair.nodes;
    protect_postgresql(one);
    let client = pair.start_client();
    let check_service = |step: &str, primary: usize, switchovers: u32| {
        pair.wait_in_sync(primary);
        client.wait_for_more_acks();
        assert_eq!(client.stats().disconnects, switchovers, "{step}");
        eprintln!("{step}: longest gap {:.2?}", client.take_longest_gap());
    };

    install(&witness, &PACKAGE);
    check_service("witness upgraded", 0, 0);

    // The release lets all users read the settings.
    two.run_shell_command(READ_SETTINGS_AS_NOBODY);
    install(two, &PACKAGE);
    two.wait_for_shell_command(&format!("! {READ_SETTINGS_AS_NOBODY}"));
    check_service("secondary upgraded", 0, 0);
    // The engine outlives the upgrade. This is also the control of the final check.
    two.run_shell_command(FIND_OLD_PROGRAM);

    // Each version coordinates a switchover to itself.
    two.run_shell_command("understudy swap pg");
    check_service("new primary, old secondary", 1, 1);
    one.run_shell_command("understudy swap pg");
    check_service("old primary, new secondary", 0, 2);

    // The new version boots from the state of the old one, and resynchronises with it.
    two.reboot();
    check_service("new secondary rebooted", 0, 2);

    install(one, &PACKAGE);
    check_service("primary upgraded", 0, 2);
    one.run_shell_command("understudy swap pg");
    check_service("engines replaced", 1, 3);

    for machine in [one, two, &witness] {
        machine.wait_for_shell_command(&format!("! {FIND_OLD_PROGRAM}"));
    }
    two.run_shell_command("understudy verify pg");
    two.wait_for_shell_command("understudy status --check");
    two.assert_has_numbers(&client.stop());
    pair.nodes.iter().for_each(Machine::assert_clean_logs);
}

/// Follows the README of the release, whose commands may differ from those of today's.
pub fn set_up_release(pair: &Pair, witness: &Machine, release: &Path) {
    let [one, two] = &pair.nodes;
    let join = |machine: &Machine, options: &str| {
        let code = one.start_invitation(options);
        machine.run_shell_command(&format!("understudy join 10.0.0.1 {code}"));
        one.wait_for_invite_exit();
    };

    for machine in [one, two, witness] {
        install(machine, release);
    }

    one.run_shell_command("understudy init --name demo --address 10.0.0.1");
    join(two, "");
    join(witness, "--witness");
}

pub fn protect_postgresql(one: &Machine) {
    one.run_shell_command(
        "understudy protect postgresql --name pg --address 10.0.0.100 \
         --set clients=10.0.0.0/24 --yes",
    );
}

/// Installs `package`, even if it has the version of the installed one, as it does between two
/// releases. dpkg runs the same scripts as for a higher version.
pub fn install(machine: &Machine, package: &Path) {
    machine.copy_to_root(package, "understudy.deb");
    machine.run_shell_command("apt-get install -y --reinstall ./understudy.deb");
    machine.run_shell_command(
        "dpkg-deb --fsys-tarfile understudy.deb | tar -xO ./usr/bin/understudy \
         | cmp - /usr/bin/understudy",
    );
}
