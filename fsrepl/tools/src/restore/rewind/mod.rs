//! Returns the directories of a primary to a recovery point, by writing only what differs.
//!
//! Everything is written through the mounts. First, each work area receives both versions of what
//! differs. Once that copy is flushed on both nodes, either version can be applied on either node,
//! from any mixture of the two, and without the points:
//!
//! ```text
//! .understudy-restore/rewind/patch      what each version consists of
//!                            data       the content of the ranges that differ
//!                            files/N    a link to each file that only one version has at some path
//!                            pending    exists while the application's files may be a mixture
//! ```
//!
//! The copy is deleted at the end. It could not undo the rewind after the application has written
//! to other ranges, so a point serves for that.

mod compare;
mod obstacles;
mod patch;
mod stage;

pub use compare::{Difference, Options, Trees};

use super::files::{add_path_to_error, create_work_area, open_work_area, remove_if_present};
use super::{Host, RESTORE_DIR};
use fsrepl::os::resolved_dir::open_configured_dir;
use fsrepl::os::sys::fd_path;
use patch::Patch;
use rustix::fs::{AtFlags, unlinkat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The directory of a rewind in [`RESTORE_DIR`].
const REWIND_AREA: &str = "rewind";
/// The file in it that exists while the application's files may be a mixture of two states.
const REWIND_PENDING: &str = "pending";

/// One of the two states between which a rewind changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Version {
    /// The files from before the rewind.
    Original,
    /// The files at the recovery point.
    Rewound,
}

/// The replicated directories of a module, including those that hold images.
pub struct Rewinder {
    roots: Vec<(PathBuf, File)>,
}

/// Opens the rewind's part of the work area of `root`, if it has one.
fn open_area(root: &File) -> io::Result<Option<File>> {
    let area = open_work_area(root).and_then(|work| File::open(fd_path(&work).join(REWIND_AREA)));
    match area {
        Err(err) if err.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

impl Rewinder {
    /// Opens `roots`, which must be mounted. No volume's file system may be mounted.
    pub fn open(roots: &[PathBuf]) -> io::Result<Rewinder> {
        let open = |path: &PathBuf| {
            let root = open_configured_dir(path).map_err(add_path_to_error("open", path))?;
            Ok((path.clone(), root))
        };
        Ok(Rewinder {
            roots: roots.iter().map(open).collect::<io::Result<_>>()?,
        })
    }

    fn list_areas(&self) -> io::Result<Vec<(&Path, &File, File)>> {
        let mut areas = Vec::new();
        for (path, root) in &self.roots {
            let area =
                open_area(root).map_err(add_path_to_error("use", &path.join(RESTORE_DIR)))?;
            areas.extend(area.map(|area| (path.as_path(), root, area)));
        }
        Ok(areas)
    }

    /// Returns true if the application's files may be a mixture of both versions.
    pub fn is_pending(&self) -> io::Result<bool> {
        for (_, _, area) in self.list_areas()? {
            if fd_path(&area).join(REWIND_PENDING).try_exists()? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns true if the copy of the pending rewind has the original version.
    pub fn is_reversible(&self) -> io::Result<bool> {
        for (path, _, area) in self.list_areas()? {
            let patch = Patch::load(&area).map_err(add_path_to_error("rewind", path))?;
            if !patch.is_reversible() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Stores both versions of the directory with position `index`. No rewind may be pending.
    pub fn stage(
        &self,
        index: usize,
        difference: &Difference<'_>,
        host: &mut dyn Host,
    ) -> io::Result<()> {
        let (path, root) = &self.roots[index];
        let mut stage = || {
            let work = create_work_area(root)?;
            let area = fd_path(&work).join(REWIND_AREA);
            fs::create_dir(&area)?;
            stage::store_versions(root, &File::open(area)?, difference, host)
        };
        stage().map_err(add_path_to_error("prepare the rewind of", path))
    }

    /// Makes the staged rewind pending. From then on, only [`Self::finish`] ends it.
    pub fn begin(&self, host: &mut dyn Host) -> io::Result<()> {
        host.flush()?;
        for (_, _, area) in self.list_areas()? {
            File::create(fd_path(&area).join(REWIND_PENDING))?;
        }
        host.flush()
    }

    /// Makes all directories equal to `version`, and deletes the copy. It can be repeated after an
    /// interruption, also with the other version.
    pub fn finish(&self, version: Version, host: &mut dyn Host) -> io::Result<()> {
        let areas = self.list_areas()?;
        for (path, root, area) in &areas {
            Patch::load(area)
                .and_then(|patch| patch.apply(version, root, area))
                .map_err(add_path_to_error("rewind", path))?;
        }
        host.flush()?;

        for (_, _, area) in &areas {
            remove_if_present(&fd_path(area).join(REWIND_PENDING))?;
        }
        host.flush()?;
        self.discard(host)
    }

    /// Deletes the copy of a rewind that is not pending.
    pub fn discard(&self, host: &mut dyn Host) -> io::Result<()> {
        let areas = self.list_areas()?;
        for (_, root, _) in &areas {
            let work = open_work_area(root)?;
            remove_if_present(&fd_path(&work).join(REWIND_AREA))?;
            match unlinkat(root, RESTORE_DIR, AtFlags::REMOVEDIR) {
                // It holds the files that a restore has preserved.
                Ok(()) | Err(Errno::NOTEMPTY) => {}
                Err(err) => return Err(err.into()),
            }
        }
        if areas.is_empty() {
            return Ok(());
        }
        host.flush()
    }
}
