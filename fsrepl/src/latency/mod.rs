//! Measures the application's commits in this process, which serves one module (ADR 152).
//!
//! The start of a request and the times in an acknowledgement reach a [`CommitTimer`] through the
//! thread that handles them, so that the layers in between need not pass them on.

mod statistics;
mod stopwatch;

pub use stopwatch::Stopwatch;

use fsrepl_types::latency::{CommitLatency, Histogram};
use parking_lot::Mutex;
use statistics::Statistics;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

static START: LazyLock<Instant> = LazyLock::new(Instant::now);
/// This is a leaf lock.
static STATISTICS: LazyLock<Mutex<Statistics>> = LazyLock::new(Mutex::default);

thread_local! {
    /// Runs since the arrival of the request that this thread is serving.
    pub static REQUEST_TIME: Cell<Option<Stopwatch>> = const { Cell::new(None) };
    /// The times of the acknowledgement whose completions this thread is running.
    pub static ACK_TIMES: Cell<Option<AckTimes>> = const { Cell::new(None) };
}

/// The parts of the wait for an acknowledgement that are not due to the network.
#[derive(Clone, Copy)]
pub struct AckTimes {
    pub peer_disk: Duration,
    pub peer_cpu_wait: Duration,
    /// Started when this node received the acknowledgement.
    pub receipt: Stopwatch,
}

/// Returns the recent means, unless the module is idle, and the histograms by the name of the part.
pub(crate) fn report() -> (Option<CommitLatency>, BTreeMap<String, Histogram>) {
    STATISTICS.lock().report(START.elapsed())
}

/// Times a commit: its preparation, and then the local flush and the secondary's part, which
/// overlap.
pub(crate) struct CommitTimer {
    preparation: Stopwatch,
    sent_at: Instant,
    flush: Stopwatch,
    ack: Option<AckTimes>,
}

impl CommitTimer {
    /// Ends the preparation of this thread's request, which includes any write to the backing file.
    pub fn start() -> CommitTimer {
        let mut preparation = REQUEST_TIME.take().unwrap_or_else(Stopwatch::start);
        if !preparation.cpu_wait.is_zero() {
            // The thread may also have waited while another one served the previous commit.
            let last_commit = *START + STATISTICS.lock().last_commit();
            let pause = preparation.read_at() - last_commit;
            preparation.cpu_wait = preparation.cpu_wait.min(pause);
        }
        preparation.update();
        let mut flush = preparation;
        flush.busy = Duration::ZERO;
        CommitTimer {
            preparation,
            sent_at: flush.read_at(),
            flush,
            ack: None,
        }
    }

    /// Records that the operation has been sent, and that the local flush begins.
    pub fn begin_flush(&mut self) {
        self.flush = Stopwatch::start();
        self.sent_at = self.flush.read_at();
    }

    pub fn end_flush(&mut self) {
        self.flush.update();
    }

    /// Records the end of the wait for the secondary, if there was one.
    pub fn end_replication(&mut self) {
        self.ack = ACK_TIMES.get();
    }

    /// Adds the commit to the statistics.
    pub fn finish(&self) {
        let (now, preparation) = (Instant::now(), self.preparation);
        let elapsed = now - preparation.read_at();
        // The peer's times are not trusted, and may include its work on earlier operations.
        let peer_disk = self.ack.map(|ack| ack.peer_disk.min(elapsed));
        let network = self.ack.map(|ack| {
            let explained = ack.peer_disk + ack.peer_cpu_wait + ack.receipt.cpu_wait;
            (ack.receipt.read_at() - self.sent_at).saturating_sub(explained)
        });
        let remote: Duration = network.into_iter().chain(peer_disk).sum();
        let total = preparation.cpu_wait + preparation.busy + elapsed;
        let local = preparation.busy + self.flush.busy;
        let other = total.saturating_sub(local.max(preparation.busy + remote));
        let parts = [Some(total), Some(local), network, peer_disk, Some(other)];
        STATISTICS.lock().add(now - *START, parts);
    }
}
