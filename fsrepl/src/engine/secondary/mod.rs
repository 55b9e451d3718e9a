//! The lifecycle of a secondary: startup, replicating from a primary, and shutdown.

mod listen;
mod session;

use super::control;
use super::control::api::{
    AddressedRequest, ConflictCopies, DONE, EngineView, MergeResponses, PendingCopy,
    RecordResponse, Request, RestoreResponse, SCHEMA, Status, VerifyRequest, WaiveResponse,
    encode_response,
};
use super::control::conflict_commands::{self, CopyLocation};
use super::control::responses;
use super::disk_probe::DiskProbes;
use super::mount::guard::{MountGuard, ReadOnlyCover};
use super::mount::{cover_backing_dirs, load_replica_metadata, open_backing_dirs};
use super::options::{EngineResult, Listen, ReceiveOptions, select_directories};
use super::out_of_band::ctime_scan;
use super::points;
use super::preconditions::check_reopening;
use super::records::registry::Registry;
use super::startup_probe;
use super::stop::{StopReason, StopSignal};
use crate::io::throttling::{ThrottlingWatch, count_relaxed_disks};
use fsrepl_types::identity::Role;
use fsrepl_types::report::{EngineEvent, EngineReason, Failure, FailureKind, Reporter};
use listen::start_listener;
use rustix::fd::AsFd;
use serde_json::Value;
use session::{Secondary, SecondaryDirectory};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) fn build_receive_failure(dir: &Path, err: impl Into<std::io::Error>) -> Failure {
    Failure::from_io(
        format!(
            "cannot use {} as the secondary's replicated directory",
            dir.display()
        ),
        &err.into(),
        "",
    )
}

/// Runs a secondary until it is asked to stop.
pub fn run(options: ReceiveOptions, report: Reporter) -> EngineResult {
    let is_clustered = matches!(options.listen, Listen::FromDaemon(_));
    let trees = open_backing_dirs(&options.directories, is_clustered, &report)?;
    let stop = StopSignal::install_handlers()
        .map_err(|err| build_receive_failure(trees[0].path(), err))?;
    let startup_health = match options.listen {
        Listen::FromDaemon(_) => {
            let run = &options.dirs.run;
            startup_probe::serve_health_requests(run, &options.name, &options.directories, &trees)
        }
        Listen::Address(_) => None,
    };
    let registry = Registry::new(&options.dirs.state);
    let (store, identity) =
        load_replica_metadata(&options.name, &options.directories, &trees, &registry)?;
    if is_clustered {
        cover_backing_dirs(&options.directories, &trees)?;
    }
    let (mut directories, mut guards) = (Vec::new(), Vec::new());
    for (index, tree) in trees.iter().enumerate() {
        let directory =
            SecondaryDirectory::open(&options.directories, index, tree, identity.as_ref())
                .map_err(|err| build_receive_failure(tree.path(), err))?;
        directories.push(Arc::new(directory));
        let relocation_path = options.dirs.relocation_path(&options.name, index);
        guards.push(Arc::new(MountGuard::install(
            tree.mount_point(),
            relocation_path,
        )?));
        super::mount::volume::protect_mount_point(&options.directories[index])?;
    }
    let secondary = Secondary::new(
        options.clone(),
        directories,
        store,
        identity,
        registry,
        report.clone(),
    )
    .and_then(|secondary| points::spawn_threads(&secondary).map(|()| secondary))
    .map_err(|err| build_receive_failure(trees[0].path(), err))?;
    for (directory, guard) in secondary.directories.iter().zip(&guards) {
        directory
            .disk_errors
            .set_listener(secondary.status.create_notifier());
        secondary
            .start_out_of_band_scan(directory)
            .and_then(|()| spawn_read_only_mount_watchdog(guard, directory, &secondary, &stop))
            .map_err(|err| build_receive_failure(&directory.path, err))?;
    }
    let probed = secondary
        .directories
        .iter()
        .map(|directory| (&*directory.options.path, &directory.meta_dir));
    let probes =
        DiskProbes::new(probed).map_err(|err| build_receive_failure(trees[0].path(), err))?;
    let control_secondary = secondary.clone();
    let control = control::ControlServer::start(&options.dirs.run, &options.name, move |request| {
        handle_request(&control_secondary, &probes, request)
    });
    drop(startup_health);
    let roots = trees.iter().map(AsFd::as_fd);
    let _throttling = ThrottlingWatch::start(roots, !options.keeps_throttling);
    let outcome = control.and_then(|control| {
        let outcome = serve_until_stopped(&options, &secondary, &stop, &report);
        drop(control);
        outcome
    });
    let release = |(directory, guard): (&Arc<SecondaryDirectory>, &Arc<MountGuard>)| {
        // Without a cluster, the directory becomes writable even after a failure.
        if outcome.is_ok() || !is_clustered {
            ctime_scan::record_clean_stop(&directory.meta_dir)
                .map_err(|err| build_receive_failure(&directory.path, err))?;
        }
        guard.stop_guarding();
        // In a cluster, only the daemon removes the write protection.
        if is_clustered {
            return Ok(());
        }
        for holder in ReadOnlyCover::remove_all(trees[directory.index].mount_point())? {
            report(EngineEvent::Notice(format!(
                "{holder} still has {} open through the read-only mount",
                directory.options.path.display()
            )));
        }
        Ok(())
    };
    // Release every directory even if one fails.
    let released: Vec<EngineResult> = secondary
        .directories
        .iter()
        .zip(&guards)
        .map(release)
        .collect();
    released.into_iter().collect::<EngineResult>().and(outcome)
}

/// Starts the thread that restores the read-only mounts over the replica's directory whenever they
/// are removed.
fn spawn_read_only_mount_watchdog(
    guard: &Arc<MountGuard>,
    directory: &Arc<SecondaryDirectory>,
    secondary: &Arc<Secondary>,
    stop: &StopSignal,
) -> std::io::Result<()> {
    let (notify_secondary, scan_secondary, wake, dir) = (
        secondary.clone(),
        secondary.clone(),
        stop.sender(),
        directory.path.clone(),
    );
    let scanned = directory.clone();
    // Scan for out-of-band modifications whenever the directory was left writable. No conflict copy
    // is made, because the scan cannot distinguish them from changes that were recently replicated
    // from the primary.
    let scan_requests = ctime_scan::spawn_scanner(directory.meta_dir.try_clone()?, move |span| {
        scan_secondary.mark_out_of_band_changes_dirty(&scanned, span)
    })?;
    // Without its mount point, a volume would appear ready until a takeover fails.
    let options = directory.options.clone();
    let check_volume = move || super::mount::volume::restore_mount_point(&options);
    guard.spawn_watcher_with(
        crate::limits::MOUNT_CHECK_INTERVAL,
        check_volume,
        move |found| match found {
            Ok(found) => {
                notify_secondary
                    .status
                    .add_notice(found.describe(&dir, false), EngineReason::MountRestored);
                if found.was_exposed {
                    // If a scan is already queued, it starts later than this event and covers it.
                    let _ = scan_requests.try_send(Instant::now());
                }
            }
            Err(failure) => drop(wake.send(StopReason::Fatal(failure))),
        },
    )
}

fn serve_until_stopped(
    options: &ReceiveOptions,
    secondary: &Arc<Secondary>,
    stop: &StopSignal,
    report: &Reporter,
) -> EngineResult {
    let listening = start_listener(secondary.clone()).map_err(|err| {
        let (operation, hint) = match &options.listen {
            Listen::Address(address) => (
                format!("cannot listen on {address}"),
                "specify an address of this node and a free port with --listen",
            ),
            Listen::FromDaemon(_) => (
                "cannot create the socket that receives replication connections from the daemon"
                    .to_owned(),
                "make sure that the daemon's run directory exists and is writable",
            ),
        };
        Failure::new(FailureKind::Failed, operation, err.to_string(), hint)
    })?;
    report(EngineEvent::Ready);
    secondary.status.report_current_state();
    let wake = loop {
        if let Some(wake) = stop.wait(Duration::from_secs(3600)) {
            break wake;
        }
    };
    secondary.stop();
    listening.stop();
    secondary.prepare_for_exit();
    secondary.close_points();
    match wake {
        StopReason::Terminate => Ok(()),
        StopReason::Fatal(failure) => Err(failure),
    }
}

fn handle_request(
    secondary: &Arc<Secondary>,
    probes: &DiskProbes,
    addressed: AddressedRequest,
) -> Result<Value, Failure> {
    let options = &secondary.options;
    let selected = select_directories(
        &options.name,
        &options.directories,
        addressed.directory.as_deref(),
    )?;
    let primary_only = |operation: &str, advice: &str| {
        Err(Failure::new(
            FailureKind::Refused,
            operation,
            "this node is the secondary",
            advice,
        ))
    };
    match addressed.request {
        Request::Status {} => encode_response(build_status(secondary, &selected)),
        Request::Watch { seen, wait_ms } => encode_response(wait_for_status_change(
            secondary,
            seen,
            responses::clamp_watch_timeout(wait_ms),
        )),
        Request::Health { delay_ms } => {
            encode_response(probes.measure_after(responses::clamp_watch_timeout(delay_ms)))
        }
        Request::Quiesce {} => {
            let failed = |reason: String| {
                Failure::new(
                    FailureKind::Failed,
                    "cannot close the replication connection to the primary",
                    reason,
                    "stop the module on this node",
                )
            };
            secondary
                .quiesce_replication()
                .map_err(|err| failed(err.to_string()))?;
            encode_response(DONE)
        }
        Request::Record { change } => {
            let identity = Some(
                secondary
                    .apply_identity_change(&change)
                    .map_err(|err| responses::build_metadata_update_error(&err.to_string()))?,
            );
            encode_response(RecordResponse {
                schema: SCHEMA,
                identity,
            })
        }
        Request::ListConflictCopies {} => {
            encode_response(list_conflict_copies(secondary, &selected))
        }
        Request::ExportConflictCopy { id, to } => encode_response(conflict_commands::export_copy(
            &list_copy_locations(secondary),
            &id,
            &to,
        )?),
        Request::RemoveConflictCopy { id } => {
            let removed = conflict_commands::remove_copy(&list_copy_locations(secondary), &id);
            secondary.status.notify_watchers();
            encode_response(removed?)
        }
        Request::RestoreSnapshot { dry_run } => encode_response(RestoreResponse {
            schema: SCHEMA,
            dry_run,
            restored: secondary.restore_snapshot(dry_run)?,
        }),
        // One request waives only the obstacle that the status reports.
        Request::WaivePreservation { dry_run } if secondary.waive_snapshot(dry_run) => {
            encode_response(WaiveResponse {
                schema: SCHEMA,
                waived: true,
                snapshot: true,
                at_risk: Vec::new(),
            })
        }
        Request::WaivePreservation { dry_run } => encode_response(WaiveResponse {
            schema: SCHEMA,
            snapshot: false,
            // Skipping the conflict copy affects all directories, so list them all.
            at_risk: options
                .directories
                .iter()
                .filter(|_| dry_run && has_pending_conflict_copy(secondary))
                .filter_map(|directory| conflict_commands::measure_data_at_risk(&directory.path))
                .collect(),
            waived: secondary.waive_conflict_copy(dry_run).map_err(|err| {
                err.into_failure(
                    "cannot record the decision to skip the conflict copy",
                    "check the file system of the directory",
                )
            })?,
        }),
        Request::CheckStorage {} => {
            let directories = secondary.directories.iter();
            let open = Vec::from_iter(directories.map(|directory| directory.as_open()));
            check_reopening(
                &options.name,
                &options.directories,
                &open,
                &options.dirs.state,
            )?;
            encode_response(DONE)
        }
        Request::FreeSpace {} => encode_response(responses::measure_free_space(
            &secondary.directories[selected[0]].meta_dir,
        )?),
        Request::ListPoints {} => encode_response(secondary.points.list()),
        Request::MakePoint { cause } => encode_response(points::make_point(&**secondary, cause)?),
        Request::FreezePoint { id } => {
            encode_response(points::freeze(&**secondary, Some(id), None)?)
        }
        Request::Freeze { max_bytes } => {
            encode_response(points::freeze(&**secondary, None, max_bytes)?)
        }
        Request::Grow(_) => {
            primary_only("cannot grow the volume", "run the command on the primary")
        }
        Request::Sync {} => primary_only(
            "cannot flush the writes to disk",
            "run the command on the primary, which flushes both nodes",
        ),
        Request::Verify(VerifyRequest { full: false, .. })
        | Request::VerifyPoll {}
        | Request::VerifyStop {} => primary_only(
            "cannot verify",
            "run the command on the primary, which performs the comparison",
        ),
        Request::Estimate {}
        | Request::Resync { .. }
        | Request::AcceptPeerPages { .. }
        | Request::Verify(_) => primary_only(
            "cannot resync",
            "run the command on the primary, which sends the data",
        ),
        Request::ProbeSecondary { .. } => primary_only(
            "cannot probe the secondary",
            "run the command on the primary",
        ),
        Request::Fence {} | Request::Retire {} | Request::ConnectNow {} => primary_only(
            "cannot fence the primary or make it reconnect",
            "run the command on the primary",
        ),
    }
}

/// Returns true if a conflict copy must still be made before the next resync, that is, if an
/// operator could waive one.
fn has_pending_conflict_copy(secondary: &Secondary) -> bool {
    let dry_run = true;
    matches!(secondary.waive_conflict_copy(dry_run), Ok(true))
}

fn list_copy_locations(secondary: &Secondary) -> Vec<CopyLocation<'_>> {
    secondary
        .directories
        .iter()
        .map(|directory| CopyLocation {
            options: &directory.options,
            meta_dir: Some(&directory.meta_dir),
        })
        .collect()
}

fn list_conflict_copies(secondary: &Secondary, selected: &[usize]) -> ConflictCopies {
    let list = |&index: &usize| {
        let directory = &secondary.directories[index];
        let copies = ConflictCopies {
            schema: SCHEMA,
            conflict_copies: conflict_commands::list_copies(
                &directory.meta_dir,
                &directory.options.path,
            ),
            snapshot: secondary.snapshot_status(directory),
            crash_consistent: secondary.is_crash_consistent(directory),
            last_sync: secondary.identity().and_then(|identity| identity.last_sync),
            pending: Vec::from_iter(has_pending_conflict_copy(secondary).then(|| PendingCopy {
                path: directory.options.path.clone(),
                error: secondary.resync_blocked_reason(),
            })),
            directory_names: Vec::new(),
        };
        (directory.options.name.clone(), copies)
    };
    ConflictCopies::merge_if_several(selected.iter().map(list).collect())
}

/// Returns the status of the `selected` directories.
fn build_status(secondary: &Arc<Secondary>, selected: &[usize]) -> Status {
    let (line, since) = secondary.status.get();
    let (applied, objects) = secondary.applied_seq_and_object_count(selected);
    let (directories, copies) = (
        &secondary.options.directories,
        list_conflict_copies(secondary, selected),
    );
    let count_errors = |&index: &usize| secondary.directories[index].disk_errors.count();
    Status {
        name: secondary.options.name.clone(),
        role: Role::Secondary.into(),
        directory: directories[selected[0]].path.clone(),
        peer: secondary.peer_address(),
        transport: secondary.transport_status(),
        generation: secondary.generation(),
        snapshot: copies.snapshot,
        crash_consistent: copies.crash_consistent,
        conflict_copies: copies.conflict_copies,
        by_directory: responses::list_status_by_directory(directories, selected, |index| {
            build_status(secondary, &[index])
        }),
        counters: [
            ("applied".to_owned(), applied),
            ("objects".to_owned(), objects as u64),
            (
                control::api::RELAXED_DISKS.to_owned(),
                count_relaxed_disks(),
            ),
            (
                "disk_errors".to_owned(),
                selected.iter().map(count_errors).sum(),
            ),
        ]
        .into(),
        ..responses::build_role_independent_status(line, since)
    }
}

fn wait_for_status_change(secondary: &Arc<Secondary>, seen: u64, timeout: Duration) -> EngineView {
    let version = secondary.status.wait_for_change(seen, timeout);
    let (line, since) = secondary.status.get();
    let session = secondary.has_session();
    let copies = secondary.directories.iter().map(|directory| {
        let copies = ConflictCopies {
            conflict_copies: conflict_commands::list_copies(
                &directory.meta_dir,
                &directory.options.path,
            ),
            ..ConflictCopies::default()
        };
        (directory.options.name.clone(), copies)
    });
    let copies = ConflictCopies::merge_if_several(copies.collect()).conflict_copies;
    let mut view = EngineView {
        disk_errors: secondary
            .directories
            .iter()
            .filter_map(|directory| {
                Some((
                    directory.options.name.clone(),
                    directory.disk_errors.report()?,
                ))
            })
            .collect(),
        role: Role::Secondary.into(),
        serving: true,
        session,
        transport: secondary.transport_status(),
        in_sync: session && line.reason_code == EngineReason::InSync,
        is_retired: secondary.is_quiesced(),
        resync_blocked: secondary.resync_blocked_reason(),
        notices: secondary.status.notices(),
        conflict_copies: conflict_commands::summarize_newest_copies(copies),
        identity: secondary.identity(),
        points: points::summarize(&secondary.points),
        ..responses::build_role_independent_engine_view(version, line, since)
    };
    view.directories = responses::list_directory_states(&view, &secondary.options.directories);
    view
}
