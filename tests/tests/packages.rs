//! The packages, as `packaging/build` makes them: sound by Debian's own judge, installed, kept while something runs, removed without
//! remains. In a root made of this machine's files, of which nothing stays.

use std::process::Command;
use tests::lab::understudy;

const PACKAGING: testbed::SlowSuite = testbed::SlowSuite {
    name: "packaging",
    files: &["/usr/bin/lintian", "/usr/bin/man"],
};

#[test]
fn installed_and_removed() {
    if !PACKAGING.should_run() {
        return;
    }
    testbed::require_root();
    let story = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/packages/story");
    let mut command = Command::new("timeout");
    command.args([
        "600",
        "unshare",
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "--propagation",
        "private",
        story,
    ]);
    let status = command.arg(understudy()).status().expect("run unshare");
    assert!(
        status.success(),
        "the last line of what it says is what failed"
    );
}
