//! The lifecycle of a secondary: startup, replicating from a primary, and shutdown.

use super::api::{
    ConflictCopies, ConflictCopyInfo, DONE, EngineView, PendingCopy, RecordResponse, Request,
    RestoreResponse, SCHEMA, Status, VerifyRequest, WaiveResponse, encode_response,
};
use super::identity::Identity;
use super::listen::start_listener;
use super::mount::{clean_up_and_open_backing_dir, open_meta_dir};
use super::mount_guard::{MountGuard, ReadOnlyCover};
use super::options::{EngineResult, Listen, ReceiveOptions};
use super::registry::Registry;
use super::secondary::Secondary;
use super::stop::{StopReason, StopSignal};
use super::{conflict_commands, control, ctime_scan, handlers, out_of_band, rollback};
use crate::activity_log::{self, ActivityLog};
use crate::conflict_copy;
use crate::report::{EngineEvent, Failure, FailureKind, Reporter};
use serde_json::Value;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) fn build_receive_failure(dir: &Path, err: impl std::fmt::Display) -> Failure {
    Failure::new(
        FailureKind::Failed,
        format!("cannot receive into {}", dir.display()),
        err.to_string(),
        "see the log for earlier errors",
    )
}

/// Runs a secondary until it is asked to stop.
pub fn run(options: ReceiveOptions, report: Reporter) -> EngineResult {
    let tree = clean_up_and_open_backing_dir(&options.dir, &report)?;
    let stop = StopSignal::install_handlers()
        .map_err(|error| build_receive_failure(&options.dir, error))?;
    let registry = Registry::new(&options.dirs.state);
    let identity = Identity::load(&tree)?;
    registry.check_identity_present(tree.path(), identity.as_ref().map(|identity| identity.set))?;
    let meta_dir = open_meta_dir(&tree)?;
    let root = tree
        .duplicate_root_fd()
        .map_err(|error| build_receive_failure(&options.dir, error))?;
    let spans = ctime_scan::record_start_and_list_unscanned_periods(&meta_dir)
        .map_err(|error| build_receive_failure(&options.dir, error))?;
    let (activity_log, _) = ActivityLog::open(&meta_dir, activity_log::Limits::default())
        .map_err(|error| build_receive_failure(&options.dir, error))?;
    if spans.is_empty() && identity.as_ref().is_some_and(|local| local.session > 0) {
        out_of_band::mark_modified_if_empty(&root, &meta_dir, &activity_log)
            .map_err(|err| build_receive_failure(&options.dir, err))?;
    }
    conflict_copy::remove_unfinished_copies(&meta_dir)
        .map_err(|error| build_receive_failure(&options.dir, error))?;
    rollback::remove_stale_snapshot(&meta_dir, identity.as_ref());
    let guard = Arc::new(MountGuard::install(
        tree.path(),
        options.dirs.relocation_path(&options.name),
    )?);
    let secondary = Secondary::new(
        options.clone(),
        tree.path().to_path_buf(),
        (root, meta_dir),
        activity_log,
        identity,
        registry,
        report.clone(),
    );
    if !spans.is_empty() {
        secondary
            .start_out_of_band_scan(spans)
            .map_err(|err| build_receive_failure(&options.dir, err))?;
    }
    start_mount_guard(&guard, tree.path(), &secondary, &stop)
        .map_err(|error| build_receive_failure(&options.dir, error))?;
    let control_secondary = secondary.clone();
    let control = control::ControlServer::start(&options.dirs.run, &options.name, move |request| {
        handle_request(&control_secondary, request)
    });
    let outcome = control.and_then(|control| {
        let outcome = serve_until_stopped(&options, &secondary, &stop, &report);
        drop(control);
        outcome
    });
    if outcome.is_ok() {
        ctime_scan::record_clean_stop(secondary.meta_dir())
            .map_err(|error| build_receive_failure(&options.dir, error))?;
    }
    guard.stop_guarding();
    for holder in ReadOnlyCover::remove_all(tree.path())? {
        report(EngineEvent::Notice(format!(
            "{holder} still has {} open through the read-only mount",
            options.dir.display()
        )));
    }
    outcome
}

/// Starts the guard that restores the read-only mounts over the replica's directory whenever they
/// are removed.
fn start_mount_guard(
    guard: &Arc<MountGuard>,
    dir: &Path,
    secondary: &Arc<Secondary>,
    stop: &StopSignal,
) -> std::io::Result<()> {
    let (notify_secondary, scan_secondary, wake, dir) = (
        secondary.clone(),
        secondary.clone(),
        stop.sender(),
        dir.to_owned(),
    );
    // Scan for out-of-band modifications whenever the directory was left writable. The scan also
    // finds changes recently replicated from the primary, possibly only those, so no conflict copy
    // is made.
    let scan_requests =
        ctime_scan::spawn_scanner(secondary.meta_dir().try_clone()?, move |span| {
            scan_secondary.rescan_after_unguarded_period(span)
        })?;
    guard.spawn_watcher(move |found| match found {
        Ok(found) => {
            notify_secondary
                .status
                .add_notice(found.describe(&dir, false), "mount_put_back");
            if found.was_exposed {
                // If a scan is already queued, it starts later than this event and covers it.
                let _ = scan_requests.try_send(Instant::now());
            }
        }
        Err(failure) => drop(wake.send(StopReason::Fatal(failure))),
    })
}

fn serve_until_stopped(
    options: &ReceiveOptions,
    secondary: &Arc<Secondary>,
    stop: &StopSignal,
    report: &Reporter,
) -> EngineResult {
    let listening = start_listener(secondary.clone()).map_err(|err| {
        let operation = match &options.listen {
            Listen::Address(address) => format!("cannot listen on {address}"),
            Listen::FromDaemon(_) => "cannot accept connections from the daemon".to_owned(),
        };
        Failure::new(
            FailureKind::Failed,
            operation,
            err.to_string(),
            "specify an address of this node and a free port with --listen",
        )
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
    match wake {
        StopReason::Terminate => Ok(()),
        StopReason::Fatal(failure) => Err(failure),
    }
}

fn handle_request(secondary: &Arc<Secondary>, request: Request) -> Result<Value, Failure> {
    let primary_only = |operation: &str, advice: &str| {
        Err(Failure::new(
            FailureKind::Refused,
            operation,
            "this node is the secondary",
            advice,
        ))
    };
    match request {
        Request::Status {} => encode_response(build_status(secondary)),
        Request::Watch { seen, wait_ms } => encode_response(wait_for_status_change(
            secondary,
            seen,
            handlers::clamp_watch_timeout(wait_ms),
        )),
        Request::Quiesce {} => {
            let failed = |reason: String| {
                Failure::new(
                    FailureKind::Failed,
                    "cannot close the replication connection to the primary",
                    reason,
                    "stop the module on this node",
                )
            };
            secondary.quiesce_replication().map_err(failed)?;
            encode_response(DONE)
        }
        Request::Record { change } => {
            let identity = Some(
                secondary
                    .apply_identity_change(&change)
                    .map_err(|reason| handlers::stale_change_failure(&reason))?,
            );
            encode_response(RecordResponse {
                schema: SCHEMA,
                identity,
            })
        }
        Request::ListConflictCopies {} => encode_response(ConflictCopies {
            schema: SCHEMA,
            kept: list_conflict_copies(secondary),
            consistent: secondary.snapshot_status(),
            crash_consistent: secondary.is_crash_consistent(),
            last_sync: secondary.identity().and_then(|identity| identity.last_sync),
            pending: Vec::from_iter(has_pending_conflict_copy(secondary).then(|| PendingCopy {
                path: secondary.options.dir.clone(),
                error: secondary.resync_blocked_reason(),
            })),
        }),
        Request::KeptExport { id, to } => encode_response(conflict_commands::export_copy(
            secondary.meta_dir(),
            (&id, &secondary.options.dir),
            &to,
        )?),
        Request::KeptRemove { id } => {
            let removed = conflict_commands::remove_copy(secondary.meta_dir(), &id);
            secondary.status.notify_watchers();
            removed.and(encode_response(DONE))
        }
        Request::KeptRestore { dry_run } => encode_response(RestoreResponse {
            schema: SCHEMA,
            dry_run,
            put_back: secondary.restore_snapshot(dry_run)?,
        }),
        Request::KeptWaive { dry_run } => encode_response(WaiveResponse {
            schema: SCHEMA,
            at_risk: Vec::from_iter(
                (dry_run && has_pending_conflict_copy(secondary))
                    .then(|| conflict_commands::measure_data_at_risk(&secondary.options.dir))
                    .flatten(),
            ),
            waived: secondary.waive_conflict_copy(dry_run).map_err(|err| {
                let hint = "check the file system of the directory";
                Failure::new(
                    FailureKind::Failed,
                    "cannot let the resync proceed without a conflict copy",
                    err,
                    hint,
                )
            })?,
        }),
        Request::Sync {} => primary_only(
            "cannot flush the writes to disk",
            "run the command on the primary, which flushes both nodes",
        ),
        Request::Verify(VerifyRequest { full: false, .. })
        | Request::VerifyPoll {}
        | Request::VerifyStop {}
        | Request::VerifyRelease {} => primary_only(
            "cannot verify",
            "run the command on the primary, which performs the comparison",
        ),
        Request::Estimate {} | Request::Resync { .. } | Request::Verify(_) => primary_only(
            "cannot resync",
            "run the command on the primary, which sends the data",
        ),
        Request::Fence {}
        | Request::ConnectNow {}
        | Request::Degrade { .. }
        | Request::Renew { .. } => primary_only(
            "this operation applies only to a primary",
            "run it on the primary",
        ),
    }
}

/// Returns true if a conflict copy must still be made before the next resync, that is, if an
/// operator could waive one.
fn has_pending_conflict_copy(secondary: &Secondary) -> bool {
    let dry_run = true;
    secondary.waive_conflict_copy(dry_run) == Ok(true)
}

fn list_conflict_copies(secondary: &Secondary) -> Vec<ConflictCopyInfo> {
    conflict_commands::list_copies(secondary.meta_dir(), &secondary.options.dir)
}

fn build_status(secondary: &Arc<Secondary>) -> Status {
    let (line, since) = secondary.status.get();
    let (applied, objects) = secondary.applied_seq_and_object_count();
    Status {
        name: secondary.options.name.clone(),
        role: "secondary".into(),
        directory: secondary.options.dir.clone(),
        peer: secondary.peer_address(),
        transport: secondary.transport_status(),
        generation: secondary.generation(),
        consistent: secondary.snapshot_status(),
        crash_consistent: secondary.is_crash_consistent(),
        kept: list_conflict_copies(secondary),
        counters: [
            ("applied".to_owned(), applied),
            ("objects".to_owned(), objects as u64),
        ]
        .into(),
        ..handlers::build_common_status(line, since)
    }
}

fn wait_for_status_change(secondary: &Arc<Secondary>, seen: u64, timeout: Duration) -> EngineView {
    let version = secondary.status.wait_for_change(seen, timeout);
    let (line, since) = secondary.status.get();
    let session = secondary.has_session();
    EngineView {
        role: "secondary".into(),
        serving: true,
        session,
        transport: secondary.transport_status(),
        in_sync: session && line.reason_code == "in_sync",
        is_retired: secondary.is_quiesced(),
        resync_blocked: secondary.resync_blocked_reason(),
        notices: secondary.status.notices(),
        kept: conflict_commands::summarize_newest_copies(list_conflict_copies(secondary)),
        identity: secondary.identity(),
        ..handlers::build_common_engine_view(version, line, since)
    }
}
