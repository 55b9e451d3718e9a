//! Conflict copies of files that a resync would replace although the application did not change
//! them through the primary's mount.

use super::error::ResyncBlocked;
use super::{Secondary, SecondaryDirectory};
use crate::activity_log::{Aspect, RegionKey};
use crate::apply::Exclude;
use crate::engine::records::exclusions;
use crate::id::{ObjectId, Timestamp};
use crate::preserve::conflict_copy::{self, LOST_FOUND};

use crate::objects::trees::{list_names, open_directory};
use crate::os::sys::{Sys, is_media_error};
use crate::replica::secondary::{Session, SessionDirectory};
use rustix::fs::{AtFlags, Stat, statat};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

impl Secondary {
    /// Saves a conflict copy before the resync replicates out-of-band modifications of the
    /// primary's tree. It covers every object that is not in `unmodified`, a sorted list of
    /// inclusive ID ranges.
    ///
    /// A long copy can outlast its session. The primary then repeats `request`, and the repetition
    /// waits for the first copy instead of making a second one.
    pub(super) fn save_conflict_copy_of_files_modified_on_primary(
        &self,
        directory: &SecondaryDirectory,
        session: &Session,
        request: Timestamp,
        unmodified: &[(ObjectId, ObjectId)],
    ) -> Result<(), ResyncBlocked> {
        let mut preserved = directory.preserved_request.lock();

        if *preserved == Some(request) || self.is_initial_sync_incomplete(directory) {
            return Ok(());
        }
        // Wait for any conflict copy that is already pending for this resync, because it may
        // contain the same files.
        while self
            .identity()
            .is_some_and(|local| local.needs_conflict_copy())
        {
            if session.wait_for_end(Duration::from_millis(2)) {
                return Err(ResyncBlocked::SessionClosed);
            }
        }
        let SessionDirectory {
            objects, exclude, ..
        } = &session.directories()[directory.index];
        let is_unmodified = |id: ObjectId| {
            let index = unmodified.partition_point(|(_, last)| *last < id);
            unmodified.get(index).is_some_and(|(first, _)| *first <= id)
        };
        let reason = "the other node's directory was modified while replication was stopped";
        self.save_conflict_copy_of_matching_files(directory, exclude, reason, |_, stat| {
            !objects
                .table
                .find_by_inode(stat.st_ino)
                .is_some_and(is_unmodified)
        })?;
        *preserved = Some(request);
        Ok(())
    }

    /// Returns true if the directory's initial sync is incomplete, so that it holds no data of its
    /// own to save.
    pub(super) fn is_initial_sync_incomplete(&self, directory: &SecondaryDirectory) -> bool {
        let own = self
            .identity()
            .and_then(|identity| identity.for_directory(directory.index));
        own.is_none_or(|own| own.current.is_nil())
    }

    /// Saves a conflict copy of the local files that were excluded only by the `removed` patterns,
    /// then records the current patterns. Must be called before any operation from the primary is
    /// applied.
    pub(super) fn save_conflict_copy_of_formerly_excluded_files(
        &self,
        directory: &SecondaryDirectory,
        removed: &Exclude,
        exclude: &Exclude,
    ) -> Result<(), ResyncBlocked> {
        if !removed.is_empty() {
            let reason = "these local files are no longer excluded from replication";
            self.save_conflict_copy_of_matching_files(directory, exclude, reason, |path, _| {
                removed.is_path_excluded(path)
            })?;
        }
        exclusions::record_patterns(&directory.meta_dir, exclude.patterns());
        Ok(())
    }

    /// Saves a conflict copy of `lost+found` if it has an entry that is not known to come from the
    /// primary. The ctime scan cannot find what fsck has recovered, and a resync would delete it.
    pub(super) fn save_conflict_copy_of_lost_and_found(
        &self,
        directory: &SecondaryDirectory,
        exclude: &Exclude,
    ) -> Result<(), ResyncBlocked> {
        let objects = directory
            .get_or_open_objects()
            .map_err(ResyncBlocked::OpenObjects)?;
        let has_unknown_entry = || -> Sys<bool> {
            let dir = open_directory(&directory.root, LOST_FOUND)?;
            Ok(list_names(&dir)?.iter().any(|name| {
                statat(&dir, name.as_c_str(), AtFlags::SYMLINK_NOFOLLOW).map_or(true, |stat| {
                    objects.table.find_by_inode(stat.st_ino).is_none()
                })
            }))
        };

        if self.is_initial_sync_incomplete(directory)
            || !has_unknown_entry().unwrap_or_else(|err| is_media_error(&err.into()))
        {
            return Ok(());
        }
        let lost_found = OsStr::from_bytes(LOST_FOUND.to_bytes());
        let reason = "these files were in lost+found, and the primary may lack them";
        self.save_conflict_copy_of_matching_files(directory, exclude, reason, |path, _| {
            path.starts_with(lost_found)
        })
    }

    fn save_conflict_copy_of_matching_files(
        &self,
        directory: &SecondaryDirectory,
        exclude: &Exclude,
        reason: &str,
        is_selected: impl Fn(&Path, &Stat) -> bool,
    ) -> Result<(), ResyncBlocked> {
        self.attempt_conflict_copy(directory, || {
            let copy = conflict_copy::save_matching_as_conflict_copy(
                &*directory.get_or_open_objects()?,
                &directory.meta_dir,
                exclude,
                reason,
                is_selected,
            )?;
            if let Some(copy) = copy {
                tracing::warn!(
                    id = copy.id,
                    files = copy.files,
                    reason,
                    "made a conflict copy; see `understudy conflicts`"
                );
            }
            Ok(())
        })
    }
}

impl SecondaryDirectory {
    /// Marks everything dirty if an exclude pattern was removed, and returns the removed patterns.
    /// Must be called before the primary can query this node's dirty regions.
    pub(super) fn mark_dirty_if_exclusions_removed(
        &self,
        patterns: &[String],
    ) -> io::Result<Exclude> {
        let removed = exclusions::find_removed_patterns(&self.meta_dir, patterns)?;
        if !removed.is_empty() {
            let everything = Aspect::ALL.into_iter().map(RegionKey::for_all_objects);
            self.activity_log
                .begin_op()
                .mark_regions_dirty(everything)?;
        }
        Exclude::new(&removed).map_err(io::Error::other)
    }
}
