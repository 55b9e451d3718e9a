//! All sentences, as they are read, and which of them a state gets.

use super::*;
use serde_json::{Value, json};

fn now() -> SystemTime {
    humantime::parse_rfc3339("2026-11-23T18:00:00Z").unwrap()
}

/// `node1` serves, in sync with `node2`.
fn healthy() -> Value {
    json!({
        "name": "pg", "kind": "mirror", "failover": true, "checks_on": true,
        "nodes": [
            { "node": "node1", "state": "PRIM", "readiness": "ready", "reason_code": "in_sync", "data": "uptodate", "reachable": true,
              "session": true, "service": { "since": "2026-11-23T17:44:00Z", "away_seconds": null, "whole": true } },
            { "node": "node2", "state": "SECOND", "readiness": "ready", "reason_code": "in_sync", "data": "uptodate", "reachable": true,
              "session": true },
        ],
        "can_fail_over": { "now": true, "reason_code": "in_sync" },
    })
}

fn witness() -> QuorumStatus {
    serde_json::from_value(json!({ "kind": "Witness", "words": "the witness" })).unwrap()
}

fn judged(module: &Value) -> Verdict {
    judge(
        &serde_json::from_value(module.clone()).unwrap(),
        &witness(),
        now(),
    )
}

/// Of a module whose node at `at` is changed like that.
fn with(mut module: Value, at: usize, change: &Value) -> Value {
    for (key, value) in change.as_object().unwrap() {
        module["nodes"][at][key] = value.clone();
    }
    module
}

/// To be read as a text: would somebody who was woken by it know what to do?
#[test]
fn all_sentences() {
    let mut module = healthy();
    module["served_until"] = json!("2026-11-23T17:43:50Z");
    module["can_fail_over"]["reason"] = json!("the secondary is not ready");
    let trouble = json!({ "trouble": { "of": "application", "why": "the start script exited with status 1" },
                          "said": "FATAL:  could not open file \"pg_wal\": Permission denied", "reason": "looks for the other node" });
    let module = with(with(module, 0, &trouble), 1, &trouble);
    let mut module = with(
        module,
        1,
        &json!({ "silent_since": "2026-11-23T17:43:50Z" }),
    );
    module["nodes"][0]["service"]["away_seconds"] = json!(10.2);
    let module: ModuleStatus = serde_json::from_value(module).unwrap();
    let quorum = witness();
    let mut text = String::new();
    for &case in words::ALL {
        let verdict = Filler {
            module: &module,
            quorum: &quorum,
            node: module.on("node1"),
            peer: module.on("node2"),
            now: now(),
        }
        .fill(case);
        assert!(!verdict.to_string().contains(['{', '}']), "{verdict}");
        text += &format!("{} {}\n", verdict.level.word(), verdict.code);
        for line in [&verdict.what, &verdict.lost, &verdict.todo]
            .into_iter()
            .filter(|line| !line.is_empty())
        {
            text += &format!("  {line}\n");
        }
        text += "\n";
    }
    insta::with_settings!({ snapshot_path => ".", prepend_module_to_snapshot => false, omit_expression => true }, {
        insta::assert_snapshot!("words", text);
    });
}

#[test]
fn the_other_server_is_dead() {
    let mut module = with(
        healthy(),
        1,
        &json!({ "reachable": false, "silent_since": "2026-11-23T17:43:50Z", "readiness": "not_ready" }),
    );
    module["nodes"][0]["session"] = json!(false);
    module["nodes"][0]["state"] = json!("ALONE");
    module["nodes"][0]["service"]["away_seconds"] = json!(10.2);
    assert_eq!(
        judged(&module).to_string(),
        "pg runs on node1 since 17:44:00 UTC. node2 went silent at 17:43:50 UTC; the service was away for 10 s. \
         Nothing that was acknowledged is lost. \
         There is no second copy now: look at node2. When it is back it catches up by itself."
    );
    module["nodes"][0]["service"]["whole"] = Value::Null;
    assert_eq!(judged(&module).lost, "", "what is not known is not said");
}

/// Both had gone on alone, 300 records of one gave way, and it said that nothing acknowledged was lost.
#[test]
fn what_gave_way_is_not_called_safe() {
    let mut module = healthy();
    module["kept"] = json!([{ "node": "node2", "time": "2026-11-23T17:43:59Z" }]);
    assert_eq!(
        judged(&module).lost,
        "Nothing that was acknowledged is lost.",
        "of an earlier time"
    );
    module["kept"][0]["time"] = json!("2026-11-23T17:44:01Z");
    assert!(
        judged(&module)
            .lost
            .ends_with("a conflict copy: `understudy kept pg` shows where, and how to use it."),
        "{}",
        judged(&module)
    );
}

/// Node 1 out for maintenance, the application fails too often on node 2: it was "stopped by the operator", and a warning.
#[test]
fn a_module_that_gave_up_is_down() {
    let stopped = with(
        healthy(),
        0,
        &json!({ "state": "STOP", "readiness": "not_ready", "reason_code": "stopped", "service": null }),
    );
    let trouble = json!({ "of": "application", "why": "the start script exited with status 1" });
    let change = json!({ "state": "STOP", "readiness": "not_ready", "reason_code": "gave_up", "trouble": trouble, "said": "FATAL: no space" });
    let verdict = judged(&with(stopped.clone(), 1, &change));
    assert_eq!(
        (verdict.level, verdict.code.as_str()),
        (Level::Critical, "gave_up")
    );
    assert!(
        verdict
            .what
            .contains("exited with status 1. Its last words: \"FATAL: no space\""),
        "{verdict}"
    );
    assert!(
        verdict
            .todo
            .contains("`understudy reset pg` and `understudy start pg --node node2`"),
        "{verdict}"
    );
    let both = with(
        stopped,
        1,
        &json!({ "state": "STOP", "readiness": "not_ready", "reason_code": "stopped" }),
    );
    assert_eq!(
        (judged(&both).level, judged(&both).code.as_str()),
        (Level::Warning, "stopped")
    );
}

/// It was shown as ready, beneath a line that said it was not.
#[test]
fn a_secondary_on_which_it_failed_says_so() {
    let trouble = json!({ "of": "application", "why": "exit 1" });
    let mut module = with(
        healthy(),
        1,
        &json!({ "readiness": "not_ready", "reason_code": "exhausted", "trouble": trouble }),
    );
    module["can_fail_over"] = json!({ "now": false, "reason_code": "secondary_not_ready" });
    let verdict = judged(&module);
    assert_eq!(verdict.code, "failed_there");
    assert!(
        verdict
            .todo
            .contains("on node2, then `understudy reset pg`"),
        "{verdict}"
    );
}

/// The engine of a node whose daemon is gone is still connected: it was "serves nowhere", and critical.
#[test]
fn an_engine_without_its_daemon_is_evidence() {
    let gone = json!({ "reachable": false, "readiness": "not_ready" });
    let leader = judged(&with(healthy(), 0, &gone));
    assert_eq!(
        (leader.level, leader.code.as_str()),
        (Level::Warning, "daemon_gone")
    );
    assert!(
        leader
            .what
            .starts_with("pg serves on node1, but nobody looks after it"),
        "{leader}"
    );
    assert_eq!(judged(&with(healthy(), 1, &gone)).code, "peer_daemon_gone");
}

#[test]
fn each_hindrance_has_its_words() {
    let code = |module: &Value| judged(module).code;
    assert_eq!(code(&healthy()), "in_sync");
    for hindrance in [
        "other_configuration",
        "quorum_away",
        "cannot_ask",
        "failover_off",
        "may_lag",
    ] {
        let mut module = healthy();
        module["can_fail_over"] = json!({ "now": false, "reason_code": hindrance });
        assert_eq!(
            code(&module),
            if hindrance == "may_lag" {
                "ahead"
            } else {
                hindrance
            }
        );
    }
    let waits = |reason: &str, silent: bool| {
        let lost = with(
            healthy(),
            0,
            &json!({ "reachable": !silent, "state": "STOP", "reason_code": "stopped", "readiness": "not_ready" }),
        );
        with(
            lost,
            1,
            &json!({ "state": "WAIT", "readiness": "not_ready", "reason_code": reason, "session": false }),
        )
    };
    let known = [
        ("outdated", true, "outdated"),
        ("secondary_waits", true, "may_be_outdated"),
        ("may_lag", true, "may_be_outdated"),
        ("failover_off", true, "promotion_waits"),
        ("peer_unwilling", false, "newest_stopped"),
        ("first_start", false, "first_start"),
        ("exhausted", false, "exhausted"),
        ("looking", true, "waits"),
    ];
    for (reason, silent, expected) in known {
        assert_eq!(code(&waits(reason, silent)), expected, "{reason}");
        assert_eq!(judged(&waits(reason, silent)).level, Level::Critical);
    }
    assert_eq!(
        code(&json!({ "name": "x", "kind": "mirror" })),
        "stopped",
        "an empty answer does not hurt"
    );
}

#[test]
fn a_missing_snapshot_is_a_warning_on_both_nodes() {
    for key in ["consistent", "peer_consistent"] {
        let mut module = healthy();
        module[key] = json!({
            "state": "given_up", "reason": "the file system is full", "budget_bytes": 0,
            "generation": uuid::Uuid::nil(), "since": "2026-11-23T17:44:00Z",
        });
        let found = findings(&serde_json::from_value(json!({ "modules": [module] })).unwrap());
        assert_eq!(found[0].code, "state_given_up", "{key}");
    }
}

/// After an upgrade engines went on with the former, deleted program, and nothing said so.
#[test]
fn engines_from_before_an_upgrade_are_named() {
    let former = json!({ "engine_outdated": true, "engine_version": "0.1.0", "version": "0.2.0" });
    let status = json!({ "modules": [with(healthy(), 1, &former)] });
    let found = super::findings(&serde_json::from_value(status).unwrap());
    assert_eq!(
        found[0].text,
        "the engine of pg still runs the program from before the upgrade on node2 (0.1.0, the daemon 0.2.0): \
         `understudy swap pg` finishes the upgrade"
    );
}

/// `/etc/postgresql` was changed on one node only, or PostgreSQL listened to its own machine: all green, and clients refused.
#[test]
fn what_clients_would_meet_is_named() {
    let with_lines =
        |rules: &str| json!({ "alike": { "pg_hba.conf": rules, "user postgres": "uid=105" } });
    let module = with(
        with(healthy(), 0, &with_lines("one")),
        1,
        &with_lines("other"),
    );
    let module = with(
        module,
        1,
        &json!({ "unreached": ["10.0.0.100:5432 accepts no connection: refused"] }),
    );
    let found = super::findings(&serde_json::from_value(json!({ "modules": [module] })).unwrap());
    let codes: Vec<&str> = found.iter().map(|finding| finding.code.as_str()).collect();
    assert_eq!(codes, ["not_alike", "unreached"]);
    assert!(
        found[0]
            .text
            .contains("node1 and node2 differ in pg_hba.conf: make them the same"),
        "{}",
        found[0].text
    );
    assert!(
        found[1].text.contains(
            "node2 does not reach it as clients do: 10.0.0.100:5432 accepts no connection"
        ),
        "{}",
        found[1].text
    );
}

#[test]
fn a_drained_server_hides_no_failed_one() {
    let up = json!({ "state": "UP" });
    let drained = json!({ "state": "UP", "readiness": "transient", "reason_code": "drained" });
    let mut farm = with(with(healthy(), 0, &drained), 1, &up);
    farm["kind"] = json!("farm");
    assert!(
        judged(&farm)
            .todo
            .contains("`understudy undrain pg --node node1`")
    );
    assert_eq!(judged(&with(farm.clone(), 1, &drained)).code, "all_drained");
    farm["nodes"]
        .as_array_mut()
        .unwrap()
        .push(json!({ "node": "node3" }));
    assert!(
        judged(&farm)
            .todo
            .contains("`understudy log pg --node node3`")
    );
}

#[test]
fn a_promotion_against_a_node_that_answers_tells_whose_data_gives_way() {
    use crate::api::{Follows, Order, Request};
    let module = serde_json::from_value(healthy()).unwrap();
    for (code, begins) in [
        ("split_accepted", "node1 stops the application"),
        ("accepted", "node2 starts the application"),
    ] {
        let first = Follows {
            node: "node2".into(),
            follows: String::new(),
            reason_code: code.into(),
        };
        let told = chain::chain(&module, &Request::Promote(Order::default()), &[first], None);
        assert!(
            told.len() == 2
                && told[0].starts_with(begins)
                && told[1].starts_with("node1 gets the data of node2"),
            "{told:?}"
        );
    }
}
