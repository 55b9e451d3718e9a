//! A replicated directory is unmounted while in use, or another file system is mounted over it.
//!
//! Regression tests: this went undetected. Files opened by path from then on were in the backing
//! directory, acknowledged but not replicated, while the status showed that the pair was in sync.

use crate::LIMIT;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use tests::engine::{DEFAULT_TIMEOUT, Engine, poll_until_some};
use tests::hosts::Host;
use tests::lab::run_scenario;
use tests::pair::Pair;

/// The number of times that the directory is unmounted.
const UNMOUNTS: usize = 20;

fn unmount(host: &Host, dir: &Path) {
    host.run([Path::new("umount"), Path::new("-l"), dir]);
}

/// Unmounts all layers, faster than the engine can restore them.
fn unmount_all_layers(host: &Host, dir: &Path) {
    let script = "for time in 1 2 3 4 5 6; do umount -l \"$1\" 2> /dev/null; done; true";
    host.run([
        "sh",
        "-c",
        script,
        "-",
        dir.to_str().expect("the path is valid UTF-8"),
    ]);
}

/// Waits until the engine has logged `message` this many times.
fn wait_for_log(engine: &Engine, message: &str, times: usize) {
    let found = poll_until_some(DEFAULT_TIMEOUT, || {
        (engine.stderr().matches(message).count() >= times).then_some(())
    });
    assert!(
        found.is_some(),
        "`{message}` was not logged {times} times: {}",
        engine.stderr()
    );
}

/// Writes one file after another by path until `stop` is set. Counts the successes in `written`,
/// and returns the number of refused writes.
fn write_files_until_stopped(dir: &Path, stop: &AtomicBool, written: &AtomicU32) -> u32 {
    let mut refused = 0;
    while !stop.load(SeqCst) {
        let number = written.load(SeqCst);
        match fs::write(dir.join(format!("by-path-{number}")), number.to_string()) {
            Ok(()) => drop(written.fetch_add(1, SeqCst)),
            Err(err) => {
                assert_eq!(err.kind(), ErrorKind::ReadOnlyFilesystem, "{err}");
                refused += 1;
            }
        }
    }
    refused
}

#[test]
fn unmounted_primary_is_remounted_without_losing_writes() {
    run_scenario("unmounted-a", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let (dir, stop, written) = (pair.mount_path(), AtomicBool::new(false), AtomicU32::new(0));
        let mut open = File::create(dir.join("open")).expect("create a file");
        let refused = std::thread::scope(|scope| {
            let writer = scope.spawn(|| write_files_until_stopped(&dir, &stop, &written));
            for time in 1..=UNMOUNTS {
                let before = written.load(SeqCst);
                unmount(&pair.a, &pair.dir_a);
                open.write_all(b"still here\n")
                    .expect("an open file remains writable");
                wait_for_log(pair.primary(), "has been mounted again", time);
                let resumed = poll_until_some(DEFAULT_TIMEOUT, || {
                    (written.load(SeqCst) > before + 10).then_some(())
                });
                assert!(
                    resumed.is_some(),
                    "writes by path do not resume: {}",
                    pair.primary().stderr()
                );
            }
            stop.store(true, SeqCst);
            writer.join().expect("the writer does not panic")
        });
        let written = written.load(SeqCst);
        eprintln!(
            "{written} files written by path and {refused} refused during {UNMOUNTS} unmounts"
        );
        pair.primary().wait_state("PRIM", "uptodate");
        pair.flush_both_nodes();
        for number in 0..written {
            let on_secondary =
                fs::read_to_string(pair.replica_path().join(format!("by-path-{number}")));
            assert_eq!(
                on_secondary.expect("every acknowledged file is on the secondary"),
                number.to_string()
            );
        }
        assert_eq!(
            fs::read_to_string(pair.replica_path().join("open"))
                .expect("read")
                .lines()
                .count(),
            UNMOUNTS
        );
        drop(open);
        pair.stop_and_compare();
    });
}

/// Any write that reaches the backing directory is found there and replicated to the secondary.
#[test]
fn writes_to_backing_directory_while_unmounted_are_replicated() {
    run_scenario("unmounted-bare", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        let (dir, stop, written) = (pair.mount_path(), AtomicBool::new(false), AtomicU32::new(0));
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| write_files_until_stopped(&dir, &stop, &written));
            for _ in 0..5 {
                unmount_all_layers(&pair.a, &pair.dir_a);
                let before = written.load(SeqCst);
                let resumed = poll_until_some(DEFAULT_TIMEOUT, || {
                    (written.load(SeqCst) > before + 10).then_some(())
                });
                assert!(
                    resumed.is_some(),
                    "writes by path do not resume: {}",
                    pair.primary().stderr()
                );
            }
            stop.store(true, SeqCst);
            writer.join().expect("the writer does not panic")
        });
        let written = written.load(SeqCst);
        eprintln!(
            "{written} files written; periods without replication: {}",
            pair.primary()
                .stderr()
                .matches("modified without replication")
                .count()
        );
        for number in 0..written {
            let on_secondary = || {
                fs::read_to_string(pair.replica_path().join(format!("by-path-{number}")))
                    .is_ok_and(|text| text == number.to_string())
            };
            assert!(
                poll_until_some(DEFAULT_TIMEOUT, || on_secondary().then_some(())).is_some(),
                "acknowledged file {number} was not replicated: {}",
                pair.primary().stderr()
            );
        }
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}

#[test]
fn foreign_mount_over_primary_is_moved_away() {
    run_scenario("mounted-over", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        pair.a.run([
            Path::new("mount"),
            Path::new("-t"),
            Path::new("tmpfs"),
            Path::new("none"),
            &pair.dir_a,
        ]);
        wait_for_log(pair.primary(), "has been moved to", 1);
        fs::write(pair.mount_path().join("file"), "replicated").expect("write");
        pair.flush_both_nodes();
        assert_eq!(
            fs::read_to_string(pair.replica_path().join("file")).expect("read"),
            "replicated"
        );
        pair.stop_and_compare();
    });
}

#[test]
fn secondary_restores_its_unmounted_read_only_mount() {
    run_scenario("unmounted-b", LIMIT, |lab| {
        let pair = Pair::start_in_sync(lab);
        fs::write(pair.mount_path().join("file"), "of the primary").expect("write");
        let (dir, stop, written) = (
            pair.replica_path(),
            AtomicBool::new(false),
            AtomicU32::new(0),
        );
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| write_files_until_stopped(&dir, &stop, &written));
            for time in 1..=UNMOUNTS {
                unmount(&pair.b, &pair.dir_b);
                wait_for_log(
                    pair.secondary(),
                    "was unmounted and has been restored",
                    time,
                );
            }
            assert_eq!(written.load(SeqCst), 0, "the secondary was modified");
            unmount_all_layers(&pair.b, &pair.dir_b);
            wait_for_log(
                pair.secondary(),
                "was unmounted and has been restored",
                UNMOUNTS + 1,
            );
            stop.store(true, SeqCst);
            writer.join().expect("the writer does not panic");
        });
        eprintln!(
            "{} writes reached the backing directory",
            written.load(SeqCst)
        );
        let gone = |number: u32| !dir.join(format!("by-path-{number}")).exists();
        let undone = poll_until_some(DEFAULT_TIMEOUT, || {
            (0..=written.load(SeqCst)).all(gone).then_some(())
        });
        assert!(
            undone.is_some(),
            "the secondary's modifications were not reverted: {}",
            pair.secondary().stderr()
        );
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}
