//! Tests the files that `packaging/release` creates. They must have a valid signature. The Debian
//! package must pass lintian, work on clean roots of Debian 12 and 13, refuse removal while in use,
//! and leave nothing behind when removed.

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
        "1800",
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
        let output = Command::new(format!("{packaging}/release"))
            .arg(&program)
            .env("UNDERSTUDY_PACKAGES", &packages)
            .output()
            .expect("run the build script");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains(cause), "{stderr}");
        assert!(!packages.exists());
    }
}

#[test]
fn tagged_release_needs_its_version_a_date_and_a_clean_checkout() {
    const SCRIPT: &str = r#"
        refuses() { ! output=$(packaging/release --tag $1 2>&1) && echo "$output" | grep "$2"; }
        mkdir -p checkout/target/dist; cd checkout; cp -r "$0/../packaging" .
        echo 'version = "1.2.3"' > Cargo.toml; echo '## 1.2.3 (unreleased)' > CHANGELOG.md
        refuses v1.2.4 'Cargo.toml has 1.2.3'
        refuses v1.2.3 'has no date'
        echo '## 1.2.3 (2030-01-02)' > CHANGELOG.md
        git init; git add .; git -c user.name=a -c user.email=a@example.org commit -m release
        refuses v1.2.3 'does not have that tag'
        git tag v1.2.3; touch stray
        refuses v1.2.3 'has changes'
        rm stray
        refuses v1.2.3 'dist: it exists'"#;
    testbed::require_root();
    let lab = Lab::new("packages-tag");
    let mut shell = Command::new("sh");
    shell
        .args(["-exc", SCRIPT, env!("CARGO_MANIFEST_DIR")])
        .current_dir(&lab.dir)
        .env("GIT_CONFIG_GLOBAL", "/dev/null");
    testbed::run_checked(&mut shell, "").expect("each mistake is refused");
}
