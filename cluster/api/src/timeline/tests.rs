use super::*;
use crate::health::incidents::IncidentTracker;
use crate::health::{Condition, ConditionCode, group_by_cause};
use crate::status::ClusterStatus;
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

#[test]
fn flapping_condition_is_one_record_with_its_real_times() {
    let mut records = Records::default();
    observe(&mut records, 0..100, |second| second % 10 < 5);
    assert_eq!(
        describe(&records),
        ["[space_low] Low (10 times in 1m 35s)."]
    );
}

#[test]
fn condition_continues_across_a_reboot_only_if_it_is_seen_again() {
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
    assert_eq!(describe(&records)[0], "[space_low] Low (for 1h).");
}

#[test]
fn conditions_do_not_displace_a_failover() {
    let mut records = Records::default();
    records.put(Record {
        modules: vec!["db".into()],
        ..Record::new(RecordKind::Failover, "a", at(0), "")
    });
    for second in 1..500 {
        records.put(Record::new(RecordKind::Condition, "a", at(second), ""));
    }
    assert_eq!(records.iter().count(), MAX_PER_KIND + 1);
    assert!(records.find_recent_failover("db", at(500)).is_some());
    assert!(records.find_recent_failover("db", at(90_000)).is_none());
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
