//! The one place through which all points of a replica end.

use super::log::UndoLog;
use super::segment::{
    create_segment_dir, delete_segment, open_segment_dir, open_segment_log, open_views_dir,
};
use super::{
    Consistency, Inner, Purpose, REMOVED_DIR, Snapshot, Stage, UndoHeader, create_or_open_dir,
};
use crate::event_flag::EventFlag;
use crate::objects::trees::list_names;
use crate::os::sys::{Sys, fd_path, stat_if_present};
use parking_lot::Mutex;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{AtFlags, FlockOperation, flock, fsync, unlinkat};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Write};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};
use uuid::Uuid;

/// The list of the segments, without which a later engine offers no point.
pub const MANIFEST_FILE: &str = "points.json";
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
    pub fn new(meta_dirs: Arc<[OwnedFd]>, wakeup: Arc<Wakeup>) -> Validity {
        Validity {
            meta_dirs,
            reason: OnceLock::new(),
            is_revoked: AtomicBool::new(false),
            reader_locks: Mutex::default(),
            wakeup,
        }
    }

    /// Creates segment `id`, which begins when it becomes the directory's writer. If it cannot save
    /// a change, it revokes these points.
    pub fn create_segment(
        self: &Arc<Self>,
        meta_dir: impl AsFd,
        id: Uuid,
    ) -> io::Result<Arc<Snapshot>> {
        let segment_dir = create_segment_dir(meta_dir, id)?;
        let removed_dir = create_or_open_dir(&segment_dir, REMOVED_DIR)?;
        let header = UndoHeader {
            id,
            stage: Stage::Recording,
            generation: Uuid::nil(),
            source_generation: Uuid::nil(),
            since: String::new(),
            boot: String::new(),
            // The budget is that of all segments together.
            budget: u64::MAX,
            consistency: Consistency::Full,
        };
        let log = UndoLog::create_for(Purpose::Segment, &segment_dir, header)?;

        let dirs = (segment_dir, removed_dir, None);
        Ok(Snapshot::new(Some(self.clone()), dirs, Inner::empty(log)))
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
    pub fn interrupt(&self, reason: &str) {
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
            if let Err(err) = remove_manifest(meta_dir) {
                tracing::error!(%err, "failed to remove the list of the recovery points");
            }
        }
        self.is_revoked.store(true, SeqCst);
        self.wakeup.wake_all();
    }

    /// Runs `store`, which writes the manifests, unless the points have ended.
    pub fn store_if_valid(&self, store: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _locks = self.reader_locks.lock();
        self.ensure_valid()?;
        store()
    }

    pub fn ensure_valid(&self) -> io::Result<()> {
        match self.reason() {
            Some(reason) => Err(io::Error::other(reason)),
            None => Ok(()),
        }
    }

    /// Admits a reader, who checks the locks on the logs of segment `id`.
    pub fn admit_reader(&self, id: Uuid) -> io::Result<()> {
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

    pub fn dismiss_reader(&self, reason: &str) {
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

/// Removes the manifest of one directory, if it has one. That need not be durable while an engine
/// runs, because its manifest is invalid after a reboot anyway.
fn remove_manifest(meta_dir: &OwnedFd) -> Sys<bool> {
    let views_dir = match open_views_dir(meta_dir) {
        Err(Errno::NOENT) => return Ok(false),
        other => other?,
    };
    // On a read-only file system, even the removal of a missing file fails.
    if stat_if_present(&views_dir, MANIFEST_FILE)?.is_none() {
        return Ok(false);
    }
    unlinkat(&views_dir, MANIFEST_FILE, AtFlags::empty()).map(|()| true)
}

/// Removes the manifest of one directory, so that no later engine offers its points.
pub fn remove_manifest_durably(meta_dir: &OwnedFd) -> Sys<()> {
    if remove_manifest(meta_dir)? {
        fsync(open_views_dir(meta_dir)?)?;
    }
    Ok(())
}

/// Deletes the points of one directory, before a change that does not save anything.
pub(super) fn delete_stored_points(meta_dir: &OwnedFd) -> io::Result<()> {
    remove_manifest_durably(meta_dir)?;
    let views_dir = match open_views_dir(meta_dir) {
        Err(Errno::NOENT) => return Ok(()),
        other => other?,
    };
    for name in list_names(&views_dir)? {
        match delete_segment(&views_dir, &name) {
            // A running engine deletes them too.
            Ok(()) | Err(Errno::NOENT) => {}
            Err(err) => return Err(err.into()),
        }
    }
    Ok(())
}
