//! Staging: sending a whole file that the secondary does not have, and then naming it atomically.
//!
//! The file is created in the secondary's staging directory ([`ObjectId::STAGING`]), filled with
//! ordinary operations and renamed into place, so a reader there never sees a partial file. The
//! staging directory is emptied between sessions.
//!
//! Staging happens only while the pair is in sync. During a resync the name is sent as PLACE and
//! the resync sends the content. The caller marks the file and its directory in the activity log
//! before it creates the name, so the next resync repairs an interrupted transfer.

use super::flush::split_callback_to_await_both;
use super::meta::{self, build_create_message};
use super::read_xattrs;
use super::replicated_dir::{Completion, ReplicatedDir};
use crate::id::{ObjectId, Seq, Timestamp};
use crate::limits::FUSE_MAX_WRITE;
use crate::objects::{Kind, credentials, mtime};
use crate::op::{self, Bytes, Flags, Name, Op, Rename, Xattr, kind};
use crate::os::inode_flags;
use crate::os::sys::{Sys, find_data_end, find_next_data, read_fully};
use rustix::fd::AsFd;
use rustix::fs::Stat;
use std::cell::Cell;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// The result of [`ReplicatedDir::send_temp_copy_chunk`].
pub(super) enum Chunk {
    /// A chunk was sent; the next one starts at this offset.
    Sent(u64),
    /// The file has no further data.
    End,
    /// The pair is no longer in sync, so the secondary's temporary copy of the file is incomplete.
    Aborted,
}

/// Returns the name of an object in the secondary's staging directory.
pub(super) fn staging_name(id: ObjectId) -> Name {
    Name {
        parent: ObjectId::STAGING,
        name: Bytes::from(format!("{:016x}", id.0)),
        parent_mtime: Timestamp::default(),
    }
}

impl ReplicatedDir {
    /// Sends an operation if the pair is in sync, without waiting for its acknowledgement. Returns
    /// whether `build_op` was called, which happens under the stream lock.
    pub(super) fn send_if_in_sync<'a>(&self, build_op: &dyn Fn() -> Op<'a>) -> bool {
        let in_sync = Cell::new(false);
        self.submit_op_with_payload(false, Box::new(|_| ()), &|resync_epoch| {
            in_sync.set(resync_epoch.is_none());
            resync_epoch.is_none().then(build_op)
        });
        in_sync.get()
    }

    /// Copies a whole object into the secondary's staging directory, if the pair is in sync. The
    /// caller holds the object's lock.
    pub(super) fn send_temp_copy_to_secondary(&self, id: ObjectId) -> Sys<()> {
        if !self.create_temp_copy_on_secondary(id, || ())? {
            return Ok(());
        }
        let (mut offset, mut buffer) = (0, Vec::new());
        loop {
            match self.send_temp_copy_chunk(id, offset, &mut buffer)? {
                Chunk::Sent(next) => offset = next,
                Chunk::End => return self.send_temp_copy_attributes(id),
                Chunk::Aborted => return Ok(()),
            }
        }
    }

    /// Creates the empty object in the secondary's staging directory and calls `on_send` under the
    /// stream lock. Returns false if the pair is not in sync. The caller holds the object's lock.
    pub(super) fn create_temp_copy_on_secondary(
        &self,
        id: ObjectId,
        on_send: impl Fn(),
    ) -> Sys<bool> {
        let (stat, staged) = (self.objects.stat(id)?, staging_name(id));
        let target = (Kind::from_mode(stat.st_mode) == Kind::Symlink)
            .then(|| self.readlink(id))
            .transpose()?;
        let create = build_create_message(
            staged.parent,
            OsStr::from_bytes(&staged.name),
            &stat,
            (stat.st_mode, 0),
            target.as_deref().map(OsStr::from_bytes),
            staged.parent_mtime,
        );
        Ok(self.send_if_in_sync(&|| {
            on_send();
            Op::new(kind::CREATE, id)
                .with_mtime(mtime(&stat))
                .with_body(&create)
        }))
    }

    /// Sends the first data at or after `offset`, at most [`FUSE_MAX_WRITE`] bytes. Holes are
    /// skipped. The caller holds the object's lock.
    pub(super) fn send_temp_copy_chunk(
        &self,
        id: ObjectId,
        offset: u64,
        buffer: &mut Vec<u8>,
    ) -> Sys<Chunk> {
        if self.objects.table.with_entry(id, |entry| entry.kind) != Some(Kind::File) {
            return Ok(Chunk::End);
        }
        let file = self.objects.get_or_open(id)?;
        let Some(start) = find_next_data(&*file, offset)? else {
            return Ok(Chunk::End);
        };
        let length = find_data_end(&*file, start, start + FUSE_MAX_WRITE as u64)? - start;
        buffer.resize(length as usize, 0);
        let length = read_fully(file.as_fd(), start, buffer)?;
        if length == 0 {
            return Ok(Chunk::End);
        }
        let sent = self.send_if_in_sync(&|| Op {
            offset: start,
            payload: &buffer[..length],
            ..Op::new(kind::WRITE, id)
        });
        Ok(if sent {
            Chunk::Sent(start + length as u64)
        } else {
            Chunk::Aborted
        })
    }

    /// Completes the secondary's temporary copy with size, times, extended attributes and inode
    /// flags. The caller holds the object's lock.
    pub(super) fn send_temp_copy_attributes(&self, id: ObjectId) -> Sys<()> {
        let stat = self.objects.stat(id)?;
        let is_file = Kind::from_mode(stat.st_mode) == Kind::File;
        // Send the size before the extended attributes, because changing it removes
        // `security.capability`.
        let object = if is_file {
            let fields = op::ATTR_SIZE | op::ATTR_OWNER_MODE | op::ATTR_MTIME;
            self.send_if_in_sync(&|| meta::build_setattr_op(id, &stat, fields));
            self.objects.get_or_open(id)?
        } else {
            self.objects.open_for_metadata(id)?
        };
        credentials::switch_to_root();
        for (name, value) in read_xattrs(object.as_fd())? {
            let mode = stat.st_mode & 0o7777;
            let body = Xattr { name, mode };
            self.send_if_in_sync(&|| Op {
                payload: &value,
                ..Op::new(kind::SETXATTR, id)
                    .with_mtime(mtime(&stat))
                    .with_body(&body)
            });
        }
        if is_file && let Some(flags) = inode_flags::get_flags(&object).filter(|flags| *flags != 0)
        {
            let body = Flags::from_replicated(flags);
            self.send_if_in_sync(&|| Op::new(kind::FLAGS, id).with_body(&body));
        }
        Ok(())
    }

    /// Makes `done` also wait until the secondary has flushed its temporary copy of the file, if
    /// the application relies on the content being durable: it has flushed the file, or the `ack`
    /// mode is `disk`.
    fn flush_secondary_temp_copy_if_required(&self, id: ObjectId, done: Completion) -> Completion {
        let must_flush = self.objects.table.with_entry(id, |entry| {
            entry.kind == Kind::File
                && (entry.flushed_locally
                    || self
                        .sink
                        .as_ref()
                        .is_some_and(|sink| sink.acks_are_durable()))
        });
        if must_flush != Some(true) {
            return done;
        }
        let (flushed, rest) = split_callback_to_await_both(done);
        self.submit_op(false, flushed, |resync_epoch| {
            resync_epoch.is_none().then(|| Op {
                flags: op::STABLE,
                ..Op::new(kind::FSYNC, id)
            })
        });
        rest
    }

    /// Renames an object from the secondary's staging directory to `destination`, replacing any
    /// file of that name. `is_new` means that the secondary did not have the object before this
    /// copy was sent. The caller holds the locks of the object and the directory.
    pub(super) fn rename_secondary_temp_copy_into_place(
        &self,
        (id, stat): (ObjectId, &Stat),
        destination: &Name,
        is_new: bool,
        done: Completion,
    ) -> Seq {
        let body = Rename {
            from: staging_name(id),
            to: Name {
                name: destination.name.clone(),
                ..*destination
            },
            flags: 0,
        };
        let done = if is_new {
            self.flush_secondary_temp_copy_if_required(id, done)
        } else {
            done
        };
        self.submit_op(false, done, |resync_epoch| match resync_epoch {
            None => Some(Op::new(kind::RENAME, id).with_body(&body)),
            Some(epoch) => self.build_link_op_for_new_file_during_resync(
                epoch,
                (id, stat),
                destination,
                is_new,
            ),
        })
    }

    /// Returns the PLACE operation, if one is needed, that gives the file its name on the secondary
    /// during the resync of session `epoch`. During a resync, no temporary copy is sent, because
    /// the resync transfers the content.
    pub(super) fn build_link_op_for_new_file_during_resync(
        &self,
        epoch: u32,
        (id, stat): (ObjectId, &Stat),
        destination: &Name,
        is_new: bool,
    ) -> Option<Op<'static>> {
        if is_new {
            self.restart_file_resync(id, epoch);
        }
        let name = OsStr::from_bytes(&destination.name);
        self.build_resync_link_op(
            epoch,
            id,
            destination.parent,
            name,
            stat,
            destination.parent_mtime,
        )
    }
}
