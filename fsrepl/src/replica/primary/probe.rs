//! Measures when the secondary last flushed something that it received on the ordered connection.
//! No completion depends on this.

use super::{Mode, Primary};
use crate::op::kind;
use fsrepl_net::wire::Header;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

impl Primary {
    /// Sends a probe behind all earlier operations, if the pair is in sync. Blocks while the stream
    /// is locked or the send queue is full.
    pub fn send_probe(&self) {
        self.send_if_in_sync(Header::new(kind::PROBE));
    }

    /// Like [`Primary::send_probe`], for any frame that is not an operation.
    pub(super) fn send_if_in_sync(&self, mut header: Header) {
        let mut stream = self.stream.lock();
        let Some(queue) = stream.queue.clone() else {
            return;
        };
        if stream.mode == Mode::Mirror
            && self
                .append_frame(&mut stream, &mut header, &[], &[])
                .is_ok()
        {
            drop(stream);
            queue.flush();
        }
    }

    /// Records that the secondary has just reported a flush or a completed probe.
    pub(super) fn record_secondary_flush(&self) {
        let now = self.time_since_start().as_micros() as u64;
        self.counters.last_flush_micros.store(now, SeqCst);
    }

    /// Returns the time since the secondary last reported a flush, or `None` if it never has. Does
    /// not block.
    pub fn secondary_flush_age(&self) -> Option<Duration> {
        let flushed_at = Duration::from_micros(self.counters.last_flush_micros.load(SeqCst));
        (!flushed_at.is_zero()).then(|| self.time_since_start().saturating_sub(flushed_at))
    }

    /// Returns the number of probes that the secondary has completed. Unlike another flush, a probe
    /// covers the disks of all directories. Does not block.
    pub fn count_completed_probes(&self) -> u64 {
        self.counters.completed_probes.load(SeqCst)
    }

    /// Waits for the next acknowledgement, for at most `timeout`.
    pub fn wait_for_next_ack(&self, timeout: Duration) {
        self.acks.wait_for_progress(timeout);
    }
}
