//! What a secondary costs that comes back, when little was changed in a tree of few or of very many files. Renaming while it is away: a
//! directory of very many files, and a very large file. The ways back: after its clean stop, after its reboot, after the primary was cut
//! while alone. A sparse file far larger than any disk, changed at scattered places; and what the rate of real change on this machine means
//! for a terabyte. What an application gets while a resync runs.

use super::Load;
use super::files::{BLOCK, LARGE, Numbers, lay_out, open};
use crate::options::Column;
use crate::postgres::Database;
use crate::process;
use crate::rig::{OURS, Pair, Rig};
use crate::stats::{Aim, Bound, Metric, Readings, Reference};
use anyhow::{Context, Result, ensure};
use rustix::mount::UnmountFlags;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Files in the trees, with the names of their figures; the quick ones have a hundredth.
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
const FLAT: &str = "time of the largest tree to the smallest";
const PEAK: &str = "primary, memory at most";
const PEAK_B: &str = "secondary, memory at most";
const PER_DIRECTORY: u64 = 1_000;
/// Returns of the secondary per tree; the middle one counts.
const TIMES: usize = 3;

/// See the module.
pub struct Resync;

impl Load for Resync {
    fn about(&self) -> &'static str {
        "1,000 of many files of 4 KiB are written over while the secondary is away; it returns. Largest tree without --quick only"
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
                    name: FLAT,
                    unit: "",
                },
                Metric {
                    name: PEAK,
                    unit: "MB",
                },
                Metric {
                    name: PEAK_B,
                    unit: "MB",
                },
            ]
        }
    }

    fn aims(&self) -> &'static [Aim] {
        &const {
            [
                Aim::ours(TREES[2].1, Reference::Itself, Bound::AtMost(4.0)),
                Aim::ours(
                    TREES[2].2,
                    Reference::Itself,
                    Bound::AtMost((CHANGED * (BLOCK as u64 + 256)) as f64),
                ),
                Aim::ours(FLAT, Reference::Itself, Bound::AtMost(1.2)),
                Aim::ours(PEAK, Reference::Itself, Bound::AtMost(250.0)),
                Aim::ours(PEAK_B, Reference::Itself, Bound::AtMost(250.0)),
            ]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Ours]
    }

    fn most_rounds(&self) -> u32 {
        1
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let mut readings = Readings::new();
        let mut times = Vec::new();
        let (trees, changed) = (
            rig.size(&TREES[..], &TREES[..2]),
            rig.size(CHANGED, CHANGED / 10),
        );
        let mut peaks = [0.0_f64; 2];
        for (files, time, wire) in trees {
            let files = rig.size(*files, files / 100);
            start_with(rig, |root| lay_tree(root, files).map(drop))?;
            let root = rig.dir(column).join("tree");
            let mut results = Vec::new();
            for turn in 0..TIMES {
                let change = |root: &Path| change_some(root, files, changed, turn as u64 + 1);
                results.push(away(rig, &root, change)?);
                rig.check(column)?;
            }
            results.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
            let middle = &results[TIMES / 2];
            readings.extend([(*time, middle.seconds), (*wire, middle.wire)]);
            times.push(middle.seconds);
            let pair = rig.pair.as_ref().context("no pair")?;
            for (peak, now) in peaks.iter_mut().zip(pair.peaks()?) {
                *peak = peak.max(now);
            }
        }
        if let (Some(first), Some(last)) = (times.first(), times.last()) {
            readings.insert(FLAT, last / first);
        }
        readings.extend([(PEAK, peaks[0]), (PEAK_B, peaks[1])]);
        Ok(readings)
    }
}

/// What one return of the secondary cost.
pub struct Cost {
    /// From the connection until in sync.
    pub seconds: f64,
    /// Bytes sent and received, since the secondary was started.
    pub wire: f64,
}

/// Begins again with a tree that `lay` makes in a directory of its own before anything is mounted.
pub fn start_with(rig: &mut Rig, lay: impl Fn(&Path) -> Result<()>) -> Result<()> {
    rig.pair = None;
    Pair::forget_replica(rig)?;
    let root = rig.dir(Column::Ours).join("tree");
    if root.exists() {
        fs::remove_dir_all(&root)?;
    }
    fs::create_dir(&root)?;
    lay(&root)?;
    rig.settle()?;
    rig.pair = Some(Pair::start(rig, OURS)?);
    Ok(())
}

/// The secondary is lost, `change` happens, it returns.
pub fn away(rig: &mut Rig, root: &Path, change: impl Fn(&Path) -> Result<()>) -> Result<Cost> {
    let mut pair = rig.pair.take().context("no pair")?;
    pair.rest(rig)?;
    pair.lose_secondary()?;
    change(root)?;
    go_cold(rig)?;
    let before = process::wire_bytes(&rig.hosts().a)?;
    let took = pair.secondary_returns(rig)?;
    let wire = process::wire_bytes(&rig.hosts().a)? - before;
    rig.pair = Some(pair);
    Ok(Cost {
        seconds: took.as_secs_f64(),
        wire,
    })
}

/// Nothing is read from memory afterwards that a rebooted machine would have to read from its disk.
pub fn go_cold(rig: &Rig) -> Result<()> {
    rig.settle()?;
    if rig.quick() {
        return Ok(());
    }
    fs::write("/proc/sys/vm/drop_caches", "3").context("cannot drop the caches")
}

/// Where [`lay_tree`] puts file `n`.
pub fn path(root: &Path, n: u64) -> PathBuf {
    root.join(format!("{:05}/{n:07}", n / PER_DIRECTORY))
}

/// `count` files of one block each, 1,000 in a directory; gives the bytes in them.
pub fn lay_tree(root: &Path, count: u64) -> Result<u64> {
    let mut numbers = Numbers::new(3);
    let block = numbers.bytes(BLOCK);
    for n in 0..count {
        let path = path(root, n);
        if n % PER_DIRECTORY == 0 {
            fs::create_dir_all(path.parent().context("a file has a directory")?)?;
        }
        let file = File::create_new(&path)?;
        file.write_all_at(&block, 0)?;
        file.write_all_at(&n.to_le_bytes(), 0)?;
    }
    Ok(count * BLOCK as u64)
}

/// Writes over `changed` of them, chosen by chance.
pub fn change_some(root: &Path, count: u64, changed: u64, seed: u64) -> Result<()> {
    let mut numbers = Numbers::new(seed);
    for _ in 0..changed {
        let file = OpenOptions::new()
            .write(true)
            .open(path(root, numbers.below(count)))?;
        let block = numbers.bytes(BLOCK);
        file.write_all_at(&block, 0)?;
    }
    Ok(())
}

const DIRECTORY: &str = "directory: until in sync";
const DIRECTORY_WIRE: &str = "directory: on the wire";
const FILE: &str = "file: until in sync";
const FILE_WIRE: &str = "file: on the wire";
const FILES: u64 = 100_000;

/// See the module.
pub struct Rename;

impl Load for Rename {
    fn about(&self) -> &'static str {
        "a directory of 100,000 files, and a file of 10 GiB, are renamed while the secondary is away; it returns"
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

    fn aims(&self) -> &'static [Aim] {
        &const {
            [
                Aim::ours(DIRECTORY, Reference::Itself, Bound::AtMost(1.0)),
                Aim::ours(
                    DIRECTORY_WIRE,
                    Reference::Itself,
                    Bound::AtMost((1 << 20) as f64),
                ),
                Aim::ours(FILE, Reference::Itself, Bound::AtMost(1.0)),
                Aim::ours(
                    FILE_WIRE,
                    Reference::Itself,
                    Bound::AtMost((1 << 20) as f64),
                ),
            ]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Ours]
    }

    fn most_rounds(&self) -> u32 {
        1
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let (files, size) = (rig.size(FILES, FILES / 100), rig.size(10 << 30, 64 << 20));
        start_with(rig, |root| {
            fs::create_dir_all(root.join("here/many"))?;
            fs::create_dir(root.join("there"))?;
            lay_tree(&root.join("here/many"), files)?;
            lay_out(&root.join("here/large"), size, LARGE).map(drop)
        })?;
        let root = rig.dir(column).join("tree");
        let directory = away(rig, &root, |root| {
            Ok(fs::rename(root.join("here/many"), root.join("there/many"))?)
        })?;
        let file = away(rig, &root, |root| {
            Ok(fs::rename(
                root.join("here/large"),
                root.join("there/renamed"),
            )?)
        })?;
        Ok(Readings::from([
            (DIRECTORY, directory.seconds),
            (DIRECTORY_WIRE, directory.wire),
            (FILE, file.seconds),
            (FILE_WIRE, file.wire),
        ]))
    }
}

const STOPPED: &str = "secondary stopped: until in sync";
const REBOOTED: &str = "secondary rebooted: until in sync";
const CUT: &str = "primary cut: until in sync";
const WIRE: &str = "on the wire, at most";
const RETURN_FILES: u64 = 1_000_000;
/// What a new boot changes, for every program of this bench's namespaces.
const BOOT: &str = "/proc/sys/kernel/random/boot_id";

/// See the module.
pub struct Returns;

impl Load for Returns {
    fn about(&self) -> &'static str {
        "1,000 of 1,000,000 files of 4 KiB are written over while alone, caches are cold; then the pair is whole again"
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
                name: CUT,
                unit: "s",
            },
            Metric {
                name: WIRE,
                unit: "B",
            },
        ]
    }

    fn aims(&self) -> &'static [Aim] {
        &const {
            [
                Aim::ours(STOPPED, Reference::Itself, Bound::AtMost(2.0)),
                Aim::ours(REBOOTED, Reference::Itself, Bound::AtMost(4.0)),
                Aim::ours(CUT, Reference::Itself, Bound::AtMost(4.0)),
                Aim::ours(
                    WIRE,
                    Reference::Itself,
                    Bound::AtMost((CHANGED * (BLOCK as u64 + 256)) as f64),
                ),
            ]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Ours]
    }

    fn prepare(&mut self, rig: &mut Rig, _: Column) -> Result<()> {
        let files = rig.size(RETURN_FILES, RETURN_FILES / 100);
        start_with(rig, |root| lay_tree(root, files).map(drop))
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let root = rig.dir(column).join("tree");
        let (files, changed) = (
            rig.size(RETURN_FILES, RETURN_FILES / 100),
            rig.size(CHANGED, CHANGED / 10),
        );
        let mut readings = Readings::new();
        let mut most = 0.0_f64;
        for (turn, way) in [STOPPED, REBOOTED, CUT].into_iter().enumerate() {
            let mut pair = rig.pair.take().context("no pair")?;
            pair.rest(rig)?;
            if way == REBOOTED {
                pair.lose_secondary()?
            } else {
                pair.stop_secondary()?
            }
            change_some(&root, files, changed, turn as u64 + 1)?;
            go_cold(rig)?;
            let before = process::wire_bytes(&rig.hosts().a)?;
            let (pair, took) = back(rig, pair, way)?;
            most = most.max(process::wire_bytes(&rig.hosts().a)? - before);
            readings.insert(way, took.as_secs_f64());
            rig.pair = Some(pair);
            rig.check(column)?;
        }
        readings.insert(WIRE, most);
        Ok(readings)
    }

    fn finish(&mut self) {
        // One for each new boot; where there was none there is nothing to take away.
        while rustix::mount::unmount(BOOT, UnmountFlags::DETACH).is_ok() {}
    }
}

fn back(rig: &Rig, mut pair: Pair, way: &str) -> Result<(Pair, Duration)> {
    if way == CUT {
        return pair.primary_returns(rig, || new_boot(rig));
    }
    if way == REBOOTED {
        new_boot(rig)?;
    }
    let took = pair.secondary_returns(rig)?;
    Ok((pair, took))
}

/// Programs that start from now on see another boot: what is known only of the running kernel counts no more.
fn new_boot(rig: &Rig) -> Result<()> {
    let file = rig.path("boot-id");
    fs::write(&file, fs::read_to_string("/proc/sys/kernel/random/uuid")?)?;
    rustix::mount::mount_bind(&file, BOOT).context("cannot give the hosts a boot of their own")
}

const TIME: &str = "until in sync";
const SPARSE_WIRE: &str = "on the wire";
const GROWN: &str = "primary, memory at most";
const GROWN_B: &str = "secondary, memory at most";
const RATE: &str = "real change";
const AT_1: &str = "1 TB of real change at 1 Gb/s";
const AT_10: &str = "1 TB of real change at 10 Gb/s";
/// What such a network carries of our data, bytes a second.
const LINE: f64 = 117e6;
const TERABYTE: f64 = 1e12;

/// See the module.
pub struct Sparse;

impl Load for Sparse {
    fn about(&self) -> &'static str {
        "1,000 blocks of a sparse file of 4 TB are written over while the secondary is away; then 2 GiB of a dense one"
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
            Metric {
                name: GROWN,
                unit: "MB",
            },
            Metric {
                name: GROWN_B,
                unit: "MB",
            },
            Metric {
                name: RATE,
                unit: "MB/s",
            },
            Metric {
                name: AT_1,
                unit: "h",
            },
            Metric {
                name: AT_10,
                unit: "h",
            },
        ]
    }

    fn aims(&self) -> &'static [Aim] {
        &const {
            [
                Aim::ours(TIME, Reference::Itself, Bound::AtMost(4.0)),
                Aim::ours(
                    SPARSE_WIRE,
                    Reference::Itself,
                    Bound::AtMost((CHANGED * (BLOCK as u64 + 256)) as f64),
                ),
                Aim::ours(GROWN, Reference::Itself, Bound::AtMost(250.0)),
                Aim::ours(GROWN_B, Reference::Itself, Bound::AtMost(250.0)),
                Aim::ours(AT_1, Reference::Itself, Bound::AtMost(3.0)),
                Aim::ours(AT_10, Reference::Itself, Bound::AtMost(1.0)),
            ]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Ours]
    }

    fn most_rounds(&self) -> u32 {
        1
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let (size, changed, dense) = (
            rig.size(4 << 40, 4 << 30),
            rig.size(CHANGED, CHANGED / 10),
            rig.size(2 << 30, 64 << 20),
        );
        start_with(rig, |root| {
            File::create_new(root.join("sparse"))?.set_len(size)?;
            scatter(&root.join("sparse"), size, changed, 1)?;
            lay_out(&root.join("dense"), dense, LARGE).map(drop)
        })?;
        let root = rig.dir(column).join("tree");
        let cost = away(rig, &root, |root| {
            scatter(&root.join("sparse"), size, changed, 2)
        })?;
        let real = away(rig, &root, |root| overwrite(&root.join("dense"), dense))?;
        let peaks = rig.pair.as_ref().context("no pair")?.peaks()?;
        let rate = dense as f64 / real.seconds;
        let hours = |line: f64| TERABYTE / rate.min(line) / 3600.0;
        Ok(Readings::from([
            (TIME, cost.seconds),
            (SPARSE_WIRE, cost.wire),
            (GROWN, peaks[0]),
            (GROWN_B, peaks[1]),
            (RATE, rate / 1e6),
            (AT_1, hours(LINE)),
            (AT_10, hours(10.0 * LINE)),
        ]))
    }
}

/// Blocks at places all over the file; the same places for every `value`.
fn scatter(path: &Path, size: u64, count: u64, value: u64) -> Result<()> {
    let (file, mut places, block) = (
        open(path)?,
        Numbers::new(7),
        Numbers::new(value).bytes(BLOCK),
    );
    for _ in 0..count {
        file.write_all_at(&block, places.below(size / BLOCK as u64) * BLOCK as u64)?;
    }
    Ok(())
}

/// Every byte another one.
pub fn overwrite(path: &Path, size: u64) -> Result<()> {
    let (file, data) = (open(path)?, Numbers::new(99).bytes(LARGE));
    for offset in (0..size).step_by(LARGE) {
        file.write_all_at(&data, offset)?;
    }
    Ok(())
}

const WITHOUT: &str = "in sync";
const WITH: &str = "while a resync runs";
const PART: &str = "with to without";
const RESYNC: &str = "the resync";

/// See the module.
#[derive(Default)]
pub struct Busy {
    database: Option<Database>,
}

impl Load for Busy {
    fn about(&self) -> &'static str {
        "pgbench, 4 clients, scale 10, in sync and while 5 GiB of another file are resynchronised"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: WITHOUT,
                unit: "tps",
            },
            Metric {
                name: WITH,
                unit: "tps",
            },
            Metric {
                name: PART,
                unit: "",
            },
            Metric {
                name: RESYNC,
                unit: "MB/s",
            },
        ]
    }

    fn aims(&self) -> &'static [Aim] {
        &const { [Aim::ours(PART, Reference::Itself, Bound::AtLeast(0.6))] }
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Ours]
    }

    fn rounds(&self, _: bool) -> u32 {
        3
    }

    fn prepare(&mut self, rig: &mut Rig, column: Column) -> Result<()> {
        lay_out(&rig.dir(column).join("file"), size(rig), LARGE)?;
        let mut database = Database::start(rig, column)?;
        database.bench(rig.size(5, 1))?; // fills its caches
        self.database = Some(database);
        Ok(())
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let database = self
            .database
            .as_mut()
            .context("the database is made in prepare")?;
        let seconds = rig.size(8, 1);
        database.checkpoint()?;
        rig.settle()?;
        let without = database.bench(seconds)?.tps;
        let mut pair = rig.pair.take().context("no pair")?;
        pair.rest(rig)?;
        pair.lose_secondary()?;
        overwrite(&rig.dir(column).join("file"), size(rig))?;
        database.checkpoint()?;
        rig.settle()?;
        pair.resync_begins(rig)?;
        let begun = std::time::Instant::now();
        let with = database.bench(seconds)?.tps;
        ensure!(
            rig.quick() || !pair.is_in_sync(),
            "the resync ended before pgbench did: give it more to copy"
        );
        if !rig.quick() {
            pair.in_sync()?;
        }
        let rate = size(rig) as f64 / 1e6 / begun.elapsed().as_secs_f64();
        rig.pair = Some(pair);
        Ok(Readings::from([
            (WITHOUT, without),
            (WITH, with),
            (PART, with / without),
            (RESYNC, rate),
        ]))
    }

    fn finish(&mut self) {
        self.database = None;
    }
}

fn size(rig: &Rig) -> u64 {
    rig.size(5 << 30, 1 << 30)
}
