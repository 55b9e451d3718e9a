//! Reporting of tests that cannot run because a prerequisite is missing.
//!
//! libtest has no result for a test that decides at run time not to run. Such a test therefore
//! appends a record to a file that `tests/run` provides, and the summary counts it as skipped.

use std::fs::OpenOptions;
use std::io::Write;

/// Records that the current test is skipped because a prerequisite is missing. The caller then
/// returns.
///
/// `reason` names what is missing and how to obtain it. The summary groups tests by this text, so
/// it should not name the test. Call this on the test's own thread, whose name identifies the test.
///
/// # Panics
/// If `CI=true`, where a missing prerequisite is a failure, or if the record cannot be written.
#[track_caller]
pub fn skip(reason: &str) {
    assert!(
        std::env::var_os("CI").is_none_or(|value| value != "true"),
        "missing prerequisite, which is a failure under CI=true: {reason}"
    );
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("unnamed thread");
    let reason = reason.split_whitespace().collect::<Vec<_>>().join(" ");
    // Each record is a single append, so that records of concurrent tests do not interleave.
    let written = match std::env::var_os("UNDERSTUDY_SKIP_LOG") {
        Some(path) => OpenOptions::new()
            .append(true)
            .create(true)
            .open(path)
            .and_then(|mut log| log.write_all(format!("{test}\t{reason}\n").as_bytes())),
        // Plain `cargo test`. Unlike `eprintln!`, this bypasses libtest's output capture.
        None => std::io::stderr().write_all(format!("SKIPPED {test}: {reason}\n").as_bytes()),
    };
    if let Err(err) = written {
        panic!("failed to record that {test} is skipped ({reason}): {err}");
    }
}
