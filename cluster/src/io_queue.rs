//! Moves file I/O to a background thread, so that a hung disk cannot block the caller.

use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A bounded queue whose items are processed in order by one thread, which exists only while there
/// is work. A full queue drops its oldest item, so the newest is always processed.
pub struct IoQueue<T> {
    shared: Arc<Shared<T>>,
    capacity: usize,
}

struct Shared<T> {
    /// Never locked while an item is processed.
    state: Mutex<QueueState<T>>,
    item_processed: Condvar,
    process: Box<dyn Fn(T, u64) + Send + Sync>,
}

struct QueueState<T> {
    /// The items, with consecutive numbers that start at 1.
    pending: VecDeque<(u64, T)>,
    last_pushed: u64,
    last_processed: u64,
    has_thread: bool,
    /// The time at which the thread began to process its current item.
    busy_since: Option<Instant>,
}

impl<T: Send + 'static> IoQueue<T> {
    /// Creates a queue. `process` receives each item, and the number of items that were dropped
    /// immediately before it.
    pub fn new(capacity: usize, process: impl Fn(T, u64) + Send + Sync + 'static) -> IoQueue<T> {
        let state = QueueState {
            pending: VecDeque::new(),
            last_pushed: 0,
            last_processed: 0,
            has_thread: false,
            busy_since: None,
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            item_processed: Condvar::new(),
            process: Box::new(process),
        });
        IoQueue { shared, capacity }
    }

    /// Adds an item without waiting.
    pub fn push(&self, item: T) {
        let mut state = self.shared.state.lock();
        if state.pending.len() >= self.capacity {
            state.pending.pop_front();
        }
        state.last_pushed += 1;
        let number = state.last_pushed;
        state.pending.push_back((number, item));
        self.ensure_thread_running(&mut state);
    }

    /// Waits until the items that were pushed so far have been processed or dropped. Returns false
    /// after `timeout`, which includes the time that the current item has already taken. A hung
    /// disk therefore delays its callers only once.
    pub fn flush(&self, timeout: Duration) -> bool {
        let mut state = self.shared.state.lock();
        self.ensure_thread_running(&mut state);
        let deadline = state.busy_since.unwrap_or_else(Instant::now) + timeout;
        let target = state.last_pushed;
        while state.last_processed < target && Instant::now() < deadline {
            self.shared.item_processed.wait_until(&mut state, deadline);
        }
        state.last_processed >= target
    }

    /// Starts the thread if there is work for it. After a failure, the next call tries again. The
    /// failure is not logged, because this may be the queue of the log.
    fn ensure_thread_running(&self, state: &mut QueueState<T>) {
        if !state.has_thread && !state.pending.is_empty() {
            let shared = self.shared.clone();
            let thread = std::thread::Builder::new().name("io-queue".into());
            state.has_thread = thread.spawn(move || shared.process_pending()).is_ok();
        }
    }
}

impl<T> Shared<T> {
    fn process_pending(&self) {
        let mut state = self.state.lock();
        while let Some((number, item)) = state.pending.pop_front() {
            let dropped = number - state.last_processed - 1;
            state.busy_since = Some(Instant::now());
            drop(state);
            (self.process)(item, dropped);
            state = self.state.lock();
            state.last_processed = number;
            state.busy_since = None;
            self.item_processed.notify_all();
        }
        state.has_thread = false;
    }
}

/// Reads a value from disk with a time limit, and falls back to the previous value.
pub struct BoundedReader<T> {
    latest: Arc<Mutex<T>>,
    queue: IoQueue<()>,
}

impl<T: Clone + Default + Send + 'static> BoundedReader<T> {
    /// Creates a reader that obtains its value from `read`.
    pub fn new(read: impl Fn() -> T + Send + Sync + 'static) -> BoundedReader<T> {
        let latest = Arc::new(Mutex::new(T::default()));
        let stored = latest.clone();
        let queue = IoQueue::new(1, move |(), _| {
            let value = read();
            *stored.lock() = value;
        });
        BoundedReader { latest, queue }
    }

    /// Reads the value. After `timeout`, returns the result of the last read that has completed, or
    /// the default value if none has.
    pub fn read(&self, timeout: Duration) -> T {
        self.queue.push(());
        self.queue.flush(timeout);
        self.latest.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crossbeam::channel::unbounded;

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn blocked_queue_keeps_the_newest_items_and_counts_the_others() {
        let (thaw, frozen) = unbounded::<()>();
        let (sender, processed) = unbounded();
        let queue = IoQueue::new(2, move |item: u32, dropped| {
            sender.send((item, dropped)).unwrap();
            let _ = frozen.recv();
        });
        queue.push(1);
        assert_eq!(processed.recv_timeout(LONG), Ok((1, 0)));
        (2..=6).for_each(|item| queue.push(item));
        assert!(!queue.flush(Duration::from_millis(1)));
        drop(thaw);
        assert!(queue.flush(LONG));
        assert_eq!(processed.try_iter().collect::<Vec<_>>(), [(5, 3), (6, 0)]);
        queue.push(7);
        assert_eq!(processed.recv_timeout(LONG), Ok((7, 0)));
    }

    #[test]
    fn blocked_read_returns_the_previous_value() {
        let (disk, values) = unbounded::<u32>();
        let reader = BoundedReader::new(move || values.recv().unwrap_or(2));
        disk.send(1).unwrap();
        assert_eq!(reader.read(LONG), 1);
        assert_eq!(reader.read(Duration::from_millis(1)), 1);
        drop(disk);
        assert_eq!(reader.read(LONG), 2);
    }
}
