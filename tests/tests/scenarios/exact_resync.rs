//! After a clean stop of the secondary, a resync skips the writes that it has flushed. No other
//! history may make it skip a difference.

use crate::LIMIT;
use crate::conflict_blocks::{MIB, Site, fill};
use rustix::process::Signal;
use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;
use tests::engine::DEFAULT_TIMEOUT;
use tests::hosts::send_signal;
use tests::lab::{Lab, run_scenario};
use tests::rng::{Rng, choose_and_print_seed};
use tests::tree::{Ignore, list_tree_differences};

const FILE: &str = "image";
/// The size of the file. One outage changes little of it, so a missed write is rarely overwritten.
const SIZE: u64 = 16 * MIB;

fn start_site(lab: &Arc<Lab>, size: u64, is_volume: bool) -> Site {
    let populate = |dir: &Path| {
        fill(&dir.join(FILE), 0, size, 1);
        if is_volume {
            fs::create_dir(dir.join(".understudy")).expect("create");
            fs::write(dir.join(".understudy/volume"), "\"thin\"").expect("write");
        }
    };
    Site::start_with_ack(lab, 128, "memory", |_| (), populate)
}

fn stop_secondary(site: &mut Site) {
    site.pair.secondary.take().expect("a secondary").stop();
    site.pair.primary().wait_state("ALONE", "uptodate");
}

/// Remounts the secondary's disk, after replacing its content if there is an `image`.
fn reboot_secondary(site: &Site, image: Option<&[u8]>) {
    site.disks[1].unmount(&site.pair.b);
    if let Some(image) = image {
        site.disks[1].restore_image(image);
    }
    site.disks[1].mount(&site.pair.b);
}

fn list_differences(Site { pair, .. }: &Site) -> Vec<String> {
    pair.flush_both_nodes();
    list_tree_differences(&pair.mount_path(), &pair.replica_path(), &Ignore::default())
}

fn write_randomly(path: &Path, rng: &mut Rng, count: u64) {
    for _ in 0..count {
        let length = rng.pick(&[1, 512, 4096, 4096, 4096, 8192, 9000, 140_000]);
        let unit = rng.pick(&[1, 4096]);
        let offset = rng.random_below((SIZE - length) / unit) * unit;
        fill(path, offset, length, rng.next_u64() as u8);
    }
}

/// Writes before and during `action`.
fn run_under_load<T>(site: &mut Site, rng: &mut Rng, action: impl FnOnce(&mut Site) -> T) -> T {
    let (path, mut rng) = (site.pair.mount_path().join(FILE), Rng::new(rng.next_u64()));
    write_randomly(&path, &mut rng, 20);
    std::thread::scope(|scope| {
        let (_running, ended) = channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(Duration::from_millis(4)) == Err(RecvTimeoutError::Timeout) {
                write_randomly(&path, &mut rng, 1);
            }
        });
        action(site)
    })
}

fn end_primary(site: &mut Site, rng: &mut Rng) {
    let mut primary = site.pair.primary.take().expect("a primary");
    if rng.one_in(2) {
        primary.kill();
    } else {
        primary.stop();
    }
}

fn start_primary(site: &mut Site, rng: &mut Rng) {
    let ack = rng.pick(&["memory", "fsync"]);
    let command = site.pair.primary_engine_command();
    let command = command.env("UNDERSTUDY_TEST_CHECKPOINT", rng.pick(&["100ms", "1h"]));
    site.pair.primary = Some(command.args(["--alone", "--ack", ack]).spawn());
    site.pair.primary().wait_ready();
}

/// Makes the secondary of an in-sync pair leave. A primary is running afterwards.
type Outage = fn(&mut Site, &mut Rng);

const OUTAGES: [(&str, Outage); 10] = [
    ("clean stop", |site, rng| {
        run_under_load(site, rng, stop_secondary);
    }),
    ("clean stop and power cut", |site, rng| {
        run_under_load(site, rng, stop_secondary);
        site.disks[1].force_fs_shutdown(&site.pair.b);
        reboot_secondary(site, None);
    }),
    ("crash", crash_secondary),
    ("power cut", |site, rng| {
        crash_secondary(site, rng);
        site.disks[1].force_fs_shutdown(&site.pair.b);
        reboot_secondary(site, None);
    }),
    ("failed flush", |site, rng| {
        write_randomly(&site.pair.mount_path().join(FILE), rng, 20);
        let mut secondary = site.pair.secondary.take().expect("a secondary");
        site.disks[1].force_fs_shutdown(&site.pair.b);
        send_signal(secondary.pid(), Signal::TERM);
        secondary.wait_exit(DEFAULT_TIMEOUT);
        reboot_secondary(site, None);
    }),
    ("image from before the stop", |site, rng| {
        let image = site.disks[1].read_live_image(&site.pair.b);
        run_under_load(site, rng, stop_secondary);
        reboot_secondary(site, Some(&image));
    }),
    ("image of an earlier stop", |site, rng| {
        run_under_load(site, rng, stop_secondary);
        let image = site.disks[1].read_live_image(&site.pair.b);
        site.pair.restart_secondary();
        run_under_load(site, rng, stop_secondary);
        reboot_secondary(site, Some(&image));
    }),
    ("interrupted resync", |site, rng| {
        run_under_load(site, rng, stop_secondary);
        let point = format!("resync-applied:{}", 1 + rng.random_below(10));
        run_under_load(site, rng, |site| {
            let command = site.pair.secondary_engine_command();
            let mut secondary = command.env("UNDERSTUDY_TEST_FAIL", &point).spawn();
            secondary.wait_exit(DEFAULT_TIMEOUT);
        });
        site.disks[1].force_fs_shutdown(&site.pair.b);
        reboot_secondary(site, None);
    }),
    ("restart of the primary", |site, rng| {
        run_under_load(site, rng, stop_secondary);
        end_primary(site, rng);
        start_primary(site, rng);
    }),
    ("role change", |site, rng| {
        write_randomly(&site.pair.mount_path().join(FILE), rng, 20);
        end_primary(site, rng);
        site.pair.secondary().wait_state("WAIT", "uptodate");
        site.pair.secondary.take().expect("a secondary").stop();
        site.pair.swap_primary_and_secondary_hosts();
        site.disks.reverse();
        site.disks[1].force_fs_shutdown(&site.pair.b);
        reboot_secondary(site, None);
        start_primary(site, rng);
    }),
];

fn crash_secondary(site: &mut Site, rng: &mut Rng) {
    run_under_load(site, rng, |site| {
        site.pair.kill_secondary_and_wait_degraded();
    });
}

/// Runs each of `outages` once, in a random order, and compares the copies after each resync.
fn check_outages(name: &str, is_volume: bool, mut outages: Vec<(&'static str, Outage)>) {
    let mut rng = Rng::new(choose_and_print_seed(name));
    run_scenario(name, 4 * LIMIT, move |lab| {
        let mut site = start_site(lab, SIZE, is_volume);
        while !outages.is_empty() {
            let index = rng.random_below(outages.len() as u64);
            let (name, outage) = outages.swap_remove(index as usize);
            eprintln!("outage: {name}");
            outage(&mut site, &mut rng);
            run_under_load(&mut site, &mut rng, |site| site.pair.restart_secondary());
            assert_eq!(list_differences(&site), [""; 0], "{name}");
        }
        site.pair.stop_and_compare();
    });
}

#[test]
fn copies_are_equal_after_clean_stops_under_load() {
    check_outages("exact-stops", false, OUTAGES[..2].repeat(2));
}

#[test]
fn directories_are_equal_after_random_outages() {
    check_outages("exact-directory", false, OUTAGES.repeat(2));
}

#[test]
fn volumes_are_equal_after_random_outages() {
    check_outages("exact-volume", true, OUTAGES.repeat(2));
}

/// Negative control: the disk reports a checkpoint, but has lost a write that precedes it.
#[test]
fn checker_detects_a_write_that_was_wrongly_skipped() {
    run_scenario("exact-control", LIMIT, |lab| {
        let mut site = start_site(lab, SIZE, false);
        fill(&site.pair.mount_path().join(FILE), MIB, 4096, 0xab);
        stop_secondary(&mut site);
        let mut image = site.disks[1].read_live_image(&site.pair.b);
        let block = image.chunks_mut(4096).find(|block| **block == [0xab; 4096]);
        block.expect("the write is on the disk").fill(1);
        reboot_secondary(&site, Some(&image));
        site.pair.restart_secondary();
        let found = list_differences(&site);
        assert!(found.concat().contains("content"), "{found:?}");
    });
}

fn count_bytes_read(pid: i32) -> u64 {
    let counters = fs::read_to_string(format!("/proc/{pid}/io")).expect("read");
    let count = counters.lines().find_map(|it| it.strip_prefix("rchar: "));
    count.expect("a counter").parse().expect("a number")
}

/// Regression test: both nodes read 64 KiB for each write before the stop, which was nine times
/// as much as had changed.
#[test]
fn resync_after_a_clean_stop_reads_only_the_changes() {
    const PAGE: u64 = 8192;
    const CHANGED: u64 = 750 * PAGE;
    run_scenario("exact-bytes", LIMIT, |lab| {
        let (mut site, mut rng) = (start_site(lab, 4 * SIZE, false), Rng::new(1));
        let path = site.pair.mount_path().join(FILE);
        let mut write_pages = |bytes: u64, value| {
            for _ in 0..bytes / PAGE {
                fill(&path, rng.random_below(4 * SIZE / PAGE) * PAGE, PAGE, value);
            }
            File::open(&path).expect("open").sync_all().expect("flush");
        };
        write_pages(2 * CHANGED, 2);
        stop_secondary(&mut site);
        write_pages(CHANGED, 3);
        // The start of an engine reads its metadata, and must not be counted.
        let pair = &mut site.pair;
        pair.primary().freeze();
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        let pids = [pair.primary().pid(), pair.secondary().pid()];
        let before = pids.map(count_bytes_read);
        pair.primary().thaw();
        pair.wait_in_sync();
        let read = [0, 1].map(|node| count_bytes_read(pids[node]) - before[node]);
        eprintln!("{CHANGED} bytes were written, and the nodes read {read:?}");
        let expected = CHANGED / 2..CHANGED * 3 / 2;
        assert!(read.iter().all(|bytes| expected.contains(bytes)));
        site.pair.stop_and_compare();
    });
}
