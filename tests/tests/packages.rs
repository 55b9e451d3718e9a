//! Tests the packages that `packaging/build` creates. They must have a valid signature, pass
//! lintian, install, refuse removal while in use, and leave nothing behind when removed. The test
//! runs in a temporary root that is based on this machine's files.

use std::fs;
use std::process::Command;
use tests::lab::{Lab, understudy_binary};

const PACKAGING: testbed::SlowSuite = testbed::SlowSuite {
    name: "packaging",
    files: &["/usr/bin/gpg", "/usr/bin/lintian", "/usr/bin/man"],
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

#[test]
fn release_build_refuses_a_program_that_needs_a_newer_glibc_than_rhel_9() {
    // Only the tiers that need root install the packaging tools.
    testbed::require_root();
    let lab = Lab::new("packages-glibc");
    let packaging = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging");
    let (source, program) = (lab.dir.join("main.c"), lab.dir.join("program"));
    let packages = lab.dir.join("packages");
    let compile = |function: &str, options: &[&str]| {
        let text = format!("#include <stdlib.h>\nint main(void) {{ return {function}(); }}\n");
        fs::write(&source, text).expect("write the source");
        let mut cc = Command::new("cc");
        cc.args(options).arg("-o").args([&program, &source]);
        testbed::run_checked(&mut cc, "").expect("compile the program");
    };

    // Every program needs exactly 2.34, for `__libc_start_main`.
    compile("rand", &[]);
    let mut check = Command::new(format!("{packaging}/check-glibc"));
    testbed::run_checked(check.arg(&program), "").expect("glibc 2.34 is accepted");

    let truncated = lab.dir.join("truncated");
    fs::write(&truncated, &fs::read(&program).expect("read")[..3000]).expect("write");
    let mut check = Command::new(format!("{packaging}/check-glibc"));
    testbed::run_checked(check.arg(&truncated), "").expect_err("a truncated program is rejected");

    for (function, options, cause) in [
        ("arc4random", &[][..], "GLIBC_2.36 for arc4random"),
        (
            "rand",
            &["-Wl,-z,pack-relative-relocs"],
            "GLIBC_ABI_DT_RELR",
        ),
    ] {
        compile(function, options);
        let output = Command::new(format!("{packaging}/build"))
            .arg(&program)
            .env("UNDERSTUDY_PACKAGES", &packages)
            .env("UNDERSTUDY_RELEASE", "1")
            .output()
            .expect("run the build script");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains(cause), "{stderr}");
        assert!(!packages.exists());
    }
}
