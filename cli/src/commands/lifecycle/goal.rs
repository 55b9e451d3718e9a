//! Decides whether a module command has completed, from the module's status before the command and
//! now. Also follows the logs of all nodes to show progress in the meantime.

use crate::args::Global;
use crate::model::{ModuleOnNode, ModuleStatus};
use crate::{node, output, render};
use cluster_api::events::{Entry, EventKind};
use cluster_api::{self as api, LogRequest, LogResponse, Request};
use cluster_core::failover::{ReasonCode, State};
use serde_json::json;
use std::io::IsTerminal;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

/// How long to wait for the second half of a handover: after a stop, for the other node to serve;
/// after a switchover, for the old primary to become secondary.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandKind {
    Start,
    Stop,
    Restart,
    Swap,
    Promote,
}

impl CommandKind {
    /// Wraps `command` in the daemon request of this kind.
    pub fn to_request(self, command: api::ModuleCommand) -> api::Request {
        match self {
            CommandKind::Start => api::Request::Start(command),
            CommandKind::Stop => api::Request::Stop(command),
            CommandKind::Restart => api::Request::Restart(command),
            CommandKind::Swap => api::Request::Swap(command),
            CommandKind::Promote => api::Request::Promote(command),
        }
    }

    /// Returns the name of the subcommand.
    pub fn subcommand_name(self) -> &'static str {
        match self {
            CommandKind::Start => "start",
            CommandKind::Stop => "stop",
            CommandKind::Restart => "restart",
            CommandKind::Swap => "swap",
            CommandKind::Promote => "promote",
        }
    }
}

/// The progress of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The command is still running.
    Pending,
    /// The command has completed.
    Completed,
    /// The command is blocked for the given reason. The caller reports a failure only if the
    /// command stays blocked for several seconds.
    Blocked(String),
    /// The command ended without reaching its goal, for the given reason.
    Failed(String),
}

/// A command and the status of the module before it was sent.
#[derive(Clone, Debug)]
pub struct Goal {
    pub kind: CommandKind,
    /// The nodes that accepted the command.
    pub targets: Vec<String>,
    pub before: ModuleStatus,
}

impl Goal {
    /// Evaluates the progress of the command. `events` are the log entries of all nodes since the
    /// command was sent, and `waited` is the time since then.
    pub fn evaluate_progress(
        &self,
        status: &ModuleStatus,
        events: &[Entry],
        waited: Duration,
    ) -> Progress {
        let mut all = self.targets.iter().map(|name| {
            match status
                .state_on_node(name)
                .filter(|node_status| node_status.reachable)
            {
                Some(node_status) => {
                    self.evaluate_node_progress(node_status, status, events, waited)
                }
                None => Progress::Pending,
            }
        });
        let mut overall = Progress::Completed;
        for progress in &mut all {
            overall = match (overall, progress) {
                (Progress::Failed(reason), _) | (_, Progress::Failed(reason)) => {
                    return Progress::Failed(reason);
                }
                (Progress::Blocked(reason), _) | (_, Progress::Blocked(reason)) => {
                    Progress::Blocked(reason)
                }
                (Progress::Pending, _) | (_, Progress::Pending) => Progress::Pending,
                (Progress::Completed, Progress::Completed) => Progress::Completed,
            };
        }
        match overall {
            // Do not report the command as blocked while a node is still changing state, because
            // the blocked nodes may only be waiting for that node.
            Progress::Blocked(_)
                if status.nodes.iter().any(|node_status| {
                    node_status.is_in_transition() && node_status.last_failure.is_none()
                }) =>
            {
                Progress::Pending
            }
            overall => overall,
        }
    }

    fn evaluate_node_progress(
        &self,
        node_status: &ModuleOnNode,
        status: &ModuleStatus,
        events: &[Entry],
        waited: Duration,
    ) -> Progress {
        let is_running = node_status.is_serving() || node_status.is_drained();
        match self.kind {
            CommandKind::Start if is_running || is_replicating(node_status) => Progress::Completed,
            CommandKind::Promote if node_status.is_serving() => Progress::Completed,
            CommandKind::Start | CommandKind::Promote => {
                self.evaluate_startup_progress(node_status)
            }
            CommandKind::Stop => self.evaluate_stop_progress(node_status, status, waited),
            CommandKind::Restart if is_running && self.has_changed_state(node_status) => {
                Progress::Completed
            }
            CommandKind::Restart => match status
                .primary_node()
                .filter(|primary| status.is_mirror() && primary.node != node_status.node)
            {
                Some(primary) => Progress::Failed(format!(
                    "the restart failed on {}, and {} took over",
                    node_status.node, primary.node
                )),
                None => self.evaluate_startup_progress(node_status),
            },
            CommandKind::Swap => {
                self.evaluate_switchover_progress(node_status, status, events, waited)
            }
        }
    }

    /// Returns true if the node has changed state since the command was sent.
    fn has_changed_state(&self, node_status: &ModuleOnNode) -> bool {
        self.before
            .state_on_node(&node_status.node)
            .is_none_or(|before| before.since != node_status.since)
    }

    /// Returns true if the application has used up its restarts since the command was sent. It is
    /// retried indefinitely, so the command must not wait for a final state.
    fn has_failed_too_often(&self, node_status: &ModuleOnNode) -> bool {
        node_status.is_awaiting_retry()
            && (node_status.is_primary() || !self.before.is_mirror())
            && self.has_changed_state(node_status)
    }

    fn evaluate_startup_progress(&self, node_status: &ModuleOnNode) -> Progress {
        let reason = || {
            format!(
                "{} on {}: {}",
                node_status.state, node_status.node, node_status.reason
            )
        };
        let is_blocking = node_status
            .reason_code
            .known()
            .and_then(ReasonCode::obstacle)
            .is_some();
        let was_unreachable = self
            .before
            .state_on_node(&node_status.node)
            .is_some_and(|before| !before.reachable);
        match node_status.state.known() {
            _ if self.has_failed_too_often(node_status) => Progress::Failed(reason()),
            // `last_failure` is set when the node keeps retrying and failing for the same reason.
            Some(State::Wait | State::Second) if node_status.last_failure.is_some() => {
                Progress::Blocked(reason())
            }
            _ if node_status.is_in_transition() => Progress::Pending,
            // The first status of a node that was unreachable may predate the command.
            Some(State::Stop) if was_unreachable => Progress::Blocked(reason()),
            Some(State::Stop) if self.has_changed_state(node_status) => Progress::Failed(reason()),
            Some(State::Wait) if is_blocking => Progress::Blocked(reason()),
            _ => Progress::Pending,
        }
    }

    fn evaluate_stop_progress(
        &self,
        node_status: &ModuleOnNode,
        status: &ModuleStatus,
        waited: Duration,
    ) -> Progress {
        if node_status.state != State::Stop {
            return Progress::Pending;
        }
        let was_primary = self
            .before
            .state_on_node(&node_status.node)
            .is_some_and(ModuleOnNode::is_primary);
        let hands_over = self.before.is_mirror()
            && self.targets.len() == 1
            && was_primary
            && self.before.can_fail_over.now
            && self.before.can_fail_over.reason_code
                != cluster_api::codes::FailoverReason::AfterDependency;
        let peer_is_serving = status
            .other_node(&node_status.node)
            .is_none_or(ModuleOnNode::is_serving);
        if hands_over && !peer_is_serving && waited < HANDOVER_TIMEOUT {
            Progress::Pending
        } else {
            Progress::Completed
        }
    }

    /// Evaluates a switchover. `node_status` is the old primary.
    fn evaluate_switchover_progress(
        &self,
        node_status: &ModuleOnNode,
        status: &ModuleStatus,
        events: &[Entry],
        waited: Duration,
    ) -> Progress {
        let peer_is_serving = status
            .other_node(&node_status.node)
            .is_some_and(ModuleOnNode::is_serving);
        if peer_is_serving {
            let is_secondary =
                node_status.state == State::Second && !node_status.is_in_transition();
            return if is_secondary || waited >= HANDOVER_TIMEOUT {
                Progress::Completed
            } else {
                Progress::Pending
            };
        }
        if let Some(failed) = status
            .nodes
            .iter()
            .find(|node| self.has_failed_too_often(node))
        {
            return Progress::Failed(format!("{}: {}", failed.node, failed.reason));
        }
        // The other node failed to start the application and handed the primary role back.
        let start_failure = events.iter().rev().find(|event| {
            event.node != node_status.node && event.reason_code == ReasonCode::StartFailed
        });
        if let Some(event) = start_failure {
            return if node_status.is_serving() {
                Progress::Failed(format!(
                    "the module failed to start on {} (state {}): {}; it is running on \
                        the original node again",
                    event.node, event.state, event.reason
                ))
            } else {
                Progress::Pending
            };
        }
        match find_switchover_failure(events, &node_status.node) {
            Some(reason) if node_status.is_serving() => Progress::Failed(reason),
            _ if node_status.state == State::Stop && self.has_changed_state(node_status) => {
                Progress::Failed(node_status.reason.clone())
            }
            _ => Progress::Pending,
        }
    }
}

/// Returns the reason why a switchover has ended with the application on `node`, the old primary.
fn find_switchover_failure(events: &[Entry], node: &str) -> Option<String> {
    let local = || events.iter().filter(|event| event.node == node);
    if let Some(event) = local().rfind(|event| event.reason_code == ReasonCode::HandoverAborted) {
        return Some(event.reason.clone());
    }
    // Any other fault, such as the death of an engine, can also lead to a new start on this node.
    local()
        .skip_while(|event| event.reason_code != ReasonCode::Swap)
        .find(|event| event.reason_code == ReasonCode::StartingApplication)
        .map(|event| {
            format!(
                "the switchover was interrupted, and the module is running on {node} again; see \
                 `understudy log {}` for the cause",
                event.module
            )
        })
}

/// Returns true if the node is a secondary that receives the primary's writes.
fn is_replicating(node_status: &ModuleOnNode) -> bool {
    node_status.state == State::Second
        && (node_status.is_ready() || node_status.session == Some(true))
}

/// How long a node holds a long poll open while there are no new events.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before retrying a failed log request.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The maximum number of events per log request.
const MAX_EVENTS_PER_POLL: u64 = 200;

/// Follows the module log on several nodes and collects the entries.
pub struct LogFollower {
    receiver: Receiver<Entry>,
    stop: Arc<AtomicBool>,
    entries: Vec<Entry>,
    json: bool,
    print_entries: bool,
}

impl LogFollower {
    /// Starts following the logs at their current end. Call this before sending the command, so
    /// that none of its events are missed.
    pub fn start(module: &str, nodes: &[String], global: &Global) -> LogFollower {
        let (sender, receiver) = channel();
        let stop = Arc::new(AtomicBool::new(false));
        for name in nodes {
            // Skip an unreachable node. The command itself reports the error.
            let log = LogRequest {
                module: module.to_owned(),
                node: Some(name.clone()),
                count: Some(0),
                ..LogRequest::default()
            };
            let Ok(LogResponse {
                position: after, ..
            }) = node::call_daemon(global, &Request::ReadLog(log), node::REQUEST_TIMEOUT)
            else {
                continue;
            };
            let poller = NodeLogPoller {
                module: module.to_owned(),
                node: name.clone(),
                global: global.clone(),
                sender: sender.clone(),
                stop: stop.clone(),
            };
            std::thread::spawn(move || poller.run(after));
        }
        LogFollower {
            receiver,
            stop,
            entries: Vec::new(),
            json: global.json,
            print_entries: global.json || std::io::stdout().is_terminal(),
        }
    }

    /// Waits up to `timeout` for new entries and prints them. Returns all entries received so far.
    pub fn poll_entries(&mut self, timeout: Duration) -> &[Entry] {
        let first = self.receiver.recv_timeout(timeout).ok();
        let received: Vec<Entry> = first.into_iter().chain(self.receiver.try_iter()).collect();
        for entry in received {
            if self.print_entries {
                print_log_entry_as_progress(&entry, self.json);
            }
            self.entries.push(entry);
        }
        &self.entries
    }

    /// Returns the most recent state change, which explains why a command has not completed.
    pub fn last_state_change(&self) -> Option<&Entry> {
        self.entries
            .iter()
            .rev()
            .find(|entry| entry.kind == EventKind::State)
    }
}

impl Drop for LogFollower {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn print_log_entry_as_progress(entry: &Entry, json: bool) {
    if entry.kind == EventKind::Output {
        return;
    }
    if json {
        let mut value = json!(entry);
        value["event"] = "step".into();
        output::print_json(&value);
    } else {
        output::print_line(&render::cluster::format_progress_event(entry));
    }
}

struct NodeLogPoller {
    module: String,
    node: String,
    global: Global,
    sender: Sender<Entry>,
    stop: Arc<AtomicBool>,
}

impl NodeLogPoller {
    fn run(&self, mut after: u64) {
        while !self.stop.load(Ordering::Relaxed) {
            let log = LogRequest {
                module: self.module.clone(),
                node: Some(self.node.clone()),
                after: Some(after),
                count: Some(MAX_EVENTS_PER_POLL),
                wait_ms: LONG_POLL_TIMEOUT.as_millis() as u64,
            };
            let Ok(LogResponse { events, .. }) =
                node::call_daemon(&self.global, &Request::ReadLog(log), node::REQUEST_TIMEOUT)
            else {
                std::thread::sleep(RETRY_DELAY);
                continue;
            };
            for entry in events {
                after = after.max(entry.seq);
                if self.sender.send(entry).is_err() {
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn build_module_status(nodes: &[(&str, &str, &str, &str, &str)]) -> ModuleStatus {
        let nodes: Vec<Value> = nodes
            .iter()
            .map(|(node, state, readiness, code, since)| {
                json!({
                    "node": node,
                    "state": state,
                    "readiness": readiness,
                    "reason": "r",
                    "reason_code": code,
                    "since": since,
                    "reachable": true,
                })
            })
            .collect();
        serde_json::from_value(json!({
            "name": "db",
            "kind": "mirror",
            "nodes": nodes,
            "can_fail_over": { "now": true },
        }))
        .expect("valid module status")
    }

    fn build_goal(kind: CommandKind, targets: &[&str], before: &ModuleStatus) -> Goal {
        Goal {
            kind,
            targets: targets.iter().map(ToString::to_string).collect(),
            before: before.clone(),
        }
    }

    fn build_log_entry(node: &str, code: &str) -> Entry {
        serde_json::from_value(json!({
            "schema": 1,
            "seq": 1,
            "time": "t",
            "node": node,
            "module": "db",
            "kind": "state",
            "reason": "given up: the other node is not ready",
            "reason_code": code,
        }))
        .expect("valid log entry")
    }

    const NOW: Duration = Duration::ZERO;

    /// Regression test: `start` failed when it read the status that a peer had sent before
    /// the command.
    #[test]
    fn first_status_of_a_returning_node_does_not_fail_a_start() {
        let mut before = build_module_status(&[("a", "STOP", "not_ready", "stopped", "1")]);
        let after = build_module_status(&[("a", "STOP", "not_ready", "stopped", "2")]);
        let evaluate = |before: &ModuleStatus| {
            build_goal(CommandKind::Start, &["a"], before)
                .evaluate_startup_progress(&after.nodes[0])
        };
        assert!(matches!(evaluate(&before), Progress::Failed(_)));
        before.nodes[0].reachable = false;
        assert!(matches!(evaluate(&before), Progress::Blocked(_)));
    }

    /// Regression test: the commands waited until their timeout.
    #[test]
    fn start_and_restart_complete_on_a_drained_server() {
        let before = build_module_status(&[("a", "STOP", "not_ready", "stopped", "1")]);
        let drained = build_module_status(&[("a", "UP", "not_ready", "drained", "2")]);
        for kind in [CommandKind::Start, CommandKind::Restart] {
            let goal = build_goal(kind, &["a"], &before);
            assert_eq!(
                goal.evaluate_progress(&drained, &[], NOW),
                Progress::Completed
            );
        }
    }

    #[test]
    fn start_completes_when_all_targets_have_started() {
        let before = build_module_status(&[
            ("a", "STOP", "not_ready", "stopped", "1"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        let both = build_goal(CommandKind::Start, &["a", "b"], &before);
        assert_eq!(
            both.evaluate_progress(&before, &[], NOW),
            Progress::Pending,
            "the command has not taken effect yet"
        );
        let in_transition = build_module_status(&[
            ("a", "ALONE", "transient", "starting_application", "2"),
            ("b", "WAIT", "not_ready", "peer_ineligible", "2"),
        ]);
        assert_eq!(
            both.evaluate_progress(&in_transition, &[], NOW),
            Progress::Pending,
            "the other node is in transition"
        );
        let mut started = build_module_status(&[
            ("a", "ALONE", "ready", "alone", "3"),
            ("b", "SECOND", "transient", "joining", "3"),
        ]);
        assert_eq!(
            both.evaluate_progress(&started, &[], NOW),
            Progress::Pending,
            "the secondary has not reported a session"
        );
        started.nodes[1].session = Some(true);
        assert_eq!(
            both.evaluate_progress(&started, &[], NOW),
            Progress::Completed
        );
    }

    /// Regression test: on a new server that lacked the replicated directory, `start` reported
    /// success and the cause of the failure was never shown.
    #[test]
    fn start_is_incomplete_until_secondary_replicates() {
        let before = build_module_status(&[
            ("a", "ALONE", "ready", "alone", "1"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        let start = build_goal(CommandKind::Start, &["b"], &before);
        let mut retrying = build_module_status(&[
            ("a", "ALONE", "ready", "alone", "1"),
            ("b", "SECOND", "transient", "joining", "2"),
        ]);
        retrying.nodes[1].session = Some(false);
        assert_eq!(
            start.evaluate_progress(&retrying, &[], NOW),
            Progress::Pending
        );
        retrying.nodes[1].last_failure =
            serde_json::from_value(json!({ "component": "copy", "reason": "no such directory" }))
                .expect("valid last failure");
        assert_eq!(
            start.evaluate_progress(&retrying, &[], NOW),
            Progress::Blocked("SECOND on b: r".into())
        );
        (retrying.nodes[1].session, retrying.nodes[1].last_failure) = (Some(true), None);
        assert_eq!(
            start.evaluate_progress(&retrying, &[], NOW),
            Progress::Completed
        );
    }

    #[test]
    fn start_command_reports_when_manual_intervention_is_needed() {
        let before = build_module_status(&[
            ("a", "STOP", "not_ready", "stopped", "1"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        let first = build_module_status(&[
            ("a", "WAIT", "not_ready", "first_start", "2"),
            ("b", "WAIT", "not_ready", "first_start", "2"),
        ]);
        assert_eq!(
            build_goal(CommandKind::Start, &["a", "b"], &before).evaluate_progress(
                &first,
                &[],
                NOW
            ),
            Progress::Blocked("WAIT on a: r".into())
        );
        let exhausted = build_module_status(&[
            ("a", "STOP", "not_ready", "exhausted", "2"),
            ("b", "WAIT", "not_ready", "awaiting_peer", "2"),
        ]);
        assert_eq!(
            build_goal(CommandKind::Start, &["a"], &before).evaluate_progress(&exhausted, &[], NOW),
            Progress::Failed("STOP on a: r".into())
        );
    }

    #[test]
    fn stop_of_primary_waits_a_limited_time_for_peer_to_take_over() {
        let before = build_module_status(&[
            ("a", "PRIM", "ready", "in_sync", "1"),
            ("b", "SECOND", "ready", "in_sync", "1"),
        ]);
        let stop_primary = build_goal(CommandKind::Stop, &["a"], &before);
        let half_done = build_module_status(&[
            ("a", "STOP", "not_ready", "stopped", "2"),
            ("b", "ALONE", "transient", "starting_application", "2"),
        ]);
        assert_eq!(
            stop_primary.evaluate_progress(&half_done, &[], NOW),
            Progress::Pending
        );
        assert_eq!(
            stop_primary.evaluate_progress(&half_done, &[], HANDOVER_TIMEOUT),
            Progress::Completed
        );
        let everywhere = build_goal(CommandKind::Stop, &["a", "b"], &before);
        let stopped = build_module_status(&[
            ("a", "STOP", "not_ready", "stopped", "2"),
            ("b", "STOP", "not_ready", "stopped", "2"),
        ]);
        assert_eq!(
            everywhere.evaluate_progress(&half_done, &[], NOW),
            Progress::Pending
        );
        assert_eq!(
            everywhere.evaluate_progress(&stopped, &[], NOW),
            Progress::Completed
        );
    }

    #[test]
    fn restart_completes_only_when_module_serves_again() {
        let before = build_module_status(&[
            ("a", "PRIM", "ready", "in_sync", "1"),
            ("b", "SECOND", "ready", "in_sync", "1"),
        ]);
        let restart = build_goal(CommandKind::Restart, &["a"], &before);
        assert_eq!(
            restart.evaluate_progress(&before, &[], NOW),
            Progress::Pending
        );
        let restarted = build_module_status(&[
            ("a", "PRIM", "ready", "in_sync", "2"),
            ("b", "SECOND", "ready", "in_sync", "1"),
        ]);
        assert_eq!(
            restart.evaluate_progress(&restarted, &[], NOW),
            Progress::Completed
        );
        let moved = build_module_status(&[
            ("a", "SECOND", "ready", "in_sync", "2"),
            ("b", "PRIM", "ready", "in_sync", "2"),
        ]);
        assert_eq!(
            restart.evaluate_progress(&moved, &[], NOW),
            Progress::Failed("the restart failed on a, and b took over".into())
        );
    }

    #[test]
    fn switchover_completes_once_in_sync_or_fails_if_aborted() {
        let before = build_module_status(&[
            ("a", "PRIM", "ready", "in_sync", "1"),
            ("b", "SECOND", "ready", "in_sync", "1"),
        ]);
        let swap = build_goal(CommandKind::Swap, &["a"], &before);
        assert_eq!(swap.evaluate_progress(&before, &[], NOW), Progress::Pending);
        let peer_is_serving = build_module_status(&[
            ("a", "WAIT", "not_ready", "handed_over", "2"),
            ("b", "ALONE", "ready", "alone", "2"),
        ]);
        assert_eq!(
            swap.evaluate_progress(&peer_is_serving, &[], NOW),
            Progress::Pending
        );
        assert_eq!(
            swap.evaluate_progress(&peer_is_serving, &[], HANDOVER_TIMEOUT),
            Progress::Completed,
            "the other node is serving, which is sufficient after the timeout"
        );
        let done = build_module_status(&[
            ("a", "SECOND", "ready", "in_sync", "3"),
            ("b", "PRIM", "ready", "in_sync", "3"),
        ]);
        assert_eq!(swap.evaluate_progress(&done, &[], NOW), Progress::Completed);
        let back = build_module_status(&[
            ("a", "PRIM", "ready", "in_sync", "3"),
            ("b", "SECOND", "ready", "in_sync", "1"),
        ]);
        let aborted = [
            build_log_entry("a", "swap"),
            build_log_entry("a", "handover_aborted"),
        ];
        assert_eq!(
            swap.evaluate_progress(&back, &aborted, NOW),
            Progress::Failed("given up: the other node is not ready".into())
        );
        // Regression test: the command waited until its timeout after the engine had failed.
        let interrupted = [
            ReasonCode::Swap,
            ReasonCode::EngineDied,
            ReasonCode::StartingApplication,
        ]
        .map(|code| build_log_entry("a", code.into()));
        assert_eq!(
            swap.evaluate_progress(&back, &interrupted[..2], NOW),
            Progress::Pending
        );
        assert!(matches!(
            swap.evaluate_progress(&back, &interrupted, NOW),
            Progress::Failed(_)
        ));
    }

    #[test]
    fn promote_command_reports_blocked_when_quorum_refuses() {
        let before = build_module_status(&[
            ("a", "WAIT", "not_ready", "outdated", "1"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        let promote = build_goal(CommandKind::Promote, &["a"], &before);
        let requesting = build_module_status(&[
            ("a", "WAIT", "transient", "awaiting_grant", "2"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        assert_eq!(
            promote.evaluate_progress(&requesting, &[], NOW),
            Progress::Pending
        );
        let refused = build_module_status(&[
            ("a", "WAIT", "not_ready", "refused", "3"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        assert_eq!(
            promote.evaluate_progress(&refused, &[], NOW),
            Progress::Blocked("WAIT on a: r".into())
        );
        let serves = build_module_status(&[
            ("a", "ALONE", "ready", "alone", "4"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        assert_eq!(
            promote.evaluate_progress(&serves, &[], NOW),
            Progress::Completed
        );
    }
}
