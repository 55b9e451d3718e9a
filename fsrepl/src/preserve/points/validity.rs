//! The one place through which all points of a replica end.

use super::manifest;
use crate::event_flag::EventFlag;
use crate::os::sys::fd_path;
use crate::preserve::snapshot::segment::{open_segment_dir, open_segment_log};
use parking_lot::Mutex;
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, FlockOperation, flock, unlinkat};
use std::fs::File;
use std::io::{self, Write};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};
use uuid::Uuid;

/// The file beside a locked log that tells its reader why the lock was released. The reader keeps
/// it open, because it is then deleted.
pub const REASON_FILE: &str = "reason";

/// The evidence that the points of one chain are valid: the manifests for the next engine, and the
/// locks for a reader. The kernel releases those if the engine dies.
pub struct Validity {
    meta_dirs: Arc<[OwnedFd]>,
    /// Set when the points are to end, which interrupts a save.
    reason: OnceLock<String>,
    is_revoked: AtomicBool,
    /// The reason file and the locked log of a segment, in each replicated directory. The mutex is
    /// also held while the manifests change. It is a leaf lock.
    reader_locks: Mutex<Vec<(File, File)>>,
    /// Wakes the threads that delete the data.
    wakeup: Arc<Wakeup>,
}

/// One flag for each thread that maintains the points.
#[derive(Default)]
pub struct Wakeup {
    pub monitor: EventFlag,
    pub compactor: EventFlag,
}

impl Wakeup {
    pub fn wake_all(&self) {
        self.monitor.set();
        self.compactor.set();
    }
}

impl Validity {
    pub(super) fn new(meta_dirs: Arc<[OwnedFd]>, wakeup: Arc<Wakeup>) -> Validity {
        Validity {
            meta_dirs,
            reason: OnceLock::new(),
            is_revoked: AtomicBool::new(false),
            reader_locks: Mutex::default(),
            wakeup,
        }
    }

    /// Returns the reason why the points have ended, or are about to.
    pub fn reason(&self) -> Option<&str> {
        self.reason.get().map(String::as_str)
    }

    /// Returns true if changes need not be saved any more.
    pub fn is_revoked(&self) -> bool {
        self.is_revoked.load(SeqCst)
    }

    /// Makes a long save fail, and the points end soon. This never blocks.
    pub(super) fn interrupt(&self, reason: &str) {
        self.reason.get_or_init(|| reason.to_owned());
        self.wakeup.wake_all();
    }

    /// Ends the points. When this returns, neither a reader nor a later engine accepts them.
    pub fn revoke(&self, reason: &str) {
        let reason = self.reason.get_or_init(|| reason.to_owned());
        let mut locks = self.reader_locks.lock();
        if self.is_revoked() {
            return;
        }

        release(&mut locks, reason);
        for meta_dir in self.meta_dirs.iter() {
            // The points are valid only with the manifests of all directories.
            if let Err(err) = manifest::remove(meta_dir) {
                tracing::error!(%err, "failed to remove the list of the recovery points");
            }
        }
        self.is_revoked.store(true, SeqCst);
        self.wakeup.wake_all();
    }

    /// Runs `store`, which writes the manifests, unless the points have ended.
    pub(super) fn store_if_valid(&self, store: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _locks = self.reader_locks.lock();
        self.ensure_valid()?;
        store()
    }

    pub(super) fn ensure_valid(&self) -> io::Result<()> {
        match self.reason() {
            Some(reason) => Err(io::Error::other(reason)),
            None => Ok(()),
        }
    }

    /// Admits a reader, who checks the locks on the logs of segment `id`.
    pub(super) fn admit_reader(&self, id: Uuid) -> io::Result<()> {
        let mut locks = self.reader_locks.lock();
        self.ensure_valid()?;

        let lock = |meta_dir: &OwnedFd| -> io::Result<(File, File)> {
            let segment_dir = open_segment_dir(meta_dir, id)?;
            // It may have the reason of an earlier reader.
            let _ = unlinkat(&segment_dir, REASON_FILE, AtFlags::empty());
            let reason_file = File::create_new(fd_path(&segment_dir).join(REASON_FILE))?;

            let log = open_segment_log(meta_dir, id)?;
            flock(&log, FlockOperation::NonBlockingLockExclusive)?;
            Ok((reason_file, log))
        };
        *locks = self.meta_dirs.iter().map(lock).collect::<io::Result<_>>()?;
        Ok(())
    }

    pub(super) fn dismiss_reader(&self, reason: &str) {
        release(&mut self.reader_locks.lock(), reason);
    }
}

fn release(locks: &mut Vec<(File, File)>, reason: &str) {
    for (mut reason_file, log) in locks.drain(..) {
        // The reason is only for the reader's message. The lock decides whether it may read.
        let _ = reason_file.write_all(reason.as_bytes());

        // A child process may share the descriptor for an instant, so closing it is not enough.
        flock(&log, FlockOperation::Unlock).expect("an open file should be unlockable");
    }
}
