//! Log positions, which reveal an activity log that was restored from a disk image (ADR 115).
//!
//! Only the primary logs replicated changes. An image of its disk lacks the later marks, so a resync
//! would miss their regions. Every operation therefore carries the position of the primary's log,
//! and the secondary records it. A log that is behind that record has lost marks.

use crate::reserve::{disable_copy_on_write, retry_with_reserve};
use parking_lot::Mutex;
use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags, fdatasync, fsync, openat};
use rustix::io::{Errno, pread, pwrite};
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

/// The number of log writes that have marked regions while a secondary was connected.
///
/// It wraps around, and is compared like a DNS serial number (RFC 1982).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition(pub u32);

impl LogPosition {
    /// The position of a new log. Everything is dirty in it, so it cannot lack a mark.
    pub const NEW: LogPosition = LogPosition(0);

    pub(super) fn next(self) -> LogPosition {
        LogPosition(self.0.wrapping_add(1).max(1))
    }

    /// Returns true if a log at this position may lack marks that it had at `other`.
    pub fn is_behind(self, other: LogPosition) -> bool {
        ![self, other].contains(&LogPosition::NEW) && other.0.wrapping_sub(self.0).cast_signed() > 0
    }
}

/// The log positions that one node has recorded for a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPositions {
    /// The position of this node's log.
    pub own: LogPosition,
    /// The last position received from the peer. `None` unless this node was the secondary in its
    /// latest session.
    pub received: Option<LogPosition>,
}

const FILE: &str = "peer-position";
const MAGIC: [u8; 8] = *b"uspeerp1";

/// The content of [`FILE`]. It lies within one sector, so an overwrite cannot tear it.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Record {
    magic: [u8; 8],
    session: U64,
    position: U32,
}

impl Record {
    fn store(file: &OwnedFd, session: u64, position: LogPosition) -> Result<(), Errno> {
        let record = Record {
            magic: MAGIC,
            session: session.into(),
            position: position.0.into(),
        };
        pwrite(file, record.as_bytes(), 0).map(drop)
    }
}

/// The secondary's record of the primary's log position in one session.
///
/// A failure to write it is only logged. The data is unaffected, and a full disk must not prevent
/// the resync that frees space.
pub struct PeerPosition {
    file: OwnedFd,
    session: u64,
    written: AtomicU32,
    flushed: AtomicU32,
    /// Makes concurrent callers share a flush.
    flush_lock: Mutex<()>,
    is_flush_scheduled: AtomicBool,
    has_warned: AtomicBool,
}

impl PeerPosition {
    /// Durably starts the record for `session`. The identity must already have that number, because
    /// the record of the previous session is overwritten.
    pub fn create(meta_dir: &OwnedFd, session: u64) -> Option<PeerPosition> {
        let create = || {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let file = openat(meta_dir, FILE, flags, Mode::RUSR | Mode::WUSR)?;
            disable_copy_on_write(&file);
            Record::store(&file, session, LogPosition::NEW)?;
            fdatasync(&file)?;
            fsync(meta_dir).map(|()| file)
        };
        Some(PeerPosition {
            file: retry_with_reserve(meta_dir, create).map_err(warn).ok()?,
            session,
            written: AtomicU32::default(),
            flushed: AtomicU32::default(),
            flush_lock: Mutex::default(),
            is_flush_scheduled: AtomicBool::default(),
            has_warned: AtomicBool::default(),
        })
    }

    /// Reads the position that was recorded in `session`. A missing or unknown record is `None`.
    pub(super) fn load(meta_dir: &OwnedFd, session: u64) -> Option<LogPosition> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(meta_dir, FILE, flags, Mode::empty()).ok()?;
        let mut record = Record::new_zeroed();
        let length = pread(file, record.as_mut_bytes(), 0).ok()?;
        (length == size_of::<Record>() && record.magic == MAGIC && record.session == session)
            .then_some(LogPosition(record.position.get()))
    }

    /// Writes `position` to the page cache. Call this before applying the operation that carried it.
    ///
    /// `schedule_flush` must arrange a call of [`PeerPosition::run_scheduled_flush`] in another
    /// thread, or return false.
    pub fn record(&self, position: LogPosition, schedule_flush: impl FnOnce() -> bool) {
        if self.written.load(SeqCst) == position.0 {
            return;
        }
        self.warn_once(Record::store(&self.file, self.session, position));
        self.written.store(position.0, SeqCst);
        if !self.is_flush_scheduled.swap(true, SeqCst) && !schedule_flush() {
            self.is_flush_scheduled.store(false, SeqCst);
        }
    }

    /// Flushes until the record stops changing, so that it occupies at most one thread.
    pub fn run_scheduled_flush(&self) {
        loop {
            let flushed = self.position();
            self.flush_through(flushed);
            self.is_flush_scheduled.store(false, SeqCst);
            if self.position() == flushed || self.is_flush_scheduled.swap(true, SeqCst) {
                return;
            }
        }
    }

    /// Returns the latest recorded position.
    pub fn position(&self) -> LogPosition {
        LogPosition(self.written.load(SeqCst))
    }

    /// Waits until at least `position` is on disk.
    pub fn flush_through(&self, position: LogPosition) {
        let is_missing = |flushed: LogPosition| flushed != position && !position.is_behind(flushed);
        if is_missing(self.flushed_position()) {
            let _guard = self.flush_lock.lock();
            if is_missing(self.flushed_position()) {
                let written = self.position();
                self.warn_once(fdatasync(&self.file));
                self.flushed.store(written.0, SeqCst);
            }
        }
    }

    fn flushed_position(&self) -> LogPosition {
        LogPosition(self.flushed.load(SeqCst))
    }

    fn warn_once(&self, result: Result<(), Errno>) {
        if let Err(err) = result
            && !self.has_warned.swap(true, SeqCst)
        {
            warn(err);
        }
    }
}

fn warn(err: Errno) {
    tracing::warn!(
        %err,
        "failed to write .understudy/{FILE}; if a node is restored from a disk image, run \
         `understudy resync --full`"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_ordered_across_the_wraparound() {
        for position in [1, u32::MAX / 2, u32::MAX].map(LogPosition) {
            assert!(position.is_behind(position.next()));
            assert!(!position.next().is_behind(position) && !position.is_behind(position));
            assert!(!LogPosition::NEW.is_behind(position) && !position.is_behind(LogPosition::NEW));
        }
    }

    #[test]
    fn record_applies_only_to_its_session_and_only_if_complete() {
        let dir = tempfile::tempdir().unwrap();
        let meta_dir = OwnedFd::from(std::fs::File::open(dir.path()).unwrap());
        assert_eq!(PeerPosition::load(&meta_dir, 7), None);
        let record = PeerPosition::create(&meta_dir, 7).unwrap();
        record.record(LogPosition(3), || true);
        record.record(LogPosition(4), || panic!("a flush is already scheduled"));
        record.run_scheduled_flush();
        assert_eq!(record.flushed_position(), LogPosition(4));
        assert_eq!(PeerPosition::load(&meta_dir, 7), Some(LogPosition(4)));
        assert_eq!(PeerPosition::load(&meta_dir, 8), None);
        rustix::fs::ftruncate(&record.file, 19).unwrap();
        assert_eq!(PeerPosition::load(&meta_dir, 7), None);
    }
}
