//! Requests for an immediate checkpoint, from this node or from a secondary that is stopping, and
//! for a light checkpoint after a flush. No completion depends on this.

use super::Primary;
use crate::event_flag::EventFlag;
use crate::id::Seq;
use crate::op::{self, kind};
use fsrepl_net::wire::Header;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

/// The pending requests for a checkpoint.
#[derive(Default)]
pub struct CheckpointRequests {
    /// Set to request an immediate checkpoint.
    pub due: EventFlag,
    /// Set when the secondary has acknowledged a flush, which a light checkpoint must follow.
    pub flushed: EventFlag,
    /// The last flush that was sent, apart from checkpoints.
    last_flush: AtomicU64,
    is_secondary_waiting: AtomicBool,
}

impl CheckpointRequests {
    pub(super) fn record_sent_flush(&self, seq: Seq) {
        self.last_flush.store(seq, SeqCst);
    }

    /// Notes that the operations in `stable` are on the secondary's disk. Those after the last
    /// flush are checkpoints, which must not cause further ones.
    pub(super) fn record_stable(&self, mut stable: impl Iterator<Item = Seq>) {
        if stable.any(|seq| seq <= self.last_flush.load(SeqCst)) {
            self.flushed.set();
        }
    }

    pub(super) fn add_from_secondary(&self) {
        self.is_secondary_waiting.store(true, SeqCst);
        self.due.set();
    }

    /// Returns true, once, if the secondary waits for a checkpoint that begins after this call.
    pub fn take_from_secondary(&self) -> bool {
        self.is_secondary_waiting.swap(false, SeqCst)
    }
}

impl Primary {
    /// Tells the secondary that the checkpoint that it requested has ended, successfully or not.
    pub fn report_end_of_checkpoint(&self) {
        let ping = Header::new(kind::PING).with_sequence(0, self.acks.acked());
        self.send_if_in_sync(ping.with_kind_specific_fields(op::STOP_CHECKPOINT, 0));
    }
}
