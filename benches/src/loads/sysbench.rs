//! MySQL under sysbench's `oltp_write_only`, compared with its own semisynchronous replication.

use super::Load;
use crate::mysql::Database;
use crate::options::BenchConfig;
use crate::rig::Rig;
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use anyhow::{Context, Result};
use std::collections::BTreeMap;

const TPS: &str = "transactions";
const TARGETS: [Target; 2] = [
    Target::for_fsync_ack_mode(TPS, Reference::To(BenchConfig::Peer), Bound::AtLeast(1.5)),
    Target::for_fsync_ack_mode(TPS, Reference::To(BenchConfig::Plain), Bound::AtLeast(0.7)),
];

/// The `sysbench` benchmark, with one running database for each configuration.
#[derive(Default)]
pub struct Sysbench(BTreeMap<BenchConfig, Database>);

impl Load for Sysbench {
    fn description(&self) -> &'static str {
        "sysbench oltp_write_only on MySQL, 4 clients; peer: MySQL's semisynchronous replication"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[Metric {
            name: TPS,
            unit: "tps",
        }]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &TARGETS
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[
            BenchConfig::Plain,
            BenchConfig::Fuse,
            BenchConfig::Ours,
            BenchConfig::Fsync,
            BenchConfig::Volume,
            BenchConfig::Peer,
        ]
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        let mut database = Database::start(rig, config)?;
        database.warm_up()?;
        self.0.insert(config, database);
        Ok(())
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let database = self
            .0
            .get_mut(&config)
            .context("the database of this configuration was not prepared")?;
        Ok(Readings::from([(
            TPS,
            database.measure_tps(rig.choose_value_for_full_or_quick_run(4, 1))?,
        )]))
    }

    fn tear_down(&mut self) {
        self.0.clear();
    }
}
