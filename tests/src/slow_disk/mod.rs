//! A simulated block device with latency, a bandwidth limit, a queue depth and bad sectors.
//!
//! It is a loop device over a FUSE file, which a helper process serves from memory. A completed
//! write is durable. By default a flush is free, as on a cloud disk or an SSD with power-loss
//! protection.
//!
//! Nothing outlives the owner, however it exits: the helper exits when its control socket closes,
//! the FUSE mount is in no mount table, and the loop device is detached at its last close. Mount
//! the device only in a private mount namespace, such as that of a host.

mod bad_sectors;
pub mod blocks;
mod content;
mod loop_device;
mod profile;
mod server;

pub use bad_sectors::{Defect, SECTOR};
pub use profile::Profile;
pub use server::{Counters, serve_disk};

use loop_device::LoopDevice;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen,
};
use server::{Control, Report};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// A job file for fio. Random reads and commits compete with a copy, and with random writes that
/// are flushed only at their end. A hard disk needs longer for that flush than any single request
/// may take.
pub const SATURATING_JOBS: &str = "\
    [global]\nbs=4k\nruntime=40\n\
    [prepare]\nfilename=cold\nsize=128m\nrw=write\nbs=1m\nend_fsync=1\n\
    [read]\nstonewall\nfilename=cold\nrw=randread\ndirect=1\nnumjobs=32\ntime_based\n\
    [commit]\nsize=1m\nrw=randwrite\nfdatasync=1\nnumjobs=8\ntime_based\n\
    [copy]\nsize=200m\nrw=write\nbs=1m\nend_fsync=1\n\
    [scatter]\nsize=400m\nrw=randwrite\nnumber_ios=10000\nend_fsync=1\n";

/// A simulated disk. Dropping it discards the content and fails all further requests.
#[derive(Debug)]
pub struct SlowDisk {
    // Declared first, because its last close may write to the server.
    device: LoopDevice,
    server: ServerProcess,
    earlier_flushes: u64,
}

impl SlowDisk {
    /// Creates a disk of `gib` GiB of zeros. It has no latency until [`SlowDisk::set_profile`].
    pub fn create(gib: u64) -> io::Result<SlowDisk> {
        SlowDisk::create_with_flush_time(gib, None)
    }

    /// Like [`SlowDisk::create`]. While the disk has a profile, each cache flush takes `flush_time`
    /// and delays all later requests, as on a SATA disk. With `None`, flushes are free.
    pub fn create_with_flush_time(gib: u64, flush_time: Option<Duration>) -> io::Result<SlowDisk> {
        let connection = File::options().read(true).write(true).open("/dev/fuse")?;
        let mount = mount_detached(&connection)?;
        let server = ServerProcess::start(connection, gib << 30)?;
        server.send(&Control::SetFlushTime(flush_time))?;
        let image_path = format!("/proc/self/fd/{}", mount.as_raw_fd());
        let image = File::options().read(true).write(true).open(image_path)?;
        let device = LoopDevice::attach(&image)?;
        if !device.uses_direct_io()? {
            return Err(io::Error::other("the loop device does not use direct I/O"));
        }
        Ok(SlowDisk {
            earlier_flushes: device.count_flushes()?,
            device,
            server,
        })
    }

    /// Like [`SlowDisk::create`], with an empty ext4 that needs no background initialisation.
    /// Requires e2fsprogs 1.47.
    pub fn create_with_ext4(gib: u64) -> io::Result<SlowDisk> {
        SlowDisk::create(gib)?.format_ext4()
    }

    /// Creates the file system of [`SlowDisk::create_with_ext4`] on an unused disk.
    pub fn format_ext4(self) -> io::Result<SlowDisk> {
        let mut mkfs = Command::new("mkfs.ext4");
        mkfs.args([
            "-q",
            "-b",
            "4096",
            "-E",
            "nodiscard,assume_storage_prezeroed=1",
        ]);
        testbed::run_checked(mkfs.arg(self.device_path()), "")?;
        Ok(self)
    }

    /// Returns the path of the block device.
    pub fn device_path(&self) -> &Path {
        self.device.path()
    }

    /// Returns the PID of the helper process.
    pub fn server_pid(&self) -> u32 {
        self.server.child.id()
    }

    /// Sets the speed for later requests. With `None`, they complete as fast as possible.
    pub fn set_profile(&mut self, profile: Option<Profile>) -> io::Result<()> {
        self.server.send(&Control::SetProfile(profile)).map(drop)
    }

    pub fn read_counters(&mut self) -> io::Result<Counters> {
        Ok(Counters {
            flushes: self.device.count_flushes()? - self.earlier_flushes,
            ..self.server.send(&Control::Report)?.counters
        })
    }

    /// Gives the sector that contains byte `offset` a defect. [`blocks`] finds such offsets.
    pub fn add_bad_sector(&self, offset: u64, defect: Defect) -> io::Result<()> {
        self.server
            .send(&Control::AddBadSector(offset, defect))
            .map(drop)
    }

    /// Replaces the sector at `offset` with zeros, which only a checksum can detect.
    pub fn erase_sector(&self, offset: u64) -> io::Result<()> {
        self.server.send(&Control::EraseSector(offset)).map(drop)
    }

    /// Removes all defects. Each sector has the content of its last successful write.
    pub fn heal(&self) -> io::Result<()> {
        self.server.send(&Control::Heal).map(drop)
    }

    /// Returns the offsets of the sectors that are still bad.
    pub fn list_bad_sectors(&self) -> io::Result<Vec<u64>> {
        Ok(self.server.send(&Control::Report)?.bad_sectors)
    }

    /// Returns the number of requests that have failed at a bad sector.
    pub fn count_hits(&self) -> io::Result<u64> {
        Ok(self.server.send(&Control::Report)?.hits)
    }
}

/// Mounts the FUSE `connection` without a mount point. Its root is a regular file.
fn mount_detached(connection: &File) -> io::Result<OwnedFd> {
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    for (key, value) in [
        ("fd", connection.as_raw_fd().to_string().as_str()),
        ("rootmode", "100000"),
        ("user_id", "0"),
        ("group_id", "0"),
    ] {
        fsconfig_set_string(&context, key, value)?;
    }
    fsconfig_set_flag(&context, "allow_other")?;
    fsconfig_create(&context)?;
    Ok(fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?)
}

/// The helper process that runs [`serve_disk`].
#[derive(Debug)]
struct ServerProcess {
    child: Child,
    control: Mutex<UnixStream>,
}

impl ServerProcess {
    /// Starts the server, which becomes the only holder of `connection`. A second descriptor would
    /// keep requests waiting after the server's exit.
    fn start(connection: File, bytes: u64) -> io::Result<ServerProcess> {
        let (control, server_end) = UnixStream::pair()?;
        let child = Command::new(crate::lab::helper_binary())
            .args(["slow-disk", &bytes.to_string()])
            .stdin(OwnedFd::from(server_end))
            .stdout(connection)
            .process_group(0) // Ctrl-C and Ctrl-Z must not stop the disk before its users.
            .spawn()?;
        Ok(ServerProcess {
            child,
            control: Mutex::new(control),
        })
    }

    fn lock_control(&self) -> MutexGuard<'_, UnixStream> {
        self.control.lock().expect("no holder panics")
    }

    fn send(&self, message: &Control) -> io::Result<Report> {
        let mut control = self.lock_control();
        writeln!(control, "{}", serde_json::to_string(message)?)?;
        let mut line = String::new();
        BufReader::new(&*control).read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // It is not an error if the server has already exited.
        let _ = self.lock_control().shutdown(Shutdown::Both);
        let _ = self.child.wait();
    }
}
