//! One mirror module on this node: its thread tells the controller what happens, and does what it says.
//!
//! The thread owns everything here. It blocks only for what must be over before anything else may happen (a session that
//! ends, a record on the disk, an address that goes away), and for no longer than the bounds below.
//!
//! ```text
//! mail.rs      what happens                   effects.rs  what the controller wants, done
//! engine.rs    the engines' processes         data.rs     what the replica is, and who still uses it
//! scripted.rs  addresses that scripts move
//! stale.rs     instances that predate the mount
//! ```

mod data;
mod effects;
mod engine;
mod fence;
mod mail;
mod scripted;
mod stale;

pub use data::Disk;

use super::mailbox::Mail;
use super::node::{Node, state_event};
use super::parts;
use super::status_store::StatusStore;
use crate::NodeId;
use crate::api::status::{CanFailOver, Service, Standing};
use crate::config::Module;
use crate::config::load::folder_digest;
use crate::controller::{Agreeing, Controller, Input};
use crate::daemon::mailbox::{Snapshot, checks_shown};
use crate::daemon::quorum_poller::QuorumPoller;
use crate::engine::Group;
use crate::failover::{Culprit, Event, Machine, Phase, Policy, Readiness, State, Step};
use crate::fencer::Fencer;
use crate::heartbeat::Presence;
use crate::module::application::ApplicationRunner;
use crate::module::checks::{Alike, CheckLines, Checks};
use crate::net::beats::Beats;
use crate::quorum::Answer;
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender};
use fsrepl::node::api::{RESYNC_BLOCKED, View};
use fsrepl::node::options::Ack;
use parking_lot::Mutex;
use scripted::Scripted;
use serde_json::json;
use stale::StaleGuard;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

/// The question that is out.
struct Asking {
    number: u64,
    cancel: Arc<AtomicBool>,
    /// The other node's heartbeats are heard.
    lives: Arc<AtomicBool>,
}

impl Drop for Asking {
    fn drop(&mut self) {
        self.cancel.store(true, SeqCst);
    }
}

/// The module.
pub struct Mirror {
    node: Arc<Node>,
    module: Arc<Module>,
    peer: NodeId,
    status_store: Arc<StatusStore>,
    mailbox: Sender<Mail>,
    controller: Controller,
    disk: Disk,
    engine: Option<(u64, Group)>,
    /// For those that kill who holds the directories.
    engine_pids: Arc<Mutex<Vec<u32>>>,
    /// They run another program than this daemon.
    engine_outdated: bool,
    view: Option<View>,
    counter: u64,
    asking: Option<Asking>,
    /// `None` unless fencing takes the place of a quorum.
    fencer: Option<Arc<Fencer>>,
    /// The last contact with the peer, while a request may depend on fencing.
    fence_contact: Option<crate::Moment>,
    /// Whoever waits for the answer to the peer's question.
    answering: Option<Sender<Option<Answer>>>,
    configuration: Configuration,
    app: ApplicationRunner,
    checks: Checks,
    checks_on: bool,
    /// The same service as its clients have it, looked at while the other node serves.
    reach: Checks,
    follows: bool,
    _alike: Option<Alike>,
    alike: CheckLines,
    scripted: Scripted,
    stale: StaleGuard,
    /// The directory is covered while nothing runs on it.
    guarded: bool,
    /// A module that this one depends on and that does not serve.
    missing: Option<String>,
    shown: Option<(Phase, &'static str, String)>,
}

impl Mirror {
    /// Stopped, until it is told otherwise.
    pub fn new(
        node: &Arc<Node>,
        module: &Arc<Module>,
        mailbox: Sender<Mail>,
    ) -> std::io::Result<Mirror> {
        let peer = module
            .nodes
            .iter()
            .copied()
            .find(|&id| id != node.me)
            .unwrap_or(node.me);
        let machine = Machine::new(
            node.me,
            node.cluster.name_of(peer),
            policy(node, module),
            node.now(),
        );
        let engine_pids: Arc<Mutex<Vec<u32>>> = Arc::default();
        let app = ApplicationRunner::new(
            parts::application(node, module, engine_pids.clone()),
            parts::app_report(&mailbox),
        )?;
        let checks = Checks::start(
            module.checks.clone(),
            parts::checks(node, module),
            parts::check_report(&mailbox),
        )?;
        let reach = Checks::start(
            parts::from_outside(module),
            parts::checks(node, module),
            parts::check_report(&mailbox),
        )?;
        let tell = mailbox.clone();
        let alike = |script| {
            Alike::start(script, parts::checks(node, module), move |lines| {
                drop(tell.send(Mail::Alike(lines)))
            })
        };
        let _alike = module.alike.as_deref().map(alike).transpose()?;
        let scripted = Scripted::start(node, module, &mailbox)?;
        Ok(Mirror {
            node: node.clone(),
            module: module.clone(),
            peer,
            status_store: node.status_store.clone(),
            mailbox,
            controller: Controller::new(
                machine,
                node.me,
                peer,
                node.beats.get().map_or(0, Beats::epoch),
            ),
            disk: Disk::new(node, module),
            engine: None,
            engine_pids,
            engine_outdated: false,
            view: None,
            counter: 0,
            asking: None,
            fencer: node.cluster.arbitrating_fence().map(|fence| {
                let peer = (peer, node.cluster.name_of(peer));
                Fencer::new(fence.clone(), &node.home.run, &module.name, node.me, peer)
            }),
            fence_contact: None,
            answering: None,
            configuration: Configuration::default(),
            app,
            checks,
            checks_on: true,
            reach,
            follows: false,
            _alike,
            alike: CheckLines::new(),
            scripted,
            stale: StaleGuard::new(node, module),
            guarded: node.status_store.desired(&module.name).guard,
            missing: None,
            shown: None,
        })
    }

    /// The thread's work, until the daemon ends. The engine and the application stay.
    pub fn run(mut self, mailbox: &Receiver<Mail>) {
        self.begin();
        fsrepl::sys::patient(TICK / 10);
        let mut due = Instant::now() + self.pause();
        loop {
            match mailbox.recv_deadline(due) {
                Ok(Mail::End) | Err(RecvTimeoutError::Disconnected) => return,
                Ok(mail) => {
                    let known = self.knows(&mail);
                    self.open(mail);
                    // Of a hundred modules one has changed, and all hear of the peer.
                    if known && self.controller.agreeing().rests() && Instant::now() < due {
                        continue;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
            self.tick();
            self.publish();
            due = Instant::now() + self.pause();
        }
    }

    /// What is told again and again, and is as it was.
    fn knows(&self, mail: &Mail) -> bool {
        match mail {
            Mail::Peer(facts) => self.controller.machine().view().peer.as_ref() == Some(&**facts),
            _ => false,
        }
    }

    /// What waits for time looks often; what is at rest is woken by what happens.
    fn pause(&self) -> std::time::Duration {
        if !self.controller.rests() {
            return TICK;
        }
        match self.node.quorum().kind() {
            crate::quorum::QuorumKind::None => REST.1,
            _ => (self.node.cluster.profile.witness_pulse * 2).clamp(REST.0, REST.1),
        }
    }

    fn tick(&mut self) {
        self.compare_configuration();
        self.watch_quorum();
        self.watch_fence();
        self.drive(Input::Tick);
        self.guard_units();
    }

    /// Keeps the application's services from starting unless this node is the primary.
    fn guard_units(&mut self) {
        if !self.guarded && self.controller.machine().phase() == Phase::Stopped {
            self.stale.set_unit_guard(false);
        } else if self.disk.is_replica() {
            self.stale.set_unit_guard(true);
        }
        // Otherwise nothing changes. Before the first start, the application runs without
        // understudy; a replica that cannot be read keeps the drop-ins that it has.
    }

    /// Tells the controller, does what it says, and tells it what comes of that.
    fn drive(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for effect in self.controller.handle(self.node.now(), input) {
                self.perform(effect, &mut inputs);
            }
        }
    }

    fn feed(&mut self, event: Event) {
        self.drive(Input::Event(event));
    }

    /// What the operator reads.
    fn tell(&mut self, step: &Step, serves: bool) {
        // Clients are sent elsewhere before anything is stopped.
        if !serves {
            self.status_store.withdraw(&self.module.name);
        }
        if step.reason_code == "restart" {
            self.status_store.restarted(&self.module.name);
        }
        let now = (step.to, step.reason_code, step.reason.clone());
        if self.shown.as_ref() == Some(&now) {
            return;
        }
        self.shown = Some(now);
        self.node.tell_step(
            &self.module.name,
            state_event(
                step.state.word(),
                &step.reason,
                step.reason_code,
                step.consequence(),
            ),
        );
    }

    fn publish(&mut self) {
        let machine = self.controller.machine();
        let serves = machine
            .view()
            .peer
            .as_ref()
            .is_some_and(|peer| matches!(peer.state, State::Prim | State::Alone));
        let follows = serves && machine.phase() == Phase::Second;
        if follows != self.follows {
            self.follows = follows;
            self.reach.application(follows);
        }
        let unreached = self
            .reach
            .status()
            .into_iter()
            .filter(|check| check.ok == Some(false))
            .map(|check| check.output)
            .collect();
        let mut snapshot = snapshot(
            &self.controller,
            &self.module,
            &self.disk,
            self.view.as_ref(),
            &self.checks,
        );
        if let Some(service) = &mut snapshot.service {
            service.whole = self.controller.whole();
        }
        snapshot.engine_outdated = self.engine.is_some() && self.engine_outdated;
        snapshot.unreached = unreached;
        if let Some(why) = self
            .node
            .watch()
            .filter(|_| follows)
            .and_then(QuorumPoller::trouble)
        {
            let asked = self.node.quorum().words();
            snapshot.can_fail_over = CanFailOver::no(
                &format!("it cannot ask {asked}: {why}"),
                CanFailOver::CANNOT_ASK,
            );
        }
        snapshot.addressed = self.controller.addressed();
        snapshot.checks_on = self.checks_on;
        snapshot.alike = self.alike.clone();
        self.node
            .publish(&self.module.name, snapshot, Some(machine.facts()));
    }
}

/// What the machine is told of the configuration.
pub fn policy(node: &Node, module: &Module) -> Policy {
    let kind = node.quorum().kind();
    let mut policy = Policy::new(kind, node.cluster.profile);
    policy.arbitrates_by_fencing = node.cluster.arbitrating_fence().is_some();
    policy.lags = module.ack == Ack::Async;
    policy.preferred = module.preferred;
    policy.failback = module.failback;
    policy.start_after_power_cut = module.start_after_power_cut;
    if let Some(app) = &module.application {
        policy.max_restarts = app.max_restarts;
        policy.restart_window = app.restart_window;
        policy.start_timeout = app.start_timeout;
        policy.stop_timeout = app.stop_timeout;
    }
    policy
}

/// Between looks while something waits for time.
pub const TICK: Duration = Duration::from_millis(50);
/// Between looks while nothing does, at least and at most: everything that happens wakes the thread. Within that, at every second pulse of the quorum.
pub const REST: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(2));
/// For an engine that holds no writes any more: it has a session to end and a file system to leave.
pub const END_SECONDARY: Duration = Duration::from_secs(8);
/// For an engine whose application is gone: who still holds its directory is cut off afterwards.
pub const END_PRIMARY: Duration = Duration::from_secs(5);
/// Between looks who still uses a directory that is being left, at first and at most.
pub const LOOK: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(100));
/// Who was asked to leave a directory is killed after this: enough for a shell to write its history.
pub const ASKED: Duration = Duration::from_secs(1);
/// What then still keeps an engine from leaving is cut off, so that a handover never waits longer for a bystander.
pub const CUT_OFF: Duration = Duration::from_secs(2);
/// For an application whose engine died: SIGKILL, and a look whether anything is left.
pub const GONE: Duration = Duration::from_secs(2);
/// For the witness, where an operator overrules it.
pub const FORCE_WITNESS: Duration = Duration::from_secs(3);
/// Things that wait for the module's thread.
pub const INPUTS: usize = 4096;

/// How long a put-back is waited for: it writes back what a resync had changed by then.
pub const PUT_BACK: Duration = Duration::from_secs(3600);

fn snapshot(
    controller: &Controller,
    module: &Module,
    disk: &Disk,
    view: Option<&View>,
    checks: &Checks,
) -> Snapshot {
    let machine = controller.machine();
    let phase = machine.phase();
    let (reason, code) = machine.reason();
    let state = phase.state(machine.view().in_sync);
    // A directory that never was a replica lacks nothing.
    let data = disk.is_replica().then(|| disk.replica().data);
    let serves = matches!(phase, Phase::Alone | Phase::Prim);
    let blocked = view.and_then(|view| view.resync_blocked.as_deref());
    let (reason, code) = blocked.map_or((reason, code), |reason| (reason, RESYNC_BLOCKED));
    let here = Standing {
        state: state.word().into(),
        readiness: phase.readiness(),
        reason: reason.into(),
        reason_code: code.into(),
        since: Some(String::new()),
        data: Some(json!(data).as_str().unwrap_or_default().into()),
        generation: disk.replica().current,
        phase: format!("{phase:?}"),
        trouble: machine.view().trouble.clone(),
        session: Some(machine.view().replication),
        transport: view.and_then(|view| view.transport.clone()),
        congestion: view.and_then(|view| view.congestion),
        unrepaired_differences: view
            .map(|view| view.unrepaired_differences)
            .filter(|count| *count > 0),
        service: serves.then(Service::default),
        engine_version: view.map_or_else(String::new, |view| view.program_version.clone()),
        ..Standing::default()
    };
    let shown = Snapshot {
        here,
        kind: "mirror".into(),
        serves,
        resync: view.and_then(|view| view.resync.clone()),
        directories: view.map_or_else(Vec::new, |view| view.directories.clone()),
        kept: view.map_or_else(|| disk.kept().to_vec(), |view| view.kept.clone()),
        can_fail_over: can_fail_over(machine, controller.agreeing()),
        failover_on: machine.view().policy.failover,
        checks_on: true,
        checks: if module.checks.is_empty() {
            Vec::new()
        } else {
            checks_shown(checks)
        },
        config: module.digest.clone(),
        ..Snapshot::default()
    };
    explained(shown, machine)
}

/// A state that looks well and is not, or that only follows from what went wrong, is shown with that.
fn explained(mut shown: Snapshot, machine: &Machine) -> Snapshot {
    let Some(trouble) = shown.trouble.clone() else {
        return shown;
    };
    match machine.phase() {
        Phase::Second if machine.view().exhausted() => {
            shown.readiness = Readiness::NotReady;
            shown.reason = format!(
                "has everything, but the application failed too often here: {}",
                trouble.why
            );
            shown.reason_code = "exhausted".into();
        }
        Phase::Waiting | Phase::Joining
            if trouble.of == Culprit::Copy && !shown.reason.contains(&trouble.why) =>
        {
            shown.reason = format!("{}; before: {}", shown.reason, trouble.why);
        }
        _ => {}
    }
    shown
}

fn can_fail_over(machine: &Machine, agreeing: &Agreeing) -> CanFailOver {
    let view = machine.view();
    let no = CanFailOver::no;
    match machine.phase().state(view.in_sync) {
        State::Prim | State::Second if view.policy.lags && !view.policy.failover => no(
            "the secondary may lack the last changes (ack = async): an operator decides",
            "may_lag",
        ),
        State::Prim if !view.policy.failover => no("automatic failover is off", "failover_off"),
        State::Prim if view.presence != Presence::Heard => {
            no("the other node is not heard", "peer_lost")
        }
        State::Prim if view.peer_ready() && view.peer_stale => no(
            "the secondary would run the module with another configuration",
            "other_configuration",
        ),
        State::Prim if !view.peer_ready() => {
            no("the secondary is not ready", "secondary_not_ready")
        }
        State::Prim if agreeing.armed() == Some(false) && agreeing.waits_for_peer() => {
            no("both nodes have yet to agree on that", "agreeing")
        }
        State::Prim if agreeing.armed() == Some(false) => no(
            "the quorum does not answer: until it does, the primary survives and the secondary may not be promoted",
            "quorum_away",
        ),
        State::Prim => CanFailOver::yes("the secondary has everything", "in_sync"),
        State::Second if machine.phase() == Phase::Second => {
            CanFailOver::yes("this node has everything", "in_sync")
        }
        State::Second => no("this node does not have everything yet", "resync"),
        State::Alone => no("there is no secondary that has everything", "alone"),
        _ => no("the module does not serve here", "not_serving"),
    }
}

/// While both run different files, this node's are read again after this: somebody may be about to push them.
const AGAIN: Duration = Duration::from_secs(2);

/// What was compared last.
#[derive(Default)]
struct Configuration {
    /// Digest of the files here, and when they were read.
    files: Option<(Instant, Option<String>)>,
    stale: bool,
}

/// Files are changed on one node, pushed, and taken in on one after the other. Whoever runs what this node runs, or what its
/// files say by now, may have the module; `there` is not known of an older daemon.
fn is_stale(there: Option<&str>, here: &str, files: Option<&str>) -> bool {
    there.is_some_and(|there| there != here && Some(there) != files)
}

impl Mirror {
    /// Planned moves wait for the same configuration. A dead primary's application is taken over with any.
    fn compare_configuration(&mut self) {
        let there = self.status_store.config_of(self.peer, &self.module.name);
        let differs = is_stale(there.as_deref(), &self.module.digest, None);
        let known = &mut self.configuration;
        if !differs {
            known.files = None;
        } else if known
            .files
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() >= AGAIN)
        {
            known.files = Some((Instant::now(), folder_digest(&self.module.folder).ok()));
        }
        let files = known.files.as_ref().and_then(|(_, files)| files.as_deref());
        let stale = is_stale(there.as_deref(), &self.module.digest, files);
        if std::mem::replace(&mut known.stale, stale) != stale {
            self.feed(Event::PeerStale(stale));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::is_stale;

    /// Pushed to both, taken in on the primary only: a swap ran the old files and failed four times.
    #[test]
    fn who_would_run_other_files_is_stale() {
        assert!(is_stale(Some("old"), "new", Some("new")));
        assert!(
            !is_stale(Some("new"), "old", Some("new")),
            "the secondary has them first: the swap takes them in here as well"
        );
        assert!(
            !is_stale(Some("old"), "old", Some("new")),
            "taken in nowhere yet"
        );
        assert!(
            is_stale(Some("own"), "old", Some("old")),
            "edited there only"
        );
        assert!(
            !is_stale(None, "old", Some("old")),
            "an older daemon does not say"
        );
    }
}
