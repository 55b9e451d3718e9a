//! Benchmarks of reads and writes on single files.
//!
//! - `write4k`: the latency of a 4 KiB write, which is the most visible cost of replication.
//! - `writers4`: the throughput of four writers, each with its own file.
//! - `seqwrite`: the bandwidth of large sequential writes.
//! - `fdatasync`: a 4 KiB write and a flush, as in a database commit. Both hosts must flush and
//!   both replicas share one disk here, so the reference is two concurrent flushes on that disk.
//! - `rtt`: writes between distant hosts, where only the round trip may be added.
//! - `read`: cached reads, which never leave the primary and must be unaffected by replication.

use super::cpu_cost::{PRIMARY_CPU, SECONDARY_CPU, compute_cpu_cost};
use super::files::{
    BLOCK, LARGE, Latencies, XorShift, create_file, measure_parallel_ops_per_second,
    open_read_write, write_blocks_to_echo_server, write_random_blocks,
};
use super::{Load, Needs};
use crate::options::BenchConfig;
use crate::rig::{Pair, Rig};
use crate::stats::{
    Bound, Metric, Readings, Reference, Round, SOCKET_LATENCY, SOCKET_RATE, Target,
};
use anyhow::{Context, Result};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

const P50: &str = "write p50";
const P99: &str = "write p99";
const SIZE: u64 = 64 << 20;

/// The `write4k` benchmark.
#[derive(Default)]
pub struct Write4k {
    round: u64,
}

impl Load for Write4k {
    fn description(&self) -> &'static str {
        "random 4 KiB overwrites of a 64 MiB file, one job; raw: the same over a plain TCP echo"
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

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(
                    P50,
                    Reference::To(BenchConfig::Floor),
                    Bound::AtMost(1.25),
                ),
                Target::for_fsync_ack_mode(
                    P50,
                    Reference::To(BenchConfig::Fuse),
                    Bound::AtMost(1.2),
                ),
                Target::for_io_uring_relative_to_plain_sockets(
                    P50,
                    BenchConfig::Ours,
                    SOCKET_LATENCY,
                ),
                Target::for_io_uring_relative_to_plain_sockets(
                    P50,
                    BenchConfig::Fsync,
                    SOCKET_LATENCY,
                ),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[
            BenchConfig::Plain,
            BenchConfig::Fuse,
            BenchConfig::Raw,
            BenchConfig::Ours,
            BenchConfig::Sockets,
            BenchConfig::Fsync,
            BenchConfig::FsyncSockets,
        ]
    }

    fn required_resources(&self) -> Needs {
        Needs {
            echo_server: true,
            ..Needs::default()
        }
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        let path = if config == BenchConfig::Raw {
            rig.path_in_benchmark_dir("raw-b/echoed")
        } else {
            rig.working_dir(config).join("file")
        };
        create_file(&path, SIZE, BLOCK).map(drop)
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        self.round += 1;
        let count = rig.choose_value_for_full_or_quick_run(20_000, 2_000);
        let mut rng = XorShift::new(self.round);
        let latencies = match config {
            BenchConfig::Raw => write_blocks_to_echo_server(rig, SIZE, count, &mut rng)?,
            _ => write_random_blocks(
                &open_read_write(&rig.working_dir(config).join("file"))?,
                SIZE,
                count,
                &mut rng,
            )?,
        };
        Ok(Readings::from([
            (P50, latencies.percentile_us(50.0)),
            (P99, latencies.percentile_us(99.0)),
        ]))
    }

    fn compute_theoretical_best(&self, round: &Round) -> Option<Readings> {
        let (fuse, raw) = (
            round.get(&BenchConfig::Fuse)?,
            round.get(&BenchConfig::Raw)?,
        );
        Some(Readings::from([(P50, fuse[P50] + raw[P50])]))
    }
}

const RATE: &str = "writes";
const JOBS: u64 = 4;
const WRITERS_SIZE: u64 = 16 << 20;

/// The `writers4` benchmark.
pub struct Writers4;

impl Load for Writers4 {
    fn description(&self) -> &'static str {
        "random 4 KiB overwrites, four jobs, a 16 MiB file each"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[Metric {
            name: RATE,
            unit: "kop/s",
        }]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(
                    RATE,
                    Reference::To(BenchConfig::Fuse),
                    Bound::AtLeast(0.45),
                ),
                Target::for_fsync_ack_mode(
                    RATE,
                    Reference::To(BenchConfig::Fuse),
                    Bound::AtLeast(0.7),
                ),
                Target::for_io_uring_relative_to_plain_sockets(
                    RATE,
                    BenchConfig::Ours,
                    SOCKET_RATE,
                ),
                Target::for_io_uring_relative_to_plain_sockets(
                    RATE,
                    BenchConfig::Fsync,
                    SOCKET_RATE,
                ),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[
            BenchConfig::Plain,
            BenchConfig::Fuse,
            BenchConfig::Ours,
            BenchConfig::Sockets,
            BenchConfig::Fsync,
            BenchConfig::FsyncSockets,
        ]
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        (0..JOBS).try_for_each(|job| {
            create_file(
                &rig.working_dir(config).join(job.to_string()),
                WRITERS_SIZE,
                BLOCK,
            )
            .map(drop)
        })
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let ops_per_job = rig.choose_value_for_full_or_quick_run(20_000, 2_000);
        let dir = rig.working_dir(config);
        let per_second = measure_parallel_ops_per_second(JOBS, ops_per_job, |job| {
            let file = open_read_write(&dir.join(job.to_string()))?;
            write_random_blocks(
                &file,
                WRITERS_SIZE,
                ops_per_job,
                &mut XorShift::new(job + 1),
            )
            .map(drop)
        })?;
        Ok(Readings::from([(RATE, per_second / 1e3)]))
    }
}

const SEQ_RATE: &str = "1 MiB writes";
const SEQ_FLUSHED_RATE: &str = "1 MiB writes and a flush";
const SEQ_SIZE: u64 = 256 << 20;

/// The `seqwrite` benchmark.
pub struct SeqWrite;

impl Load for SeqWrite {
    fn description(&self) -> &'static str {
        "sequential 1 MiB overwrites of a 256 MiB file, without and with a final flush"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: SEQ_RATE,
                unit: "MB/s",
            },
            Metric {
                name: SEQ_FLUSHED_RATE,
                unit: "MB/s",
            },
            PRIMARY_CPU,
            SECONDARY_CPU,
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(
                    SEQ_RATE,
                    Reference::To(BenchConfig::Fuse),
                    Bound::AtLeast(0.5),
                ),
                Target::for_fsync_ack_mode(
                    SEQ_RATE,
                    Reference::To(BenchConfig::Fuse),
                    Bound::AtLeast(0.7),
                ),
                Target::for_io_uring_relative_to_plain_sockets(
                    SEQ_RATE,
                    BenchConfig::Ours,
                    SOCKET_RATE,
                ),
                Target::for_io_uring_relative_to_plain_sockets(
                    SEQ_RATE,
                    BenchConfig::Fsync,
                    SOCKET_RATE,
                ),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[
            BenchConfig::Plain,
            BenchConfig::Fuse,
            BenchConfig::Ours,
            BenchConfig::Sockets,
            BenchConfig::Fsync,
            BenchConfig::FsyncSockets,
            BenchConfig::Volume,
        ]
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        create_file(&rig.working_dir(config).join("file"), SEQ_SIZE, LARGE).map(drop)
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let file = open_read_write(&rig.working_dir(config).join("file"))?;
        let data = XorShift::new(7).generate_bytes(LARGE);
        let passes = rig.choose_value_for_full_or_quick_run(2, 1);
        let read_cpu_seconds = || {
            rig.find_pair(config)
                .map(Pair::read_cpu_seconds)
                .transpose()
        };
        let cpu_before = read_cpu_seconds()?;
        let (mut writing, start) = (Duration::ZERO, Instant::now());
        for _ in 0..passes {
            let pass_start = Instant::now();
            for offset in (0..SEQ_SIZE).step_by(LARGE) {
                file.write_all_at(&data, offset)?;
            }
            writing += pass_start.elapsed();
            // Without a flush, a volume would replicate only the last pass.
            file.sync_data()?;
        }
        let bytes = passes * SEQ_SIZE;
        let rate = |elapsed: Duration| bytes as f64 / 1e6 / elapsed.as_secs_f64();
        let mut readings = Readings::from([
            (SEQ_RATE, rate(writing)),
            (SEQ_FLUSHED_RATE, rate(start.elapsed())),
        ]);
        if let Some((before, after)) = cpu_before.zip(read_cpu_seconds()?) {
            readings.extend(compute_cpu_cost(
                [0, 1].map(|node| after[node] - before[node]),
                bytes,
            ));
        }
        Ok(readings)
    }
}

const WRITE: &str = "write p50";
const ONE_JOB: &str = "1 job p50";
const FOUR_JOBS: &str = "4 jobs";
const SYNC_SIZE: u64 = 16 << 20;

/// The `fdatasync` benchmark.
#[derive(Default)]
pub struct Fdatasync {
    round: u64,
}

impl Load for Fdatasync {
    fn description(&self) -> &'static str {
        "4 KiB overwrite + fdatasync; raw: the same on two files in parallel (its `write` is a \
         plain TCP echo)"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: ONE_JOB,
                unit: "µs",
            },
            Metric {
                name: FOUR_JOBS,
                unit: "kop/s",
            },
            Metric {
                name: WRITE,
                unit: "µs",
            },
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(
                    ONE_JOB,
                    Reference::To(BenchConfig::Raw),
                    Bound::AtMost(1.4),
                ),
                Target::for_default_ack_mode(
                    FOUR_JOBS,
                    Reference::To(BenchConfig::Raw),
                    Bound::AtLeast(0.5),
                ),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[
            BenchConfig::Plain,
            BenchConfig::Fuse,
            BenchConfig::Raw,
            BenchConfig::Ours,
            BenchConfig::Sockets,
            BenchConfig::Fsync,
            BenchConfig::FsyncSockets,
            BenchConfig::Volume,
        ]
    }

    fn required_resources(&self) -> Needs {
        Needs {
            echo_server: true,
            ..Needs::default()
        }
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        for path in (0..JOBS).flat_map(|job| writer_thread_file_paths(rig, config, job)) {
            create_file(&path, SYNC_SIZE, BLOCK)?;
        }
        Ok(())
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        self.round += 1;
        let count = rig.choose_value_for_full_or_quick_run(2_000, 200);
        let mut rng = XorShift::new(self.round);
        let write = match config {
            BenchConfig::Raw => write_blocks_to_echo_server(rig, SYNC_SIZE, count, &mut rng)?,
            _ => write_random_blocks(
                &open_read_write(&writer_thread_file_paths(rig, config, 0)[0])?,
                SYNC_SIZE,
                count,
                &mut rng,
            )?,
        };
        rig.flush_file_system()?;
        let one =
            measure_write_and_flush(&writer_thread_file_paths(rig, config, 0), count, self.round)?;
        let files: Vec<_> = (0..JOBS)
            .map(|job| writer_thread_file_paths(rig, config, job))
            .collect();
        let four = measure_parallel_ops_per_second(JOBS, count, |job| {
            measure_write_and_flush(&files[job as usize], count, job + 1).map(drop)
        })?;
        Ok(Readings::from([
            (WRITE, write.percentile_us(50.0)),
            (ONE_JOB, one.percentile_us(50.0)),
            (FOUR_JOBS, four / 1e3),
        ]))
    }

    fn compute_theoretical_best(&self, round: &Round) -> Option<Readings> {
        let (fuse, raw) = (
            round.get(&BenchConfig::Fuse)?,
            round.get(&BenchConfig::Raw)?,
        );
        let write = fuse[WRITE] + raw[WRITE];
        Some(Readings::from([
            (WRITE, write),
            (ONE_JOB, write + raw[ONE_JOB]),
        ]))
    }
}

/// Returns the files that writer thread `job` writes: normally one, but two in the `raw`
/// configuration (no replication), where they stand for the disks of the two hosts.
fn writer_thread_file_paths(rig: &Rig, config: BenchConfig, job: u64) -> Vec<PathBuf> {
    let name = job.to_string();
    match config {
        BenchConfig::Raw => vec![
            rig.path_in_benchmark_dir("raw-a").join(&name),
            rig.path_in_benchmark_dir("raw-b").join(&name),
        ],
        _ => vec![rig.working_dir(config).join(name)],
    }
}

fn measure_write_and_flush(paths: &[PathBuf], count: u64, seed: u64) -> Result<Latencies> {
    let files = paths
        .iter()
        .map(|path| open_read_write(path))
        .collect::<Result<Vec<_>>>()?;
    let (first, second) = (files.first().context("no file to write")?, files.get(1));
    match second {
        None => time_flushes_at_random_offsets(count, seed, |data, offset| {
            write_and_flush(first, data, offset)
        }),
        Some(second) => measure_concurrent_flushes(first, second, count, seed),
    }
}

fn time_flushes_at_random_offsets(
    count: u64,
    seed: u64,
    mut flush: impl FnMut(&[u8], u64) -> Result<()>,
) -> Result<Latencies> {
    let mut rng = XorShift::new(seed);
    let data = rng.generate_bytes(BLOCK);
    let mut latencies = Latencies::new()?;
    for _ in 0..count {
        let offset = rng.next_below(SYNC_SIZE / BLOCK as u64) * BLOCK as u64;
        latencies.time_operation(|| flush(&data, offset))?;
    }
    Ok(latencies)
}

/// Writes and flushes both files concurrently, the second in a helper thread.
fn measure_concurrent_flushes(
    first: &File,
    second: &File,
    count: u64,
    seed: u64,
) -> Result<Latencies> {
    let (request_tx, request_rx) = sync_channel::<u64>(1);
    let (result_tx, result_rx) = sync_channel::<Result<()>>(1);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let data = XorShift::new(seed).generate_bytes(BLOCK);
            for offset in request_rx {
                if result_tx
                    .send(write_and_flush(second, &data, offset))
                    .is_err()
                {
                    break;
                }
            }
        });
        let latencies = time_flushes_at_random_offsets(count, seed, |data, offset| {
            request_tx.send(offset)?;
            write_and_flush(first, data, offset)?;
            result_rx.recv()?
        });
        drop(request_tx);
        latencies
    })
}

fn write_and_flush(file: &File, data: &[u8], offset: u64) -> Result<()> {
    file.write_all_at(data, offset)?;
    Ok(file.sync_data()?)
}

const RTT_METRICS: [(u64, &str); 4] = [
    (0, "write p50 at 0 ms"),
    (1, "write p50 at 1 ms"),
    (2, "write p50 at 2 ms"),
    (5, "write p50 at 5 ms"),
];
const RTT_SIZE: u64 = 16 << 20;

/// The `rtt` benchmark.
#[derive(Default)]
pub struct Rtt {
    round: u64,
}

impl Load for Rtt {
    fn description(&self) -> &'static str {
        "random 4 KiB overwrites, one job, with round trips of 0, 1, 2 and 5 ms; raw: a plain \
         TCP echo through the same relay"
    }

    fn metrics(&self) -> &'static [Metric] {
        &const {
            [
                metric_for_network_delay_case(0),
                metric_for_network_delay_case(1),
                metric_for_network_delay_case(2),
                metric_for_network_delay_case(3),
            ]
        }
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                target_for_network_delay_case(1),
                target_for_network_delay_case(2),
                target_for_network_delay_case(3),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Raw, BenchConfig::Ours]
    }

    fn required_resources(&self) -> Needs {
        Needs {
            relay: true,
            echo_server: true,
            ..Needs::default()
        }
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        let path = if config == BenchConfig::Raw {
            rig.path_in_benchmark_dir("raw-b/echoed")
        } else {
            rig.working_dir(config).join("file")
        };
        create_file(&path, RTT_SIZE, BLOCK).map(drop)
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        self.round += 1;
        let count = rig.choose_value_for_full_or_quick_run(500, 50);
        let mut readings = Readings::new();
        for (round_trip, metric) in RTT_METRICS {
            rig.set_round_trip(Duration::from_millis(round_trip));
            let mut rng = XorShift::new(self.round);
            let latencies = match config {
                BenchConfig::Raw => write_blocks_to_echo_server(rig, RTT_SIZE, count, &mut rng)?,
                _ => write_random_blocks(
                    &open_read_write(&rig.working_dir(config).join("file"))?,
                    RTT_SIZE,
                    count,
                    &mut rng,
                )?,
            };
            readings.insert(metric, latencies.percentile_us(50.0));
        }
        rig.set_round_trip(Duration::ZERO);
        Ok(readings)
    }
}

const fn metric_for_network_delay_case(index: usize) -> Metric {
    Metric {
        name: RTT_METRICS[index].1,
        unit: "µs",
    }
}

const fn target_for_network_delay_case(index: usize) -> Target {
    Target::for_default_ack_mode(
        RTT_METRICS[index].1,
        Reference::To(BenchConfig::Raw),
        Bound::AtMost(1.1),
    )
}

const SMALL_RATE: &str = "4 KiB reads";
const LARGE_RATE: &str = "1 MiB reads";
const READ_SIZE: u64 = 128 << 20;

/// The `read` benchmark.
pub struct Read;

impl Load for Read {
    fn description(&self) -> &'static str {
        "reads of a 128 MiB file in the page cache: random 4 KiB and sequential 1 MiB"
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

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(
                    SMALL_RATE,
                    Reference::To(BenchConfig::Fuse),
                    Bound::AtLeast(0.95),
                ),
                Target::for_default_ack_mode(
                    LARGE_RATE,
                    Reference::To(BenchConfig::Fuse),
                    Bound::AtLeast(0.95),
                ),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Plain, BenchConfig::Fuse, BenchConfig::Ours]
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        create_file(&rig.working_dir(config).join("file"), READ_SIZE, LARGE).map(drop)
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let file = open_read_write(&rig.working_dir(config).join("file"))?;
        let mut buffer = vec![0; LARGE];
        let mut read_sequentially = |passes: u64| -> Result<f64> {
            let start = Instant::now();
            for offset in (0..passes).flat_map(|_| (0..READ_SIZE).step_by(LARGE)) {
                file.read_exact_at(&mut buffer, offset)?;
            }
            Ok((passes * READ_SIZE) as f64 / start.elapsed().as_secs_f64() / 1e6)
        };
        read_sequentially(1)?; // Warm the cache.
        let large = read_sequentially(rig.choose_value_for_full_or_quick_run(8, 2))?;
        let count = rig.choose_value_for_full_or_quick_run(400_000, 40_000);
        let mut rng = XorShift::new(3);
        let mut block = vec![0; BLOCK];
        let start = Instant::now();
        for _ in 0..count {
            file.read_exact_at(
                &mut block,
                rng.next_below(READ_SIZE / BLOCK as u64) * BLOCK as u64,
            )?;
        }
        let small = f64::from(count) / start.elapsed().as_secs_f64() / 1e3;
        Ok(Readings::from([(SMALL_RATE, small), (LARGE_RATE, large)]))
    }
}
