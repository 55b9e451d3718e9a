//! Implements `understudy acknowledge`.

use super::status::cached_status;
use super::{build_refusal_failure, build_usage_failure};
use crate::daemon::node::Node;
use cluster_api::health::acknowledgements::{AcknowledgeRequest, AcknowledgeResponse};
use cluster_api::health::{ConditionCode, Severity};
use cluster_api::{Request, SCHEMA};
use fsrepl_types::report::Failure;
use std::sync::Arc;

/// Acknowledges the selected warnings in their current form, on every reachable node.
///
/// # Errors
/// A name is unknown, the code cannot be acknowledged, or no current warning is selected.
pub(super) fn acknowledge_warnings(
    node: &Arc<Node>,
    request: &AcknowledgeRequest,
) -> Result<AcknowledgeResponse, Failure> {
    let operation = match request.undo {
        true => format!("cannot withdraw the acknowledgement of {}", request.code),
        false => format!("cannot acknowledge {}", request.code),
    };
    let list_hint = "`understudy status` shows the current warnings, with their codes in brackets";
    let Ok(code) = request.code.parse::<ConditionCode>() else {
        return Err(build_usage_failure(
            operation,
            "there is no such code",
            list_hint,
        ));
    };
    let refusal = match code.definition().severity {
        _ if code.can_acknowledge() => None,
        Severity::Info => Some(("it is not a warning", "")),
        _ if code == ConditionCode::UnreplicatedData => Some((
            "it concerns unprotected data",
            "if a path is local on purpose, list it in `local_paths` of module.toml",
        )),
        _ => Some((
            "it concerns the availability of a service or the protection of its data",
            "correct the problem as `understudy status` describes",
        )),
    };
    if let Some((reason, hint)) = refusal {
        return Err(build_refusal_failure(operation, reason, hint));
    }
    super::wait_until_modules_loaded(node, &Request::Acknowledge(request.clone()))?;
    if let Some(name) = &request.node {
        super::find_node(&node.config, name)?;
    }
    let status = cached_status(node);
    let is_known = |name: &String| {
        status.module(name).is_some() || status.conditions.iter().any(|one| one.module == *name)
    };
    if let Some(name) = request.module.as_ref().filter(|name| !is_known(name)) {
        return Err(super::build_unknown_module_failure(node, name));
    }
    let mut conditions = status.conditions;
    conditions.retain(|condition| request.selects(condition));
    if conditions.is_empty() {
        return Err(build_refusal_failure(
            operation,
            "no current warning matches",
            list_hint,
        ));
    }
    let store = Request::StoreAcknowledgements {
        conditions: conditions.clone(),
        is_acknowledged: !request.undo,
    };
    let mut unreachable = Vec::new();
    for member in node
        .config
        .cluster
        .nodes
        .iter()
        .filter(|_| !request.dry_run)
    {
        if !node.is_reachable(member.id)
            || super::execute_request_on_node(node, member.id, &store).is_err()
        {
            unreachable.push(member.name.clone());
        }
    }
    if !request.dry_run {
        conditions
            .iter_mut()
            .for_each(|condition| condition.acknowledged = !request.undo);
    }
    Ok(AcknowledgeResponse {
        schema: SCHEMA,
        conditions,
        unreachable,
    })
}
