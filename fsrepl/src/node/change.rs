//! Changes of a replica's identity that the cluster asks for: on disk before the answer.

use super::identity::{Identity, Right};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// The right to begin the next generation moves, in this session of this generation and in no other.
    Right {
        /// Where to.
        right: Right,
        /// Of the pair.
        generation: Uuid,
        session: u64,
    },
    /// The peer goes on as `next`; this node is outdated. Ends the session. Only where the data is still what it was when that was decided:
    /// a question that comes late is settled.
    YieldTo {
        /// The peer's.
        next: Uuid,
        /// Of this node's data, as the decision knew it.
        from: Uuid,
    },
    /// Another history has won. Ends the session.
    Superseded,
    /// This generation is asked for; one that is asked for already stays.
    Intend(Uuid),
    /// What was asked for is given up.
    GiveUp,
    /// These generations of the peer are past, at an operator's word: this history goes on.
    Outlive(Vec<Uuid>),
    /// The other node has a new disk; the one it had is refused from now on.
    ReplacePeer,
}

impl Change {
    /// Whether it was meant for the data as it is.
    pub fn fits(&self, identity: &Identity) -> bool {
        match self {
            Change::Right {
                generation,
                session,
                ..
            } => identity.current == *generation && identity.session == *session,
            Change::YieldTo { from, .. } => identity.current == *from,
            _ => true,
        }
    }

    /// Nothing of the present session may be applied afterwards.
    pub fn ends_session(&self) -> bool {
        matches!(self, Change::YieldTo { .. } | Change::Superseded)
    }

    /// What it does.
    pub fn apply(&self, identity: &mut Identity) {
        match self {
            Change::Right { right, .. } => identity.right = *right,
            Change::YieldTo { next, .. } => identity.yield_to(*next),
            Change::Superseded => identity.superseded(),
            Change::Intend(next) => {
                identity.intend(*next);
            }
            Change::GiveUp => identity.give_up(),
            Change::Outlive(generations) => identity.outlive(generations),
            Change::ReplacePeer => identity.replace_peer(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Data;

    #[test]
    fn a_right_of_another_session_does_not_fit() {
        let mut identity = Identity::create("n");
        identity.session = 7;
        let right = |generation, session| Change::Right {
            right: Right::Quorum,
            generation,
            session,
        };
        assert!(right(identity.current, 7).fits(&identity));
        assert!(!right(identity.current, 6).fits(&identity));
        assert!(!right(Uuid::new_v4(), 7).fits(&identity));
    }

    /// The daemon had stood still, and consented to what had begun meanwhile: the copy that was in sync with it became outdated.
    #[test]
    fn who_has_moved_on_does_not_give_way_by_what_was_decided_before() {
        let mut identity = Identity::create("n");
        let next = Uuid::new_v4();
        let yields = Change::YieldTo {
            next,
            from: identity.current,
        };
        assert!(yields.fits(&identity));
        identity.current = next;
        assert!(!yields.fits(&identity));
    }

    #[test]
    fn an_intent_that_may_have_been_granted_stays_until_it_is_given_up() {
        let (mut identity, first, second) = (Identity::create("n"), Uuid::new_v4(), Uuid::new_v4());
        Change::Intend(first).apply(&mut identity);
        Change::Intend(second).apply(&mut identity);
        assert_eq!(identity.intent, Some(first));
        Change::YieldTo {
            next: second,
            from: identity.current,
        }
        .apply(&mut identity);
        assert_eq!(
            (identity.intent, identity.tried.clone(), identity.yielded_to),
            (None, vec![first], Some(second))
        );
        assert_eq!(
            (identity.data(), identity.right),
            (Data::Outdated, Right::Peer)
        );
    }
}
