//! The benchmark workloads, grouped into files by kind.

mod backup;
mod cpu_cost;
mod disk;
mod drbd;
mod failover;
mod farm;
mod files;
mod io;
mod jobs;
mod partial_failures;
mod peak_memory;
mod pgbench;
mod reconnect;
mod resources;
mod resync;
mod resync_first;
mod rewind;
mod separate_wal;
mod sysbench;
mod tree;
mod verify;
mod volume_memory;

use crate::options::{BenchConfig, Options};
use crate::rig::{Needs, Rig};
use crate::stats::{Metric, Readings, Round, Target};
use anyhow::Result;
use tests::machines::Kernel;
use tests::slow_disk::Profile;

/// One benchmark, which runs the same workload in every configuration.
pub trait Load {
    /// Returns a one-line description of what it measures.
    fn description(&self) -> &'static str;
    /// Returns the metrics that it reports, in table order.
    fn metrics(&self) -> &'static [Metric];
    /// Returns the performance targets.
    fn performance_targets(&self) -> &'static [Target];
    /// Returns the configurations that this benchmark can measure.
    fn supported_configs(&self) -> &'static [BenchConfig];
    /// Returns the resources that this benchmark needs in addition to directories.
    fn required_resources(&self) -> Needs {
        Needs::default()
    }
    /// Returns the speed of its simulated disks, or `None` if it uses the machine's disk.
    fn disk_profile(&self, options: &Options) -> Option<Profile> {
        let needs = self.required_resources();
        needs
            .slow_disks
            .then(|| options.disk_profile(needs.default_disk))
    }
    /// Returns the number of rounds to run if the command line specifies none.
    fn default_rounds(&self, _quick: bool) -> u32 {
        5
    }
    /// Returns the maximum number of rounds. It is unlimited by default; a benchmark overrides it
    /// if it takes too long to repeat and does not compare configurations.
    fn max_rounds(&self) -> u32 {
        u32::MAX
    }
    /// Creates the initial data. It is called once per configuration and must do the same in each.
    fn prepare_data(&mut self, _rig: &mut Rig, _config: BenchConfig) -> Result<()> {
        Ok(())
    }
    /// Runs the workload once.
    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings>;
    /// Returns the theoretical best results. They are not measured, but computed from the results
    /// of the measured configurations in `round`.
    fn compute_theoretical_best(&self, _round: &Round) -> Option<Readings> {
        None
    }
    /// Stops everything that the benchmark started. It is called before the fixture (`Rig`) stops
    /// its replication engines.
    fn tear_down(&mut self) {}
}

/// Returns every benchmark with its name, in the order in which `all` runs them.
pub fn all_benchmarks() -> Vec<(&'static str, Box<dyn Load>)> {
    let mut benchmarks: Vec<(_, Box<dyn Load>)> = vec![
        ("write4k", Box::new(io::Write4k::default())),
        ("writers4", Box::new(io::Writers4)),
        ("fdatasync", Box::new(io::Fdatasync::default())),
        ("create", Box::new(tree::Create::default())),
        ("seqwrite", Box::new(io::SeqWrite)),
        ("read", Box::new(io::Read)),
        ("tree", Box::new(tree::Tree::default())),
        ("pgbench", Box::new(pgbench::Pgbench::default())),
        (
            "pgbench-wal",
            Box::new(separate_wal::SeparateWal::default()),
        ),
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
        ("resync-large", Box::new(resync_first::LargeFirstCopy)),
        ("tracking", Box::new(resources::Tracking)),
        ("verify", Box::new(verify::Verify)),
        ("backup-pgbench", Box::new(backup::IdleView::default())),
        ("backup-files", Box::new(backup::ManyFiles)),
        ("jobs", Box::new(jobs::Jobs)),
        ("rewind", Box::new(rewind::Rewind::default())),
        ("volume-memory", Box::new(volume_memory::VolumeMemory)),
        ("drbd", Box::new(drbd::Drbd::new(Kernel::Linux6_12))),
        ("linux-6.1", Box::new(drbd::Drbd::new(Kernel::Linux6_1))),
        ("farm", Box::new(farm::FarmLoad::default())),
        ("failover", Box::new(failover::Failover::default())),
        ("reconnect", Box::new(reconnect::Reconnect::default())),
        (
            "partial-failures",
            Box::new(partial_failures::PartialFailures),
        ),
        ("idle", Box::new(resources::Idle::default())),
        ("together", Box::new(failover::Together::default())),
    ];
    benchmarks.extend(disk::all_benchmarks());
    benchmarks
}
