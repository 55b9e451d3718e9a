//! Lazy modification times, which are assigned in memory and written to the file later. A
//! frequently written file costs one utimensat(2) per [`crate::limits::LAZY_MTIME_DELAY`] instead
//! of one per write.

use super::Objects;
use crate::id::{ObjectId, Timestamp};
use crate::limits::{IDLE_MTIME_DELAY, LAZY_MTIME_DELAY};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use rustix::fs::Stat;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const SHARDS: usize = 64;

struct PendingMtime {
    stamp: Timestamp,
    since_ms: u64,
}

/// The pending modification times, by object.
pub struct Times {
    shards: Box<[Mutex<FxHashMap<u64, PendingMtime>>]>,
    count: AtomicUsize,
    start: Instant,
    writing: Mutex<()>,
}

impl Default for Times {
    fn default() -> Self {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        Times {
            shards,
            count: AtomicUsize::new(0),
            start: Instant::now(),
            writing: Mutex::default(),
        }
    }
}

/// Returns the current time from the coarse clock that the kernel uses for file timestamps. With
/// the same one-tick resolution, these timestamps and those of the backing file system never run
/// backwards relative to each other.
pub fn now() -> Timestamp {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::RealtimeCoarse);
    Timestamp {
        sec: now.tv_sec,
        nsec: now.tv_nsec as u32,
    }
}

impl Times {
    fn shard(&self, id: ObjectId) -> &Mutex<FxHashMap<u64, PendingMtime>> {
        &self.shards[id.0 as usize % SHARDS]
    }

    fn elapsed_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    /// Sets the pending modification time of `id`. The caller holds the object's lock.
    pub fn set_pending_mtime(&self, id: ObjectId, stamp: Timestamp) {
        let mut shard = self.shard(id).lock();
        if let Some(pending) = shard.get_mut(&id.0) {
            pending.stamp = stamp;
            return;
        }
        shard.insert(
            id.0,
            PendingMtime {
                stamp,
                since_ms: self.elapsed_ms(),
            },
        );
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the modification time for a write that has just been applied, and records it as
    /// pending. It is never earlier than the previous one. The caller holds the object's lock.
    ///
    /// If no time is pending, the kernel's timestamp from `kernel_mtime` is used, because Linux
    /// 6.13 and later can assign timestamps that are finer than a tick.
    pub fn advance_mtime(
        &self,
        id: ObjectId,
        kernel_mtime: impl FnOnce() -> Option<Timestamp>,
    ) -> Timestamp {
        let mut shard = self.shard(id).lock();
        if let Some(pending) = shard.get_mut(&id.0) {
            pending.stamp = pending.stamp.max(now());
            return pending.stamp;
        }
        let stamp = kernel_mtime().unwrap_or_else(now);
        shard.insert(
            id.0,
            PendingMtime {
                stamp,
                since_ms: self.elapsed_ms(),
            },
        );
        self.count.fetch_add(1, Ordering::Relaxed);
        stamp
    }

    /// Prevents the housekeeper from writing pending modification times until the guard is dropped.
    /// Without the guard, a time that the housekeeper has taken but not yet written is visible
    /// neither in memory nor on disk. Take this lock before any object lock.
    pub fn pause_mtime_writeback(&self) -> MutexGuard<'_, ()> {
        self.writing.lock()
    }

    /// Removes and returns the pending modification time, either to write it or because a newer one
    /// is on disk.
    pub fn take_pending_mtime(&self, id: ObjectId) -> Option<Timestamp> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let taken = self.shard(id).lock().remove(&id.0)?;
        self.count.fetch_sub(1, Ordering::Relaxed);
        Some(taken.stamp)
    }

    /// Applies the pending modification time, if any, to attributes that were read from disk.
    pub fn apply_pending_mtime(&self, id: ObjectId, stat: &mut Stat) {
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        if let Some(pending) = self.shard(id).lock().get(&id.0) {
            stat.st_mtime = pending.stamp.sec;
            stat.st_mtime_nsec = u64::from(pending.stamp.nsec) as _;
            if (stat.st_ctime, stat.st_ctime_nsec) < (stat.st_mtime, stat.st_mtime_nsec) {
                stat.st_ctime = stat.st_mtime;
                stat.st_ctime_nsec = stat.st_mtime_nsec;
            }
        }
    }

    /// Returns the objects whose modification time has been pending for at least `age_ms`
    /// milliseconds.
    pub fn objects_with_mtime_pending_for(&self, age_ms: u64) -> Vec<ObjectId> {
        let now = self.elapsed_ms();
        let mut old = Vec::new();
        for shard in &self.shards {
            old.extend(
                shard
                    .lock()
                    .iter()
                    .filter(|(_, pending)| now.saturating_sub(pending.since_ms) >= age_ms)
                    .map(|(id, _)| ObjectId(*id)),
            );
        }
        old
    }
}

/// Periodic housekeeping for the objects of a replica.
pub struct Housekeeper {
    progress: u64,
    was_table_damaged: bool,
}

impl Housekeeper {
    /// Creates the housekeeping state. `progress` is the current value of any counter that changes
    /// with activity.
    pub fn new(progress: u64) -> Housekeeper {
        Housekeeper {
            progress,
            was_table_damaged: false,
        }
    }

    /// Writes the pending modification times that are old enough, and limits the memory use of the
    /// object table. Returns the delay until the next run, which is longer if `progress` has not
    /// changed.
    pub fn write_mtimes_and_trim_table(&mut self, objects: &Objects, progress: u64) -> Duration {
        objects.write_pending_mtimes(LAZY_MTIME_DELAY.as_millis() as u64);
        objects.table.write_back_and_evict();
        if objects.table.is_damaged() && !std::mem::replace(&mut self.was_table_damaged, true) {
            objects.record_if_damage("reading the object table", rustix::io::Errno::IO);
        }
        if std::mem::replace(&mut self.progress, progress) == progress {
            crate::wakeup::align_delay(IDLE_MTIME_DELAY)
        } else {
            LAZY_MTIME_DELAY
        }
    }
}
