//! A check keeps failing, on both nodes or only on the preferred one.

use crate::{SCENARIO_TIMEOUT, WORK_TIMEOUT};
use std::fs;
use tests::cluster::{MODULE, Setup, Site};
use tests::lab::run_scenario;

/// Regression test: the module moved back and forth, and then stayed down.
#[test]
fn module_recovers_by_itself_after_a_check_has_failed_on_both_nodes() {
    run_scenario("c-backoff-both", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            check: Some("failover"),
            max_restarts: 0,
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let [a, b] = &site.nodes;
        let files = ["b.sick", "a.sick"].map(|name| lab.dir.join(name));
        for file in &files {
            fs::write(file, "").expect("make the check fail");
        }
        let status = b.wait_for_status("a scheduled retry", WORK_TIMEOUT, |status| {
            status["summary"]["code"] == "exhausted" && status["next_attempt"].is_string()
        });
        let summary = status["summary"].to_string();
        assert!(
            summary.contains("`well`") && summary.contains("automatically at "),
            "{summary}"
        );
        for file in &files {
            fs::remove_file(file).expect("make the check pass");
        }
        site.wait_in_sync_with_primary(1);
        let codes = [a.logged_reason_codes(), b.logged_reason_codes()].concat();
        let moves = codes.iter().filter(|code| *code == "offered").count();
        assert_eq!(moves, 1, "{codes:?}");
    });
}

/// Regression test: the module failed back after every `settle`.
#[test]
fn failback_to_a_node_with_a_failing_check_is_delayed() {
    run_scenario("c-backoff-failback", SCENARIO_TIMEOUT, |lab| {
        let setup = Setup {
            check: Some("failover"),
            failback: true,
            ..Setup::default()
        };
        let site = Site::start_in_sync(lab, setup);
        let b = &site.nodes[1];
        fs::write(lab.dir.join("a.sick"), "").expect("make the check fail on a");
        site.wait_in_sync_with_primary(1);
        b.wait_for_status("a delayed failback", WORK_TIMEOUT, |status| {
            status["next_attempt"].is_string()
        });
        let output = b.try_run_cli(["status", "--json"]).1;
        assert!(output.contains("failback_delayed"), "{output}");
        b.run_cli(["reset", MODULE]);
        b.wait_for_status("the end of the delay", WORK_TIMEOUT, |status| {
            status["phase"] == "Prim" && status["next_attempt"].is_null()
        });
    });
}
