//! A secondary's last consistent state: while a resync makes one state of the data into another, what it changes is
//! saved first (`.understudy/consistent`), so that the old state can be put back when the new one never comes.
//!
//! Every change of the tree that an operation of the primary makes passes one of the questions of [`crate::objects::Saver`] before it
//! is made ([`save`]): what was there is in the log ([`log`]), and on the disk, when the question is answered. Objects
//! that would be gone are moved aside instead. [`rollback`] makes everything that is in the log what it was; it says
//! what has to be, not what has to be done, so that it can be cut off and begun anew.
//!
//! What it may take is bounded. At the bound, or when something cannot be saved, the state is given up, durably and
//! before the change: the resync never waits and never fails for it.

mod log;
mod rollback;
mod save;
#[cfg(test)]
mod tests;

pub use log::{Consistency, Stage, UndoHeader};
pub use rollback::{Restored, put_back};

use super::copy;
use crate::faults::step;
use crate::id::IdSet;
use crate::limits::{CONSISTENT_AHEAD, KEPT_SHARE};
use crate::objects::Kind;
use crate::objects::trees::remove_tree;
use crate::sys::Sys;
use log::{UndoLog, UndoRecord};
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{Mode, mkdirat};
use rustix::io::Errno;
use save::Ranges;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::ffi::{CStr, CString};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use uuid::Uuid;

const CONSISTENT: &CStr = c"consistent";
/// A state that is not needed any more, until it is removed.
const DROPPED: &CStr = c"consistent.dropped";
/// Objects that would have been removed.
const GONE: &CStr = c"gone";
/// Files that share blocks with those they are named after.
const CLONES: &CStr = c"clones";
/// Objects that a rollback has taken out of the tree.
const ASIDE: &CStr = c"aside";

/// What is known of a file whose content is saved.
#[derive(Default)]
struct Original {
    size: u64,
    saved: Ranges,
    cloned: bool,
    /// Where the last change ended, and how many bytes before that came one after the other.
    walk: (u64, u64),
}

impl Original {
    /// A change of this range: up to where it is worth saving. What is written anew from its beginning to its end would be
    /// flushed for each piece; so as much as was written one after the other is saved ahead. It counts against the budget,
    /// also where the change never gets there.
    fn worth_saving(&mut self, from: u64, to: u64) -> u64 {
        let run = if from == self.walk.0 {
            self.walk.1 + (to - from)
        } else {
            0
        };
        self.walk = (to, run);
        to.saturating_add(run.min(CONSISTENT_AHEAD)).min(self.size)
    }
}

struct Inner {
    log: UndoLog,
    /// Digests of directory and name.
    names: FxHashSet<u128>,
    /// By inode number: attributes are saved.
    objects: IdSet,
    files: FxHashMap<u64, Original>,
    /// By inode number: made since the beginning.
    born: IdSet,
    /// Directories that are no part of the tree.
    outside: FxHashSet<u64>,
    records: usize,
    used: u64,
    number: u64,
    /// None until it was tried.
    shares: Option<bool>,
    /// Set while the snapshot is incomplete and the log on disk does not say so yet: the reason.
    /// No change may be made until it does.
    abandoning: Option<String>,
}

/// The state that is being kept.
pub struct Keep {
    home: OwnedFd,
    gone: OwnedFd,
    clones: OwnedFd,
    inner: Mutex<Inner>,
    active: AtomicBool,
    /// Leaves out the save of this number: for the control of the tests.
    #[cfg(test)]
    pub leave_out: AtomicU64,
    saves: AtomicU64,
}

/// What there is of the state from before a resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ShownState {
    /// It can be put back.
    Kept,
    /// Not any more.
    GivenUp,
}

/// What an operator is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Shown {
    /// Whether it can be put back.
    pub state: ShownState,
    /// Why it was given up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Generation of the data that is kept.
    pub generation: Uuid,
    /// Since when (RFC 3339).
    pub since: String,
    /// Bytes that may be used.
    pub budget_bytes: u64,
    /// Bytes used, while a session runs or ran in this engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The snapshot was taken after a crash and is only guaranteed to hold flushed data.
    #[serde(default)]
    pub crash_consistent: bool,
}

fn directory(parent: impl AsFd, name: &CStr) -> Sys<OwnedFd> {
    match mkdirat(&parent, name, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => copy::directory(parent.as_fd(), name),
        Err(why) => Err(why),
    }
}

fn home(hidden: impl AsFd) -> Sys<Option<OwnedFd>> {
    match copy::directory(hidden.as_fd(), CONSISTENT) {
        Ok(home) => Ok(Some(home)),
        Err(Errno::NOENT) => Ok(None),
        Err(why) => Err(why),
    }
}

/// The bytes that may be kept unless something else was configured: a part of what is free now.
pub fn usual_budget(root: impl AsFd) -> Sys<u64> {
    let free = rustix::fs::fstatvfs(root)?;
    Ok(free.f_bavail * free.f_frsize / KEPT_SHARE)
}

/// Makes an empty log for a state that is consistent now. It counts once [`Keep::open`] finds it.
pub fn prepare(hidden: &OwnedFd, header: UndoHeader) -> io::Result<()> {
    discard(hidden)?;
    let home = directory(hidden, CONSISTENT)?;
    step("snapshot-create")?;
    UndoLog::create(&home, header)?;
    rustix::fs::fsync(&home)?;
    Ok(rustix::fs::fsync(hidden)?)
}

/// What there is to put back, or was.
pub fn look(hidden: impl AsFd) -> io::Result<Option<UndoHeader>> {
    match home(hidden)? {
        Some(home) => log::peek(&home),
        None => Ok(None),
    }
}

/// The state is not needed any more. At once for who looks; what it took is freed with [`tidy`].
pub fn discard(hidden: &OwnedFd) -> io::Result<()> {
    if home(hidden)?.is_none() {
        return Ok(());
    }
    tidy(hidden)?;
    step("snapshot-discard")?;
    rustix::fs::renameat(hidden, CONSISTENT, hidden, DROPPED)?;
    step("snapshot-discarded")?;
    Ok(rustix::fs::fsync(hidden)?)
}

/// Removes what was discarded.
pub fn tidy(hidden: &OwnedFd) -> Sys<()> {
    remove_tree(hidden, DROPPED, &AtomicBool::new(false))
}

fn key(dir: u64, name: &[u8]) -> u128 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&dir.to_le_bytes()).update(name);
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    u128::from_le_bytes(bytes)
}

impl Inner {
    fn empty(log: UndoLog) -> Inner {
        Inner {
            log,
            names: FxHashSet::default(),
            objects: IdSet::default(),
            files: FxHashMap::default(),
            born: IdSet::default(),
            outside: FxHashSet::default(),
            records: 0,
            used: 0,
            number: 0,
            shares: None,
            abandoning: None,
        }
    }
}

/// What a log tells who goes on with it.
#[derive(Default)]
struct Known {
    names: FxHashSet<u128>,
    objects: IdSet,
    files: FxHashMap<u64, Original>,
    records: usize,
    used: u64,
}

impl Known {
    fn learn(&mut self, record: &UndoRecord, payload: u64) {
        self.records += 1;
        match record {
            UndoRecord::Flushed(used) => self.used = *used,
            UndoRecord::Attributes(attributes) => {
                self.objects
                    .insert(crate::id::ObjectId(attributes.object.inode));
                if Kind::of(attributes.mode) == Kind::File {
                    self.files.entry(attributes.object.inode).or_default().size = attributes.size;
                }
            }
            UndoRecord::Name { dir, name, .. } => drop(self.names.insert(key(dir.inode, name))),
            UndoRecord::Data { inode, offset } => self
                .files
                .entry(*inode)
                .or_default()
                .saved
                .add(*offset, offset.saturating_add(payload)),
            UndoRecord::Hole {
                inode,
                offset,
                length,
            } => self
                .files
                .entry(*inode)
                .or_default()
                .saved
                .add(*offset, offset.saturating_add(*length)),
            UndoRecord::Clone { inode } => self.files.entry(*inode).or_default().cloned = true,
        }
    }
}

impl Keep {
    /// Goes on with what was prepared or kept by an earlier session; none if there is nothing to go on with. `ready` makes
    /// durable what the state starts from; `boot` is the boot of today.
    pub fn open(
        hidden: &OwnedFd,
        boot: &str,
        ready: impl FnOnce() -> Sys<()>,
    ) -> io::Result<Option<Arc<Keep>>> {
        let Some(home) = home(hidden)? else {
            return Ok(None);
        };
        let mut known = Known::default();
        let Some(mut log) =
            UndoLog::open(&home, |record, (_, payload)| known.learn(&record, payload))?
        else {
            // The log was removed to abandon the snapshot, but that may not be durable yet.
            rustix::fs::fsync(&home)?;
            free(&home);
            return Ok(None);
        };
        let is_new = match log.header().stage {
            Stage::Prepared => true,
            Stage::Keeping => false,
            Stage::GivenUp(_) => {
                log.shrink()?;
                free(&home);
                return Ok(None);
            }
        };
        if is_new {
            // A rollback that was interrupted after its flush leaves these behind.
            known = Known::default();
            log.shrink()?;
            for name in [GONE, CLONES, ASIDE] {
                remove_tree(&home, name, &AtomicBool::new(false))?;
            }
        }
        let (gone, clones) = (directory(&home, GONE)?, directory(&home, CLONES)?);
        if is_new {
            ready()?;
            step("snapshot-activate")?;
            log.set_stage_after_flush(Stage::Keeping, boot)?;
        }
        let numbered = |name: &CString| name.to_str().ok()?.parse::<u64>().ok();
        let number = copy::names(gone.as_fd())?
            .iter()
            .filter_map(numbered)
            .max()
            .unwrap_or(0);
        let length = log.length();
        let mut inner = Inner {
            names: known.names,
            objects: known.objects,
            files: known.files,
            records: known.records,
            used: known.used.max(length),
            number,
            ..Inner::empty(log)
        };
        for dir in [&home, &gone, &clones] {
            inner.outside.insert(rustix::fs::fstat(dir)?.st_ino);
        }
        Ok(Some(Arc::new(Keep {
            home,
            gone,
            clones,
            inner: Mutex::new(inner),
            active: AtomicBool::new(true),
            #[cfg(test)]
            leave_out: AtomicU64::new(0),
            saves: AtomicU64::new(0),
        })))
    }

    /// Whether changes are still saved.
    pub fn is_active(&self) -> bool {
        self.active.load(SeqCst)
    }

    /// From here on nothing is saved, and nothing can be put back. Only if even that cannot be made durable it is an error:
    /// then the change must not be made.
    fn give_up(&self, inner: &mut Inner, why: &str) -> Sys<()> {
        if !self.is_active() {
            return Ok(());
        }
        inner.abandoning = Some(why.to_owned());
        let noted = step("snapshot-abandon")
            .map_err(io::Error::from)
            .and_then(|()| inner.log.set_stage(Stage::GivenUp(why.to_owned())));
        if let Err(err) = noted {
            tracing::warn!(%err, "failed to mark the pre-resync snapshot as abandoned; removing its log");
            match rustix::fs::unlinkat(&self.home, c"log", rustix::fs::AtFlags::empty()) {
                Ok(()) | Err(Errno::NOENT) => rustix::fs::fsync(&self.home)?,
                Err(err) => return Err(err),
            }
        }
        self.active.store(false, SeqCst);
        tracing::warn!(
            why,
            used = inner.used,
            "the last consistent state is not kept any more; the resync goes on"
        );
        let _ = inner.log.shrink();
        (inner.names, inner.files) = Default::default();
        (inner.objects, inner.born) = Default::default();
        free(&self.home);
        Ok(())
    }
}

/// Removes the saved objects of an abandoned snapshot in the background.
fn free(home: &OwnedFd) {
    let Ok(home) = rustix::io::dup(home) else {
        return;
    };
    let exists = |name: &CStr| copy::directory(home.as_fd(), name).is_ok();
    if ![GONE, CLONES].into_iter().any(exists) {
        return;
    }
    let work = move || {
        for name in [GONE, CLONES] {
            if let Err(why) = remove_tree(&home, name, &AtomicBool::new(false)) {
                tracing::warn!(%why, "what was kept cannot be removed now");
            }
        }
    };
    if let Err(why) = std::thread::Builder::new().name("kept".into()).spawn(work) {
        tracing::warn!(%why, "what was kept is removed at the end of the resync");
    }
}
