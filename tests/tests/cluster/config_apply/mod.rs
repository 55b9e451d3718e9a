//! The procedures of `docs/operations.md`, under client load.

mod failures;
mod keys;
mod procedures;
mod topology;

use crate::WORK_TIMEOUT;
use std::sync::Arc;
use std::time::Instant;
use tests::cluster::{Clients, Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::Lab;

const PAGE: &str = include_str!("../../../../docs/operations.md");

/// The names in the manual, and those in the test cluster.
const NAMES: [(&str, &str); 5] = [
    ("db", "ledger"),
    ("node1", "a"),
    ("node2", "b"),
    ("node3", "c"),
    ("node4", "d"),
];

/// A cluster with clients.
struct Bench {
    site: Site,
    clients: Clients,
}

impl Bench {
    fn start(lab: &Arc<Lab>, name: &str, setup: Setup) -> Bench {
        Bench::attach(Site::start_in_sync(lab, setup), name)
    }

    fn attach(mut site: Site, name: &str) -> Bench {
        site.keep_config_at_boot();
        let clients = site.start_clients(name);
        clients.wait_for_acks(50, WORK_TIMEOUT);
        Bench { site, clients }
    }

    /// Runs a command of the manual on `node`, and prints the longest gap that the clients saw.
    fn run_task(&self, task: &str, node: &Node, command: &str) -> String {
        assert!(PAGE.contains(command), "the manual lacks `{command}`");
        let rename = |word| {
            NAMES
                .iter()
                .find(|(name, _)| *name == word)
                .map_or(word, |it| it.1)
        };
        self.clients.reset_ack_timing_stats();
        self.clients.wait_for_acks(10, WORK_TIMEOUT);
        let started_at = Instant::now();
        let output = node.run_cli(command.split(' ').skip(1).map(rename));
        let duration = started_at.elapsed();
        self.clients.wait_for_acks(50, WORK_TIMEOUT);
        let gap = self.clients.stats().longest_gap.as_millis();
        eprintln!("{output}\ntask `{task}`: {duration:.1?}, longest client gap {gap} ms");
        output
    }

    fn apply(&self, task: &str, index: usize) -> String {
        let output = self.run_task(task, &self.site.nodes[index], "understudy config apply");
        assert_status_ok(&self.site.nodes[index]);
        output
    }

    fn apply_with_interruption(&self, task: &str, index: usize) -> String {
        let node = &self.site.nodes[index];
        let (code, output) = node.try_run_cli(["config", "apply"]);
        assert!(code == Some(3) && output.contains("--yes"), "{output}");
        let output = self.run_task(task, node, "understudy config apply --yes");
        assert_status_ok(node);
        output
    }

    /// Returns the PIDs of the engine and the application on each node.
    fn list_pids(&self) -> [(Option<i32>, Option<i32>); 2] {
        self.site
            .nodes
            .each_ref()
            .map(|node| (node.engine_pid(), node.application_pid()))
    }

    /// Reboots the secondary, powers the primary off, and checks that nothing was lost.
    fn finish(mut self) {
        self.clients.speed_up(WORK_TIMEOUT);
        let primary = self.site.wait_for_primary();
        self.site.power_off(1 - primary);
        self.site.nodes[primary].wait_phase("Alone", REACTION_TIMEOUT);
        self.site.power_on(1 - primary);
        self.site.wait_in_sync_with_primary(primary);
        self.site.power_off(primary);
        self.assert_takeover_by(1 - primary);
    }

    fn assert_takeover_by(self, index: usize) {
        self.clients
            .wait_for_acks_from(self.site.nodes[index].name, 100, WORK_TIMEOUT);
        self.site
            .assert_acked_writes_present(index, &self.clients.stop());
    }
}

fn with_witness() -> Setup {
    Setup {
        witness: true,
        ..Setup::DEFAULT
    }
}

/// Waits until `node` reports no problem at all.
fn assert_status_ok(node: &Node) {
    let is_ok = || (node.try_run_cli(["status", "--check"]).0 == Some(0)).then_some(());
    let found = poll_until_some(REACTION_TIMEOUT, is_ok);
    assert!(found.is_some(), "{}", node.try_run_cli(["status"]).1);
}

fn read_config(node: &Node, file: &str) -> String {
    std::fs::read_to_string(node.config_file(file)).expect("read the configuration")
}

fn read_module(node: &Node) -> String {
    read_config(node, "modules/ledger/module.toml")
}

/// Returns a table for a check that runs `script`.
fn render_check(script: &str, on_failure: &str) -> String {
    format!(
        "\n[[check]]\nname = \"{script}\"\nkind = \"script\"\nscript = \"{script}\"\n\
         interval = \"30s\"\non_failure = \"{on_failure}\"\n"
    )
}

/// Adds a script to the module's directory.
fn write_script(node: &Node, name: &str, body: &str) {
    use std::os::unix::fs::PermissionsExt;
    let path = node.config_file(&format!("modules/ledger/{name}"));
    std::fs::write(&path, format!("#!/bin/sh\n{body}\n")).expect("write a script");
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).expect("make it executable");
}
