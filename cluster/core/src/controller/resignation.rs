//! Lets the secondary take over from a primary that it hears, in a cluster with a tiebreaker.
//!
//! A tiebreaker cannot show that such a primary has not continued alone, and a primary that
//! receives nothing cannot be asked for its consent. Once it has stopped serving, it therefore
//! records that it is outdated, and announces that in datagrams, which need no connection.
//!
//! The announcement names a generation, and stays true: an outdated node serves again only with
//! its peer's consent, and in a new generation. A delayed one is therefore harmless.

use super::{Controller, Effect, IdentityChange};
use crate::failover::Phase;
use crate::heartbeat::Presence;
use crate::replica::{DataState, LeaseHolder, Role};

impl Controller {
    /// Returns true for a former primary that has not continued alone, has stopped its engine, and
    /// reaches neither the peer nor the tiebreaker.
    fn is_stranded_primary(&self) -> bool {
        let view = self.inputs();
        let replica = &view.replica;
        let is_idle = view.phase == Phase::Waiting && !self.engine_running;
        let is_cut_off = view.presence == Presence::Lost
            && self.tiebreaker.connectivity.replying_since.is_none();

        self.is_tiebreaker_protecting_data()
            && is_idle
            && is_cut_off
            && view.unavailable.is_none()
            && replica.role == Role::Primary
            && !replica.alone
            && !replica.rebooted
            // This node must then still be able to start alone after a power cut.
            && !view.policy.start_after_power_cut
    }

    pub(super) fn resign_if_stranded(&mut self) {
        if self.now < self.next_resignation_at || !self.is_stranded_primary() {
            return;
        }
        let interval = self.inputs().policy.profile.witness_poll_interval;
        self.next_resignation_at = self.now + interval;

        let replica = &self.stored.replica;
        let effect = match (replica.data, replica.current) {
            // Such a node could not start without its peer in any case.
            (DataState::Uptodate, _) if replica.lease_holder == LeaseHolder::Quorum => {
                Effect::Record(IdentityChange::Superseded)
            }
            (DataState::Outdated, Some(generation)) => Effect::AnnounceResignation(generation),
            _ => return,
        };
        self.effects.push(effect);
    }
}
