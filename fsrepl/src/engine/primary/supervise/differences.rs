//! Records on both nodes where a verify has found the copies to differ, so that no resync
//! overwrites those regions without a conflict copy.
//!
//! The primary records its findings while the verify runs, and tells the secondary at the end. It
//! repeats that before a resync of those objects, because the verify may have been interrupted, and
//! because its handshake does not cover the latest writes.

use super::{BulkClient, PrimaryDirectory, PrimaryShared};
use crate::activity_log::DirtySet;
use crate::engine::control::api::VerifyPhase;
use crate::engine::out_of_band::CopyRequestError;
use crate::engine::records::differences;
use crate::op::{KnownDifferences, Query, QueryRequest, QueryResult};
use crate::resync::{BulkChannel, BulkError};

/// Adds the findings of a running verify to those of earlier ones.
pub(crate) fn add_findings(shared: &PrimaryShared, directory: usize, regions: &DirtySet) {
    let earlier = differences::load(&shared.directories[directory].meta_dir);
    let merged = KnownDifferences::new(regions).merge(earlier);
    replace_on_primary(shared, directory, Some(merged));
}

/// Replaces this node's record. A failure is logged, because the verify must still list its
/// findings, and the secondary's record may protect them.
pub(crate) fn replace_on_primary(
    shared: &PrimaryShared,
    directory: usize,
    known: Option<KnownDifferences>,
) {
    // The regions name object IDs, which survive a crash only after a checkpoint. One covers all
    // objects that a running verify can still report.
    let durable = shared.directories[directory]
        .objects()
        .table
        .id_high_water();
    let has_new_id = |known: &KnownDifferences| {
        let regions = known.decode_regions(durable);
        regions.keys().any(|key| key.object_id_range().0 > durable)
    };
    if known.as_ref().is_some_and(has_new_id) {
        shared.primary.checkpoints.due.set();
    }

    if let Err(err) = differences::store(&shared.directories[directory].meta_dir, known) {
        tracing::error!(
            %err,
            "failed to record the result of the verify; check the disk, and save any differing \
             files with `understudy verify --preserve`"
        );
    }
}

/// Replaces the secondary's record. After a failure, it keeps its previous record, and
/// [`request_conflict_copy`] adds any new findings.
pub(crate) fn replace_on_secondary(
    shared: &PrimaryShared,
    directory: usize,
    known: Option<KnownDifferences>,
) {
    let index = shared.directories[directory].stream.index();
    let Some(mut bulk) = shared.bulk.lock().as_ref().map(|bulk| bulk.share(index)) else {
        return;
    };
    if let Err(err) = send_request(&mut bulk, QueryRequest::RecordDifferences(known)) {
        tracing::warn!(%err, "failed to record the result of the verify on the secondary");
    }
}

/// Makes the secondary save its version of the known differences, if a resync of `dirty` may
/// overwrite them.
pub(super) fn request_conflict_copy(
    shared: &PrimaryShared,
    directory: &PrimaryDirectory,
    dirty: &DirtySet,
    bulk: &mut BulkClient,
) -> Result<(), CopyRequestError> {
    // A repair has made its own conflict copy, unless the operator has waived that.
    let index = usize::from(directory.stream.index());
    let is_repairing = shared
        .verify
        .has_job(|job| job.directory == index && job.state.lock().phase == VerifyPhase::Repairing);
    if is_repairing {
        return Ok(());
    }
    let known = differences::load(&directory.meta_dir);
    let Some(known) = known.filter(|known| known.overlaps(dirty)) else {
        return Ok(());
    };

    let known = KnownDifferences {
        conflict_copy: None,
        ..known
    };
    send_request(bulk, QueryRequest::PreserveDifferences(known))
}

/// Sends a request and waits for its result. It is omitted for a secondary that runs 0.1.0, which
/// would close the connection.
fn send_request(bulk: &mut BulkClient, request: QueryRequest) -> Result<(), CopyRequestError> {
    if !bulk.can_record_differences()? {
        return Ok(());
    }
    bulk.send(&Query { number: 0, request }, 0)?;
    match bulk.receive()?.result {
        QueryResult::DifferencesRecorded(outcome) => {
            outcome.map_err(|reason| CopyRequestError::Secondary { reason })
        }
        _ => Err(BulkError::UnexpectedResponse.into()),
    }
}
