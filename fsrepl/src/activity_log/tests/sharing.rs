//! Tests of the activity log: the disk writes needed to mark regions dirty, clearing at
//! checkpoints, and concurrent use.

use super::*;

#[test]
fn already_dirty_regions_and_new_objects_need_no_log_write() {
    let (activity_log, recorder) = create_recording_log(64, 100);
    let op = activity_log.begin_op();
    op.mark_extent_dirty(ObjectId(5), 0, 4096).unwrap();
    op.mark_entries_dirty(ObjectId(5)).unwrap();
    op.finish(1);
    let before = (recorder.write_count(), activity_log.counters().flushes);
    for n in 0..10_000 {
        let op = activity_log.begin_op();
        op.mark_extent_dirty(ObjectId(5), n * 100, 100).unwrap();
        op.mark_entries_dirty(ObjectId(5)).unwrap();
        op.mark_attrs_dirty(ObjectId(101 + n)).unwrap();
        op.mark_extent_dirty(ObjectId(101 + n), 0, 4096).unwrap();
        op.finish(2 + n);
    }
    assert_eq!(
        (recorder.write_count(), activity_log.counters().flushes),
        before
    );
    assert_eq!(activity_log.counters().active_hits, 20_000);
    assert!(recorder.recover_log().dirty.covers(attrs_key(10_100)));
}

#[test]
fn concurrent_dirty_marks_share_log_flushes() {
    let (activity_log, recorder) = create_recording_log(4096, 1 << 20);
    recorder.0.lock().slow = true;
    std::thread::scope(|scope| {
        for t in 0..8u64 {
            let activity_log = &activity_log;
            scope.spawn(move || {
                (0..40).for_each(|n| mark_attrs_and_finish(activity_log, 1 + t * 40 + n, 1))
            });
        }
    });
    let recovered = recorder.recover_log().dirty;
    assert!((1..=320).all(|n| recovered.covers(attrs_key(n))));
    assert!(
        recorder.write_count() <= 160,
        "{} writes for 320 marks",
        recorder.write_count()
    );
}

#[test]
fn region_is_cleared_after_last_operation_is_durable() {
    let (activity_log, recorder) = create_recording_log(16, 1 << 20);
    activity_log.set_in_sync(0);
    let slow = activity_log.begin_op();
    slow.mark_attrs_dirty(ObjectId(1)).unwrap();
    mark_attrs_and_finish(&activity_log, 2, 1);
    activity_log.end_epoch(ObjectId(1 << 20));
    activity_log.clear_regions_durable_up_to_seq(1).unwrap();
    assert!(
        recorder.recover_log().dirty.covers(attrs_key(1)),
        "the operation has no sequence number yet"
    );
    slow.finish(2);
    for n in 0..20 {
        activity_log.checkpoint(2 + n, ObjectId(1 << 20)).unwrap();
    }
    assert!(activity_log.dirty_regions().is_empty());
    assert!(recorder.recover_log().dirty.is_empty());
}

/// Regression test: resynced regions stayed dirty for minutes, so losing the secondary again soon
/// afterwards repeated the whole previous resync.
#[test]
fn first_checkpoint_after_resync_clears_dirty_regions() {
    let (activity_log, recorder) = create_recording_log(64, 1 << 20);
    (1..=40).for_each(|n| mark_attrs_and_finish(&activity_log, n, n));
    activity_log.set_in_sync(40);
    activity_log.end_epoch(ObjectId(1 << 20));
    mark_attrs_and_finish(&activity_log, 7, 41);
    activity_log.clear_regions_durable_up_to_seq(40).unwrap();
    assert!(
        activity_log.dirty_regions().covers(attrs_key(7)),
        "the region was modified after the resync"
    );
    assert!(recorder.recover_log().dirty.covers(attrs_key(7)));
    assert_eq!(activity_log.counters().slots_used, 1);
}

#[test]
fn nothing_is_cleared_while_degraded() {
    let (activity_log, _recorder) = create_recording_log(64, 1 << 20);
    mark_attrs_and_finish(&activity_log, 1, 1);
    (0..20).for_each(|_| activity_log.checkpoint(9, ObjectId(1 << 20)).unwrap());
    assert!(activity_log.dirty_regions().covers(attrs_key(1)));
    activity_log.set_in_sync(9);
    (0..20).for_each(|_| activity_log.checkpoint(9, ObjectId(1 << 20)).unwrap());
    assert!(activity_log.dirty_regions().is_empty());
}

#[test]
fn resync_clears_everything_dirty_mark_but_keeps_later_marks() {
    let everything = DirtySet::everything();
    let (activity_log, mut log) = ActivityLog::build_in_memory(64, &everything, Vec::new());
    let recorder = Recorder::default();
    recorder.0.lock().base = log.build_initial_blocks();
    log.set_disk(Box::new(recorder.clone()));
    *activity_log.log.lock() = log;
    mark_attrs_and_finish(&activity_log, ObjectId::FIRST.0, 1);
    // Objects above the ID high-water mark are implicitly dirty. The mark is still 0, so marking an
    // object needs no write to the log.
    assert_eq!(recorder.write_count(), 0);
    activity_log.set_in_sync(1);
    activity_log.end_epoch(ObjectId(1000));
    mark_attrs_and_finish(&activity_log, 20, 2);
    assert_eq!(
        recorder.write_count(),
        1,
        "after the cut, objects below the high-water mark need their own entries"
    );
    activity_log.clear_regions_durable_up_to_seq(2).unwrap();
    let recovered = recorder.recover_log();
    assert_eq!(recovered.id_high_water, ObjectId(1000));
    assert_eq!(recovered.dirty.keys().collect::<Vec<_>>(), [attrs_key(20)]);
}

#[test]
fn new_object_stays_dirty_until_its_operation_is_durable() {
    let (activity_log, recorder) = create_recording_log(64, 10);
    activity_log.set_in_sync(0);
    let op = activity_log.begin_op();
    op.mark_attrs_dirty(ObjectId(50)).unwrap();
    activity_log.end_epoch(ObjectId(100));
    activity_log.clear_regions_durable_up_to_seq(1000).unwrap();
    assert!(recorder.recover_log().dirty.covers(attrs_key(50)));
    op.finish(7);
    activity_log.clear_regions_durable_up_to_seq(6).unwrap();
    assert!(recorder.recover_log().dirty.covers(attrs_key(50)));
    activity_log.clear_regions_durable_up_to_seq(7).unwrap();
    assert!(!recorder.recover_log().dirty.covers(attrs_key(50)));
    assert_eq!(recorder.recover_log().id_high_water, ObjectId(100));
}

#[test]
fn full_slot_table_merges_dirty_regions_without_losing_any() {
    let (activity_log, recorder) = create_recording_log(64, crate::limits::MAX_OBJECT_ID);
    for n in 0..3000u64 {
        let op = activity_log.begin_op();
        op.mark_extent_dirty(
            ObjectId(1 + n * 37 % 5000),
            n % 7 * limits::ACTIVITY_LOG_EXTENT,
            1,
        )
        .unwrap();
        op.mark_entries_dirty(ObjectId(1 + n * 7919)).unwrap();
        op.finish(n + 1);
    }
    assert!(activity_log.counters().coarsenings > 0);
    assert!(activity_log.counters().slots_used <= 64);
    let recovered = recorder.recover_log().dirty;
    for n in 0..3000u64 {
        assert!(recovered.covers(RegionKey::for_extent(ObjectId(1 + n * 37 % 5000), n % 7)));
        assert!(recovered.covers(RegionKey::for_object(
            Aspect::Entries,
            ObjectId(1 + n * 7919)
        )));
    }
}

#[test]
fn many_attribute_changes_mark_whole_id_groups_dirty() {
    let (activity_log, recorder) =
        create_recording_log(limits::ACTIVITY_LOG_SLOTS, crate::limits::MAX_OBJECT_ID);
    (1..=100_000).for_each(|n| mark_attrs_and_finish(&activity_log, n, n));
    assert!(
        recorder.write_count() < 1600,
        "{} flushes",
        recorder.write_count()
    );
    let recovered = recorder.recover_log().dirty;
    assert!((1..=100_000).all(|n| recovered.covers(attrs_key(n))));
}

/// Writing to one file after another marks a few following files dirty in advance, so that one
/// flush serves several files. Unlike for attributes, whole groups of objects are not marked,
/// because a resync would have to read neighbours that may be large.
#[test]
fn writing_files_in_order_marks_next_files_dirty_in_advance() {
    let write = |activity_log: &ActivityLog, n| {
        let op = activity_log.begin_op();
        op.mark_extent_dirty(ObjectId(n), 0, 512).unwrap();
        op.finish(n);
    };
    let (activity_log, recorder) =
        create_recording_log(limits::ACTIVITY_LOG_SLOTS, crate::limits::MAX_OBJECT_ID);
    (1..=20_000).for_each(|n| write(&activity_log, n));
    let before = u64::from(limits::ACTIVITY_LOG_BURST_AFTER)
        + 2 * u64::from(limits::ACTIVITY_LOG_WALK_AFTER);
    let max_flushes = before + 20_000 / limits::ACTIVITY_LOG_WALK_AHEAD;
    assert!(
        (recorder.write_count() as u64) < max_flushes,
        "{} flushes",
        recorder.write_count()
    );
    let recovered = recorder.recover_log().dirty;
    assert!((1..=20_000).all(|n| recovered.covers(RegionKey::for_extent(ObjectId(n), 0))));
    let beyond = (20_001..40_000)
        .filter(|n| recovered.covers(RegionKey::for_extent(ObjectId(*n), 0)))
        .count() as u64;
    assert!(beyond <= limits::ACTIVITY_LOG_WALK_AHEAD, "{beyond}");

    // Writing to nearly all files in random order does not need one flush per file either.
    let (activity_log, recorder) =
        create_recording_log(limits::ACTIVITY_LOG_SLOTS, crate::limits::MAX_OBJECT_ID);
    let objects: Vec<u64> = (0..20_000).map(|n| 1 + n * 7919 % 20_011).collect();
    objects.iter().for_each(|n| write(&activity_log, *n));
    assert!(
        recorder.write_count() < 7000,
        "{} flushes",
        recorder.write_count()
    );
    let recovered = recorder.recover_log().dirty;
    assert!(
        objects
            .iter()
            .all(|n| recovered.covers(RegionKey::for_extent(ObjectId(*n), 0)))
    );

    // Sparse writes in random order mark only the files that were written.
    let (activity_log, recorder) =
        create_recording_log(limits::ACTIVITY_LOG_SLOTS, crate::limits::MAX_OBJECT_ID);
    let objects: Vec<u64> = (0..20_000).map(|n| 1 + n * 7919 % 1_000_003).collect();
    objects.iter().for_each(|n| write(&activity_log, *n));
    let recovered = recorder.recover_log().dirty;
    assert_eq!(
        (1..1_000_004)
            .filter(|n| recovered.covers(RegionKey::for_extent(ObjectId(*n), 0)))
            .count(),
        objects.len()
    );
}

#[test]
fn marking_fails_on_device_error_and_recovers() {
    let (activity_log, recorder) = create_recording_log(64, crate::limits::MAX_OBJECT_ID);
    mark_attrs_and_finish(&activity_log, 1, 1);
    recorder.0.lock().fails_from = Some(1);
    let op = activity_log.begin_op();
    assert!(op.mark_attrs_dirty(ObjectId(2)).is_err());
    assert!(
        op.mark_attrs_dirty(ObjectId(2)).is_err(),
        "a failed mark must not make the region active"
    );
    recorder.0.lock().fails_from = None;
    op.mark_attrs_dirty(ObjectId(3)).unwrap();
    op.finish(2);
    let recovered = recorder.recover_log();
    assert_eq!(recovered.full_compare_reason, None);
    assert!((1..=3).all(|n| recovered.dirty.covers(attrs_key(n))));
}

#[test]
fn panic_during_operation_prevents_clearing_regions() {
    let (activity_log, _recorder) = create_recording_log(64, crate::limits::MAX_OBJECT_ID);
    activity_log.set_in_sync(0);
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let op = activity_log.begin_op();
        op.mark_attrs_dirty(ObjectId(1)).unwrap();
        panic!("simulated panic in a request handler");
    }));
    assert!(outcome.is_err());
    (0..20).for_each(|n| activity_log.checkpoint(n, ObjectId(1)).unwrap());
    assert!(activity_log.dirty_regions().covers(attrs_key(1)));
}

/// Runs checkpoints concurrently with writers. A region stays dirty while the operation that marked
/// it is in flight.
#[test]
fn concurrent_checkpoints_keep_in_flight_regions_dirty() {
    let (activity_log, recorder) = create_recording_log(128, crate::limits::MAX_OBJECT_ID);
    activity_log.set_in_sync(0);
    let seq = AtomicU64::new(0);
    let running_writers = AtomicU64::new(4);
    std::thread::scope(|scope| {
        for t in 0..4u64 {
            let (activity_log, seq, running_writers) = (&activity_log, &seq, &running_writers);
            scope.spawn(move || {
                for n in 0..3000u64 {
                    let object = 1 + (n * 31 + t * 17) % 400;
                    let op = activity_log.begin_op();
                    op.mark_attrs_dirty(ObjectId(object)).unwrap();
                    assert!(activity_log.dirty_regions().covers(attrs_key(object)));
                    op.finish(seq.fetch_add(1, SeqCst) + 1);
                }
                running_writers.fetch_sub(1, SeqCst);
            });
        }
        while running_writers.load(SeqCst) > 0 {
            activity_log
                .checkpoint(seq.load(SeqCst), ObjectId(crate::limits::MAX_OBJECT_ID))
                .unwrap();
        }
    });
    activity_log
        .close_clean(seq.load(SeqCst), ObjectId(crate::limits::MAX_OBJECT_ID))
        .unwrap();
    let recovered = recorder.recover_log();
    assert!(recovered.clean && recovered.dirty.is_empty());
}
