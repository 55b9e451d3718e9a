//! Assesses for the status whether the module can fail over.

use super::context::ModuleContext;
use crate::daemon::mailbox::ModuleSnapshot;
use cluster_api::codes::FailoverReason;
use cluster_api::status::CanFailOver;
use cluster_config::{CheckKind, FailurePolicy};
use cluster_core::controller::{Controller, LeaseState};
use cluster_core::failover::{Machine, Phase, Readiness, State};
use cluster_core::heartbeat::Presence;
use cluster_core::quorum::QuorumKind;

pub(super) fn assess_failover_readiness(
    machine: &Machine,
    lease: &LeaseState,
    peer_awaits_dependency: bool,
) -> CanFailOver {
    let view = machine.decision_inputs();
    let no = CanFailOver::not_possible;
    let is_peer_ready = view.is_peer_ready_for_promotion() || peer_awaits_dependency;
    match machine.phase().state(view.in_sync) {
        State::Prim | State::Second if view.policy.is_async && !view.policy.failover => no(
            "the secondary may lack the latest changes (ack = async), so failover is manual",
            FailoverReason::MayLag,
        ),
        State::Prim if !view.policy.failover => {
            no("automatic failover is off", FailoverReason::FailoverOff)
        }
        State::Prim | State::Second if view.is_arbiter_suspended && view.in_sync => no(
            "the quorum, fencing or timings are being changed",
            FailoverReason::ArbiterChanging,
        ),
        State::Prim if view.presence != Presence::Reachable => {
            no("the peer is unreachable", FailoverReason::PeerLost)
        }
        State::Prim if is_peer_ready && view.peer_config_differs => no(
            "the secondary has a different configuration for this module",
            FailoverReason::OtherConfiguration,
        ),
        State::Prim if !is_peer_ready => no(
            "the secondary has not yet confirmed that it can run the application",
            FailoverReason::SecondaryNotReady,
        ),
        State::Prim
            if lease.can_survive_either_node_failure() == Some(false)
                && lease.is_transfer_in_progress() =>
        {
            no(
                "the nodes are still agreeing on which of them may continue if they lose contact",
                FailoverReason::Agreeing,
            )
        }
        State::Prim | State::Second if view.policy.kind == QuorumKind::Operator && view.in_sync => {
            no(
                "without a witness, etcd or fencing, an operator must promote the secondary",
                FailoverReason::NoQuorum,
            )
        }
        State::Prim if lease.can_survive_either_node_failure() == Some(false) => no(
            "the quorum is unreachable: until it returns, the primary can continue but the \
             secondary cannot be promoted",
            FailoverReason::QuorumUnreachable,
        ),
        // After an isolation, heartbeats arrive before the news that the peer has taken over.
        State::Prim if !view.in_sync => {
            no("the replication is interrupted", FailoverReason::PeerLost)
        }
        State::Prim if !view.is_peer_ready_for_promotion() => CanFailOver::possible(
            "the secondary takes over together with the modules on which this one depends",
            FailoverReason::AfterDependency,
        ),
        State::Prim => CanFailOver::possible("the secondary is in sync", FailoverReason::InSync),
        State::Second if machine.phase() == Phase::Second => {
            CanFailOver::possible("this node is in sync", FailoverReason::InSync)
        }
        State::Second => no("this node is not in sync yet", FailoverReason::Resync),
        State::Alone => no("there is no in-sync secondary", FailoverReason::Alone),
        _ => no(
            "the module is not serving on this node",
            FailoverReason::NotServing,
        ),
    }
}

/// Reports a secondary as able to take over if it waits only for mirrors that would fail
/// over with it. Otherwise names the check for which it waits.
///
/// Those mirrors are never serving on an intact secondary, so `depends_on` and checks of kind
/// `module` always fail there. This affects only the status: the node takes over as soon as they
/// are serving.
pub(super) fn add_dependencies_to_status(
    ctx: &ModuleContext,
    controller: &Controller,
    status: &mut ModuleSnapshot,
) {
    let machine = controller.failover_state_machine();
    if machine.phase() == Phase::Second {
        let view = machine.decision_inputs();
        let are_all_expected = hide_expected_check_failures(ctx, status)
            && ctx
                .module
                .depends_on
                .iter()
                .all(|name| would_serve_here(ctx, name));
        status.awaits_dependency = are_all_expected
            && view.blocking_check.is_some()
            && view.is_willing_apart_from_checks();
    } else if let Some(remote) = ctx.status_store.remote_status(ctx.peer)
        && let Some(peer) = remote.modules.get(&ctx.module.name)
    {
        let checks = &peer.snapshot.checks;
        if peer.snapshot.awaits_dependency {
            let lease = controller.failover_lease_state();
            status.can_fail_over = assess_failover_readiness(machine, lease, true);
        } else if status.can_fail_over.reason_code == FailoverReason::SecondaryNotReady
            && let Some(check) = checks.iter().find(|check| check.ok == Some(false))
        {
            status.can_fail_over.reason =
                format!("the check `{}` is failing on the secondary", check.name);
        }
    }
}

/// Shows the failing checks of such mirrors as not run. Returns true if no other check suspends
/// the module.
fn hide_expected_check_failures(ctx: &ModuleContext, status: &mut ModuleSnapshot) -> bool {
    let mut is_suspended = false;
    for (check, result) in ctx.module.checks.iter().zip(&mut status.checks) {
        match &check.kind {
            _ if result.ok == Some(true) => {}
            CheckKind::Module { module } if would_serve_here(ctx, module) => {
                (result.ok, result.unconfirmed, result.outcome) = (None, false, None);
            }
            _ => {
                is_suspended |= result.ok == Some(false) && check.on_failure == FailurePolicy::Wait
            }
        }
    }
    !is_suspended
}

/// Returns true if `module` is serving on this node, or is an in-sync secondary.
fn would_serve_here(ctx: &ModuleContext, module: &str) -> bool {
    ctx.status_store
        .local_module_status(module)
        .is_some_and(|other| {
            other.serves || other.state == State::Second && other.readiness == Readiness::Ready
        })
}
