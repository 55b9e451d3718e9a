//! Log positions, which reveal an activity log that was restored from a disk image.
//!
//! Only the primary logs replicated changes. An image of its disk lacks the later marks, so a
//! resync would miss their regions. Every operation therefore carries the position of the primary's
//! log, and the secondary records it. A log that is behind that record has lost marks.
//!
//! A primary that is restored with its memory keeps marking regions until it notices that its
//! connection is dead, so its position can catch up. It receives no further acknowledgement,
//! however. Both nodes therefore also record the last acknowledgement that the primary
//! has received.

use crate::faults::inject_disk_fault_at;
use crate::id::Seq;
use crate::os::reserve::{disable_copy_on_write, retry_with_reserve};
use crate::os::sys::Sys;
use parking_lot::Mutex;
use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags, fdatasync, fstat, fsync, ftruncate, openat};
use rustix::io::{Errno, pread, pwrite};
use serde::{Deserialize, Serialize};
use std::sync::OnceLock;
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
    /// The highest acknowledgement that the primary of the latest session has received. The
    /// secondary knows a lower bound. `None` on a primary that crashed before the session ended.
    #[serde(default)]
    pub acked: Option<Seq>,
}

impl LogPositions {
    /// Reads the records of `session`. `note` is from the superblock of the log that is at `own`.
    pub(super) fn load(meta_dir: &OwnedFd, session: u64, own: LogPosition, note: &[u8]) -> Self {
        let received = Record::load(meta_dir).filter(|record| record.session == session);
        let end = SessionEndNote::read_from_bytes(note).ok();
        let own_acked = end.and_then(|end| (end.session == session).then_some(end.acked));
        LogPositions {
            own,
            received: received.map(|record| LogPosition(record.position.get())),
            acked: received
                .map(|record| record.acked)
                .or(own_acked)
                .map(U64::get),
        }
    }
}

/// The note that a primary stores in the superblock of its log when a session ends.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct SessionEndNote {
    pub session: U64,
    pub acked: U64,
}

const FILE: &str = "peer-position";
const MAGIC: [u8; 8] = *b"uspeerp2";

/// The content of [`FILE`]. It lies within one sector, so an overwrite cannot tear it.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Record {
    magic: [u8; 8],
    session: U64,
    position: U32,
    acked: U64,
}

impl Record {
    fn load(meta_dir: &OwnedFd) -> Option<Record> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(meta_dir, FILE, flags, Mode::empty()).ok()?;
        let mut record = Record::new_zeroed();
        let length = pread(file, record.as_mut_bytes(), 0).ok()?;
        (length == size_of::<Record>() && record.magic == MAGIC).then_some(record)
    }
}

/// The secondary's record of the primary's log position in one session.
///
/// An error must end the session. Later operations would leave no evidence against an image.
pub struct PeerPosition {
    meta_dir: OwnedFd,
    /// Opened by the first write.
    file: OnceLock<OwnedFd>,
    session: u64,
    written: AtomicU32,
    flushed: AtomicU32,
    /// The result of the last flush. An error persists, because the kernel reports it only once.
    /// The lock makes concurrent callers share a flush.
    flush_result: Mutex<Sys<()>>,
    is_flush_scheduled: AtomicBool,
}

impl PeerPosition {
    /// Prepares the record for `session`. The identity must already have that number, because the
    /// record of the previous session is overwritten.
    pub fn new(meta_dir: OwnedFd, session: u64) -> PeerPosition {
        PeerPosition {
            meta_dir,
            file: OnceLock::new(),
            session,
            written: AtomicU32::default(),
            flushed: AtomicU32::default(),
            flush_result: Mutex::new(Ok(())),
            is_flush_scheduled: AtomicBool::default(),
        }
    }

    fn open(&self) -> Sys<&OwnedFd> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(&self.meta_dir, FILE, flags, Mode::RUSR | Mode::WUSR)?;
        if Record::load(&self.meta_dir).is_none() && fstat(&file)?.st_size > 0 {
            // A write to a part of an unreadable block would fail in every session.
            ftruncate(&file, 0)?;
        }
        if fstat(&file)?.st_size == 0 {
            disable_copy_on_write(&file);
            fsync(&self.meta_dir)?;
        }
        Ok(self.file.get_or_init(|| file))
    }

    /// Writes the record to the page cache. See [`LogPositions::acked`] for `acked`.
    pub fn write(&self, position: LogPosition, acked: Seq) -> Sys<()> {
        let record = Record {
            magic: MAGIC,
            session: self.session.into(),
            position: position.0.into(),
            acked: acked.into(),
        };
        retry_with_reserve(&self.meta_dir, || {
            let length = pwrite(self.open()?, record.as_bytes(), 0)?;
            (length == size_of::<Record>())
                .then_some(())
                .ok_or(Errno::IO)
        })?;
        self.written.store(position.0, SeqCst);
        Ok(())
    }

    /// Writes `position` if it is new. Call this before applying the operation that carried it.
    ///
    /// `schedule_flush` must arrange a call of [`PeerPosition::run_scheduled_flush`] in another
    /// thread. At most one such call is pending.
    pub fn record(
        &self,
        position: LogPosition,
        acked: Seq,
        schedule_flush: impl FnOnce(),
    ) -> Sys<()> {
        if self.position() == position && self.file.get().is_some() {
            return Ok(());
        }
        inject_disk_fault_at("peer-position")?;
        self.write(position, acked)?;
        if !self.is_flush_scheduled.swap(true, SeqCst) {
            schedule_flush();
        }
        Ok(())
    }

    /// Flushes until the record stops changing, so that it occupies at most one thread.
    pub fn run_scheduled_flush(&self) -> Sys<()> {
        loop {
            let flushed = self.position();
            self.flush_through(flushed)?;
            self.is_flush_scheduled.store(false, SeqCst);
            if self.position() == flushed || self.is_flush_scheduled.swap(true, SeqCst) {
                return Ok(());
            }
        }
    }

    /// Returns the latest recorded position.
    pub fn position(&self) -> LogPosition {
        LogPosition(self.written.load(SeqCst))
    }

    /// Waits until at least `position` is on disk.
    pub fn flush_through(&self, position: LogPosition) -> Sys<()> {
        if !self.is_flushed(position) {
            let mut result = self.flush_result.lock();
            if !self.is_flushed(position) {
                let written = self.position();
                *result = result.and_then(|()| fdatasync(self.open()?));
                (*result)?;
                self.flushed.store(written.0, SeqCst);
            }
        }
        Ok(())
    }

    /// Returns true if at least `position` is on disk.
    pub fn is_flushed(&self, position: LogPosition) -> bool {
        let flushed = LogPosition(self.flushed.load(SeqCst));
        flushed == position || position.is_behind(flushed)
    }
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
        let note = SessionEndNote {
            session: 6.into(),
            acked: 10.into(),
        };
        let load = |session| {
            let found = LogPositions::load(&meta_dir, session, LogPosition::NEW, note.as_bytes());
            (found.received, found.acked)
        };
        assert_eq!(load(7), (None, None));
        let record = PeerPosition::new(meta_dir.try_clone().unwrap(), 7);
        record.record(LogPosition(3), 20, || ()).unwrap();
        record
            .record(LogPosition(4), 21, || {
                panic!("a flush is already scheduled")
            })
            .unwrap();
        record.run_scheduled_flush().unwrap();
        assert_eq!(record.flushed.load(SeqCst), 4);
        assert_eq!(load(6), (None, Some(10)));
        assert_eq!(load(7), (Some(LogPosition(4)), Some(21)));
        assert_eq!(load(8), (None, None));
        rustix::fs::ftruncate(record.open().unwrap(), 27).unwrap();
        assert_eq!(load(7), (None, None));
    }
}
