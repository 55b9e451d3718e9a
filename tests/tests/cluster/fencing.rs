//! `[fence]` without a quorum: a partition leaves one survivor, and no acknowledged write is lost.
//!
//! The agent is `fence_dummy` from Debian's `fence-agents`. It only records the power state in a
//! file. The test then really powers the host off before the agent's wrapper exits.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tests::cluster::setup::{FENCE_AGENT, module_name};
use tests::cluster::{Clients, MODULE, Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::{Lab, run_scenario, understudy_binary};

const FENCE_DUMMY: &str = "/usr/sbin/fence_dummy";

/// The fencing settings of these tests. No test waits for the fencing delay, so it can be long
/// enough for an overloaded machine.
const FENCING: Setup = Setup {
    fence: Some("delay = \"25s\""),
    times: "startup_wait = \"2s\"",
    ..Setup::DEFAULT
};

/// The fence device of both nodes.
struct PowerSwitch {
    dir: PathBuf,
}

impl PowerSwitch {
    fn install(lab: &Lab) -> PowerSwitch {
        let dir = lab.dir.clone();
        let script = format!(
            "#!/bin/sh
cd {} || exit
# One run serves all modules, and any of them may start it.
case $UNDERSTUDY_MODULE in ledger | ledger1) ;; *) exit 1 ;; esac
echo \"$UNDERSTUDY_NODE\" >> fence-calls
if [ -e \"$UNDERSTUDY_NODE.unreachable\" ]; then exit 1; fi
if mv fence-hangs-once fence-hung 2> /dev/null; then sleep 600; fi
if [ -e fence-fails ]; then exec {FENCE_DUMMY} --type=fail --power-timeout=1 --action=off; fi
printf on > \"$UNDERSTUDY_NODE.power\"
{FENCE_DUMMY} --status-file=\"$UNDERSTUDY_NODE.power\" --action=off || exit
while [ -e \"$UNDERSTUDY_NODE.power\" ]; do sleep 0.05; done
",
            dir.display()
        );
        let path = dir.join(FENCE_AGENT);
        fs::write(&path, script).expect("write the agent");
        fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).expect("make it executable");
        PowerSwitch { dir }
    }

    fn create_flag_file(&self, flag: &str) {
        fs::write(self.dir.join(flag), "").expect("create a flag");
    }

    /// Returns the target of each run of the agent so far.
    fn fenced_targets(&self) -> Vec<String> {
        let calls = fs::read_to_string(self.dir.join("fence-calls")).unwrap_or_default();
        calls.lines().map(str::to_owned).collect()
    }

    /// Waits until the agent switches node `which` off, and cuts that node's power.
    fn await_fence_and_power_off(&self, site: &mut Site, which: usize) {
        let file = self.dir.join(format!("{}.power", site.nodes[which].name));
        let is_off = || (fs::read_to_string(&file).ok()? == "off").then_some(());
        assert!(
            poll_until_some(REACTION_TIMEOUT, is_off).is_some(),
            "calls: {:?}",
            self.fenced_targets()
        );
        site.power_off(which);
        fs::remove_file(&file).expect("let the agent exit");
    }
}

fn run_fencing_scenario(name: &str, body: fn(&Arc<Lab>, &PowerSwitch)) {
    if !Path::new(FENCE_DUMMY).exists() {
        return testbed::skip("fence-agents is not installed");
    }
    run_scenario(name, SCENARIO_TIMEOUT, move |lab| {
        body(lab, &PowerSwitch::install(lab))
    });
}

fn boot_node_while_partitioned(site: &mut Site, which: usize) {
    site.boot(which);
    site.set_network_cut(0, true);
    site.nodes[which].start_daemon();
}

/// Runs `understudy fence confirm` and returns its exit code.
fn run_fence_confirm(node: &Node, peer: &str) -> Option<i32> {
    let mut command = node.host.command(understudy_binary());
    let boot = format!("{}-{}", node.name, node.boots);
    command.env("UNDERSTUDY_TEST_BOOT_ID", boot);
    for option in ["config", "state", "run"] {
        command
            .arg(format!("--{option}"))
            .arg(node.host.dir.join(option));
    }
    let status = command.args(["fence", "confirm", peer]).status();
    status.expect("run nsenter").code()
}

fn wait_for_module_status_field(node: &Node, module: &str, key: &str, expected: &str) {
    let module_status = || {
        node.send_daemon_request("status", &json!({ "module": module }))
            .map_or(Value::Null, |status| status["modules"][0].clone())
    };
    assert!(
        poll_until_some(REACTION_TIMEOUT, || (module_status()[key] == expected)
            .then_some(()))
        .is_some(),
        "{}: {key} is not {expected}: {:#}",
        node.name,
        module_status()
    );
}

/// The agent of a primary that receives nothing cannot reach its device.
#[test]
fn secondary_fences_a_primary_that_drops_incoming_ip_packets() {
    run_fencing_scenario("c-fence-deaf", |lab, switch| {
        let setup = Setup {
            fence: Some("delay = \"1s\""),
            times: "suspend_timeout = \"20s\"",
            ..FENCING
        };
        let mut site = Site::start_in_sync(lab, setup);
        let clients = site.start_clients("c-fence-deaf");
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);

        switch.create_flag_file("b.unreachable");
        crate::deaf_primary::set_input_policy_drop(&site, true);
        site.nodes[1].wait_for_status("a is unreachable", WORK_TIMEOUT, |status| {
            status["nodes"][0]["reachable"] == false
        });
        assert_eq!(run_fence_confirm(&site.nodes[1], "a"), Some(3));

        switch.await_fence_and_power_off(&mut site, 0);
        clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);
        site.assert_acked_writes_present(1, &clients.stop());
    });
}

#[test]
fn primary_fences_peer_on_each_partition_even_without_daemon() {
    run_fencing_scenario("c-fence-one", |lab, switch| {
        let mut site = Site::start_in_sync(lab, FENCING);
        let clients = site.start_clients("c-fence-one");
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);

        site.nodes[0].kill_daemon();
        site.set_network_cut(0, true);
        switch.await_fence_and_power_off(&mut site, 1);
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        assert_eq!(switch.fenced_targets(), ["b"]);

        site.nodes[0].start_daemon();
        site.power_on(1);
        site.set_network_cut(0, false);
        site.wait_in_sync_with_primary(0);
        site.set_network_cut(0, true);
        switch.await_fence_and_power_off(&mut site, 1);
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        assert_eq!(switch.fenced_targets(), ["b", "b"]);
        assert!(!clients.stats().by_node.contains_key("b"));
        site.assert_acked_writes_present(0, &clients.stop());
        let is_logged = || {
            site.nodes[0]
                .logged_reason_codes()
                .contains(&"peer_fenced".into())
                .then_some(())
        };
        assert!(poll_until_some(REACTION_TIMEOUT, is_logged).is_some());
    });
}

#[test]
fn mutual_fencing_leaves_one_survivor_even_after_reboot() {
    run_fencing_scenario("c-fence-two", |lab, switch| {
        // Use `ack = "disk"`, with which a node that lost power still has all acknowledged writes
        // and could become primary again. The test thus shows that fencing is what prevents this.
        let setup = Setup {
            modules: 2,
            ack: "disk",
            ..FENCING
        };
        let mut site = Site::create_without_starting(lab, setup);
        site.perform_first_start_of_all_modules(REACTION_TIMEOUT);
        site.wait_until_primary_of_all_modules(0);
        let second = module_name(1);
        wait_for_module_status_field(&site.nodes[0], &second, "phase", "Prim");
        site.nodes[0].run_cli(["swap", second.as_str()]);
        wait_for_module_status_field(&site.nodes[1], &second, "phase", "Prim");
        site.wait_for_all_module_statuses("able to fail over", REACTION_TIMEOUT, |status| {
            status["can_fail_over"]["now"] == true
        });
        let clients: [Clients; 2] = [0, 1].map(|number| {
            site.start_module_clients(number, Duration::from_secs(1), Duration::ZERO)
        });
        clients[0].wait_for_acks_from("a", 50, WORK_TIMEOUT);
        clients[1].wait_for_acks_from("b", 50, WORK_TIMEOUT);

        site.set_network_cut(0, true);
        switch.await_fence_and_power_off(&mut site, 1);
        clients
            .iter()
            .for_each(|client| client.wait_for_acks_from("a", 50, WORK_TIMEOUT));

        boot_node_while_partitioned(&mut site, 1);
        for module in [MODULE, second.as_str()] {
            wait_for_module_status_field(&site.nodes[1], module, "reason_code", "consent_needed");
        }
        site.set_network_cut(0, false);
        site.wait_until_primary_of_all_modules(0);
        for (number, clients) in clients.into_iter().enumerate() {
            site.assert_module_has_acked_writes(0, number, &clients.stop());
        }
        assert_eq!(switch.fenced_targets(), ["b"]);
    });
}

#[test]
fn no_write_is_acknowledged_while_fence_agent_hangs_or_fails() {
    run_fencing_scenario("c-fence-fails", |lab, switch| {
        let setup = Setup {
            fence: Some("delay = \"40s\"\ntimeout = \"2s\""),
            ..FENCING
        };
        let mut site = Site::start_in_sync(lab, setup);
        switch.create_flag_file("fence-hangs-once");
        switch.create_flag_file("fence-fails");
        let clients = site.start_clients("c-fence-fails");
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        assert_eq!(
            run_fence_confirm(&site.nodes[0], "b"),
            Some(3),
            "b is running"
        );

        site.set_network_cut(0, true);
        wait_for_module_status_field(&site.nodes[0], MODULE, "reason_code", "fence_failed");
        let acknowledged = clients.stats().acknowledged;
        let (code, text) = site.nodes[0].try_run_cli(["status", "--check"]);
        assert_eq!(code, Some(2), "{text}");
        assert!(text.contains("timed out after 2s"), "{text}");
        let (_, text) = site.nodes[0].try_run_cli(["status", MODULE]);
        assert!(text.contains("fence confirm"), "{text}");
        // Wait for the third run of the fence agent, which proves that the second has failed.
        assert!(
            poll_until_some(REACTION_TIMEOUT, || (switch.fenced_targets().len() >= 3)
                .then_some(()))
            .is_some()
        );
        assert_eq!(clients.stats().acknowledged, acknowledged);

        site.power_off(1);
        assert_eq!(run_fence_confirm(&site.nodes[0], "b"), Some(0));
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        site.assert_acked_writes_present(0, &clients.stop());
    });
}

#[test]
fn only_forced_promotion_fences_a_reachable_or_stopped_peer() {
    run_fencing_scenario("c-fence-never", |lab, switch| {
        let setup = Setup {
            networks: 2,
            ..FENCING
        };
        let mut site = Site::start_in_sync(lab, setup);
        switch.create_flag_file("fence-fails");

        site.set_network_cut(0, true);
        let is_degraded = || {
            site.nodes[0]
                .logged_reason_codes()
                .contains(&"degraded".into())
                .then_some(())
        };
        assert!(poll_until_some(REACTION_TIMEOUT, is_degraded).is_some());
        site.set_network_cut(0, false);
        site.wait_in_sync_with_primary(0);

        site.stop_module_on_both_nodes();
        site.nodes[0].wait_for_status("aware that b has stopped", REACTION_TIMEOUT, |status| {
            status["nodes"][1]["state"] == "STOP"
        });
        site.power_off(1);
        site.nodes[0].send_local_module_request("start");
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        assert!(
            switch.fenced_targets().is_empty(),
            "{:?}",
            switch.fenced_targets()
        );

        site.power_off(0);
        site.power_on(1);
        let node = &site.nodes[1];
        node.send_local_module_request("start");
        wait_for_module_status_field(node, MODULE, "reason_code", "consent_needed");
        let accept = json!({ "node": "b", "accept": "outdated" });
        node.send_module_request("promote", accept.clone());
        assert!(node.logged_reason_codes().contains(&"fence_failed".into()));
        wait_for_module_status_field(node, MODULE, "reason_code", "consent_needed");
        assert_eq!(run_fence_confirm(node, "a"), Some(0));
        node.send_module_request("promote", accept);
        node.wait_phase("Alone", REACTION_TIMEOUT);
        assert_eq!(switch.fenced_targets(), ["a"]);
    });
}

#[test]
fn fence_agent_runs_once_for_several_directories() {
    run_fencing_scenario("c-fence-dirs", |lab, switch| {
        let setup = Setup {
            directories: 3,
            ..FENCING
        };
        let mut site = Site::start_in_sync(lab, setup);
        site.nodes[0].run_cli(["swap", MODULE]);
        site.wait_in_sync_with_primary(1);
        let clients = site.start_clients("c-fence-dirs");
        clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);

        // The node that is listed first fences without a delay, so it wins the race whether it is
        // primary or secondary.
        for runs in 1..=2 {
            site.set_network_cut(0, true);
            switch.await_fence_and_power_off(&mut site, 1);
            clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
            assert_eq!(switch.fenced_targets(), vec!["b"; runs]);
            site.power_on(1);
            site.set_network_cut(0, false);
            site.wait_in_sync_with_primary(0);
        }
        site.stop_and_assert_no_data_loss(0, clients, None);
    });
}

#[test]
fn cluster_with_witness_fences_only_before_promotion() {
    run_fencing_scenario("c-fence-witness", |lab, switch| {
        let setup = Setup {
            witness: true,
            fence: Some(""),
            directories: 2,
            ..FENCING
        };
        let mut site = Site::start_in_sync(lab, setup);
        let clients = site.start_clients("c-fence-witness");
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);

        site.set_links_up(1, false);
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        clients.wait_for_acks_from("a", 100, WORK_TIMEOUT);
        site.set_links_up(1, true);
        site.wait_in_sync_with_primary(0);
        wait_for_module_status_field(&site.nodes[1], MODULE, "phase", "Second");
        assert!(
            switch.fenced_targets().is_empty(),
            "{:?}",
            switch.fenced_targets()
        );

        switch.create_flag_file("fence-fails");
        site.set_links_up(0, false);
        let has_failed = || {
            site.nodes[1]
                .logged_reason_codes()
                .contains(&"fence_failed".into())
                .then_some(())
        };
        assert!(poll_until_some(REACTION_TIMEOUT, has_failed).is_some());
        assert!(!clients.stats().by_node.contains_key("b"));

        fs::remove_file(switch.dir.join("fence-fails")).expect("repair the device");
        switch.await_fence_and_power_off(&mut site, 0);
        clients.wait_for_acks_from("b", 100, WORK_TIMEOUT);
        assert!(switch.fenced_targets().iter().all(|target| target == "a"));
        site.set_links_up(0, true);
        site.power_on(0);
        site.wait_in_sync_with_primary(1);
        site.stop_and_assert_no_data_loss(1, clients, None);
    });
}

/// Regression test: with a quorum, no command could replace a fence device that had lost power.
#[test]
fn confirmation_replaces_a_failed_agent_beside_a_witness() {
    run_fencing_scenario("c-fence-witness", |lab, switch| {
        let setup = Setup {
            witness: true,
            ..FENCING
        };
        let mut site = Site::start_in_sync(lab, setup);
        switch.create_flag_file("fence-fails");
        let clients = site.start_clients("c-fence-witness");
        clients.wait_for_acks_from("a", 10, WORK_TIMEOUT);
        site.power_off(0);
        let has_retried = || (switch.fenced_targets().len() >= 2).then_some(());
        assert!(poll_until_some(REACTION_TIMEOUT, has_retried).is_some());
        assert_eq!(run_fence_confirm(&site.nodes[1], "a"), Some(0));
        clients.wait_for_acks_from("b", 10, WORK_TIMEOUT);
        site.assert_acked_writes_present(1, &clients.stop());
    });
}
