//! Runs the measuring process in private PID, mount and IPC namespaces, so that it leaves nothing
//! behind.
//!
//! The program re-executes itself inside the namespaces. When this inner process exits for any
//! reason, the kernel kills every server that it started and drops its mounts and network
//! namespaces. The outer process then removes the data. The inner process exits when its standard
//! input closes, so it does not outlive the outer one even after `kill -9`.
//!
//! This module also applies the CPU regime, which everything started afterwards inherits.

use crate::options::Regime;
use anyhow::{Context, Result, bail};
use rustix::fs::FlockOperation;
use rustix::thread::CpuSet;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The first argument with which this program re-executes itself inside the sandbox's namespaces.
pub const INNER: &str = "__inner";
const LOCK_FILE: &str = "lock";
/// Candidate mount points for the data directory. Other users (PostgreSQL has its own) can access
/// them even if they cannot access the build directory.
const MOUNT_POINTS: [&str; 3] = ["/mnt", "/media", "/srv"];

static EXIT_LOCK: Mutex<()> = Mutex::new(());

/// Defers the exit of an interrupted run until the result is dropped.
///
/// Hold it while a file system is frozen. The exit kills every process in the sandbox, including
/// the guard process that would thaw the file system.
pub fn defer_exit() -> MutexGuard<'static, ()> {
    EXIT_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The data directory of one run. It is removed on drop.
struct RunDir {
    path: PathBuf,
    _lock: File,
}

impl RunDir {
    fn new(parent: &Path) -> Result<RunDir> {
        fs::create_dir_all(parent)
            .with_context(|| format!("cannot create {}", parent.display()))?;
        let parent = parent.canonicalize()?;
        remove_stale_run_dirs(&parent)?;
        let path = parent.join(format!("run-{}", std::process::id()));
        fs::create_dir(&path)?;
        let lock = File::create(path.join(LOCK_FILE))?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
        Ok(RunDir { path, _lock: lock })
    }
}

impl Drop for RunDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            eprintln!("benches: failed to remove {}: {error}", self.path.display());
        }
    }
}

/// Removes the directories left by killed runs, which are those whose lock is free.
fn remove_stale_run_dirs(parent: &Path) -> Result<()> {
    for entry in fs::read_dir(parent)? {
        let entry = entry?;
        let is_run_dir = entry.file_name().to_string_lossy().starts_with("run-");
        let Ok(lock) = File::open(entry.path().join(LOCK_FILE)) else {
            continue;
        };
        if is_run_dir && rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok()
        {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

/// Re-executes this program with the same arguments inside private namespaces, and cleans up after
/// it. Called in the original (outer) process.
pub fn run_in_namespaces(parent: &Path, binary: &Path) -> Result<u8> {
    if !rustix::process::getuid().is_root() {
        bail!("namespaces and mounts require root; run the benchmarks as root");
    }
    let run = RunDir::new(parent)?;
    let mut signals = signal_hook::iterator::Signals::new([SIGINT, SIGTERM, SIGHUP])?;
    let mut inner = Command::new("unshare")
        .args([
            "--mount",
            "--pid",
            "--ipc",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "--",
        ])
        .arg(std::env::current_exe()?)
        .arg(INNER)
        .arg(&run.path)
        .args(std::env::args_os().skip(1))
        // Cluster benchmarks read these variables to create their simulated hosts.
        .env("UNDERSTUDY_TEST_DIR", run.path.join("hosts"))
        .env("UNDERSTUDY_HAND", std::env::current_exe()?)
        .env("UNDERSTUDY_BIN", binary)
        .stdin(Stdio::piped())
        .spawn()
        .context("cannot start `unshare`: install util-linux")?;
    let inner_stdin = inner.stdin.take();
    let signal_handle = signals.handle();
    let watcher = std::thread::spawn(move || {
        let interrupted = signals.forever().next().is_some();
        drop(inner_stdin);
        interrupted
    });
    let status = inner.wait()?;
    signal_handle.close();
    let interrupted = watcher.join().unwrap_or(true);
    Ok(exit_code(status, interrupted))
}

fn exit_code(status: ExitStatus, interrupted: bool) -> u8 {
    if interrupted {
        130
    } else {
        status
            .code()
            .and_then(|code| u8::try_from(code).ok())
            .unwrap_or(1)
    }
}

/// Initialises the inner process: ties its lifetime to the outer process, and mounts the data where
/// every user can access it. Returns the mount point.
pub fn init_sandboxed_process(data: &Path, needed: &[&Path]) -> Result<PathBuf> {
    std::thread::spawn(|| {
        // Nothing is ever written to the pipe. The read returns when the outer process closes it or
        // dies.
        let _ = std::io::stdin().read(&mut [0]);
        let _exit_lock = defer_exit();
        std::process::exit(130);
    });
    let mount_point = MOUNT_POINTS
        .into_iter()
        .map(Path::new)
        .find(|mount_point| {
            mount_point.is_dir()
                && !data.starts_with(mount_point)
                && !needed.iter().any(|p| p.starts_with(mount_point))
        })
        .with_context(|| {
            format!("none of {MOUNT_POINTS:?} is available as a mount point for the data")
        })?;
    rustix::mount::mount_bind(data, mount_point)
        .with_context(|| format!("cannot mount the data at {}", mount_point.display()))?;
    // Use a private /dev/shm, so that PostgreSQL's shared memory files do not outlive the run.
    rustix::mount::mount(
        "tmpfs",
        "/dev/shm",
        "tmpfs",
        rustix::mount::MountFlags::empty(),
        None,
    )?;
    Ok(mount_point.to_path_buf())
}

const CPU_DMA_LATENCY: &str = "/dev/cpu_dma_latency";

/// Keeps the CPU setting of the run (such as low latency) in effect until it is dropped.
pub struct RegimeGuard {
    _latency: Option<File>,
}

/// Applies the CPU setting of the run: unchanged, low latency, or pinned to one CPU. Call this
/// before starting any thread or process that must inherit it.
pub fn apply_cpu_tuning_mode(regime: Regime) -> Result<RegimeGuard> {
    match regime {
        Regime::AsIs => Ok(RegimeGuard { _latency: None }),
        Regime::LowLatency => {
            let mut file = OpenOptions::new()
                .write(true)
                .open(CPU_DMA_LATENCY)
                .with_context(|| format!("cannot open {CPU_DMA_LATENCY}"))?;
            file.write_all(&0_i32.to_ne_bytes())?;
            Ok(RegimeGuard {
                _latency: Some(file),
            }) // The latency limit lasts until the file is closed.
        }
        Regime::OneCpu => {
            let allowed = rustix::thread::sched_getaffinity(None)?;
            let first = (0..CpuSet::MAX_CPU)
                .find(|cpu| allowed.is_set(*cpu))
                .context("the CPU affinity mask is empty")?;
            let mut single_cpu = CpuSet::new();
            single_cpu.set(first);
            rustix::thread::sched_setaffinity(None, &single_cpu)?;
            Ok(RegimeGuard { _latency: None })
        }
    }
}
