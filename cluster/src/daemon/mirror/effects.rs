//! What the controller wants, done: one arm an effect, in its words. What comes of it goes back as inputs.

use super::super::mailbox::{AddressOrder, Mail, QuorumNews};
use super::{Asking, END_PRIMARY, END_SECONDARY, FORCE_WITNESS, Mirror};
use crate::arbiter::PeerLoss;
use crate::config::LostAddress;
use crate::controller::{Effect, Input, Promotion, Purpose, Session};
use crate::engine::{BeginSpec, RoleSpec};
use crate::failover::{Event, Phase};
use crate::heartbeat::Presence;
use crate::module::CallContext;
use crate::module::application::ApplicationRunner;
use crate::net::Message;
use crate::quorum::lease::LeaseMessage;
use crate::quorum::witness::{Reply, WitnessRequest};
use crate::replica::{Candidate, Generation};
use fsrepl::node::api;
use fsrepl::node::change::Change;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;
use uuid::Uuid;
use vip::manager::{OnLoss, Wanted};

impl From<Purpose> for CallContext {
    fn from(purpose: Purpose) -> CallContext {
        CallContext::new(purpose.state.word(), purpose.next.word(), purpose.action)
    }
}

impl Mirror {
    pub(super) fn perform(&mut self, effect: Effect, inputs: &mut VecDeque<Input>) {
        match effect {
            Effect::Tell(step, serves) => self.tell(&step, serves),
            Effect::Follow(keeping) => {
                if self.disk.is_replica() {
                    self.stale.evict_on_secondary();
                    self.stale.refresh_unit_guard();
                }
                // What never was a replica is given up for the peer's: the operator named the good side.
                let role = |mirror: &Mirror, place| RoleSpec::Secondary {
                    discard: keeping || mirror.disk.may_discard(place),
                };
                inputs.extend(self.start_engine(role).err().map(Mirror::not_started));
            }
            Effect::Promote(promotion) => {
                inputs.extend(self.promote(promotion).err().map(Mirror::not_started))
            }
            Effect::EndEngine => self
                .engine
                .iter()
                .for_each(|(_, engine)| engine.terminate()),
            Effect::StopEngine => {
                self.stop_engine();
                inputs.push_back(Input::Stored(self.disk.stored()));
            }
            Effect::Seal => self.seal(inputs),
            Effect::KillEngine => {
                tracing::error!(
                    module = self.module.name,
                    "the engine has failed and is ended"
                );
                self.engine.iter().for_each(|(_, engine)| engine.kill());
            }
            Effect::FenceEngine => self.fence_engine(),
            Effect::Dial => self.dial(),
            Effect::Ask(party, late) => self.ask(party, late, inputs),
            Effect::StopAsking => self.asking = None,
            Effect::GiveWay(next, answer) => {
                match self
                    .disk
                    .yield_to(next, self.engine.is_some(), self.app.is_running())
                {
                    Ok(()) => {
                        tracing::info!(module = self.module.name, %next, "gave way: the other node may go on without this one");
                        inputs.extend([Input::Stored(self.disk.stored()), Input::GaveWay(answer)]);
                    }
                    Err(failure) => {
                        tracing::warn!(module = self.module.name, %failure, "consent cannot be recorded, so it is not given")
                    }
                }
            }
            Effect::Answer(answer) => {
                tracing::info!(
                    module = self.module.name,
                    ?answer,
                    "the other node wants to go on without this one"
                );
                // Whoever asked may have given up.
                if let Some(asker) = self.answering.take() {
                    let _ = asker.send(Some(answer));
                }
            }
            Effect::Record(change) => self.record(&change, inputs),
            Effect::MoveRight(right, session, then) => {
                match self.disk.record_right(
                    right,
                    session,
                    self.engine.is_some(),
                    self.app.is_running(),
                ) {
                    Ok(()) => {
                        inputs.push_back(Input::Stored(self.disk.stored()));
                        then.into_iter()
                            .for_each(|effect| self.perform(effect, inputs));
                    }
                    Err(failure) => {
                        tracing::debug!(module = self.module.name, %failure, "a right was not recorded");
                        inputs.push_back(Input::RightStays(session));
                    }
                }
                self.guard();
            }
            Effect::Overrule(generation) => self.overrule_witness(generation),
            Effect::Say(session, word) => self.say(session, word),
            Effect::AskQuorum => {
                if let (Some(watch), Some(set)) = (self.node.watch(), self.disk.set()) {
                    watch.ask(set, &self.mailbox);
                }
            }
            Effect::TellWitness(request) => self.tell_witness(request),
            Effect::AddAddresses(purpose) => {
                if let Err(why) = self.acquire(purpose.into()) {
                    self.status_store.note(
                        &self.module.name,
                        &format!("the virtual address cannot be taken: {why}"),
                        "address_failed",
                    );
                    inputs.push_back(Input::AddressesFailed(why));
                }
            }
            Effect::RemoveAddresses(purpose) => self.release_addresses(purpose.into()),
            Effect::StartApplication(purpose) => match self.stale.before_start() {
                Ok(()) => self.order(ApplicationRunner::start, purpose),
                Err(reason) => inputs.push_back(Input::Event(Event::AppFailed(reason))),
            },
            Effect::StopApplication(purpose) => self.order(ApplicationRunner::stop, purpose),
            Effect::ForceApplication(purpose) => self.order(ApplicationRunner::force_stop, purpose),
            Effect::KillApplication(purpose) => self.order(ApplicationRunner::kill, purpose),
        }
    }

    /// What was counted of its checks is forgotten.
    fn order(&self, order: fn(&ApplicationRunner, CallContext), purpose: Purpose) {
        self.checks.application(false);
        order(&self.app, purpose.into());
    }

    fn promote(&mut self, promotion: Promotion) -> Result<(), String> {
        let Promotion {
            generation,
            superseded,
            accepted,
            fence,
        } = promotion;
        let generation = generation.unwrap_or_else(Uuid::new_v4);
        if accepted {
            self.overrule_witness(generation);
        }
        if fence {
            self.fence_peer()?;
        }
        let missing = self.module.replicate.iter().find_map(|replicate| {
            let missing = replicate
                .require
                .iter()
                .find(|path| !replicate.directory.join(path).exists())?;
            Some(format!(
                "{} is missing in {}: is its disk mounted?",
                missing.display(),
                replicate.directory.display()
            ))
        });
        if let Some(missing) = missing {
            return Err(missing);
        }
        if self.disk.is_replica() {
            self.stale.before_mount()?;
        } else {
            self.stale.before_first_mount()?;
        }
        self.start_engine(|mirror, place| {
            let mut superseded = superseded.clone();
            superseded.extend(
                mirror
                    .disk
                    .missed(place)
                    .into_iter()
                    .filter(|missed| *missed != generation),
            );
            RoleSpec::Primary(BeginSpec {
                generation,
                superseded,
                accepted,
            })
        })
    }

    /// Ends the engine before this returns, and reads the disk.
    pub(super) fn stop_engine(&mut self) {
        if let Some((_, engine)) = self.engine.take() {
            let primary = self.view.as_ref().is_some_and(|view| view.is_primary());
            let patience = if primary { END_PRIMARY } else { END_SECONDARY };
            match (engine.is_over(), primary) {
                (true, _) => {}
                (false, true) => self.leave_directories(&engine),
                (false, false) => engine.terminate(),
            }
            if !engine.wait(patience) {
                tracing::warn!(
                    module = self.module.name,
                    "the engine did not end in order and was killed"
                );
            }
        }
        self.view = None;
        self.read_disk();
    }

    /// A primary drains and leaves, which takes as long as it takes; a secondary is sealed before this returns.
    fn seal(&mut self, inputs: &mut VecDeque<Input>) {
        let Some((_, engine)) = &self.engine else {
            return;
        };
        if self.view.as_ref().is_some_and(|view| view.is_primary()) {
            return self.leave_directories(engine);
        }
        // The directory is writable between the exit of this engine and the primary's mount.
        if self.disk.is_replica() {
            self.stale.evict_on_secondary();
        }
        if let Err(why) = engine.call_all(&api::Request::Seal {}) {
            tracing::warn!(module = self.module.name, %why, "the engine does not end its session: it is killed");
            engine.kill();
        }
        self.stop_engine();
        inputs.push_back(Input::Stored(self.disk.stored()));
    }

    fn fence_engine(&self) {
        let Some((_, engine)) = &self.engine else {
            return;
        };
        if let Err(why) = engine.call_all(&api::Request::Fence {}) {
            tracing::warn!(module = self.module.name, %why, "the engine does not stop acknowledging: it is killed");
            engine.kill();
        }
    }

    /// The intent is on disk before anybody hears of it.
    fn ask(&mut self, mut party: Candidate, late: bool, inputs: &mut VecDeque<Input>) {
        self.record(&Change::Intend(Uuid::new_v4()), inputs);
        party.replica = self
            .controller
            .machine()
            .view()
            .policy
            .weigh(self.disk.replica());
        let (Some(set), Some(next)) = (self.disk.set(), party.replica.intent) else {
            let why = self
                .disk
                .fault
                .clone()
                .unwrap_or_else(|| "there is no replica to lead with".into());
            return inputs.push_back(Input::Event(Event::Refused(why)));
        };
        self.counter += 1;
        let (number, cancel) = (self.counter, Arc::new(AtomicBool::new(false)));
        let lives = Arc::new(AtomicBool::new(
            self.controller.machine().presence() == Presence::Heard,
        ));
        self.asking = Some(Asking {
            number,
            cancel: cancel.clone(),
            lives: lives.clone(),
        });
        let (arbiter, mailbox) = (
            self.node
                .arbiter(&self.module.name, self.peer)
                .with_fencer(self.fencer.clone()),
            self.mailbox.clone(),
        );
        let loss = PeerLoss {
            is_late: late,
            since_contact: self.controller.since_contact(self.node.now()),
        };
        let asked = std::thread::Builder::new()
            .name("ask".into())
            .spawn(move || {
                use std::sync::atomic::Ordering::SeqCst;
                let verdict =
                    arbiter.decide(set, party, next, loss, &|| lives.load(SeqCst), &|| {
                        cancel.load(SeqCst)
                    });
                let _ = mailbox.send(Mail::Asked(number, verdict));
            });
        if let Err(why) = asked {
            // No other history has won by that: it is asked again.
            tracing::error!(module = self.module.name, %why, "nobody can be asked");
            inputs.push_back(Input::Event(Event::HeldTooLong));
        }
    }

    fn overrule_witness(&mut self, next: Generation) {
        let (Some(witness), Some(set)) = (self.node.witness(), self.disk.set()) else {
            return;
        };
        let known = witness.ask(set, &WitnessRequest::Query, FORCE_WITNESS);
        let version = match known {
            Ok(Reply::Known { record, .. }) => record.map_or(0, |record| record.version),
            Ok(_) => 0,
            Err(why) => {
                return tracing::warn!(%why, "the witness could not be told of the operator's decision");
            }
        };
        let force = WitnessRequest::Force {
            version,
            by: self.node.me,
            next,
        };
        match witness.ask(set, &force, FORCE_WITNESS) {
            Ok(reply) => tracing::info!(?reply, "the witness was overruled by the operator"),
            Err(why) => {
                tracing::warn!(%why, "the witness could not be told of the operator's decision")
            }
        }
    }

    fn record(&mut self, change: &Change, inputs: &mut VecDeque<Input>) {
        let engine_runs = self.engine.is_some();
        let app_runs = if engine_runs {
            self.app.is_running()
        } else {
            !self.application_is_gone()
        };
        if let Err(failure) = self.disk.record(change, engine_runs, app_runs) {
            tracing::error!(module = self.module.name, %failure, ?change, "a change of the replica could not be recorded");
        }
        self.guard();
        inputs.push_back(Input::Stored(self.disk.stored()));
    }

    /// What a dead engine left over the directory is taken off by that, so the application has to be gone before.
    pub(super) fn read_disk(&mut self) {
        if self.application_is_gone() {
            self.disk.read();
            self.guard();
        } else {
            tracing::error!(
                module = self.module.name,
                "the application does not end: what the replica is stays as it was seen last"
            );
        }
    }

    /// Covers the directory where nothing runs on it nor is about to.
    pub(super) fn guard(&self) {
        if self.guarded
            && self.engine.is_none()
            && !matches!(
                self.controller.machine().phase(),
                Phase::Asking | Phase::Promoting
            )
        {
            self.disk.guard();
        }
    }

    fn say(&self, (generation, session): Session, word: LeaseMessage) {
        let message = Message::Word {
            module: self.module.name.clone(),
            generation,
            session,
            word,
        };
        self.node.outboxes.send(self.peer, message);
    }

    /// Where nothing is to be changed, what the quorum said a moment ago is enough.
    pub(super) fn watch_quorum(&mut self) {
        let armed = self.controller.agreeing().armed() == Some(true);
        let Some(set) = self.disk.set().filter(|_| armed) else {
            return;
        };
        if let Some((answer, age)) = self
            .node
            .watch()
            .and_then(|watch| watch.want(set, &self.mailbox))
        {
            self.drive(Input::Quorum(answer.into(), age));
        }
    }

    fn tell_witness(&self, request: WitnessRequest) {
        let (Some(witness), Some(set)) = (self.node.witness(), self.disk.set()) else {
            return;
        };
        let (mailbox, patience) = (self.mailbox.clone(), self.node.cluster.profile.witness_away);
        self.node.outboxes.work(move || {
            if let Ok(reply) = witness.ask(set, &request, patience) {
                // What it has just recorded is true now, not when it was asked.
                let _ = mailbox.send(Mail::Quorum(QuorumNews::Known(reply), Instant::now()));
            }
        });
    }

    /// The addresses that are on interfaces; scripts move the others.
    pub(super) fn acquire(&self, context: CallContext) -> Result<(), String> {
        self.scripted.wish(AddressOrder::Take, context);
        let wanted: Vec<Wanted> = self
            .module
            .virtual_ips
            .iter()
            .filter(|address| address.script.is_none())
            .map(wanted)
            .collect();
        if wanted.is_empty() {
            return Ok(());
        }
        self.node
            .addresses
            .acquire(&self.module.name, &wanted)
            .map(drop)
            .map_err(|why| why.to_string())
    }

    pub(super) fn release_addresses(&self, context: CallContext) {
        self.scripted.wish(AddressOrder::Give, context);
        if self
            .module
            .virtual_ips
            .iter()
            .all(|address| address.script.is_some())
        {
            return;
        }
        if let Err(why) = self.node.addresses.release(&self.module.name) {
            self.status_store.note(
                &self.module.name,
                &format!("the virtual address cannot be given up: {why}"),
                "address_failed",
            );
        }
    }
}

/// For the address manager.
pub fn wanted(address: &crate::config::VirtualIp) -> Wanted {
    Wanted {
        ip: address.address,
        prefix: address.prefix,
        interface: address.interface.clone(),
        on_loss: match address.on_loss {
            LostAddress::Restore => OnLoss::Restore,
            LostAddress::Failover => OnLoss::Fail,
        },
        reset_connections: address.reset_connections,
    }
}
