//! Deliberate defects. The checkers must detect each of them, which shows that the checks are
//! effective.

use cluster_core::failover::{Action, Guard, Phase, ReasonCode, Row, Trigger, View, table};
use cluster_core::heartbeat::Presence;
use std::sync::Arc;

/// The defects that are enabled.
#[derive(Clone, Copy, Debug, Default)]
pub struct Defects {
    /// The engine acknowledges writes without a secondary before arbitration has allowed it to
    /// continue alone.
    pub acks_before_grant: bool,
    /// With `ack = "fsync"`, the engine exits without draining the writes that it acknowledged
    /// early.
    pub exits_without_draining: bool,
    /// A node consents to the peer's new generation without recording the consent.
    pub consent_unrecorded: bool,
    /// The record in the state directory that a replica is outdated is not transferred to the
    /// replica when its disk returns.
    pub forgets_deferred_outdate: bool,
    /// A primary exposes its storage without recording that.
    pub exposure_unrecorded: bool,
    /// A node claims to have every promised write although it has lost its page cache.
    pub overstates_retained_writes: bool,
    /// A node whose takeover has failed keeps the role.
    pub never_gives_back: bool,
    /// The primary does not record that the secondary may have all acknowledged writes.
    pub mirroring_unrecorded: bool,
    /// The secondary overwrites its copy without recording that it is inconsistent.
    pub inconsistency_unrecorded: bool,
    /// The secondary confirms that the primary holds the failover lease, without recording it.
    pub secondary_forgets_lease: bool,
    /// The witness grants promotion requests without storing its decision.
    pub witness_forgets: bool,
    /// A promotion with the peer's consent ignores a refusal by the witness.
    pub ignores_witness_refusal: bool,
    /// The daemons judge the witness only by its responses to queries.
    pub ignores_failed_writes: bool,
    /// The daemons neither compare nor publish checkpoints.
    pub ignores_checkpoints: bool,
    /// The fence agent reports success without cutting the power.
    pub fence_agent_lies: bool,
    /// A successful fencing of the peer is still relied on after the peer has come back.
    pub reuses_fence_result: bool,
    /// A node uses a new arbiter at once, although its peer may still use the previous one.
    pub never_suspends_arbiter: bool,
    /// A node adopts a new arbiter without checking what the previous one has granted to its peer.
    pub ignores_previous_grant: bool,
    /// The daemon does not notice that the peer announces the virtual IPs.
    pub ignores_claims: bool,
    /// A node uses the tiebreaker although it has been cut off from it or paused.
    pub forgets_isolation: bool,
    /// A node uses the tiebreaker although a virtual IP answers.
    pub ignores_arp: bool,
    /// A node uses the tiebreaker although it hears a peer that does not hear it.
    pub ignores_one_way_links: bool,
    /// A peer that does not hear this node counts as reachable.
    pub ignores_deaf_peer: bool,
    /// A suspended primary with a witness keeps the virtual IPs until it receives an announcement.
    pub awaits_announcement: bool,
    /// A primary with a tiebreaker gives up its role without saying so.
    pub never_announces_resignation: bool,
    /// The daemon does not restore withdrawn virtual IPs.
    pub never_restores_addresses: bool,
    /// A secondary adopts the hold of its primary before it has the primary's files.
    pub adopts_hold_early: bool,
    /// A secondary that has missed the beginning of a restore does not learn of it.
    pub never_adopts_hold: bool,
    /// `maintenance off` ends a restore in any state.
    pub maintenance_ends_restore: bool,
    /// A modification of the failover table.
    pub table: Option<fn(Vec<Row>) -> Vec<Row>>,
}

impl Defects {
    pub(super) fn build_failover_table(&self) -> Arc<[Row]> {
        let rows = table::build_transition_table();
        match self.table {
            Some(change) => change(rows).into(),
            None => rows.into(),
        }
    }
}

/// A node requests promotion whenever its peer is lost, regardless of its data.
pub fn inject_promotion_ignoring_data_state(mut rows: Vec<Row>) -> Vec<Row> {
    let lost = |view: &View| view.presence == Presence::Lost && view.replica.current.is_some();
    for row in rows.iter_mut().filter(|row| {
        row.code == ReasonCode::AwaitingGrant
            && row.when.description == "peer lost, this node may be promoted"
    }) {
        row.when = Guard {
            description: "peer lost",
            test: lost,
        };
    }
    rows.retain(|row| {
        ![
            ReasonCode::Outdated,
            ReasonCode::Inconsistent,
            ReasonCode::PowerCut,
            ReasonCode::AwaitingPrimary,
            ReasonCode::LeaseAtPeer,
        ]
        .contains(&row.code)
    });
    // This row would cancel each request at once, in an endless cycle.
    rows.retain(|row| row.when.description != "peer lost, it holds the failover lease");
    rows
}

/// A node that may have been fenced starts without its peer.
pub fn inject_start_without_peer_after_fencing(mut rows: Vec<Row>) -> Vec<Row> {
    for row in rows
        .iter_mut()
        .filter(|row| row.code == ReasonCode::ConsentNeeded)
    {
        row.to = Some(Phase::Promoting);
        row.actions = &[Action::CreateSet, Action::PromoteEngine];
    }
    rows
}

/// A node promotes itself without requesting permission from the peer or the quorum.
pub fn inject_promotion_without_arbitration(mut rows: Vec<Row>) -> Vec<Row> {
    let granted: Vec<Row> = rows
        .iter()
        .filter(|row| row.on == Trigger::Granted)
        .copied()
        .collect();
    for row in rows
        .iter_mut()
        .filter(|row| row.code == ReasonCode::AwaitingGrant && row.to == Some(Phase::AwaitingGrant))
    {
        (row.to, row.actions) = (granted[0].to, &[Action::CreateSet, Action::PromoteEngine]);
    }
    rows
}

/// A node forgets a stop that a failure interrupts.
pub fn inject_forgetting_a_stop(mut rows: Vec<Row>) -> Vec<Row> {
    rows.retain(|row| {
        row.when.description != "stop requested" || row.from == [Phase::SwitchoverOffer]
    });
    rows
}

/// A waiting node never requests promotion.
pub fn inject_never_requesting_promotion(mut rows: Vec<Row>) -> Vec<Row> {
    rows.retain(|row| row.to != Some(Phase::AwaitingGrant));
    rows
}

/// A node keeps serving after arbitration has refused to let it continue as primary.
pub fn inject_serving_after_losing_arbitration(mut rows: Vec<Row>) -> Vec<Row> {
    rows.retain(|row| {
        row.code != ReasonCode::Fenced
            && row.code != ReasonCode::Superseded
            && row.code != ReasonCode::SplitLost
    });
    rows
}
