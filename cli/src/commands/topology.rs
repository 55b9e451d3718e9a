//! `understudy node remove`, `module remove` and `module move`. Each edits a copy of the files and
//! applies it like `config apply`.

use super::apply::apply_config;
use crate::args::{ApplyOptions, Global, ModuleMoveArgs, ModuleRemoveArgs, NodeRemoveArgs};
use crate::{node, output};
use cluster_api::Request;
use cluster_api::apply::{Purpose, Source};
use cluster_api::health::ConditionCode;
use cluster_api::keys::KeyRotation;
use cluster_api::step::{ModuleReport, NodeReport, NodeStep, StepRequest};
use cluster_config::topology::TopologyEdit;
use cluster_config::{ModuleKind, QuorumBackend};
use cluster_core::failover::State;
use cluster_ops::apply::plan::{Plan, Step};
use cluster_ops::wait::{Progress, Wait};
use fsrepl::engine::options::EngineResult;
use fsrepl_types::report::Failure;
use serde_json::json;
use std::time::Instant;

pub fn remove_node(args: &NodeRemoveArgs, global: &Global) -> EngineResult {
    let node = args.node.clone();
    let source = Source::Edited(TopologyEdit::RemoveNode { node });
    let plan = apply_config(source, Purpose::Change, &args.options, global)?.plan;
    let text = format!("{} is removed. Disable the daemon on its server", args.node);
    print_next_step(&text, &plan, &args.options, global);

    // An earlier run may have removed the node, but failed to replace the keys.
    let status = node::fetch_cluster_status(global, None)?;
    let mut codes = status.conditions.iter().map(|condition| &condition.code);
    if !plan.has_changes() && !codes.any(|code| *code == ConditionCode::KeyRotationDue) {
        return Ok(());
    }

    revoke_key(&CLUSTER_KEY, args, global)?;
    if status.quorum.kind == QuorumBackend::Witness {
        revoke_key(&WITNESS_KEY, args, global)?;
    }
    Ok(())
}

/// A key that a removed node still has.
struct RevokedKey {
    description: &'static str,
    request: Request,
    /// The JSON event after its rotation.
    event: &'static str,
    /// The next step after its rotation.
    next_step: &'static str,
    /// The next step if its rotation fails.
    hint: &'static str,
}

const CLUSTER_KEY: RevokedKey = RevokedKey {
    description: "the cluster key and the console's certificate authority",
    request: Request::KeyRotate { dry_run: false },
    event: "keys_rotated",
    next_step: "Update any backup of the keys, and replace the authority in browsers that have \
                imported it",
    hint: "repeat the command when all nodes are reachable and in sync",
};

const WITNESS_KEY: RevokedKey = RevokedKey {
    description: "the witness key",
    request: Request::WitnessKeyRotate { dry_run: false },
    event: "witness_key_rotated",
    next_step: "Update any backup of it",
    hint: "run `understudy key rotate --witness` when the witness and all nodes are reachable",
};

fn revoke_key(key: &RevokedKey, args: &NodeRemoveArgs, global: &Global) -> EngineResult {
    let description = key.description;
    if args.options.dry_run {
        if !global.json {
            output::print_line(&format!("{description} would be replaced afterwards"));
        }
        return Ok(());
    }

    let result = node::call_daemon(global, &key.request, args.options.timeout);
    let KeyRotation { fingerprint, .. } = result.map_err(|failure: Failure| {
        if global.json {
            output::print_json(&json!({
                "event": "keys_not_rotated",
                "reason": failure.without_hint(),
                "reason_code": ConditionCode::KeyRotationDue.to_string(),
            }));
        }
        let problem = format!(
            "{} is removed, but {description} may still be valid",
            args.node
        );
        Failure {
            hint: key.hint.into(),
            ..failure.wrap(problem, "")
        }
    })?;

    match global.json {
        true => output::print_json(&json!({ "event": key.event, "fingerprint": fingerprint })),
        false => output::print_line(&format!("replaced {description}. {}", key.next_step)),
    }
    Ok(())
}

pub fn remove_module(args: &ModuleRemoveArgs, global: &Global) -> EngineResult {
    let name = &args.module;
    let source = Source::Edited(TopologyEdit::RemoveModule {
        module: name.clone(),
    });
    let plan = apply_config(
        source,
        Purpose::Relocate(name.clone()),
        &args.options,
        global,
    )?
    .plan;
    let text = match plan
        .changes
        .iter()
        .any(|change| change.module.as_ref() == Some(name))
    {
        true => format!(
            "{name} is removed. Any replicated directories keep their data, and are read-only \
             until you run `understudy release {name}` on each node"
        ),
        false if global.json => return Ok(()),
        false => {
            output::print_line(&format!("no reachable node runs a module named {name}"));
            return Ok(());
        }
    };
    print_next_step(&text, &plan, &args.options, global);
    Ok(())
}

fn print_next_step(text: &str, plan: &Plan, options: &ApplyOptions, global: &Global) {
    if plan.has_changes() && !options.dry_run && !global.json {
        output::print_line(text);
    }
}

pub fn move_module(args: &ModuleMoveArgs, global: &Global) -> EngineResult {
    let ModuleMoveArgs {
        module, from, to, ..
    } = args;
    let source = Source::Edited(TopologyEdit::MoveModule {
        module: module.clone(),
        from: from.clone(),
        to: to.clone(),
    });
    let applied = apply_config(
        source,
        Purpose::Relocate(module.clone()),
        &args.options,
        global,
    )?;
    let Some(started_at) = applied.started_at.filter(|_| !args.no_wait) else {
        return Ok(());
    };
    let starts_new_node =
        |step: &Step| matches!(step, Step::Start { nodes, .. } if nodes.contains(to));
    // A repeated command does not know since when the module has been unprotected.
    let since = applied
        .plan
        .steps
        .iter()
        .any(starts_new_node)
        .then_some(started_at);
    let report = inspect_module_on_new_node(args, global).map_err(|failure| {
        let hint =
            format!("keep the data on {from}, and repeat the command when {to} is reachable");
        failure.wrap(format!("cannot confirm that {module} runs on {to}"), &hint)
    })?;
    let is_unprotected = report.is_some_and(|report| {
        report.kind == ModuleKind::Mirror
            && (since.is_some() || (report.state != State::Stop && !is_protected(&report)))
    });
    match is_unprotected {
        true => wait_until_protected(args, since, global),
        false => Ok(()),
    }
}

/// Returns true if the mirror is in sync with its peer, in either role.
fn is_protected(report: &ModuleReport) -> bool {
    report.is_standing_by() || report.state == State::Prim
}

fn inspect_module_on_new_node(
    args: &ModuleMoveArgs,
    global: &Global,
) -> Result<Option<ModuleReport>, Failure> {
    let request = Request::Step(StepRequest::without_lock(
        Some(args.to.clone()),
        NodeStep::Inspect,
    ));
    let mut report: NodeReport = node::call_daemon(global, &request, node::REQUEST_TIMEOUT)?;
    Ok(report.modules.remove(&args.module))
}

/// Waits for the first copy to the new node, and reports how long the mirror had no secondary.
fn wait_until_protected(
    args: &ModuleMoveArgs,
    since: Option<Instant>,
    global: &Global,
) -> EngineResult {
    let ModuleMoveArgs {
        module, from, to, ..
    } = args;
    let assess = || match inspect_module_on_new_node(args, global) {
        Ok(Some(report)) if is_protected(&report) => Ok(Progress::Done),
        _ => Ok(Progress::Working("the first copy has not finished".into())),
    };
    let operation = format!("{module} has moved to {to}, but is not protected yet");
    Wait::new(&operation, args.options.timeout)
        .poll(assess)
        .map_err(|failure| Failure {
            hint: format!("keep the data on {from} until `understudy status {module}` shows OK"),
            ..failure
        })?;
    let seconds = since.map(|since| since.elapsed().as_secs_f64());
    if global.json {
        let event =
            json!({ "event": "protected", "module": module, "unprotected_seconds": seconds });
        output::print_json(&event);
    } else {
        let duration = seconds.map_or_else(String::new, |seconds| {
            format!(", after {module} was unprotected for at most {seconds:.1} s")
        });
        output::print_line(&format!(
            "{to} is in sync{duration}. To make the old copy an ordinary directory, run \
             `understudy release {module}` on {from}"
        ));
    }
    Ok(())
}
