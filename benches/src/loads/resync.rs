//! Benchmarks of the resync after a secondary returns.
//!
//! - `Resync`: few changes in trees of different sizes.
//! - `Rename`: a very large directory and a very large file are renamed while the secondary is
//!   down.
//! - `Returns`: the return after a clean stop, after a reboot, and after the degraded primary
//!   crashed.
//! - `Sparse`: scattered changes in a sparse file far larger than any disk, and the time to resync
//!   1 TB, extrapolated from this machine's rate.
//! - `Busy`: application throughput during a resync.

use super::Load;
use super::files::{BLOCK, LARGE, XorShift, create_file, open_read_write};
use super::peak_memory::{PRIMARY_PEAK, SECONDARY_PEAK, build_peak_target};
use crate::options::BenchConfig;
use crate::postgres::Database;
use crate::process;
use crate::rig::{DEFAULT_PAIR, Pair, Rig};
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use anyhow::{Context, Result, ensure};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The number of files in each tree, with the names of its metrics. `--quick` uses a hundredth of
/// the files.
const TREES: [(u64, &str, &str); 3] = [
    (
        10_000,
        "10,000 files: until in sync",
        "10,000 files: on the wire",
    ),
    (
        100_000,
        "100,000 files: until in sync",
        "100,000 files: on the wire",
    ),
    (
        1_000_000,
        "1,000,000 files: until in sync",
        "1,000,000 files: on the wire",
    ),
];
const CHANGED: u64 = 1_000;
const SCALING_RATIO: &str = "time of the largest tree to the smallest";
const PER_DIRECTORY: u64 = 1_000;
/// The number of resyncs per tree. The median is reported.
const REPETITIONS: usize = 3;

/// Measures how the resync time depends on the size of the tree.
pub struct Resync;

impl Load for Resync {
    fn description(&self) -> &'static str {
        "resync after 1,000 of many 4 KiB files were overwritten while the secondary was down; \
         --quick omits the largest tree"
    }

    fn metrics(&self) -> &'static [Metric] {
        &const {
            [
                Metric {
                    name: TREES[0].1,
                    unit: "s",
                },
                Metric {
                    name: TREES[0].2,
                    unit: "B",
                },
                Metric {
                    name: TREES[1].1,
                    unit: "s",
                },
                Metric {
                    name: TREES[1].2,
                    unit: "B",
                },
                Metric {
                    name: TREES[2].1,
                    unit: "s",
                },
                Metric {
                    name: TREES[2].2,
                    unit: "B",
                },
                Metric {
                    name: SCALING_RATIO,
                    unit: "",
                },
                PRIMARY_PEAK,
                SECONDARY_PEAK,
            ]
        }
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(TREES[2].1, Reference::Itself, Bound::AtMost(4.0)),
                Target::for_default_ack_mode(
                    TREES[2].2,
                    Reference::Itself,
                    Bound::AtMost((CHANGED * (BLOCK as u64 + 256)) as f64),
                ),
                Target::for_default_ack_mode(SCALING_RATIO, Reference::Itself, Bound::AtMost(1.2)),
                build_peak_target(PRIMARY_PEAK),
                build_peak_target(SECONDARY_PEAK),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn max_rounds(&self) -> u32 {
        1
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let mut readings = Readings::new();
        let mut times = Vec::new();
        let (trees, changed) = (
            rig.choose_value_for_full_or_quick_run(&TREES[..], &TREES[..2]),
            rig.choose_value_for_full_or_quick_run(CHANGED, CHANGED / 10),
        );
        let mut peaks = [0.0_f64; 2];
        for (files, time, wire) in trees {
            let files = rig.choose_value_for_full_or_quick_run(*files, files / 100);
            restart_both_nodes_with_new_files(rig, |root| create_tree(root, files).map(drop))?;
            let root = rig.working_dir(config).join("tree");
            let mut results = Vec::new();
            for iteration in 0..REPETITIONS {
                let change = |root: &Path| {
                    overwrite_random_files(root, files, changed, iteration as u64 + 1)
                };
                results.push(measure_resync(rig, &root, change)?);
                rig.check_engines_healthy(config)?;
            }
            results.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
            let median = &results[REPETITIONS / 2];
            readings.extend([(*time, median.seconds), (*wire, median.wire_bytes)]);
            times.push(median.seconds);
            let pair = rig
                .pair
                .as_ref()
                .context("the replicated pair is not running")?;
            for (peak, now) in peaks.iter_mut().zip(pair.read_peak_memory()?) {
                *peak = peak.max(now);
            }
        }
        if let (Some(first), Some(last)) = (times.first(), times.last()) {
            readings.insert(SCALING_RATIO, last / first);
        }
        readings.extend([
            (PRIMARY_PEAK.name, peaks[0]),
            (SECONDARY_PEAK.name, peaks[1]),
        ]);
        Ok(readings)
    }
}

/// The cost of one resync.
pub struct ResyncCost {
    /// The time from connecting until in sync.
    pub seconds: f64,
    /// The bytes sent and received since the secondary was started.
    pub wire_bytes: f64,
}

/// Restarts the pair from scratch, with a tree that `populate` creates before anything is mounted.
pub fn restart_both_nodes_with_new_files(
    rig: &mut Rig,
    populate: impl Fn(&Path) -> Result<()>,
) -> Result<()> {
    rig.pair = None;
    Pair::reset_replica(rig)?;
    let root = rig.working_dir(BenchConfig::Ours).join("tree");
    if root.exists() {
        fs::remove_dir_all(&root)?;
    }
    fs::create_dir(&root)?;
    populate(&root)?;
    rig.flush_file_system()?;
    rig.pair = Some(Pair::start(rig, DEFAULT_PAIR)?);
    Ok(())
}

/// Kills the secondary, applies `change`, restarts the secondary and measures the resync.
pub fn measure_resync(
    rig: &mut Rig,
    root: &Path,
    change: impl Fn(&Path) -> Result<()>,
) -> Result<ResyncCost> {
    let mut pair = rig
        .pair
        .take()
        .context("the replicated pair is not running")?;
    pair.wait_until_few_dirty_regions(rig)?;
    pair.kill_secondary()?;
    change(root)?;
    drop_caches(rig)?;
    let before = process::read_network_bytes(&rig.hosts().a)?;
    let elapsed = pair.restart_secondary(rig)?;
    let wire_bytes = process::read_network_bytes(&rig.hosts().a)? - before;
    rig.pair = Some(pair);
    Ok(ResyncCost {
        seconds: elapsed.as_secs_f64(),
        wire_bytes,
    })
}

/// Drops the page cache, so that later reads hit the disk as they would after a reboot. With
/// `--quick`, only flushes.
pub fn drop_caches(rig: &Rig) -> Result<()> {
    rig.flush_file_system()?;
    if rig.is_quick() {
        return Ok(());
    }
    fs::write("/proc/sys/vm/drop_caches", "3").context("cannot drop the caches")
}

/// Returns the path of file `n` in a tree made by [`create_tree`].
pub fn path_of_nth_generated_file(root: &Path, n: u64) -> PathBuf {
    root.join(format!("{:05}/{n:07}", n / PER_DIRECTORY))
}

/// Creates `count` files of one block each, 1,000 per directory. Returns their total size in bytes.
pub fn create_tree(root: &Path, count: u64) -> Result<u64> {
    let mut rng = XorShift::new(3);
    let block = rng.generate_bytes(BLOCK);
    for n in 0..count {
        let path = path_of_nth_generated_file(root, n);
        if n % PER_DIRECTORY == 0 {
            fs::create_dir_all(path.parent().context("the path has no parent directory")?)?;
        }
        let file = File::create_new(&path)?;
        file.write_all_at(&block, 0)?;
        file.write_all_at(&n.to_le_bytes(), 0)?;
    }
    Ok(count * BLOCK as u64)
}

/// Overwrites `changed` randomly chosen files of a tree made by [`create_tree`].
pub fn overwrite_random_files(root: &Path, count: u64, changed: u64, seed: u64) -> Result<()> {
    let mut rng = XorShift::new(seed);
    for _ in 0..changed {
        let file = OpenOptions::new()
            .write(true)
            .open(path_of_nth_generated_file(root, rng.next_below(count)))?;
        let block = rng.generate_bytes(BLOCK);
        file.write_all_at(&block, 0)?;
    }
    Ok(())
}

const DIRECTORY: &str = "directory: until in sync";
const DIRECTORY_WIRE: &str = "directory: on the wire";
const FILE: &str = "file: until in sync";
const FILE_WIRE: &str = "file: on the wire";
const FILES: u64 = 100_000;

/// Measures the resync after renames.
pub struct Rename;

impl Load for Rename {
    fn description(&self) -> &'static str {
        "resync after a directory of 100,000 files and a 10 GiB file were renamed while the \
         secondary was down"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: DIRECTORY,
                unit: "s",
            },
            Metric {
                name: DIRECTORY_WIRE,
                unit: "B",
            },
            Metric {
                name: FILE,
                unit: "s",
            },
            Metric {
                name: FILE_WIRE,
                unit: "B",
            },
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(DIRECTORY, Reference::Itself, Bound::AtMost(1.0)),
                Target::for_default_ack_mode(
                    DIRECTORY_WIRE,
                    Reference::Itself,
                    Bound::AtMost((1 << 20) as f64),
                ),
                Target::for_default_ack_mode(FILE, Reference::Itself, Bound::AtMost(1.0)),
                Target::for_default_ack_mode(
                    FILE_WIRE,
                    Reference::Itself,
                    Bound::AtMost((1 << 20) as f64),
                ),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn max_rounds(&self) -> u32 {
        1
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let (files, size) = (
            rig.choose_value_for_full_or_quick_run(FILES, FILES / 100),
            rig.choose_value_for_full_or_quick_run(10 << 30, 64 << 20),
        );
        restart_both_nodes_with_new_files(rig, |root| {
            fs::create_dir_all(root.join("here/many"))?;
            fs::create_dir(root.join("there"))?;
            create_tree(&root.join("here/many"), files)?;
            create_file(&root.join("here/large"), size, LARGE).map(drop)
        })?;
        let root = rig.working_dir(config).join("tree");
        let directory = measure_resync(rig, &root, |root| {
            Ok(fs::rename(root.join("here/many"), root.join("there/many"))?)
        })?;
        let file = measure_resync(rig, &root, |root| {
            Ok(fs::rename(
                root.join("here/large"),
                root.join("there/renamed"),
            )?)
        })?;
        Ok(Readings::from([
            (DIRECTORY, directory.seconds),
            (DIRECTORY_WIRE, directory.wire_bytes),
            (FILE, file.seconds),
            (FILE_WIRE, file.wire_bytes),
        ]))
    }
}

const STOPPED: &str = "secondary stopped: until in sync";
const REBOOTED: &str = "secondary rebooted: until in sync";
const PRIMARY_CRASHED: &str = "primary cut: until in sync";
const WIRE: &str = "on the wire, at most";
const RETURN_FILES: u64 = 1_000_000;

/// Measures the resync after different kinds of outage.
pub struct Returns;

impl Load for Returns {
    fn description(&self) -> &'static str {
        "resync with cold caches after 1,000 of 1,000,000 files of 4 KiB were overwritten while \
         degraded"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: STOPPED,
                unit: "s",
            },
            Metric {
                name: REBOOTED,
                unit: "s",
            },
            Metric {
                name: PRIMARY_CRASHED,
                unit: "s",
            },
            Metric {
                name: WIRE,
                unit: "B",
            },
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(STOPPED, Reference::Itself, Bound::AtMost(2.0)),
                Target::for_default_ack_mode(REBOOTED, Reference::Itself, Bound::AtMost(4.0)),
                Target::for_default_ack_mode(
                    PRIMARY_CRASHED,
                    Reference::Itself,
                    Bound::AtMost(4.0),
                ),
                Target::for_default_ack_mode(
                    WIRE,
                    Reference::Itself,
                    Bound::AtMost((CHANGED * (BLOCK as u64 + 256)) as f64),
                ),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn prepare_data(&mut self, rig: &mut Rig, _: BenchConfig) -> Result<()> {
        let files = rig.choose_value_for_full_or_quick_run(RETURN_FILES, RETURN_FILES / 100);
        restart_both_nodes_with_new_files(rig, |root| create_tree(root, files).map(drop))
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let root = rig.working_dir(config).join("tree");
        let (files, changed) = (
            rig.choose_value_for_full_or_quick_run(RETURN_FILES, RETURN_FILES / 100),
            rig.choose_value_for_full_or_quick_run(CHANGED, CHANGED / 10),
        );
        let mut readings = Readings::new();
        let mut max_wire_bytes = 0.0_f64;
        for (iteration, outage) in [STOPPED, REBOOTED, PRIMARY_CRASHED].into_iter().enumerate() {
            let mut pair = rig
                .pair
                .take()
                .context("the replicated pair is not running")?;
            pair.wait_until_few_dirty_regions(rig)?;
            if outage == REBOOTED {
                pair.kill_secondary()?
            } else {
                pair.stop_secondary()?
            }
            overwrite_random_files(&root, files, changed, iteration as u64 + 1)?;
            drop_caches(rig)?;
            let before = process::read_network_bytes(&rig.hosts().a)?;
            let (pair, elapsed) = restart_after_outage(rig, pair, outage)?;
            max_wire_bytes =
                max_wire_bytes.max(process::read_network_bytes(&rig.hosts().a)? - before);
            readings.insert(outage, elapsed.as_secs_f64());
            rig.pair = Some(pair);
            rig.check_engines_healthy(config)?;
        }
        readings.insert(WIRE, max_wire_bytes);
        Ok(readings)
    }
}

fn restart_after_outage(rig: &Rig, mut pair: Pair, outage: &str) -> Result<(Pair, Duration)> {
    if outage == PRIMARY_CRASHED {
        return pair.crash_and_restart_primary(rig, || rig.simulate_reboot());
    }
    if outage == REBOOTED {
        rig.simulate_reboot()?;
    }
    let elapsed = pair.restart_secondary(rig)?;
    Ok((pair, elapsed))
}

const TIME: &str = "until in sync";
const SPARSE_WIRE: &str = "on the wire";
const RATE: &str = "real change";
const HOURS_AT_1_GBIT: &str = "1 TB of real change at 1 Gb/s";
const HOURS_AT_10_GBIT: &str = "1 TB of real change at 10 Gb/s";
/// The payload throughput of a 1 Gb/s network, in bytes per second.
const GIGABIT_THROUGHPUT: f64 = 117e6;
const TERABYTE: f64 = 1e12;

/// Measures the resync of a huge sparse file and of a completely rewritten file.
pub struct Sparse;

impl Load for Sparse {
    fn description(&self) -> &'static str {
        "resync after 1,000 blocks of a 4 TB sparse file were overwritten while the secondary \
         was down; then after 2 GiB of a dense file"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: TIME,
                unit: "s",
            },
            Metric {
                name: SPARSE_WIRE,
                unit: "B",
            },
            PRIMARY_PEAK,
            SECONDARY_PEAK,
            Metric {
                name: RATE,
                unit: "MB/s",
            },
            Metric {
                name: HOURS_AT_1_GBIT,
                unit: "h",
            },
            Metric {
                name: HOURS_AT_10_GBIT,
                unit: "h",
            },
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(TIME, Reference::Itself, Bound::AtMost(4.0)),
                Target::for_default_ack_mode(
                    SPARSE_WIRE,
                    Reference::Itself,
                    Bound::AtMost((CHANGED * (BLOCK as u64 + 256)) as f64),
                ),
                build_peak_target(PRIMARY_PEAK),
                build_peak_target(SECONDARY_PEAK),
                Target::for_default_ack_mode(
                    HOURS_AT_1_GBIT,
                    Reference::Itself,
                    Bound::AtMost(3.0),
                ),
                Target::for_default_ack_mode(
                    HOURS_AT_10_GBIT,
                    Reference::Itself,
                    Bound::AtMost(1.0),
                ),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn max_rounds(&self) -> u32 {
        1
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let (size, changed, dense) = (
            rig.choose_value_for_full_or_quick_run(4 << 40, 4 << 30),
            rig.choose_value_for_full_or_quick_run(CHANGED, CHANGED / 10),
            rig.choose_value_for_full_or_quick_run(2 << 30, 64 << 20),
        );
        restart_both_nodes_with_new_files(rig, |root| {
            File::create_new(root.join("sparse"))?.set_len(size)?;
            write_scattered_blocks(&root.join("sparse"), size, changed, 1)?;
            create_file(&root.join("dense"), dense, LARGE).map(drop)
        })?;
        let root = rig.working_dir(config).join("tree");
        let cost = measure_resync(rig, &root, |root| {
            write_scattered_blocks(&root.join("sparse"), size, changed, 2)
        })?;
        let dense_cost = measure_resync(rig, &root, |root| {
            overwrite_whole_file(&root.join("dense"), dense)
        })?;
        let peaks = rig
            .pair
            .as_ref()
            .context("the replicated pair is not running")?
            .read_peak_memory()?;
        let rate = dense as f64 / dense_cost.seconds;
        let hours = |link_rate: f64| TERABYTE / rate.min(link_rate) / 3600.0;
        Ok(Readings::from([
            (TIME, cost.seconds),
            (SPARSE_WIRE, cost.wire_bytes),
            (PRIMARY_PEAK.name, peaks[0]),
            (SECONDARY_PEAK.name, peaks[1]),
            (RATE, rate / 1e6),
            (HOURS_AT_1_GBIT, hours(GIGABIT_THROUGHPUT)),
            (HOURS_AT_10_GBIT, hours(10.0 * GIGABIT_THROUGHPUT)),
        ]))
    }
}

/// Writes `count` blocks at scattered offsets. `value` selects only the content, so repeated calls
/// overwrite the same blocks.
fn write_scattered_blocks(path: &Path, size: u64, count: u64, value: u64) -> Result<()> {
    let (file, mut offsets, block) = (
        open_read_write(path)?,
        XorShift::new(7),
        XorShift::new(value).generate_bytes(BLOCK),
    );
    for _ in 0..count {
        file.write_all_at(
            &block,
            offsets.next_below(size / BLOCK as u64) * BLOCK as u64,
        )?;
    }
    Ok(())
}

/// Overwrites the whole file with different data.
pub fn overwrite_whole_file(path: &Path, size: u64) -> Result<()> {
    let (file, data) = (
        open_read_write(path)?,
        XorShift::new(99).generate_bytes(LARGE),
    );
    for offset in (0..size).step_by(LARGE) {
        file.write_all_at(&data, offset)?;
    }
    Ok(())
}

const TPS_IN_SYNC: &str = "in sync";
const TPS_DURING_RESYNC: &str = "while a resync runs";
const TPS_RATIO: &str = "with to without";
const RESYNC: &str = "the resync";

/// Measures application throughput during a resync.
#[derive(Default)]
pub struct Busy {
    database: Option<Database>,
}

impl Load for Busy {
    fn description(&self) -> &'static str {
        "pgbench, 4 clients, scale 10, in sync and while 5 GiB of another file are resynchronised"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: TPS_IN_SYNC,
                unit: "tps",
            },
            Metric {
                name: TPS_DURING_RESYNC,
                unit: "tps",
            },
            Metric {
                name: TPS_RATIO,
                unit: "",
            },
            Metric {
                name: RESYNC,
                unit: "MB/s",
            },
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [Target::for_default_ack_mode(
                TPS_RATIO,
                Reference::Itself,
                Bound::AtLeast(0.6),
            )]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn default_rounds(&self, _: bool) -> u32 {
        3
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        create_file(
            &rig.working_dir(config).join("file"),
            file_size_for_resync_under_load(rig),
            LARGE,
        )?;
        let mut database = Database::start(rig, config)?;
        database.run_pgbench(rig.choose_value_for_full_or_quick_run(5, 1))?; // Warm up the caches.
        self.database = Some(database);
        Ok(())
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let database = self
            .database
            .as_mut()
            .context("the database was not prepared")?;
        let seconds = rig.choose_value_for_full_or_quick_run(8, 1);
        database.checkpoint()?;
        rig.flush_file_system()?;
        let tps_in_sync = database.run_pgbench(seconds)?.tps;
        let mut pair = rig
            .pair
            .take()
            .context("the replicated pair is not running")?;
        pair.wait_until_few_dirty_regions(rig)?;
        pair.kill_secondary()?;
        overwrite_whole_file(
            &rig.working_dir(config).join("file"),
            file_size_for_resync_under_load(rig),
        )?;
        database.checkpoint()?;
        rig.flush_file_system()?;
        pair.start_resync(rig)?;
        let started = std::time::Instant::now();
        let tps_during_resync = database.run_pgbench(seconds)?.tps;
        ensure!(
            rig.is_quick() || !pair.is_in_sync(),
            "the resync finished before pgbench did; increase the amount of data to copy"
        );
        if !rig.is_quick() {
            pair.wait_in_sync()?;
        }
        let rate =
            file_size_for_resync_under_load(rig) as f64 / 1e6 / started.elapsed().as_secs_f64();
        rig.pair = Some(pair);
        Ok(Readings::from([
            (TPS_IN_SYNC, tps_in_sync),
            (TPS_DURING_RESYNC, tps_during_resync),
            (TPS_RATIO, tps_during_resync / tps_in_sync),
            (RESYNC, rate),
        ]))
    }

    fn tear_down(&mut self) {
        self.database = None;
    }
}

fn file_size_for_resync_under_load(rig: &Rig) -> u64 {
    rig.choose_value_for_full_or_quick_run(5 << 30, 1 << 30)
}
