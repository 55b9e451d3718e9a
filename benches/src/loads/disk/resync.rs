//! Resyncs, the first copy and `verify` on simulated disks. After each, an independent checker
//! compares the replicas.

use super::files::{DATA_FILE, create_data_file, data_size};
use super::{EARLIER_VOLUME, Goal, REPLICATED_CONFIGS, Workload, measure_cold};
use crate::loads::files::{BLOCK, LARGE, XorShift, open_read_write};
use crate::options::BenchConfig;
use crate::postgres::{self, Database};
use crate::rig::Rig;
use crate::stats::{Bound, Metric, Reference};
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

const PAGE: u64 = 8192;

const fn seconds_at_most(name: &'static str, limit: f64) -> Goal {
    Goal::absolute(Metric { name, unit: "s" }, Bound::AtMost(limit))
}

const fn ratio_goal(name: &'static str, unit: &'static str, bound: Bound) -> Goal {
    Goal::absolute(Metric { name, unit }, bound)
}

/// Overwrites data with one repeated byte, which differs from that of the earlier calls.
#[derive(Default)]
struct Writer {
    calls: u64,
}

impl Writer {
    fn next_content(&mut self, length: usize) -> Vec<u8> {
        self.calls += 1;
        vec![(self.calls % 160 + 1) as u8; length]
    }

    fn write_random_pages(&mut self, path: &Path, count: u64) -> Result<()> {
        let (file, page) = (open_read_write(path)?, self.next_content(PAGE as usize));
        let (pages, mut rng) = (file.metadata()?.len() / PAGE, XorShift::new(self.calls));
        (0..count).try_for_each(|_| Ok(file.write_all_at(&page, rng.next_below(pages) * PAGE)?))
    }

    fn overwrite_file(&mut self, path: &Path) -> Result<()> {
        let (file, data) = (open_read_write(path)?, self.next_content(LARGE));
        for offset in (0..file.metadata()?.len()).step_by(LARGE) {
            file.write_all_at(&data, offset)?;
        }
        Ok(file.sync_data()?)
    }

    fn write_small_files(&mut self, rig: &Rig, config: BenchConfig) -> Result<()> {
        let content = self.next_content(BLOCK);
        for number in 0..rig.choose_value_for_full_or_quick_run(3000, 300) {
            let dir = rig.working_dir(config).join(format!("d{}", number / 100));
            fs::create_dir_all(&dir)?;
            let mut options = File::options();
            let file = options.write(true).create(true).truncate(false);
            file.open(dir.join(number.to_string()))?
                .write_all_at(&content, 0)?;
        }
        Ok(())
    }
}

/// Stops the secondary, calls `change`, and returns the seconds from the start of the secondary's
/// process until the pair is in sync.
fn measure_resync(
    rig: &mut Rig,
    config: BenchConfig,
    change: impl FnOnce(&Rig) -> Result<()>,
) -> Result<f64> {
    rig.with_pair(config, |pair, _| pair.stop_secondary())?;
    change(rig)?;
    let (elapsed, _) = super::measure_cold_without_checks(rig, config, |rig| {
        rig.with_pair(config, |pair, rig| pair.measure_return_of_secondary(rig))
    })?;
    rig.compare_replicas_and_restart(config)?;
    Ok(elapsed.as_secs_f64())
}

/// The `disk-resync` benchmark.
#[derive(Default)]
pub struct Changes(Writer);

impl Workload for Changes {
    const DESCRIPTION: &str = "resync of changes to a 1 GiB file and to small files";
    const CONFIGS: &[BenchConfig] = &REPLICATED_CONFIGS;
    const GOALS: &[Goal] = &[
        seconds_at_most("1,000 pages", 4.0),
        seconds_at_most("1,000 pages, just after writing the file", 4.0),
        seconds_at_most("10,000 pages", 10.0),
        seconds_at_most("3,000 small files", 6.0),
        seconds_at_most("the whole file", 18.0),
    ];

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        create_data_file(rig, config)?;
        self.0.write_small_files(rig, config)?;
        // A clean stop clears the activity log. A running engine takes minutes to do so.
        rig.restart_pair(config)
    }

    fn run(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Vec<f64>> {
        let (writer, path) = (&mut self.0, rig.working_dir(config).join(DATA_FILE));
        let pages = rig.choose_value_for_full_or_quick_run(1000, 100);
        let few = measure_resync(rig, config, |_| writer.write_random_pages(&path, pages))?;
        writer.overwrite_file(&path)?;
        Ok(vec![
            few,
            measure_resync(rig, config, |_| writer.write_random_pages(&path, pages))?,
            measure_resync(rig, config, |_| {
                writer.write_random_pages(&path, 10 * pages)
            })?,
            measure_resync(rig, config, |rig| writer.write_small_files(rig, config))?,
            measure_resync(rig, config, |_| writer.overwrite_file(&path))?,
        ])
    }
}

const HUGE_GIB: u64 = 100;
const PREALLOCATED_FILES: [(&str, u64); 2] = [("small", 1), ("huge", HUGE_GIB)];

/// The `disk-resync-size` benchmark.
#[derive(Default)]
pub struct FileSize(Writer);

impl Workload for FileSize {
    const DESCRIPTION: &str = "resync of 1,000 pages of preallocated files of 1 GiB and 100 GiB";
    const CONFIGS: &[BenchConfig] = &REPLICATED_CONFIGS;
    const GOALS: &[Goal] = &[
        seconds_at_most("1 GiB", 4.0),
        ratio_goal("100 GiB", "× 1 GiB", Bound::AtMost(1.5)),
    ];
    const VOLUME_GIB: u64 = HUGE_GIB + 8;

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        for (name, gib) in PREALLOCATED_FILES {
            let file = File::create(rig.working_dir(config).join(name))?;
            rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, gib << 30)?;
        }
        rig.restart_pair(config)
    }

    fn run(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Vec<f64>> {
        let [small, huge] = PREALLOCATED_FILES.map(|(name, _)| {
            let path = rig.working_dir(config).join(name);
            measure_resync(rig, config, |_| self.0.write_random_pages(&path, 1000))
        });
        let (small, huge) = (small?, huge?);
        Ok(vec![small, huge / small])
    }
}

/// The `disk-copy` benchmark.
pub struct FirstCopy;

impl Workload for FirstCopy {
    const DESCRIPTION: &str = "the first copy of a 4 GiB file, and `verify`";
    const CONFIGS: &[BenchConfig] = &REPLICATED_CONFIGS;
    const GOALS: &[Goal] = &[
        ratio_goal("first copy", "× bandwidth", Bound::AtLeast(0.8)),
        ratio_goal("verify", "× bandwidth", Bound::AtLeast(0.8)),
    ];

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        let file = File::create(rig.working_dir(config).join(DATA_FILE))?;
        super::files::fill_and_flush(&file, 4 * data_size(rig))
    }

    fn run(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Vec<f64>> {
        let profile = rig.options().disk_profile(Self::DEFAULT_DISK);
        let bandwidth = f64::from(profile.megabytes_per_second) * 1e6;
        let ideal_seconds = (4 * data_size(rig)) as f64 / bandwidth;
        rig.with_pair(config, |pair, _| pair.stop_secondary())?;
        rig.erase_secondary(config)?;
        let (copy, _) = super::measure_cold_without_checks(rig, config, |rig| {
            rig.with_pair(config, |pair, rig| pair.measure_return_of_secondary(rig))
        })?;
        rig.compare_replicas_and_restart(config)?;
        let (verify, _) = measure_cold(rig, config, |rig| {
            let start = Instant::now();
            let pair = rig.find_pair(config).context("the pair is not running")?;
            pair.run_command(rig, "verify").map(|()| start.elapsed())
        })?;
        let rate = |elapsed: Duration| ideal_seconds / elapsed.as_secs_f64();
        Ok(vec![rate(copy), rate(verify)])
    }
}

const CLIENTS: &str = "32";
/// The length of one run of pgbench during a resync.
const SLICE_SECONDS: u64 = 4;

/// The `disk-resync-pgbench` benchmark.
#[derive(Default)]
pub struct BusyDatabase(BTreeMap<BenchConfig, Database>);

impl Workload for BusyDatabase {
    const DESCRIPTION: &str =
        "pgbench -N, 32 clients, 2 GiB; resync after 60 s without the other node";
    const CONFIGS: &[BenchConfig] = &REPLICATED_CONFIGS;
    const GOALS: &[Goal] = &[
        seconds_at_most("after a stop of the secondary", 120.0),
        ratio_goal("transactions meanwhile", "× in sync", Bound::AtLeast(0.6)),
        Goal::reported("after a power cut of the primary", "s")
            .for_directory(Reference::To(BenchConfig::FsyncBefore), Bound::AtMost(1.15))
            .for_volume(EARLIER_VOLUME, Bound::AtMost(1.15)),
        ratio_goal(
            "transactions after the cut",
            "× in sync",
            Bound::AtLeast(0.6),
        ),
    ];
    const VOLUME_GIB: u64 = 16;

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        let setup = postgres::Setup {
            scale: rig.choose_value_for_full_or_quick_run("137", "10"),
            script: "simple-update",
            ..postgres::Setup::DEFAULT
        };
        let database = Database::start_with(rig, config, setup)?;
        database.checkpoint()?;
        self.0.insert(config, database);
        Ok(())
    }

    fn run(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Vec<f64>> {
        let database = self.0.get_mut(&config).context("there is no database")?;
        let [warm_up, in_sync, away] = [20, 20, 60]
            .map(|seconds| rig.choose_value_for_full_or_quick_run(seconds, seconds / 10));
        let mut readings = Vec::new();
        // This clears the activity log. The engines also adopt the current boot ID, which the power
        // cut in another configuration has changed.
        restart_database(rig, config, database, Rig::restart_pair)?;
        for cuts_power in [false, true] {
            if cuts_power && rig.options().no_power_cut {
                break;
            }
            let (resync, _) = super::measure_cold_without_checks(rig, config, |rig| {
                database.run_pgbench_with_clients(CLIENTS, warm_up)?;
                let normal = database.run_pgbench_with_clients(CLIENTS, in_sync)?.tps;
                if cuts_power {
                    rig.cut_power_and_fail_over(config, || database.crash())?;
                    database.measure_restart(rig, config)?;
                } else {
                    rig.with_pair(config, |pair, _| pair.stop_secondary())?;
                }
                let alone = database.run_pgbench_with_clients(CLIENTS, away)?.tps;
                let (elapsed, during) = measure_return_under_load(rig, config, database)?;
                eprintln!(
                    "  tps: {normal:.0} in sync, {alone:.0} alone, {during:.0} for \
                     {elapsed:.0?} of resync"
                );
                Ok([elapsed.as_secs_f64(), during / normal])
            })?;
            readings.extend(resync);
            restart_database(rig, config, database, Rig::compare_replicas_and_restart)?;
        }
        Ok(readings)
    }

    fn tear_down(&mut self) {
        self.0.clear();
    }
}

/// Stops the database, calls `restart_pair`, and starts the database again.
fn restart_database(
    rig: &mut Rig,
    config: BenchConfig,
    database: &mut Database,
    restart_pair: fn(&mut Rig, BenchConfig) -> Result<()>,
) -> Result<()> {
    database.checkpoint()?;
    database.crash()?;
    restart_pair(rig, config)?;
    database.measure_restart(rig, config).map(drop)
}

/// Starts the secondary while pgbench runs. Returns the time until the pair is in sync, and the
/// rate of transactions in the runs of pgbench that ended before.
fn measure_return_under_load(
    rig: &mut Rig,
    config: BenchConfig,
    database: &mut Database,
) -> Result<(Duration, f64)> {
    let is_in_sync = std::sync::OnceLock::new();
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let mut rates = Vec::new();
            loop {
                let tps = database
                    .run_pgbench_with_clients(CLIENTS, SLICE_SECONDS)?
                    .tps;
                if is_in_sync.get().is_none() || rates.is_empty() {
                    rates.push(tps);
                } else {
                    return anyhow::Ok(rates.iter().sum::<f64>() / rates.len() as f64);
                }
            }
        });
        let elapsed = rig.with_pair(config, |pair, rig| pair.measure_return_of_secondary(rig));
        let _ = is_in_sync.set(());
        let rate = load.join().expect("the load does not panic");
        Ok((elapsed?, rate?))
    })
}
