//! Measures the interruption that clients see when a node fails only in part.
//!
//! Every measurement uses a new cluster with the `lan` defaults and a witness, in which `a` is the
//! primary. A lost write aborts the benchmark.

pub(super) mod postgresql;
mod slow_link;

use super::Load;
use super::failover::{LIMIT, catch_panic};
use crate::options::{BenchConfig, FailureCase};
use crate::rig::{Needs, Rig};
use crate::sandbox::defer_exit;
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use anyhow::{Context, Result};
use clap::ValueEnum;
use rustix::process::Signal;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};
use tests::cluster::{Clients, Node, Setup, Site};
use tests::fault_injection::loop_disk::LoopDisk;
use tests::hosts::send_signal;
use tests::lab::Lab;
use tests::rng::{Rng, choose_and_print_seed};

const PRIMARY_DISK_HANGS: &str = "primary's disk hangs, PostgreSQL: longest gap";
const DISK_ERRORS: &str = "primary's disk returns EIO: longest gap";
const ENGINE_STOPPED: &str = "engine stopped: longest gap";
const STATUS_RESPONSE: &str = "engine stopped: slowest `status`";
const NO_CARRIER: &str = "client network lost, no carrier: longest gap";
const WITH_CARRIER: &str = "client network lost, with carrier: longest gap";
const SECONDARY_DISK_HANGS: &str = "secondary's disk hangs: longest gap";
const PACKET_LOSS_GAP: &str = "20 % loss on one link: longest gap";
const PACKET_LOSS_RECOVERY: &str = "20 % loss on one link: until the write rate recovers";
const CHECK_FIRST_COMMIT: &str = "check failed on both nodes: until the next commit";
const CHECK_STATUS_OK: &str = "check failed on both nodes: until the status is OK";
const SLOW_LINK_GAP: &str = "50 Mbit/s, copy of 150 MiB into a volume: longest gap";
const SLOW_LINK_SWAP: &str = "50 Mbit/s, after an unflushed copy of 400 MiB: swap";

const SETUP: Setup = Setup {
    witness: true,
    ..Setup::DEFAULT
};
const DISK_MEGABYTES: u64 = 512;
/// The least time under load before a fault. The nodes discover their neighbours in it.
const WARM_UP: Duration = Duration::from_secs(4);
/// The range of the random addition to [`WARM_UP`], which is the interval of the disk probe.
const MAX_JITTER_MILLIS: u64 = 3000;
/// The number of commits after which an interruption counts as over.
const COMMITS_AFTER_GAP: u64 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RATE_WINDOW: Duration = Duration::from_millis(500);
/// The number of consecutive windows with half the earlier write rate that count as a recovery.
const RECOVERED_WINDOWS: u32 = 4;
const CHECK_FAILURE_DURATION: Duration = Duration::from_secs(40);
const CHECK_RECOVERY_LIMIT: Duration = Duration::from_secs(120);

/// The `partial-failures` benchmark.
pub struct PartialFailures;

const fn define_metric(name: &'static str) -> Metric {
    Metric { name, unit: "s" }
}

const fn define_target(metric: &'static str, max_seconds: f64) -> Target {
    Target::for_default_ack_mode(metric, Reference::Itself, Bound::AtMost(max_seconds))
}

impl Load for PartialFailures {
    fn description(&self) -> &'static str {
        "the interruption that clients see when a disk, an engine, a network or a check fails on a \
         running node; no acknowledged write may be lost"
    }

    fn metrics(&self) -> &'static [Metric] {
        &const {
            [
                define_metric(PRIMARY_DISK_HANGS),
                define_metric(DISK_ERRORS),
                define_metric(ENGINE_STOPPED),
                define_metric(STATUS_RESPONSE),
                define_metric(NO_CARRIER),
                define_metric(WITH_CARRIER),
                define_metric(SECONDARY_DISK_HANGS),
                define_metric(PACKET_LOSS_GAP),
                define_metric(PACKET_LOSS_RECOVERY),
                define_metric(CHECK_FIRST_COMMIT),
                define_metric(CHECK_STATUS_OK),
                define_metric(SLOW_LINK_GAP),
                define_metric(SLOW_LINK_SWAP),
            ]
        }
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                define_target(PRIMARY_DISK_HANGS, 25.0),
                define_target(DISK_ERRORS, 5.0),
                define_target(ENGINE_STOPPED, 10.0),
                define_target(STATUS_RESPONSE, 2.0),
                define_target(NO_CARRIER, 3.0),
                define_target(WITH_CARRIER, 10.0),
                define_target(SECONDARY_DISK_HANGS, 6.0),
                define_target(PACKET_LOSS_RECOVERY, 10.0),
                define_target(CHECK_STATUS_OK, 60.0),
                define_target(SLOW_LINK_GAP, 5.0),
                define_target(SLOW_LINK_SWAP, 5.0),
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
        if quick { 1 } else { 3 }
    }

    fn run_workload(&mut self, rig: &mut Rig, _: BenchConfig) -> Result<Readings> {
        let mut readings = Readings::new();
        // Unlike the lab's directory, this one is always accessible to the database user.
        let database_dir = rig.path_in_benchmark_dir("db");
        for &case in FailureCase::value_variants() {
            if !rig.includes_case(case) {
                continue;
            }
            let lab = Lab::new("partial");
            // The lab's ID differs between measurements, so each has its own timing.
            let seed = lab
                .id
                .bytes()
                .fold(choose_and_print_seed("partial-failures"), |seed, byte| {
                    seed.rotate_left(8) ^ u64::from(byte)
                });
            let warm_up =
                WARM_UP + Duration::from_millis(Rng::new(seed).random_below(MAX_JITTER_MILLIS));
            let results = catch_panic(&lab, || measure_case(&lab, case, warm_up, &database_dir))
                .with_context(|| format!("case {case:?}"))?;
            for (name, time) in results {
                eprintln!("  {name}: {:.2} s", time.as_secs_f64());
                readings.insert(name, time.as_secs_f64());
            }
        }
        Ok(readings)
    }
}

/// Measured times, with the names of their metrics.
type Times = Vec<(&'static str, Duration)>;

fn measure_case(
    lab: &Arc<Lab>,
    case: FailureCase,
    warm_up: Duration,
    database_dir: &Path,
) -> Times {
    let two_networks = Setup {
        networks: 2,
        ..SETUP
    };
    let start = |setup: Setup| LedgerCluster::start(lab, setup, warm_up);
    match case {
        FailureCase::PrimaryDiskHangs => {
            vec![(
                PRIMARY_DISK_HANGS,
                postgresql::measure_disk_hang(lab, database_dir, warm_up),
            )]
        }
        FailureCase::DiskErrors => {
            let cluster = start(SETUP);
            cluster.disks[0].force_fs_shutdown(&cluster.site.nodes[0].host);
            vec![(DISK_ERRORS, cluster.measure_gap_and_check_ledger(1))]
        }
        FailureCase::EngineStopped => start(SETUP).measure_stopped_engine(),
        FailureCase::NoCarrier => {
            let cluster = start(two_networks);
            cluster.site.set_link_up(0, 0, false);
            vec![(NO_CARRIER, cluster.measure_gap_and_check_ledger(1))]
        }
        FailureCase::WithCarrier => {
            let cluster = start(two_networks);
            cluster.site.set_port_forwarding(0, 0, false);
            vec![(WITH_CARRIER, cluster.measure_gap_and_check_ledger(1))]
        }
        FailureCase::SecondaryDiskHangs => start(SETUP).measure_hung_secondary(),
        FailureCase::PacketLoss => start(two_networks).measure_packet_loss(),
        FailureCase::CheckFails => start(Setup {
            check: Some("failover"),
            ..SETUP
        })
        .measure_failed_checks(),
        FailureCase::SlowLink => slow_link::measure_backlog(lab),
    }
}

/// Puts the node's replicated directory on a file system of its own, which can hang or fail.
fn mount_new_disk(node: &Node) -> LoopDisk {
    let disk = LoopDisk::create(node.host.dir.join("disk"), DISK_MEGABYTES);
    disk.mount(&node.host);
    let source = disk.mount_point().join("data");
    fs::create_dir(node.host.path_from_test_process(&source)).expect("create the directory");
    node.host.run([
        Path::new("mount"),
        Path::new("--bind"),
        source.as_path(),
        node.data[0].as_path(),
    ]);
    disk
}

/// Runs `work` while the node's disk is frozen, and thaws it even if `work` panics.
fn run_with_frozen_disk<T>(node: &Node, disk: &LoopDisk, work: impl FnOnce() -> T) -> T {
    let _exit_lock = defer_exit();
    let _freeze = disk.freeze(&node.host, 3 * LIMIT);
    work()
}

/// A cluster whose ledger application is under load.
struct LedgerCluster {
    site: Site,
    disks: [LoopDisk; 2],
    clients: Clients,
}

impl LedgerCluster {
    fn start(lab: &Arc<Lab>, setup: Setup, warm_up: Duration) -> LedgerCluster {
        let mut site = Site::create_without_starting(lab, setup);
        let disks = site.nodes.each_ref().map(mount_new_disk);
        site.perform_first_start();
        let clients = site.start_clients("ledger");
        clients.wait_for_acks_from("a", COMMITS_AFTER_GAP, LIMIT);
        sleep(warm_up);
        clients.reset_ack_timing_stats();
        clients.wait_for_acks_from("a", COMMITS_AFTER_GAP, LIMIT);
        LedgerCluster {
            site,
            disks,
            clients,
        }
    }

    /// Waits until node `primary` serves the clients, checks that it has every acknowledged write,
    /// and returns the longest gap between commits.
    fn measure_gap_and_check_ledger(self, primary: usize) -> Duration {
        let name = self.site.nodes[primary].name;
        self.clients
            .wait_for_acks_from(name, COMMITS_AFTER_GAP, LIMIT);
        let gap = self.clients.stats().longest_gap;
        let history = self.clients.stop();
        self.site.assert_acked_writes_present(primary, &history);
        gap
    }

    fn measure_stopped_engine(self) -> Times {
        let node = &self.site.nodes[0];
        send_signal(
            node.engine_pid().expect("the engine is running"),
            Signal::STOP,
        );
        let (stopped_at, mut slowest) = (Instant::now(), Duration::ZERO);
        while !self.clients.stats().first.contains_key("b") && stopped_at.elapsed() < LIMIT {
            let started = Instant::now();
            node.run_cli_with_timeout(&["status"], LIMIT);
            slowest = slowest.max(started.elapsed());
            sleep(POLL_INTERVAL);
        }
        vec![
            (ENGINE_STOPPED, self.measure_gap_and_check_ledger(1)),
            (STATUS_RESPONSE, slowest),
        ]
    }

    fn measure_hung_secondary(self) -> Times {
        run_with_frozen_disk(&self.site.nodes[1], &self.disks[1], || {
            self.site.nodes[0].wait_phase("Alone", LIMIT);
            self.clients
                .wait_for_acks_from("a", COMMITS_AFTER_GAP, LIMIT);
        });
        vec![(SECONDARY_DISK_HANGS, self.measure_gap_and_check_ledger(0))]
    }

    /// Reports [`LIMIT`] if the write rate does not recover.
    fn measure_packet_loss(self) -> Times {
        let baseline = self.measure_write_rate(RATE_WINDOW * RECOVERED_WINDOWS);
        let network = usize::from(self.read_replicated_bytes(1) > self.read_replicated_bytes(0));
        self.site.set_packet_loss(network, 20);
        let started = Instant::now();
        let (mut recovery, mut good_windows) = (Duration::ZERO, 0);
        while good_windows < RECOVERED_WINDOWS && recovery < LIMIT {
            // A primary that has dropped its secondary is fast too, but has not recovered.
            if self.measure_write_rate(RATE_WINDOW) >= baseline / 2.0
                && self.site.nodes[0].module_status()["phase"] == "Prim"
            {
                good_windows += 1;
            } else {
                (recovery, good_windows) = (started.elapsed(), 0);
            }
        }
        vec![
            (PACKET_LOSS_GAP, self.measure_gap_and_check_ledger(0)),
            (PACKET_LOSS_RECOVERY, recovery.min(LIMIT)),
        ]
    }

    /// Returns the commits per second during the next `window`.
    fn measure_write_rate(&self, window: Duration) -> f64 {
        let (started, before) = (Instant::now(), self.clients.stats().acknowledged);
        sleep(window);
        (self.clients.stats().acknowledged - before) as f64 / started.elapsed().as_secs_f64()
    }

    /// Returns the number of bytes that the secondary has received on one network.
    fn read_replicated_bytes(&self, network: usize) -> u64 {
        let path = format!("/proc/{}/net/dev", self.site.nodes[1].host.init_pid());
        let table = fs::read_to_string(path).expect("read the interface counters");
        let prefix = format!("{}:", self.site.node_interface(1, network));
        table
            .lines()
            .find_map(|line| line.trim().strip_prefix(prefix.as_str()))
            .and_then(|counters| counters.split_whitespace().next()?.parse::<u64>().ok())
            .expect("the interface has a receive counter")
    }

    /// Measures both times from the moment at which the checks can pass again.
    fn measure_failed_checks(self) -> Times {
        (0..2).for_each(|node| self.site.set_check_failing(node, true));
        sleep(CHECK_FAILURE_DURATION);
        (0..2).for_each(|node| self.site.set_check_failing(node, false));
        let healed_at = Instant::now();
        self.clients.wait_for_acks(1, CHECK_RECOVERY_LIMIT);
        let first_commit = healed_at.elapsed();
        let is_ok =
            |node: &Node| node.run_cli_with_timeout(&["status", "--check"], LIMIT) == Some(0);
        while !self.site.nodes.iter().all(is_ok) && healed_at.elapsed() < CHECK_RECOVERY_LIMIT {
            sleep(POLL_INTERVAL);
        }
        let status_ok = healed_at.elapsed();
        let primary = self.site.wait_for_primary();
        self.measure_gap_and_check_ledger(primary);
        vec![
            (CHECK_FIRST_COMMIT, first_commit),
            (CHECK_STATUS_OK, status_ok),
        ]
    }
}
