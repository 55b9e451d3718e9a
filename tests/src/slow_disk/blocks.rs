//! Finds the blocks of a file system's objects, and evicts them from the caches, so that the next
//! access reaches a bad sector.

use super::loop_device::LOOP_MAJOR;
use rustix::fs::Advice;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

const FS_IOC_FIEMAP: u32 = 0xc020_660b;
const FIEMAP_FLAG_SYNC: u32 = 1;
const EXT4_IOC_CHECKPOINT: libc::Ioctl = 0x4004_662b;

/// `struct fiemap` with one `struct fiemap_extent`.
#[derive(Default)]
#[repr(C)]
struct ExtentQuery {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
    logical: u64,
    physical: u64,
    rest_of_extent: [u64; 5],
}
const _: () = assert!(size_of::<ExtentQuery>() == 88);

/// Returns the position on the device of byte `offset` of a file or an ext4 directory. Writes the
/// file back first, and fails in a hole. Btrfs returns its own logical address.
#[expect(unsafe_code, reason = "this ioctl has no safe wrapper")]
pub fn locate_data(path: &Path, offset: u64) -> io::Result<u64> {
    let file = File::open(path)?;
    let mut query = ExtentQuery {
        start: offset,
        length: 1,
        flags: FIEMAP_FLAG_SYNC,
        extent_count: 1,
        ..ExtentQuery::default()
    };
    // SAFETY: `query` has the layout that the request expects, with room for the one extent.
    if unsafe {
        libc::ioctl(
            file.as_raw_fd(),
            FS_IOC_FIEMAP as libc::Ioctl,
            &raw mut query,
        )
    } != 0
    {
        return Err(io::Error::last_os_error());
    }
    if query.mapped_extents == 0 {
        return Err(io::Error::other(format!(
            "{} has no block at {offset}",
            path.display()
        )));
    }
    Ok(query.physical + offset - query.logical)
}

/// Returns the position of the inode of `path` on `device`, which holds its ext4.
pub fn locate_inode(device: &Path, path: &Path) -> io::Result<u64> {
    let metadata = fs::metadata(path)?;
    let request = format!("imap <{}>", metadata.ino());
    let output = testbed::run_checked(
        Command::new("debugfs")
            .args(["-c", "-R", &request])
            .arg(device),
        "",
    )?;
    let parse = || {
        let (_, position) = output.trim().split_once("located at block ")?;
        let (block, offset) = position.split_once(", offset 0x")?;
        Some(
            block.parse::<u64>().ok()? * metadata.blksize()
                + u64::from_str_radix(offset, 16).ok()?,
        )
    };
    parse().ok_or_else(|| io::Error::other(format!("cannot parse debugfs's output: {output}")))
}

/// Evicts the clean pages of a file, and starts the writeback of the others. Unlike a flush, this
/// does not consume a writeback error.
///
/// It covers the whole file, because the kernel keeps a large folio that a range covers in part.
pub fn evict_data(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::fadvise(
        File::open(path)?,
        0,
        None,
        Advice::DontNeed,
    )?)
}

/// Writes back and evicts the directory blocks and inode tables of the ext4 that contains `dir`.
/// Fails unless that is on the loop device `device`.
#[expect(unsafe_code, reason = "this ioctl has no safe wrapper")]
pub fn evict_metadata(device: &Path, dir: &Path) -> io::Result<()> {
    let dir = File::open(dir)?;
    let number = dir.metadata()?.dev();
    if number != fs::metadata(device)?.rdev() || rustix::fs::major(number) != LOOP_MAJOR {
        return Err(io::Error::other(
            "the directory is not on the test's loop device",
        ));
    }
    // The journal holds on to each block until it has been written in place.
    let flags = 0_u32;
    // SAFETY: The kernel only reads the 32 bits of `flags`.
    if unsafe { libc::ioctl(dir.as_raw_fd(), EXT4_IOC_CHECKPOINT, &raw const flags) } != 0 {
        return Err(io::Error::last_os_error());
    }
    testbed::run_checked(Command::new("blockdev").arg("--flushbufs").arg(device), "").map(drop)
}

/// Evicts the unused inodes and names **of the whole machine**, because Linux cannot do so for one
/// mounted file system. Inodes with cached data remain, and so does that data.
pub fn evict_all_inodes() -> io::Result<()> {
    fs::write("/proc/sys/vm/drop_caches", "2")
}
