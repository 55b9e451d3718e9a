//! Replaces a module's files with those of a backup, and undoes that.
//!
//! The commit point precedes the first rename. A restore that is interrupted before it leaves the
//! files as they were. After it, the restore is completed if this node is still the primary.

mod module;
mod plan;
mod raw;
mod rewind;
mod volume;

pub use rewind::RewindOutcome;

use crate::operation::{Daemon, Directories, Operation};
use cluster_api::backup::{BackupSelection, RestoreAction, RestoreState, RestoreTask};
use cluster_api::operation::Scope;
use cluster_api::status::ModuleStatus;
use cluster_config::lookup::may_exist;
use fsrepl::engine::options::EngineResult;
use fsrepl_tools::restore::{
    Host, Incoming, Journal, Obstacle, Operation as Exchange, Phase, RESTORE_DIR, ReplaceError,
    Restorer, locate_in_source,
};
use fsrepl_types::report::{Failure, FailureKind};
use module::{IRREVERSIBLE, ModuleControl, VolumeWork};
use plan::Plan;
use rewind::Attempt;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use volume::Volume;

/// The name of the note with the outgoing slot of the exchange that the operator has requested.
const REQUESTED_SLOT: &str = "requested_slot";

/// The steps of a restore, for the operator.
#[derive(Debug, Serialize, Deserialize)]
pub struct Description {
    /// All steps. There are none if nothing would be changed.
    pub steps: Vec<String>,
    /// Those that change files.
    pub changes: Vec<String>,
}

/// The result of a restore.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// True if files were replaced or deleted, or a file system was repaired.
    pub is_changed: bool,
    /// The last exchange of files, by this operation or an earlier one.
    pub last: Option<Exchange>,
    /// The directories into which this operation has moved the replaced files.
    pub preserved: Vec<PathBuf>,
    pub is_in_sync: bool,
    /// Set if the operation was a rewind, or has completed or undone an interrupted one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewind: Option<RewindOutcome>,
}

impl Outcome {
    /// Describes the result of an operation that has only started `module`.
    pub fn describe_unchanged(&self, module: &str) -> String {
        let history = self.last.as_ref().map_or(String::new(), |last| {
            let verb = if last.is_undo { "undid" } else { "was" };
            format!(". The last operation {verb} the restore of {}", last.time)
        });
        format!("{module} is running; this command has not changed its files{history}")
    }
}

/// Returns the failed operation in the errors of `action`.
pub fn format_title(module: &str, action: &RestoreAction) -> String {
    match action {
        RestoreAction::Discard => format!("cannot delete the preserved files of {module}"),
        RestoreAction::Check { volume } => format!("cannot check volume {volume} of {module}"),
        RestoreAction::Rewind(_) => format!("cannot rewind {module}"),
        _ => format!("cannot restore {module}"),
    }
}

/// Checks `action` and describes it. Changes nothing.
///
/// # Errors
/// The source is unusable, there is too little space, or the module's state does not permit it.
pub fn plan(
    daemon: &dyn Daemon,
    directories: &Directories,
    module: &str,
    action: &RestoreAction,
) -> Result<Description, Failure> {
    let scope = Scope::for_restore(module, action);
    let operation = Operation::new(daemon, scope, &format_title(module, action), Duration::ZERO);
    operation.check_admission()?;
    let control = ModuleControl::open(&operation, directories, module)?;
    let status = control.fetch_status()?;
    let (_, changes) = plan_changes(&control, &status, action)?;
    let steps = match action {
        RestoreAction::Discard => changes.clone(),
        _ => {
            let start = match status.local.maintenance && !status.local.restore.is_in_progress() {
                true => {
                    format!("leave the application stopped, because {module} is in maintenance")
                }
                false => format!("start the application of {module}"),
            };
            [
                control.describe_preparation(&status)?,
                changes.clone(),
                vec![start],
            ]
            .concat()
        }
    };
    Ok(Description { steps, changes })
}

/// Returns the plan of the copy, if `action` has one, and the changes to the files.
fn plan_changes(
    control: &ModuleControl<'_>,
    status: &ModuleStatus,
    action: &RestoreAction,
) -> Result<(Option<Plan>, Vec<String>), Failure> {
    // The daemon plans a rewind, and must not use the mounts.
    let is_rewind = matches!(action, RestoreAction::Rewind(_));
    let journal = if is_rewind {
        None
    } else {
        control.peek_journal()
    };
    let pending = journal
        .as_ref()
        .and_then(|journal| journal.pending.as_ref());
    let is_in_progress = status.restore_state().is_in_progress();
    let is_pending = is_in_progress || pending.is_some();
    let unfinished = || {
        let name = &control.module.name;
        let hint = format!("run `understudy restore {name}` with --resume or --undo first");
        control.refuse("a restore is unfinished", &hint)
    };
    let is_irreversible =
        matches!(action, RestoreAction::From(selection) if selection.is_irreversible());
    if status.restore_state().is_emptied() && !is_irreversible {
        let hint = "repeat the restore with --from, and with --reformat or --no-preserve";
        return Err(control.refuse("data was deleted, but has not been restored", hint));
    }
    let changes = match action {
        RestoreAction::From(selection) => {
            let volume = selection
                .reformat
                .as_deref()
                .map(|name| Volume::find(control, name))
                .transpose()?;
            let plan = Plan::build(control, selection, volume.as_ref())?;
            let changes = volume
                .iter()
                .map(Volume::describe_format)
                .chain(plan.describe())
                .collect();
            return Ok((Some(plan), changes));
        }
        RestoreAction::Check { volume } => vec![Volume::find(control, volume)?.describe_repair()],
        RestoreAction::Rewind(_) if is_pending => return Err(unfinished()),
        RestoreAction::Rewind(selection) => rewind::describe(control, status, selection)?,
        RestoreAction::Discard if is_in_progress => return Err(unfinished()),
        RestoreAction::Discard
            if status
                .primary_node()
                .is_none_or(|primary| primary.node != status.node) =>
        {
            let primary = status
                .primary_node()
                .map_or("the primary", |primary| &primary.node);
            return Err(control.refuse(
                "this node is not the primary",
                &format!("run the command on {primary}"),
            ));
        }
        RestoreAction::Discard => {
            let areas = control
                .roots
                .iter()
                .map(|root| root.join(RESTORE_DIR))
                .filter(|area| may_exist(area));
            areas
                .map(|area| format!("delete {} on both nodes", area.display()))
                .collect()
        }
        RestoreAction::Resume if !is_pending => {
            return Err(control.refuse("no restore was interrupted", "start one with --from"));
        }
        RestoreAction::Resume => {
            if let Some(copy) = pending.filter(|pending| pending.phase == Phase::Copying) {
                // The application may have written for weeks since then.
                if !is_in_progress {
                    return Err(control.refuse(
                        "the last restore has ended without replacing any file",
                        "start a new one with --from, or delete its copy with --undo",
                    ));
                }
                // Fail before this node becomes primary if it lacks the source.
                Plan::resume(control, copy)?;
            }
            vec!["complete the interrupted operation".to_owned()]
        }
        RestoreAction::Redo if is_pending => return Err(unfinished()),
        RestoreAction::Undo if is_pending => {
            vec!["return to the files from before the interrupted restore".to_owned()]
        }
        RestoreAction::Undo | RestoreAction::Redo => {
            describe_reversal(control, journal.as_ref(), *action == RestoreAction::Redo)?
        }
    };
    Ok((None, changes))
}

/// Performs a restore, or concludes that of a worker that has died.
pub(crate) fn execute(
    operation: &Operation<'_>,
    directories: &Directories,
    task: &RestoreTask,
) -> Result<Outcome, Failure> {
    ModuleControl::lock_nodes(operation, &task.module)?;
    let control = ModuleControl::open(operation, directories, &task.module)?;
    let mut run = Run {
        control: &control,
        action: &task.action,
        total_bytes: 0,
        is_changed: false,
        has_cancelled_copy: false,
        rewind: None,
    };
    let result = if control.has_begun() {
        run.conclude()
    } else {
        let status = control.fetch_status()?;
        let (plan, changes) = plan_changes(&control, &status, &task.action)?;
        // Another operation may have changed which restore is the last one. A backup may grow.
        if plan.is_none() && changes != task.confirmed {
            let reason = "the state of the module has changed since the plan was made";
            return Err(control.refuse(reason, "nothing was changed; run the command again"));
        }
        if task.action == RestoreAction::Discard {
            return run.discard(!changes.is_empty());
        }
        control.describe_preparation(&status)?;
        if let RestoreAction::Rewind(selection) = &task.action {
            rewind::check_in_advance(&control, &status, selection)?;
        }
        run.mount(&status, plan.as_ref())
            .and_then(|()| run.change_data(plan))
    };
    let exchange = result.map_err(|failure| match operation.recall::<u32>(REQUESTED_SLOT) {
        // The dead worker had ended the restore, so its journal has the result.
        Some(_)
            if control
                .fetch_status()
                .is_ok_and(|status| !status.restore_state().is_in_progress()) =>
        {
            Failure {
                hint: "the files may have been replaced; see `understudy status`".into(),
                ..failure
            }
        }
        _ => control.recover_from_failure(failure),
    })?;
    operation.ignore_interruption();
    let rewind = match run.rewind {
        Some(Attempt::Abandoned(failure)) => {
            // The failure may have interrupted the change to the next state.
            control.set_state(RestoreState::Preparing)?;
            return Err(control.recover_from_failure(failure));
        }
        Some(Attempt::Complete(outcome)) => Some(outcome),
        None => None,
    };
    let mut preserved = Vec::from_iter(exchange.iter().flat_map(Exchange::list_preserved_paths));
    preserved.retain(|path| may_exist(path));
    let is_changed = exchange.is_some() || run.is_changed || rewind.is_some();
    let journal = control.peek_journal();
    let last = exchange.or_else(|| journal.as_ref()?.find_last_completed().cloned());
    // A rewind leaves the incomplete copy of an earlier restore, which must still be reported.
    let has_copy = journal.is_some_and(|journal| journal.pending.is_some());
    control.set_state(match last.is_some() || has_copy {
        true => RestoreState::Undoable,
        false => RestoreState::None,
    })?;
    let serving = control.wait_until_serving();
    if operation.is_interrupted() {
        operation.warn("the operation was interrupted too late to be cancelled".into());
    }
    let is_in_sync = serving.map_err(|failure| {
        let name = &task.module;
        let mut hint = format!("see `understudy log {name}`");
        if !preserved.is_empty() {
            hint += &format!(
                "; to return to the previous files, run `understudy restore {name} --undo`"
            );
        }
        let operation =
            format!("the files of {name} are in place, but its application does not start");
        Failure {
            operation,
            hint,
            ..failure
        }
    })?;
    let outcome = Outcome {
        is_changed,
        last,
        preserved,
        is_in_sync,
        rewind,
    };
    let needs_change = match task.action {
        RestoreAction::Undo => !run.has_cancelled_copy,
        RestoreAction::Redo => true,
        // In any later state, the interrupted operation may have replaced all files itself.
        RestoreAction::Resume => control.initial_state == RestoreState::Preparing,
        _ => false,
    };
    if needs_change && !is_changed {
        let hint = match task.action {
            RestoreAction::Resume => "nothing was left to resume; repeat the interrupted command",
            _ => "check the files; with --dry-run, the command shows what it would reverse next",
        };
        return Err(control.refuse(&outcome.describe_unchanged(&task.module), hint));
    }
    Ok(outcome)
}

fn refuse_reversal(control: &ModuleControl<'_>, is_redo: bool) -> Failure {
    if is_redo {
        return control.refuse("there is no undo to reverse", "");
    }
    let name = &control.module.name;
    let hint = format!("to undo a rewind, choose a point of `understudy rewind {name}`");
    control.refuse("there is no restore to undo", &hint)
}

/// A reversal copies nothing, but it writes its journal to every directory after the commit point.
fn require_room_for_journal(control: &ModuleControl<'_>) -> EngineResult {
    const MIN_FREE_BYTES: u64 = 256 << 10;
    let is_full = |root: &&PathBuf| {
        let disk = control.measure_local_disk(root);
        disk.is_some_and(|(_, free)| free < MIN_FREE_BYTES)
    };
    control.roots.iter().find(is_full).map_or(Ok(()), |root| {
        let reason = format!("the file system of {} is full", root.display());
        Err(control.refuse(&reason, "free 1 MiB there"))
    })
}

/// Returns the steps of `--undo` or `--redo`. `journal` is `None` if it cannot be read
/// on this node.
fn describe_reversal(
    control: &ModuleControl<'_>,
    journal: Option<&Journal>,
    is_redo: bool,
) -> Result<Vec<String>, Failure> {
    require_room_for_journal(control)?;
    let mut steps = Vec::new();
    let noun = if is_redo { "undo" } else { "restore" };
    match journal.map(|journal| journal.find_reversible(is_redo)) {
        Some(Some(last)) => {
            for (target, preserved) in last.targets.iter().zip(last.list_preserved_paths()) {
                control.refuse_obstacles(target, Incoming::Preserved(&preserved))?;
                let is_empty = !may_exist(&preserved)
                    || preserved
                        .read_dir()
                        .is_ok_and(|mut entries| entries.next().is_none());
                let content = if is_empty && control.is_readable_here(&target.root) {
                    "NOTHING, as it was"
                } else {
                    "its files from"
                };
                let event = if is_redo {
                    "the last undo".to_owned()
                } else {
                    format!("the restore of {}", last.time)
                };
                steps.push(format!(
                    "replace {} with {content} before {event}",
                    target.full_path().display()
                ));
            }
        }
        None if control.initial_state == RestoreState::Undoable => {
            steps.push(format!("return to the files from before the last {noun}"))
        }
        _ => return Err(refuse_reversal(control, is_redo)),
    }
    steps.push("preserve the replaced files".to_owned());
    Ok(steps)
}

/// The part of a restore that accesses the files.
struct Run<'a> {
    control: &'a ModuleControl<'a>,
    action: &'a RestoreAction,
    /// The size of the copy that is being made.
    total_bytes: u64,
    /// True if data was repaired or replaced without an exchange that can be undone.
    is_changed: bool,
    /// True if the incomplete copy of an earlier restore was deleted, which undoes that restore.
    has_cancelled_copy: bool,
    /// The result of the rewind that is, or that ends, the requested change.
    rewind: Option<Attempt>,
}

impl Host for Run<'_> {
    fn flush(&mut self) -> io::Result<()> {
        self.control
            .flush()
            .map_err(|failure| io::Error::other(failure.without_hint()))
    }

    fn report_progress(&mut self, bytes: u64) -> Result<(), Errno> {
        let operation = self.control.operation;
        operation.report_progress(bytes, self.total_bytes);
        operation.check_interruption().map_err(|_| Errno::CANCELED)
    }
}

impl Run<'_> {
    fn fail(&self, err: &io::Error) -> Failure {
        let operation = self.control.operation;
        let obstacle = err
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<Obstacle>());
        let hint = obstacle.map_or("", Obstacle::hint);
        // An interruption is the cause of any error that follows it.
        let interruption = operation.check_interruption().err();
        interruption.unwrap_or_else(|| operation.fail(FailureKind::Failed, err.to_string(), hint))
    }

    /// Returns the state of the module while its unmounted volumes are changed, if they are.
    fn find_unmounted_state(&self) -> Option<RestoreState> {
        let control = self.control;
        let has_volumes = !control.module.volume_devices().is_empty();
        match self.action {
            RestoreAction::Check { .. } => Some(RestoreState::Unmounted),
            RestoreAction::From(BackupSelection {
                reformat: Some(_), ..
            }) => Some(RestoreState::Formatting),
            RestoreAction::Rewind(_) if has_volumes => Some(RestoreState::Unmounted),
            // An image that is partly rewound must not be mounted.
            _ => Some(control.initial_state).filter(|state| state.is_unmounted()),
        }
    }

    /// Makes the files accessible here, after any repair, format or rewind of a volume.
    fn mount(&mut self, before: &ModuleStatus, plan: Option<&Plan>) -> EngineResult {
        let control = self.control;
        let state = self.find_unmounted_state();
        let check = &|| plan.map_or(Ok(()), |plan| plan.check_source_is_complete(control));
        let run = &mut || self.change_unmounted_volumes();
        let work = state.map(|state| VolumeWork { state, check, run });
        control.mount_without_application(before, work)
    }

    fn change_unmounted_volumes(&mut self) -> EngineResult {
        let control = self.control;
        // The stop of the application was the commit point.
        self.rewind = rewind::run(control, self.action, || Ok(()))?;
        match self.action {
            RestoreAction::Check { volume } => {
                self.is_changed = Volume::find(control, volume)?.repair()?;
            }
            RestoreAction::From(BackupSelection {
                reformat: Some(volume),
                ..
            }) => Volume::find(control, volume)?.format()?,
            _ => {}
        }
        Ok(())
    }

    fn discard(&mut self, has_files: bool) -> Result<Outcome, Failure> {
        if has_files {
            self.open_restorer()?
                .discard_preserved_files(self)
                .map_err(|err| self.fail(&err))?;
        }
        self.control.operation.ignore_interruption();
        self.control.set_state(RestoreState::None)?;
        Ok(Outcome {
            is_changed: has_files,
            ..Outcome::default()
        })
    }

    /// Completes the exchange that a dead worker has committed, or deletes its incomplete copy.
    /// Nothing new begins, because the application may have written since the confirmation.
    fn conclude(&mut self) -> Result<Option<Exchange>, Failure> {
        let (control, operation) = (self.control, self.control.operation);
        let died = || operation.fail(FailureKind::Failed, "its process has died", "");
        let cause = operation.check_interruption().err().unwrap_or_else(died);
        operation.ignore_interruption();
        if operation.recall::<bool>(IRREVERSIBLE).is_some()
            || control.roots.is_empty()
            || !control.is_mounted_here()
        {
            return Err(cause);
        }
        self.rewind = rewind::conclude(control, self.action)?;
        if self.rewind.is_some() {
            return Ok(None);
        }

        let mut restorer = self.open_restorer()?;
        restorer.cancel_copy(self).map_err(|err| self.fail(&err))?;
        if restorer.journal().pending.is_some() {
            self.replace_files(&mut restorer, false)?;
        }
        let last = restorer.journal().find_last_completed();
        if let Some(requested) =
            last.filter(|last| Some(last.outgoing) == operation.recall(REQUESTED_SLOT))
        {
            return Ok(Some(requested.clone()));
        }
        // Nothing is pending, so the files are complete.
        if control.fetch_status()?.restore_state() == RestoreState::Replacing {
            control.set_state(RestoreState::Preparing)?;
        }
        Err(cause)
    }

    fn open_restorer(&self) -> Result<Restorer, Failure> {
        Restorer::open(&self.control.roots, |root| {
            self.control.find_exclusions(root)
        })
        .map_err(|err| match err.kind() {
            io::ErrorKind::WouldBlock => self.control.refuse(
                "an earlier restore is still running",
                "wait until it has finished",
            ),
            _ => self.fail(&err),
        })
    }

    /// Performs the requested change. Returns `None` unless it was an exchange of files.
    fn change_data(&mut self, plan: Option<Plan>) -> Result<Option<Exchange>, Failure> {
        let control = self.control;
        if matches!(self.action, RestoreAction::Check { .. }) {
            return self.conclude_check().map(|()| None);
        }
        if self.find_unmounted_state().is_none() {
            self.rewind = rewind::run(control, self.action, || control.commit())?;
        }

        match plan {
            _ if self.rewind.is_some() => Ok(None),
            Some(plan) if plan.no_preserve => self.overwrite(&plan).map(|()| None),
            // Only a restore that has changed nothing can be resumed without files.
            None if control.roots.is_empty() => Ok(None),
            plan => self.exchange_files(plan),
        }
    }

    /// A check must not end a restore that was unfinished before it,
    /// and may have removed its journal.
    fn conclude_check(&self) -> EngineResult {
        let control = self.control;
        let is_complete = control.initial_state != RestoreState::Replacing
            && control
                .peek_journal()
                .is_some_and(|journal| journal.pending.is_none());
        match control.initial_state.is_in_progress() && !is_complete {
            true => Err(control.refuse(
                "the file system is consistent now, but a restore is unfinished",
                "",
            )),
            false => Ok(()),
        }
    }

    /// Restores `plan` without preserving anything.
    fn overwrite(&mut self, plan: &Plan) -> EngineResult {
        let (control, operation) = (self.control, self.control.operation);
        if !control.initial_state.is_emptied() {
            plan.check_space(control, None)?;
        }
        let devices = plan
            .images
            .iter()
            .map(|image| image.open_device(control))
            .collect::<Result<Vec<_>, _>>()?;
        let restorer = (!control.roots.is_empty())
            .then(|| self.open_restorer())
            .transpose()?;
        plan.check_source_is_complete(control)?;
        control.commit_to_deletion()?;
        if let Some(mut restorer) = restorer {
            operation.begin_step("deleting the current files", Value::Null);
            restorer
                .delete_targets(&plan.targets, self)
                .map_err(|err| self.fail(&err))?;
            self.adopt_new_file_system(&mut restorer, plan)?;
            operation.begin_step("restoring the files", Value::Null);
            self.copy_source(&mut restorer, plan)?;
            self.replace_files(&mut restorer, false)?;
            restorer
                .discard_preserved_files(self)
                .map_err(|err| self.fail(&err))?;
        }
        for (image, device) in plan.images.iter().zip(devices) {
            operation.begin_step(format!("restoring volume {}", image.volume), Value::Null);
            let written = image.write_to(&device, |done, total| {
                operation.report_progress(done, total)
            });
            written.map_err(|err| {
                operation.fail(
                    FailureKind::Failed,
                    format!("failed to write volume {}: {err}", image.volume),
                    "",
                )
            })?;
        }
        self.is_changed = true;
        control.flush()
    }

    /// Prepares the volume that this restore has reformatted, if there is one.
    fn adopt_new_file_system(&mut self, restorer: &mut Restorer, plan: &Plan) -> EngineResult {
        let RestoreAction::From(BackupSelection {
            reformat: Some(name),
            ..
        }) = self.action
        else {
            return Ok(());
        };
        let volume = Volume::find(self.control, name)?;
        let mut targets = plan
            .targets
            .iter()
            .filter(|target| target.root == volume.mount);
        // The slots of earlier operations in that volume are gone.
        restorer
            .forget_operations(self)
            .and_then(|()| {
                targets.try_for_each(|target| {
                    volume.assign_lost_and_found(&locate_in_source(&plan.source, target)?)
                })
            })
            .map_err(|err| self.fail(&err))
    }

    /// Restores `plan`, or resumes or reverses an earlier exchange. Returns `None` if the files
    /// were not changed.
    fn exchange_files(&mut self, mut plan: Option<Plan>) -> Result<Option<Exchange>, Failure> {
        let control = self.control;
        control
            .operation
            .begin_step("restoring the files", Value::Null);
        let mut restorer = self.open_restorer()?;
        if let Some(plan) = &plan {
            self.adopt_new_file_system(&mut restorer, plan)?;
        }
        let (is_resume, is_redo) = (
            *self.action == RestoreAction::Resume,
            *self.action == RestoreAction::Redo,
        );
        match restorer.journal().pending.clone() {
            Some(pending) if pending.phase == Phase::Copying => {
                let source = is_resume.then(|| Plan::resume(control, &pending));
                plan = source.transpose()?.or(plan);
                restorer.cancel_copy(self).map_err(|err| self.fail(&err))?;
                self.has_cancelled_copy = true;
                if plan.is_none() {
                    return Ok(None);
                }
            }
            // Only renames remain, so every request completes the operation first.
            Some(pending) => {
                let is_requested = match &plan {
                    Some(plan) => {
                        !pending.is_undo
                            && (&plan.source, &plan.targets) == (&pending.source, &pending.targets)
                    }
                    None => is_resume || pending.is_undo,
                };
                let completed = self.replace_files(&mut restorer, is_requested)?;
                if is_requested {
                    return Ok(completed);
                }
                control.set_state(RestoreState::Preparing)?;
                control.operation.heed_interruption();
            }
            None if is_resume => return Ok(None),
            // The last exchange may be the interrupted one, or may be weeks old. The operator has
            // not confirmed its reversal.
            None if plan.is_none() && control.initial_state.is_in_progress() => return Ok(None),
            None => {}
        }
        match plan {
            Some(plan) => {
                plan.check_space(control, None)?;
                self.copy_source(&mut restorer, &plan)?
            }
            None if restorer.journal().find_reversible(is_redo).is_none() => {
                return Err(refuse_reversal(control, is_redo));
            }
            None => {
                // A volume may have been mounted on the other node when the plan was made.
                require_room_for_journal(control)?;
                control.commit()?;
                restorer
                    .stage_reversal(is_redo, self)
                    .map_err(|err| self.fail(&err))?;
            }
        }
        self.replace_files(&mut restorer, true)
    }

    /// Copies the backup next to the files, and passes the commit point.
    fn copy_source(&mut self, restorer: &mut Restorer, plan: &Plan) -> EngineResult {
        // A deletion or format may have emptied the source too.
        plan.check_source_is_complete(self.control)?;
        self.total_bytes = plan.count_bytes();
        let copied = restorer.stage_restore(&plan.source, &plan.targets, self);
        copied
            .map_err(|err| self.fail(&err))
            .and_then(|()| self.control.commit())
            .inspect_err(|failure| {
                // Without its daemon, the restore stays unfinished, and needs the record to resume.
                if failure.kind != FailureKind::Unreachable {
                    // The copy may have filled the disk. If this fails, the next restore retries.
                    let _ = restorer.cancel_copy(self);
                }
            })
    }

    /// Completes the pending exchange. `is_requested` is false if it only precedes the operator's.
    fn replace_files(
        &mut self,
        restorer: &mut Restorer,
        is_requested: bool,
    ) -> Result<Option<Exchange>, Failure> {
        let (control, operation) = (self.control, self.control.operation);
        operation.ignore_interruption();
        if let Some(pending) = restorer.journal().pending.as_ref().filter(|_| is_requested) {
            operation.remember(REQUESTED_SLOT, &pending.outgoing)?;
        }
        control.set_state(RestoreState::Replacing)?;
        fsrepl::faults::block_while_held("restore-replacing");
        restorer.replace_files(self).map_err(|err| match err {
            ReplaceError::Abandoned(err) => {
                // This lets the application start again. Otherwise `--undo` does.
                let _ = control.set_state(RestoreState::Preparing);
                self.fail(&err)
            }
            ReplaceError::Interrupted(err) => self.fail(&err),
        })
    }
}
