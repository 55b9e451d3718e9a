//! The primary's record of the flushes of one open object (ADR 108).

use crate::sys::Sys;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// What a flush makes durable. A greater kind includes a lesser one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlushKind {
    /// The data, and the metadata needed to read it, like fdatasync(2).
    Data,
    /// The data and all metadata, like fsync(2).
    Full,
}

/// Merges the concurrent flushes of one descriptor, and remembers the last synchronous write.
#[derive(Default)]
pub struct FlushState {
    last_ticket: AtomicU64,
    /// Held during a local flush. Its holder may take the object's lock.
    results: Mutex<FlushResults>,
    /// The change count of the object's lock at the latest completed synchronous write. A leaf lock.
    durable_write: Mutex<Option<(u64, FlushKind)>>,
}

/// The highest ticket that each outcome covers.
#[derive(Default)]
struct FlushResults {
    data: u64,
    full: u64,
    failed: Option<(u64, Errno)>,
}

impl FlushState {
    /// Returns a ticket that stands for all changes so far. The caller holds the object's lock.
    pub fn take_ticket(&self) -> u64 {
        self.last_ticket.fetch_add(1, SeqCst) + 1
    }

    /// Calls `flush`, unless another flush has already covered `ticket`.
    ///
    /// The kernel reports a writeback error only once per descriptor, whichever write it affects.
    /// A failure therefore applies to all outstanding tickets. `lock_object` waits for a write that
    /// has been applied but has no ticket yet.
    pub fn flush_through<Guard>(
        &self,
        ticket: u64,
        kind: FlushKind,
        flush: impl FnOnce() -> Sys<()>,
        lock_object: impl FnOnce() -> Guard,
    ) -> Sys<()> {
        let mut results = self.results.lock();
        if let Some((_, err)) = results.failed.filter(|(last, _)| ticket <= *last) {
            return Err(err);
        }
        if ticket <= results.full || kind == FlushKind::Data && ticket <= results.data {
            return Ok(());
        }
        let covered = self.last_ticket.load(SeqCst);
        let result = flush();
        match (result, kind) {
            (Ok(()), FlushKind::Data) => results.data = covered,
            (Ok(()), FlushKind::Full) => results.full = covered,
            (Err(err), _) => {
                let _guard = lock_object();
                results.failed = Some((self.last_ticket.load(SeqCst), err));
            }
        }
        result
    }

    /// Records that the write with this change count, and everything before it, is as durable as an
    /// `fsync` would make it.
    pub fn record_durable_write(&self, change_count: u64, kind: FlushKind) {
        let mut latest = self.durable_write.lock();
        *latest = (*latest).max(Some((change_count, kind)));
    }

    /// Returns true if the latest change was a write whose flush has completed and included `kind`.
    pub fn is_durable(&self, change_count: u64, kind: FlushKind) -> bool {
        let latest = *self.durable_write.lock();
        latest.is_some_and(|(count, flushed)| count == change_count && flushed >= kind)
    }
}

#[cfg(test)]
mod tests {
    use super::FlushKind::{Data, Full};
    use super::*;

    /// Returns true if the ticket needed a flush of its own.
    fn flush(state: &FlushState, ticket: u64, kind: FlushKind) -> Sys<bool> {
        let mut has_flushed = false;
        let flush = || {
            has_flushed = true;
            Ok(())
        };
        state.flush_through(ticket, kind, flush, || ())?;
        Ok(has_flushed)
    }

    #[test]
    fn flush_covers_only_earlier_tickets_of_no_greater_kind() {
        let state = FlushState::default();
        let [first, second, third] = [(); 3].map(|()| state.take_ticket());
        let mut during = 0;
        let overlap = || {
            during = state.take_ticket();
            Ok(())
        };
        state.flush_through(first, Data, overlap, || ()).unwrap();
        assert_eq!(flush(&state, second, Data), Ok(false));
        assert_eq!(flush(&state, during, Data), Ok(true));
        assert_eq!(flush(&state, third, Full), Ok(true));
    }

    #[test]
    fn failure_reaches_every_write_that_it_may_have_affected() {
        let state = FlushState::default();
        let [first, second] = [(); 2].map(|()| state.take_ticket());
        let mut late = 0;
        let finish_write = || late = state.take_ticket();
        let result = state.flush_through(first, Data, || Err(Errno::IO), finish_write);
        assert_eq!(result, Err(Errno::IO));
        assert_eq!(flush(&state, state.take_ticket(), Full), Ok(true));
        assert_eq!(flush(&state, second, Data), Err(Errno::IO));
        assert_eq!(flush(&state, late, Data), Err(Errno::IO));
    }
}
