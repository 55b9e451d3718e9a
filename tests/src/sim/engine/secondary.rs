//! The secondary's half: takes a session, is torn until it has everything, then acknowledges what it applies.

use super::{Frame, Part, World};
use crate::sim::queue::Body;
use cluster::controller::Report;
use cluster::replica::{Identity, Side};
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
            Frame::Begin(sender) => self.admit(node, &sender),
            Frame::Copy(has) => {
                let data = &mut self.hosts[node].disk.data;
                data.has = has;
                data.stable &= has;
                self.say(node, Frame::Copied);
            }
            Frame::Op { op, fsync } => self.apply(node, op, fsync),
            Frame::Done(sender) => self.adopt(node, &sender),
            Frame::Leave => {
                self.hosts[node].disk.data.flush();
                if self.record(node, Identity::close_after_flush) {
                    self.with_secondary(node, |secondary| secondary.left = true);
                    self.tell(node);
                    self.say(node, Frame::Left);
                }
            }
            _ => {}
        }
    }

    /// Whether what is here may be overwritten; it is torn from here until it has everything.
    fn admit(&mut self, node: usize, sender: &Identity) {
        let theirs = &Replica::of(sender, &sender.boot_id, self.config.durable);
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
        let boot = self.hosts[node].boot_id();
        let follow = |identity: &mut Option<Identity>| {
            identity
                .get_or_insert_with(|| Identity::join(sender, "simulated", &boot))
                .follow(boot);
        };
        // The deliberate defect still creates the replica, or no first copy would ever finish.
        let is_skipped = self.bad.follows_unrecorded && self.hosts[node].disk.identity.is_some();
        if !is_skipped && !self.record_or_create(node, follow) {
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

    fn adopt(&mut self, node: usize, sender: &Identity) {
        self.hosts[node].disk.data.flush();
        let boot = self.hosts[node].boot_id();
        let adopt = |identity: &mut Identity| {
            identity.adopt(sender);
            identity.now_in_sync(Side::Secondary, boot);
        };
        if !self.record(node, adopt) {
            return;
        }
        self.hosts[node].doubtful = false;
        // One that comes late is of a generation that the primary has left.
        if self.hosts[1 - node].disk.replica.current == Some(sender.current) {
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
