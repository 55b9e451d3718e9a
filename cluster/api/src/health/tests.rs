//! Tests the health summary: which message each module status selects, and how it is rendered.

use super::summary::MessageRenderer;
use super::*;
use crate::status::{ModuleStatus, QuorumStatus, WriteGuarantee};
use cluster_core::failover::ReasonCode;
use serde_json::{Value, json};

fn fixed_test_time() -> SystemTime {
    humantime::parse_rfc3339("2026-11-23T18:00:00Z").unwrap()
}

/// Returns a status in which `node1` is primary and in sync with `node2`.
fn make_healthy_status() -> Value {
    json!({
        "name": "pg",
        "kind": "mirror",
        "failover": true,
        "checks_on": true,
        "guarantee": "acknowledged",
        "nodes": [
            {
                "node": "node1",
                "state": "PRIM",
                "readiness": "ready",
                "reason_code": "in_sync",
                "data": "uptodate",
                "reachable": true,
                "session": true,
                "service": {
                    "since": "2026-11-23T17:44:00Z",
                    "downtime_seconds": null,
                    "had_all_acked_writes": true,
                    "guarantee": "acknowledged",
                },
            },
            {
                "node": "node2",
                "state": "SECOND",
                "readiness": "ready",
                "reason_code": "in_sync",
                "data": "uptodate",
                "reachable": true,
                "session": true,
            },
        ],
        "can_fail_over": { "now": true, "reason_code": "in_sync" },
    })
}

fn make_witness_status() -> QuorumStatus {
    serde_json::from_value(json!({ "kind": "Witness", "description": "the witness" })).unwrap()
}

pub(super) fn evaluate_module_health(
    module: &ModuleStatus,
    quorum: &QuorumStatus,
    now: SystemTime,
) -> HealthSummary {
    let mut status = ClusterStatus {
        modules: vec![module.clone()],
        quorum: quorum.clone(),
        ..ClusterStatus::default()
    };
    Assessor::default().assess(&mut status, Vec::new(), now);
    status.modules.remove(0).summary.unwrap()
}

/// Assesses a cluster with one module, whose nodes have published `conditions`.
fn assess(module: &Value, conditions: &[Condition]) -> ClusterStatus {
    let mut status =
        serde_json::from_value(json!({ "modules": [module], "nodes": module["nodes"] })).unwrap();
    Assessor::default().assess(&mut status, conditions.to_vec(), fixed_test_time());
    status
}

fn list_codes(status: &ClusterStatus) -> Vec<&str> {
    status
        .conditions
        .iter()
        .map(|one| one.code.as_str())
        .collect()
}

fn evaluate_status_json(module: &Value) -> HealthSummary {
    evaluate_module_health(
        &serde_json::from_value(module.clone()).unwrap(),
        &make_witness_status(),
        fixed_test_time(),
    )
}

/// Returns `module` with the fields of `change` applied to the node at `index`.
fn override_node_status_fields(mut module: Value, index: usize, change: &Value) -> Value {
    for (key, value) in change.as_object().unwrap() {
        module["nodes"][index][key] = value.clone();
    }
    module
}

/// Regression test: a start that hung or kept failing was shown as "Wait a moment" indefinitely.
#[test]
fn advice_to_wait_is_replaced_by_the_obstacle_after_a_deadline() {
    let (old, recent) = ("2026-11-23T17:59:00Z", "2026-11-23T17:59:01Z");
    let failure = json!({ "component": "application", "reason": "no licence" });
    for (since, served_until, failure, expected) in [
        (recent, old, &Value::Null, "Wait a moment"),
        (recent, recent, &failure, "Wait a moment"),
        (old, old, &Value::Null, "this step: starting"),
        (recent, old, &failure, "Last failure: no licence"),
    ] {
        let change = json!({
            "readiness": "transient", "reason": "starting", "since": since, "last_failure": failure,
        });
        let mut module = override_node_status_fields(make_healthy_status(), 0, &change);
        module["served_until"] = json!(served_until);
        let next_step = evaluate_status_json(&module).next_step;
        assert!(next_step.contains(expected), "{next_step}");
    }
}

/// Regression test: the status was briefly OK between the two warnings.
#[test]
fn unverified_copies_are_reported_as_soon_as_the_bypass_has_ended() {
    let conditions = [
        Condition::new(ConditionCode::CopiesUnverified, "pg", "", String::new())
            .with_item(EXPOSURE_ITEM),
        Condition::new(
            ConditionCode::ReplicationBypassed,
            "pg",
            "node2",
            String::new(),
        ),
    ];
    let module = make_healthy_status();
    assert_eq!(
        list_codes(&assess(&module, &conditions)),
        ["replication_bypassed"]
    );
    assert_eq!(
        list_codes(&assess(&module, &conditions[..1])),
        ["copies_unverified"]
    );
}

/// When `messages.snap` changes, read it as prose: would an on-call operator know what to do?
#[test]
fn all_health_messages_match_the_snap_file() {
    let mut module = make_healthy_status();
    module["served_until"] = json!("2026-11-23T17:43:50Z");
    module["can_fail_over"]["reason"] =
        json!("the secondary has not yet confirmed that it can run the application");
    let trouble = json!({
        "last_failure": {
            "component": "application",
            "reason": "the start script exited with status 1",
        },
        "application_output": "FATAL:  could not open file \"pg_wal\": Permission denied",
        "reason": "looks for the other node",
        "health": { "level": "suspect", "reason": "the disk of /srv/pg is not responding" },
    });
    let module = override_node_status_fields(
        override_node_status_fields(module, 0, &trouble),
        1,
        &trouble,
    );
    let mut module = override_node_status_fields(
        module,
        1,
        &json!({ "unreachable_since": "2026-11-23T17:43:50Z" }),
    );
    module["nodes"][0]["service"]["downtime_seconds"] = json!(10.2);
    module["nodes"][0]["resync_failure"] = json!({
        "error": "the secondary cannot continue: create failed: File name too long (os error 36)",
        "path": "base/link",
    });
    let module: ModuleStatus = serde_json::from_value(module).unwrap();
    let quorum = make_witness_status();
    let mut text = String::new();
    for &case in messages::ALL {
        let health = MessageRenderer {
            module: &module,
            quorum: &quorum,
            node: module.state_on_node("node1"),
            peer: module.state_on_node("node2"),
            now: fixed_test_time(),
        }
        .render(case);
        assert!(!health.to_string().contains(['{', '}']), "{health}");
        text += &format!("{} {}\n", health.level, health.code);
        for line in [&health.situation, &health.data_loss, &health.next_step]
            .into_iter()
            .filter(|line| !line.is_empty())
        {
            text += &format!("  {line}\n");
        }
        text += "\n";
    }
    insta::with_settings!({
        snapshot_path => ".",
        prepend_module_to_snapshot => false,
        omit_expression => true
    }, {
        insta::assert_snapshot!("messages", text);
    });
}

/// Regression test: a split brain was reported when a suspended primary became reachable again.
#[test]
fn superseded_primary_is_not_a_split_brain() {
    let alone =
        json!({ "state": "ALONE", "service": make_healthy_status()["nodes"][0]["service"] });
    let superseded = override_node_status_fields(make_healthy_status(), 1, &alone);
    assert_ne!(
        evaluate_status_json(&superseded).code,
        ConditionCode::SplitBrain
    );
    let split = override_node_status_fields(superseded, 0, &alone);
    assert_eq!(evaluate_status_json(&split).code, ConditionCode::SplitBrain);
}

/// Regression test: it was reported as running, and its successor as the node to check.
#[test]
fn suspended_primary_without_its_quorum_is_critical() {
    let suspended = json!({ "reason_code": "suspended", "session": false });
    let module = override_node_status_fields(make_healthy_status(), 0, &suspended);
    let module = override_node_status_fields(module, 1, &json!({ "reachable": false }));
    let module: ModuleStatus = serde_json::from_value(module).unwrap();

    for (is_reachable, level) in [(true, Level::Warning), (false, Level::Critical)] {
        let quorum = QuorumStatus {
            reachable: Some(is_reachable),
            ..make_witness_status()
        };
        let summary = evaluate_module_health(&module, &quorum, fixed_test_time());
        assert_eq!(summary.level, level, "{summary}");
    }
}

#[test]
fn unreachable_peer_is_reported_with_the_outage() {
    let mut module = override_node_status_fields(
        make_healthy_status(),
        1,
        &json!({
            "reachable": false,
            "unreachable_since": "2026-11-23T17:43:50Z",
            "readiness": "not_ready",
        }),
    );
    module["nodes"][0]["session"] = json!(false);
    module["nodes"][0]["state"] = json!("ALONE");
    module["nodes"][0]["service"]["downtime_seconds"] = json!(10.2);
    assert_eq!(
        evaluate_status_json(&module).to_string(),
        "pg is running on node1 (since 17:44:00 UTC). node2 has been unreachable since 17:43:50 \
         UTC; the service was unavailable for up to 10 s. No acknowledged writes were lost. \
         There is no second copy: check node2. It resynchronises automatically when it is back."
    );
    module["nodes"][0]["service"]["had_all_acked_writes"] = Value::Null;
    assert_eq!(
        evaluate_status_json(&module).data_loss,
        "",
        "unknown data loss is not mentioned"
    );
}

/// Regression test: after a split brain replaced 300 records of one node, the summary claimed that
/// no acknowledged writes were lost.
#[test]
fn summary_reports_conflict_copy_as_possible_data_loss() {
    let mut module = make_healthy_status();
    module["conflict_copies"] = json!([{ "node": "node2", "time": "2026-11-23T17:42:00Z" }]);
    module["conflict_copies"][0]["generation"] = json!(uuid::Uuid::from_u128(1));
    assert_eq!(
        evaluate_status_json(&module).data_loss,
        "No acknowledged writes were lost.",
        "a conflict copy from before the service started is ignored"
    );
    // Regression test: a copy that was created during the application's start was ignored too.
    module["conflict_copies"][0]["time"] = json!("2026-11-23T17:43:59Z");
    assert!(
        evaluate_status_json(&module).data_loss.ends_with(
            "a conflict copy: `understudy conflicts pg` shows where, and how to use it."
        ),
        "{}",
        evaluate_status_json(&module)
    );
}

/// Regression test: the files of a replacement server made a lossless failover look like a loss.
#[test]
fn files_of_a_new_server_are_no_data_loss_after_a_proven_failover() {
    let mut module = make_healthy_status();
    module["conflict_copies"] = json!([{ "node": "node2", "time": "2026-11-23T17:44:30Z" }]);
    let statement = evaluate_status_json(&module).data_loss;
    assert_eq!(statement, "No acknowledged writes were lost.");

    module["nodes"][0]["service"]["had_all_acked_writes"] = json!(false);
    let statement = evaluate_status_json(&module).data_loss;
    assert!(statement.contains("conflict copy"), "{statement}");
}

/// Regression test: with node 1 stopped for maintenance and the application failing too often on
/// node 2, the summary was only a warning about an operator's stop.
#[test]
fn module_stopped_after_repeated_failures_is_critical() {
    let stopped = override_node_status_fields(
        make_healthy_status(),
        0,
        &json!({
            "state": "STOP",
            "readiness": "not_ready",
            "reason_code": "stopped",
            "service": null,
        }),
    );
    let trouble =
        json!({ "component": "application", "reason": "the start script exited with status 1" });
    let change = json!({
        "state": "STOP",
        "readiness": "not_ready",
        "reason_code": "gave_up",
        "last_failure": trouble,
        "application_output": "FATAL: no space",
    });
    let health = evaluate_status_json(&override_node_status_fields(stopped.clone(), 1, &change));
    assert_eq!(
        (health.level, health.code.as_str()),
        (Level::Critical, "gave_up")
    );
    assert!(
        health
            .situation
            .contains("exited with status 1. Last output: “FATAL: no space”"),
        "{health}"
    );
    assert!(
        health
            .next_step
            .contains("`understudy reset pg` and `understudy start pg --node node2`"),
        "{health}"
    );
    let both = override_node_status_fields(
        stopped,
        1,
        &json!({ "state": "STOP", "readiness": "not_ready", "reason_code": "stopped" }),
    );
    assert_eq!(
        (
            evaluate_status_json(&both).level,
            evaluate_status_json(&both).code.as_str()
        ),
        (Level::Warning, "stopped")
    );
}

/// Regression test: a secondary that had exhausted its application restarts was shown as ready,
/// although the line above said that it was not.
#[test]
fn secondary_with_exhausted_restarts_is_reported() {
    let trouble = json!({ "component": "application", "reason": "exit 1" });
    let mut module = override_node_status_fields(
        make_healthy_status(),
        1,
        &json!({ "readiness": "not_ready", "reason_code": "exhausted", "last_failure": trouble }),
    );
    module["can_fail_over"] = json!({ "now": false, "reason_code": "secondary_not_ready" });
    let health = evaluate_status_json(&module);
    assert_eq!(health.code, ConditionCode::FailedOnPeer);
    assert!(
        health
            .next_step
            .contains("on node2, then run `understudy reset pg`"),
        "{health}"
    );
}

/// Regression test: a primary whose daemon was down but whose engine was still connected was
/// reported as a critical outage.
#[test]
fn unreachable_daemon_with_connected_engine_is_only_a_warning() {
    let gone = json!({ "reachable": false, "readiness": "not_ready" });
    let leader = evaluate_status_json(&override_node_status_fields(
        make_healthy_status(),
        0,
        &gone,
    ));
    assert_eq!(
        (leader.level, leader.code.as_str()),
        (Level::Warning, "daemon_unreachable")
    );
    assert!(
        leader
            .situation
            .starts_with("pg is running on node1 without supervision"),
        "{leader}"
    );
    assert_eq!(
        evaluate_status_json(&override_node_status_fields(
            make_healthy_status(),
            1,
            &gone
        ))
        .code,
        ConditionCode::DaemonUnreachable
    );
}

#[test]
fn each_reason_preventing_failover_has_its_own_health_code() {
    let code = |module: &Value| evaluate_status_json(module).code;
    assert_eq!(code(&make_healthy_status()), ConditionCode::InSync);
    for blocker in [
        "other_configuration",
        "quorum_unreachable",
        "cannot_query_quorum",
        "failover_off",
        "may_lag",
    ] {
        let mut module = make_healthy_status();
        module["can_fail_over"] = json!({ "now": false, "reason_code": blocker });
        assert_eq!(
            code(&module).as_str(),
            if blocker == "may_lag" {
                "asynchronous"
            } else if blocker == "other_configuration" {
                "config_differs"
            } else if blocker == "cannot_query_quorum" {
                "quorum_unreachable"
            } else {
                blocker
            }
        );
    }
    let waits = |reason: &str, silent: bool| {
        let lost = override_node_status_fields(
            make_healthy_status(),
            0,
            &json!({
                "reachable": !silent,
                "state": "STOP",
                "reason_code": "stopped",
                "readiness": "not_ready",
            }),
        );
        override_node_status_fields(
            lost,
            1,
            &json!({
                "state": "WAIT",
                "readiness": "not_ready",
                "reason_code": reason,
                "session": false,
            }),
        )
    };
    let known = [
        ("outdated", true, "outdated"),
        ("awaiting_primary", true, "outdated"),
        ("may_lag", true, "outdated"),
        ("failover_off", true, "promotion_required"),
        ("peer_ineligible", false, "newest_stopped"),
        ("first_start", false, "incomplete"),
        ("exhausted", false, "exhausted"),
        ("awaiting_peer", true, "waiting"),
    ];
    for (reason, silent, expected) in known {
        assert_eq!(code(&waits(reason, silent)).as_str(), expected, "{reason}");
        assert_eq!(
            evaluate_status_json(&waits(reason, silent)).level,
            Level::Critical
        );
    }
    assert_eq!(
        code(&json!({ "name": "x", "kind": "mirror" })),
        ConditionCode::Stopped,
        "an empty status is handled"
    );
}

#[test]
fn first_start_is_critical_only_if_a_node_may_have_data() {
    let new = json!({
        "state": "WAIT",
        "readiness": "not_ready",
        "reason_code": "first_start",
        "data": null,
    });
    let both_new = (0..2).fold(make_healthy_status(), |module, index| {
        override_node_status_fields(module, index, &new)
    });
    for (peer, level) in [
        (json!({}), Level::Warning),
        (json!({ "reachable": false }), Level::Critical),
        (json!({ "data": "outdated" }), Level::Critical),
    ] {
        let health = evaluate_status_json(&override_node_status_fields(both_new.clone(), 1, &peer));
        assert_eq!(
            (health.level, health.code.as_str()),
            (
                level,
                if level == Level::Critical {
                    "incomplete"
                } else {
                    "first_start"
                }
            ),
            "{peer}"
        );
    }
}

/// The node with the missing disk may have the only current copy, so the summary must name that
/// disk whatever the other node is waiting for.
#[test]
fn unavailable_directory_is_reported_as_the_root_cause() {
    let reason = "cannot use /srv/wal: its metadata in .understudy is missing";
    let trouble = json!({ "component": "application", "reason": "an earlier failure" });
    let unavailable = json!({
        "state": "WAIT", "readiness": "not_ready", "session": false, "last_failure": trouble,
        "reason_code": "directory_unavailable", "reason": reason,
    });
    let others = [
        ("WAIT", "peer_ineligible", true),
        ("WAIT", "outdated", true),
        ("WAIT", "inconsistent", true),
        ("WAIT", "first_start", true),
        ("STOP", "stopped", true),
        ("WAIT", "outdated", false),
    ];
    for (index, name) in [(0, "node1"), (1, "node2")] {
        let module = override_node_status_fields(make_healthy_status(), index, &unavailable);
        let check = |other: &Value, level: Level, code: &str| {
            let health = evaluate_status_json(&override_node_status_fields(
                module.clone(),
                1 - index,
                other,
            ));
            assert_eq!(
                (health.level, health.code.as_str()),
                (level, code),
                "{other}"
            );
            let cause = format!("unavailable on {name}: {reason}.");
            assert!(health.situation.ends_with(&cause), "{health}");
            assert!(health.next_step.contains("automatically"), "{health}");
            let text = health.to_string();
            assert!(
                !text.contains("--accept") && !text.contains("stopped"),
                "{text}"
            );
        };
        for (state, code, is_reachable) in others {
            let other = json!({
                "state": state, "readiness": "not_ready", "session": false,
                "reason_code": code, "reachable": is_reachable,
            });
            check(&other, Level::Critical, "directory_unavailable");
        }
        let serving = json!({ "state": "ALONE", "session": false });
        check(&serving, Level::Warning, "peer_failed");
    }
}

/// Regression test: a resync that failed at every attempt was reported as needing no action.
#[test]
fn failed_resync_is_reported_throughout_its_retries() {
    let resyncing = |peer_state: &str, session: bool| {
        let primary = json!({ "state": "ALONE", "session": session });
        let peer = json!({ "state": peer_state, "readiness": "not_ready", "session": session });
        let module = override_node_status_fields(make_healthy_status(), 0, &primary);
        override_node_status_fields(module, 1, &peer)
    };
    let code = |module: &Value| evaluate_status_json(module).code;
    assert_eq!(code(&resyncing("SECOND", true)), ConditionCode::Resyncing);
    assert_eq!(
        code(&resyncing("SECOND", false)),
        ConditionCode::ConnectionLost
    );
    for (peer_state, session) in [("SECOND", true), ("SECOND", false), ("WAIT", false)] {
        for (on_primary, node) in [(true, "node1"), (false, "node2")] {
            let mut module = resyncing(peer_state, session);
            module["nodes"][0]["resync_failure"] =
                json!({ "error": "I/O error", "on_primary": on_primary, "path": "secret" });
            let health = evaluate_status_json(&module);
            assert_eq!(health.code, ConditionCode::ResyncFailed);
            let cause = format!("on {node}: I/O error.");
            assert!(health.situation.ends_with(&cause), "{health}");
            assert!(!health.to_string().contains("secret"), "{health}");
            module["nodes"][1]["reachable"] = json!(false);
            assert_ne!(code(&module), ConditionCode::ResyncFailed);
        }
    }
}

#[test]
fn path_of_failed_resync_is_removed_for_viewers() {
    let failure = json!({ "error": "I/O error", "path": "secret" });
    let mut module = make_healthy_status();
    module["resync_failure"] = failure.clone();
    module["nodes"][0]["resync_failure"] = failure;
    let mut module: ModuleStatus = serde_json::from_value(module).unwrap();
    assert_eq!(json!(module).to_string().matches("secret").count(), 2);
    module.remove_file_names();
    let text = json!(module).to_string();
    assert!(
        text.contains("I/O error") && !text.contains("secret"),
        "{text}"
    );
}

#[test]
fn resync_without_progress_is_not_reported_as_catching_up() {
    let primary = json!({ "state": "ALONE", "resync_stalled": true });
    let module = override_node_status_fields(make_healthy_status(), 0, &primary);
    let module = override_node_status_fields(module, 1, &json!({ "readiness": "transient" }));
    assert_eq!(
        evaluate_status_json(&module).code,
        ConditionCode::ResyncFailed
    );
}

#[test]
fn no_summary_claims_more_than_the_guarantee() {
    for guarantee in ["flushed", "replicated", "of_a_later_version"] {
        for is_peer_reachable in [true, false] {
            let mut module = make_healthy_status();
            module["guarantee"] = json!(guarantee);
            module["nodes"][0]["service"]["guarantee"] = json!(guarantee);
            module["nodes"][1]["reachable"] = json!(is_peer_reachable);
            let module: ModuleStatus = serde_json::from_value(module).unwrap();
            let renderer = MessageRenderer {
                module: &module,
                quorum: &QuorumStatus::default(),
                node: module.state_on_node("node1"),
                peer: module.state_on_node("node2"),
                now: fixed_test_time(),
            };
            for &case in messages::ALL {
                let text = renderer.render(case).to_string();
                let has_claim = text.contains("were lost") || text.contains("has all writes");
                assert!(!text.contains("acknowledged"), "{text}");
                assert!(guarantee == "flushed" || !has_claim, "{text}");
            }
        }
    }
}

#[test]
fn absence_of_data_loss_is_stated_only_if_it_is_known() {
    let change = json!({ "state": "STOP", "readiness": "not_ready", "reason_code": "stopped" });
    let stopped = override_node_status_fields(make_healthy_status(), 0, &change);
    let stopped = override_node_status_fields(stopped, 1, &change);
    assert_eq!(
        evaluate_status_json(&stopped).data_loss,
        "No acknowledged writes were lost."
    );
    for doubt in [
        json!({ "may_lack_writes": true }),
        json!({ "reachable": false }),
    ] {
        let module = override_node_status_fields(stopped.clone(), 1, &doubt);
        assert_eq!(evaluate_status_json(&module).data_loss, "", "{doubt}");
    }
    let partitioned =
        messages::data_loss_text(Some(true), false, Some(WriteGuarantee::Acknowledged));
    assert!(!partitioned.contains("were lost"), "{partitioned}");
}

#[test]
fn farm_server_without_client_network_is_named_with_the_cause() {
    let cut_off = json!({
        "state": "UP", "health": { "level": "failed", "reason": "interface eth0 has no carrier" },
    });
    let mut farm = override_node_status_fields(make_healthy_status(), 0, &json!({ "state": "UP" }));
    farm["kind"] = json!("farm");
    let farm = override_node_status_fields(farm, 1, &cut_off);
    let summary = evaluate_status_json(&farm);
    assert_eq!(summary.level, Level::Warning);
    assert!(
        summary
            .situation
            .ends_with(": node2: interface eth0 has no carrier."),
        "{summary}"
    );
    let farm = override_node_status_fields(farm, 0, &cut_off);
    assert_eq!(evaluate_status_json(&farm).level, Level::Critical);
}

#[test]
fn failed_server_is_reported_while_another_is_drained() {
    let up = json!({ "state": "UP" });
    let drained = json!({ "state": "UP", "readiness": "not_ready", "reason_code": "drained" });
    let mut farm = override_node_status_fields(
        override_node_status_fields(make_healthy_status(), 0, &drained),
        1,
        &up,
    );
    farm["kind"] = json!("farm");
    assert!(
        evaluate_status_json(&farm)
            .next_step
            .contains("`understudy undrain pg --node node1`")
    );
    assert_eq!(
        evaluate_status_json(&override_node_status_fields(farm.clone(), 1, &drained)).code,
        ConditionCode::AllDrained
    );
    farm["nodes"]
        .as_array_mut()
        .unwrap()
        .push(json!({ "node": "node3" }));
    assert!(
        evaluate_status_json(&farm)
            .next_step
            .contains("`understudy log pg --node node3`")
    );
}

#[test]
fn promotion_preview_names_the_node_that_is_overwritten() {
    use crate::{ModuleCommand, NodeOutcome, Request};
    let module = serde_json::from_value(make_healthy_status()).unwrap();
    for (code, begins) in [
        (ReasonCode::SplitAccepted, "node1 stops the application"),
        (ReasonCode::Accepted, "node2 starts the application"),
    ] {
        let first = NodeOutcome {
            node: "node2".into(),
            reason_code: code.into(),
            ..NodeOutcome::default()
        };
        let steps = preview::describe_steps_for_command_preview(
            &module,
            &Request::Promote(ModuleCommand::default()),
            &[first],
            None,
        );
        assert!(
            steps.len() == 2
                && steps[0].starts_with(begins)
                && steps[1].starts_with("node1 receives the data of node2"),
            "{steps:?}"
        );
    }
}

#[test]
fn unknown_node_state_is_not_reported_as_healthy() {
    for (node, level) in [(0, Level::Critical), (1, Level::Warning)] {
        let module =
            override_node_status_fields(make_healthy_status(), node, &json!({ "state": "NEWER" }));
        assert_eq!(evaluate_status_json(&module).level, level);
    }
}

#[test]
fn switchover_is_advised_for_a_retried_module_only_if_the_secondary_can_take_over() {
    let primary = json!({ "readiness": "transient", "reason_code": "exhausted",
                          "next_attempt": "2026-11-23T18:00:30Z" });
    let mut module = override_node_status_fields(make_healthy_status(), 0, &primary);
    let advice = "`understudy reset pg --node node2` and `understudy swap pg`";
    let health = evaluate_status_json(&module);
    assert!(health.next_step.contains(advice), "{health}");
    module["nodes"][1]["reachable"] = json!(false);
    let health = evaluate_status_json(&module);
    assert!(!health.next_step.contains("swap"), "{health}");
}

#[test]
fn retried_module_is_critical_and_shows_the_cause_and_the_next_attempt() {
    let trouble = json!({ "component": "application", "reason": "exit 1" });
    let secondary = json!({
        "state": "SECOND",
        "readiness": "not_ready",
        "reason_code": "exhausted",
        "last_failure": trouble,
    });
    let primary = json!({
        "state": "PRIM",
        "readiness": "transient",
        "reason_code": "exhausted",
        "last_failure": trouble,
        "next_attempt": "2026-11-23T18:00:30Z",
    });
    let module = override_node_status_fields(make_healthy_status(), 0, &secondary);
    let health = evaluate_status_json(&override_node_status_fields(module, 1, &primary));
    assert_eq!(
        (health.level, health.code.as_str()),
        (Level::Critical, "exhausted")
    );
    assert!(health.situation.contains("on node2: exit 1"), "{health}");
    assert!(health.next_step.contains("at 18:00:30 UTC"), "{health}");
}

/// Regression test: while a primary served alone without its daemon, the secondary reported first
/// that it was in sync, and then that the module was down.
#[test]
fn state_of_unreachable_primary_is_reported_as_unknown() {
    let gone = json!({ "reachable": false, "readiness": "not_ready", "state": "ALONE" });
    let module = override_node_status_fields(make_healthy_status(), 0, &gone);
    assert_eq!(evaluate_status_json(&module).data_loss, "");
    for (reason, offers_promotion) in [
        ("outdated", true),
        ("awaiting_primary", true),
        ("inconsistent", true),
        ("failover_off", true),
        ("awaiting_peer", false),
    ] {
        let waiting = json!({ "state": "WAIT", "readiness": "not_ready", "reason_code": reason });
        let health =
            evaluate_status_json(&override_node_status_fields(module.clone(), 1, &waiting));
        assert!(health.situation.starts_with("pg may be down"), "{health}");
        assert_eq!(
            health.next_step.contains("node1 is switched off"),
            offers_promotion,
            "{health}"
        );
    }
}

/// Regression test: just after the primary's engine froze, the summary reported a resync.
#[test]
fn connection_closed_by_secondary_is_not_reported_as_catching_up() {
    let closed = json!({ "readiness": "transient", "session": false });
    let module = override_node_status_fields(make_healthy_status(), 1, &closed);
    assert_eq!(
        evaluate_status_json(&module).code,
        ConditionCode::ConnectionLost
    );
}

#[test]
fn start_is_critical_unless_it_is_the_first() {
    let starting = json!({
        "state": "ALONE",
        "readiness": "transient",
        "reason_code": "starting_application",
    });
    let module = override_node_status_fields(make_healthy_status(), 0, &starting);
    assert_eq!(evaluate_status_json(&module).level, Level::Critical);
    let empty = json!({ "state": "WAIT", "readiness": "transient", "data": null });
    let mut module = override_node_status_fields(module, 1, &empty);
    let summary = evaluate_status_json(&module);
    assert_eq!(summary.level, Level::Warning);
    assert!(summary.situation.contains("starting on node1"), "{summary}");
    module["served_until"] = json!("2026-11-23T17:43:50Z");
    assert_eq!(evaluate_status_json(&module).level, Level::Critical);
}

#[test]
fn maintenance_is_ended_first_on_the_node_with_the_newest_data() {
    let absent =
        json!({ "state": "STOP", "reason_code": "node_maintenance", "node_maintenance": true });
    let module = override_node_status_fields(make_healthy_status(), 1, &absent);
    let module = override_node_status_fields(module, 0, &json!({ "data": "outdated" }));
    let waiting = json!({ "state": "WAIT", "reason_code": ReasonCode::PeerIneligible.to_string() });
    for first in [absent, waiting] {
        let summary = evaluate_status_json(&override_node_status_fields(module.clone(), 0, &first));
        assert!(
            summary.next_step.contains("maintenance off --node node2"),
            "{summary}"
        );
    }
}

#[test]
fn maintenance_of_all_nodes_is_critical_unless_the_module_was_stopped() {
    for (is_started, level) in [(true, Level::Critical), (false, Level::Warning)] {
        let absent = json!({
            "state": "STOP",
            "reason_code": "node_maintenance",
            "node_maintenance": true,
            "starts_after_maintenance": is_started,
        });
        let module = override_node_status_fields(make_healthy_status(), 0, &absent);
        let module = override_node_status_fields(module, 1, &absent);
        assert_eq!(assess(&module, &[]).level(), level);
    }
}

#[test]
fn every_problem_reaches_the_summary_unless_it_is_acknowledged() {
    use strum::VariantArray;
    for &code in ConditionCode::VARIANTS {
        let (severity, published) = (
            code.definition().severity,
            Condition::new(code, "pg", "node2", "Text."),
        );
        let mut status = assess(&make_healthy_status(), std::slice::from_ref(&published));
        let summary = status.modules[0].summary.clone().unwrap();
        assert_eq!(
            [summary.level, status.level(), status.causes[0].level],
            [severity.level(); 3],
            "{code}"
        );
        assert!(
            severity == Severity::Info || summary.code == code,
            "{summary}"
        );

        let mut assessor = Assessor::default();
        assessor.acknowledgements.set(&published, true);
        assessor.assess(&mut status, vec![published], fixed_test_time());
        let expected = if severity == Severity::Advisory || code == ConditionCode::SplitBrainCopy {
            Level::Ok
        } else {
            severity.level()
        };
        assert_eq!(
            (status.level(), list_codes(&status)),
            (expected, vec![code.into()])
        );
        assert_eq!(status.modules[0].summary.as_ref().unwrap().level, expected);
    }
}

#[test]
fn summary_does_not_rule_out_data_loss_while_the_data_is_in_doubt() {
    for (code, is_ruled_out) in [
        (ConditionCode::SpaceLow, true),
        (ConditionCode::CopiesDiffer, false),
        (ConditionCode::UnreplicatedData, false),
    ] {
        let status = assess(
            &make_healthy_status(),
            &[Condition::new(code, "pg", "node1", "")],
        );
        let summary = status.modules[0].summary.as_ref().unwrap();
        assert_eq!(
            summary.data_loss.contains("No acknowledged writes"),
            is_ruled_out,
            "{code}"
        );
    }
}

#[test]
fn address_conflict_counts_only_while_the_module_is_served() {
    let conflict = [report_other_holders(
        "pg",
        "node1",
        [10, 0, 0, 9].into(),
        &["02:00:00:00:00:09"],
    )];
    assert_eq!(
        assess(&make_healthy_status(), &conflict).level(),
        Level::Critical
    );
    let stop =
        |module, index| override_node_status_fields(module, index, &json!({ "state": "STOP" }));
    let stopped = stop(stop(make_healthy_status(), 0), 1);
    assert_eq!(list_codes(&assess(&stopped, &conflict)), ["stopped"]);
}

#[test]
fn differing_settings_of_nodes_and_farm_servers_are_reported() {
    let with_user = |module, index, id: &str| {
        override_node_status_fields(
            module,
            index,
            &json!({ "drift_digests": { "user postgres": id, "same": "1" } }),
        )
    };
    let mut module = with_user(with_user(make_healthy_status(), 0, "101"), 1, "102");
    module["farm"] =
        json!({ "map": { "conflicts": ["node2 is incompatible"], "pending_settings": ["node3"] } });
    let status = assess(&module, &[]);
    assert_eq!(
        list_codes(&status),
        ["farm_conflict", "config_differs", "drift"]
    );
    for (condition, text) in
        status
            .conditions
            .iter()
            .zip(["node2", "node3", "node2: user postgres."])
    {
        assert!(condition.text.contains(text), "{condition:?}");
    }
}

/// Regression test: each retry of an application that never listens was only a warning.
#[test]
fn unreachable_application_whose_check_has_never_passed_is_critical() {
    let refused = [Condition::new(
        ConditionCode::ApplicationUnreachable,
        "pg",
        "node2",
        "",
    )];
    let mut module = make_healthy_status();
    assert_eq!(assess(&module, &refused).level(), Level::Warning);
    module["checks"] = json!([{ "name": "sql", "unconfirmed": true, "output": "no password" }]);
    assert_eq!(assess(&module, &refused).level(), Level::Critical);
    let summary = evaluate_status_json(&module);
    assert!(summary.next_step.contains("no password"), "{summary}");
}

#[test]
fn dead_node_is_one_cause_with_the_level_of_its_worst_consequence() {
    let degraded = override_node_status_fields(
        make_healthy_status(),
        0,
        &json!({ "state": "ALONE", "session": false }),
    );
    let degraded = override_node_status_fields(degraded, 1, &json!({ "reachable": false }));
    let mut down = override_node_status_fields(
        degraded.clone(),
        0,
        &json!({ "state": "WAIT", "reason_code": "outdated" }),
    );
    down["name"] = json!("web");
    let mut status = assess(&degraded, &[]);
    status.modules.push(serde_json::from_value(down).unwrap());
    Assessor::default().assess(&mut status, Vec::new(), fixed_test_time());
    let [cause] = &status.causes[..] else {
        panic!("{:#?}", status.causes)
    };
    assert_eq!(
        (cause.id.as_str(), cause.level),
        ("node_unreachable/node2", Level::Critical)
    );
    assert_eq!(cause.modules, ["pg", "web"]);
    assert!(cause.details[0].contains("`understudy promote web --node node1 --accept outdated`"));
}

#[test]
fn only_conflict_copies_from_a_split_brain_are_critical() {
    for (is_split, code) in [(false, "conflict_copies"), (true, "split_brain_copy")] {
        let mut module = make_healthy_status();
        let part = json!({ "id": "1", "node": "node2", "after_split_brain": is_split });
        module["conflict_copies"] = json!([part, part]);
        let status = assess(&module, &[]);
        assert_eq!(list_codes(&status), [code]);
        assert_eq!(status.level() == Level::Critical, is_split);
    }
}
