//! Returns a module's data to a recovery point, as one action of a restore.

use super::module::ModuleControl;
use crate::wait::Progress;
use cluster_api::Timestamp;
use cluster_api::backup::{RestoreAction, RewindSelection};
use cluster_api::status::ModuleStatus;
use cluster_config::ReplicateConfig;
use cluster_core::failover::State;
use fsrepl::apply::Exclude;
use fsrepl::engine::backup_lock::BackupLock;
use fsrepl::engine::control::api::{self as engine, FreezeResponse};
use fsrepl::engine::control::call_engine;
use fsrepl::engine::mount::private::open_superseded_directory;
use fsrepl::engine::options::EngineResult;
use fsrepl::engine::points::POINTS_UNCHECKED;
use fsrepl::limits::VIEW_START_TIMEOUT;
use fsrepl::preserve::points::{Point, PointCause, PointList, compute_reserve};
use fsrepl::preserve::snapshot::frozen::FrozenTree;
use fsrepl_tools::restore::rewind::{Difference, Options, Rewinder, Trees, Version};
use fsrepl_tools::restore::{Host, Target};
use fsrepl_types::report::{Failure, FailureKind, format_bytes};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::io;
use std::path::PathBuf;

/// The result of a rewind that was completed or undone.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RewindOutcome {
    pub version: Version,
    /// The point with the state before the rewind, if this operation has made it.
    pub previous: Option<Point>,
}

/// The end of a rewind that has left the data consistent.
pub(super) enum Attempt {
    Complete(RewindOutcome),
    /// Nothing was changed.
    Abandoned(Failure),
}

struct Flusher<'a> {
    control: &'a ModuleControl<'a>,
    /// The estimated size of the copy that is being made.
    total_bytes: u64,
}

impl Host for Flusher<'_> {
    fn flush(&mut self) -> io::Result<()> {
        let flushed = self.control.flush();
        flushed.map_err(|failure| io::Error::other(failure.without_hint()))
    }

    fn report_progress(&mut self, bytes: u64) -> Result<(), Errno> {
        let operation = self.control.operation;
        operation.report_progress(bytes, self.total_bytes.max(bytes));
        operation.check_interruption().map_err(|_| Errno::CANCELED)
    }
}

fn fail(control: &ModuleControl<'_>, err: &io::Error) -> Failure {
    let operation = control.operation;
    // An interruption is the cause of any error that follows it.
    let interruption = operation.check_interruption().err();
    interruption.unwrap_or_else(|| operation.fail(FailureKind::Failed, err.to_string(), ""))
}

/// Returns the relative paths to rewind in each directory and image of the module.
fn select_paths(
    control: &ModuleControl<'_>,
    selection: &RewindSelection,
) -> Result<Vec<Vec<PathBuf>>, Failure> {
    let tables = &control.module.replicate;
    if selection.paths.is_empty() {
        return Ok(vec![vec![PathBuf::new()]; tables.len()]);
    }

    let mut selected = vec![Vec::new(); tables.len()];
    for path in &selection.paths {
        let refuse = |predicate: &str, hint: &str| {
            let reason = format!("{} {predicate}", path.display());
            control.operation.fail(FailureKind::Usage, reason, hint)
        };
        let target = Target::find(&control.roots, path).ok_or_else(|| {
            let hint = "give its full path, without `..`";
            refuse("is not in a directory of the module", hint)
        })?;
        let is_its_table = |table: &ReplicateConfig| table.directory == target.root;
        let index = tables.iter().position(is_its_table).ok_or_else(|| {
            let hint =
                "rewind the whole module, or copy the files out with `understudy backup --at`";
            refuse("is in a volume, which is rewound only as a whole", hint)
        })?;
        if control
            .find_exclusions(&target.root)
            .is_path_excluded(&target.path)
        {
            return Err(refuse(
                "is excluded from replication, and from the points",
                "",
            ));
        }
        selected[index].push(target.path);
    }
    Ok(selected)
}

/// Checks `selection`, and returns the changes to the files.
pub(super) fn describe(
    control: &ModuleControl<'_>,
    status: &ModuleStatus,
    selection: &RewindSelection,
) -> Result<Vec<String>, Failure> {
    select_paths(control, selection)?;
    let node = &status.node;
    let daemon = control.operation.daemon;
    let request = engine::Request::ListPoints {};
    let list: PointList = daemon.call_engine(&control.module.name, node, None, request)?;
    if !list.points.contains(&selection.point) {
        let hint = format!("see `understudy rewind {}`", control.module.name);
        return Err(control.refuse(&format!("{node} no longer has the point"), &hint));
    }

    let mut subjects = Vec::from_iter(selection.paths.iter().map(|it| it.display().to_string()));
    if subjects.is_empty() {
        subjects.push("all directories and volumes".to_owned());
    }
    let time = Timestamp::from(selection.point.time());
    let mut steps = vec![match selection.no_preserve {
        true => {
            "keep the present state only if there is room; it may be lost permanently".to_owned()
        }
        false => "keep the present state as a recovery point; a return to it needs free space too"
            .to_owned(),
    }];
    steps.extend(subjects.iter().map(|it| format!("return {it} to {time}")));
    if !control.module.is_system() {
        steps.push("leave the programs as they are; no package is downgraded".to_owned());
    }
    Ok(steps)
}

fn open_rewinder(control: &ModuleControl<'_>) -> Result<Rewinder, Failure> {
    let tables = control.module.replicate.iter();
    let directories = Vec::from_iter(tables.map(|table| table.directory.clone()));
    Rewinder::open(&directories).map_err(|err| fail(control, &err))
}

/// Ends an interrupted rewind, and then performs `action` if that is a rewind. This runs on the
/// primary, with no volume mounted. `commit` ensures that the application stays stopped until the
/// rewind has ended. Returns `None` if `action` has yet to be performed.
///
/// # Errors
/// A rewind may be pending.
pub(super) fn run(
    control: &ModuleControl<'_>,
    action: &RestoreAction,
    commit: impl FnOnce() -> EngineResult,
) -> Result<Option<Attempt>, Failure> {
    let settled = settle(control, action)?;
    match action {
        RestoreAction::Rewind(selection) => perform(control, selection, commit).map(Some),
        RestoreAction::Resume | RestoreAction::Undo => Ok(settled.map(Attempt::Complete)),
        _ => Ok(None),
    }
}

/// Like [`run`], after the worker of `action` has died. It begins nothing new.
pub(super) fn conclude(
    control: &ModuleControl<'_>,
    action: &RestoreAction,
) -> Result<Option<Attempt>, Failure> {
    match action {
        RestoreAction::Rewind(_) => run(control, &RestoreAction::Resume, || Ok(())),
        _ => run(control, action, || Ok(())),
    }
}

/// Ends an interrupted rewind, if there is one. `--resume` completes it, and any other action
/// undoes it if possible.
fn settle(
    control: &ModuleControl<'_>,
    action: &RestoreAction,
) -> Result<Option<RewindOutcome>, Failure> {
    let rewinder = open_rewinder(control)?;
    let host = &mut Flusher {
        control,
        total_bytes: 0,
    };
    let fail = |err| fail(control, &err);
    if !rewinder.is_pending().map_err(fail)? {
        return rewinder.discard(host).map(|()| None).map_err(fail);
    }

    let is_reversible = rewinder.is_reversible().map_err(fail)?;
    if *action == RestoreAction::Undo && !is_reversible {
        let reason = "the interrupted rewind had --no-preserve, so it can only be resumed";
        return Err(control.refuse(reason, ""));
    }
    let (version, step) = match is_reversible && *action != RestoreAction::Resume {
        true => (Version::Original, "undoing the interrupted rewind"),
        false => (Version::Rewound, "completing the interrupted rewind"),
    };
    control.operation.begin_step(step, Value::Null);
    rewinder.finish(version, host).map_err(fail)?;
    Ok(Some(RewindOutcome {
        version,
        previous: None,
    }))
}

fn perform(
    control: &ModuleControl<'_>,
    selection: &RewindSelection,
    commit: impl FnOnce() -> EngineResult,
) -> Result<Attempt, Failure> {
    let rewinder = open_rewinder(control)?;
    let host = &mut Flusher {
        control,
        total_bytes: 0,
    };
    let fail = |err| fail(control, &err);

    let staged = stage(control, selection, &rewinder, host);
    let previous = match staged.and_then(|previous| commit().map(|()| previous)) {
        Ok(previous) => previous,
        Err(failure) => {
            // If this fails, the next restore or rewind deletes the copy.
            let _ = rewinder.discard(host);
            return Ok(Attempt::Abandoned(failure));
        }
    };

    rewinder.begin(host).map_err(fail)?;
    control.operation.begin_step("rewinding", Value::Null);
    rewinder.finish(Version::Rewound, host).map_err(fail)?;
    Ok(Attempt::Complete(RewindOutcome {
        version: Version::Rewound,
        previous: (!selection.no_preserve).then_some(previous),
    }))
}

/// Stores both versions in the work areas, and returns the point of the present one.
fn stage(
    control: &ModuleControl<'_>,
    selection: &RewindSelection,
    rewinder: &Rewinder,
    host: &mut Flusher<'_>,
) -> Result<Point, Failure> {
    let fail = |err| fail(control, &err);
    control
        .operation
        .begin_step("finding the changes", Value::Null);

    let _lock = BackupLock::acquire(control.run, &control.module.name)?;
    let cause = PointCause::Rewind;
    let previous: Point = call_local_engine(control, &engine::Request::MakePoint { cause })?;
    let view = pin(control, selection.point)?;
    let trees = open_trees(&view).map_err(fail)?;
    let differences = compare(control, selection, &view, &trees)?;

    control
        .operation
        .begin_step("storing the changes", Value::Null);
    for (index, (difference, size)) in differences.iter().enumerate() {
        host.total_bytes = if selection.no_preserve {
            *size
        } else {
            size / 2
        };
        rewinder.stage(index, difference, host).map_err(fail)?;
    }
    Ok(previous)
}

/// Finds the obstacles to a rewind while the application is still running, if that is possible.
pub(super) fn check_in_advance(
    control: &ModuleControl<'_>,
    status: &ModuleStatus,
    selection: &RewindSelection,
) -> EngineResult {
    let local = status.state_on_node(&status.node);
    if !local.is_some_and(|local| local.is_serving() || local.state == State::Second) {
        return Ok(());
    }
    // A running backup has the only pin, until the stop of the module ends it.
    let Ok(_lock) = BackupLock::acquire(control.run, &control.module.name) else {
        return Ok(());
    };

    control
        .operation
        .begin_step("checking the changes", Value::Null);
    let view = pin(control, selection.point)?;
    let trees = open_trees(&view).map_err(|err| fail(control, &err))?;
    compare(control, selection, &view, &trees).map(drop)
}

/// Returns what differs in each directory, with the space that it needs. Fails if the rewind could
/// not be completed.
fn compare<'a>(
    control: &ModuleControl<'_>,
    selection: &RewindSelection,
    view: &FreezeResponse,
    trees: &'a [Trees],
) -> Result<Vec<(Difference<'a>, u64)>, Failure> {
    let fail = |err| fail(control, &err);
    let paths = select_paths(control, selection)?;

    let mut differences = Vec::new();
    for ((trees, directory), paths) in trees.iter().zip(&view.directories).zip(&paths) {
        require_existence(control, trees, directory, paths)?;
        let exclude = Exclude::new(&directory.exclude).map_err(|it| fail(io::Error::other(it)))?;
        let options = Options {
            keeps_sizes: directory.volume.is_some(),
            is_reversible: !selection.no_preserve,
        };

        let difference = Difference::find(trees, &exclude, paths, options).map_err(fail)?;
        difference.require_unlocked().map_err(fail)?;
        let size = difference.estimate_space().map_err(fail)?;
        differences.push((difference, size));
    }

    require_space(control, selection, differences.iter().map(|it| it.1).sum())?;
    Ok(differences)
}

/// The daemon neither waits long enough for these requests, nor passes all of them on.
fn call_local_engine<A: DeserializeOwned>(
    control: &ModuleControl<'_>,
    request: &engine::Request,
) -> Result<A, Failure> {
    let name = &control.module.name;
    call_engine(control.run, name, request, VIEW_START_TIMEOUT * 2)
}

fn pin(control: &ModuleControl<'_>, point: Point) -> Result<FreezeResponse, Failure> {
    let operation = control.operation;
    let request = engine::Request::FreezePoint { id: point.id };
    let mut view = None;
    operation.wait(operation.default_wait(), || {
        match call_local_engine(control, &request) {
            Err(failure) if failure.reason_code() == POINTS_UNCHECKED => {
                return Ok(Progress::Working(failure.reason));
            }
            response => view = Some(response?),
        }
        Ok(Progress::Done)
    })?;
    view.ok_or_else(|| control.refuse("the point cannot be read yet", "try again"))
}

/// Opens the pinned point, and the state at which it was pinned.
fn open_trees(view: &FreezeResponse) -> io::Result<Vec<Trees>> {
    let later = view.chain.skip_to_open_segment();
    let mut trees = Vec::new();
    for (index, directory) in view.directories.iter().enumerate() {
        let root = open_superseded_directory(&directory.path).ok_or_else(|| {
            io::Error::other(format!("failed to open {}", directory.path.display()))
        })?;
        trees.push(Trees {
            original: FrozenTree::open(root.try_clone()?, &later, index)?,
            rewound: FrozenTree::open(root, &view.chain, index)?,
        });
    }
    Ok(trees)
}

/// A mistyped path, or one that leads through a link, must not pass for one that has not changed.
fn require_existence(
    control: &ModuleControl<'_>,
    trees: &Trees,
    directory: &fsrepl::engine::options::DirectoryOptions,
    paths: &[PathBuf],
) -> EngineResult {
    let fail = |err| fail(control, &err);
    for path in paths {
        if let Some(link) = trees.find_unchanged_link(path).map_err(fail)? {
            let link = directory.path.join(link);
            let reason = format!("{} is a symbolic link that has not changed", link.display());
            return Err(control.refuse(&reason, "give the path to which it leads"));
        }
        if !trees.has_path(path).map_err(fail)? {
            let path = directory.path.join(path);
            let reason = format!("{} exists neither now nor at the point", path.display());
            return Err(control.refuse(&reason, "correct the path"));
        }
    }
    Ok(())
}

/// A lack of space during the copy would end the points, including the one that is being read. All
/// directories may share one file system.
fn require_space(
    control: &ModuleControl<'_>,
    selection: &RewindSelection,
    needed: u64,
) -> EngineResult {
    let status = control.fetch_status()?;
    for node in status.nodes.iter().filter(|node| node.reachable) {
        for table in &control.module.replicate {
            let space = match control.query_free_space(&node.node, table) {
                // A node without an engine receives only the result, in its resync.
                Err(failure) if failure.kind == FailureKind::Unreachable => continue,
                other => other?,
            };
            let available = space
                .bytes
                .saturating_sub(compute_reserve(space.total_bytes));
            if available < needed {
                let reason = format!(
                    "it needs {} for {} on {}, which has {}",
                    format_bytes(needed),
                    table.directory.display(),
                    node.node,
                    format_bytes(available)
                );
                let hint = match selection.no_preserve {
                    true => "free some space, or rewind less with --path",
                    false => {
                        "free some space, rewind less with --path, or give up the present state \
                         with --no-preserve"
                    }
                };
                return Err(control.refuse(&reason, hint));
            }
        }
    }
    Ok(())
}
