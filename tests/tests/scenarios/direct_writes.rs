//! Regression test: one program writes with `O_DIRECT` and native AIO while others read the same
//! file through the page cache. The kernel kept stale pages afterwards, which backups and a
//! restarted application then read.

use crate::LIMIT;
use std::fs;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::UNIX_EPOCH;
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;

pub fn check_no_stale_cached_pages(lab: &Arc<Lab>) {
    let pair = Pair::start_in_sync(lab);
    let file = pair.mount_path().join("file");
    fs::write(&file, vec![0; 4 << 20]).expect("write");
    for round in 1..=8 {
        let finished = AtomicBool::new(false);
        std::thread::scope(|threads| {
            for _ in 0..3 {
                threads.spawn(|| {
                    while !finished.load(SeqCst) {
                        fs::read(&file).expect("read");
                    }
                });
            }
            let args = [
                "--name=direct",
                "--ioengine=libaio",
                "--direct=1",
                "--iodepth=16",
                "--rw=randwrite",
                "--bs=4k",
                "--size=4m",
            ];
            let seed = format!("--randseed={round}");
            let output = pair
                .a
                .command("fio")
                .args(args)
                .args([&seed, "--refill_buffers"])
                .arg("--filename")
                .arg(pair.dir_a.join("file"))
                .output();
            finished.store(true, SeqCst);
            let output = output.expect("run fio");
            assert!(
                output.status.success(),
                "{}",
                String::from_utf8_lossy(&output.stderr)
            );
        });
        let (on_mount, on_replica) = (
            fs::read(&file).expect("read"),
            fs::read(pair.replica_path().join("file")).expect("read"),
        );
        let stale_pages = on_mount
            .chunks(4096)
            .zip(on_replica.chunks(4096))
            .filter(|(on_mount, on_replica)| on_mount != on_replica)
            .count();
        assert_eq!(stale_pages, 0, "stale pages after round {round}");
    }
    pair.stop_and_compare();
}

#[test]
fn direct_writes_leave_no_stale_cached_pages() {
    run_scenario("direct-writes", LIMIT, check_no_stale_cached_pages);
}

/// The engine skips the invalidation until a file is first accessed through the page cache.
pub fn check_first_buffered_read(lab: &Arc<Lab>) {
    let pair = Pair::start_in_sync(lab);
    let path = pair.mount_path().join("file");
    let file = fs::File::options()
        .write(true)
        .create_new(true)
        .custom_flags(libc::O_DIRECT)
        .open(&path)
        .expect("create");
    file.write_all_at(&[0; 4096], 0).expect("write");
    for byte in [1, 2] {
        file.set_modified(UNIX_EPOCH).expect("set the time");
        let mut fio = pair.a.command("fio");
        fio.args(["--name=direct", "--ioengine=libaio", "--direct=1"])
            .args(["--rw=write", "--size=4k", "--invalidate=0"])
            .arg(format!("--buffer_pattern={byte:#04x}"))
            .arg("--filename")
            .arg(pair.dir_a.join("file"));
        testbed::run_checked(&mut fio, "").expect("run fio");
        let modified = file.metadata().and_then(|metadata| metadata.modified());
        assert_ne!(modified.expect("stat"), UNIX_EPOCH);
        assert_eq!(fs::read(&path).expect("read"), [byte; 4096]);
    }
    drop(file);
    pair.stop_and_compare();
}

#[test]
fn direct_writes_are_visible_before_and_after_the_first_buffered_read() {
    run_scenario("direct-only", LIMIT, check_first_buffered_read);
}
