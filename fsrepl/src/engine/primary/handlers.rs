//! The primary's handlers for requests on the control socket.

use super::flush::flush_all_writes;
use super::supervise::{PrimaryDirectory, PrimaryShared};
use super::verify_job::VerifyJob;
use super::write_probe::WriteProbe;
use crate::engine::control::api::{
    AddressedRequest, ConflictCopies, DONE, EngineView, Lag, MergeResponses, PeerPagesResponse,
    RecordResponse, Request, Resync, ResyncPhase, SCHEMA, Status, Suspension, UNREADABLE_PAGES,
    VerifyRequest, VerifyStopped, WaiveResponse, encode_response,
};
use crate::engine::control::api::{CHANGE_WAIT, RELAXED_DISKS};
use crate::engine::control::conflict_commands::{self, CopyLocation};
use crate::engine::control::estimate::{Estimate, estimate_resync};
use crate::engine::control::responses::{
    build_metadata_update_error, build_role_independent_engine_view, build_role_independent_status,
    clamp_watch_timeout, list_directory_states, list_status_by_directory, measure_free_space,
};
use crate::engine::options::{FenceEvent, select_directories};
use crate::engine::points;
use crate::engine::preconditions::{OpenDirectory, check_directory};
use crate::engine::volume::Volume;
use crate::replica::primary::Mode;
use fsrepl_types::identity::{IdentityChange, Role};
use fsrepl_types::report::{EngineReason, Failure, FailureKind, State};
use serde_json::Value;
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

fn read_resync_progress(shared: &PrimaryShared) -> Option<Resync> {
    let progress = shared.progress.lock();
    let progress = progress.as_ref()?;
    let get = |value: &std::sync::atomic::AtomicU64| value.load(Relaxed);
    Some(Resync {
        phase: if progress.is_comparing_names.load(Relaxed) {
            ResyncPhase::Names
        } else {
            ResyncPhase::Content
        },
        bytes_total: get(&progress.bytes.0),
        bytes_done: get(&progress.bytes.1),
        bytes_sent: get(&progress.bytes.2),
        files_total: get(&progress.files.0),
        files_done: get(&progress.files.1),
        rate_bytes_per_second: progress.bytes_per_second(),
        eta_seconds: progress.estimate_remaining_seconds(),
    })
}

pub(crate) fn handle_primary_request(
    shared: &Arc<PrimaryShared>,
    probes: &WriteProbe,
    addressed: AddressedRequest,
) -> Result<Value, Failure> {
    let options = &shared.options;
    let selected = select_directories(
        &options.name,
        &options.directories,
        addressed.directory.as_deref(),
    )?;
    let directories = || selected.iter().map(|&index| &shared.directories[index]);
    match addressed.request {
        Request::Status {} => encode_response(build_status(shared, &selected)),
        Request::Watch { seen, wait_ms } => encode_response(wait_for_status_change(
            shared,
            seen,
            clamp_watch_timeout(wait_ms),
        )),
        Request::Record { change } => encode_response(record_identity_change(shared, &change)?),
        Request::Fence {} => {
            tracing::warn!(
                "this node has been fenced: all file system requests now fail with an error"
            );
            shared.fence();
            shared
                .options
                .send_fence_event(FenceEvent::RequestedByDaemon);
            encode_response(DONE)
        }
        Request::Retire {} => {
            shared
                .primary
                .drain_write_behind(crate::limits::RETIRE_DRAIN_TIMEOUT);
            shared.fence();
            shared
                .options
                .send_fence_event(FenceEvent::RequestedByDaemon);
            // The identity's lock may be held by a thread that is blocked on a disk.
            encode_response(RecordResponse {
                schema: SCHEMA,
                identity: shared.identity.last_stored(),
            })
        }
        Request::Health { delay_ms } => {
            encode_response(probes.measure_after(shared, clamp_watch_timeout(delay_ms)))
        }
        Request::ProbeSecondary { wait_ms } => {
            if !probes.probe_secondary(shared, clamp_watch_timeout(wait_ms)) {
                return Err(Failure::new(
                    FailureKind::TimedOut,
                    "cannot confirm that the disks of the secondary work",
                    "it has not flushed a probe in time",
                    "check the disks of the secondary",
                ));
            }
            encode_response(DONE)
        }
        Request::ConnectNow {} => {
            shared.retry.set();
            encode_response(DONE)
        }
        Request::Sync {} => encode_response(flush_all_writes(shared)?),
        Request::Grow(request) => encode_response(select_volume(shared, &selected)?.grow(request)?),
        Request::CheckStorage {} => {
            for directory in directories() {
                let open = OpenDirectory {
                    root: directory.objects().root(),
                    meta_dir: directory.meta_dir.as_fd(),
                };
                check_directory(&directory.options.path, &open)?;
            }
            encode_response(DONE)
        }
        Request::FreeSpace {} => encode_response(measure_free_space(
            &shared.directories[selected[0]].meta_dir,
        )?),
        Request::Estimate {} => {
            let estimate = |directory: &PrimaryDirectory| {
                let dirty = directory.activity_log.dirty_regions();
                (
                    directory.options.name.clone(),
                    estimate_resync(directory.objects(), &dirty, |id, region, blocks| {
                        directory.activity_log.list_dirty_blocks(id, region, blocks)
                    }),
                )
            };
            encode_response(Estimate::merge_if_several(
                directories().map(estimate).collect(),
            ))
        }
        Request::Resync { full: true } => {
            super::verify::start_verify_job(shared, VerifyRequest::full_resync(), &selected)
                .and(encode_response(DONE))
        }
        Request::Resync { full: false } => {
            shared
                .primary
                .disconnect_peer("a resync was requested", EngineReason::ResyncRequested);
            // Without a session, the next attempt would otherwise wait for the reconnect backoff.
            shared.page_hold.lock().release();
            shared.retry.set();
            encode_response(DONE)
        }
        Request::AcceptPeerPages { dry_run } => encode_response(PeerPagesResponse {
            schema: SCHEMA,
            ranges: shared.accept_peer_pages(&selected, dry_run),
        }),
        Request::ListConflictCopies {} => encode_response(list_conflict_copies(shared, &selected)),
        Request::ExportConflictCopy { id, to } => encode_response(conflict_commands::export_copy(
            &list_copy_locations(shared),
            &id,
            &to,
        )?),
        Request::RemoveConflictCopy { id } => {
            let removed = conflict_commands::remove_copy(&list_copy_locations(shared), &id);
            shared.status.notify_watchers();
            encode_response(removed?)
        }
        Request::WaivePreservation { .. } => encode_response(WaiveResponse {
            schema: SCHEMA,
            waived: false,
            snapshot: false,
            at_risk: Vec::new(),
        }),
        Request::Verify(request) => {
            encode_response(super::verify::start_verify_job(shared, request, &selected)?)
        }
        Request::VerifyPoll {} => encode_response(shared.verify.status(&selected)?),
        Request::VerifyStop {} => encode_response(VerifyStopped {
            schema: SCHEMA,
            stopped: shared.verify.request_stop(),
        }),
        Request::ListPoints {} => encode_response(shared.points.list()),
        Request::MakePoint { cause } => encode_response(points::make_point(&**shared, cause)?),
        Request::FreezePoint { id } => encode_response(points::freeze(&**shared, Some(id), None)?),
        Request::Quiesce {} | Request::RestoreSnapshot { .. } | Request::Freeze { .. } => {
            Err(Failure::new(
                FailureKind::Refused,
                "this operation applies only to a secondary",
                "this node is the primary",
                "run the command on the secondary",
            ))
        }
    }
}

fn select_volume<'a>(shared: &'a PrimaryShared, selected: &[usize]) -> Result<&'a Volume, Failure> {
    let directory = &shared.directories[selected[0]];
    let volume = directory.volume.as_deref().filter(|_| selected.len() == 1);
    volume.ok_or_else(|| {
        Failure::new(
            FailureKind::Usage,
            format!("cannot grow {}", directory.options.name),
            "it is not a volume",
            "see `understudy volume list`",
        )
    })
}

fn list_copy_locations(shared: &PrimaryShared) -> Vec<CopyLocation<'_>> {
    shared
        .directories
        .iter()
        .map(|directory| CopyLocation {
            options: &directory.options,
            meta_dir: Some(&directory.meta_dir),
        })
        .collect()
}

fn list_conflict_copies(shared: &PrimaryShared, selected: &[usize]) -> ConflictCopies {
    let last_sync = shared.identity.lock().last_sync.clone();
    let list = |&index: &usize| {
        let PrimaryDirectory {
            options, meta_dir, ..
        } = &shared.directories[index];
        let copies = ConflictCopies {
            schema: SCHEMA,
            conflict_copies: conflict_commands::list_copies(meta_dir, &options.path),
            last_sync: last_sync.clone(),
            ..ConflictCopies::default()
        };
        (options.name.clone(), copies)
    };
    ConflictCopies::merge_if_several(selected.iter().map(list).collect())
}

fn wait_for_status_change(shared: &Arc<PrimaryShared>, seen: u64, timeout: Duration) -> EngineView {
    let version = shared.status.wait_for_change(seen, timeout);
    // Read the I/O suspension before the state, because the state changes before the suspended
    // replies are released.
    let suspension = shared
        .suspension
        .lock()
        .as_ref()
        .map(|(since, reason)| Suspension {
            seconds: since.elapsed().as_secs_f64(),
            reason: reason.clone(),
        });
    let (line, since) = shared.status.get();
    let (backlog, age) = shared.primary.backlog();
    let congested = line.state == State::Prim && shared.primary.is_congested();
    let all: Vec<usize> = (0..shared.directories.len()).collect();
    let resync_failure = shared.resync_failure.lock().current();
    let verified = shared.verify.list_outcomes();
    let differences: u64 = verified.values().map(|outcome| outcome.differences).sum();
    let has_earlier_differences = shared
        .directories
        .iter()
        .any(|directory| directory.has_earlier_differences.load(SeqCst));

    let mut view = EngineView {
        congestion: congested.then_some(Lag {
            bytes: backlog.bytes,
            seconds: age.as_secs_f64(),
        }),
        flush_failed: shared.has_failed_flush(),
        points: points::summarize(&shared.points),
        disk_errors: BTreeMap::from_iter(shared.directories.iter().filter_map(|directory| {
            Some((
                directory.options.name.clone(),
                directory.objects().disk_errors.report()?,
            ))
        })),
        unrepaired_differences: differences.max(has_earlier_differences.into()),
        verified,
        verify_failed: shared.verify.has_job(VerifyJob::has_read_error),
        verifying_automatically: shared
            .verify
            .has_job(|job| job.is_running() && job.request.automatic),
        verifying: shared
            .verify
            .has_job(|job| job.is_running() && !job.request.automatic),
        role: Role::Primary.into(),
        serving: shared.mounted.load(SeqCst),
        is_mount_disconnected: shared.is_mount_disconnected.load(SeqCst),
        unmounted: shared.unmounted.get().cloned(),
        session: shared.primary.connected_session_epoch().is_some(),
        transport: shared.primary.transport(),
        in_sync: shared.primary.mode() == Mode::Mirror && line.state == State::Prim,
        is_retired: shared.fenced.load(SeqCst),
        suspension,
        notices: shared.status.notices(),
        conflict_copies: conflict_commands::summarize_newest_copies(
            list_conflict_copies(shared, &all).conflict_copies,
        ),
        resync_failure,
        resync: read_resync_progress(shared),
        identity: Some(shared.identity.lock().clone()),
        ..build_role_independent_engine_view(version, line, since)
    };
    view.directories = list_directory_states(&view, &shared.options.directories);
    if let Some(directory) = view
        .directories
        .get_mut(shared.resync_directory.load(SeqCst))
    {
        directory.resync.clone_from(&view.resync);
    }
    view
}

/// Durably records an identity change requested by the cluster.
fn record_identity_change(
    shared: &Arc<PrimaryShared>,
    change: &IdentityChange,
) -> Result<RecordResponse, Failure> {
    if change.ends_session() && !shared.fenced.load(SeqCst) {
        let hint = "stop the application and the replication engine first";
        return Err(Failure::new(
            FailureKind::Refused,
            "cannot mark this node's data as superseded by the other node's",
            "this node is still the primary",
            hint,
        ));
    }
    let mut identity = shared.identity.lock();
    if !identity.apply(change)? {
        return Err(build_metadata_update_error(
            "the update is obsolete, because the connection or the data generation has changed",
        ));
    }
    shared.status.notify_watchers();
    Ok(RecordResponse {
        schema: SCHEMA,
        identity: Some(identity.clone()),
    })
}

/// Returns the status of the `selected` directories.
fn build_status(shared: &Arc<PrimaryShared>, selected: &[usize]) -> Status {
    let (line, since) = shared.status.get();
    let (seq, acked) = shared.primary.assigned_and_acked_seq();
    let (backlog, age) = shared.primary.backlog();

    let counters = &shared.primary.counters;
    let counters = [
        ("sequence", seq),
        ("acknowledged", acked),
        ("operations_sent", counters.operations.load(Relaxed)),
        ("bytes_sent", counters.bytes.load(Relaxed)),
        (
            crate::engine::control::api::SECONDARY_FAILURES,
            counters.secondary_failures.load(Relaxed),
        ),
        ("on_way_operations", backlog.operations as u64),
        ("lag_bytes", backlog.bytes),
        ("lag_milliseconds", age.as_millis() as u64),
        (CHANGE_WAIT, shared.primary.change_wait().as_millis() as u64),
        (RELAXED_DISKS, crate::io::throttling::count_relaxed_disks()),
    ];
    let mut counters: BTreeMap<_, _> = counters.map(|(key, count)| (key.to_owned(), count)).into();
    for directory in selected.iter().map(|&index| &shared.directories[index]) {
        let activity_log = directory.activity_log.counters();
        for (key, count) in [
            ("objects", directory.objects().table.len() as u64),
            ("disk_errors", directory.objects().disk_errors.count()),
            ("activity_log_flushes", activity_log.flushes),
            ("activity_log_hits", activity_log.active_hits),
            ("activity_log_slots", activity_log.slots_used),
        ] {
            *counters.entry(key.to_owned()).or_default() += count;
        }
    }
    let unreadable_pages = shared.page_hold.lock().count_blocking(selected);
    if unreadable_pages > 0 {
        counters.insert(UNREADABLE_PAGES.to_owned(), unreadable_pages as u64);
    }
    let is_resyncing = selected.contains(&shared.resync_directory.load(SeqCst));
    let generation = shared.identity.lock().current;
    let (commit, commit_histograms) = crate::latency::report();
    Status {
        commit,
        commit_histograms,
        name: shared.options.name.clone(),
        role: Role::Primary.into(),
        directory: shared.directories[selected[0]].options.path.clone(),
        peer: shared.options.peer_label(),
        transport: shared.primary.transport(),
        generation: Some(generation),
        ack: Some(shared.options.ack.into()),
        resync: read_resync_progress(shared).filter(|_| is_resyncing),
        verify: shared.verify.summary(selected),
        conflict_copies: list_conflict_copies(shared, selected).conflict_copies,
        volumes: selected
            .iter()
            .filter_map(|&index| shared.directories[index].volume.as_ref()?.status())
            .collect(),
        counters,
        by_directory: list_status_by_directory(&shared.options.directories, selected, |index| {
            build_status(shared, &[index])
        }),
        ..build_role_independent_status(line, since)
    }
}
