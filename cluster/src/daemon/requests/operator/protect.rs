//! Handles the requests of `understudy protect` and `understudy unprotect`, and performs their
//! steps on this node. The planner is in [`crate::protect`].

use super::protect_choices::{
    add_failover_limits, begin_plan, require_completion, resolve_directories, try_on_nodes,
};
use super::{
    build_refusal_failure, build_usage_failure, config, find_module, find_node, protect_system,
};
use crate::daemon::node::Node;
use crate::module::hostname::read_hostname;
use crate::module::installation::list_services_of_module;
use crate::module::systemd::{Systemd, SystemdError};
use crate::module::units::UnitStates;
use crate::protect::inspect::{
    InspectionError, inspect_application, resolve_units, scan_proposed_directories,
};
use crate::protect::parents::create_directory;
use crate::protect::plan::{
    NO_HOSTNAME, Refusal, build_plan, find_matching_template, list_effects, propose_module,
    recommend_volumes,
};
use cluster_api::SCHEMA;
use cluster_api::protect::{
    DirectoryAccessMap, ProtectRequest, ProtectionPlan, TrialRequest, UnitAction, UnitReport,
    UnprotectTask,
};
use cluster_config::create::detect_template_values;
use cluster_config::load::MODULE_FILE;
use cluster_config::templates::find_template;
use fsrepl_types::report::{Failure, FailureKind};
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Inspects an application on this node and its installation on the peer. Changes nothing.
pub fn plan_protection(
    node: &Arc<Node>,
    request: &ProtectRequest,
) -> Result<ProtectionPlan, Failure> {
    if request.is_system {
        return protect_system::plan_move(node, request);
    }

    let title = format!("cannot protect {}", request.units.join(", "));
    let fail = |err: InspectionError| build_usage_failure(&title, err.to_string(), err.hint());
    let systemd = Systemd::detect().ok_or_else(|| fail(SystemdError::NotRunning.into()))?;
    let units = resolve_units(&systemd, &request.units).map_err(fail)?;
    if let Some(module) = find_protecting_module(node, &units, &title)? {
        require_completion(node, &module, request.skips_test, &title)?;
        require_same_choices(node, &module, request, &title)?;
        let mut plan = ProtectionPlan {
            schema: SCHEMA,
            ..ProtectionPlan::default()
        };
        if request.test_url.is_some() || request.test_command.is_some() {
            plan.notes.push(format!(
                "The client was not run. Try it yourself after `understudy swap {module}`."
            ));
        }
        plan.task.module = module;
        return Ok(plan);
    }
    let module = choose_name(request, &units, &title)?;
    let mut options = begin_plan(node, module, request, &title)?;
    let modules = node.modules.list();
    let replicated = modules
        .iter()
        .flat_map(|handle| handle.module.application_directories());
    let mut facts = inspect_application(&systemd, &units, replicated.collect()).map_err(fail)?;
    if let Some(template) = find_matching_template(&facts.units) {
        options
            .values
            .insert("nodes".into(), options.nodes.join(","));
        let names = facts.units.iter().map(|unit| unit.name());
        let instances = Vec::from_iter(names.filter(|name| template.has_service(name)));
        let [unit] = instances[..] else {
            let reason = format!("a module can run only one of {}", instances.join(", "));
            return Err(build_usage_failure(&title, reason, "name one"));
        };
        if template.uses_service() {
            options.values.insert("unit".into(), unit.into());
        }
        detect_template_values(template, &mut options.values, &node.config.dir)?;
    }
    let refuse = |err: Refusal| build_usage_failure(&title, err.to_string(), &err.hint());
    scan_proposed_directories(&mut facts, &options).map_err(refuse)?;
    let trial = TrialRequest {
        module: options.name.clone(),
        text: propose_module(&facts, &options).map_err(refuse)?.task.text,
        units,
    };
    let trials = try_on_nodes(node, &options.nodes, trial)?;
    let mut plan = build_plan(&facts, &trials, &options).map_err(refuse)?;
    let round_trip = measure_round_trip(node, &plan.task.peer)?;
    plan.effects = list_effects(&facts, &options, round_trip);
    recommend_volumes(&mut plan, &facts, round_trip);
    add_failover_limits(node, &mut plan);
    Ok(plan)
}

/// Returns the shortest of several round trips to the daemon of `peer`.
fn measure_round_trip(node: &Node, peer: &str) -> Result<Duration, Failure> {
    let client = &node.peers.clients[&find_node(&node.config, peer)?];
    let fail = |reason| build_refusal_failure(format!("cannot reach {peer}"), reason, "try again");
    (0..5).try_fold(Duration::MAX, |shortest, _| {
        let sent_at = Instant::now();
        let result = client.ping(super::REQUEST_TIMEOUT);
        result.map_err(|err| fail(err.to_string()))?;
        Ok(shortest.min(sent_at.elapsed()))
    })
}

/// Returns the module that runs all `units`, or fails if one runs only some of them.
fn find_protecting_module(
    node: &Node,
    units: &[String],
    title: &str,
) -> Result<Option<String>, Failure> {
    for module in node.modules.list().iter().map(|handle| &handle.module) {
        let services = list_services_of_module(module)?;
        let is_listed = |unit: &&String| services.contains(unit);
        let (listed, others): (Vec<_>, Vec<_>) = units.iter().partition(is_listed);
        match (listed.first(), others.first(), &module.name) {
            (None, ..) => {}
            (Some(_), None, name) => return Ok(Some(name.clone())),
            (Some(unit), Some(other), name) => {
                let hint = format!(
                    "add {other} to `units` in its module.toml, \
                     or run `understudy unprotect {name}` first"
                );
                return Err(build_refusal_failure(
                    title,
                    format!("{unit} belongs to module {name}"),
                    &hint,
                ));
            }
        }
    }
    Ok(None)
}

/// Fails unless the existing module has everything that `request` asks for.
fn require_same_choices(
    node: &Node,
    name: &str,
    request: &ProtectRequest,
    title: &str,
) -> Result<(), Failure> {
    let module = find_module(node, name)?.module;
    let text = fs::read_to_string(module.dir.join(MODULE_FILE))
        .map_err(|err| Failure::from_io(title, &err, "see `understudy config check`"))?;
    let template = module.template.and_then(|name| find_template(name).ok());
    let has_values = template.is_some_and(|found| found.matches_values(&text, &request.values));
    let has_address = |text: &String| {
        let (address, prefix) = text.split_once('/').unwrap_or((text, ""));
        module.virtual_ips.iter().any(|ip| {
            address.parse() == Ok(ip.address)
                && (prefix.is_empty() || prefix.parse() == Ok(ip.prefix))
        })
    };
    let covers = |outer: &[PathBuf], inner: &[PathBuf]| {
        let is_covered = |path: &PathBuf| outer.iter().any(|top| path.starts_with(top));
        inner.iter().all(is_covered)
    };
    let replicated = module.application_directories();
    let directories = resolve_directories(request, title)?;
    let is_hostname = |name: &String| name == module.hostname.as_deref().unwrap_or(NO_HOSTNAME);
    let is_member =
        |name: &String| find_node(&node.config, name).is_ok_and(|id| module.nodes.contains(&id));
    let options = [
        ("--name", request.name.iter().all(|wanted| wanted == name)),
        ("--peer", request.peer.iter().all(is_member)),
        ("--address", request.address.iter().all(has_address)),
        ("--directory", covers(&replicated, &directories)),
        ("--local", covers(&module.local_paths, &request.local_paths)),
        ("--hostname", request.hostname.iter().all(is_hostname)),
        ("--set", request.values.is_empty() || has_values),
    ];
    let Some((option, _)) = options.iter().find(|(_, is_met)| !is_met) else {
        return Ok(());
    };
    let reason = format!("module {name} already runs these units, but does not match {option}");
    let hint = "edit its module.toml, and run `understudy config apply`";
    Err(build_refusal_failure(title, reason, hint))
}

fn choose_name(request: &ProtectRequest, units: &[String], title: &str) -> Result<String, Failure> {
    let first = units.first().ok_or_else(|| {
        build_usage_failure(title, "no unit was named", "see `systemctl list-units`")
    })?;
    Ok(request.name.clone().unwrap_or_else(|| {
        let has_instance = request.units[0].contains('@');
        let umbrella = first.split_once('@').filter(|_| !has_instance);
        let (stem, _) = umbrella.or(first.rsplit_once('.')).unwrap_or((first, ""));
        stem.replace(
            |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '.' | '_'),
            "-",
        )
    }))
}

/// Checks that this node can give `module` back to systemd. The operation checks the replicas under
/// its lock.
pub fn plan_unprotection(node: &Arc<Node>, name: &str) -> Result<UnprotectTask, Failure> {
    let title = format!("cannot give {name} back to systemd");
    let refuse = |reason: String, hint: &str| Err(build_refusal_failure(&title, reason, hint));
    if let Some(task) = protect_system::plan_removal(node, name)? {
        return Ok(task);
    }

    let handle = find_module(node, name)?;
    if handle.module.is_system() {
        let hint = "follow \"Returning to a single server\" in the manual's page on systems";
        return refuse("it is a whole system".into(), hint);
    }
    let (module, by_hand) = (
        &handle.module,
        "use `understudy module remove` and `understudy release`",
    );
    let units = list_services_of_module(module)?;
    let (Some(peer), false) = (handle.peer_of(node.config.local_id), units.is_empty()) else {
        return refuse("it is not a mirror of systemd units".into(), by_hand);
    };
    let peer_name = node.config.cluster.node_name(peer).to_owned();
    if !module.volume_devices().is_empty() {
        return refuse(
            "its data is in a volume, which only understudy can mount".into(),
            "copy the data out of it first",
        );
    }
    if let Some(hostname) = module
        .hostname
        .as_ref()
        .filter(|wanted| **wanted != read_hostname())
    {
        let reason = format!(
            "the application needs the host name {hostname}, which this server does not have"
        );
        return refuse(
            reason,
            "move the module to a server of that name, and run the command there",
        );
    }
    if !node.is_reachable(peer) {
        let reason =
            format!("{peer_name} is unreachable, and could start the application when it returns");
        return refuse(
            reason,
            &format!("bring it back; if it is lost for good, {by_hand}"),
        );
    }
    if super::find_primary(node, name) == Some(peer) {
        let hint = format!("run the command there, or first run `understudy swap {name}`");
        return refuse(format!("{peer_name} is the primary"), &hint);
    }
    // The mount hides the metadata, so only the engine can tell. The operation checks again after
    // the stop.
    let copies = super::status::local_conflict_copies(&node.config, &handle);
    if !copies.conflict_copies.is_empty() {
        let hint =
            format!("export what you need, and remove them; see `understudy conflicts {name}`");
        return refuse(
            format!("{} holds conflict copies that would be lost", node.name()),
            &hint,
        );
    }
    config::require_equal_config(node, &title)?;
    Ok(UnprotectTask {
        module: name.to_owned(),
        node: node.name().to_owned(),
        peer: peer_name,
        units,
        directories: module.application_directories(),
        jobs: module.jobs.clone(),
        is_abandoned_move: false,
    })
}

pub(super) fn create_directories(node: &Node, missing: &DirectoryAccessMap) -> Result<(), Failure> {
    missing.iter().try_for_each(|(path, access)| {
        let operation = format!("cannot create {} on {}", path.display(), node.name());
        create_directory(path, access).map_err(|err| Failure::from_io(operation, &err, ""))
    })
}

pub(super) fn control_unit(
    node: &Node,
    unit: &str,
    action: UnitAction,
) -> Result<UnitReport, Failure> {
    let control = || {
        let systemd = Systemd::detect().ok_or(SystemdError::NotRunning)?;
        let query = || UnitStates::query(&systemd, &[unit.to_owned()]);
        match action {
            UnitAction::Query => {}
            UnitAction::Enable | UnitAction::Disable => {
                systemd.set_enabled(unit, action == UnitAction::Enable)?
            }
            UnitAction::Start => {
                query()?.reset_failures(&systemd);
                systemd.control_units(&["start", "--no-block"], &[unit])?;
            }
            UnitAction::Stop => {
                let states = query()?;
                let running = states
                    .iter()
                    .filter(|unit| unit.has_job || !unit.is_stopped());
                systemd.control_units(
                    &["stop", "--no-block"],
                    &Vec::from_iter(running.map(|unit| &*unit.name)),
                )?;
            }
        }
        let states = query()?;
        let is_busy = states.iter().any(|unit| unit.has_job);
        Ok(UnitReport {
            is_enabled: action == UnitAction::Query && systemd.is_enabled(unit),
            is_running: is_busy || states.running().next().is_some(),
            is_busy,
            failure: states
                .find_failure()
                .map(|unit| format!("{} {}", unit.name, unit.describe())),
        })
    };
    control().map_err(|err: SystemdError| {
        let operation = format!("cannot control {unit} on {}", node.name());
        Failure::new(FailureKind::Failed, operation, err.to_string(), "")
    })
}
