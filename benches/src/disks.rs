//! The simulated disks of a benchmark, one for each node, and control of the page cache.

use crate::hosts::run_and_capture_stdout;
use anyhow::{Context, Result};
use rustix::mount::{MountFlags, UnmountFlags};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use tests::slow_disk::SlowDisk;

/// A simulated disk with a mounted ext4. It is unmounted on drop.
pub struct NodeDisk {
    pub disk: SlowDisk,
    pub mount_point: PathBuf,
    /// A second mount of the file system, in which no engine covers the backing files.
    pub backing_view: PathBuf,
}

impl NodeDisk {
    /// Creates a disk of `gib` GiB without latency, and mounts it twice below `dir`.
    pub fn create(dir: &Path, gib: u64) -> Result<NodeDisk> {
        let node = NodeDisk {
            disk: SlowDisk::create_with_ext4(gib).context("cannot create a simulated disk")?,
            mount_point: dir.join("mount"),
            backing_view: dir.join("backing"),
        };
        for target in [&node.mount_point, &node.backing_view] {
            fs::create_dir_all(target)?;
            rustix::mount::mount(
                node.disk.device_path(),
                target,
                "ext4",
                MountFlags::empty(),
                None,
            )
            .with_context(|| format!("cannot mount a disk at {}", target.display()))?;
        }
        Ok(node)
    }
}

impl Drop for NodeDisk {
    fn drop(&mut self) {
        // Errors are ignored, because the end of the sandbox removes every mount.
        let _ = self.disk.set_profile(None);
        for target in [&self.mount_point, &self.backing_view] {
            let _ = rustix::mount::unmount(target, UnmountFlags::DETACH);
        }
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
