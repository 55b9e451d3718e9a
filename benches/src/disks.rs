//! The simulated disks of a benchmark, one for each node, and control of the page cache.

use crate::hosts::run_and_capture_stdout;
use anyhow::{Context, Result, ensure};
use rustix::fs::{Mode, OFlags};
use rustix::mount::{MountFlags, UnmountFlags};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tests::slow_disk::SlowDisk;

/// The kernel's boot ID. Mounting over it simulates a reboot for all programs in the benchmark's
/// namespaces.
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// A simulated disk with a mounted ext4. It is unmounted on drop.
pub struct NodeDisk {
    pub disk: SlowDisk,
    pub mount_point: PathBuf,
    /// A second mount of the file system, in which no engine covers the backing files.
    pub backing_view: PathBuf,
}

impl NodeDisk {
    /// Creates a disk of `gib` GiB without latency, and mounts it twice below `dir`.
    pub fn create(dir: &Path, gib: u64, flush_time: Option<Duration>) -> Result<NodeDisk> {
        let node = NodeDisk {
            disk: SlowDisk::create_with_flush_time(gib, flush_time)
                .and_then(SlowDisk::format_ext4)
                .context("cannot create a simulated disk")?,
            mount_point: dir.join("mount"),
            backing_view: dir.join("backing"),
        };
        node.mount()?;
        Ok(node)
    }

    /// Sets the read latency in microseconds above which the kernel throttles writeback. `None`
    /// selects the default.
    pub fn set_throttling_threshold(&self, microseconds: Option<u32>) -> Result<()> {
        let name = self.disk.device_path().file_name().unwrap_or_default();
        let path = Path::new("/sys/block")
            .join(name)
            .join("queue/wbt_lat_usec");
        fs::write(&path, microseconds.map_or(-1, i64::from).to_string())
            .with_context(|| format!("cannot write {}", path.display()))
    }

    fn mount(&self) -> Result<()> {
        for target in [&self.mount_point, &self.backing_view] {
            fs::create_dir_all(target)?;
            let device = self.disk.device_path();
            rustix::mount::mount(device, target, "ext4", MountFlags::empty(), None)
                .with_context(|| format!("cannot mount a disk at {}", target.display()))?;
        }
        Ok(())
    }

    fn unmount(&self) {
        for target in [&self.mount_point, &self.backing_view] {
            let _ = rustix::mount::unmount(target, UnmountFlags::DETACH);
        }
    }

    /// Shuts the file system down, so that nothing in its page cache reaches the disk any more.
    pub fn cut_power(&self) -> Result<()> {
        let root = File::open(&self.backing_view)?;
        ensure!(
            root.metadata()?.dev() == fs::metadata(self.disk.device_path())?.rdev(),
            "{} is not on the simulated disk",
            self.backing_view.display()
        );
        let mut shutdown = Command::new("xfs_io");
        shutdown.args(["-x", "-r", "-c", "shutdown", "/proc/self/fd/0"]);
        let status = shutdown.stdin(root).status().context("cannot run xfs_io")?;
        ensure!(status.success(), "xfs_io failed to shut the disk down");
        Ok(())
    }

    /// Mounts the file system afresh, once the last process has stopped using it.
    pub fn remount(&self) -> Result<()> {
        self.unmount();
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while rustix::fs::open(self.disk.device_path(), OFlags::EXCL, Mode::empty()).is_err() {
            ensure!(Instant::now() < deadline, "the disk is still in use");
            // The kernel offers no event to wait for.
            std::thread::sleep(Duration::from_millis(50));
        }
        self.mount()
    }
}

/// Changes the boot ID for programs that start from now on, so that they distrust saved state that
/// is valid only until the next reboot. The new ID is stored in `file`.
pub fn simulate_reboot(file: &Path) -> Result<()> {
    fs::write(file, fs::read_to_string("/proc/sys/kernel/random/uuid")?)?;
    rustix::mount::mount_bind(file, BOOT_ID_PATH).context("cannot mount a new boot ID")
}

/// Undoes all calls of [`simulate_reboot`].
pub fn restore_boot_id() {
    while rustix::mount::unmount(BOOT_ID_PATH, UnmountFlags::DETACH).is_ok() {}
}

impl Drop for NodeDisk {
    fn drop(&mut self) {
        // Errors are ignored, because the end of the sandbox removes every mount.
        let _ = self.disk.set_profile(None);
        let _ = self.set_throttling_threshold(None);
        self.unmount();
    }
}

/// Removes the clean pages of all files below `dir` from the page cache.
pub fn evict_page_cache(dir: &Path) -> Result<()> {
    for path in list_files(dir)? {
        match File::open(&path) {
            Ok(file) => rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?,
            // A running server has removed the file.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error).context(format!("cannot open {}", path.display())),
        }
    }
    Ok(())
}

/// Returns the number of bytes that the files below `dir` occupy in the page cache.
pub fn count_cached_bytes(dir: &Path) -> Result<u64> {
    let mut fincore = Command::new("fincore");
    fincore.args(["--bytes", "--noheadings", "--output=RES"]);
    run_and_capture_stdout(fincore.args(list_files(dir)?))?
        .split_whitespace()
        .map(|bytes| {
            bytes
                .parse::<u64>()
                .context("cannot parse the output of fincore")
        })
        .sum()
}

/// Returns the regular files below `dir`.
fn list_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            files.extend(list_files(&entry.path())?);
        } else if kind.is_file() {
            files.push(entry.path());
        }
    }
    Ok(files)
}
