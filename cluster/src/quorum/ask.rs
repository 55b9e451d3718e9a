//! One question: may this node begin the generation it has recorded as its intent? Asked by an engine that lost its
//! secondary (it holds all replies meanwhile) and by the daemon for every start as primary.
//!
//! The peer's consent is best. Where the peer does not answer, whom the right to go on was given to decides.
//!
//! Whether this node lets the peer go on without it. A yes is for good: it is on this node's disk before it is said.

use super::fence::{FenceQuery, FenceWait, Requirement, requirement};
use super::{QuorumKind, witness};
use crate::heartbeat::Profile;
use crate::replica::{
    Candidate, Data, Generation, Leader, Relation, Replica, Right, elect, relation,
};
use crate::{Moment, NodeId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// What comes back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AskEvent {
    /// The peer's answer about `next`.
    Peer(Generation, Answer),
    Witness(witness::Reply),
    /// The tiebreaker answered a ping that was sent for this question.
    Pong,
    /// The other node beats.
    Lives,
    /// The response to [`AskSend::Fence`] if the peer is fenced.
    Fenced,
    /// Time passes.
    Tick,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AskSend {
    /// To the peer, on every network.
    Peer(PeerQuestion),
    Witness(witness::WitnessRequest),
    /// A ping to the tiebreaker.
    Ping,
    /// A query to the fencing state of this node.
    Fence(FenceQuery),
}

/// By whom it was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Granter {
    /// The peer has recorded itself as outdated.
    Peer,
    /// The witness has recorded it.
    Witness,
    /// The tiebreaker answers.
    Tiebreaker,
    /// There is no quorum.
    Nobody,
    /// There is no quorum, and the peer has been fenced.
    Fence,
    /// The right was here already.
    Own,
}

/// The end of the question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeadDecision {
    /// Begin it.
    Granted {
        /// Who says so.
        by: Granter,
        /// Given up by the peer for it: to be remembered as past ([`crate::replica::Identity::begin`]).
        superseded: Vec<Generation>,
    },
    /// Another history has won: this node's data is outdated.
    Refused {
        /// In the operator's words.
        reason: &'static str,
    },
}

/// Who reaches the tiebreaker reaches a peer that lives within this: a connection's first packet is repeated after a second.
const REACHED: Moment = Moment::from_millis(1_500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Heard {
    Nothing,
    Granted,
    Refused(Moment),
}

/// What one who went on by the peer's consent or by its own right tells the witness until that grants it: then a peer whose
/// disk is put back in time finds out.
pub fn notice(by: NodeId, replica: &Replica) -> Option<witness::WitnessRequest> {
    let next = replica.current?;
    Some(witness::WitnessRequest::Claim {
        by,
        lineage: replica.lineage(),
        next,
    })
}

/// The question, until it is answered.
#[derive(Clone, Debug)]
pub struct LeadRequest {
    kind: QuorumKind,
    profile: Profile,
    question: PeerQuestion,
    since: Moment,
    sent: Option<Moment>,
    asked_quorum: Option<Moment>,
    /// A no of the peer that may pass, and when it came.
    not_now: Option<Moment>,
    peer: Option<LeadDecision>,
    quorum: Heard,
    /// The first and the last answer of the tiebreaker, without a gap between.
    pongs: Option<(Moment, Moment)>,
    /// The other node has been heard since the question began.
    lives: bool,
    /// The peer may have been lost long ago: this process did not run for a while, or nobody has measured its silence.
    late: bool,
    /// `None` unless fencing takes the place of a quorum.
    fence: Option<FenceWait>,
}

impl LeadRequest {
    /// `question.from.replica.intent` is on disk and is `question.next`. `late`: the peer may have been lost long ago.
    pub fn new(
        kind: QuorumKind,
        profile: Profile,
        question: PeerQuestion,
        now: Moment,
        late: bool,
    ) -> LeadRequest {
        LeadRequest {
            kind,
            profile,
            question,
            since: now,
            sent: None,
            asked_quorum: None,
            not_now: None,
            peer: None,
            quorum: Heard::Nothing,
            pongs: None,
            lives: false,
            late,
            fence: None,
        }
    }

    /// Makes a request without a quorum depend on fencing. `delay` is this node's fencing delay,
    /// and `since_contact` a lower bound of the time since the last contact with the peer.
    pub fn with_fencing(mut self, delay: Duration, since_contact: Duration) -> LeadRequest {
        self.fence = Some(FenceWait::new(delay, since_contact, self.since));
        self
    }

    /// The same question from the beginning, and late: that others have not answered meanwhile means nothing.
    pub fn anew_and_late(&self, now: Moment) -> LeadRequest {
        LeadRequest {
            fence: self.fence.map(|fence| fence.resumed(now)),
            ..LeadRequest::new(self.kind, self.profile, self.question.clone(), now, true)
        }
    }

    /// What is asked for.
    pub fn next(&self) -> Generation {
        self.question.next
    }

    /// Since when.
    pub fn since(&self) -> Moment {
        self.since
    }

    /// The peer lives and says no for now.
    pub fn peer_says_no(&self, now: Moment) -> bool {
        self.not_now
            .is_some_and(|at| now.saturating_sub(at) < self.profile.promote)
    }

    /// Takes in what happened; tells what to send, and the end if there is one.
    pub fn step(&mut self, now: Moment, event: AskEvent) -> (Vec<AskSend>, Option<LeadDecision>) {
        match event {
            AskEvent::Peer(next, answer) if next == self.question.next => {
                self.heard_peer(now, answer)
            }
            AskEvent::Witness(reply) => self.heard_witness(now, &reply),
            AskEvent::Pong => self.heard_tiebreaker(now),
            AskEvent::Lives => {
                self.lives = true;
                if let Some(fence) = &mut self.fence {
                    fence.peer_reachable(now, &self.profile);
                }
            }
            AskEvent::Fenced => self.fence.iter_mut().for_each(FenceWait::peer_fenced),
            AskEvent::Peer(..) | AskEvent::Tick => {}
        }
        let verdict = self.verdict(now);
        let send = if verdict.is_some() {
            Vec::new()
        } else {
            self.send(now)
        };
        (send, verdict)
    }

    fn heard_peer(&mut self, now: Moment, answer: Answer) {
        match answer {
            Answer::Yes { abandoned } => {
                self.peer = Some(LeadDecision::Granted {
                    by: Granter::Peer,
                    superseded: abandoned,
                })
            }
            Answer::No(LeadRefusal::Newer) => {
                self.peer = Some(LeadDecision::Refused {
                    reason: "the other node has gone on with newer data",
                })
            }
            Answer::No(LeadRefusal::Serving | LeadRefusal::Leads | LeadRefusal::Parted) => {
                self.not_now = Some(now);
                if let Some(fence) = &mut self.fence {
                    fence.peer_refused(now);
                }
            }
        }
    }

    fn heard_witness(&mut self, now: Moment, reply: &witness::Reply) {
        match reply {
            witness::Reply::Granted { generation } if *generation == self.question.next => {
                self.quorum = Heard::Granted
            }
            witness::Reply::Refused { .. } if self.quorum == Heard::Nothing => {
                self.quorum = Heard::Refused(now)
            }
            // A blank one cannot tell; a query's answer tells nothing.
            _ => {}
        }
    }

    fn heard_tiebreaker(&mut self, now: Moment) {
        let gone = |last: Moment| now.saturating_sub(last) >= self.profile.promote;
        self.pongs = match self.pongs {
            Some((first, last)) if !gone(last) => Some((first, now)),
            _ => Some((now, now)),
        };
    }

    /// A tiebreaker does not know whom it answered before. One who was cut off from it, or did not run, may have been
    /// passed over: as soon as it reaches the tiebreaker it reaches a peer that lives, too, and waits for what that says.
    fn tiebreaker_decides(&self, now: Moment) -> bool {
        let Profile {
            pulse,
            degrade,
            promote,
            patience,
            ..
        } = self.profile;
        let Some((first, last)) = self.pongs else {
            return false;
        };
        let serving = self.question.from.serving;
        let settled = if serving { Moment::ZERO } else { pulse * 5 };
        // A primary: before the peer may ask. Another one: its first question.
        let in_time = if serving {
            promote.saturating_sub(degrade)
        } else {
            patience + settled
        };
        let late = self.late || first.saturating_sub(self.since) > in_time;
        // It has answered all that time, and not once.
        let answers =
            last.saturating_sub(first) >= if late { promote.max(REACHED) } else { settled };
        let peer_lives = self.lives && !serving;
        answers && (!peer_lives || now.saturating_sub(self.since) >= promote * 2)
    }

    fn right(&self) -> Right {
        self.question.from.replica.right
    }

    /// Without a memory of its own, a disk that was put back in time would start with what it was then.
    fn own_right_counts(&self) -> bool {
        self.right() == Right::Here
            && !(self.question.from.replica.rebooted && self.kind.remembers())
    }

    fn verdict(&self, now: Moment) -> Option<LeadDecision> {
        if self.peer.is_some() {
            return self.peer.clone();
        }
        let granted = |by| {
            Some(LeadDecision::Granted {
                by,
                superseded: Vec::new(),
            })
        };
        if self.own_right_counts() {
            return granted(Granter::Own);
        }
        // One who serves goes by the quorum even if the peer objects; one who does not waits for a peer that lives.
        if self.right() == Right::Peer || self.peer_says_no(now) && !self.question.from.serving {
            return None;
        }
        let patient = now.saturating_sub(self.since) >= self.profile.patience;
        match (self.kind, self.quorum) {
            (QuorumKind::Witness, Heard::Granted) => granted(Granter::Witness),
            // The claim that won may be one that the peer gives up: its answer would say so.
            (QuorumKind::Witness, Heard::Refused(at))
                if now.saturating_sub(at) >= self.profile.patience =>
            {
                Some(LeadDecision::Refused {
                    reason: "the quorum has granted another generation",
                })
            }
            (QuorumKind::Tiebreaker, _) if patient && self.tiebreaker_decides(now) => {
                granted(Granter::Tiebreaker)
            }
            (QuorumKind::None, _) if patient && !self.peer_says_no(now) => match self.fence {
                None => granted(Granter::Nobody),
                Some(fence) if fence.is_fenced() => granted(Granter::Fence),
                Some(_) => None,
            },
            _ => None,
        }
    }

    fn send(&mut self, now: Moment) -> Vec<AskSend> {
        let due =
            |at: Option<Moment>| at.is_none_or(|at| now.saturating_sub(at) >= self.profile.resend);
        let (ask_peer, ask_quorum) = (
            due(self.sent),
            due(self.asked_quorum) && self.may_ask_quorum(now),
        );
        let mut send = Vec::new();
        if ask_peer {
            self.sent = Some(now);
            send.push(AskSend::Peer(self.question.clone()));
        }
        if ask_quorum {
            self.asked_quorum = Some(now);
            match self.kind {
                QuorumKind::None => send.extend(self.fence_query(now).map(AskSend::Fence)),
                QuorumKind::Tiebreaker => send.push(AskSend::Ping),
                QuorumKind::Witness => {
                    let Candidate { node, replica, .. } = &self.question.from;
                    let lineage = replica
                        .lineage()
                        .into_iter()
                        .chain(replica.tried.iter().copied())
                        .collect();
                    send.push(AskSend::Witness(witness::WitnessRequest::Claim {
                        by: *node,
                        lineage,
                        next: self.question.next,
                    }));
                }
            }
        }
        send
    }

    fn fence_query(&self, now: Moment) -> Option<FenceQuery> {
        let from = &self.question.from;
        let fence = self.fence?;
        (requirement(&from.replica) == Requirement::Fence)
            .then(|| fence.query(now, &self.profile, from.serving))
    }

    /// A claim cannot be taken back, so one who does not serve asks the peer first; one who holds replies asks both.
    fn may_ask_quorum(&self, now: Moment) -> bool {
        let patient = now.saturating_sub(self.since) >= self.profile.patience;
        self.right() != Right::Peer
            && (self.question.from.serving || patient && !self.peer_says_no(now))
    }
}

/// What the peer is asked, over every network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerQuestion {
    /// Who asks, as it is now.
    pub from: Candidate,
    /// What it wants to begin.
    pub next: Generation,
}

/// What the peer is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// This node is outdated from here on. It had asked for these generations itself; whoever grants them later grants
    /// nothing.
    Yes {
        /// Given up.
        abandoned: Vec<Generation>,
    },
    No(LeadRefusal),
}

/// Why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeadRefusal {
    /// This node has newer data: the peer's is outdated, for good.
    Newer,
    /// This node serves.
    Serving,
    /// This node leads as soon as it can.
    Leads,
    /// Histories that parted, or never met.
    Parted,
}

/// Decides. With every yes, also a repeated one, the caller calls [`crate::replica::Identity::yield_to`], stores it, stops acknowledging what the peer's
/// session sends, and only then answers.
pub fn consent(me: &Candidate, question: &PeerQuestion, resolves: bool) -> Answer {
    let yes = || Answer::Yes {
        abandoned: me.replica.attempts(),
    };
    let peer = &question.from;
    // Said before. That a generation is known proves nothing: it may be known as given up, or have been left since.
    if me.replica.yielded_to == Some(question.next) {
        return yes();
    }
    match relation(&me.replica, &peer.replica) {
        Relation::Ahead => Answer::No(LeadRefusal::Newer),
        _ if me.serving => Answer::No(LeadRefusal::Serving),
        Relation::Same if peer.serving => yes(),
        Relation::Behind | Relation::Empty => yes(),
        Relation::Unrelated => Answer::No(LeadRefusal::Parted),
        // Half a copy stands in nobody's way.
        Relation::Same | Relation::Parted { .. } if me.replica.data == Data::Inconsistent => yes(),
        Relation::Parted { .. } if resolves && peer.serving => yes(),
        Relation::Same | Relation::Parted { .. } => match elect(me, peer, resolves) {
            Leader::Peer => yes(),
            Leader::Me => Answer::No(LeadRefusal::Leads),
            Leader::Nobody(_) => Answer::No(LeadRefusal::Parted),
        },
    }
}
