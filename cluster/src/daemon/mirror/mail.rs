//! What happens to a module, told to the controller; what needs no decision is done here.

use super::super::mailbox::{AddressOrder, Mail, Refusal};
use super::Mirror;
use crate::arbiter::Outcome;
use crate::controller::Input;
use crate::daemon::mirror;
use crate::failover::{Command, Event, OnFailure, Phase, Step};
use crate::heartbeat::Presence;
use crate::module::application::AppEvent;
use crate::module::checks::CheckEvent;
use fsrepl::node::api::{PutBack, Request, SCHEMA};
use fsrepl::node::change::Change;
use fsrepl::node::control;
use fsrepl::report::{Failure, FailureKind};
use std::sync::atomic::Ordering::SeqCst;

impl Mirror {
    pub(super) fn open(&mut self, mail: Mail) {
        match mail {
            Mail::Engine(number, news) => self.news(number, news),
            Mail::Peer(facts) => {
                if self.controller.machine().view().peer.as_ref() != Some(&*facts) {
                    self.feed(Event::Peer(*facts));
                }
            }
            Mail::Presence(presence) => {
                if let Some(asking) = &self.asking {
                    asking.lives.store(presence == Presence::Heard, SeqCst);
                }
                self.feed(Event::Presence(presence));
            }
            Mail::Steady(steady) => self.feed(Event::Steady(steady)),
            Mail::App(event) => self.application(event),
            Mail::Check(event) => self.check(event),
            Mail::Asked(number, verdict) => self.asked(number, verdict),
            Mail::Question(question, answer) => {
                if question.from.node == self.peer {
                    self.answering = Some(answer);
                    self.drive(Input::Question(*question));
                }
                // Without an answer by now there is none.
                self.answering = None;
            }
            Mail::Word(generation, session, word) => {
                self.drive(Input::Word((generation, session), word))
            }
            Mail::Quorum(answer, asked) => {
                self.drive(Input::Quorum(answer.into(), asked.elapsed()))
            }
            Mail::Command(command, answer) => {
                let done = self.command(command);
                if done.is_ok() {
                    self.status_store.set_desired(&self.module.name, command);
                }
                let _ = answer.send(done);
            }
            Mail::Try(command, answer) => drop(answer.send(self.foresee(command))),
            Mail::Passing(command, answer) => drop(answer.send(self.command(command))),
            Mail::PutBack(dry_run, answer) => drop(answer.send(self.put_back(dry_run))),
            Mail::Files(module) => self.module = module,
            Mail::Guard(on) => {
                self.guarded = on;
                self.guard_units();
                if on {
                    self.guard();
                } else if self.engine.is_none() {
                    self.disk.unguard();
                }
            }
            Mail::Drain(_) | Mail::FarmBeat(..) => {}
            Mail::Checks(on) => {
                self.checks_on = on;
                self.checks.set_enabled(on);
                self.reach.set_enabled(on);
                if !on {
                    self.feed(Event::ChecksWell);
                }
            }
            Mail::AddressLost(why) => self.feed(Event::CheckFailed(why, OnFailure::Failover)),
            // To take an address is as needed as to start the application; what was not given up is overruled by the node that takes it.
            Mail::AddressScript(wish, why) => {
                let what = if wish == AddressOrder::Take {
                    "taken"
                } else {
                    "given up"
                };
                self.status_store.note(
                    &self.module.name,
                    &format!("the virtual address cannot be {what}: {why}"),
                    "address_failed",
                );
                if wish == AddressOrder::Take {
                    self.drive(Input::AddressesFailed(why));
                }
            }
            Mail::Depends(missing) => self.depends(missing),
            Mail::Replaced(words) => self.feed(Event::Replaced(words)),
            Mail::PeerReplaced(answer) => drop(answer.send(self.peer_replaced())),
            Mail::Alike(lines) => self.alike = lines,
            Mail::End => {}
        }
    }

    fn asked(&mut self, number: u64, verdict: Outcome) {
        if self
            .asking
            .as_ref()
            .is_none_or(|asking| asking.number != number)
        {
            return;
        }
        let input = match verdict {
            Outcome::Granted { superseded, .. } => Input::Granted(superseded),
            Outcome::Refused { reason } => Input::Event(Event::Refused(reason)),
            Outcome::HeldTooLong => Input::Event(Event::HeldTooLong),
            Outcome::Cancelled => return,
        };
        self.asking = None;
        self.drive(input);
    }

    /// The former disk is refused from now on, and its successor gets a first copy.
    fn peer_replaced(&mut self) -> Result<(), Failure> {
        if self.disk.is_replica() {
            self.disk.record(
                &Change::ReplacePeer,
                self.engine.is_some(),
                self.app.is_running(),
            )?;
        }
        self.feed(Event::PeerForgotten);
        Ok(())
    }

    /// Only changes count: other checks may want to wait as well.
    fn depends(&mut self, missing: Option<String>) {
        if self.missing == missing {
            return;
        }
        match &missing {
            Some(name) => self.feed(Event::CheckFailed(
                format!("dependency on {name}"),
                OnFailure::Wait,
            )),
            None => self.feed(Event::ChecksWell),
        }
        self.missing = missing;
    }

    /// By the engine if one runs, else here; this node waits for the operator's word meanwhile.
    fn put_back(&mut self, dry_run: bool) -> Result<PutBack, Failure> {
        let name = self.module.name.clone();
        if self.engine.is_some() && self.module.replicate.len() == 1 {
            return control::call(
                &self.node.home.run,
                &name,
                &Request::KeptRestore { dry_run },
                mirror::PUT_BACK,
            );
        }
        if !matches!(
            self.controller.machine().phase(),
            Phase::Waiting | Phase::Stopped
        ) || !self.application_is_gone()
        {
            let (why, cure) = (
                "the module is not at rest on this node",
                "see `understudy status`",
            );
            return Err(Failure::new(
                FailureKind::Refused,
                format!("cannot put the last consistent state of {name} back"),
                why,
                cure,
            ));
        }
        let done = self.disk.put_back(dry_run)?;
        if !dry_run {
            self.status_store.note(
                &name,
                "the state from before the unfinished resync was put back",
                "put_back",
            );
            self.drive(Input::Stored(self.disk.stored()));
        }
        if self.guarded {
            self.guard();
        }
        Ok(PutBack {
            schema: SCHEMA,
            dry_run,
            put_back: done,
        })
    }

    fn command(&mut self, command: Command) -> Result<String, Refusal> {
        // The file system may have been repaired, remounted or replaced while the module was stopped.
        let is_stopped = self.controller.machine().phase() == Phase::Stopped;
        if command == Command::Start && is_stopped && self.engine.is_none() {
            self.read_disk();
            self.drive(Input::Stored(self.disk.stored()));
        }
        self.feed(Event::Command(command));
        match self.controller.refusal() {
            Some(refusal) => Err(refusal),
            None => Ok(self.controller.machine().reason().0.to_owned()),
        }
    }

    fn foresee(&self, command: Command) -> Result<(String, &'static str), Refusal> {
        let steps = self.controller.foresee(self.node.now(), command)?;
        let said = |step: &Step| {
            if step.actions.is_empty() {
                step.reason.clone()
            } else {
                format!("{} ({})", step.reason, step.consequence())
            }
        };
        let words: Vec<String> = steps.iter().map(said).collect();
        // A start only begins to look for a role: what it finds is its last step.
        let telling = if command == Command::Start {
            steps.last()
        } else {
            steps.first()
        };
        Ok(telling.map_or_else(
            || ("nothing changes".into(), ""),
            |step| (words.join("; then "), step.reason_code),
        ))
    }

    fn application(&mut self, event: AppEvent) {
        match &event {
            AppEvent::Started => self.checks.application(true),
            AppEvent::StillHeld(who) => {
                tracing::error!(
                    module = self.module.name,
                    who,
                    "killed, and still there: the directory is taken away from it"
                );
            }
            AppEvent::Stopped | AppEvent::Failed(_) => {}
        }
        // What cannot be killed loses its engine all the same.
        self.feed(event.told().unwrap_or(Event::AppStopped));
    }

    fn check(&mut self, event: CheckEvent) {
        match &event {
            CheckEvent::Failed { name, why, .. } => {
                self.status_store.note(
                    &self.module.name,
                    &format!("check {name} fails: {why}"),
                    "check_failed",
                );
            }
            CheckEvent::Passed { name } => {
                self.status_store.note(
                    &self.module.name,
                    &format!("check {name} passes again"),
                    "check_passed",
                );
            }
            CheckEvent::Well => {}
        }
        if let Some(event) = event.told() {
            self.feed(event);
        }
    }
}
