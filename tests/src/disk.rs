//! A file system that can simulate a power cut or be restored to an earlier state.
//!
//! The file system is an image file on an XFS *image store*, where reflinks make copies
//! instantaneous. Whatever the kernel has not yet written to the image when it is copied is what a
//! power cut would lose, and mounting the copy corresponds to the next boot. The image store is in
//! memory and disappears with its host.

use crate::hosts::Host;
use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};

/// The size of the image store in megabytes. Memory is allocated only as it is written.
const IMAGE_STORE_MB: u64 = 4096;

/// Returns the file system type to test on: `UNDERSTUDY_TEST_FS`, or ext4 by default.
pub fn configured_fs_type() -> String {
    std::env::var("UNDERSTUDY_TEST_FS").unwrap_or_else(|_| "ext4".to_owned())
}

/// A file system on one host.
#[derive(Debug)]
pub struct Disk {
    fs_type: String,
    image_store: PathBuf,
    mount_point: PathBuf,
    image_count: u32,
    current: PathBuf,
}

/// The content of the disk at one point in time.
#[derive(Clone, Debug)]
pub struct Image(PathBuf);

impl Image {
    /// Returns the path of the image file on its host.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

fn run_on_host(host: &Host, args: &[&OsStr]) {
    host.run(args);
}

macro_rules! args {
    ($($word:expr),* $(,)?) => { &[$(OsStr::new($word)),*] };
}

impl Disk {
    /// Creates an empty file system and mounts it on `host`.
    pub fn new(host: &Host, fs_type: &str, megabytes: u64) -> Disk {
        let [memory, image_store, mount_point] =
            ["memory", "shelf", "disk"].map(|name| host.dir.join(name));
        run_on_host(host, args!["mkdir", &memory, &image_store, &mount_point]);
        run_on_host(
            host,
            args!["mount", "-t", "tmpfs", "-o", "size=100%", "shelf", &memory],
        );
        let image = memory.join("shelf.img");
        run_on_host(
            host,
            args!["truncate", "-s", &format!("{IMAGE_STORE_MB}M"), &image],
        );
        run_on_host(host, args!["mkfs.xfs", "-q", "-m", "reflink=1", &image]);
        run_on_host(host, args!["mount", "-o", "loop", &image, &image_store]);
        let current = image_store.join("0.img");
        run_on_host(
            host,
            args!["truncate", "-s", &format!("{megabytes}M"), &current],
        );
        let force = if fs_type == "ext4" { "-F" } else { "-f" };
        run_on_host(
            host,
            args![&format!("mkfs.{fs_type}"), "-q", force, &current],
        );
        let disk = Disk {
            fs_type: fs_type.to_owned(),
            image_store,
            mount_point,
            image_count: 1,
            current,
        };
        disk.mount(host);
        disk
    }

    /// Returns the mount point.
    pub fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    /// Mounts the disk again with sectors of `sector_size` bytes and these mount options.
    pub fn remount(&self, host: &Host, sector_size: u32, options: &str) {
        // Detaching a device that is in use takes effect at the unmount.
        let script = r#"umount "$1"; device=$(losetup --find --show --sector-size "$2" "$0")
            trap 'losetup --detach "$device"' EXIT; mount -o "$3" "$device" "$1""#;
        let size = sector_size.to_string();
        run_on_host(
            host,
            args![
                "sh",
                "-ec",
                script,
                &self.current,
                &self.mount_point,
                &size,
                options
            ],
        );
    }

    fn mount(&self, host: &Host) {
        // XFS needs `nouuid`, because the previous mount, which has the same UUID, may still exist
        // for a moment.
        let options = if self.fs_type == "xfs" {
            "loop,nouuid"
        } else {
            "loop"
        };
        run_on_host(
            host,
            args!["mount", "-o", options, &self.current, &self.mount_point],
        );
    }

    /// Takes an image of what a power cut would leave now. Writes acknowledged after this are not
    /// included.
    pub fn take_power_cut_image(&mut self, host: &Host) -> Image {
        let copy = self.image_store.join(format!("{}.img", self.image_count));
        self.image_count += 1;
        let from = File::open(host.path_from_test_process(&self.current)).expect("open the disk");
        let to = File::create(host.path_from_test_process(&copy)).expect("create the image");
        rustix::fs::ioctl_ficlone(to, from).expect("clone the disk");
        Image(copy)
    }

    /// Replaces the disk with a copy of `image`, even if it is in use. The image is not modified.
    pub fn restore(&mut self, host: &Host, image: &Image) {
        run_on_host(host, args!["umount", "--lazy", &self.mount_point]);
        run_on_host(host, args!["rm", "-f", &self.current]);
        self.current = self.clone_image(host, image);
        self.mount(host);
    }

    /// Like [`Disk::restore`], but consumes the image.
    pub fn boot_from_image(&mut self, host: &Host, image: Image) {
        run_on_host(host, args!["umount", "--lazy", &self.mount_point]);
        run_on_host(host, args!["rm", "-f", &self.current]);
        self.current = image.0;
        self.mount(host);
    }

    fn clone_image(&mut self, host: &Host, image: &Image) -> PathBuf {
        let copy = self.image_store.join(format!("{}.img", self.image_count));
        self.image_count += 1;
        run_on_host(host, args!["cp", "--reflink=always", &image.0, &copy]);
        copy
    }
}
