//! Measures the interruption that clients see for each kind of failure.
//!
//! The setup is two hosts and a witness with real daemons, and a ledger application behind the
//! virtual address. Each event occurs at a random time under load, and starts and ends with the
//! pair in sync. The ledger is checked in every round, and a lost write aborts the benchmark.
//!
//! The `together` benchmark fails a host that runs many writing modules, and measures the time
//! until the other node serves the last of them.

use super::Load;
use crate::options::BenchConfig;
use crate::rig::{Needs, Rig};
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use anyhow::{Context, Result, anyhow};
use rustix::process::Signal;
use serde_json::json;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tests::cluster::{Clients, PORT, Setup, Site};
use tests::hosts::send_signal;
use tests::lab::Lab;
use tests::ledger::{Register, check_final_state, read_all_registers};
use tests::rng::Rng;

/// The default number of rounds: first for a normal run, then for a run with `--quick`.
const ROUNDS: [u32; 2] = [50, 3];
const HOST_GONE_FAST: &str = "host gone, profile fast: first write on the other node";
const SWAP_REARM: &str = "swap: until the pair can fail over again";

/// The failures and operator actions of one round with the `lan` failure detection profile, in
/// order. The pair is in sync again after each.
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
    (HOST_GONE, Event::HostGone),
];
const HOST_GONE: &str = "host gone: first write on the other node";

/// The `failover` benchmark.
#[derive(Default)]
pub struct Failover {
    lan: Option<TestCluster>,
    fast: Option<TestCluster>,
}

const fn define_metric_in_seconds(name: &'static str) -> Metric {
    Metric { name, unit: "s" }
}

const fn max_interruption_target(event: usize, max_seconds: f64) -> Target {
    Target::for_default_ack_mode(
        EVENTS[event].0,
        Reference::Itself,
        Bound::AtMost(max_seconds),
    )
}

impl Load for Failover {
    fn description(&self) -> &'static str {
        "the interruption that clients see for each kind of failure, with two hosts, a witness \
         and a virtual address; no acknowledged write may be lost"
    }

    fn metrics(&self) -> &'static [Metric] {
        &const {
            [
                define_metric_in_seconds(EVENTS[0].0),
                define_metric_in_seconds(EVENTS[1].0),
                define_metric_in_seconds(EVENTS[2].0),
                define_metric_in_seconds(EVENTS[3].0),
                define_metric_in_seconds(SWAP_REARM),
                define_metric_in_seconds(EVENTS[4].0),
                define_metric_in_seconds(EVENTS[5].0),
                define_metric_in_seconds(EVENTS[6].0),
                define_metric_in_seconds(EVENTS[7].0),
                define_metric_in_seconds(EVENTS[8].0),
                define_metric_in_seconds(HOST_GONE_FAST),
            ]
        }
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                max_interruption_target(0, 0.7),
                max_interruption_target(1, 0.7),
                max_interruption_target(2, 0.7),
                max_interruption_target(3, 0.5),
                max_interruption_target(4, 1.2),
                max_interruption_target(5, 0.1),
                max_interruption_target(6, 1.5),
                max_interruption_target(7, 2.0),
                max_interruption_target(8, 2.0),
                Target::for_95th_percentile(HOST_GONE, Bound::AtMost(2.5)),
                Target::for_default_ack_mode(HOST_GONE_FAST, Reference::Itself, Bound::AtMost(0.5)),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn required_resources(&self) -> Needs {
        Needs::CLUSTER
    }

    fn default_rounds(&self, quick: bool) -> u32 {
        ROUNDS[usize::from(quick)]
    }

    fn prepare_data(&mut self, rig: &mut Rig, _: BenchConfig) -> Result<()> {
        let has_points = rig.options().points.is_some();
        self.lan = Some(TestCluster::new("lan", has_points)?);
        self.fast = Some(TestCluster::new("fast", has_points)?);
        Ok(())
    }

    fn run_workload(&mut self, _: &mut Rig, _: BenchConfig) -> Result<Readings> {
        let mut readings = Readings::new();
        let lan = self.lan.as_mut().context("prepare was not called")?;
        lan.run_under_load_and_check_no_writes_lost(|cluster, clients| {
            for (name, event) in EVENTS {
                readings.insert(
                    name,
                    cluster
                        .trigger_and_measure_event(event, clients)
                        .as_secs_f64(),
                );
                if event == Event::Swap {
                    readings.insert(SWAP_REARM, cluster.rearm_time.as_secs_f64());
                }
            }
        })?;
        let fast = self.fast.as_mut().context("prepare was not called")?;
        fast.run_under_load_and_check_no_writes_lost(|cluster, clients| {
            readings.insert(
                HOST_GONE_FAST,
                cluster
                    .trigger_and_measure_event(Event::HostGone, clients)
                    .as_secs_f64(),
            );
        })?;
        Ok(readings)
    }

    fn tear_down(&mut self) {
        self.lan = None;
        self.fast = None;
    }
}

/// The timeout for every wait. It is far above all targets.
pub const LIMIT: Duration = Duration::from_secs(60);
/// The number of client threads.
const THREADS: usize = 3;
/// The timeout for a connection or a response, after which a client retries. It limits the
/// resolution of the measurements.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(50);
/// The longest random time for which the clients run before a failure is injected.
const MAX_EVENT_DELAY: Duration = Duration::from_millis(1000);

/// A cluster of two nodes and a witness, and its current primary.
pub struct TestCluster {
    pub site: Site,
    pub primary: usize,
    /// The time from the start of the latest switchover until the pair could fail over again.
    pub rearm_time: Duration,
    has_points: bool,
    lab: Arc<Lab>,
    rng: Rng,
    /// The number of client threads in all rounds so far. Each thread writes its own records
    /// (registers) in the ledger application.
    threads: usize,
}

impl TestCluster {
    /// Starts a cluster and waits until it is in sync.
    pub fn new(profile: &'static str, has_points: bool) -> Result<TestCluster> {
        let lab = Lab::new(profile);
        // Allow one restart in place before failing over, so that both are measured.
        let setup = Setup {
            profile,
            witness: true,
            max_restarts: 1,
            has_points,
            ..Setup::default()
        };
        let site = catch_panic(&lab, || Site::start_in_sync(&lab, setup))?;
        let rng = Rng::new(tests::rng::choose_and_print_seed(profile));
        Ok(TestCluster {
            site,
            primary: 0,
            rearm_time: Duration::ZERO,
            has_points,
            lab,
            rng,
            threads: 0,
        })
    }

    /// Runs one round under load, and then checks the ledger.
    pub fn run_under_load_and_check_no_writes_lost(
        &mut self,
        work: impl FnOnce(&mut TestCluster, &Clients),
    ) -> Result<()> {
        let lab = self.lab.clone();
        catch_panic(&lab, || {
            let address = SocketAddr::from((self.site.virtual_address(), PORT));
            let seed = self.rng.next_u64();
            let clients = Clients::start_with_timing(
                self.site.hub.init_pid(),
                address,
                (CLIENT_TIMEOUT, Duration::ZERO),
                self.threads,
                THREADS,
                seed,
            );
            clients.wait_for_acks(50, LIMIT);
            work(self, &clients);
            let before = std::mem::replace(&mut self.threads, clients.threads);
            let history = clients.stop();
            let mut observed =
                read_all_registers(&self.site.nodes[self.primary].mounted_dir(), self.threads);
            // The ledger records (registers) written in earlier rounds have already been checked.
            observed.retain(|(register, _)| writer_thread_index(*register) >= before);
            let result = check_final_state(&history, &observed);
            assert!(result.acknowledged > 0, "nothing was acknowledged");
            result.assert_no_problems();
        })
    }

    /// Sleeps for a random time, so that the next failure occurs at a random point in the workload.
    pub fn sleep_random(&mut self) {
        std::thread::sleep(Duration::from_micros(
            self.rng.random_below(MAX_EVENT_DELAY.as_micros() as u64),
        ));
    }
}

fn writer_thread_index(register: Register) -> usize {
    match register {
        Register::Slot(thread, _) | Register::Log(thread) | Register::Name(thread, _) => thread,
    }
}

/// Starts a two-node cluster with `modules` identical modules, all in sync and with the first node
/// as their primary.
pub fn start_cluster_with_many_modules(
    name: &str,
    modules: usize,
    limit: Duration,
) -> Result<(Arc<Lab>, Site)> {
    let lab = Lab::new(name);
    let site = catch_panic(&lab, || {
        let mut site = Site::create_without_starting(
            &lab,
            Setup {
                modules,
                witness: true,
                ..Setup::default()
            },
        );
        site.perform_first_start_of_all_modules(limit);
        site
    })?;
    Ok((lab, site))
}

/// Runs `work` and converts a panic in the test cluster's code into an error, so that it fails only
/// this benchmark.
pub fn catch_panic<T>(lab: &Lab, work: impl FnOnce() -> T) -> Result<T> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        lab.print_logs();
        let text = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|&text| text.to_owned()));
        anyhow!(
            "{}",
            text.unwrap_or_else(|| "panic without a message".into())
        )
    })
}

/// The number of acknowledged writes after which a write stall counts as over.
const ACKS_AFTER_STALL: u64 = 20;

/// A failure or an operator action.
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

impl TestCluster {
    /// Triggers the event at a random time, and returns the measured interruption.
    pub fn trigger_and_measure_event(&mut self, event: Event, clients: &Clients) -> Duration {
        eprintln!("  {event:?}");
        if self.has_points {
            self.site.nodes[self.primary].run_cli(["rewind", tests::cluster::MODULE, "--mark"]);
        }
        let elapsed = match event {
            Event::ApplicationRestarts => self.measure_application_restart(clients),
            Event::ApplicationMoves => self.measure_failover(clients, |cluster| {
                cluster.kill_primary_process("application")
            }),
            Event::EngineKilled => {
                self.measure_failover(clients, |cluster| cluster.kill_primary_process("engine"))
            }
            Event::Swap => self.measure_switchover(clients),
            Event::SecondaryGone => self.measure_secondary_power_loss(clients),
            Event::SecondaryStopped => self.measure_stall_after_secondary_stop(clients),
            Event::LinkCut => self.measure_stall_after_link_cut(clients),
            Event::WitnessAway => self.measure_secondary_loss_without_witness(clients),
            Event::HostGone => self.measure_primary_power_loss(clients),
        };
        // Reset the module's restart counter, except after `ApplicationRestarts`: that event uses
        // up the one allowed restart, so that the next application failure causes a failover.
        if event != Event::ApplicationRestarts {
            self.site
                .nodes
                .iter()
                .for_each(|node| drop(node.send_local_module_request("reset")));
        }
        self.site.wait_in_sync_with_primary(self.primary);
        eprintln!("  {event:?}: {:.3} s", elapsed.as_secs_f64());
        elapsed
    }

    fn node_name(&self, index: usize) -> &'static str {
        self.site.nodes[index].name
    }

    /// Waits for a random time, and then starts measuring the gaps between acknowledged writes.
    fn start_measuring_write_gaps(&mut self, clients: &Clients) {
        self.sleep_random();
        clients.reset_ack_timing_stats();
        clients.wait_for_acks(3, LIMIT);
    }

    /// Kills the primary's engine or application, and returns the time of the kill.
    fn kill_primary_process(&self, process: &str) -> Instant {
        let node = &self.site.nodes[self.primary];
        let pid = if process == "engine" {
            node.engine_pid()
        } else {
            node.application_pid()
        };
        let pid = pid.unwrap_or_else(|| panic!("no {process} on {}", node.name));
        let now = Instant::now();
        send_signal(pid, Signal::KILL);
        now
    }

    /// Returns the time from a failure of the primary until the other node acknowledges its first
    /// client write.
    fn measure_failover(
        &mut self,
        clients: &Clients,
        trigger: impl FnOnce(&mut TestCluster) -> Instant,
    ) -> Duration {
        self.start_measuring_write_gaps(clients);
        let next = 1 - self.primary;
        let started = trigger(self);
        clients.wait_for_acks_from(self.node_name(next), 1, LIMIT);
        let first = clients.stats().first[self.node_name(next)];
        self.primary = next;
        first - started
    }

    /// Waits until the primary acknowledges writes again, and returns the longest gap since
    /// `start_measuring_write_gaps`. Asserts that the secondary acknowledged nothing.
    fn measure_write_stall(&self, clients: &Clients) -> Duration {
        clients.wait_for_acks_from(self.node_name(self.primary), ACKS_AFTER_STALL, LIMIT);
        let stats = clients.stats();
        assert!(
            !stats.first.contains_key(self.node_name(1 - self.primary)),
            "the secondary acknowledged"
        );
        stats.longest_gap
    }

    fn measure_application_restart(&mut self, clients: &Clients) -> Duration {
        self.start_measuring_write_gaps(clients);
        self.kill_primary_process("application");
        self.measure_write_stall(clients)
    }

    fn measure_switchover(&mut self, clients: &Clients) -> Duration {
        self.start_measuring_write_gaps(clients);
        let (next, started) = (1 - self.primary, Instant::now());
        self.site.nodes[self.primary].send_module_request("swap", json!({}));
        clients.wait_for_acks_from(self.node_name(next), ACKS_AFTER_STALL, LIMIT);
        let gap = clients.stats().longest_gap;
        self.primary = next;
        self.site.wait_in_sync_with_primary(next);
        self.rearm_time = started.elapsed();
        gap
    }

    fn measure_secondary_power_loss(&mut self, clients: &Clients) -> Duration {
        let secondary = 1 - self.primary;
        self.start_measuring_write_gaps(clients);
        self.site.power_off(secondary);
        self.site.nodes[self.primary].wait_phase("Alone", LIMIT);
        let gap = self.measure_write_stall(clients);
        self.site.power_on(secondary);
        gap
    }

    fn measure_stall_after_secondary_stop(&mut self, clients: &Clients) -> Duration {
        let secondary = 1 - self.primary;
        self.start_measuring_write_gaps(clients);
        self.site.nodes[secondary].send_local_module_request("stop");
        self.site.nodes[secondary].wait_state("STOP", LIMIT);
        self.site.nodes[self.primary].wait_phase("Alone", LIMIT);
        let gap = self.measure_write_stall(clients);
        self.site.nodes[secondary].send_local_module_request("start");
        gap
    }

    fn measure_stall_after_link_cut(&mut self, clients: &Clients) -> Duration {
        self.start_measuring_write_gaps(clients);
        self.site.set_network_cut(0, true);
        self.site.nodes[self.primary].wait_phase("Alone", LIMIT);
        let gap = self.measure_write_stall(clients);
        self.site.set_network_cut(0, false);
        gap
    }

    fn measure_secondary_loss_without_witness(&mut self, clients: &Clients) -> Duration {
        let secondary = 1 - self.primary;
        self.site.kill_witness();
        let is_witness_away = |status: &serde_json::Value| {
            status["can_fail_over"]["reason_code"] == "quorum_unreachable"
        };
        self.site.nodes[self.primary].wait_for_status(
            "aware that the witness is unreachable",
            LIMIT,
            is_witness_away,
        );
        self.start_measuring_write_gaps(clients);
        self.site.power_off(secondary);
        self.site.nodes[self.primary].wait_phase("Alone", LIMIT);
        let gap = self.measure_write_stall(clients);
        self.site.start_witness();
        self.site.power_on(secondary);
        gap
    }

    fn measure_primary_power_loss(&mut self, clients: &Clients) -> Duration {
        let failed = self.primary;
        let elapsed = self.measure_failover(clients, |cluster| {
            let now = Instant::now();
            cluster.site.power_off(failed);
            now
        });
        self.site.power_on(failed);
        elapsed
    }
}

const MODULES: usize = 32;
/// The number of modules in a quick run.
const QUICK_MODULES: usize = 4;
const TOGETHER_LIMIT: Duration = Duration::from_secs(300);
const TOGETHER_CLIENT_TIMEOUT: Duration = Duration::from_millis(100);

const FIRST_MODULE_MOVED: &str = "host gone: the first module writes on the other node";
const LAST_MODULE_MOVED: &str = "host gone: the last module writes on the other node";
const TOGETHER_REARM: &str = "host returns: until all can fail over again";

/// The `together` benchmark: many modules fail over at the same time.
#[derive(Default)]
pub struct Together {
    cluster: Option<(Arc<Lab>, Site, usize)>,
}

impl Load for Together {
    fn description(&self) -> &'static str {
        "32 writing modules, each with an application and an address, fail over together; no \
         acknowledged write may be lost"
    }

    fn metrics(&self) -> &'static [Metric] {
        &const {
            [
                Metric {
                    name: FIRST_MODULE_MOVED,
                    unit: "s",
                },
                Metric {
                    name: LAST_MODULE_MOVED,
                    unit: "s",
                },
                Metric {
                    name: TOGETHER_REARM,
                    unit: "s",
                },
            ]
        }
    }

    fn performance_targets(&self) -> &'static [Target] {
        &[]
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn required_resources(&self) -> Needs {
        Needs::CLUSTER
    }

    fn max_rounds(&self) -> u32 {
        // Only one round is possible, because the ledger application's data can be reset only by
        // creating a new test cluster.
        1
    }

    fn prepare_data(&mut self, rig: &mut Rig, _: BenchConfig) -> Result<()> {
        let modules = rig.choose_value_for_full_or_quick_run(MODULES, QUICK_MODULES);
        let (lab, site) = start_cluster_with_many_modules("together", modules, TOGETHER_LIMIT)?;
        self.cluster = Some((lab, site, modules));
        Ok(())
    }

    fn run_workload(&mut self, _: &mut Rig, _: BenchConfig) -> Result<Readings> {
        let (lab, site, modules) = self.cluster.as_mut().context("prepare was not called")?;
        catch_panic(lab, || {
            let clients: Vec<_> = (0..*modules)
                .map(|number| {
                    site.start_module_clients(number, TOGETHER_CLIENT_TIMEOUT, Duration::ZERO)
                })
                .collect();
            clients
                .iter()
                .for_each(|clients| clients.wait_for_acks_from("a", 20, TOGETHER_LIMIT));
            clients
                .iter()
                .for_each(tests::cluster::Clients::reset_ack_timing_stats);
            let started = Instant::now();
            site.power_off(0);
            clients
                .iter()
                .for_each(|clients| clients.wait_for_acks_from("b", 1, TOGETHER_LIMIT));
            let times = clients
                .iter()
                .map(|clients| (clients.stats().first["b"] - started).as_secs_f64());
            let (first, last) = times.fold((f64::MAX, 0.0_f64), |(first, last), time| {
                (first.min(time), last.max(time))
            });
            let returned = Instant::now();
            site.power_on(0);
            site.wait_until_primary_of_all_modules(1);
            let rearm_seconds = returned.elapsed().as_secs_f64();
            for (number, clients) in clients.into_iter().enumerate() {
                site.assert_module_has_acked_writes(1, number, &clients.stop());
            }
            Readings::from([
                (FIRST_MODULE_MOVED, first),
                (LAST_MODULE_MOVED, last),
                (TOGETHER_REARM, rearm_seconds),
            ])
        })
    }

    fn tear_down(&mut self) {
        self.cluster = None;
    }
}
