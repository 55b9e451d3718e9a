//! Counts the errors of the disk of one directory.
//!
//! A *read error* affects file data, which the peer can supply. *Damage* is anything that the peer
//! cannot repair in place: a failed write or flush, or unreadable metadata.

use super::{Objects, OpenObject};
use crate::id::ObjectId;
use crate::limits::LOGGED_DISK_ERRORS;
use crate::os::block_device::name_devices;
use crate::os::free_space::is_file_system_full;
use crate::os::media::is_transfer_error;
use crate::os::sys::{self, Sys};
use fsrepl_types::report::DiskErrors;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use rustix::fd::BorrowedFd;
use rustix::io::Errno;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// The disk errors of one directory since the engine started.
pub struct DiskErrorLog {
    /// A leaf lock.
    errors: Mutex<DiskErrors>,
    /// The number of flushes that have failed, for any reason, since the last clean verify.
    failed_flushes: AtomicU64,
    /// The writeback errors that the engine has taken from the kernel, and still owes to an `fsync`
    /// of the application. They must outlast the object's cached descriptor. A leaf lock.
    unreported: Mutex<FxHashMap<ObjectId, Errno>>,
    listener: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl DiskErrorLog {
    /// Creates an empty log for the file system that contains `directory`.
    pub fn new(directory: BorrowedFd<'_>) -> DiskErrorLog {
        DiskErrorLog {
            errors: Mutex::new(DiskErrors {
                series: uuid::Uuid::new_v4(),
                device: name_devices(directory),
                ..DiskErrors::default()
            }),
            failed_flushes: AtomicU64::new(0),
            unreported: Mutex::default(),
            listener: OnceLock::new(),
        }
    }

    /// Sets the function that is called after each error. It may take only leaf locks.
    pub fn set_listener(&self, listener: impl Fn() + Send + Sync + 'static) {
        self.listener.get_or_init(|| Box::new(listener));
    }

    /// Returns the counts, or `None` if there has been no error.
    pub fn report(&self) -> Option<DiskErrors> {
        (self.count() > 0).then(|| self.errors.lock().clone())
    }

    /// Returns the number of errors of both kinds.
    pub fn count(&self) -> u64 {
        let errors = self.errors.lock();
        errors.read_errors + errors.damage
    }

    /// Returns false if there have been so many errors that this one should not be logged.
    pub fn should_log(&self) -> bool {
        let count = self.count();
        count <= LOGGED_DISK_ERRORS || count.is_power_of_two()
    }

    /// Records that the data of file `id` at `offset` cannot be read.
    pub fn record_read_error(&self, id: ObjectId, offset: u64) {
        self.errors.lock().read_errors += 1;
        self.publish(&format!(
            "cannot read the file with ID {id} at offset {offset}"
        ));
    }

    /// Records that `operation`, a noun phrase, has failed because of the disk.
    pub fn record_damage(&self, operation: &str, err: Errno) {
        let cause = format!("{operation} failed: {err}");
        let mut errors = self.errors.lock();
        errors.damage += 1;
        errors.damage_cause.clone_from(&cause);
        drop(errors);
        self.publish(&cause);
    }

    fn publish(&self, cause: &str) {
        if self.should_log() {
            let device = self.errors.lock().device.clone();
            tracing::warn!(device, cause, "the disk has reported an error");
        }
        if let Some(listener) = self.listener.get() {
            listener();
        }
    }

    /// Records a failed flush. A lack of space is no damage, but loses the writes all the same.
    pub fn record_failed_flush(&self, err: Errno) {
        self.failed_flushes.fetch_add(1, SeqCst);
        if is_transfer_error(err) {
            self.record_damage("a flush", err);
        }
    }

    /// Keeps a writeback error of object `id` for the application's next `fsync`.
    pub fn defer_writeback_error(&self, id: ObjectId, err: Errno) {
        self.unreported.lock().insert(id, err);
    }

    /// Returns and clears the deferred writeback error of object `id`.
    pub fn take_deferred_error(&self, id: ObjectId) -> Sys<()> {
        self.unreported.lock().remove(&id).map_or(Ok(()), Err)
    }

    /// Returns true if the disk may hold older data than was written to it.
    pub fn has_failed_flush(&self) -> bool {
        self.count_failed_flushes() > 0
    }

    /// Returns the value to pass to [`Self::clear_failed_flushes`].
    pub fn count_failed_flushes(&self) -> u64 {
        self.failed_flushes.load(SeqCst)
    }

    /// Forgets the `count` failed flushes that preceded a clean verify.
    pub fn clear_failed_flushes(&self, count: u64) {
        self.failed_flushes.fetch_sub(count, SeqCst);
    }
}

impl Objects {
    /// Records damage if the disk has caused `operation` to fail with `err`.
    pub fn record_if_damage(&self, operation: &str, err: Errno) {
        // The engine's own metadata turns a lack of space into `EIO`.
        let is_full = || rustix::fs::fstatvfs(self.root()).is_ok_and(|fs| is_file_system_full(&fs));
        if sys::is_media_error(&err.into()) && !is_full() {
            self.disk_errors.record_damage(operation, err);
        }
    }

    /// Records a failure of the kernel's background writeback of `file`, which no flush may have
    /// revealed yet. The kernel may drop the affected pages, and then reads their old content.
    pub fn poll_writeback_error(&self, file: &OpenObject) {
        file.flush_errors.poll(|| {
            sys::take_writeback_error(file)
                .inspect_err(|err| self.disk_errors.defer_writeback_error(file.id, *err))
                .inspect_err(|err| self.disk_errors.record_failed_flush(*err))
                .inspect_err(|_| file.discard_direct_writeback_error())
        });
    }
}
