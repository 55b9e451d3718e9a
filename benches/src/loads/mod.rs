//! The loads, those of one kind in a file.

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

/// One bench: the same work in every column.
pub trait Load {
    /// What it measures, in a line.
    fn about(&self) -> &'static str;
    /// The figures it gives, in the table's order.
    fn metrics(&self) -> &'static [Metric];
    /// What the issue asks for.
    fn aims(&self) -> &'static [Aim];
    /// Columns that it can measure.
    fn columns(&self) -> &'static [Column];
    /// What it needs besides directories.
    fn needs(&self) -> Needs {
        Needs::default()
    }
    /// Rounds where the command line names no number.
    fn rounds(&self, _quick: bool) -> u32 {
        5
    }
    /// Rounds it makes at most: some are too long, and have no ratio, to be repeated.
    fn most_rounds(&self) -> u32 {
        u32::MAX
    }
    /// Lays out what the work starts from; once for each column, alike in all.
    fn prepare(&mut self, _rig: &mut Rig, _column: Column) -> Result<()> {
        Ok(())
    }
    /// Does the work once.
    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings>;
    /// What could not be undercut, from one round's readings of the others.
    fn floor(&self, _round: &Round) -> Option<Readings> {
        None
    }
    /// Ends what it started, while the rig's engines still run.
    fn finish(&mut self) {}
}

/// Every bench by name, in the order of `all`.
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
        ("rtt-pgbench", Box::new(pgbench::Pgbench::over_distance())),
        ("memory", Box::new(resources::Memory)),
        ("resources", Box::new(resources::Resources)),
        ("resync", Box::new(resync::Resync)),
        ("resync-rename", Box::new(resync::Rename)),
        ("resync-return", Box::new(resync::Returns)),
        ("resync-sparse", Box::new(resync::Sparse)),
        ("resync-busy", Box::new(resync::Busy::default())),
        ("resync-first", Box::new(resync_first::First)),
        ("tracking", Box::new(resources::Tracking)),
        ("verify", Box::new(verify::Verify)),
        ("farm", Box::new(farm::FarmLoad::default())),
        ("failover", Box::new(failover::Failover::default())),
        ("idle", Box::new(resources::Idle::default())),
        ("together", Box::new(failover::Together::default())),
    ]
}
