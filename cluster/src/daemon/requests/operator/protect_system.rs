//! Handles the requests of `understudy protect --system`. The planner is in
//! [`crate::protect::system`].

use super::protect_choices::{add_failover_limits, begin_plan, require_completion, try_on_nodes};
use super::{build_refusal_failure, build_usage_failure, locks};
use crate::daemon::node::Node;
use crate::module::installation::list_services_of_module;
use crate::module::systemd::Systemd;
use crate::module::unit_guard::uses_default_system_directories;
use crate::protect::plan::{Options, Refusal};
use crate::protect::system::plan::{Planner, SYSTEMS_DIRECTORY, locate_storage, render_module};
use crate::protect::system::strip_unit_type;
use crate::protect::system::survey::{Exceptions, survey_server};
use cluster_api::SCHEMA;
use cluster_api::operation::{OperationKind, Scope};
use cluster_api::protect::{ProtectRequest, ProtectionPlan, TrialRequest, UnprotectTask};
use cluster_config::default_volume_directory;
use cluster_config::jobs::to_parked_path;
use cluster_config::templates::Values;
use cluster_ops::protect::system::record::{RECORD_DIRECTORY, Stage};
use cluster_ops::protect::system::{find_move, require_unused_storage};
use fsrepl_types::report::Failure;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const TITLE: &str = "cannot protect this server";
const DEFAULT_NAME: &str = "system";
/// The name of the template's volume.
const VOLUME: &str = "root";
/// The nodes report their free space for a module of this size, and the plan then chooses one.
const TRIAL_SIZE: &str = "16MiB";
/// The directories without which no system boots.
const ESSENTIAL_DIRECTORIES: &[&str] = &["/etc", "/usr/bin", "/usr/lib", "/var/lib"];

/// Examines this server and its peer. Changes nothing.
pub(super) fn plan_move(
    node: &Arc<Node>,
    request: &ProtectRequest,
) -> Result<ProtectionPlan, Failure> {
    if let Some(plan) = answer_repetition(node, request)? {
        return Ok(plan);
    }
    let systemd = validate_request(node, request)?;
    let name = request.name.as_deref().unwrap_or(DEFAULT_NAME);
    let options = begin_plan(node, name.to_owned(), request, TITLE)?;

    let refuse = |err: Refusal| build_usage_failure(TITLE, err.to_string(), &err.hint());
    let defaults = Values::from([("size".into(), TRIAL_SIZE.into())]);
    let trial = TrialRequest {
        module: options.name.clone(),
        text: render_module(&options, defaults).map_err(refuse)?,
        units: Vec::new(),
    };
    let trials = try_on_nodes(node, &options.nodes, trial)?;

    let exceptions = list_exceptions(node, &options)?;
    let survey = survey_server(&systemd, &trials[0].inventory, &exceptions)
        .map_err(|err| build_refusal_failure(TITLE, err.to_string(), "correct that"))?;
    let planner = Planner {
        survey: &survey,
        exceptions: &exceptions,
        options: &options,
        trials: &trials,
        image_directory: (node.config.paths.state).join(default_volume_directory(name, VOLUME)),
    };
    let mut plan = planner.build_plan().map_err(refuse)?;

    if let Some(server) = &mut plan.task.server {
        // These may not exist yet.
        let own = [RECORD_DIRECTORY, SYSTEMS_DIRECTORY].map(PathBuf::from);
        server.excluded.extend(own);
        server.excluded.insert(locate_storage(&options));
        require_unused_storage(server, TITLE)?;
    }
    add_failover_limits(node, &mut plan);
    Ok(plan)
}

/// Returns the plan that changes nothing if this server has moved already, or fails if its move
/// needs another step.
fn answer_repetition(
    node: &Arc<Node>,
    request: &ProtectRequest,
) -> Result<Option<ProtectionPlan>, Failure> {
    let Some((stage, record)) = find_move()? else {
        return Ok(None);
    };
    let module = record.module;
    // The earlier command may still be in progress.
    let scope = Scope::for_cluster(OperationKind::Apply);
    locks::admit(node, uuid::Uuid::nil(), &scope, TITLE)?;

    if stage == Stage::Moving {
        let reason = "an earlier move was interrupted, and the server runs as before";
        let hint = format!("run `understudy unprotect {module}` to delete its copy, and try again");
        return Err(build_refusal_failure(TITLE, reason, &hint));
    }
    let is_same_name = request.name.iter().all(|name| *name == module);
    if !is_same_name || node.modules.get(&module).is_none() {
        let reason = format!("it has moved into the system {module} already");
        let hint = "install further applications in that system, or protect their units";
        return Err(build_refusal_failure(TITLE, reason, hint));
    }

    require_completion(node, &module, request.skips_test, TITLE)?;
    let mut plan = ProtectionPlan {
        schema: SCHEMA,
        ..ProtectionPlan::default()
    };
    plan.task.module = module;
    Ok(Some(plan))
}

fn validate_request(node: &Node, request: &ProtectRequest) -> Result<Systemd, Failure> {
    if !request.units.is_empty() || !request.directories.is_empty() || request.replace.is_some() {
        let reason = "the whole server moves, so units, --directory and --replace do not apply";
        return Err(build_usage_failure(TITLE, reason, "omit them"));
    }
    for path in &request.local_paths {
        let is_inside = |essential: &&str| Path::new(essential).starts_with(path);
        if ESSENTIAL_DIRECTORIES.iter().any(is_inside) {
            let reason = format!("no system boots without {}", path.display());
            let hint = "name only directories of data with --local";
            return Err(build_usage_failure(TITLE, reason, hint));
        }
    }

    let paths = &node.config.paths;
    let is_installed = uses_default_system_directories(&node.config.dir, &paths.state, &paths.run);
    Systemd::detect().filter(|_| is_installed).ok_or_else(|| {
        let reason = "that needs systemd, and a daemon with the default directories";
        build_refusal_failure(
            TITLE,
            reason,
            "install the package on a server with systemd",
        )
    })
}

fn list_exceptions(node: &Node, options: &Options) -> Result<Exceptions, Failure> {
    let mut exceptions = Exceptions::default();
    exceptions.units.kept.extend(options.kept_units.clone());
    exceptions.units.moved.extend(options.moved_units.clone());
    for path in &options.local_paths {
        let real = path.canonicalize().map_err(|err| {
            let operation = format!("cannot leave out {}", path.display());
            Failure::from_io(operation, &err, "correct --local")
        })?;
        exceptions.paths.insert(real);
    }

    for module in node.modules.list().iter().map(|handle| &handle.module) {
        let units = list_services_of_module(module)?;
        let names = units.iter().map(|unit| strip_unit_type(unit).to_owned());
        exceptions.units.kept.extend(names);

        let paths = &mut exceptions.paths;
        paths.extend(module.application_directories());
        paths.extend(module.replicate.iter().map(|table| table.directory.clone()));
        paths.extend(module.jobs.iter().map(|job| to_parked_path(job)));
        paths.extend(module.jobs.iter().cloned());

        let addresses = module.virtual_ips.iter().map(|ip| ip.address);
        exceptions.virtual_ips.extend(addresses);
    }
    Ok(exceptions)
}

/// Returns the task that deletes `module`, if that is the copy of an interrupted move.
pub(super) fn plan_removal(node: &Node, module: &str) -> Result<Option<UnprotectTask>, Failure> {
    let is_abandoned =
        find_move()?.is_some_and(|(stage, it)| stage == Stage::Moving && it.module == module);
    Ok(is_abandoned.then(|| UnprotectTask {
        module: module.to_owned(),
        node: node.name().to_owned(),
        peer: String::new(),
        units: Vec::new(),
        directories: Vec::new(),
        jobs: Vec::new(),
        is_abandoned_move: true,
    }))
}
