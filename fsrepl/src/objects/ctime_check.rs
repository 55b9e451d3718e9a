//! Checks that run while the startup scan for out-of-band modifications is in progress.
//!
//! The scan recognises a modified object by its ctime, which any further change overwrites. Until
//! the scan ends, every object is therefore inspected before it is changed or resynchronised, and
//! every directory that is moved is queued for the scan. Afterwards, each check only reads an
//! atomic flag.

use super::trees::{open_directory, walk_tree};
use super::{Kind, Objects, credentials};
use crate::id::ObjectId;
use crate::os::sys::{self, Handle, Sys, to_errno};
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxHashMap;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Stat, fstat, statat};
use rustix::io::Errno;
use std::ffi::CStr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

/// The error with which a secondary refuses a change until it has made a conflict copy of the
/// objects that were modified out of band. No file system operation returns it.
pub const MODIFIED_OUT_OF_BAND: Errno = Errno::CANCELED;

/// Receives the attributes of an object before it is changed. An error prevents the change.
type Inspector = Arc<dyn Fn(&Objects, &Stat) -> Sys<()> + Send + Sync>;

#[derive(Default)]
pub(super) struct CtimeChecks {
    is_enabled: AtomicBool,
    inspector: RwLock<Option<Inspector>>,
    /// The moved directories by inode number, so that each is queued at most once.
    moved: Mutex<FxHashMap<u64, Handle>>,
}

impl Objects {
    /// Calls `inspect` before each change from now on. Call it before the first change of the tree.
    pub fn start_checking_for_out_of_band_edits(
        &self,
        inspect: impl Fn(&Objects, &Stat) -> Sys<()> + Send + Sync + 'static,
    ) {
        *self.ctime_checks.inspector.write() = Some(Arc::new(inspect));
        self.ctime_checks.is_enabled.store(true, SeqCst);
    }

    /// Ends the ctime checks for out-of-band modifications.
    pub fn stop_checking_for_out_of_band_edits(&self) {
        self.ctime_checks.is_enabled.store(false, SeqCst);
        *self.ctime_checks.inspector.write() = None;
        *self.ctime_checks.moved.lock() = FxHashMap::default();
    }

    /// Runs `check` if the checks are enabled. An object that no longer exists passes.
    fn run_if_ctime_checks_enabled(
        &self,
        check: impl FnOnce(&dyn Fn(&Stat) -> Sys<()>) -> Sys<()>,
    ) -> Sys<()> {
        if !self.ctime_checks.is_enabled.load(SeqCst) {
            return Ok(());
        }
        let Some(inspect) = self.ctime_checks.inspector.read().clone() else {
            return Ok(());
        };
        credentials::switch_to_root();
        match check(&|stat| inspect(self, stat)) {
            Err(Errno::NOENT | Errno::STALE) => Ok(()),
            other => other,
        }
    }

    /// Checks an object for an out-of-band modification. Must be called before any change to the
    /// object, including a change of its link count or its name.
    pub fn check_ctime(&self, object: impl AsFd) -> Sys<()> {
        self.run_if_ctime_checks_enabled(|inspect| inspect(&fstat(object)?))
    }

    /// Like [`Objects::check_ctime`], for an object that need not be open.
    pub fn check_ctime_by_id(&self, id: ObjectId) -> Sys<()> {
        self.run_if_ctime_checks_enabled(|inspect| inspect(&fstat(&*self.open_for_metadata(id)?)?))
    }

    /// Must be called before the entry `name` of `dir` is renamed, replaced or removed. It does not
    /// check `dir` itself.
    pub fn check_entry_ctime(&self, dir: BorrowedFd<'_>, name: &CStr) -> Sys<()> {
        self.run_if_ctime_checks_enabled(|inspect| {
            let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
            if Kind::from_mode(stat.st_mode) == Kind::Directory {
                // Queue the directory for the startup scan, which would miss it if it moves into a
                // directory that the scan has already listed.
                let handle = sys::name_to_handle(dir, name)?;
                self.ctime_checks.moved.lock().insert(stat.st_ino, handle);
            }
            inspect(&stat)
        })
    }

    /// Must be called before the entry `name` of `dir` leaves the tree with everything below it.
    /// The caller is the only thread that changes the tree.
    pub fn check_subtree_ctimes(&self, dir: BorrowedFd<'_>, name: &CStr) -> Sys<()> {
        self.run_if_ctime_checks_enabled(|inspect| {
            let is_directory = |dir: BorrowedFd<'_>, name: &CStr| {
                let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
                inspect(&stat).map(|()| Kind::from_mode(stat.st_mode) == Kind::Directory)
            };
            if !is_directory(dir, name)? {
                return Ok(());
            }
            let top = open_directory(dir, name)?;
            walk_tree(top.as_fd(), |dir, name, _| is_directory(dir, name))
                .map_err(|err| to_errno(&err))
        })
    }

    /// Opens a directory that was moved since the checks began, and removes it from the queue.
    /// Returns `None` if the queue is empty.
    pub fn take_moved_directory(&self) -> Sys<Option<OwnedFd>> {
        loop {
            let mut moved = self.ctime_checks.moved.lock();
            let Some((_, handle)) = moved.extract_if(|_, _| true).next() else {
                return Ok(None);
            };
            drop(moved);
            match sys::open_by_handle(self.root(), &handle, libc::O_RDONLY | libc::O_DIRECTORY) {
                Err(Errno::STALE | Errno::NOENT) => {}
                other => return other.map(Some),
            }
        }
    }
}
