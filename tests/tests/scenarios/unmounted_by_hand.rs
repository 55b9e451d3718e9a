//! A replicated directory is unmounted while in use, or another file system is mounted over it.
//!
//! Regression tests: this went undetected. Files opened by path from then on were in the backing
//! directory, acknowledged but not replicated, while the status showed that the pair was in sync.

use crate::LIMIT;
use std::fs;
use std::io::ErrorKind;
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

/// Regression test: the mount was restored before `rm` started, which erased both copies.
#[test]
fn unmounted_primary_stops_and_stays_write_protected() {
    run_scenario("unmounted-a", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        for (host, dir) in [(&pair.a, &pair.dir_a), (&pair.b, &pair.dir_b)] {
            let output = host.try_run([Path::new("umount"), dir]);
            assert!(String::from_utf8_lossy(&output.stderr).contains("busy"));
        }
        fs::write(pair.mount_path().join("canary"), "text").expect("write");
        unmount(&pair.a, &pair.dir_a);
        let mut primary = pair.primary.take().expect("the primary was started");
        let delete = || fs::remove_file(pair.mount_path().join("canary")).expect_err("covered");
        while primary.is_running() {
            delete();
            std::thread::yield_now();
        }
        assert_eq!(delete().kind(), ErrorKind::ReadOnlyFilesystem);
        assert_eq!(primary.wait_exit(DEFAULT_TIMEOUT).code(), Some(1));

        restart_primary(&mut pair);
        assert_eq!(
            fs::read(pair.mount_path().join("canary")).expect("read"),
            b"text"
        );
        pair.stop_and_compare();
    });
}

fn restart_primary(pair: &mut Pair) {
    pair.primary = Some(pair.primary_engine_command().spawn());
    pair.primary().wait_ready();
    pair.wait_in_sync();
}

/// A change that reaches the backing directory is replicated only after the operator's next start.
#[test]
fn changes_below_all_mounts_are_found_at_the_next_start() {
    run_scenario("unmounted-bare", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let (file, copy) = (
            pair.mount_path().join("file"),
            pair.replica_path().join("file"),
        );
        fs::write(&file, "old").expect("write");
        pair.flush_both_nodes();
        let mut primary = pair.primary.take().expect("the primary was started");
        primary.freeze();
        let unmount = [Path::new("umount"), Path::new("-lic"), &pair.dir_a];
        while pair.a.try_run(unmount).status.success() {}
        fs::write(&file, "new").expect("write to the backing directory");
        primary.thaw();
        primary.wait_exit(DEFAULT_TIMEOUT);
        assert_eq!(fs::read(&copy).expect("read"), b"old");

        restart_primary(&mut pair);
        poll_until_some(DEFAULT_TIMEOUT, || {
            fs::read(&copy).ok().filter(|text| text == b"new")
        })
        .expect("the change is replicated");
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
