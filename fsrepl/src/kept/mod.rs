//! What loses is kept: before a replica gives up what only it has, that is put into a browsable tree beside the data
//! (`.understudy/kept/ID/tree`), until an operator removes it. Of a replica that went on alone it is a copy ([`changed`]);
//! data that is no replica of the peer's at all is moved there as it is ([`aside`]).

mod aside;
mod changed;
pub mod consistent;
pub mod copy;
mod differing;
mod newest;
mod selected;

pub use aside::{announce, count, move_aside, weigh};
pub use changed::{fits_whole, keep_changes, names_anything};
pub use copy::CopyError;
pub use differing::preserve;
pub use newest::{NewestFile, NewestFiles};
pub use selected::keep_selected;

pub(crate) use aside::walk;

use crate::apply::Exclude;
use crate::limits::{KEPT_MANIFEST, KEPT_SHARE};
use crate::objects::trees::remove_tree;
use crate::sys::Sys;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Mode, OFlags, mkdirat, openat};
use rustix::io::Errno;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::atomic::AtomicBool;
use std::time::SystemTime;
use uuid::Uuid;

const KEPT: &CStr = c"kept";
const MANIFEST: &CStr = c"manifest.json";
/// A manifest until it is whole.
const NEXT: &CStr = c"manifest.next";
const TREE: &CStr = c"tree";
const SCHEMA: u64 = 1;

/// Room that may be used, and what was used.
#[derive(Clone, Debug)]
pub struct Budget {
    limit: u64,
    /// Bytes copied, as if nothing could be shared.
    pub bytes: u64,
    /// Files, links and devices copied.
    pub files: u64,
    /// Directories made.
    pub directories: u64,
}

impl Budget {
    /// At most this many bytes.
    pub fn of(limit: u64) -> Budget {
        Budget {
            limit,
            bytes: 0,
            files: 0,
            directories: 0,
        }
    }

    /// The part of a file system's free space that may be used: one part in [`KEPT_SHARE`].
    pub fn of_free_space(root: impl AsFd) -> Sys<Budget> {
        let free = rustix::fs::fstatvfs(root)?;
        Ok(Budget::of(free.f_bavail * free.f_frsize / KEPT_SHARE))
    }

    fn take(&mut self, bytes: u64) -> Result<(), CopyError> {
        self.bytes += bytes;
        if self.bytes > self.limit {
            Err(CopyError::Budget(self.limit))
        } else {
            Ok(())
        }
    }
}

/// What a kept tree is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Version of this form.
    pub schema: u64,
    /// Name of the kept tree.
    pub id: String,
    /// When it was kept (RFC 3339).
    pub time: String,
    /// Why, in the operator's words.
    pub reason: String,
    /// The generation that was given up.
    pub generation: Uuid,
    /// The session whose obligation this copy fulfils, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<u64>,
    /// Files, links and devices in it.
    pub files: u64,
    /// Directories in it.
    pub directories: u64,
    /// Bytes in it.
    pub bytes: u64,
    /// Directories, as paths, of which names were added, moved or removed: what was removed cannot be kept.
    pub renamed_in: Vec<String>,
    /// Found once, so that no look has to walk the tree.
    #[serde(default)]
    pub newest_files: Vec<NewestFile>,
    /// Everything that was in the directory is in it, not only what changed.
    #[serde(default)]
    pub whole: bool,
    /// How far a move has come: it is finished by the next session, and never removed by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<Moving>,
}

/// The fields of a [`Manifest`] that state where a conflict copy comes from.
#[derive(Clone, Copy, Debug)]
pub struct Provenance<'a> {
    /// The generation of the copied data, or nil if the data belongs to none.
    pub generation: Uuid,
    /// The session whose obligation the copy fulfils, if any.
    pub session: Option<u64>,
    /// Why the copy was made, for the operator.
    pub reason: &'a str,
}

/// Steps of moving a directory's content aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Moving {
    /// Names at the top are being moved.
    Names,
    /// They are; what is excluded goes back to its place.
    Excluded,
    /// Everything is where it belongs, and is being counted.
    Counted,
}

/// A tree that is being kept: durable, and listed, once finished.
pub struct Keeping {
    home: OwnedFd,
    id: CString,
    tree: OwnedFd,
    /// What it may take.
    pub budget: Budget,
}

fn home(hidden: impl AsFd) -> Sys<OwnedFd> {
    match mkdirat(&hidden, KEPT, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => copy::directory(hidden.as_fd(), KEPT),
        Err(why) => Err(why),
    }
}

impl Keeping {
    /// Begins one in the hidden directory of a replica, for `generation`.
    fn begin(hidden: impl AsFd, generation: Uuid, budget: Budget) -> Sys<Keeping> {
        let home = home(hidden)?;
        let time = humantime::format_rfc3339_seconds(SystemTime::now())
            .to_string()
            .replace([':', '-'], "");
        let short = generation.simple().to_string();
        for number in 0..100 {
            let id = CString::new(format!(
                "{time}-{}{}",
                &short[..8],
                if number == 0 {
                    String::new()
                } else {
                    format!("-{number}")
                }
            ));
            let Ok(id) = id else { return Err(Errno::INVAL) };
            match mkdirat(&home, &id, Mode::RWXU) {
                Ok(()) => {
                    let own = copy::directory(home.as_fd(), &id)?;
                    crate::faults::step("copy-create")?;
                    mkdirat(&own, TREE, Mode::RWXU)?;
                    let tree = copy::directory(own.as_fd(), TREE)?;
                    return Ok(Keeping {
                        home,
                        id,
                        tree,
                        budget,
                    });
                }
                Err(Errno::EXIST) => {}
                Err(why) => return Err(why),
            }
        }
        Err(Errno::EXIST)
    }

    /// Where copies go.
    pub fn tree(&self) -> BorrowedFd<'_> {
        self.tree.as_fd()
    }

    fn manifest(&self, generation: Uuid, reason: &str) -> Manifest {
        Manifest {
            schema: SCHEMA,
            id: self.id.to_string_lossy().into_owned(),
            time: humantime::format_rfc3339_millis(SystemTime::now()).to_string(),
            reason: reason.to_owned(),
            generation,
            session: None,
            files: self.budget.files,
            directories: self.budget.directories,
            bytes: self.budget.bytes,
            newest_files: Vec::new(),
            renamed_in: Vec::new(),
            whole: false,
            moving: None,
        }
    }

    /// Makes it durable and lists it. With nothing in it, it goes and `None` is given.
    fn finish(
        self,
        provenance: Provenance<'_>,
        renamed_in: Vec<String>,
        whole: bool,
    ) -> io::Result<Option<Manifest>> {
        if self.budget.files + self.budget.directories == 0 && renamed_in.is_empty() {
            self.give_up()?;
            return Ok(None);
        }
        // For people only: the tree is kept without them too.
        let newest_files = aside::weigh(self.tree(), Budget::of(u64::MAX))
            .ok()
            .flatten()
            .map(|(_, newest)| newest)
            .unwrap_or_default();
        let manifest = Manifest {
            renamed_in,
            newest_files,
            whole,
            session: provenance.session,
            ..self.manifest(provenance.generation, provenance.reason)
        };
        crate::sys::syncfs(&self.tree)?;
        manifest.store(&self.home)?;
        Ok(Some(manifest))
    }

    /// Removes what was copied so far.
    pub fn give_up(self) -> Sys<()> {
        remove_tree(&self.home, &self.id, &AtomicBool::new(false))
    }
}

impl Manifest {
    /// Whole or the old one, and on the disk when this returns.
    fn store(&self, home: &OwnedFd) -> io::Result<()> {
        let id = CString::new(self.id.as_str())?;
        let own = copy::directory(home.as_fd(), &id)?;
        let flags =
            OFlags::CREATE | OFlags::WRONLY | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut file = File::from(openat(&own, NEXT, flags, Mode::RUSR | Mode::WUSR)?);
        crate::faults::step("manifest-write")?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.sync_all()?;
        crate::faults::step("manifest-rename")?;
        rustix::fs::renameat(&own, NEXT, &own, MANIFEST)?;
        crate::faults::step("manifest-flush")?;
        rustix::fs::fsync(&own)?;
        Ok(rustix::fs::fsync(home)?)
    }
}

/// The trees kept in a replica, oldest first. One without a manifest was never finished and is not listed.
pub fn list(hidden: impl AsFd) -> io::Result<Vec<Manifest>> {
    let home = match copy::directory(hidden.as_fd(), KEPT) {
        Err(Errno::NOENT) => return Ok(Vec::new()),
        other => other?,
    };
    let mut all = Vec::new();
    for id in copy::names(home.as_fd())? {
        if let Some(manifest) = read(&home, &id)? {
            all.push(manifest);
        }
    }
    all.sort_by(|one: &Manifest, other| (&one.time, &one.id).cmp(&(&other.time, &other.id)));
    Ok(all)
}

fn read(home: &OwnedFd, id: &CStr) -> io::Result<Option<Manifest>> {
    let own = copy::directory(home.as_fd(), id)?;
    let file = match openat(
        &own,
        MANIFEST,
        OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    ) {
        Err(Errno::NOENT) => return Ok(None),
        other => File::from(other?),
    };
    let mut bytes = Vec::new();
    file.take(KEPT_MANIFEST).read_to_end(&mut bytes)?;
    // What lies there may be the only copy of it, whatever happened to the words about it.
    Ok(Some(serde_json::from_slice(&bytes).unwrap_or_else(|why| {
        Manifest {
            schema: SCHEMA,
            id: id.to_string_lossy().into_owned(),
            time: String::new(),
            reason: format!("its manifest cannot be read: {why}"),
            generation: Uuid::nil(),
            session: None,
            files: 0,
            directories: 0,
            bytes: 0,
            newest_files: Vec::new(),
            renamed_in: Vec::new(),
            whole: false,
            moving: None,
        }
    })))
}

/// Copies what a kept tree holds into an empty directory; none if there is none of this name.
pub fn export(
    hidden: impl AsFd,
    id: &str,
    to: BorrowedFd<'_>,
) -> Result<Option<Manifest>, CopyError> {
    let io = |why: io::Error| CopyError::System(Errno::from_io_error(&why).unwrap_or(Errno::IO));
    let Some(tree) = list(&hidden)
        .map_err(io)?
        .into_iter()
        .find(|tree| tree.id == id)
    else {
        return Ok(None);
    };
    let from = aside::inside(&home(hidden)?, &tree).map_err(io)?;
    let mut budget = Budget::of(u64::MAX);
    for name in copy::names(from.as_fd())? {
        copy::tree(from.as_fd(), &name, to, &Exclude::default(), &mut budget)?;
    }
    copy::attributes(from.as_fd(), to)?;
    crate::sys::syncfs(to)?;
    Ok(Some(tree))
}

/// Removes a kept tree; false if there is none of this name.
///
/// # Errors
/// `EBUSY` while files are still to be moved into it: its manifest is then the only record that
/// the directory's content must not be overwritten.
pub fn remove(hidden: impl AsFd, id: &str) -> io::Result<bool> {
    let home = home(hidden)?;
    let plain = !id.is_empty()
        && id
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let Some(name) = plain.then(|| CString::new(id).ok()).flatten() else {
        return Ok(false);
    };
    match rustix::fs::statat(&home, &*name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => return Ok(false),
        other => drop(other?),
    }
    let moving = read(&home, &name)?.and_then(|manifest| manifest.moving);
    if matches!(moving, Some(Moving::Names | Moving::Excluded)) {
        return Err(Errno::BUSY.into());
    }
    discard(&home, &name)?;
    Ok(true)
}

/// Removes all kept trees, in whatever state they are.
pub fn remove_all(hidden: impl AsFd) -> io::Result<()> {
    let home = match copy::directory(hidden.as_fd(), KEPT) {
        Err(Errno::NOENT) => return Ok(()),
        other => other?,
    };
    let ids = copy::names(home.as_fd())?;
    Ok(ids.iter().try_for_each(|id| discard(&home, id))?)
}

/// Removes the manifest first, so that a partly removed tree is never listed as complete.
fn discard(home: &OwnedFd, id: &CStr) -> Sys<()> {
    let never = AtomicBool::new(false);
    match copy::directory(home.as_fd(), id) {
        Ok(dir) => {
            remove_tree(&dir, MANIFEST, &never)?;
            rustix::fs::fsync(&dir)?;
        }
        Err(Errno::NOTDIR | Errno::LOOP) => {}
        Err(err) => return Err(err),
    }
    remove_tree(home, id, &never)?;
    rustix::fs::fsync(home)
}

/// Removes what a killed engine left unfinished.
pub fn tidy(hidden: impl AsFd) -> io::Result<()> {
    let home = home(hidden)?;
    for id in copy::names(home.as_fd())? {
        if read(&home, &id)?.is_none() {
            remove_tree(&home, &id, &AtomicBool::new(false))?;
        }
    }
    Ok(())
}
