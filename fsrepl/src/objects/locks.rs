//! Per-object locks, implemented as a fixed table of shards so that millions of objects do not each
//! need a lock.
//!
//! Invariant: an operation is applied locally and gets its sequence number under the object's lock,
//! so that both happen in the same order. Multiple locks are taken together and always in shard
//! order.
//!
//! Each shard counts its acquisitions, except those for a flush. Every change takes the lock, so an
//! unchanged count proves that the object is unchanged.
//!
//! A direct write to a volume continues after its lock is released. Taking a lock for any other
//! change therefore also waits for those writes.

use crate::id::ObjectId;
use crate::io::direct::DirectQueue;
use crate::limits::LOCK_SHARDS;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// The table of object locks.
pub struct Locks {
    shards: Box<[Mutex<u64>]>,
    waiters: AtomicUsize,
    /// `None` if the queue could not be started.
    direct_queue: OnceLock<Option<Arc<DirectQueue>>>,
}

/// Holds one or more object locks until it is dropped.
pub struct LockGuard<'a> {
    guards: [Option<MutexGuard<'a, u64>>; 4],
}

impl<'a> LockGuard<'a> {
    fn for_change(mut guards: [Option<MutexGuard<'a, u64>>; 4]) -> Self {
        guards.iter_mut().flatten().for_each(|count| **count += 1);
        LockGuard { guards }
    }

    /// Returns a number that increases with every change to the locked objects. It may also
    /// increase without one.
    pub fn change_count(&self) -> u64 {
        self.guards.iter().flatten().map(|count| **count).sum()
    }
}

impl Default for Locks {
    fn default() -> Self {
        Locks {
            shards: (0..LOCK_SHARDS).map(|_| Mutex::new(0)).collect(),
            waiters: AtomicUsize::new(0),
            direct_queue: OnceLock::new(),
        }
    }
}

impl Locks {
    fn shard_index(id: ObjectId) -> usize {
        (id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % LOCK_SHARDS
    }

    fn lock_shard(&self, shard: usize) -> MutexGuard<'_, u64> {
        self.shards[shard].try_lock().unwrap_or_else(|| {
            self.waiters.fetch_add(1, SeqCst);
            let guard = self.shards[shard].lock();
            self.waiters.fetch_sub(1, SeqCst);
            guard
        })
    }

    /// Returns true if any thread is blocked on an object lock.
    pub fn has_waiters(&self) -> bool {
        self.waiters.load(SeqCst) > 0
    }

    /// Returns the queue for direct I/O, which the first call starts.
    pub(super) fn start_direct_queue(&self) -> Option<&DirectQueue> {
        let log = |err: &std::io::Error| {
            tracing::warn!(
                %err,
                "failed to set up asynchronous I/O, so the volume is slower; raise fs.aio-max-nr, \
                 and restart the module"
            );
        };
        self.direct_queue
            .get_or_init(|| DirectQueue::start().inspect_err(log).ok())
            .as_deref()
    }

    /// Waits for the direct writes that have started so far.
    pub fn wait_for_direct_writes(&self) {
        if let Some(Some(queue)) = self.direct_queue.get() {
            queue.wait_for_writes();
        }
    }

    /// Locks one object.
    pub fn lock_one(&self, id: ObjectId) -> LockGuard<'_> {
        let guard = self.lock_for_direct_write(id);
        self.wait_for_direct_writes();
        guard
    }

    /// Locks one object, and leaves its direct writes in flight.
    pub fn lock_for_direct_write(&self, id: ObjectId) -> LockGuard<'_> {
        LockGuard::for_change(self.lock_for_flush(id).guards)
    }

    /// Locks one object without counting a change. The holder may only store earlier changes.
    pub fn lock_for_flush(&self, id: ObjectId) -> LockGuard<'_> {
        LockGuard {
            guards: [
                Some(self.lock_shard(Self::shard_index(id))),
                None,
                None,
                None,
            ],
        }
    }

    /// Locks one object, or returns `None` if its lock is already held.
    #[cfg(test)]
    fn try_lock_one(&self, id: ObjectId) -> Option<LockGuard<'_>> {
        let guard = self.shards[Self::shard_index(id)].try_lock()?;
        Some(LockGuard::for_change([Some(guard), None, None, None]))
    }

    /// Locks all objects, and waits for their direct writes. Returns `None` if `deadline` passes.
    pub(super) fn try_lock_all(&self, deadline: Instant) -> Option<Vec<MutexGuard<'_, u64>>> {
        let guards = self.shards.iter().map(|it| it.try_lock_until(deadline));
        let guards = guards.collect::<Option<_>>()?;
        self.wait_for_direct_writes();
        Some(guards)
    }

    /// Locks up to four objects. IDs may repeat.
    pub fn lock_many(&self, ids: &[ObjectId]) -> LockGuard<'_> {
        assert!(ids.len() <= 4, "an operation may lock at most four objects");
        let mut shards = [usize::MAX; 4];
        for (slot, id) in shards.iter_mut().zip(ids) {
            *slot = Self::shard_index(*id);
        }
        shards.sort_unstable();
        let mut guards = [None, None, None, None];
        let mut previous = usize::MAX;
        for (guard, shard) in guards.iter_mut().zip(shards) {
            if shard != usize::MAX && shard != previous {
                *guard = Some(self.lock_shard(shard));
                previous = shard;
            }
        }
        self.wait_for_direct_writes();
        LockGuard::for_change(guards)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locking_same_object_twice_does_not_deadlock() {
        let locks = Locks::default();
        let guard = locks.lock_many(&[ObjectId(7), ObjectId(7), ObjectId(8)]);
        assert!(locks.try_lock_one(ObjectId(7)).is_none());
        drop(guard);
        assert!(locks.try_lock_one(ObjectId(7)).is_some());
    }
}
