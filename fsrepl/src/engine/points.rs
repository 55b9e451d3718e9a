//! Makes and pins recovery points on request, and runs the threads that maintain them.

use super::backup_lock::BackupLock;
use super::control::api::{FreezeResponse, PointSummary, SCHEMA};
use super::control::responses::format_rfc3339;
use super::options::{DirectoryOptions, RuntimeDirs};
use super::out_of_band::markers::Marker;
use super::status::StatusCell;
use crate::limits::{
    POINT_CHECK_INTERVAL, POINT_COMPACTION_INTERVAL, POINT_INTERVAL, VIEW_CHECK_INTERVAL,
    VIEW_START_TIMEOUT,
};
use crate::objects::Objects;
use crate::preserve::points::{
    Pinned, Point, PointCause, PointDirectory, PointSchedule, PointStore, RunFiles,
};
use crate::wakeup::align_delay;
use fsrepl_types::identity::Identity;
use fsrepl_types::report::{Failure, FailureKind};
use rustix::fd::OwnedFd;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The reason code of a point that cannot be read until the engine has checked its data.
pub const POINTS_UNCHECKED: &str = "points_unchecked";
/// The next step for a module that keeps no points.
pub const ENABLING_HINT: &str = "set `recovery_points` to \"events\" or \"periodic\" in \
     module.toml, and run `understudy config apply`";
/// The wait of a thread that has nothing to do until it is woken.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

/// The objects and the exclude patterns of each directory.
pub(super) type Trees<'a> = (&'a [&'a Objects], Vec<Vec<String>>);

/// A replica in one of the two roles.
pub(super) trait PointHost: Send + Sync + 'static {
    fn points(&self) -> &PointStore;
    fn status(&self) -> &StatusCell;
    /// Returns the name of the replica, and the directories of the program.
    fn name_and_dirs(&self) -> (&str, &RuntimeDirs);
    /// Returns the options of each directory, with its canonical path, and its metadata directory.
    fn list_directories(&self) -> Vec<(DirectoryOptions, &OwnedFd)>;
    /// Returns true if the periodic points are this node's job.
    fn makes_points(&self) -> bool;
    /// Runs `action` while the data is a state that the application has produced, and only changes
    /// that hold an object lock are in progress. Returns `None` if there is no such state.
    fn run_on_consistent_data<T>(&self, action: impl FnOnce(Trees<'_>) -> T) -> Option<T>;
}

/// Opens the points of a replica, before its data changes.
pub(super) fn open_store(
    directories: Vec<(PointDirectory, OwnedFd)>,
    identity: Option<&Identity>,
    schedule: PointSchedule,
    (name, dirs): (&str, &RuntimeDirs),
) -> io::Result<PointStore> {
    let mut is_modified = false;
    for (_, meta_dir) in &directories {
        is_modified |= !Marker::Modified.list_marked_periods(meta_dir)?.is_empty();
    }
    let slot = directories.first().map(|(first, _)| first.slot.clone());

    let (directories, meta_dirs) = directories.into_iter().unzip();
    let files = RunFiles::locate(&dirs.run, name);
    let store = PointStore::open(directories, meta_dirs, identity, schedule, files)?;
    if is_modified && let Some(writer) = slot.and_then(|slot| slot.get()) {
        writer.give_up(super::out_of_band::BYPASSED_POINTS);
    }
    Ok(store)
}

pub(super) fn summarize(store: &PointStore) -> Option<PointSummary> {
    let list = store.list();
    store.is_enabled().then(|| PointSummary {
        oldest_ms: list.points.first().map(|point| point.time_ms),
        loss: list.loss,
    })
}

/// Starts the threads, which run until the process exits.
pub(super) fn spawn_threads(host: &Arc<impl PointHost>) -> io::Result<()> {
    let monitored = host.clone();
    let thread = std::thread::Builder::new().name("points".into());
    thread.spawn(move || monitor(&*monitored))?;

    let host = host.clone();
    let compact = move || {
        let store = host.points();
        loop {
            store.wakeup.compactor.clear();
            store.compact(host.makes_points());
            let interval = match store.is_enabled() && store.is_saving() {
                true => POINT_COMPACTION_INTERVAL,
                false => IDLE_INTERVAL,
            };
            store.wakeup.compactor.wait(align_delay(interval));
        }
    };
    let thread = std::thread::Builder::new().name("points-merge".into());
    thread.spawn(compact).map(drop)
}

fn monitor(host: &impl PointHost) {
    let store = host.points();
    let (name, dirs) = host.name_and_dirs();
    let mut reported = None;
    loop {
        store.wakeup.monitor.clear();
        if store.is_pinned() && !BackupLock::is_held(&dirs.run, name) {
            store.unpin("the backup has finished");
        }
        let is_saving = store.check_limits();

        if store.is_periodic()
            && host.makes_points()
            && store.is_point_due(POINT_INTERVAL)
            && let Err(failure) = make_point(host, PointCause::Periodic)
        {
            tracing::debug!(%failure, "failed to make a recovery point");
            // The attempt has woken this thread again.
            std::thread::sleep(POINT_CHECK_INTERVAL);
        }

        let summary = summarize(store);
        if summary != reported {
            reported = summary;
            host.status().notify_watchers();
        }

        let interval = if store.is_pinned() {
            VIEW_CHECK_INTERVAL
        } else if is_saving || store.is_periodic() {
            align_delay(POINT_CHECK_INTERVAL)
        } else {
            IDLE_INTERVAL
        };
        store.wakeup.monitor.wait(interval);
    }
}

fn refuse_inconsistent(operation: &str) -> Failure {
    Failure::new(
        FailureKind::Refused,
        operation,
        "this node is not in sync with the primary",
        "wait until it is",
    )
}

pub(super) fn make_point(host: &impl PointHost, cause: PointCause) -> Result<Point, Failure> {
    const OPERATION: &str = "cannot make a recovery point";
    let refuse = |reason: &str, hint| Failure::new(FailureKind::Refused, OPERATION, reason, hint);
    let store = host.points();
    if !store.is_enabled() || cause == PointCause::Backup {
        return Err(refuse("the module keeps none", ENABLING_HINT));
    }

    host.run_on_consistent_data(|(objects, exclude)| store.make_point(cause, objects, exclude))
        .ok_or_else(|| refuse_inconsistent(OPERATION))?
        .map_err(|err| refuse(&err.to_string(), "see `understudy status`, and try again"))
}

/// Pins the point `at`, or the present state, whose later changes may then use `max_bytes`.
pub(super) fn freeze(
    host: &impl PointHost,
    at: Option<Uuid>,
    max_bytes: Option<u64>,
) -> Result<FreezeResponse, Failure> {
    let store = host.points();
    let pinned = match at {
        Some(id) => {
            const OPERATION: &str = "cannot read the recovery point";
            wait_for_scan(host, OPERATION)?;
            // Only the advance check of a rewind depends on this, and the rewind repeats that.
            let _ = host.run_on_consistent_data(|(objects, _)| store.split_segment(objects));
            store.pin(id).map_err(|err| {
                let hint = "see `understudy rewind` for the other points";
                Failure::new(FailureKind::Refused, OPERATION, err.to_string(), hint)
            })?
        }
        None => {
            const OPERATION: &str = "cannot freeze the replica for a backup";
            if let Some(reason) = store.find_obstacle() {
                let hint = "free some space on this node, or repair its disk";
                return Err(Failure::new(FailureKind::Refused, OPERATION, reason, hint));
            }
            let pin =
                |(objects, exclude): Trees<'_>| store.pin_present(objects, exclude, max_bytes);
            host.run_on_consistent_data(pin)
                .ok_or_else(|| refuse_inconsistent(OPERATION))?
                .map_err(|err| Failure::from_io(OPERATION, &err, ""))?
        }
    };
    Ok(build_response(host, pinned))
}

/// Waits until it is known that nothing has changed the data while no engine was running.
fn wait_for_scan(host: &impl PointHost, operation: &str) -> Result<(), Failure> {
    let deadline = Instant::now() + VIEW_START_TIMEOUT;
    for (_, meta_dir) in host.list_directories() {
        let list_unscanned = || {
            let periods = Marker::Unscanned.list_marked_periods(meta_dir);
            periods.map_err(|err| Failure::from_io(operation, &err.into(), ""))
        };
        while !list_unscanned()?.is_empty() {
            if Instant::now() > deadline {
                let reason = "the engine is still checking that no file was changed behind it";
                let failure = Failure::new(FailureKind::Refused, operation, reason, "try again");
                return Err(failure.with_code(POINTS_UNCHECKED));
            }
            std::thread::sleep(VIEW_CHECK_INTERVAL / 10);
        }
    }
    Ok(())
}

fn build_response(host: &impl PointHost, pinned: Pinned) -> FreezeResponse {
    // A file that was excluded at that time was this node's own, and not the application's.
    let add_patterns = |((mut options, _), patterns): ((DirectoryOptions, _), Vec<String>)| {
        options.exclude.extend(patterns);
        options.exclude.sort();
        options.exclude.dedup();
        options
    };
    let directories = host.list_directories().into_iter().zip(pinned.exclude);

    FreezeResponse {
        schema: SCHEMA,
        chain: pinned.chain,
        time: format_rfc3339(pinned.point.time()),
        directories: directories.map(add_patterns).collect(),
    }
}
