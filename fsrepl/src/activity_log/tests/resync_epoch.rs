//! Clearing the regions of a completed resync after the secondary has disconnected.

use super::*;

/// Returns a log as it is at the end of an initial sync of 1,000 objects.
fn create_log_after_initial_sync() -> (ActivityLog, Recorder, ResyncEpoch) {
    let (activity_log, recorder) = create_recording_log(64, 500);
    activity_log
        .merge_peer_regions(DirtySet::everything().keys())
        .unwrap();
    mark_attrs_and_finish(&activity_log, 3, 1);
    let resync = activity_log.end_resync_epoch(ObjectId(1000)).unwrap();
    assert!(activity_log.are_previous_epoch_ops_finished());
    activity_log.set_in_sync(2);
    (activity_log, recorder, resync)
}

/// Regression test: everything stayed dirty if the secondary left before the first checkpoint.
#[test]
fn only_later_changes_stay_dirty_after_the_secondary_has_left() {
    let (activity_log, recorder, resync) = create_log_after_initial_sync();
    mark_attrs_and_finish(&activity_log, 7, 3);
    activity_log.end_epoch(ObjectId(1001));
    activity_log.set_out_of_sync();
    // An operation that is not replicated receives no new sequence number.
    mark_attrs_and_finish(&activity_log, 900, 3);
    assert!(recorder.recover_log().dirty.covers(attrs_key(300)));

    assert!(activity_log.is_resync_epoch_pending(resync));
    activity_log.clear_resync_epoch(resync).unwrap();
    for dirty in [activity_log.dirty_regions(), recorder.recover_log().dirty] {
        let covered = [3, 7, 300, 900, 1001].map(|id| dirty.covers(attrs_key(id)));
        assert_eq!(covered, [false, true, false, true, true]);
    }
}

#[test]
fn checkpoint_supersedes_the_resync_epoch() {
    let (activity_log, _, resync) = create_log_after_initial_sync();
    activity_log.checkpoint(2, ObjectId(1000)).unwrap();
    assert!(!activity_log.is_resync_epoch_pending(resync));
    assert!(!activity_log.dirty_regions().covers(attrs_key(300)));
}

#[test]
fn disk_error_keeps_the_resync_epoch_dirty() {
    let (activity_log, _, resync) = create_log_after_initial_sync();
    activity_log.begin_op().report_possibly_partial_write();
    activity_log.clear_resync_epoch(resync).unwrap();
    assert!(activity_log.dirty_regions().covers(attrs_key(300)));
}
