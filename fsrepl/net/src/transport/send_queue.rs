//! An ordered, bounded queue of outgoing bytes that several threads share.
//!
//! A writer appends its frames and calls [`SendQueue::flush`]. If no send is in progress, the
//! writer sends the whole queue itself, without blocking, which avoids a thread switch on the
//! common path. Otherwise it returns at once, and the current sender includes its frames in the
//! next submission. This is flat combining (Hendler, Incze, Shavit and Tzafrir, 2010).
//!
//! If the socket accepts only part of a batch, the queue's own thread sends the rest. Writers
//! block only when the queue is full.
//!
//! Invariant: there is exactly one [`Batch`], and only its holder sends. A batch is refilled only
//! after all its bytes have been sent, so bytes leave in the order in which they were appended.

use super::Link;
use crate::limits::{INLINE_SENDS, SEND_DELAY, SEND_QUEUE_BYTES};
use crate::sync::{Condvar, Instant, Mutex, MutexGuard, thread};
use std::io;
use std::sync::Arc;

/// The sending side of a connection with several writers. See the module documentation.
pub struct SendQueue {
    link: Arc<Link>,
    state: Mutex<State>,
    /// Wakes the background thread.
    work_available: Condvar,
    /// Wakes writers that wait for capacity.
    capacity_available: Condvar,
}

#[derive(Default)]
struct State {
    /// Bytes that have been appended and are not yet part of the batch.
    pending: Vec<u8>,
    /// `pending` must be sent as soon as the current send completes.
    flush_requested: bool,
    /// Holds the queue's only `Batch` while no send is in progress.
    idle: Option<Batch>,
    /// Holds the `Batch` that a writer could not finish, until the background thread takes it.
    handed_over: Option<Batch>,
    /// When the background thread next flushes delayed bytes; `None` while there are no writes.
    timer: Option<Instant>,
    /// True if a flush has been delayed since the timer was set.
    has_delayed_flush: bool,
    is_closed: bool,
    /// The send error that closed the queue.
    error: Option<io::Error>,
}

/// The bytes being sent. Holding the batch is the permission to send.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    sent: usize,
}

impl Batch {
    fn unsent(&self) -> &[u8] {
        &self.bytes[self.sent..]
    }
}

impl SendQueue {
    /// Creates a queue for `link`, and starts a thread that runs until [`SendQueue::close`].
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub fn start(link: Arc<Link>) -> io::Result<Arc<SendQueue>> {
        let queue = Arc::new(SendQueue {
            link,
            state: Mutex::new(State {
                idle: Some(Batch::default()),
                ..State::default()
            }),
            work_available: Condvar::new(),
            capacity_available: Condvar::new(),
        });
        let background = queue.clone();
        thread::Builder::new()
            .name("send".into())
            .spawn(move || background.run_background_sender())?;
        Ok(queue)
    }

    /// Returns the connection.
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// Calls `write` to append to the queue, and returns its result. The bytes are sent by the
    /// next flush, or discarded if the queue is closed.
    ///
    /// Blocks while [`SEND_QUEUE_BYTES`] or more are pending. `write` runs under the queue's lock.
    pub fn append<T>(&self, write: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        let mut state = self.state.lock();
        while state.pending.len() >= SEND_QUEUE_BYTES {
            if state.flush_requested {
                self.capacity_available.wait(&mut state);
            } else {
                self.flush_locked(&mut state);
            }
        }
        let result = write(&mut state.pending);
        if state.is_closed {
            state.pending.clear();
        }
        result
    }

    /// Starts sending everything appended so far. Never waits for the peer.
    ///
    /// A send error closes the queue and the connection; see [`SendQueue::take_error`].
    pub fn flush(&self) {
        self.flush_locked(&mut self.state.lock());
    }

    /// Flushes within [`SEND_DELAY`], so that a stream of small writes is sent in few segments.
    /// The first write after an idle period is flushed immediately.
    pub fn flush_soon(&self) {
        let mut state = self.state.lock();
        if state.timer.is_some() {
            state.has_delayed_flush = true;
        } else {
            state.timer = Some(Instant::now() + SEND_DELAY);
            self.flush_locked(&mut state);
            self.work_available.notify_one();
        }
    }

    /// Returns true if no send is in progress and [`SendQueue::append`] would not block.
    pub fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.idle.is_some() && state.pending.len() < SEND_QUEUE_BYTES
    }

    /// Shuts the connection down, discards unsent bytes and releases blocked writers.
    pub fn close(&self) {
        self.close_locked(&mut self.state.lock(), None);
    }

    /// Returns the send error that closed the queue, if there was one.
    pub fn take_error(&self) -> Option<io::Error> {
        self.state.lock().error.take()
    }

    fn flush_locked(&self, state: &mut MutexGuard<'_, State>) {
        if state.pending.is_empty() {
            return;
        }
        state.flush_requested = true;
        let Some(mut batch) = state.idle.take() else {
            return;
        };
        // The number of sends is bounded, because the calling thread has a file system request of
        // its own to finish.
        for _ in 0..INLINE_SENDS {
            self.refill_batch(state, &mut batch);
            match MutexGuard::unlocked(state, || self.link.try_send(batch.unsent())) {
                Ok(sent) => batch.sent += sent,
                Err(err) => return self.close_locked(state, Some(err)),
            }
            if !batch.unsent().is_empty() {
                break;
            }
            if !state.flush_requested {
                state.idle = Some(batch);
                return;
            }
        }
        state.handed_over = Some(batch);
        self.work_available.notify_one();
    }

    /// Moves the pending bytes into `batch`, which must have been sent completely.
    fn refill_batch(&self, state: &mut State, batch: &mut Batch) {
        debug_assert!(batch.unsent().is_empty());
        batch.bytes.clear();
        batch.sent = 0;
        std::mem::swap(&mut batch.bytes, &mut state.pending);
        state.flush_requested = false;
        self.capacity_available.notify_all();
    }

    fn close_locked(&self, state: &mut State, error: Option<io::Error>) {
        if state.is_closed {
            return;
        }
        state.is_closed = true;
        state.error = error;
        state.pending = Vec::new();
        state.flush_requested = false;
        self.link.shutdown();
        self.work_available.notify_one();
        self.capacity_available.notify_all();
    }

    /// The background thread: completes sends that would block, and flushes delayed bytes.
    fn run_background_sender(&self) {
        let mut state = self.state.lock();
        while !state.is_closed {
            if let Some(batch) = state.handed_over.take() {
                self.send_blocking(&mut state, batch);
                continue;
            }
            match state.timer {
                None => self.work_available.wait(&mut state),
                Some(deadline) if Instant::now() < deadline => {
                    self.work_available.wait_until(&mut state, deadline);
                }
                Some(_) => {
                    let is_active = std::mem::take(&mut state.has_delayed_flush);
                    state.timer = is_active.then(|| Instant::now() + SEND_DELAY);
                    self.flush_locked(&mut state);
                }
            }
        }
    }

    /// Sends the rest of `batch`, and then further batches for as long as flushes are requested.
    fn send_blocking(&self, state: &mut MutexGuard<'_, State>, mut batch: Batch) {
        loop {
            if let Err(err) = MutexGuard::unlocked(state, || self.link.send_all(batch.unsent())) {
                return self.close_locked(state, Some(err));
            }
            batch.sent = batch.bytes.len();
            if !state.flush_requested {
                state.idle = Some(batch);
                return;
            }
            self.refill_batch(state, &mut batch);
        }
    }
}
