//! The quorum host, which is either a witness with its disk or a tiebreaker that responds to pings.

use super::queue::{Body, Ms, Proc, QUORUM_HOST, SimEvent};
use super::world::World;
use cluster_core::quorum::QuorumKind;
use cluster_core::quorum::witness::{Reply, Witness, WitnessRequest};
use std::rc::Rc;
use uuid::Uuid;

/// The ID of the replica set at the witness.
pub(super) const MODULE: Uuid = Uuid::from_u128(77);

#[derive(Clone, Debug)]
pub(super) struct QuorumHost {
    pub up: bool,
    pub paused_until: Ms,
    pub read_only_until: Ms,
    pub witness: Witness,
}

impl World {
    /// Returns true if the node uses a witness that would respond to it now.
    pub(super) fn is_witness_reachable(&self, node: usize) -> bool {
        self.policy_of(node, Proc::Daemon).kind == QuorumKind::Witness
            && self.quorum_host.up
            && self.now >= self.quorum_host.paused_until
            && self.net.is_link_up(node, QUORUM_HOST, 0)
            && self.net.is_link_up(QUORUM_HOST, node, 0)
    }

    pub(super) fn deliver_to_quorum_host(&mut self, from: usize, body: Body) {
        if !self.quorum_host.up {
            return;
        }
        if self.now < self.quorum_host.paused_until {
            // Only witness requests wait for the paused process. The kernel still responds to
            // pings.
            if matches!(body, Body::WitnessRequest { .. }) {
                let packet = Box::new(super::queue::Packet {
                    from,
                    to: QUORUM_HOST,
                    network: 0,
                    body,
                });
                self.queue
                    .push(self.quorum_host.paused_until, SimEvent::Packet(packet));
                return;
            }
        }
        match body {
            Body::WitnessRequest {
                requester,
                run,
                request,
            } => {
                let claim = matches!(*request, WitnessRequest::Claim { .. });
                let is_read_only = self.now < self.quorum_host.read_only_until;
                let before = (is_read_only || claim && self.defects.witness_forgets)
                    .then(|| self.quorum_host.witness.clone());
                let (mut reply, changed) =
                    self.quorum_host.witness.handle_request(MODULE, &request);
                if changed && is_read_only {
                    let cause = "read-only".into();
                    reply = Reply::Failed { cause };
                } else if changed {
                    self.log
                        .detail(self.now, "witness", || format!("records: {request:?}"));
                }
                if let Some(before) = before.filter(|_| changed) {
                    self.quorum_host.witness = before;
                }
                self.send_packet(
                    QUORUM_HOST,
                    from,
                    0,
                    Body::WitnessReply {
                        requester,
                        run,
                        reply: Rc::new(reply),
                    },
                );
            }
            Body::Ping { requester, run } => {
                self.send_packet(QUORUM_HOST, from, 0, Body::Pong { requester, run })
            }
            _ => {}
        }
    }

    /// Simulates the loss of the witness's disk, which gives it a new storage ID (incarnation).
    pub(super) fn wipe_witness(&mut self) {
        self.quorum_host.witness = Witness::without_records(self.random_uuid());
    }
}
