//! Builds [`Replica`] values for unit tests by applying the transitions of [`Identity`].

use super::{Data, Generation, Replica, Role};
use fsrepl::identity::{Activity, Cache, Identity, Origin, ReplicaState, Side};

const BOOT: &str = "current boot";
const PREVIOUS_BOOT: &str = "previous boot";

impl Replica {
    /// Returns the primary of a new set.
    pub(crate) fn first(generation: Generation) -> Replica {
        let mut replica = Replica::default();
        replica.commit(generation, &[]);
        replica
    }

    pub(crate) fn intend(&mut self, next: Generation) -> Generation {
        self.change(|identity| identity.intend(next))
    }

    pub(crate) fn give_up(&mut self) {
        self.change(Identity::give_up);
    }

    pub(crate) fn yield_to(&mut self, next: Generation) {
        self.change(|identity| identity.yield_to(next));
    }

    pub(crate) fn superseded(&mut self) {
        self.change(Identity::superseded);
    }

    pub(crate) fn commit(&mut self, next: Generation, superseded: &[Generation]) {
        self.change(|identity| identity.begin(next, superseded, BOOT.into()));
    }

    pub(crate) fn follow(&mut self) {
        self.change(|identity| identity.follow(BOOT.into()));
    }

    pub(crate) fn close_in(&mut self) {
        self.change(|identity| identity.close_in(Side::Primary, BOOT.into()));
    }

    pub(crate) fn adopt(&mut self, sender: &Replica) {
        self.change(|identity| {
            identity.follow(BOOT.into());
            identity.adopt(&sender.identity());
            identity.now_in_sync(Side::Secondary, BOOT.into());
        });
    }

    /// `durable` is true for `ack = "disk"`.
    pub(crate) fn reboot(&mut self, durable: bool) {
        let mut identity = Identity {
            boot_id: PREVIOUS_BOOT.into(),
            ..self.identity()
        };
        if durable && identity.state == ReplicaState::in_sync(Side::Primary) {
            identity.state = ReplicaState::in_sync(Side::DiskPrimary);
        }
        *self = Replica::of(&identity, BOOT, durable);
    }

    fn change<T>(&mut self, change: impl FnOnce(&mut Identity) -> T) -> T {
        let mut identity = self.identity();
        let result = change(&mut identity);
        *self = Replica::of(&identity, BOOT, false);
        result
    }

    /// Returns an identity of which this is the summary.
    fn identity(&self) -> Identity {
        let activity = match self.role {
            _ if self.alone => Activity::Alone(Origin::Complete),
            role if self.clean => Activity::Clean(role),
            Role::Primary => Activity::Mirrored(Side::Primary, Cache::Intact),
            Role::Secondary | Role::None => Activity::Mirrored(Side::Secondary, Cache::Intact),
        };
        let led = self.history.iter().filter(|past| past.led);
        Identity {
            current: self.current.unwrap_or_default(),
            history: self.history.iter().map(|past| past.generation).collect(),
            led: led.map(|past| past.generation).collect(),
            state: match self.data {
                Data::Inconsistent => ReplicaState::Inconsistent(Cache::Intact),
                Data::Uptodate => ReplicaState::Uptodate(activity),
                Data::Outdated => ReplicaState::Outdated(activity),
            },
            boot_id: if self.rebooted { PREVIOUS_BOOT } else { BOOT }.into(),
            intent: self.intent,
            tried: self.tried.clone(),
            yielded_to: self.yielded_to,
            right: self.right,
            ..Identity::create("fixture")
        }
    }
}
