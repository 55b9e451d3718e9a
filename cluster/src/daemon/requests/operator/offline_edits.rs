//! Chooses the first primary of a mirror whose files were writable while it was stopped.

use super::status::is_lost;
use super::{
    FIRST_REPORT_TIMEOUT, build_refusal_failure, execute_request_on_node, find_module, find_node,
    require_known_state,
};
use crate::daemon::mailbox::ModuleMessage;
use crate::daemon::node::Node;
use cluster_api::{ModuleCommand, OfflineEditsRequest, OfflineEditsStep, Request};
use cluster_config::Module;
use cluster_core::NodeId;
use cluster_core::failover::{ReasonCode, State};
use cluster_core::replica::{Candidate, Election, Replica, elect_primary};
use crossbeam::channel::bounded;
use fsrepl::engine::control::decode_response;
use fsrepl::engine::offline_edits::{EditRecord, Edits};
use fsrepl::engine::options::Ack;
use fsrepl_types::report::{Failure, FailureKind};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::slice::from_ref;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The time for which each node searches for edits. The client's timeout covers both nodes.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(12);
const FINISH_TIMEOUT: Duration = Duration::from_secs(25);

/// The response to [`OfflineEditsStep::Inspect`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct NodeEdits {
    /// True if `unguard` was run since the last start.
    is_unguarded: bool,
    is_stopped: bool,
    edits: Edits,
    /// The description of an edit at the mount point of a volume.
    hidden_edit: Option<String>,
    replica: Replica,
}

/// A node of the module. `report` is `None` if it is unreachable.
struct Member<'a> {
    id: NodeId,
    name: &'a str,
    report: Option<NodeEdits>,
}

impl Member<'_> {
    fn edits(&self) -> &Edits {
        self.report
            .as_ref()
            .map_or(&Edits::None, |report| &report.edits)
    }
}

/// Performs one step on this node.
pub(super) fn perform_step(node: &Node, request: &OfflineEditsRequest) -> Result<Value, Failure> {
    let handle = find_module(node, &request.module)?;
    let operation = format!(
        "cannot check {} for offline edits on {}",
        request.module,
        node.name()
    );
    match request.step {
        OfflineEditsStep::Inspect => {
            require_known_state(node, from_ref(&request.module), FIRST_REPORT_TIMEOUT)?;
            inspect(node, &handle.module)
                .map(|report| json!(report))
                .map_err(|err| Failure::from_io(operation, &err, ""))
        }
        OfflineEditsStep::Finish { is_source } => {
            let (reply, response) = bounded(1);
            let _ = handle
                .inputs
                .send(ModuleMessage::FinishEdits { is_source, reply });
            let timeout = |_| {
                Failure::new(
                    FailureKind::TimedOut,
                    operation,
                    "the daemon is busy with this module",
                    "repeat the command",
                )
            };
            response
                .recv_timeout(FINISH_TIMEOUT)
                .map_err(timeout)?
                .map(|()| json!({}))
        }
    }
}

fn inspect(node: &Node, module: &Module) -> std::io::Result<NodeEdits> {
    let (_, mut statuses) = node.status_store.local_module_statuses_with_version();
    let Some(status) = statuses.remove(&module.name) else {
        return Ok(NodeEdits::default());
    };
    let mut report = NodeEdits {
        // The write protection must return even if no recorded directory remains.
        is_unguarded: status.snapshot.unguarded,
        is_stopped: status.snapshot.state == State::Stop,
        replica: status
            .facts
            .map(|facts| facts.candidate.replica)
            .unwrap_or_default(),
        ..NodeEdits::default()
    };
    // A running node must respond even if its disks do not.
    if report.is_stopped
        && let Some(record) = EditRecord::load(
            &node.config.paths.state,
            &module.name,
            &module.directory_options(),
        )?
    {
        report.is_unguarded = true;
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        report.hidden_edit = record.find_hidden_edit(&module.directory_options(), deadline);
        report.edits = record.find_edits(deadline);
        if let Some(identity) = record.find_lost_identity() {
            report.replica =
                Replica::from_identity(&identity, &node.config.boot, module.ack == Ack::Disk);
        }
    }
    Ok(report)
}

/// Ends the period of edits on the nodes of `module`, so that an edited node becomes primary.
/// Returns the name of that node, if there is one.
///
/// # Errors
/// Refuses the start if it would discard edits that `args.source` does not give up.
pub(super) fn prepare_start(
    node: &Arc<Node>,
    module: &Module,
    args: &ModuleCommand,
) -> Result<Option<String>, Failure> {
    let send = |id, step| {
        let request = Request::OfflineEdits(OfflineEditsRequest {
            module: module.name.clone(),
            step,
        });
        execute_request_on_node(node, id, &request)
    };
    let inspect_member = |id| {
        let name = node.config.cluster.node_name(id);
        // A daemon that has just started has not received a heartbeat yet.
        let report = match (!is_lost(node, id)).then(|| send(id, OfflineEditsStep::Inspect)) {
            Some(Ok(response)) => Some(decode_response(name, response)?),
            Some(Err(failure)) if id == node.config.local_id => return Err(failure),
            // If that node has edits, it refuses to start.
            _ => None,
        };
        Ok(Member { id, name, report })
    };
    let &[first, second] = module.nodes.as_slice() else {
        return Ok(None);
    };
    let chosen = args
        .source
        .as_deref()
        .map(|name| find_node(&node.config, name))
        .transpose()?;
    let members = [inspect_member(first)?, inspect_member(second)?];
    let source = choose_source(&module.name, &members, chosen).map_err(|(reason, hint)| {
        let code = <&str>::from(ReasonCode::OfflineEdits);
        build_refusal_failure(format!("cannot start {}", module.name), reason, &hint)
            .with_code(code)
    })?;
    // The source comes first. If this is interrupted, the other node then cannot win the election.
    let mut members: Vec<_> = members.iter().filter(|_| !args.dry_run).collect();
    members.sort_by_key(|member| Some(member.id) != source);
    for Member { id, report, .. } in members {
        let is_source = Some(*id) == source;
        if is_source || report.as_ref().is_some_and(|report| report.is_unguarded) {
            send(*id, OfflineEditsStep::Finish { is_source })?;
        }
    }
    Ok(source.map(|id| node.config.cluster.node_name(id).to_owned()))
}

/// Returns the stopped node that must become primary, if any, or the reason and the hint
/// of a refusal.
fn choose_source(
    module: &str,
    members: &[Member<'_>; 2],
    chosen: Option<NodeId>,
) -> Result<Option<NodeId>, (String, String)> {
    for Member { name, report, .. } in members {
        if let Some(edit) = report
            .as_ref()
            .and_then(|report| report.hidden_edit.as_ref())
        {
            let hint = "if you have mounted the image there, unmount it; otherwise move all files \
                        out of that directory, start the module, and repeat the edits";
            return Err((format!("on {name}, {edit}"), hint.into()));
        }
    }
    let [first, second] = members;
    let choose = || {
        format!(
            "choose the files to use with `understudy start {module} --source NODE`; \
             the other node saves its versions as a conflict copy"
        )
    };
    let (source, other) = match (chosen, first.edits(), second.edits()) {
        (_, Edits::None, Edits::None) => return Ok(None),
        (Some(id), ..) if id == first.id => (first, second),
        (Some(id), ..) if id == second.id => (second, first),
        (Some(_), ..) => {
            return Err((
                "--source names a node that does not have the module".into(),
                choose(),
            ));
        }
        (None, Edits::Found { .. }, Edits::None) => (first, second),
        (None, Edits::None, Edits::Found { .. }) => (second, first),
        (None, ..) => {
            let describe = |member: &Member<'_>| match member.edits() {
                Edits::None => None,
                Edits::Found { path } => Some(format!("{path} was edited on {}", member.name)),
                Edits::Unknown { reason } => Some(format!("on {}, {reason}", member.name)),
            };
            let causes: Vec<String> = members.iter().filter_map(describe).collect();
            return Err((causes.join(", and "), choose()));
        }
    };
    let (name, peer) = (source.name, other.name);
    let discard = format!(
        "to give up the edits, run `understudy start {module} --source {peer}`, \
         which saves them as a conflict copy"
    );
    let (ours, theirs) = match (&source.report, &other.report) {
        (Some(ours), _) if !ours.is_stopped => return Ok(None),
        // The edited node starts, and waits for the chosen one.
        (None, _) => return Ok(None),
        (Some(_), None) => {
            let reason = format!(
                "files were edited on {name}, but {peer} is unreachable and may have newer data"
            );
            return Err((reason, format!("start the daemon on {peer}; {discard}")));
        }
        (Some(ours), Some(theirs)) => (ours, theirs),
    };
    let candidate = |node, report: &NodeEdits, willing| Candidate {
        node,
        replica: report.replica.clone(),
        willing,
        serving: false,
    };
    if !theirs.is_stopped {
        let reason = format!(
            "the files of {name} would be replaced, because the module is started on {peer}"
        );
        Err((
            reason,
            format!("repeat the edits on {peer} if you need them; {discard}"),
        ))
    } else if elect_primary(
        &candidate(source.id, ours, true),
        &candidate(other.id, theirs, false),
        false,
    ) != Election::Local
    {
        let reason = format!("the files of {name} cannot be used, because {peer} has newer data");
        Err((
            reason,
            format!("repeat the edits on {peer} if you need them; {discard}"),
        ))
    } else {
        Ok(Some(source.id))
    }
}
