//! Replaces the files of a primary with those of a backup, and undoes that.
//!
//! Everything is written through the mounts, so it is replicated like any other change. Each
//! directory has a work area, [`RESTORE_DIR`], with numbered *slots* that hold complete trees:
//!
//! ```text
//! Copying      source -> incoming slot     the application's files are untouched
//! Preserving   files  -> outgoing slot     renames only
//! Installing   incoming slot -> files      renames only
//! ```
//!
//! The journal records the phase after the previous one has been flushed, and every phase can be
//! repeated. If the files cannot be preserved, they are moved back and the operation is abandoned.
//! An undo installs the outgoing slot of the last restore. No slot that holds the
//! application's files is deleted, except by [`Restorer::discard_preserved_files`] and
//! [`Restorer::delete_targets`].

mod files;
mod journal;
mod obstacles;
pub mod rewind;
mod source;
#[cfg(test)]
mod tests;

pub use fsrepl::objects::RESTORE_DIR;
pub use journal::{Journal, Operation, Phase, Target};
pub use obstacles::{Incoming, Obstacle, find_obstacle};
pub use source::{SourceSize, locate_in_source, measure_source, open_file_in_source};

use files::{Mover, add_path_to_error};
use fsrepl::apply::Exclude;
use fsrepl::os::resolved_dir::open_configured_dir;
use fsrepl::os::sys::{begin_bulk_copy, fd_path, stat_if_present};
use fsrepl::preserve::copy::{Choice, CopyHooks, Original, TreeCopier, copy_attributes};
use rustix::fd::AsFd;
use rustix::fs::{CWD, FlockOperation, flock};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::{CString, OsString};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The entries of a directory's root that are never restored or preserved.
const RESERVED_NAMES: [&str; 3] = [fsrepl::objects::META_DIR, RESTORE_DIR, "lost+found"];
/// The extension of the empty directory that a slot holds for a target that did not exist.
const ABSENT: &str = "absent";

/// The caller's part of a restore.
pub trait Host {
    /// Makes all writes durable on both nodes.
    fn flush(&mut self) -> io::Result<()>;
    /// Reports the number of bytes that have been copied so far. An error ends the copy.
    fn report_progress(&mut self, bytes: u64) -> Result<(), Errno>;
}

/// Reports the total progress of a restore's copies.
struct Progress<'a> {
    host: &'a mut dyn Host,
    bytes: u64,
}

impl CopyHooks for &mut Progress<'_> {
    fn admit(&mut self, _original: &Original<'_>) -> Result<bool, Errno> {
        // A tree of empty files has no content to count.
        self.count_bytes(0).map(|()| true)
    }

    fn count_bytes(&mut self, bytes: u64) -> Result<(), Errno> {
        self.bytes += bytes;
        self.host.report_progress(self.bytes)
    }
}

/// The reason why [`Restorer::replace_files`] has failed.
#[derive(Debug, thiserror::Error)]
pub enum ReplaceError {
    /// The application's files are as they were before the operation, which is no longer pending.
    #[error(transparent)]
    Abandoned(io::Error),
    /// The operation may be pending, and must be repeated.
    #[error(transparent)]
    Interrupted(#[from] io::Error),
}

/// A directory of the application, and its work area. All access goes through these descriptors, so
/// it can be diverted neither by a symbolic link nor by an unmount.
struct Area {
    root: File,
    work: File,
    exclude: Exclude,
}

/// The direction in which a target is moved, with the number of the slot.
#[derive(Clone, Copy)]
enum Move {
    Into(u32),
    OutOf(u32),
    /// Reverses an incomplete `Into`.
    Back(u32),
}

/// The patterns of the files that an operation leaves in place, for every directory with an area.
type Exclusions = BTreeMap<PathBuf, Exclude>;

/// Exclusive access to the work areas of a module.
pub struct Restorer {
    areas: BTreeMap<PathBuf, Area>,
    journal: Journal,
}

impl Restorer {
    /// Opens or creates the work areas of `roots`, which must be mounted. `find_exclusions` returns
    /// the exclude patterns of a directory.
    ///
    /// # Errors
    /// Fails with `WouldBlock` if another restore is running.
    pub fn open(
        roots: &[PathBuf],
        find_exclusions: impl Fn(&Path) -> Exclude,
    ) -> io::Result<Restorer> {
        let open_area = |path: &PathBuf| {
            let root = open_configured_dir(path).map_err(add_path_to_error("open", path))?;
            let work = files::create_work_area(&root)
                .map_err(add_path_to_error("use", &path.join(RESTORE_DIR)))?;
            Ok((
                path.clone(),
                Area {
                    root,
                    work,
                    exclude: find_exclusions(path),
                },
            ))
        };
        let areas: BTreeMap<_, _> = roots.iter().map(open_area).collect::<io::Result<_>>()?;
        let mut copies = Vec::new();
        for (path, area) in &areas {
            flock(&area.work, FlockOperation::NonBlockingLockExclusive)?;
            copies.push(Journal::read_from(&area.work).map_err(add_path_to_error("use", path))?);
        }
        let journal = Journal::select_latest(copies).ok_or(Errno::INVAL)?;
        Ok(Restorer { areas, journal })
    }

    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Copies `targets` from the canonical path `source` into the work areas. No operation may be
    /// pending.
    pub fn stage_restore(
        &mut self,
        source: &Path,
        targets: &[Target],
        host: &mut dyn Host,
    ) -> io::Result<()> {
        let operation = Operation {
            is_undo: false,
            source: source.to_owned(),
            time: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            targets: targets.to_vec(),
            incoming: self.allocate_slot()?,
            outgoing: self.allocate_slot()?,
            phase: Phase::Copying,
            exclude: BTreeMap::new(),
        };
        self.set_pending(operation.clone(), host)?;
        let mut progress = Progress { host, bytes: 0 };
        for (index, target) in targets.iter().enumerate() {
            let path = locate_in_source(source, target)?;
            self.stage_target(&operation, index, &mut progress)
                .map_err(add_path_to_error("copy", &path))?;
        }
        self.flush(host)
    }

    /// Copies the target with number `index` into the incoming slot, which only root can access.
    fn stage_target(
        &self,
        operation: &Operation,
        index: usize,
        progress: &mut Progress<'_>,
    ) -> io::Result<()> {
        let (target, name) = (&operation.targets[index], index.to_string());
        let (source_root, source) = source::open_in_source(&operation.source, target)?;
        let slot = self.create_slot(target, operation.incoming)?;
        let slot_dir = File::open(&slot)?;
        match begin_bulk_copy(slot_dir.as_fd()) {
            // The file system of a volume does not wait for the secondary anyway.
            Ok(()) | Err(Errno::NOTTY) => {}
            Err(err) => return Err(err.into()),
        }

        if !target.is_whole_directory() {
            TreeCopier::new(slot_dir.as_fd(), progress)?
                .copy_tree(source.as_fd(), &CString::new(name)?)?;
            return files::create_parents(&self.area(target)?.root, &target.path, &source_root)
                .map_err(add_path_to_error(
                    "create the parents of",
                    &target.full_path(),
                ));
        }
        let staged = slot.join(name);
        fs::create_dir(&staged)?;
        let dir = File::open(&staged)?;
        TreeCopier::new(dir.as_fd(), progress)?.copy_entries(source.as_fd(), |_, entry| {
            if RESERVED_NAMES.map(Path::new).contains(&entry.path) {
                Choice::Skip
            } else {
                Choice::Copy
            }
        })?;
        files::save_attributes_once(&source_root, &staged.with_extension("root"))
    }

    /// Deletes an incomplete copy. Does nothing once files are being replaced.
    pub fn cancel_copy(&mut self, host: &mut dyn Host) -> io::Result<()> {
        let Some(operation) = self
            .journal
            .pending
            .take_if(|pending| pending.phase == Phase::Copying)
        else {
            return Ok(());
        };
        // The journal may need the space that this frees.
        self.remove_slot(operation.incoming)?;
        self.store_journal(host)
    }

    /// Begins to undo the last restore or, if `is_redo`, to reverse the last undo. Returns false if
    /// there is none. No operation may be pending.
    pub fn stage_reversal(&mut self, is_redo: bool, host: &mut dyn Host) -> io::Result<bool> {
        let Some(last) = self.journal.find_reversible(is_redo).cloned() else {
            return Ok(false);
        };
        let operation = Operation {
            is_undo: !is_redo,
            incoming: last.outgoing,
            outgoing: self.allocate_slot()?,
            phase: Phase::Preserving,
            ..last
        };
        self.set_pending(operation, host).map(|()| true)
    }

    /// Replaces the application's files with the staged ones, or completes an interrupted
    /// replacement. Returns the operation, if one was pending.
    ///
    /// In the phase `Copying`, call this only after [`Restorer::stage_restore`] has succeeded.
    pub fn replace_files(
        &mut self,
        host: &mut dyn Host,
    ) -> Result<Option<Operation>, ReplaceError> {
        let Some(mut operation) = self.journal.pending.clone() else {
            return Ok(None);
        };
        let is_reversal = self.journal.is_reversal(&operation);
        let exclusions = self.compile_exclusions()?;
        if operation.phase != Phase::Installing {
            operation.phase = Phase::Preserving;
            for (root, area) in &self.areas {
                let patterns = operation.exclude.entry(root.clone()).or_default();
                patterns.extend(area.exclude.patterns().iter().cloned());
            }
            self.set_pending(operation.clone(), host)?;
            if let Err(err) = self.preserve_targets(&operation, is_reversal, &exclusions) {
                return Err(
                    match self.abandon(&operation, is_reversal, &exclusions, host) {
                        Ok(()) => ReplaceError::Abandoned(err),
                        Err(_) => ReplaceError::Interrupted(err),
                    },
                );
            }
            operation.phase = Phase::Installing;
            self.set_pending(operation.clone(), host)?;
        }
        for (index, target) in operation.targets.iter().enumerate() {
            self.move_target(target, index, Move::OutOf(operation.incoming), &exclusions)
                .map_err(add_path_to_error("replace", &target.full_path()))?;
        }
        self.journal.record_completion(operation.clone());
        self.store_journal(host)?;
        if is_reversal {
            self.remove_slot_if_empty(operation.incoming)?;
        } else {
            self.remove_slot(operation.incoming)?;
        }
        Ok(Some(operation))
    }

    /// Moves the targets into the outgoing slot, unless something prevents their replacement.
    fn preserve_targets(
        &self,
        operation: &Operation,
        is_reversal: bool,
        exclusions: &Exclusions,
    ) -> io::Result<()> {
        for (index, target) in operation.targets.iter().enumerate() {
            let area = self.area(target)?;
            let stored = fd_path(&area.work).join(format!("{}/{index}", operation.incoming));
            let incoming = if is_reversal {
                Incoming::Preserved(&stored)
            } else {
                Incoming::Backup(&stored)
            };
            let (root, exclude) = (fd_path(&area.root), &exclusions[&target.root]);
            if let Some(obstacle) = find_obstacle(&root, target, exclude, incoming)? {
                return Err(io::Error::other(obstacle));
            }
        }
        operation
            .targets
            .iter()
            .enumerate()
            .try_for_each(|(index, target)| {
                self.move_target(target, index, Move::Into(operation.outgoing), exclusions)
                    .map_err(add_path_to_error("preserve", &target.full_path()))
            })
    }

    /// Moves the preserved targets back, and ends `operation`. After a crash, the journal still has
    /// the phase `Preserving`, which can be repeated from any mixture of moved and unmoved files.
    fn abandon(
        &mut self,
        operation: &Operation,
        is_reversal: bool,
        exclusions: &Exclusions,
        host: &mut dyn Host,
    ) -> io::Result<()> {
        for (index, target) in operation.targets.iter().enumerate() {
            let stored = format!("{}/{index}", operation.outgoing);
            if let Some(area) = self.areas.get(&target.root)
                && stat_if_present(&area.work, stored)?.is_some()
            {
                self.move_target(target, index, Move::Back(operation.outgoing), exclusions)?;
            }
        }
        self.journal.pending = None;
        self.store_journal(host)?;
        self.remove_slot_if_empty(operation.outgoing)?;
        if !is_reversal {
            self.remove_slot(operation.incoming)?;
        }
        Ok(())
    }

    /// Makes it impossible to resume or reverse any earlier operation. Its slots are kept.
    pub fn forget_operations(&mut self, host: &mut dyn Host) -> io::Result<()> {
        (self.journal.pending, self.journal.restores) = (None, Vec::new());
        self.journal.undos.clear();
        self.store_journal(host)
    }

    /// Makes room for a restore: deletes `targets` except for their excluded files, and everything
    /// that earlier operations have copied or preserved. It can be repeated after an interruption.
    pub fn delete_targets(&mut self, targets: &[Target], host: &mut dyn Host) -> io::Result<()> {
        self.remove_journal(host)?;
        for area in self.areas.values() {
            fs::read_dir(fd_path(&area.work))?
                .try_for_each(|entry| files::remove_if_present(&entry?.path()))?;
        }
        let (slot, exclusions) = (self.allocate_slot()?, self.compile_exclusions()?);
        for (index, target) in targets.iter().enumerate() {
            self.move_target(target, index, Move::Into(slot), &exclusions)
                .map_err(add_path_to_error("delete", &target.full_path()))?;
        }
        self.remove_slot(slot)?;
        self.flush(host)
    }

    /// Deletes the work areas, after which no restore can be undone.
    pub fn discard_preserved_files(mut self, host: &mut dyn Host) -> io::Result<()> {
        self.remove_journal(host)?;
        self.areas
            .values()
            .try_for_each(|area| files::remove_if_present(&fd_path(&area.root).join(RESTORE_DIR)))
    }

    /// Ensures that a partly deleted slot is never installed. Unlike a new journal, this needs no
    /// free space.
    fn remove_journal(&mut self, host: &mut dyn Host) -> io::Result<()> {
        for area in self.areas.values() {
            Journal::remove_from(&area.work)?;
        }
        let journal = &mut self.journal;
        (journal.pending, journal.restores, journal.undos) = Default::default();
        self.flush(host)
    }

    /// Combines the configured patterns with those that the pending operation has recorded.
    fn compile_exclusions(&self) -> io::Result<Exclusions> {
        let pending = self.journal.pending.as_ref();
        let compile = |(root, area): (&PathBuf, &Area)| {
            let recorded = pending.and_then(|operation| operation.exclude.get(root));
            let mut patterns = area.exclude.patterns().to_vec();
            patterns.extend(recorded.into_iter().flatten().cloned());
            let exclude = Exclude::new(&patterns).map_err(io::Error::other)?;
            Ok((root.clone(), exclude))
        };
        self.areas.iter().map(compile).collect()
    }

    /// Moves the target with number `index` between the application's tree and a slot.
    fn move_target(
        &self,
        target: &Target,
        index: usize,
        direction: Move,
        exclusions: &Exclusions,
    ) -> io::Result<()> {
        let (area, name) = (self.area(target)?, OsString::from(index.to_string()));
        let mover = Mover {
            exclude: &exclusions[&target.root],
            copies_attributes: !matches!(direction, Move::Back(_)),
        };
        let (Move::Into(slot) | Move::OutOf(slot) | Move::Back(slot)) = direction;
        let slot = self.create_slot(target, slot)?;
        let is_installing = !matches!(direction, Move::Into(_));
        let stored = slot.join(&name);
        if !target.is_whole_directory() {
            let (parent, live_name) = files::open_parent(&area.root, &target.path)?;
            let (live, in_slot) = ((&parent, live_name), (&File::open(slot)?, &*name));
            if is_installing {
                return mover.move_entry(in_slot, live, &target.path);
            }
            mover.move_entry(live, in_slot, &target.path)?;
            if stat_if_present(CWD, &stored)?.is_none() {
                fs::create_dir_all(stored.with_extension(ABSENT))?;
            }
            return Ok(());
        }
        let attributes = stored.with_extension("root");
        if is_installing {
            mover.move_entries(&File::open(stored)?, &area.root, &target.path)?;
            Ok(copy_attributes(File::open(attributes)?, &area.root)?)
        } else {
            files::save_attributes_once(&area.root, &attributes)?;
            fs::create_dir_all(&stored)?;
            mover.move_entries(&area.root, &File::open(stored)?, &target.path)
        }
    }

    fn area(&self, target: &Target) -> io::Result<&Area> {
        self.areas
            .get(&target.root)
            .ok_or_else(|| io::Error::other(Obstacle::RemovedRoot(target.root.clone())))
    }

    /// Returns the number of a slot that no work area has. The journal alone cannot tell, because
    /// an added directory may have slots.
    fn allocate_slot(&mut self) -> io::Result<u32> {
        loop {
            self.journal.last_slot = self
                .journal
                .last_slot
                .checked_add(1)
                .ok_or(Errno::OVERFLOW)?;
            let name = self.journal.last_slot.to_string();
            let mut is_taken = false;
            for area in self.areas.values() {
                is_taken |= fd_path(&area.work).join(&name).try_exists()?;
            }
            if !is_taken {
                return Ok(self.journal.last_slot);
            }
        }
    }

    fn create_slot(&self, target: &Target, slot: u32) -> io::Result<PathBuf> {
        let path = fd_path(&self.area(target)?.work).join(slot.to_string());
        fs::create_dir_all(&path).map_err(add_path_to_error("write to", &target.root))?;
        Ok(path)
    }

    fn remove_slot(&self, slot: u32) -> io::Result<()> {
        self.areas.values().try_for_each(|area| {
            files::remove_if_present(&fd_path(&area.work).join(slot.to_string()))
        })
    }

    /// Removes a slot that held the application's files, unless more than directories remain in it.
    fn remove_slot_if_empty(&self, slot: u32) -> io::Result<()> {
        for area in self.areas.values() {
            let path = fd_path(&area.work).join(slot.to_string());
            if !files::contains_files(&path)? {
                files::remove_if_present(&path)?;
            }
        }
        Ok(())
    }

    fn set_pending(&mut self, operation: Operation, host: &mut dyn Host) -> io::Result<()> {
        self.journal.pending = Some(operation);
        self.store_journal(host)
    }

    /// Flushes the work that the journal is about to declare complete, and then the journal.
    fn store_journal(&mut self, host: &mut dyn Host) -> io::Result<()> {
        self.flush(host)?;
        self.journal.advance_revision();
        for (root, area) in &self.areas {
            let written = self.journal.write_to(&area.work);
            written.map_err(add_path_to_error("write to", root))?;
        }
        self.flush(host)
    }

    fn flush(&self, host: &mut dyn Host) -> io::Result<()> {
        // The file system of a volume has a cache of its own.
        self.areas
            .values()
            .try_for_each(|area| fsrepl::io::flush_file_system(&area.root))?;
        host.flush()
    }
}
