//! Prepares volumes and large files for a session, and records their state afterwards.

use super::directory::CopyAttempt;
use super::error::ResyncBlocked;
use super::{AdmittedDirectory, Secondary, SecondaryDirectory};
use crate::limits::SESSION_CLOSE_TIMEOUT;
use crate::objects::{MODIFIED_OUT_OF_BAND, Objects};
use crate::preserve::conflict_copy;

impl Secondary {
    /// Activates the conflict copies that save blocks, and reserves the space of a thick volume.
    pub(super) fn prepare_image(
        &self,
        directory: &SecondaryDirectory,
        admitted: &AdmittedDirectory,
        objects: &Objects,
    ) -> Result<(), ResyncBlocked> {
        let is_volume = objects.provisioning().is_some();
        // A copy that the primary has requested may have been suspended before it is listed.
        let lock_request = || {
            let guard = directory
                .preserved_request
                .try_lock_for(SESSION_CLOSE_TIMEOUT);
            guard.ok_or(ResyncBlocked::MoreToCopy)
        };
        let _request_guard = is_volume.then(lock_request).transpose()?;
        let resumed = conflict_copy::resume_image_copies(objects, &directory.meta_dir);
        if matches!(*directory.copy_attempt.lock(), CopyAttempt::Waived) {
            objects.image_trackers.end_protection();
        }
        if !is_volume && resumed.is_ok() && !objects.image_trackers.has_failed() {
            return Ok(());
        }
        self.attempt_conflict_copy(directory, || {
            resumed?;
            Ok(objects.image_trackers.check_last_failure(objects.root())?)
        })?;
        objects.reserve_image().map_err(|err| match err {
            MODIFIED_OUT_OF_BAND => ResyncBlocked::MoreToCopy,
            err => ResyncBlocked::ReserveImage {
                path: directory.path.clone(),
                mebibytes: admitted
                    .volume
                    .map_or(0, |volume| volume.size.div_ceil(1 << 20)),
                err,
            },
        })
    }
}

impl SecondaryDirectory {
    /// Records that the resync has replaced all unique data in the image.
    pub(super) fn end_image_protection(&self) {
        // A running scan may have made a conflict copy for the next resync.
        let objects = self.objects.lock().clone();
        if let Some(objects) = objects
            && !(self.scan.has_findings() && self.scan.periods_being_scanned().is_some())
        {
            objects.image_trackers.end_protection();
        }
    }
}
