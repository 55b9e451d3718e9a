//! The implementation of `fuser`'s [`Filesystem`] trait. Each method passes a request to [`Bridge`]
//! or to its replicated directory; the thread that completes the request sends the reply.

use super::activity::{PendingRequest, REQUESTS};
use super::attr::{
    self, negative_entry_attr, reply_statfs, to_file_attr, to_file_type, to_fuse_errno, to_timespec,
};
use super::invalidate::{Invalidator, Pages};
use super::{Bridge, Transfer};
use crate::apply::{
    Caller, NewObject, ObjectStat, SetAttrRequest, failed_fallocate_may_have_zeroed,
};
use crate::id::ObjectId;
use crate::limits::{FLUSH_QUEUE, FLUSH_THREADS, FUSE_MAX_WRITE, KERNEL_TTL, LINK_THREADS};
use crate::objects::FlushKind;
use crate::sys::Sys;
use crossbeam::channel::{Sender, TrySendError, bounded};
use fuser::{
    BsdFileFlags, CopyFileRangeFlags, Errno as FuseErrno, FileHandle, Filesystem, FopenFlags,
    Generation, INodeNo, InitFlags, IoctlFlags, KernelConfig, LockOwner, OpenFlags, Owner,
    RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty,
    ReplyEntry, ReplyIoctl, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request,
    TimeOrNow, WriteFlags,
};
use std::cell::RefCell;
use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

/// The FUSE capabilities to enable. These are omitted on purpose:
/// - the writeback cache, because it reorders writes;
/// - data invalidation by modification time, because all writes go through this mount;
/// - atomic `O_TRUNC`, because it would leave the set-ID bits in place.
const CAPABILITIES: [InitFlags; 14] = [
    InitFlags::FUSE_ASYNC_READ,
    InitFlags::FUSE_BIG_WRITES,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    InitFlags::FUSE_POSIX_ACL,
    InitFlags::FUSE_DONT_MASK,
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    InitFlags::FUSE_EXPLICIT_INVAL_DATA,
    InitFlags::FUSE_CACHE_SYMLINKS,
    InitFlags::FUSE_ASYNC_DIO,
    InitFlags::FUSE_HAS_IOCTL_DIR,
    InitFlags::FUSE_MAX_PAGES,
    InitFlags::FUSE_EXPORT_SUPPORT,
];

thread_local! {
    static READ_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

pub(super) struct Device {
    bridge: Arc<Bridge>,
    flushers: BlockingPool,
    /// The pool for `link` requests that give a large `O_TMPFILE` file its first name, which sends
    /// the whole file to the secondary. It is separate from `flushers`, so that no flush waits
    /// behind such a transfer.
    linkers: BlockingPool,
    invalidator: Arc<Invalidator>,
}

fn to_object_id(ino: INodeNo) -> ObjectId {
    ObjectId(ino.0)
}

/// Returns the caller of a request. Its user and group IDs are unknown if idmapped mounts are
/// allowed.
fn identify_caller(request: &Request) -> Caller {
    Caller {
        uid: request.uid().unwrap_or(Caller::INVALID_ID),
        gid: request.gid().unwrap_or(Caller::INVALID_ID),
        pid: request.pid(),
    }
}

/// Returns the caller of a request that creates an inode, with its IDs mapped through the mount.
fn identify_idmapped_caller(request: &Request, owner: Owner) -> Caller {
    Caller {
        uid: owner.uid,
        gid: owner.gid,
        pid: request.pid(),
    }
}

/// Enters a debug-level span that identifies the request by the kernel's request number. The
/// request counts as pending until the result is dropped.
fn enter_request_span(
    request: &Request,
    ino: INodeNo,
) -> (tracing::span::EnteredSpan, PendingRequest<'static>) {
    let (unique, object, pid) = (request.request_id().0, to_object_id(ino), request.pid());
    let span = tracing::debug_span!("request", unique, %object, pid).entered();
    (span, REQUESTS.begin_request())
}

fn build_io_params(
    ino: INodeNo,
    offset: u64,
    flags: OpenFlags,
    owner: Option<LockOwner>,
) -> Transfer {
    let direct = flags.0 & libc::O_DIRECT != 0;
    Transfer {
        id: to_object_id(ino),
        offset,
        direct,
        // The kernel sets a lock owner only if the transfer bypasses the page cache.
        bypasses_cache: direct && owner.is_some(),
    }
}

/// Returns the flush that a WRITE request must perform itself. `flags` includes the effect of
/// `RWF_SYNC` and `RWF_DSYNC`.
///
/// The kernel sends one FSYNC after all requests of a buffered write. It sends none after an
/// asynchronous direct write, which looks the same as a blocking one.
fn select_write_flush(flags: OpenFlags, owner: Option<LockOwner>) -> Option<FlushKind> {
    // `fcntl` can clear `O_DIRECT` while a direct write is being submitted.
    let is_direct = flags.0 & libc::O_DIRECT != 0 || owner.is_some();
    match flags.0 & libc::O_SYNC {
        0 => None,
        libc::O_DSYNC => is_direct.then_some(FlushKind::Data),
        _ => is_direct.then_some(FlushKind::Full),
    }
}

fn entry_reply_callback(reply: ReplyEntry) -> impl FnOnce(Sys<ObjectStat>) + Send + 'static {
    move |found| match found {
        Ok((id, stat)) => reply.entry(&KERNEL_TTL, &to_file_attr(id, &stat), Generation(0)),
        Err(err) => reply.error(to_fuse_errno(err)),
    }
}

fn create_reply_callback(reply: ReplyCreate) -> impl FnOnce(Sys<ObjectStat>) + Send + 'static {
    move |found| match found {
        Ok((id, stat)) => reply.created(
            &KERNEL_TTL,
            &to_file_attr(id, &stat),
            Generation(0),
            FileHandle(0),
            FopenFlags::FOPEN_KEEP_CACHE,
        ),
        Err(err) => reply.error(to_fuse_errno(err)),
    }
}

fn empty_reply_callback(reply: ReplyEmpty) -> impl FnOnce(Sys<()>) + Send + 'static {
    // A flush stays pending after its handler has returned, until both nodes have completed it.
    let pending = REQUESTS.begin_request();
    move |result| {
        drop(pending);
        match result {
            Ok(()) => reply.ok(),
            Err(err) => reply.error(to_fuse_errno(err)),
        }
    }
}

fn write_reply_callback(reply: ReplyWrite) -> impl FnOnce(Sys<u32>) + Send + 'static {
    move |result| match result {
        Ok(written) => reply.written(written),
        Err(err) => reply.error(to_fuse_errno(err)),
    }
}

fn reply_xattr(size: u32, reply: ReplyXattr, get: impl FnOnce(&mut [u8]) -> Sys<usize>) {
    let mut value = vec![0; size as usize];
    match get(&mut value) {
        Ok(length) if size == 0 => reply.size(length as u32),
        Ok(length) => reply.data(&value[..length]),
        Err(err) => reply.error(to_fuse_errno(err)),
    }
}

impl Device {
    pub(super) fn new(bridge: Arc<Bridge>, threads: usize) -> std::io::Result<Device> {
        Ok(Device {
            invalidator: Arc::new(Invalidator::new(&bridge)?),
            flushers: BlockingPool::new("flush", FLUSH_THREADS, (threads / 2).max(1)),
            linkers: BlockingPool::new("link", LINK_THREADS, 0),
            bridge,
        })
    }

    /// Runs a request that modifies the tree. Its reply may be sent later, from another thread.
    fn run_mutating_request(
        &self,
        request: &Request,
        ino: INodeNo,
        mutation: impl FnOnce(&Arc<Bridge>),
    ) {
        let _span = enter_request_span(request, ino);
        mutation(&self.bridge);
    }

    fn flush(&self, request: &Request, ino: INodeNo, data_only: bool, reply: ReplyEmpty) {
        let (replicated_dir, span) = (
            self.bridge.replicated_dir.clone(),
            enter_request_span(request, ino).0.exit(),
        );
        self.flushers.run(Box::new(move || {
            span.in_scope(|| {
                replicated_dir.fsync(to_object_id(ino), data_only, empty_reply_callback(reply))
            });
        }));
    }
}

// INTERRUPT, STATX and SYNCFS keep `fuser`'s default reply, ENOSYS, after which the kernel stops
// sending them. A change cannot be cancelled once it is applied locally, and STATX would add only
// the birth time, which differs between the nodes.
impl Filesystem for Device {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        if self.bridge.idmap
            && config
                .add_capabilities(InitFlags::FUSE_ALLOW_IDMAP)
                .is_err()
        {
            tracing::warn!(
                "idmapped mounts of this directory are unavailable: they require Linux 6.12 or \
                 later; other functions are not affected"
            );
        }
        for capability in CAPABILITIES {
            if config.add_capabilities(capability).is_err() {
                tracing::debug!(
                    ?capability,
                    "the kernel does not support this FUSE capability"
                );
            }
        }
        // Errors are harmless: a kernel with lower limits sends smaller or fewer requests.
        let _ = config.set_max_write(FUSE_MAX_WRITE as u32);
        let _ = config.set_max_background(64);
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let _span = enter_request_span(request, parent);
        match self.bridge.lookup(to_object_id(parent), name) {
            Ok(found) => reply.entry(
                &KERNEL_TTL,
                &found.map_or_else(negative_entry_attr, |(id, stat)| to_file_attr(id, &stat)),
                Generation(0),
            ),
            Err(err) => reply.error(to_fuse_errno(err)),
        }
    }

    fn forget(&self, _request: &Request, ino: INodeNo, lookups: u64) {
        self.bridge
            .replicated_dir
            .objects
            .decrement_lookup_count(to_object_id(ino), lookups);
    }

    fn getattr(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        let _span = enter_request_span(request, ino);
        match self.bridge.replicated_dir.stat(to_object_id(ino)) {
            Ok(stat) => reply.attr(&KERNEL_TTL, &to_file_attr(to_object_id(ino), &stat)),
            Err(err) => reply.error(to_fuse_errno(err)),
        }
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        _handle: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let times =
            (atime.is_some() || mtime.is_some()).then(|| (to_timespec(atime), to_timespec(mtime)));
        let changes = SetAttrRequest {
            mode,
            uid,
            gid,
            size,
            times,
            sets_mtime: mtime.is_some(),
        };
        let id = to_object_id(ino);
        self.run_mutating_request(request, ino, |bridge| {
            bridge
                .replicated_dir
                .setattr(
                    identify_caller(request),
                    id,
                    changes,
                    move |result| match result {
                        Ok(stat) => reply.attr(&KERNEL_TTL, &to_file_attr(id, &stat)),
                        Err(err) => reply.error(to_fuse_errno(err)),
                    },
                )
        });
    }

    fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        let _span = enter_request_span(request, ino);
        match self.bridge.replicated_dir.readlink(to_object_id(ino)) {
            Ok(target) => reply.data(&target),
            Err(err) => reply.error(to_fuse_errno(err)),
        }
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let spec = NewObject {
            parent: to_object_id(parent),
            name,
            mode,
            umask,
            rdev: attr::decode_rdev(rdev),
            target: None,
        };
        self.run_mutating_request(request, parent, |bridge| {
            bridge.create(
                identify_idmapped_caller(request, owner),
                spec,
                entry_reply_callback(reply),
            )
        });
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let mode = mode & 0o7777 | libc::S_IFDIR;
        let spec = NewObject {
            parent: to_object_id(parent),
            name,
            mode,
            umask,
            rdev: 0,
            target: None,
        };
        self.run_mutating_request(request, parent, |bridge| {
            bridge.create(
                identify_idmapped_caller(request, owner),
                spec,
                entry_reply_callback(reply),
            )
        });
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.run_mutating_request(request, parent, |bridge| {
            bridge.unlink(
                to_object_id(parent),
                name,
                false,
                empty_reply_callback(reply),
            )
        });
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.run_mutating_request(request, parent, |bridge| {
            bridge.unlink(
                to_object_id(parent),
                name,
                true,
                empty_reply_callback(reply),
            )
        });
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let mode = libc::S_IFLNK | 0o777;
        let spec = NewObject {
            parent: to_object_id(parent),
            name,
            mode,
            umask: 0,
            rdev: 0,
            target: Some(target.as_os_str()),
        };
        self.run_mutating_request(request, parent, |bridge| {
            bridge.create(
                identify_idmapped_caller(request, owner),
                spec,
                entry_reply_callback(reply),
            )
        });
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _whiteout_owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        self.run_mutating_request(request, parent, |bridge| {
            bridge.rename(
                (to_object_id(parent), name),
                (to_object_id(newparent), newname),
                flags.bits(),
                empty_reply_callback(reply),
            )
        });
    }

    fn link(
        &self,
        request: &Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        let objects = &self.bridge.replicated_dir.objects;
        let is_large = |stat: rustix::fs::Stat| stat.st_size > FUSE_MAX_WRITE as i64;
        if objects.is_orphan(to_object_id(ino))
            && objects.stat(to_object_id(ino)).is_ok_and(is_large)
        {
            // Giving an `O_TMPFILE` file its first name blocks while the whole file is sent to the
            // secondary.
            let (bridge, span) = (
                self.bridge.clone(),
                enter_request_span(request, ino).0.exit(),
            );
            let name = newname.to_owned();
            return self.linkers.run(Box::new(move || {
                span.in_scope(|| {
                    bridge.link(
                        to_object_id(ino),
                        to_object_id(newparent),
                        &name,
                        entry_reply_callback(reply),
                    )
                });
            }));
        }
        self.run_mutating_request(request, ino, |bridge| {
            bridge.link(
                to_object_id(ino),
                to_object_id(newparent),
                newname,
                entry_reply_callback(reply),
            )
        });
    }

    /// Replies ENOSYS, after which the kernel stops sending OPEN and RELEASE. This makes opening
    /// and closing free; no file handle is needed because every request names its object.
    fn open(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _flags: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        reply.error(FuseErrno::ENOSYS);
    }

    fn opendir(&self, _request: &Request, _ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        reply.error(FuseErrno::ENOSYS);
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        _flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let mode = mode & 0o7777 | libc::S_IFREG;
        let spec = NewObject {
            parent: to_object_id(parent),
            name,
            mode,
            umask,
            rdev: 0,
            target: None,
        };
        self.run_mutating_request(request, parent, |bridge| {
            bridge.create(
                identify_idmapped_caller(request, owner),
                spec,
                create_reply_callback(reply),
            )
        });
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: u32,
        umask: u32,
        _flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let _span = enter_request_span(request, parent);
        let caller = identify_idmapped_caller(request, owner);
        create_reply_callback(reply)(self.bridge.tmpfile(
            caller,
            to_object_id(parent),
            mode,
            umask,
        ));
    }

    fn read(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let _span = enter_request_span(request, ino);
        READ_BUFFER.with_borrow_mut(|buffer| {
            let size = size as usize;
            if buffer.len() < size {
                buffer.resize(size, 0);
            }
            match self.bridge.read(
                build_io_params(ino, offset, flags, owner),
                &mut buffer[..size],
            ) {
                Ok(bytes_read) => reply.data(&buffer[..bytes_read]),
                Err(err) => reply.error(to_fuse_errno(err)),
            }
        });
    }

    fn write(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let target = build_io_params(ino, offset, flags, owner);
        let is_writeback = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let bridge = self.bridge.clone();
        let (invalidator, requested) = (self.invalidator.clone(), data.len() as u32);
        let flush = select_write_flush(flags, owner);
        // Like an `fsync`, a synchronous write stays pending until both nodes have flushed.
        let pending = flush.map(|_| REQUESTS.begin_request());
        let done = move |result| {
            drop(pending);
            if is_writeback {
                // Do not invalidate the cached pages: after a failed writeback, they are the only
                // copy of the data.
                return write_reply_callback(reply)(
                    bridge.complete_writeback(target.id, requested, result),
                );
            }
            let pages = Pages {
                id: target.id,
                offset,
                length: requested.into(),
            };
            if target.bypasses_cache && !bridge.try_complete_direct_write(target.id) {
                return invalidator
                    .invalidate_before_reply(pages, move || write_reply_callback(reply)(result));
            }
            write_reply_callback(reply)(result);
            if result != Ok(requested) {
                invalidator.invalidate_after_reply(pages);
            }
        };
        self.run_mutating_request(request, ino, |bridge| {
            let caller = identify_caller(request);
            if let Some(local) = bridge.write(caller, target, data, write_flags, flush, done) {
                let (replicated_dir, span) =
                    (bridge.replicated_dir.clone(), tracing::Span::current());
                self.flushers.run(Box::new(move || {
                    span.in_scope(|| replicated_dir.finish_flush(local))
                }));
            }
        });
    }

    /// Replies ENOSYS so that the kernel stops sending FLUSH. Writes are not buffered here, so
    /// there is nothing to do on close.
    fn flush(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _handle: FileHandle,
        _owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        reply.error(FuseErrno::ENOSYS);
    }

    fn fsync(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        datasync: bool,
        reply: ReplyEmpty,
    ) {
        self.flush(request, ino, datasync, reply);
    }

    fn fsyncdir(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        datasync: bool,
        reply: ReplyEmpty,
    ) {
        self.flush(request, ino, datasync, reply);
    }

    fn readdir(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let _span = enter_request_span(request, ino);
        let result = self.bridge.readdir(
            to_object_id(ino),
            offset,
            false,
            |next, id, _, mode, name| reply.add(INodeNo(id.0), next, to_file_type(mode), name),
        );
        match result {
            Ok(()) => reply.ok(),
            Err(err) => reply.error(to_fuse_errno(err)),
        }
    }

    fn readdirplus(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let _span = enter_request_span(request, ino);
        let result = self.bridge.readdir(
            to_object_id(ino),
            offset,
            true,
            |next, id, stat, mode, name| {
                let attr = stat.map_or_else(
                    || fuser::FileAttr {
                        ino: INodeNo(id.0),
                        kind: to_file_type(mode),
                        ..negative_entry_attr()
                    },
                    |stat| to_file_attr(id, stat),
                );
                reply.add(INodeNo(id.0), next, name, &KERNEL_TTL, &attr, Generation(0))
            },
        );
        match result {
            Ok(()) => reply.ok(),
            Err(err) => reply.error(to_fuse_errno(err)),
        }
    }

    fn statfs(&self, _request: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        match rustix::fs::fstatvfs(self.bridge.replicated_dir.objects.root()) {
            Ok(fs) => reply_statfs(reply, &fs),
            Err(err) => reply.error(to_fuse_errno(err)),
        }
    }

    fn setxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        let done = move |result: Sys<()>| match result {
            // This usually means that the attributes of one file have reached their size limit, so
            // it must not be recorded as a full disk.
            Err(rustix::io::Errno::NOSPC) => reply.error(FuseErrno::ENOSPC),
            _ => empty_reply_callback(reply)(result),
        };
        self.run_mutating_request(request, ino, |bridge| {
            bridge.replicated_dir.setxattr(
                identify_caller(request),
                to_object_id(ino),
                name,
                Some(value),
                flags,
                done,
            )
        });
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.run_mutating_request(request, ino, |bridge| {
            bridge.replicated_dir.setxattr(
                identify_caller(request),
                to_object_id(ino),
                name,
                None,
                0,
                empty_reply_callback(reply),
            )
        });
    }

    fn getxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        let _span = enter_request_span(request, ino);
        reply_xattr(size, reply, |value| {
            self.bridge
                .replicated_dir
                .getxattr(to_object_id(ino), name, value)
        });
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let _span = enter_request_span(request, ino);
        reply_xattr(size, reply, |value| {
            self.bridge
                .listxattr(identify_caller(request), to_object_id(ino), value)
        });
    }

    fn ioctl(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        _flags: IoctlFlags,
        cmd: u32,
        in_data: &[u8],
        out_size: u32,
        reply: ReplyIoctl,
    ) {
        self.run_mutating_request(request, ino, |bridge| {
            bridge.ioctl(
                identify_caller(request),
                to_object_id(ino),
                cmd,
                in_data,
                out_size,
                move |result| match result {
                    Ok(data) => reply.ioctl(0, &data),
                    Err(err) => reply.error(to_fuse_errno(err)),
                },
            )
        });
    }

    fn fallocate(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let invalidator = self.invalidator.clone();
        let done = move |result| match result {
            Err(err) if failed_fallocate_may_have_zeroed(mode, err) => {
                let pages = Pages {
                    id: to_object_id(ino),
                    offset,
                    length,
                };
                invalidator.invalidate_before_reply(pages, move || reply.error(to_fuse_errno(err)));
            }
            _ => empty_reply_callback(reply)(result),
        };
        self.run_mutating_request(request, ino, |bridge| {
            bridge.replicated_dir.fallocate(
                identify_caller(request),
                to_object_id(ino),
                offset,
                length,
                mode,
                done,
            )
        });
    }

    fn lseek(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let _span = enter_request_span(request, ino);
        match self
            .bridge
            .replicated_dir
            .seek(to_object_id(ino), offset, whence)
        {
            Ok(position) => reply.offset(position),
            Err(err) => reply.error(to_fuse_errno(err)),
        }
    }

    /// Replies ENOSYS so that the kernel copies with ordinary reads and writes. XFS and Btrfs would
    /// share the blocks, and the secondary would then need more space than the primary.
    fn copy_file_range(
        &self,
        _request: &Request,
        _ino_in: INodeNo,
        _handle_in: FileHandle,
        _offset_in: u64,
        _ino_out: INodeNo,
        _handle_out: FileHandle,
        _offset_out: u64,
        _len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        reply.error(FuseErrno::ENOSYS);
    }
}

type Job = Box<dyn FnOnce() + Send>;

/// Runs requests that can block for a long time, without occupying all request threads.
struct BlockingPool {
    /// The number of request threads that are running a job inline.
    inline_jobs: Arc<AtomicUsize>,
    /// The limit for `inline_jobs`. Running a job in the request's own thread saves a thread
    /// switch.
    max_inline_jobs: usize,
    pool: Sender<Job>,
}

impl BlockingPool {
    /// Starts `threads` worker threads. A job goes to them only if `max_inline_jobs` FUSE request
    /// threads are already running a job inline.
    fn new(name: &str, threads: usize, max_inline_jobs: usize) -> BlockingPool {
        let (pool, jobs) = bounded::<Job>(FLUSH_QUEUE);
        for number in 0..threads {
            let jobs = jobs.clone();
            let work = move || jobs.iter().for_each(|job| job());
            if let Err(err) = std::thread::Builder::new()
                .name(format!("{name}-{number}"))
                .spawn(work)
            {
                tracing::warn!(%err, name, "failed to start a FUSE worker thread");
            }
        }
        BlockingPool {
            inline_jobs: Arc::default(),
            max_inline_jobs,
            pool,
        }
    }

    fn run(&self, job: Job) {
        if self.inline_jobs.fetch_add(1, Ordering::Relaxed) >= self.max_inline_jobs {
            self.inline_jobs.fetch_sub(1, Ordering::Relaxed);
            match self.pool.try_send(job) {
                Ok(()) => {}
                Err(TrySendError::Full(job) | TrySendError::Disconnected(job)) => job(),
            }
            return;
        }
        job();
        self.inline_jobs.fetch_sub(1, Ordering::Relaxed);
    }
}
