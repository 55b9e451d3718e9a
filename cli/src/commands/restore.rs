//! `understudy restore` and `understudy volume check`: show the plan, ask for confirmation, and
//! report the progress.

use super::apply::confirm;
use super::operation;
use crate::args::{ApplyOptions, Global, RestoreArgs, VolumeCheckArgs};
use crate::{node, output};
use cluster_api::Timestamp;
use cluster_api::backup::{BackupSelection, RestoreAction, RestoreTask};
use cluster_api::operation::{Intent, Task};
use cluster_ops::restore::{Description, Outcome, RewindOutcome, format_title};
use fsrepl::engine::options::EngineResult;
use fsrepl_tools::restore::rewind::Version;
use fsrepl_types::report::{Failure, quote_path};
use serde_json::json;
use std::path::PathBuf;

pub fn run_restore(args: &RestoreArgs, global: &Global) -> EngineResult {
    match perform(&args.module, select_action(args), &args.options, global)? {
        Some(outcome) if args.discard => print_discard(&args.module, &outcome, global),
        Some(outcome) => print_outcome(&args.module, &outcome, &[], global),
        None => {}
    }
    Ok(())
}

pub fn check_volume(args: &VolumeCheckArgs, global: &Global) -> EngineResult {
    let (module, name) = (&args.module, &args.name);
    let action = RestoreAction::Check {
        volume: name.clone(),
    };
    let Some(outcome) = perform(module, action, &args.options, global)? else {
        return Ok(());
    };
    if global.json {
        output::print_json(&json!({
            "event": "done", "module": module, "name": name, "changed": outcome.is_changed,
            "in_sync": outcome.is_in_sync,
        }));
    } else if outcome.is_changed {
        output::print_line(&format!(
            "volume {name} of {module} was repaired; look for recovered files in its lost+found"
        ));
    } else {
        output::print_line(&format!("volume {name} of {module} has no errors"));
    }
    Ok(())
}

/// Plans, confirms and performs `action`. Returns `None` after a dry run.
fn perform(
    name: &str,
    action: RestoreAction,
    options: &ApplyOptions,
    global: &Global,
) -> Result<Option<Outcome>, Failure> {
    global.leave_working_directory();
    // The error for an unknown module lists the known ones.
    node::fetch_module_status(global, name)?;
    let plan =
        cluster_ops::restore::plan(global, &operation::list_directories(global), name, &action)?;
    if !confirm_plan(name, &action, &plan, options, global)? {
        return Ok(None);
    }

    let intent = Intent {
        task: Task::Restore(RestoreTask {
            module: name.to_owned(),
            action,
            confirmed: plan.changes,
        }),
        timeout: options.timeout,
    };
    operation::perform(intent, global, |event| {
        operation::print_event(event, "", global)
    })
    .map(Some)
}

/// Shows `plan`, and asks. Returns false after a dry run.
pub(super) fn confirm_plan(
    name: &str,
    action: &RestoreAction,
    plan: &Description,
    options: &ApplyOptions,
    global: &Global,
) -> Result<bool, Failure> {
    if global.json {
        output::print_json(&json!({
            "event": "plan",
            "module": name,
            "dry_run": options.dry_run,
            "steps": plan.steps,
        }));
    } else if !plan.steps.is_empty() {
        output::print_line(&format!("Steps:\n  {}", plan.steps.join("\n  ")));
    }
    if options.dry_run {
        if !global.json {
            output::print_line(output::DRY_RUN_NOTE);
        }
        return Ok(false);
    }

    let effect = match action {
        RestoreAction::Discard => "the preserved files are deleted permanently",
        RestoreAction::Check { .. } => "the application is stopped and a repair cannot be undone",
        RestoreAction::From(selection) if selection.is_irreversible() => {
            "the current data is deleted permanently"
        }
        RestoreAction::Rewind(selection) if selection.no_preserve => {
            "the application is stopped and the current data may be lost permanently"
        }
        _ => "the application is stopped and its files are replaced",
    };
    confirm(
        &format_title(name, action),
        effect,
        options.yes || plan.steps.is_empty(),
        global,
    )?;
    Ok(true)
}

fn select_action(args: &RestoreArgs) -> RestoreAction {
    match &args.from {
        Some(source) => RestoreAction::From(BackupSelection {
            // An invalid path is reported when it is opened.
            source: std::path::absolute(source).unwrap_or_else(|_| source.clone()),
            paths: args.path.clone(),
            reformat: args.reformat.clone(),
            no_preserve: args.no_preserve,
        }),
        None if args.discard => RestoreAction::Discard,
        None if args.resume => RestoreAction::Resume,
        None if args.redo => RestoreAction::Redo,
        None => RestoreAction::Undo,
    }
}

fn print_discard(name: &str, outcome: &Outcome, global: &Global) {
    if global.json {
        output::print_json(
            &json!({ "event": "done", "module": name, "changed": outcome.is_changed }),
        );
    } else if outcome.is_changed {
        output::print_line(&format!("the preserved files of {name} are deleted"));
    } else {
        output::print_line(&format!(
            "{name} has no preserved files; nothing was changed"
        ));
    }
}

/// Prints the result. `paths` are those to which a rewind was limited.
pub(super) fn print_outcome(name: &str, outcome: &Outcome, paths: &[PathBuf], global: &Global) {
    if global.json {
        let mut object = json!({
            "event": "done", "module": name, "changed": outcome.is_changed,
            "preserved": outcome.preserved, "in_sync": outcome.is_in_sync,
        });
        if let Some(previous) = outcome.rewind.and_then(|rewind| rewind.previous) {
            object["previous_point"] = json!(Timestamp::from(previous.time()));
        }
        return output::print_json(&object);
    }
    for path in &outcome.preserved {
        output::print_line(&format!("the replaced files are in {}", path.display()));
    }
    let location = match outcome.is_in_sync {
        true => "on both nodes",
        false => "on the primary; no secondary is in sync yet",
    };
    if let Some(rewind) = outcome.rewind {
        return output::print_line(&describe_rewind(name, rewind, paths, location));
    }
    output::print_line(&match &outcome.last {
        Some(last) if outcome.is_changed && last.is_undo => {
            format!("the restore of {name} is undone {location}. To reverse this, use --redo")
        }
        Some(_) if outcome.is_changed => format!(
            "{name} is restored {location}. To undo this, run `understudy restore {name} --undo`; \
             to free the space, use --discard"
        ),
        None if outcome.is_changed => format!("{name} is restored {location}"),
        _ => outcome.describe_unchanged(name),
    });
}

fn describe_rewind(name: &str, rewind: RewindOutcome, paths: &[PathBuf], location: &str) -> String {
    let options = String::from_iter(paths.iter().map(|it| format!(" --path {}", quote_path(it))));
    match (rewind.version, rewind.previous) {
        (Version::Original, _) => format!("the rewind of {name} is undone {location}"),
        (Version::Rewound, None) => format!("{name} is rewound {location}"),
        (Version::Rewound, Some(previous)) => format!(
            "{name} is rewound {location}. To undo this, run \
             `understudy rewind {name} --to {}{options}`",
            crate::render::format_local_time(previous.time())
        ),
    }
}
