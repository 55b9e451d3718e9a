//! The primary's periodic work: writing deferred modification times, and taking checkpoints.

use super::light_checkpoint::take_light_checkpoint;
use super::{PrimaryDirectory, PrimaryShared};
use crate::faults;
use crate::id::ObjectId;
use crate::limits::{CHECKPOINT_SEQUENCE_TIMEOUT, CHECKPOINT_TIMEOUT, LAZY_MTIME_DELAY};
use crate::objects::Housekeeper;
use crate::op::kind;
use crossbeam::channel::bounded;
use fsrepl_types::identity::Identity;
use std::time::{Duration, Instant, SystemTime};

/// Writes pending modification times, and periodically flushes both nodes so that dirty regions can
/// be cleared.
pub(super) fn run_housekeeping(shared: &PrimaryShared) {
    let mut housekeepers: Vec<_> = shared
        .directories
        .iter()
        .map(|_| Housekeeper::new(0))
        .collect();
    let (mut last_checkpoint, mut last_seq) = (Instant::now(), 0);
    let (mut delay, mut has_failed_flush) = (LAZY_MTIME_DELAY, false);
    crate::os::sys::set_timer_slack(LAZY_MTIME_DELAY / 10);
    while !shared.is_stopping() {
        let due = shared.primary.checkpoints.due.wait(delay);
        if due {
            shared.primary.checkpoints.due.clear();
        }
        let is_secondary_waiting = due && shared.primary.checkpoints.take_from_secondary();
        // A checkpoint records the failed flush of a single file in the identity.
        let had_failed_flush = std::mem::replace(&mut has_failed_flush, shared.has_failed_flush());
        let due = due || has_failed_flush && !had_failed_flush;
        let (seq, _) = shared.primary.assigned_and_acked_seq();
        delay = housekeepers
            .iter_mut()
            .zip(&shared.directories)
            .map(|(housekeeper, directory)| {
                housekeeper.write_mtimes_and_trim_table(directory.objects(), seq)
            })
            .min()
            .unwrap_or(LAZY_MTIME_DELAY);
        let is_clearable =
            |directory: &PrimaryDirectory| directory.activity_log.has_clearable_regions();
        let has_work = || {
            // Visit every directory, because one checkpoint covers the changes of all.
            let changed = shared
                .directories
                .iter()
                .filter(|directory| directory.activity_log.take_changed_while_out_of_sync_flag())
                .count();
            changed > 0 || seq != last_seq || shared.directories.iter().any(is_clearable)
        };
        if due || last_checkpoint.elapsed() >= faults::checkpoint_interval() && has_work() {
            last_checkpoint = Instant::now();
            last_seq = seq;
            // The checkpoint consumes a sequence number, which must not trigger another checkpoint.
            if take_checkpoint(shared) && shared.primary.assigned_and_acked_seq().0 == seq + 1 {
                last_seq = seq + 1;
            }
        }
        if is_secondary_waiting {
            shared.primary.report_end_of_checkpoint();
        }
    }
}

/// Flushes both nodes and commits the object tables. Returns true if both nodes were flushed.
///
/// Dirty regions are cleared and the ID high-water mark (above which all objects count as dirty) is
/// raised only if the same session was in sync throughout, because recovery may rely only on data
/// that is on both nodes' disks.
fn take_checkpoint(shared: &PrimaryShared) -> bool {
    faults::block_while_held("checkpoint-start");
    let highest_ids = shared.highest_ids();
    faults::block_while_held("checkpoint-ids-read");
    let directories = || shared.directories.iter().zip(highest_ids.iter().copied());
    for (directory, highest_id) in directories() {
        directory.activity_log.end_epoch(highest_id);
    }
    wait_for_pre_checkpoint_operations(&shared.directories);
    let started = SystemTime::now();
    let mirrored = shared.in_sync_session_epoch();
    let (seq, _) = shared.primary.assigned_and_acked_seq();
    let (sender, remote_result) = bounded(1);
    let guard = shared.checkpoint_lock.lock();
    let number = shared.identity.lock().checkpoint + 1;
    shared
        .primary
        .request_secondary_flush(kind::SYNC_ALL, &highest_ids, number as u32, sender);
    drop(guard);
    let local_flush = shared.flush_backing_fs();
    let remote_flush = remote_result.recv_timeout(CHECKPOINT_TIMEOUT);
    let both_flushed = matches!(remote_flush, Ok(Ok(())))
        && mirrored.is_some()
        && shared.in_sync_session_epoch() == mirrored
        && renumber_if_overtaken(shared, number);
    faults::inject_fault_at("checkpoint");
    // Commit the object IDs in degraded mode too, because applications see them as inode numbers.
    let commit = |(directory, highest_id): (&PrimaryDirectory, ObjectId)| {
        let table = &directory.objects().table;
        table.commit(if both_flushed {
            highest_id
        } else {
            table.id_high_water()
        })
    };
    let committed = local_flush
        .map_err(std::io::Error::other)
        .and_then(|()| directories().try_for_each(commit));
    faults::inject_fault_at("checkpoint-committed");
    let record = |identity: &mut Identity| {
        identity.checkpoint = identity.checkpoint.max(number);
        identity.last_sync = Some(humantime::format_rfc3339_millis(started).to_string());
    };
    if !both_flushed {
        shared.identity.advance_revision();
    } else if let Err(err) = shared.store_identity(record) {
        tracing::error!(%err, "failed to record the checkpoint");
    }
    // A rollback by one revision is not detected, and no further checkpoint may follow.
    shared.identity.advance_revision();
    let trimmed = committed.and_then(|()| {
        shared
            .directories
            .iter()
            .filter(|_| both_flushed)
            .try_for_each(|directory| directory.activity_log.clear_regions_durable_up_to_seq(seq))
    });
    if let Err(err) = trimmed {
        tracing::error!(%err, "failed to trim the activity log");
    }
    both_flushed
}

/// Takes a light checkpoint if another one has used `number` while the disks were flushing. An
/// image of the secondary from that time must be behind before the activity logs stop covering it.
/// Returns false after a failure.
fn renumber_if_overtaken(shared: &PrimaryShared, number: u64) -> bool {
    let guard = shared.checkpoint_lock.lock();
    let is_overtaken = shared.identity.lock().checkpoint >= number;
    !is_overtaken || take_light_checkpoint(shared, &guard)
}

/// Waits until all operations that began before this checkpoint (in the activity logs' previous
/// epoch) have sequence numbers, so that the following flush covers them.
///
/// Otherwise, under continuous load, dirty regions would remain for one more checkpoint. That is
/// costly after an initial sync, when the whole tree is dirty.
pub(super) fn wait_for_pre_checkpoint_operations(directories: &[PrimaryDirectory]) {
    let deadline = Instant::now() + CHECKPOINT_SEQUENCE_TIMEOUT;
    for directory in directories {
        while !directory.activity_log.are_previous_epoch_ops_finished() && Instant::now() < deadline
        {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
