//! The identity with its state expressed as flags.
//!
//! Schema 1 of the identity file has this form. It remains the form on the wire and on the control
//! socket, where the other process may be one version older. MessagePack encodes it as an array,
//! so the order of the fields must not change.

use super::{
    Activity, Cache, ConflictCopy, Identity, LeaseHolder, Origin, ReplicaState, Role, Side,
};
use crate::report::DataState;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::Uuid;

/// An [`Identity`] whose state is expressed as flags, for compatibility with older versions. Fields
/// without a comment are the same as in [`Identity`].
#[derive(Clone, Debug, Serialize, Deserialize)]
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
    /// The exact state. If present, it takes precedence over the flags.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    state: Option<ReplicaState>,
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
            state: flags.state.unwrap_or_else(|| flags.to_replica_state()),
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
        }
    }
}

impl From<Identity> for IdentityFlags {
    fn from(identity: Identity) -> IdentityFlags {
        let state = identity.state;
        let activity = state.last_activity();
        IdentityFlags {
            state: Some(state),
            role: state.role(),
            data: state.data_state(),
            alone: state.has_run_degraded(),
            peer_outdated: matches!(activity, Some(Activity::Alone(_))),
            in_sync_open: matches!(activity, Some(Activity::Mirrored(..) | Activity::Flushed)),
            flushed_ahead: matches!(activity, Some(Activity::Mirrored(Side::AsyncPrimary, _))),
            set: identity.set,
            name: identity.name,
            node: identity.node,
            current: identity.current,
            base: identity.base,
            history: identity.history,
            boot_id: identity.boot_id,
            checkpoint: identity.checkpoint,
            session: identity.session,
            last_sync: identity.last_sync,
            led: identity.primary_generations,
            intent: identity.intent,
            tried: identity.abandoned_intents,
            yielded_to: identity.yielded_to,
            right: identity.lease_holder,
            peer: identity.peer,
            replaced: identity.replaced,
        }
    }
}

/// Serde adapter for the primary's identity in the replication handshake.
pub(crate) mod on_wire {
    use super::*;

    /// Sends the exact state only if the secondary must act on it. An older secondary rejects the
    /// longer message, which is safer than overwriting its data without a conflict copy.
    pub fn serialize<S: Serializer>(identity: &Identity, serializer: S) -> Result<S::Ok, S::Error> {
        let mut flags = IdentityFlags::from(identity.clone());
        flags
            .state
            .take_if(|state| !state.origin().may_lack_writes());
        flags.serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Box<Identity>, D::Error> {
        Ok(Box::new(IdentityFlags::deserialize(deserializer)?.into()))
    }
}

/// Serde adapter for the identity in responses on the control socket.
pub(crate) mod on_control_socket {
    use super::*;

    #[allow(clippy::ref_option, reason = "serde passes a reference to the field")]
    pub fn serialize<S: Serializer>(
        identity: &Option<Identity>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        identity
            .clone()
            .map(IdentityFlags::from)
            .serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Identity>, D::Error> {
        Ok(Option::<IdentityFlags>::deserialize(deserializer)?.map(Identity::from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize, Deserialize)]
    struct OnWire(#[serde(with = "on_wire")] Box<Identity>);

    #[test]
    fn wire_format_preserves_state_used_for_admission() {
        for state in super::super::state::tests::all_states() {
            let sent = Identity {
                state,
                ..Identity::for_new_replica_set("n")
            };
            let bytes = crate::op::encode(&OnWire(Box::new(sent)));
            let received = crate::op::decode::<OnWire>(&bytes).unwrap().0.state;
            assert_eq!(
                (received.data_state(), received.role()),
                (state.data_state(), state.role())
            );
            let may_lack_writes = state.origin().may_lack_writes();
            assert_eq!(received.origin().may_lack_writes(), may_lack_writes);
            // A MessagePack array header with the length that earlier versions expect.
            let is_compatible = bytes.starts_with(&[0xdc, 0, 23]);
            assert_eq!(is_compatible, !may_lack_writes);
        }
    }
}
