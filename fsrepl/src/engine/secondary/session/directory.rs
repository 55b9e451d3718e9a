//! The state that a secondary keeps for each of its directories.

use super::AdmittedDirectory;
use super::error::ConflictCopyError;
use crate::activity_log::{self, ActivityLog, RegionKey};
use crate::apply::read_directory;
use crate::engine::admission::contains_application_data;
use crate::engine::mount::private::PrivateTree;
use crate::engine::options::DirectoryOptions;
use crate::engine::out_of_band::ctime_scan::{self, StartupScan};
use crate::engine::out_of_band::markers::Marker;
use crate::engine::preconditions::OpenDirectory;
use crate::engine::records::differences;
use crate::engine::{out_of_band, rollback};
use crate::id::{ObjectId, Timestamp};
use crate::identity::create_meta_dir;
use crate::limits::RESYNC_MARKS;
use crate::objects::{DiskErrorLog, Objects, WriterSlot};
use crate::op::QueryResult;
use crate::os::fs_limits::FsLimits;
use crate::preserve::conflict_copy;
use crate::preserve::points::PointDirectory;
use crate::replica::Compare;
use fsrepl_types::identity::Identity;
use parking_lot::Mutex;
use rustix::fd::{AsFd, OwnedFd};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;
use uuid::Uuid;

/// The outcome of the latest attempt to make a conflict copy since the pair was last in sync. The
/// need for a conflict copy is recorded on disk, so losing this state only causes another attempt.
#[derive(Default)]
pub(super) enum CopyAttempt {
    #[default]
    NotFailed,
    /// The attempt failed and is retried with a backoff, because the primary reconnects every few
    /// seconds and an attempt may copy gigabytes before it fails.
    Failed {
        retry_at: Instant,
        free_bytes: u64,
        err: Arc<ConflictCopyError>,
    },
    Waived,
}

/// One directory of a secondary.
pub(crate) struct SecondaryDirectory {
    /// The position in the module's configuration.
    pub index: usize,
    pub options: DirectoryOptions,
    /// The canonical path.
    pub path: PathBuf,
    pub meta_dir: OwnedFd,
    /// Shared with `objects`, once those are open.
    pub disk_errors: Arc<DiskErrorLog>,
    /// The open segment of the recovery points. It is shared in the same way.
    pub(super) points: Arc<WriterSlot>,
    pub(super) root: OwnedFd,
    /// The limits of the backing file system, or `None` if they could not be determined.
    pub(super) limits: Option<FsLimits>,
    /// The number of directories in this process.
    count: usize,
    /// The regions that this node changed as primary, or that an unfinished resync left incomplete.
    pub(super) activity_log: Arc<ActivityLog>,
    /// The dirty regions from out-of-band modifications that no session has queried yet. The lock
    /// is held while the activity log is cleared or such regions are added to it.
    pub(super) out_of_band_keys: Mutex<Vec<RegionKey>>,
    /// The timestamp that identifies the primary's last completed request for a conflict copy, so
    /// that a repeated request makes no second copy. The lock is held while copying.
    pub(super) preserved_request: Mutex<Option<Timestamp>>,
    /// Held while the record of known differences is changed, or its conflict copy is made.
    pub(super) differences_lock: Mutex<()>,
    /// The objects, opened on first use and shared by consecutive sessions.
    pub(super) objects: Mutex<Option<Arc<Objects>>>,
    pub(super) copy_attempt: Mutex<CopyAttempt>,
    pub(super) scan: Arc<StartupScan>,
}

impl SecondaryDirectory {
    pub(in crate::engine) fn as_open(&self) -> OpenDirectory<'_> {
        OpenDirectory {
            root: self.root.as_fd(),
            meta_dir: self.meta_dir.as_fd(),
        }
    }

    /// Opens directory `index` of `all`, and removes what an earlier run has left unfinished. If
    /// the directory may have been modified out of band, the caller must then run the scan
    /// ([`super::Secondary::start_out_of_band_scan`]).
    pub fn open(
        all: &[DirectoryOptions],
        index: usize,
        tree: &PrivateTree,
        identity: Option<&Identity>,
    ) -> io::Result<SecondaryDirectory> {
        let (root, meta_dir) = (tree.duplicate_root_fd()?, create_meta_dir(tree)?);
        let spans = ctime_scan::record_start_and_list_downtimes_to_scan(&meta_dir)?;
        let (activity_log, _) = ActivityLog::open(&meta_dir, activity_log::Limits::default())?;
        let scan = Arc::<StartupScan>::default();
        let own = identity.and_then(|identity| identity.for_directory(index));
        if !spans.is_empty() {
            scan.begin(&spans);
        } else if own.is_some_and(|own| own.session > 0) {
            out_of_band::treat_empty_dir_as_modified_out_of_band(&root, &meta_dir, &activity_log)?;
        }
        conflict_copy::remove_unfinished_copies(&meta_dir)?;
        rollback::remove_stale_snapshot(&meta_dir, identity);
        Ok(SecondaryDirectory {
            index,
            options: all[index].clone(),
            path: tree.path().to_owned(),
            limits: FsLimits::measure(&meta_dir),
            disk_errors: Arc::new(DiskErrorLog::new(root.as_fd())),
            points: Arc::default(),
            meta_dir,
            root,
            count: all.len(),
            activity_log: Arc::new(activity_log),
            out_of_band_keys: Mutex::default(),
            preserved_request: Mutex::default(),
            differences_lock: Mutex::default(),
            objects: Mutex::default(),
            copy_attempt: Mutex::default(),
            scan,
        })
    }

    /// Returns what the store of the recovery points needs, including the metadata directory.
    pub(super) fn describe_for_points(&self) -> io::Result<(PointDirectory, OwnedFd)> {
        let directory = PointDirectory {
            name: self.options.name.clone(),
            root: self.root.try_clone()?,
            slot: self.points.clone(),
            disk_errors: self.disk_errors.clone(),
        };
        Ok((directory, self.meta_dir.try_clone()?))
    }

    pub(super) fn get_or_open_objects(&self) -> io::Result<Arc<Objects>> {
        let mut cached = self.objects.lock();
        if let Some(objects) = &*cached {
            return Ok(objects.clone());
        }
        let mut objects = Objects::open(self.root.try_clone()?, &self.meta_dir)?;
        objects.disk_errors = self.disk_errors.clone();
        objects.points = self.points.clone();
        let objects = Arc::new(objects.with_share_of_open_file_limit(self.count));
        // On a secondary, this only removes the unlinked files that a killed primary engine left
        // behind.
        objects.init_unlinked_files_dir(&self.meta_dir)?;
        self.start_checking_for_out_of_band_edits(&objects);
        *cached = Some(objects.clone());
        Ok(objects)
    }

    /// Writes the object table, so that every object keeps its ID if this node becomes primary.
    /// Clients of file servers hold file handles that contain these IDs.
    pub(super) fn persist_object_ids(&self) {
        let Some(objects) = self.objects.lock().clone() else {
            return;
        };
        objects.write_pending_mtimes(0);
        if let Err(err) = objects.table.commit(objects.table.id_high_water()) {
            tracing::warn!(%err, "failed to write the object table: objects created since the \
                 last checkpoint will get new inode numbers");
        }
    }

    /// Returns the lowest object ID that has not been used on this node.
    pub(super) fn next_object_id(&self) -> ObjectId {
        self.get_or_open_objects()
            .map_or(ObjectId(0), |objects| objects.table.next_id())
    }

    /// Returns one batch of this node's dirty regions, starting at index `from`.
    pub(super) fn build_dirty_regions_batch(&self, from: u64) -> QueryResult {
        let mut out_of_band_keys = self.out_of_band_keys.lock();
        let dirty = self.activity_log.dirty_regions();
        if from == 0 {
            // The primary is now fetching the regions that were modified out of band, so this
            // session's resync covers them.
            out_of_band_keys.clear();
        }
        drop(out_of_band_keys);
        let id_high_water = self
            .get_or_open_objects()
            .map_or(ObjectId(0), |objects| objects.table.id_high_water());
        let mut keys = dirty.to_wire();
        keys.sort_unstable();
        let rest: Vec<_> = keys.into_iter().skip(from as usize).collect();
        let more = rest.len() > RESYNC_MARKS;
        QueryResult::Marks {
            keys: rest.into_iter().take(RESYNC_MARKS).collect(),
            id_high_water_mark: dirty.id_high_water.min(id_high_water),
            more,
        }
    }

    /// Returns true if the records prove that this node has not changed the page of file `id` at
    /// `offset` by itself, and if it knows of no difference or failed flush.
    pub(super) fn is_page_unchanged(&self, objects: &Objects, id: ObjectId, offset: u64) -> bool {
        // The scan for out-of-band modifications may not have reached the file yet.
        let is_unmodified = objects.check_ctime_by_id(id).is_ok() && !self.scan.has_findings();
        is_unmodified
            && self.activity_log.is_page_unchanged(id, offset)
            && !self.disk_errors.has_failed_flush()
            && differences::load(&self.meta_dir).is_none()
    }

    /// Returns true if the directory contains application data. An unreadable directory must not be
    /// mistaken for an empty one.
    pub(super) fn has_data(&self) -> bool {
        let names = || {
            let objects = Objects::new(self.root.try_clone().ok()?).ok()?;
            read_directory(&*objects.get_or_open(ObjectId::ROOT).ok()?).ok()
        };
        names().is_none_or(|names| {
            contains_application_data(names.iter().map(|entry| entry.name.as_bytes()))
        }) || conflict_copy::has_files_in_lost_and_found(&self.root)
    }

    /// Discards the object IDs that may differ from the primary's. Before a full comparison, all
    /// are discarded. If the primary has restarted, only IDs up to the highest one known to both
    /// nodes are retained, because the primary may have assigned higher ones to other objects.
    pub(super) fn discard_object_ids_that_may_differ_on_primary(
        &self,
        admitted: &AdmittedDirectory,
        primary_run_id: Uuid,
        needs_conflict_copy: bool,
    ) -> io::Result<()> {
        let objects = self.get_or_open_objects()?;
        let is_same_run = objects.table.primary_run_id() == primary_run_id;
        // A primary whose table is damaged reports 0, and gives new IDs to the same objects.
        let has_lost_ids =
            objects.table.is_damaged() || is_same_run && admitted.id_high_water.0 == 0;
        if admitted.compare != Compare::Changed || has_lost_ids {
            objects.clear()?;
        } else if !is_same_run {
            let local = self
                .activity_log
                .dirty_regions()
                .id_high_water
                .min(objects.table.id_high_water());
            let floor = admitted.id_high_water.min(local);
            if needs_conflict_copy {
                // The copy looks for objects without an ID only in dirty directories. A checkpoint
                // that just missed an object has cleared its directory, although later writes to
                // the object are not logged. The marks must be durable before the IDs are gone.
                let (_, entries) = objects.list_objects_above(floor.max(ObjectId::ROOT));
                self.activity_log
                    .begin_op()
                    .mark_regions_dirty(entries.into_iter())?;
                // Without the remaining IDs, the copy would need space for all files.
                objects.forget_ids_above(floor)?;
            } else {
                objects.forget_at_least_ids_above(floor)?;
            }
        }
        objects.table.set_primary_run_id(primary_run_id);
        Ok(())
    }

    /// Clears the activity log at the end of a resync that covered the IDs up to `id_high_water`.
    pub(super) fn clear_activity_log(&self, id_high_water: ObjectId) -> io::Result<()> {
        let mut out_of_band_keys = self.out_of_band_keys.lock();
        if out_of_band_keys.is_empty() {
            // The resync has undone every out-of-band modification that was found.
            let undone = Marker::Modified
                .list_marked_periods(&self.meta_dir)
                .unwrap_or_default();
            Marker::Modified.remove_for_periods(&self.meta_dir, &undone);
            self.activity_log.clear_all(id_high_water)
        } else {
            // These out-of-band modifications were found after this session had queried the dirty
            // regions. Retain the whole activity log for the next session.
            out_of_band_keys.clear();
            self.activity_log.raise_id_high_water(id_high_water)
        }
    }
}
