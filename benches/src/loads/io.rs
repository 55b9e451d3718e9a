//! Reads and writes of one file. One writer of 4 KiB: the latency of a write, which is what replication costs an application most visibly;
//! four writers, each to its own file: how much the pair does at once; large writes one after the other: bandwidth. 4 KiB written and
//! flushed: what a database's commit waits for. Two hosts must flush twice; both replicas lie on one disk here, so the reference is two
//! flushes of two files on this disk at once, not one. Writes between hosts that are further apart: nothing but the round trip may be
//! added. Cached reads: they never leave the primary, so replication must not be felt.

use super::files::{
    BLOCK, LARGE, Latencies, Numbers, echo_blocks, lay_out, open, rate, write_blocks,
};
use super::{Load, Needs};
use crate::options::Column;
use crate::rig::Rig;
use crate::stats::{Aim, Bound, Metric, Readings, Reference, Round, SOCKET_LATENCY, SOCKET_RATE};
use anyhow::{Context, Result};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

const P50: &str = "write p50";
const P99: &str = "write p99";
const SIZE: u64 = 64 << 20;

/// See the module.
#[derive(Default)]
pub struct Write4k {
    round: u64,
}

impl Load for Write4k {
    fn about(&self) -> &'static str {
        "random 4 KiB overwrites of a 64 MiB file, one job; raw: the same over the bare wire"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: P50,
                unit: "µs",
            },
            Metric {
                name: P99,
                unit: "µs",
            },
        ]
    }

    fn aims(&self) -> &'static [Aim] {
        &const {
            [
                Aim::ours(P50, Reference::To(Column::Floor), Bound::AtMost(1.25)),
                Aim::fsync(P50, Reference::To(Column::Fuse), Bound::AtMost(1.2)),
                Aim::io_uring(P50, Column::Ours, SOCKET_LATENCY),
                Aim::io_uring(P50, Column::Fsync, SOCKET_LATENCY),
            ]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[
            Column::Plain,
            Column::Fuse,
            Column::Raw,
            Column::Ours,
            Column::Sockets,
            Column::Fsync,
            Column::FsyncSockets,
        ]
    }

    fn needs(&self) -> Needs {
        Needs {
            wire: true,
            ..Needs::default()
        }
    }

    fn prepare(&mut self, rig: &mut Rig, column: Column) -> Result<()> {
        let path = if column == Column::Raw {
            rig.path("raw-b/echoed")
        } else {
            rig.dir(column).join("file")
        };
        lay_out(&path, SIZE, BLOCK).map(drop)
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        self.round += 1;
        let count = rig.size(20_000, 2_000);
        let mut numbers = Numbers::new(self.round);
        let latencies = match column {
            Column::Raw => echo_blocks(rig, SIZE, count, &mut numbers)?,
            _ => write_blocks(
                &open(&rig.dir(column).join("file"))?,
                SIZE,
                count,
                &mut numbers,
            )?,
        };
        Ok(Readings::from([
            (P50, latencies.percentile_us(50.0)),
            (P99, latencies.percentile_us(99.0)),
        ]))
    }

    fn floor(&self, round: &Round) -> Option<Readings> {
        let (fuse, raw) = (round.get(&Column::Fuse)?, round.get(&Column::Raw)?);
        Some(Readings::from([(P50, fuse[P50] + raw[P50])]))
    }
}

const RATE: &str = "writes";
const JOBS: u64 = 4;
const WRITERS_SIZE: u64 = 16 << 20;

/// See the module.
pub struct Writers4;

impl Load for Writers4 {
    fn about(&self) -> &'static str {
        "random 4 KiB overwrites, four jobs, a 16 MiB file each"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[Metric {
            name: RATE,
            unit: "kop/s",
        }]
    }

    fn aims(&self) -> &'static [Aim] {
        &const {
            [
                Aim::ours(RATE, Reference::To(Column::Fuse), Bound::AtLeast(0.45)),
                Aim::fsync(RATE, Reference::To(Column::Fuse), Bound::AtLeast(0.7)),
                Aim::io_uring(RATE, Column::Ours, SOCKET_RATE),
                Aim::io_uring(RATE, Column::Fsync, SOCKET_RATE),
            ]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[
            Column::Plain,
            Column::Fuse,
            Column::Ours,
            Column::Sockets,
            Column::Fsync,
            Column::FsyncSockets,
        ]
    }

    fn prepare(&mut self, rig: &mut Rig, column: Column) -> Result<()> {
        (0..JOBS).try_for_each(|job| {
            lay_out(&rig.dir(column).join(job.to_string()), WRITERS_SIZE, BLOCK).map(drop)
        })
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let each = rig.size(20_000, 2_000);
        let dir = rig.dir(column);
        let per_second = rate(JOBS, each, |job| {
            let file = open(&dir.join(job.to_string()))?;
            write_blocks(&file, WRITERS_SIZE, each, &mut Numbers::new(job + 1)).map(drop)
        })?;
        Ok(Readings::from([(RATE, per_second / 1e3)]))
    }
}

const SEQ_RATE: &str = "1 MiB writes";
const SEQ_SIZE: u64 = 256 << 20;

/// See the module.
pub struct SeqWrite;

impl Load for SeqWrite {
    fn about(&self) -> &'static str {
        "a 256 MiB file overwritten from its start by writes of 1 MiB, without a flush"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[Metric {
            name: SEQ_RATE,
            unit: "MB/s",
        }]
    }

    fn aims(&self) -> &'static [Aim] {
        &const {
            [
                Aim::ours(SEQ_RATE, Reference::To(Column::Fuse), Bound::AtLeast(0.5)),
                Aim::fsync(SEQ_RATE, Reference::To(Column::Fuse), Bound::AtLeast(0.7)),
                Aim::io_uring(SEQ_RATE, Column::Ours, SOCKET_RATE),
                Aim::io_uring(SEQ_RATE, Column::Fsync, SOCKET_RATE),
            ]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[
            Column::Plain,
            Column::Fuse,
            Column::Ours,
            Column::Sockets,
            Column::Fsync,
            Column::FsyncSockets,
        ]
    }

    fn prepare(&mut self, rig: &mut Rig, column: Column) -> Result<()> {
        lay_out(&rig.dir(column).join("file"), SEQ_SIZE, LARGE).map(drop)
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let file = open(&rig.dir(column).join("file"))?;
        let data = Numbers::new(7).bytes(LARGE);
        let passes = rig.size(2, 1);
        let start = Instant::now();
        for _ in 0..passes {
            for offset in (0..SEQ_SIZE).step_by(LARGE) {
                file.write_all_at(&data, offset)?;
            }
        }
        let rate = (passes * SEQ_SIZE) as f64 / start.elapsed().as_secs_f64();
        Ok(Readings::from([(SEQ_RATE, rate / 1e6)]))
    }
}

const WRITE: &str = "write p50";
const ONE: &str = "1 job p50";
const FOUR: &str = "4 jobs";
const SYNC_SIZE: u64 = 16 << 20;

/// See the module.
#[derive(Default)]
pub struct Fdatasync {
    round: u64,
}

impl Load for Fdatasync {
    fn about(&self) -> &'static str {
        "4 KiB overwrite + fdatasync; raw: the same on two files in parallel (its `write` is the bare wire)"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: ONE,
                unit: "µs",
            },
            Metric {
                name: FOUR,
                unit: "kop/s",
            },
            Metric {
                name: WRITE,
                unit: "µs",
            },
        ]
    }

    fn aims(&self) -> &'static [Aim] {
        &const {
            [
                Aim::ours(ONE, Reference::To(Column::Raw), Bound::AtMost(1.4)),
                Aim::ours(FOUR, Reference::To(Column::Raw), Bound::AtLeast(0.5)),
            ]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[
            Column::Plain,
            Column::Fuse,
            Column::Raw,
            Column::Ours,
            Column::Sockets,
            Column::Fsync,
            Column::FsyncSockets,
        ]
    }

    fn needs(&self) -> Needs {
        Needs {
            wire: true,
            ..Needs::default()
        }
    }

    fn prepare(&mut self, rig: &mut Rig, column: Column) -> Result<()> {
        for path in (0..JOBS).flat_map(|job| paths(rig, column, job)) {
            lay_out(&path, SYNC_SIZE, BLOCK)?;
        }
        Ok(())
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        self.round += 1;
        let count = rig.size(2_000, 200);
        let mut numbers = Numbers::new(self.round);
        let write = match column {
            Column::Raw => echo_blocks(rig, SYNC_SIZE, count, &mut numbers)?,
            _ => write_blocks(
                &open(&paths(rig, column, 0)[0])?,
                SYNC_SIZE,
                count,
                &mut numbers,
            )?,
        };
        rig.settle()?;
        let one = flush_blocks(&paths(rig, column, 0), count, self.round)?;
        let files: Vec<_> = (0..JOBS).map(|job| paths(rig, column, job)).collect();
        let four = rate(JOBS, count, |job| {
            flush_blocks(&files[job as usize], count, job + 1).map(drop)
        })?;
        Ok(Readings::from([
            (WRITE, write.percentile_us(50.0)),
            (ONE, one.percentile_us(50.0)),
            (FOUR, four / 1e3),
        ]))
    }

    fn floor(&self, round: &Round) -> Option<Readings> {
        let (fuse, raw) = (round.get(&Column::Fuse)?, round.get(&Column::Raw)?);
        let write = fuse[WRITE] + raw[WRITE];
        Some(Readings::from([(WRITE, write), (ONE, write + raw[ONE])]))
    }
}

/// The file of a job; two in the raw column.
fn paths(rig: &Rig, column: Column, job: u64) -> Vec<PathBuf> {
    let name = job.to_string();
    match column {
        Column::Raw => vec![rig.path("raw-a").join(&name), rig.path("raw-b").join(&name)],
        _ => vec![rig.dir(column).join(name)],
    }
}

fn flush_blocks(paths: &[PathBuf], count: u64, seed: u64) -> Result<Latencies> {
    let files = paths
        .iter()
        .map(|path| open(path))
        .collect::<Result<Vec<_>>>()?;
    let (first, second) = (files.first().context("no file to write")?, files.get(1));
    match second {
        None => flush_each(count, seed, |data, offset| {
            write_and_flush(first, data, offset)
        }),
        Some(second) => flush_pairs(first, second, count, seed),
    }
}

fn flush_each(
    count: u64,
    seed: u64,
    mut flush: impl FnMut(&[u8], u64) -> Result<()>,
) -> Result<Latencies> {
    let mut numbers = Numbers::new(seed);
    let data = numbers.bytes(BLOCK);
    let mut latencies = Latencies::new()?;
    for _ in 0..count {
        let offset = numbers.below(SYNC_SIZE / BLOCK as u64) * BLOCK as u64;
        latencies.time(|| flush(&data, offset))?;
    }
    Ok(latencies)
}

/// Both files at once, the second by a helper.
fn flush_pairs(first: &File, second: &File, count: u64, seed: u64) -> Result<Latencies> {
    let (ask, asked) = sync_channel::<u64>(1);
    let (tell, told) = sync_channel::<Result<()>>(1);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let data = Numbers::new(seed).bytes(BLOCK);
            for offset in asked {
                if tell.send(write_and_flush(second, &data, offset)).is_err() {
                    break;
                }
            }
        });
        let latencies = flush_each(count, seed, |data, offset| {
            ask.send(offset)?;
            write_and_flush(first, data, offset)?;
            told.recv()?
        });
        drop(ask);
        latencies
    })
}

fn write_and_flush(file: &File, data: &[u8], offset: u64) -> Result<()> {
    file.write_all_at(data, offset)?;
    Ok(file.sync_data()?)
}

const AT: [(u64, &str); 4] = [
    (0, "write p50 at 0 ms"),
    (1, "write p50 at 1 ms"),
    (2, "write p50 at 2 ms"),
    (5, "write p50 at 5 ms"),
];
const RTT_SIZE: u64 = 16 << 20;

/// See the module.
#[derive(Default)]
pub struct Rtt {
    round: u64,
}

impl Load for Rtt {
    fn about(&self) -> &'static str {
        "random 4 KiB overwrites, one job, hosts 0, 1, 2, 5 ms apart; raw: the bare wire through the same relay"
    }

    fn metrics(&self) -> &'static [Metric] {
        &const { [at(0), at(1), at(2), at(3)] }
    }

    fn aims(&self) -> &'static [Aim] {
        &const { [apart(1), apart(2), apart(3)] }
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Raw, Column::Ours]
    }

    fn needs(&self) -> Needs {
        Needs {
            relay: true,
            wire: true,
            ..Needs::default()
        }
    }

    fn prepare(&mut self, rig: &mut Rig, column: Column) -> Result<()> {
        let path = if column == Column::Raw {
            rig.path("raw-b/echoed")
        } else {
            rig.dir(column).join("file")
        };
        lay_out(&path, RTT_SIZE, BLOCK).map(drop)
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        self.round += 1;
        let count = rig.size(500, 50);
        let mut readings = Readings::new();
        for (round_trip, metric) in AT {
            rig.set_round_trip(Duration::from_millis(round_trip));
            let mut numbers = Numbers::new(self.round);
            let latencies = match column {
                Column::Raw => echo_blocks(rig, RTT_SIZE, count, &mut numbers)?,
                _ => write_blocks(
                    &open(&rig.dir(column).join("file"))?,
                    RTT_SIZE,
                    count,
                    &mut numbers,
                )?,
            };
            readings.insert(metric, latencies.percentile_us(50.0));
        }
        rig.set_round_trip(Duration::ZERO);
        Ok(readings)
    }
}

const fn at(index: usize) -> Metric {
    Metric {
        name: AT[index].1,
        unit: "µs",
    }
}

const fn apart(index: usize) -> Aim {
    Aim::ours(AT[index].1, Reference::To(Column::Raw), Bound::AtMost(1.1))
}

const SMALL_RATE: &str = "4 KiB reads";
const LARGE_RATE: &str = "1 MiB reads";
const READ_SIZE: u64 = 128 << 20;

/// See the module.
pub struct Read;

impl Load for Read {
    fn about(&self) -> &'static str {
        "reads of a 128 MiB file that is in the page cache, 4 KiB at random and 1 MiB in order"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: SMALL_RATE,
                unit: "kop/s",
            },
            Metric {
                name: LARGE_RATE,
                unit: "MB/s",
            },
        ]
    }

    fn aims(&self) -> &'static [Aim] {
        &const {
            [
                Aim::ours(
                    SMALL_RATE,
                    Reference::To(Column::Fuse),
                    Bound::AtLeast(0.95),
                ),
                Aim::ours(
                    LARGE_RATE,
                    Reference::To(Column::Fuse),
                    Bound::AtLeast(0.95),
                ),
            ]
        }
    }

    fn columns(&self) -> &'static [Column] {
        &[Column::Plain, Column::Fuse, Column::Ours]
    }

    fn prepare(&mut self, rig: &mut Rig, column: Column) -> Result<()> {
        lay_out(&rig.dir(column).join("file"), READ_SIZE, LARGE).map(drop)
    }

    fn run(&mut self, rig: &mut Rig, column: Column) -> Result<Readings> {
        let file = open(&rig.dir(column).join("file"))?;
        let mut buffer = vec![0; LARGE];
        let mut in_order = |passes: u64| -> Result<f64> {
            let start = Instant::now();
            for offset in (0..passes).flat_map(|_| (0..READ_SIZE).step_by(LARGE)) {
                file.read_exact_at(&mut buffer, offset)?;
            }
            Ok((passes * READ_SIZE) as f64 / start.elapsed().as_secs_f64() / 1e6)
        };
        in_order(1)?; // fills the cache
        let large = in_order(rig.size(8, 2))?;
        let count = rig.size(400_000, 40_000);
        let mut numbers = Numbers::new(3);
        let mut block = vec![0; BLOCK];
        let start = Instant::now();
        for _ in 0..count {
            file.read_exact_at(
                &mut block,
                numbers.below(READ_SIZE / BLOCK as u64) * BLOCK as u64,
            )?;
        }
        let small = f64::from(count) / start.elapsed().as_secs_f64() / 1e3;
        Ok(Readings::from([(SMALL_RATE, small), (LARGE_RATE, large)]))
    }
}
