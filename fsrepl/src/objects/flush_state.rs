//! The flushes of one open object: their errors, and the changes that they have covered. This
//! module performs no I/O.

use crate::os::sys::Sys;
use crate::sync::{AtomicU64, Mutex};
use rustix::io::Errno;
use std::sync::atomic::Ordering::SeqCst;

/// What a flush makes durable. A greater kind includes a lesser one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlushKind {
    /// The data, and the metadata needed to read it, like fdatasync(2).
    Data,
    /// The data and all metadata, like fsync(2).
    Full,
}

/// The number of flushes that had failed when a request began.
#[derive(Clone, Copy, Debug)]
pub struct FlushTicket(u64);

/// Distributes the writeback errors of one descriptor to all requests that they may affect.
///
/// The kernel reports such an error only once for each descriptor, whichever write it belongs to.
#[derive(Default)]
pub struct FlushErrors {
    count: AtomicU64,
    /// The value of `count` at the last call of [`FlushErrors::mark_reported`].
    reported: AtomicU64,
    /// Locked from before a flush takes an error from the descriptor until it is recorded here.
    flushing: Mutex<()>,
    /// Locked likewise by [`FlushErrors::poll`], which must not wait for a flush.
    latest: Mutex<Option<Errno>>,
}

impl FlushErrors {
    /// Returns a ticket for a request. Take it before the request writes anything.
    pub fn take_ticket(&self) -> FlushTicket {
        FlushTicket(self.count.load(SeqCst))
    }

    /// Returns a ticket for a flush that covers earlier writes. It fails because of any error since
    /// the last call of [`FlushErrors::mark_reported`], even if another request has taken that.
    pub fn take_ticket_for_earlier_writes(&self) -> FlushTicket {
        FlushTicket(self.reported.load(SeqCst))
    }

    /// Returns true if a flush has failed since `ticket` was taken.
    pub fn has_failed_since(&self, ticket: FlushTicket) -> bool {
        self.count.load(SeqCst) != ticket.0
    }

    /// Marks all recorded errors as reported, so that they do not fail later flushes.
    pub fn mark_reported(&self) {
        self.reported.fetch_max(self.count.load(SeqCst), SeqCst);
    }

    /// Records the error of `take_error`, which must not block, for running and later flushes.
    pub fn poll(&self, take_error: impl FnOnce() -> Sys<()>) {
        let mut latest = self.latest.lock();
        self.record(&mut latest, take_error());
    }

    fn record(&self, latest: &mut Option<Errno>, result: Sys<()>) {
        if let Err(err) = result {
            *latest = Some(err);
            self.count.fetch_add(1, SeqCst);
        }
    }

    /// Calls `take_error`, which must return any writeback error that the descriptor has not
    /// reported yet. Also fails if another call has failed since `ticket` was taken.
    pub fn check(&self, ticket: FlushTicket, take_error: impl FnOnce() -> Sys<()>) -> Sys<()> {
        let _flushing = self.flushing.lock();
        let result = take_error();
        let mut latest = self.latest.lock();
        self.record(&mut latest, result);
        let has_failed = self.has_failed_since(ticket);
        latest.filter(|_| has_failed).map_or(Ok(()), Err)
    }
}

/// The primary's record of which changes need no further flush. A change is identified by the
/// change count of the object's lock, so any change that is not recorded here counts as unflushed.
#[derive(Default)]
pub struct FlushHistory {
    last_synchronous_write: Option<u64>,
    /// The last change before `last_synchronous_write` that was not a synchronous write.
    last_other_change: u64,
    /// The last changes that completed flushes of the whole file have covered on both nodes.
    data_flushed: Option<u64>,
    fully_flushed: Option<u64>,
}

impl FlushHistory {
    /// Records a write that is acknowledged only after a flush. Returns true if no earlier change
    /// depends on that flush, which may then be limited to the written range.
    pub fn record_synchronous_write(&mut self, change: u64) -> bool {
        let is_range_sufficient = self.is_durable(change - 1, FlushKind::Data);
        if self.last_synchronous_write.replace(change) != Some(change - 1) {
            self.last_other_change = change - 1;
        }
        is_range_sufficient
    }

    /// Records that a flush of the whole file, which began after `change`, has completed.
    pub fn record_flush(&mut self, change: u64, kind: FlushKind) {
        self.data_flushed = self.data_flushed.max(Some(change));
        if kind == FlushKind::Full {
            self.fully_flushed = self.fully_flushed.max(Some(change));
        }
    }

    /// Returns true if a flush of `kind` has nothing to do for any acknowledged change up to
    /// `last_change`. A synchronous write that is still being flushed has not been acknowledged.
    pub fn is_durable(&self, last_change: u64, kind: FlushKind) -> bool {
        match kind {
            FlushKind::Data => {
                self.last_synchronous_write == Some(last_change)
                    && self.data_flushed > Some(self.last_other_change)
            }
            FlushKind::Full => self.fully_flushed == Some(last_change),
        }
    }
}
