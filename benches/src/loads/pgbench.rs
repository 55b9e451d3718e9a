//! Benchmarks PostgreSQL with pgbench's standard transaction, and compares it with PostgreSQL's own
//! synchronous replication.

use super::{Load, Needs};
use crate::options::BenchConfig;
use crate::options::Regime;
use crate::postgres::Database;
use crate::rig::Rig;
use crate::stats::{Bound, Metric, Readings, Reference, Round, SOCKET_RATE, Target};
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::time::Duration;

const TPS: &str = "transactions";
/// The measured cases as (round trip in milliseconds, metric name, number of clients). The
/// single-client cases exclude the time that concurrent commits wait for each other's WAL flush.
const RTT_CASES: [(u64, &str, &str); 6] = [
    (0, "mean at 0 ms", "4"),
    (1, "mean at 1 ms", "4"),
    (2, "mean at 2 ms", "4"),
    (5, "mean at 5 ms", "4"),
    (0, "one client at 0 ms", "1"),
    (5, "one client at 5 ms", "1"),
];

/// The `pgbench` and `rtt-pgbench` benchmarks.
#[derive(Default)]
pub struct Pgbench {
    with_delay: bool,
    databases: BTreeMap<BenchConfig, Database>,
}

impl Pgbench {
    /// Returns the variant that runs through a delaying relay.
    pub fn with_network_delay() -> Pgbench {
        Pgbench {
            with_delay: true,
            ..Pgbench::default()
        }
    }
}

impl Load for Pgbench {
    fn description(&self) -> &'static str {
        if self.with_delay {
            "mean pgbench transaction latency with round trips of 0, 1, 2 and 5 ms; floor: fsync \
             at 0 ms + one round trip"
        } else {
            "pgbench, 4 clients, scale 10; peer: PostgreSQL's own synchronous streaming \
             replication"
        }
    }

    fn metrics(&self) -> &'static [Metric] {
        if self.with_delay {
            &const {
                [
                    metric_for_network_delay_case(0),
                    metric_for_network_delay_case(1),
                    metric_for_network_delay_case(2),
                    metric_for_network_delay_case(3),
                    metric_for_network_delay_case(4),
                    metric_for_network_delay_case(5),
                ]
            }
        } else {
            &[Metric {
                name: TPS,
                unit: "tps",
            }]
        }
    }

    fn performance_targets(&self) -> &'static [Target] {
        if self.with_delay {
            &const {
                [
                    target_for_network_delay_case(1),
                    target_for_network_delay_case(2),
                    target_for_network_delay_case(3),
                    target_for_network_delay_case(5),
                ]
            }
        } else {
            &LAN_TARGETS
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        if self.with_delay {
            &[
                BenchConfig::Ours,
                BenchConfig::Fsync,
                BenchConfig::Async,
                BenchConfig::Peer,
            ]
        } else {
            &[
                BenchConfig::Plain,
                BenchConfig::Fuse,
                BenchConfig::Ours,
                BenchConfig::Sockets,
                BenchConfig::Fsync,
                BenchConfig::FsyncSockets,
                BenchConfig::Volume,
                BenchConfig::Peer,
            ]
        }
    }

    fn required_resources(&self) -> Needs {
        Needs {
            relay: self.with_delay,
            ..Needs::default()
        }
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        let mut database = Database::start(rig, config)?;
        database.run_pgbench(rig.choose_value_for_full_or_quick_run(5, 1))?; // Warm the caches.
        self.databases.insert(config, database);
        Ok(())
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let database = self
            .databases
            .get_mut(&config)
            .context("prepare was not called")?;
        database.checkpoint()?;
        rig.flush_file_system()?;
        if !self.with_delay {
            return Ok(Readings::from([(
                TPS,
                database
                    .run_pgbench(rig.choose_value_for_full_or_quick_run(15, 3))?
                    .tps,
            )]));
        }
        let mut readings = Readings::new();
        for (round_trip, metric, clients) in RTT_CASES {
            rig.set_round_trip(Duration::from_millis(round_trip));
            readings.insert(
                metric,
                database
                    .run_pgbench_with_clients(
                        clients,
                        rig.choose_value_for_full_or_quick_run(8, 2),
                    )?
                    .latency_ms,
            );
        }
        rig.set_round_trip(Duration::ZERO);
        Ok(readings)
    }

    fn compute_theoretical_best(&self, round: &Round) -> Option<Readings> {
        let baseline_latency = |clients| {
            round
                .get(&BenchConfig::Fsync)?
                .get(RTT_CASES.iter().find(|case| case.2 == clients)?.1)
        };
        RTT_CASES
            .into_iter()
            .map(|(round_trip, metric, clients)| {
                Some((metric, baseline_latency(clients)? + round_trip as f64))
            })
            .collect()
    }

    fn tear_down(&mut self) {
        self.databases.clear();
    }
}

const LAN_TARGETS: [Target; 7] = [
    Target::for_default_ack_mode(TPS, Reference::To(BenchConfig::Peer), Bound::AtLeast(1.1)),
    Target {
        regimes: &[Regime::AsIs],
        ..Target::for_default_ack_mode(TPS, Reference::To(BenchConfig::Plain), Bound::AtLeast(0.6))
    },
    Target {
        regimes: &[Regime::LowLatency],
        ..Target::for_default_ack_mode(TPS, Reference::To(BenchConfig::Plain), Bound::AtLeast(0.7))
    },
    Target::for_fsync_ack_mode(TPS, Reference::To(BenchConfig::Peer), Bound::AtLeast(1.3)),
    Target::for_fsync_ack_mode(TPS, Reference::To(BenchConfig::Fuse), Bound::AtLeast(0.9)),
    Target::for_io_uring_relative_to_plain_sockets(TPS, BenchConfig::Ours, SOCKET_RATE),
    Target::for_io_uring_relative_to_plain_sockets(TPS, BenchConfig::Fsync, SOCKET_RATE),
];

const fn metric_for_network_delay_case(index: usize) -> Metric {
    Metric {
        name: RTT_CASES[index].1,
        unit: "ms",
    }
}

const fn target_for_network_delay_case(index: usize) -> Target {
    Target::for_fsync_ack_mode(
        RTT_CASES[index].1,
        Reference::To(BenchConfig::Floor),
        Bound::AtMost(1.15),
    )
}

const RECOVERY_TIME: &str = "serves again";

/// The `recovery` benchmark. WAL replay accounts for most of the time of a failover after a crash.
#[derive(Default)]
pub struct Recovery(BTreeMap<BenchConfig, Database>);

impl Load for Recovery {
    fn description(&self) -> &'static str {
        "PostgreSQL replays 1 GiB of WAL after a crash, through a mount with a cold cache"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[Metric {
            name: RECOVERY_TIME,
            unit: "s",
        }]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [Target {
                configuration: BenchConfig::Volume,
                ..Target::for_fsync_ack_mode(
                    RECOVERY_TIME,
                    Reference::To(BenchConfig::Plain),
                    Bound::AtMost(2.0),
                )
            }]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[
            BenchConfig::Plain,
            BenchConfig::Fuse,
            BenchConfig::Fsync,
            BenchConfig::Volume,
        ]
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        self.0.insert(config, Database::start(rig, config)?);
        Ok(())
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let database = self.0.get_mut(&config).context("prepare was not called")?;
        Ok(Readings::from([(
            RECOVERY_TIME,
            database
                .measure_recovery(
                    rig,
                    config,
                    rig.choose_value_for_full_or_quick_run(1_000_000, 100_000),
                )?
                .as_secs_f64(),
        )]))
    }

    fn tear_down(&mut self) {
        self.0.clear();
    }
}
