//! The `boot` setting of a module applies once per boot of the host.

use crate::SCENARIO_TIMEOUT;
use serde_json::json;
use std::fs;
use tests::cluster::{Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// Writes a farm without an application, so that no process is adopted by the next daemon.
fn write_module(node: &Node, name: &str, settings: &str) {
    let dir = node.host.dir.join("config/modules").join(name);
    fs::create_dir_all(&dir).expect("create the module's directory");
    let text = format!("schema = 1\nkind = \"farm\"\nnodes = [\"a\", \"b\"]\n{settings}\n");
    fs::write(dir.join("module.toml"), text).expect("write module.toml");
}

fn assert_states(node: &Node, event: &str, started: &str, stopped: &str) {
    let is_up = || {
        let status = node.send_daemon_request("status", &json!({ "module": started }));
        status.is_ok_and(|status| status["modules"][0]["state"] == "UP")
    };
    let found = poll_until_some(REACTION_TIMEOUT, || is_up().then_some(()));
    assert!(found.is_some(), "{event}: {started} is not running");
    // The module's thread processes this preview after any start that the daemon has requested.
    let args = json!({ "module": stopped, "node": node.name, "dry_run": true });
    let preview = node.send_daemon_request("stop", &args).expect("a preview");
    assert_eq!(
        preview["nodes"][0]["effect"], "nothing changes",
        "{event}: {stopped} is running"
    );
}

/// Regression test: each new daemon, and each reload of a changed module, applied `boot` again.
#[test]
fn boot_setting_applies_only_after_a_boot() {
    run_scenario("c-boot", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        let node = &mut site.nodes[0];
        write_module(node, "auto", "boot = \"on\"");
        write_module(node, "manual", "boot = \"off\"");
        node.start_daemon();
        assert_states(node, "first boot", "auto", "manual");

        node.run_cli(["stop", "auto", "--node", "a"]);
        node.run_cli(["start", "manual", "--node", "a"]);
        node.reexecute_daemon();
        assert_states(node, "re-execution", "manual", "auto");
        node.kill_daemon();
        node.start_daemon();
        assert_states(node, "restart", "manual", "auto");
        write_module(node, "auto", "boot = \"on\"\n[farm]\nweights = { a = 2 }");
        node.run_cli(["reload"]);
        assert_states(node, "reload", "manual", "auto");

        site.power_off(0);
        site.power_on(0);
        let node = &mut site.nodes[0];
        assert_states(node, "second boot", "auto", "manual");
        node.stop_daemon();
        node.start_daemon();
        assert_states(node, "restart after the second boot", "auto", "manual");
    });
}
