//! MySQL under sysbench's `oltp_write_only`, compared with its own semisynchronous replication.

use super::Load;
use crate::mysql::Database;
use crate::options::Column;
use crate::rig::Rig;
use crate::stats::{Aim, Bound, Metric, Readings, Reference};
use anyhow::{Context, Result};
use std::collections::BTreeMap;

const TPS: &str = "transactions";
const AIMS: [Aim; 2] = [
    Aim::fsync(TPS, Reference::To(Column::Peer), Bound::AtLeast(1.0)),
    Aim::fsync(TPS, Reference::To(Column::Plain), Bound::AtLeast(0.5)),
];

/// The `sysbench` benchmark, with one running database for each column.
#[derive(Default)]
pub struct Sysbench(BTreeMap<Column, Database>);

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

    fn aims(&self) -> &'static [Aim] {
        &AIMS
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Plain, Column::Ours, Column::Fsync, Column::Peer]
    }

    fn prepare(&mut self, rig: &mut Rig, column: Column) -> Result<()> {
        let mut database = Database::start(rig, column)?;
        database.warm_up()?;
        self.0.insert(column, database);
        Ok(())
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let database = self
            .0
            .get_mut(&column)
            .context("the column was not prepared")?;
        Ok(Readings::from([(TPS, database.measure(rig.size(4, 1))?)]))
    }

    fn finish(&mut self) {
        self.0.clear();
    }
}
