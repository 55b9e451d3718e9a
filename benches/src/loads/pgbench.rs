//! PostgreSQL with its standard transaction: a whole application, beside its own synchronous replication.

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
/// Round trip in milliseconds, name, clients. PostgreSQL flushes its log for one group at a time: only a single client waits for no other's.
const AT: [(u64, &str, &str); 6] = [
    (0, "mean at 0 ms", "4"),
    (1, "mean at 1 ms", "4"),
    (2, "mean at 2 ms", "4"),
    (5, "mean at 5 ms", "4"),
    (0, "one client at 0 ms", "1"),
    (5, "one client at 5 ms", "1"),
];

/// See the module.
#[derive(Default)]
pub struct Pgbench {
    distance: bool,
    databases: BTreeMap<Column, Database>,
}

impl Pgbench {
    /// Through a delaying relay.
    pub fn over_distance() -> Pgbench {
        Pgbench {
            distance: true,
            ..Pgbench::default()
        }
    }
}

impl Load for Pgbench {
    fn about(&self) -> &'static str {
        if self.distance {
            "pgbench as before, mean latency of a transaction, hosts 0, 1, 2, 5 ms apart; floor: fsync at 0 ms + one round trip"
        } else {
            "pgbench, 4 clients, scale 10; peer: PostgreSQL's own synchronous streaming replication"
        }
    }

    fn metrics(&self) -> &'static [Metric] {
        if self.distance {
            &const { [at(0), at(1), at(2), at(3), at(4), at(5)] }
        } else {
            &[Metric {
                name: TPS,
                unit: "tps",
            }]
        }
    }

    fn aims(&self) -> &'static [Aim] {
        if self.distance {
            &const { [apart(1), apart(2), apart(3), apart(5)] }
        } else {
            &NEAR
        }
    }

    fn columns(&self) -> &'static [Column] {
        if self.distance {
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
            relay: self.distance,
            ..Needs::default()
        }
    }

    fn prepare(&mut self, rig: &mut Rig, column: Column) -> Result<()> {
        let mut database = Database::start(rig, column)?;
        database.bench(rig.size(5, 1))?; // fills its caches
        self.databases.insert(column, database);
        Ok(())
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let database = self
            .databases
            .get_mut(&column)
            .context("the database is made in prepare")?;
        database.checkpoint()?;
        rig.settle()?;
        if !self.distance {
            return Ok(Readings::from([(
                TPS,
                database.bench(rig.size(15, 3))?.tps,
            )]));
        }
        let mut readings = Readings::new();
        for (round_trip, metric, clients) in AT {
            rig.set_round_trip(Duration::from_millis(round_trip));
            readings.insert(
                metric,
                database.bench_by(clients, rig.size(8, 2))?.latency_ms,
            );
        }
        rig.set_round_trip(Duration::ZERO);
        Ok(readings)
    }

    fn floor(&self, round: &Round) -> Option<Readings> {
        let near = |clients| {
            round
                .get(&Column::Fsync)?
                .get(AT.iter().find(|at| at.2 == clients)?.1)
        };
        AT.into_iter()
            .map(|(round_trip, metric, clients)| Some((metric, near(clients)? + round_trip as f64)))
            .collect()
    }

    fn finish(&mut self) {
        self.databases.clear();
    }
}

const NEAR: [Aim; 7] = [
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

const fn at(index: usize) -> Metric {
    Metric {
        name: AT[index].1,
        unit: "ms",
    }
}

const fn apart(index: usize) -> Aim {
    Aim::fsync(
        AT[index].1,
        Reference::To(Column::Floor),
        Bound::AtMost(1.15),
    )
}

const SERVES: &str = "serves again";

/// What a takeover after a crash takes most of its time for.
#[derive(Default)]
pub struct Recovery(BTreeMap<Column, Database>);

impl Load for Recovery {
    fn about(&self) -> &'static str {
        "PostgreSQL replays 1 GiB of log after a crash, through a mount whose cache is empty"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[Metric {
            name: SERVES,
            unit: "s",
        }]
    }

    fn aims(&self) -> &'static [Aim] {
        &const {
            [Aim::fsync(
                SERVES,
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
        let database = self
            .0
            .get_mut(&column)
            .context("the database is made in prepare")?;
        Ok(Readings::from([(
            SERVES,
            database
                .recover(rig, column, rig.size(1_000_000, 100_000))?
                .as_secs_f64(),
        )]))
    }

    fn finish(&mut self) {
        self.0.clear();
    }
}
