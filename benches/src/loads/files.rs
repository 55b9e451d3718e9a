//! Helpers for the file workloads.

use crate::rig::Rig;
use anyhow::Result;
use hdrhistogram::Histogram;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The size of a small write, in bytes.
pub const BLOCK: usize = 4096;
/// The size of a large write, in bytes.
pub const LARGE: usize = 1 << 20;
/// The highest latency that the histogram resolves, in nanoseconds (one minute).
const MAX_LATENCY_NS: u64 = 60_000_000_000;

/// A xorshift random number generator, which gives the same numbers in every run and benchmark
/// configuration.
#[derive(Clone, Debug)]
pub struct XorShift(u64);

impl XorShift {
    /// Creates a generator. Each seed gives a different sequence.
    pub fn new(seed: u64) -> XorShift {
        XorShift(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// Returns the next number below `limit`.
    pub fn next_below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit.max(1)
    }

    /// Returns `len` incompressible bytes.
    pub fn generate_bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len.div_ceil(8))
            .flat_map(|_| self.next_below(u64::MAX).to_le_bytes())
            .take(len)
            .collect()
    }
}

/// A histogram of the latencies of one kind of operation.
pub struct Latencies(Histogram<u64>);

impl Latencies {
    /// Creates an empty histogram.
    pub fn new() -> Result<Latencies> {
        Ok(Latencies(Histogram::new_with_bounds(1, MAX_LATENCY_NS, 3)?))
    }

    /// Runs `work` and records its duration.
    pub fn time_operation<T>(&mut self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let start = Instant::now();
        let result = work()?;
        self.record_latency(start.elapsed());
        Ok(result)
    }

    /// Records the duration of one operation.
    pub fn record_latency(&mut self, elapsed: Duration) {
        self.0
            .saturating_record(u64::try_from(elapsed.as_nanos()).unwrap_or(MAX_LATENCY_NS));
    }

    /// Returns a percentile in microseconds.
    pub fn percentile_us(&self, percentile: f64) -> f64 {
        self.0.value_at_percentile(percentile) as f64 / 1e3
    }
}

/// Creates a file of `size` bytes with writes of `unit` bytes, and flushes it.
///
/// The unit matters, because a file written in large chunks is cached in large folios, which make
/// later small writes more expensive.
pub fn create_file(path: &Path, size: u64, unit: usize) -> Result<File> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(path)?;
    let data = XorShift::new(1).generate_bytes(unit);
    for offset in (0..size).step_by(unit) {
        file.write_all_at(&data, offset)?;
    }
    file.sync_all()?;
    Ok(file)
}

/// Opens an existing file for reading and writing.
pub fn open_read_write(path: &Path) -> Result<File> {
    Ok(OpenOptions::new().read(true).write(true).open(path)?)
}

/// Writes `count` blocks at random offsets within the first `size` bytes, and returns their
/// latencies.
pub fn write_random_blocks(
    file: &File,
    size: u64,
    count: u64,
    rng: &mut XorShift,
) -> Result<Latencies> {
    let data = rng.generate_bytes(BLOCK);
    let mut latencies = Latencies::new()?;
    for _ in 0..count {
        let offset = rng.next_below(size / BLOCK as u64) * BLOCK as u64;
        latencies.time_operation(|| Ok(file.write_all_at(&data, offset)?))?;
    }
    Ok(latencies)
}

/// Like [`write_random_blocks`], but writes to the echo server.
pub fn write_blocks_to_echo_server(
    rig: &Rig,
    size: u64,
    count: u64,
    rng: &mut XorShift,
) -> Result<Latencies> {
    let data = rng.generate_bytes(BLOCK);
    let mut wire = rig.connect_to_echo_server()?;
    let mut latencies = Latencies::new()?;
    for _ in 0..count {
        let offset = rng.next_below(size / BLOCK as u64) * BLOCK as u64;
        latencies.time_operation(|| wire.write(&data, offset))?;
    }
    Ok(latencies)
}

/// Runs `work` in `jobs` threads, each of which performs `ops_per_job` operations. Returns the
/// total operations per second.
pub fn measure_parallel_ops_per_second(
    jobs: u64,
    ops_per_job: u64,
    work: impl Fn(u64) -> Result<()> + Sync,
) -> Result<f64> {
    let start = Instant::now();
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = (0..jobs)
            .map(|job| scope.spawn(move || work(job)))
            .collect();
        threads.into_iter().try_for_each(|thread| {
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    })?;
    Ok((jobs * ops_per_job) as f64 / start.elapsed().as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generator_is_deterministic_and_bounded() {
        let take = |seed| {
            let mut rng = XorShift::new(seed);
            (0..100).map(|_| rng.next_below(10)).collect::<Vec<_>>()
        };
        assert_eq!(take(1), take(1));
        assert_ne!(take(1), take(2));
        assert!(take(3).iter().all(|n| *n < 10));
        assert_eq!(XorShift::new(1).generate_bytes(13).len(), 13);
    }
}
