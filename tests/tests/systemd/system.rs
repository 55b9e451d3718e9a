//! Tests whole systems. `node2` is blank: it has only understudy and its recommended packages.

#[path = "system/applications.rs"]
mod applications;
#[path = "system/interruptions.rs"]
mod interruptions;
#[path = "system/moved.rs"]
mod moved;
#[path = "system/rewind.rs"]
mod rewind;
#[path = "system/sources.rs"]
mod sources;
#[path = "system/speed.rs"]
mod speed;

use super::{Machine, Pair};
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use tests::manual::list_code_blocks;

const IMAGE: &str = "system";
const PROTECT: &str = "understudy protect --system --name box --address 10.0.0.100 --yes";
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/systemd/system");

/// Puts the files of the space-separated `packages` and their dependencies into `/packages`.
fn fetch_packages(machine: &Machine, packages: &str) {
    let mut download = Command::new(format!("{SCRIPTS}/download"));
    download.arg(&machine.image).args(packages.split(' '));
    let output = download.output().expect("start the script");
    assert!(output.status.success(), "{output:?}");

    machine.run_shell_command("mkdir -p /packages");
    let directory = PathBuf::from(String::from_utf8_lossy(&output.stdout).trim());
    for entry in fs::read_dir(directory).expect("list the packages") {
        let entry = entry.expect("list the packages");
        let name = format!("packages/{}", entry.file_name().display());
        machine.copy_to_root(&entry.path(), &name);
    }
}

/// Installs the packages of [`fetch_packages`].
const INSTALL_FETCHED: &str = "export DEBIAN_FRONTEND=noninteractive
    [ -z \"$(ls /packages)\" ] || apt-get install -yq --no-install-recommends /packages/*.deb
    rm -r /packages";

fn install(machine: &Machine, packages: &str) {
    fetch_packages(machine, packages);
    machine.run_shell_command(&format!("set -e; {INSTALL_FETCHED}"));
}

/// Installs PostgreSQL with the table of [`super::Client`], and nginx.
fn install_database_and_web_server(machine: &Machine) {
    install(machine, "postgresql nginx-light");
    machine.run_shell_command(
        "set -e; pg_conftool 15 main set listen_addresses '*'
         sed -i '1i host all all 10.0.0.0/24 trust' /etc/postgresql/15/main/pg_hba.conf
         systemctl restart postgresql
         psql -h 10.0.0.1 -U postgres -c 'CREATE TABLE numbers (n INT)'",
    );
}

/// Returns the first commands below `heading` in the manual, for a system called `box`.
fn read_manual_commands(heading: &str) -> String {
    let commands = list_code_blocks(include_str!("../../../docs/systems.md"), heading)[0];
    format!("set -e\n{}", commands.replace("office", "box"))
}

/// Runs a shell script in the system `box`.
fn run_inside(node: &Machine, script: &str) -> String {
    node.run_shell_command(&format!(
        "understudy exec box sh -e << 'SCRIPT'\n{script}\nSCRIPT"
    ))
}

/// Asserts that the database at `address` has everything that was acknowledged to a client.
fn assert_has_numbers(pair: &Pair, address: &str, acknowledged: &[u32]) {
    let query = "SELECT n FROM numbers";
    let found = pair
        .hub
        .run(["psql", "-h", address, "-U", "postgres", "-XAtc", query]);
    let found = BTreeSet::from_iter(found.lines().map(|line| line.parse::<u32>().unwrap()));
    let missing = acknowledged.iter().filter(|it| !found.contains(it));
    assert_eq!(missing.count(), 0, "of {} numbers", acknowledged.len());
}
