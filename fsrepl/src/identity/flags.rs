//! Schema 1 of the identity file, which expresses the state as flags. It is only read.

use fsrepl_types::identity::{
    Activity, Cache, ConflictCopy, Identity, LeaseHolder, Origin, ReplicaState, Role, Side,
};
use fsrepl_types::report::DataState;
use serde::Deserialize;
use uuid::Uuid;

/// An [`Identity`] whose state is expressed as flags. Fields without a comment are the same as in
/// [`Identity`].
#[derive(Clone, Debug, Deserialize)]
pub struct IdentityFlags {
    set: Uuid,
    name: String,
    node: Uuid,
    current: Uuid,
    #[serde(default)]
    base: Uuid,
    history: Vec<Uuid>,
    role: Role,
    data: DataState,
    /// The node began a generation of its own since the pair was last in sync.
    peer_outdated: bool,
    /// The pair was in sync and the session was not closed cleanly.
    in_sync_open: bool,
    /// The node was a primary with `ack = "async"`.
    #[serde(default)]
    flushed_ahead: bool,
    boot_id: String,
    checkpoint: u64,
    #[serde(default)]
    session: u64,
    last_sync: Option<String>,
    /// The node acknowledged writes without a secondary.
    #[serde(default)]
    alone: bool,
    #[serde(default)]
    led: Vec<Uuid>,
    #[serde(default)]
    intent: Option<Uuid>,
    #[serde(default)]
    tried: Vec<Uuid>,
    #[serde(default)]
    yielded_to: Option<Uuid>,
    #[serde(default)]
    right: LeaseHolder,
    #[serde(default)]
    peer: Uuid,
    #[serde(default)]
    replaced: Vec<Uuid>,
}

impl IdentityFlags {
    fn to_replica_state(&self) -> ReplicaState {
        let side = match self.role {
            Role::Primary if self.flushed_ahead => Side::AsyncPrimary,
            Role::Primary => Side::Primary,
            Role::Secondary | Role::None => Side::Secondary,
        };
        let activity = if self.alone && self.peer_outdated {
            Activity::Alone(Origin::Complete)
        } else if self.alone {
            Activity::SyncSource(Origin::Complete)
        } else if self.in_sync_open {
            Activity::Mirrored(side, Cache::Intact)
        } else {
            Activity::Clean(self.role)
        };
        match self.data {
            DataState::Inconsistent => ReplicaState::Inconsistent(Cache::Intact),
            DataState::Uptodate => ReplicaState::Uptodate(activity),
            DataState::Outdated => ReplicaState::Outdated(activity),
        }
    }
}

impl From<IdentityFlags> for Identity {
    fn from(flags: IdentityFlags) -> Identity {
        Identity {
            state: flags.to_replica_state(),
            conflict_copy: ConflictCopy::NotRequired,
            set: flags.set,
            name: flags.name,
            node: flags.node,
            current: flags.current,
            base: flags.base,
            history: flags.history,
            boot_id: flags.boot_id,
            checkpoint: flags.checkpoint,
            session: flags.session,
            last_sync: flags.last_sync,
            primary_generations: flags.led,
            intent: flags.intent,
            abandoned_intents: flags.tried,
            yielded_to: flags.yielded_to,
            lease_holder: flags.right,
            peer: flags.peer,
            replaced: flags.replaced,
            directories: Vec::new(),
            pinned: Vec::new(),
        }
    }
}
