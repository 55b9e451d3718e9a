//! Commands can be repeated by configuration management, and their errors can be parsed.

use crate::SCENARIO_TIMEOUT;
use serde_json::{Value, json};
use tests::cluster::{MODULE, Node, REACTION_TIMEOUT, Setup, Site};
use tests::engine::poll_until_some;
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
                code == Some(3) && error["reason_code"] == "already_secondary",
                "{lines:?}"
            );
        }

        a.run_cli(["stop", MODULE, "--node", "b"]);
        assert_changed(a, "promote --accept first", false);
        assert_eq!(b.module_state(), "STOP");
        assert_eq!(a.application_pid(), application);
    });
}

#[test]
fn switchover_to_a_named_node_happens_once() {
    run_scenario("c-swap-to", SCENARIO_TIMEOUT, |lab| {
        let mut site = Site::start_in_sync(lab, Setup::default());
        let is_changed = |node: &Node, command: &str| {
            let (code, lines) = run_json(node, command);
            let changed = lines.last().and_then(|last| last["changed"].as_bool());
            changed
                .filter(|_| code == Some(0))
                .unwrap_or_else(|| panic!("{command}: {lines:?}"))
        };
        let count_switchovers = |node: &Node| {
            let codes = node.logged_reason_codes();
            codes.iter().filter(|code| *code == "swap").count()
        };
        let [a, b] = &site.nodes;
        assert!(!is_changed(a, "swap --to a"));
        assert!(!is_changed(b, "swap --to a --dry-run"));
        assert!(is_changed(b, "swap --to b --dry-run"));
        assert_eq!(run_json(a, "swap --to c").0, Some(2));
        assert_eq!([a, b].map(count_switchovers), [0, 0]);

        let changed = std::thread::scope(|scope| {
            [a, b, a, b]
                .map(|node| scope.spawn(move || is_changed(node, "swap --to b")))
                .map(|thread| thread.join().expect("the command succeeds"))
        });
        assert_eq!(changed.iter().filter(|changed| **changed).count(), 1);
        site.wait_in_sync_with_primary(1);
        assert_eq!([a, b].map(count_switchovers), [1, 0]);

        // Repeat the request throughout a switchover.
        assert!(is_changed(a, "swap --to a --no-wait"));
        let args = json!({ "to": "a" });
        let finished = poll_until_some(REACTION_TIMEOUT, || {
            assert_eq!(
                b.send_module_request("swap", args.clone())["changed"],
                false
            );
            (a.module_state() == "PRIM" && b.module_state() == "SECOND").then_some(())
        });
        assert!(finished.is_some(), "the switchover did not complete");
        site.wait_in_sync_with_primary(0);
        assert_eq!([a, b].map(count_switchovers), [1, 1]);

        a.run_cli(["stop", MODULE, "--node", "b"]);
        assert_eq!(run_json(a, "swap --to b").0, Some(3));
        site.power_off(1);
        assert!(!is_changed(&site.nodes[0], "swap --to a"));
    });
}
