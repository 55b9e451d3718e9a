//! What clients see of every failure: two hosts and a witness with real daemons, and a ledger kept by an application that is reached
//! through the virtual address. Each event happens at a random moment under load, begins with a pair in sync and ends with one; the ledger
//! is judged in every round, and a lost write ends the bench.
//!
//! Together: many modules write, and the host of all of them is gone: when the last one is served by the other node.

use super::Load;
use crate::options::Column;
use crate::rig::{Needs, Rig};
use crate::stats::{Aim, Bound, Metric, Readings, Reference};
use anyhow::{Context, Result, anyhow};
use rustix::process::Signal;
use serde_json::json;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tests::cluster::{Clients, PORT, Setup, Site};
use tests::hosts::kill;
use tests::lab::Lab;
use tests::ledger::{Register, check_final, read_all};
use tests::rng::Rng;

/// The default, and in short.
const ROUNDS: [u32; 2] = [50, 3];
const FAST: &str = "host gone, profile fast: first write on the other node";
const AGAIN: &str = "swap: until the pair can fail over again";

/// What happens in a round under the profile `lan`, in this order: each leaves the pair in sync.
const EVENTS: [(&str, Event); 9] = [
    (
        "application killed: first write after its restart in place",
        Event::ApplicationRestarts,
    ),
    (
        "application killed too often: first write on the other node",
        Event::ApplicationMoves,
    ),
    (
        "engine killed: first write on the other node",
        Event::EngineKilled,
    ),
    ("planned swap: writes stop", Event::Swap),
    ("secondary gone: writes stall", Event::SecondaryGone),
    ("secondary stopped: writes stall", Event::SecondaryStopped),
    ("link cut, witness reached: writes stall", Event::LinkCut),
    (
        "witness away, then secondary gone: writes stall",
        Event::WitnessAway,
    ),
    (HOST, Event::HostGone),
];
const HOST: &str = "host gone: first write on the other node";

/// See the module.
#[derive(Default)]
pub struct Failover {
    lan: Option<Stage>,
    fast: Option<Stage>,
}

const fn seconds(name: &'static str) -> Metric {
    Metric { name, unit: "s" }
}

const fn within(event: usize, most: f64) -> Aim {
    Aim::ours(EVENTS[event].0, Reference::Itself, Bound::AtMost(most))
}

impl Load for Failover {
    fn about(&self) -> &'static str {
        "two hosts, a witness, an application behind the virtual address: what clients see of each failure; no acknowledged write is lost"
    }

    fn metrics(&self) -> &'static [Metric] {
        &const {
            [
                seconds(EVENTS[0].0),
                seconds(EVENTS[1].0),
                seconds(EVENTS[2].0),
                seconds(EVENTS[3].0),
                seconds(AGAIN),
                seconds(EVENTS[4].0),
                seconds(EVENTS[5].0),
                seconds(EVENTS[6].0),
                seconds(EVENTS[7].0),
                seconds(EVENTS[8].0),
                seconds(FAST),
            ]
        }
    }

    fn aims(&self) -> &'static [Aim] {
        &const {
            [
                within(0, 0.7),
                within(1, 0.7),
                within(2, 0.7),
                within(3, 0.5),
                within(4, 1.2),
                within(5, 0.1),
                within(6, 1.5),
                within(7, 2.0),
                within(8, 2.0),
                Aim::tail(HOST, Bound::AtMost(2.5)),
                Aim::ours(FAST, Reference::Itself, Bound::AtMost(0.5)),
            ]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Ours]
    }

    fn needs(&self) -> Needs {
        Needs::CLUSTER
    }

    fn rounds(&self, quick: bool) -> u32 {
        ROUNDS[usize::from(quick)]
    }

    fn prepare(&mut self, _: &mut Rig, _: Column) -> Result<()> {
        self.lan = Some(Stage::new("lan")?);
        self.fast = Some(Stage::new("fast")?);
        Ok(())
    }

    fn run(&mut self, _: &mut Rig, _: Column) -> Result<Readings> {
        let mut readings = Readings::new();
        let lan = self.lan.as_mut().context("it was prepared")?;
        lan.round(|stage, clients| {
            for (name, event) in EVENTS {
                readings.insert(name, stage.event(event, clients).as_secs_f64());
                if event == Event::Swap {
                    readings.insert(AGAIN, stage.again.as_secs_f64());
                }
            }
        })?;
        let fast = self.fast.as_mut().context("it was prepared")?;
        fast.round(|stage, clients| {
            readings.insert(FAST, stage.event(Event::HostGone, clients).as_secs_f64());
        })?;
        Ok(readings)
    }

    fn finish(&mut self) {
        self.lan = None;
        self.fast = None;
    }
}

/// For whatever has to come about: far beyond all aims.
pub const LIMIT: Duration = Duration::from_secs(60);
/// Threads of clients.
const THREADS: usize = 3;
/// For a connection, and for an answer: then a client tries again. What is measured is no finer than this.
const PATIENCE: Duration = Duration::from_millis(50);
/// Of the load, before anything happens.
const PHASE: Duration = Duration::from_millis(1000);

/// Two nodes, a witness, and who leads.
pub struct Stage {
    pub site: Site,
    pub leader: usize,
    /// The latest swap: until the pair could fail over again.
    pub again: Duration,
    lab: Arc<Lab>,
    rng: Rng,
    /// Of all rounds so far: each has registers of its own.
    threads: usize,
}

impl Stage {
    /// In sync.
    pub fn new(profile: &'static str) -> Result<Stage> {
        let lab = Lab::new(profile);
        // One restart in place, then the other node: both are measured.
        let setup = Setup {
            profile,
            witness: true,
            max_restarts: 1,
            ..Setup::default()
        };
        let site = said(&lab, || Site::in_sync(&lab, setup))?;
        let rng = Rng::new(tests::rng::seed(profile));
        Ok(Stage {
            site,
            leader: 0,
            again: Duration::ZERO,
            lab,
            rng,
            threads: 0,
        })
    }

    /// One round under load, and the judgement of the ledger.
    pub fn round(&mut self, work: impl FnOnce(&mut Stage, &Clients)) -> Result<()> {
        let lab = self.lab.clone();
        said(&lab, || {
            let address = SocketAddr::from((self.site.virtual_address(), PORT));
            let seed = self.rng.number();
            let clients = Clients::patient(
                self.site.hub.first_process(),
                address,
                (PATIENCE, Duration::ZERO),
                self.threads,
                THREADS,
                seed,
            );
            clients.wait_more(50, LIMIT);
            work(self, &clients);
            let before = std::mem::replace(&mut self.threads, clients.threads);
            let notes = clients.stop();
            let mut seen = read_all(&self.site.nodes[self.leader].seen(), self.threads);
            // What earlier rounds wrote was judged then.
            seen.retain(|(register, _)| thread(*register) >= before);
            let verdict = check_final(&notes, &seen);
            assert!(verdict.acknowledged > 0, "nothing was acknowledged");
            verdict.must_be_clean();
        })
    }

    /// Some moment of the load.
    pub fn chance(&mut self) {
        std::thread::sleep(Duration::from_micros(
            self.rng.below(PHASE.as_micros() as u64),
        ));
    }
}

fn thread(register: Register) -> usize {
    match register {
        Register::Slot(thread, _) | Register::Log(thread) | Register::Name(thread, _) => thread,
    }
}

/// As many modules, alike, that serve in sync on the first of two nodes.
pub fn many(name: &str, modules: usize, limit: Duration) -> Result<(Arc<Lab>, Site)> {
    let lab = Lab::new(name);
    let site = said(&lab, || {
        let mut site = Site::prepare(
            &lab,
            Setup {
                modules,
                witness: true,
                ..Setup::default()
            },
        );
        site.many_first_start(limit);
        site
    })?;
    Ok((lab, site))
}

/// What the hosts cannot do is said by a panic; here it ends the bench only.
pub fn said<T>(lab: &Lab, work: impl FnOnce() -> T) -> Result<T> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        lab.print_logs();
        let text = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|&text| text.to_owned()));
        anyhow!("{}", text.unwrap_or_else(|| "it failed".into()))
    })
}

/// Acknowledgements after which a stall is over.
const OVER: u64 = 20;

/// What happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    ApplicationRestarts,
    ApplicationMoves,
    EngineKilled,
    Swap,
    SecondaryGone,
    SecondaryStopped,
    LinkCut,
    WitnessAway,
    HostGone,
}

impl Stage {
    /// Lets it happen at a random moment.
    pub fn event(&mut self, event: Event, clients: &Clients) -> Duration {
        eprintln!("  {event:?}");
        let took = match event {
            Event::ApplicationRestarts => self.application_restarts(clients),
            Event::ApplicationMoves => self.moves(clients, |stage| stage.kill("application")),
            Event::EngineKilled => self.moves(clients, |stage| stage.kill("engine")),
            Event::Swap => self.swap(clients),
            Event::SecondaryGone => self.secondary_gone(clients),
            Event::SecondaryStopped => self.secondary_stopped(clients),
            Event::LinkCut => self.link_cut(clients),
            Event::WitnessAway => self.witness_away(clients),
            Event::HostGone => self.host_gone(clients),
        };
        // In place once more, whatever failed before; after the first of two failures it counts.
        if event != Event::ApplicationRestarts {
            self.site
                .nodes
                .iter()
                .for_each(|node| drop(node.order_here("reset")));
        }
        self.site.wait_roles(self.leader);
        eprintln!("  {event:?}: {:.3} s", took.as_secs_f64());
        took
    }

    fn name(&self, which: usize) -> &'static str {
        self.site.nodes[which].name
    }

    /// A random moment; from here on gaps count.
    fn begin(&mut self, clients: &Clients) {
        self.chance();
        clients.mark();
        clients.wait_more(3, LIMIT);
    }

    /// The moment when a process of the leader's was killed.
    fn kill(&self, what: &str) -> Instant {
        let node = &self.site.nodes[self.leader];
        let pid = if what == "engine" {
            node.engine()
        } else {
            node.application()
        };
        let pid = pid.unwrap_or_else(|| panic!("no {what} on {}", node.name));
        let now = Instant::now();
        kill(pid, Signal::KILL);
        now
    }

    /// From an event at the leader until the other node acknowledges.
    fn moves(
        &mut self,
        clients: &Clients,
        happens: impl FnOnce(&mut Stage) -> Instant,
    ) -> Duration {
        self.begin(clients);
        let next = 1 - self.leader;
        let began = happens(self);
        clients.wait_by(self.name(next), 1, LIMIT);
        let first = clients.tally().first[self.name(next)];
        self.leader = next;
        first - began
    }

    /// The longest gap since `begin`, when the leader acknowledges again; nobody else did.
    fn stall(&self, clients: &Clients) -> Duration {
        clients.wait_by(self.name(self.leader), OVER, LIMIT);
        let tally = clients.tally();
        assert!(
            !tally.first.contains_key(self.name(1 - self.leader)),
            "the secondary acknowledged"
        );
        tally.gap
    }

    fn application_restarts(&mut self, clients: &Clients) -> Duration {
        self.begin(clients);
        self.kill("application");
        self.stall(clients)
    }

    fn swap(&mut self, clients: &Clients) -> Duration {
        self.begin(clients);
        let (next, began) = (1 - self.leader, Instant::now());
        self.site.nodes[self.leader].order("swap", json!({}));
        clients.wait_by(self.name(next), OVER, LIMIT);
        let gap = clients.tally().gap;
        self.leader = next;
        self.site.wait_roles(next);
        self.again = began.elapsed();
        gap
    }

    fn secondary_gone(&mut self, clients: &Clients) -> Duration {
        let second = 1 - self.leader;
        self.begin(clients);
        self.site.power_off(second);
        self.site.nodes[self.leader].wait_phase("Alone", LIMIT);
        let gap = self.stall(clients);
        self.site.power_on(second);
        gap
    }

    fn secondary_stopped(&mut self, clients: &Clients) -> Duration {
        let second = 1 - self.leader;
        self.begin(clients);
        self.site.nodes[second].order_here("stop");
        self.site.nodes[second].wait_state("STOP", LIMIT);
        self.site.nodes[self.leader].wait_phase("Alone", LIMIT);
        let gap = self.stall(clients);
        self.site.nodes[second].order_here("start");
        gap
    }

    fn link_cut(&mut self, clients: &Clients) -> Duration {
        self.begin(clients);
        self.site.cut_between(0, true);
        self.site.nodes[self.leader].wait_phase("Alone", LIMIT);
        let gap = self.stall(clients);
        self.site.cut_between(0, false);
        gap
    }

    fn witness_away(&mut self, clients: &Clients) -> Duration {
        let second = 1 - self.leader;
        self.site.kill_witness();
        let away =
            |shown: &serde_json::Value| shown["can_fail_over"]["reason_code"] == "quorum_away";
        self.site.nodes[self.leader].wait("knowing that the witness is away", LIMIT, away);
        self.begin(clients);
        self.site.power_off(second);
        self.site.nodes[self.leader].wait_phase("Alone", LIMIT);
        let gap = self.stall(clients);
        self.site.start_witness();
        self.site.power_on(second);
        gap
    }

    fn host_gone(&mut self, clients: &Clients) -> Duration {
        let gone = self.leader;
        let took = self.moves(clients, |stage| {
            let now = Instant::now();
            stage.site.power_off(gone);
            now
        });
        self.site.power_on(gone);
        took
    }
}

const MODULES: usize = 32;
/// In short.
const FEW: usize = 4;
const TOGETHER_LIMIT: Duration = Duration::from_secs(300);
const TOGETHER_PATIENCE: Duration = Duration::from_millis(100);

const FIRST: &str = "host gone: the first module writes on the other node";
const LAST: &str = "host gone: the last module writes on the other node";
const TOGETHER_AGAIN: &str = "host returns: until all can fail over again";

/// See the module.
#[derive(Default)]
pub struct Together {
    all: Option<(Arc<Lab>, Site, usize)>,
}

impl Load for Together {
    fn about(&self) -> &'static str {
        "32 modules write, each with an application and an address, and fail over together; no acknowledged write is lost"
    }

    fn metrics(&self) -> &'static [Metric] {
        &const {
            [
                Metric {
                    name: FIRST,
                    unit: "s",
                },
                Metric {
                    name: LAST,
                    unit: "s",
                },
                Metric {
                    name: TOGETHER_AGAIN,
                    unit: "s",
                },
            ]
        }
    }

    fn aims(&self) -> &'static [Aim] {
        &[]
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Ours]
    }

    fn needs(&self) -> Needs {
        Needs::CLUSTER
    }

    fn most_rounds(&self) -> u32 {
        // Registers of the ledger begin anew with the site.
        1
    }

    fn prepare(&mut self, rig: &mut Rig, _: Column) -> Result<()> {
        let modules = rig.size(MODULES, FEW);
        let (lab, site) = many("together", modules, TOGETHER_LIMIT)?;
        self.all = Some((lab, site, modules));
        Ok(())
    }

    fn run(&mut self, _: &mut Rig, _: Column) -> Result<Readings> {
        let (lab, site, modules) = self.all.as_mut().context("it was prepared")?;
        said(lab, || {
            let clients: Vec<_> = (0..*modules)
                .map(|number| site.clients_of(number, TOGETHER_PATIENCE, Duration::ZERO))
                .collect();
            clients
                .iter()
                .for_each(|clients| clients.wait_by("a", 20, TOGETHER_LIMIT));
            clients.iter().for_each(tests::cluster::Clients::mark);
            let began = Instant::now();
            site.power_off(0);
            clients
                .iter()
                .for_each(|clients| clients.wait_by("b", 1, TOGETHER_LIMIT));
            let times = clients
                .iter()
                .map(|clients| (clients.tally().first["b"] - began).as_secs_f64());
            let (first, last) = times.fold((f64::MAX, 0.0_f64), |(first, last), time| {
                (first.min(time), last.max(time))
            });
            let returned = Instant::now();
            site.power_on(0);
            site.wait_all_on(1);
            let again = returned.elapsed().as_secs_f64();
            for (number, clients) in clients.into_iter().enumerate() {
                site.must_hold_of(1, number, &clients.stop());
            }
            Readings::from([(FIRST, first), (LAST, last), (TOGETHER_AGAIN, again)])
        })
    }

    fn finish(&mut self) {
        self.all = None;
    }
}
