//! Benchmarks of the resources that replication uses.
//!
//! - `Resources`: CPU time, context switches, network bytes and disk bytes per replicated 4 KiB
//!   write.
//! - `Memory`: memory of the engines after writes and after accessing very many files.
//! - `Tracking`: synchronous writes of the activity log, and its overhead on very many cold files.
//! - `Idle`: startup time and idle cost of 100 modules, with real daemons, a witness, and an
//!   application and address per module. The applications are not counted.

use super::Load;
use super::files::{
    BLOCK, LARGE, XorShift, create_file, measure_parallel_ops_per_second, open_read_write,
    write_random_blocks,
};
use super::resync::{
    create_tree, drop_caches, path_of_nth_generated_file, restart_both_nodes_with_new_files,
};
use super::tree::stat_all_entries;
use crate::options::BenchConfig;
use crate::process;
use crate::rig::{Needs, Rig};
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use anyhow::{Context, Result, ensure};
use std::fs::{self, File, OpenOptions, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};
use tests::cluster::{Node, Site};

const CPU: &str = "processor, primary";
const CPU_SECONDARY: &str = "processor, secondary";
const SWITCHES: &str = "context switches, primary";
const SWITCHES_SECONDARY: &str = "context switches, secondary";
const WIRE: &str = "bytes on the wire";
const DISK: &str = "bytes to disk, primary";
const DISK_SECONDARY: &str = "bytes to disk, secondary";
const SIZE: u64 = 64 << 20;

/// Measures the resources that the engines use per write.
pub struct Resources;

impl Load for Resources {
    fn description(&self) -> &'static str {
        "resources used by the engines per random 4 KiB overwrite, with one job"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: CPU,
                unit: "µs",
            },
            Metric {
                name: CPU_SECONDARY,
                unit: "µs",
            },
            Metric {
                name: SWITCHES,
                unit: "",
            },
            Metric {
                name: SWITCHES_SECONDARY,
                unit: "",
            },
            Metric {
                name: WIRE,
                unit: "B",
            },
            Metric {
                name: DISK,
                unit: "B",
            },
            Metric {
                name: DISK_SECONDARY,
                unit: "B",
            },
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &[]
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Fuse, BenchConfig::Ours]
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        create_file(&rig.working_dir(config).join("file"), SIZE, BLOCK).map(drop)
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let (primary, secondary) = engine_pids(rig, config)?;
        let count: u64 = rig.choose_value_for_full_or_quick_run(50_000, 5_000);
        let file = open_read_write(&rig.working_dir(config).join("file"))?;
        let before = read_engine_usage(rig, primary, secondary)?;
        write_random_blocks(&file, SIZE, count, &mut XorShift::new(5))?;
        // Include writeback, which is accounted to the process that dirtied the pages.
        file.sync_all()?;
        let after = read_engine_usage(rig, primary, secondary)?;
        Ok(after
            .into_iter()
            .map(|(metric, end)| (metric, (end - before[metric]) / count as f64))
            .collect())
    }
}

fn read_engine_usage(rig: &Rig, primary: u32, secondary: Option<u32>) -> Result<Readings> {
    let mut usage = Readings::from([
        (CPU, process::read_cpu_seconds(primary)? * 1e6),
        (SWITCHES, process::count_context_switches(primary)?),
        (DISK, process::read_disk_bytes_written(primary)?),
        (WIRE, process::read_network_bytes(&rig.hosts().a)?),
    ]);
    if let Some(pid) = secondary {
        usage.extend([
            (CPU_SECONDARY, process::read_cpu_seconds(pid)? * 1e6),
            (SWITCHES_SECONDARY, process::count_context_switches(pid)?),
            (DISK_SECONDARY, process::read_disk_bytes_written(pid)?),
        ]);
    }
    Ok(usage)
}

const WRITES: &str = "primary after writes";
const WRITES_SECONDARY: &str = "secondary after writes";
const FIND: &str = "primary after find";
const FIND_SECONDARY: &str = "secondary after find";
const PEAK: &str = "primary peak";
const PEAK_SECONDARY: &str = "secondary peak";
const MEMORY_BOUND: Bound = Bound::AtMost(200.0);
const JOBS: u64 = 4;
const PER_DIRECTORY: u64 = 1_000;

/// Measures the resident memory of the engines.
pub struct Memory;

impl Load for Memory {
    fn description(&self) -> &'static str {
        "resident memory of each engine after 4 KiB and 1 MiB writes, after creating and listing \
         500,000 files, and at its peak"
    }

    fn metrics(&self) -> &'static [Metric] {
        &const {
            [
                define_metric_in_megabytes(WRITES),
                define_metric_in_megabytes(WRITES_SECONDARY),
                define_metric_in_megabytes(FIND),
                define_metric_in_megabytes(FIND_SECONDARY),
                define_metric_in_megabytes(PEAK),
                define_metric_in_megabytes(PEAK_SECONDARY),
            ]
        }
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                memory_limit_target(WRITES),
                memory_limit_target(WRITES_SECONDARY),
                memory_limit_target(FIND),
                memory_limit_target(FIND_SECONDARY),
                memory_limit_target(PEAK),
                memory_limit_target(PEAK_SECONDARY),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Fuse, BenchConfig::Ours]
    }

    fn max_rounds(&self) -> u32 {
        1
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let dir = rig.working_dir(config);
        let (primary, secondary) = engine_pids(rig, config)?;
        run_write_workload(rig, &dir)?;
        let mut readings = Readings::from([(WRITES, process::read_memory_usage(primary)?.current)]);
        if let Some(pid) = secondary {
            readings.insert(WRITES_SECONDARY, process::read_memory_usage(pid)?.current);
        }
        let count = rig.choose_value_for_full_or_quick_run(500_000, 5_000);
        create_files(&dir.join("many"), count)?;
        let found = stat_all_entries(&dir.join("many"))?;
        ensure!(
            found == count + count.div_ceil(PER_DIRECTORY),
            "found {found} entries instead of {count} files"
        );
        for (pid, now, peak) in [
            (Some(primary), FIND, PEAK),
            (secondary, FIND_SECONDARY, PEAK_SECONDARY),
        ] {
            if let Some(pid) = pid {
                let memory = process::read_memory_usage(pid)?;
                readings.extend([(now, memory.current), (peak, memory.peak)]);
            }
        }
        Ok(readings)
    }
}

/// Returns the PIDs of a configuration's primary engine and, if it has one, its secondary engine.
pub fn engine_pids(rig: &Rig, config: BenchConfig) -> Result<(u32, Option<u32>)> {
    Ok(match config {
        BenchConfig::Fuse => (
            rig.fuse
                .as_ref()
                .context("the unreplicated FUSE mount is not running")?
                .pid(),
            None,
        ),
        _ => {
            let pair = rig
                .pair
                .as_ref()
                .context("the replicated pair is not running")?;
            (pair.primary.pid(), Some(pair.secondary_pid()?))
        }
    })
}

fn run_write_workload(rig: &Rig, dir: &Path) -> Result<()> {
    let count = rig.choose_value_for_full_or_quick_run(50_000, 1_000);
    let size = rig.choose_value_for_full_or_quick_run(1 << 30, 64 << 20);
    create_file(&dir.join("large"), size, LARGE)?;
    measure_parallel_ops_per_second(JOBS, count, |job| {
        let file = create_file(&dir.join(job.to_string()), 16 << 20, BLOCK)?;
        write_random_blocks(&file, 16 << 20, count, &mut XorShift::new(job + 1)).map(drop)
    })
    .map(drop)
}

fn create_files(root: &Path, count: u64) -> Result<()> {
    for n in 0..count {
        let dir = root.join(format!("{:05}", n / PER_DIRECTORY));
        if n % PER_DIRECTORY == 0 {
            fs::create_dir_all(&dir)?;
        }
        File::create_new(dir.join(n.to_string()))?;
    }
    Ok(())
}

const fn define_metric_in_megabytes(name: &'static str) -> Metric {
    Metric { name, unit: "MB" }
}

const fn memory_limit_target(metric: &'static str) -> Target {
    Target::for_default_ack_mode(metric, Reference::Itself, MEMORY_BOUND)
}

const HOT: &str = "log writes per 10,000 hot writes";
const CREATIONS: &str = "log writes per 10,000 creations";
const CHMOD: &str = "chmod of cold files, to the second time";
const CHMOD_LOG: &str = "log writes per 10,000 of them";
const TRACKING_WRITES: &str = "writes into cold files, to the second time";
const WRITES_LOG: &str = "log writes per 10,000 of these";
const COUNT: u64 = 10_000;
const FILES: u64 = 100_000;

/// Measures the overhead of the activity log.
pub struct Tracking;

impl Load for Tracking {
    fn description(&self) -> &'static str {
        "synchronous writes of the activity log; time for chmod of and writes to 100,000 cold \
         files, relative to a second pass when all are marked dirty"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: HOT,
                unit: "",
            },
            Metric {
                name: CREATIONS,
                unit: "",
            },
            Metric {
                name: CHMOD,
                unit: "",
            },
            Metric {
                name: CHMOD_LOG,
                unit: "",
            },
            Metric {
                name: TRACKING_WRITES,
                unit: "",
            },
            Metric {
                name: WRITES_LOG,
                unit: "",
            },
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(HOT, Reference::Itself, Bound::AtMost(0.0)),
                Target::for_default_ack_mode(CREATIONS, Reference::Itself, Bound::AtMost(0.0)),
                Target::for_default_ack_mode(CHMOD, Reference::Itself, Bound::AtMost(1.3)),
                Target::for_default_ack_mode(
                    TRACKING_WRITES,
                    Reference::Itself,
                    Bound::AtMost(1.3),
                ),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn default_rounds(&self, _: bool) -> u32 {
        3
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let (files, count) = (
            rig.choose_value_for_full_or_quick_run(FILES, FILES / 100),
            rig.choose_value_for_full_or_quick_run(COUNT, COUNT / 10),
        );
        // Use two directory trees, so that neither workload finds its files already marked dirty in
        // the activity log by the other.
        restart_both_nodes_with_new_files(rig, |root| {
            for name in ["modes", "data"] {
                fs::create_dir(root.join(name))?;
                create_tree(&root.join(name), files)?;
            }
            Ok(())
        })?;
        rig.pair
            .as_ref()
            .context("the replicated pair is not running")?
            .wait_until_few_dirty_regions(rig)?;
        let root = rig.working_dir(config).join("tree");
        let normalise = |log: f64, done: u64| log * COUNT as f64 / done as f64;
        let mut readings = Readings::new();
        let (modes, modes_log) =
            measure_activity_log_overhead(rig, &root.join("modes"), |root, pass| {
                chmod_files(root, files, pass)
            })?;
        readings.extend([(CHMOD, modes), (CHMOD_LOG, normalise(modes_log, files))]);
        let (data, data_log) =
            measure_activity_log_overhead(rig, &root.join("data"), |root, pass| {
                write_files(root, files, pass)
            })?;
        readings.extend([
            (TRACKING_WRITES, data),
            (WRITES_LOG, normalise(data_log, files)),
        ]);
        let size = 64 << 20;
        let file = create_file(&root.join("hot"), size, BLOCK)?;
        write_random_blocks(&file, size, count, &mut XorShift::new(5))?;
        let (_, log) = measure_activity_log_writes(rig, || {
            write_random_blocks(&file, size, count, &mut XorShift::new(6)).map(drop)
        })?;
        readings.insert(HOT, normalise(log, count));
        fs::create_dir(root.join("new"))?;
        create_empty_files(&root.join("new"), 0, count / 10)?;
        let (_, log) = measure_activity_log_writes(rig, || {
            create_empty_files(&root.join("new"), count, count)
        })?;
        readings.insert(CREATIONS, normalise(log, count));
        Ok(readings)
    }
}

/// Runs `work` and returns its duration in seconds and the number of synchronous activity log
/// writes.
fn measure_activity_log_writes(rig: &Rig, work: impl FnOnce() -> Result<()>) -> Result<(f64, f64)> {
    let before = count_activity_log_writes(rig)?;
    let start = Instant::now();
    work()?;
    let elapsed = start.elapsed().as_secs_f64();
    Ok((elapsed, count_activity_log_writes(rig)? - before))
}

fn count_activity_log_writes(rig: &Rig) -> Result<f64> {
    let counters = rig
        .pair
        .as_ref()
        .context("the replicated pair is not running")?
        .query_counters(rig)?;
    counters["activity_log_flushes"]
        .as_f64()
        .context("the status lacks the activity log write counter")
}

/// Runs `work` twice: first with an empty activity log, then with everything already marked dirty,
/// which needs no log writes. Returns the ratio of the two durations and the number of log writes
/// in the first pass.
fn measure_activity_log_overhead(
    rig: &Rig,
    root: &Path,
    work: impl Fn(&Path, u8) -> Result<()>,
) -> Result<(f64, f64)> {
    drop_caches(rig)?;
    stat_all_entries(root)?; // Cache names and attributes for both passes.
    let (cold, log) = measure_activity_log_writes(rig, || work(root, 0))?;
    let (hot, _) = measure_activity_log_writes(rig, || work(root, 1))?;
    Ok((cold / hot, log))
}

fn chmod_files(root: &Path, files: u64, pass: u8) -> Result<()> {
    let mode = if pass == 0 { 0o600 } else { 0o640 };
    (0..files).try_for_each(|n| {
        Ok(fs::set_permissions(
            path_of_nth_generated_file(root, n),
            Permissions::from_mode(mode),
        )?)
    })
}

fn write_files(root: &Path, files: u64, pass: u8) -> Result<()> {
    let data = [pass; 512];
    (0..files).try_for_each(|n| {
        Ok(OpenOptions::new()
            .write(true)
            .open(path_of_nth_generated_file(root, n))?
            .write_all_at(&data, 512)?)
    })
}

fn create_empty_files(dir: &Path, from: u64, count: u64) -> Result<()> {
    (from..from + count).try_for_each(|n| Ok(File::create_new(dir.join(n.to_string())).map(drop)?))
}

const MODULES: usize = 100;
/// The number of modules with `--quick`.
const QUICK_MODULES: usize = 20;
/// The timeout for all modules to start, even on a slow machine.
const START_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for one-off work after a start, such as resyncs and checkpoints, to finish.
const SETTLE_TIME: Duration = Duration::from_secs(40);
const SAMPLE_TIME: Duration = Duration::from_secs(20);

const SERVE: &str = "both hosts boot: until all modules serve";
const PAGES: &str = "daemon with 20 open pages of the console, percent of one core";
const NO_PAGES: &str = "daemon without pages, percent of one core";
const PAGES_MEMORY: [&str; 2] = [
    "daemon before the pages, memory",
    "daemon after the pages, memory",
];
const READY: &str = "both hosts boot: until all can fail over";
const BUSY: [&str; 2] = [
    "primaries' node, percent of one core",
    "secondaries' node, percent of one core",
];
const IDLE_SWITCHES: [&str; 2] = [
    "primaries' node, context switches",
    "secondaries' node, context switches",
];
const MEMORY: [&str; 2] = ["primaries' node, memory", "secondaries' node, memory"];

/// Measures the startup time and idle cost of many modules.
#[derive(Default)]
pub struct Idle {
    site: Option<Site>,
}

impl Load for Idle {
    fn description(&self) -> &'static str {
        "100 idle mirror modules on a pair: startup time, and CPU and memory use of the daemon \
         and engines"
    }

    fn metrics(&self) -> &'static [Metric] {
        &const {
            [
                Metric {
                    name: SERVE,
                    unit: "s",
                },
                Metric {
                    name: READY,
                    unit: "s",
                },
                Metric {
                    name: BUSY[0],
                    unit: "%",
                },
                Metric {
                    name: BUSY[1],
                    unit: "%",
                },
                Metric {
                    name: NO_PAGES,
                    unit: "%",
                },
                Metric {
                    name: PAGES,
                    unit: "%",
                },
                define_metric_in_megabytes(PAGES_MEMORY[0]),
                define_metric_in_megabytes(PAGES_MEMORY[1]),
                Metric {
                    name: IDLE_SWITCHES[0],
                    unit: "/s",
                },
                Metric {
                    name: IDLE_SWITCHES[1],
                    unit: "/s",
                },
                Metric {
                    name: MEMORY[0],
                    unit: "MB",
                },
                Metric {
                    name: MEMORY[1],
                    unit: "MB",
                },
            ]
        }
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(SERVE, Reference::Itself, Bound::AtMost(10.0)),
                Target::for_default_ack_mode(PAGES, Reference::Itself, Bound::AtMost(2.0)),
                Target::for_default_ack_mode(BUSY[0], Reference::Itself, Bound::AtMost(5.0)),
                Target::for_default_ack_mode(BUSY[1], Reference::Itself, Bound::AtMost(5.0)),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours]
    }

    fn required_resources(&self) -> Needs {
        Needs::CLUSTER
    }

    fn max_rounds(&self) -> u32 {
        1
    }

    fn prepare_data(&mut self, rig: &mut Rig, _: BenchConfig) -> Result<()> {
        let (_, site) = super::failover::start_cluster_with_many_modules(
            "idle",
            rig.choose_value_for_full_or_quick_run(MODULES, QUICK_MODULES),
            START_TIMEOUT,
        )?;
        self.site = Some(site);
        Ok(())
    }

    fn run_workload(&mut self, rig: &mut Rig, _: BenchConfig) -> Result<Readings> {
        let site = self
            .site
            .as_mut()
            .context("the test cluster was not prepared")?;
        let mut readings = Readings::new();
        for index in 0..2 {
            site.power_off(index);
        }
        for index in 0..2 {
            site.boot(index);
        }
        let started = Instant::now();
        site.start_daemons();
        site.wait_for_all_module_statuses("serving", START_TIMEOUT, |_| true);
        readings.insert(SERVE, started.elapsed().as_secs_f64());
        site.wait_for_all_module_statuses("able to fail over", START_TIMEOUT, |status| {
            status["can_fail_over"]["now"] == true
        });
        readings.insert(READY, started.elapsed().as_secs_f64());
        std::thread::sleep(rig.choose_value_for_full_or_quick_run(SETTLE_TIME, SETTLE_TIME / 8));
        let pids = [0, 1].map(|index| list_understudy_pids(&site.nodes[index]));
        let before = [
            read_cpu_time_and_context_switches(&pids[0])?,
            read_cpu_time_and_context_switches(&pids[1])?,
        ];
        let daemon = site.nodes[0]
            .daemon_pid()
            .context("the daemon has exited")? as u32;
        let (cpu_before, sample_start) = (process::read_cpu_seconds(daemon)?, Instant::now());
        std::thread::sleep(rig.choose_value_for_full_or_quick_run(SAMPLE_TIME, SAMPLE_TIME / 2));
        let time = sample_start.elapsed().as_secs_f64();
        readings.insert(
            NO_PAGES,
            (process::read_cpu_seconds(daemon)? - cpu_before) / time * 100.0,
        );
        for index in 0..2 {
            let after = read_cpu_time_and_context_switches(&pids[index])?;
            readings.insert(BUSY[index], (after.0 - before[index].0) / time * 100.0);
            readings.insert(IDLE_SWITCHES[index], (after.1 - before[index].1) / time);
            readings.insert(
                MEMORY[index],
                pids[index]
                    .iter()
                    .map(|&pid| process::read_proportional_memory(pid))
                    .sum::<Result<f64>>()?,
            );
        }
        readings.extend(measure_daemon_usage_under_web_console_polling(
            &site.nodes[0],
            daemon,
            rig.console_polling_duration(),
        )?);
        Ok(readings)
    }

    fn tear_down(&mut self) {
        self.site = None;
    }
}

/// Measures the daemon's CPU and memory use while 20 clients poll it like console pages for `time`.
fn measure_daemon_usage_under_web_console_polling(
    node: &Node,
    daemon: u32,
    time: Duration,
) -> Result<Readings> {
    use serde_json::{Value, from_str, json};
    let link: Value = from_str(&node.run_cli(["--json", "console"]))?;
    let (base, link_token) = link["url"]
        .as_str()
        .and_then(|url| url.split_once("/#"))
        .context("no link to the console")?;
    let host = &node.host;
    let request = |option, value: &str, path: &str| {
        from_str::<Value>(&host.run([
            "curl",
            "-skfm20",
            option,
            value,
            &format!("{base}/api/v1/{path}"),
        ]))
    };
    let log_in = |credentials: &Value| -> Result<String> {
        let login = request("-d", &credentials.to_string(), "login")?;
        Ok(format!(
            "Authorization: Bearer {}",
            login["token"].as_str().context("no token")?
        ))
    };
    // A console session opened with a login link expires after an hour, so create a user, whose
    // session lasts longer.
    let user = json!({ "name": "pages", "password": link_token });
    host.run([
        "curl",
        "-skfm20",
        "-H",
        &log_in(&json!({ "link": link_token }))?,
        "-d",
        &user.to_string(),
        &format!("{base}/api/v1/users"),
    ]);
    let bearer = log_in(&user)?;
    let memory = process::read_memory_usage(daemon)?.current;
    let (before, started) = (process::read_cpu_seconds(daemon)?, Instant::now());
    super::files::measure_parallel_ops_per_second(20, 1, |_| {
        let mut number = json!(0);
        while started.elapsed() < time {
            number = request("-H", &bearer, &format!("status?after={number}"))?["number"].take();
        }
        Ok(())
    })?;
    let busy =
        (process::read_cpu_seconds(daemon)? - before) / started.elapsed().as_secs_f64() * 100.0;
    Ok(Readings::from([
        (PAGES, busy),
        (PAGES_MEMORY[0], memory),
        (PAGES_MEMORY[1], process::read_memory_usage(daemon)?.current),
    ]))
}

/// Returns the PIDs of a node's daemon, its engine and the writeback helpers.
fn list_understudy_pids(node: &Node) -> Vec<u32> {
    let is_product = |line: &str| {
        [" daemon ", " engine ", " writeback periodic"]
            .iter()
            .any(|command| line.contains(command))
    };
    node.host
        .processes()
        .into_iter()
        .filter(|(_, line)| is_product(line))
        .filter_map(|(pid, _)| u32::try_from(pid).ok())
        .collect()
}

/// Returns the total CPU time in seconds and the total number of context switches.
fn read_cpu_time_and_context_switches(pids: &[u32]) -> Result<(f64, f64)> {
    let exit_message = "a daemon or an engine exited while idle";
    pids.iter().try_fold((0.0, 0.0), |sum, &pid| {
        Ok((
            sum.0 + process::read_precise_cpu_seconds(pid).context(exit_message)?,
            sum.1 + process::count_context_switches(pid).context(exit_message)?,
        ))
    })
}
