//! The keys of the model's nodes and of its witness. The product's own functions change them.

use super::cluster::fail;
use cluster_api::SCHEMA;
use cluster_api::keys::{
    KeyKind, KeyRequest, KeyUpdate, NodeKeys, SecretKey, WitnessKeys, compute_ring_fingerprints,
};
use fsrepl_net::wire::{Key, KeyRing};
use fsrepl_types::report::{Failure, FailureKind};

#[derive(Clone, Debug)]
pub struct Keys {
    /// The rings of both nodes, for each [`KeyKind`].
    rings: [[KeyRing; 2]; 2],
    /// The keys that the witness accepts.
    accepted: KeyRing,
}

fn create_first_ring() -> KeyRing {
    KeyRing::new(vec![Key::new([1; 16], [1; 32])]).unwrap()
}

impl Keys {
    pub fn new() -> Keys {
        Keys {
            rings: [(); 2].map(|()| [(); 2].map(|()| create_first_ring())),
            accepted: create_first_ring(),
        }
    }

    pub fn inspect(&self, kind: KeyKind, node: usize) -> NodeKeys {
        NodeKeys {
            schema: SCHEMA,
            keys: compute_ring_fingerprints(&self.rings[kind as usize][node]),
            unsettled_module: None,
            witness: None,
        }
    }

    pub fn update(
        &mut self,
        kind: KeyKind,
        node: usize,
        update: &KeyUpdate,
    ) -> Result<(), Failure> {
        let ring = &mut self.rings[kind as usize][node];
        let Some(updated) = update.apply(ring) else {
            return fail(FailureKind::Refused, "the keys were changed");
        };
        *ring = updated;
        Ok(())
    }

    pub fn call_witness(
        &mut self,
        node: usize,
        request: &KeyRequest,
    ) -> Result<WitnessKeys, Failure> {
        let client = self.rings[KeyKind::Witness as usize][node].key_for_new_connections();
        let generated = Key::generate().unwrap();
        let Some(accepted) = request.apply(&self.accepted, client, &generated) else {
            return fail(FailureKind::Refused, "the keys were changed");
        };
        self.accepted = accepted;
        Ok(WitnessKeys {
            accepted: compute_ring_fingerprints(&self.accepted),
            added: Some(SecretKey(generated.to_line().to_string())),
        })
    }

    /// Returns the rings that must accept the nodes' keys of this kind.
    fn list_listeners(&self, kind: KeyKind) -> Vec<&KeyRing> {
        match kind {
            KeyKind::Cluster => self.rings[kind as usize].iter().collect(),
            KeyKind::Witness => vec![&self.accepted],
        }
    }

    /// Returns true if each node can connect to the other one and to the witness.
    pub fn can_communicate(&self) -> bool {
        [KeyKind::Cluster, KeyKind::Witness]
            .into_iter()
            .all(|kind| {
                let mut used = self.rings[kind as usize]
                    .iter()
                    .map(KeyRing::key_for_new_connections);
                let listeners = self.list_listeners(kind);
                used.all(|key| listeners.iter().all(|ring| ring.find(&key.id).is_some()))
            })
    }

    /// Returns true if only one key is accepted, which is not the first.
    pub fn is_rotated(&self, kind: KeyKind) -> bool {
        let is_new = |ring: &&KeyRing| ring.iter().count() == 1 && **ring != create_first_ring();
        self.list_listeners(kind).iter().all(is_new)
    }
}
