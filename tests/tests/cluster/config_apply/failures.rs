//! Changes that are rejected, fail or are interrupted.

use super::{
    Bench, assert_status_ok, read_config, read_module, render_check, with_witness, write_script,
};
use crate::operations::wait_until_no_operation;
use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::process::Child;
use tests::cluster::setup::render_witness_quorum_toml;
use tests::cluster::{Node, REACTION_TIMEOUT, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

/// Asserts that a change is rolled back for a reason that contains `cause`.
fn assert_rolled_back(bench: &Bench, cause: &str) {
    let [a, b] = &bench.site.nodes;
    let (files, edited) = (
        (read_module(b), read_config(b, "cluster.toml")),
        read_module(a),
    );
    let (code, output) = a.try_run_cli(["config", "apply", "--yes"]);
    eprintln!("{output}");
    assert!(code == Some(1) && output.contains(cause), "{output}");
    assert!(
        output.contains("previous configuration is in effect"),
        "{output}"
    );
    for node in [a, b] {
        assert_eq!(
            (read_module(node), read_config(node, "cluster.toml")),
            files
        );
    }
    assert_eq!(
        read_config(a, "../config.previous/modules/ledger/module.toml"),
        edited
    );
    bench.clients.wait_for_acks(50, WORK_TIMEOUT);
    assert_status_ok(a);
}

/// Starts `config apply`, and returns when a step with this `action` begins for the `count`th time.
fn start_apply_until(node: &Node, action: &str, count: usize) -> Child {
    let mut child = node.spawn_cli(&["config", "apply", "--yes", "--json", "--timeout", "8s"]);
    let lines = BufReader::new(child.stdout.as_mut().expect("stdout is piped")).lines();
    let mut steps = lines.map_while(Result::ok).filter(|line| {
        serde_json::from_str::<Value>(line).expect("JSON")["step"]["action"] == action
    });
    assert!(steps.nth(count - 1).is_some(), "no step `{action}`");
    child
}

/// Sends a signal to the command that `nsenter` has started.
fn signal_apply(nsenter: &Child, signal: Signal) {
    let children = format!("/proc/{0}/task/{0}/children", nsenter.id());
    let pid = std::fs::read_to_string(children).expect("list the children");
    tests::hosts::send_signal(pid.trim().parse().expect("one child"), signal);
}

/// Regression test: a missing certificate was found only at the other daemon's next start.
#[test]
fn change_that_one_node_cannot_use_is_rejected_before_anything_changes() {
    run_scenario("c-apply-reject", SCENARIO_TIMEOUT, |lab| {
        let bench = Bench::start(lab, "c-apply-reject", with_witness());
        bench.clients.slow_down();
        let [a, b] = &bench.site.nodes;
        let original = read_config(a, "cluster.toml");
        for name in ["own.pem", "own.key"] {
            let path = a.config_file(name).display().to_string();
            a.host.run(["install", "--mode=600", "/dev/null", &path]);
        }
        let console = "[console]\ncertificate = \"own.pem\"\nkey = \"own.key\"\n";
        for (text, cause) in [
            (original.clone() + console, "cannot be used on b"),
            (
                original.clone() + "[times]\nsuspend_timeout = 1\n",
                "times.suspend_timeout",
            ),
            (
                original.replace(":7409", ":7410"),
                "cannot query the witness",
            ),
        ] {
            a.edit_config("cluster.toml", |_| text);
            let (code, output) = a.try_run_cli(["config", "apply", "--yes"]);
            assert!(code == Some(2) && output.contains(cause), "{output}");
            assert_eq!(read_config(b, "cluster.toml"), original);
        }

        // The files exist on both nodes now, but the daemons cannot use them.
        for name in ["own.pem", "own.key"] {
            std::fs::copy(a.config_file(name), b.config_file(name)).expect("copy a file");
        }
        let pids = bench.list_pids();
        a.edit_config("cluster.toml", |_| original + console);
        assert_rolled_back(&bench, "[console]");
        assert_eq!(bench.list_pids(), pids);
        bench.finish();
    });
}

#[test]
fn failing_check_and_failing_application_are_rolled_back() {
    run_scenario("c-apply-rollback", SCENARIO_TIMEOUT, |lab| {
        let bench = Bench::start(lab, "c-apply-rollback", with_witness());
        bench.clients.slow_down();
        let (a, pids) = (&bench.site.nodes[0], bench.list_pids());
        write_script(a, "broken", "echo wrong password; exit 1");
        a.edit_module(|text| text + &render_check("broken", "restart"));
        assert_rolled_back(&bench, "wrong password");
        assert_eq!(bench.list_pids(), pids);
        assert!(!a.config_file("modules/ledger/broken").exists());

        bench.clients.speed_up(WORK_TIMEOUT);
        a.edit_module(|text| text.replace("run = [", "run = [\"/bin/false\", "));
        assert_rolled_back(&bench, "has failed on b");
        bench.finish();
    });
}

#[test]
fn change_is_rolled_back_by_ctrl_c_and_completed_without_its_command() {
    run_scenario("c-apply-killed", SCENARIO_TIMEOUT, |lab| {
        let bench = Bench::start(lab, "c-apply-killed", with_witness());
        let [a, b] = &bench.site.nodes;
        let original = read_module(a);
        let edit = |text: String| text.replace("ack = \"memory\"", "transport = \"plain\"");

        a.edit_module(edit);
        let mut child = start_apply_until(a, "start", 1);
        signal_apply(&child, Signal::INT);
        assert_eq!(child.wait().expect("wait for the command").code(), Some(1));
        assert_eq!(
            (read_module(a), read_module(b)),
            (original.clone(), original)
        );
        bench.site.wait_in_sync_with_primary(0);

        a.edit_module(edit);
        let mut child = start_apply_until(a, "stop", 1);
        signal_apply(&child, Signal::KILL);
        child.wait().expect("wait for the command");
        wait_until_no_operation(a);
        assert_eq!(read_module(b), read_module(a));
        assert_status_ok(a);
        assert_eq!(a.module_status()["transport"]["name"], "plain");
        bench.finish();
    });
}

#[test]
fn node_that_fails_during_a_change_of_the_quorum_returns_to_the_previous_one() {
    run_scenario("c-apply-crash", SCENARIO_TIMEOUT, |lab| {
        let mut bench = Bench::start(lab, "c-apply-crash", with_witness());
        let original = read_config(&bench.site.nodes[0], "cluster.toml");
        let witness = render_witness_quorum_toml(bench.site.host_address(9), &bench.site.keys[1]);
        let edited = original.replace(&witness, "\n[quorum]\nkind = \"none\"\n");
        bench.site.nodes[0].edit_config("cluster.toml", |_| edited.clone());
        let child = start_apply_until(&bench.site.nodes[0], "restart_daemons", 1);
        bench.site.power_off(1);
        let output = child.wait_with_output().expect("wait for the command");
        assert_eq!(output.status.code(), Some(1));
        // Regression test: the command reported a complete rollback.
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            text.contains("b is unreachable and may still have") && !text.contains("rolled_back"),
            "{text}"
        );
        bench.clients.wait_for_acks_from("a", 50, WORK_TIMEOUT);
        assert_eq!(read_config(&bench.site.nodes[0], "cluster.toml"), original);
        assert_eq!(read_config(&bench.site.nodes[1], "cluster.toml"), edited);

        bench.site.power_on(1);
        let [a, b] = &bench.site.nodes;
        let has_returned = || (read_config(b, "cluster.toml") == original).then_some(());
        assert!(poll_until_some(REACTION_TIMEOUT * 2, has_returned).is_some());
        assert_status_ok(a);
        bench.site.power_off(0);
        bench.assert_takeover_by(1);
    });
}

#[test]
fn rollback_keeps_a_change_that_was_completed_while_the_failing_one_was_pending() {
    run_scenario("c-apply-base", SCENARIO_TIMEOUT, |lab| {
        let bench = Bench::start(lab, "c-apply-base", with_witness());
        bench.clients.slow_down();
        let a = &bench.site.nodes[0];
        let original = read_module(a);
        write_script(a, "broken", "exit 1");
        a.edit_module(|text| text + &render_check("broken", "log"));
        bench.site.copy_config_and_reload(0);
        let file = a.config_file("modules/app/module.toml");
        let module = "schema = 1\nkind = \"service\"\nnodes = [\"a\"]\n\
                      [application]\nrun = [\"/bin/sleep\", \"600\"]\n";
        std::fs::create_dir(a.config_file("modules/app")).expect("create a module");
        std::fs::write(&file, module).expect("write module.toml");
        bench.site.copy_config_and_reload(0);
        a.run_cli(["start", "app"]);

        let (code, output) = a.try_run_cli(["config", "apply"]);
        assert!(
            code == Some(1) && output.contains("in effect again"),
            "{output}"
        );
        assert!(file.exists() && read_module(a) == original);
        assert_status_ok(a);
    });
}

/// Regression test: the start that ended the lock was refused, and the module stayed stopped.
#[test]
fn module_that_stops_after_the_command_has_ended_starts_again() {
    run_scenario("c-apply-slow-stop", SCENARIO_TIMEOUT, |lab| {
        // The application stops only when the test kills it.
        let mut site = Site::create_without_starting(lab, with_witness());
        let wrapper = r#"run = ["/usr/bin/env", "--block-signal=TERM", "#;
        for node in &site.nodes {
            node.edit_module(|text| text.replace("run = [", wrapper));
        }
        site.perform_first_start();
        let bench = Bench::attach(site, "c-apply-slow-stop");
        let a = &bench.site.nodes[0];
        let application = a.application_pid().expect("the application runs");
        a.edit_module(|text| {
            text.replace("[[replicate]]", "[[replicate]]\nexclude = [\"/*.tmp\"]")
        });
        let (code, output) = a.try_run_cli(["config", "apply", "--yes", "--timeout", "1s"]);
        assert!(
            code == Some(1) && output.contains("has not stopped"),
            "{output}"
        );
        tests::hosts::send_signal(application, Signal::KILL);

        let is_restarted = || {
            bench
                .site
                .nodes
                .iter()
                .find_map(|node| node.application_pid().filter(|pid| *pid != application))
        };
        assert!(poll_until_some(REACTION_TIMEOUT, is_restarted).is_some());
        bench
            .site
            .wait_in_sync_with_primary(bench.site.wait_for_primary());
        bench.clients.wait_for_acks(50, WORK_TIMEOUT);
    });
}

/// Regression test: after an interrupted move, the node that was leaving rejoined its old peer.
#[test]
fn end_of_the_lock_does_not_start_a_module_that_the_files_no_longer_list() {
    run_scenario("c-apply-unlisted", SCENARIO_TIMEOUT, |lab| {
        let site = Site::start_in_sync(lab, with_witness());
        let b = &site.nodes[1];
        let send = |step: Value| crate::steps::send_step(b, step).expect("perform a step");
        send(json!({
            "action": "lock",
            "scope": { "kind": "apply" },
            "coordinator": "",
            "pins_lease": false,
        }));
        send(json!({ "action": "stop", "module": "ledger", "is_everywhere": false }));
        b.wait_state("STOP", REACTION_TIMEOUT);
        let source = json!({ "edited": { "remove_module": { "module": "ledger" } } });
        send(json!({ "action": "install", "target": { "source": source } }));
        send(json!({ "action": "unlock" }));
        // The module's thread responds to this after it has handled any start.
        b.run_cli(["stop", "ledger", "--node", "b", "--dry-run"]);
        assert_eq!(b.module_state(), "STOP");
        assert!(
            b.run_cli(["log", "ledger"])
                .contains("no longer lists this node")
        );
    });
}

/// Regression test: edits counted as shared once a reload or a restart had loaded them.
#[test]
fn loaded_edits_of_another_node_are_replaced_only_after_confirmation() {
    run_scenario("c-apply-edits", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, with_witness());
        site.keep_config_at_boot();
        let assert_confirmation_required = |node: &Node, command: &str| {
            let (code, output) = node.try_run_cli(command.split(' '));
            assert!(
                code == Some(3) && output.contains("discards changes"),
                "{output}"
            );
        };
        let [a, b] = &site.nodes;
        b.edit_module(|text| text + "# edited on b\n");
        b.run_cli(["reload"]);
        a.edit_module(|text| text + "# edited on a\n");
        assert_confirmation_required(a, "config apply");
        // Regression test: this command overwrote the edit without a question.
        let (code, output) = a.try_run_cli(["config", "push"]);
        assert!(
            code == Some(2) && output.contains("unrecognized"),
            "{output}"
        );

        site.power_off(1);
        site.nodes[0].wait_phase("Alone", REACTION_TIMEOUT);
        site.nodes[0].run_cli(["config", "apply"]);
        site.power_on(1);
        let [a, b] = &site.nodes;
        a.wait_for_status("the warning", REACTION_TIMEOUT, |status| {
            status["summary"]["code"] == "config_differs"
        });
        assert_confirmation_required(b, "config apply --from a");
        assert!(read_module(b).contains("edited on b"));
        b.run_cli(["config", "apply", "--from", "a", "--yes"]);
        assert_eq!(read_module(b), read_module(a));
        site.wait_in_sync_with_primary(0);
    });
}
