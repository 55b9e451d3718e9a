//! Gives access to the current connection without the stream lock, whose holder may be blocked on a
//! full send queue.

use crate::replica::mode::Reason;
use crate::sync::Mutex;
use fsrepl_net::transport::{SendQueue, TransportStatus};
use std::sync::Arc;

/// The send queue of the current connection, and the reason for closing it.
///
/// Invariants: the queue is attached and detached only under the stream lock, together with the
/// stream's own reference. The first close reason is retained, and never applies to a later
/// connection. No method blocks.
#[derive(Default)]
pub(super) struct CurrentConnection(Mutex<State>);

#[derive(Default)]
struct State {
    queue: Option<Arc<SendQueue>>,
    close_reason: Option<Reason>,
}

impl CurrentConnection {
    pub fn attach(&self, queue: Arc<SendQueue>) {
        *self.0.lock() = State {
            queue: Some(queue),
            close_reason: None,
        };
    }

    /// Detaches the connection, and returns the first reason that was given for closing it.
    pub fn detach(&self) -> Option<Reason> {
        std::mem::take(&mut *self.0.lock()).close_reason
    }

    /// Records `reason`, unless `queue` is no longer current or already has a reason.
    pub fn record_close_reason(&self, queue: &Arc<SendQueue>, reason: Reason) {
        let mut state = self.0.lock();
        if is_same_queue(state.queue.as_ref(), queue) {
            state.close_reason.get_or_insert(reason);
        }
    }

    pub fn queue(&self) -> Option<Arc<SendQueue>> {
        self.0.lock().queue.clone()
    }

    pub fn is_connected(&self) -> bool {
        self.0.lock().queue.is_some()
    }

    pub fn transport(&self) -> Option<TransportStatus> {
        Some(self.0.lock().queue.as_ref()?.link().transport())
    }
}

/// Returns true if `current` is `queue`.
pub(super) fn is_same_queue(current: Option<&Arc<SendQueue>>, queue: &Arc<SendQueue>) -> bool {
    current.is_some_and(|current| Arc::ptr_eq(current, queue))
}
