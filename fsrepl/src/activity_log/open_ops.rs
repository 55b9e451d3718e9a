//! Tracks the operations that have marked their regions but have no sequence number yet.
//!
//! An operation marks its regions before it modifies the tree and gets its sequence number
//! afterwards. When a region is marked, the last sequence number that will depend on it is
//! therefore unknown.
//!
//! To bound it, time is divided into epochs, and each operation belongs to the epoch in which it
//! began. Once an epoch has ended and all its operations have finished, the highest sequence number
//! assigned so far bounds all of them. Regions last used in that epoch can be cleared when that
//! number is stable.

use super::set::Epoch;
use crate::id::Seq;
use crossbeam::utils::CachePadded;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// Counts open operations per epoch. Only the current and the previous epoch can have open
/// operations.
pub struct OpenOps {
    epoch: CachePadded<AtomicU64>,
    open: [CachePadded<AtomicU64>; 2],
    highest_seq: CachePadded<AtomicU64>,
    unknown_outcome: AtomicBool,
}

impl OpenOps {
    /// Creates a tracker in epoch 1. Epoch 0 is reserved for regions recovered from disk.
    pub fn new() -> OpenOps {
        OpenOps {
            epoch: CachePadded::new(AtomicU64::new(1)),
            open: Default::default(),
            highest_seq: Default::default(),
            unknown_outcome: AtomicBool::new(false),
        }
    }

    /// Registers a new operation and returns its epoch.
    pub fn register_op(&self) -> Epoch {
        loop {
            let epoch = self.epoch.load(SeqCst);
            let open = &self.open[(epoch & 1) as usize];
            open.fetch_add(1, SeqCst);
            // Retry if the epoch (checkpoint interval) ended in the meantime: a checkpoint may
            // already have concluded that all its operations are finished, without counting this
            // one.
            if self.epoch.load(SeqCst) == epoch {
                return epoch;
            }
            open.fetch_sub(1, SeqCst);
        }
    }

    /// Unregisters an operation. `seq` is its sequence number, or 0 if it modified nothing.
    pub fn unregister_op(&self, epoch: Epoch, seq: Seq) {
        if seq != 0 {
            self.raise_highest_seq(seq);
        }
        self.open[(epoch & 1) as usize].fetch_sub(1, SeqCst);
    }

    /// Records that sequence numbers up to `seq` may have been assigned.
    pub fn raise_highest_seq(&self, seq: Seq) {
        if self.highest_seq.load(SeqCst) < seq {
            self.highest_seq.fetch_max(seq, SeqCst);
        }
    }

    /// Records that an operation ended with an unknown outcome. No region may be cleared
    /// afterwards.
    pub fn record_op_with_unknown_disk_effect(&self) {
        self.unknown_outcome.store(true, SeqCst);
    }

    /// Returns true if any operation ended with an unknown outcome.
    pub fn has_op_with_unknown_disk_effect(&self) -> bool {
        self.unknown_outcome.load(SeqCst)
    }

    /// Returns the epoch that new operations join.
    pub fn current_epoch(&self) -> Epoch {
        self.epoch.load(SeqCst)
    }

    /// Ends the current epoch. All operations of the previous one must have finished.
    pub fn advance_epoch(&self) {
        self.epoch.fetch_add(1, SeqCst);
    }

    /// Returns an upper bound on the sequence numbers of an ended epoch, or `None` while it has
    /// open operations.
    pub fn seq_upper_bound(&self, epoch: Epoch) -> Option<Seq> {
        debug_assert!(epoch < self.current_epoch());
        (self.open[(epoch & 1) as usize].load(SeqCst) == 0).then(|| self.highest_seq.load(SeqCst))
    }

    /// Returns true if no operation is open.
    pub fn is_idle(&self) -> bool {
        self.open.iter().all(|o| o.load(SeqCst) == 0)
    }

    /// Returns the highest sequence number assigned so far.
    pub fn highest_seq(&self) -> Seq {
        self.highest_seq.load(SeqCst)
    }
}
