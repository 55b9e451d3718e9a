//! Files created with `O_TMPFILE`.
//!
//! Until it is linked, such a file is an orphan like any file that was removed while open: it
//! exists only on the primary and nothing about it is replicated. Its first link copies it into the
//! secondary's staging directory and renames it into place (`staging.rs`), so no replication state
//! has to outlive the `linkat` call.

use super::meta::{ObjectStat, name_to_bytes};
use super::names::{NewObject, create_as_caller};
use super::replicated_dir::{Caller, Completion, ReplicatedDir, TrackedOp};
use super::staging::{Chunk, staging_name};
use crate::id::{ObjectId, Seq};
use crate::objects::{OpenObject, credentials};
use crate::op::{Name, Op, kind};
use crate::os::inode_flags;
use crate::os::sys::{Sys, to_cstring};
use rustix::fd::AsFd;
use rustix::fs::{Mode, OFlags, Stat};
use rustix::io::Errno;
use std::cell::Cell;
use std::ffi::OsStr;
use std::sync::Arc;

impl ReplicatedDir {
    /// Creates an unnamed regular file that inherits its group, ACL and flags from `parent`.
    ///
    /// The backing file is always linkable; the kernel enforces `O_EXCL` above the mount.
    ///
    /// # Errors
    /// Those of open(2) on the backing file system.
    pub fn tmpfile(
        &self,
        caller: Caller,
        parent: ObjectId,
        mode: u32,
        umask: u32,
    ) -> Sys<ObjectStat> {
        let dir = self.objects.get_or_open(parent)?;
        let new = NewObject {
            parent,
            name: OsStr::new(""),
            mode,
            umask,
            rdev: 0,
            target: None,
        };
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let open = || rustix::fs::openat(&*dir, c".", flags, Mode::from_raw_mode(mode & 0o7777));
        let file = self
            .objects
            .retry_on_no_space(|| create_as_caller(caller, &dir, &new, open))?;
        self.objects.register_tmpfile(parent, file)
    }

    /// Gives an unnamed file its first name. Blocks while the content is sent to the secondary.
    pub(super) fn link_tmpfile(
        &self,
        id: ObjectId,
        (parent, name): (ObjectId, &OsStr),
        done: impl FnOnce(Sys<ObjectStat>) + Send + 'static,
    ) {
        // An immutable or append-only file cannot be linked. Fail before copying it to the
        // secondary, which could not remove a temporary copy with these flags.
        let is_locked = |file: Arc<OpenObject>| {
            inode_flags::get_flags(&file).unwrap_or(0) & inode_flags::LOCKING != 0
        };
        if self.objects.get_or_open(id).is_ok_and(is_locked) {
            return done(Err(Errno::PERM));
        }
        if self.is_excluded_entry((parent, name)) == Ok(false)
            && self.send_unnamed_file_to_secondary(id) != Ok(true)
        {
            // The temporary copy on the secondary is incomplete, so discard it. A read error need
            // not be reported here: it is reported when `replicate_first_link_of_tmpfile` sends the
            // file again.
            let _guard = self.objects.locks.lock_one(id);
            self.discard_secondary_temp_copy(id);
        }
        let _guard = self.objects.locks.lock_many(&[id, parent]);
        let tracked = self.begin_op();
        let (dir, stat, is_excluded) = match self.link_tmpfile_local(id, (parent, name), &tracked) {
            Ok(linked) => linked,
            Err(err) => {
                tracked.report_failure(err);
                self.discard_secondary_temp_copy(id);
                return done(Err(err));
            }
        };
        let done: Completion = Box::new(move |result| done(result.map(|()| (id, stat))));
        let done = self.flush_if_disk_ack_mode(&dir, done);
        let seq = if is_excluded {
            self.discard_secondary_temp_copy(id);
            let seq = self.send_dir_mtime(true, parent, &dir);
            done(Ok(()));
            seq
        } else {
            let destination = Name {
                parent,
                name: name_to_bytes(name),
                parent_mtime: self.read_dir_mtime(&dir),
            };
            self.replicate_first_link_of_tmpfile((id, &stat), &destination, done)
        };
        tracked.finish(seq);
    }

    /// Copies the file into the secondary's staging directory without blocking other operations for
    /// longer than one chunk. Returns false if the pair was not in sync throughout.
    ///
    /// The object's lock is shared with unrelated objects, so it is released between chunks.
    /// Changes in between, such as the writeback of a mapping, are replicated because the file is
    /// in [`super::ResyncState::staged`].
    fn send_unnamed_file_to_secondary(&self, id: ObjectId) -> Sys<bool> {
        {
            let _guard = self.objects.locks.lock_one(id);
            self.create_temp_copy_on_secondary(id, || {
                self.resync_state.staged.lock().insert(id);
            })?;
        }
        let (mut offset, mut buffer) = (0, Vec::new());
        loop {
            let guard = self.objects.locks.lock_one(id);
            if !self.secondary_has_temp_copy(id) {
                return Ok(false);
            }
            match self.send_temp_copy_chunk(id, offset, &mut buffer)? {
                Chunk::Sent(next) => offset = next,
                Chunk::End => return self.send_temp_copy_attributes(id).map(|()| true),
                Chunk::Aborted => return Ok(false),
            }
            drop(guard);
            crate::faults::inject_fault_at("tmpfile-chunk-staged");
        }
    }

    /// Returns true if the secondary of the current session has a temporary copy of this unnamed
    /// file in its staging directory.
    pub(super) fn secondary_has_temp_copy(&self, id: ObjectId) -> bool {
        self.resync_state.staged.lock().contains(&id)
    }

    /// Removes the unnamed file's temporary copy from the secondary, if there is one. The caller
    /// holds the object's lock.
    fn discard_secondary_temp_copy(&self, id: ObjectId) {
        let was_staged = self.resync_state.staged.lock().remove(&id);
        if was_staged {
            self.send_if_in_sync(&|| Op::new(kind::UNLINK, id).with_body(&staging_name(id)));
        }
    }

    /// Marks the affected regions dirty and creates the link. Returns the directory, the file's
    /// attributes and whether the name is excluded.
    fn link_tmpfile_local(
        &self,
        id: ObjectId,
        (parent, name): (ObjectId, &OsStr),
        tracked: &TrackedOp<'_>,
    ) -> Sys<(Arc<OpenObject>, Stat, bool)> {
        let (file, dir) = (
            self.objects.open_for_metadata(id)?,
            self.objects.get_or_open(parent)?,
        );
        let (path, is_excluded) = (to_cstring(name)?, self.is_excluded_entry((parent, name))?);
        let saved = self.objects.save_attributes_for_points(file.as_fd());
        let entry = tracked.mark_entry_dirty(&dir, &path)?;
        if !is_excluded {
            tracked.mark_regions_dirty(&self.plan_transfer_of_formerly_excluded_file(id)?.0)?;
        }
        credentials::switch_to_root();
        self.objects
            .link_orphan(id, parent, is_excluded, || entry.link(saved))?;
        dir.discard_buffered_dir_entries();
        if is_excluded {
            self.objects.excluded_names.insert(id, parent, name);
        }
        Ok((dir, self.objects.stat(id)?, is_excluded))
    }

    /// Replicates the first link of an `O_TMPFILE` file. The caller holds the locks of the file and
    /// the directory and has marked both dirty in the activity log, so a resync that starts from
    /// here on cannot complete before this returns.
    fn replicate_first_link_of_tmpfile(
        &self,
        (id, stat): (ObjectId, &Stat),
        destination: &Name,
        done: Completion,
    ) -> Seq {
        let was_staged = self.resync_state.staged.lock().remove(&id);
        if was_staged {
            return self.rename_secondary_temp_copy_into_place((id, stat), destination, true, done);
        }
        let in_sync = Cell::new(false);
        self.submit_op(false, Box::new(|_| ()), |resync_epoch| {
            in_sync.set(resync_epoch.is_none());
            self.build_link_op_for_new_file_during_resync(
                resync_epoch?,
                (id, stat),
                destination,
                true,
            )
        });
        if !in_sync.get() {
            return self.submit_op(false, done, |_| None);
        }
        // The pair is in sync but the secondary has no temporary copy of the file: a resync
        // completed after the attempt to send one, or that attempt failed.
        if matches!(
            self.plan_transfer_of_formerly_excluded_file(id),
            Ok((_, false))
        ) {
            self.send_new_object(id, destination, done)
        } else {
            self.defer_to_resync(done)
        }
    }
}
