//! Benchmarks the initial sync of very many small files and of one large file. It is compared with
//! rsync over the same network, and with the raw network and disk throughput.

use super::Load;
use super::files::{LARGE, XorShift, create_file};
use super::resync::{create_tree, restart_both_nodes_with_new_files};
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
const PEAK: &str = "primary, memory at most";
const PEAK_SECONDARY: &str = "secondary, memory at most";
const FILES: u64 = 100_000;
const RSYNC_PORT: u16 = 8730;
const STREAM_PORT: u16 = 8731;

/// Measures the initial sync to an empty secondary.
pub struct FirstCopy;

impl Load for FirstCopy {
    fn description(&self) -> &'static str {
        "first copy of 100,000 files of 4 KiB and of one 4 GiB file; peer: rsync -a; raw: the \
         slower of network and disk"
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            Metric {
                name: SMALL,
                unit: "files/s",
            },
            Metric {
                name: LARGE_FILE,
                unit: "MB/s",
            },
            Metric {
                name: PEAK,
                unit: "MB",
            },
            Metric {
                name: PEAK_SECONDARY,
                unit: "MB",
            },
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
                Target::for_default_ack_mode(
                    LARGE_FILE,
                    Reference::To(BenchConfig::Raw),
                    Bound::AtLeast(0.8),
                ),
                Target::for_default_ack_mode(PEAK, Reference::Itself, Bound::AtMost(250.0)),
                Target::for_default_ack_mode(
                    PEAK_SECONDARY,
                    Reference::Itself,
                    Bound::AtMost(250.0),
                ),
            ]
        }
    }

    fn supported_configs(&self) -> &'static [BenchConfig] {
        &[BenchConfig::Raw, BenchConfig::Ours, BenchConfig::Peer]
    }

    fn prepare_data(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<()> {
        if config != BenchConfig::Peer {
            return Ok(());
        }
        let root = rig.working_dir(BenchConfig::Peer);
        for name in ["small", "large"] {
            fs::create_dir_all(root.join(name))?;
        }
        create_tree(&root.join("small"), file_count(rig))?;
        create_file(&root.join("large/file"), file_size(rig), LARGE).map(drop)
    }

    fn run_workload(&mut self, rig: &mut Rig, config: BenchConfig) -> Result<Readings> {
        let (files, size) = (file_count(rig), file_size(rig));
        match config {
            BenchConfig::Ours => measure_initial_sync(rig, files, size),
            BenchConfig::Peer => measure_rsync(rig, files, size),
            _ => measure_network_and_disk_throughput(rig, size),
        }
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
/// secondary.
fn measure_initial_sync(rig: &mut Rig, files: u64, size: u64) -> Result<Readings> {
    let mut times = Vec::new();
    let mut peaks = [0.0_f64; 2];
    for small in [true, false] {
        let started = std::cell::Cell::new(Instant::now());
        restart_both_nodes_with_new_files(rig, |root| {
            if small {
                create_tree(root, files)?;
            } else {
                create_file(&root.join("file"), size, LARGE)?;
            }
            started.set(Instant::now());
            Ok(())
        })?;
        times.push(started.get().elapsed());
        let pair = rig
            .pair
            .as_ref()
            .context("the replicated pair is not running")?;
        for (peak, now) in peaks.iter_mut().zip(pair.read_peak_memory()?) {
            *peak = peak.max(now);
        }
    }
    Ok(Readings::from([
        (SMALL, files as f64 / times[0].as_secs_f64()),
        (LARGE_FILE, mb_per_second(size, times[1])),
        (PEAK, peaks[0]),
        (PEAK_SECONDARY, peaks[1]),
    ]))
}

/// Measures `rsync -a` to a daemon on the other host, including a flush of the result.
fn measure_rsync(rig: &Rig, files: u64, size: u64) -> Result<Readings> {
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
    let copy = |name: &str| -> Result<Duration> {
        let start = Instant::now();
        let (source, target) = (
            format!("{}/", from.join(name).display()),
            format!("rsync://{address}/to/{name}/"),
        );
        rig.hosts().a.run_in_namespace(|| {
            run_and_capture_stdout(Command::new("rsync").args(["-a", &source, &target])).map(drop)
        })?;
        rig.flush_file_system()?;
        Ok(start.elapsed())
    };
    let (small, large) = (copy("small")?, copy("large")?);
    Ok(Readings::from([
        (SMALL, files as f64 / small.as_secs_f64()),
        (LARGE_FILE, mb_per_second(size, large)),
    ]))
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
