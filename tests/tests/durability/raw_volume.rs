//! Every flushed request of a volume is durable on both nodes, with direct I/O and without it.

use crate::LIMIT;
use crate::image_mount::ImageMount;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tests::disk::Disk;
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent, poll_until_some, understudy_command};
use tests::hosts::Host;
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;
use tests::rng::{Rng, choose_and_print_seed};
use tests::slow_disk::{Defect, SlowDisk, blocks};
use tests::tree::Ignore;

const PAGE: usize = 4096;
/// The part of the volume that belongs to one writer. Several share a range that is initialised
/// ahead of a log.
const ZONE: usize = 384 << 10;
const WRITERS: usize = 8;
/// All writers also write to one further zone.
const SHARED_ZONE: usize = WRITERS * ZONE;

#[repr(align(4096))]
struct Buffer([u8; ZONE]);

/// A file system, its sector size and its mount options.
type Backing = (&'static str, u32, &'static str);

const EXT4: Backing = ("ext4", 512, "rw");
const XFS: Backing = ("xfs", 512, "nouuid");
const LARGE_SECTORS: Backing = ("ext4", 4096, "rw");
const NO_DIRECT_IO: Backing = ("ext4", 512, "data=journal");

struct RawVolume {
    device: File,
    pair: Pair,
    disks: [Disk; 2],
    backing: [Backing; 2],
}

impl RawVolume {
    fn start(lab: &Arc<Lab>, backing: [Backing; 2], options: &[&str]) -> RawVolume {
        let hosts = ["a", "b"].map(|name| lab.start_host(name));
        let disks = [0, 1].map(|node| {
            let (fs_type, sector_size, options) = backing[node];
            hosts[node].isolate_volume_devices();
            let disk = Disk::new(&hosts[node], fs_type, 600);
            disk.remount(&hosts[node], sector_size, options);
            disk
        });
        let [dir_a, dir_b] = disks.each_ref().map(|disk| disk.mount_point().join("data"));
        let [a, b] = hosts;
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        let hold = pair.b.dir.join("hold");
        let receive = pair
            .secondary_engine_command()
            .env("UNDERSTUDY_TEST_FLUSH_HOLD", &hold.to_string_lossy());
        pair.secondary = Some(receive.spawn());
        pair.secondary().wait_ready();
        let mount = pair
            .primary_engine_command()
            .args(["--volume=16MiB"])
            .args(options);
        // A checkpoint would hide a missing flush.
        pair.primary = Some(mount.env("UNDERSTUDY_TEST_CHECKPOINT", "1h").spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        pair.flush_both_nodes();
        RawVolume {
            device: open_device(&pair.a),
            pair,
            disks,
            backing,
        }
    }

    fn write(&self, offset: usize, length: usize, byte: u8) {
        let buffer = Buffer([byte; ZONE]);
        self.device
            .write_all_at(&buffer.0[..length], offset as u64)
            .expect("write");
    }

    fn zero(&self, offset: usize, length: usize) {
        fallocate(
            &self.device,
            FallocateFlags::ZERO_RANGE,
            offset as u64,
            length as u64,
        )
        .expect("zero");
    }

    /// Changes the zone at `start` at random, and keeps `expected` equal to it.
    fn run_writer(&self, start: usize, expected: &mut [u8], mut rng: Rng) {
        let mut buffer = Buffer([0; ZONE]);
        for step in 0..40 {
            let byte = rng.next_u64() as u8;
            let unit = rng.pick(&[512, PAGE, PAGE]);
            let length = unit * rng.pick(&[1, 1, 3, 40]);
            let offset = unit * rng.random_below(((ZONE - length) / unit) as u64) as usize;
            // The first steps append to a log.
            let (offset, length) = if step < 4 {
                (step * PAGE, PAGE)
            } else {
                (offset, length)
            };
            if rng.one_in(8) {
                self.zero(start + offset, length);
                expected[offset..offset + length].fill(0);
                self.zero(SHARED_ZONE + offset, length);
            } else {
                self.write(start + offset, length, byte);
                expected[offset..offset + length].fill(byte);
                self.write(SHARED_ZONE + offset, length, byte);
            }
            // A contended flush makes the following writes durable.
            if step == 20 {
                self.device.sync_data().expect("flush");
            }
            self.device
                .read_exact_at(&mut buffer.0, start as u64)
                .expect("read");
            assert!(
                buffer.0 == *expected,
                "the zone at {start} is wrong after step {step}"
            );
        }
    }

    fn run_writers(&self, expected: &mut [u8], rng: &mut Rng) {
        std::thread::scope(|scope| {
            for (index, zone) in expected.chunks_mut(ZONE).enumerate() {
                let rng = Rng::new(rng.next_u64());
                scope.spawn(move || self.run_writer(index * ZONE, zone, rng));
            }
        });
    }

    /// Returns both images, as a power cut would leave them now.
    fn read_durable_images(&mut self) -> [Vec<u8>; 2] {
        [(0, &self.pair.a), (1, &self.pair.b)].map(|(node, host)| {
            let copy = self.disks[node].take_power_cut_image(host);
            let copy = host.path_from_test_process(copy.path());
            let disk = ImageMount::new(&copy, self.backing[node].0).expect("mount the disk");
            fs::read(disk.root().join("data/image")).expect("read the image")
        })
    }

    /// Keeps the secondary from completing writes until the returned file is removed.
    fn hold_completions(&self) -> PathBuf {
        let hold = self.pair.b.dir.join("hold-direct-write");
        fs::write(&hold, "").expect("create the file");
        hold
    }

    /// Creates an unreplicated file on the secondary's disk.
    fn create_other_file(&self) -> File {
        let disk = self.disks[1].mount_point();
        File::create(self.pair.b.path_from_test_process(disk).join("other")).expect("create")
    }

    fn stop_and_compare(self) {
        drop(self.device);
        self.pair.flush_both_nodes();
        // An allocated block that was never written counts as a hole only while it is not cached.
        self.pair.stop_and_compare_ignoring(&Ignore {
            holes: true,
            ..Ignore::default()
        });
    }
}

fn keep_disk_busy(file: &File) {
    file.write_all_at(b"busy", 0).expect("write");
    file.sync_data().expect("flush");
}

fn open_device(host: &Host) -> File {
    let mut modules =
        fs::read_dir(host.path_from_test_process(Path::new("/dev/understudy"))).expect("list");
    let path = modules
        .next()
        .expect("a module")
        .expect("list")
        .path()
        .join("data");
    File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_DIRECT)
        .open(path)
        .expect("open the device")
}

fn check_random_requests(backing: [Backing; 2], options: &'static [&'static str]) {
    run_scenario("raw-volume", LIMIT, move |lab| {
        let mut rng = Rng::new(choose_and_print_seed("raw volume"));
        let mut volume = RawVolume::start(lab, backing, options);
        let mut expected = vec![0; SHARED_ZONE];
        volume.run_writers(&mut expected, &mut rng);
        // A durable write must not make the flush omit an earlier change.
        volume.write(0, ZONE, 1);
        volume.zero(0, ZONE);
        expected[..ZONE].fill(0);
        volume.write(SHARED_ZONE, PAGE, 1);
        volume.device.sync_data().expect("flush");
        if options.contains(&"--ack=async") {
            volume.pair.flush_both_nodes();
        }
        let [primary, secondary] = volume.read_durable_images();
        assert!(
            primary.starts_with(&expected),
            "the primary has lost a request"
        );
        assert!(primary == secondary, "the disks differ");

        // A resync changes both nodes to buffered I/O and back while requests are in flight.
        volume.pair.kill_secondary_and_wait_degraded();
        volume.run_writers(&mut expected, &mut rng);
        volume.pair.secondary = Some(volume.pair.secondary_engine_command().spawn());
        volume.run_writers(&mut expected, &mut rng);
        volume.pair.wait_in_sync();
        volume.run_writers(&mut expected, &mut rng);
        volume.stop_and_compare();
    });
}

#[test]
fn requests_are_durable_with_direct_io() {
    check_random_requests([EXT4, XFS], &["--ack=fsync"]);
}

#[test]
fn requests_are_durable_in_a_thin_volume() {
    check_random_requests([XFS, LARGE_SECTORS], &["--ack=memory", "--thin"]);
}

#[test]
fn requests_are_durable_if_the_primary_has_no_direct_io() {
    check_random_requests([NO_DIRECT_IO, EXT4], &["--ack=fsync"]);
}

#[test]
fn requests_are_durable_if_the_secondary_has_no_direct_io() {
    check_random_requests([LARGE_SECTORS, NO_DIRECT_IO], &["--ack=disk"]);
}

#[test]
fn overlapping_requests_keep_their_order_with_ack_async() {
    check_random_requests([EXT4; 2], &["--ack=async"]);
}

#[test]
fn write_that_follows_an_acknowledged_one_waits_for_it_on_the_secondary() {
    run_scenario("async-order", LIMIT, |lab| {
        let mut volume = RawVolume::start(lab, [EXT4; 2], &["--ack=async"]);
        // An overwrite reaches the disk without a commit of the journal.
        for offset in [0, ZONE] {
            volume.write(offset, PAGE, 0);
        }
        volume.pair.flush_both_nodes();
        let hold = volume.hold_completions();
        volume.write(0, PAGE, 1);
        volume.write(ZONE, PAGE, 2);
        poll_until_some(DEFAULT_TIMEOUT, || fs::read(&hold).ok()?.pop()).expect("a write is held");
        let has_lag = || (volume.pair.read_counter("lag_milliseconds") > 300).then_some(());
        poll_until_some(DEFAULT_TIMEOUT, has_lag).expect("a write in flight is not applied");
        let [_, secondary] = volume.read_durable_images();
        assert_eq!((secondary[0], secondary[ZONE]), (1, 0));
        fs::remove_file(hold).expect("release the write");
        volume.stop_and_compare();
    });
}

/// Regression test: a slow disk received these writes one at a time, which delayed a takeover.
#[test]
fn backlog_of_a_closed_session_goes_to_the_page_cache() {
    run_scenario("closed-backlog", LIMIT, |lab| {
        let volume = RawVolume::start(lab, [EXT4, XFS], &["--ack=async"]);
        let (primary, secondary) = (volume.pair.primary(), volume.pair.secondary());
        let count_cached_bytes = || -> usize {
            let output = Command::new("fincore")
                .args(["-bnro", "RES"])
                .arg(volume.pair.replica_path().join("image"))
                .output();
            let text = String::from_utf8(output.expect("run fincore").stdout).expect("UTF-8");
            text.trim().parse().expect("a number")
        };
        let (primary_mark, secondary_mark) = (primary.event_count(), secondary.event_count());
        let hold = volume.hold_completions();
        for zone in 0..WRITERS {
            volume.write(zone * ZONE, PAGE, 1);
        }
        // The secondary closes the session, because its disk appears to hang.
        volume.pair.wait_degraded_since(primary_mark);
        // A resync would also fill the cache.
        primary.freeze();
        let before = count_cached_bytes();
        fs::remove_file(hold).expect("release the write");
        secondary.wait_for_event_since(secondary_mark, "WAIT", DEFAULT_TIMEOUT, |event| {
            event.is_state("WAIT")
        });
        let after = count_cached_bytes();
        primary.thaw();
        assert!(after > before, "the backlog was written directly");
        volume.pair.wait_in_sync();
        volume.stop_and_compare();
    });
}

/// Regression test: the unread writes counted as signs of life, so a takeover waited for all.
#[test]
fn backlog_does_not_hide_the_loss_of_the_primary() {
    run_scenario("silent-backlog", LIMIT, |lab| {
        let volume = RawVolume::start(lab, [EXT4; 2], &["--ack=async"]);
        let (pair, mark) = (&volume.pair, volume.pair.secondary().event_count());
        let other = volume.create_other_file();
        let list_sockets = || {
            // A disk that completes nothing would end the session too.
            keep_disk_busy(&other);
            pair.b.run(["ss", "-Htn", "state", "established"])
        };
        let hold = volume.hold_completions();
        volume.write(0, PAGE, 1);
        volume.write(0, PAGE, 2);
        // The second write waits for the first, so the primary's keepalives remain unread.
        let count_if_unread = || {
            let sockets = list_sockets();
            let has_unread = sockets.lines().any(|line| !line.starts_with('0'));
            has_unread.then(|| sockets.lines().count())
        };
        let connections = poll_until_some(DEFAULT_TIMEOUT, count_if_unread).expect("a backlog");
        pair.b.block_incoming(pair.link.second.0);
        let has_closed = || (list_sockets().lines().count() < connections).then_some(());
        poll_until_some(DEFAULT_TIMEOUT, has_closed).expect("the secondary ends the session");
        fs::remove_file(hold).expect("release the write");
        let event = pair
            .secondary()
            .wait_for_event_since(mark, "WAIT", DEFAULT_TIMEOUT, |event| {
                event.is_state("WAIT")
            });
        let OutputEvent::State { reason_code, .. } = event else {
            panic!("{event:?} is not a state");
        };
        assert_eq!(reason_code, "primary_timeout");
        pair.b.unblock_incoming(pair.link.second.0);
        pair.wait_in_sync();
        volume.stop_and_compare();
    });
}

/// Regression test: the kernel reported the old error again to the first durable direct write.
#[test]
fn write_succeeds_after_the_repair_of_a_failed_writeback() {
    run_scenario("stale-error", LIMIT, |lab| {
        let [a, b] = ["a", "b"].map(|name| lab.start_host(name));
        a.isolate_volume_devices();
        let disk = SlowDisk::create_with_ext4(2).expect("create a disk");
        let alias = a.mount_disk_with_alias(disk.device_path());
        let image = alias.join("data/image");
        let (dir_a, dir_b) = (a.dir.join("disk/data"), b.dir.join("data"));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start_with_mount_options(&["--volume=16MiB", "--ack=disk"]);
        let device = open_device(&pair.a);
        let write = || device.write_all_at(&Buffer([1; ZONE]).0[..PAGE], 0);
        write().expect("write to the healthy disk");

        let sector = blocks::locate_data(&image, 0).expect("locate the page");
        disk.add_bad_sector(sector, Defect::Unwritable)
            .expect("damage the disk");
        // The first write is direct, and its failure makes the second use the page cache.
        for _ in 0..2 {
            write().expect_err("write to the bad sector");
        }
        disk.heal().expect("heal the disk");
        let is_verified = || {
            let mut verify = understudy_command(&pair.a);
            let output = verify.args(["verify", "pair"]).output();
            output.expect("run nsenter").status.success().then_some(())
        };
        poll_until_some(DEFAULT_TIMEOUT, is_verified).expect("a verify is clean");
        write().expect("write to the healed disk");
    });
}

#[test]
fn image_stays_out_of_the_page_cache() {
    run_scenario("uncached-image", LIMIT, |lab| {
        let volume = RawVolume::start(lab, [EXT4; 2], &["--ack=fsync"]);
        let images = [
            (&volume.pair.a, &volume.disks[0]),
            (&volume.pair.b, &volume.disks[1]),
        ]
        .map(|(host, disk)| {
            let alias = host.dir.join("alias");
            host.run([
                Path::new("mount"),
                "--mkdir".as_ref(),
                "--bind".as_ref(),
                disk.mount_point(),
                &alias,
            ]);
            let image = host.path_from_test_process(&alias).join("data/image");
            fadvise(File::open(&image).expect("open"), 0, None, Advice::DontNeed).expect("evict");
            image
        });
        // The first request may open the image.
        volume
            .device
            .read_exact_at(&mut Buffer([0; ZONE]).0, 0)
            .expect("read");
        volume.write(0, ZONE, 1);
        let output = Command::new("fincore")
            .args(["-bnro", "RES"])
            .args(images)
            .output();
        assert_eq!(
            String::from_utf8_lossy(&output.expect("run fincore").stdout),
            "0\n0\n"
        );
        volume.stop_and_compare();
    });
}

/// A durable write includes a flush, so the limit of 5 s for other operations does not apply.
#[test]
fn slow_write_on_a_working_disk_does_not_disconnect_the_secondary() {
    run_scenario("slow-direct-write", LIMIT, |lab| {
        let volume = RawVolume::start(lab, [EXT4; 2], &["--ack=disk"]);
        let (hold, mark) = (
            volume.hold_completions(),
            volume.pair.primary().event_count(),
        );
        let other = volume.create_other_file();
        std::thread::scope(|scope| {
            let (writer, began) = (scope.spawn(|| volume.write(0, PAGE, 1)), Instant::now());
            while began.elapsed() < Duration::from_secs(7) {
                keep_disk_busy(&other);
                std::thread::sleep(Duration::from_millis(200));
            }
            assert!(
                !writer.is_finished(),
                "the write has not waited for the secondary"
            );
            fs::remove_file(hold).expect("release the write");
        });
        let events = volume.pair.primary().events_since(mark);
        assert!(
            !events.iter().any(|event| event.is_state("ALONE")),
            "{events:?}"
        );
        volume.stop_and_compare();
    });
}
