//! Concurrent disk operations whose results the caller awaits.

use crate::limits::{BLOCKED_CALL, OVERLAP_GROWTH, OVERLAPPED_REQUESTS};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::thread::Scope;
use std::time::Instant;

/// Calls `operation` for all `items` concurrently and returns the results in order, so that the
/// whole takes as long as the slowest disk. The first item uses the calling thread, as does any
/// item for which no thread can be started.
pub(crate) fn map_in_parallel<T: Sync, R: Send>(
    items: &[T],
    operation: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let Some((first, others)) = items.split_first() else {
        return Vec::new();
    };
    let operation = &operation;
    std::thread::scope(|scope| {
        let spawn = |item| {
            let thread = std::thread::Builder::new().name("disk".into());
            thread.spawn_scoped(scope, move || operation(item))
        };
        let threads: Vec<_> = others.iter().map(spawn).collect();
        let mut results = vec![operation(first)];
        for (thread, item) in threads.into_iter().zip(others) {
            results.push(match thread {
                Ok(thread) => thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                Err(_) => operation(item),
            });
        }
        results
    })
}

/// Like [`map_in_parallel`], for many items that may or may not wait for the disk, such as the
/// inodes of a batch of files. The calling thread handles them alone while they are cached. Each
/// item that blocks adds threads, up to [`OVERLAPPED_REQUESTS`].
pub fn map_overlapped<T: Sync, R: Send>(items: &[T], operation: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let batch = OverlappedBatch {
        items,
        operation,
        next: AtomicUsize::new(0),
        threads: AtomicUsize::new(1),
        results: Mutex::new(Vec::with_capacity(items.len())),
    };
    std::thread::scope(|scope| batch.run(scope));
    let mut results = batch.results.into_inner();
    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

struct OverlappedBatch<'a, T, F, R> {
    items: &'a [T],
    operation: F,
    /// The index of the first item that no thread has taken.
    next: AtomicUsize,
    threads: AtomicUsize,
    results: Mutex<Vec<(usize, R)>>,
}

impl<T: Sync, F: Fn(&T) -> R + Sync, R: Send> OverlappedBatch<'_, T, F, R> {
    fn run<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>) {
        loop {
            let index = self.next.fetch_add(1, SeqCst);
            let Some(item) = self.items.get(index) else {
                return;
            };
            let began = Instant::now();
            let result = (self.operation)(item);
            let has_blocked = began.elapsed() >= BLOCKED_CALL;
            self.results.lock().push((index, result));
            for _ in 0..OVERLAP_GROWTH {
                if has_blocked
                    && self.next.load(SeqCst) + 1 < self.items.len()
                    && self.threads.fetch_add(1, SeqCst) < OVERLAPPED_REQUESTS
                {
                    // If no thread can be started, the existing ones take its items.
                    let thread = std::thread::Builder::new().name("disk".into());
                    let _ = thread.spawn_scoped(scope, || self.run(scope));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    #[test]
    fn items_overlap_after_one_has_blocked() {
        let barrier = Barrier::new(2);
        let items: Vec<usize> = (0..100).collect();
        let results = map_overlapped(&items, |item| {
            match item {
                0 => std::thread::sleep(BLOCKED_CALL),
                1 | 2 => drop(barrier.wait()),
                _ => {}
            }
            *item
        });
        assert_eq!(results, items);
    }
}
