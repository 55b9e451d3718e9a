//! The FUSE front end of a [`Volume`].
//!
//! `session.rs` mounts and unmounts, and `device.rs` adapts the requests that `fuser` decodes.
//! [`Bridge`] maintains the kernel's caches and lookup counts. It is shared, because a request may
//! complete on a different thread from the one that received it.

mod attr;
mod device;
mod invalidate;
mod session;

pub use session::{Mounted, mount};

use crate::apply::{Caller, Found, New, Volume};
use crate::id::ObjectId;
use crate::limits::XATTR_LIST;
use crate::sys::{self, Sys};
use fuser::{INodeNo, Notifier, WriteFlags};
use rustix::fs::Stat;
use rustix::io::Errno;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, OnceLock};

/// A volume as the kernel sees it.
struct Bridge {
    volume: Arc<Volume>,
    /// The kernel is asked to allow idmapped mounts. It names the caller only of what creates then ([`Caller::identified`]).
    idmap: bool,
    /// There before the first request.
    kernel: OnceLock<Notifier>,
}

/// Where a read or a write goes.
#[derive(Clone, Copy)]
struct Transfer {
    id: ObjectId,
    offset: u64,
    /// The file is open with O_DIRECT.
    direct: bool,
}

impl Bridge {
    /// None: there is no such name. Names come only through this mount, so the kernel may remember that.
    fn lookup(&self, parent: ObjectId, name: &OsStr) -> Sys<Option<Found>> {
        let found = match name.as_bytes() {
            // A file server's handle of what the kernel has forgotten: `parent` is the object itself.
            b"." => self.volume.by_id(parent),
            b".." => self.volume.above(parent),
            _ => self.volume.lookup(parent, name),
        };
        match self.counted(found) {
            Err(Errno::NOENT) => Ok(None),
            found => found.map(Some),
        }
    }

    /// The kernel is about to be told of it, and will say when it forgets.
    fn counted(&self, found: Sys<Found>) -> Sys<Found> {
        found.inspect(|(id, _)| self.volume.objects.looked_up(*id))
    }

    /// Names in `dir` have changed; before that is answered. The kernel drops the directory's attributes by itself, but takes those
    /// that somebody asked for before the change and gets after it for new, and would show the old time for as long as it may keep
    /// them. Told by us, it discards such an answer (`attr_version`). No page is touched, so this waits for nobody.
    fn changed(&self, dir: ObjectId) {
        self.invalidate(dir, -1, 0);
    }

    /// The kernel drops the attributes, and the pages from `offset` on unless that is negative.
    fn invalidate(&self, id: ObjectId, offset: i64, length: i64) {
        if let Some(kernel) = self.kernel.get() {
            // Of an inode that it does not know it has nothing.
            let _ = kernel.inval_inode(INodeNo(id.0), offset, length);
        }
    }

    /// The end of a request that gives something a name in `dir`.
    fn named<F: FnOnce(Sys<Found>)>(
        self: &Arc<Self>,
        dir: ObjectId,
        done: F,
    ) -> impl FnOnce(Sys<Found>) + use<F> {
        let bridge = self.clone();
        move |found| {
            bridge.changed(dir);
            done(bridge.counted(found));
        }
    }

    fn create(
        self: &Arc<Self>,
        who: Caller,
        new: New<'_>,
        done: impl FnOnce(Sys<Found>) + Send + 'static,
    ) {
        self.volume.create(who, new, self.named(new.parent, done));
    }

    fn tmpfile(&self, caller: Caller, parent: ObjectId, mode: u32, umask: u32) -> Sys<Found> {
        self.counted(self.volume.tmpfile(caller, parent, mode, umask))
    }

    fn link(
        self: &Arc<Self>,
        id: ObjectId,
        parent: ObjectId,
        name: &OsStr,
        done: impl FnOnce(Sys<Found>) + Send + 'static,
    ) {
        self.volume.link(id, parent, name, self.named(parent, done));
    }

    fn unlink(
        self: &Arc<Self>,
        parent: ObjectId,
        name: &OsStr,
        directory: bool,
        done: impl FnOnce(Sys<()>) + Send + 'static,
    ) {
        let bridge = self.clone();
        self.volume.unlink(parent, name, directory, move |result| {
            bridge.changed(parent);
            done(result);
        });
    }

    fn rename(
        self: &Arc<Self>,
        from: (ObjectId, &OsStr),
        to: (ObjectId, &OsStr),
        flags: u32,
        done: impl FnOnce(Sys<()>) + Send + 'static,
    ) {
        let (bridge, dirs) = (self.clone(), [from.0, to.0]);
        self.volume.rename(from, to, flags, move |result| {
            dirs.into_iter().for_each(|dir| bridge.changed(dir));
            done(result);
        });
    }

    /// What the file system beneath would refuse because O_DIRECT wants whole blocks.
    fn misaligned(&self, at: Transfer, length: usize) -> bool {
        at.direct && self.volume.misaligned(at.id, at.offset, length as u64)
    }

    fn read(&self, at: Transfer, into: &mut [u8]) -> Sys<usize> {
        if self.misaligned(at, into.len()) {
            Err(Errno::INVAL)
        } else {
            self.volume.objects.table.mark_cached(at.id);
            self.volume.read(at.id, at.offset, into)
        }
    }

    fn write(
        &self,
        mut who: Caller,
        at: Transfer,
        data: &[u8],
        flags: WriteFlags,
        done: impl FnOnce(Sys<u32>) + Send + 'static,
    ) {
        let kills = flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        if who.uid == Caller::UNNAMED {
            // Too frequent to look him up, and the kernel says what matters: whether he is privileged.
            (who.uid, who.gid) = if kills { Caller::UNPRIVILEGED } else { (0, 0) };
        }
        if flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
            // Write-back of a mapping: the kernel asks, nobody in particular.
            (who.uid, who.gid) = (0, 0);
        } else if self.misaligned(at, data.len()) {
            return done(Err(Errno::INVAL));
        }
        crate::faults::point("write");
        self.volume.objects.table.mark_cached(at.id);
        self.volume.write(who, at.id, at.offset, data, kills, done);
    }

    /// Returns the reply to a writeback of `requested` bytes, and records a failure for `sync`.
    fn complete_writeback(&self, id: ObjectId, requested: u32, result: Sys<u32>) -> Sys<u32> {
        let err = match result {
            Ok(written) if written == requested => return result,
            // The kernel ignores the length in this reply, so a short write must be an error.
            Ok(_) => Errno::NOSPC,
            Err(err) => err,
        };
        let mut unreported = self.volume.writeback_error.lock();
        if unreported.is_none() {
            *unreported = Some((id, err));
            tracing::error!(%id, %err, "failed to store modified pages of a memory-mapped file");
        }
        Err(err)
    }

    /// As [`Volume::readdir`]. The kernel counts what it is given attributes of.
    fn readdir(
        &self,
        dir: ObjectId,
        offset: u64,
        plus: bool,
        mut add: impl FnMut(u64, ObjectId, Option<&Stat>, u32, &OsStr) -> bool,
    ) -> Sys<()> {
        self.volume
            .readdir(dir, offset, plus, |next, id, stat, mode, name| {
                let full = add(next, id, stat, mode, name);
                if !full && stat.is_some() {
                    self.volume.objects.looked_up(id);
                }
                full
            })
    }

    /// Without those that only administrators may see, for everybody else.
    fn listxattr(&self, who: Caller, id: ObjectId, into: &mut [u8]) -> Sys<usize> {
        if who.identified().uid == 0 {
            return self.volume.listxattr(id, into);
        }
        let mut all = vec![0; XATTR_LIST];
        let length = self.volume.listxattr(id, &mut all)?;
        let names = all[..length]
            .split_inclusive(|byte| *byte == 0)
            .filter(|name| !name.starts_with(b"trusted."));
        let public: Vec<u8> = names.flatten().copied().collect();
        if !into.is_empty() {
            into.get_mut(..public.len())
                .ok_or(Errno::RANGE)?
                .copy_from_slice(&public);
        }
        Ok(public.len())
    }

    /// Inode flags and nothing else; `done` gets at most `room` bytes.
    fn ioctl(
        &self,
        id: ObjectId,
        call: u32,
        data: &[u8],
        room: u32,
        done: impl FnOnce(Sys<Vec<u8>>) + Send + 'static,
    ) {
        if !matches!(
            call,
            sys::GET_FLAGS | sys::SET_FLAGS | sys::GET_FSXATTR | sys::SET_FSXATTR
        ) {
            return done(Err(Errno::NOTTY));
        }
        let mut data = data.to_vec();
        data.resize(data.len().max(28), 0);
        self.volume.inode_flags(id, call, data, move |result| {
            done(result.map(|data| data[..data.len().min(room as usize)].to_vec()))
        });
    }
}
