//! Where the right to go on is while the pair is in sync: the primary's half drives it, the secondary's records and answers.

use super::{Controller, Effect, Session};
use crate::Moment;
use crate::failover::Phase;
use crate::quorum::lease::{Do, FailoverLease, Follower, LeaseEvent, LeaseMessage};
use crate::quorum::witness::WitnessRequest;
use crate::quorum::{QuorumKind, notice};

/// Both halves.
#[derive(Clone, Debug)]
pub struct Agreeing {
    epoch: u64,
    leads: Option<(Session, FailoverLease)>,
    follows: Option<(Session, Follower)>,
    /// The primary's word that was recorded last. It repeats itself faster than a busy disk flushes.
    recorded: Option<(Session, LeaseMessage)>,
    /// When the witness was last told that this node went on without its peer; none: it has nothing to hear.
    notice: Option<Moment>,
}

impl Agreeing {
    pub(super) fn new(epoch: u64) -> Agreeing {
        Agreeing {
            epoch,
            leads: None,
            follows: None,
            recorded: None,
            notice: None,
        }
    }

    /// The session that this node's half as primary is for.
    pub(super) fn session(&self) -> Option<Session> {
        self.leads.as_ref().map(|(session, _)| *session)
    }

    /// The pair is not in sync any more.
    pub(super) fn stop(&mut self) {
        self.leads = None;
    }

    /// What was to follow the record has not happened either.
    pub(super) fn right_stays(&mut self, session: Session, now: Moment) {
        self.recorded = None;
        if let Some((_, lease)) = self.leads.as_mut().filter(|(own, _)| *own == session) {
            lease.not_recorded(now);
        }
    }

    /// Whether either node can fail; none: there is no pair in sync, or this node is the secondary.
    pub fn armed(&self) -> Option<bool> {
        self.leads.as_ref().map(|(_, lease)| lease.armed())
    }

    /// They only have to agree with each other, which takes a moment.
    pub fn waits_for_peer(&self) -> bool {
        self.leads
            .as_ref()
            .is_some_and(|(_, lease)| lease.waits_for_peer())
    }

    /// Nothing waits for time but the witness' pulse.
    pub fn rests(&self) -> bool {
        self.armed() != Some(false) && self.notice.is_none()
    }
}

impl Controller {
    pub(super) fn begin_agreeing(&mut self) {
        let Some(session) = self.stored.session else {
            return;
        };
        let policy = &self.machine.view().policy;
        let lease = FailoverLease::new(
            policy.kind,
            policy.profile,
            (self.me, self.peer),
            session.0,
            self.agreeing.epoch,
            self.now,
        );
        self.agreeing.leads = Some((session, lease));
        self.agreeing.notice = None;
    }

    /// `at`: an answer of the quorum is as old as its question.
    pub(super) fn agree(&mut self, at: Moment, event: &LeaseEvent) {
        let Some((session, lease)) = &mut self.agreeing.leads else {
            return;
        };
        let todo = lease.step(at, event);
        self.effects
            .extend(effects(*session, lease.armed(), &mut todo.into_iter()));
    }

    /// In the session that it was meant for.
    pub(super) fn word(&mut self, session: Session, word: LeaseMessage) {
        if matches!(word, LeaseMessage::Given(_) | LeaseMessage::Taken(_)) {
            if self
                .agreeing
                .leads
                .as_ref()
                .is_some_and(|(own, _)| *own == session)
            {
                self.agree(self.now, &LeaseEvent::Word(word));
            }
            return;
        }
        if self
            .agreeing
            .follows
            .as_ref()
            .is_none_or(|(known, _)| *known != session)
        {
            self.agreeing.follows = Some((session, Follower::default()));
        }
        let Some((right, answer)) = self
            .agreeing
            .follows
            .as_mut()
            .and_then(|(_, follower)| follower.hear(word))
        else {
            return;
        };
        let say = Effect::Say(session, answer);
        let repeated = self.agreeing.recorded.replace((session, word)) == Some((session, word));
        let stands = self.report.in_sync
            && self.stored.session == Some(session)
            && self.stored.replica.right == right;
        self.effects.push(if repeated && stands {
            say
        } else {
            Effect::MoveRight(right, session, vec![say])
        });
    }

    /// Who went on by the peer's consent or by its own right tells the witness, so that a peer whose disk is put back in time finds out.
    pub(super) fn tell_witness(&mut self) {
        let policy = &self.machine.view().policy;
        let alone = matches!(self.machine.phase(), Phase::Alone | Phase::Returning)
            && self.stored.replica.alone;
        if !alone || policy.kind != QuorumKind::Witness {
            self.agreeing.notice = None;
            return;
        }
        if self
            .agreeing
            .notice
            .is_some_and(|at| self.now.saturating_sub(at) < policy.profile.witness_away * 4)
        {
            return;
        }
        self.agreeing.notice = Some(self.now);
        self.effects
            .extend(notice(self.me, &self.stored.replica).map(Effect::TellWitness));
    }
}

/// What comes behind a record happens only if that is on the disk.
fn effects(session: Session, armed: bool, todo: &mut dyn Iterator<Item = Do>) -> Vec<Effect> {
    let mut effects = Vec::new();
    while let Some(one) = todo.next() {
        effects.push(match one {
            // Once armed it is watched all the time.
            Do::Witness(WitnessRequest::Query) | Do::Ping if armed => continue,
            Do::Witness(WitnessRequest::Query) | Do::Ping => Effect::AskQuorum,
            Do::Witness(request) => Effect::TellWitness(request),
            Do::Say(word) => Effect::Say(session, word),
            Do::Record(right) => {
                Effect::MoveRight(right, session, self::effects(session, armed, todo))
            }
        });
    }
    effects
}
