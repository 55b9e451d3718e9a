//! A pair whose disks can be inspected without their page caches.

use crate::image_mount::ImageMount;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tests::disk::{Disk, configured_fs_type};
use tests::durability::{Cell, Writer};
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some};
use tests::lab::Lab;
use tests::pair::Pair;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ack {
    Disk,
    Memory,
    Fsync,
    Async,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storage {
    Directory,
    Volume,
}

/// How `sync` and `syncfs` reach the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncfsRoute {
    /// As a FUSE request, or not at all. The other routes flush by themselves, and would hide a
    /// missing flush.
    Request,
    /// As on kernels before 6.18.
    Doorbell,
    /// As the engine chooses.
    Automatic,
}

/// Keeps the pair in sync while a test withholds the secondary's responses.
const PEER_TIMEOUT: [&str; 2] = ["--peer-timeout", "60s"];

pub struct Rig {
    pub pair: Pair,
    pub ack: Ack,
    pub storage: Storage,
    pub disks: [Disk; 2],
    pub volume_size: &'static str,
    pub syncfs_route: SyncfsRoute,
}

impl Rig {
    pub fn create(lab: &Arc<Lab>, ack: Ack, storage: Storage) -> Rig {
        lab.clear_scratch_dir();
        let hosts = ["a", "b"].map(|name| lab.start_host(name));
        let disks = hosts.each_ref().map(|host| {
            host.isolate_volume_devices();
            Disk::new(host, &configured_fs_type(), 512)
        });
        let [dir_a, dir_b] = disks.each_ref().map(|disk| disk.mount_point().join("data"));
        let [a, b] = hosts;
        let pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        Rig {
            pair,
            ack,
            storage,
            disks,
            volume_size: "16MiB",
            syncfs_route: SyncfsRoute::Request,
        }
    }

    pub fn start(mut self) -> Rig {
        let hold_prefix = self.pair.b.dir.join("hold");
        let receive = self.pair.secondary_engine_command().args(PEER_TIMEOUT);
        let receive = receive.env("UNDERSTUDY_TEST_FLUSH_HOLD", &hold_prefix.to_string_lossy());
        self.pair.secondary = Some(receive.spawn());
        self.pair.secondary().wait_ready();
        self.start_primary(&[]);
        self.pair.wait_in_sync();
        self
    }

    fn start_primary(&mut self, options: &[&str]) {
        let mut mount = self
            .pair
            .primary_engine_command()
            .args(["--ack", &format!("{:?}", self.ack).to_lowercase()])
            .args(PEER_TIMEOUT)
            .args(options)
            // A checkpoint would hide a missing flush.
            .env("UNDERSTUDY_TEST_CHECKPOINT", "1h");
        if self.syncfs_route != SyncfsRoute::Automatic {
            mount = mount.env("UNDERSTUDY_TEST_NO_PERIODIC_FLUSH", "1");
        }
        if self.syncfs_route == SyncfsRoute::Doorbell {
            mount = mount.env("UNDERSTUDY_TEST_DOORBELL", "1");
        }
        if self.storage == Storage::Volume {
            mount = mount
                .args(["--volume", self.volume_size, "--mount-point"])
                .args([self.application_dir()]);
        }
        self.pair.primary = Some(mount.spawn());
        self.pair.primary().wait_ready();
    }

    /// Returns the directory that the application uses, as the primary's host names it.
    fn application_dir(&self) -> PathBuf {
        match self.storage {
            Storage::Directory => self.pair.dir_a.clone(),
            Storage::Volume => self.pair.a.dir.join("volume"),
        }
    }

    /// Returns the directory that the application uses, as this process names it.
    pub fn application_path(&self) -> PathBuf {
        self.pair.a.path_from_test_process(&self.application_dir())
    }

    pub fn start_writers(&self, cells: &[Cell]) -> Vec<Writer> {
        let writers = Writer::start_all(&self.pair.a, &self.application_dir(), cells);
        self.pair.flush_both_nodes();
        writers
    }

    /// Waits until the lag has reached its limit, after which nothing is acknowledged early.
    pub fn wait_for_lag_limit(&self) {
        self.wait_for_lag(1000);
    }

    pub fn wait_for_lag(&self, milliseconds: u64) {
        let has_reached =
            || (self.pair.read_counter("lag_milliseconds") > milliseconds).then_some(());
        poll_until_some(DEFAULT_TIMEOUT, has_reached).expect("the lag grows");
    }

    pub fn cut_link(&self) {
        self.pair.b.block_incoming(self.pair.link.second.0);
    }

    /// Powers the primary off and promotes the secondary. Returns the application's new directory.
    pub fn fail_over(&mut self) -> PathBuf {
        self.pair.a.power_off();
        // A secondary that stops cleanly during a session records itself as outdated.
        self.pair.secondary.take().expect("it runs").kill();
        self.pair.swap_primary_and_secondary_hosts();
        self.start_primary(&["--alone"]);
        self.application_path()
    }

    /// Calls `inspect` with the application's directory, as a power cut would leave it now on the
    /// primary and on the secondary. The pair keeps running.
    pub fn inspect_disks<T>(&mut self, inspect: impl Fn(&Path) -> T) -> [T; 2] {
        let hosts = [&self.pair.a, &self.pair.b];
        let images = [0, 1].map(|node| {
            let image = self.disks[node].take_power_cut_image(hosts[node]);
            hosts[node].path_from_test_process(image.path())
        });
        images.map(|image| {
            let disk = ImageMount::new(&image, &configured_fs_type()).expect("mount the disk");
            fs::remove_file(image).expect("remove the image");
            let dir = disk.root().join("data");
            match self.storage {
                Storage::Directory => inspect(&dir),
                Storage::Volume => {
                    let volume =
                        ImageMount::new(&dir.join("image"), "ext4").expect("mount the volume");
                    inspect(&volume.root())
                }
            }
        })
    }
}
