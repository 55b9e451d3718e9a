//! What marks cost, and what threads share.

use super::*;

#[test]
fn hot_marks_and_young_objects_write_nothing() {
    let (activity_log, recorder) = recorded(64, 100);
    let op = activity_log.begin();
    op.mark_extent(ObjectId(5), 0, 4096).unwrap();
    op.mark_entries(ObjectId(5)).unwrap();
    op.finish(1);
    let before = (recorder.writes(), activity_log.counters().flushes);
    for n in 0..10_000 {
        let op = activity_log.begin();
        op.mark_extent(ObjectId(5), n * 100, 100).unwrap();
        op.mark_entries(ObjectId(5)).unwrap();
        op.mark_attrs(ObjectId(101 + n)).unwrap();
        op.mark_extent(ObjectId(101 + n), 0, 4096).unwrap();
        op.finish(2 + n);
    }
    assert_eq!((recorder.writes(), activity_log.counters().flushes), before);
    assert_eq!(activity_log.counters().hot_hits, 20_000);
    assert!(recorder.recover().dirty.covers(attrs(10_100)));
}

#[test]
fn threads_that_mark_together_share_flushes() {
    let (activity_log, recorder) = recorded(4096, 1 << 20);
    recorder.0.lock().slow = true;
    std::thread::scope(|scope| {
        for t in 0..8u64 {
            let activity_log = &activity_log;
            scope.spawn(move || (0..40).for_each(|n| touch(activity_log, 1 + t * 40 + n, 1)));
        }
    });
    let found = recorder.recover().dirty;
    assert!((1..=320).all(|n| found.covers(attrs(n))));
    assert!(
        recorder.writes() <= 160,
        "{} writes for 320 marks",
        recorder.writes()
    );
}

#[test]
fn a_mark_is_cleared_only_behind_its_last_user() {
    let (activity_log, recorder) = recorded(16, 1 << 20);
    activity_log.in_sync(0);
    let slow = activity_log.begin();
    slow.mark_attrs(ObjectId(1)).unwrap();
    touch(&activity_log, 2, 1);
    activity_log.cut(ObjectId(1 << 20));
    activity_log.stable(1).unwrap();
    assert!(
        recorder.recover().dirty.covers(attrs(1)),
        "its operation has no number yet"
    );
    slow.finish(2);
    for n in 0..20 {
        activity_log.checkpoint(2 + n, ObjectId(1 << 20)).unwrap();
    }
    assert!(activity_log.dirty().is_empty());
    assert!(recorder.recover().dirty.is_empty());
}

/// They stayed for minutes: who lost the secondary again soon had everything of the last resync sent again.
#[test]
fn what_a_resync_healed_goes_with_the_first_checkpoint() {
    let (activity_log, recorder) = recorded(64, 1 << 20);
    (1..=40).for_each(|n| touch(&activity_log, n, n));
    activity_log.in_sync(40);
    activity_log.cut(ObjectId(1 << 20));
    touch(&activity_log, 7, 41);
    activity_log.stable(40).unwrap();
    assert!(activity_log.dirty().covers(attrs(7)), "it was used since");
    assert!(recorder.recover().dirty.covers(attrs(7)));
    assert_eq!(activity_log.counters().slots_used, 1);
}

#[test]
fn alone_nothing_is_cleared() {
    let (activity_log, _recorder) = recorded(64, 1 << 20);
    touch(&activity_log, 1, 1);
    (0..20).for_each(|_| activity_log.checkpoint(9, ObjectId(1 << 20)).unwrap());
    assert!(activity_log.dirty().covers(attrs(1)));
    activity_log.in_sync(9);
    (0..20).for_each(|_| activity_log.checkpoint(9, ObjectId(1 << 20)).unwrap());
    assert!(activity_log.dirty().is_empty());
}

#[test]
fn everything_gives_way_to_fine_marks_once_in_sync() {
    let everything = DirtySet::everything();
    let (activity_log, mut log) = ActivityLog::prepare(64, &everything, Vec::new());
    let recorder = Recorder::default();
    recorder.0.lock().base = log.fill();
    log.set_disk(Box::new(recorder.clone()));
    *activity_log.log.lock() = log;
    touch(&activity_log, ObjectId::FIRST.0, 1);
    // Objects above 0 are young until the floor rises.
    assert_eq!(recorder.writes(), 0);
    activity_log.in_sync(1);
    activity_log.cut(ObjectId(1000));
    touch(&activity_log, 20, 2);
    assert_eq!(
        recorder.writes(),
        1,
        "from the cut on, old objects get marks of their own"
    );
    activity_log.stable(2).unwrap();
    let found = recorder.recover();
    assert_eq!(found.birth_floor, ObjectId(1000));
    assert_eq!(found.dirty.keys().collect::<Vec<_>>(), [attrs(20)]);
}

#[test]
fn the_floor_does_not_pass_over_operations_under_way() {
    let (activity_log, recorder) = recorded(64, 10);
    activity_log.in_sync(0);
    let op = activity_log.begin();
    op.mark_attrs(ObjectId(50)).unwrap();
    activity_log.cut(ObjectId(100));
    activity_log.stable(1000).unwrap();
    assert!(recorder.recover().dirty.covers(attrs(50)));
    op.finish(7);
    activity_log.stable(6).unwrap();
    assert!(recorder.recover().dirty.covers(attrs(50)));
    activity_log.stable(7).unwrap();
    assert!(!recorder.recover().dirty.covers(attrs(50)));
    assert_eq!(recorder.recover().birth_floor, ObjectId(100));
}

#[test]
fn a_full_table_gets_coarser_and_loses_nothing() {
    let (activity_log, recorder) = recorded(64, crate::limits::OBJECT_IDS);
    for n in 0..3000u64 {
        let op = activity_log.begin();
        op.mark_extent(
            ObjectId(1 + n * 37 % 5000),
            n % 7 * limits::JOURNAL_EXTENT,
            1,
        )
        .unwrap();
        op.mark_entries(ObjectId(1 + n * 7919)).unwrap();
        op.finish(n + 1);
    }
    assert!(activity_log.counters().coarsenings > 0);
    assert!(activity_log.counters().slots_used <= 64);
    let found = recorder.recover().dirty;
    for n in 0..3000u64 {
        assert!(found.covers(MarkKey::extent(ObjectId(1 + n * 37 % 5000), n % 7)));
        assert!(found.covers(MarkKey::object(Aspect::Entries, ObjectId(1 + n * 7919))));
    }
}

#[test]
fn a_storm_marks_neighbours_together() {
    let (activity_log, recorder) = recorded(limits::JOURNAL_SLOTS, crate::limits::OBJECT_IDS);
    (1..=100_000).for_each(|n| touch(&activity_log, n, n));
    assert!(recorder.writes() < 1600, "{} flushes", recorder.writes());
    let found = recorder.recover().dirty;
    assert!((1..=100_000).all(|n| found.covers(attrs(n))));
}

/// Content is not marked together as attributes are: a neighbour may be large. But who writes into file after file needs one
/// flush for several, and marks little beyond where it ends.
#[test]
fn a_walk_through_files_marks_the_next_ones_as_well() {
    let write = |activity_log: &ActivityLog, n| {
        let op = activity_log.begin();
        op.mark_extent(ObjectId(n), 0, 512).unwrap();
        op.finish(n);
    };
    let (activity_log, recorder) = recorded(limits::JOURNAL_SLOTS, crate::limits::OBJECT_IDS);
    (1..=20_000).for_each(|n| write(&activity_log, n));
    let before = u64::from(limits::JOURNAL_STORM_AFTER) + 2 * u64::from(limits::JOURNAL_WALK_AFTER);
    let most = before + 20_000 / limits::JOURNAL_WALK_AHEAD;
    assert!(
        (recorder.writes() as u64) < most,
        "{} flushes",
        recorder.writes()
    );
    let found = recorder.recover().dirty;
    assert!((1..=20_000).all(|n| found.covers(MarkKey::extent(ObjectId(n), 0))));
    let beyond = (20_001..40_000)
        .filter(|n| found.covers(MarkKey::extent(ObjectId(*n), 0)))
        .count() as u64;
    assert!(beyond <= limits::JOURNAL_WALK_AHEAD, "{beyond}");

    // Nor does it take one for each where all are written to in no order.
    let (activity_log, recorder) = recorded(limits::JOURNAL_SLOTS, crate::limits::OBJECT_IDS);
    let objects: Vec<u64> = (0..20_000).map(|n| 1 + n * 7919 % 20_011).collect();
    objects.iter().for_each(|n| write(&activity_log, *n));
    assert!(recorder.writes() < 7000, "{} flushes", recorder.writes());
    let found = recorder.recover().dirty;
    assert!(
        objects
            .iter()
            .all(|n| found.covers(MarkKey::extent(ObjectId(*n), 0)))
    );

    // In no order, nothing that was not written to.
    let (activity_log, recorder) = recorded(limits::JOURNAL_SLOTS, crate::limits::OBJECT_IDS);
    let objects: Vec<u64> = (0..20_000).map(|n| 1 + n * 7919 % 1_000_003).collect();
    objects.iter().for_each(|n| write(&activity_log, *n));
    let found = recorder.recover().dirty;
    assert_eq!(
        (1..1_000_004)
            .filter(|n| found.covers(MarkKey::extent(ObjectId(*n), 0)))
            .count(),
        objects.len()
    );
}

#[test]
fn a_failing_device_refuses_marks_and_recovers() {
    let (activity_log, recorder) = recorded(64, crate::limits::OBJECT_IDS);
    touch(&activity_log, 1, 1);
    recorder.0.lock().fails_from = Some(1);
    let op = activity_log.begin();
    assert!(op.mark_attrs(ObjectId(2)).is_err());
    assert!(
        op.mark_attrs(ObjectId(2)).is_err(),
        "it did not become hot by failing"
    );
    recorder.0.lock().fails_from = None;
    op.mark_attrs(ObjectId(3)).unwrap();
    op.finish(2);
    let found = recorder.recover();
    assert_eq!(found.full_compare_reason, None);
    assert!((1..=3).all(|n| found.dirty.covers(attrs(n))));
}

#[test]
fn a_panic_under_way_stops_clearing() {
    let (activity_log, _recorder) = recorded(64, crate::limits::OBJECT_IDS);
    activity_log.in_sync(0);
    let died = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let op = activity_log.begin();
        op.mark_attrs(ObjectId(1)).unwrap();
        panic!("a handler dies");
    }));
    assert!(died.is_err());
    (0..20).for_each(|n| activity_log.checkpoint(n, ObjectId(1)).unwrap());
    assert!(activity_log.dirty().covers(attrs(1)));
}

/// Marking threads against checkpoints: what an operation under way has marked stays marked.
#[test]
fn checkpoints_beside_writers() {
    let (activity_log, recorder) = recorded(128, crate::limits::OBJECT_IDS);
    activity_log.in_sync(0);
    let seq = AtomicU64::new(0);
    let left = AtomicU64::new(4);
    std::thread::scope(|scope| {
        for t in 0..4u64 {
            let (activity_log, seq, left) = (&activity_log, &seq, &left);
            scope.spawn(move || {
                for n in 0..3000u64 {
                    let object = 1 + (n * 31 + t * 17) % 400;
                    let op = activity_log.begin();
                    op.mark_attrs(ObjectId(object)).unwrap();
                    assert!(activity_log.dirty().covers(attrs(object)));
                    op.finish(seq.fetch_add(1, SeqCst) + 1);
                }
                left.fetch_sub(1, SeqCst);
            });
        }
        while left.load(SeqCst) > 0 {
            activity_log
                .checkpoint(seq.load(SeqCst), ObjectId(crate::limits::OBJECT_IDS))
                .unwrap();
        }
    });
    activity_log
        .close_clean(seq.load(SeqCst), ObjectId(crate::limits::OBJECT_IDS))
        .unwrap();
    let found = recorder.recover();
    assert!(found.clean && found.dirty.is_empty());
}
