//! Observations that the keepalive thread reads without a lock to detect and explain a failure. No
//! completion depends on them.

use crate::sync::{AtomicU64, AtomicUsize, Instant};
use fsrepl_net::transport::TcpSendStats;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

/// The times of the last receive and the last send, measured from the creation of this value.
///
/// Invariant: both are reset when a session starts, so the time without a connection does not count
/// as silence.
pub(super) struct TrafficTimes {
    start: Instant,
    last_received_micros: AtomicU64,
    last_sent_micros: AtomicU64,
}

impl TrafficTimes {
    pub fn start() -> TrafficTimes {
        TrafficTimes {
            start: Instant::now(),
            last_received_micros: AtomicU64::new(0),
            last_sent_micros: AtomicU64::new(0),
        }
    }

    pub fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub fn reset(&self) {
        self.record_receive();
        self.record_send();
    }

    pub fn record_receive(&self) {
        self.last_received_micros.store(self.now_micros(), SeqCst);
    }

    pub fn record_send(&self) {
        self.last_sent_micros.store(self.now_micros(), SeqCst);
    }

    pub fn last_receive_and_send(&self) -> (Duration, Duration) {
        (
            Duration::from_micros(self.last_received_micros.load(SeqCst)),
            Duration::from_micros(self.last_sent_micros.load(SeqCst)),
        )
    }

    fn now_micros(&self) -> u64 {
        self.now().as_micros() as u64
    }
}

/// The suspicion of an MTU black hole. The value is 0 if there is none, and otherwise 1 plus the
/// number of bytes that TCP had acknowledged when the suspicion arose.
///
/// Invariant: it describes the latest connection, because it is cleared after the previous
/// connection's acknowledgement thread has exited.
#[derive(Default)]
pub(super) struct MtuStall(AtomicU64);

impl MtuStall {
    /// Records the secondary's report that it has received nothing. A black hole is suspected if
    /// `flow` shows that TCP is retransmitting.
    pub fn suspect_black_hole_if_retransmitting(&self, flow: Option<TcpSendStats>) {
        let stalled = flow.filter(|flow| flow.has_unacked && flow.retransmits > 0);
        self.0
            .store(stalled.map_or(0, |flow| flow.bytes_acked + 1), SeqCst);
    }

    pub fn clear(&self) {
        self.0.store(0, SeqCst);
    }

    /// Returns the number of bytes that TCP had acknowledged when the suspicion arose.
    pub fn suspected_at(&self) -> Option<u64> {
        self.0.load(SeqCst).checked_sub(1)
    }
}

/// The number of requests that may be blocked on the stream lock or on adding an operation to the
/// send queue.
///
/// Invariant: a request is counted from before it blocks until after it resumes.
#[derive(Default)]
pub(super) struct BlockedRequests(AtomicUsize);

impl BlockedRequests {
    /// Counts the calling request as blocked while `wait` runs.
    pub fn count_as_blocked_during<T>(&self, wait: impl FnOnce() -> T) -> T {
        self.0.fetch_add(1, SeqCst);
        let outcome = wait();
        self.0.fetch_sub(1, SeqCst);
        outcome
    }

    pub fn is_empty(&self) -> bool {
        self.0.load(SeqCst) == 0
    }
}
