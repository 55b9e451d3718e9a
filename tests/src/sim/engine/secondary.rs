//! The secondary's half: takes a session, is torn until it has everything, then acknowledges what it applies.

use super::{Frame, Part, World};
use crate::sim::queue::Body;
use cluster::controller::Report;
use cluster::replica::{Relation, Replica, relation};

#[derive(Clone, Debug)]
pub(in crate::sim) struct Secondary {
    pub in_sync: bool,
    keeps: bool,
    /// Its data is another history than the primary's.
    refuses: bool,
    /// The primary has left in order.
    left: bool,
}

impl Secondary {
    pub fn new(keeps: bool) -> Secondary {
        Secondary {
            in_sync: false,
            keeps,
            refuses: false,
            left: false,
        }
    }

    pub fn report(&self, report: Report) -> Report {
        let reason = if self.refuses {
            "the primary's data is another history"
        } else {
            ""
        };
        Report {
            refused: self.refuses,
            left: self.left,
            reason: reason.into(),
            ..report
        }
    }
}

impl World {
    fn secondary(&mut self, node: usize) -> Option<&mut Secondary> {
        match self.hosts[node]
            .engine
            .as_mut()
            .map(|engine| &mut engine.part)
        {
            Some(Part::Secondary(secondary)) => Some(secondary),
            _ => None,
        }
    }

    fn with_secondary(&mut self, node: usize, change: impl FnOnce(&mut Secondary)) {
        if let Some(secondary) = self.secondary(node) {
            change(secondary);
        }
    }

    pub(super) fn hear_connect(&mut self, node: usize, session: u32) {
        let Some(engine) = self.engine(node) else {
            return;
        };
        if engine.follows() && engine.session == 0 {
            engine.open(session);
            let network = self.best_network();
            self.send(node, 1 - node, network, Body::Accept { session });
        }
    }

    pub(super) fn secondary_hears(&mut self, node: usize, frame: Frame) {
        match frame {
            Frame::Begin(party) => self.admit(node, &party.replica),
            Frame::Copy(has) => {
                let data = &mut self.hosts[node].disk.data;
                data.has = has;
                data.stable &= has;
                self.say(node, Frame::Copied);
            }
            Frame::Op { op, fsync } => self.apply(node, op, fsync),
            Frame::Done(replica) => self.adopt(node, &replica),
            Frame::Leave => {
                self.hosts[node].disk.data.flush();
                if self.record(node, |replica| replica.clean = true) {
                    self.with_secondary(node, |secondary| secondary.left = true);
                    self.tell(node);
                    self.say(node, Frame::Left);
                }
            }
            _ => {}
        }
    }

    /// Whether what is here may be overwritten; it is torn from here until it has everything.
    fn admit(&mut self, node: usize, theirs: &Replica) {
        let keeps = self
            .secondary(node)
            .is_some_and(|secondary| secondary.keeps);
        let fits = match relation(&self.hosts[node].disk.replica, theirs) {
            Relation::Behind | Relation::Same | Relation::Empty => true,
            Relation::Parted { .. } => keeps,
            Relation::Ahead | Relation::Unrelated => false,
        };
        if !fits {
            self.with_secondary(node, |secondary| secondary.refuses = true);
            return self.end_session(node);
        }
        if !self.bad.follows_unrecorded && !self.record(node, Replica::follow) {
            return;
        }
        self.hosts[node].disk.session = self.hosts[node]
            .engine
            .as_ref()
            .map_or(0, |engine| engine.session);
        self.with_secondary(node, |secondary| {
            (secondary.refuses, secondary.left) = (false, false)
        });
        self.tell(node);
        let theirs = self.hosts[1 - node].disk.data.has;
        let old = self.hosts[node].disk.data.has;
        let broken = self.ledger.overwritten(node, old, theirs, keeps);
        self.broken(node, broken);
        // Half a copy: some of what was here is gone.
        let chance = u128::from(self.rng.number()) << 64 | u128::from(self.rng.number());
        let data = &mut self.hosts[node].disk.data;
        data.has &= chance;
        data.stable &= chance;
        self.say(node, Frame::Torn);
    }

    fn apply(&mut self, node: usize, op: u32, fsync: bool) {
        let data = &mut self.hosts[node].disk.data;
        data.has |= 1 << op;
        if fsync {
            data.stable |= 1 << op;
        }
        self.ledger.applied(node, op);
        self.say(node, Frame::Acked(op));
    }

    fn adopt(&mut self, node: usize, sender: &Replica) {
        self.hosts[node].disk.data.flush();
        if !self.record(node, |replica| replica.adopt(sender)) {
            return;
        }
        self.hosts[node].doubtful = false;
        // One that comes late is of a generation that the primary has left.
        if self.hosts[1 - node].disk.replica.current == sender.current {
            let data = self.data();
            let broken = self.ledger.in_sync(node, data);
            self.broken(node, broken);
        }
        self.with_secondary(node, |secondary| secondary.in_sync = true);
        self.tell(node);
        self.say(node, Frame::InSync);
    }

    /// Stopped by the operator: the primary is to go on at once.
    pub(in crate::sim) fn say_leaving(&mut self, node: usize) {
        if self.secondary(node).is_some() {
            self.say(node, Frame::Leaving);
        }
    }
}
