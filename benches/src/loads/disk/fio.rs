//! Runs fio and parses its report.

use crate::hosts::run_and_capture_stdout;
use anyhow::{Context, Result};
use serde::Deserialize;
use std::path::Path;
use std::process::Command;

/// The byte that all written data consists of. A simulated disk stores such pages without memory.
/// It is not zero, because zeros need not be replicated as data.
pub const FILL_BYTE: u8 = 0xa5;

/// The totals of one job, including its clones.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct JobResult {
    pub read: Transfers,
    pub write: Transfers,
}

/// The totals of one direction.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct Transfers {
    pub io_bytes: u64,
    pub iops: f64,
    pub total_ios: u64,
    pub lat_ns: Latencies,
}

/// The durations of the requests, in nanoseconds.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct Latencies {
    pub max: u64,
}

#[derive(Deserialize)]
struct Report {
    jobs: Vec<JobResult>,
}

/// Runs `jobs` concurrently on existing files in `dir`, for at most `seconds`. Each job is a list
/// of fio's options, separated by spaces.
pub fn run_fio(dir: &Path, seconds: u64, jobs: &[&str]) -> Result<Vec<JobResult>> {
    let mut fio = Command::new("fio");
    fio.current_dir(dir)
        .args(["--output-format=json", "--thread", "--group_reporting"])
        .args(["--allow_file_create=0", "--invalidate=0", "--randrepeat=0"])
        .arg(format!("--buffer_pattern={FILL_BYTE:#x}"))
        .arg(format!("--runtime={seconds}"));
    for (number, options) in jobs.iter().enumerate() {
        fio.args([&format!("--name=job{number}"), "--new_group"]);
        fio.args(
            options
                .split_whitespace()
                .map(|option| format!("--{option}")),
        );
    }
    let output = run_and_capture_stdout(&mut fio)?;
    // Notes may precede the report.
    let report = output
        .find('{')
        .and_then(|start| serde_json::from_str::<Report>(&output[start..]).ok());
    report
        .map(|report| report.jobs)
        .filter(|results| results.len() == jobs.len())
        .with_context(|| format!("cannot parse the output of fio: {output}"))
}
