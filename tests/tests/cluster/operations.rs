//! The procedures of "Running operations" in `docs/operations.md`: operations exclude each other,
//! and yield to an operator.

use crate::SCENARIO_TIMEOUT;
use crate::backup::{assert_succeeds, run, spawn, wait_until, with_witness};
use std::sync::Arc;
use tests::browser::Browser;
use tests::cluster::{Node, REACTION_TIMEOUT, Setup, Site};
use tests::lab::{Lab, run_scenario};

/// Starts a mirror whose application does not stop while the file `gate` exists in the
/// lab's directory.
pub fn start_with_gate(lab: &Arc<Lab>, setup: Setup) -> Site {
    let mut site = Site::create_without_starting(lab, setup);
    add_gate(lab, &site);
    site.perform_first_start();
    site
}

pub fn add_gate(lab: &Lab, site: &Site) {
    let wrapper = format!(
        concat!(
            r#"run = ["/bin/sh", "-c", "trap 'while [ -e {}/gate ]; do sleep 0.05; done; "#,
            r#"kill $!; wait; exit' TERM; \"$@\" & wait $!", "sh", "#
        ),
        lab.dir.display()
    );
    for node in &site.nodes {
        node.edit_module(|text| text.replace("run = [", &wrapper));
    }
}

pub fn wait_until_no_operation(node: &Node) {
    wait_until(
        node,
        r#"understudy status --json | grep '"operations": *\[\]'"#,
    );
}

/// Begins a change that restarts the application, and holds it at the stop. Its command writes to
/// the file `output`, and must exit with `code`.
fn hold_change(site: &Site, code: u8) -> std::process::Child {
    let [a, b] = &site.nodes;
    a.edit_module(|text| text.replace("[[replicate]]", "[[replicate]]\nexclude = [\"/*.tmp\"]"));
    let command = spawn(
        a,
        &format!(
            "touch gate; code=0; $U config apply --yes > output 2>&1 || code=$?; cat output; \
             [ $code = {code} ]"
        ),
    );
    wait_until(
        b,
        "understudy status | grep 'operation: a change of the configuration .* on a (stop ledger'",
    );
    wait_until(
        a,
        "understudy log ledger --node b | grep 'stopping for a change'",
    );
    command
}

fn assert_files(site: &Site, has_change: bool) {
    for node in &site.nodes {
        let count = run(
            node,
            "grep -c tmp.] $CONFIG/modules/ledger/module.toml || :",
        );
        assert_eq!(count.trim() == "1", has_change, "on {}", node.name);
    }
}

#[test]
fn change_excludes_other_commands_and_is_cancelled_from_the_other_node() {
    run_scenario("c-op-cancel", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_gate(lab, with_witness());
        let [a, b] = &site.nodes;
        let command = hold_change(&site, 1);
        run(
            b,
            "for command in 'config apply' 'key rotate' 'maintenance on --yes' \
'maintenance on ledger' \\
                'restore ledger --undo' 'unguard ledger' 'start ledger'; do
                fails 3 'a change of the configuration is in progress on a' understudy $command
            done
            understudy cancel --dry-run | grep 'would be cancelled'; understudy cancel --no-wait",
        );
        wait_until(a, "grep 'rolling back: it was cancelled' output");
        run(
            b,
            "rm gate; understudy cancel; understudy cancel | grep 'no operation'",
        );
        assert_succeeds(command);
        assert_files(&site, false);
        wait_until(a, "understudy status --check");
    });
}

#[test]
fn console_shows_and_cancels_an_operation() {
    run_scenario("c-op-console", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_gate(lab, with_witness());
        let browser = Browser::open_as_root(&site, 1);
        let command = hold_change(&site, 1);
        browser.expect_text("stop ledger on");
        browser.assert_accessible_and_fits_phone("operation");
        browser.click("//button[.='Cancel the operation']");
        browser.confirm("Cancel the operation");
        browser.expect_element("//*[@data-operation='apply']//span[.='Ending']");
        run(&site.nodes[0], "rm gate");
        assert_succeeds(command);
        browser.expect_no_element("//*[@data-operation]");
        assert_files(&site, false);
    });
}

/// Regression test: `stop` exited with 0, and the change started the module again.
#[test]
fn stop_interrupts_a_change_and_the_module_stays_stopped() {
    run_scenario("c-op-stop", SCENARIO_TIMEOUT, |lab| {
        let site = start_with_gate(lab, with_witness());
        let [a, b] = &site.nodes;
        let command = hold_change(&site, 1);
        run(b, "understudy stop ledger --no-wait; rm gate");
        assert_succeeds(command);
        run(
            a,
            "grep 'stop ledger` has interrupted it; the previous configuration is in \
             effect' output",
        );
        assert_files(&site, false);
        for node in [a, b] {
            // The module's thread responds to this after it has handled any start.
            node.run_cli(["start", "ledger", "--node", node.name, "--dry-run"]);
            assert_eq!(
                (node.module_state(), node.application_pid()),
                ("STOP".into(), None)
            );
        }
        run(a, "understudy start ledger");
        wait_until(a, "understudy status --check");
    });
}

#[test]
fn change_is_planned_again_after_its_worker_and_its_daemon_are_killed() {
    run_scenario("c-op-resume", SCENARIO_TIMEOUT, |lab| {
        let mut site = start_with_gate(lab, with_witness());
        let command = hold_change(&site, 0);
        site.nodes[0].kill_daemon();
        run(&site.nodes[0], "kill -KILL $(worker); rm gate");
        site.nodes[0].start_daemon();
        assert_succeeds(command);
        assert_files(&site, true);
        let a = &site.nodes[0];
        run(a, "understudy config apply | grep 'already in effect'");
        wait_until(a, "understudy status --check");
    });
}

#[test]
fn survivor_is_promoted_while_a_dead_coordinator_holds_its_lock() {
    run_scenario("c-op-promote", SCENARIO_TIMEOUT, |lab| {
        let mut site = start_with_gate(lab, with_witness());
        let mut command = hold_change(&site, 0);
        site.power_off(0);
        command.wait().expect("wait for the command");
        let b = &site.nodes[1];
        run(b, "rm gate");
        b.wait_state("STOP", REACTION_TIMEOUT);
        wait_until(b, "understudy start ledger --node b --no-wait");
        run(
            b,
            "understudy status | grep 'start ledger` has interrupted it'",
        );
        wait_until(b, "understudy promote ledger --accept outdated");
        assert!(b.application_pid().is_some());
    });
}

/// Regression test: each node relied on the other, and the service stopped.
#[test]
fn only_one_of_two_nodes_enters_maintenance_at_the_same_time() {
    run_scenario("c-op-maintenance", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        for _ in 0..4 {
            let commands = site
                .nodes
                .each_ref()
                .map(|node| node.spawn_cli(&["maintenance", "on"]));
            let codes = commands.map(|command| {
                command
                    .wait_with_output()
                    .expect("wait for the command")
                    .status
                    .code()
            });
            assert!(
                matches!(codes, [Some(0), Some(3)] | [Some(3), Some(0)]),
                "{codes:?}"
            );
            let refused = usize::from(codes[0] == Some(0));
            assert!(site.nodes[refused].application_pid().is_some());
            site.nodes[1 - refused].run_cli(["maintenance", "off"]);
            site.wait_in_sync_with_primary(refused);
        }
    });
}

#[test]
fn node_adopts_a_setting_that_it_has_missed() {
    run_scenario("c-op-settings", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, with_witness());
        for (absent, setting) in [(1, "off"), (0, "on")] {
            site.nodes[absent].stop_daemon();
            let (code, output) =
                site.nodes[1 - absent].try_run_cli(["failover", setting, "ledger"]);
            assert_eq!(code, Some(1), "{output}");
            site.nodes[absent].start_daemon();
            for node in &site.nodes {
                node.wait_for_status("the setting", REACTION_TIMEOUT, |status| {
                    status["failover"] == (setting == "on")
                });
            }
        }
    });
}
