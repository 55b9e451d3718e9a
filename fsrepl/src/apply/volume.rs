//! The primary's side of a replicated directory: every change an application asks for, applied locally
//! under the object's lock, and its outcome handed on in the same order.

use super::scope::{Cursors, Ongoing};
use super::{Exclude, HIDDEN};
use crate::activity_log::{self, ActivityLog, MarkKey};
use crate::id::{ObjectId, Seq};
use crate::objects::{Kind, Objects};
use crate::op::Op;
use crate::sys::{self, Sys};
use parking_lot::Mutex;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{AtFlags, Mode, OFlags, Stat};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::sync::Arc;

/// Who asks.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// File system uid.
    pub uid: u32,
    /// File system gid.
    pub gid: u32,
    /// Thread id, for its supplementary groups.
    pub pid: u32,
}

impl Caller {
    /// In place of uid and gid where idmapped mounts are allowed, through whichever mount the request comes (`FUSE_INVALID_UIDGID`).
    pub const UNNAMED: u32 = u32::MAX;
    /// The kernel's overflow uid and gid: nobody.
    pub const UNPRIVILEGED: (u32, u32) = (65534, 65534);

    /// With the ids of his process where the request has none. The kernel has checked his rights; who he is decides about set-id bits,
    /// reserved blocks and `trusted.*`, so one who cannot be found is nobody.
    pub fn identified(self) -> Caller {
        if self.uid != Caller::UNNAMED {
            return self;
        }
        let (uid, gid) =
            crate::objects::credentials::ids_of(self.pid).unwrap_or(Caller::UNPRIVILEGED);
        Caller { uid, gid, ..self }
    }
}

/// What ends a request: called once, when the outcome is where the `ack` mode wants it, or with the error
/// the application must see.
pub type Done = Box<dyn FnOnce(Sys<()>) + Send>;

/// Where outcomes go.
pub trait ReplicationSink: Send + Sync {
    /// Gives the operation its place in the order and sends it as the state of replication demands. `make`
    /// is told the sync session while a resync is running (see [`Volume`]), and may then answer that the
    /// secondary need not know.
    /// Returns the operation's sequence number, or the highest one given so far where it got none.
    fn submit<'a>(&self, done: Done, make: &dyn Fn(Option<u32>) -> Option<Op<'a>>) -> Seq;
    /// Whether an acknowledgement means stable storage.
    fn stable(&self) -> bool;
    /// Ends the session, if there is one: what comes now is for the next resync. In words, and stable.
    fn part(&self, why: &str, code: &'static str);
}

/// One replicated directory on the node where the application runs.
pub struct Volume {
    pub objects: Objects,
    /// What stays local.
    pub exclude: Exclude,
    /// The write-ahead dirty set; none without replication.
    pub activity_log: Option<Arc<ActivityLog>>,
    /// Replication; none without it.
    pub sink: Option<Arc<dyn ReplicationSink>>,
    /// Objects that came from directories the resync has not reached into ones that it has: it must look
    /// after them.
    pub arrivals: Mutex<Vec<ObjectId>>,
    /// How far the resync has come in files that it sends in pieces.
    pub cursors: Cursors,
    /// What the secondary may not have, while a resync runs.
    pub ongoing: Ongoing,
    /// The first failed writeback of a mapping that `understudy sync` has not reported yet.
    pub writeback_error: Mutex<Option<(ObjectId, Errno)>>,
}

/// The marks of one operation, made before the system call and kept until it has its number.
pub(super) struct Tracked<'a>(Option<activity_log::LoggedOp<'a>>);

impl Tracked<'_> {
    fn mark(
        &self,
        mark: impl FnOnce(&activity_log::LoggedOp<'_>) -> std::io::Result<()>,
    ) -> Sys<()> {
        let Some(op) = &self.0 else { return Ok(()) };
        mark(op).map_err(|why| {
            tracing::error!(%why, "change tracking cannot be written: the change is refused");
            Errno::IO
        })
    }

    pub(super) fn extent(&self, id: ObjectId, offset: u64, length: u64) -> Sys<()> {
        self.mark(|op| op.mark_extent(id, offset, length))
    }

    pub(super) fn entries(&self, directory: ObjectId) -> Sys<()> {
        self.mark(|op| op.mark_entries(directory))
    }

    pub(super) fn keys(&self, keys: &[MarkKey]) -> Sys<()> {
        if keys.is_empty() {
            Ok(())
        } else {
            self.mark(|op| op.mark_keys(keys.iter().copied()))
        }
    }

    pub(super) fn attrs(&self, id: ObjectId) -> Sys<()> {
        self.mark(|op| op.mark_attrs(id))
    }

    /// The system call failed. Mostly it changed nothing; after an error of the disk nobody knows, and what is
    /// marked now stays marked in this run.
    pub(super) fn failed(&self, why: Errno) {
        if why == Errno::IO
            && let Some(op) = &self.0
        {
            op.doubt();
        }
    }

    /// The change is made and has this number.
    pub(super) fn finish(self, seq: Seq) {
        if let Some(op) = self.0 {
            op.finish(seq);
        }
    }
}

impl Volume {
    /// Without replication and change tracking, until those are set.
    pub fn new(objects: Objects, exclude: Exclude) -> Volume {
        let (arrivals, cursors, ongoing) = Default::default();
        Volume {
            objects,
            exclude,
            activity_log: None,
            sink: None,
            arrivals,
            cursors,
            ongoing,
            writeback_error: Mutex::default(),
        }
    }

    /// Begins an operation.
    pub(super) fn track(&self) -> Tracked<'_> {
        Tracked(
            self.activity_log
                .as_ref()
                .map(|activity_log| activity_log.begin()),
        )
    }

    /// The disk refused to keep something: whatever is marked now stays marked in this run.
    pub(super) fn doubt(&self) {
        self.track().failed(Errno::IO);
    }

    /// Hands the outcome of a local change on. The caller holds the locks of the objects concerned.
    pub(super) fn send(
        &self,
        local: bool,
        done: Done,
        make: impl Fn(Option<u32>) -> Option<Op<'static>>,
    ) -> Seq {
        self.send_data(local, done, &make)
    }

    /// As [`Volume::send`], for operations that carry borrowed data.
    pub(super) fn send_data<'a>(
        &self,
        local: bool,
        done: Done,
        make: &dyn Fn(Option<u32>) -> Option<Op<'a>>,
    ) -> Seq {
        match &self.sink {
            Some(sink) if !local => sink.submit(done, make),
            _ => {
                done(Ok(()));
                0
            }
        }
    }

    /// Returns true if changes to this object are not replicated: it is excluded, or it has no name
    /// and is not being staged for its first link.
    pub(crate) fn stays(&self, id: ObjectId) -> bool {
        self.objects.table.is_local(id) || self.objects.is_orphan(id) && !self.is_staged(id)
    }

    /// Whether a name is (to be) excluded.
    pub(super) fn name_stays(&self, parent: ObjectId, dir: BorrowedFd<'_>, name: &OsStr) -> bool {
        self.objects.table.is_local(parent) || self.exclude.matches(dir, name)
    }

    /// Whether the secondary of sync session `epoch` knows the names in `dir`.
    pub(crate) fn names_known(&self, dir: ObjectId, epoch: u32) -> bool {
        match self
            .objects
            .table
            .look(dir, |entry| entry.names_epoch == epoch)
        {
            Some(true) => true,
            Some(false) => self
                .ongoing
                .ask(epoch, |scope| !scope.names(dir))
                .unwrap_or(false),
            None => false,
        }
    }

    /// Whether the secondary of sync session `epoch` has the content and the attributes of `id`.
    pub(crate) fn content_known(&self, id: ObjectId, epoch: u32) -> bool {
        match self
            .objects
            .table
            .look(id, |entry| (entry.content_epoch == epoch, entry.kind))
        {
            Some((true, _)) => true,
            Some((false, kind)) => self
                .ongoing
                .ask(epoch, |scope| !scope.content(id, kind))
                .unwrap_or(false),
            None => false,
        }
    }

    /// Whether the secondary of sync session `epoch` has the file `id`, and changes of its data can be applied
    /// there although marked parts of it differ.
    pub(crate) fn data_known(&self, id: ObjectId, epoch: u32) -> bool {
        self.content_known(id, epoch)
            || self
                .ongoing
                .ask(epoch, |scope| !scope.unknown(id))
                .unwrap_or(false)
    }

    /// The secondary of sync session `epoch` has nothing of this object, whatever the plan says, and the resync looks after it.
    pub(super) fn unknown_from_here(&self, id: ObjectId, epoch: u32) {
        self.ongoing.ask(epoch, |scope| scope.doubt(id));
        self.arrivals.lock().push(id);
    }

    /// A change that shifts data makes worthless what is known of a file in parts: it is compared from the
    /// beginning.
    pub(super) fn shifted(&self, id: ObjectId, epoch: u32) {
        self.ongoing.ask(epoch, |scope| scope.doubt(id));
        self.cursors.set(id, None);
        self.arrivals.lock().push(id);
    }

    /// The directory that holds `dir` now; the one in the table may be older.
    pub(crate) fn parent_of(&self, dir: ObjectId) -> Sys<ObjectId> {
        let live = self.objects.live(dir)?;
        crate::objects::credentials::as_root();
        let handle = sys::name_to_handle(live.as_fd(), c"..")?;
        let hint = self
            .objects
            .table
            .look(dir, |entry| entry.parent)
            .unwrap_or(ObjectId::ROOT);
        if self
            .objects
            .table
            .look(hint, |entry| entry.handle == handle)
            == Some(true)
        {
            return Ok(hint);
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let above = rustix::fs::openat(&*live, c"..", flags, Mode::empty())?;
        let stat = rustix::fs::statat(&above, c"", AtFlags::EMPTY_PATH)?;
        let parent = self
            .objects
            .identify(above.as_fd(), ObjectId::ROOT, c"", &stat)?;
        self.objects
            .table
            .change(dir, |entry| entry.parent = parent);
        Ok(parent)
    }

    /// What has this id. File servers come by it, when the kernel has forgotten the object or never met it. ESTALE when it is
    /// gone, and for what is no part of the tree.
    pub fn by_id(&self, id: ObjectId) -> Sys<(ObjectId, Stat)> {
        if id != ObjectId::ROOT && id < ObjectId::FIRST || self.objects.is_orphan(id) {
            return Err(Errno::STALE);
        }
        let live = self.objects.any_fd(id)?;
        crate::objects::credentials::as_root();
        // What a resync that broke off has set aside keeps its id.
        if self.exclude.path_of(live.as_fd()).starts_with(HIDDEN) {
            return Err(Errno::STALE);
        }
        let mut stat = rustix::fs::statat(&*live, c"", AtFlags::EMPTY_PATH)?;
        self.objects.overlay(id, &mut stat);
        Ok((id, stat))
    }

    /// The directory that holds `dir`, for whoever came to `dir` by its id.
    pub fn above(&self, dir: ObjectId) -> Sys<(ObjectId, Stat)> {
        self.by_id(dir)?;
        self.by_id(self.parent_of(dir)?)
    }

    /// The directories from `dir` up to the root, `dir` first. The caller keeps them [`Ongoing::still`].
    pub(crate) fn chain(&self, dir: ObjectId) -> Sys<Vec<ObjectId>> {
        let mut chain = vec![dir];
        let mut at = dir;
        while at != ObjectId::ROOT {
            at = self.parent_of(at)?;
            if chain.contains(&at) {
                return Err(Errno::LOOP);
            }
            chain.push(at);
        }
        Ok(chain)
    }

    /// The nearest directory from `dir` upwards whose own place the secondary of the running resync does not
    /// know: there it may be anywhere, even below what is about to be moved into `dir`.
    pub(super) fn loose(&self, dir: ObjectId) -> Option<ObjectId> {
        let scope = self
            .ongoing
            .scope
            .read()
            .clone()
            .filter(|scope| !scope.everything)?;
        let chain = self.chain(dir).ok()?;
        chain
            .windows(2)
            .find(|pair| !self.names_known(pair[1], scope.epoch))
            .map(|pair| pair[0])
    }

    /// Whether this object is a directory.
    pub(super) fn is_directory(&self, id: ObjectId) -> bool {
        self.objects.table.look(id, |entry| entry.kind) == Some(Kind::Directory)
    }
}
