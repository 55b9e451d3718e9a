//! A user cannot make an engine exhaust its descriptors or its memory.

use crate::LIMIT;
use rustix::fs::{Mode, OFlags, mkdirat, openat};
use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::path::Path;
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some};
use tests::lab::run_scenario;
use tests::pair::Pair;

/// Keeps the engines that are started from now on from opening more than 400 files.
fn limit_open_files(pair: &mut Pair) {
    let wrapper = [
        "prlimit",
        "--nofile=400",
        "setpriv",
        "--bounding-set=-sys_resource",
    ];
    pair.wrapper = wrapper.map(String::from).into();
}

/// Regression test: each directory kept a descriptor, and other requests failed with `EMFILE`.
#[test]
fn removed_directories_that_stay_open_do_not_affect_other_files() {
    run_scenario("open-removed", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        limit_open_files(&mut pair);
        pair.start();
        let script = "
import sys
from os import *
chdir(sys.argv[1])
for round in range(2):
    held = []
    for n in range(700):
        mkdir('d'); held.append(open('d', O_RDONLY))
        if n % 2: mkdir('e'); rename('e', 'd')
        rmdir('d')
    assert fstat(held[0]).st_nlink == 0 or round
    f = open('f', O_RDWR | O_CREAT); unlink('f'); write(f, b'data')
    assert pread(f, 9, 0) == b'data'
    mkdir(str(round))
    for fd in held: close(fd)
";
        pair.a.run([
            "/usr/bin/python3",
            "-c",
            script,
            &pair.dir_a.to_string_lossy(),
        ]);
        pair.stop_and_compare();
    });
}

/// Opens the innermost of 2,000 nested directories, which are created if necessary.
fn open_deep_directory(root: &Path) -> OwnedFd {
    let name = "n".repeat(255);
    (0..2000).fold(File::open(root).expect("open").into(), |dir, _| {
        let _ = mkdirat(&dir, &name, Mode::RWXU);
        openat(
            dir,
            &name,
            OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )
        .expect("descend")
    })
}

/// Regression test: the startup scan kept a descriptor and a whole path for each level, which took
/// 585 MiB.
#[test]
fn deep_tree_is_scanned_with_bounded_resources() {
    run_scenario("deep-scan", LIMIT, |lab| {
        let mut pair = Pair::create_on_small_disks(lab, ["ext4"; 2], 128);
        pair.start();
        open_deep_directory(&pair.mount_path());
        pair.primary.take().expect("a primary").stop();
        pair.secondary.take().expect("a secondary").stop();
        let innermost = open_deep_directory(&pair.replica_path());
        mkdirat(innermost, "canary", Mode::RWXU).expect("modify the replica");

        limit_open_files(&mut pair);
        let mut engine = pair.secondary_engine_command().spawn();
        engine.wait_ready();
        let found = poll_until_some(DEFAULT_TIMEOUT, || engine.stderr().find("/canary"));
        assert!(found.is_some(), "{}", engine.stderr());
        let status = fs::read_to_string(format!("/proc/{}/status", engine.pid())).expect("status");
        let peak = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
        let peak_kib: u64 = peak.expect("VmHWM").trim().parse().expect("a number");
        eprintln!("peak memory: {peak_kib} KiB");
        assert!(peak_kib < 200 << 10);
        engine.stop();
    });
}
