//! Upgrades the witness and both nodes one after the other, while a client writes. In between, each
//! version replicates to the other.
//!
//! `UNDERSTUDY_DEB` and `UNDERSTUDY_NEXT_DEB` name the two packages. Without the latter, the
//! installed one is repacked with a higher version, which the program itself does not report.

use crate::{Machine, Pair};
use std::path::Path;
use std::sync::Arc;
use tests::lab::Lab;

/// Succeeds if a process runs a program that the package manager has replaced.
const FIND_OLD_PROGRAM: &str = "ls -l /proc/[0-9]*/exe | grep 'bin/understudy.* (deleted)'";

pub fn run_scenario(lab: &Arc<Lab>, image: &Path) {
    let pair = Pair::set_up(lab, image, |_| true);
    let witness = pair.add_witness(lab);
    let [one, two] = &pair.nodes;
    let client = pair.start_client();
    let check_service = |step: &str, primary: usize, switchovers: u32| {
        pair.wait_in_sync(primary);
        client.wait_for_more_acks();
        assert_eq!(client.stats().disconnects, switchovers, "{step}");
        eprintln!("{step}: longest gap {:.2?}", client.take_longest_gap());
    };

    upgrade(&witness);
    check_service("witness upgraded", 0, 0);
    upgrade(two);
    check_service("secondary upgraded", 0, 0);
    // The engine outlives the upgrade. This is also the control of the final check.
    two.run_shell_command(FIND_OLD_PROGRAM);
    two.run_shell_command("understudy swap pg");
    check_service("new primary, old secondary", 1, 1);
    one.run_shell_command("understudy swap pg");
    check_service("old primary, new secondary", 0, 2);
    upgrade(one);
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

fn upgrade(machine: &Machine) {
    if let Some(package) = std::env::var_os("UNDERSTUDY_NEXT_DEB") {
        machine.copy_to_root(Path::new(&package), "var/tmp/new.deb");
    } else {
        let repack = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/systemd/repack");
        machine.copy_to_root(Path::new(repack), "repack");
        machine.run_shell_command("/repack understudy /usr/bin/understudy");
    }
    let read_version = || machine.run_shell_command("dpkg-query -Wf '${Version}' understudy");
    let old = read_version();
    machine.run_shell_command("apt-get install -y /var/tmp/new.deb");
    let new = read_version();
    machine.run_shell_command(&format!("dpkg --compare-versions {old} lt {new}"));
    eprintln!("{}: upgraded from {old} to {new}", machine.name);
}
