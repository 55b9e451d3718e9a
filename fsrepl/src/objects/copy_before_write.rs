//! Copy-before-write hooks that run before the secondary's tree is modified. Applied operations
//! update a [snapshot](crate::preserve::snapshot) only through these hooks. They also run the
//! hooks of the recovery points ([`super::point_hooks`]), and the checks for
//! out-of-band modifications ([`super::ctime_check`]).
//!
//! Most of the time there is no snapshot and the checks are off, and each hook only reads atomic
//! flags.

use super::image::{open_image, stat_image};
use super::trees::{open_file_or_dir, walk_tree};
use super::{Kind, Objects, OpenObject, SavedAttributes, SavedContent, SavedEntry};
use crate::image_copy::{ImageChange, Subject};
use crate::limits::VIEW_MAX_SAVE_TIME;
use crate::os::inode_flags::{
    clear_immutable_and_append_flags, retry_with_immutable_and_append_cleared,
};
use crate::os::sys::{Sys, to_errno};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{AtFlags, OFlags, Stat, fstat, statat, unlinkat};
use std::ffi::{CStr, CString};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

/// The part of an object that an operation will change.
#[derive(Clone, Copy)]
pub enum Change<'a> {
    Attributes,
    /// A range of a file: start and exclusive end.
    Content(u64, u64),
    /// An entry of a directory.
    Entry(&'a CStr),
}

/// The result of [`SnapshotWriter::retain`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    Unnecessary,
    Linked,
    /// The file may not be linked. It is probably immutable, so that it cannot be removed either.
    Refused,
}

/// Preserves the previous state of objects in a snapshot.
///
/// Each method is called before the change. When it returns successfully, the previous state is
/// saved or the snapshot has been abandoned, and the change may proceed.
pub trait SnapshotWriter: Send + Sync {
    /// Records that the object has just been created, so it has no previous state to save.
    fn record_created(&self, inode: u64);
    /// Saves the state that a later `change` of `object` will replace, without making it durable.
    /// This permits no change: the method that precedes the change flushes all staged state at
    /// once, or reports that it could not be saved.
    fn stage(&self, object: BorrowedFd<'_>, change: Change<'_>);
    /// Like [`SnapshotWriter::stage`], for content that does not change yet. It does nothing once
    /// the segment is closed.
    fn stage_early(&self, file: BorrowedFd<'_>, from: u64, to: u64);
    /// Returns the first offset that a change of the bytes `from..to` of a file would make the
    /// snapshot read, if there is one.
    fn find_unsaved(&self, file: BorrowedFd<'_>, from: u64, to: u64) -> Option<u64>;
    /// Saves the attributes of an object before they change.
    fn save_attributes(&self, object: BorrowedFd<'_>) -> Sys<()>;
    /// Saves the bytes `from..to` of a file before they change.
    fn save_content(&self, file: BorrowedFd<'_>, from: u64, to: u64) -> Sys<()>;
    /// Saves the given entries of `dir` before they change, with one flush for all of them.
    fn save_directory_entries(
        &self,
        dir: BorrowedFd<'_>,
        names: &mut dyn Iterator<Item = &CStr>,
    ) -> Sys<()>;
    /// Called before `name` in `dir` is removed or replaced. If it is the last link to the object
    /// that `stat` describes, the object gets another link in the snapshot.
    fn save_before_last_unlink(&self, dir: BorrowedFd<'_>, name: &CStr, stat: &Stat) -> Sys<()>;
    /// Moves the directory `name` in `dir` into the snapshot instead of removing it, if it is
    /// empty. Returns false if the caller must remove it.
    fn move_empty_dir_into_snapshot(&self, dir: BorrowedFd<'_>, name: &CStr) -> Sys<bool>;
    /// Moves `name` in `dir`, with its whole subtree, into the snapshot instead of removing it.
    /// Returns a name to pass to [`SnapshotWriter::count_trees_against_space_limit`], or `None` if
    /// the caller must remove the tree.
    fn move_tree_into_snapshot(&self, dir: BorrowedFd<'_>, name: &CStr) -> Sys<Option<CString>>;
    /// Counts the size of the trees that were moved into the snapshot against its space limit. This
    /// walks them, so it must not run in the thread that applies operations.
    fn count_trees_against_space_limit(&self, trees: &[CString], stop: &AtomicBool) -> Sys<()>;
    /// Excludes a directory from the snapshot because it is not part of the replicated tree.
    fn exclude_from_snapshot(&self, dir: BorrowedFd<'_>) -> Sys<()>;
    /// Records in a segment that `name` in `dir` is about to be removed or replaced. If it is the
    /// last link to the file that `stat` describes, the file gets another link in the segment.
    fn retain(&self, dir: BorrowedFd<'_>, name: &CStr, stat: &Stat) -> Retention;
    /// Removes the link that [`SnapshotWriter::retain`] has made, after the removal has failed.
    fn release(&self, stat: &Stat);
    /// Ends the points to which a segment belongs.
    fn give_up(&self, reason: &str);
    /// Returns the reason why the snapshot refuses all further changes, if it does.
    fn failure(&self) -> Option<String>;
    /// Returns true if the snapshot has exceeded a limit of its own, which no free space can raise.
    fn is_over_limit(&self) -> bool;
    /// Lets the snapshot be abandoned instead of refusing a change. Returns false if it has already
    /// refused one.
    fn make_expendable(&self) -> bool;
    /// Returns the number of bytes that the snapshot uses.
    fn used_bytes(&self) -> u64;
}

impl Objects {
    /// Starts saving changes to the given snapshot, or stops if it is `None`.
    pub fn set_snapshot_writer(&self, writer: Option<Arc<dyn SnapshotWriter>>) {
        self.snapshot.set(writer);
    }

    /// Returns the writer of the active snapshot, if there is one.
    pub fn snapshot_writer(&self) -> Option<Arc<dyn SnapshotWriter>> {
        self.snapshot.get()
    }

    /// Returns true if the snapshot refuses changes with `ENOSPC`, however much space is free.
    pub fn is_snapshot_over_limit(&self) -> bool {
        self.snapshot_writer()
            .is_some_and(|writer| writer.is_over_limit())
    }

    pub(super) fn with_snapshot<T: Default>(
        &self,
        hook: impl FnOnce(&dyn SnapshotWriter) -> Sys<T>,
    ) -> Sys<T> {
        self.snapshot_writer()
            .map_or_else(|| Ok(T::default()), |writer| hook(&*writer))
    }

    /// Records that an object has just been created, so the snapshot need not save its old state.
    pub fn record_created(&self, inode: u64) {
        for writer in self.snapshot.get().into_iter().chain(self.points.get()) {
            writer.record_created(inode);
        }
    }

    /// Must be called before the attributes of an object change.
    pub fn snapshot_before_attribute_change<'a>(
        &self,
        object: &'a impl AsFd,
    ) -> Sys<SavedAttributes<'a>> {
        self.check_ctime(object)?;
        let saved = self.save_attributes_for_points(object.as_fd());
        self.with_snapshot(|writer| writer.save_attributes(object.as_fd()))?;
        Ok(saved)
    }

    /// Must be called before an object gets another name.
    pub fn snapshot_before_link<'a>(&self, object: &'a impl AsFd) -> Sys<SavedAttributes<'a>> {
        self.check_ctime(object)?;
        // A rollback restores the link count by restoring the names.
        Ok(self.save_attributes_for_points(object.as_fd()))
    }

    /// Must be called before `data` is written to a file at `offset`.
    pub fn snapshot_before_write<'a>(
        &'a self,
        file: &'a OpenObject,
        offset: u64,
        data: &[u8],
    ) -> Sys<SavedContent<'a>> {
        let range = offset..offset.saturating_add(data.len() as u64);
        self.save_content(file, range, ImageChange::Write { offset, data })
    }

    fn save_content<'a>(
        &'a self,
        file: &'a OpenObject,
        range: Range<u64>,
        change: ImageChange<'_>,
    ) -> Sys<SavedContent<'a>> {
        self.check_ctime(file)?;
        self.save_image_blocks(file.as_fd(), change)?;
        let saved = self.save_content_for_points(file, range.clone());
        self.with_snapshot(|writer| writer.save_content(file.as_fd(), range.start, range.end))?;
        Ok(saved)
    }

    /// Returns true if a write to the bytes `from..to` of a file may have to read them first.
    pub fn may_save_content(&self, file: impl AsFd, from: u64, to: u64) -> bool {
        let is_tracked = |subject| self.image_trackers.is_tracked(subject);
        self.list_image_subjects(file.as_fd())
            .is_ok_and(|subjects| subjects.into_iter().any(is_tracked))
            || [self.snapshot.get(), self.points.get()]
                .iter()
                .flatten()
                .any(|writer| writer.find_unsaved(file.as_fd(), from, to).is_some())
    }

    /// Returns the names under which conflict copies may track `file`.
    fn list_image_subjects(&self, file: BorrowedFd<'_>) -> Sys<Vec<Subject>> {
        if !self.image_trackers.is_active() {
            return Ok(Vec::new());
        }
        let volume = self.is_image(file)?.then_some(Subject::Volume);
        let inode = fstat(file)?.st_ino;
        Ok(volume
            .into_iter()
            .chain([Subject::File { inode }])
            .collect())
    }

    fn save_image_blocks(&self, file: BorrowedFd<'_>, change: ImageChange<'_>) -> Sys<()> {
        self.list_image_subjects(file)?
            .into_iter()
            .try_for_each(|subject| self.image_trackers.save(subject, file, change))
    }

    /// Saves the protected blocks that `writes` will overwrite, with one flush for all of them.
    /// Each write is an offset and the new data.
    pub fn save_image_blocks_in_advance(
        &self,
        file: BorrowedFd<'_>,
        writes: &[(u64, &[u8])],
    ) -> Sys<()> {
        self.check_ctime(file)?;
        self.list_image_subjects(file)?
            .into_iter()
            .try_for_each(|subject| self.image_trackers.save_in_advance(subject, file, writes))
    }

    /// Must be called before the entries of `tree`, except those in `skipped`, are deleted without
    /// further hooks. Conflict copies take over the large files that have no other name, and the
    /// points save everything.
    pub fn save_before_tree_removal(&self, tree: BorrowedFd<'_>, skipped: &[CString]) -> Sys<()> {
        let protected = self.image_trackers.list_protected_files();
        if protected.is_empty() && !self.points.is_set() {
            return Ok(());
        }

        let began = Instant::now();
        let walked = walk_tree(tree, |dir, name, path| {
            let path = path.as_os_str().as_encoded_bytes();
            if skipped.iter().any(|entry| entry.as_bytes() == path) {
                return Ok(false);
            }
            if began.elapsed() > VIEW_MAX_SAVE_TIME {
                self.discard_points("saving the files that a resync deletes took too long");
            }

            let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
            if Kind::from_mode(stat.st_mode) == Kind::Directory {
                return self.remove_name(dir, name, Some(&stat), |_| Ok(true));
            }
            let is_protected = protected.contains(&stat.st_ino);
            if is_protected || self.points.is_set() {
                self.save_doomed_file(dir, name, stat, is_protected)?;
            }
            Ok(false)
        });

        // The files that the points have linked may now return to the tree.
        walked
            .inspect_err(|err| self.discard_points(&format!("a resync has failed: {err}")))
            .map_err(|err| to_errno(&err))
    }

    fn save_doomed_file(
        &self,
        dir: BorrowedFd<'_>,
        name: &CStr,
        mut stat: Stat,
        is_protected: bool,
    ) -> Sys<()> {
        let file = open_file_or_dir(dir, name)?;
        let fds: Vec<_> = file.iter().map(AsFd::as_fd).chain([dir]).collect();
        self.snapshot_before_clearing_inode_flags(fds.iter().copied())?;

        if is_protected && self.image_trackers.is_retained(stat.st_ino) {
            // Its other link is in a conflict copy, which may be removed at any time.
            stat.st_nlink = 1;
        } else if stat.st_nlink > 1 {
            // A name that awaits its deletion would hide the removal of the last other one.
            self.snapshot_before_name_change(&dir, name)?;
            return retry_with_immutable_and_append_cleared(&fds, || {
                unlinkat(dir, name, AtFlags::empty())
            });
        } else if is_protected {
            self.image_trackers.retain_file(dir, stat.st_ino)?;
        }

        self.forget_retained_file(stat.st_ino);
        self.save_for_points(dir, Change::Entry(name));
        let _unlocked = clear_immutable_and_append_flags(&fds)?;
        self.remove_name(dir, name, Some(&stat), |_| Ok(()))
    }

    /// Removes the ID of a file that a conflict copy or a point keeps alive, so that no resync
    /// links it into the tree again.
    pub fn forget_retained_file(&self, inode: u64) {
        if let Some(id) = self.table.find_by_inode(inode) {
            self.record_removal(id, inode);
        }
    }

    /// Must be called before a resync removes the image of a volume, which happens if the file was
    /// replaced on the primary.
    pub fn save_image_before_removal(&self) -> Sys<()> {
        self.image_trackers.drop_bases("the image was replaced");
        open_image(self.root(), OFlags::RDONLY)?.map_or(Ok(()), |image| {
            self.save_image_blocks(image.as_fd(), ImageChange::Erase((0, u64::MAX)))
        })
    }

    /// Stops saving blocks for conflict copies, which stay exact until their live files are
    /// modified. No operation may be applied until they are resumed.
    pub fn suspend_image_copies(&self) {
        if self.image_trackers.is_active() {
            // A later write of the modification time would change the ctime.
            self.write_pending_mtimes(0);
            let image = stat_image(self.root()).ok().flatten();
            self.image_trackers.suspend(image.as_ref());
        }
    }

    /// Must be called before fallocate(2) or a truncation changes the bytes `from..to` of a file.
    pub fn snapshot_before_content_change<'a>(
        &'a self,
        file: &'a OpenObject,
        from: u64,
        to: u64,
    ) -> Sys<SavedContent<'a>> {
        self.save_content(file, from..to, ImageChange::Erase((from, to)))
    }

    /// Must be called before the size of a file changes. Saves the bytes that a truncation removes.
    pub fn snapshot_before_resize<'a>(
        &'a self,
        file: &'a OpenObject,
        old_size: u64,
        new_size: u64,
    ) -> Sys<SavedContent<'a>> {
        self.snapshot_before_content_change(file, new_size.min(old_size), old_size)
    }

    /// Must be called before a name is created or renamed.
    pub fn snapshot_before_name_change<'a>(
        &self,
        dir: &'a impl AsFd,
        name: &'a CStr,
    ) -> Sys<SavedEntry<'a>> {
        self.snapshot_before_name_changes(dir, std::iter::once(name))?;
        Ok(SavedEntry {
            dir: dir.as_fd(),
            name,
        })
    }

    /// Like [`Objects::snapshot_before_name_change`], for several names in one directory.
    pub fn snapshot_before_name_changes<'a>(
        &self,
        dir: impl AsFd,
        names: impl Iterator<Item = &'a CStr> + Clone,
    ) -> Sys<()> {
        self.check_ctime(&dir)?;
        names
            .clone()
            .try_for_each(|name| self.check_entry_ctime(dir.as_fd(), name))?;
        for name in names.clone() {
            self.save_for_points(dir.as_fd(), Change::Entry(name));
        }
        let mut names = names;
        self.with_snapshot(|writer| writer.save_directory_entries(dir.as_fd(), &mut names))
    }

    /// Must be called before a name is removed or replaced. `stat` describes its current object.
    pub fn snapshot_before_removal(&self, dir: impl AsFd, name: &CStr, stat: &Stat) -> Sys<()> {
        self.check_ctime(&dir)?;
        self.check_entry_ctime(dir.as_fd(), name)?;
        self.save_for_points(dir.as_fd(), Change::Entry(name));
        if self.image_trackers.is_active() && stat.st_nlink <= 1 {
            self.image_trackers.retain_file(dir.as_fd(), stat.st_ino)?;
        }
        self.with_snapshot(|writer| writer.save_before_last_unlink(dir.as_fd(), name, stat))
    }

    /// Moves an empty directory into the snapshot instead of removing it. Returns false if the
    /// caller must remove it.
    pub fn move_directory_to_snapshot(&self, dir: impl AsFd, name: &CStr) -> Sys<bool> {
        self.check_ctime(&dir)?;
        self.check_entry_ctime(dir.as_fd(), name)?;
        self.with_snapshot(|writer| writer.move_empty_dir_into_snapshot(dir.as_fd(), name))
    }

    /// Moves a whole tree into the snapshot instead of removing it. Returns a name for
    /// [`SnapshotWriter::count_trees_against_space_limit`], or `None` if the caller must remove the
    /// tree.
    pub fn move_tree_to_snapshot(&self, dir: impl AsFd, name: &CStr) -> Sys<Option<CString>> {
        self.with_snapshot(|writer| writer.move_tree_into_snapshot(dir.as_fd(), name))
    }

    /// Excludes a directory from the snapshot because it is not part of the replicated tree.
    pub fn exclude_from_snapshot(&self, dir: impl AsFd) -> Sys<()> {
        self.with_snapshot(|writer| writer.exclude_from_snapshot(dir.as_fd()))
    }

    /// Must be called before the immutable or append-only flag of these objects is temporarily
    /// cleared.
    pub fn snapshot_before_clearing_inode_flags<'a>(
        &self,
        fds: impl IntoIterator<Item = BorrowedFd<'a>>,
    ) -> Sys<()> {
        fds.into_iter()
            .filter(|fd| {
                crate::os::inode_flags::get_flags(*fd).unwrap_or(0)
                    & crate::os::inode_flags::LOCKING
                    != 0
            })
            .try_for_each(|fd| self.snapshot_before_attribute_change(&fd).map(drop))
    }
}
