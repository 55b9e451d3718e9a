//! Somebody unmounts a replicated directory while it is in use, or mounts something over it. Nobody noticed: what was opened by its path
//! from then on lay in the bare directory, acknowledged and on no other node, while the state said that both were in sync.

use crate::LIMIT;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use tests::engine::{Engine, PATIENCE, wait_for};
use tests::hosts::Host;
use tests::lab::scenario;
use tests::pair::Pair;

/// So often.
const TIMES: usize = 20;

fn unmount(host: &Host, dir: &Path) {
    host.run([Path::new("umount"), Path::new("-l"), dir]);
}

/// Faster than it can be put back.
fn unmount_all(host: &Host, dir: &Path) {
    let often = "for time in 1 2 3 4 5 6; do umount -l \"$1\" 2> /dev/null; done; true";
    host.run(["sh", "-c", often, "-", dir.to_str().expect("a plain path")]);
}

/// Until the engine has said `words` so often.
fn told(engine: &Engine, words: &str, times: usize) {
    let told = wait_for(PATIENCE, || {
        (engine.stderr().matches(words).count() >= times).then_some(())
    });
    assert!(
        told.is_some(),
        "not {times} times `{words}`: {}",
        engine.stderr()
    );
}

/// Writes one file after the other by its path until `over`; gives how many were written and how many refused.
fn write_by_path(dir: &Path, over: &AtomicBool, written: &AtomicU32) -> u32 {
    let mut refused = 0;
    while !over.load(SeqCst) {
        let number = written.load(SeqCst);
        match fs::write(dir.join(format!("by-path-{number}")), number.to_string()) {
            Ok(()) => drop(written.fetch_add(1, SeqCst)),
            Err(why) => {
                assert_eq!(why.kind(), ErrorKind::ReadOnlyFilesystem, "{why}");
                refused += 1;
            }
        }
    }
    refused
}

#[test]
fn the_primary_is_unmounted_beneath_a_writer() {
    scenario("unmounted-a", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let (dir, over, written) = (pair.mounted(), AtomicBool::new(false), AtomicU32::new(0));
        let mut open = File::create(dir.join("open")).expect("create a file");
        let refused = std::thread::scope(|scope| {
            let writer = scope.spawn(|| write_by_path(&dir, &over, &written));
            for time in 1..=TIMES {
                let before = written.load(SeqCst);
                unmount(&pair.a, &pair.dir_a);
                open.write_all(b"still here\n")
                    .expect("an open file goes on");
                told(pair.primary(), "is mounted again", time);
                let goes_on = wait_for(PATIENCE, || {
                    (written.load(SeqCst) > before + 10).then_some(())
                });
                assert!(
                    goes_on.is_some(),
                    "nothing can be written by its path: {}",
                    pair.primary().stderr()
                );
            }
            over.store(true, SeqCst);
            writer.join().expect("the writer does not panic")
        });
        let written = written.load(SeqCst);
        eprintln!("{written} files written by their path, {refused} refused, in {TIMES} times");
        pair.primary().wait_state("PRIM", "uptodate");
        pair.sync();
        for number in 0..written {
            let there = fs::read_to_string(pair.replica().join(format!("by-path-{number}")));
            assert_eq!(
                there.expect("what was acknowledged is on the secondary"),
                number.to_string()
            );
        }
        assert_eq!(
            fs::read_to_string(pair.replica().join("open"))
                .expect("read")
                .lines()
                .count(),
            TIMES
        );
        drop(open);
        pair.finish();
    });
}

/// Whatever gets through to the bare directory is found there, and brought to the secondary.
#[test]
fn the_primary_is_laid_bare_beneath_a_writer() {
    scenario("unmounted-bare", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        let (dir, over, written) = (pair.mounted(), AtomicBool::new(false), AtomicU32::new(0));
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| write_by_path(&dir, &over, &written));
            for _ in 0..5 {
                unmount_all(&pair.a, &pair.dir_a);
                let before = written.load(SeqCst);
                let goes_on = wait_for(PATIENCE, || {
                    (written.load(SeqCst) > before + 10).then_some(())
                });
                assert!(
                    goes_on.is_some(),
                    "nothing can be written by its path: {}",
                    pair.primary().stderr()
                );
            }
            over.store(true, SeqCst);
            writer.join().expect("the writer does not panic")
        });
        let written = written.load(SeqCst);
        eprintln!(
            "{written} files written; past the replication: {}",
            pair.primary()
                .stderr()
                .matches("past the replication")
                .count()
        );
        for number in 0..written {
            let there = || {
                fs::read_to_string(pair.replica().join(format!("by-path-{number}")))
                    .is_ok_and(|text| text == number.to_string())
            };
            assert!(
                wait_for(PATIENCE, || there().then_some(())).is_some(),
                "file {number} was acknowledged: {}",
                pair.primary().stderr()
            );
        }
        pair.wait_in_sync();
        pair.finish();
    });
}

#[test]
fn something_is_mounted_over_the_primary() {
    scenario("mounted-over", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        pair.a.run([
            Path::new("mount"),
            Path::new("-t"),
            Path::new("tmpfs"),
            Path::new("none"),
            &pair.dir_a,
        ]);
        told(pair.primary(), "was moved to", 1);
        fs::write(pair.mounted().join("file"), "replicated").expect("write");
        pair.sync();
        assert_eq!(
            fs::read_to_string(pair.replica().join("file")).expect("read"),
            "replicated"
        );
        pair.finish();
    });
}

#[test]
fn the_cover_of_the_secondary_is_taken_off() {
    scenario("unmounted-b", LIMIT, |lab| {
        let pair = Pair::in_sync(lab);
        fs::write(pair.mounted().join("file"), "of the primary").expect("write");
        let (dir, over, written) = (pair.replica(), AtomicBool::new(false), AtomicU32::new(0));
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| write_by_path(&dir, &over, &written));
            for time in 1..=TIMES {
                unmount(&pair.b, &pair.dir_b);
                told(pair.secondary(), "is read-only again", time);
            }
            assert_eq!(written.load(SeqCst), 0, "the secondary was changed");
            unmount_all(&pair.b, &pair.dir_b);
            told(pair.secondary(), "is read-only again", TIMES + 1);
            over.store(true, SeqCst);
            writer.join().expect("the writer does not panic");
        });
        eprintln!("{} files got through", written.load(SeqCst));
        let gone = |number: u32| !dir.join(format!("by-path-{number}")).exists();
        let undone = wait_for(PATIENCE, || {
            (0..=written.load(SeqCst)).all(gone).then_some(())
        });
        assert!(
            undone.is_some(),
            "the secondary stays changed: {}",
            pair.secondary().stderr()
        );
        pair.wait_in_sync();
        pair.finish();
    });
}
