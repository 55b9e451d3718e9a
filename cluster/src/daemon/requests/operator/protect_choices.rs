//! The steps with which both kinds of `understudy protect` check the operator's choices.

use super::{
    build_refusal_failure, build_usage_failure, config, execute_request_on_node, find_node, locks,
    status,
};
use crate::daemon::node::Node;
use crate::protect::plan::Options;
use crate::protect::system::strip_unit_type;
use cluster_api::Request;
use cluster_api::health::ConditionCode;
use cluster_api::operation::{OperationKind, Scope};
use cluster_api::protect::{ProtectRequest, ProtectionPlan, TrialReport, TrialRequest};
use cluster_api::status::ModuleOnNode;
use cluster_config::check::find_local_prefix_length;
use cluster_config::create::validate_module_name;
use cluster_config::load::MODULES_DIR;
use cluster_core::failover::State;
use fsrepl::engine::control::decode_response;
use fsrepl::engine::options::EngineResult;
use fsrepl::os::resolved_dir::ResolvedDir;
use fsrepl_types::report::Failure;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Checks that the module `name` can be created, and returns the operator's choices.
pub(super) fn begin_plan(
    node: &Arc<Node>,
    name: String,
    request: &ProtectRequest,
    title: &str,
) -> Result<Options, Failure> {
    validate_module_name(&name)?;
    if node.config.dir.join(MODULES_DIR).join(&name).exists() {
        let reason = format!("a module {name} exists already");
        let hint = "choose another name with --name";
        return Err(build_refusal_failure(title, reason, hint));
    }

    let scope = Scope::for_cluster(OperationKind::Apply);
    locks::admit(node, uuid::Uuid::nil(), &scope, title)?;
    let options = build_options(node, name, request, title)?;
    config::require_equal_config(node, title)?;
    Ok(options)
}

pub(super) fn add_failover_limits(node: &Node, plan: &mut ProtectionPlan) {
    let cluster = &node.config.cluster;
    match cluster.tiebreaker() {
        Some(_) => plan.notes.extend(cluster.describe_failover_limits()),
        None => plan.warnings.extend(cluster.describe_failover_limits()),
    }
}

/// Fails unless the existing module is in the state in which a successful `protect` leaves it.
pub(super) fn require_completion(
    node: &Arc<Node>,
    name: &str,
    skips_test: bool,
    title: &str,
) -> EngineResult {
    let nodes = status::cached_module_status(node, name).map_or(Vec::new(), |status| status.nodes);
    let is_new = |on: &ModuleOnNode| on.reachable && on.last_ran_at.is_none();
    let (state, hint) = if !nodes.is_empty() && nodes.iter().all(is_new) {
        let hint = format!("on the node with the data, run `understudy unprotect {name}` first");
        ("has never run", hint)
    } else if nodes.iter().all(|on| on.state != State::Prim) {
        let hint = format!("run `understudy start {name}`, and see `understudy status {name}`");
        ("is not running with a secondary in sync", hint)
    } else if !skips_test && nodes.iter().any(is_new) {
        let hint = format!("test it with `understudy swap {name}`, or add --no-test");
        ("has never run on its secondary", hint)
    } else if !skips_test && has_obstacle(node, name) {
        let hint = format!("see `understudy status {name}`, or add --no-test");
        ("has an obstacle to a takeover", hint)
    } else {
        return Ok(());
    };
    // The earlier command may still be in progress.
    let scope = Scope::for_module(OperationKind::Protect, name);
    locks::admit(node, uuid::Uuid::nil(), &scope, title)?;
    let reason = format!("module {name} exists, but {state}");
    Err(build_refusal_failure(title, reason, &hint))
}

fn has_obstacle(node: &Node, module: &str) -> bool {
    let conditions = node.status_store.local_conditions();
    let mut own = conditions.iter().filter(|found| found.module == module);
    own.any(|found| found.code == ConditionCode::TakeoverObstacle)
}

fn build_options(
    node: &Node,
    name: String,
    request: &ProtectRequest,
    title: &str,
) -> Result<Options, Failure> {
    let refuse = |reason: String, hint: &str| build_usage_failure(title, reason, hint);
    let names = node.config.cluster.nodes.iter().map(|member| &*member.name);
    let others = Vec::from_iter(names.filter(|name| *name != node.name()));
    let peer = match (request.peer.as_deref(), &others[..]) {
        (Some(name), _) if others.contains(&name) => name,
        (None, [only]) => *only,
        (_, []) => {
            let hint = "add another with `understudy invite`";
            return Err(refuse("the cluster has only one node".into(), hint));
        }
        _ => {
            let hint = format!("pass one of these to --peer: {}", others.join(", "));
            return Err(refuse("the other node is not clear".into(), &hint));
        }
    };
    if request.replace.as_ref().is_some_and(|name| name != peer) {
        let reason = format!("the files that would be replaced are on {peer}");
        return Err(refuse(reason, &format!("use `--replace {peer}`")));
    }
    let mut address = request.address.clone();
    if let Some(Ok(ip)) = address.as_deref().map(str::parse::<IpAddr>) {
        let reason = format!("{ip} is in no network of {}", node.name());
        let length = find_local_prefix_length(ip)
            .ok_or_else(|| refuse(reason, "choose an unused address in the clients' network"))?;
        address = Some(format!("{ip}/{length}"));
    }
    Ok(Options {
        name,
        nodes: [node.name().to_owned(), peer.to_owned()],
        address,
        directories: resolve_directories(request, title)?,
        local_paths: request.local_paths.clone(),
        kept_units: strip_unit_types(&request.kept_units),
        moved_units: strip_unit_types(&request.moved_units),
        hostname: request.hostname.clone(),
        values: request.values.clone(),
        replaces_peer: request.replace.is_some(),
        skips_test: request.skips_test,
        test_url: request.test_url.clone(),
        test_command: request.test_command.clone(),
    })
}

fn strip_unit_types(units: &[String]) -> Vec<String> {
    let names = units.iter().map(|unit| strip_unit_type(unit.trim()));
    names.map(str::to_owned).collect()
}

/// Returns the real paths of the named directories. Only root's symbolic links are followed.
pub(super) fn resolve_directories(
    request: &ProtectRequest,
    title: &str,
) -> Result<Vec<PathBuf>, Failure> {
    let resolve = |path: &PathBuf| {
        let dir = ResolvedDir::resolve(&Path::new("/").join(path));
        let real = dir.and_then(|dir| dir.open_for_mount().map(|_| dir.path().to_owned()));
        real.map_err(|err| {
            let reason = format!("{} cannot be replicated: {err}", path.display());
            build_usage_failure(title, reason, "give the real, absolute path of a directory")
        })
    };
    request.directories.iter().map(resolve).collect()
}

pub(super) fn try_on_nodes(
    node: &Arc<Node>,
    names: &[String; 2],
    trial: TrialRequest,
) -> Result<[TrialReport; 2], Failure> {
    let request = Request::TryModule(trial);
    let query = |name: &String| -> Result<TrialReport, Failure> {
        decode_response(
            name,
            execute_request_on_node(node, find_node(&node.config, name)?, &request)?,
        )
    };
    std::thread::scope(|threads| {
        let remote = threads.spawn(|| query(&names[1]));
        let local = query(&names[0]);
        let remote = remote
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok([local?, remote?])
    })
}
