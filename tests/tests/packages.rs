//! Tests the packages that `packaging/build` creates. They must pass lintian, install, refuse
//! removal while in use, and leave nothing behind when removed. The test runs in a temporary root
//! that is based on this machine's files.

use std::process::Command;
use tests::lab::understudy_binary;

const PACKAGING: testbed::SlowSuite = testbed::SlowSuite {
    name: "packaging",
    files: &["/usr/bin/lintian", "/usr/bin/man"],
};

#[test]
fn packages_install_and_remove_cleanly() {
    if !PACKAGING.should_run() {
        return;
    }
    testbed::require_root();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/packages/story");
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
        script,
    ]);
    let status = command
        .arg(understudy_binary())
        .status()
        .expect("run unshare");
    assert!(
        status.success(),
        "the last line of the output names the step that failed"
    );
}
