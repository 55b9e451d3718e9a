//! Tests the health summary: which message each module status selects, and how it is rendered.

use super::*;
use crate::api::codes::HealthCode;
use serde_json::{Value, json};

fn fixed_test_time() -> SystemTime {
    humantime::parse_rfc3339("2026-11-23T18:00:00Z").unwrap()
}

/// Returns a status in which `node1` is primary and in sync with `node2`.
fn make_healthy_status() -> Value {
    json!({
        "name": "pg", "kind": "mirror", "failover": true, "checks_on": true, "guarantee": "acknowledged",
        "nodes": [
            { "node": "node1", "state": "PRIM", "readiness": "ready", "reason_code": "in_sync", "data": "uptodate", "reachable": true,
              "session": true, "service": { "since": "2026-11-23T17:44:00Z", "away_seconds": null, "whole": true, "guarantee": "acknowledged" } },
            { "node": "node2", "state": "SECOND", "readiness": "ready", "reason_code": "in_sync", "data": "uptodate", "reachable": true,
              "session": true },
        ],
        "can_fail_over": { "now": true, "reason_code": "in_sync" },
    })
}

fn make_witness_status() -> QuorumStatus {
    serde_json::from_value(json!({ "kind": "Witness", "words": "the witness" })).unwrap()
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

/// When `messages.snap` changes, read it as prose: would an on-call operator know what to do?
#[test]
fn all_health_messages_match_the_snap_file() {
    let mut module = make_healthy_status();
    module["served_until"] = json!("2026-11-23T17:43:50Z");
    module["can_fail_over"]["reason"] =
        json!("the secondary has not yet confirmed that it can run the application");
    let trouble = json!({ "trouble": { "of": "application", "why": "the start script exited with status 1" },
                          "said": "FATAL:  could not open file \"pg_wal\": Permission denied", "reason": "looks for the other node",
                          "health": { "level": "suspect", "reason": "the disk of /srv/pg is not responding" } });
    let module = override_node_status_fields(
        override_node_status_fields(module, 0, &trouble),
        1,
        &trouble,
    );
    let mut module = override_node_status_fields(
        module,
        1,
        &json!({ "silent_since": "2026-11-23T17:43:50Z" }),
    );
    module["nodes"][0]["service"]["away_seconds"] = json!(10.2);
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
        for line in [&health.situation, &health.lost, &health.next_step]
            .into_iter()
            .filter(|line| !line.is_empty())
        {
            text += &format!("  {line}\n");
        }
        text += "\n";
    }
    insta::with_settings!({ snapshot_path => ".", prepend_module_to_snapshot => false, omit_expression => true }, {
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
        HealthCode::BothServe
    );
    let split = override_node_status_fields(superseded, 0, &alone);
    assert_eq!(evaluate_status_json(&split).code, HealthCode::BothServe);
}

#[test]
fn unreachable_peer_is_reported_with_the_outage() {
    let mut module = override_node_status_fields(
        make_healthy_status(),
        1,
        &json!({ "reachable": false, "silent_since": "2026-11-23T17:43:50Z", "readiness": "not_ready" }),
    );
    module["nodes"][0]["session"] = json!(false);
    module["nodes"][0]["state"] = json!("ALONE");
    module["nodes"][0]["service"]["away_seconds"] = json!(10.2);
    assert_eq!(
        evaluate_status_json(&module).to_string(),
        "pg is running on node1 (since 17:44:00 UTC). node2 has been unreachable since 17:43:50 \
         UTC; the service was unavailable for up to 10 s. No acknowledged writes were lost. \
         There is no second copy: check node2. It resynchronises automatically when it is back."
    );
    module["nodes"][0]["service"]["whole"] = Value::Null;
    assert_eq!(
        evaluate_status_json(&module).lost,
        "",
        "unknown data loss is not mentioned"
    );
}

/// Regression test: after a split brain replaced 300 records of one node, the summary claimed that
/// no acknowledged writes were lost.
#[test]
fn summary_reports_conflict_copy_as_possible_data_loss() {
    let mut module = make_healthy_status();
    module["kept"] = json!([{ "node": "node2", "time": "2026-11-23T17:42:00Z" }]);
    assert_eq!(
        evaluate_status_json(&module).lost,
        "No acknowledged writes were lost.",
        "a conflict copy from before the service started is ignored"
    );
    // Regression test: a copy that was created during the application's start was ignored too.
    module["kept"][0]["time"] = json!("2026-11-23T17:43:59Z");
    assert!(
        evaluate_status_json(&module)
            .lost
            .ends_with("a conflict copy: `understudy kept pg` shows where, and how to use it."),
        "{}",
        evaluate_status_json(&module)
    );
}

/// Regression test: with node 1 stopped for maintenance and the application failing too often on
/// node 2, the summary was only a warning about an operator's stop.
#[test]
fn module_stopped_after_repeated_failures_is_critical() {
    let stopped = override_node_status_fields(
        make_healthy_status(),
        0,
        &json!({ "state": "STOP", "readiness": "not_ready", "reason_code": "stopped", "service": null }),
    );
    let trouble = json!({ "of": "application", "why": "the start script exited with status 1" });
    let change = json!({ "state": "STOP", "readiness": "not_ready", "reason_code": "gave_up", "trouble": trouble, "said": "FATAL: no space" });
    let health = evaluate_status_json(&override_node_status_fields(stopped.clone(), 1, &change));
    assert_eq!(
        (health.level, health.code.as_str()),
        (Level::Critical, "gave_up")
    );
    assert!(
        health
            .situation
            .contains("exited with status 1. Last output: \"FATAL: no space\""),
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
    let trouble = json!({ "of": "application", "why": "exit 1" });
    let mut module = override_node_status_fields(
        make_healthy_status(),
        1,
        &json!({ "readiness": "not_ready", "reason_code": "exhausted", "trouble": trouble }),
    );
    module["can_fail_over"] = json!({ "now": false, "reason_code": "secondary_not_ready" });
    let health = evaluate_status_json(&module);
    assert_eq!(health.code, HealthCode::FailedOnPeer);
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
        (Level::Warning, "daemon_gone")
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
        HealthCode::PeerDaemonGone
    );
}

#[test]
fn each_reason_preventing_failover_has_its_own_health_code() {
    let code = |module: &Value| evaluate_status_json(module).code;
    assert_eq!(code(&make_healthy_status()), HealthCode::InSync);
    for blocker in [
        "other_configuration",
        "quorum_away",
        "cannot_ask",
        "failover_off",
        "may_lag",
    ] {
        let mut module = make_healthy_status();
        module["can_fail_over"] = json!({ "now": false, "reason_code": blocker });
        assert_eq!(
            code(&module).as_str(),
            if blocker == "may_lag" {
                "ahead"
            } else {
                blocker
            }
        );
    }
    let waits = |reason: &str, silent: bool| {
        let lost = override_node_status_fields(
            make_healthy_status(),
            0,
            &json!({ "reachable": !silent, "state": "STOP", "reason_code": "stopped", "readiness": "not_ready" }),
        );
        override_node_status_fields(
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
        assert_eq!(code(&waits(reason, silent)).as_str(), expected, "{reason}");
        assert_eq!(
            evaluate_status_json(&waits(reason, silent)).level,
            Level::Critical
        );
    }
    assert_eq!(
        code(&json!({ "name": "x", "kind": "mirror" })),
        HealthCode::Stopped,
        "an empty status is handled"
    );
}

#[test]
fn first_start_is_critical_only_if_a_node_may_have_data() {
    let new = json!({ "state": "WAIT", "readiness": "not_ready", "reason_code": "first_start", "data": null });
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
            (level, "first_start"),
            "{peer}"
        );
    }
}

/// The node with the missing disk may have the only current copy, so the summary must name that
/// disk whatever the other node is waiting for.
#[test]
fn unavailable_directory_is_reported_as_the_root_cause() {
    let reason = "cannot use /srv/wal: its metadata in .understudy is missing";
    let trouble = json!({ "of": "application", "why": "an earlier failure" });
    let unavailable = json!({
        "state": "WAIT", "readiness": "not_ready", "session": false, "trouble": trouble,
        "reason_code": "directory_unavailable", "reason": reason,
    });
    let others = [
        ("WAIT", "peer_unwilling", true),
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
        check(&serving, Level::Warning, "peer_directory_unavailable");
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
    assert_eq!(code(&resyncing("SECOND", true)), HealthCode::CatchingUp);
    assert_eq!(
        code(&resyncing("SECOND", false)),
        HealthCode::ConnectionLost
    );
    for (peer_state, session) in [("SECOND", true), ("SECOND", false), ("WAIT", false)] {
        for (on_primary, node) in [(true, "node1"), (false, "node2")] {
            let mut module = resyncing(peer_state, session);
            module["nodes"][0]["resync_failure"] =
                json!({ "error": "I/O error", "on_primary": on_primary, "path": "secret" });
            let health = evaluate_status_json(&module);
            assert_eq!(health.code, HealthCode::ResyncFailed);
            let cause = format!("on {node}: I/O error.");
            assert!(health.situation.ends_with(&cause), "{health}");
            assert!(!health.to_string().contains("secret"), "{health}");
            module["nodes"][1]["reachable"] = json!(false);
            assert_ne!(code(&module), HealthCode::ResyncFailed);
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
fn missing_pre_resync_snapshot_is_a_warning_on_both_nodes() {
    for key in ["consistent", "peer_consistent"] {
        let mut module = make_healthy_status();
        module[key] = json!({
            "state": "given_up", "reason": "the file system is full", "budget_bytes": 0,
            "generation": uuid::Uuid::nil(), "since": "2026-11-23T17:44:00Z",
        });
        let found = collect_cluster_issues(
            &serde_json::from_value(json!({ "modules": [module] })).unwrap(),
        );
        assert_eq!(found[0].code, FindingCode::SnapshotDiscarded, "{key}");
    }
}

/// Regression test: after an upgrade, engines kept running the deleted old binary without any
/// warning.
#[test]
fn engines_running_the_previous_version_are_reported() {
    let outdated =
        json!({ "engine_outdated": true, "engine_version": "0.1.0", "version": "0.2.0" });
    let status =
        json!({ "modules": [override_node_status_fields(make_healthy_status(), 1, &outdated)] });
    let found = super::collect_cluster_issues(&serde_json::from_value(status).unwrap());
    assert_eq!(
        found[0].text,
        "the replication engine of pg is still running the version from before the upgrade on \
         node2 (engine: 0.1.0, daemon: 0.2.0): run `understudy swap pg` to complete the upgrade"
    );
}

/// Regression test: the status was OK while clients reached another holder of the virtual IP.
#[test]
fn second_holder_of_virtual_ip_is_critical_while_module_is_served() {
    let collect = |module: &Value| {
        collect_cluster_issues(&serde_json::from_value(json!({ "modules": [module] })).unwrap())
    };
    let mut module = make_healthy_status();
    module["nodes"][0]["other_address_holders"] = json!({ "10.0.0.100": ["02:00:00:00:00:09"] });
    module["nodes"][1]["stray_addresses"] = json!({ "10.0.0.100/24": "eth0" });
    let found = collect(&module);
    let codes: Vec<&str> = found.iter().map(|finding| finding.code.as_str()).collect();
    assert_eq!(codes, ["address_duplicate", "address_stray"]);
    assert!(found.iter().all(|finding| finding.level == Level::Critical));
    for (index, expected) in [
        (0, "10.0.0.100 of pg is on node1"),
        (0, "02:00:00:00:00:09"),
        (1, "is on node2"),
        (1, "`ip address del 10.0.0.100/24 dev eth0`"),
    ] {
        assert!(found[index].text.contains(expected), "{found:?}");
    }

    // The last report of an unreachable node may be outdated.
    module["nodes"][1]["reachable"] = json!(false);
    assert_eq!(collect(&module).len(), 1);

    // While the module is not served, the address may belong to the administrator.
    module["nodes"][1]["reachable"] = json!(true);
    module["nodes"][0]["state"] = json!("STOP");
    assert!(collect(&module).is_empty());
}

/// Regression test: the status was OK while clients were refused, because `/etc/postgresql` had
/// changed on one node only or PostgreSQL listened only on localhost.
#[test]
fn differing_node_settings_and_unreachable_service_are_reported() {
    let with_lines =
        |rules: &str| json!({ "alike": { "pg_hba.conf": rules, "user postgres": "uid=105" } });
    let module = override_node_status_fields(
        override_node_status_fields(make_healthy_status(), 0, &with_lines("one")),
        1,
        &with_lines("other"),
    );
    let module = override_node_status_fields(
        module,
        1,
        &json!({ "unreached": ["10.0.0.100:5432 accepts no connection: refused"] }),
    );
    let found = super::collect_cluster_issues(
        &serde_json::from_value(json!({ "modules": [module] })).unwrap(),
    );
    let codes: Vec<&str> = found.iter().map(|finding| finding.code.as_str()).collect();
    assert_eq!(codes, ["not_alike", "unreached"]);
    assert!(
        found[0]
            .text
            .contains("differ between node1 and node2: pg_hba.conf. Make them identical"),
        "{}",
        found[0].text
    );
    assert!(
        found[1].text.contains(
            "node2 cannot reach it as a client would: 10.0.0.100:5432 accepts no connection"
        ),
        "{}",
        found[1].text
    );
}

/// Regression test: the summary and notifications were OK while `status --check` was critical.
#[test]
fn summary_reports_findings_that_contradict_ok() {
    let on_primary = |change: Value| override_node_status_fields(make_healthy_status(), 0, &change);
    let with_field = |key: &str, value: Value| {
        let mut module = make_healthy_status();
        module[key] = value;
        module
    };
    let holders = json!({ "other_address_holders": { "10.0.0.100": ["02:00:00:00:00:09"] } });
    let mut cases = vec![
        (on_primary(holders), "address_duplicate"),
        (on_primary(json!({ "flush_failed": true })), "flush_failed"),
        (
            with_field("virtual_ips", json!([{ "address": "10.0.0.100/24" }])),
            "address_nowhere",
        ),
        (
            with_field("checks", json!([{ "name": "sql", "ok": false }])),
            "check_fails",
        ),
        (
            with_field("checks", json!([{ "ok": true, "unconfirmed": true }])),
            "check_unconfirmed",
        ),
        (with_field("checks_on", json!(false)), "checks_off"),
    ];
    for code in ["disk_full", "requests_blocked", "writes_unconfirmed"] {
        cases.push((on_primary(json!({ "write_problem": code })), code));
    }
    for (module, code) in cases {
        let health = evaluate_status_json(&module);
        let status = serde_json::from_value(json!({ "modules": [module] })).unwrap();
        let finding = collect_cluster_issues(&status).remove(0);
        assert_eq!((health.code.as_str(), finding.code.as_str()), (code, code));
        assert!(
            health.level == finding.level && health.level != Level::Ok,
            "{health}"
        );
        let title = incidents::Incident::Unprotected.format_title("pg", health.code.known());
        assert!(!title.contains("take over"), "{title}");
    }
}

#[test]
fn resync_without_progress_is_not_reported_as_catching_up() {
    let primary = json!({ "state": "ALONE", "resync_stalled": true });
    let module = override_node_status_fields(make_healthy_status(), 0, &primary);
    let module = override_node_status_fields(module, 1, &json!({ "readiness": "transient" }));
    assert_eq!(
        evaluate_status_json(&module).code,
        HealthCode::ResyncStalled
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
        evaluate_status_json(&stopped).lost,
        "No acknowledged writes were lost."
    );
    for doubt in [
        json!({ "may_lack_writes": true }),
        json!({ "reachable": false }),
    ] {
        let module = override_node_status_fields(stopped.clone(), 1, &doubt);
        assert_eq!(evaluate_status_json(&module).lost, "", "{doubt}");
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
        HealthCode::AllDrained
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
fn farm_conflicts_and_pending_settings_are_warnings() {
    let module: ModuleStatus = serde_json::from_value(json!({
        "name": "web", "kind": "farm",
        "farm": { "map": { "conflicts": ["node2 is incompatible"], "pending_settings": ["node3"] } },
    }))
    .unwrap();
    let mut findings = Findings::default();
    add_module_health_findings(&module, &mut findings);
    for (code, node) in [
        ("farm_conflict", "node2"),
        ("farm_settings_pending", "node3"),
    ] {
        assert!(findings.found.iter().any(|finding| {
            finding.code.as_str() == code
                && finding.level == Level::Warning
                && finding.text.contains(node)
        }));
    }
}

#[test]
fn promotion_preview_names_the_node_that_is_overwritten() {
    use crate::api::{ModuleCommand, NodeOutcome, Request};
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
    let trouble = json!({ "of": "application", "why": "exit 1" });
    let secondary = json!({ "state": "SECOND", "readiness": "not_ready", "reason_code": "exhausted", "trouble": trouble });
    let primary = json!({ "state": "PRIM", "readiness": "transient", "reason_code": "exhausted", "trouble": trouble,
                          "next_attempt": "2026-11-23T18:00:30Z" });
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
    assert_eq!(evaluate_status_json(&module).lost, "");
    for (reason, offers_promotion) in [
        ("outdated", true),
        ("secondary_waits", true),
        ("inconsistent", true),
        ("failover_off", true),
        ("looking", false),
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
        HealthCode::ConnectionLost
    );
}

#[test]
fn start_is_critical_unless_it_is_the_first() {
    let starting = json!({ "state": "ALONE", "readiness": "transient", "reason_code": "starting_application" });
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
    let waiting = json!({ "state": "WAIT", "reason_code": ReasonCode::PeerUnwilling.to_string() });
    for first in [absent, waiting] {
        let summary = evaluate_status_json(&override_node_status_fields(module.clone(), 0, &first));
        assert!(
            summary.next_step.contains("maintenance off --node node2"),
            "{summary}"
        );
    }
}

/// Regression test: each retry of an application that never listens was only a warning.
#[test]
fn unreachable_application_whose_check_has_never_passed_is_critical() {
    let unreached = json!({ "unreached": ["connection refused"] });
    let mut module = override_node_status_fields(make_healthy_status(), 1, &unreached);
    module["checks"] = json!([{ "name": "sql", "unconfirmed": true, "output": "no password" }]);
    assert_eq!(evaluate_status_json(&module).level, Level::Critical);
    module["nodes"][1]["unreached"] = json!([]);
    let summary = evaluate_status_json(&module);
    assert!(summary.next_step.contains("no password"), "{summary}");
}
