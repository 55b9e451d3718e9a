//! Negative controls for `tests/run`: a copy of it runs a small workspace whose tests fail, crash,
//! hang and skip, and its summary must report each of them.

#![allow(clippy::unwrap_used)] // A panic is how a test fails.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use tests::lab::Lab;

const CONTROLS: &str = r#"
#![allow(dead_code)]
mod prerequisite;
use prerequisite::*;
const SLOW: SlowSuite = SlowSuite { name: "example", files: &[] };
const INCOMPLETE: SlowSuite = SlowSuite { name: "example", files: &["/no/such/tool"] };

#[test] fn good_passes() {}
#[test] fn good_lacks_a_tool() { skip("no tool") }
#[test] fn good_lacks_it_in_a_thread() { std::thread::spawn(|| skip("no tool")).join().unwrap() }
#[test] fn good_needs_root() { require_root() }
#[test] #[should_panic] fn good_needs_root_to_panic() { require_root(); panic!() }
#[test] fn good_is_slow() { if SLOW.should_run() {} }
#[test] fn good_is_slow_and_lacks_a_file() { assert!(!INCOMPLETE.should_run()) }
#[test] #[ignore = "a measurement"] fn good_is_ignored() {}

#[test] fn bad_fails() { panic!("the cause") }
#[test] fn bad_skips_then_fails() { skip("no tool"); panic!() }
#[test] fn bad_crashes() { std::process::abort() }
#[test] fn bad_exits_early() { std::process::exit(0) }
#[test] fn hangs() { loop { std::thread::park() } }
"#;

/// A workspace with a copy of `tests/run` and the tests above.
struct Workspace(Arc<Lab>);

/// The exit status and standard output of `tests/run`.
struct Report(Option<i32>, String);

impl Workspace {
    fn new() -> Workspace {
        let workspace = Workspace(Lab::new("runner"));
        let manifest = "[package]\nname = \"sample\"\nedition = \"2024\"\n[workspace]\n";
        workspace.write_executable("Cargo.toml", manifest);
        workspace.write_executable("src/lib.rs", "");
        workspace.write_executable("tests/controls/main.rs", CONTROLS);
        workspace.write_executable(
            "tests/controls/prerequisite.rs",
            include_str!("../testbed/src/prerequisite.rs"),
        );
        workspace.write_executable("tests/setup", "#!/bin/sh\necho \"setup with '$*'\"\n");
        workspace.write_executable("tests/fuzz/run", "#!/bin/sh\n[ \"$1\" -gt 0 ]\n");
        let source = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut copy = Command::new("cp");
        copy.arg("-r")
            .args([source.join("run"), source.join("runner")])
            .arg(workspace.0.dir.join("tests"));
        testbed::run_checked(&mut copy, "").unwrap();
        workspace
    }

    /// Writes an executable file.
    fn write_executable(&self, name: &str, content: &str) {
        let path = self.0.dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn run_test_runner(&self, arguments: &[&str], variables: &[(&str, &str)]) -> Report {
        // Inherit only the variables that locate the toolchain. The others configure the test run
        // that contains this test.
        let inherited = std::env::vars_os().filter(|(name, _)| {
            [
                "PATH",
                "HOME",
                "CARGO_HOME",
                "RUSTUP_HOME",
                "RUSTUP_TOOLCHAIN",
            ]
            .iter()
            .any(|kept| name == kept)
        });
        let output = Command::new(self.0.dir.join("tests/run"))
            .args(arguments)
            .env_clear()
            .envs(inherited)
            .envs(variables.iter().copied())
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        eprintln!("{stdout}{}", String::from_utf8_lossy(&output.stderr));
        Report(output.status.code(), stdout)
    }
}

impl Report {
    #[track_caller]
    fn assert_result(self, status: i32, last_line: &str) -> Report {
        assert_eq!(
            (self.0, self.1.lines().last()),
            (Some(status), Some(last_line))
        );
        self
    }

    #[track_caller]
    fn assert_contains(self, text: &str) -> Report {
        assert!(self.1.contains(text), "missing from the output: {text}");
        self
    }
}

#[test]
fn skipped_tests_are_grouped_by_reason_and_do_not_pass() {
    let report = Workspace::new()
        .run_test_runner(&["--quick", "good_"], &[])
        .assert_result(0, "1 passed, 0 failed, 7 skipped")
        .assert_contains(
            "Skipped: no tool\n    sample/controls::good_lacks_a_tool\n    \
             sample/controls::good_lacks_it_in_a_thread\n",
        )
        .assert_contains("without --quick\n    sample/controls::good_needs_root\n")
        .assert_contains("--full\n    sample/controls::good_is_slow\n")
        .assert_contains("a measurement\n    sample/controls::good_is_ignored\n");
    assert!(!report.1.contains("setup with"));
}

#[test]
fn in_ci_skips_fail_only_if_caused_by_missing_prerequisites() {
    Workspace::new()
        .run_test_runner(&["--quick", "good_"], &[("CI", "true")])
        .assert_result(1, "1 passed, 2 failed, 5 skipped")
        .assert_contains("    sample/controls::good_lacks_a_tool: exit status 101");
}

#[test]
fn failures_and_crashes_are_reported_and_other_tests_still_run() {
    Workspace::new()
        .run_test_runner(&["--quick", "bad_", "good_passes"], &[])
        .assert_result(1, "1 passed, 4 failed, 0 skipped")
        .assert_contains("the cause")
        .assert_contains("    sample/controls::bad_fails: exit status 101")
        .assert_contains("    sample/controls::bad_skips_then_fails: exit status 101")
        .assert_contains("    sample/controls::bad_crashes: killed by signal 6")
        .assert_contains("    sample/controls::bad_exits_early: exited without reporting a result");
}

#[test]
fn report_names_hanging_test() {
    Workspace::new()
        .run_test_runner(&["--quick", "hangs"], &[("UNDERSTUDY_TEST_TIMEOUT", "1")])
        .assert_result(1, "0 passed, 1 failed, 0 skipped")
        .assert_contains("    sample/controls::hangs: timed out");
}

#[test]
fn report_names_test_program_that_crashes_at_startup() {
    let workspace = Workspace::new();
    workspace.write_executable(
        "tests/startup.rs",
        r#"extern "C" fn crash() { std::process::abort() }
        #[used] #[unsafe(link_section = ".init_array")] static CRASH: extern "C" fn() = crash;"#,
    );
    workspace
        .run_test_runner(&["--quick", "good_passes"], &[])
        .assert_result(1, "1 passed, 1 failed, 0 skipped")
        .assert_contains("    sample/startup: crashed or hung");
}

#[test]
fn report_names_test_program_that_does_not_compile() {
    let workspace = Workspace::new();
    workspace.write_executable("tests/broken.rs", "not Rust");
    workspace
        .run_test_runner(&["--quick"], &[])
        .assert_result(1, "0 passed, 1 failed, 0 skipped")
        .assert_contains("    sample (test \"broken\"): does not compile");
}

#[test]
fn long_tests_start_first_or_only_in_the_full_tier() {
    let workspace = Workspace::new();
    workspace.write_executable("tests/controls/main.rs", "");
    workspace.write_executable(
        "src/lib.rs",
        "#[test] fn a() {} #[test] fn b() {} mod c { #[test] fn d() {} #[test] fn e() {} }",
    );
    workspace.write_executable(
        "tests/runner/long-tests",
        "full sample/sample::b\nany sample/sample::c::\nfull sample/sample::renamed\n",
    );
    workspace
        .run_test_runner(&["--quick", "--jobs", "1"], &[])
        .assert_result(1, "4 passed, 1 failed, 2 skipped")
        .assert_contains("--full\n    sample/sample::b\n")
        .assert_contains("sample/sample::renamed: listed in long-tests, but does not exist");
    let results = workspace.0.dir.join("target/test-logs/quick/results.tsv");
    let results = fs::read_to_string(results).unwrap();
    let passed = results
        .lines()
        .filter_map(|line| line.strip_prefix("passed\tsample/sample::"));
    let order = Vec::from_iter(passed.filter_map(|line| line.split('\t').next()));
    assert_eq!(order, ["c::d", "c::e", "a"]);
}

#[test]
fn exclusive_tests_run_after_all_others_and_only_in_the_full_tier() {
    testbed::require_root();
    let workspace = Workspace::new();
    workspace.write_executable(
        "src/lib.rs",
        r#"#[test] fn alone() { assert!(std::fs::exists("done").unwrap()) }
        #[test] fn other() { std::fs::write("done", "").unwrap() }"#,
    );
    workspace.write_executable("tests/runner/long-tests", "alone sample/sample::alone\n");
    workspace
        .run_test_runner(&["--full", "--jobs", "1", "sample/sample"], &[])
        .assert_result(0, "2 passed, 0 failed, 0 skipped");
    workspace
        .run_test_runner(&["sample/sample"], &[])
        .assert_result(0, "1 passed, 0 failed, 1 skipped");
}

#[test]
fn a_filter_that_matches_nothing_fails() {
    Workspace::new()
        .run_test_runner(&["--quick", "misspelt"], &[])
        .assert_result(1, "0 passed, 1 failed, 0 skipped");
}

#[test]
fn higher_test_tiers_run_setup_and_more_tests() {
    testbed::require_root();
    let workspace = Workspace::new();
    let filters = ["good_", "fuzz", "doctests"];
    workspace
        .run_test_runner(&filters, &[])
        .assert_result(0, "4 passed, 0 failed, 6 skipped")
        .assert_contains("setup with ''");
    workspace
        .run_test_runner(&[&["--full"], &filters[..]].concat(), &[])
        .assert_result(0, "6 passed, 0 failed, 4 skipped")
        .assert_contains("setup with '--full'")
        .assert_contains("Skipped: /no/such/tool is missing");
    workspace.write_executable("tests/setup", "#!/bin/sh\nexit 1\n");
    workspace
        .run_test_runner(&[], &[])
        .assert_result(1, "0 passed, 1 failed, 0 skipped")
        .assert_contains("    tests/setup: exit status 1");
}
