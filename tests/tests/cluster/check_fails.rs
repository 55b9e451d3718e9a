//! A check fails, or has not passed yet.

use crate::SCENARIO_TIMEOUT;
use crate::backup::{run, wait_until};
use crate::common::assert_fails_over;
use serde_json::json;
use std::fs;
use tests::cluster::{MODULE, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
use tests::lab::run_scenario;

#[test]
fn failed_health_check_triggers_failover() {
    assert_fails_over(
        "c-check",
        Setup {
            check: Some("failover"),
            ..Setup::default()
        },
        |lab, _| {
            fs::write(lab.dir.join("a.sick"), "").expect("make the check fail on a");
        },
    );
}

#[test]
fn primary_names_the_check_that_suspends_the_secondary() {
    run_scenario("c-check-peer", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            check: Some("wait"),
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        fs::write(lab.dir.join("b.sick"), "").expect("make the check fail on b");
        let is_named = "understudy status --json | grep 'is failing on the secondary'";
        wait_until(&site.nodes[0], is_named);
    });
}

/// Waits until each node of `module` reports a check as unconfirmed, and fails at any OK before.
fn assert_becomes_unconfirmed(site: &Site, module: &str) {
    let is_unconfirmed = |index: usize| {
        let status = site.nodes[index].send_daemon_request("status", &json!({ "module": module }));
        let status = status.unwrap_or_default();
        let summary = &status["modules"][0]["summary"];
        assert_ne!(summary["level"], "ok", "{status:#}");
        summary["code"] == "check_unconfirmed" || (module, index) == ("service", 0)
    };
    let poll = || ([0, 1].map(is_unconfirmed) == [true; 2]).then_some(());
    let found = poll_until_some(REACTION_TIMEOUT, poll);
    assert!(
        found.is_some(),
        "{}",
        site.nodes[0].try_run_cli(["status"]).1
    );
}

/// Regression test: a mirror was OK for up to 1 s after a start, and a service during `grace`.
#[test]
fn status_is_not_ok_before_a_check_has_passed() {
    run_scenario("c-check-pending", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        let check = "[[check]]\nname = 'well'\nkind = 'script'\nscript = 'well'\ngrace = '10m'\n";
        for (index, node) in site.nodes.iter().enumerate() {
            site.set_check_failing(index, true);
            node.edit_module(|text| text + check);
            for (kind, nodes) in [("service", "'b'"), ("farm", "'a', 'b'")] {
                run(node, &format!("cd $CONFIG/modules; cp -a ledger {kind}"));
                node.edit_config(&format!("modules/{kind}/module.toml"), |_| {
                    format!(
                        "schema = 1\nkind = '{kind}'\nnodes = [{nodes}]\nboot = 'on'\n\
                         [application]\nrun = ['/bin/sleep', '600']\n{check}"
                    )
                });
            }
        }
        site.perform_first_start();
        site.nodes[0].run_cli(["swap", MODULE]);
        // The mirror is on `b` now. Node `a` must report the checks there although its own pass.
        site.set_check_failing(0, false);
        let modules = [MODULE, "service", "farm"];
        for module in modules.repeat(3) {
            assert_becomes_unconfirmed(&site, module);
            site.nodes[1].run_cli(["restart", module]);
            assert_becomes_unconfirmed(&site, module);
        }
        for module in modules {
            site.nodes[1].stop_daemon();
            site.nodes[1].start_daemon();
            assert_becomes_unconfirmed(&site, module);
        }
    });
}
