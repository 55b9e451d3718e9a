//! Completes changes without the operator: supervises operations and their locks, confirms a new
//! arbiter with the peer, and applies changes that this node has missed.

use super::mailbox::ModuleMessage;
use super::node::Node;
use crate::daemon::requests::operator::steps::{INSPECT_TIMEOUT, build_report, read_revision};
use crate::daemon::requests::operator::{
    call_node_with_timeout, coordinator, execute_request_locally, locks, settings,
};
use cluster_api::Request;
use cluster_api::apply::{ApplyTask, NodeRevision, Purpose, Source};
use cluster_api::operation::{Intent, Task};
use cluster_api::step::{NodeReport, NodeStep, StepRequest};
use cluster_core::NodeId;
use cluster_core::heartbeat::Presence;
use cluster_core::quorum::lease::may_adopt_new_arbiter;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval between passes while something is unfinished.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between comparisons with the other nodes if none of them has returned.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest interval between comparisons while this node is behind. It doubles each time.
const FIRST_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The limit of each wait for an application while this node catches up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);

/// Starts the thread, which runs until the process exits.
pub fn spawn(node: &Arc<Node>) -> std::io::Result<()> {
    let node = node.clone();
    let thread = std::thread::Builder::new().name("reconcile".into());
    thread.spawn(move || run(&node)).map(drop)
}

fn run(node: &Arc<Node>) {
    let mut catch_up = CatchUp::new();
    loop {
        for command in settings::list_missed_commands(node) {
            // A failure is retried when another node advertises its state.
            let _ = execute_request_locally(node, command);
        }
        let has_workers = coordinator::supervise_workers(node);
        locks::release_abandoned(node);
        let is_confirmed = confirm_arbiters(node);
        let is_busy = has_workers || node.operations.any(|_| true) || catch_up.poll(node);
        let timeout = match is_busy || !is_confirmed {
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
    let request = Request::Step(StepRequest::without_lock(None, step));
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
}

impl CatchUp {
    fn new() -> CatchUp {
        CatchUp {
            due: Instant::now(),
            interval: FIRST_RETRY_INTERVAL,
        }
    }

    /// Returns true if it has begun an operation.
    fn poll(&mut self, node: &Node) -> bool {
        if Instant::now() < self.due {
            return false;
        }
        if Self::compare_with_other_nodes(node) {
            self.interval = IDLE_INTERVAL;
        }
        self.due = Instant::now() + self.interval;
        self.interval = IDLE_INTERVAL.min(self.interval * 2);
        !node.operations.workers.lock().is_empty()
    }

    /// Returns true if every other node has responded, and none has a later history.
    fn compare_with_other_nodes(node: &Node) -> bool {
        let mut is_current = true;
        for &id in node.peers.clients.keys() {
            let Some(remote) = query::<NodeRevision>(node, id, NodeStep::ReadRevision) else {
                is_current = false;
                continue;
            };
            let applied = &node.changes.applied;
            let same = read_revision(node)
                .ok()
                .filter(|local| local.revision == remote.revision);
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
                start_catching_up(node, node.config.cluster.node_name(id));
                break;
            }
        }
        is_current
    }
}

/// Begins the operation. It has no consent to interrupt a service or to discard edits.
fn start_catching_up(node: &Node, from: &str) {
    tracing::info!(from, "applying a configuration that this node has missed");
    let intent = Intent {
        task: Task::Apply(ApplyTask {
            source: Source::Node(from.to_owned()),
            purpose: Purpose::CatchUp,
            consent: None,
        }),
        timeout: CATCH_UP_TIMEOUT,
    };
    if let Err(failure) = coordinator::begin(node, &intent) {
        tracing::warn!("{failure}");
    }
}
