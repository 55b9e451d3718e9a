//! Models of `SendQueue`: the hand-off of the batch between writers and the background thread.

use crate::checker::{check, expect_failure};
use crate::limits::SEND_QUEUE_BYTES;
use crate::link::{Link, Path};
use crate::sync::{Defect, inject};
use crate::transport::SendQueue;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

/// A queue whose writers append consecutive numbers.
struct NumberedQueue {
    queue: Arc<SendQueue>,
    /// Used under the queue's lock.
    next: AtomicU8,
}

impl NumberedQueue {
    fn start(path: Path) -> Arc<NumberedQueue> {
        let link = Arc::<Link>::default();
        link.set_path(path);
        loom::explore();
        Arc::new(NumberedQueue {
            queue: SendQueue::start(link).expect("the thread should start"),
            next: AtomicU8::new(0),
        })
    }

    fn append(&self, count: usize) {
        self.queue.append(|pending| {
            assert!(pending.len() < SEND_QUEUE_BYTES, "the queue is unbounded");
            pending.extend((0..count).map(|_| self.next.fetch_add(1, Relaxed)));
        });
    }

    fn spawn(self: &Arc<Self>, run: impl FnOnce(&Self) + 'static) -> loom::thread::JoinHandle<()> {
        let queue = self.clone();
        loom::thread::spawn(move || run(&queue))
    }

    /// Waits for `count` bytes, checks their order and closes the queue.
    fn wait_for_bytes_in_order(&self, count: usize) {
        let received = self.queue.link().read_at_least(count);
        assert_eq!(received, Vec::from_iter(0..count as u8));
        loom::stop_exploring();
        self.queue.close();
    }
}

/// Two threads write, one of them twice, which can exhaust the inline sends of the other.
fn model_writers(path: Path, flush: fn(&SendQueue)) {
    // Partial sends involve the background thread, which multiplies the schedules.
    let preemptions = if path == Path::Slow { 2 } else { 3 };
    check(preemptions, move || {
        let numbered = NumberedQueue::start(path);
        let write = move |numbered: &NumberedQueue| {
            numbered.append(2);
            flush(&numbered.queue);
        };
        numbered.spawn(move |numbered| (0..2).for_each(|_| write(numbered)));
        write(&numbered);
        numbered.wait_for_bytes_in_order(6);
    });
}

#[test]
fn flushed_bytes_arrive_in_order() {
    model_writers(Path::Clear, SendQueue::flush);
}

#[test]
fn model_fails_if_writer_skips_flush_during_another_send() {
    expect_failure("deadlock", || {
        model_writers(Path::Clear, |queue| {
            if queue.is_idle() {
                queue.flush();
            }
        });
    });
}

#[test]
fn background_thread_completes_partial_sends() {
    model_writers(Path::Slow, SendQueue::flush);
}

#[test]
fn model_fails_if_background_thread_misses_a_wakeup() {
    expect_failure("deadlock", || {
        inject(Defect::NonAtomicWait);
        model_writers(Path::Slow, SendQueue::flush);
    });
}

#[test]
fn deferred_bytes_arrive_without_another_flush() {
    model_writers(Path::Clear, SendQueue::flush_soon);
}

#[test]
fn model_fails_if_flush_timer_never_expires() {
    expect_failure("deadlock", || {
        inject(Defect::TimeoutNeverExpires);
        model_writers(Path::Clear, SendQueue::flush_soon);
    });
}

/// A writer appends more than the queue holds while the path is stalled.
fn model_full_queue(unblock: fn(&NumberedQueue)) {
    check(3, move || {
        let numbered = NumberedQueue::start(Path::Stalled);
        let writer = numbered.spawn(|numbered| {
            (0..3).for_each(|_| numbered.append(SEND_QUEUE_BYTES));
            numbered.queue.flush();
        });
        unblock(&numbered);
        writer.join().expect("the writer should not panic");
    });
}

#[test]
fn blocked_writer_resumes_when_the_path_recovers() {
    model_full_queue(|numbered| {
        numbered.queue.link().set_path(Path::Clear);
        numbered.wait_for_bytes_in_order(3 * SEND_QUEUE_BYTES);
    });
}

#[test]
fn blocked_writer_is_released_when_the_queue_closes() {
    model_full_queue(|numbered| numbered.queue.close());
}

#[test]
fn blocked_writer_is_released_by_a_send_error() {
    model_full_queue(|numbered| {
        let link = numbered.queue.link();
        link.set_path(Path::Broken);
        assert!(link.read_at_least(1).is_empty());
        assert!(numbered.queue.take_error().is_some());
    });
}

#[test]
fn model_fails_if_blocked_writer_misses_a_wakeup() {
    expect_failure("deadlock", || {
        inject(Defect::NonAtomicWait);
        model_full_queue(|numbered| numbered.queue.close());
    });
}
