//! `understudy rewind`: lists and makes recovery points, and returns a module to one.

use super::restore;
use crate::args::{Global, RewindArgs};
use crate::render::format_local_time;
use crate::{node, output, stream};
use cluster_api::backup::{RestoreAction, RewindSelection};
use cluster_api::status::{ModuleOnNode, ModuleStatus};
use cluster_api::{EngineRequest, EngineResponse, Request, Timestamp};
use cluster_core::failover::State;
use fsrepl::engine::control::api as engine;
use fsrepl::engine::options::EngineResult;
use fsrepl::engine::points::ENABLING_HINT;
use fsrepl::preserve::points::{Point, PointCause, PointList};
use fsrepl_types::report::{Failure, FailureKind, format_bytes};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::time::SystemTime;

/// A point, and the node that has it.
pub(super) struct LocatedPoint {
    pub node: String,
    pub point: Point,
}

/// The points of all nodes of a module.
struct Survey {
    /// Oldest first.
    points: Vec<LocatedPoint>,
    /// The disk space of the points on each node that has answered.
    sizes: Vec<(String, u64)>,
    /// The other nodes, each with the reason.
    missing: Vec<(String, String)>,
}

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

fn call_engine_on<A: DeserializeOwned>(
    module: &ModuleStatus,
    node: &str,
    request: engine::Request,
    global: &Global,
) -> Result<A, Failure> {
    let request = Request::Engine(EngineRequest {
        module: module.name.clone(),
        node: Some(node.to_owned()),
        directory: None,
        request,
    });
    let response: EngineResponse<A> = node::call_daemon(global, &request, node::REQUEST_TIMEOUT)?;
    Ok(response.answer)
}

fn survey_points(module: &ModuleStatus, global: &Global) -> Survey {
    let mut survey = Survey {
        points: Vec::new(),
        sizes: Vec::new(),
        missing: Vec::new(),
    };
    for member in &module.nodes {
        let node = member.node.clone();
        if !member.reachable {
            survey.missing.push((node, "it is unreachable".to_owned()));
            continue;
        }
        match call_engine_on::<PointList>(module, &node, engine::Request::ListPoints {}, global) {
            Ok(list) => {
                for point in list.points {
                    let node = node.clone();
                    survey.points.push(LocatedPoint { node, point });
                }
                survey.sizes.push((node, list.bytes));
            }
            Err(failure) => survey.missing.push((node, failure.without_hint())),
        }
    }

    survey.points.sort_by_key(|located| located.point.time_ms);
    for (node, reason) in survey.missing.iter().filter(|_| !global.json) {
        stream::write_log_line(&format!(
            "understudy: the points on {node} are unknown: {reason}"
        ));
    }
    survey
}

fn keeps_points(module: &ModuleStatus) -> bool {
    let mut nodes = module.nodes.iter();
    nodes.any(|node| node.recovery_points.is_some())
}

fn describe_cause(cause: PointCause) -> &'static str {
    match cause {
        PointCause::Periodic => "periodic",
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

    for LocatedPoint { node, point } in &survey.points {
        let time = format_local_time(point.time());
        output::print_line(&format!("{time}  {node}  {}", describe_cause(point.cause)));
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
    if node != module.node {
        let reason = format!("the point {} is on {node}", format_local_time(point.time()));
        let hint = format!("run the command on {node}");
        return Err(Failure::new(FailureKind::Refused, operation, reason, hint));
    }

    let action = RestoreAction::Rewind(RewindSelection {
        point,
        paths: args.path.clone(),
    });
    if let Some(outcome) = restore::perform(&module.name, action, &args.options, global)? {
        restore::print_outcome(&module.name, &outcome, &args.path, global);
    }
    Ok(())
}

/// Makes a point that contains everything written so far, if possible on the secondary.
fn make_point(
    module: &ModuleStatus,
    cause: PointCause,
    global: &Global,
) -> Result<LocatedPoint, Failure> {
    let refuse = |reason: &str, hint: &str| {
        let operation = format!("cannot make a recovery point of {}", module.name);
        Failure::new(FailureKind::Refused, operation, reason, hint)
    };
    let primary = module.primary_node();
    let primary = primary.ok_or_else(|| refuse("it has no primary", "start the module"))?;
    if !keeps_points(module) {
        return Err(refuse("it keeps none", ENABLING_HINT));
    }
    call_engine_on::<Value>(module, &primary.node, engine::Request::Sync {}, global)?;

    let make_on = |member: &ModuleOnNode| {
        let request = engine::Request::MakePoint { cause };
        Ok(LocatedPoint {
            point: call_engine_on(module, &member.node, request, global)?,
            node: member.node.clone(),
        })
    };
    let is_secondary = |member: &&ModuleOnNode| member.reachable && member.state == State::Second;
    match module.nodes.iter().find(is_secondary) {
        Some(secondary) => make_on(secondary).or_else(|_| make_on(primary)),
        None => make_on(primary),
    }
}

fn mark(module: &ModuleStatus, is_dry_run: bool, global: &Global) -> EngineResult {
    if is_dry_run {
        match global.json {
            true => output::print_json(&json!({ "event": "dry_run", "module": module.name })),
            false => output::print_line("This was a dry run; nothing was changed."),
        }
        return Ok(());
    }

    let located = make_point(module, PointCause::Request, global)?;
    if global.json {
        let point = point_to_json(&located);
        output::print_json(&json!({ "event": "done", "module": module.name, "point": point }));
    } else {
        let time = format_local_time(located.point.time());
        output::print_line(&format!("{} has the point {time}", located.node));
    }
    Ok(())
}

/// Makes a point of `module`, or of every module that this node serves, before a risky change. A
/// failure causes only a warning, because the change may be the repair.
pub(super) fn mark_event(module: Option<&str>, cause: PointCause, global: &Global) {
    // The command that follows reports a daemon that does not respond.
    let Ok(status) = node::fetch_cluster_status_unless_frozen(global, module) else {
        return;
    };
    let is_concerned = |status: &&ModuleStatus| {
        status.primary_node().is_some_and(|primary| match module {
            Some(name) => status.name == name,
            None => primary.node == status.node,
        })
    };
    for module in status.modules.iter().filter(is_concerned) {
        if keeps_points(module)
            && let Err(failure) = make_point(module, cause, global)
        {
            stream::write_log_line(&format!("understudy: warning: {}", failure.without_hint()));
        }
    }
}
