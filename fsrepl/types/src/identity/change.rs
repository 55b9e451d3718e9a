//! Changes to a replica's identity (its metadata file with the generation and sync state) that the
//! cluster daemon requests. Each is durable before the response is sent.

use super::{Identity, LeaseHolder};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IdentityChange {
    /// Moves the failover lease (the permission to start the next generation). The change is
    /// refused unless the generation and the replication session number still match.
    MoveLease {
        /// The new holder.
        holder: LeaseHolder,
        /// The generation that both nodes are in.
        generation: Uuid,
        session: u64,
    },
    /// The peer continues in generation `next`, and this node becomes outdated. This closes the
    /// session.
    ///
    /// It applies only if the local generation is still `from`, so that a delayed request cannot
    /// outdate newer data.
    YieldTo {
        /// The peer's new generation.
        next: Uuid,
        /// The local generation on which the decision was based.
        from: Uuid,
    },
    /// A generation on another node has superseded this replica's history. This closes the session.
    Superseded,
    /// A primary with a failed disk gives up its role, so that it never starts again without its
    /// peer, and its unflushed writes count as lost. This has no effect on a node that has run
    /// alone, whose data is the only current copy.
    Resign,
    /// Records the intent to start this generation, before the peer or the quorum is asked for
    /// permission to start it. An existing intent is kept.
    RecordIntent(Uuid),
    /// Abandons the recorded intent to start a new generation.
    AbandonIntent,
    /// Records these generations of the peer as obsolete, because an operator chose this node's
    /// data.
    SupersedeGenerations(Vec<Uuid>),
    /// The peer has a new disk. Its old disk is rejected from now on.
    ReplacePeer,
    /// Like [`IdentityChange::YieldTo`], for a decision that was based on an unexposed replica. It
    /// applies only if the storage has not been exposed since.
    GiveBack { next: Uuid, from: Uuid },
}

impl std::fmt::Display for IdentityChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            IdentityChange::MoveLease { .. } => "the failover lease has a new holder",
            IdentityChange::YieldTo { .. } => "the peer continues without this node",
            IdentityChange::Superseded => "another node has newer data",
            IdentityChange::Resign => "this node gives up the primary role",
            IdentityChange::RecordIntent(_) => "this node requests permission to be primary",
            IdentityChange::AbandonIntent => "this node has withdrawn its request to be primary",
            IdentityChange::SupersedeGenerations(_) => "an operator chose this node's data",
            IdentityChange::ReplacePeer => "the peer's disk has been replaced",
            IdentityChange::GiveBack { .. } => "this node gives the primary role back",
        })
    }
}

impl IdentityChange {
    /// Returns true if the change still applies to `identity`.
    pub fn applies_to(&self, identity: &Identity) -> bool {
        match self {
            IdentityChange::MoveLease {
                generation,
                session,
                ..
            } => identity.current == *generation && identity.session == *session,
            IdentityChange::YieldTo { from, .. } => identity.current == *from,
            IdentityChange::GiveBack { from, .. } => {
                identity.current == *from && identity.unexposed_since.is_some()
            }
            _ => true,
        }
    }

    /// Returns true if no further operation of the current session may be applied after this
    /// change.
    pub fn ends_session(&self) -> bool {
        matches!(
            self,
            IdentityChange::YieldTo { .. }
                | IdentityChange::GiveBack { .. }
                | IdentityChange::Superseded
                | IdentityChange::Resign
        )
    }

    /// Applies the change to `identity` in memory.
    pub fn apply(&self, identity: &mut Identity) {
        match self {
            IdentityChange::MoveLease { holder, .. } => identity.lease_holder = *holder,
            IdentityChange::YieldTo { next, .. } | IdentityChange::GiveBack { next, .. } => {
                identity.mark_superseded_by_peer_generation(*next)
            }
            IdentityChange::Resign if identity.state.has_run_degraded() => {}
            IdentityChange::Resign => {
                identity.mark_superseded();
                identity.state = identity.state.mark_page_cache_lost();
            }
            IdentityChange::Superseded => identity.mark_superseded(),
            IdentityChange::RecordIntent(next) => {
                identity.record_pending_generation_request(*next);
            }
            IdentityChange::AbandonIntent => identity.abandon_pending_generation_request(),
            IdentityChange::SupersedeGenerations(generations) => {
                identity.supersede_generations(generations)
            }
            IdentityChange::ReplacePeer => identity.record_peer_disk_replaced(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::DataState;

    #[test]
    fn failover_lease_move_from_another_session_is_rejected() {
        let mut identity = Identity::for_new_replica_set("n");
        identity.session = 7;
        let move_lease = |generation, session| IdentityChange::MoveLease {
            holder: LeaseHolder::Quorum,
            generation,
            session,
        };
        assert!(move_lease(identity.current, 7).applies_to(&identity));
        assert!(!move_lease(identity.current, 6).applies_to(&identity));
        assert!(!move_lease(Uuid::new_v4(), 7).applies_to(&identity));
    }

    #[test]
    fn resignation_never_outdates_the_only_current_copy() {
        let mut alone = Identity::for_new_replica_set("n");
        let mut mirrored = alone.clone();
        mirrored.record_in_sync(crate::identity::Side::Primary, "boot".into());
        IdentityChange::Resign.apply(&mut alone);
        IdentityChange::Resign.apply(&mut mirrored);
        assert_eq!(alone.data_state(), DataState::Uptodate);
        assert_eq!(mirrored.data_state(), DataState::Outdated);
    }

    /// Regression test: a paused daemon consented late to its peer's new generation. By then its
    /// own replica was in sync with that generation, and was wrongly marked outdated.
    #[test]
    fn delayed_outdate_request_does_not_apply_to_newer_generation() {
        let mut identity = Identity::for_new_replica_set("n");
        let next = Uuid::new_v4();
        let yields = IdentityChange::YieldTo {
            next,
            from: identity.current,
        };
        assert!(yields.applies_to(&identity));
        identity.current = next;
        assert!(!yields.applies_to(&identity));
    }

    #[test]
    fn pending_request_for_new_generation_is_kept_until_abandoned() {
        let (mut identity, first, second) = (
            Identity::for_new_replica_set("n"),
            Uuid::new_v4(),
            Uuid::new_v4(),
        );
        IdentityChange::RecordIntent(first).apply(&mut identity);
        IdentityChange::RecordIntent(second).apply(&mut identity);
        assert_eq!(identity.intent, Some(first));
        IdentityChange::YieldTo {
            next: second,
            from: identity.current,
        }
        .apply(&mut identity);
        assert_eq!(
            (
                identity.intent,
                identity.abandoned_intents.clone(),
                identity.yielded_to
            ),
            (None, vec![first], Some(second))
        );
        assert_eq!(
            (identity.data_state(), identity.lease_holder),
            (DataState::Outdated, LeaseHolder::Peer)
        );
    }
}
