//! Implements `understudy align`, on the node that is right and on the one that is changed.

use super::{build_refusal_failure, build_usage_failure, call_node, find_node};
use crate::daemon::monitors::host_pair::{Comparison, compare_with};
use crate::daemon::monitors::hosts::refresh;
use crate::daemon::node::{Freshness, Node};
use crate::hosts::align::plan::{Alignment, plan_alignment};
use crate::hosts::align::{source, target};
use crate::hosts::compare::Difference;
use crate::module::audit::sanitize;
use cluster_api::Request;
use cluster_api::align::{
    AlignPlan, AlignRequest, HostChange, HostChangeRequest, HostChangeResponse,
};
use cluster_api::hosts::{HostQuery, HostReport, Standing, Subject};
use cluster_config::lookup::may_exist;
use cluster_core::NodeId;
use fsrepl_types::report::{Failure, FailureKind};
use std::collections::BTreeMap;
use std::time::SystemTime;

/// The subdirectory of the state directory with the files that `align` has replaced.
const KEPT_DIRECTORY: &str = "before-align";
/// The number of failed changes after which the others are not tried.
const MAX_FAILURES: usize = 10;

pub fn query_host(node: &Node, peer: NodeId, query: HostQuery) -> Result<HostReport, Failure> {
    call_node(node, peer, &Request::DescribeHost(query))
}

/// Handles [`Request::Align`].
pub(super) fn align(node: &Node, request: &AlignRequest) -> Result<AlignPlan, Failure> {
    let peer = choose_peer(node, request)?;
    let title = format!("cannot align {}", node.config.cluster.node_name(peer));
    let comparison = compare_with(node, peer, Freshness::Current, query_host)
        .map_err(|failure| explain_old_version(failure, &title))?;
    if request.accepts && !comparison.is_recorded {
        let reason = "the two nodes are not compared for any module, so nothing needs acceptance";
        let hint = "in a farm, run the command on its first node";
        return Err(build_refusal_failure(title, reason, hint));
    }

    let hint = "`understudy align --dry-run` lists the names";
    let mut alignment = plan_alignment(comparison.hosts(), &comparison.findings, request)
        .map_err(|err| build_usage_failure(&title, sanitize(&err.to_string()), hint))?;
    // A confirmation does not cover a node that has begun to serve since.
    alignment.plan.serving = list_served_modules(node, peer);
    alignment.plan.id += &alignment.plan.serving.join("/");

    match &request.confirm {
        None => Ok(alignment.plan),
        Some(id) if *id == alignment.plan.id => perform(node, peer, &comparison, alignment),
        Some(_) => {
            let reason = "a node has changed since the plan was made, so nothing was done";
            Err(build_refusal_failure(title, reason, "repeat the command"))
        }
    }
}

/// An older daemon reports an unknown request as a usage error.
fn explain_old_version(failure: Failure, title: &str) -> Failure {
    if failure.kind != FailureKind::Usage {
        return failure;
    }
    let reason = "its version of understudy cannot compare hosts";
    build_refusal_failure(title, reason, "upgrade it first")
}

fn choose_peer(node: &Node, request: &AlignRequest) -> Result<NodeId, Failure> {
    let others = Vec::from_iter(node.peers.clients.keys().copied());
    let named = request.node.as_ref();
    let named = named
        .map(|name| find_node(&node.config, name))
        .transpose()?;

    let (reason, hint) = match (named, &others[..]) {
        (Some(id), _) if others.contains(&id) => return Ok(id),
        (None, [only]) => return Ok(*only),
        (_, []) => ("the cluster has only one node", "see `understudy invite`"),
        (Some(_), _) => (
            "--node names this node",
            "run the command on the node that is right, and name the one to change",
        ),
        (None, _) => ("the node to change is not clear", "name it with --node"),
    };
    Err(build_usage_failure("cannot align", reason, hint))
}

fn list_served_modules(node: &Node, peer: NodeId) -> Vec<String> {
    let remote = node.status_store.remote_status(peer);
    let modules = remote.iter().flat_map(|remote| &remote.modules);
    let served = modules.filter(|(_, status)| status.snapshot.serves);
    served.map(|(name, _)| name.clone()).collect()
}

/// Sends the changes. One that fails does not prevent those that are independent of it.
fn perform(
    node: &Node,
    peer: NodeId,
    comparison: &Comparison,
    alignment: Alignment,
) -> Result<AlignPlan, Failure> {
    let mut plan = alignment.plan;
    record_acceptances(node, &plan.peer, &alignment.acceptances);

    let run = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
    let send = |change| -> Result<HostChangeResponse, Failure> {
        let run = run.clone();
        let request = Request::ChangeHost(HostChangeRequest { run, change });
        call_node(node, peer, &request)
    };
    let mut failed = Vec::<(Subject, String)>::new();
    let mut reloads_systemd = false;

    for (subject, mut change) in alignment.steps {
        let has_failed = failed.last().is_some_and(|(other, _)| *other == subject);
        if has_failed || failed.len() == MAX_FAILURES {
            continue;
        }
        reloads_systemd |=
            matches!(&subject, Subject::File(path) if path.starts_with("/etc/systemd"));
        if let Err(err) = source::fill_in(&mut change, &subject, comparison.hosts().local.inventory)
        {
            failed.push((subject, err.to_string()));
            continue;
        }
        match send(change) {
            Ok(_) => {}
            Err(failure) if failure.kind == FailureKind::Unreachable => return Err(failure),
            Err(failure) => failed.push((subject, failure.reason)),
        }
    }

    plan.kept_in = send(HostChange::Finish { reloads_systemd })?.kept_in;
    refresh(node);
    if failed.is_empty() {
        return Ok(plan);
    }
    let describe =
        |(subject, reason): &(Subject, String)| sanitize(&format!("{subject}: {reason}"));
    Err(Failure::new(
        FailureKind::Failed,
        format!("cannot make all changes to {}", plan.peer),
        Vec::from_iter(failed.iter().map(describe)).join("; "),
        "correct that, and repeat the command, which shows the remaining differences",
    ))
}

/// The peer adopts the records in its next comparison.
fn record_acceptances(node: &Node, peer: &str, accepted: &[Difference]) {
    let fingerprints = accepted.iter().map(|one| (&one.subject, &one.fingerprint));
    let fingerprints = BTreeMap::from_iter(fingerprints);
    node.hosts.ledgers.update(peer, |records| {
        let mut records = records?.to_vec();
        for record in &mut records {
            if fingerprints.get(&record.subject) == Some(&&record.fingerprint) {
                record.standing = Standing::Accepted;
            }
        }
        Some(records)
    });
    node.hosts.ledgers.flush();
}

/// Handles [`Request::ChangeHost`].
pub(super) fn change_host(
    node: &Node,
    request: &HostChangeRequest,
) -> Result<HostChangeResponse, Failure> {
    let operation = format!("cannot change {}", node.name());
    if request.run.contains('/') || request.run.starts_with('.') {
        let reason = "the request names an invalid directory for the replaced files";
        return Err(build_usage_failure(operation, reason, ""));
    }
    let state = &node.config.paths.state;
    let kept_dir = state.join(KEPT_DIRECTORY).join(&request.run);
    target::perform(&request.change, &kept_dir)
        .map_err(|err| Failure::new(FailureKind::Failed, operation, err.to_string(), ""))?;

    if matches!(request.change, HostChange::Finish { .. }) {
        refresh(node);
        node.hosts.ledgers.flush();
    }
    Ok(HostChangeResponse {
        kept_in: may_exist(&kept_dir).then_some(kept_dir),
    })
}
