//! Test tiers, and reporting of tests that do not run.
//!
//! libtest has no result for a test that decides at run time not to run. `tests/run` therefore
//! starts each test in a process of its own and names a file in `UNDERSTUDY_SKIP_LOG`. A test that
//! writes a record to that file is counted as skipped (see `tests/runner/common.sh`). `cargo test`
//! does the same through `tests/runner/cargo`.
//!
//! This file uses only the standard library, because the tests of `tests/run` compile it alone.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

#[derive(Clone, Copy, PartialEq)]
enum Tier {
    Quick,
    Default,
    Full,
}

/// Returns the test tier that `tests/run` or Cargo's runner selected. A test program that is
/// started directly, as in a guest, runs everything.
fn selected_test_tier() -> Tier {
    match std::env::var("UNDERSTUDY_TIER").as_deref() {
        Ok("quick") => Tier::Quick,
        Ok("default") => Tier::Default,
        Ok("full") | Err(_) => Tier::Full,
        Ok(other) => panic!("UNDERSTUDY_TIER is `{other}`; use quick, default or full"),
    }
}

/// Records that the current test is skipped because a prerequisite is missing. The caller then
/// returns.
///
/// `reason` names what is missing and how to obtain it. The summary groups tests by this text, so
/// it should not name the test.
///
/// # Panics
/// If `CI=true`, where a missing prerequisite is a failure, or if the record cannot be written.
#[track_caller]
pub fn skip(reason: &str) {
    assert!(
        std::env::var_os("CI").is_none_or(|value| value != "true"),
        "missing prerequisite, which is a failure under CI=true: {reason}"
    );
    record_skip("returned", reason);
}

/// Declares that the current test needs root. In the quick tier, the test is reported as skipped
/// and this function does not return, even for root: the tier is the same for every user.
///
/// It unwinds instead of returning so that a shared fixture can call it for all of its tests. Call
/// it on the test's own thread.
///
/// # Panics
/// In the other tiers, if the user is not root.
#[track_caller]
pub fn require_root() {
    if selected_test_tier() == Tier::Quick {
        record_skip("unwound", "needs root; run `tests/run` as root");
        std::panic::resume_unwind(Box::new("skipped: needs root"));
    }
    assert!(
        std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0),
        "this test needs root; run it as root, or use tests/run --quick"
    );
}

/// A group of tests that only `tests/run --full` runs.
pub struct SlowSuite {
    /// The suite's name, which appears in the reason for a skipped test.
    pub name: &'static str,
    /// Files that only `tests/setup --full` installs: absolute, or relative to the workspace.
    pub files: &'static [&'static str],
}

impl SlowSuite {
    /// Returns true if the current test should run. Otherwise records the skip, and the caller
    /// returns.
    ///
    /// # Panics
    /// Like [`skip`], if the tier includes the suite but one of its files is missing.
    #[must_use]
    #[track_caller]
    pub fn should_run(&self) -> bool {
        if selected_test_tier() != Tier::Full {
            let reason = format!("slow suite ({}); run tests/run --full", self.name);
            record_skip("returned", &reason);
            return false;
        }
        let result = self.check_files();
        if let Err(reason) = &result {
            skip(reason);
        }
        result.is_ok()
    }

    /// Checks that the suite's files are installed, whichever tier is selected.
    ///
    /// # Errors
    /// A message that names the first missing file, and the remedy.
    pub fn check_files(&self) -> Result<(), String> {
        let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut files = self.files.iter();
        match files.find(|file| !workspace.join(file).exists()) {
            Some(file) => Err(format!("{file} is missing; run tests/setup --full")),
            None => Ok(()),
        }
    }
}

/// Returns true if the running kernel has at least this version, and otherwise calls [`skip`].
#[must_use]
#[track_caller]
pub fn is_kernel_at_least(major: u32, minor: u32) -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let numbers = release
        .split(['.', '-'])
        .map_while(|part| part.parse::<u32>().ok());
    let is_sufficient = numbers.ge([major, minor]);
    if !is_sufficient {
        skip(&format!("needs Linux {major}.{minor} or later"));
    }
    is_sufficient
}

/// Returns how many of a randomised test's `full` cases the current tier runs: a tenth in the
/// quick tier and a third in the default tier, rounded up.
pub fn scale_case_count_to_test_tier(full: u64) -> u64 {
    match selected_test_tier() {
        Tier::Quick => full.div_ceil(10),
        Tier::Default => full.div_ceil(3),
        Tier::Full => full,
    }
}

/// Waits until no other test of this test program holds this lock, and holds it until the result
/// is dropped. A `Mutex` would not do, because `tests/run` starts a process for each test.
///
/// # Panics
/// If the test program's executable cannot be opened or locked.
#[must_use]
pub fn acquire_serial_test_lock() -> File {
    std::env::current_exe()
        .and_then(File::open)
        .and_then(|executable| executable.lock().map(|()| executable))
        .expect("lock the test executable")
}

/// Writes a skip record. `kind` says how the test ends: `returned` or `unwound`.
fn record_skip(kind: &str, reason: &str) {
    let reason = reason.split_whitespace().collect::<Vec<_>>().join(" ");
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("unnamed thread");
    // Unlike `eprintln!`, this bypasses libtest's output capture, so a direct run shows it.
    let _ = std::io::stderr().write_all(format!("SKIPPED {test}: {reason}\n").as_bytes());
    if let Some(path) = std::env::var_os("UNDERSTUDY_SKIP_LOG") {
        OpenOptions::new()
            .append(true)
            .create(true)
            .open(path)
            .and_then(|mut log| log.write_all(format!("{kind}\t{reason}\n").as_bytes()))
            .expect("write the skip record");
    }
}
