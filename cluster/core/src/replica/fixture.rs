//! Builds [`Replica`] values for unit tests by applying the transitions of [`Identity`].

use super::{DataState, Generation, Replica, Role};
use fsrepl_types::identity::{Activity, Cache, Identity, Origin, ReplicaState, Side};

const BOOT: &str = "current boot";
const PREVIOUS_BOOT: &str = "previous boot";

impl Replica {
    /// Returns the primary of a newly created replica set.
    pub(crate) fn new_initial_primary(generation: Generation) -> Replica {
        let mut replica = Replica::default();
        replica.begin_generation(generation, &[]);
        replica
    }

    pub(crate) fn record_intended_generation(&mut self, next: Generation) -> Generation {
        self.apply_metadata_change(|identity| identity.record_pending_generation_request(next))
    }

    pub(crate) fn abandon_intended_generation(&mut self) {
        self.apply_metadata_change(Identity::abandon_pending_generation_request);
    }

    pub(crate) fn consent_to_generation(&mut self, next: Generation) {
        self.apply_metadata_change(|identity| identity.mark_superseded_by_peer_generation(next));
    }

    pub(crate) fn mark_superseded(&mut self) {
        self.apply_metadata_change(Identity::mark_superseded);
    }

    pub(crate) fn begin_generation(&mut self, next: Generation, superseded: &[Generation]) {
        self.apply_metadata_change(|identity| {
            identity.begin_generation(next, superseded, BOOT.into())
        });
    }

    pub(crate) fn begin_receiving_resync(&mut self) {
        self.apply_metadata_change(|identity| identity.begin_receiving(BOOT.into()));
    }

    pub(crate) fn begin_mirroring(&mut self) {
        self.apply_metadata_change(|identity| identity.begin_mirroring(Side::Primary, BOOT.into()));
    }

    pub(crate) fn sync_from(&mut self, sender: &Replica) {
        self.apply_metadata_change(|identity| {
            identity.begin_receiving(BOOT.into());
            identity.adopt_history(&sender.to_replica_metadata());
            identity.record_in_sync(Side::Secondary, BOOT.into());
        });
    }

    /// Simulates a reboot of the replica's host. `durable` is true for `ack = "disk"`.
    pub(crate) fn simulate_reboot(&mut self, durable: bool) {
        let mut identity = Identity {
            boot_id: PREVIOUS_BOOT.into(),
            ..self.to_replica_metadata()
        };
        if durable && identity.state == ReplicaState::in_sync(Side::Primary) {
            identity.state = ReplicaState::in_sync(Side::DiskPrimary);
        }
        *self = Replica::from_identity(&identity, BOOT, durable);
    }

    fn apply_metadata_change<T>(&mut self, change: impl FnOnce(&mut Identity) -> T) -> T {
        let mut identity = self.to_replica_metadata();
        let result = change(&mut identity);
        *self = Replica::from_identity(&identity, BOOT, false);
        result
    }

    /// Builds the durable replica metadata (an `Identity`) that corresponds to this `Replica`
    /// summary.
    fn to_replica_metadata(&self) -> Identity {
        let activity = match self.role {
            _ if self.alone => Activity::Alone(Origin::Complete),
            role if self.clean => Activity::Clean(role),
            Role::Primary => Activity::Mirrored(Side::Primary, Cache::Intact),
            Role::Secondary | Role::None => Activity::Mirrored(Side::Secondary, Cache::Intact),
        };
        let as_primary = self.history.iter().filter(|past| past.was_primary);
        Identity {
            current: self.current.unwrap_or_default(),
            history: self.history.iter().map(|past| past.generation).collect(),
            primary_generations: as_primary.map(|past| past.generation).collect(),
            state: match self.data {
                DataState::Inconsistent => ReplicaState::Inconsistent(Cache::Intact),
                DataState::Uptodate => ReplicaState::Uptodate(activity),
                DataState::Outdated => ReplicaState::Outdated(activity),
            },
            boot_id: if self.rebooted { PREVIOUS_BOOT } else { BOOT }.into(),
            intent: self.intent,
            checkpoint: self.checkpoint.unwrap_or_default(),
            abandoned_intents: self.abandoned_intents.clone(),
            yielded_to: self.yielded_to,
            lease_holder: self.lease_holder,
            ..Identity::for_new_replica_set("fixture")
        }
    }
}
