//! Elects the primary when neither node is serving, and compares the histories of two replicas.
//! Both nodes evaluate the same inputs and reach the same result.

use super::{DataState, Generation, Replica, Role, has_missed_checkpoint};
use crate::NodeId;
use serde::{Deserialize, Serialize};

/// A node as a candidate for the primary role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    pub node: NodeId,
    /// The state of the node's data.
    pub replica: Replica,
    /// True if the node is prepared to serve: the module is started, is not stopping, and has not
    /// just failed too often.
    pub willing: bool,
    /// True if the node is serving, or already has permission to become primary and is about to
    /// serve.
    pub serving: bool,
}

/// The result of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Election {
    /// This node becomes primary.
    Local,
    Peer,
    /// Neither node can become primary now, or not without an operator.
    NoWinner(NoWinnerReason),
}

/// The reason why no primary can be elected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoWinnerReason {
    /// Neither node has a generation yet. The operator must choose the initial copy.
    FirstStart,
    /// Split brain: both nodes have continued degraded although a quorum should have prevented it.
    /// The operator must choose the surviving copy.
    SplitBrain,
    /// The replicas have no common history.
    Unrelated,
    /// The node with the complete data is not prepared to serve, for example because the operator
    /// has stopped it.
    Unwilling,
    /// The newest data is inconsistent or outdated.
    Unusable,
}

/// Returns true if `local` counts as up to date relative to `remote`, that is, if it has not
/// consented to a generation that the peer has started, and is not an older disk image.
fn is_up_to_date_relative_to(local: &Replica, remote: &Replica) -> bool {
    match local.data {
        _ if has_missed_checkpoint(local, remote) => false,
        DataState::Uptodate => true,
        DataState::Inconsistent => false,
        // A copy marked as outdated is in fact still current if the generation that this node
        // consented to never started: the peer is still at the same generation and lists the new
        // one only as requested or abandoned. If this node became outdated because the quorum
        // refused it, `yielded_to` is `None`; it is then enough that the peer is still at the same
        // generation.
        DataState::Outdated => {
            local.current == remote.current
                && local.yielded_to.is_none_or(|next| {
                    remote.intent == Some(next) || remote.abandoned_intents.contains(&next)
                })
        }
    }
}

/// Elects the primary.
///
/// `resolves_split_brain` is true if there is no quorum that prevents split brain. Diverged
/// histories are then resolved by rule, and the primary of the last common generation wins.
pub fn elect_primary(
    local_candidate: &Candidate,
    peer: &Candidate,
    resolves_split_brain: bool,
) -> Election {
    let by_data = elect_by_data(local_candidate, peer, resolves_split_brain);
    if !are_interchangeable(local_candidate, peer) {
        return by_data;
    }
    let has_consent = |candidate: &Candidate, other: &Candidate| {
        candidate.replica.intent.is_some() && candidate.replica.intent == other.replica.yielded_to
    };
    match (local_candidate.willing, peer.willing, by_data) {
        (true, false, _) => Election::Local,
        (false, true, _) => Election::Peer,
        (false, false, _) => Election::NoWinner(NoWinnerReason::Unwilling),
        (true, true, Election::NoWinner(_)) => elect_by_role_or_lowest_node_id(
            has_consent(local_candidate, peer),
            has_consent(peer, local_candidate),
            local_candidate,
            peer,
        ),
        (true, true, winner) => winner,
    }
}

/// Returns true if either node may be elected regardless of its generation, because the module has
/// no data and no primary.
fn are_interchangeable(local: &Candidate, peer: &Candidate) -> bool {
    let is_eligible = |candidate: &Candidate, other: &Candidate| {
        let replica = &candidate.replica;
        // A clone may be serving in a generation that neither node has.
        let is_successor_known = replica
            .yielded_to
            .is_none_or(|next| other.replica.knows_generation(next));
        replica.is_dataless && replica.current.is_some() && !candidate.serving && is_successor_known
    };
    is_eligible(local, peer)
        && is_eligible(peer, local)
        && compare_generation_histories(&local.replica, &peer.replica) != Relation::Unrelated
}

fn elect_by_data(
    local_candidate: &Candidate,
    peer: &Candidate,
    resolves_split_brain: bool,
) -> Election {
    let (local, remote) = (&local_candidate.replica, &peer.replica);
    match compare_generation_histories(local, remote) {
        Relation::Empty => Election::NoWinner(NoWinnerReason::FirstStart),
        Relation::Unrelated => Election::NoWinner(NoWinnerReason::Unrelated),
        Relation::Ahead if !local.is_newest_despite_consent(remote) => {
            Election::NoWinner(NoWinnerReason::Unusable)
        }
        Relation::Behind if !remote.is_newest_despite_consent(local) => {
            Election::NoWinner(NoWinnerReason::Unusable)
        }
        Relation::Ahead if gives_role_back(local_candidate, peer) => Election::Peer,
        Relation::Behind if gives_role_back(peer, local_candidate) => Election::Local,
        Relation::Ahead if local_candidate.willing => Election::Local,
        Relation::Behind if peer.willing => Election::Peer,
        Relation::Ahead | Relation::Behind => Election::NoWinner(NoWinnerReason::Unwilling),
        Relation::Diverged { .. } if !resolves_split_brain => {
            Election::NoWinner(NoWinnerReason::SplitBrain)
        }
        Relation::Diverged { was_primary } => {
            match (
                local.data == DataState::Uptodate,
                remote.data == DataState::Uptodate,
            ) {
                (true, false) => Election::Local,
                (false, true) => Election::Peer,
                (false, false) => Election::NoWinner(NoWinnerReason::Unusable),
                (true, true) => elect_by_role_or_lowest_node_id(
                    was_primary,
                    was_primary_of_last_common_generation(remote, local),
                    local_candidate,
                    peer,
                ),
            }
        }
        Relation::Same => elect_in_same_generation(local_candidate, peer),
    }
}

/// Returns true if the takeover of `successor` has ended before it exposed the storage, and `other`
/// can take its place. If both nodes keep failing, they thus take turns.
///
/// A node that is still serving must step down first, because its daemon fences it as soon as it
/// sees the newer generation.
fn gives_role_back(successor: &Candidate, other: &Candidate) -> bool {
    !successor.serving
        && !other.serving
        && other.willing
        && successor.replica.has_added_nothing_to(&other.replica)
        && other.replica.can_replace(&successor.replica)
}

fn was_primary_of_last_common_generation(local: &Replica, remote: &Replica) -> bool {
    matches!(
        compare_generation_histories(local, remote),
        Relation::Diverged { was_primary: true }
    )
}

fn elect_in_same_generation(local_candidate: &Candidate, peer: &Candidate) -> Election {
    let (local, remote) = (&local_candidate.replica, &peer.replica);
    match (
        is_up_to_date_relative_to(local, remote),
        is_up_to_date_relative_to(remote, local),
    ) {
        (true, false) if local_candidate.willing => Election::Local,
        (false, true) if peer.willing => Election::Peer,
        (true, false) | (false, true) => Election::NoWinner(NoWinnerReason::Unwilling),
        (false, false) => Election::NoWinner(NoWinnerReason::Unusable),
        (true, true) => match (local.has_all_acked_writes, remote.has_all_acked_writes) {
            (true, false) if local_candidate.willing => Election::Local,
            (false, true) if peer.willing => Election::Peer,
            (true, false) if replaces_failed_start(peer, local_candidate) => Election::Peer,
            (false, true) if replaces_failed_start(local_candidate, peer) => Election::Local,
            // The node that has all acknowledged writes is not prepared to serve, and the other may
            // lack some, so neither is elected.
            (true, false) | (false, true) => Election::NoWinner(NoWinnerReason::Unwilling),
            _ => match (local_candidate.willing, peer.willing) {
                (true, false) => Election::Local,
                (false, true) => Election::Peer,
                (false, false) => Election::NoWinner(NoWinnerReason::Unwilling),
                // If one node has consented to the generation that the other intends to start, the
                // other node wins.
                (true, true) if has_consented_to_pending_generation(local, remote) => {
                    Election::Peer
                }
                (true, true) if has_consented_to_pending_generation(remote, local) => {
                    Election::Local
                }
                // Prefer the node that has not rebooted, because the disk of a rebooted host may
                // have been rolled back.
                (true, true) if local.rebooted != remote.rebooted => {
                    if local.rebooted {
                        Election::Peer
                    } else {
                        Election::Local
                    }
                }
                (true, true) => elect_by_role_or_lowest_node_id(
                    local.role == Role::Primary,
                    remote.role == Role::Primary,
                    local_candidate,
                    peer,
                ),
            },
        },
    }
}

/// Returns true if `candidate` lacks only unpromised writes of `unwilling`, whose takeover has
/// ended before it began a generation, or cannot even be requested.
fn replaces_failed_start(candidate: &Candidate, unwilling: &Candidate) -> bool {
    let failed = &unwilling.replica;
    let has_failed =
        failed.is_unavailable || !failed.generations_requested_but_not_granted().is_empty();

    // An earlier version would not consent.
    candidate.willing
        && failed.retained_writes.is_some()
        && has_failed
        && candidate.replica.can_replace(failed)
}

/// Returns true if `local` has consented to the generation that `remote` still intends to start.
fn has_consented_to_pending_generation(local: &Replica, remote: &Replica) -> bool {
    local.data == DataState::Outdated
        && remote.data == DataState::Uptodate
        && local.yielded_to.is_some()
        && local.yielded_to == remote.intent
}

fn elect_by_role_or_lowest_node_id(
    local: bool,
    remote: bool,
    local_candidate: &Candidate,
    peer: &Candidate,
) -> Election {
    match (local, remote) {
        (true, false) => Election::Local,
        (false, true) => Election::Peer,
        _ if local_candidate.node < peer.node => Election::Local,
        _ => Election::Peer,
    }
}

/// The relation of this node's history to that of the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// Neither node has a generation.
    Empty,
    /// Only the peer has a generation, or the peer's descends from the local one.
    Behind,
    /// Only this node has a generation, or the local one descends from the peer's.
    Ahead,
    /// Both nodes are at the same generation.
    Same,
    /// Split brain: both nodes have continued from a common generation.
    Diverged {
        /// True if this node was the primary of that generation.
        was_primary: bool,
    },
    /// The histories have no generation in common.
    Unrelated,
}

/// Compares two histories. Only generations and checkpoints are used, never timestamps.
pub fn compare_generation_histories(local: &Replica, remote: &Replica) -> Relation {
    let (local_generation, remote_generation) = match (local.current, remote.current) {
        (None, None) => return Relation::Empty,
        (None, Some(_)) => return Relation::Behind,
        (Some(_), None) => return Relation::Ahead,
        (Some(local_generation), Some(remote_generation)) => (local_generation, remote_generation),
    };
    if local_generation == remote_generation {
        return Relation::Same;
    }
    match (
        is_generation_in_history(remote, local_generation),
        is_generation_in_history(local, remote_generation),
    ) {
        (true, false) if remote.has_served_from_image(local) => Relation::Diverged {
            was_primary: local.role == Role::Primary,
        },
        (false, true) if local.has_served_from_image(remote) => Relation::Diverged {
            was_primary: local
                .history
                .iter()
                .any(|past| past.generation == remote_generation && past.was_primary),
        },
        (true, false) => Relation::Behind,
        (false, true) => Relation::Ahead,
        // If each generation is in the other's history, the records are contradictory. That is as
        // unsafe as a split brain.
        _ => match local
            .history
            .iter()
            .find(|entry| is_generation_in_history(remote, entry.generation))
        {
            Some(entry) => Relation::Diverged {
                was_primary: entry.was_primary,
            },
            None => Relation::Unrelated,
        },
    }
}

impl Replica {
    /// Returns true if this replica has continued alone from an older image of `peer`'s generation.
    /// Each then has flushed writes that the other lacks, unless an operator has given up those of
    /// the peer.
    ///
    /// The checkpoint number stands still while a node is alone, and a crash explains a difference
    /// of only one. The engine's admission has the same rule.
    pub fn has_served_from_image(&self, peer: &Replica) -> bool {
        let is_successor = peer
            .current
            .is_some_and(|generation| is_generation_in_history(self, generation));
        is_successor
            && self.alone
            && !self.is_forced
            && peer.data != DataState::Inconsistent
            && self.checkpoints_behind(peer) > 1
    }
}

fn is_generation_in_history(replica: &Replica, generation: Generation) -> bool {
    replica
        .history
        .iter()
        .any(|entry| entry.generation == generation)
}
