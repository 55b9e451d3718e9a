//! How a history's pair becomes whole again: what is down is started, engines may die at their points once more, until both
//! are in sync.

use super::History;
use crate::engine::{PATIENCE, Said, wait_for};
use crate::history::node::{Held, Node, Started};
use std::time::Duration;

/// How long a pair may take until it is in sync.
const IN_SYNC: Duration = Duration::from_secs(60);

/// Points at which a primary may die, and the most often that each is passed before.
const AT_PRIMARY: &[(&str, u64)] = &[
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
/// The same for a secondary.
const AT_SECONDARY: &[(&str, u64)] = &[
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
    /// Everything that is down comes back, in any order, until the pair is in sync.
    pub(super) fn heal(&mut self) {
        if !self.linked {
            self.set_link(true);
        }
        for attempt in 0.. {
            self.notice_the_dead();
            let points = self.faults.points && attempt < 3 && self.rng.one_in(2);
            let [at_primary, at_secondary] = match self.rng.below(3) {
                _ if !points => [None, None],
                0 => [Some(AT_PRIMARY), None],
                1 => [None, Some(AT_SECONDARY)],
                _ => [Some(AT_PRIMARY), Some(AT_SECONDARY)],
            };
            if !self.mounted && !self.start_both(at_primary, at_secondary) {
                continue;
            }
            if self.nodes[self.other()].engine.is_none() {
                self.start_secondary(at_secondary);
            }
            if self.mounted && self.rng.one_in(3) {
                self.work();
            }
            if self.wait_in_sync() {
                return;
            }
        }
    }

    /// Starts a primary and a secondary; whether the primary serves then.
    fn start_both(
        &mut self,
        at_primary: Option<&[(&str, u64)]>,
        at_secondary: Option<&[(&str, u64)]>,
    ) -> bool {
        let chosen = self.choose();
        if chosen != self.lead {
            self.tell("the other node leads");
            self.nodes.iter_mut().for_each(Node::kill);
            self.lead = chosen;
        }
        let (lead, other) = (self.lead, self.other());
        let before = self.nodes[other].held;
        let first = self.rng.one_in(2) && self.nodes[other].engine.is_none();
        if first {
            self.start_secondary(at_secondary);
        }
        let start = self.nodes[lead].mount(self.nodes[other].address);
        let start = self.with_faults(lead, start, at_primary);
        self.nodes[lead].engine = Some(start.spawn());
        self.tell("start the primary");
        if self.nodes[other].engine.is_none() {
            self.start_secondary(if first { None } else { at_secondary });
        }
        // From here on the secondary may be in a resync; when it was refused it is as it was.
        loop {
            let started = wait_started_beside(&mut self.nodes, lead);
            match started {
                Some(Started::Ready) => {
                    self.serves();
                    return self.mounted;
                }
                Some(Started::Refused(words)) => {
                    self.tell(&format!("the primary is refused: {words}"));
                    if std::mem::take(&mut self.resigned[lead]) && words.contains("outdated") {
                        self.nodes[other].held = before;
                        self.nodes[lead].held = Held::Unknown;
                        self.nodes.iter_mut().for_each(Node::kill);
                        return false;
                    }
                    // Its power was cut, be it right after everything was flushed, and the other one has everything: that one leads.
                    assert!(
                        self.nodes[lead].cut && before == Held::All,
                        "the primary is refused: {words}"
                    );
                    self.nodes[other].held = Held::All;
                    self.nodes[lead].held = Held::Unknown;
                    self.nodes.iter_mut().for_each(Node::kill);
                    return false;
                }
                Some(Started::Died) => {
                    assert!(self.doomed[lead], "the primary died at its start");
                    self.tell("the primary died at its start");
                    self.doomed[lead] = false;
                    self.nodes[other].held = Held::Unknown;
                    return false;
                }
                None => {
                    assert!(
                        self.doomed[other],
                        "the secondary died: {}",
                        self.nodes[other].engine().stderr()
                    );
                    self.tell("the secondary died before the primary was ready");
                    self.nodes[other].kill();
                    self.nodes[other].held = Held::Unknown;
                    self.start_secondary(None);
                }
            }
        }
    }

    /// Waits until the pair is in sync; false when an engine died at its point.
    pub(super) fn wait_in_sync(&mut self) -> bool {
        let (lead, other) = (self.lead, self.other());
        let outcome = wait_for(IN_SYNC, || {
            if !self.nodes[lead].is_up() || !self.nodes[other].is_up() {
                return Some(false);
            }
            let is = |n: usize, wanted: &str| {
                last_state(&self.nodes[n])
                    .is_some_and(|(state, data)| state == wanted && data == "uptodate")
            };
            // In this order: what the primary said may be older than the secondary's start, not the other way round.
            (is(other, "SECOND") && is(lead, "PRIM")).then_some(true)
        });
        let outcome = outcome.unwrap_or_else(|| {
            let said = [lead, other].map(|n| self.nodes[n].engine().said_since(0));
            panic!("not in sync within {IN_SYNC:?}: {said:?}");
        });
        for node in &self.nodes {
            let said = node.engine.as_ref().map(|engine| engine.said_since(0));
            // It would be tried again and get there all the same.
            assert!(
                !format!("{said:?}").contains("makes no sense"),
                "a session ended by a fault of the protocol: {said:?}"
            );
        }
        if outcome {
            self.nodes
                .iter_mut()
                .for_each(|node| (node.held, node.cut) = (Held::All, false));
            self.resigned = [false; 2];
            self.synced = true;
        }
        outcome
    }
}

/// What the engine of `node` said last of its state, since it was ready.
pub(super) fn last_state(node: &Node) -> Option<(String, String)> {
    let said = node.engine.as_ref()?.said_since(0);
    let since = said.iter().position(|said| *said == Said::Ready)?;
    said[since..].iter().rev().find_map(|said| match said {
        Said::State { state, data, .. } => Some((state.clone(), data.clone())),
        _ => None,
    })
}

/// Waits for the start of one node while the other may die: none then.
fn wait_started_beside(nodes: &mut [Node; 2], lead: usize) -> Option<Started> {
    let other = 1 - lead;
    let settled = wait_for(PATIENCE, || {
        let ready = nodes[lead].engine().said_since(0).contains(&Said::Ready);
        (ready || !nodes[lead].is_up() || !nodes[other].is_up())
            .then_some(ready || !nodes[lead].is_up())
    });
    match settled {
        Some(true) => Some(nodes[lead].wait_started()),
        Some(false) => None,
        None => panic!(
            "the primary is not ready: {}",
            nodes[lead].engine().stderr()
        ),
    }
}
