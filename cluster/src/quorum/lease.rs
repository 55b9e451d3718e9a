//! Who survives while the witness is away. A pair that gets in sync begins with the right at the primary: the secondary
//! may not be promoted. When the quorum answers, the pair registers there and the right moves to it, so that either may
//! claim; when it is away for long, the right moves back. Each move gives up before it takes, on disk:
//!
//! ```text
//! to the quorum:    secondary confirms → witness registers → primary gives up → secondary may claim
//! to the primary:   secondary gives up → primary may go on by itself
//! ```
//! Driven by the primary's engine, over the session of the pair. Numbers tell late messages from present ones.

use super::{QuorumKind, witness};
use crate::heartbeat::Profile;
use crate::replica::{Generation, Right};
use crate::{Moment, NodeId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Between the two engines, in their session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseMessage {
    /// To the secondary: record that you may not be promoted, and say so.
    Give(u64),
    /// From the secondary: recorded.
    Given(u64),
    /// To the secondary: you may claim.
    Take(u64),
    /// From the secondary: recorded.
    Taken(u64),
}

/// What happens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseEvent {
    /// The witness answered.
    Witness(witness::Reply),
    /// The tiebreaker answered.
    Pong,
    /// The secondary said.
    Word(LeaseMessage),
    /// Time passes.
    Tick,
}

/// What to do, in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Do {
    /// Send to the witness.
    Witness(witness::WitnessRequest),
    /// Ping the tiebreaker.
    Ping,
    /// Send to the secondary.
    Say(LeaseMessage),
    /// Record this right, on disk, before what follows.
    Record(Right),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// The right is here; the quorum is looked for.
    Survivor,
    /// The secondary confirms that it claims nothing, after the witness showed this.
    Confirming { incarnation: Uuid, version: u64 },
    /// The witness is told.
    Registering { incarnation: Uuid, version: u64 },
    /// The right is at the quorum; the secondary is told until it says so.
    Arming,
    /// The right is at the quorum, and both know.
    Armed,
    /// The witness is away: the secondary gives up first.
    Disarming,
}

/// The primary's half. One for each session in sync.
#[derive(Clone, Debug)]
pub struct FailoverLease {
    kind: QuorumKind,
    profile: Profile,
    me: NodeId,
    peer: NodeId,
    generation: Generation,
    stage: Stage,
    number: u64,
    heard: Moment,
    /// The witness has recorded the pair by then.
    registered: Moment,
    asked: Option<Moment>,
    said: Option<Moment>,
    /// How long the secondary may take to say that it knows. Longer each time: of many modules on a busy machine the answers come late, and
    /// each new beginning would make them later.
    patience: Moment,
}

impl FailoverLease {
    /// The pair has just got in sync: the right is here ([`crate::replica::Identity::close_in`]). Or this daemon, the `epoch`th, has found it
    /// so: the secondary remembers the numbers of its forerunner, and takes lower ones for late messages.
    pub fn new(
        kind: QuorumKind,
        profile: Profile,
        (me, peer): (NodeId, NodeId),
        generation: Generation,
        epoch: u64,
        now: Moment,
    ) -> FailoverLease {
        FailoverLease {
            kind,
            profile,
            me,
            peer,
            generation,
            stage: Stage::Survivor,
            number: epoch << 32,
            heard: now,
            registered: now,
            asked: None,
            said: None,
            patience: profile.witness_away * 10,
        }
    }

    /// The quorum has the right and both know: either node can fail.
    pub fn armed(&self) -> bool {
        self.stage == Stage::Armed
    }

    /// It is not the quorum that is waited for: the two have to agree with each other.
    pub fn waits_for_peer(&self) -> bool {
        self.kind == QuorumKind::None
            || matches!(
                self.stage,
                Stage::Confirming { .. } | Stage::Arming | Stage::Disarming
            )
    }

    /// A [`Do::Record`] has failed, so the disk may say either: after a pause the secondary gives up, and all begins again.
    pub fn not_recorded(&mut self, now: Moment) {
        self.disarm(now, &mut Vec::new());
    }

    /// Takes in what happened at `now`; with an answer of the quorum, that may be as early as the question.
    pub fn step(&mut self, now: Moment, event: &LeaseEvent) -> Vec<Do> {
        let mut todo = Vec::new();
        match event {
            LeaseEvent::Witness(reply) => self.heard_witness(now, reply, &mut todo),
            LeaseEvent::Pong if self.kind == QuorumKind::Tiebreaker => {
                self.heard = now;
                self.quorum_answers(now, Uuid::nil(), 0, &mut todo);
            }
            LeaseEvent::Word(word) => self.heard_word(now, *word, &mut todo),
            LeaseEvent::Pong | LeaseEvent::Tick => {}
        }
        self.tick(now, &mut todo);
        todo
    }

    fn heard_witness(&mut self, now: Moment, reply: &witness::Reply, todo: &mut Vec<Do>) {
        self.heard = self.heard.max(now);
        match reply {
            witness::Reply::Known {
                incarnation,
                record,
            } => {
                let stands = |record: &witness::Record| {
                    record.generation == self.generation && record.in_sync.len() == 2
                };
                match self.stage {
                    // Asked before that.
                    Stage::Armed if now < self.registered => {}
                    // It lost its memory, or somebody wrote in it.
                    Stage::Armed if !record.as_ref().is_some_and(stands) => self.disarm(now, todo),
                    Stage::Armed => {}
                    _ => self.quorum_answers(
                        now,
                        *incarnation,
                        record.as_ref().map_or(0, |record| record.version),
                        todo,
                    ),
                }
            }
            witness::Reply::Granted { generation } if *generation == self.generation => {
                if matches!(self.stage, Stage::Registering { .. }) {
                    self.give_to_quorum(now, todo);
                }
            }
            _ => {
                if matches!(self.stage, Stage::Registering { .. }) {
                    self.stage = Stage::Survivor;
                }
            }
        }
    }

    fn quorum_answers(&mut self, now: Moment, incarnation: Uuid, version: u64, todo: &mut Vec<Do>) {
        if self.stage == Stage::Survivor {
            self.number += 1;
            self.stage = Stage::Confirming {
                incarnation,
                version,
            };
            self.say(now, LeaseMessage::Give(self.number), todo);
        }
    }

    fn heard_word(&mut self, now: Moment, word: LeaseMessage, todo: &mut Vec<Do>) {
        match (word, self.stage.clone()) {
            (
                LeaseMessage::Given(number),
                Stage::Confirming {
                    incarnation,
                    version,
                },
            ) if number == self.number => {
                if self.kind == QuorumKind::Witness {
                    self.stage = Stage::Registering {
                        incarnation,
                        version,
                    };
                    self.asked = None;
                } else {
                    self.give_to_quorum(now, todo);
                }
            }
            (LeaseMessage::Given(number), Stage::Disarming) if number == self.number => {
                todo.push(Do::Record(Right::Here));
                self.stage = Stage::Survivor;
            }
            (LeaseMessage::Taken(number), Stage::Arming) if number == self.number => {
                self.stage = Stage::Armed
            }
            _ => {}
        }
    }

    fn give_to_quorum(&mut self, now: Moment, todo: &mut Vec<Do>) {
        self.registered = now;
        todo.push(Do::Record(Right::Quorum));
        self.stage = Stage::Arming;
        self.say(now, LeaseMessage::Take(self.number), todo);
    }

    fn disarm(&mut self, now: Moment, todo: &mut Vec<Do>) {
        self.number += 1;
        self.stage = Stage::Disarming;
        self.say(now, LeaseMessage::Give(self.number), todo);
    }

    fn say(&mut self, now: Moment, word: LeaseMessage, todo: &mut Vec<Do>) {
        self.said = Some(now);
        todo.push(Do::Say(word));
    }

    fn tick(&mut self, now: Moment, todo: &mut Vec<Do>) {
        let away = now.saturating_sub(self.heard) >= self.profile.witness_away;
        match self.stage {
            Stage::Survivor if self.kind == QuorumKind::None => {
                self.quorum_answers(now, Uuid::nil(), 0, todo)
            }
            Stage::Armed | Stage::Arming if away && self.kind != QuorumKind::None => {
                self.disarm(now, todo)
            }
            // Its daemon was started anew meanwhile: it does not know what it is to take.
            Stage::Arming if now.saturating_sub(self.registered) >= self.patience => {
                self.patience *= 2;
                self.disarm(now, todo);
            }
            Stage::Registering { .. } if away => self.stage = Stage::Survivor,
            _ => {}
        }
        if self
            .said
            .is_some_and(|at| now.saturating_sub(at) >= self.profile.resend)
        {
            match self.stage {
                Stage::Confirming { .. } | Stage::Disarming => {
                    self.say(now, LeaseMessage::Give(self.number), todo)
                }
                Stage::Arming => self.say(now, LeaseMessage::Take(self.number), todo),
                _ => {}
            }
        }
        self.ask_quorum(now, todo);
    }

    fn ask_quorum(&mut self, now: Moment, todo: &mut Vec<Do>) {
        let register = matches!(self.stage, Stage::Registering { .. });
        let pause = if register {
            self.profile.resend
        } else {
            self.profile.witness_pulse
        };
        if self.asked.is_some_and(|at| now.saturating_sub(at) < pause) {
            return;
        }
        let request = match (self.kind, &self.stage) {
            (QuorumKind::None, _) => return,
            (QuorumKind::Tiebreaker, _) => Do::Ping,
            (
                QuorumKind::Witness,
                &Stage::Registering {
                    incarnation,
                    version,
                },
            ) => {
                let in_sync = vec![self.me.min(self.peer), self.me.max(self.peer)];
                let (generation, primary) = (self.generation, self.me);
                Do::Witness(witness::WitnessRequest::Register {
                    incarnation,
                    version,
                    generation,
                    primary,
                    in_sync,
                })
            }
            (QuorumKind::Witness, _) => Do::Witness(witness::WitnessRequest::Query),
        };
        self.asked = Some(now);
        todo.push(request);
    }
}

/// The secondary's half: what it records and answers. One for each session in sync, from 0.
#[derive(Clone, Copy, Debug, Default)]
pub struct Follower {
    given: u64,
}

impl Follower {
    /// The right to record, if it changes with this word, and the answer. The record is on disk before the answer leaves.
    pub fn hear(&mut self, word: LeaseMessage) -> Option<(Right, LeaseMessage)> {
        match word {
            LeaseMessage::Give(number) if number >= self.given => {
                self.given = number;
                Some((Right::Peer, LeaseMessage::Given(number)))
            }
            // Only of the latest giving: one that comes late would arm what has been disarmed since.
            LeaseMessage::Take(number) if number == self.given => {
                Some((Right::Quorum, LeaseMessage::Taken(number)))
            }
            _ => None,
        }
    }
}
