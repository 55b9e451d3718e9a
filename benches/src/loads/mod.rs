//! The benchmark workloads, grouped into files by kind.

mod failover;
mod farm;
mod files;
mod io;
mod pgbench;
mod resources;
mod resync;
mod resync_first;
mod sysbench;
mod tree;
mod verify;

use crate::options::Column;
use crate::rig::{Needs, Rig};
use crate::stats::{Aim, Metric, Readings, Round};
use anyhow::Result;

/// One benchmark, which runs the same workload in every column (configuration).
pub trait Load {
    /// Returns a one-line description of what it measures.
    fn description(&self) -> &'static str;
    /// Returns the metrics that it reports, in table order.
    fn metrics(&self) -> &'static [Metric];
    /// Returns the performance targets.
    fn aims(&self) -> &'static [Aim];
    /// Returns the columns that it can measure.
    fn columns(&self) -> &'static [Column];
    /// Returns the resources that it needs in addition to directories.
    fn needs(&self) -> Needs {
        Needs::default()
    }
    /// Returns the number of rounds to run if the command line specifies none.
    fn default_rounds(&self, _quick: bool) -> u32 {
        5
    }
    /// Returns the maximum number of rounds. Some benchmarks are too long to repeat and report no
    /// ratios.
    fn max_rounds(&self) -> u32 {
        u32::MAX
    }
    /// Creates the initial data. It is called once per column and must do the same in each.
    fn prepare(&mut self, _rig: &mut Rig, _column: Column) -> Result<()> {
        Ok(())
    }
    /// Runs the workload once.
    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings>;
    /// Returns the theoretical best values, derived from one round's readings of the other columns.
    fn floor(&self, _round: &Round) -> Option<Readings> {
        None
    }
    /// Stops everything that the benchmark started. The rig's engines are still running.
    fn finish(&mut self) {}
}

/// Returns every benchmark with its name, in the order in which `all` runs them.
pub fn all() -> Vec<(&'static str, Box<dyn Load>)> {
    vec![
        ("write4k", Box::new(io::Write4k::default())),
        ("writers4", Box::new(io::Writers4)),
        ("fdatasync", Box::new(io::Fdatasync::default())),
        ("create", Box::new(tree::Create::default())),
        ("seqwrite", Box::new(io::SeqWrite)),
        ("read", Box::new(io::Read)),
        ("tree", Box::new(tree::Tree::default())),
        ("pgbench", Box::new(pgbench::Pgbench::default())),
        ("sysbench", Box::new(sysbench::Sysbench::default())),
        ("recovery", Box::new(pgbench::Recovery::default())),
        ("rtt", Box::new(io::Rtt::default())),
        (
            "rtt-pgbench",
            Box::new(pgbench::Pgbench::with_network_delay()),
        ),
        ("memory", Box::new(resources::Memory)),
        ("resources", Box::new(resources::Resources)),
        ("resync", Box::new(resync::Resync)),
        ("resync-rename", Box::new(resync::Rename)),
        ("resync-return", Box::new(resync::Returns)),
        ("resync-sparse", Box::new(resync::Sparse)),
        ("resync-busy", Box::new(resync::Busy::default())),
        ("resync-first", Box::new(resync_first::FirstCopy)),
        ("tracking", Box::new(resources::Tracking)),
        ("verify", Box::new(verify::Verify)),
        ("farm", Box::new(farm::FarmLoad::default())),
        ("failover", Box::new(failover::Failover::default())),
        ("idle", Box::new(resources::Idle::default())),
        ("together", Box::new(failover::Together::default())),
    ]
}
