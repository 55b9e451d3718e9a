//! The secondary supplies what the primary cannot read, and the primary rewrites it.

use crate::checker::PAGE;
use crate::rig::*;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use tests::slow_disk::Defect;

type Reader = fn(&Rig) -> io::Result<Vec<u8>>;

const READERS: [(&str, Reader); 3] = [
    ("buffered", |rig| fs::read(rig.mounted(A, "file"))),
    ("direct", |rig| read_direct(&rig.mounted(A, "file"))),
    ("mapped", |rig| {
        let script = "python3 -c 'import mmap, sys; \
            sys.stdout.buffer.write(mmap.mmap(0, 0, prot=mmap.PROT_READ)[:])' < $DATA/file";
        Ok(rig.run_shell(A, script))
    }),
];

fn assert_reads_are_repaired(rig: &mut Rig) {
    let content = rig.create_file("file");
    let observe = || {
        // The times of an image also change with the journal of its file system.
        let path = match rig.storage {
            Storage::Directory => rig.backing(A, "file"),
            Storage::Volume => rig.mounted(A, "file"),
        };
        let file = fs::metadata(path).expect("stat");
        (
            file.len(),
            file.mode(),
            file.mtime(),
            file.mtime_nsec(),
            rig.site.nodes[A].engine_pid(),
        )
    };
    rig.run_shell(A, "chmod 6755 $DATA/file; $U sync ledger");
    let before = observe();
    for (name, read) in READERS {
        eprintln!("{name} read");
        for offset in [0, MIDDLE + 1000, MIDDLE + PAGE, MIDDLE + 9 * PAGE, SIZE - 1] {
            rig.damage(A, "file", offset, Defect::Curable);
        }
        assert_content(read(rig), &content);
        rig.wait_until_cured(A);
    }
    rig.assert_on_both_disks("file", &content);
    rig.wait_until_reported(A, "disk_errors");
    rig.run_cli(A, "verify ledger");
    assert_eq!(observe(), before);
}

#[test]
fn reads_of_a_directory_are_repaired() {
    run("bs-repair", DIRECTORY, assert_reads_are_repaired);
}

#[test]
fn reads_of_a_volume_are_repaired() {
    run("bs-repair-volume", VOLUME, assert_reads_are_repaired);
}

/// The neighbouring pages share a folio with the unreadable one.
#[test]
fn only_the_unreadable_page_is_fetched() {
    run("bs-neighbours", DIRECTORY, |rig| {
        let content = rig.create_file("file");
        rig.damage(A, "file", MIDDLE, Defect::Curable);
        rig.damage(B, "file", MIDDLE - PAGE, Defect::Curable);
        rig.damage(B, "file", MIDDLE + PAGE, Defect::Curable);
        assert_content(fs::read(rig.mounted(A, "file")), &content);
        rig.wait_until_cured(A);
    });
}

#[test]
fn supplied_page_has_the_latest_write() {
    run("bs-latest", DIRECTORY, |rig| {
        let mut content = rig.create_file("file");
        for _ in 0..5 {
            overwrite(&rig.mounted(A, "file"), &mut content, MIDDLE, PAGE);
            rig.damage(A, "file", MIDDLE, Defect::Curable);
            assert_content(fs::read(rig.mounted(A, "file")), &content);
            rig.wait_until_cured(A);
        }
    });
}

fn assert_partial_writes_succeed(rig: &Rig, node: usize) {
    let mut content = rig.create_file("file");
    let engine = rig.site.nodes[A].engine_pid();
    // The second write begins with readable pages, and ends in the unreadable one.
    for (offset, length) in [(MIDDLE + 100, 100), (MIDDLE - 2 * PAGE, 2 * PAGE + 100)] {
        rig.damage(node, "file", MIDDLE + 3000, Defect::Curable);
        overwrite(&rig.mounted(A, "file"), &mut content, offset, length)
            .sync_all()
            .expect("flush");
        rig.wait_until_cured(node);
        rig.wait_in_sync(A);
    }
    rig.damage(node, "file", SIZE - 1000, Defect::Curable);
    rig.run_shell(A, "printf end >> $DATA/file; sync $DATA/file");
    content.extend(b"end");
    rig.wait_until_cured(node);
    rig.wait_in_sync(A);
    rig.assert_on_both_disks("file", &content);
    rig.run_cli(A, "verify ledger");
    assert_eq!(rig.site.nodes[A].engine_pid(), engine);
}

#[test]
fn partial_write_and_append_repair_the_primary() {
    run("bs-partial-a", DIRECTORY, |rig| {
        assert_partial_writes_succeed(rig, A)
    });
}

#[test]
fn partial_write_and_append_repair_the_secondary() {
    run("bs-partial-b", DIRECTORY, |rig| {
        assert_partial_writes_succeed(rig, B)
    });
}

fn assert_permanent_sectors_are_supplied(rig: &mut Rig) {
    let mut content = rig.create_file("file");
    rig.damage(A, "file", MIDDLE, Defect::Unreadable);
    rig.damage(A, "file", 2 * MIDDLE, Defect::Dead);
    for (name, read) in READERS {
        let hits = rig.count_hits(A);
        rig.evict_data(A, "file");
        assert_content(read(rig), &content);
        assert!(rig.count_hits(A) > hits, "the {name} read was cached");
    }
    // Later flushes must not inherit the error of the rewrite.
    overwrite(&rig.mounted(A, "file"), &mut content, 0, PAGE)
        .sync_all()
        .expect("flush");
    rig.run_cli(A, "sync ledger");
    rig.wait_until_reported(A, "disk_errors");
    rig.assert_stays_primary(A);
    assert!(!rig.is_reported(A, "disk_damaged"));
}

#[test]
fn failed_rewrite_in_a_directory_only_warns() {
    run(
        "bs-permanent",
        DIRECTORY,
        assert_permanent_sectors_are_supplied,
    );
}

#[test]
fn failed_rewrite_in_a_volume_only_warns() {
    run(
        "bs-permanent-volume",
        VOLUME,
        assert_permanent_sectors_are_supplied,
    );
}

#[test]
fn checksum_error_of_btrfs_is_repaired() {
    run(
        "bs-btrfs",
        Options {
            filesystem: "btrfs",
            ..DIRECTORY
        },
        |rig| {
            let content = rig.create_file("file");
            let corrupt = |node: usize| {
                let script = "sync -f $2; blockdev --flushbufs $0
                btrfs-map-logical -l $1 -b 4096 $0 | awk '/^mirror 1/ { print $6; exit }'";
                let logical = rig.locate_data(node, "file", MIDDLE).to_string();
                let mut shell = Command::new("sh");
                shell
                    .args(["-ec", script])
                    .arg(rig.disks[node].device_path());
                let position = run_tool(shell.arg(logical).arg(rig.backing(node, "")));
                rig.disks[node]
                    .erase_sector(position.trim().parse().unwrap())
                    .unwrap();
                rig.evict_data(node, "file");
                assert_eio(fs::read(rig.backing(node, "file")));
            };
            corrupt(A);
            assert_content(fs::read(rig.mounted(A, "file")), &content);
            wait_until("the block is rewritten", || {
                read_direct(&rig.backing(A, "file")).is_ok()
            });
            rig.wait_until_reported(A, "disk_errors");
            corrupt(B);
            rig.run_cli(A, "verify ledger");
            rig.assert_on_both_disks("file", &content);
        },
    );
}

fn count_errors(rig: &Rig) -> f64 {
    let metrics = rig.read_metrics(A);
    let samples = metrics
        .lines()
        .filter(|line| line.starts_with("understudy_disk_errors_total"));
    samples
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum()
}

#[test]
fn repaired_error_is_counted_and_warns_until_it_is_acknowledged() {
    run("bs-warning", DIRECTORY, |rig| {
        let content = rig.create_file("file");
        assert_eq!(count_errors(rig), 0.0);
        // An acknowledgement does not cover later errors.
        for _ in 0..2 {
            let before = count_errors(rig);
            rig.damage(A, "file", MIDDLE, Defect::Curable);
            assert_content(fs::read(rig.mounted(A, "file")), &content);
            wait_until("the error is counted", || count_errors(rig) > before);
            rig.run_cli(A, "verify ledger");
            rig.site.nodes[A].reexecute_daemon();
            for node in [A, B] {
                rig.wait_for_disk_warning(node, A);
            }
            wait_until("the nodes reach each other", || {
                rig.site.are_all_networks_up(A)
            });
            rig.run_cli(A, "acknowledge disk_errors");
            for node in [A, B] {
                wait_until("the status is OK", || {
                    rig.try_cli(node, "status --check").0 == Some(0)
                });
            }
        }
    });
}

/// Regression test: an extending allocation failed on the primary, and a truncation blocked every
/// resync of the secondary.
#[test]
fn changes_of_size_repair_either_node() {
    run("bs-resize", DIRECTORY, |rig| {
        for (node, name) in [(A, "first"), (B, "second")] {
            let mut content = rig.create_file(name);
            for (bad, command, size) in [
                (SIZE - 1000, "fallocate -l", SIZE + 2 * PAGE),
                (MIDDLE, "truncate -s", MIDDLE + 1000),
            ] {
                rig.damage(node, name, bad, Defect::Curable);
                rig.run_shell(
                    A,
                    &format!("{command} {size} $DATA/{name}; sync $DATA/{name}"),
                );
                content.resize(size, 0);
                wait_until("a verify is clean", || {
                    rig.try_cli(A, "verify ledger").0 == Some(0)
                });
                rig.assert_on_both_disks(name, &content);
            }
        }
        assert!(!rig.is_reported(A, "disk_damaged"));
    });
}
