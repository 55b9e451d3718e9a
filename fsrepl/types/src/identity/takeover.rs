//! The period between a promotion and the first *exposure* of the storage, that is, the moment from
//! which a program other than the engine's own tools can change it.
//!
//! Until then, the new primary has acknowledged nothing and has opened no session, so it can give
//! the role back. A replica without [`Identity::unexposed_since`] counts as exposed. That covers
//! every record of version 0.1.0, which also drops the key whenever it rewrites one.

use super::{ConflictCopy, Identity, MemberState};
use crate::report::DataState;
use uuid::Uuid;

impl Identity {
    /// Like [`Identity::begin_generation`], for a primary that calls [`Identity::record_exposure`]
    /// before it exposes its storage.
    pub fn begin_takeover(&mut self, next: Uuid, superseded: &[Uuid], boot: String) {
        let unexposed_since = self.find_shared_generation();
        self.begin_generation(next, superseded, boot);
        self.unexposed_since = unexposed_since;
    }

    /// Records that the storage may be exposed. This must be durable before the first
    /// acknowledgement, and before the first session.
    ///
    /// It has no effect after the role has been given up. The storage must then stay unexposed.
    pub fn record_exposure(&mut self) {
        if self.state.data_state() != DataState::Outdated {
            self.unexposed_since = None;
        }
    }

    /// Returns the last generation in which the storage was exposed, or `None` if this replica may
    /// have more than a peer in that generation: writes of its own, or another set of directories.
    fn find_shared_generation(&self) -> Option<Uuid> {
        let has_same_directories = self
            .directories
            .iter()
            .all(|member| member.state == MemberState::Current && !member.readded);
        let is_plain_copy = has_same_directories
            && !self.current.is_nil()
            && self.data_state() != DataState::Inconsistent
            && self.conflict_copy == ConflictCopy::NotRequired;
        if !is_plain_copy {
            return None;
        }

        match self.unexposed_since {
            Some(generation) => Some(generation),
            None if self.state.has_unreplicated_writes() => None,
            None => Some(self.current),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{ConflictScope, IdentityChange, Member, Side};

    fn create_in_sync(side: Side) -> Identity {
        let mut identity = Identity::for_new_replica_set("n");
        identity.record_in_sync(side, "boot".into());
        identity
    }

    fn take_over(identity: &mut Identity) {
        identity.begin_takeover(Uuid::new_v4(), &[], "boot".into());
    }

    #[test]
    fn record_outlasts_retries_but_no_exposure() {
        let mut identity = create_in_sync(Side::Secondary);
        let shared = identity.current;
        take_over(&mut identity);
        take_over(&mut identity);
        assert_eq!(identity.unexposed_since, Some(shared));

        identity.record_exposure();
        take_over(&mut identity);
        assert_eq!(identity.unexposed_since, None);
    }

    #[test]
    fn replica_with_anything_of_its_own_is_exposed() {
        let changes: [fn(&mut Identity); 5] = [
            |identity| identity.begin_generation(Uuid::new_v4(), &[], "boot".into()),
            |identity| identity.record_in_sync(Side::AsyncPrimary, "boot".into()),
            |identity| identity.begin_receiving("boot".into()),
            |identity| identity.require_conflict_copy(ConflictScope::Changes),
            |identity| identity.directories.push(Member::added("new")),
        ];
        for (index, change) in changes.into_iter().enumerate() {
            let mut identity = create_in_sync(Side::Primary);
            change(&mut identity);
            take_over(&mut identity);
            assert_eq!(identity.unexposed_since, None, "change {index}");
        }
    }

    #[test]
    fn role_is_given_back_only_before_the_exposure() {
        let mut identity = create_in_sync(Side::Secondary);
        take_over(&mut identity);
        let give_back = IdentityChange::GiveBack {
            next: Uuid::new_v4(),
            from: identity.current,
        };

        let mut exposed = identity.clone();
        exposed.record_exposure();
        assert!(!give_back.applies_to(&exposed));

        assert!(give_back.applies_to(&identity));
        give_back.apply(&mut identity);
        assert_eq!(identity.data_state(), DataState::Outdated);
        assert!(!identity.state.has_unreplicated_writes());
        assert!(identity.state.has_all_writes_acked_while_in_sync());

        identity.record_exposure();
        assert!(identity.unexposed_since.is_some());
    }

    #[test]
    fn lost_page_cache_outlasts_a_give_back() {
        let mut identity = create_in_sync(Side::Secondary);
        identity.state = identity.state.mark_page_cache_lost();
        take_over(&mut identity);
        identity.mark_superseded();
        assert!(identity.has_lost_page_cache("boot"));
    }
}
