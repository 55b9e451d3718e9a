//! Saves this node's version of the regions in which a verify has found the copies to differ,
//! before a resync can overwrite them.

use super::error::ResyncBlocked;
use super::{AdmittedDirectory, Secondary, SecondaryDirectory};
use crate::activity_log::DirtySet;
use crate::engine::records::differences;
use crate::id::ObjectId;
use crate::op::KnownDifferences;
use crate::preserve::conflict_copy::{self, Budget, Provenance};
use crate::replica::Compare;
use crate::replica::secondary::{Session, SessionDirectory};
use std::io;
use std::time::Duration;
use uuid::Uuid;

const REASON: &str =
    "verify had found that the copies differ, and a resync may have overwritten this version";

impl Secondary {
    /// Saves the known differences if the resync that is starting may overwrite them.
    pub(super) fn save_threatened_differences(
        &self,
        directory: &SecondaryDirectory,
        admitted: &AdmittedDirectory,
        session: &Session,
    ) -> Result<(), ResyncBlocked> {
        let guard = directory.differences_lock.lock();
        let Some(known) = differences::load(&directory.meta_dir) else {
            return Ok(());
        };
        drop(guard);

        let table = &session.directories()[directory.index].objects.table;
        let dirty = directory
            .activity_log
            .dirty_regions()
            .union(&admitted.dirty)
            .with_objects_dirty_above_id(table.id_high_water());
        if admitted.compare == Compare::Changed && !known.overlaps(&dirty) {
            return Ok(());
        }
        self.save_known_differences(directory, session)
    }

    /// Makes a conflict copy of the known differences, unless one holds them already.
    fn save_known_differences(
        &self,
        directory: &SecondaryDirectory,
        session: &Session,
    ) -> Result<(), ResyncBlocked> {
        let _guard = directory.differences_lock.lock();
        let meta_dir = &directory.meta_dir;
        let Some(known) = differences::load(meta_dir) else {
            return Ok(());
        };
        directory.discard_points_before_repair();

        self.attempt_conflict_copy(directory, || {
            // The record describes data that this directory does not have.
            if self.is_initial_sync_incomplete(directory) {
                return differences::store(meta_dir, None);
            }
            if let Some(id) = &known.conflict_copy
                && conflict_copy::is_copy_protecting(meta_dir, id)?
            {
                return Ok(());
            }

            let high_water = self.find_common_id_high_water(directory);
            let conflict_copy =
                copy_regions(&session.directories()[directory.index], &known, high_water)?;
            let saved = KnownDifferences {
                conflict_copy,
                ..known
            };
            differences::store(meta_dir, Some(saved))
        })
    }

    /// Returns the highest object ID that the start of the session cannot have discarded.
    fn find_common_id_high_water(&self, directory: &SecondaryDirectory) -> ObjectId {
        let own = directory.activity_log.dirty_regions().id_high_water;
        match &*self.current.lock() {
            Some(primary) => own.min(primary.directories[directory.index].id_high_water),
            None => ObjectId::ROOT,
        }
    }

    /// Adds the differences that the primary knows to the record, and saves them.
    pub(super) fn save_reported_differences(
        &self,
        directory: &SecondaryDirectory,
        session: &Session,
        reported: &KnownDifferences,
    ) -> Result<(), ResyncBlocked> {
        // The start of a session suspends and resumes the copies that save blocks, and would miss
        // one that is being made.
        while !session.has_begun_applying() {
            if session.wait_for_end(Duration::from_millis(2)) {
                return Err(ResyncBlocked::SessionClosed);
            }
        }

        self.attempt_conflict_copy(directory, || directory.add_differences(reported))?;
        self.save_known_differences(directory, session)
    }
}

impl SecondaryDirectory {
    /// The points would save the damaged data as the old version, and a rewind would spread it.
    fn discard_points_before_repair(&self) {
        if let Some(points) = self.points.get() {
            points.give_up("this node's data has differed from the primary's, and is repaired");
        }
    }

    /// Replaces the record with the result of a complete verify.
    pub(super) fn replace_differences(&self, known: Option<KnownDifferences>) -> io::Result<()> {
        let _guard = self.differences_lock.lock();
        // A repair begins by removing the record.
        if known.is_none() && differences::load(&self.meta_dir).is_some() {
            self.discard_points_before_repair();
        }
        differences::store(&self.meta_dir, known)
    }

    fn add_differences(&self, reported: &KnownDifferences) -> io::Result<()> {
        let _guard = self.differences_lock.lock();
        let own = differences::load(&self.meta_dir);
        if own.as_ref().is_some_and(|own| own.id == reported.id) {
            return Ok(());
        }

        // The primary's ID identifies a repetition of its request.
        let merged = KnownDifferences {
            id: reported.id,
            ..reported.clone().merge(own)
        };
        differences::store(&self.meta_dir, Some(merged))
    }
}

/// Makes the conflict copy, and returns its ID. Returns `None` if none of the objects exists.
fn copy_regions(
    directory: &SessionDirectory,
    known: &KnownDifferences,
    high_water: ObjectId,
) -> io::Result<Option<String>> {
    let objects = &directory.objects;
    let mut regions = known.decode_regions(objects.table.next_id());
    // An object whose ID was discarded can be anywhere in the tree.
    let high_water = high_water.min(objects.table.id_high_water());
    if regions
        .keys()
        .any(|key| key.object_id_range().1 > high_water)
    {
        regions = DirtySet::everything();
    }

    let mut budget = Budget::from_free_space(objects.root())?;
    if objects.provisioning().is_none() {
        budget.defer_large_files(objects);
    }
    let id = conflict_copy::generate_copy_id(Uuid::new_v4());
    let provenance = Provenance {
        shared_id: Some(&id),
        generation: Uuid::nil(),
        session: None,
        after_power_cut: false,
        after_split_brain: false,
        reason: REASON,
    };
    let copy = conflict_copy::save_changes_as_conflict_copy(
        objects,
        &directory.meta_dir,
        (&regions, &directory.exclude),
        provenance,
        budget,
    )?;

    let Some(copy) = copy else {
        return Ok(None);
    };
    tracing::warn!(
        id = copy.id,
        files = copy.files,
        reason = REASON,
        "made a conflict copy; see `understudy conflicts`"
    );
    Ok(Some(copy.id))
}
