//! When an order has been carried out: a function of what was before and what is now. What happens to the module meanwhile is shown as all
//! of its nodes log it.

use crate::args::Global;
use crate::model::{ModuleStatus, OnNode};
use crate::{node, output, render};
use cluster::api::{self, Events, Log, Request};
use cluster::module::events::{Entry, Kind};
use serde_json::json;
use std::io::IsTerminal;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

/// After a stop, so long for the other node to serve; after a swap, so long for the former primary to follow.
const SECOND_STEP: Duration = Duration::from_secs(30);

/// Reasons of a node that waits and that nothing but an operator, or the other node's return, will end.
const STUCK: [&str; 16] = [
    "first_start",
    "split",
    "unrelated",
    "unusable",
    "exhausted",
    "may_lag",
    "failover_off",
    "peer_unwilling",
    "outdated",
    "inconsistent",
    "right_at_peer",
    "power_cut",
    "secondary_waits",
    "consent_needed",
    "refused",
    "check_waits",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    Start,
    Stop,
    Restart,
    Swap,
    Promote,
}

impl Order {
    /// As the daemon takes it.
    pub fn request(self, order: api::Order) -> api::Request {
        match self {
            Order::Start => api::Request::Start(order),
            Order::Stop => api::Request::Stop(order),
            Order::Restart => api::Request::Restart(order),
            Order::Swap => api::Request::Swap(order),
            Order::Promote => api::Request::Promote(order),
        }
    }

    /// As it is said.
    pub fn verb(self) -> &'static str {
        match self {
            Order::Start => "start",
            Order::Stop => "stop",
            Order::Restart => "restart",
            Order::Swap => "swap",
            Order::Promote => "promote",
        }
    }
}

/// How far it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// On the way.
    NotYet,
    /// Done.
    Arrived,
    /// Nothing moves, for this reason; final when it stays so for a while.
    Stuck(String),
    /// It came to another end.
    Failed(String),
}

/// An order, and what there was before it.
#[derive(Clone, Debug)]
pub struct Goal {
    pub order: Order,
    /// Nodes that have got the order.
    pub targets: Vec<String>,
    pub before: ModuleStatus,
}

impl Goal {
    /// `events`: of all nodes, since the order. `waited`: since the order.
    pub fn judge(&self, now: &ModuleStatus, events: &[Entry], waited: Duration) -> Progress {
        let mut all =
            self.targets
                .iter()
                .map(|name| match now.on(name).filter(|on| on.reachable) {
                    Some(on) => self.one(on, now, events, waited),
                    None => Progress::NotYet,
                });
        let mut whole = Progress::Arrived;
        for progress in &mut all {
            whole = match (whole, progress) {
                (Progress::Failed(why), _) | (_, Progress::Failed(why)) => {
                    return Progress::Failed(why);
                }
                (Progress::Stuck(why), _) | (_, Progress::Stuck(why)) => Progress::Stuck(why),
                (Progress::NotYet, _) | (_, Progress::NotYet) => Progress::NotYet,
                (Progress::Arrived, Progress::Arrived) => Progress::Arrived,
            };
        }
        match whole {
            // While any node is on the way, the others may have to wait for it.
            Progress::Stuck(_)
                if now
                    .nodes
                    .iter()
                    .any(|on| on.is_moving() && on.trouble.is_none()) =>
            {
                Progress::NotYet
            }
            whole => whole,
        }
    }

    fn one(&self, on: &OnNode, now: &ModuleStatus, events: &[Entry], waited: Duration) -> Progress {
        match self.order {
            Order::Start if on.serves() || follows(on) => Progress::Arrived,
            Order::Promote if on.serves() => Progress::Arrived,
            Order::Start | Order::Promote => self.on_the_way(on),
            Order::Stop => self.stop(on, now, waited),
            Order::Restart if on.serves() && self.has_moved(on) => Progress::Arrived,
            Order::Restart => match now
                .leader()
                .filter(|leader| now.is_mirror() && leader.node != on.node)
            {
                Some(leader) => Progress::Failed(format!(
                    "it failed on {}, and {} took over",
                    on.node, leader.node
                )),
                None => self.on_the_way(on),
            },
            Order::Swap => self.swap(on, now, events, waited),
        }
    }

    /// Not as it was before the order.
    fn has_moved(&self, on: &OnNode) -> bool {
        self.before
            .on(&on.node)
            .is_none_or(|before| before.since != on.since)
    }

    fn on_the_way(&self, on: &OnNode) -> Progress {
        let why = || format!("{} on {}: {}", on.state, on.node, on.reason);
        match on.state.as_str() {
            // It tries again and again, and fails for the same reason.
            "WAIT" | "SECOND" if on.trouble.is_some() => Progress::Stuck(why()),
            _ if on.is_moving() => Progress::NotYet,
            "STOP" if self.has_moved(on) => Progress::Failed(why()),
            "WAIT" if STUCK.contains(&on.reason_code.as_str()) => Progress::Stuck(why()),
            _ => Progress::NotYet,
        }
    }

    fn stop(&self, on: &OnNode, now: &ModuleStatus, waited: Duration) -> Progress {
        if on.state != "STOP" {
            return Progress::NotYet;
        }
        let led = self.before.on(&on.node).is_some_and(OnNode::leads);
        let hands_over = self.before.is_mirror()
            && self.targets.len() == 1
            && led
            && self.before.can_fail_over.now;
        let taken = now.other(&on.node).is_none_or(OnNode::serves);
        if hands_over && !taken && waited < SECOND_STEP {
            Progress::NotYet
        } else {
            Progress::Arrived
        }
    }

    /// `on` is the node that led before.
    fn swap(
        &self,
        on: &OnNode,
        now: &ModuleStatus,
        events: &[Entry],
        waited: Duration,
    ) -> Progress {
        let taken = now.other(&on.node).is_some_and(OnNode::serves);
        if taken {
            let follows = on.state == "SECOND" && !on.is_moving();
            return if follows || waited >= SECOND_STEP {
                Progress::Arrived
            } else {
                Progress::NotYet
            };
        }
        // The other one could not run the application, and gave it back.
        let returned = events
            .iter()
            .rev()
            .find(|event| event.node != on.node && event.reason_code == "start_failed");
        if let Some(event) = returned {
            return if on.serves() {
                Progress::Failed(format!(
                    "{} on {}: {}, and it runs here again",
                    event.state, event.node, event.reason
                ))
            } else {
                Progress::NotYet
            };
        }
        let given_up = events
            .iter()
            .rev()
            .find(|event| event.node == on.node && event.reason_code == "handover_given_up");
        match given_up {
            Some(event) if on.serves() => Progress::Failed(event.reason.clone()),
            _ if on.state == "STOP" && self.has_moved(on) => Progress::Failed(on.reason.clone()),
            _ => Progress::NotYet,
        }
    }
}

/// It gets what the primary writes; an older daemon says only that it wants to.
fn follows(on: &OnNode) -> bool {
    on.state == "SECOND" && (on.is_ready() || on.session.unwrap_or(true))
}

/// A node is asked for what comes within this time.
const WAIT: Duration = Duration::from_secs(1);
/// Before a node that did not answer is asked again.
const AGAIN: Duration = Duration::from_millis(500);
/// Events taken at once.
const AT_ONCE: u64 = 200;

/// The logs that are followed, and what was in them.
pub struct Steps {
    news: Receiver<Entry>,
    stop: Arc<AtomicBool>,
    seen: Vec<Entry>,
    json: bool,
    shown: bool,
}

impl Steps {
    /// From this moment on: called before the order is given, so that nothing of it is missed.
    pub fn follow(module: &str, nodes: &[String], global: &Global) -> Steps {
        let (sender, news) = channel();
        let stop = Arc::new(AtomicBool::new(false));
        for name in nodes {
            // One that cannot be asked tells nothing; the order itself says why.
            let log = Log {
                module: module.to_owned(),
                node: Some(name.clone()),
                count: Some(0),
                ..Log::default()
            };
            let Ok(Events {
                position: after, ..
            }) = node::ask(global, &Request::Log(log), node::ANSWER)
            else {
                continue;
            };
            let one = NodeLog {
                module: module.to_owned(),
                node: name.clone(),
                global: global.clone(),
                sender: sender.clone(),
                stop: stop.clone(),
            };
            std::thread::spawn(move || one.run(after));
        }
        Steps {
            news,
            stop,
            seen: Vec::new(),
            json: global.json,
            shown: global.json || std::io::stdout().is_terminal(),
        }
    }

    /// Takes what comes within `patience`, and shows it.
    pub fn take(&mut self, patience: Duration) -> &[Entry] {
        let first = self.news.recv_timeout(patience).ok();
        let more: Vec<Entry> = first.into_iter().chain(self.news.try_iter()).collect();
        for entry in more {
            if self.shown {
                show(&entry, self.json);
            }
            self.seen.push(entry);
        }
        &self.seen
    }

    /// What was seen last that was no mere notice: the reason of an order that did not end.
    pub fn last(&self) -> Option<&Entry> {
        self.seen
            .iter()
            .rev()
            .find(|entry| entry.kind == Kind::State)
    }
}

impl Drop for Steps {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn show(entry: &Entry, json: bool) {
    if entry.kind == Kind::Output {
        return;
    }
    if json {
        let mut value = json!(entry);
        value["event"] = "step".into();
        output::object(&value);
    } else {
        output::line(&render::cluster::step(entry));
    }
}

struct NodeLog {
    module: String,
    node: String,
    global: Global,
    sender: Sender<Entry>,
    stop: Arc<AtomicBool>,
}

impl NodeLog {
    fn run(&self, mut after: u64) {
        while !self.stop.load(Ordering::Relaxed) {
            let log = Log {
                module: self.module.clone(),
                node: Some(self.node.clone()),
                after: Some(after),
                count: Some(AT_ONCE),
                wait_ms: WAIT.as_millis() as u64,
            };
            let Ok(Events { events, .. }) =
                node::ask(&self.global, &Request::Log(log), node::ANSWER)
            else {
                std::thread::sleep(AGAIN);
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

    fn module(nodes: &[(&str, &str, &str, &str, &str)]) -> ModuleStatus {
        let nodes: Vec<Value> = nodes
            .iter()
            .map(|(node, state, readiness, code, since)| {
                json!({ "node": node, "state": state, "readiness": readiness, "reason": "r", "reason_code": code,
                        "since": since, "reachable": true })
            })
            .collect();
        serde_json::from_value(json!({ "name": "db", "kind": "mirror", "nodes": nodes, "can_fail_over": { "now": true } }))
            .expect("a module")
    }

    fn goal(order: Order, targets: &[&str], before: &ModuleStatus) -> Goal {
        Goal {
            order,
            targets: targets.iter().map(ToString::to_string).collect(),
            before: before.clone(),
        }
    }

    fn event(node: &str, code: &str) -> Entry {
        serde_json::from_value(json!({ "schema": 1, "seq": 1, "time": "t", "node": node, "module": "db", "kind": "state",
                                       "reason": "given up: the other node is not ready", "reason_code": code }))
        .expect("an event")
    }

    const NOW: Duration = Duration::ZERO;

    #[test]
    fn a_start_arrives_when_all_that_were_told_have() {
        let before = module(&[
            ("a", "STOP", "not_ready", "stopped", "1"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        let both = goal(Order::Start, &["a", "b"], &before);
        assert_eq!(
            both.judge(&before, &[], NOW),
            Progress::NotYet,
            "the order has not been taken in"
        );
        let on_the_way = module(&[
            ("a", "ALONE", "transient", "starting_application", "2"),
            ("b", "WAIT", "not_ready", "peer_unwilling", "2"),
        ]);
        assert_eq!(
            both.judge(&on_the_way, &[], NOW),
            Progress::NotYet,
            "the other node is on the way"
        );
        let there = module(&[
            ("a", "ALONE", "ready", "alone", "3"),
            ("b", "SECOND", "transient", "joining", "3"),
        ]);
        assert_eq!(both.judge(&there, &[], NOW), Progress::Arrived);
    }

    /// A new server without the directory: `start` said success, and a second later the cause was on no screen.
    #[test]
    fn a_node_that_cannot_follow_has_not_started() {
        let before = module(&[
            ("a", "ALONE", "ready", "alone", "1"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        let start = goal(Order::Start, &["b"], &before);
        let mut tries = module(&[
            ("a", "ALONE", "ready", "alone", "1"),
            ("b", "SECOND", "transient", "joining", "2"),
        ]);
        tries.nodes[1].session = Some(false);
        assert_eq!(start.judge(&tries, &[], NOW), Progress::NotYet);
        tries.nodes[1].trouble =
            serde_json::from_value(json!({ "of": "copy", "why": "no such directory" }))
                .expect("a trouble");
        assert_eq!(
            start.judge(&tries, &[], NOW),
            Progress::Stuck("SECOND on b: r".into())
        );
        (tries.nodes[1].session, tries.nodes[1].trouble) = (Some(true), None);
        assert_eq!(start.judge(&tries, &[], NOW), Progress::Arrived);
    }

    #[test]
    fn a_start_that_needs_an_operator_says_so() {
        let before = module(&[
            ("a", "STOP", "not_ready", "stopped", "1"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        let first = module(&[
            ("a", "WAIT", "not_ready", "first_start", "2"),
            ("b", "WAIT", "not_ready", "first_start", "2"),
        ]);
        assert_eq!(
            goal(Order::Start, &["a", "b"], &before).judge(&first, &[], NOW),
            Progress::Stuck("WAIT on a: r".into())
        );
        let gave_up = module(&[
            ("a", "STOP", "not_ready", "exhausted", "2"),
            ("b", "WAIT", "not_ready", "looking", "2"),
        ]);
        assert_eq!(
            goal(Order::Start, &["a"], &before).judge(&gave_up, &[], NOW),
            Progress::Failed("STOP on a: r".into())
        );
    }

    #[test]
    fn a_stop_of_the_primary_waits_for_the_other_but_not_for_ever() {
        let before = module(&[
            ("a", "PRIM", "ready", "in_sync", "1"),
            ("b", "SECOND", "ready", "in_sync", "1"),
        ]);
        let here = goal(Order::Stop, &["a"], &before);
        let half = module(&[
            ("a", "STOP", "not_ready", "stopped", "2"),
            ("b", "ALONE", "transient", "starting_application", "2"),
        ]);
        assert_eq!(here.judge(&half, &[], NOW), Progress::NotYet);
        assert_eq!(here.judge(&half, &[], SECOND_STEP), Progress::Arrived);
        let everywhere = goal(Order::Stop, &["a", "b"], &before);
        let stopped = module(&[
            ("a", "STOP", "not_ready", "stopped", "2"),
            ("b", "STOP", "not_ready", "stopped", "2"),
        ]);
        assert_eq!(everywhere.judge(&half, &[], NOW), Progress::NotYet);
        assert_eq!(everywhere.judge(&stopped, &[], NOW), Progress::Arrived);
    }

    #[test]
    fn a_restart_is_over_when_it_serves_again_and_not_before_it_began() {
        let before = module(&[
            ("a", "PRIM", "ready", "in_sync", "1"),
            ("b", "SECOND", "ready", "in_sync", "1"),
        ]);
        let restart = goal(Order::Restart, &["a"], &before);
        assert_eq!(restart.judge(&before, &[], NOW), Progress::NotYet);
        let again = module(&[
            ("a", "PRIM", "ready", "in_sync", "2"),
            ("b", "SECOND", "ready", "in_sync", "1"),
        ]);
        assert_eq!(restart.judge(&again, &[], NOW), Progress::Arrived);
        let moved = module(&[
            ("a", "SECOND", "ready", "in_sync", "2"),
            ("b", "PRIM", "ready", "in_sync", "2"),
        ]);
        assert_eq!(
            restart.judge(&moved, &[], NOW),
            Progress::Failed("it failed on a, and b took over".into())
        );
    }

    #[test]
    fn a_swap_ends_in_sync_or_is_given_up() {
        let before = module(&[
            ("a", "PRIM", "ready", "in_sync", "1"),
            ("b", "SECOND", "ready", "in_sync", "1"),
        ]);
        let swap = goal(Order::Swap, &["a"], &before);
        assert_eq!(swap.judge(&before, &[], NOW), Progress::NotYet);
        let taken = module(&[
            ("a", "WAIT", "not_ready", "handed_over", "2"),
            ("b", "ALONE", "ready", "alone", "2"),
        ]);
        assert_eq!(swap.judge(&taken, &[], NOW), Progress::NotYet);
        assert_eq!(
            swap.judge(&taken, &[], SECOND_STEP),
            Progress::Arrived,
            "at least the other one serves"
        );
        let done = module(&[
            ("a", "SECOND", "ready", "in_sync", "3"),
            ("b", "PRIM", "ready", "in_sync", "3"),
        ]);
        assert_eq!(swap.judge(&done, &[], NOW), Progress::Arrived);
        let back = module(&[
            ("a", "PRIM", "ready", "in_sync", "3"),
            ("b", "SECOND", "ready", "in_sync", "1"),
        ]);
        let given_up = [event("a", "swap"), event("a", "handover_given_up")];
        assert_eq!(
            swap.judge(&back, &given_up, NOW),
            Progress::Failed("given up: the other node is not ready".into())
        );
    }

    #[test]
    fn a_promotion_that_the_quorum_refuses_is_stuck() {
        let before = module(&[
            ("a", "WAIT", "not_ready", "outdated", "1"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        let promote = goal(Order::Promote, &["a"], &before);
        let asks = module(&[
            ("a", "WAIT", "transient", "asking", "2"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        assert_eq!(promote.judge(&asks, &[], NOW), Progress::NotYet);
        let refused = module(&[
            ("a", "WAIT", "not_ready", "refused", "3"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        assert_eq!(
            promote.judge(&refused, &[], NOW),
            Progress::Stuck("WAIT on a: r".into())
        );
        let serves = module(&[
            ("a", "ALONE", "ready", "alone", "4"),
            ("b", "STOP", "not_ready", "stopped", "1"),
        ]);
        assert_eq!(promote.judge(&serves, &[], NOW), Progress::Arrived);
    }
}
