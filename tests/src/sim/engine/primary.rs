//! The primary's half: alone, resyncing, a mirror, holding replies.

use super::{Frame, Part, World};
use crate::sim::log::name;
use crate::sim::queue::Body;
use cluster::Moment;
use cluster::controller::{Cause, Input, Report};
use cluster::quorum::{AskEvent, LeadDecision, LeadRequest, PeerQuestion};
use cluster::replica::{Candidate, Generation};
use cluster::replica::{Identity, Side};
use std::rc::Rc;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum Mode {
    /// No session; acknowledges alone.
    Alone,
    /// Resyncs; acknowledges alone.
    Syncing,
    /// Replies wait for the secondary; it has not yet said that it has everything.
    Closing,
    /// In sync.
    Mirror,
    /// The secondary is lost: replies are held, and the question is out.
    Holding,
    /// Another history has won.
    Refused,
}

/// An operation that is not acknowledged yet.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim) struct Pending {
    pub op: u32,
    pub fsync: bool,
    /// The application has its answer already.
    pub ahead: bool,
}

#[derive(Clone, Debug)]
pub(in crate::sim) struct Primary {
    pub mode: Mode,
    pub pending: Vec<Pending>,
    /// Answered ahead of the secondary: promised with the next flush that is answered, or an end in order.
    unflushed: Vec<u32>,
    pub sealing: bool,
    leaving: bool,
    ask: Option<LeadRequest>,
    /// Why the secondary is gone.
    lost: String,
    ending: Option<Cause>,
    connecting: u32,
    /// None: at once.
    pub connected_at: Option<Moment>,
}

impl Default for Primary {
    fn default() -> Primary {
        Primary {
            mode: Mode::Alone,
            pending: Vec::new(),
            unflushed: Vec::new(),
            sealing: false,
            leaving: false,
            ask: None,
            lost: String::new(),
            ending: None,
            connecting: 0,
            connected_at: None,
        }
    }
}

impl Primary {
    pub fn report(&self, report: Report) -> Report {
        let holding = (self.mode == Mode::Holding).then(|| self.lost.clone());
        let alone = report.serving && self.alone();
        Report {
            alone,
            holding,
            ending: self.ending,
            reason: self.lost.clone(),
            ..report
        }
    }

    /// Another history goes on.
    pub fn gives_up(&mut self) {
        (self.ask, self.mode) = (None, Mode::Refused);
    }

    pub fn in_sync(&self) -> bool {
        self.mode == Mode::Mirror
    }

    pub fn alone(&self) -> bool {
        matches!(self.mode, Mode::Alone | Mode::Syncing | Mode::Closing)
    }
}

impl World {
    pub(in crate::sim) fn primary(&mut self, node: usize) -> Option<&mut Primary> {
        match self.hosts[node]
            .engine
            .as_mut()
            .map(|engine| &mut engine.part)
        {
            Some(Part::Primary(primary)) => Some(primary),
            _ => None,
        }
    }

    pub(super) fn submit(&mut self, node: usize, op: u32, fsync: bool) {
        let ahead = self.config.ahead && !fsync;
        let Some(primary) = self.primary(node) else {
            return;
        };
        let mode = primary.mode;
        let ahead = ahead && matches!(mode, Mode::Closing | Mode::Mirror | Mode::Holding);
        primary.unflushed.extend(ahead.then_some(op));
        match mode {
            Mode::Closing | Mode::Mirror | Mode::Holding | Mode::Refused => {
                primary.pending.push(Pending { op, fsync, ahead })
            }
            Mode::Alone | Mode::Syncing => {}
        }
        match mode {
            Mode::Alone => self.acknowledge(node, op, fsync),
            Mode::Syncing => {
                self.acknowledge(node, op, fsync);
                self.say(node, Frame::Op { op, fsync });
            }
            Mode::Closing | Mode::Mirror => self.say(node, Frame::Op { op, fsync }),
            Mode::Holding if self.bad.acks_before_grant => self.release(node),
            Mode::Holding | Mode::Refused => {}
        }
    }

    /// What was answered ahead before operation `before` must be in the history that wins from now on.
    pub(super) fn promise(&mut self, node: usize, before: u32) {
        let Some(primary) = self.primary(node) else {
            return;
        };
        for op in primary
            .unflushed
            .extract_if(.., |op| *op < before)
            .collect::<Vec<_>>()
        {
            self.acknowledge(node, op, false);
        }
    }

    pub(super) fn primary_tick(&mut self, node: usize, now: Moment) {
        let profile = self.config.policy.profile;
        self.engine_asks(node, AskEvent::Tick);
        let Some(primary) = self.primary(node) else {
            return;
        };
        let held = primary
            .ask
            .as_ref()
            .is_some_and(|ask| now.saturating_sub(ask.since()) >= profile.hold);
        if held && primary.ending.is_none() {
            primary.ending = Some(Cause::Unanswered);
            self.tell(node);
        }
        self.try_seal(node);
        self.connect(node, now);
    }

    fn connect(&mut self, node: usize, now: Moment) {
        let (resend, network) = (self.config.policy.profile.resend, self.best_network());
        let session = self.sessions + 1;
        let Some(primary) = self.primary(node) else {
            return;
        };
        let due = primary
            .connected_at
            .is_none_or(|at| now.saturating_sub(at) >= resend);
        if primary.mode == Mode::Alone && !primary.sealing && due {
            (primary.connecting, primary.connected_at) = (session, Some(now));
            self.sessions = session;
            self.send(node, 1 - node, network, Body::Connect { session });
        }
    }

    pub(super) fn hear_accept(&mut self, node: usize, session: u32) {
        let fits = self.primary(node).is_some_and(|primary| {
            primary.mode == Mode::Alone
                && !primary.sealing
                && std::mem::take(&mut primary.connecting) == session
        });
        let Some(identity) = self.hosts[node].disk.identity.clone().filter(|_| fits) else {
            return;
        };
        self.with_engine(node, |engine| engine.open(session));
        self.hosts[node].disk.session = session;
        self.mode(node, Mode::Syncing);
        self.say(node, Frame::Begin(Rc::new(identity)));
        self.tell(node);
    }

    fn mode(&mut self, node: usize, mode: Mode) {
        if let Some(primary) = self.primary(node) {
            primary.mode = mode;
        }
    }

    pub(super) fn primary_hears(&mut self, node: usize, frame: Frame) {
        let has = self.hosts[node].disk.data.has;
        let Some(primary) = self.primary(node) else {
            return;
        };
        match (frame, primary.mode) {
            (Frame::Torn, Mode::Syncing) => self.say(node, Frame::Copy(has)),
            (Frame::Copied, Mode::Syncing) => self.close_in(node),
            (Frame::InSync, Mode::Closing) => {
                primary.mode = Mode::Mirror;
                self.tell(node);
            }
            (Frame::Acked(op), Mode::Closing | Mode::Mirror) => {
                if let Some(at) = primary.pending.iter().position(|pending| pending.op == op) {
                    let Pending { op, fsync, ahead } = primary.pending.remove(at);
                    if !ahead
                        && self
                            .engine(node)
                            .is_some_and(|engine| engine.accepts && !engine.errors)
                    {
                        self.acknowledge(node, op, fsync);
                    }
                }
                self.try_seal(node);
            }
            (Frame::Left, Mode::Mirror) if primary.leaving => self.sealed(node),
            (Frame::Leaving, _) => self.lose(node, "was stopped"),
            _ => {}
        }
    }

    /// From here on the secondary may have what is acknowledged: recorded before it may record that it has everything.
    fn close_in(&mut self, node: usize) {
        let boot = self.hosts[node].boot_id();
        let side = if self.config.durable {
            Side::DiskPrimary
        } else {
            Side::Primary
        };
        let recorded = self.bad.closes_in_unrecorded
            || self.record(node, |identity| identity.close_in(side, boot));
        if recorded && let Some(identity) = self.hosts[node].disk.identity.clone() {
            self.tell(node);
            self.mode(node, Mode::Closing);
            self.say(node, Frame::Done(Rc::new(identity)));
        }
    }

    /// The secondary is gone.
    pub(super) fn lose(&mut self, node: usize, why: &str) {
        let session = self
            .engine(node)
            .map_or(0, |engine| std::mem::take(&mut engine.session));
        let network = self.best_network();
        self.send(node, 1 - node, network, Body::Closed { session });
        let Some(primary) = self.primary(node) else {
            return;
        };
        primary.leaving = false;
        primary.lost = why.into();
        match primary.mode {
            Mode::Syncing => {
                primary.mode = Mode::Alone;
                self.tell(node);
            }
            Mode::Closing | Mode::Mirror => {
                primary.mode = Mode::Holding;
                self.tell(node);
                self.log.detail(self.now, name(node), || {
                    format!("loses the secondary ({why}) and holds replies")
                });
                self.hold(node);
            }
            _ => {}
        }
    }

    fn hold(&mut self, node: usize) {
        let fresh = self.fresh();
        let mut next = fresh;
        if !self.record(node, |identity| next = identity.intend(fresh)) {
            return;
        }
        let host = &self.hosts[node];
        let from = Candidate {
            node: World::node_id(node),
            replica: host.disk.replica.clone(),
            willing: true,
            serving: true,
        };
        let (kind, profile, now) = (
            self.config.policy.kind,
            self.config.policy.profile,
            host.clock.moment(self.now),
        );
        let since_contact = host
            .engine
            .as_ref()
            .map_or(Moment::ZERO, |engine| engine.silence);
        let request = LeadRequest::new(kind, profile, PeerQuestion { from, next }, now, false);
        let request = self.with_fencing(node, request, since_contact);
        if let Some(primary) = self.primary(node) {
            primary.ask = Some(request);
        }
        self.tell(node);
        if self.bad.acks_before_grant {
            self.release(node);
        }
        self.engine_asks(node, AskEvent::Tick);
    }

    pub(in crate::sim) fn engine_asks(&mut self, node: usize, event: AskEvent) {
        let now = self.hosts[node].clock.moment(self.now);
        let Some(primary) = self.primary(node) else {
            return;
        };
        let Some(ask) = &mut primary.ask else { return };
        let (send, verdict) = ask.step(now, event);
        let next = ask.next();
        match verdict {
            Some(LeadDecision::Granted { by, superseded }) => {
                primary.ask = None;
                self.log.detail(self.now, name(node), || {
                    format!("may go on alone, by {by:?}")
                });
                self.goes_on(node, next, &superseded);
            }
            Some(LeadDecision::Refused { reason }) => {
                (primary.ask, primary.mode) = (None, Mode::Refused);
                (primary.ending, primary.lost) = (Some(Cause::Superseded), reason.into());
                self.with_engine(node, |engine| engine.accepts = false);
                if self.record(node, Identity::superseded) {
                    self.tell(node);
                }
            }
            None => {
                let (asker, run) = self.asker(node);
                self.send_ask(node, asker, run, send);
            }
        }
    }

    /// Begins `next`, then gives the replies that were held.
    fn goes_on(&mut self, node: usize, next: Generation, superseded: &[Generation]) {
        let boot = self.hosts[node].boot_id();
        if !self.record(node, |identity| identity.begin(next, superseded, boot)) {
            return;
        }
        self.mode(node, Mode::Alone);
        self.tell(node);
        self.release(node);
        self.try_seal(node);
    }

    fn release(&mut self, node: usize) {
        let Some(engine) = self.engine(node) else {
            return;
        };
        let answers = engine.accepts && !engine.errors;
        let held = self
            .primary(node)
            .map_or_else(Vec::new, |primary| std::mem::take(&mut primary.pending));
        for Pending { op, fsync, .. } in held.into_iter().filter(|held| answers && !held.ahead) {
            self.acknowledge(node, op, fsync);
        }
    }

    pub(super) fn seal_primary(&mut self, node: usize) {
        if let Some(primary) = self.primary(node) {
            primary.sealing = true;
        }
        if self.bad.leaves_unsettled && self.config.ahead {
            return self.sealed(node);
        }
        self.try_seal(node);
    }

    /// Ends when nothing is in flight: in sync together with the secondary, else alone.
    fn try_seal(&mut self, node: usize) {
        let Some(primary) = self.primary(node) else {
            return;
        };
        if !primary.sealing || primary.leaving || !primary.pending.is_empty() {
            return;
        }
        match primary.mode {
            Mode::Mirror => {
                primary.leaving = true;
                self.say(node, Frame::Leave);
            }
            Mode::Alone | Mode::Syncing => self.sealed(node),
            Mode::Closing | Mode::Holding | Mode::Refused => {}
        }
    }

    /// Clean is recorded when everything is on the disk.
    fn sealed(&mut self, node: usize) {
        self.hosts[node].disk.data.flush();
        if !self.record(node, Identity::close_after_flush) {
            return;
        }
        if self.engine(node).is_some_and(|engine| !engine.errors) {
            self.promise(node, u32::MAX);
        }
        self.drop_engine(node);
        self.tell_daemon(node, Input::EngineEnded(None));
    }
}
