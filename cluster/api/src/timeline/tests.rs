use super::*;
use crate::health::incidents::IncidentTracker;
use crate::health::{Condition, ConditionCode, group_by_cause};
use crate::status::ClusterStatus;
use serde_json::json;
use std::ops::Range;

fn at(second: u32) -> Timestamp {
    Timestamp::default().add_seconds(second.into())
}

/// Runs a daemon for `seconds`, and has it observe low space whenever `is_low` returns true.
fn observe(records: &mut Records, seconds: Range<u32>, is_low: fn(u32) -> bool) {
    let mut tracker = IncidentTracker::default();
    for second in seconds {
        let low = is_low(second).then(|| Condition::new(ConditionCode::SpaceLow, "", "a", "Low."));
        let status = ClusterStatus {
            causes: group_by_cause(low.as_slice()),
            ..ClusterStatus::default()
        };
        tracker.record(&status, at(second), records);
    }
}

fn describe(records: &Records) -> Vec<String> {
    records.iter().map(Record::describe).collect()
}

/// Regression test: two episodes were shown as one, which included the time between them.
#[test]
fn each_episode_is_a_record_on_one_node_and_after_a_merge() {
    let mut records = Records::default();
    observe(&mut records, 0..70, |second| second % 7 < 5);
    assert_eq!(describe(&records), ["[space_low] Low (for 5.0 s)."; 10]);

    let parts = ["a", "b"].map(|node| {
        let part = LocalTimeline {
            node: node.into(),
            time: at(70),
            records: records.iter().cloned().collect(),
        };
        (part, at(70))
    });
    let merged = Timeline::merge(parts.into(), &TimelineRequest::default());
    let texts = Vec::from_iter(merged.records.into_iter().map(|record| record.text));
    assert_eq!(texts, describe(&records));
}

#[test]
fn flapping_condition_displaces_no_other() {
    let mut records = Records::default();
    records.put(Record::new(RecordKind::Condition, "b", at(0), "Rare."));
    observe(&mut records, 1..3000, |second| second % 10 < 5);

    assert_eq!(describe(&records)[0], "Rare.");
    assert!(records.iter().count() <= MAX_PER_CONDITION + 2);
}

#[test]
fn time_without_observations_belongs_to_no_episode() {
    let mut records = Records::default();
    observe(&mut records, 0..10, |_| true);
    records.close(at(10), |_| Some(true));
    records.put(Record {
        ended: Some(at(3590)),
        ..Record::new(RecordKind::Gap, "a", at(10), "")
    });
    assert_eq!(
        describe(&records)[0],
        "[space_low] Low (for at least 10.0 s)."
    );
    observe(&mut records, 3590..3610, |second| second < 3600);
    assert_eq!(describe(&records)[2], "[space_low] Low (for 10.0 s).");
}

#[test]
fn conditions_do_not_displace_a_failover() {
    let mut records = Records::default();
    records.put(Record {
        modules: vec!["db".into()],
        ..Record::new(RecordKind::Failover, "a", at(0), "")
    });
    for second in 1..500 {
        let node = (second % 10).to_string();
        records.put(Record::new(RecordKind::Condition, &node, at(second), ""));
    }
    assert_eq!(records.iter().count(), MAX_PER_KIND + 1);
    assert!(records.find_recent_failover("db", None, at(500)).is_some());
    assert!(
        records
            .find_recent_failover("db", None, at(90_000))
            .is_none()
    );
    let part = LocalTimeline {
        node: "a".into(),
        time: at(500),
        records: records.iter().cloned().collect(),
    };
    let merged = Timeline::merge(vec![(part, at(500))], &TimelineRequest::default());
    assert_eq!(
        merged.records[1].text,
        "a keeps no older condition records."
    );
}

#[test]
fn observations_are_merged_although_the_clocks_differ() {
    let build_part = |node: &str, now: u32, seconds: Range<u32>| {
        let record = Record {
            ended: Some(at(seconds.end)),
            ..Record::new(RecordKind::Condition, "a", at(seconds.start), "")
        };
        (
            LocalTimeline {
                node: node.into(),
                time: at(now),
                records: vec![record],
            },
            at(100),
        )
    };
    for (since, expected) in [(80, vec![(at(10), Some(at(30)))]), (60, vec![])] {
        let parts = vec![
            build_part("a", 100, 10..20),
            build_part("b", 7100, 7011..7030),
        ];
        let request = TimelineRequest {
            since_seconds: Some(since),
            count: None,
        };
        let merged = Timeline::merge(parts, &request).records;
        assert_eq!(
            Vec::from_iter(merged.iter().map(|one| (one.began, one.ended))),
            expected
        );
    }
}

/// Returns the texts of the records after each status has been observed for five seconds.
fn describe_statuses(statuses: &[ClusterStatus]) -> Vec<String> {
    let (mut tracker, mut records) = (IncidentTracker::default(), Records::default());
    let seconds = statuses.iter().flat_map(|status| [status; 5]);
    for (second, status) in (0..).zip(seconds) {
        tracker.record(status, at(second), &mut records);
    }
    describe(&records)
}

/// Returns a status in which `a` serves a mirror, either in sync or after a forced promotion.
fn build_mirror_status(observer: &str, is_in_sync: bool, has_moved: bool) -> ClusterStatus {
    let state = if is_in_sync { "PRIM" } else { "ALONE" };
    let primary = json!({
        "node": "a", "reachable": true, "state": state, "readiness": "ready", "since": at(2),
        "service": { "since": at(0), "has_moved": has_moved, "had_all_acked_writes": is_in_sync },
    });
    let peer = json!({ "node": "b", "reachable": is_in_sync, "state": "SECOND" });
    let module = json!({ "name": "db", "kind": "mirror", "nodes": [primary, peer] });
    serde_json::from_value(json!({ "node": observer, "modules": [module] })).unwrap()
}

/// Regression test: the history said only that the node was unreachable.
#[test]
fn outage_due_to_a_lost_node_is_recorded_with_all_its_modules() {
    let lost = Condition::new(ConditionCode::NodeUnreachable, "", "a", "Lost.");
    let down = |module: &str| Condition {
        cause_node: "a".into(),
        ..Condition::new(ConditionCode::Down, module, "", "Down.")
    };
    let conditions = vec![lost, down("db"), down("web")];
    let status = ClusterStatus {
        causes: group_by_cause(&conditions),
        conditions,
        ..ClusterStatus::default()
    };
    let texts = describe_statuses(&[status, ClusterStatus::default()]);
    assert_eq!(texts[0], "[down] Down (for 5.0 s). Modules: db, web.");
}

/// Regression test: the record said only that the module had started.
#[test]
fn forced_promotion_after_a_reboot_states_the_possible_loss() {
    let texts = describe_statuses(&[build_mirror_status("a", false, false)]);
    assert!(texts[0].contains("Changes may be missing"), "{texts:?}");
}

/// Regression test: the record said that the peer was lost, and stated the outage as a fact.
#[test]
fn forced_promotion_is_named_and_has_only_an_upper_limit_of_the_outage() {
    let mut status = build_mirror_status("a", false, true);
    let service = status.modules[0].nodes[0].service.as_mut().unwrap();
    service.is_forced = true;
    service.downtime_seconds = Some(30.0);

    let texts = describe_statuses(&[status]);
    let expected = "Cause: the promotion was forced while b was silent. Outage at most: 30.0 s.";
    assert!(texts[0].contains(expected), "{texts:?}");
}

/// Regression test: the record stated a short outage while the application was still down.
#[test]
fn failover_within_a_restore_states_no_outage() {
    for is_for_restore in [false, true] {
        let mut status = build_mirror_status("a", false, true);
        let service = status.modules[0].nodes[0].service.as_mut().unwrap();
        service.is_for_restore = is_for_restore;
        service.downtime_seconds = Some(13.4);

        let texts = describe_statuses(&[status]);
        assert!(texts[0].contains("db moved from b to a."), "{texts:?}");
        assert_eq!(texts[0].contains("Outage"), !is_for_restore, "{texts:?}");
    }
}

/// Regression test: a stop with a later start on the other node counted as a switchover.
#[test]
fn start_is_named_after_the_end_of_the_previous_service() {
    for (code, has_moved, expected) in [
        ("stopping", true, RecordKind::Start),
        ("stopping", false, RecordKind::Start),
        ("handing_over", true, RecordKind::Switchover),
        ("application_failed", false, RecordKind::Restart),
        ("application_failed", true, RecordKind::Failover),
    ] {
        let mut status = build_mirror_status("a", true, has_moved);
        let cause = json!({ "reason": "", "reason_code": code });
        let service = status.modules[0].nodes[0].service.as_mut().unwrap();
        service.cause = serde_json::from_value(cause).unwrap();

        let mut records = Records::default();
        IncidentTracker::default().record(&status, at(5), &mut records);
        assert_eq!(records.iter().next().unwrap().kind, expected, "{code}");
    }
}

/// Regression test: the secondary never completed its record.
#[test]
fn later_doubt_does_not_change_a_completed_failover() {
    for observer in ["a", "b"] {
        let status = build_mirror_status(observer, true, true);
        let mut later = status.clone();
        later.conditions = vec![Condition::new(ConditionCode::CopiesDiffer, "db", "", "")];
        let texts = describe_statuses(&[status, later]);
        assert!(texts[0].ends_with("One copy: 2.0 s."), "{texts:?}");
    }
}

#[test]
fn pause_or_step_of_the_clock_is_a_gap() {
    for seconds in [[0, 1, 61], [60, 61, 1]] {
        let (mut tracker, mut records) = (IncidentTracker::default(), Records::default());
        for second in seconds {
            tracker.record(&ClusterStatus::default(), at(second), &mut records);
        }
        let periods = Vec::from_iter(records.iter().map(|gap| (gap.began, gap.ended)));
        assert_eq!(periods, [(at(1), Some(at(61)))]);
    }
}

/// Regression test: a clock that was once ahead hid the incidents after its correction.
#[test]
fn records_from_the_future_do_not_hide_new_ones() {
    let mut records = Records::default();
    for start in [1_000_000, 0] {
        observe(&mut records, start..start + 10, |second| second % 10 < 5);
        records.put(Record {
            modules: vec!["db".into()],
            ..Record::new(RecordKind::Failover, "a", at(start), "")
        });
    }
    assert_eq!(records.iter().count(), 4);
    let failover = records.find_recent_failover("db", None, at(10)).unwrap();
    assert_eq!(failover.began, at(0));
}

/// Regression test: each start left a record of `status_unknown`.
#[test]
fn short_lack_of_evidence_is_no_incident() {
    let status = ClusterStatus {
        causes: group_by_cause(&[
            Condition::new(ConditionCode::PeerStopped, "db", "", "Off."),
            Condition::new(ConditionCode::StatusUnknown, "db", "a", "No audit."),
        ]),
        ..ClusterStatus::default()
    };
    let texts = describe_statuses(&[status]);
    assert_eq!(texts, ["[peer_stopped] Off (ongoing)."]);
}

#[test]
fn long_summary_is_cut_between_words() {
    let text = "x".repeat(MAX_SUMMARY_CHARS - 4) + " secret";
    let record = Record::new(RecordKind::Condition, "a", at(0), &text);
    assert!(record.summary.ends_with("x…"), "{}", record.summary);
}
