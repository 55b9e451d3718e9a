//! Who of two leads when neither serves, and how two histories stand to each other. Both nodes compute it from the same facts and come to
//! the same answer.

use super::{Data, Generation, Replica, Role};
use crate::NodeId;
use serde::{Deserialize, Serialize};

/// A node as a candidate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    pub node: NodeId,
    /// Its data.
    pub replica: Replica,
    /// It would serve: started, not leaving, its application not given up.
    pub willing: bool,
    /// It serves, or is about to with everything granted.
    pub serving: bool,
}

/// The answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leader {
    /// This node.
    Me,
    Peer,
    /// Not without an operator, or not now.
    Nobody(NoLeader),
}

/// Why nobody leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoLeader {
    /// No data on either node: the good side has to be named.
    First,
    /// Both went on alone, and a quorum was to prevent that: an operator names the side.
    Split,
    /// Two sets of data that never were one.
    Unrelated,
    /// The node with everything does not serve by the operator's will.
    Unwilling,
    /// The newest data is incomplete or outdated.
    Unusable,
}

/// Whether this node's data counts as up to date against the peer's: it consented to nothing that the peer has begun.
fn usable(mine: &Replica, theirs: &Replica) -> bool {
    match mine.data {
        Data::Uptodate => true,
        Data::Inconsistent => false,
        // What it gave way to never began: the peer still is where it was and remembers what it asked for. Refused by the
        // quorum, it does not know for what; the peer that is where it was never began that either.
        Data::Outdated => {
            mine.current == theirs.current
                && mine
                    .yielded_to
                    .is_none_or(|next| theirs.intent == Some(next) || theirs.tried.contains(&next))
        }
    }
}

/// Chooses. `resolves`: with no quorum that prevents it, histories that parted are resolved by rule: the primary of the
/// last common generation leads.
pub fn elect(me: &Candidate, peer: &Candidate, resolves: bool) -> Leader {
    let (mine, theirs) = (&me.replica, &peer.replica);
    match relation(mine, theirs) {
        Relation::Empty => Leader::Nobody(NoLeader::First),
        Relation::Unrelated => Leader::Nobody(NoLeader::Unrelated),
        Relation::Ahead if mine.data != Data::Uptodate => Leader::Nobody(NoLeader::Unusable),
        Relation::Behind if theirs.data != Data::Uptodate => Leader::Nobody(NoLeader::Unusable),
        Relation::Ahead if me.willing => Leader::Me,
        Relation::Behind if peer.willing => Leader::Peer,
        Relation::Ahead | Relation::Behind => Leader::Nobody(NoLeader::Unwilling),
        Relation::Parted { .. } if !resolves => Leader::Nobody(NoLeader::Split),
        Relation::Parted { led } => {
            match (mine.data == Data::Uptodate, theirs.data == Data::Uptodate) {
                (true, false) => Leader::Me,
                (false, true) => Leader::Peer,
                (false, false) => Leader::Nobody(NoLeader::Unusable),
                (true, true) => by_role(led, leads_from(theirs, mine), me, peer),
            }
        }
        Relation::Same => same(me, peer),
    }
}

fn leads_from(mine: &Replica, theirs: &Replica) -> bool {
    matches!(relation(mine, theirs), Relation::Parted { led: true })
}

fn same(me: &Candidate, peer: &Candidate) -> Leader {
    let (mine, theirs) = (&me.replica, &peer.replica);
    match (usable(mine, theirs), usable(theirs, mine)) {
        (true, false) if me.willing => Leader::Me,
        (false, true) if peer.willing => Leader::Peer,
        (true, false) | (false, true) => Leader::Nobody(NoLeader::Unwilling),
        (false, false) => Leader::Nobody(NoLeader::Unusable),
        (true, true) => match (mine.whole, theirs.whole) {
            (true, false) if me.willing => Leader::Me,
            (false, true) if peer.willing => Leader::Peer,
            // The other one lacks what was acknowledged from memory.
            (true, false) | (false, true) => Leader::Nobody(NoLeader::Unwilling),
            _ => match (me.willing, peer.willing) {
                (true, false) => Leader::Me,
                (false, true) => Leader::Peer,
                (false, false) => Leader::Nobody(NoLeader::Unwilling),
                // Who was given way to begins: the other one waits for it.
                (true, true) if gave_way(mine, theirs) => Leader::Peer,
                (true, true) if gave_way(theirs, mine) => Leader::Me,
                // Whose host was started anew may have a disk that was put back in time.
                (true, true) if mine.rebooted != theirs.rebooted => {
                    if mine.rebooted {
                        Leader::Peer
                    } else {
                        Leader::Me
                    }
                }
                (true, true) => by_role(
                    mine.role == Role::Primary,
                    theirs.role == Role::Primary,
                    me,
                    peer,
                ),
            },
        },
    }
}

/// `mine` has consented to what `theirs` is still about to begin.
fn gave_way(mine: &Replica, theirs: &Replica) -> bool {
    mine.data == Data::Outdated
        && theirs.data == Data::Uptodate
        && mine.yielded_to.is_some()
        && mine.yielded_to == theirs.intent
}

fn by_role(mine: bool, theirs: bool, me: &Candidate, peer: &Candidate) -> Leader {
    match (mine, theirs) {
        (true, false) => Leader::Me,
        (false, true) => Leader::Peer,
        _ if me.node < peer.node => Leader::Me,
        _ => Leader::Peer,
    }
}

/// This node's data against the peer's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// Neither has any.
    Empty,
    /// Only the peer has any, or the peer's continues this one.
    Behind,
    /// Only this node has any, or it continues the peer's.
    Ahead,
    /// The same generation.
    Same,
    /// Both went on from the same one.
    Parted {
        /// This node was its primary.
        led: bool,
    },
    /// No common past.
    Unrelated,
}

/// Compares by generations alone, never by times.
pub fn relation(mine: &Replica, theirs: &Replica) -> Relation {
    let (own, other) = match (mine.current, theirs.current) {
        (None, None) => return Relation::Empty,
        (None, Some(_)) => return Relation::Behind,
        (Some(_), None) => return Relation::Ahead,
        (Some(own), Some(other)) => (own, other),
    };
    if own == other {
        return Relation::Same;
    }
    match (past(theirs, own), past(mine, other)) {
        (true, false) => Relation::Behind,
        (false, true) => Relation::Ahead,
        // Each in the other's past contradicts itself: as unsafe as two own histories.
        _ => match mine
            .history
            .iter()
            .find(|step| past(theirs, step.generation))
        {
            Some(step) => Relation::Parted { led: step.led },
            None => Relation::Unrelated,
        },
    }
}

fn past(replica: &Replica, generation: Generation) -> bool {
    replica
        .history
        .iter()
        .any(|step| step.generation == generation)
}
