//! Operations on attributes, extended attributes and inode flags.

use super::peer_limits::is_portable_xattr;
use super::replicated_dir::{Caller, ReplicatedDir, TrackedOp};
use crate::id::ObjectId;
use crate::objects::attributes::list_xattr_names;
use crate::objects::{Kind, OpenObject, SavedAttributes, credentials, mtime};
use crate::op::{self, Bytes, Create, Flags, Op, SetAttr, Xattr, kind};
use crate::os::inode_flags;
use crate::os::sys::{self, Sys, to_cstring};
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, Stat, Timespec, Timestamps};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

/// An object ID and the object's attributes.
pub type ObjectStat = (ObjectId, Stat);

/// The attribute changes that an application requests. `None` leaves an attribute unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub struct SetAttrRequest {
    /// The new permission bits.
    pub mode: Option<u32>,
    /// The new owner.
    pub uid: Option<u32>,
    /// The new group.
    pub gid: Option<u32>,
    pub size: Option<u64>,
    /// The new access and modification times, in the format of utimensat(2).
    pub times: Option<(Timespec, Timespec)>,
    /// True if `times` changes the modification time.
    pub sets_mtime: bool,
}

pub(super) fn name_to_bytes(name: &OsStr) -> Bytes {
    Bytes::from(name.as_bytes().to_vec())
}

pub(crate) fn build_create_message(
    parent: ObjectId,
    name: &OsStr,
    stat: &Stat,
    requested: (u32, u32),
    target: Option<&OsStr>,
    parent_mtime: crate::id::Timestamp,
) -> Create {
    Create {
        parent,
        name: name_to_bytes(name),
        requested_mode: requested,
        mode: stat.st_mode,
        uid: stat.st_uid,
        gid: stat.st_gid,
        rdev: stat.st_rdev,
        target: target.map(name_to_bytes),
        parent_mtime,
    }
}

/// Builds a SETATTR operation that sets the selected `fields` on the secondary to their values in
/// `stat`.
pub(super) fn build_setattr_op(id: ObjectId, stat: &Stat, fields: u32) -> Op<'static> {
    let body = SetAttr {
        size: stat.st_size as u64,
        mode: stat.st_mode & 0o7777,
        uid: stat.st_uid,
        gid: stat.st_gid,
    };
    Op {
        aux: fields,
        ..Op::new(kind::SETATTR, id)
            .with_mtime(mtime(stat))
            .with_body(&body)
    }
}

impl ReplicatedDir {
    /// Returns the attributes of the object.
    pub fn stat(&self, id: ObjectId) -> Sys<Stat> {
        self.objects.stat(id)
    }

    /// Changes the attributes of the object and passes the resulting attributes to `done`.
    pub fn setattr(
        &self,
        caller: Caller,
        id: ObjectId,
        request: SetAttrRequest,
        done: impl FnOnce(Sys<Stat>) + Send + 'static,
    ) {
        if let Some(size) = request.size {
            self.save_before_erasure(id, size..u64::MAX);
        }
        let guard = self.objects.locks.lock_one(id);
        let tracked = self.begin_op();
        match self.setattr_local(
            caller.with_missing_ids_from_process(),
            id,
            &request,
            &tracked,
        ) {
            Err(err) => {
                tracked.report_failure(err);
                done(Err(err));
            }
            Ok((object, stat)) => {
                let complete = self.flush_metadata_if_disk_ack_mode(
                    &object,
                    Box::new(move |result| done(result.map(|()| stat))),
                );
                let fields = if request.size.is_some() {
                    op::ATTR_SIZE
                } else {
                    0
                } | if request.sets_mtime {
                    op::ATTR_MTIME
                } else {
                    0
                } | op::ATTR_OWNER_MODE;
                let seq = self.submit_op(self.is_unreplicated(id), complete, |resync_epoch| {
                    // An object that has not been resynced yet receives its attributes together
                    // with its content.
                    let replicate = match resync_epoch {
                        Some(_) if request.size.is_some() => {
                            self.should_replicate_size_or_hole_change(resync_epoch, id)
                        }
                        Some(epoch) => self.is_content_in_sync(id, epoch),
                        None => true,
                    };
                    replicate.then(|| build_setattr_op(id, &stat, fields))
                });
                tracked.finish(seq);
            }
        }
        drop(guard);
    }

    fn flush_metadata_if_disk_ack_mode(
        &self,
        object: &Arc<OpenObject>,
        done: super::Completion,
    ) -> super::Completion {
        // Only an object that is open for reading can be flushed. Symlinks and device nodes are
        // made durable by the file system journal, together with their directory.
        if matches!(object.kind, Kind::File | Kind::Directory) && object.is_flushable() {
            self.flush_if_disk_ack_mode(object, done)
        } else {
            done
        }
    }

    pub(super) fn setattr_local(
        &self,
        caller: Caller,
        id: ObjectId,
        request: &SetAttrRequest,
        tracked: &TrackedOp<'_>,
    ) -> Sys<(Arc<OpenObject>, Stat)> {
        let needs_file = request.size.is_some()
            || self
                .sink
                .as_ref()
                .is_some_and(|sink| sink.acks_are_durable());
        let object = if needs_file {
            self.objects.get_or_open(id)?
        } else {
            self.objects.open_for_metadata(id)?
        };
        if request.mode.is_some() && object.kind == Kind::Symlink {
            return Err(Errno::OPNOTSUPP);
        }
        let saved = if let Some(size) = request.size {
            let fd = object.writable_fd()?;
            let old = rustix::fs::fstat(fd)?.st_size as u64;
            if size < old && self.objects.is_image(fd)? {
                return Err(Errno::PERM);
            }
            if size > old {
                self.peer_limits.check_file_size(size)?;
            }
            let erased = old.min(size)..old;
            let saved = tracked.mark_extent_dirty(
                &object,
                erased.start,
                old.abs_diff(size).max(1),
                erased,
            )?;
            // The new last page is repaired first. A truncation that fails on it may already have
            // changed the size, so that the secondary's file no longer matches.
            let edge = old.min(size);
            if !edge.is_multiple_of(crate::limits::PAGE_BYTES) && size != old {
                let read = || sys::read_fully(fd, edge - 1, &mut [0]);
                self.retry_after_repair(&object, edge..edge, tracked, read)?;
            }
            credentials::with_caller_credentials(
                caller.uid,
                caller.gid,
                caller.pid,
                &object,
                || saved.truncate(size),
            )?;
            self.objects.times.take_pending_mtime(id);
            saved.attributes()
        } else {
            tracked.mark_object_dirty(&object)?
        };
        // A request that sets no attribute is either chown(-1, -1) or the kernel clearing the
        // set-ID bits. Both have the same effect.
        let is_empty_request =
            request.mode.is_none() && request.size.is_none() && request.times.is_none();
        if is_empty_request || request.uid.is_some() || request.gid.is_some() {
            chown_as_caller(caller, &object, saved, request)?;
        }
        if let Some(mode) = request.mode {
            credentials::switch_to_root();
            self.objects.invalidate_cached_mode(id);
            saved.chmod(mode & 0o7777)?;
        }
        if let Some((last_access, last_modification)) = request.times {
            credentials::switch_to_root();
            if request.sets_mtime {
                self.objects.times.take_pending_mtime(id);
            }
            saved.set_times(&Timestamps {
                last_access: self.peer_limits.clamp_time(last_access),
                last_modification: self.peer_limits.clamp_time(last_modification),
            })?;
        }
        let mut stat = rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH)?;
        self.objects
            .convert_backing_stat_to_fuse_stat(id, &mut stat);
        Ok((object, stat))
    }

    /// Reads an extended attribute and returns its size in bytes. With an empty buffer, only
    /// returns the size.
    pub fn getxattr(&self, id: ObjectId, name: &OsStr, buffer: &mut [u8]) -> Sys<usize> {
        credentials::switch_to_root();
        sys::get_xattr(
            self.objects.open_for_metadata(id)?.as_fd(),
            &to_cstring(name)?,
            buffer,
        )
    }

    /// Lists the extended attributes and returns the size of the list in bytes. With an empty
    /// buffer, only returns the size.
    pub fn listxattr(&self, id: ObjectId, buffer: &mut [u8]) -> Sys<usize> {
        credentials::switch_to_root();
        let mut list: Vec<u8> = Vec::new();
        for name in list_xattr_names(self.objects.open_for_metadata(id)?.as_fd())? {
            list.extend_from_slice(name.as_bytes_with_nul());
        }
        if !buffer.is_empty() {
            buffer
                .get_mut(..list.len())
                .ok_or(Errno::RANGE)?
                .copy_from_slice(&list);
        }
        Ok(list.len())
    }

    /// Sets an extended attribute, or removes it if `value` is `None`.
    pub fn setxattr(
        &self,
        caller: Caller,
        id: ObjectId,
        name: &OsStr,
        value: Option<&[u8]>,
        flags: i32,
        done: impl FnOnce(Sys<()>) + Send + 'static,
    ) {
        let guard = self.objects.locks.lock_one(id);
        let tracked = self.begin_op();
        match self.setxattr_local(
            caller.with_missing_ids_from_process(),
            id,
            name,
            (value, flags),
            &tracked,
        ) {
            Err(err) => {
                tracked.report_failure(err);
                done(Err(err));
            }
            Ok((object, stat)) => {
                let complete = self.flush_metadata_if_disk_ack_mode(&object, Box::new(done));
                let code = if value.is_some() {
                    kind::SETXATTR
                } else {
                    kind::REMOVEXATTR
                };
                let build_op = |resync_epoch: Option<u32>| {
                    if resync_epoch.is_some_and(|epoch| !self.is_content_in_sync(id, epoch)) {
                        return None;
                    }
                    let body = Xattr {
                        name: Bytes::from(name.as_bytes().to_vec()),
                        mode: stat.st_mode & 0o7777,
                    };
                    Some(Op {
                        payload: value.unwrap_or(&[]),
                        ..Op::new(code, id).with_mtime(mtime(&stat)).with_body(&body)
                    })
                };
                let seq =
                    self.submit_op_with_payload(self.is_unreplicated(id), complete, &build_op);
                tracked.finish(seq);
            }
        }
        drop(guard);
    }

    fn setxattr_local(
        &self,
        caller: Caller,
        id: ObjectId,
        name: &OsStr,
        (value, flags): (Option<&[u8]>, i32),
        tracked: &TrackedOp<'_>,
    ) -> Sys<(Arc<OpenObject>, Stat)> {
        let stable = self
            .sink
            .as_ref()
            .is_some_and(|sink| sink.acks_are_durable());
        let object = if stable {
            self.objects.get_or_open(id)?
        } else {
            self.objects.open_for_metadata(id)?
        };
        let saved = tracked.mark_object_dirty(&object)?;
        let path = to_cstring(name)?;
        if caller.uid != 0 && !is_portable_xattr(&path) {
            return Err(Errno::OPNOTSUPP);
        }
        let set = || match value {
            Some(value) => saved.set_xattr(&path, value, flags),
            None => saved.remove_xattr(&path),
        };
        credentials::switch_to_root();
        if let Some(value) = value {
            let list_names = || list_xattr_names(object.as_fd());
            self.peer_limits.check_xattr(
                object.as_fd(),
                (path.as_c_str(), value.len()),
                list_names,
            )?;
        }
        // Setting an ACL clears the set-GID bit unless the caller is in the file's group. The
        // backing file system makes that decision.
        let acl = path.as_bytes().starts_with(b"system.posix_acl_");
        let before = (acl && caller.uid != 0)
            .then(|| rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH))
            .transpose()?;
        match before.filter(|stat| stat.st_mode & 0o2000 != 0) {
            // Act as the owner. The kernel has already verified that the caller has the owner's
            // rights, but the caller's UID can differ on an idmapped mount.
            Some(stat) => {
                credentials::with_caller_groups(stat.st_uid, caller.gid, caller.pid, set)?
            }
            None => set()?,
        }
        let mut stat = rustix::fs::statat(&*object, c"", AtFlags::EMPTY_PATH)?;
        self.objects.times.apply_pending_mtime(id, &mut stat);
        Ok((object, stat))
    }

    /// Gets or sets inode flags with one of the four ioctls of [`sys::inode_flags_ioctl`]. `data`
    /// is the argument structure of the ioctl.
    ///
    /// Only root may change storage options (see [`inode_flags::FlagChange`]).
    pub fn get_or_set_inode_flags(
        &self,
        caller: Caller,
        id: ObjectId,
        call: u32,
        mut data: Vec<u8>,
        done: impl FnOnce(Sys<Vec<u8>>) + Send + 'static,
    ) {
        if matches!(call, sys::GET_FLAGS | sys::GET_FSXATTR) {
            credentials::switch_to_root();
            #[expect(clippy::disallowed_methods, reason = "these calls only read")]
            let queried = self
                .objects
                .get_or_open(id)
                .and_then(|object| sys::inode_flags_ioctl(object.as_fd(), call, &mut data));
            return done(queried.map(|()| data));
        }
        let guard = self.objects.locks.lock_one(id);
        let tracked = self.begin_op();
        let outcome = (|| {
            let object = self.objects.get_or_open(id)?;
            let saved = tracked.mark_object_dirty(&object)?;
            // The timestamps of an immutable file cannot be set, so write the pending modification
            // time first.
            self.objects.write_mtime_locked(id)?;
            credentials::switch_to_root();
            let change = inode_flags::prepare_flag_ioctl(object.as_fd(), call, &mut data)?;
            if change.affects_storage && caller.with_missing_ids_from_process().uid != 0 {
                return Err(Errno::OPNOTSUPP);
            }
            self.peer_limits.check_inode_flags(change.added)?;
            saved.call_flag_ioctl(call, &mut data)?;
            object.invalidate_cached_flags();
            // The ioctl's argument includes flags that only this file system understands.
            let body = match inode_flags::get_flags(&object) {
                Some(flags) if !change.affects_storage => Flags::from_replicated(flags),
                _ => Flags {
                    call,
                    data: Bytes::from(data),
                },
            };
            // The append-only and immutable flags restrict how the file can be opened, so close the
            // cached descriptor.
            if !self.objects.is_orphan(id) {
                self.objects.close_cached_descriptor(id);
            }
            Ok((object, body))
        })();
        match outcome {
            Err(err) => {
                tracked.report_failure(err);
                done(Err(err));
            }
            Ok((object, body)) => {
                let complete = self.flush_metadata_if_disk_ack_mode(
                    &object,
                    Box::new(move |result| done(result.map(|()| Vec::new()))),
                );
                let seq = self.submit_op(self.is_unreplicated(id), complete, |resync_epoch| {
                    resync_epoch
                        .is_none_or(|epoch| self.is_content_in_sync(id, epoch))
                        .then(|| Op::new(kind::FLAGS, id).with_body(&body))
                });
                tracked.finish(seq);
            }
        }
        drop(guard);
    }
}

/// Changes the owner and group. The kernel has already checked the permissions.
///
/// If the object has the set-GID bit but no group execute permission, whether the bit survives
/// depends on the caller's groups. For such an object, the call runs with the caller's credentials.
fn chown_as_caller(
    caller: Caller,
    object: &OpenObject,
    saved: SavedAttributes<'_>,
    request: &SetAttrRequest,
) -> Sys<()> {
    let chown = || saved.chown(request.uid, request.gid);
    credentials::switch_to_root();
    if caller.uid != 0
        && rustix::fs::statat(object, c"", AtFlags::EMPTY_PATH)?.st_mode & 0o2010 == 0o2000
    {
        match credentials::with_caller_groups(caller.uid, caller.gid, caller.pid, chown) {
            // The caller was authorised by a capability that the FUSE request does not carry. Retry
            // as root.
            Err(Errno::PERM) => {}
            other => return other,
        }
    }
    chown()
}
