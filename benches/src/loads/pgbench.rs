//! Benchmarks PostgreSQL with pgbench's standard transaction, and compares it with PostgreSQL's own
//! synchronous replication.

use super::{Load, Needs};
use crate::options::Column;
use crate::options::Regime;
use crate::postgres::Database;
use crate::rig::Rig;
use crate::stats::{Aim, Bound, Metric, Readings, Reference, Round, SOCKET_RATE};
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::time::Duration;

const TPS: &str = "transactions";
/// The cases as (round trip in milliseconds, metric name, clients). PostgreSQL flushes its WAL for
/// one commit group at a time, so only a single client never waits for another's flush.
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
    databases: BTreeMap<Column, Database>,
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
                    rtt_metric(0),
                    rtt_metric(1),
                    rtt_metric(2),
                    rtt_metric(3),
                    rtt_metric(4),
                    rtt_metric(5),
                ]
            }
        } else {
            &[Metric {
                name: TPS,
                unit: "tps",
            }]
        }
    }

    fn aims(&self) -> &'static [Aim] {
        if self.with_delay {
            &const { [rtt_target(1), rtt_target(2), rtt_target(3), rtt_target(5)] }
        } else {
            &LAN_TARGETS
        }
    }

    fn columns(&self) -> &'static [Column] {
        if self.with_delay {
            &[Column::Ours, Column::Fsync, Column::Async, Column::Peer]
        } else {
            &[
                Column::Plain,
                Column::Fuse,
                Column::Ours,
                Column::Sockets,
                Column::Fsync,
                Column::FsyncSockets,
                Column::Peer,
            ]
        }
    }

    fn needs(&self) -> Needs {
        Needs {
            relay: self.with_delay,
            ..Needs::default()
        }
    }

    fn prepare(&mut self, rig: &mut Rig, column: Column) -> Result<()> {
        let mut database = Database::start(rig, column)?;
        database.bench(rig.size(5, 1))?; // Warm the caches.
        self.databases.insert(column, database);
        Ok(())
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let database = self
            .databases
            .get_mut(&column)
            .context("prepare was not called")?;
        database.checkpoint()?;
        rig.flush_file_system()?;
        if !self.with_delay {
            return Ok(Readings::from([(
                TPS,
                database.bench(rig.size(15, 3))?.tps,
            )]));
        }
        let mut readings = Readings::new();
        for (round_trip, metric, clients) in RTT_CASES {
            rig.set_round_trip(Duration::from_millis(round_trip));
            readings.insert(
                metric,
                database
                    .bench_with_clients(clients, rig.size(8, 2))?
                    .latency_ms,
            );
        }
        rig.set_round_trip(Duration::ZERO);
        Ok(readings)
    }

    fn floor(&self, round: &Round) -> Option<Readings> {
        let baseline_latency = |clients| {
            round
                .get(&Column::Fsync)?
                .get(RTT_CASES.iter().find(|case| case.2 == clients)?.1)
        };
        RTT_CASES
            .into_iter()
            .map(|(round_trip, metric, clients)| {
                Some((metric, baseline_latency(clients)? + round_trip as f64))
            })
            .collect()
    }

    fn finish(&mut self) {
        self.databases.clear();
    }
}

const LAN_TARGETS: [Aim; 7] = [
    Aim::ours(TPS, Reference::To(Column::Peer), Bound::AtLeast(1.1)),
    Aim {
        regimes: &[Regime::AsIs],
        ..Aim::ours(TPS, Reference::To(Column::Plain), Bound::AtLeast(0.6))
    },
    Aim {
        regimes: &[Regime::LowLatency],
        ..Aim::ours(TPS, Reference::To(Column::Plain), Bound::AtLeast(0.7))
    },
    Aim::fsync(TPS, Reference::To(Column::Peer), Bound::AtLeast(1.3)),
    Aim::fsync(TPS, Reference::To(Column::Plain), Bound::AtLeast(0.75)),
    Aim::io_uring(TPS, Column::Ours, SOCKET_RATE),
    Aim::io_uring(TPS, Column::Fsync, SOCKET_RATE),
];

const fn rtt_metric(index: usize) -> Metric {
    Metric {
        name: RTT_CASES[index].1,
        unit: "ms",
    }
}

const fn rtt_target(index: usize) -> Aim {
    Aim::fsync(
        RTT_CASES[index].1,
        Reference::To(Column::Floor),
        Bound::AtMost(1.15),
    )
}

const RECOVERY_TIME: &str = "serves again";

/// The `recovery` benchmark. WAL replay accounts for most of the time of a failover after a crash.
#[derive(Default)]
pub struct Recovery(BTreeMap<Column, Database>);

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

    fn aims(&self) -> &'static [Aim] {
        &const {
            [Aim::fsync(
                RECOVERY_TIME,
                Reference::To(Column::Plain),
                Bound::AtMost(2.0),
            )]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Plain, Column::Fuse, Column::Fsync]
    }

    fn prepare(&mut self, rig: &mut Rig, column: Column) -> Result<()> {
        self.0.insert(column, Database::start(rig, column)?);
        Ok(())
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let database = self.0.get_mut(&column).context("prepare was not called")?;
        Ok(Readings::from([(
            RECOVERY_TIME,
            database
                .measure_recovery(rig, column, rig.size(1_000_000, 100_000))?
                .as_secs_f64(),
        )]))
    }

    fn finish(&mut self) {
        self.0.clear();
    }
}
