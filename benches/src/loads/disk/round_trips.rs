//! Databases with cached data whose nodes are at two sites, beside their own replication.

use super::databases::{CLIENTS, NOT_PREPARED};
use super::{Goal, PLAIN, Workload, measure_with_latency};
use crate::options::BenchConfig;
use crate::rig::Rig;
use crate::stats::Bound;
use crate::{mysql, postgres};
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::time::Duration;

const CONFIGS: [BenchConfig; 4] = [
    BenchConfig::Plain,
    BenchConfig::Fsync,
    BenchConfig::Volume,
    BenchConfig::Peer,
];
const ROUND_TRIPS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(2)];
const AT_1_MS: Goal = Goal::no_regression("transactions at 1 ms", "tps");
const AT_2_MS: Goal = Goal::no_regression("transactions at 2 ms", "tps");

/// Returns the rate of `load`, which receives the number of seconds to run.
fn measure_rate(
    rig: &mut Rig,
    config: BenchConfig,
    round_trip: Duration,
    load: impl FnOnce(u64) -> Result<f64>,
) -> Result<f64> {
    let (rate, _) = measure_with_latency(rig, config, |rig| {
        rig.set_round_trip(round_trip);
        load(rig.choose_value_for_full_or_quick_run(4, 1))
    })?;
    Ok(rate)
}

/// The `disk-rtt-pgbench` benchmark.
#[derive(Default)]
pub struct Pgbench(BTreeMap<BenchConfig, postgres::Database>);

impl Workload for Pgbench {
    const DESCRIPTION: &str =
        "pgbench -N, 32 clients, cached data; peer: synchronous streaming replication";
    const CONFIGS: &[BenchConfig] = &CONFIGS;
    const GOALS: &[Goal] = &[AT_1_MS, AT_2_MS];
    const SETS_ROUND_TRIP: bool = true;

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        let setup = postgres::Setup {
            scale: "2",
            script: "simple-update",
            ..postgres::Setup::DEFAULT
        };
        let mut database = postgres::Database::start_with(rig, config, setup)?;
        database.run_pgbench(rig.choose_value_for_full_or_quick_run(3, 1))?; // Warm the caches.
        self.0.insert(config, database);
        Ok(())
    }

    fn run(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Vec<f64>> {
        let database = self.0.get_mut(&config).context(NOT_PREPARED)?;
        let clients = CLIENTS.to_string();
        let mut rates = Vec::new();
        for round_trip in ROUND_TRIPS {
            rates.push(measure_rate(rig, config, round_trip, |seconds| {
                Ok(database.run_pgbench_with_clients(&clients, seconds)?.tps)
            })?);
        }
        Ok(rates)
    }

    fn tear_down(&mut self) {
        self.0.clear();
    }
}

/// The `disk-rtt-sysbench` benchmark.
#[derive(Default)]
pub struct Sysbench(BTreeMap<BenchConfig, mysql::Database>);

impl Workload for Sysbench {
    const DESCRIPTION: &str =
        "oltp_write_only on MySQL, 32 clients, cached data; peer: semisynchronous replication";
    const CONFIGS: &[BenchConfig] = &CONFIGS;
    const GOALS: &[Goal] = &[AT_1_MS.for_directory(PLAIN, Bound::AtLeast(0.65)), AT_2_MS];
    const SETS_ROUND_TRIP: bool = true;

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        let setup = mysql::Setup {
            clients: CLIENTS,
            distribution: Some("uniform"),
            ..mysql::Setup::DEFAULT
        };
        let mut database = mysql::Database::start_with(rig, config, setup)?;
        database.warm_up()?;
        self.0.insert(config, database);
        Ok(())
    }

    fn run(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Vec<f64>> {
        let database = self.0.get_mut(&config).context(NOT_PREPARED)?;
        let mut rates = Vec::new();
        for round_trip in ROUND_TRIPS {
            rates.push(measure_rate(rig, config, round_trip, |seconds| {
                database.run_sysbench(seconds)
            })?);
            database.wait_until_idle()?;
        }
        Ok(rates)
    }

    fn tear_down(&mut self) {
        self.0.clear();
    }
}
