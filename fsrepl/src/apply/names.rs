//! Namespace operations on the primary: lookup, create, link, unlink and rename.

use super::META_DIR;
use super::exclusion_boundary::BoundaryCrossing;
use super::meta::{ObjectStat, build_create_message, name_to_bytes};
use super::replicated_dir::{Caller, Completion, ReplicatedDir, TrackedOp};
use crate::id::{ObjectId, Seq};
use crate::objects::{Entry, Kind, OpenObject, SavedAttributes, SavedEntry, credentials, mtime};
use crate::op::{self, Name, Op, Rename, kind};
use crate::os::inode_flags;
use crate::os::sys::{self, Sys, to_cstring};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, Stat};
use rustix::io::Errno;
use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

/// The parameters of an object to create.
#[derive(Clone, Copy, Debug)]
pub struct NewObject<'a> {
    /// The directory to create it in.
    pub parent: ObjectId,
    pub name: &'a OsStr,
    /// The requested file type and permission bits.
    pub mode: u32,
    /// The caller's umask.
    pub umask: u32,
    /// The device number, for a device node.
    pub rdev: u64,
    /// The target, for a symbolic link.
    pub target: Option<&'a OsStr>,
}

/// The local outcome of a rename.
struct RenameOutcome {
    /// The source and destination directories.
    dirs: (Arc<OpenObject>, Arc<OpenObject>),
    /// The replaced object, if it still has other hard links.
    still_linked: Option<ObjectId>,
    /// The whiteout entry that `RENAME_WHITEOUT` left at the source name, if it is replicated.
    whiteout: Option<ObjectStat>,
}

fn is_directory((_, stat): &ObjectStat) -> bool {
    Kind::from_mode(stat.st_mode) == Kind::Directory
}

impl ReplicatedDir {
    fn is_meta_dir(parent: ObjectId, name: &OsStr) -> bool {
        parent == ObjectId::ROOT && name == META_DIR
    }

    /// Looks up `name` in `parent`. The metadata directory is reported as `ENOENT`.
    pub fn lookup(&self, parent: ObjectId, name: &OsStr) -> Sys<ObjectStat> {
        if Self::is_meta_dir(parent, name) {
            return Err(Errno::NOENT);
        }
        let dir = self.objects.get_or_open(parent)?;
        let path = to_cstring(name)?;
        let found = self.resolve_entry_id_and_stat(parent, &dir, name, &path)?;
        Ok(found)
    }

    pub(super) fn resolve_entry_id_and_stat(
        &self,
        parent: ObjectId,
        dir: &OpenObject,
        name: &OsStr,
        path: &CStr,
    ) -> Sys<ObjectStat> {
        let mut stat = match rustix::fs::statat(dir, path, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::ACCESS) => {
                credentials::switch_to_root();
                rustix::fs::statat(dir, path, AtFlags::SYMLINK_NOFOLLOW)?
            }
            other => other?,
        };
        // The object is about to get a new ID. Changes to objects with new IDs (above the activity
        // log's high-water mark) are not logged, and a crash may lose the ID. Mark the parent
        // directory dirty first, so that a resync still finds the object.
        let tracked = self.begin_op();
        let is_excluded = self.has_exclusions() && self.is_name_excluded(parent, dir.as_fd(), name);
        let id =
            self.objects
                .find_or_assign_id_with_hook(dir.as_fd(), parent, path, &stat, || {
                    tracked.mark_discovery(parent).map(|()| is_excluded)
                })?;
        if is_excluded {
            self.record_link_at_excluded_path(&(id, stat), (parent, name));
        }
        self.objects.times.apply_pending_mtime(id, &mut stat);
        self.objects.cached_zeros.adjust_block_count(id, &mut stat);
        Ok((id, stat))
    }

    /// Creates a file, directory, symbolic link or device node. `done` receives its ID and
    /// attributes.
    pub fn create(
        &self,
        caller: Caller,
        new: NewObject<'_>,
        done: impl FnOnce(Sys<ObjectStat>) + Send + 'static,
    ) {
        if Self::is_meta_dir(new.parent, new.name) {
            return done(Err(Errno::PERM));
        }
        let guard = self.objects.locks.lock_one(new.parent);
        let tracked = self.begin_op();
        match self.create_local(caller, &new, &tracked) {
            Err(err) => {
                tracked.report_failure(err);
                done(Err(err));
            }
            Ok((dir, id, stat, is_excluded)) => {
                let on_ack = self.flush_if_disk_ack_mode(
                    &dir,
                    Box::new(move |result| done(result.map(|()| (id, stat)))),
                );
                let on_ack = match self.open_child_for_flush(id, &stat) {
                    Some(child) => self.flush_if_disk_ack_mode(&child, on_ack),
                    None => on_ack,
                };
                tracked.finish(self.send_create(&new, &dir, (id, stat), is_excluded, on_ack));
            }
        }
        drop(guard);
    }

    /// Replicates the creation of an object. The caller holds the lock of its directory.
    fn send_create(
        &self,
        new: &NewObject<'_>,
        dir: &OpenObject,
        (id, stat): ObjectStat,
        is_excluded: bool,
        on_ack: Completion,
    ) -> Seq {
        let parent_mtime = self.read_dir_mtime(dir);
        let time_seq = self.send_dir_mtime(is_excluded, new.parent, dir);
        let aux = self
            .read_inherited_flags(dir, id, &stat)
            .map_or(0, |flags| flags | op::CREATE_HAS_FLAGS);
        let seq = self.submit_op(is_excluded, on_ack, |resync_epoch| {
            if let Some(epoch) = resync_epoch {
                if !self.are_entries_in_sync(new.parent, epoch) {
                    return None;
                }
                self.mark_object_created_in_resync_as_in_sync(id, new.parent, epoch);
            }
            let create = build_create_message(
                new.parent,
                new.name,
                &stat,
                (new.mode, new.umask),
                new.target,
                parent_mtime,
            );
            Some(Op {
                aux,
                ..Op::new(kind::CREATE, id)
                    .with_mtime(mtime(&stat))
                    .with_body(&create)
            })
        });
        seq.max(time_seq)
    }

    /// Returns the inode flags of the new object `id`, or `None` if there are none to inherit from
    /// `dir`. Each file system has its own rules of inheritance.
    fn read_inherited_flags(&self, dir: &OpenObject, id: ObjectId, stat: &Stat) -> Option<u32> {
        let can_have_flags = matches!(Kind::from_mode(stat.st_mode), Kind::File | Kind::Directory);
        if !can_have_flags || inode_flags::get_flags(dir)? == 0 {
            return None;
        }
        inode_flags::get_flags(&*self.objects.get_or_open(id).ok()?)
    }

    /// Marks an object that is created during the resync of replication session `epoch` as in sync.
    ///
    /// The secondary's copy inherits the same default ACLs and flags only if the directory's
    /// attributes are in sync. Otherwise the object is queued for the resync.
    fn mark_object_created_in_resync_as_in_sync(&self, id: ObjectId, parent: ObjectId, epoch: u32) {
        let parent_in_sync = self.is_content_in_sync(parent, epoch);
        self.objects.table.update(id, |entry| {
            (entry.names_epoch, entry.content_epoch) =
                (epoch, if parent_in_sync { epoch } else { 0 })
        });
        if !parent_in_sync {
            self.resync_queue.lock().push(id);
        }
    }

    fn open_child_for_flush(&self, id: ObjectId, stat: &Stat) -> Option<Arc<OpenObject>> {
        let stable = self
            .sink
            .as_ref()
            .is_some_and(|sink| sink.acks_are_durable());
        (stable && matches!(Kind::from_mode(stat.st_mode), Kind::File | Kind::Directory))
            .then(|| self.objects.get_or_open(id).ok())
            .flatten()
    }

    fn create_local(
        &self,
        caller: Caller,
        new: &NewObject<'_>,
        tracked: &TrackedOp<'_>,
    ) -> Sys<(Arc<OpenObject>, ObjectId, Stat, bool)> {
        let dir = self.objects.get_or_open(new.parent)?;
        let path = to_cstring(new.name)?;
        self.peer_limits.check_name(new.name, new.target)?;
        let entry = tracked.mark_entry_dirty(&dir, &path)?;
        let fd = self.objects.retry_on_no_space(|| {
            create_as_caller(caller, &dir, new, || create_inode(entry, new))
        })?;
        dir.discard_buffered_dir_entries();
        let ((id, stat), is_excluded) =
            self.register_new_object((new.parent, new.name), &dir, &fd)?;
        if Kind::from_mode(stat.st_mode) == Kind::File {
            self.objects.cache_new_descriptor(id, Kind::File, fd);
        }
        Ok((dir, id, stat, is_excluded))
    }

    /// Assigns an ID to a newly created object. The flag in the result is true if its name is
    /// excluded.
    fn register_new_object(
        &self,
        (parent, name): (ObjectId, &OsStr),
        dir: &OpenObject,
        fd: &OwnedFd,
    ) -> Sys<(ObjectStat, bool)> {
        let stat = rustix::fs::statat(fd, c"", AtFlags::EMPTY_PATH)?;
        remove_acl_of_whiteout(fd, &stat);
        self.objects.record_created(stat.st_ino);
        let mut entry = Entry::new(sys::name_to_handle(fd.as_fd(), c"")?, &stat, parent);
        entry.local = self.has_exclusions() && self.is_name_excluded(parent, dir.as_fd(), name);
        let is_excluded = entry.local;
        let id = self.objects.table.insert_with_new_id(entry)?;
        if is_excluded && Kind::from_mode(stat.st_mode) != Kind::Directory {
            self.objects.excluded_names.insert(id, parent, name);
        }
        Ok(((id, stat), is_excluded))
    }

    /// Creates a hard link. The first link of an unnamed file blocks while its content is sent.
    pub fn link(
        &self,
        id: ObjectId,
        parent: ObjectId,
        name: &OsStr,
        done: impl FnOnce(Sys<ObjectStat>) + Send + 'static,
    ) {
        if Self::is_meta_dir(parent, name) {
            return done(Err(Errno::PERM));
        }
        if let Err(err) = self.peer_limits.check_name(name, None) {
            return done(Err(err));
        }
        if self.objects.is_orphan(id) {
            return self.link_tmpfile(id, (parent, name), done);
        }
        let guard = self.objects.locks.lock_many(&[id, parent]);
        let tracked = self.begin_op();
        match self.link_local(id, parent, name, &tracked) {
            Err(err) => {
                tracked.report_failure(err);
                done(Err(err));
            }
            Ok((dir, stat, is_excluded)) => {
                let on_ack = self.flush_if_disk_ack_mode(
                    &dir,
                    Box::new(move |result| done(result.map(|()| (id, stat)))),
                );
                let remote_name = Name {
                    parent,
                    name: name_to_bytes(name),
                    parent_mtime: self.read_dir_mtime(&dir),
                };
                let time_seq = self.send_dir_mtime(is_excluded, parent, &dir);
                let seq = if !is_excluded && self.objects.table.is_excluded(id) {
                    self.replicate_link_of_excluded_file(&(id, stat), &remote_name, on_ack)
                } else {
                    self.submit_op(is_excluded, on_ack, |resync_epoch| match resync_epoch {
                        Some(epoch) => self.build_resync_link_op(
                            epoch,
                            id,
                            parent,
                            name,
                            &stat,
                            remote_name.parent_mtime,
                        ),
                        None => Some(Op::new(kind::LINK, id).with_body(&remote_name)),
                    })
                };
                tracked.finish(seq.max(time_seq));
            }
        }
        drop(guard);
    }

    fn link_local(
        &self,
        id: ObjectId,
        parent: ObjectId,
        name: &OsStr,
        tracked: &TrackedOp<'_>,
    ) -> Sys<(Arc<OpenObject>, Stat, bool)> {
        let (object, dir) = (
            self.objects.open_for_metadata(id)?,
            self.objects.get_or_open(parent)?,
        );
        let is_excluded = self.is_excluded_entry((parent, name))?;
        self.peer_limits.check_new_link(object.as_fd())?;
        let path = to_cstring(name)?;
        let saved = self.objects.snapshot_before_link(&*object)?;
        let entry = tracked.mark_entry_dirty(&dir, &path)?;
        if !is_excluded && self.objects.table.is_excluded(id) {
            tracked.mark_regions_dirty(&self.plan_transfer_of_formerly_excluded_file(id)?.0)?;
        }
        credentials::switch_to_root();
        entry.link(saved)?;
        dir.discard_buffered_dir_entries();
        if is_excluded {
            self.objects.excluded_names.insert(id, parent, name);
        }
        let mut stat = rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH)?;
        self.objects.times.apply_pending_mtime(id, &mut stat);
        self.objects.cached_zeros.adjust_block_count(id, &mut stat);
        Ok((dir, stat, is_excluded))
    }

    /// Removes a name. `directory` selects rmdir(2) instead of unlink(2).
    pub fn unlink(
        &self,
        parent: ObjectId,
        name: &OsStr,
        directory: bool,
        done: impl FnOnce(Sys<()>) + Send + 'static,
    ) {
        // The kernel holds the directory's lock during this request, so the name cannot change.
        let id = match self.lookup(parent, name) {
            Ok((id, _)) => id,
            Err(err) => return done(Err(err)),
        };
        let guard = self.objects.locks.lock_many(&[parent, id]);
        let is_excluded = self.is_excluded_entry((parent, name)).unwrap_or(false);
        let tracked = self.begin_op();
        match self.unlink_local(parent, name, id, directory, &tracked) {
            Err(err) => {
                tracked.report_failure(err);
                done(Err(err));
            }
            Ok((dir, was_last_link)) => {
                let on_ack = self.flush_if_disk_ack_mode(&dir, Box::new(done));
                let parent_mtime = self.read_dir_mtime(&dir);
                let is_unreplicated = is_excluded || self.objects.table.is_excluded(id);
                let time_seq = self.send_dir_mtime(is_unreplicated, parent, &dir);
                let seq = self.submit_op(is_unreplicated, on_ack, |resync_epoch| {
                    if resync_epoch.is_some_and(|epoch| !self.are_entries_in_sync(parent, epoch)) {
                        return None;
                    }
                    let body = Name {
                        parent,
                        name: name_to_bytes(name),
                        parent_mtime,
                    };
                    // Have the secondary park the object (keep it outside the tree) instead of
                    // deleting it, because its other links may be in directories that are not in
                    // sync yet.
                    if resync_epoch.is_some() && !was_last_link {
                        return Some(Op::new(kind::PARK, id).with_body(&body));
                    }
                    let flags = if directory { op::VARIANT } else { 0 };
                    Some(Op {
                        flags,
                        ..Op::new(kind::UNLINK, id).with_body(&body)
                    })
                });
                tracked.finish(seq.max(time_seq));
                if is_excluded {
                    self.objects.excluded_names.remove(id, parent, name);
                } else if !was_last_link && self.has_exclusions() {
                    self.stop_replicating_if_fully_excluded(id);
                }
            }
        }
        drop(guard);
    }

    /// Removes the name locally. Returns the directory and whether this was the object's last link.
    fn unlink_local(
        &self,
        parent: ObjectId,
        name: &OsStr,
        id: ObjectId,
        directory: bool,
        tracked: &TrackedOp<'_>,
    ) -> Sys<(Arc<OpenObject>, bool)> {
        if self.objects.is_image_entry(parent, name.as_bytes()) {
            return Err(Errno::PERM);
        }
        let dir = self.objects.get_or_open(parent)?;
        let path = to_cstring(name)?;
        self.objects.check_ctime_by_id(id)?;
        let entry = tracked.mark_entry_dirty(&dir, &path)?;
        credentials::switch_to_root();
        let pin = open_path_fd(&dir, &path)?;
        let stat = rustix::fs::statat(&pin, c"", AtFlags::EMPTY_PATH)?;
        let flags = if directory {
            AtFlags::REMOVEDIR
        } else {
            AtFlags::empty()
        };
        if !directory && stat.st_nlink <= 1 {
            self.objects
                .pin_inode_with_hard_link_if_low_on_fds(id, &pin)?;
        }
        let unlink = |removal| entry.unlink(flags, removal);
        self.objects
            .remove_name(dir.as_fd(), &path, Some(&stat), unlink)
            .inspect_err(|_| self.objects.unpin_inode_after_failed_unlink(id))?;
        dir.discard_buffered_dir_entries();
        let was_last_link = directory || stat.st_nlink <= 1;
        if was_last_link {
            self.objects.mark_orphan(id, stat.st_ino, pin);
        }
        Ok((dir, was_last_link))
    }

    /// Renames an object. `flags` is as in renameat2(2).
    pub fn rename(
        &self,
        from: (ObjectId, &OsStr),
        to: (ObjectId, &OsStr),
        flags: u32,
        done: impl FnOnce(Sys<()>) + Send + 'static,
    ) {
        let is_image = |(parent, name): (ObjectId, &OsStr)| {
            self.objects.is_image_entry(parent, name.as_bytes())
        };
        if Self::is_meta_dir(to.0, to.1) || is_image(from) || is_image(to) {
            return done(Err(Errno::PERM));
        }
        if let Err(err) = self.peer_limits.check_name(to.1, None) {
            return done(Err(err));
        }
        if flags & !(libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE | libc::RENAME_WHITEOUT) != 0 {
            return done(Err(Errno::INVAL));
        }
        let (moved, replaced) = match (self.lookup(from.0, from.1), self.lookup(to.0, to.1)) {
            (Ok(moved), Ok(replaced)) => (moved, Some(replaced)),
            (Ok(moved), Err(Errno::NOENT)) => (moved, None),
            (Err(err), _) | (_, Err(err)) => return done(Err(err)),
        };
        // Both names are hard links to the same file, so rename(2) does nothing and both remain.
        // Replicate nothing, or a resync would treat the source name as removed.
        if replaced.is_some_and(|(id, _)| id == moved.0) {
            return done(if flags & libc::RENAME_NOREPLACE != 0 {
                Err(Errno::EXIST)
            } else {
                Ok(())
            });
        }
        credentials::switch_to_root();
        let exchanged = replaced
            .filter(|_| flags & libc::RENAME_EXCHANGE != 0)
            .is_some_and(|(id, _)| self.is_directory(id));
        let moves_directory = from.0 != to.0 && (self.is_directory(moved.0) || exchanged);
        let move_guard = moves_directory.then(|| self.resync_state.lock_directory_moves());
        let unplaced = if moves_directory {
            (
                self.find_ancestor_whose_parent_awaits_resync(from.0)
                    .filter(|_| exchanged),
                self.find_ancestor_whose_parent_awaits_resync(to.0),
            )
        } else {
            (None, None)
        };
        let guard = self.objects.locks.lock_many(&[
            from.0,
            to.0,
            moved.0,
            replaced.map_or(moved.0, |(id, _)| id),
        ]);
        let crossing = match self.classify_rename_across_exclusion(
            from,
            to,
            &moved,
            replaced
                .as_ref()
                .filter(|_| flags & libc::RENAME_EXCHANGE != 0),
        ) {
            Ok(crossing) => crossing,
            Err(err) => return done(Err(err)),
        };
        let tracked = self.begin_op();
        match self.rename_local(
            from,
            to,
            flags,
            (moved, replaced),
            crossing.as_ref(),
            &tracked,
        ) {
            Err(err) => {
                tracked.report_failure(err);
                done(Err(err));
            }
            Ok(RenameOutcome {
                dirs: (from_dir, to_dir),
                still_linked,
                whiteout,
            }) => {
                let on_ack = self.flush_if_disk_ack_mode(&from_dir, Box::new(done));
                let mut on_ack = self.flush_if_disk_ack_mode(&to_dir, on_ack);
                // The whiteout is replicated after the rename like any new object, so the request
                // completes when the secondary has acknowledged the whiteout.
                let whiteout =
                    whiteout.map(|found| (found, std::mem::replace(&mut on_ack, Box::new(|_| ()))));
                let name = |(parent, name): (ObjectId, &OsStr), dir: &Arc<OpenObject>| Name {
                    parent,
                    name: name_to_bytes(name),
                    parent_mtime: self.read_dir_mtime(dir),
                };
                let body = Rename {
                    from: name(from, &from_dir),
                    to: name(to, &to_dir),
                    flags,
                };
                let mut seq = match &crossing {
                    Some(crossing) => self.send_rename_across_exclusion(
                        (&body, &from_dir, &to_dir),
                        &moved,
                        replaced.as_ref(),
                        crossing,
                        on_ack,
                    ),
                    None => {
                        self.send_rename(body, moved, (replaced, still_linked), unplaced, on_ack)
                    }
                };
                if flags & libc::RENAME_EXCHANGE != 0 {
                    seq = [Some(moved), replaced]
                        .into_iter()
                        .flatten()
                        .filter(is_directory)
                        .map(|(id, _)| self.send_dir_mtime_after_rename_exchange(id))
                        .fold(seq, Seq::max);
                }
                if let Some((found, on_ack)) = whiteout {
                    let new = NewObject {
                        parent: from.0,
                        name: from.1,
                        mode: found.1.st_mode,
                        umask: 0,
                        rdev: 0,
                        target: None,
                    };
                    seq = seq.max(self.send_create(&new, &from_dir, found, false, on_ack));
                }
                tracked.finish(seq);
                if let Some(still_linked) = still_linked.filter(|_| self.has_exclusions()) {
                    self.stop_replicating_if_fully_excluded(still_linked);
                }
            }
        }
        drop(guard);
        if let Some(crossing) = crossing {
            self.refresh_subtree_exclusions(&crossing);
        }
        drop(move_guard);
    }

    fn rename_local(
        &self,
        from: (ObjectId, &OsStr),
        to: (ObjectId, &OsStr),
        flags: u32,
        (moved, replaced): (ObjectStat, Option<ObjectStat>),
        crossing: Option<&BoundaryCrossing>,
        tracked: &TrackedOp<'_>,
    ) -> Sys<RenameOutcome> {
        let (from_dir, to_dir) = (
            self.objects.get_or_open(from.0)?,
            self.objects.get_or_open(to.0)?,
        );
        let (old_name, new_name) = (to_cstring(from.1)?, to_cstring(to.1)?);
        self.objects
            .check_entry_ctime(from_dir.as_fd(), &old_name)?;
        self.objects.check_entry_ctime(to_dir.as_fd(), &new_name)?;
        let old_entry = tracked.mark_entry_dirty(&from_dir, &old_name)?;
        let new_entry = tracked.mark_entry_dirty(&to_dir, &new_name)?;
        crossing.map_or(Ok(()), |crossing| {
            tracked.mark_regions_dirty(&crossing.dirty_keys)
        })?;
        credentials::switch_to_root();
        let exchange = flags & libc::RENAME_EXCHANGE != 0;
        if exchange {
            [Some(moved), replaced]
                .into_iter()
                .flatten()
                .filter(is_directory)
                .try_for_each(|(id, _)| tracked.mark_attrs_dirty(id))?;
        }
        let overwritten = replaced.filter(|_| !exchange);
        let overwritten = match overwritten {
            Some((id, _)) => {
                let pin = open_path_fd(&to_dir, &new_name)?;
                let stat = rustix::fs::statat(&pin, c"", AtFlags::EMPTY_PATH)?;
                Some((id, stat, pin))
            }
            None => None,
        };
        if let Some((id, stat, pin)) = &overwritten
            && stat.st_nlink <= 1
            && Kind::from_mode(stat.st_mode) != Kind::Directory
        {
            self.objects
                .pin_inode_with_hard_link_if_low_on_fds(*id, pin)?;
        }
        let removed = overwritten.as_ref().map(|(_, stat, _)| stat);
        let renamed = self
            .objects
            .remove_name(to_dir.as_fd(), &new_name, removed, |removal| {
                let flags = RenameFlags::from_bits_retain(flags);
                old_entry.rename(new_entry, flags, removal)
            });
        if let (Err(_), Some((id, _, _))) = (renamed, &overwritten) {
            self.objects.unpin_inode_after_failed_unlink(*id);
        }
        renamed?;
        from_dir.discard_buffered_dir_entries();
        to_dir.discard_buffered_dir_entries();
        self.objects
            .table
            .update(moved.0, |entry| entry.parent = to.0);
        if exchange && let Some((id, _)) = replaced {
            self.objects.table.update(id, |entry| entry.parent = from.0);
        }
        let mut still_linked = None;
        if let Some((id, stat, pin)) = overwritten {
            if stat.st_nlink <= 1 || Kind::from_mode(stat.st_mode) == Kind::Directory {
                self.objects.mark_orphan(id, stat.st_ino, pin);
            } else {
                still_linked = Some(id);
            }
        }
        let mut whiteout = None;
        if flags & libc::RENAME_WHITEOUT != 0 {
            let (found, is_excluded) =
                self.register_new_object(from, &from_dir, &open_path_fd(&from_dir, &old_name)?)?;
            whiteout = (!is_excluded).then_some(found);
        }
        Ok(RenameOutcome {
            dirs: (from_dir, to_dir),
            still_linked,
            whiteout,
        })
    }

    /// Replicates a rename. During a resync, a rename between an in-sync directory and a dirty one
    /// is sent as PARK if the object leaves the in-sync directory (the secondary keeps it outside
    /// the tree), or as PLACE if it enters it (the secondary links it in by ID).
    ///
    /// This is correct even if most directories are in sync from the start. For an in-sync
    /// directory, the secondary has every entry and each entry refers to the right object, wherever
    /// the directory itself is located there. The cases are:
    ///
    /// - In sync to in sync: both names have the same meaning on the secondary. The replaced object
    ///   may be a dirty directory that still has entries there, in which case the secondary parks
    ///   it.
    /// - In sync to dirty: the object is parked under its ID and found there when the resync lists
    ///   the destination.
    /// - Dirty to in sync: the secondary finds the object by ID. A directory loses its old name
    ///   immediately. A file loses it when the resync lists the source, which is certain because
    ///   the source is dirty.
    /// - Dirty to dirty: the resync lists both directories.
    ///
    /// A name therefore never leaves an in-sync directory without a replicated operation.
    ///
    /// One special case remains: an in-sync directory whose parent is dirty (an unplaced directory)
    /// may, on the secondary, be located below the directory that is moved into it. The secondary
    /// then first parks the nearest unplaced ancestor, whose correct location is in a dirty
    /// directory.
    fn send_rename(
        &self,
        body: Rename,
        moved: ObjectStat,
        (replaced, still_linked): (Option<ObjectStat>, Option<ObjectId>),
        (unplaced_from, unplaced_to): (Option<ObjectId>, Option<ObjectId>),
        on_ack: Completion,
    ) -> Seq {
        let (from, to) = (body.from.parent, body.to.parent);
        let exchange = body.flags & libc::RENAME_EXCHANGE != 0;
        let is_excluded = self.objects.table.is_excluded(moved.0);
        let dirs_in_sync = |epoch: u32| {
            (
                self.are_entries_in_sync(from, epoch),
                self.are_entries_in_sync(to, epoch),
            )
        };
        let name = |name: &Name| std::ffi::OsString::from(OsStr::from_bytes(&name.name));
        let (from_name, to_name) = (name(&body.from), name(&body.to));
        let id_or_zero = |unplaced: Option<ObjectId>| unplaced.map_or(0, |id| id.0);
        // Replicate a `RENAME_EXCHANGE` between an in-sync directory and one that is not resynced
        // yet as two moves: first the object that enters the source directory, then the one that
        // leaves it.
        if exchange && let Some(other) = replaced {
            self.submit_op(
                is_excluded,
                Box::new(|_| ()),
                |resync_epoch| match dirs_in_sync(resync_epoch?) {
                    (true, false) => {
                        let op = self.build_resync_link_op(
                            resync_epoch?,
                            other.0,
                            from,
                            &from_name,
                            &other.1,
                            body.from.parent_mtime,
                        )?;
                        Some(Op {
                            offset: id_or_zero(unplaced_from),
                            ..op
                        })
                    }
                    _ => None,
                },
            );
        }
        // The replaced object may have other hard links in directories that have not been resynced
        // yet, so the secondary must keep it.
        if let Some(still_linked) = still_linked {
            self.submit_op(is_excluded, Box::new(|_| ()), |resync_epoch| {
                (dirs_in_sync(resync_epoch?) == (true, true))
                    .then(|| Op::new(kind::PARK, still_linked).with_body(&body.to))
            });
        }
        self.submit_op(is_excluded, on_ack, |resync_epoch| {
            match resync_epoch.map(dirs_in_sync) {
                None => Some(Op::new(kind::RENAME, moved.0).with_body(&body)),
                Some((true, true)) => {
                    let unplaced = id_or_zero(unplaced_to.or(unplaced_from));
                    Some(Op {
                        offset: unplaced,
                        ..Op::new(kind::RENAME, moved.0).with_body(&body)
                    })
                }
                Some((false, false)) => None,
                Some((true, false)) if exchange => None,
                Some((true, false)) => Some(Op::new(kind::PARK, moved.0).with_body(&body.from)),
                Some((false, true)) => {
                    let op = self.build_resync_link_op(
                        resync_epoch?,
                        moved.0,
                        to,
                        &to_name,
                        &moved.1,
                        body.to.parent_mtime,
                    )?;
                    Some(Op {
                        offset: id_or_zero(unplaced_to),
                        ..op
                    })
                }
            }
        })
    }

    /// Replicates the modification time of `dir` after an excluded entry in it has changed. The
    /// change itself is not replicated. The caller holds the directory's lock.
    pub(super) fn send_dir_mtime(
        &self,
        is_excluded: bool,
        dir: ObjectId,
        open_dir: &OpenObject,
    ) -> Seq {
        let stat = rustix::fs::fstat(open_dir)
            .ok()
            .filter(|_| is_excluded && !self.objects.table.is_excluded(dir));
        let Some(stat) = stat else { return 0 };
        self.submit_op(false, Box::new(|_| ()), |resync_epoch| {
            resync_epoch
                .is_none_or(|epoch| self.is_content_in_sync(dir, epoch))
                .then(|| super::meta::build_setattr_op(dir, &stat, 0))
        })
    }

    /// Replicates the modification time of a directory that was moved by `RENAME_EXCHANGE`. XFS
    /// updates it when the directory gets a new parent, so it may have changed on the secondary
    /// even if it has not changed here.
    fn send_dir_mtime_after_rename_exchange(&self, id: ObjectId) -> Seq {
        let Ok(stat) = self.objects.stat(id) else {
            return 0;
        };
        self.submit_op(self.is_unreplicated(id), Box::new(|_| ()), |resync_epoch| {
            resync_epoch
                .is_none_or(|epoch| self.is_content_in_sync(id, epoch))
                .then(|| super::meta::build_setattr_op(id, &stat, op::ATTR_OWNER_MODE))
        })
    }

    /// Builds the PLACE operation that gives an object a name in `parent` during the resync of
    /// replication session `epoch`, and queues the object for the resync. Returns `None` if the
    /// entries of `parent` are not in sync.
    pub(super) fn build_resync_link_op(
        &self,
        epoch: u32,
        id: ObjectId,
        parent: ObjectId,
        name: &OsStr,
        stat: &Stat,
        parent_mtime: crate::id::Timestamp,
    ) -> Option<Op<'static>> {
        if !self.are_entries_in_sync(parent, epoch) {
            return None;
        }
        let target = (Kind::from_mode(stat.st_mode) == Kind::Symlink)
            .then(|| self.readlink(id).ok())
            .flatten();
        let target = target.as_deref().map(OsStr::from_bytes);
        let create =
            build_create_message(parent, name, stat, (stat.st_mode, 0), target, parent_mtime);
        self.resync_queue.lock().push(id);
        Some(
            Op::new(kind::PLACE, id)
                .with_mtime(mtime(stat))
                .with_body(&create),
        )
    }

    /// Returns the target of a symbolic link.
    pub fn readlink(&self, id: ObjectId) -> Sys<Vec<u8>> {
        let object = self.objects.open_for_metadata(id)?;
        Ok(rustix::fs::readlinkat(&*object, c"", Vec::new())?.into_bytes())
    }

    pub(super) fn read_dir_mtime(&self, dir: &OpenObject) -> crate::id::Timestamp {
        rustix::fs::fstat(dir)
            .map(|stat| mtime(&stat))
            .unwrap_or_default()
    }
}

pub(super) fn open_path_fd(dir: &OpenObject, path: &CStr) -> Sys<OwnedFd> {
    rustix::fs::openat(
        dir,
        path,
        OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )
}

/// Runs `create`, which creates an inode in `dir`, as the caller. The kernel has already authorised
/// the request, so a refusal can only come from credentials that the request does not carry. It is
/// retried with the caller's supplementary groups, and then as root.
pub(super) fn create_as_caller(
    caller: Caller,
    dir: &OpenObject,
    new: &NewObject<'_>,
    create: impl Fn() -> Sys<OwnedFd>,
) -> Sys<OwnedFd> {
    credentials::set_umask(new.umask);
    let groups_matter = new.mode & 0o2010 == 0o2010 && caller.uid != 0;
    let first = if groups_matter {
        Err(Errno::ACCESS)
    } else {
        credentials::switch_to_caller(caller.uid, caller.gid);
        create()
    };
    match first {
        Err(Errno::ACCESS) => {}
        other => return other,
    }
    match credentials::with_caller_groups(caller.uid, caller.gid, caller.pid, &create) {
        Err(Errno::ACCESS | Errno::PERM) => {}
        other => return other,
    }
    credentials::switch_to_root();
    let fd = create()?;
    let parent = rustix::fs::fstat(dir)?;
    let gid = if parent.st_mode & 0o2000 != 0 {
        parent.st_gid
    } else {
        caller.gid
    };
    let mode = rustix::fs::statat(&fd, c"", AtFlags::EMPTY_PATH)?.st_mode;
    let object = SavedAttributes::of_new_object(fd.as_fd());
    object.chown(Some(caller.uid), Some(gid))?;
    if mode & 0o6000 != 0 && Kind::from_mode(mode) != Kind::Symlink {
        object.chmod(mode & 0o7777)?;
    }
    Ok(fd)
}

/// Creates the object and returns a descriptor: read-write for a regular file, `O_PATH` otherwise.
pub(crate) fn create_inode(entry: SavedEntry<'_>, new: &NewObject<'_>) -> Sys<OwnedFd> {
    let target = to_cstring(new.target.unwrap_or_default())?;
    if let Some(file) = entry.create(new.mode, new.rdev, &target)? {
        return Ok(file);
    }
    credentials::switch_to_root();
    entry.open_path()
}

/// Removes the inherited ACL of a new object if it is a whiteout. A whiteout that a rename creates
/// inherits one on some file systems only.
pub(super) fn remove_acl_of_whiteout(fd: &OwnedFd, stat: &Stat) {
    if stat.st_mode == libc::S_IFCHR && stat.st_rdev == 0 {
        credentials::switch_to_root();
        // Usually there is no ACL. With mode 0, one that remains grants nothing.
        let _ = SavedAttributes::of_new_object(fd.as_fd()).remove_xattr(c"system.posix_acl_access");
    }
}
