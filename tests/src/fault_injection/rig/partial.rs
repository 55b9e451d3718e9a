//! The operations that partial failures are made of, and the sampling of `status --check`.

use super::{Rig, STATUS_TIMEOUT};
use crate::cluster::{MODULE, Setup, Site};
use crate::fault_injection::availability::StatusSample;
use crate::fault_injection::check::AckMode;
use crate::fault_injection::fault::StopScope;
use crate::hosts::Host;
use crate::lab::Lab;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// The time after which the guard process thaws a disk, even if the test is stuck.
const FREEZE_LIMIT: Duration = Duration::from_secs(120);
/// The time after which `status --check` is killed and counts as not OK.
const STATUS_COMMAND_TIMEOUT: Duration = Duration::from_secs(15);

impl Rig {
    /// Like [`Rig::start`], with a second network, a check and the shortest `disk_timeout`.
    pub fn start_for_partial_failures(
        lab: &Arc<Lab>,
        ack: AckMode,
        directories: usize,
        has_witness: bool,
    ) -> Rig {
        let base = Setup {
            networks: 2,
            check: Some("failover"),
            times: "disk_timeout = \"4s\"",
            ..Setup::default()
        };
        Rig::start_with_setup(lab, ack, directories, has_witness, base)
    }

    /// Freezes the disk of `directory` on all of `nodes`, or on none if one of them is unusable.
    /// Nothing else may touch the disks of these nodes until [`Rig::thaw_disks`].
    pub fn freeze_disks(&mut self, nodes: &[usize], directory: usize) -> Option<()> {
        let can_freeze = |&node: &usize| {
            self.is_up(node)
                && self.machines[node].failed_disks.is_empty()
                && self.freezes[node].is_none()
        };
        if !nodes.iter().all(can_freeze) {
            return None;
        }
        for &node in nodes {
            let freeze = self
                .data_disk(node, directory)
                .freeze(&self.site.nodes[node].host, FREEZE_LIMIT);
            self.freezes[node] = Some(freeze);
        }
        Some(())
    }

    pub fn thaw_disks(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.freezes[node] = None;
        }
    }

    /// Runs `ip address VERB` for the virtual IP on a node. Returns true if it succeeded.
    pub fn change_address_on_node(&self, node: usize, verb: &str) -> bool {
        let interface = self.site.node_interface(node, 0);
        change_virtual_address(&self.site, &self.site.nodes[node].host, &interface, verb)
    }

    /// Like [`Rig::change_address_on_node`], on a host outside the cluster.
    pub fn change_address_on_unrelated_host(&mut self, verb: &str) -> bool {
        let site = &self.site;
        let (host, interface) = self
            .unrelated_host
            .get_or_insert_with(|| site.start_unrelated_host());
        change_virtual_address(site, host, interface, verb)
    }

    /// Retries the remounts that another fault has prevented. Returns true if none remains.
    pub fn retry_disk_repairs(&mut self) -> bool {
        for node in 0..2 {
            self.remount_failed_disks(node, StopScope::Node);
        }
        !self.has_failed_disks()
    }

    /// Starts the module on both nodes, where an interrupted disk repair may have left it stopped.
    pub fn start_module_on_both_nodes(&self) {
        for node in 0..2 {
            let name = self.site.nodes[node].name;
            self.run_operator_command(node, &["start", MODULE, "--node", name, "--no-wait"]);
        }
    }

    /// Runs `status --check` on every node whose daemon is running. `now` reads the client's clock.
    pub fn sample_status(&self, now: impl Fn() -> Duration) -> Vec<StatusSample> {
        let sample_node = |node: usize| {
            let started = now();
            let code = self.site.nodes[node]
                .run_cli_with_timeout(&["status", "--check"], STATUS_COMMAND_TIMEOUT);
            StatusSample {
                node,
                started,
                finished: now(),
                is_ok: code == Some(0),
                codes: self.query_problem_codes(node),
            }
        };
        (0..2)
            .filter(|&node| self.is_daemon_responsive(node))
            .map(sample_node)
            .collect()
    }

    /// Returns the reason codes of the node's warnings and critical conditions.
    fn query_problem_codes(&self, node: usize) -> Vec<String> {
        let status = self.site.nodes[node]
            .send_daemon_request_with_timeout("status", &json!({}), STATUS_TIMEOUT)
            .unwrap_or(Value::Null);
        status["conditions"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|entry| entry["level"] != "ok")
            .filter_map(|entry| entry["code"].as_str().map(str::to_owned))
            .collect()
    }
}

fn change_virtual_address(site: &Site, host: &Host, interface: &str, verb: &str) -> bool {
    let ip = site.virtual_address().to_string();
    let address = format!("{ip}/24");
    let output = host.try_run(["ip", "address", verb, address.as_str(), "dev", interface]);
    // Make the client resolve the address again, as a new client would. Its cached entry would
    // hide the fault at first and prolong it afterwards, which no node can observe.
    site.hub
        .run(["ip", "neighbour", "flush", "to", ip.as_str()]);
    output.status.success()
}
