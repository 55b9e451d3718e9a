//! Light checkpoints, which make the checkpoint number follow the application's flushes.
//!
//! A disk image that lacks a flush thus has a lower number than its peer within about a second, and
//! loses the election. A light checkpoint only records the next number, first on the secondary, and
//! flushes no data. It begins after the secondary has acknowledged a flush, so no commit waits for
//! it, and unacknowledged writes put neither node ahead.

use super::PrimaryShared;
use crate::faults;
use crate::identity::CheckpointRecord;
use crate::limits::{CHECKPOINT_INTERVAL, CHECKPOINT_TIMEOUT};
use crate::os::reserve::DiskError;
use crossbeam::channel::bounded;
use fsrepl_types::identity::Activity;
use parking_lot::MutexGuard;
use std::sync::atomic::Ordering::SeqCst;

/// The number of light checkpoints that follow the last flush. A crash can leave the primary one
/// behind, so only a difference of two proves that its disk is an image.
const CHECKPOINTS_AFTER_FLUSH: u32 = 2;

/// Takes light checkpoints after flushes, until the engine stops.
pub(super) fn follow_flushes(shared: &PrimaryShared) {
    let flushed = &shared.primary.checkpoints.flushed;
    let mut remaining = 0;
    while !shared.is_stopping() {
        std::thread::sleep(faults::light_checkpoint_interval());
        while remaining == 0 && !flushed.wait(CHECKPOINT_INTERVAL) {}
        if flushed.take() {
            remaining = CHECKPOINTS_AFTER_FLUSH;
        }

        // A failure ends the session, and the next generation then orders the replicas.
        take_light_checkpoint(shared, &shared.checkpoint_lock.lock());
        remaining -= 1;
    }
}

/// Records the next checkpoint number on both nodes. Returns false if the pair is not in sync, or
/// if a node has failed to record it. `_guard` holds [`PrimaryShared::checkpoint_lock`].
pub(super) fn take_light_checkpoint(shared: &PrimaryShared, _guard: &MutexGuard<'_, ()>) -> bool {
    let Some(epoch) = shared.in_sync_session_epoch() else {
        return false;
    };
    // The end of a resync takes the next number itself.
    if shared.is_resyncing.load(SeqCst) {
        return false;
    }
    let identity = shared.identity.lock().clone();
    if !matches!(identity.state.last_activity(), Some(Activity::Mirrored(..))) {
        return false;
    }

    let number = identity.checkpoint + 1;
    let high_water = shared.list_id_high_water();
    let (sender, reply) = bounded(1);
    shared
        .primary
        .request_light_checkpoint(&high_water, number as u32, sender);
    let is_acknowledged = matches!(reply.recv_timeout(CHECKPOINT_TIMEOUT), Ok(Ok(())));
    // The request also completes when this node continues without the secondary.
    if !is_acknowledged || shared.in_sync_session_epoch() != Some(epoch) {
        return false;
    }

    record_on_primary(shared, CheckpointRecord::new(&identity, number))
}

fn record_on_primary(shared: &PrimaryShared, record: CheckpointRecord) -> bool {
    match shared.identity.write_checkpoint(record) {
        Ok(()) => {
            shared.identity.publish_checkpoint(record);
            // The daemon passes the number on to the witness.
            shared.status.notify_watchers();
            true
        }
        // Storing the identity would risk the reserve, which continuing alone needs. This node
        // stays one behind, as after a crash, and the next attempt repeats the number.
        Err(err) if err.is_out_of_space() => false,
        Err(_) => shared
            .store_identity(|identity| identity.checkpoint = record.advance(identity))
            .inspect_err(|err| tracing::error!(%err, "failed to record the checkpoint"))
            .is_ok(),
    }
}
