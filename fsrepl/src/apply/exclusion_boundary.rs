//! Renames and links that cross the boundary between excluded and replicated names.
//!
//! A file is replicated while at least one of its names is not excluded. A directory has only one
//! name, which decides for its whole subtree. A rename or link can therefore move an object into or
//! out of the replicated set. Like any other change, it is acknowledged only when the secondary has
//! the object.
//!
//! - A file that enters the replicated set is sent as ordinary operations. The secondary creates it
//!   outside the tree, fills it and then names it atomically, possibly replacing another file.
//!   Readers on the secondary see the old or the new file, never a partial one.
//! - A directory tree or a large file would keep the directory locked for too long. It is marked
//!   dirty and the session is closed instead. As with any change in degraded mode, the rename is
//!   acknowledged once the secondary is recorded as outdated. The next resync transfers the dirty
//!   objects while the application continues.
//! - A file that leaves the replicated set is unlinked on the secondary.
//!
//! The activity log is always written before the change, so a secondary that disconnects midway
//! receives the rest in its next resync.

use super::meta::{ObjectStat, name_to_bytes};
use super::read_directory;
use super::replicated_dir::{Completion, ReplicatedDir};
use super::staging::staging_name;
use crate::activity_log::{Aspect, RegionKey};
use crate::id::{ObjectId, Seq};
use crate::limits::MAX_STAGED_RENAME_BYTES;
use crate::objects::{Kind, OpenObject, credentials};
use crate::op::{Name, Op, Rename, kind};
use crate::os::sys::{Sys, stat_if_present, to_cstring};
use fsrepl_types::report::EngineReason;
use rustix::fd::AsFd;
use rustix::fs::AtFlags;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// A directory entry involved in a rename or link: the parent directory and the name.
type EntryRef<'a> = (ObjectId, &'a OsStr);

/// The disconnect reason that is reported when a directory tree or a large file moves between an
/// excluded and a replicated path.
const RESYNC_REQUIRED_REASON: &str = "a directory or large file was moved between an excluded \
     and a replicated path; the secondary will be resynced";

/// The effect of a rename on the set of excluded objects.
pub(super) struct BoundaryCrossing {
    /// Whether the source and the destination, respectively, are excluded.
    excluded: (bool, bool),
    /// True if the change is deferred to a resync instead of being sent as operations.
    needs_resync: bool,
    /// The regions that will differ on the secondary, in addition to the entries of both parent
    /// directories.
    pub(super) dirty_keys: Vec<RegionKey>,
    /// Directories whose subtrees may contain newly excluded objects.
    subtrees: Vec<ObjectId>,
}

fn is_file((_, stat): &ObjectStat) -> bool {
    Kind::from_mode(stat.st_mode) != Kind::Directory
}

impl ReplicatedDir {
    /// Returns true if replication is enabled and at least one exclude pattern is configured.
    pub(super) fn has_exclusions(&self) -> bool {
        self.sink.is_some() && !self.exclude.is_empty()
    }

    /// Records that `id` was found under an excluded name. A previously replicated file stops being
    /// replicated if all its remaining names are excluded.
    pub(crate) fn record_link_at_excluded_path(
        &self,
        (id, stat): &ObjectStat,
        (dir, name): EntryRef<'_>,
    ) {
        let objects = &self.objects;
        if !is_file(&(*id, *stat)) {
            return objects.table.mark_excluded(*id);
        }
        objects.excluded_names.insert(*id, dir, name);
        self.stop_replicating_if_fully_excluded(*id);
    }

    /// Stops replicating the file if all its remaining names are excluded.
    pub(super) fn stop_replicating_if_fully_excluded(&self, id: ObjectId) {
        let objects = &self.objects;
        while !objects.table.is_excluded(id) {
            let crossed = objects.excluded_names.non_excluded_link_counter();
            if !self.has_only_excluded_names(id) {
                return;
            }
            // The file may be gaining a replicated name concurrently, so retry if any object has
            // gained one since the names were checked.
            objects.table.mark_excluded_if(id, || {
                objects.excluded_names.non_excluded_link_counter() == crossed
            });
        }
    }

    fn has_only_excluded_names(&self, id: ObjectId) -> bool {
        credentials::switch_to_root();
        let stat = self
            .objects
            .open_for_metadata(id)
            .and_then(|fd| rustix::fs::statat(&*fd, c"", AtFlags::EMPTY_PATH));
        let Ok(stat) = stat else { return false };
        let excluded = |(dir, name): &(ObjectId, std::ffi::OsString)| {
            let Ok(open_dir) = self.objects.get_or_open(*dir) else {
                return false;
            };
            let found = to_cstring(name)
                .and_then(|path| rustix::fs::statat(&*open_dir, &*path, AtFlags::SYMLINK_NOFOLLOW));
            found.is_ok_and(|found| found.st_ino == stat.st_ino)
                && self.is_name_excluded(*dir, open_dir.as_fd(), name)
        };
        let names = self.objects.excluded_names.names_of(id);
        let links = stat.st_nlink as usize;
        links > 0
            && names.len() >= links
            && names.iter().filter(|name| excluded(name)).count() >= links
    }

    /// Records that the object has a name that is not excluded. The caller holds the lock of the
    /// object or of its directory.
    pub(crate) fn clear_excluded_flag(&self, id: ObjectId) {
        self.objects.excluded_names.record_new_non_excluded_link();
        self.objects.table.update(id, |entry| entry.local = false);
    }

    /// Records that a resync found these previously excluded objects under replicated names.
    ///
    /// They are marked dirty before they stop counting as excluded, because the replication session
    /// may end before they are transferred and the secondary's copies may be stale.
    pub(crate) fn mark_formerly_excluded_objects_dirty(
        &self,
        found: &[(ObjectId, Kind)],
    ) -> Sys<()> {
        let keys = found.iter().flat_map(|(id, kind)| {
            let aspect = if *kind == Kind::Directory {
                Aspect::Entries
            } else {
                Aspect::Content
            };
            [
                RegionKey::for_object(aspect, *id),
                RegionKey::for_object(Aspect::Attrs, *id),
            ]
        });
        let tracked = self.begin_op();
        tracked.mark_regions_dirty(&keys.collect::<Vec<_>>())?;
        tracked.finish(0);
        found
            .iter()
            .for_each(|(id, _)| self.clear_excluded_flag(*id));
        Ok(())
    }

    /// Returns true if the name is excluded.
    pub(super) fn is_excluded_entry(&self, (dir, name): EntryRef<'_>) -> Sys<bool> {
        Ok(self.has_exclusions()
            && self.is_name_excluded(dir, self.objects.get_or_open(dir)?.as_fd(), name))
    }

    /// Returns the regions to mark dirty for a file that moves from an excluded to a replicated
    /// name, and whether its transfer must be deferred to a resync. It is deferred if the file
    /// exceeds `MAX_STAGED_RENAME_BYTES`.
    pub(super) fn plan_transfer_of_formerly_excluded_file(
        &self,
        id: ObjectId,
    ) -> Sys<(Vec<RegionKey>, bool)> {
        let stat = self.objects.stat(id)?;
        let keys = vec![
            RegionKey::for_object(Aspect::Content, id),
            RegionKey::for_object(Aspect::Attrs, id),
        ];
        Ok((
            keys,
            Kind::from_mode(stat.st_mode) == Kind::File
                && stat.st_size as u64 > MAX_STAGED_RENAME_BYTES,
        ))
    }

    /// Determines how a rename crosses the exclusion boundary. Returns `None` if it does not. The
    /// caller holds the locks of the objects involved.
    pub(super) fn classify_rename_across_exclusion(
        &self,
        from: EntryRef<'_>,
        to: EntryRef<'_>,
        moved: &ObjectStat,
        other: Option<&ObjectStat>,
    ) -> Sys<Option<BoundaryCrossing>> {
        if !self.has_exclusions() {
            return Ok(None);
        }
        // If a directory has moved from an excluded to a replicated path, the objects in it still
        // count as excluded until a resync reaches them.
        let is_local = |found: &ObjectStat| self.objects.table.is_excluded(found.0);
        let excluded = (
            self.is_excluded_entry(from)? || is_local(moved),
            self.is_excluded_entry(to)? || other.is_some_and(is_local),
        );
        let mut crossing = BoundaryCrossing {
            excluded,
            needs_resync: false,
            dirty_keys: Vec::new(),
            subtrees: Vec::new(),
        };
        let path = |(dir, name): EntryRef<'_>| -> Sys<PathBuf> {
            Ok(self
                .exclude
                .resolve_relative_path(self.objects.get_or_open(dir)?.as_fd())
                .join(name))
        };
        let (old, new) = (path(from)?, path(to)?);
        let moves = [
            Some((moved, &old, &new, excluded)),
            other.map(|other| (other, &new, &old, (excluded.1, excluded.0))),
        ];
        for (found, old_path, new_path, excluded) in moves.into_iter().flatten() {
            match excluded {
                (true, true) => {}
                (true, false) if is_file(found) => {
                    if self.objects.table.is_excluded(found.0) {
                        let (keys, needs_resync) =
                            self.plan_transfer_of_formerly_excluded_file(found.0)?;
                        crossing.dirty_keys.extend(keys);
                        crossing.needs_resync |= needs_resync;
                    }
                }
                (false, _) if is_file(found) => {}
                (false, false) if self.exclude.move_preserves_exclusions(old_path, new_path) => {}
                (false, false) => {
                    crossing.needs_resync = true;
                    crossing.subtrees.push(found.0);
                    self.collect_dirs_with_changed_exclusion(
                        found.0,
                        old_path,
                        new_path,
                        &mut crossing.dirty_keys,
                    )?;
                }
                (true, false) => {
                    crossing.needs_resync = true;
                    crossing
                        .dirty_keys
                        .push(RegionKey::for_object(Aspect::Entries, found.0));
                }
                (false, true) => {
                    crossing.needs_resync = true;
                    crossing.subtrees.push(found.0);
                }
            }
        }
        Ok((crossing.needs_resync || excluded != (false, false)).then_some(crossing))
    }

    /// Adds to `keys` each directory at or below `top` that contains a name whose exclusion changes
    /// when `top` moves from `old_path` to `new_path`.
    fn collect_dirs_with_changed_exclusion(
        &self,
        top: ObjectId,
        old_path: &Path,
        new_path: &Path,
        keys: &mut Vec<RegionKey>,
    ) -> Sys<()> {
        credentials::switch_to_root();
        let mut pending = vec![(top, old_path.to_owned(), new_path.to_owned())];
        while let Some((dir, old_path, new_path)) = pending.pop() {
            let open_dir = self.objects.open_for_reading(dir)?;
            let mut differs = false;
            for entry in read_directory(&open_dir)? {
                let (old_path, new_path) = (old_path.join(&entry.name), new_path.join(&entry.name));
                let excluded = (
                    self.exclude.is_path_excluded(&old_path),
                    self.exclude.is_path_excluded(&new_path),
                );
                differs |= excluded.0 != excluded.1;
                if excluded != (false, false)
                    || self.exclude.move_preserves_exclusions(&old_path, &new_path)
                {
                    continue;
                }
                let path = to_cstring(&entry.name)?;
                let Some(stat) = stat_if_present(&*open_dir, &*path)? else {
                    continue;
                };
                if Kind::from_mode(stat.st_mode) == Kind::Directory {
                    pending.push((
                        self.resolve_entry_id_and_stat(dir, &open_dir, &entry.name, &path)?
                            .0,
                        old_path,
                        new_path,
                    ));
                }
            }
            if differs {
                keys.push(RegionKey::for_object(Aspect::Entries, dir));
            }
        }
        Ok(())
    }

    /// Replicates a rename that crosses the exclusion boundary. `from` and `to` are the parent
    /// directories. `replaced` is the object that had the destination name. After an exchange, it
    /// has the source name.
    pub(super) fn send_rename_across_exclusion(
        &self,
        (body, from, to): (&Rename, &OpenObject, &OpenObject),
        moved: &ObjectStat,
        replaced: Option<&ObjectStat>,
        crossing: &BoundaryCrossing,
        done: Completion,
    ) -> Seq {
        let exchanged = replaced.filter(|_| body.flags & libc::RENAME_EXCHANGE != 0);
        let time = self
            .send_dir_mtime(crossing.excluded.0, from.id, from)
            .max(self.send_dir_mtime(crossing.excluded.1, to.id, to));
        let seq = if crossing.needs_resync {
            let entering = [
                (!crossing.excluded.1).then_some(moved),
                exchanged.filter(|_| !crossing.excluded.0),
            ];
            entering
                .into_iter()
                .flatten()
                .for_each(|(id, _)| self.clear_excluded_flag(*id));
            self.defer_to_resync(done)
        } else {
            match (crossing.excluded, exchanged) {
                ((true, false), _) => self.send_formerly_excluded_file(moved, &body.to, done),
                ((false, true), Some(other)) => {
                    self.send_formerly_excluded_file(other, &body.from, done)
                }
                ((false, true), None) => self.send_unlink_of_excluded_file(moved, &body.from, done),
                _ => self.submit_op(true, done, |_| None),
            }
        };
        let (old, new) = (
            OsStr::from_bytes(&body.from.name),
            OsStr::from_bytes(&body.to.name),
        );
        if crossing.excluded.0 {
            self.objects.excluded_names.remove(moved.0, from.id, old);
            exchanged
                .into_iter()
                .for_each(|other| self.record_link_at_excluded_path(other, (from.id, old)));
        }
        if crossing.excluded.1 {
            replaced
                .into_iter()
                .for_each(|(id, _)| self.objects.excluded_names.remove(*id, to.id, new));
            self.record_link_at_excluded_path(moved, (to.id, new));
        }
        seq.max(time)
    }

    /// Replicates a hard link that gives a previously excluded file its first replicated name.
    pub(super) fn replicate_link_of_excluded_file(
        &self,
        found: &ObjectStat,
        at: &Name,
        done: Completion,
    ) -> Seq {
        match self.plan_transfer_of_formerly_excluded_file(found.0) {
            Ok((_, false)) => self.send_formerly_excluded_file(found, at, done),
            _ => {
                self.clear_excluded_flag(found.0);
                self.defer_to_resync(done)
            }
        }
    }

    /// Disconnects the secondary, so that the next resync transfers the change. The request is
    /// acknowledged once the secondary is recorded as outdated.
    pub(super) fn defer_to_resync(&self, done: Completion) -> Seq {
        if let Some(sink) = &self.sink {
            sink.disconnect(RESYNC_REQUIRED_REASON, EngineReason::ExcludedRenamed);
        }
        self.submit_op(false, done, |_| None)
    }

    /// Updates the exclusion state of the cached objects below the directories that a rename moved.
    /// The caller must not hold any object lock.
    pub(super) fn refresh_subtree_exclusions(&self, crossing: &BoundaryCrossing) {
        credentials::switch_to_root();
        let mut pending = crossing.subtrees.clone();
        while let Some(dir) = pending.pop() {
            let Ok(open_dir) = self.objects.get_or_open(dir) else {
                continue;
            };
            let entries = {
                // Lock the directory so that no concurrently created entry is missed: it either has
                // its ID already and is updated here, or is created afterwards and checked against
                // the exclude patterns under its new path.
                let _guard = self.objects.locks.lock_one(dir);
                read_directory(&open_dir).unwrap_or_default()
            };
            for entry in entries {
                // An object that is not cached is checked against the exclude patterns under its
                // new path on its first lookup.
                let Some(id) = self.objects.table.find_cached_by_inode(entry.inode) else {
                    continue;
                };
                let Ok(stat) = self.objects.stat(id) else {
                    continue;
                };
                if self.is_name_excluded(dir, open_dir.as_fd(), &entry.name) {
                    self.record_link_at_excluded_path(&(id, stat), (dir, &entry.name));
                }
                if Kind::from_mode(stat.st_mode) == Kind::Directory {
                    pending.push(id);
                }
            }
        }
    }

    /// Replicates a file that comes from an excluded name and now has the replicated name `at`. Any
    /// file that had that name is replaced.
    pub(super) fn send_formerly_excluded_file(
        &self,
        found: &ObjectStat,
        at: &Name,
        done: Completion,
    ) -> Seq {
        let id = found.0;
        let is_new = self.objects.table.is_excluded(id);
        self.clear_excluded_flag(id);
        if is_new {
            return self.send_new_object(id, at, done);
        }
        self.send_if_in_sync(&|| Op::new(kind::LINK, id).with_body(&staging_name(id)));
        self.rename_secondary_temp_copy_into_place((id, &found.1), at, false, done)
    }

    /// Sends an object that the secondary does not have and names it `at`. The caller holds the
    /// locks of the object and the directory.
    pub(super) fn send_new_object(&self, id: ObjectId, at: &Name, done: Completion) -> Seq {
        match self
            .send_temp_copy_to_secondary(id)
            .and_then(|()| self.objects.stat(id))
        {
            Ok(stat) => self.rename_secondary_temp_copy_into_place((id, &stat), at, true, done),
            Err(err) => {
                tracing::warn!(
                    object_id = %id,
                    %err,
                    "failed to read a file for replication; a resync will send it"
                );
                self.defer_to_resync(done)
            }
        }
    }

    /// Replicates the removal of the name `at` from a file that was renamed to an excluded name.
    fn send_unlink_of_excluded_file(
        &self,
        (id, _): &ObjectStat,
        at: &Name,
        done: Completion,
    ) -> Seq {
        let name = Name {
            parent: at.parent,
            name: name_to_bytes(OsStr::from_bytes(&at.name)),
            parent_mtime: at.parent_mtime,
        };
        self.submit_op(false, done, |sync| match sync {
            None => Some(Op::new(kind::UNLINK, *id).with_body(&name)),
            Some(epoch) => self
                .are_entries_in_sync(at.parent, epoch)
                .then(|| Op::new(kind::PARK, *id).with_body(&name)),
        })
    }
}
