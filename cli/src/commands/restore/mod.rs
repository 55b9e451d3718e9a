//! `understudy restore`: replaces a module's files with those of a backup (ADR 100).

mod module;
mod plan;

use super::apply::confirm;
use crate::args::{Global, RestoreArgs};
use crate::output;
use cluster::api::backup::RestoreState;
use fsrepl::engine::options::EngineResult;
use fsrepl::restore::{
    Host, Incoming, Journal, Obstacle, Operation, Phase, RESTORE_DIR, ReplaceError, Restorer,
};
use fsrepl_types::report::{Failure, FailureKind};
use indicatif::{ProgressBar, ProgressStyle};
use module::ModuleControl;
use plan::Plan;
use serde_json::json;
use std::io;
use std::path::PathBuf;

pub fn run_restore(args: &RestoreArgs, global: &Global) -> EngineResult {
    let control = ModuleControl::open(args, global)?;
    let plan = (args
        .from
        .as_deref()
        .map(|source| Plan::build(&control, source, &args.path)))
    .transpose()?;
    global.leave_working_directory();
    let (name, status) = (&args.module, control.fetch_status()?);
    let state = status.restore_state();
    // The journal is not readable yet if it is in a volume on another node.
    let journal = Journal::peek(&control.roots[0]).ok();
    let is_pending =
        state.is_in_progress() || journal.as_ref().is_some_and(|one| one.pending.is_some());
    let change = match &plan {
        _ if args.discard => return discard(&control, is_pending),
        Some(plan) => plan.describe(),
        None if args.resume && !is_pending => {
            return Err(control.refuse("no restore was interrupted", "start one with --from"));
        }
        None if args.resume => {
            // Fail before this node becomes primary if it lacks the source.
            if let Some(copy) = journal
                .and_then(|one| one.pending)
                .filter(|one| one.phase == Phase::Copying)
            {
                Plan::resume(&control, &copy)?;
            }
            vec!["complete the interrupted operation".to_owned()]
        }
        None if is_pending && args.redo => {
            return Err(control.refuse(
                "a restore is unfinished",
                "run the command with --resume or --undo first",
            ));
        }
        None if is_pending => {
            vec!["return to the files from before the interrupted restore".to_owned()]
        }
        None => describe_reversal(&control, journal.as_ref())?,
    };
    let steps = [
        control.describe_preparation(&status)?,
        change,
        vec![format!("start the application of {name}")],
    ]
    .concat();
    if !show_and_confirm(
        &control,
        &steps,
        "the application is stopped and its files are replaced",
    )? {
        return Ok(());
    }

    let mut run = Run {
        control: &control,
        progress: ProgressBar::hidden(),
    };
    let result = control
        .mount_without_application(&status)
        .and_then(|()| run.change_files(plan));
    run.progress.finish_and_clear();
    let operation = result.map_err(|failure| control.recover_from_failure(&status, failure))?;
    let preserved: Vec<PathBuf> = (operation.iter().flat_map(Operation::list_preserved_paths))
        .filter(|path| path.symlink_metadata().is_ok())
        .collect();
    let journal = Journal::peek(&control.roots[0]).ok();
    let last = journal.as_ref().and_then(Journal::find_last_completed);
    control.set_state(if operation.is_some() || last.is_some() {
        RestoreState::Undoable
    } else {
        RestoreState::None
    })?;
    for path in preserved.iter().filter(|_| !global.json) {
        output::print_line(&format!("the replaced files are in {}", path.display()));
    }
    let is_protected = control.wait_until_serving()?;
    if global.json {
        output::print_json(
            &json!({ "event": "done", "module": name, "changed": operation.is_some(), "preserved": preserved, "in_sync": is_protected }),
        );
        return Ok(());
    }
    let location = if is_protected {
        "on both nodes"
    } else {
        "on this node; no secondary is in sync yet"
    };
    output::print_line(&match operation {
        None => {
            let history = last.map_or(String::new(), |last| {
                let verb = if last.is_undo { "undid" } else { "was" };
                format!(". The last operation {verb} the restore of {}", last.time)
            });
            format!("{name} is running; this command has not changed its files{history}")
        }
        Some(done) if done.is_undo => {
            format!("the restore of {name} is undone {location}. To reverse this, use --redo")
        }
        Some(_) => format!(
            "{name} is restored {location}. To undo this, run `understudy restore {name} --undo`; to free the space, use --discard"
        ),
    });
    Ok(())
}

/// Returns the steps of `--undo` or `--redo`. `journal` is `None` if it cannot be read on this node.
fn describe_reversal(
    control: &ModuleControl<'_>,
    journal: Option<&Journal>,
) -> Result<Vec<String>, Failure> {
    let (is_redo, mut steps) = (control.args.redo, Vec::new());
    let (noun, verb) = if is_redo {
        ("undo", "reverse")
    } else {
        ("restore", "undo")
    };
    match journal.map(|journal| journal.find_reversible(is_redo)) {
        Some(Some(last)) => {
            for (target, preserved) in last.targets.iter().zip(last.list_preserved_paths()) {
                control.refuse_obstacles(target, Incoming::Preserved(&preserved))?;
                let is_empty = preserved.symlink_metadata().is_err()
                    || preserved
                        .read_dir()
                        .is_ok_and(|mut entries| entries.next().is_none());
                let content = if is_empty {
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
        _ => return Err(control.refuse(&format!("there is no {noun} to {verb}"), "")),
    }
    steps.push("preserve the replaced files".to_owned());
    Ok(steps)
}

/// Prints the plan. Returns false for a dry run.
fn show_and_confirm(
    control: &ModuleControl<'_>,
    steps: &[String],
    effect: &str,
) -> Result<bool, Failure> {
    let (args, global) = (control.args, control.global);
    if global.json {
        output::print_json(
            &json!({ "event": "plan", "module": args.module, "dry_run": args.dry_run, "steps": steps }),
        );
    } else {
        output::print_line(&format!("Steps:\n  {}", steps.join("\n  ")));
    }
    if args.dry_run {
        if !global.json {
            output::print_line("This was a dry run; nothing was changed.");
        }
        return Ok(false);
    }
    confirm(&control.operation(), effect, args.yes, global).map(|()| true)
}

fn discard(control: &ModuleControl<'_>, is_pending: bool) -> EngineResult {
    let (name, status) = (&control.args.module, control.fetch_status()?);
    if status.restore_state().is_in_progress() {
        return Err(control.refuse(
            "a restore is unfinished",
            "run the command with --resume or --undo first",
        ));
    }
    if status
        .primary_node()
        .is_none_or(|primary| primary.node != status.node)
    {
        return Err(control.refuse(
            "this node is not the primary",
            "run the command on the primary",
        ));
    }
    let areas = control
        .roots
        .iter()
        .map(|root| root.join(RESTORE_DIR))
        .filter(|area| area.exists());
    let steps: Vec<String> = areas
        .map(|area| format!("delete {} on both nodes", area.display()))
        .collect();
    let changed = is_pending || !steps.is_empty();
    if changed {
        if !show_and_confirm(
            control,
            &steps,
            "the preserved files are deleted permanently",
        )? {
            return Ok(());
        }
        let mut run = Run {
            control,
            progress: ProgressBar::hidden(),
        };
        run.open_restorer()?
            .discard_preserved_files(&mut run)
            .map_err(|err| run.fail(&err))?;
    }
    if !control.args.dry_run {
        control.set_state(RestoreState::None)?;
    }
    if control.global.json {
        output::print_json(&json!({ "event": "done", "module": name, "changed": changed }));
    } else if changed {
        output::print_line(&format!("the preserved files of {name} are deleted"));
    } else {
        output::print_line(&format!(
            "{name} has no preserved files; nothing was changed"
        ));
    }
    Ok(())
}

/// The part of a restore that accesses the files.
struct Run<'a> {
    control: &'a ModuleControl<'a>,
    progress: ProgressBar,
}

impl Host for Run<'_> {
    fn flush(&mut self) -> io::Result<()> {
        self.control
            .flush()
            .map_err(|failure| io::Error::other(failure.without_hint()))
    }

    fn report_progress(&mut self, bytes: u64) {
        self.progress.set_position(bytes);
    }
}

impl Run<'_> {
    fn fail(&self, err: &io::Error) -> Failure {
        let obstacle = (err.get_ref()).and_then(|inner| inner.downcast_ref::<Obstacle>());
        Failure::new(
            FailureKind::Failed,
            self.control.operation(),
            err.to_string(),
            obstacle.map_or("", Obstacle::hint),
        )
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

    /// Performs the requested change. Returns `None` if the files were not changed.
    fn change_files(&mut self, mut plan: Option<Plan>) -> Result<Option<Operation>, Failure> {
        let (control, mut restorer) = (self.control, self.open_restorer()?);
        let mut completed = None;
        match restorer.journal().pending.clone() {
            Some(pending) if pending.phase == Phase::Copying => {
                let source = control.args.resume.then(|| Plan::resume(control, &pending));
                plan = source.transpose()?.or(plan);
                restorer.cancel_copy(self).map_err(|err| self.fail(&err))?;
                if plan.is_none() {
                    return Ok(None);
                }
            }
            // Only renames remain, so every request completes the operation first.
            Some(pending) => {
                completed = self.replace_files(&mut restorer)?;
                let is_requested = match &plan {
                    Some(plan) => {
                        !pending.is_undo
                            && (&plan.source, &plan.targets) == (&pending.source, &pending.targets)
                    }
                    None => control.args.resume || pending.is_undo,
                };
                if is_requested {
                    return Ok(completed);
                }
                control.advance_state(RestoreState::Preparing)?;
            }
            None if control.args.resume => return Ok(None),
            // The interrupted command changed nothing, so an earlier restore must stay.
            None if plan.is_none() && control.initial_state == RestoreState::Preparing => {
                return Ok(None);
            }
            // The interrupted command may have been this undo, which must not be performed twice.
            None if plan.is_none()
                && control.initial_state == RestoreState::Replacing
                && (restorer.journal().find_last_completed()).is_some_and(|last| last.is_undo) =>
            {
                return Ok(None);
            }
            None => {}
        }
        match plan {
            Some(plan) => self.copy_source(&mut restorer, &plan)?,
            None if restorer
                .journal()
                .find_reversible(control.args.redo)
                .is_none() =>
            {
                return Ok(completed);
            }
            None => {
                control.advance_state(RestoreState::Replacing)?;
                restorer
                    .stage_reversal(control.args.redo, self)
                    .map_err(|err| self.fail(&err))?;
            }
        }
        self.replace_files(&mut restorer)
    }

    fn copy_source(&mut self, restorer: &mut Restorer, plan: &Plan) -> EngineResult {
        plan.check_space(self.control)?;
        if !self.control.global.json {
            let style =
                ProgressStyle::with_template("{bar:30} {bytes} of {total_bytes}, {eta} left");
            self.progress = ProgressBar::new(plan.count_bytes())
                .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        }
        restorer
            .stage_restore(&plan.source, &plan.targets, self)
            .map_err(|err| {
                // The incomplete copy may have filled the disk. If this fails, the next restore retries.
                let _ = restorer.cancel_copy(self);
                self.fail(&err)
            })
    }

    fn replace_files(&mut self, restorer: &mut Restorer) -> Result<Option<Operation>, Failure> {
        self.control.advance_state(RestoreState::Replacing)?;
        restorer.replace_files(self).map_err(|err| match err {
            ReplaceError::Abandoned(err) => {
                // This lets the application start again. Otherwise `--undo` does.
                let _ = self.control.advance_state(RestoreState::Preparing);
                self.fail(&err)
            }
            ReplaceError::Interrupted(err) => self.fail(&err),
        })
    }
}
