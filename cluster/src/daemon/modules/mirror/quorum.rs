//! Exchanges the messages about the failover lease with the quorum and the peer.

use super::WITNESS_OVERRIDE_TIMEOUT;
use super::context::ModuleContext;
use super::data::LocalReplica;
use crate::daemon::mailbox::{ModuleMessage, QuorumResponse};
use crate::net::Message;
use cluster_core::controller::{Connectivity, Controller, Input, Session};
use cluster_core::heartbeat::LinkState;
use cluster_core::quorum::QuorumKind;
use cluster_core::quorum::lease::LeaseMessage;
use cluster_core::quorum::witness::{Reply, WitnessRequest};
use cluster_core::replica::Generation;
use std::time::Instant;

/// Returns the quorum poller's cached response as an input, but only while the quorum holds
/// the failover lease, so that either node may fail. In that state, a recent response is
/// sufficient and no new query is needed.
pub(super) fn poll(
    ctx: &ModuleContext,
    controller: &Controller,
    disk: &LocalReplica,
) -> Option<Input> {
    let armed = controller
        .failover_lease_state()
        .can_survive_either_node_failure()
        == Some(true);
    let set = disk.replica_set_id().filter(|_| armed)?;
    let poller = ctx.node.quorum.poller.as_ref()?;
    let (response, age) = poller.subscribe(set, &ctx.mailbox)?;
    Some(Input::Quorum(response.into(), age))
}

/// Includes the module's record in the probes, and returns their result if that is new.
pub(super) fn poll_probe(
    ctx: &ModuleContext,
    controller: &Controller,
    disk: &LocalReplica,
) -> Option<Input> {
    let mut writes = ctx.node.quorum.writes.lock();
    writes
        .sets
        .insert(ctx.module.name.clone(), disk.replica_set_id()?);
    let is_writable = writes.failure.is_none();
    (is_writable != controller.failover_lease_state().is_quorum_writable())
        .then_some(Input::QuorumWritable(is_writable))
}

/// Returns the measurements that decide whether this node may use its tiebreaker, if it has one.
pub(super) fn measure_connectivity(ctx: &ModuleContext, controller: &Controller) -> Option<Input> {
    if controller.inputs().policy.kind != QuorumKind::Tiebreaker {
        return None;
    }
    let replying_since = ctx.node.quorum.poller.as_ref()?.replying_since();
    let links = ctx.node.peers.heartbeats.get()?.link_states_to(ctx.peer);
    let has_link = |state: LinkState| links.iter().any(|link| link.state == state);

    Some(Input::Connectivity(Connectivity {
        replying_since: replying_since.map(|at| ctx.node.to_moment(at)),
        is_unheard: has_link(LinkState::OneWay) && !has_link(LinkState::Up),
    }))
}

pub(super) fn query_now(ctx: &ModuleContext, disk: &LocalReplica) {
    if let (Some(poller), Some(set)) = (ctx.node.quorum.poller.as_ref(), disk.replica_set_id()) {
        poller.query_now(set, &ctx.mailbox);
    }
}

pub(super) fn send_to_witness(ctx: &ModuleContext, disk: &LocalReplica, request: WitnessRequest) {
    let (Some(witness), Some(set)) = (ctx.node.quorum.witness_client(), disk.replica_set_id())
    else {
        return;
    };
    let (mailbox, timeout) = (
        ctx.mailbox.clone(),
        ctx.node.config.cluster.profile.witness_timeout,
    );
    let writes = ctx.node.quorum.writes.clone();
    ctx.node.peers.outboxes.spawn_job(move || {
        if let Ok(reply) = witness.send_request(set, &request, timeout) {
            // The reply shows the witness's record as this request has just written it, so
            // timestamp it with the current time instead of the time of the request.
            let _ = mailbox.send(ModuleMessage::Quorum(
                QuorumResponse::Witness(reply),
                Instant::now(),
            ));
        } else {
            writes.lock().failed.insert(set, request);
        }
    });
}

/// Reports a forced promotion to the witness, and waits for its response.
pub(super) fn override_witness(ctx: &ModuleContext, disk: &LocalReplica, next: Generation) {
    let (Some(witness), Some(set)) = (ctx.node.quorum.witness_client(), disk.replica_set_id())
    else {
        return;
    };
    let current = witness.send_request(set, &WitnessRequest::Query, WITNESS_OVERRIDE_TIMEOUT);
    let version = match current {
        Ok(Reply::Known { record, .. }) => record.map_or(0, |record| record.version),
        Ok(_) => 0,
        Err(cause) => {
            return tracing::warn!(
                %cause,
                "failed to send the forced promotion (--accept) to the witness"
            );
        }
    };
    let force = WitnessRequest::Force {
        version,
        by: ctx.node.config.local_id,
        next,
    };
    match witness.send_request(set, &force, WITNESS_OVERRIDE_TIMEOUT) {
        Ok(reply) => tracing::info!(
            "sent the forced promotion (--accept) to the witness; its response: {reply}"
        ),
        Err(cause) => {
            tracing::warn!(
                %cause,
                "failed to send the forced promotion (--accept) to the witness"
            )
        }
    }
}

pub(super) fn announce_resignation(ctx: &ModuleContext, generation: Generation) {
    if let Some(heartbeats) = ctx.node.peers.heartbeats.get()
        && let Err(err) = heartbeats.send_resignation(ctx.peer, &ctx.module.name, generation)
    {
        // The announcement is repeated, and the heartbeats warn of the same failure.
        tracing::debug!(module = ctx.module.name, %err, "failed to announce the resignation");
    }
}

pub(super) fn send_lease_message(
    ctx: &ModuleContext,
    (generation, session): Session,
    lease_message: LeaseMessage,
) {
    let message = Message::Lease {
        module: ctx.module.name.clone(),
        generation,
        session,
        message: lease_message,
    };
    let outboxes = &ctx.node.peers.outboxes;
    outboxes.send(ctx.peer, &ctx.module.name, message);
}
