//! Recovery of the pair after a round of random faults. Stopped engines are started, possibly with
//! new fail points, until both nodes are in sync.

use super::History;
use crate::engine::{DEFAULT_TIMEOUT, OutputEvent, poll_until_some};
use crate::history::node::{Guarantee, Node, StartOutcome};
use std::time::Duration;

/// The time allowed for a pair to get in sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);

/// The fail points of a primary, each with the maximum number of hits before it triggers.
const PRIMARY_FAIL_POINTS: &[(&str, u64)] = &[
    ("resync-sent", 120),
    ("purge-before-sending", 1),
    ("purge-sent", 1),
    ("identity", 3),
    ("session-noted", 2),
    ("in-sync-before-identity", 1),
    ("in-sync-before-journal", 1),
    ("alone-before-identity", 1),
    ("alone-after-identity", 1),
    ("checkpoint", 3),
    ("checkpoint-committed", 3),
];
/// The fail points of a secondary, in the same format.
const SECONDARY_FAIL_POINTS: &[(&str, u64)] = &[
    ("resync-applied", 120),
    ("purge-before", 1),
    ("purge-after", 1),
    ("identity", 3),
    ("flushed-all", 3),
    ("committed", 3),
    ("done-before-record", 1),
    ("done-recorded", 1),
];

impl History {
    /// Restores the link and restarts the stopped engines, in random order, until the pair is in
    /// sync.
    pub(super) fn recover_until_in_sync(&mut self) {
        if !self.linked {
            self.set_link_up(true);
        }
        for attempt in 0.. {
            self.detect_crashes();
            let use_fail_points = self.faults.fail_points && attempt < 3 && self.rng.one_in(2);
            let [primary_points, secondary_points] = match self.rng.random_below(3) {
                _ if !use_fail_points => [None, None],
                0 => [Some(PRIMARY_FAIL_POINTS), None],
                1 => [None, Some(SECONDARY_FAIL_POINTS)],
                _ => [Some(PRIMARY_FAIL_POINTS), Some(SECONDARY_FAIL_POINTS)],
            };
            if !self.mounted && !self.start_both_engines(primary_points, secondary_points) {
                continue;
            }
            if self.nodes[self.secondary()].engine.is_none() {
                self.start_secondary(secondary_points);
            }
            if self.mounted && self.rng.one_in(3) {
                self.run_workload();
            }
            if self.wait_in_sync() {
                return;
            }
        }
    }

    /// Starts a primary and a secondary. Returns true if the primary is then serving.
    fn start_both_engines(
        &mut self,
        primary_points: Option<&[(&str, u64)]>,
        secondary_points: Option<&[(&str, u64)]>,
    ) -> bool {
        let chosen = self.choose_primary();
        if chosen != self.primary {
            self.log("the other node becomes primary");
            self.nodes.iter_mut().for_each(Node::kill);
            self.primary = chosen;
        }
        let (primary, secondary) = (self.primary, self.secondary());
        let before = self.nodes[secondary].guarantee;
        let secondary_first = self.rng.one_in(2) && self.nodes[secondary].engine.is_none();
        if secondary_first {
            self.start_secondary(secondary_points);
        }
        let start = self.nodes[primary].primary_engine_command(self.nodes[secondary].address);
        let start = self.configure_engine_faults(primary, start, primary_points);
        self.nodes[primary].engine = Some(start.spawn());
        self.log("start the primary");
        if self.nodes[secondary].engine.is_none() {
            self.start_secondary(if secondary_first {
                None
            } else {
                secondary_points
            });
        }
        // From now on the secondary may be resyncing. If the primary refuses to start, the
        // secondary's data is unchanged.
        loop {
            let started = wait_primary_started(&mut self.nodes, primary);
            match started {
                Some(StartOutcome::Ready) => {
                    self.on_primary_ready();
                    return self.mounted;
                }
                Some(StartOutcome::Refused(message)) => {
                    self.log(&format!("the primary is refused: {message}"));
                    if std::mem::take(&mut self.may_be_outdated[primary])
                        && message.contains("outdated")
                    {
                        self.nodes[secondary].guarantee = before;
                        self.nodes[primary].guarantee = Guarantee::Unknown;
                        self.nodes.iter_mut().for_each(Node::kill);
                        return false;
                    }
                    // Otherwise a refusal is valid only if this node has lost power (a power cut
                    // right after a flush counts too) and its peer has all data. The peer then
                    // becomes primary.
                    assert!(
                        self.nodes[primary].lost_power && before == Guarantee::All,
                        "the primary is refused: {message}"
                    );
                    self.nodes[secondary].guarantee = Guarantee::All;
                    self.nodes[primary].guarantee = Guarantee::Unknown;
                    self.nodes.iter_mut().for_each(Node::kill);
                    return false;
                }
                Some(StartOutcome::Died) => {
                    assert!(self.crash_armed[primary], "the primary died during startup");
                    self.log("the primary died during startup");
                    self.crash_armed[primary] = false;
                    self.nodes[secondary].guarantee = Guarantee::Unknown;
                    return false;
                }
                None => {
                    assert!(
                        self.crash_armed[secondary],
                        "the secondary died: {}",
                        self.nodes[secondary].engine().stderr()
                    );
                    self.log("the secondary died before the primary was ready");
                    self.nodes[secondary].kill();
                    self.nodes[secondary].guarantee = Guarantee::Unknown;
                    self.start_secondary(None);
                }
            }
        }
    }

    /// Waits until the pair is in sync. Returns false if an engine has crashed at its fail point.
    pub(super) fn wait_in_sync(&mut self) -> bool {
        let (primary, secondary) = (self.primary, self.secondary());
        let outcome = poll_until_some(SYNC_TIMEOUT, || {
            if !self.nodes[primary].is_up() || !self.nodes[secondary].is_up() {
                return Some(false);
            }
            let is_in_state = |n: usize, expected: &str| {
                last_reported_state(&self.nodes[n])
                    .is_some_and(|(state, data)| state == expected && data == "uptodate")
            };
            // Check the secondary first. The primary's last reported state may predate the
            // secondary's start, whereas the secondary's cannot predate the primary's start.
            (is_in_state(secondary, "SECOND") && is_in_state(primary, "PRIM")).then_some(true)
        });
        let outcome = outcome.unwrap_or_else(|| {
            let events = [primary, secondary].map(|n| self.nodes[n].engine().events_since(0));
            panic!("not in sync within {SYNC_TIMEOUT:?}: {events:?}");
        });
        for node in &self.nodes {
            let events = node.engine.as_ref().map(|engine| engine.events_since(0));
            // A protocol error would be hidden by the successful retry, so check for it explicitly.
            let text = format!("{events:?}");
            for error in [
                "handshake message is invalid",
                "invalid greeting",
                "invalid operation",
                "invalid message from",
                "the database is corrupt",
            ] {
                assert!(
                    !text.contains(error),
                    "a session ended with `{error}`: {text}"
                );
            }
        }
        if outcome {
            self.nodes
                .iter_mut()
                .for_each(|node| (node.guarantee, node.lost_power) = (Guarantee::All, false));
            self.may_be_outdated = [false; 2];
            self.synced = true;
        }
        outcome
    }
}

/// Returns the last state and data state that the engine of `node` has reported since it became
/// ready.
pub(super) fn last_reported_state(node: &Node) -> Option<(String, String)> {
    let events = node.engine.as_ref()?.events_since(0);
    let since = events
        .iter()
        .position(|events| *events == OutputEvent::Ready)?;
    events[since..]
        .iter()
        .rev()
        .find_map(|events| match events {
            OutputEvent::State { state, data, .. } => Some((state.clone(), data.clone())),
            _ => None,
        })
}

/// Waits for the primary to start. Returns `None` if the secondary dies first.
fn wait_primary_started(nodes: &mut [Node; 2], primary: usize) -> Option<StartOutcome> {
    let secondary = 1 - primary;
    let settled = poll_until_some(DEFAULT_TIMEOUT, || {
        let ready = nodes[primary]
            .engine()
            .events_since(0)
            .contains(&OutputEvent::Ready);
        (ready || !nodes[primary].is_up() || !nodes[secondary].is_up())
            .then_some(ready || !nodes[primary].is_up())
    });
    match settled {
        Some(true) => Some(nodes[primary].wait_started()),
        Some(false) => None,
        None => panic!(
            "the primary is not ready: {}",
            nodes[primary].engine().stderr()
        ),
    }
}
