//! What replication costs besides time. One replicated 4 KiB write: processor, hand-overs, bytes on the wire and on the disks. How much
//! memory the engines hold, after work and after having seen very many files. Recording changes: synchronous writes of the dirty log, and
//! the time of work over very many cold files. A hundred modules that have nothing to do, and how long they take to start: real daemons, a
//! witness, an application and an address each; the applications themselves do not count.

use super::Load;
use super::files::{BLOCK, LARGE, Numbers, lay_out, open, rate, write_blocks};
use super::resync::{go_cold, lay_tree, path, start_with};
use super::tree::walk;
use crate::options::Column;
use crate::process;
use crate::rig::{Needs, Rig};
use crate::stats::{Aim, Bound, Metric, Readings, Reference};
use anyhow::{Context, Result, ensure};
use std::fs::{self, File, OpenOptions, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};
use tests::cluster::{Node, Site};

const CPU: &str = "processor, primary";
const CPU_B: &str = "processor, secondary";
const SWITCHES: &str = "context switches, primary";
const SWITCHES_B: &str = "context switches, secondary";
const WIRE: &str = "bytes on the wire";
const DISK: &str = "bytes to disk, primary";
const DISK_B: &str = "bytes to disk, secondary";
const SIZE: u64 = 64 << 20;

/// See the module.
pub struct Resources;

impl Load for Resources {
    fn about(&self) -> &'static str {
        "per random 4 KiB overwrite of one job: what the engines use"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: CPU,
                unit: "µs",
            },
            Metric {
                name: CPU_B,
                unit: "µs",
            },
            Metric {
                name: SWITCHES,
                unit: "",
            },
            Metric {
                name: SWITCHES_B,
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
                name: DISK_B,
                unit: "B",
            },
        ]
    }

    fn aims(&self) -> &'static [Aim] {
        &[]
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Fuse, Column::Ours]
    }

    fn prepare(&mut self, rig: &mut Rig, column: Column) -> Result<()> {
        lay_out(&rig.dir(column).join("file"), SIZE, BLOCK).map(drop)
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let (primary, secondary) = pids(rig, column)?;
        let count: u64 = rig.size(50_000, 5_000);
        let file = open(&rig.dir(column).join("file"))?;
        let before = used(rig, primary, secondary)?;
        write_blocks(&file, SIZE, count, &mut Numbers::new(5))?;
        file.sync_all()?; // dirty pages of the file count to whoever wrote them
        let after = used(rig, primary, secondary)?;
        Ok(after
            .into_iter()
            .map(|(metric, end)| (metric, (end - before[metric]) / count as f64))
            .collect())
    }
}

fn used(rig: &Rig, primary: u32, secondary: Option<u32>) -> Result<Readings> {
    let mut used = Readings::from([
        (CPU, process::cpu_seconds(primary)? * 1e6),
        (SWITCHES, process::switches(primary)?),
        (DISK, process::disk_bytes(primary)?),
        (WIRE, process::wire_bytes(&rig.hosts().a)?),
    ]);
    if let Some(pid) = secondary {
        used.extend([
            (CPU_B, process::cpu_seconds(pid)? * 1e6),
            (SWITCHES_B, process::switches(pid)?),
            (DISK_B, process::disk_bytes(pid)?),
        ]);
    }
    Ok(used)
}

const WRITES: &str = "primary after writes";
const WRITES_B: &str = "secondary after writes";
const FIND: &str = "primary after find";
const FIND_B: &str = "secondary after find";
const PEAK: &str = "primary peak";
const PEAK_B: &str = "secondary peak";
const LIMIT: Bound = Bound::AtMost(200.0);
const JOBS: u64 = 4;
const PER_DIRECTORY: u64 = 1_000;

/// See the module.
pub struct Memory;

impl Load for Memory {
    fn about(&self) -> &'static str {
        "resident memory of each engine after 4 KiB and 1 MiB writes, after making and finding 500,000 files, and at most"
    }

    fn metrics(&self) -> &'static [Metric] {
        &const {
            [
                mb(WRITES),
                mb(WRITES_B),
                mb(FIND),
                mb(FIND_B),
                mb(PEAK),
                mb(PEAK_B),
            ]
        }
    }

    fn aims(&self) -> &'static [Aim] {
        &const {
            [
                limit(WRITES),
                limit(WRITES_B),
                limit(FIND),
                limit(FIND_B),
                limit(PEAK),
                limit(PEAK_B),
            ]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Fuse, Column::Ours]
    }

    fn most_rounds(&self) -> u32 {
        1
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let dir = rig.dir(column);
        let (primary, secondary) = pids(rig, column)?;
        write_some(rig, &dir)?;
        let mut readings = Readings::from([(WRITES, process::memory(primary)?.now)]);
        if let Some(pid) = secondary {
            readings.insert(WRITES_B, process::memory(pid)?.now);
        }
        let count = rig.size(500_000, 5_000);
        make_files(&dir.join("many"), count)?;
        let found = walk(&dir.join("many"))?;
        ensure!(
            found == count + count.div_ceil(PER_DIRECTORY),
            "found {found} entries instead of {count} files"
        );
        for (pid, now, peak) in [(Some(primary), FIND, PEAK), (secondary, FIND_B, PEAK_B)] {
            if let Some(pid) = pid {
                let memory = process::memory(pid)?;
                readings.extend([(now, memory.now), (peak, memory.peak)]);
            }
        }
        Ok(readings)
    }
}

/// The engines behind a column.
pub fn pids(rig: &Rig, column: Column) -> Result<(u32, Option<u32>)> {
    Ok(match column {
        Column::Fuse => (rig.fuse.as_ref().context("no FUSE mount")?.pid(), None),
        _ => {
            let pair = rig.pair.as_ref().context("no pair")?;
            (pair.primary.pid(), Some(pair.secondary_pid()?))
        }
    })
}

fn write_some(rig: &Rig, dir: &Path) -> Result<()> {
    let count = rig.size(50_000, 1_000);
    let size = rig.size(1 << 30, 64 << 20);
    lay_out(&dir.join("large"), size, LARGE)?;
    rate(JOBS, count, |job| {
        let file = lay_out(&dir.join(job.to_string()), 16 << 20, BLOCK)?;
        write_blocks(&file, 16 << 20, count, &mut Numbers::new(job + 1)).map(drop)
    })
    .map(drop)
}

fn make_files(root: &Path, count: u64) -> Result<()> {
    for n in 0..count {
        let dir = root.join(format!("{:05}", n / PER_DIRECTORY));
        if n % PER_DIRECTORY == 0 {
            fs::create_dir_all(&dir)?;
        }
        File::create_new(dir.join(n.to_string()))?;
    }
    Ok(())
}

const fn mb(name: &'static str) -> Metric {
    Metric { name, unit: "MB" }
}

const fn limit(metric: &'static str) -> Aim {
    Aim::ours(metric, Reference::Itself, LIMIT)
}

const HOT: &str = "log writes per 10,000 hot writes";
const BIRTHS: &str = "log writes per 10,000 creations";
const CHMOD: &str = "chmod of cold files, to the second time";
const CHMOD_LOG: &str = "log writes per 10,000 of them";
const TRACKING_WRITES: &str = "writes into cold files, to the second time";
const WRITES_LOG: &str = "log writes per 10,000 of these";
const COUNT: u64 = 10_000;
const FILES: u64 = 100_000;

/// See the module.
pub struct Tracking;

impl Load for Tracking {
    fn about(&self) -> &'static str {
        "the dirty log's synchronous writes; chmod of and writes into 100,000 cold old files, to the same again, when all marks are there"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: HOT,
                unit: "",
            },
            Metric {
                name: BIRTHS,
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

    fn aims(&self) -> &'static [Aim] {
        &const {
            [
                Aim::ours(HOT, Reference::Itself, Bound::AtMost(0.0)),
                Aim::ours(BIRTHS, Reference::Itself, Bound::AtMost(0.0)),
                Aim::ours(CHMOD, Reference::Itself, Bound::AtMost(1.3)),
                Aim::ours(TRACKING_WRITES, Reference::Itself, Bound::AtMost(1.3)),
            ]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Ours]
    }

    fn rounds(&self, _: bool) -> u32 {
        3
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let (files, count) = (rig.size(FILES, FILES / 100), rig.size(COUNT, COUNT / 10));
        // Two trees, so that neither kind of work finds the other's marks.
        start_with(rig, |root| {
            for name in ["modes", "data"] {
                fs::create_dir(root.join(name))?;
                lay_tree(&root.join(name), files)?;
            }
            Ok(())
        })?;
        rig.pair.as_ref().context("no pair")?.rest(rig)?;
        let root = rig.dir(column).join("tree");
        let per = |log: f64, done: u64| log * COUNT as f64 / done as f64;
        let mut readings = Readings::new();
        let (modes, modes_log) = twice(rig, &root.join("modes"), |root, turn| {
            chmod(root, files, turn)
        })?;
        readings.extend([(CHMOD, modes), (CHMOD_LOG, per(modes_log, files))]);
        let (data, data_log) = twice(rig, &root.join("data"), |root, turn| {
            write(root, files, turn)
        })?;
        readings.extend([(TRACKING_WRITES, data), (WRITES_LOG, per(data_log, files))]);
        let size = 64 << 20;
        let file = lay_out(&root.join("hot"), size, BLOCK)?;
        write_blocks(&file, size, count, &mut Numbers::new(5))?;
        let (_, log) = logged(rig, || {
            write_blocks(&file, size, count, &mut Numbers::new(6)).map(drop)
        })?;
        readings.insert(HOT, per(log, count));
        fs::create_dir(root.join("new"))?;
        create(&root.join("new"), 0, count / 10)?;
        let (_, log) = logged(rig, || create(&root.join("new"), count, count))?;
        readings.insert(BIRTHS, per(log, count));
        Ok(readings)
    }
}

/// Time and synchronous writes of the log that `work` took.
fn logged(rig: &Rig, work: impl FnOnce() -> Result<()>) -> Result<(f64, f64)> {
    let before = log_writes(rig)?;
    let start = Instant::now();
    work()?;
    let took = start.elapsed().as_secs_f64();
    Ok((took, log_writes(rig)? - before))
}

fn log_writes(rig: &Rig) -> Result<f64> {
    let counters = rig.pair.as_ref().context("no pair")?.counters(rig)?;
    counters["dirty_log_flushes"]
        .as_f64()
        .context("status has no writes of the dirty log")
}

/// The work where nothing is marked, then again where everything is: the same but for the tracking. Gives the ratio
/// of the times and the log's writes of the first.
fn twice(rig: &Rig, root: &Path, work: impl Fn(&Path, u8) -> Result<()>) -> Result<(f64, f64)> {
    go_cold(rig)?;
    walk(root)?; // both times find names and attributes in memory
    let (cold, log) = logged(rig, || work(root, 0))?;
    let (hot, _) = logged(rig, || work(root, 1))?;
    Ok((cold / hot, log))
}

fn chmod(root: &Path, files: u64, turn: u8) -> Result<()> {
    let mode = if turn == 0 { 0o600 } else { 0o640 };
    (0..files).try_for_each(|n| {
        Ok(fs::set_permissions(
            path(root, n),
            Permissions::from_mode(mode),
        )?)
    })
}

fn write(root: &Path, files: u64, turn: u8) -> Result<()> {
    let data = [turn; 512];
    (0..files).try_for_each(|n| {
        Ok(OpenOptions::new()
            .write(true)
            .open(path(root, n))?
            .write_all_at(&data, 512)?)
    })
}

fn create(dir: &Path, from: u64, count: u64) -> Result<()> {
    (from..from + count).try_for_each(|n| Ok(File::create_new(dir.join(n.to_string())).map(drop)?))
}

const MODULES: usize = 100;
/// In short.
const FEW: usize = 20;
/// For all of them to come up, on whatever machine.
const IDLE_LIMIT: Duration = Duration::from_secs(600);
/// After a start: resyncs, checkpoints and what else is done once.
const SETTLE: Duration = Duration::from_secs(40);
const LOOK: Duration = Duration::from_secs(20);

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

/// See the module.
#[derive(Default)]
pub struct Idle {
    site: Option<Site>,
}

impl Load for Idle {
    fn about(&self) -> &'static str {
        "100 mirror modules on a pair with nothing to do: start, processor and memory of daemon and engines"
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
                mb(PAGES_MEMORY[0]),
                mb(PAGES_MEMORY[1]),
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

    fn aims(&self) -> &'static [Aim] {
        &const {
            [
                Aim::ours(SERVE, Reference::Itself, Bound::AtMost(10.0)),
                Aim::ours(PAGES, Reference::Itself, Bound::AtMost(2.0)),
                Aim::ours(BUSY[0], Reference::Itself, Bound::AtMost(5.0)),
                Aim::ours(BUSY[1], Reference::Itself, Bound::AtMost(5.0)),
            ]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Ours]
    }

    fn needs(&self) -> Needs {
        Needs::CLUSTER
    }

    fn most_rounds(&self) -> u32 {
        1
    }

    fn prepare(&mut self, rig: &mut Rig, _: Column) -> Result<()> {
        let (_, site) = super::failover::many("idle", rig.size(MODULES, FEW), IDLE_LIMIT)?;
        self.site = Some(site);
        Ok(())
    }

    fn run(&mut self, rig: &mut Rig, _: Column) -> Result<Readings> {
        let site = self.site.as_mut().context("it was prepared")?;
        let mut readings = Readings::new();
        for which in 0..2 {
            site.power_off(which);
        }
        for which in 0..2 {
            site.boot(which);
        }
        let began = Instant::now();
        site.start_daemons();
        site.wait_all("serving", IDLE_LIMIT, |_| true);
        readings.insert(SERVE, began.elapsed().as_secs_f64());
        site.wait_all("able to fail over", IDLE_LIMIT, |shown| {
            shown["can_fail_over"]["now"] == true
        });
        readings.insert(READY, began.elapsed().as_secs_f64());
        std::thread::sleep(rig.size(SETTLE, SETTLE / 8));
        let pids = [0, 1].map(|which| ours(&site.nodes[which]));
        let before = [idle_used(&pids[0])?, idle_used(&pids[1])?];
        let daemon = site.nodes[0].daemon().context("the daemon has ended")? as u32;
        let (alone, looked) = (process::cpu_seconds(daemon)?, Instant::now());
        std::thread::sleep(rig.size(LOOK, LOOK / 2));
        let time = looked.elapsed().as_secs_f64();
        readings.insert(
            NO_PAGES,
            (process::cpu_seconds(daemon)? - alone) / time * 100.0,
        );
        for which in 0..2 {
            let after = idle_used(&pids[which])?;
            readings.insert(BUSY[which], (after.0 - before[which].0) / time * 100.0);
            readings.insert(IDLE_SWITCHES[which], (after.1 - before[which].1) / time);
            readings.insert(
                MEMORY[which],
                pids[which]
                    .iter()
                    .map(|&pid| process::proportional(pid))
                    .sum::<Result<f64>>()?,
            );
        }
        readings.extend(with_open_pages(&site.nodes[0], daemon, rig.pages_time())?);
        Ok(readings)
    }

    fn finish(&mut self) {
        self.site = None;
    }
}

/// What the daemon takes while 20 clients ask it as the console's page does, for `time`.
fn with_open_pages(node: &Node, daemon: u32, time: Duration) -> Result<Readings> {
    use serde_json::{Value, from_str, json};
    let link: Value = from_str(&node.operate(["--json", "console"]))?;
    let (base, word) = link["url"]
        .as_str()
        .and_then(|url| url.split_once("/#"))
        .context("no link to the console")?;
    let host = &node.host;
    let ask = |option, value: &str, path: &str| {
        from_str::<Value>(&host.run([
            "curl",
            "-skfm20",
            option,
            value,
            &format!("{base}/api/v1/{path}"),
        ]))
    };
    let log_in = |words: &Value| -> Result<String> {
        let login = ask("-d", &words.to_string(), "login")?;
        Ok(format!(
            "Authorization: Bearer {}",
            login["token"].as_str().context("no token")?
        ))
    };
    // A login by a link ends after an hour.
    let user = json!({ "name": "pages", "password": word });
    host.run([
        "curl",
        "-skfm20",
        "-H",
        &log_in(&json!({ "link": word }))?,
        "-d",
        &user.to_string(),
        &format!("{base}/api/v1/users"),
    ]);
    let bearer = log_in(&user)?;
    let memory = process::memory(daemon)?.now;
    let (before, began) = (process::cpu_seconds(daemon)?, Instant::now());
    super::files::rate(20, 1, |_| {
        let mut number = json!(0);
        while began.elapsed() < time {
            number = ask("-H", &bearer, &format!("status?after={number}"))?["number"].take();
        }
        Ok(())
    })?;
    let busy = (process::cpu_seconds(daemon)? - before) / began.elapsed().as_secs_f64() * 100.0;
    Ok(Readings::from([
        (PAGES, busy),
        (PAGES_MEMORY[0], memory),
        (PAGES_MEMORY[1], process::memory(daemon)?.now),
    ]))
}

/// The daemon of a node, its engines and their writeback helpers.
fn ours(node: &Node) -> Vec<u32> {
    let ours = |line: &str| {
        [" daemon ", " engine ", " writeback periodic"]
            .iter()
            .any(|command| line.contains(command))
    };
    node.host
        .processes()
        .into_iter()
        .filter(|(_, line)| ours(line))
        .filter_map(|(pid, _)| u32::try_from(pid).ok())
        .collect()
}

/// Seconds of processor time, context switches.
fn idle_used(pids: &[u32]) -> Result<(f64, f64)> {
    let gone = "a daemon or an engine has ended while nothing happened";
    pids.iter().try_fold((0.0, 0.0), |sum, &pid| {
        Ok((
            sum.0 + process::cpu_of_threads(pid).context(gone)?,
            sum.1 + process::switches(pid).context(gone)?,
        ))
    })
}
