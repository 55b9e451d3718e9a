//! Modules without a replica: a service on one node, a farm on many. Started, restarted by the restart budget, stopped; the other
//! servers of a farm serve meanwhile.

mod table;

use super::mailbox::{Mail, Refusal, Snapshot, checks_shown};
use super::node::{FarmPart, Node, state_event};
use super::parts;
use super::status_store::StatusStore;
use crate::NodeId;
use crate::api::status;
use crate::config::{FailurePolicy, Module};
use crate::failover::{Command, Readiness};
use crate::module::CallContext;
use crate::module::application::{AppEvent, ApplicationRunner};
use crate::module::checks::{CheckEvent, Checks};
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender};
use parking_lot::Mutex;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use table::{ServiceAction, ServiceEvent, ServiceMachine, ServiceStep};
use vip::farm::{Farm, Settings, Whose};

/// Between looks.
const TICK: Duration = Duration::from_millis(100);

/// The module.
pub struct Standalone {
    node: Arc<Node>,
    module: Arc<Module>,
    status_store: Arc<StatusStore>,
    machine: ServiceMachine,
    app: ApplicationRunner,
    checks: Checks,
    checks_on: bool,
    missing: Option<String>,
    /// Another server was put in this one's place.
    replaced: Option<String>,
    farm: Option<Arc<Part>>,
    shown: Option<(&'static str, String)>,
}

impl Standalone {
    /// Stopped, until it is told otherwise.
    pub fn new(
        node: &Arc<Node>,
        module: &Arc<Module>,
        inputs: Sender<Mail>,
    ) -> Result<Standalone, String> {
        let words = |why: std::io::Error| why.to_string();
        let app = ApplicationRunner::new(
            parts::application(node, module, Arc::default()),
            parts::app_report(&inputs),
        )
        .map_err(words)?;
        let checks = Checks::start(
            module.checks.clone(),
            parts::checks(node, module),
            parts::check_report(&inputs),
        )
        .map_err(words)?;
        let farm = Part::of(node, module);
        let machine = ServiceMachine::new(module.application.as_ref(), node.now());
        Ok(Standalone {
            node: node.clone(),
            module: module.clone(),
            status_store: node.status_store.clone(),
            machine,
            app,
            checks,
            checks_on: true,
            missing: None,
            replaced: None,
            farm,
            shown: None,
        })
    }

    /// The thread's work, until the daemon ends. The application stays.
    pub fn run(mut self, inputs: &Receiver<Mail>) {
        if self.app.adopt() {
            self.checks.application(true);
            self.feed(ServiceEvent::Found);
        }
        loop {
            match inputs.recv_timeout(TICK) {
                Ok(Mail::End) | Err(RecvTimeoutError::Disconnected) => break,
                Ok(input) => self.input(input),
                Err(RecvTimeoutError::Timeout) => {}
            }
            self.feed(ServiceEvent::Tick);
            if let Some(farm) = &self.farm {
                farm.tick(
                    self.machine.runs() && self.replaced.is_none(),
                    self.machine.serves(),
                );
            }
            self.publish();
        }
        if let Some(farm) = &self.farm {
            farm.leave();
        }
    }

    fn input(&mut self, input: Mail) {
        match input {
            Mail::App(AppEvent::Started) => {
                self.checks.application(true);
                self.feed(ServiceEvent::AppStarted);
            }
            Mail::App(AppEvent::Failed(why)) => self.feed(ServiceEvent::AppFailed(why)),
            Mail::App(AppEvent::Stopped) => self.feed(ServiceEvent::AppStopped),
            Mail::App(AppEvent::StillHeld(who)) => {
                self.status_store.note(
                    &self.module.name,
                    &format!("cannot be killed: {who}"),
                    "still_held",
                );
                self.feed(ServiceEvent::AppStopped);
            }
            Mail::Check(event) => self.check(event),
            Mail::Command(command, answer) => {
                let done = self.command(command);
                if done.is_ok() {
                    self.status_store.set_desired(&self.module.name, command);
                }
                let _ = answer.send(done);
            }
            Mail::Passing(command, answer) => drop(answer.send(self.command(command))),
            Mail::Try(command, answer) => {
                drop(answer.send(self.foresee(command).map(|words| (words, ""))))
            }
            Mail::Checks(on) => {
                self.checks_on = on;
                self.checks.set_enabled(on);
            }
            Mail::Depends(missing) if missing != self.missing => {
                let event = missing.clone().map_or(ServiceEvent::Well, |name| {
                    ServiceEvent::Wait(format!("depends on {name}, which does not serve here"))
                });
                self.missing = missing;
                self.feed(event);
            }
            Mail::Drain(drained) => {
                if let Some(farm) = &self.farm {
                    farm.drain(drained);
                }
            }
            Mail::FarmBeat(from, bytes) => {
                if let Some(farm) = &self.farm {
                    farm.beat(from, &bytes);
                }
            }
            Mail::Replaced(words) => {
                self.replaced = Some(words.clone());
                self.feed(ServiceEvent::Wait(words));
            }
            Mail::AddressLost(why) => self.feed(ServiceEvent::AppFailed(why)),
            _ => {}
        }
    }

    fn check(&mut self, event: CheckEvent) {
        match event {
            CheckEvent::Failed {
                name,
                on_failure,
                why,
            } => {
                self.status_store.note(
                    &self.module.name,
                    &format!("check {name} fails: {why}"),
                    "check_failed",
                );
                match on_failure {
                    // Nobody else could have it: the other servers of a farm serve anyway.
                    FailurePolicy::Restart | FailurePolicy::Failover => {
                        self.feed(ServiceEvent::AppFailed(format!("check {name}: {why}")))
                    }
                    FailurePolicy::Stop => {
                        self.feed(ServiceEvent::Give(format!("check {name} fails: {why}")))
                    }
                    FailurePolicy::Wait => {
                        self.feed(ServiceEvent::Wait(format!("check {name} fails: {why}")))
                    }
                    FailurePolicy::Log => {}
                }
            }
            CheckEvent::Passed { name } => self.status_store.note(
                &self.module.name,
                &format!("check {name} passes again"),
                "check_passed",
            ),
            CheckEvent::Well => self.feed(ServiceEvent::Well),
        }
    }

    fn command(&mut self, command: Command) -> Result<String, Refusal> {
        let event = wanted(command)?;
        self.feed(event);
        Ok(self.machine.reason().0.to_owned())
    }

    fn foresee(&self, command: Command) -> Result<String, Refusal> {
        let mut machine = self.machine.clone();
        let steps = machine.on(self.node.now(), wanted(command)?);
        Ok(steps
            .first()
            .map_or_else(|| "nothing changes".to_owned(), |step| step.reason.clone()))
    }

    fn feed(&mut self, event: ServiceEvent) {
        // Nothing makes it well again.
        if self.replaced.is_some() && event == ServiceEvent::Well {
            return;
        }
        for step in self.machine.on(self.node.now(), event) {
            self.step(&step);
        }
    }

    fn step(&mut self, step: &ServiceStep) {
        // Clients are sent elsewhere before anything is stopped.
        if !self.machine.serves() {
            self.status_store.withdraw(&self.module.name);
        }
        if step.code == "restart" && step.actions.contains(&ServiceAction::Start) {
            self.status_store.restarted(&self.module.name);
        }
        self.tell(step);
        let context = CallContext::new(step.state, step.state, step.code);
        for action in &step.actions {
            match action {
                ServiceAction::Start => self.app.start(context.clone()),
                ServiceAction::Stop => {
                    self.checks.application(false);
                    self.app.stop(context.clone());
                }
                ServiceAction::Force => self.app.force_stop(context.clone()),
                ServiceAction::Kill => self.app.kill(context.clone()),
            }
        }
    }

    fn tell(&mut self, step: &ServiceStep) {
        let now = (step.code, step.reason.clone());
        if self.shown.as_ref() == Some(&now) {
            return;
        }
        self.shown = Some(now);
        self.node.tell_step(
            &self.module.name,
            state_event(step.state, &step.reason, step.code, String::new()),
        );
    }

    fn publish(&mut self) {
        let kind = if self.farm.is_some() {
            "farm"
        } else {
            "service"
        };
        let (reason, code) = self.machine.reason();
        let drained = self.farm.as_ref().is_some_and(|farm| farm.drained());
        let readiness = match self.machine.state() {
            "UP" if drained => Readiness::Transient,
            "UP" if self.machine.serves() => Readiness::Ready,
            "STOP" | "WAIT" => Readiness::NotReady,
            _ => Readiness::Transient,
        };
        let (reason, code) = if drained && self.machine.serves() {
            ("drained: takes no new clients", "drained")
        } else {
            (reason, code)
        };
        let (reason, code) = self
            .replaced
            .as_deref()
            .map_or((reason, code), |words| (words, "replaced"));
        let mut snapshot = Snapshot::plain(kind, self.machine.state(), readiness, reason, code);
        snapshot.checks = if self.module.checks.is_empty() {
            Vec::new()
        } else {
            checks_shown(&self.checks)
        };
        snapshot.checks_on = self.checks_on;
        snapshot.addressed = self.farm.as_ref().is_some_and(|farm| farm.answers());
        self.node.publish(&self.module.name, snapshot, None);
    }
}

fn wanted(command: Command) -> Result<ServiceEvent, Refusal> {
    match command {
        Command::Start => Ok(ServiceEvent::Start),
        Command::Stop | Command::StopAll => Ok(ServiceEvent::Stop),
        Command::Restart => Ok(ServiceEvent::Restart),
        Command::Reset => Ok(ServiceEvent::Reset),
        Command::Failover(_) => Ok(ServiceEvent::Tick),
        Command::Swap | Command::Promote(_) => {
            Err("only a mirror has a primary and a secondary".into())
        }
    }
}

// A farm's part on this node: the runtime of `vip::farm`, driven by the module's thread; its beats travel with the heartbeats.

/// The part, shared with those who ask.
struct Part {
    node: Arc<Node>,
    module: Arc<Module>,
    settings: Settings,
    /// None: the module is stopped here, and no rule of it is in the kernel.
    farm: Mutex<Option<Farm>>,
    drained: Mutex<bool>,
    trouble: Mutex<Option<String>>,
}

impl Part {
    /// The part of `module`, if it is a farm.
    pub fn of(node: &Arc<Node>, module: &Arc<Module>) -> Option<Arc<Part>> {
        let settings = module.farm_settings(&node.cluster)?;
        let drained = Mutex::new(node.status_store.desired(&module.name).drained);
        let (node, module) = (node.clone(), module.clone());
        let part = Arc::new(Part {
            node,
            module,
            settings,
            farm: Mutex::new(None),
            drained,
            trouble: Mutex::new(None),
        });
        part.node
            .farms
            .lock()
            .insert(part.module.name.clone(), part.clone());
        Some(part)
    }

    /// What is due, with what the application is now. `runs`: the module is not stopped here.
    pub fn tick(&self, runs: bool, serves: bool) {
        let mut place = self.farm.lock();
        if runs && place.is_none() {
            *place = self.begin();
        }
        if !runs && let Some(farm) = place.take() {
            drop(place);
            return self.end(farm);
        }
        let Some(farm) = place.as_mut() else { return };
        let now = self.node.now();
        farm.set_up(serves, now);
        let beats = farm.tick(now);
        let notices = farm.notices();
        drop(place);
        notices.iter().for_each(|words| {
            self.node
                .status_store
                .note(&self.module.name, words, "farm_changed")
        });
        beats.iter().for_each(|bytes| self.send(bytes));
    }

    fn begin(&self) -> Option<Farm> {
        let begun = Farm::new(self.settings.clone(), self.node.name(), self.node.now());
        match begun {
            Ok(mut farm) => {
                *self.trouble.lock() = None;
                if *self.drained.lock() {
                    let _ = farm.drain(self.node.name(), true, self.node.now());
                }
                Some(farm)
            }
            Err(why) => {
                let words = why.to_string();
                let mut trouble = self.trouble.lock();
                if trouble.as_ref() != Some(&words) {
                    self.node.status_store.note(
                        &self.module.name,
                        &format!("the farm cannot begin here: {words}"),
                        "farm_failed",
                    );
                    *trouble = Some(words);
                }
                None
            }
        }
    }

    fn end(&self, mut farm: Farm) {
        let last = farm.leave(self.node.now());
        self.send(&last);
        if let Err(why) = farm.stop() {
            self.node.status_store.note(
                &self.module.name,
                &format!("the farm's rules could not be removed: {why}"),
                "farm_failed",
            );
        }
    }

    /// The daemon ends: the others take this node's part, and no rule stays behind.
    pub fn leave(&self) {
        if let Some(farm) = self.farm.lock().take() {
            self.end(farm);
        }
    }

    fn send(&self, bytes: &[u8]) {
        let name = self.module.name.as_bytes();
        let mut packet = vec![name.len() as u8];
        packet.extend_from_slice(name);
        packet.extend_from_slice(bytes);
        let Some(beats) = self.node.beats.get() else {
            return;
        };
        for &id in self.module.nodes.iter().filter(|&&id| id != self.node.me) {
            if let Err(why) = beats.send_farm(id, &packet) {
                tracing::debug!(module = self.module.name, %why, "a beat of the farm was not sent");
            }
        }
    }

    /// A beat of another server.
    pub fn beat(&self, from: NodeId, bytes: &[u8]) {
        let mut place = self.farm.lock();
        let Some(farm) = place.as_mut() else { return };
        if let Err(why) = farm.on_beat(self.node.cluster.name_of(from), bytes, self.node.now()) {
            tracing::debug!(module = self.module.name, %why, "a beat of the farm was not taken");
        }
    }

    /// Takes no new clients, or does again.
    pub fn drain(&self, drained: bool) {
        *self.drained.lock() = drained;
        if let Some(farm) = self.farm.lock().as_mut()
            && let Err(why) = farm.drain(self.node.name(), drained, self.node.now())
        {
            tracing::warn!(module = self.module.name, %why, "cannot drain");
        }
    }

    pub fn drained(&self) -> bool {
        *self.drained.lock()
    }

    /// Why it does not work here.
    pub fn trouble(&self) -> Option<String> {
        self.trouble.lock().clone()
    }

    /// Whether this node answers for the addresses.
    pub fn answers(&self) -> bool {
        let status = self
            .farm
            .lock()
            .as_ref()
            .map(|farm| farm.status(self.node.now()));
        status.is_some_and(|status| {
            status
                .servers
                .iter()
                .any(|server| server.name == self.node.name() && server.answers_arp)
        })
    }
}

impl FarmPart for Part {
    fn status(&self) -> status::FarmOnNode {
        let status = self
            .farm
            .lock()
            .as_ref()
            .map(|farm| farm.status(self.node.now()));
        let trouble = self.trouble().or_else(|| status.as_ref()?.trouble.clone());
        status::FarmOnNode {
            runs: status.is_some(),
            trouble,
            drained: self.drained(),
            map: status,
        }
    }

    fn whose(&self, client: IpAddr, port: Option<u16>) -> Option<Vec<Whose>> {
        self.farm
            .lock()
            .as_ref()
            .map(|farm| farm.whose(client, port))
    }
}

/// A datagram of a farm on another node.
pub fn farm_beat(node: &Node, from: NodeId, packet: &[u8]) {
    let Some((&length, rest)) = packet.split_first() else {
        return;
    };
    let Some((name, bytes)) = rest.split_at_checked(usize::from(length)) else {
        return;
    };
    let Some(handle) = std::str::from_utf8(name)
        .ok()
        .and_then(|name| node.module(name))
    else {
        return;
    };
    // One that is lost is followed by the next.
    let _ = handle.inputs.try_send(Mail::FarmBeat(from, bytes.to_vec()));
}
