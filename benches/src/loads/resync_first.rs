//! Benchmarks the initial sync of very many small files and of one large file. It is compared with
//! rsync over the same network, and with the raw network and disk throughput.

use super::Load;
use super::cpu_cost::{PRIMARY_CPU, SECONDARY_CPU, compute_cpu_cost};
use super::files::{LARGE, XorShift, create_file};
use super::peak_memory::{PEAK_BOUND, PRIMARY_PEAK, SECONDARY_PEAK, build_peak_target};
use super::resync::create_tree;
use crate::hosts::run_and_capture_stdout;
use crate::options::BenchConfig;
use crate::process::{Server, Signal};
use crate::rig::Rig;
use crate::stats::{Bound, Metric, Readings, Reference, Target};
use anyhow::{Context, Result};
use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const SMALL: &str = "small files";
const LARGE_FILE: &str = "one large file";
const FILES: u64 = 100_000;
const RSYNC_PORT: u16 = 8730;
const STREAM_PORT: u16 = 8731;

/// Measures the initial sync of many small files to an empty secondary.
pub struct FirstCopy;

impl Load for FirstCopy {
    fn description(&self) -> &'static str {
        "first copy of 100,000 files of 4 KiB; peer: rsync -a"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: SMALL,
                unit: "files/s",
            },
            PRIMARY_PEAK,
            SECONDARY_PEAK,
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_default_ack_mode(
                    SMALL,
                    Reference::To(BenchConfig::Peer),
                    Bound::AtLeast(3.0),
                ),
                build_peak_target(PRIMARY_PEAK),
                build_peak_target(SECONDARY_PEAK),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Ours, BenchConfig::Peer]
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        if config != BenchConfig::Peer {
            return Ok(());
        }
        create_tree(&rig.working_dir(config), file_count(rig)).map(drop)
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let files = file_count(rig);
        let (elapsed, mut readings) = match config {
            BenchConfig::Peer => (measure_rsync(rig)?, Readings::new()),
            _ => measure_initial_sync(rig, config, |root| create_tree(root, files).map(drop))?,
        };
        readings.insert(SMALL, files as f64 / elapsed.as_secs_f64());
        Ok(readings)
    }
}

/// Measures the initial sync of one large file to an empty secondary.
pub struct LargeFirstCopy;

impl Load for LargeFirstCopy {
    fn description(&self) -> &'static str {
        "first copy of one cached 4 GiB file; peer: rsync -a; raw: the slower of network and disk"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: LARGE_FILE,
                unit: "MB/s",
            },
            PRIMARY_CPU,
            SECONDARY_CPU,
            PRIMARY_PEAK,
            SECONDARY_PEAK,
        ]
    }

    fn performance_targets(&self) -> &'static [Target] {
        &const {
            [
                Target::for_fsync_ack_mode(
                    LARGE_FILE,
                    Reference::To(BenchConfig::Raw),
                    Bound::AtLeast(0.8),
                ),
                Target::for_fsync_ack_mode(PRIMARY_PEAK.name, Reference::Itself, PEAK_BOUND),
                Target::for_fsync_ack_mode(SECONDARY_PEAK.name, Reference::Itself, PEAK_BOUND),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[
            BenchConfig::Raw,
            BenchConfig::Fsync,
            BenchConfig::FsyncSockets,
            BenchConfig::Peer,
        ]
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let size = file_size(rig);
        // All columns copy hard links to this file, so that it occupies the page cache only once.
        let source = rig.working_dir(BenchConfig::Peer).join("file");
        if !source.exists() {
            create_file(&source, size, LARGE)?;
        }
        let (elapsed, mut readings) = match config {
            BenchConfig::Raw => return measure_network_and_disk_throughput(rig, size),
            BenchConfig::Peer => (measure_rsync(rig)?, Readings::new()),
            _ => measure_initial_sync(rig, config, |root| {
                Ok(fs::hard_link(&source, root.join("file"))?)
            })?,
        };
        readings.insert(LARGE_FILE, mb_per_second(size, elapsed));
        if let Some(pair) = rig.find_pair(config) {
            readings.extend(compute_cpu_cost(pair.read_cpu_seconds()?, size));
            rig.check_engines_healthy(config)?;
            rig.reset_pair(config)?;
        }
        Ok(readings)
    }
}

fn file_count(rig: &Rig) -> u64 {
    rig.choose_value_for_full_or_quick_run(FILES, FILES / 100)
}

fn file_size(rig: &Rig) -> u64 {
    rig.choose_value_for_full_or_quick_run(4 << 30, 64 << 20)
}

fn mb_per_second(bytes: u64, elapsed: Duration) -> f64 {
    bytes as f64 / 1e6 / elapsed.as_secs_f64()
}

/// Measures from the start of the engines until they are in sync, which includes the flush on the
/// secondary. Also returns their peak memory use.
fn measure_initial_sync(
    rig: &mut Rig,
    config: BenchConfig,
    populate: impl FnOnce(&Path) -> Result<()>,
) -> Result<(Duration, Readings)> {
    rig.reset_pair(config)?;
    populate(&rig.working_dir(config))?;
    rig.flush_file_system()?;
    let start = Instant::now();
    rig.start_pair(config)?;
    let elapsed = start.elapsed();
    let pair = rig
        .find_pair(config)
        .context("the replicated pair is not running")?;
    let [primary, secondary] = pair.read_peak_memory()?;
    Ok((
        elapsed,
        Readings::from([
            (PRIMARY_PEAK.name, primary),
            (SECONDARY_PEAK.name, secondary),
        ]),
    ))
}

/// Measures `rsync -a` to a daemon on the other host, including a flush of the result.
fn measure_rsync(rig: &Rig) -> Result<Duration> {
    let (from, to, config) = (
        rig.working_dir(BenchConfig::Peer),
        rig.path_in_benchmark_dir("peer-b"),
        rig.path_in_benchmark_dir("rsyncd.conf"),
    );
    clear_directory(&to)?;
    let text = format!(
        "use chroot = no\nuid = root\ngid = root\n[to]\npath = {}\nread only = no\n",
        to.display()
    );
    fs::write(&config, text)?;
    let mut daemon = Command::new("rsync");
    daemon.args([
        "--daemon",
        "--no-detach",
        &format!("--port={RSYNC_PORT}"),
        &format!("--config={}", config.display()),
    ]);
    let (address, log) = (
        rig.hosts().b.socket_addr(RSYNC_PORT),
        rig.log_path("rsyncd"),
    );
    let _daemon = rig
        .hosts()
        .b
        .run_in_namespace(|| Server::start("the rsync daemon", &mut daemon, log, Signal::TERM))?;
    rig.hosts().a.run_in_namespace(|| {
        let deadline = Instant::now() + Duration::from_secs(10);
        while TcpStream::connect(address).is_err() {
            anyhow::ensure!(
                Instant::now() < deadline,
                "the rsync daemon does not respond; is rsync installed?"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    })?;
    let (source, target) = (
        format!("{}/", from.display()),
        format!("rsync://{address}/to/"),
    );
    let start = Instant::now();
    rig.hosts().a.run_in_namespace(|| {
        run_and_capture_stdout(Command::new("rsync").args(["-a", &source, &target])).map(drop)
    })?;
    rig.flush_file_system()?;
    Ok(start.elapsed())
}

fn clear_directory(dir: &Path) -> Result<()> {
    fs::remove_dir_all(dir)?;
    Ok(fs::create_dir(dir)?)
}

/// Measures an unencrypted TCP stream and a flushed file write, and returns the lower throughput.
fn measure_network_and_disk_throughput(rig: &Rig, size: u64) -> Result<Readings> {
    let address = rig.hosts().b.socket_addr(STREAM_PORT);
    let listener = rig
        .hosts()
        .b
        .run_in_namespace(|| Ok(TcpListener::bind(address)?))?;
    let data = XorShift::new(9).generate_bytes(LARGE);
    let start = Instant::now();
    std::thread::scope(|scope| -> Result<()> {
        let receiver = scope.spawn(move || -> Result<u64> {
            let (mut stream, _) = listener.accept()?;
            let mut buffer = vec![0; LARGE];
            let mut received = 0;
            loop {
                match stream.read(&mut buffer)? {
                    0 => return Ok(received),
                    n => received += n as u64,
                }
            }
        });
        let mut stream = rig
            .hosts()
            .a
            .run_in_namespace(|| Ok(TcpStream::connect(address)?))?;
        for _ in 0..size / LARGE as u64 {
            stream.write_all(&data)?;
        }
        drop(stream);
        let received = receiver
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        anyhow::ensure!(
            received == size / LARGE as u64 * LARGE as u64,
            "the stream lost bytes"
        );
        Ok(())
    })?;
    let wire = mb_per_second(size, start.elapsed());
    let start = Instant::now();
    let path = rig.path_in_benchmark_dir("raw-b").join("file");
    create_file(&path, size, LARGE)?;
    let disk = mb_per_second(size, start.elapsed());
    fs::remove_file(path)?;
    Ok(Readings::from([(LARGE_FILE, wire.min(disk))]))
}
