//! Completes configuration changes without the operator: releases the lock of an interrupted
//! `config apply`, confirms a new arbiter with the peer, and applies changes that this node has
//! missed (ADR 87, ADR 94).

use super::mailbox::ModuleMessage;
use super::node::Node;
use super::operator::apply::{INSPECT_TIMEOUT, build_report, read_revision, resume_after_lock};
use super::operator::call_node_with_timeout;
use crate::api::Request;
use crate::api::apply::{ApplyRequest, NodeReport, NodeRevision, NodeStep};
use cluster_core::NodeId;
use cluster_core::heartbeat::Presence;
use cluster_core::quorum::lease::may_adopt_new_arbiter;
use serde::de::DeserializeOwned;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval between passes while something is unfinished.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between comparisons with the other nodes if none of them has returned.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest interval between comparisons while this node is behind. It doubles each time.
const FIRST_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the thread, which runs until the process exits.
pub fn spawn(node: &Arc<Node>) -> std::io::Result<()> {
    let node = node.clone();
    let thread = std::thread::Builder::new().name("reconcile".into());
    thread.spawn(move || run(&node)).map(drop)
}

fn run(node: &Node) {
    let mut catch_up = CatchUp::new();
    loop {
        node.changes.release_expired(|lock| {
            tracing::warn!("`understudy config apply` was interrupted; releasing its lock");
            resume_after_lock(node, lock);
        });
        let is_locked = node.changes.current_lock().is_some();
        let is_confirmed = confirm_arbiters(node);
        if !is_locked {
            catch_up.poll(node);
        }
        let timeout = match is_locked || !is_confirmed {
            true => BUSY_INTERVAL,
            false => catch_up.due.saturating_duration_since(Instant::now()),
        };
        if node.changes.wait_for_wake_up(timeout) {
            (catch_up.due, catch_up.interval) = (Instant::now(), FIRST_RETRY_INTERVAL);
        }
    }
}

/// Sends a step that needs no lock to a node whose heartbeats arrive.
fn query<A: DeserializeOwned>(node: &Node, to: NodeId, step: NodeStep) -> Option<A> {
    let heartbeats = node.peers.heartbeats.get()?;
    if heartbeats.node_reachability(to) != Presence::Reachable {
        return None;
    }
    let request = Request::Apply(ApplyRequest::without_lock(None, step));
    call_node_with_timeout(node, to, &request, INSPECT_TIMEOUT).ok()
}

/// Resumes the use of the arbiter for each mirror whose peer has the same one. Returns true if no
/// mirror remains unconfirmed.
fn confirm_arbiters(node: &Node) -> bool {
    let (record, mut is_complete) = (&node.changes.arbiter, true);
    for handle in node.modules.list() {
        let name = &handle.module.name;
        let Some(peer) = handle.peer_of(node.config.local_id) else {
            continue;
        };
        if !record.is_unconfirmed(name) {
            continue;
        }
        let replica = |mut report: NodeReport| report.modules.remove(name)?.replica;
        let is_agreed = query::<NodeReport>(node, peer, NodeStep::Inspect)
            .filter(|report| report.arbiter == record.fingerprint)
            .and_then(|report| replica(build_report(node)).zip(replica(report)))
            .is_some_and(|(local, remote)| may_adopt_new_arbiter(&local, &remote));
        if is_agreed && record.confirm(name).is_ok() {
            tracing::info!(module = name, "both nodes use the same quorum and fencing");
            let _ = handle.inputs.send(ModuleMessage::ArbiterChanged);
        } else {
            is_complete = false;
        }
    }
    is_complete
}

/// Applies the changes that were made while this node was absent.
struct CatchUp {
    due: Instant,
    interval: Duration,
    /// The running `config apply --from`. It is a process, because it may restart this daemon.
    child: Option<Child>,
}

impl CatchUp {
    fn new() -> CatchUp {
        CatchUp {
            due: Instant::now(),
            interval: FIRST_RETRY_INTERVAL,
            child: None,
        }
    }

    fn poll(&mut self, node: &Node) {
        if Instant::now() < self.due {
            return;
        }
        (self.child).take_if(|child| !matches!(child.try_wait(), Ok(None)));
        if self.child.is_none() && self.compare_with_other_nodes(node) {
            self.interval = IDLE_INTERVAL;
        }
        self.due = Instant::now() + self.interval;
        self.interval = IDLE_INTERVAL.min(self.interval * 2);
    }

    /// Returns true if every other node has responded, and none has a later history.
    fn compare_with_other_nodes(&mut self, node: &Node) -> bool {
        let mut is_current = true;
        for &id in node.peers.clients.keys() {
            let Some(remote) = query::<NodeRevision>(node, id, NodeStep::ReadRevision) else {
                is_current = false;
                continue;
            };
            let applied = &node.changes.applied;
            let same = (read_revision(node).ok()).filter(|local| local.revision == remote.revision);
            if same.is_some() {
                applied.mark_shared(remote.revision);
            }
            if !applied.history().precedes(&remote.history) {
                continue;
            }
            is_current = false;
            if same.is_some_and(|local| local.is_settled) {
                // If this fails, it is repeated.
                let _ = applied.store_history(remote.history);
            } else if remote.is_settled {
                self.child = start_catching_up(node, node.config.cluster.node_name(id));
                break;
            }
        }
        is_current
    }
}

/// Starts the command. Without `--yes`, it refuses to interrupt a service or to discard edits.
fn start_catching_up(node: &Node, from: &str) -> Option<Child> {
    tracing::info!(from, "applying a configuration that this node has missed");
    let (paths, mut command) = (&node.config.paths, Command::new(&node.config.paths.program));
    command.args(["config", "apply", "--from", from]);
    (command.arg("--config").arg(&node.config.dir))
        .arg("--state")
        .arg(&paths.state)
        .arg("--run")
        .arg(&paths.run);
    (command.stdin(Stdio::null()).stdout(Stdio::null()).spawn())
        .inspect_err(|err| tracing::warn!(%err, "failed to run `understudy config apply`"))
        .ok()
}
