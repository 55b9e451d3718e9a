//! `understudy rewind`: lists and makes recovery points, and returns a module to one.

use super::{operation, restore};
use crate::args::{Global, RewindArgs};
use crate::render::format_local_time;
use crate::render::table::render_plain_table;
use crate::{node, output, stream};
use cluster_api::Timestamp;
use cluster_api::backup::{RestoreAction, RewindSelection};
use cluster_api::status::ModuleStatus;
use cluster_ops::points::{self, LocatedPoint, RewindClient, Subject, Survey, keeps_points};
use fsrepl::engine::options::EngineResult;
use fsrepl::engine::points::ENABLING_HINT;
use fsrepl::preserve::points::PointCause;
use fsrepl_types::report::{Failure, FailureKind, format_bytes};
use serde_json::{Value, json};
use std::time::{Duration, SystemTime};

/// The pause between two requests for the progress of a rewind.
const POLL_PAUSE: Duration = Duration::from_millis(100);

pub fn run_rewind(args: &RewindArgs, global: &Global) -> EngineResult {
    let module = node::fetch_module_status(global, &args.module)?;
    if !module.is_mirror() || module.dataless {
        return Err(Failure::new(
            FailureKind::Usage,
            format!("{} has no recovery points", module.name),
            "it has no replicated data",
            "specify a mirror module that has a directory or a volume",
        ));
    }

    match args.to {
        Some(time) => rewind(&module, time, args, global),
        None if args.mark => mark(&module, args.options.dry_run, global),
        None => {
            print_points(&module, &survey_points(&module, global), global);
            Ok(())
        }
    }
}

fn survey_points(module: &ModuleStatus, global: &Global) -> Survey {
    let survey = points::survey_points(global, module);
    for (node, reason) in survey.missing.iter().filter(|_| !global.json) {
        stream::write_log_line(&format!(
            "understudy: the points on {node} are unknown: {reason}"
        ));
    }
    survey
}

fn describe_cause(cause: PointCause) -> &'static str {
    match cause {
        PointCause::Periodic => "periodically",
        PointCause::Request => "on request",
        PointCause::Packages => "before packages were changed",
        PointCause::Maintenance => "before maintenance",
        PointCause::Rewind => "before a rewind",
        PointCause::Backup => "for a backup",
    }
}

fn point_to_json(located: &LocatedPoint) -> Value {
    let time = Timestamp::from(located.point.time());
    json!({ "time": time, "node": located.node, "cause": located.point.cause })
}

fn print_points(module: &ModuleStatus, survey: &Survey, global: &Global) {
    let name = &module.name;
    if global.json {
        let known = survey.sizes.iter();
        let known = known.map(|(node, bytes)| json!({ "node": node, "bytes": bytes }));
        let missing = survey.missing.iter();
        let missing = missing.map(|(node, reason)| json!({ "node": node, "error": reason }));
        return output::print_json(&json!({
            "module": name,
            "points": Vec::from_iter(survey.points.iter().map(point_to_json)),
            "nodes": Vec::from_iter(known.chain(missing)),
        }));
    }
    if survey.points.is_empty() {
        return output::print_line(&match keeps_points(module) {
            true => format!("{name} has no recovery points yet"),
            false => format!("{name} has no recovery points; to keep them, {ENABLING_HINT}"),
        });
    }

    let to_row = |LocatedPoint { node, point }: &LocatedPoint| {
        let cause = describe_cause(point.cause).to_owned();
        [format_local_time(point.time()), node.clone(), cause]
    };
    for line in render_plain_table(["TIME", "NODE", "MADE"], survey.points.iter().map(to_row)) {
        output::print_line(&line);
    }

    let sizes = survey.sizes.iter();
    let sizes = sizes.map(|(node, bytes)| format!("{} on {node}", format_bytes(*bytes)));
    let sizes = Vec::from_iter(sizes).join(" and ");
    output::print_line(&format!("The points use {sizes}."));
}

/// Returns the latest point that is not later than `time`.
pub(super) fn find_point(
    module: &ModuleStatus,
    time: SystemTime,
    operation: &str,
    global: &Global,
) -> Result<LocatedPoint, Failure> {
    let mut points = survey_points(module, global).points;
    let oldest = points.first().map(|located| located.point.time());
    points.retain(|located| located.point.time() <= time);

    points.pop().ok_or_else(|| {
        let listing = format!("see `understudy rewind {}`", module.name);
        let (reason, hint) = match oldest {
            Some(oldest) => (
                format!("its oldest point is {}", format_local_time(oldest)),
                listing.as_str(),
            ),
            None if keeps_points(module) => ("it has no points".to_owned(), "restore a backup"),
            None => ("it has no points".to_owned(), ENABLING_HINT),
        };
        Failure::new(FailureKind::Refused, operation, reason, hint)
    })
}

fn rewind(
    module: &ModuleStatus,
    time: SystemTime,
    args: &RewindArgs,
    global: &Global,
) -> EngineResult {
    let operation = format!("cannot rewind {}", module.name);
    let LocatedPoint { node, point } = find_point(module, time, &operation, global)?;
    let selection = RewindSelection {
        point,
        paths: args.path.clone(),
        no_preserve: args.no_preserve,
    };
    let name = &module.name;
    let client = RewindClient {
        daemon: global,
        module: name,
        node: &node,
    };

    global.leave_working_directory();
    let plan = client.plan(&selection)?;
    let action = RestoreAction::Rewind(selection.clone());
    if !restore::confirm_plan(name, &action, &plan, &args.options, global)? {
        return Ok(());
    }

    let is_cancelled = operation::handle_signals();
    let id = client.begin(selection, &plan, args.options.timeout)?;
    let mut seen = 0;
    let read = || {
        let page = client.poll(id, seen)?;
        seen += page.events.len();
        Ok(page)
    };
    let show = |event: &_| operation::print_event(event, "", global);
    let title = format!("cannot follow the rewind of {name}");
    let outcome = operation::follow(id, &title, &is_cancelled, global, POLL_PAUSE, read, show)?;
    restore::print_outcome(name, &outcome, &args.path, global);
    Ok(())
}

fn mark(module: &ModuleStatus, is_dry_run: bool, global: &Global) -> EngineResult {
    if is_dry_run {
        match global.json {
            true => output::print_json(&json!({ "event": "dry_run", "module": module.name })),
            false => output::print_line(output::DRY_RUN_NOTE),
        }
        return Ok(());
    }

    let located = points::make_point(global, module, PointCause::Request)?;
    if global.json {
        let point = point_to_json(&located);
        output::print_json(&json!({ "event": "done", "module": module.name, "point": point }));
    } else {
        let time = format_local_time(located.point.time());
        output::print_line(&format!("{} has the point {time}", located.node));
    }
    Ok(())
}

/// Makes the points before a risky change. A failure causes only a warning.
pub(super) fn mark_event(subject: Subject<'_>, cause: PointCause, global: &Global) {
    // The command that follows reports a daemon that does not respond.
    let Ok(status) = node::fetch_cluster_status_unless_frozen(global, None) else {
        return;
    };
    for failure in points::mark_event(global, &status, subject, cause) {
        stream::write_log_line(&format!("understudy: warning: {}", failure.without_hint()));
    }
}
