//! The implementation of `fuser`'s [`Filesystem`] trait. Each method passes a request to [`Bridge`]
//! or to its replicated directory; the thread that completes the request sends the reply.

use super::attr::{
    self, negative_entry_attr, reply_statfs, to_file_attr, to_file_type, to_fuse_errno,
    to_raw_mode, to_timespec,
};
use super::dispatch::Dispatcher;
use super::invalidate::{Invalidator, Pages};
use super::open::OpenPolicy;
use super::{Bridge, RequestPoller, SyncfsCall, Transfer};
use crate::apply::{
    Caller, NewObject, ObjectStat, SetAttrRequest, WriteOptions, failed_fallocate_may_have_zeroed,
};
use crate::id::ObjectId;
use crate::io::activity::{PendingRequest, REQUESTS};
use crate::io::direct::Callback;
use crate::io::page_cache;
use crate::io::pattern::ReadPlan;
use crate::latency::{REQUEST_TIME, Stopwatch};
use crate::limits::{CACHED_READ_TIME, FUSE_MAX_WRITE, IO_THREADS, KERNEL_TTL};
use crate::objects::{DirectImage, FlushKind, OpenObject};
use crate::os::sys::Sys;
use fuser::{
    CopyFileRangeFlags, Errno as FuseErrno, FallocateFlags, FileHandle, FileType, Filesystem,
    FopenFlags, Forget, Generation, INodeNo, InitFlags, IoctlFlags, KernelConfig, LockOwner, Mode,
    OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyWrite, ReplyXattr, Request, SecurityContext, SetAttr, Whence, WriteFlags,
    XattrFlags,
};
use std::cell::RefCell;
use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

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
    dispatcher: Arc<Dispatcher>,
    invalidator: Arc<Invalidator>,
    open_policy: OpenPolicy,
    poller: RequestPoller,
    /// Each write, and each read that waits for the disk, holds a reference until it is answered.
    transfers: Arc<()>,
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
    REQUEST_TIME.set(Some(Stopwatch::start()));
    (span, REQUESTS.begin_request())
}

fn build_io_params(
    ino: INodeNo,
    offset: u64,
    flags: OpenFlags,
    owner: Option<LockOwner>,
) -> Transfer {
    Transfer {
        id: to_object_id(ino),
        offset,
        direct: flags.0 & libc::O_DIRECT != 0,
        // The kernel sets a lock owner only if the transfer bypasses the page cache.
        bypasses_cache: owner.is_some(),
    }
}

/// Returns the flush that a WRITE request must perform itself. `flags` includes the effect of
/// `RWF_SYNC` and `RWF_DSYNC`.
///
/// The kernel sends one FSYNC after all requests of a buffered write. It sends none with
/// `FOPEN_DIRECT_IO`, or after an asynchronous direct write, which looks the same as a
/// blocking one.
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

fn create_reply_callback(
    reply: ReplyCreate,
    flags: FopenFlags,
) -> impl FnOnce(Sys<ObjectStat>) + Send + 'static {
    move |found| match found {
        Ok((id, stat)) => reply.created(
            &KERNEL_TTL,
            &to_file_attr(id, &stat),
            Generation(0),
            FileHandle(0),
            flags,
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

fn apply_read_plan(bridge: &Bridge, file: &OpenObject, plan: ReadPlan) {
    page_cache::prefetch(file, plan.prefetch);
    // A database overwrites what it has read, and the kernel serialises the writes to one file. If
    // the points had to read each old page again, those would wait for the disk one after another.
    if !bridge
        .replicated_dir
        .objects
        .has_unsaved_content(file, &plan.evict)
    {
        page_cache::evict(file, plan.evict);
    }
}

/// Serves a read that waits for the disk. Without `file`, it also opens the file.
fn read_from_disk(
    bridge: &Bridge,
    target: Transfer,
    size: usize,
    file: Option<Arc<OpenObject>>,
    reply: ReplyData,
) {
    let (dir, mut buffer) = (&bridge.replicated_dir, vec![0; size]);
    let result = file
        .map_or_else(|| bridge.open_and_begin_read(target, size), Ok)
        .and_then(|file| Ok((dir.read(&file, target.offset, &mut buffer)?, file)));
    match result {
        Ok((length, file)) => {
            let plan = file
                .pattern
                .lock()
                .plan_after_read(target.range(size), false);
            bridge.record_cached_zeros(target, &buffer[..length]);
            reply.data(&buffer[..length]);
            apply_read_plan(bridge, &file, plan);
        }
        Err(err) => reply.error(to_fuse_errno(err)),
    }
}

impl Device {
    pub(super) fn new(
        bridge: Arc<Bridge>,
        threads: usize,
        poller: RequestPoller,
    ) -> std::io::Result<Device> {
        Ok(Device {
            invalidator: Arc::new(Invalidator::new(&bridge)?),
            dispatcher: Arc::new(Dispatcher::new(threads)?),
            open_policy: OpenPolicy::default(),
            poller,
            transfers: Arc::default(),
            bridge,
        })
    }

    /// Turns the handler of a request into a job that can run in any thread. The request counts as
    /// pending until the job ends.
    fn build_job<F: FnOnce(&Arc<Bridge>) + Send + 'static>(
        &self,
        request: &Request,
        ino: INodeNo,
        handler: F,
    ) -> impl FnOnce() + Send + use<F> {
        let (span, pending) = enter_request_span(request, ino);
        let (span, bridge) = (span.exit(), self.bridge.clone());
        let stopwatch = REQUEST_TIME.take();
        move || {
            REQUEST_TIME.set(stopwatch);
            span.in_scope(|| handler(&bridge));
            drop(pending);
        }
    }

    /// Runs the handler of a request that may wait for the disk. If it modifies the tree, its reply
    /// may be sent after it has returned.
    fn dispatch(
        &self,
        request: &Request,
        ino: INodeNo,
        handler: impl FnOnce(&Arc<Bridge>) + Send + 'static,
    ) {
        self.dispatcher
            .run_request(self.build_job(request, ino, handler));
        self.poller.await_next_request(request.pid());
    }

    fn dispatch_create(
        &self,
        request: &Request,
        owner: Owner,
        new: NewObject<'_>,
        done: impl FnOnce(Sys<ObjectStat>) + Send + 'static,
    ) {
        let caller = identify_idmapped_caller(request, owner);
        let (name, target) = (new.name.to_owned(), new.target.map(OsStr::to_owned));
        let (parent, mode, umask, rdev) = (new.parent, new.mode, new.umask, new.rdev);
        self.dispatch(request, INodeNo(parent.0), move |bridge| {
            let new = NewObject {
                parent,
                name: &name,
                mode,
                umask,
                rdev,
                target: target.as_deref(),
            };
            bridge.create(caller, new, done);
        });
    }

    fn dispatch_unlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        is_directory: bool,
        reply: ReplyEmpty,
    ) {
        let (name, done) = (name.to_owned(), empty_reply_callback(reply));
        self.dispatch(request, parent, move |bridge| {
            bridge.unlink(to_object_id(parent), &name, is_directory, done)
        });
    }

    /// Starts a direct read of a volume. The buffered path repeats a failed one, and repairs it.
    fn read_directly(
        &self,
        file: Arc<OpenObject>,
        image: &DirectImage<'_>,
        target: Transfer,
        size: usize,
        reply: ReplyData,
    ) {
        self.bridge.record_cache_use(target);
        let (bridge, dispatcher) = (self.bridge.clone(), self.dispatcher.clone());
        let pending = (REQUESTS.begin_request(), self.transfers.clone());
        let callback: Callback = Box::new(move |outcome| match outcome.data {
            Ok(data) if bridge.replicated_dir.was_read_reliable(&file) => {
                drop(pending);
                reply.data(data);
            }
            _ => dispatcher.queue_request(move || {
                read_from_disk(&bridge, target, size, Some(file), reply);
                drop(pending);
            }),
        });
        image.read(target.offset, size, callback);
    }

    fn flush(&self, request: &Request, ino: INodeNo, data_only: bool, reply: ReplyEmpty) {
        self.poller.end_streak();
        let replicated_dir = &self.bridge.replicated_dir;
        if replicated_dir.has_loop_device
            && Arc::strong_count(&self.transfers) > 1
            && let Some(image) = replicated_dir.objects.get_if_open(to_object_id(ino))
        {
            image.pattern.lock().record_contended_flush();
        }
        let done = empty_reply_callback(reply);
        let job = self.build_job(request, ino, move |bridge| {
            bridge
                .replicated_dir
                .fsync(to_object_id(ino), data_only, done)
        });
        self.dispatcher.run_flush(job);
    }
}

// INTERRUPT and STATX keep `fuser`'s default reply, ENOSYS, after which the kernel stops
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
        // A loop device submits its writes asynchronously, so they overlap anyway.
        if !self.bridge.replicated_dir.has_loop_device
            && config
                .add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP)
                .is_ok()
        {
            self.open_policy.enable_direct_io();
        }
        // Errors are harmless: a kernel with lower limits sends smaller or fewer requests.
        let _ = config.set_max_write(FUSE_MAX_WRITE as u32);
        let _ = config.set_max_background(IO_THREADS as u16);
        Ok(())
    }

    fn destroy(&self) {
        crate::faults::inject_fault_at("destroy");
        // `fuser` waits only for its own threads. Flushes and large links are not awaited: they can
        // take any time, and the activity log refuses a clean close while an operation is open.
        self.dispatcher.wait_for_requests();
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = name.to_owned();
        self.dispatch(request, parent, move |bridge| {
            match bridge.check_metadata(bridge.lookup(to_object_id(parent), &name)) {
                Ok(found) => reply.entry(
                    &KERNEL_TTL,
                    &found.map_or_else(negative_entry_attr, |(id, stat)| to_file_attr(id, &stat)),
                    Generation(0),
                ),
                Err(err) => reply.error(to_fuse_errno(err)),
            }
        });
    }

    fn forget(&self, request: &Request, ino: INodeNo, lookups: u64) {
        let objects = &self.bridge.replicated_dir.objects;
        objects.decrement_lookup_count(to_object_id(ino), lookups);
        self.poller.await_next_request(request.pid());
    }

    fn batch_forget(&self, request: &Request, nodes: &[Forget]) {
        let objects = &self.bridge.replicated_dir.objects;
        for node in nodes {
            objects.decrement_lookup_count(to_object_id(node.ino()), node.nlookup());
        }
        self.poller.await_next_request(request.pid());
    }

    fn getattr(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        self.dispatch(request, ino, move |bridge| {
            match bridge.check_metadata(bridge.replicated_dir.stat(to_object_id(ino))) {
                Ok(stat) => reply.attr(&KERNEL_TTL, &to_file_attr(to_object_id(ino), &stat)),
                Err(err) => reply.error(to_fuse_errno(err)),
            }
        });
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _handle: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let SetAttr { atime, mtime, .. } = changes;
        let times =
            (atime.is_some() || mtime.is_some()).then(|| (to_timespec(atime), to_timespec(mtime)));
        let changes = SetAttrRequest {
            mode: changes.mode.map(|mode| mode.bits().into()),
            uid: changes.uid,
            gid: changes.gid,
            size: changes.size,
            times,
            sets_mtime: mtime.is_some(),
        };
        let (id, caller) = (to_object_id(ino), identify_caller(request));
        self.dispatch(request, ino, move |bridge| {
            let done = move |result: Sys<rustix::fs::Stat>| match result {
                Ok(stat) => reply.attr(&KERNEL_TTL, &to_file_attr(id, &stat)),
                Err(err) => reply.error(to_fuse_errno(err)),
            };
            let done = bridge.add_change_record_to_callback(id, FlushKind::Full, done);
            bridge.replicated_dir.setattr(caller, id, changes, done);
        });
    }

    fn readlink(&self, request: &Request, ino: INodeNo, reply: ReplyData) {
        self.dispatch(request, ino, move |bridge| {
            match bridge.check_metadata(bridge.replicated_dir.readlink(to_object_id(ino))) {
                Ok(target) => reply.data(&target),
                Err(err) => reply.error(to_fuse_errno(err)),
            }
        });
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let spec = NewObject {
            parent: to_object_id(parent),
            name,
            mode: to_raw_mode(kind, mode),
            umask: umask.bits().into(),
            rdev: attr::decode_rdev(rdev),
            target: None,
        };
        self.dispatch_create(request, owner, spec, entry_reply_callback(reply));
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let spec = NewObject {
            parent: to_object_id(parent),
            name,
            mode: to_raw_mode(FileType::Directory, mode),
            umask: umask.bits().into(),
            rdev: 0,
            target: None,
        };
        self.dispatch_create(request, owner, spec, entry_reply_callback(reply));
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.dispatch_unlink(request, parent, name, false, reply);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.dispatch_unlink(request, parent, name, true, reply);
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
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
        self.dispatch_create(request, owner, spec, entry_reply_callback(reply));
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
        let (name, newname) = (name.to_owned(), newname.to_owned());
        self.dispatch(request, parent, move |bridge| {
            bridge.rename(
                (to_object_id(parent), &name),
                (to_object_id(newparent), &newname),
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
        let (id, name) = (to_object_id(ino), newname.to_owned());
        let link = move |bridge: &Arc<Bridge>| {
            bridge.link(
                id,
                to_object_id(newparent),
                &name,
                entry_reply_callback(reply),
            )
        };
        let objects = &self.bridge.replicated_dir.objects;
        let is_large = |stat: rustix::fs::Stat| stat.st_size > FUSE_MAX_WRITE as i64;
        if !objects.is_orphan(id) || !objects.stat(id).is_ok_and(is_large) {
            return self.dispatch(request, ino, link);
        }
        // The transfer may take any time, so it must not count as a stalled request.
        let (bridge, span) = (
            self.bridge.clone(),
            enter_request_span(request, ino).0.exit(),
        );
        self.dispatcher
            .run_link(move || span.in_scope(|| link(&bridge)));
    }

    /// After ENOSYS, the kernel stops sending OPEN and RELEASE, which makes opening and closing
    /// free. No file handle is needed, because every request names its object.
    fn open(
        &self,
        _request: &Request,
        _ino: INodeNo,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        match self.open_policy.answer_open(flags.0) {
            Some(flags) => reply.opened(FileHandle(0), flags),
            None => reply.error(FuseErrno::ENOSYS),
        }
    }

    fn release(
        &self,
        request: &Request,
        _ino: INodeNo,
        _handle: FileHandle,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        reply.ok();
        self.poller.await_next_request(request.pid());
    }

    fn opendir(&self, _request: &Request, _ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        reply.error(FuseErrno::ENOSYS);
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let spec = NewObject {
            parent: to_object_id(parent),
            name,
            mode: to_raw_mode(FileType::RegularFile, mode),
            umask: umask.bits().into(),
            rdev: 0,
            target: None,
        };
        let done = create_reply_callback(reply, self.open_policy.select_flags(flags.0));
        self.dispatch_create(request, owner, spec, done);
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _security_contexts: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let caller = identify_idmapped_caller(request, owner);
        let done = create_reply_callback(reply, self.open_policy.select_flags(flags.0));
        self.dispatch(request, parent, move |bridge| {
            let mode = to_raw_mode(FileType::RegularFile, mode);
            done(bridge.tmpfile(caller, to_object_id(parent), mode, umask.bits().into()));
        });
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
        let (target, size) = (build_io_params(ino, offset, flags, owner), size as usize);
        let span = enter_request_span(request, ino);
        if target.bypasses_cache {
            self.poller.end_streak();
        } else {
            self.poller.begin_transfer(size);
        }
        let open_file = self.bridge.replicated_dir.objects.get_if_open(target.id);
        if let Some(file) = &open_file {
            let dir = &self.bridge.replicated_dir;
            if let Some(image) = dir.select_direct_read(file, &target.range(size)) {
                return self.read_directly(file.clone(), &image, target, size, reply);
            }
            let began = Instant::now();
            if let Err(err) = self.bridge.begin_read(target, file, size) {
                return reply.error(to_fuse_errno(err));
            }
            let mut buffer = READ_BUFFER.take();
            buffer.resize(buffer.len().max(size), 0);
            if let Some(length) = page_cache::read_cached(&**file, offset, &mut buffer[..size])
                && self.bridge.replicated_dir.was_read_reliable(file)
            {
                // If this thread was preempted, its own prefetch may have completed meanwhile.
                let was_cached = began.elapsed() < CACHED_READ_TIME;
                let (file, range) = (file.clone(), target.range(size));
                let plan = file.pattern.lock().plan_after_read(range, was_cached);
                self.bridge.record_cached_zeros(target, &buffer[..length]);
                reply.data(&buffer[..length]);
                READ_BUFFER.set(buffer);
                // A thread that stands by must not keep a deleted file open.
                drop((span, open_file));
                if !plan.is_empty() {
                    return self.dispatch(request, ino, move |bridge| {
                        apply_read_plan(bridge, &file, plan)
                    });
                }
                drop(file);
                return self.poller.await_next_request(request.pid());
            }
            READ_BUFFER.set(buffer);
            self.poller.end_streak();
        }
        drop(span);
        let transfer = self.transfers.clone();
        self.dispatch(request, ino, move |bridge| {
            read_from_disk(bridge, target, size, open_file, reply);
            drop(transfer);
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
        let (caller, range) = (identify_caller(request), target.range(data.len()));
        let (plan, may_block) =
            bridge
                .replicated_dir
                .plan_write(target.id, range.clone(), target.bypasses_cache);
        // Like an `fsync`, a write that waits for the disks stays pending until it is answered.
        let waits = flush.is_some() || plan.writes_through || bridge.replicated_dir.has_loop_device;
        let pending = waits.then(|| REQUESTS.begin_request());
        if waits || target.bypasses_cache || is_writeback {
            self.poller.end_streak();
        } else {
            self.poller.begin_transfer(data.len());
        }
        let transfer = self.transfers.clone();
        let done = move |result| {
            drop((pending, transfer));
            if flush.is_none() {
                let changes = &bridge.replicated_dir.changes;
                changes.record_change(target.id, FlushKind::Data);
            }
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
        let options = WriteOptions {
            kill_suidgid: write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
            bypasses_cache: target.bypasses_cache,
            is_writeback,
            flush,
            plan,
        };
        if may_block {
            let data = data.to_vec();
            return self.dispatch(request, ino, move |bridge| {
                bridge.replicated_dir.prepare_write(target.id, range, plan);
                if let Some(local) = bridge.write(caller, target, &data, options, done) {
                    bridge.replicated_dir.finish_flush(local);
                }
            });
        }
        let span = enter_request_span(request, ino);
        if let Some(local) = self.bridge.write(caller, target, data, options, done) {
            let flush = move |bridge: &Arc<Bridge>| bridge.replicated_dir.finish_flush(local);
            self.dispatcher
                .run_flush(self.build_job(request, ino, flush));
        } else if !waits {
            drop(span);
            self.poller.await_next_request(request.pid());
        }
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

    fn syncfs(&self, request: &Request, _ino: INodeNo, reply: ReplyEmpty) {
        let Some(handler) = &self.bridge.syncfs_handler else {
            return reply.error(FuseErrno::ENOSYS);
        };
        // Like a checkpoint, this may take any time, so it must not count as a stalled request.
        let done = move |result: Sys<()>| match result {
            Ok(()) => reply.ok(),
            Err(err) => reply.error(to_fuse_errno(err)),
        };
        handler(SyncfsCall {
            caller: Some(request.pid()),
            needs_writeback: true,
            done: Box::new(done),
        });
    }

    fn readdir(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        self.dispatch(request, ino, move |bridge| {
            let result = bridge.readdir(
                to_object_id(ino),
                offset,
                false,
                |next, id, _, mode, name| reply.add(INodeNo(id.0), next, to_file_type(mode), name),
            );
            match bridge.check_metadata(result) {
                Ok(()) => reply.ok(),
                Err(err) => reply.error(to_fuse_errno(err)),
            }
        });
    }

    fn readdirplus(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        self.dispatch(request, ino, move |bridge| {
            let result = bridge.readdir(
                to_object_id(ino),
                offset,
                true,
                |next, id, stat, mode, name| {
                    let found = stat.map(|stat| to_file_attr(id, stat));
                    attr::add_entry(&mut reply, next, (id, mode, name), found.as_ref())
                },
            );
            match bridge.check_metadata(result) {
                Ok(()) => reply.ok(),
                Err(err) => reply.error(to_fuse_errno(err)),
            }
        });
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
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let done = move |result: Sys<()>| match result {
            // This usually means that the attributes of one file have reached their size limit, so
            // it must not be recorded as a full disk.
            Err(rustix::io::Errno::NOSPC) => reply.error(FuseErrno::ENOSPC),
            _ => empty_reply_callback(reply)(result),
        };
        let (caller, name, value) = (identify_caller(request), name.to_owned(), value.to_vec());
        self.dispatch(request, ino, move |bridge| {
            let id = to_object_id(ino);
            let done = bridge.add_change_record_to_callback(id, FlushKind::Full, done);
            bridge
                .replicated_dir
                .setxattr(caller, id, &name, Some(&value), flags.bits(), done);
        });
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (caller, name) = (identify_caller(request), name.to_owned());
        self.dispatch(request, ino, move |bridge| {
            let id = to_object_id(ino);
            let done = empty_reply_callback(reply);
            let done = bridge.add_change_record_to_callback(id, FlushKind::Full, done);
            bridge
                .replicated_dir
                .setxattr(caller, id, &name, None, 0, done);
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
        let name = name.to_owned();
        self.dispatch(request, ino, move |bridge| {
            reply_xattr(size, reply, |value| {
                bridge.check_metadata(bridge.replicated_dir.getxattr(
                    to_object_id(ino),
                    &name,
                    value,
                ))
            });
        });
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let caller = identify_caller(request);
        self.dispatch(request, ino, move |bridge| {
            reply_xattr(size, reply, |value| {
                bridge.check_metadata(bridge.listxattr(caller, to_object_id(ino), value))
            });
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
        let (caller, in_data) = (identify_caller(request), in_data.to_vec());
        self.dispatch(request, ino, move |bridge| {
            bridge.ioctl(
                caller,
                to_object_id(ino),
                cmd,
                &in_data,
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
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let mode = mode.bits();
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
        let caller = identify_caller(request);
        self.dispatch(request, ino, move |bridge| {
            let id = to_object_id(ino);
            let done = bridge.add_change_record_to_callback(id, FlushKind::Full, done);
            bridge
                .replicated_dir
                .fallocate(caller, id, offset, length, mode, done);
        });
    }

    fn lseek(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let id = to_object_id(ino);
        let offset = offset.cast_signed();
        let whence = match whence {
            Whence::Data => libc::SEEK_DATA,
            Whence::Hole => libc::SEEK_HOLE,
        };

        let done = move |bridge: &Bridge, found: Sys<i64>| match bridge.check_metadata(found) {
            Ok(position) => reply.offset(position.cast_unsigned()),
            Err(err) => reply.error(to_fuse_errno(err)),
        };
        if self
            .bridge
            .replicated_dir
            .objects
            .cached_zeros
            .has_ranges(id)
        {
            let job = self.build_job(request, ino, move |bridge| {
                done(bridge, bridge.seek_with_cached_holes(id, offset, whence));
            });
            return self.invalidator.run_request(job);
        }
        self.dispatch(request, ino, move |bridge| {
            done(bridge, bridge.replicated_dir.seek(id, offset, whence));
        });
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
        reply: ReplyCopyFileRange,
    ) {
        reply.error(FuseErrno::ENOSYS);
    }
}
