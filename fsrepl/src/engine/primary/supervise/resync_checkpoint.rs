//! The checkpoint that replaces the first one after a resync if the secondary leaves before that
//! has completed.
//!
//! The first checkpoint flushes the data of other programs too, so it can take long. Without this
//! replacement, the next resync would repeat the previous one, which after an initial sync means
//! comparing everything. The secondary's half is its flush for SYNC_DONE,
//! so it need not be present.

use super::checkpoint::wait_for_pre_checkpoint_operations;
use super::{PrimaryDirectory, PrimaryShared};
use crate::activity_log::ResyncEpoch;
use std::io;
use std::sync::atomic::Ordering::SeqCst;

/// The state that the secondary's flush at the end of a resync makes durable.
pub(super) struct ResyncCheckpoint {
    /// The ended epoch of each directory.
    epochs: Vec<ResyncEpoch>,
    /// The checkpoint number that the secondary records at the end of the resync.
    number: u64,
}

impl ResyncCheckpoint {
    /// Ends the epochs of all activity logs. Call it after the resync of the last directory and
    /// before SYNC_DONE is sent. Returns `None` if an operation of those epochs is still open, and
    /// may therefore follow SYNC_DONE.
    pub(super) fn begin(shared: &PrimaryShared) -> Option<ResyncCheckpoint> {
        let end_epoch = |directory: &PrimaryDirectory| {
            directory
                .activity_log
                .end_resync_epoch(directory.highest_id())
        };
        let epochs: Option<Vec<_>> = shared.directories.iter().map(end_epoch).collect();
        let epochs = epochs?;
        wait_for_pre_checkpoint_operations(&shared.directories);
        let is_drained = shared
            .directories
            .iter()
            .all(|directory| directory.activity_log.are_previous_epoch_ops_finished());
        let number = shared.identity.lock().checkpoint + 1;
        is_drained.then_some(ResyncCheckpoint { epochs, number })
    }

    /// Flushes this node and clears the resynced regions, unless a checkpoint has already done so.
    /// The secondary must have acknowledged SYNC_DONE, and no later session may have begun.
    pub(super) fn complete(self, shared: &PrimaryShared) {
        let is_pending = shared
            .directories
            .iter()
            .zip(&self.epochs)
            .any(|(directory, epoch)| directory.activity_log.is_resync_epoch_pending(*epoch));
        if is_pending
            && !shared.fenced.load(SeqCst)
            && let Err(err) = self.flush_and_clear(shared)
        {
            tracing::error!(%err, "failed to trim the activity log after the last resync");
        }
    }

    fn flush_and_clear(&self, shared: &PrimaryShared) -> io::Result<()> {
        let directories = || shared.directories.iter().zip(self.epochs.iter().copied());
        shared.flush_backing_fs().map_err(io::Error::other)?;
        for (directory, epoch) in directories() {
            directory.objects().table.commit(epoch.highest_id)?;
        }
        // The log no longer covers an image of the secondary from before the end of the resync. The
        // count of such an image is now too low, which causes a full comparison.
        shared
            .store_identity(|identity| identity.checkpoint = identity.checkpoint.max(self.number))
            .map_err(io::Error::other)?;
        shared.identity.advance_revision();
        directories()
            .try_for_each(|(directory, epoch)| directory.activity_log.clear_resync_epoch(epoch))
    }
}
