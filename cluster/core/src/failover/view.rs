//! The inputs to a node's failover decisions, and the guards (conditions) that the transition table
//! evaluates on them.

use super::event::{Accept, AdvertisedState};
use super::{Doubt, FailoverHistory, Phase, Policy, RestartBudget, State};
use crate::heartbeat::Presence;
use crate::node_health::{Damage, HealthLevel, NodeHealth, time_to_detect_existing_fault};
use crate::quorum::QuorumKind;
use crate::quorum::fence::{Requirement, precondition_for_running_without_peer};
use crate::quorum::witness::Record;
use crate::replica::{
    Candidate, DataState, Election, Generation, LeaseHolder, NoWinnerReason, Relation, Replica,
    RetainedWrites, Role, compare_generation_histories, elect_primary,
};
use crate::{Moment, NodeId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The last unresolved failure of a module on a node. It is used for status messages and hints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LastFailure {
    /// The component that failed.
    pub component: FailedComponent,
    /// The component's error message.
    pub reason: String,
}

/// The component that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FailedComponent {
    /// The application failed to start or exited.
    Application,
    /// One of the application's checks failed.
    Check,
    /// The replica failed: its directory, its disk, or the replication session.
    Copy,
    /// A component known only to a newer version.
    #[serde(other)]
    Other,
}

/// All inputs to the conditions of the failover transition table.
#[derive(Clone, Debug)]
pub struct View {
    /// The module's failover policy.
    pub policy: Policy,
    pub node: NodeId,
    /// The time of the current event.
    pub now: Moment,
    /// The current phase.
    pub phase: Phase,
    /// The state of this node's replica.
    pub replica: Replica,
    /// Whether the peer is reachable.
    pub presence: Presence,
    /// The time at which a previously reachable peer was lost.
    pub lost_at: Option<Moment>,
    /// True if the peer has been reachable long enough for non-urgent actions such as failback.
    pub peer_is_stable: bool,
    /// The state that the peer last advertised.
    pub peer: Option<AdvertisedState>,
    /// The time before which a healthy state of the peer may only mean that its daemon has
    /// restarted and has not measured a fault again yet.
    pub peer_health_unconfirmed_until: Moment,
    /// True if the engines have a replication session.
    pub replication: bool,
    /// True if both replicas are in sync.
    pub in_sync: bool,
    /// True if this node was an in-sync secondary and nothing has happened since except the loss of
    /// the primary.
    pub was_in_sync: bool,
    /// The application's recent failures.
    pub restart_budget: RestartBudget,
    /// The recent failovers away from this node.
    pub local_failovers: FailoverHistory,
    /// The recent failovers away from the peer. Both nodes keep the count, so that it survives a
    /// restart of either daemon.
    pub peer_failovers: FailoverHistory,
    /// The time until which a failing application is not moved to the peer, because it has just
    /// failed there.
    pub avoid_peer_until: Moment,
    /// The name of a failing check that suspends the service, if there is one.
    pub blocking_check: Option<String>,
    /// The operator's `--accept` override, while a promotion is being evaluated.
    pub accept: Option<Accept>,
    /// The peer's generation when the operator forced a promotion, until the phase changes.
    pub overridden_generation: Option<Generation>,
    /// The reason text of the last event, for status messages.
    pub last_reason: String,
    /// The last unresolved failure.
    pub last_failure: Option<LastFailure>,
    /// True if the peer would run the application with a configuration that differs from this
    /// node's.
    pub peer_config_differs: bool,
    /// A verify or repair is running. A failback would interrupt it, and could return the module to
    /// the damaged copy.
    pub is_verifying: bool,
    /// The quorum or the fence agent is being changed. Only the peer's consent or the failover
    /// lease permits a promotion, and a primary keeps the lease.
    pub is_arbiter_suspended: bool,
    /// True if the module is in maintenance: its application is neither started nor monitored.
    pub is_in_maintenance: bool,
    /// True if this node is in maintenance, so that the module must stay stopped here.
    pub is_node_in_maintenance: bool,
    /// True if the peer handed the primary role over cleanly and has not been in sync with this
    /// node since.
    pub was_handed_over: bool,
    /// True from a stop, in whatever phase it arrives, until the operator starts the module.
    pub stop_requested: bool,
    /// True if the module is stopping on both nodes.
    pub stops_all: bool,
    /// Set to the explanation if this server has been replaced by another one.
    pub replaced: Option<String>,
    /// The reason why one of this node's directories cannot be used, if one cannot.
    pub unavailable: Option<String>,
    /// The description of an unmount by another program. It remains until this node takes a new
    /// role or is started again.
    pub unmounted: Option<String>,
    /// The measured health of this node.
    pub health: NodeHealth,
    /// Set while a disk of this node is damaged.
    pub damage: Option<Damage>,
    /// The end of the current retry backoff. A waiting node requests no promotion before then.
    pub backoff_until: Moment,
    /// The time from which a primary peer ends that backoff early.
    pub rejoin_at: Moment,
    /// The witness's record, as read during the current wait after a power cut.
    pub witness_record: Option<Record>,
    /// The first observation since the pair was last in sync that rules the tiebreaker out.
    pub doubt: Option<Doubt>,
    /// The last generation whose primary role the peer is known to have given up.
    pub resigned_generation: Option<Generation>,
}

impl View {
    /// Creates the initial decision inputs, in which only the configuration is known.
    pub fn new(node: NodeId, policy: Policy, now: Moment) -> View {
        View {
            policy,
            node,
            now,
            phase: Phase::Stopped,
            replica: Replica::default(),
            presence: Presence::Unknown,
            lost_at: None,
            peer_is_stable: false,
            peer: None,
            peer_health_unconfirmed_until: Moment::ZERO,
            replication: false,
            in_sync: false,
            was_in_sync: false,
            restart_budget: RestartBudget::default(),
            local_failovers: FailoverHistory::default(),
            peer_failovers: FailoverHistory::default(),
            avoid_peer_until: Moment::ZERO,
            blocking_check: None,
            accept: None,
            overridden_generation: None,
            last_reason: String::new(),
            last_failure: None,
            peer_config_differs: false,
            is_verifying: false,
            is_arbiter_suspended: false,
            is_in_maintenance: false,
            is_node_in_maintenance: false,
            was_handed_over: false,
            stop_requested: false,
            stops_all: false,
            replaced: None,
            unavailable: None,
            unmounted: None,
            health: NodeHealth::default(),
            damage: None,
            backoff_until: Moment::ZERO,
            rejoin_at: Moment::ZERO,
            witness_record: None,
            doubt: None,
            resigned_generation: None,
        }
    }

    /// Returns true unless the peer was lost within the last five heartbeat intervals. If true, the
    /// peer may have entered degraded mode long ago, so a promotion request made now is marked as
    /// late ([`crate::quorum::PeerLoss`]).
    pub fn is_peer_loss_no_longer_recent(&self) -> bool {
        self.lost_at.is_none_or(|at| {
            self.now.saturating_sub(at) > self.policy.profile.heartbeat_interval * 5
        })
    }

    /// Returns true if this node would become primary, provided that no check suspends the module.
    pub fn is_willing_apart_from_checks(&self) -> bool {
        !self.phase.is_stopping_or_handing_over()
            && !self.is_cooling_down()
            && self.replaced.is_none()
            && self.unavailable.is_none()
    }

    /// Adds to this node's `replica` what its metadata does not record about its disks.
    pub fn account_for_disk_faults(&self, mut replica: Replica) -> Replica {
        replica.is_unavailable = self.unavailable.is_some();
        // After a failed write, the loss of the page cache may have taken flushed data with it.
        if self.damage.is_some() && replica.retained_writes == Some(RetainedWrites::Flushed) {
            replica.retained_writes = Some(RetainedWrites::Uncertain);
        }
        replica
    }

    /// Returns this node as a candidate for the primary role.
    pub fn to_primary_candidate(&self) -> Candidate {
        let replica = self.account_for_disk_faults(self.replica.clone());
        Candidate {
            node: self.node,
            replica: self.policy.adjust_for_election(replica),
            willing: self.is_willing_apart_from_checks() && self.blocking_check.is_none(),
            serving: self.phase.is_primary(),
        }
    }

    /// Returns the state that this node advertises to its peer.
    pub fn advertised_state(&self) -> AdvertisedState {
        AdvertisedState {
            candidate: self.to_primary_candidate(),
            state: self.phase.state(self.in_sync),
            offers: self.phase == Phase::SwitchoverOffer,
            stops_all: self.stops_all && self.phase.is_stopping_or_handing_over(),
            health: self.health.worst().level(),
            failovers: self
                .local_failovers
                .count(self.now, self.policy.profile.settle),
            is_damaged: self.damage.is_some(),
        }
    }

    /// Returns the peer's advertised state if the peer is reachable.
    pub fn reachable_peer(&self) -> Option<&AdvertisedState> {
        self.peer
            .as_ref()
            .filter(|_| self.presence == Presence::Reachable)
    }

    /// Returns the peer's advertised state if the peer is reachable and primary.
    pub fn serving_peer(&self) -> Option<&AdvertisedState> {
        self.reachable_peer()
            .filter(|peer_state| peer_state.candidate.serving)
    }

    /// Compares this node's data with the peer's. Returns `None` if the peer is unreachable.
    pub fn compare_data_with_peer(&self) -> Option<Relation> {
        self.reachable_peer().map(|peer_state| {
            compare_generation_histories(&self.replica, &peer_state.candidate.replica)
        })
    }

    /// Returns the result of the election between both nodes, or `None` if the peer is unreachable.
    ///
    /// A peer that cannot read its replica may have the newest data, and cannot record its consent.
    /// This node then wins only if it could also become primary with the peer lost. A secondary
    /// also needs a witness that records the decision, or the operator's command.
    pub fn elect_primary(&self) -> Option<Election> {
        let peer = &self.reachable_peer()?.candidate;
        let is_arbitrated = self.policy.kind.remembers_which_node_may_be_primary();

        let may_promote = || match self.promotion_blocker() {
            None if is_arbitrated || self.replica.role == Role::Primary => true,
            // In these cases, only the operator's `promote` leads to this phase.
            None | Some(PromotionBlocker::FailoverOff) => self.phase == Phase::AwaitingGrant,
            Some(_) => false,
        };
        if peer.replica.is_unreadable && !may_promote() {
            return Some(Election::NoWinner(NoWinnerReason::Unwilling));
        }
        Some(elect_primary(
            &self.to_primary_candidate(),
            peer,
            self.auto_resolves_split_brain(),
        ))
    }

    /// Returns true if the operator has promoted this node although the peer has newer data, and
    /// the peer still has the same data and cannot serve it. The promotion then
    /// supersedes that data.
    pub fn is_promotion_forced_despite_newer_peer_data(&self) -> bool {
        self.overridden_generation.is_some()
            && self.reachable_peer().is_some_and(|peer| {
                !peer.candidate.serving
                    && peer.candidate.replica.current == self.overridden_generation
            })
            && self.elect_primary() != Some(Election::Peer)
    }

    /// Returns true if the peer has a newer generation only because of a takeover that has failed.
    pub fn has_peer_failed_takeover(&self) -> bool {
        let has_failed = self.reachable_peer().is_some_and(|peer| {
            !peer.candidate.serving && peer.candidate.replica.has_added_nothing_to(&self.replica)
        });
        has_failed && self.compare_data_with_peer() == Some(Relation::Behind)
    }

    /// Returns true if the election has no winner for this reason.
    pub fn election_has_no_winner_for_reason(&self, reason: NoWinnerReason) -> bool {
        self.elect_primary() == Some(Election::NoWinner(reason))
    }

    /// Returns true if the application has failed too often on this node.
    pub fn has_exhausted_restarts(&self) -> bool {
        self.restart_budget
            .failures_within(self.now, self.policy.restart_window)
            > self.policy.max_restarts
    }

    /// Returns true if this node declines the primary role, because the module has failed too often
    /// here and the last failure is recent.
    pub fn is_cooling_down(&self) -> bool {
        self.has_exhausted_restarts() && self.now < self.restart_budget.cooldown_end()
    }

    /// Returns the time until which a failback to the peer is delayed because the module has failed
    /// there, or `None` if no failback is being delayed.
    pub fn failback_delayed_until(&self) -> Option<Moment> {
        let policy = &self.policy;
        let is_peer_preferred = policy.preferred.is_some_and(|node| node != self.node);
        self.peer_failovers
            .earliest_failback_time(policy.profile.settle)
            .filter(|&at| is_peer_preferred && policy.failback && self.now < at)
    }

    /// Updates the peer's failover history from the count that it now advertises. Call this before
    /// the advertised state is stored.
    pub(super) fn track_peer_failovers(&mut self, count: u32) {
        let previous = self.peer.as_ref().map(|peer| peer.failovers);
        if count > previous.unwrap_or(0) {
            self.peer_failovers
                .record(self.now, self.policy.profile.settle, count);
            if let Some(damage) = &mut self.damage {
                damage.has_peer_failed = true;
            }
            // After a restart of this daemon, the age of the peer's failure is unknown. It may
            // delay a failback, but must not prolong an outage.
            if previous.is_some() {
                self.avoid_peer_until = self.peer_failovers.earliest_return_time();
            }
        } else if count == 0 {
            self.avoid_peer_until = Moment::ZERO;
        }
    }

    /// Forgets that the module has failed on the peer.
    pub(super) fn reset_peer_failovers(&mut self) {
        self.peer_failovers = FailoverHistory::default();
        self.damage = self
            .damage
            .map(|_| Damage::new(self.now, &self.policy.profile));
    }

    /// Disregards a healthy state of the peer for as long as a restarted daemon needs to detect a
    /// fault.
    pub(super) fn defer_trust_in_peer_health(&mut self) {
        self.peer_health_unconfirmed_until =
            self.now + time_to_detect_existing_fault(&self.policy.profile);
    }

    /// Returns true if the peer is a reachable, in-sync secondary that is willing to become
    /// primary.
    pub fn is_peer_ready_for_promotion(&self) -> bool {
        let ready = |peer_state: &AdvertisedState| {
            peer_state.state == State::Second
                && peer_state.candidate.willing
                && peer_state.health != HealthLevel::Failed
        };
        // The peer's advertised replica state may predate the end of the resync, so it is not
        // consulted.
        self.reachable_peer().is_some_and(ready)
    }

    /// Returns true if the peer is reachable and would take the primary role back once it is in
    /// sync. A peer that has stopped serving and is still waiting for this node to take over counts
    /// as willing.
    pub fn can_hand_primary_role_back(&self) -> bool {
        self.policy.failover
            && self
                .reachable_peer()
                .is_some_and(|peer_state| peer_state.candidate.willing || peer_state.offers)
    }

    /// Returns true if both nodes are primary in a split brain that automatic resolution decides
    /// for the peer, because it was the primary of the last common generation.
    pub fn peer_wins_split_brain(&self) -> bool {
        let rule = self.auto_resolves_split_brain() && self.serving_peer().is_some();
        rule && matches!(
            self.compare_data_with_peer(),
            Some(Relation::Diverged { .. })
        ) && self.elect_primary() == Some(Election::Peer)
    }

    /// Returns true if this node may request promotion while the peer is lost.
    pub fn may_promote_without_peer(&self) -> bool {
        self.promotion_blocker().is_none()
    }

    /// Returns the reason why this node may not become primary while the peer is lost, if there is
    /// one.
    pub fn promotion_blocker(&self) -> Option<PromotionBlocker> {
        let replica = &self.replica;
        let secondary = replica.role != Role::Primary;
        match replica.data {
            _ if replica.current.is_none() => Some(PromotionBlocker::NoData),
            _ if self.policy.is_dataless => self.promotion_blocker_without_data(),
            DataState::Inconsistent => Some(PromotionBlocker::Inconsistent),
            DataState::Outdated => Some(PromotionBlocker::Outdated),
            DataState::Uptodate if replica.lease_holder == LeaseHolder::Peer => {
                Some(PromotionBlocker::LeaseAtPeer)
            }
            DataState::Uptodate
                if !replica.has_all_acked_writes
                    && (secondary || !self.policy.start_after_power_cut)
                    && !self.has_published_checkpoint() =>
            {
                Some(PromotionBlocker::PowerCut)
            }
            DataState::Uptodate if self.needs_suspended_arbiter() => {
                Some(PromotionBlocker::ArbiterSuspended)
            }
            DataState::Uptodate if self.find_doubt().is_some() => {
                Some(PromotionBlocker::ConsentNeeded)
            }
            DataState::Uptodate if secondary && !self.policy.failover && self.policy.is_async => {
                Some(PromotionBlocker::MayLag)
            }
            // Unless the quorum records which node it has allowed to continue, this node cannot
            // learn whether the primary continued without it.
            DataState::Uptodate
                if secondary
                    && !self.policy.kind.remembers_which_node_may_be_primary()
                    && !self.was_in_sync =>
            {
                Some(PromotionBlocker::AwaitingPrimary)
            }
            // This comes last, because it is the only blocker that `promote` lifts
            // without `--accept`.
            DataState::Uptodate if secondary && !self.policy.failover => {
                Some(PromotionBlocker::FailoverOff)
            }
            DataState::Uptodate => None,
        }
    }

    /// Returns true if this node waits after a power cut, and the witness's record could end that.
    pub fn needs_witness_record(&self) -> bool {
        self.phase == Phase::Waiting
            && self.policy.promises_only_flushes
            && self.policy.kind == QuorumKind::Witness
            && self.replica.rebooted
            && self.promotion_blocker() == Some(PromotionBlocker::PowerCut)
    }

    /// Returns true if the witness's record shows that this replica has every flushed write, and
    /// that no other write was promised. The witness compares the checkpoint again when it grants.
    pub fn has_published_checkpoint(&self) -> bool {
        self.witness_record.as_ref().is_some_and(|record| {
            self.replica.current == Some(record.generation)
                && record.checkpoint.is_some_and(|published| {
                    published.survives_power_cut
                        && self.replica.checkpoint >= Some(published.number)
                })
        })
    }

    /// Returns true if only the arbiter could let this node continue alone, and it is suspended.
    pub fn needs_suspended_arbiter(&self) -> bool {
        self.is_arbiter_suspended && self.replica.lease_holder == LeaseHolder::Quorum
    }

    /// Returns the reason to suspect that the peer has continued alone, in a cluster whose arbiter
    /// would not know. A promotion then needs the peer's consent.
    pub fn find_doubt(&self) -> Option<Doubt> {
        let replica = &self.replica;
        if self.policy.arbitrates_by_fencing {
            let requirement = precondition_for_running_without_peer(replica);
            return (requirement == Requirement::Consent).then_some(Doubt::Absent);
        }

        let is_primary = replica.role == Role::Primary;
        let is_start_permitted =
            is_primary && replica.rebooted && self.policy.start_after_power_cut;
        if self.policy.is_dataless || is_start_permitted {
            return None;
        }

        match (self.policy.kind, replica.lease_holder) {
            // An operator may have promoted the secondary while this host was down.
            (QuorumKind::Operator, LeaseHolder::Here) if replica.rebooted && !replica.alone => {
                Some(Doubt::Absent)
            }
            // The lease was moved under another arbiter, or by version 0.1.0.
            (QuorumKind::Operator, LeaseHolder::Quorum) => Some(Doubt::Absent),
            (QuorumKind::Tiebreaker, LeaseHolder::Quorum) => {
                let was_replicating =
                    self.phase.is_primary() || !is_primary && self.was_in_sync && !replica.clean;
                let has_peer_resigned = !is_primary
                    && self.resigned_generation.is_some()
                    && self.resigned_generation == replica.current;
                if has_peer_resigned && self.was_in_sync {
                    None
                } else if was_replicating {
                    self.doubt
                } else {
                    Some(Doubt::Absent)
                }
            }
            _ => None,
        }
    }

    /// Returns true if a split brain with the peer would be resolved by rule.
    pub fn auto_resolves_split_brain(&self) -> bool {
        self.peer.as_ref().is_some_and(|peer| {
            self.policy
                .auto_resolves_split_brain(&self.replica, &peer.candidate.replica)
        })
    }

    /// Like [`View::promotion_blocker`], for a module without data. A newer replica is no reason to
    /// wait, but a peer that may be serving still is.
    fn promotion_blocker_without_data(&self) -> Option<PromotionBlocker> {
        let replica = &self.replica;
        let has_yielded =
            replica.data != DataState::Uptodate || replica.lease_holder == LeaseHolder::Peer;
        if has_yielded && (self.is_arbiter_suspended || !self.policy.ignores_lease_of_lost_peer()) {
            Some(PromotionBlocker::LeaseAtPeer)
        } else if self.needs_suspended_arbiter() {
            Some(PromotionBlocker::ArbiterSuspended)
        } else if self.find_doubt().is_some() {
            Some(PromotionBlocker::ConsentNeeded)
        } else if !self.policy.failover && (has_yielded || replica.role != Role::Primary) {
            Some(PromotionBlocker::FailoverOff)
        } else {
            None
        }
    }

    /// Returns the `--accept` value that a promotion currently requires, or `None` if it needs
    /// none.
    pub fn accept_flag_required_for_promotion(&self) -> Option<Accept> {
        let readable_peer = self
            .reachable_peer()
            .filter(|peer| !peer.candidate.replica.is_unreadable);
        match (readable_peer, self.compare_data_with_peer()) {
            _ if self.replica.current.is_none() => Some(Accept::First),
            _ if self.replica.data == DataState::Inconsistent && !self.policy.is_dataless => {
                Some(Accept::Inconsistent)
            }
            (Some(_), Some(Relation::Diverged { .. } | Relation::Unrelated)) => Some(Accept::Split),
            (Some(_), _) if self.elect_primary() == Some(Election::Local) => None,
            (Some(_), _) => Some(Accept::Outdated),
            (None, _) => match self.promotion_blocker() {
                None | Some(PromotionBlocker::FailoverOff) => None,
                Some(_) => Some(Accept::Outdated),
            },
        }
    }

    /// Returns the name of the quorum for messages.
    pub fn quorum_name(&self) -> &'static str {
        match self.policy.kind {
            QuorumKind::None | QuorumKind::Operator => "node",
            kind => kind.description(),
        }
    }
}

/// The reason why a node may not become primary while its peer is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PromotionBlocker {
    /// The node has no data.
    NoData,
    /// The data is inconsistent after an unfinished resync.
    Inconsistent,
    /// The peer has continued without this node.
    Outdated,
    /// The peer holds the failover lease (the right to continue alone), which the primary has
    /// while there is no quorum, or it is unavailable.
    LeaseAtPeer,
    /// Writes that were acknowledged from memory may be missing after a crash.
    PowerCut,
    /// The peer may have continued alone without a record of it ([`View::find_doubt`]).
    ConsentNeeded,
    /// The peer may use another quorum or fence agent than this node.
    ArbiterSuspended,
    /// Flushed writes may not have been replicated (`ack = async`), so the operator must decide.
    MayLag,
    /// The operator has disabled automatic failover.
    FailoverOff,
    /// This node is a restarted secondary, and no quorum records whether the primary continued
    /// alone in the meantime.
    AwaitingPrimary,
}

/// A condition of the failover transition table, evaluated on a [`View`].
#[derive(Clone, Copy, Debug)]
pub struct Guard {
    /// The description of the condition in the generated documentation of the failover table.
    pub description: &'static str,
    /// Returns true if the condition holds.
    pub test: fn(&View) -> bool,
}

macro_rules! guards {
    ($($name:ident $text:literal $test:expr;)*) => {
        $(
            #[doc = concat!("Condition: ", $text)]
            pub const $name: Guard = Guard { description: $text, test: $test };
        )*
    };
}

fn can_replicate_from_peer(view: &View) -> bool {
    matches!(
        view.compare_data_with_peer(),
        Some(Relation::Behind | Relation::Same | Relation::Empty)
    )
}

/// Returns true if the peer is known to have newer data. An unreadable replica has no generation,
/// which compares as older, but it may be the newest copy.
fn is_superseded(view: &View) -> bool {
    !view.replica.is_unreadable && view.compare_data_with_peer() == Some(Relation::Behind)
}

fn is_peer_lost(view: &View) -> bool {
    view.presence == Presence::Lost
}

fn is_promotion_blocked_by(view: &View, blocker: PromotionBlocker) -> bool {
    is_peer_lost(view) && view.promotion_blocker() == Some(blocker)
}

fn has_restarts_left(view: &View) -> bool {
    view.restart_budget
        .failures_within(view.now, view.policy.restart_window)
        < view.policy.max_restarts
}

/// Returns true if the peer will neither send more data nor ask for permission to continue
/// without this node.
fn has_peer_stopped_sending_writes(view: &View) -> bool {
    let done = view
        .reachable_peer()
        .is_some_and(|peer_state| matches!(peer_state.state, State::Alone | State::Stop));
    !view.replication && (is_peer_lost(view) || done)
}

fn is_secondary_ready(view: &View) -> bool {
    view.in_sync && view.is_peer_ready_for_promotion()
}

fn is_peer_unhealthy(view: &View) -> bool {
    view.reachable_peer()
        .is_some_and(|peer| !peer.health.is_healthy())
}

fn is_peer_damaged(view: &View) -> bool {
    view.reachable_peer().is_some_and(|peer| peer.is_damaged)
}

fn has_peer_failed_recently(view: &View) -> bool {
    view.now < view.avoid_peer_until
}

/// Returns true if a primary with a failed component may hand over. The peer must be entirely
/// healthy, because a fault that affects both nodes is not detected on both at the same moment.
fn may_hand_over_to_healthier_peer(view: &View) -> bool {
    let is_healthy = |peer: &AdvertisedState| peer.health.is_healthy();
    view.policy.failover
        && !view.policy.is_async
        && is_secondary_ready(view)
        && view.reachable_peer().is_some_and(is_healthy)
        && view.now >= view.peer_health_unconfirmed_until
}

/// Returns true if a damaged primary should begin a switchover. It does not interrupt an operator's
/// verify or repair, which may end the damage or be rewriting the peer's copy.
fn is_damage_handover_due(view: &View) -> bool {
    let is_due = |damage: Damage| view.now >= damage.handover_at && !damage.has_peer_failed;
    view.damage.is_some_and(is_due)
        && view.health.is_storage_healthy()
        && !view.is_in_maintenance
        && !view.is_verifying
        && !is_peer_damaged(view)
        && !has_peer_failed_recently(view)
        && may_hand_over_to_healthier_peer(view)
}

guards! {
    ALWAYS "" |_| true;
    REPLACED "this server has been replaced" |view| view.replaced.is_some();
    UNAVAILABLE "a directory is unavailable" |view| view.unavailable.is_some();
    UNMOUNTED "unmounted" |view| view.unmounted.is_some();
    UNMOUNTED_FAILOVER_READY "unmounted; secondary ready, failover on" |view| {
        view.unmounted.is_some() && is_secondary_ready(view) && view.policy.failover
    };
    UNMOUNTED_PEER_NOT_READY "unmounted; secondary not ready" |view| {
        view.unmounted.is_some() && !is_secondary_ready(view)
    };
    UNMOUNTED_MAY_PROMOTE "unmounted; this node would become primary again" |view| {
        let is_next = view.elect_primary() == Some(Election::Local)
            || is_peer_lost(view) && view.may_promote_without_peer();
        view.unmounted.is_some() && is_next
    };
    DISK_FAILED "a disk has failed" |view| view.health.disk.has_failed();
    DISK_FAILED_PEER_HEALTHY "a disk has failed; secondary ready and healthy, failover on" |view| {
        view.health.disk.has_failed() && may_hand_over_to_healthier_peer(view)
    };
    DAMAGED_PEER_HEALTHY "a disk is damaged; secondary ready, healthy, undamaged and has not \
        failed, failover on, no maintenance or verify" is_damage_handover_due;
    DAMAGED_PEER_READY "a disk is damaged; peer ready, replication is not asynchronous" |view| {
        view.damage.is_some() && !view.policy.is_async && view.is_peer_ready_for_promotion()
    };
    ONLY_PEER_DAMAGED "only the peer has a damaged disk, failover on" |view| {
        is_peer_damaged(view) && view.damage.is_none() && view.policy.failover
    };
    NETWORK_FAILED_PEER_HEALTHY
        "the client network has failed; secondary ready and healthy, failover on, no maintenance"
    |view| {
        view.health.client_network.has_failed()
            && !view.is_in_maintenance
            && may_hand_over_to_healthier_peer(view)
    };
    BACKING_OFF "backing off" |view| {
        view.now < view.rejoin_at || view.now < view.backoff_until && view.serving_peer().is_none()
    };
    MAINTENANCE "the module is in maintenance" |view| view.is_in_maintenance;
    MAINTENANCE_IN_SYNC "the module is in maintenance; in sync" |view| {
        view.is_in_maintenance && view.in_sync
    };
    NO_MAINTENANCE "the module is not in maintenance" |view| !view.is_in_maintenance;
    NODE_MAINTENANCE "this node is in maintenance" |view| view.is_node_in_maintenance;
    CHECK_FAILS "a failing check suspends the service" |view| view.blocking_check.is_some();
    CHECK_FAILS_NO_MAINTENANCE "a failing check suspends the service; no maintenance" |view| {
        view.blocking_check.is_some() && !view.is_in_maintenance
    };
    COOLING_DOWN "failed too often, most recently within 30 s" View::is_cooling_down;
    HANDED_OVER "the peer handed over" |view| view.was_handed_over;
    PEER_SERVES "peer is primary, its data is the same or newer" |view| {
        view.serving_peer().is_some() && can_replicate_from_peer(view)
    };
    PEER_SERVES_SPLIT "peer is primary after a split brain that is resolved automatically" |view| {
        view.serving_peer().is_some() && view.auto_resolves_split_brain() && matches!(
            view.compare_data_with_peer(),
            Some(Relation::Diverged { .. })
        )
    };
    PEER_SERVES_OLDER "peer is primary, its data is older" |view| {
        view.serving_peer().is_some() && view.compare_data_with_peer() == Some(Relation::Ahead)
    };
    PEER_SERVES_OTHER "peer is primary, its data is incompatible" |view| {
        view.serving_peer().is_some() && !can_replicate_from_peer(view)
    };
    LOCAL_ELECTED "peer reachable, this node is elected" |view| {
        view.elect_primary() == Some(Election::Local)
    };
    PEER_ELECTED "peer reachable and elected" |view| view.elect_primary() == Some(Election::Peer);
    GIVES_ROLE_BACK "this node's takeover has failed, and the peer is elected" |view| {
        view.compare_data_with_peer() == Some(Relation::Ahead)
            && view.replica.unexposed_since.is_some()
            && view.elect_primary() == Some(Election::Peer)
    };
    CANNOT_TAKE_ROLE_BACK "the peer's takeover has failed, and this node may lack promised writes"
    |view| {
        let is_usable = view.replica.data != DataState::Inconsistent
            && !view.election_has_no_winner_for_reason(NoWinnerReason::Unusable);
        is_usable && view.has_peer_failed_takeover()
    };
    PEER_ELECTED_NOT_YIELDED "peer reachable and elected, and has not consented to this promotion"
    |view| {
        let yielded_to = view
            .reachable_peer()
            .and_then(|peer_state| peer_state.candidate.replica.yielded_to);
        view.elect_primary() == Some(Election::Peer)
            && (yielded_to.is_none() || yielded_to != view.replica.intent)
    };
    NO_LEADER_FIRST "no data on either node" |view| {
        view.election_has_no_winner_for_reason(NoWinnerReason::FirstStart)
            || view.reachable_peer().is_none()
                && view.presence != Presence::Unknown
                && view.replica.current.is_none()
    };
    NO_LEADER_SPLIT "split brain" |view| {
        view.election_has_no_winner_for_reason(NoWinnerReason::SplitBrain)
    };
    NO_LEADER_UNRELATED "unrelated data" |view| {
        view.election_has_no_winner_for_reason(NoWinnerReason::Unrelated)
    };
    NO_LEADER_UNWILLING "the node with the most complete data may not serve" |view| {
        view.election_has_no_winner_for_reason(NoWinnerReason::Unwilling)
    };
    NO_LEADER_UNUSABLE "no usable data" |view| {
        view.election_has_no_winner_for_reason(NoWinnerReason::Unusable)
    };
    PEER_UNKNOWN "peer not contacted yet" |view| {
        view.reachable_peer().is_none() && !is_peer_lost(view)
    };
    LOST_INCONSISTENT "peer lost, data inconsistent" |view| {
        is_promotion_blocked_by(view, PromotionBlocker::Inconsistent)
    };
    LOST_RESIGNED "peer lost, this node has given up the primary role under a tiebreaker" |view| {
        is_promotion_blocked_by(view, PromotionBlocker::Outdated)
            && view.policy.kind == QuorumKind::Tiebreaker
            && view.replica.role == Role::Primary
            && view.replica.yielded_to.is_none()
    };
    LOST_OUTDATED "peer lost, data outdated" |view| {
        is_promotion_blocked_by(view, PromotionBlocker::Outdated)
    };
    LOST_LEASE_AT_PEER "peer lost, it holds the failover lease" |view| {
        is_promotion_blocked_by(view, PromotionBlocker::LeaseAtPeer)
    };
    LOST_BEHIND_WITNESS "peer lost, local page cache lost, the witness has a later checkpoint"
    |view| {
        is_promotion_blocked_by(view, PromotionBlocker::PowerCut)
            && view
                .witness_record
                .as_ref()
                .is_some_and(|record| record.has_checkpoint_after(view.replica.checkpoint))
    };
    LOST_POWER_CUT "peer lost, local page cache lost" |view| {
        is_promotion_blocked_by(view, PromotionBlocker::PowerCut)
    };
    LOST_ARBITER_SUSPENDED "peer lost, the arbiter is being changed" |view| {
        is_peer_lost(view) && view.needs_suspended_arbiter()
    };
    LOST_CONSENT_NEEDED "peer lost, it may have continued unnoticed" |view| {
        is_peer_lost(view) && view.find_doubt().is_some()
    };
    DOUBTED "the peer may have continued unnoticed" |view| {
        view.doubt.is_some() && view.find_doubt().is_some()
    };
    LOST_MAY_LAG "peer lost, replication was asynchronous" |view| {
        is_promotion_blocked_by(view, PromotionBlocker::MayLag)
    };
    LOST_FAILOVER_OFF "peer lost, failover off" |view| {
        is_promotion_blocked_by(view, PromotionBlocker::FailoverOff)
    };
    LOST_SECONDARY "peer lost, restarted secondary without a quorum record" |view| {
        is_promotion_blocked_by(view, PromotionBlocker::AwaitingPrimary)
    };
    LOST_MAY_PROMOTE "peer lost, this node may be promoted" |view| {
        is_peer_lost(view) && view.may_promote_without_peer()
    };
    ALL_LOST "replication and all heartbeats lost" |view| is_peer_lost(view) && !view.replication;
    ALL_LOST_MAY_PROMOTE "replication and all heartbeats lost, this node may be promoted" |view| {
        is_peer_lost(view) && !view.replication && view.may_promote_without_peer()
    };
    IDLE_LOCAL_ELECTED "no session, peer is not primary, this node is elected" |view| {
        !view.replication
            && view.serving_peer().is_none()
            && view.elect_primary() == Some(Election::Local)
    };
    IDLE "no session, peer is reachable but not primary" |view| {
        !view.replication && view.reachable_peer().is_some() && view.serving_peer().is_none()
    };
    SUPERSEDED "peer has newer data" is_superseded;
    SUPERSEDED_DISK_UNHEALTHY "peer has newer data; a disk is suspect or has failed" |view| {
        is_superseded(view) && !view.health.disk.is_healthy()
    };
    SUPERSEDED_NOT_OVERRIDDEN "peer has newer data, and the operator has not overridden it" |view| {
        // A newer node that has stored nothing has consented, and stays ahead until the engine
        // has started.
        let has_no_rival = view.policy.is_dataless && view.serving_peer().is_none()
            || view.has_peer_failed_takeover();
        is_superseded(view) && !has_no_rival && !view.is_promotion_forced_despite_newer_peer_data()
    };
    LOSES_SPLIT "both are primary, automatic resolution selects the peer"
        View::peer_wins_split_brain;
    BOTH_SERVE "both are primary, no automatic resolution" |view| {
        let has_diverged = matches!(
            view.compare_data_with_peer(),
            Some(Relation::Diverged { .. } | Relation::Unrelated)
        );
        has_diverged && view.serving_peer().is_some() && !view.auto_resolves_split_brain()
    };
    IN_SYNC "in sync" |view| view.in_sync;
    RESTART_LEFT "restarts left" has_restarts_left;
    PAUSE_DUE "restart backoff is active" |view| {
        view.now < view.restart_budget.earliest_restart_time()
    };
    EXHAUSTED_PAUSE_DUE "failed too often, restart backoff is active" |view| {
        view.has_exhausted_restarts() && view.now < view.restart_budget.earliest_restart_time()
    };
    PEER_DONE "no session; peer is degraded, stopped or lost" has_peer_stopped_sending_writes;
    PEER_READY "secondary ready" is_secondary_ready;
    PEER_UNHEALTHY "peer suspect or failed" is_peer_unhealthy;
    ONLY_PEER_UNHEALTHY "peer suspect or failed; no failure on this node, no stop requested"
    |view| {
        is_peer_unhealthy(view)
            && view.last_failure.is_none()
            && view.unmounted.is_none()
            && view.health.worst().is_healthy()
            && !view.stop_requested
    };
    PEER_CONFIG_DIFFERS "secondary ready, but its configuration differs" |view| {
        is_secondary_ready(view) && view.peer_config_differs
    };
    GAVE_UP "stopping after a failure, not by command" |view| {
        view.last_failure.is_some() && !view.stop_requested
    };
    MAY_RETURN
        "the peer handed over, has not been in sync since, has not failed recently, \
         and would take the module back"
    |view| {
        view.was_handed_over
            && !view.stop_requested
            && view.can_hand_primary_role_back()
            && !has_peer_failed_recently(view)
    };
    RETURN_DUE
        "failed too often; the peer handed over, has not been in sync since, and would \
         take the module back"
    |view| {
        view.has_exhausted_restarts()
            && view.was_handed_over
            && !view.stop_requested
            && !is_secondary_ready(view)
            && view.can_hand_primary_role_back()
    };
    FAILOVER_READY "secondary ready, failover on" |view| {
        is_secondary_ready(view) && view.policy.failover
    };
    FAILOVER_MAY_HELP "secondary ready and has not failed recently, failover on" |view| {
        is_secondary_ready(view) && view.policy.failover && !has_peer_failed_recently(view)
    };
    EXHAUSTED_FAILOVER_MAY_HELP
        "failed too often; secondary ready and has not failed recently, failover on"
    |view| {
        view.has_exhausted_restarts()
            && is_secondary_ready(view)
            && view.policy.failover
            && !has_peer_failed_recently(view)
    };
    STOP_REQUESTED "stop requested" |view| view.stop_requested;
    HANDOVER_ABORTED "secondary not ready, no stop requested" |view| {
        !is_secondary_ready(view) && !view.stop_requested
    };
    PREFERRED_READY
        "preferred node ready, healthy, undamaged and stable, with the same \
        configuration; no verify is running; no maintenance; the failback backoff has \
        ended"
    |view| {
        let preferred = view.policy.preferred.is_some_and(|node| node != view.node);
        preferred
            && view.policy.failback
            && view.policy.failover
            && view.peer_is_stable
            && is_secondary_ready(view)
            && !view.peer_config_differs
            && !view.is_verifying
            && view.failback_delayed_until().is_none()
            && !is_peer_unhealthy(view)
            && !view.is_in_maintenance
            && !is_peer_damaged(view)
    };
    NO_DATA_PEER_UNREADABLE "no data on this node, the peer cannot read its replica" |view| {
        view.replica.current.is_none()
            && view
                .reachable_peer()
                .is_some_and(|peer| peer.candidate.replica.is_unreadable)
    };
    ACCEPT_FIRST "--accept first; no data on either node, peer is not primary" |view| {
        let nothing = view
            .compare_data_with_peer()
            .is_none_or(|relation| relation == Relation::Empty);
        view.accept == Some(Accept::First)
            && view.replica.current.is_none()
            && view.serving_peer().is_none()
            && nothing
    };
    ACCEPT_SPLIT_SERVING "--accept split; both are primary" |view| {
        let has_diverged = matches!(
            view.compare_data_with_peer(),
            Some(Relation::Diverged { .. } | Relation::Unrelated)
        );
        has_diverged && view.accept == Some(Accept::Split)
    };
    PEER_IS_PRIMARY "peer is primary" |view| view.serving_peer().is_some();
    ACCEPT_MATCHES "--accept matches the possible loss" |view| {
        let needed = view.accept_flag_required_for_promotion();
        needed.is_some() && needed != Some(Accept::First) && view.accept == needed
    };
    PEER_ABSENT "peer not reachable" |view| view.reachable_peer().is_none();
    NO_ACCEPT_NEEDED "no --accept needed" |view| {
        view.accept_flag_required_for_promotion().is_none()
    };
}
