//! Measures whether the block devices of a file system complete writes, which distinguishes a
//! saturated disk from a hung one, and finds their disks. It reads only sysfs, so a hung disk
//! cannot block it.
//!
//! Devices are identified by their number in the form `major:minor`, as in sysfs and `mountinfo`.

use crate::limits::BLOCK_DEVICE_DEPTH;
use crate::os::sys;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{Mode, OFlags, Statx, fstat, major, makedev, minor, openat};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use uuid::Uuid;

/// Formats a device number as `major:minor`.
pub(crate) fn format_device_number(number: u64) -> String {
    format!("{}:{}", major(number), minor(number))
}

/// Returns the number of the file system that contains the file with the attributes `file`.
pub(crate) fn format_device_of_file(file: &Statx) -> String {
    format_device_number(makedev(file.stx_dev_major, file.stx_dev_minor))
}

/// Returns the number of reads, writes and discards that `device` has completed.
pub(crate) fn count_completed_requests(device: &str) -> Option<u64> {
    sum_counters(&sysfs_path(device).join("stat"), &[0, 4, 11])
}

/// The totals of the writes that a device has completed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteCounters {
    pub requests: u64,
    pub bytes: u64,
    /// The sum of the durations of all requests.
    pub latency: Duration,
    /// The time during which the device had any request, including reads.
    pub busy: Duration,
}

pub(crate) fn read_write_counters(device: &str) -> Option<WriteCounters> {
    let fields = read_counters(&sysfs_path(device).join("stat"))?;
    Some(WriteCounters {
        requests: *fields.get(4)?,
        bytes: fields.get(6)?.saturating_mul(512),
        latency: Duration::from_millis(*fields.get(7)?),
        busy: Duration::from_millis(*fields.get(9)?),
    })
}

/// Returns the file behind the loop device `device`, or `None` unless it is one and is attached. If
/// the file's mount has been detached, the path is relative to that mount.
pub(crate) fn read_backing_file(device: &str) -> Option<PathBuf> {
    let line = fs::read(sysfs_path(device).join("loop/backing_file")).ok()?;
    let path = line.strip_suffix(b"\n")?;
    Some(OsStr::from_bytes(path.strip_suffix(b" (deleted)").unwrap_or(path)).into())
}

/// Returns the sysfs directory of `device`.
pub(crate) fn sysfs_path(device: &str) -> PathBuf {
    Path::new("/sys/dev/block").join(device)
}

/// Returns the fields of a sysfs file of counters.
fn read_counters(file: &Path) -> Option<Vec<u64>> {
    let text = fs::read_to_string(file).ok()?;
    let fields = text.split_whitespace();
    fields.map(|field| field.parse().ok()).collect()
}

/// Returns the sum of the fields `indexes` in a sysfs file of counters.
fn sum_counters(file: &Path, indexes: &[usize]) -> Option<u64> {
    let fields = read_counters(file)?;
    indexes.iter().map(|&index| fields.get(index)).sum()
}

/// The write progress of one file system.
pub(crate) struct WriteProgress {
    devices: Devices,
    previous: Vec<DeviceSample>,
    counter: u64,
}

/// The location of a file system's devices in sysfs.
enum Devices {
    /// The directory of the only device. It does not exist for a file system without a block device
    /// of its own, such as ZFS or tmpfs.
    Single(PathBuf),
    /// A directory with a link to each device. It is listed for every sample, because Btrfs can add
    /// and remove devices while it is mounted.
    Listed(PathBuf),
}

struct DeviceSample {
    path: PathBuf,
    written_sectors: u64,
    has_writes_in_flight: bool,
}

impl Devices {
    /// Finds the devices of the file system that contains `directory`. This may block on the disk.
    fn for_directory(directory: BorrowedFd<'_>) -> io::Result<Devices> {
        let device = fstat(directory)?.st_dev;
        let (major, minor) = (major(device), minor(device));
        // Btrfs reports an anonymous device, whose major number is 0.
        let btrfs_id = (major == 0).then(|| read_btrfs_id(directory)).flatten();
        Ok(Devices::new(Path::new("/sys"), (major, minor), btrfs_id))
    }

    fn new(sysfs: &Path, (major, minor): (u32, u32), btrfs_id: Option<Uuid>) -> Devices {
        match btrfs_id {
            Some(id) => Devices::Listed(sysfs.join(format!("fs/btrfs/{id}/devices"))),
            None => Devices::Single(sysfs.join(format!("dev/block/{major}:{minor}"))),
        }
    }

    /// Returns the sysfs directory of each device, or `None` if they cannot be listed.
    fn list(&self) -> Option<Vec<PathBuf>> {
        match self {
            Devices::Single(path) => Some(vec![path.clone()]),
            Devices::Listed(list) => fs::read_dir(list)
                .ok()?
                .map(|entry| Some(entry.ok()?.path()))
                .collect(),
        }
    }
}

/// Returns the sysfs directories of the request queues below the file system that contains
/// `directory`. This may block on the disk.
pub(crate) fn list_request_queues(directory: BorrowedFd<'_>) -> BTreeSet<PathBuf> {
    find_request_queues(list_devices(directory))
}

/// Returns the names of the devices of the file system that contains `directory`, for messages.
pub(crate) fn name_devices(directory: BorrowedFd<'_>) -> String {
    let name = |device: &PathBuf| {
        if let Ok(mapped) = fs::read_to_string(device.join("dm/name")) {
            return Some(format!("/dev/mapper/{}", mapped.trim()));
        }
        let path = device.canonicalize().ok()?;
        Some(format!("/dev/{}", path.file_name()?.display()))
    };
    let names = Vec::from_iter(list_devices(directory).iter().filter_map(name));
    match names.is_empty() {
        true => "an unknown device".into(),
        false => names.join(" or "),
    }
}

/// Returns the sysfs directories of the devices that hold `directory`, as far as they are known.
fn list_devices(directory: BorrowedFd<'_>) -> Vec<PathBuf> {
    let devices = Devices::for_directory(directory).ok();
    devices
        .and_then(|devices| devices.list())
        .unwrap_or_default()
}

/// Follows `devices` through partitions, device-mapper and software RAID,
/// and returns all their queues.
fn find_request_queues(mut devices: Vec<PathBuf>) -> BTreeSet<PathBuf> {
    let mut queues = BTreeSet::new();
    for _ in 0..BLOCK_DEVICE_DEPTH {
        let links = std::mem::take(&mut devices);
        for mut disk in links.iter().filter_map(|link| link.canonicalize().ok()) {
            if disk.join("partition").exists() {
                disk.pop();
            }
            queues.insert(disk.join("queue"));
            devices.extend(
                Devices::Listed(disk.join("slaves"))
                    .list()
                    .unwrap_or_default(),
            );
        }
    }
    queues
}

impl WriteProgress {
    /// Finds the devices of the file system that contains `directory`. This may block on the disk.
    pub fn for_directory(directory: BorrowedFd<'_>) -> io::Result<WriteProgress> {
        Devices::for_directory(directory).map(WriteProgress::new)
    }

    fn new(devices: Devices) -> WriteProgress {
        WriteProgress {
            devices,
            previous: Vec::new(),
            counter: 0,
        }
    }

    /// Returns a counter that differs from the previous result if the file system has made progress
    /// since then, or `None` if its progress cannot be measured.
    pub fn read_counter(&mut self) -> Option<u64> {
        let devices = self.devices.list()?.into_iter();
        let current: Vec<DeviceSample> = devices.map(sample_device).collect::<Option<_>>()?;
        // A device whose I/O statistics are disabled would always appear to hang.
        if current.iter().all(|device| device.written_sectors == 0) {
            return None;
        }
        self.counter += u64::from(has_progressed(&self.previous, &current));
        self.previous = current;
        Some(self.counter)
    }
}

/// Returns true if a device has completed a write and none is stuck. One hung device blocks the
/// flushes of the whole file system, so the writes of the others must not hide it.
fn has_progressed(previous: &[DeviceSample], current: &[DeviceSample]) -> bool {
    let mut has_completed_write = false;
    for device in current {
        let Some(before) = previous.iter().find(|before| before.path == device.path) else {
            continue;
        };
        if before.written_sectors != device.written_sectors {
            has_completed_write = true;
        } else if before.has_writes_in_flight && device.has_writes_in_flight {
            return false;
        }
    }
    has_completed_write
}

fn sample_device(path: PathBuf) -> Option<DeviceSample> {
    // The number of writes includes empty flushes, which sync(2) issues even on a frozen
    // file system.
    let written_sectors = sum_counters(&path.join("stat"), &[6])?;
    let has_writes_in_flight =
        sum_counters(&path.join("inflight"), &[1]).is_some_and(|writes| writes > 0);
    Some(DeviceSample {
        path,
        written_sectors,
        has_writes_in_flight,
    })
}

/// Returns the UUID of the file system, or `None` if it is not Btrfs.
fn read_btrfs_id(directory: BorrowedFd<'_>) -> Option<Uuid> {
    // `directory` may be an `O_PATH` descriptor, which does not support ioctls.
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let opened = openat(directory, ".", flags, Mode::empty()).ok()?;
    sys::read_btrfs_fsid(opened.as_fd())
        .ok()
        .map(Uuid::from_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BTRFS_ID: Uuid = Uuid::from_u128(0xab);
    const BTRFS_DEVICES: &str = "fs/btrfs/00000000-0000-0000-0000-0000000000ab/devices";

    fn write_device(path: &Path, written_sectors: u64, writes_in_flight: u64) {
        fs::create_dir_all(path).unwrap();
        let stat = format!("  10 0 80 3   7 1 {written_sectors} 9\n");
        fs::write(path.join("stat"), stat).unwrap();
        fs::write(path.join("inflight"), format!("  3   {writes_in_flight}\n")).unwrap();
    }

    #[test]
    fn single_device_progresses_with_its_written_sectors() {
        let sysfs = tempfile::tempdir().unwrap();
        let mut progress = WriteProgress::new(Devices::new(sysfs.path(), (8, 1), None));
        assert_eq!(progress.read_counter(), None, "no such device, as with ZFS");
        let mut read = |written_sectors| {
            write_device(&sysfs.path().join("dev/block/8:1"), written_sectors, 1);
            progress.read_counter()
        };
        assert_eq!(read(0), None, "statistics are disabled");
        assert_eq!([read(42), read(42), read(50)], [Some(0), Some(0), Some(1)]);
    }

    #[test]
    fn queues_are_found_below_partitions_and_stacked_devices() {
        let temp = tempfile::tempdir().unwrap();
        let sysfs = temp.path().canonicalize().unwrap();
        for directory in ["dm-0/slaves", "md0/slaves", "sda/sda1/partition", "sdb"] {
            fs::create_dir_all(sysfs.join(directory)).unwrap();
        }
        for (upper, name, lower) in [
            ("dm-0", "md0", "md0"),
            ("md0", "sda1", "sda/sda1"),
            ("md0", "sdb", "sdb"),
            ("md0", "cycle", "dm-0"),
        ] {
            let link = sysfs.join(upper).join("slaves").join(name);
            std::os::unix::fs::symlink(sysfs.join(lower), link).unwrap();
        }
        let expected = ["dm-0", "md0", "sda", "sdb"].map(|name| sysfs.join(name).join("queue"));
        let devices = vec![sysfs.join("dm-0"), sysfs.join("missing")];
        assert_eq!(find_request_queues(devices), expected.into());
    }

    /// Regression test: each sync(2) on the host made a frozen file system appear to work again.
    #[test]
    fn flush_without_data_is_not_progress() {
        let sysfs = tempfile::tempdir().unwrap();
        let device = sysfs.path().join("dev/block/8:1");
        let mut progress = WriteProgress::new(Devices::new(sysfs.path(), (8, 1), None));
        write_device(&device, 336, 0);
        assert_eq!(progress.read_counter(), Some(0));
        fs::write(device.join("stat"), "10 0 80 3 8 1 336 9\n").unwrap();
        assert_eq!(progress.read_counter(), Some(0));
    }

    /// Regression test: Btrfs had no progress counter, so a saturated disk counted as failed.
    #[test]
    fn btrfs_progresses_unless_one_of_its_devices_is_stuck() {
        let sysfs = tempfile::tempdir().unwrap();
        let devices = sysfs.path().join(BTRFS_DEVICES);
        let mut progress = WriteProgress::new(Devices::new(sysfs.path(), (0, 35), Some(BTRFS_ID)));
        assert_eq!(progress.read_counter(), None);
        let mut read = |sda: (u64, u64), sdb: (u64, u64)| {
            write_device(&devices.join("sda"), sda.0, sda.1);
            write_device(&devices.join("sdb"), sdb.0, sdb.1);
            progress.read_counter().unwrap()
        };
        assert_eq!(read((10, 4), (10, 0)), 0);
        assert_eq!(read((20, 4), (10, 0)), 1, "sdb is idle");
        assert_eq!(read((30, 4), (10, 2)), 2, "sdb has just become busy");
        assert_eq!(read((40, 4), (10, 2)), 2, "sdb is stuck");
        assert_eq!(read((50, 0), (12, 0)), 3);
        assert_eq!(read((50, 0), (12, 0)), 3, "nothing was written");
        write_device(&devices.join("sdc"), 7, 0);
        assert_eq!(read((50, 0), (12, 0)), 3, "a new device is not progress");
        write_device(&devices.join("sdc"), 8, 0);
        assert_eq!(read((50, 0), (12, 0)), 4);
    }
}
