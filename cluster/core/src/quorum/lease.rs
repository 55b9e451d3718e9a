//! The failover lease, which determines the node that may continue while the quorum is unreachable.
//!
//! When a pair gets in sync, the primary holds the lease and the secondary may not be promoted.
//! Once the quorum responds, the pair registers with it and the lease moves there, so that either
//! node may claim it. If the quorum is unreachable for too long, the lease returns to the primary.
//! In each transfer, the release is durable before the acquisition:
//!
//! ```text
//! to the quorum:   secondary confirms → witness registers → primary releases → secondary may claim
//! to the primary:  secondary releases → primary may continue without a grant
//! ```
//!
//! While the arbiter is being changed, the lease is *pinned* to the primary, so that neither node
//! needs an arbiter. It is also pinned while writes to the quorum fail, and always with
//! [`QuorumKind::Operator`].
//!
//! The primary drives the protocol, within one replication session. Round numbers distinguish
//! delayed messages from current ones.

use super::{QuorumKind, witness};
use crate::heartbeat::Profile;
use crate::replica::{Generation, LeaseHolder, Replica};
use crate::{Moment, NodeId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// A message that transfers the failover lease between the two nodes within one replication
/// session. Each contains a round number, by which delayed messages are recognised.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseMessage {
    /// From the primary: the secondary must record that it may not be promoted, and confirm.
    Give(u64),
    /// From the secondary: it has recorded that it may not be promoted, as `Give` requested.
    Given(u64),
    /// From the primary: the secondary may now claim the failover lease from the quorum.
    Take(u64),
    /// From the secondary: it has recorded that it may claim the failover lease, as `Take` allowed.
    Taken(u64),
}

/// An input to the primary's lease state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseEvent {
    /// The witness has replied.
    Witness(witness::Reply),
    /// The tiebreaker has responded to a ping.
    Pong,
    /// A message from the secondary has arrived.
    Message(LeaseMessage),
    /// Time has advanced.
    Tick,
}

/// An action for the caller. Actions must be performed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseAction {
    /// Send the request to the witness.
    Witness(witness::WitnessRequest),
    /// Ping the tiebreaker.
    Ping,
    /// Send the message to the secondary.
    Send(LeaseMessage),
    /// Durably record the lease holder before performing any later action.
    Record(LeaseHolder),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// The primary holds the lease and is polling the quorum.
    HeldByPrimary,
    /// Waiting for the secondary to confirm that it makes no claim to the failover lease, after the
    /// witness reported this storage ID (`incarnation`) and record version.
    Confirming { incarnation: Uuid, version: u64 },
    /// The pair is being registered with the witness.
    Registering { incarnation: Uuid, version: u64 },
    /// The quorum holds the lease. `LeaseMessage::Take` is repeated until the secondary confirms
    /// that it may claim the lease.
    Arming,
    /// The quorum holds the lease, and both nodes have recorded that.
    Armed,
    /// The lease is returning from the quorum to the primary. The secondary must first confirm that
    /// it will not claim the lease.
    Disarming,
}

/// The primary's side of the lease protocol. There is one instance for each in-sync session.
#[derive(Clone, Debug)]
pub struct FailoverLease {
    kind: QuorumKind,
    profile: Profile,
    local: NodeId,
    peer: NodeId,
    generation: Generation,
    stage: Stage,
    round: u64,
    quorum_seen_at: Moment,
    /// The time at or before which this pair of nodes registered with the witness. Replies to
    /// queries sent before this time are out of date.
    registered_at: Moment,
    quorum_queried_at: Option<Moment>,
    message_sent_at: Option<Moment>,
    /// The time allowed for the secondary to confirm `Take`. It doubles on every expiry, because
    /// responses are slow on a busy machine with many modules and each restart of the protocol
    /// would add load.
    arming_timeout: Moment,
    /// True if the lease must stay at the primary.
    is_pinned: bool,
}

impl FailoverLease {
    /// Creates the state for a pair that has just got in sync, with the lease at the primary
    /// ([`crate::replica::Identity::begin_mirroring`]), or that a restarted daemon has found in
    /// sync.
    ///
    /// `epoch` counts the daemon's starts and forms the high bits of the round number. The
    /// secondary remembers the previous daemon's round numbers and would discard lower ones as
    /// delayed.
    pub fn new(
        kind: QuorumKind,
        profile: Profile,
        (local, peer): (NodeId, NodeId),
        generation: Generation,
        epoch: u64,
        now: Moment,
    ) -> FailoverLease {
        FailoverLease {
            kind,
            profile,
            local,
            peer,
            generation,
            stage: Stage::HeldByPrimary,
            round: epoch << 32,
            quorum_seen_at: now,
            registered_at: now,
            quorum_queried_at: None,
            message_sent_at: None,
            arming_timeout: profile.witness_timeout * 10,
            is_pinned: false,
        }
    }

    /// Moves the lease to the primary and keeps it there, or lets it return to the quorum.
    pub fn set_pinned(&mut self, now: Moment, is_pinned: bool) -> Vec<LeaseAction> {
        let mut actions = Vec::new();
        // This is needed in every stage: after a daemon restart, the stored holder is unknown.
        if is_pinned && !self.is_pinned {
            self.begin_returning_lease_to_primary(now, &mut actions);
        }
        self.is_pinned = is_pinned;
        actions
    }

    /// Returns true if the quorum holds the lease and both nodes have recorded that, so that the
    /// service can continue whichever node fails.
    pub fn can_survive_either_node_failing(&self) -> bool {
        self.stage == Stage::Armed
    }

    /// Returns true if the lease is where it stays while nothing fails.
    pub fn is_settled(&self) -> bool {
        match self.kind {
            QuorumKind::Operator => self.stage == Stage::HeldByPrimary,
            _ => self.stage == Stage::Armed,
        }
    }

    /// Returns true if a transfer is in progress, as opposed to waiting for an unreachable quorum.
    /// A registration counts, because it is abandoned once the quorum is unreachable.
    pub fn is_transfer_in_progress(&self) -> bool {
        self.kind == QuorumKind::None
            || matches!(
                self.stage,
                Stage::Confirming { .. }
                    | Stage::Registering { .. }
                    | Stage::Arming
                    | Stage::Disarming
            )
    }

    /// Handles a failure to store the lease holder ([`LeaseAction::Record`]), after which the disk
    /// may name either the old or the new holder. After a delay, the secondary is made to give up
    /// its right to claim the lease, and the lease transfer starts again.
    pub fn retry_transfer_after_disk_write_failure(&mut self, now: Moment) {
        self.begin_returning_lease_to_primary(now, &mut Vec::new());
    }

    /// Handles a restart of the secondary's daemon, which has forgotten the round number and would
    /// ignore `Take`. A transfer to the quorum starts again, without waiting for its timeout.
    pub fn retry_transfer_after_peer_restart(&mut self, now: Moment) {
        if matches!(
            self.stage,
            Stage::Confirming { .. } | Stage::Registering { .. } | Stage::Arming
        ) {
            self.begin_returning_lease_to_primary(now, &mut Vec::new());
        }
    }

    /// Processes an event and returns the actions. For a response from the quorum, the caller may
    /// pass the time at which it sent the request as `now`.
    pub fn handle_event(&mut self, now: Moment, event: &LeaseEvent) -> Vec<LeaseAction> {
        let mut actions = Vec::new();
        match event {
            LeaseEvent::Witness(reply) => self.on_witness_reply(now, reply, &mut actions),
            LeaseEvent::Pong if self.kind == QuorumKind::Tiebreaker => {
                self.quorum_seen_at = now;
                self.on_quorum_reachable(now, Uuid::nil(), 0, &mut actions);
            }
            LeaseEvent::Message(message) => self.on_peer_message(now, *message, &mut actions),
            LeaseEvent::Pong | LeaseEvent::Tick => {}
        }
        self.handle_timers(now, &mut actions);
        actions
    }

    fn on_witness_reply(
        &mut self,
        now: Moment,
        reply: &witness::Reply,
        actions: &mut Vec<LeaseAction>,
    ) {
        self.quorum_seen_at = self.quorum_seen_at.max(now);
        match reply {
            witness::Reply::Known {
                incarnation,
                record,
            } => {
                let is_current = |record: &witness::Record| {
                    record.generation == self.generation && record.in_sync.len() == 2
                };
                match self.stage {
                    // Ignore a stale reply, whose query was sent before the pair registered with
                    // the witness.
                    Stage::Armed if now < self.registered_at => {}
                    // The witness has lost its records, or the record was modified by another
                    // party.
                    Stage::Armed if !record.as_ref().is_some_and(is_current) => {
                        self.begin_returning_lease_to_primary(now, actions)
                    }
                    Stage::Armed => {}
                    _ => self.on_quorum_reachable(
                        now,
                        *incarnation,
                        record.as_ref().map_or(0, |record| record.version),
                        actions,
                    ),
                }
            }
            witness::Reply::Granted { generation } if *generation == self.generation => {
                if matches!(self.stage, Stage::Registering { .. }) {
                    self.transfer_lease_to_quorum(now, actions);
                }
            }
            _ => {
                if matches!(self.stage, Stage::Registering { .. }) {
                    self.stage = Stage::HeldByPrimary;
                }
            }
        }
    }

    fn on_quorum_reachable(
        &mut self,
        now: Moment,
        incarnation: Uuid,
        version: u64,
        actions: &mut Vec<LeaseAction>,
    ) {
        if self.stage == Stage::HeldByPrimary && !self.is_pinned {
            self.round += 1;
            self.stage = Stage::Confirming {
                incarnation,
                version,
            };
            self.send_to_peer(now, LeaseMessage::Give(self.round), actions);
        }
    }

    fn on_peer_message(
        &mut self,
        now: Moment,
        message: LeaseMessage,
        actions: &mut Vec<LeaseAction>,
    ) {
        match (message, self.stage.clone()) {
            (
                LeaseMessage::Given(round),
                Stage::Confirming {
                    incarnation,
                    version,
                },
            ) if round == self.round => {
                if self.kind == QuorumKind::Witness {
                    self.stage = Stage::Registering {
                        incarnation,
                        version,
                    };
                    self.quorum_queried_at = None;
                } else {
                    self.transfer_lease_to_quorum(now, actions);
                }
            }
            (LeaseMessage::Given(round), Stage::Disarming) if round == self.round => {
                actions.push(LeaseAction::Record(LeaseHolder::Here));
                self.stage = Stage::HeldByPrimary;
            }
            (LeaseMessage::Taken(round), Stage::Arming) if round == self.round => {
                self.stage = Stage::Armed
            }
            _ => {}
        }
    }

    fn transfer_lease_to_quorum(&mut self, now: Moment, actions: &mut Vec<LeaseAction>) {
        self.registered_at = now;
        actions.push(LeaseAction::Record(LeaseHolder::Quorum));
        self.stage = Stage::Arming;
        self.send_to_peer(now, LeaseMessage::Take(self.round), actions);
    }

    fn begin_returning_lease_to_primary(&mut self, now: Moment, actions: &mut Vec<LeaseAction>) {
        self.round += 1;
        self.stage = Stage::Disarming;
        self.send_to_peer(now, LeaseMessage::Give(self.round), actions);
    }

    fn send_to_peer(&mut self, now: Moment, message: LeaseMessage, actions: &mut Vec<LeaseAction>) {
        self.message_sent_at = Some(now);
        actions.push(LeaseAction::Send(message));
    }

    fn handle_timers(&mut self, now: Moment, actions: &mut Vec<LeaseAction>) {
        let quorum_unreachable =
            now.saturating_sub(self.quorum_seen_at) >= self.profile.witness_timeout;
        match self.stage {
            Stage::HeldByPrimary if self.kind == QuorumKind::None => {
                self.on_quorum_reachable(now, Uuid::nil(), 0, actions)
            }
            Stage::Armed | Stage::Arming if quorum_unreachable && self.kind != QuorumKind::None => {
                self.begin_returning_lease_to_primary(now, actions)
            }
            // The secondary's daemon may have restarted and forgotten the round number, so restart
            // the lease transfer with a new one.
            Stage::Arming if now.saturating_sub(self.registered_at) >= self.arming_timeout => {
                self.arming_timeout *= 2;
                self.begin_returning_lease_to_primary(now, actions);
            }
            Stage::Registering { .. } if quorum_unreachable => self.stage = Stage::HeldByPrimary,
            _ => {}
        }
        if self
            .message_sent_at
            .is_some_and(|at| now.saturating_sub(at) >= self.profile.resend)
        {
            match self.stage {
                Stage::Confirming { .. } | Stage::Disarming => {
                    self.send_to_peer(now, LeaseMessage::Give(self.round), actions)
                }
                Stage::Arming => self.send_to_peer(now, LeaseMessage::Take(self.round), actions),
                _ => {}
            }
        }
        self.poll_quorum(now, actions);
    }

    fn poll_quorum(&mut self, now: Moment, actions: &mut Vec<LeaseAction>) {
        let register = matches!(self.stage, Stage::Registering { .. });
        let interval = if register {
            self.profile.resend
        } else {
            self.profile.witness_poll_interval
        };
        if self
            .quorum_queried_at
            .is_some_and(|at| now.saturating_sub(at) < interval)
        {
            return;
        }
        let request = match (self.kind, &self.stage) {
            (QuorumKind::None | QuorumKind::Operator, _) => return,
            (QuorumKind::Tiebreaker, _) => LeaseAction::Ping,
            (
                QuorumKind::Witness,
                &Stage::Registering {
                    incarnation,
                    version,
                },
            ) => {
                let in_sync = vec![self.local.min(self.peer), self.local.max(self.peer)];
                let (generation, primary) = (self.generation, self.local);
                LeaseAction::Witness(witness::WitnessRequest::Register {
                    incarnation,
                    version,
                    generation,
                    primary,
                    in_sync,
                })
            }
            (QuorumKind::Witness, _) => LeaseAction::Witness(witness::WitnessRequest::Query),
        };
        self.quorum_queried_at = Some(now);
        actions.push(request);
    }
}

/// Returns true if `local` may start using an arbiter on which both nodes now agree. `peer` must
/// have been obtained from the peer after it switched to that arbiter.
///
/// The new arbiter does not know what the previous one has granted. A node that may still claim the
/// lease must therefore make sure that the peer has not claimed it already.
pub fn may_adopt_new_arbiter(local: &Replica, peer: &Replica) -> bool {
    let has_peer_not_claimed =
        !peer.is_unreadable && peer.current == local.current && peer.intent.is_none();
    !local.is_unreadable && (local.lease_holder != LeaseHolder::Quorum || has_peer_not_claimed)
}

/// The secondary's side of the lease protocol. There is one instance for each in-sync session,
/// starting at round 0.
#[derive(Clone, Copy, Debug, Default)]
pub struct SecondaryLease {
    released_round: u64,
}

impl SecondaryLease {
    /// Handles a message from the primary. Returns the lease holder to record and the response, or
    /// `None` if the message is ignored. The record must be durable before the response is sent.
    pub fn handle_message(&mut self, message: LeaseMessage) -> Option<(LeaseHolder, LeaseMessage)> {
        match message {
            LeaseMessage::Give(number) if number >= self.released_round => {
                self.released_round = number;
                Some((LeaseHolder::Peer, LeaseMessage::Given(number)))
            }
            // Accept only the latest round number. A delayed `Take` would let the secondary claim a
            // lease that has since returned to the primary.
            LeaseMessage::Take(number) if number == self.released_round => {
                Some((LeaseHolder::Quorum, LeaseMessage::Taken(number)))
            }
            _ => None,
        }
    }
}
