//! An ext4 file system on a loop device that outlives the host that mounts it.
//!
//! [`crate::disk::Disk`] ends with its host, so it cannot be used across a real power-off. This
//! disk belongs to the test process: its image is a memfd, and the kernel detaches the loop device
//! when the process exits, however that happens.

use crate::engine::poll_until_some;
use crate::hosts::Host;
use crate::slow_disk::{Profile, SlowDisk};
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, major, memfd_create, minor};
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// The file that occupies the free space of a full disk.
const FILLER: &str = "filler";

pub struct LoopDisk {
    device: PathBuf,
    /// Keeps the loop device attached, so that `device` cannot come to name another one.
    handle: File,
    mount_point: PathBuf,
    /// The simulated disk behind `device`, if that has latency.
    slow_disk: Option<SlowDisk>,
}

/// A frozen file system. Dropping this waits until it has been thawed.
pub struct Stall(Child);

impl Drop for Stall {
    fn drop(&mut self) {
        let is_thawed = self.0.wait().is_ok_and(|status| status.success());
        assert!(
            is_thawed || std::thread::panicking(),
            "cannot thaw the file system"
        );
    }
}

/// A frozen file system. Dropping this thaws it.
///
/// Drop it before the host is powered off, because a power-off waits for the processes that are
/// blocked on the file system.
pub struct Freeze {
    /// The guard process thaws the file system when it reads the end of this stream.
    control: UnixStream,
    _guard: Stall,
}

impl Drop for Freeze {
    fn drop(&mut self) {
        // If this fails, the guard process still thaws the file system at its time limit.
        let _ = self.control.shutdown(Shutdown::Write);
    }
}

impl LoopDisk {
    /// Creates an empty file system that [`LoopDisk::mount`] will mount at `mount_point`.
    pub fn create(mount_point: PathBuf, megabytes: u64) -> LoopDisk {
        let image = File::from(memfd_create("disk", MemfdFlags::CLOEXEC).expect("create an image"));
        image.set_len(megabytes << 20).expect("size the image");
        let path = format!("/proc/{}/fd/{}", std::process::id(), image.as_raw_fd());
        let device = run_command(Command::new("losetup").args(["--find", "--show", &path]));
        let device = PathBuf::from(device.trim());
        let handle = File::open(&device).expect("open the loop device");
        // Detaching an open device only marks it for removal at the last close.
        run_command(Command::new("losetup").arg("--detach").arg(&device));
        LoopDisk::format(device, handle, mount_point, None)
    }

    /// Like [`LoopDisk::create`], on a simulated disk of 1 GiB with the speed of `profile`.
    pub fn create_slow(mount_point: PathBuf, profile: Profile) -> LoopDisk {
        let slow_disk = SlowDisk::create(1).expect("create a simulated disk");
        let device = slow_disk.device_path().to_owned();
        let handle = File::open(&device).expect("open the loop device");
        let mut disk = LoopDisk::format(device, handle, mount_point, Some(slow_disk));
        if let Some(slow_disk) = &mut disk.slow_disk {
            slow_disk.set_profile(Some(profile)).expect("set the speed");
        }
        disk
    }

    fn format(
        device: PathBuf,
        handle: File,
        mount_point: PathBuf,
        slow_disk: Option<SlowDisk>,
    ) -> LoopDisk {
        let mut mkfs = Command::new("mkfs.ext4");
        mkfs.args(["-q", "-F", "-b", "4096", "-m", "0", "-e", "remount-ro"]);
        if slow_disk.is_some() {
            mkfs.args(["-E", "nodiscard,assume_storage_prezeroed=1"]);
        }
        run_command(mkfs.arg(&device));
        fs::create_dir_all(&mount_point).expect("create the mount point");
        LoopDisk {
            device,
            handle,
            mount_point,
            slow_disk,
        }
    }

    /// Replaces the file system, which must not be mounted, with an empty XFS.
    pub fn reformat_as_xfs(&self) {
        run_command(
            Command::new("mkfs.xfs")
                .args(["-q", "-f"])
                .arg(&self.device),
        );
    }

    /// Returns the mount point, as a path on the host.
    pub fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    /// Mounts the file system, which replays its journal, and undoes [`LoopDisk::fill_free_space`].
    pub fn mount(&self, host: &Host) {
        // Wait until the previous mount is fully released. Otherwise the kernel would reuse its
        // superblock and page cache.
        assert!(
            self.wait_until_unused(Duration::from_secs(60)),
            "{} is still in use",
            self.device.display()
        );
        host.run([Path::new("mount"), &self.device, &self.mount_point]);
        self.remove_filler_file(host);
    }

    /// Detaches every mount of the file system, including bind mounts.
    pub fn unmount(&self, host: &Host) {
        let number = format!(
            "{}:{}",
            major(self.device_number()),
            minor(self.device_number())
        );
        let table = format!("/proc/{}/mountinfo", host.init_pid());
        loop {
            let mounts = fs::read_to_string(&table).expect("read the mount table");
            let target = mounts.lines().rev().find_map(|line| {
                let mut fields = line.split(' ');
                (fields.nth(2)? == number).then(|| fields.nth(1))?
            });
            match target {
                Some(target) => host.run(["umount", "--lazy", "--no-canonicalize", target]),
                None => return,
            };
        }
    }

    /// Unmounts the file system with the command in the manual, and repairs it.
    pub fn unmount_and_repair(&self, host: &Host) {
        // `--all-targets` is needed if the replicated directory is itself the mount point:
        // `--recursive` alone would remove only the product's read-only mount on top of it.
        let device = self.device.to_string_lossy();
        host.run(["umount", "--all-targets", "--recursive", &device]);
        assert!(self.wait_until_unused(Duration::from_secs(60)));
        let output = Command::new("e2fsck").arg("-fy").arg(&self.device).output();
        let output = output.expect("start e2fsck");
        // Status 1 means that errors were corrected.
        assert!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
    }

    /// Returns true once the kernel has released the file system, or false after `timeout`.
    pub fn wait_until_unused(&self, timeout: Duration) -> bool {
        let mut exclusive = File::options();
        exclusive.read(true).custom_flags(libc::O_EXCL);
        poll_until_some(timeout, || exclusive.open(&self.device).ok()).is_some()
    }

    /// Shuts the file system down without flushing the journal. All further I/O fails with EIO,
    /// and unflushed changes are lost.
    pub fn force_fs_shutdown(&self, host: &Host) {
        run_command(
            Command::new("xfs_io")
                .args(["-x", "-r", "-c", "shutdown", "/proc/self/fd/0"])
                .stdin(self.open_root(host)),
        );
    }

    /// Blocks all changes to the file system for `duration`, and returns once they are blocked.
    ///
    /// A process in its own process group both freezes and thaws the file system, so that it is
    /// thawed even if the test is killed.
    pub fn stall(&self, host: &Host, duration: Duration) -> Stall {
        let script = format!(
            "trap '' HUP INT PIPE TERM; fsfreeze --freeze /proc/self/fd/0 || exit; echo frozen; \
             sleep {}; fsfreeze --unfreeze /proc/self/fd/0",
            duration.as_secs_f64()
        );
        let mut guard = Command::new("sh");
        guard.args(["-c", &script]).process_group(0);
        guard.stdin(self.open_root(host)).stdout(Stdio::piped());
        let mut stall = Stall(guard.spawn().expect("start the guard process"));
        let mut line = String::new();
        BufReader::new(stall.0.stdout.take().expect("stdout is piped"))
            .read_line(&mut line)
            .expect("read from the guard process");
        assert_eq!(line, "frozen\n", "cannot freeze the file system");
        stall
    }

    /// Like [`LoopDisk::stall`], but the file system stays frozen until the result is dropped, the
    /// test process exits, or `limit` has passed.
    pub fn freeze(&self, host: &Host, limit: Duration) -> Freeze {
        // Standard input is the verified root directory, so standard output is a socket that
        // carries both directions.
        let script = format!(
            "trap '' HUP INT PIPE TERM; fsfreeze --freeze /proc/self/fd/0 || exit; echo frozen; \
             timeout --foreground --signal=KILL {} cat <&1 >/dev/null; \
             fsfreeze --unfreeze /proc/self/fd/0",
            limit.as_secs_f64()
        );
        let (control, guard_end) = UnixStream::pair().expect("create a socket pair");
        let guard = Command::new("sh")
            .args(["-c", &script])
            .process_group(0)
            .stdin(self.open_root(host))
            .stdout(OwnedFd::from(guard_end))
            .spawn()
            .map(Stall)
            .expect("start the guard process");
        let freeze = Freeze {
            control,
            _guard: guard,
        };
        let mut line = String::new();
        BufReader::new(&freeze.control)
            .read_line(&mut line)
            .expect("read from the guard process");
        assert_eq!(line, "frozen\n", "cannot freeze the file system");
        freeze
    }

    /// Returns the content of the device, which must not be mounted.
    pub fn read_image(&self) -> Vec<u8> {
        assert!(self.wait_until_unused(Duration::from_secs(60)));
        fs::read(&self.device).expect("read the loop device")
    }

    /// Returns the content of the device while it is mounted on `host`, like an LVM snapshot.
    pub fn read_live_image(&self, host: &Host) -> Vec<u8> {
        let _freeze = self.freeze(host, Duration::from_secs(60));
        // File data bypasses the device's page cache, which may hold blocks of an earlier image.
        rustix::fs::fadvise(&self.handle, 0, None, rustix::fs::Advice::DontNeed)
            .expect("drop the device's cache");
        fs::read(&self.device).expect("read the loop device")
    }

    /// Overwrites the device, which must not be mounted, with a result of [`LoopDisk::read_image`].
    pub fn restore_image(&self, image: &[u8]) {
        assert!(self.wait_until_unused(Duration::from_secs(60)));
        let device = File::options().write(true).open(&self.device);
        let device = device.expect("open the loop device");
        device.write_all_at(image, 0).expect("write the image");
        device.sync_all().expect("flush the image");
    }

    /// Reports an error to ext4, which aborts the journal and refuses further writes.
    pub fn make_read_only(&self) {
        let name = self.device.file_name().expect("a device has a name");
        let trigger = Path::new("/sys/fs/ext4")
            .join(name)
            .join("trigger_fs_error");
        fs::write(trigger, "fault injection").expect("trigger a file system error");
    }

    /// Allocates all free blocks.
    pub fn fill_free_space(&self, host: &Host) {
        drop(self.open_root(host));
        // Creating the file fails only if the disk is full already.
        let Ok(filler) = File::create(host.path_from_test_process(&self.mount_point).join(FILLER))
        else {
            return;
        };
        let (mut offset, mut length) = (0, 16 << 20);
        while length >= 4096 {
            match fallocate(&filler, FallocateFlags::empty(), offset, length) {
                Ok(()) => offset += length,
                Err(_) => length /= 2,
            }
        }
    }

    /// Undoes [`LoopDisk::fill_free_space`]. On a failed file system, the next mount does so
    /// instead.
    pub fn remove_filler_file(&self, host: &Host) {
        let _ = fs::remove_file(host.path_from_test_process(&self.mount_point).join(FILLER));
    }

    fn device_number(&self) -> u64 {
        self.handle.metadata().expect("stat the device").rdev()
    }

    /// Opens the root directory and verifies that it is on this loop device. A fault that reached
    /// the directory under the mount point would hit the machine's own file system.
    fn open_root(&self, host: &Host) -> File {
        let root = File::open(host.path_from_test_process(&self.mount_point))
            .expect("open the mount point");
        assert_eq!(
            root.metadata().expect("stat the mount point").dev(),
            self.device_number(),
            "{} is not mounted",
            self.device.display()
        );
        root
    }
}

fn run_command(command: &mut Command) -> String {
    let output = command
        .output()
        .unwrap_or_else(|err| panic!("cannot start {command:?}: {err}"));
    assert!(
        output.status.success(),
        "{command:?} failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}
