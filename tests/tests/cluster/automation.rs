//! Commands can be repeated by configuration management, and their errors can be parsed.

use crate::SCENARIO_TIMEOUT;
use serde_json::Value;
use tests::cluster::{MODULE, Node, Setup, Site};
use tests::lab::run_scenario;

/// Runs a command for the module with `--json`. Returns its exit code and its lines.
fn run_json(node: &Node, command: &str) -> (Option<i32>, Vec<Value>) {
    let (code, output) = node.try_run_cli(command.split(' ').chain([MODULE, "--json"]));
    let parse = |line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{output}"));
    (code, output.lines().map(parse).collect())
}

#[test]
fn repeated_promotion_changes_nothing() {
    run_scenario("c-idempotent", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::create_without_starting(lab, Setup::default());
        site.nodes.iter_mut().for_each(Node::start_daemon);
        let [a, b] = &site.nodes;
        let assert_changed = |node, command, changed: bool| {
            let (code, lines) = run_json(node, command);
            let last = lines.last().expect("a result");
            assert!(
                code == Some(0) && last["changed"] == changed,
                "{command}: {lines:?}"
            );
            let reports_loss = lines.iter().any(|line| line["event"] == "loss");
            assert_eq!(reports_loss, changed, "{command}: {lines:?}");
        };
        assert_changed(a, "promote --accept first", true);
        site.wait_in_sync_with_primary(0);
        let application = a.application_pid();
        assert_changed(a, "promote --accept first", false);
        assert_changed(a, "promote --accept outdated --no-wait", false);
        assert_changed(a, "promote --dry-run", false);
        assert_changed(b, "promote --node a", false);

        // The reason code of a refusal also arrives from another node.
        for node in [a, b] {
            let (code, lines) = run_json(node, "promote --node b --accept first");
            let error = lines.last().expect("an error");
            assert!(
                code == Some(3) && error["reason_code"] == "follows",
                "{lines:?}"
            );
        }

        a.run_cli(["stop", MODULE, "--node", "b"]);
        assert_changed(a, "promote --accept first", false);
        assert_eq!(b.module_state(), "STOP");
        assert_eq!(a.application_pid(), application);
    });
}
