//! Switches a module's cron jobs, and records them for the next boot.
//!
//! A primary that loses power leaves its jobs active. The record lets `understudy-guard.service`
//! park them before cron starts, without reading the configuration.

use cluster_config::jobs::{set_active, to_parked_path};
use cluster_config::lookup::none_if_missing;
use fsrepl::os::durable::replace_file;
use fsrepl::os::process::ProcessIdentity;
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

const SCHEMA: u32 = 1;
const RECORD_EXTENSION: &str = "jobs";
/// The programs of Debian's cron and of cronie, and the file that both write.
const CRON_PROGRAMS: [&str; 2] = ["/usr/sbin/cron", "/usr/sbin/crond"];
const CRON_PID_FILE: &str = "/run/crond.pid";

#[derive(Serialize, Deserialize)]
struct JobRecord {
    schema: u32,
    jobs: Vec<PathBuf>,
}

/// Records the `jobs` of `module` in the state directory. An empty list removes the record.
pub fn record(state: &Path, module: &str, jobs: &[PathBuf]) -> io::Result<()> {
    let path = state.join(format!("{module}.{RECORD_EXTENSION}"));
    let stored = none_if_missing(fs::read(&path))?;
    if jobs.is_empty() {
        return stored.map_or(Ok(()), |_| fs::remove_file(&path));
    }

    let record = JobRecord {
        schema: SCHEMA,
        jobs: jobs.to_vec(),
    };
    let bytes = serde_json::to_vec(&record)?;
    if stored.as_ref() == Some(&bytes) {
        return Ok(());
    }
    replace_file(&path, &bytes)
}

/// Returns true if cron is installed, but is not known to be running. A PID file that cannot be
/// read therefore causes a warning, like a missing one.
pub fn is_cron_stopped() -> bool {
    let text = fs::read_to_string(CRON_PID_FILE).ok();
    let pid = text.and_then(|text| text.trim().parse().ok());
    let mut programs = CRON_PROGRAMS.iter().map(Path::new);
    programs.any(Path::exists) && pid.and_then(ProcessIdentity::from_pid).is_none()
}

/// Activates or parks all `jobs`, even if one fails. The error names the last that has failed.
pub fn switch(jobs: &[PathBuf], is_active: bool) -> io::Result<()> {
    let mut result = Ok(());
    for job in jobs {
        if let Err(err) = set_active(job, is_active) {
            let text = format!("cannot rename {}: {err}", job.display());
            result = Err(io::Error::new(err.kind(), text));
        }
    }
    result
}

/// Returns the record of each module.
fn list_records(state: &Path) -> io::Result<Vec<PathBuf>> {
    let mut records = Vec::new();
    for entry in none_if_missing(fs::read_dir(state))?.into_iter().flatten() {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == RECORD_EXTENSION) {
            records.push(path);
        }
    }
    Ok(records)
}

/// Parks the recorded jobs of all modules.
pub fn park_recorded(state: &Path) -> io::Result<()> {
    let mut result = Ok(());
    for path in list_records(state)? {
        result = read_record(&path)
            .and_then(|jobs| switch(&jobs, false))
            .and(result);
    }
    result
}

/// Returns the recorded jobs of the selected modules that are parked.
pub fn list_parked(state: &Path, is_selected: impl Fn(&str) -> bool) -> io::Result<Vec<PathBuf>> {
    let mut jobs = Vec::new();
    for path in list_records(state)? {
        if is_selected(&path.file_stem().unwrap_or_default().to_string_lossy()) {
            jobs.extend(read_record(&path)?);
        }
    }

    jobs.retain(|job| to_parked_path(job).exists());
    Ok(jobs)
}

fn read_record(path: &Path) -> io::Result<Vec<PathBuf>> {
    let record: JobRecord = serde_json::from_slice(&fs::read(path)?)?;
    if record.schema != SCHEMA {
        let text = format!(
            "{} has the unknown schema {}",
            path.display(),
            record.schema
        );
        return Err(io::Error::other(text));
    }
    Ok(record.jobs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_jobs_are_parked_despite_another_damaged_record() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path();
        let jobs = [state.join("report")];
        fs::write(&jobs[0], "").unwrap();
        record(state, "shop", &jobs).unwrap();
        fs::write(state.join("other.jobs"), "{").unwrap();

        assert!(park_recorded(state).is_err());
        assert!(!jobs[0].exists());

        switch(&jobs, true).unwrap();
        record(state, "shop", &[]).unwrap();
        fs::remove_file(state.join("other.jobs")).unwrap();
        park_recorded(state).unwrap();
        assert!(jobs[0].exists());
    }
}
