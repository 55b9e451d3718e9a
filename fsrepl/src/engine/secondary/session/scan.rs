//! The secondary's scan for out-of-band modifications.
//!
//! Replication continues during the scan. From the first modification found until the conflict copy
//! has been made, the secondary refuses every change. A modified object thus keeps its content and
//! its ctime, and the scan of this or a later run finds it.

use super::error::ResyncBlocked;
use super::{Secondary, SecondaryDirectory};
use crate::activity_log::RegionKey;
use crate::engine::out_of_band::ctime_scan::{Finding, Scan, Span, is_ctime_in_periods};
use crate::engine::out_of_band::markers::Marker;
use crate::engine::out_of_band::whole_object_regions;
use crate::limits::SESSION_CLOSE_TIMEOUT;
use crate::objects::{MODIFIED_OUT_OF_BAND, Objects};
use crate::preserve::conflict_copy::{self, Budget, Provenance};
use crate::replica::Compare;
use crate::replica::secondary::{RecordError, Session};
use fsrepl_types::identity::ConflictScope;
use fsrepl_types::report::EngineReason;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use uuid::Uuid;

impl Secondary {
    /// Scans `directory` for out-of-band modifications in the background, if that is necessary, and
    /// saves the modified files as a conflict copy.
    pub fn start_out_of_band_scan(
        self: &Arc<Secondary>,
        directory: &Arc<SecondaryDirectory>,
    ) -> io::Result<()> {
        let Some(spans) = directory.scan.periods_being_scanned() else {
            return Ok(());
        };
        let (secondary, directory) = (self.clone(), directory.clone());
        let thread = std::thread::Builder::new().name("ctime-scan".into());
        thread
            .spawn(move || secondary.run_startup_scan(&directory, &spans))
            .map(drop)
    }

    fn run_startup_scan(&self, directory: &SecondaryDirectory, spans: &[Span]) {
        let found = self.find_modifications(directory, spans, true);
        // The next start repeats an interrupted scan, possibly as the primary. The ctime checks
        // before each change stay enabled, because the session may still be applying operations.
        if self.stopping.load(SeqCst) {
            return;
        }
        let preserved = match found {
            Ok(findings) if findings.is_empty() => {
                Marker::Unscanned.remove_for_periods(&directory.meta_dir, spans);
                Ok(())
            }
            Ok(findings) => self
                .save_conflict_copy_of_modified_objects(directory, &findings)
                .map(|()| directory.mark_modified_objects_dirty(spans, &findings)),
            // The scan failed after finding a modification, so any other file may be modified too.
            Err(_) if directory.scan.has_findings() => self.update_identity(|identity| {
                identity.require_conflict_copy_in_next_session(ConflictScope::Everything);
                identity.require_full_resync();
            }),
            Err(_) => Ok(()),
        };
        if let Err(err) = preserved {
            tracing::error!(
                %err,
                "files modified out of band cannot be saved as a conflict copy and are not \
                 reverted; repair the file system, then run `understudy verify`"
            );
        }
        if directory.scan.has_findings() {
            self.disconnect_to_resync_out_of_band_changes();
        }
        let objects = directory.objects.lock();
        if let Some(objects) = &*objects {
            objects.stop_checking_for_out_of_band_edits();
        }
        directory.scan.finish();
    }

    /// Marks the objects that changed in `span` as dirty, so that the next session reverts them. No
    /// conflict copy is made.
    pub fn mark_out_of_band_changes_dirty(&self, directory: &SecondaryDirectory, span: Span) {
        if let Ok(findings) = self.find_modifications(directory, &[span], false)
            && !findings.is_empty()
            && !self.stopping.load(SeqCst)
        {
            if let Ok(objects) = directory.get_or_open_objects() {
                objects
                    .image_trackers
                    .drop_bases("the image may have been modified out of band");
            }
            directory.mark_modified_objects_dirty(&[span], &findings);
            self.disconnect_to_resync_out_of_band_changes();
        }
    }

    /// Runs a scan and logs its outcome.
    fn find_modifications(
        &self,
        directory: &SecondaryDirectory,
        spans: &[Span],
        is_startup: bool,
    ) -> io::Result<Vec<Finding>> {
        let mut findings = Vec::new();
        let scanned = directory.get_or_open_objects().and_then(|objects| {
            let scan = Scan {
                objects: &objects,
                spans,
                stop: &self.stopping,
                assigns_ids: false,
                is_startup,
            };
            Ok(scan.run(|finding| {
                if is_startup {
                    directory.scan.record_modification_found();
                }
                findings.push(finding);
            })?)
        });
        match &scanned {
            Ok(found) if found.changed > 0 => tracing::warn!(
                files = found.changed,
                examples = found.paths.join(", "),
                "files were modified while replication was stopped; the next resync reverts them"
            ),
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "the scan for files modified out of band was aborted")
            }
        }
        scanned.map(|_| findings)
    }

    /// Makes a conflict copy of objects that were modified out of band, before a resync reverts
    /// them. If that fails, the resync is blocked until a copy succeeds or is waived.
    ///
    /// # Errors
    /// The copy failed, and the need for it could not be recorded on disk either. The objects must
    /// not be reverted.
    fn save_conflict_copy_of_modified_objects(
        &self,
        directory: &SecondaryDirectory,
        findings: &[Finding],
    ) -> Result<(), RecordError> {
        let copy = || {
            let objects = directory.get_or_open_objects()?;
            let provenance = Provenance {
                shared_id: None,
                generation: Uuid::nil(),
                session: None,
                after_power_cut: false,
                after_split_brain: false,
                reason: "these files were modified while replication was stopped, and the resync \
                     reverted them",
            };
            let budget = Budget::from_free_space(&directory.root)?;
            // Select by inode number, because a new replication session may discard the object IDs
            // meanwhile.
            let inodes = findings.iter().map(|finding| (finding.inode, finding.kind));
            conflict_copy::save_inodes_as_conflict_copy(
                &objects,
                &directory.meta_dir,
                inodes,
                provenance,
                budget,
            )
        };
        let Err(err) = copy() else { return Ok(()) };
        tracing::error!(%err, "cannot make a conflict copy of files modified out of band");
        // A copy of the current session may have selected its objects before these are dirty.
        self.update_identity(|identity| {
            identity.require_conflict_copy_in_next_session(ConflictScope::Changes)
        })
    }

    /// Ends the session, so that the next one covers the new dirty regions, and waits until it
    /// applies no more operations.
    fn disconnect_to_resync_out_of_band_changes(&self) {
        if let Some(session) = self.active_session() {
            let reason = "the directory was modified while replication was stopped";
            session.close_with_reason(reason.into(), EngineReason::ModifiedOutOfBand);
            session.wait_for_end(SESSION_CLOSE_TIMEOUT);
        }
    }

    pub(super) fn active_session(&self) -> Option<Arc<Session>> {
        self.current.lock().as_ref()?.active_session.clone()
    }
}

impl SecondaryDirectory {
    /// While the startup scan is running, checks each object's ctime before it is changed, and
    /// refuses all changes once an out-of-band modification has been found.
    pub(super) fn start_checking_for_out_of_band_edits(&self, objects: &Objects) {
        let Some(spans) = self.scan.periods_being_scanned() else {
            return;
        };
        let scan = self.scan.clone();
        objects.start_checking_for_out_of_band_edits(move |_, stat| {
            if is_ctime_in_periods(&spans, stat) {
                scan.record_modification_found();
            }
            if scan.has_findings() {
                Err(MODIFIED_OUT_OF_BAND)
            } else {
                Ok(())
            }
        });
    }

    /// Delays the resync until the end of the startup scan if a modification has been found, or if
    /// the resync compares everything and therefore takes longer than the scan anyway.
    ///
    /// # Errors
    /// The session ended first.
    pub(super) fn wait_for_scan(
        &self,
        session: &Session,
        compare: Compare,
    ) -> Result<(), ResyncBlocked> {
        let may_overlap = compare == Compare::Changed && !self.scan.has_findings();
        if may_overlap || self.scan.wait(|| session.end_cause().is_none()) {
            return Ok(());
        }
        Err(ResyncBlocked::ScanUnfinished)
    }

    fn mark_modified_objects_dirty(&self, spans: &[Span], findings: &[Finding]) {
        let keys: Vec<RegionKey> = findings
            .iter()
            .flat_map(|finding| whole_object_regions(finding.dirty.0, finding.dirty.1))
            .collect();
        // Hold the lock, because a session that reaches sync in the meantime would clear the
        // activity log, including these regions.
        let mut out_of_band_keys = self.out_of_band_keys.lock();
        out_of_band_keys.clone_from(&keys);
        // If this node is promoted before the modifications are undone, it sends them to the peer.
        let marked = Marker::Modified
            .create_for_periods(&self.meta_dir, spans)
            .map_err(io::Error::from)
            .and_then(|()| {
                self.activity_log
                    .begin_op()
                    .mark_regions_dirty(keys.into_iter())
            });
        match marked {
            Ok(()) => Marker::Unscanned.remove_for_periods(&self.meta_dir, spans),
            Err(error) => tracing::error!(
                %error,
                "failed to record the out-of-band modifications in the activity log"
            ),
        }
    }
}
