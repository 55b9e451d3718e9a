//! Runs the program on the recorded session and disks of every release. See
//! `tests/frozen/README.md`.

use std::fs;
use std::path::Path;
use std::process::Command;
use tests::lab::understudy_binary;

const DISKS: testbed::SlowSuite = testbed::SlowSuite {
    name: "disks of releases",
    files: &["/usr/bin/jq"],
};

fn check_every_release(part: &str) {
    testbed::require_root();
    let frozen = Path::new(env!("CARGO_MANIFEST_DIR")).join("frozen");
    let entries = fs::read_dir(&frozen).expect("list the releases");
    let releases: Vec<_> = entries
        .map(|entry| entry.expect("read an entry").path())
        .filter(|path| path.is_dir())
        .collect();
    assert!(!releases.is_empty());
    for release in releases {
        let status = Command::new(frozen.join("check"))
            .args([understudy_binary(), &release, Path::new(part)])
            .status()
            .expect("run the script");
        assert!(status.success(), "{}: {status}", release.display());
    }
}

#[test]
fn secondary_applies_the_recorded_session_of_every_release() {
    check_every_release("session");
}

#[test]
fn cluster_starts_on_the_disks_of_every_release() {
    if DISKS.should_run() {
        check_every_release("disks");
    }
}
