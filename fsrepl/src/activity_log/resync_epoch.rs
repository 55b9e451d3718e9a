//! Clears the regions that a resync has repaired, even if the secondary has disconnected since.
//!
//! The primary ends an epoch just before the secondary's final flush of a resync. That flush then
//! covers all operations of the epoch, whatever happens to the session afterwards, and only the
//! primary's own flush remains.

use super::ActivityLog;
use super::set::Epoch;
use crate::id::ObjectId;
use std::io;

/// An epoch that ended when a resync had sent all of its data.
#[derive(Clone, Copy, Debug)]
pub struct ResyncEpoch {
    epoch: Epoch,
    /// The highest object ID that was assigned when the epoch ended.
    pub highest_id: ObjectId,
}

impl ActivityLog {
    /// Ends the current epoch after a resync has repaired all dirty regions, and while every new
    /// operation is replicated. Returns `None` if an earlier epoch still has open operations.
    pub fn end_resync_epoch(&self, highest_id: ObjectId) -> Option<ResyncEpoch> {
        let mut core = self.core.lock();
        self.record_max_seq_once_epoch_ops_finish(&mut core);
        if core.draining.is_some() || core.closed {
            return None;
        }
        let epoch = self.open_ops.current_epoch();
        core.resynced = true;
        self.begin_next_epoch(&mut core, highest_id);
        Some(ResyncEpoch { epoch, highest_id })
    }

    /// Returns true if the regions of `resync` can be cleared and no checkpoint has done so.
    pub fn is_resync_epoch_pending(&self, resync: ResyncEpoch) -> bool {
        let core = self.core.lock();
        !core.closed
            && !self.open_ops.has_op_with_unknown_disk_effect()
            && core.stable_epoch < Some(resync.epoch)
    }

    /// Clears the regions that no operation has used since `resync` ended.
    ///
    /// All operations of that epoch must have finished before both disks began a successful flush,
    /// and no other session may have begun since.
    pub fn clear_resync_epoch(&self, resync: ResyncEpoch) -> io::Result<()> {
        let ResyncEpoch { epoch, highest_id } = resync;
        let mut core = self.core.lock();
        if core.closed || self.open_ops.has_op_with_unknown_disk_effect() {
            return Ok(());
        }
        core.drained.retain(|drained| drained.epoch > epoch);
        core.stable_epoch = core.stable_epoch.max(Some(epoch));
        self.block_map.lock().expire(epoch);
        core.high_water = core.high_water.max(highest_id);
        core.set
            .clear_regions_flushed_on_both_nodes(epoch, epoch, &mut &self.index);
        self.flush_all(core)
    }
}
