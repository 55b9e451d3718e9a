//! Decides whether the points of an earlier engine are still valid, and continues them.

use super::manifest::{Manifest, Segment};
use super::{
    Chain, Point, PointCause, PointDirectory, PointList, PointSchedule, PointStore, RunFiles, State,
};
use crate::identity::{boot_id, cache_marker};
use crate::preserve::snapshot::segment::{open_segment_log, recover_segment};
use crate::preserve::snapshot::validity::remove_manifest_durably;
use fsrepl_types::identity::{Cache, Identity};
use fsrepl_types::report::DataState;
use parking_lot::Mutex;
use rustix::fd::{AsFd, OwnedFd};
use std::io;

const LOST_CACHE: &str = "the node had a power cut or a disk failure";

impl PointStore {
    /// Opens the points of a replica, before its data changes. `meta_dirs` has an element for each
    /// directory. Points that may be wrong are discarded.
    ///
    /// # Errors
    /// The manifest of invalid points cannot be removed, so that a later engine might offer them.
    pub fn open(
        directories: Vec<PointDirectory>,
        meta_dirs: Vec<OwnedFd>,
        identity: Option<&Identity>,
        schedule: PointSchedule,
        files: RunFiles,
    ) -> io::Result<PointStore> {
        let store = PointStore {
            directories,
            meta_dirs: meta_dirs.into(),
            schedule,
            boot: boot_id()?,
            files,
            state: Mutex::default(),
            list: Mutex::default(),
            wakeup: Default::default(),
        };

        let mut state = State::default();
        if store.is_enabled() {
            // The file only prolongs a warning, so one that cannot be read is ignored.
            let content = std::fs::read(&store.files.loss).ok();
            state.loss = content.and_then(|content| serde_json::from_slice(&content).ok());

            match store.resume_chain(identity) {
                Ok(chain) => state.chain = chain,
                Err(err) => state.record_loss(&err.to_string(), store.has_stored_promise()),
            }
        }
        if state.chain.is_none() {
            store
                .meta_dirs
                .iter()
                .try_for_each(remove_manifest_durably)?;
        }

        store.publish(&mut state);
        *store.state.lock() = state;
        Ok(store)
    }

    fn resume_chain(&self, identity: Option<&Identity>) -> io::Result<Option<Chain>> {
        let Some(mut manifest) = Manifest::load(&self.meta_dirs)? else {
            return Ok(None);
        };
        let names = self.directories.iter().map(|directory| &directory.name);
        if !names.eq(&manifest.directories) {
            return Err(io::Error::other("the module's directories have changed"));
        }
        if let Some(boot) = &manifest.boot
            && (*boot != self.boot || self.may_have_lost_cache(identity))
        {
            return Err(io::Error::other(LOST_CACHE));
        }

        for segment in &mut manifest.segments {
            if segment.sizes.is_empty() {
                self.recover_open_segment(segment, identity)?;
            }
            self.ensure_logs_are_complete(segment)?;
            segment
                .point
                .take_if(|point| point.cause == PointCause::Backup);
        }

        // A new segment needs no index of the old one, whose loading would delay a takeover.
        let mut chain = self.create_chain(manifest.segments);
        self.begin_segment(&mut chain, Segment::continuation(), true)?;
        Ok(Some(chain))
    }

    /// Returns true unless the manifest proves that none of its points was promised.
    fn has_stored_promise(&self) -> bool {
        let Ok(Some(manifest)) = Manifest::load(&self.meta_dirs) else {
            return true;
        };
        let mut points = manifest.segments.iter().filter_map(|it| it.point);
        points.any(|point| self.schedule.promises(point))
    }

    /// Returns true if unflushed writes may have been lost without a reboot.
    fn may_have_lost_cache(&self, identity: Option<&Identity>) -> bool {
        let cache = identity.and_then(|identity| identity.state.page_cache_state());
        let mut roots = self.directories.iter().map(|it| it.root.as_fd());
        cache == Some(Cache::Lost) || identity.is_some() && roots.any(cache_marker::was_never_set)
    }

    fn recover_open_segment(
        &self,
        segment: &mut Segment,
        identity: Option<&Identity>,
    ) -> io::Result<()> {
        let is_resyncing = identity.is_some_and(|it| it.data_state() == DataState::Inconsistent);
        for (directory, meta_dir) in self.directories.iter().zip(self.meta_dirs.iter()) {
            let recovered = recover_segment(directory.root.as_fd(), meta_dir, segment.id)?;

            // A resync deletes whole trees in the background, where nothing saves them again.
            if recovered.had_unfinished_removal && is_resyncing {
                return Err(io::Error::other("the engine was killed during a resync"));
            }
            segment.sizes.push(recovered.size);
        }
        Ok(())
    }

    fn ensure_logs_are_complete(&self, segment: &Segment) -> io::Result<()> {
        let is_complete = |(meta_dir, size): (&OwnedFd, &super::SegmentSize)| {
            let log = open_segment_log(meta_dir, segment.id).ok();
            let metadata = log.and_then(|log| log.metadata().ok());
            metadata.is_some_and(|metadata| metadata.len() >= size.log_length)
        };
        let mut parts = self.meta_dirs.iter().zip(&segment.sizes);
        if segment.sizes.len() == self.meta_dirs.len() && parts.all(is_complete) {
            return Ok(());
        }
        Err(io::Error::other("an undo log is missing or incomplete"))
    }
}

/// Lists the points of a replica on which no engine is running. The next one checks them further.
pub fn list_stored_points(meta_dirs: &[OwnedFd]) -> io::Result<PointList> {
    let boot = boot_id()?;
    let is_valid = |manifest: &Manifest| manifest.boot.as_ref().is_none_or(|it| *it == boot);
    let manifest = Manifest::load(meta_dirs)?.filter(is_valid);
    let segments = manifest.map_or_else(Vec::new, |manifest| manifest.segments);

    let is_listed = |point: &Point| point.cause != PointCause::Backup;
    let sizes = segments.iter().flat_map(|segment| &segment.sizes);
    Ok(PointList {
        points: Vec::from_iter(segments.iter().filter_map(|it| it.point).filter(is_listed)),
        bytes: sizes.map(|size| size.bytes).sum(),
        loss: None,
    })
}
