//! Cron jobs that run on only one node.
//!
//! A job is inactive while it is *parked*: its file then has a name that cron and `run-parts`
//! ignore. The file itself is never edited, so `crontab -e` and editors work as usual.

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The directories of the users' crontabs on Debian, RHEL and SUSE.
pub const CRONTAB_DIRECTORIES: &[&str] = &[
    "/var/spool/cron/crontabs",
    "/var/spool/cron",
    "/var/spool/cron/tabs",
];
const SYSTEM_DIRECTORIES: &[&str] = &[
    "/etc/cron.d",
    "/etc/cron.hourly",
    "/etc/cron.daily",
    "/etc/cron.weekly",
    "/etc/cron.monthly",
    "/etc/cron.yearly",
];
const PARKED_SUFFIX: &str = ".understudy";

/// Returns the directories from which cron runs files.
pub fn list_job_directories() -> impl Iterator<Item = &'static str> {
    CRONTAB_DIRECTORIES
        .iter()
        .chain(SYSTEM_DIRECTORIES)
        .copied()
}

fn is_directly_in(path: &Path, directories: &[&str]) -> bool {
    let is_parent = |directory: &&str| path.parent() == Some(Path::new(directory));
    directories.iter().any(is_parent)
}

pub fn is_crontab(path: &Path) -> bool {
    is_directly_in(path, CRONTAB_DIRECTORIES)
}

/// Returns true if cron would run a file at `path`.
pub fn is_job(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default();
    let is_directory_of_jobs = CRONTAB_DIRECTORIES.iter().any(|dir| path == Path::new(dir));
    (is_crontab(path) || is_directly_in(path, SYSTEM_DIRECTORIES))
        && !is_directory_of_jobs
        && !name.as_encoded_bytes().starts_with(b".")
}

/// Returns the path that `job` has while it is parked.
pub fn to_parked_path(job: &Path) -> PathBuf {
    let name = job.file_name().unwrap_or_default().display();
    job.with_file_name(format!(".{name}{PARKED_SUFFIX}"))
}

/// Returns the job that is parked at `path`, if there is one.
pub fn from_parked_path(path: &Path) -> Option<PathBuf> {
    let name = path.file_name()?.to_str()?;
    let job = path.with_file_name(name.strip_prefix('.')?.strip_suffix(PARKED_SUFFIX)?);
    is_job(&job).then_some(job)
}

/// Activates or parks `job`, unless it has that state already or does not exist.
///
/// If it exists in both forms, the active one was written later, and wins. The other is kept with a
/// timestamp, because `crontab` will have started from an empty file.
pub fn set_active(job: &Path, is_active: bool) -> io::Result<()> {
    let parked = to_parked_path(job);
    let rename = |from: &Path, to: &Path| renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE);
    let mut result = match is_active {
        true => rename(&parked, job),
        false => rename(job, &parked),
    };

    if result == Err(Errno::EXIST) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        rename(
            &parked,
            &parked.with_added_extension(now.as_micros().to_string()),
        )?;
        result = if is_active {
            Ok(())
        } else {
            rename(job, &parked)
        };
    }
    match result {
        Ok(()) => File::open(job.parent().unwrap_or(job))?.sync_all(),
        Err(Errno::NOENT) => Ok(()),
        Err(err) => Err(err.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn only_files_in_the_directories_of_cron_are_jobs() {
        for job in ["/etc/cron.d/a", "/var/spool/cron/crontabs/anna"].map(Path::new) {
            assert_eq!(from_parked_path(&to_parked_path(job)).unwrap(), job);
            assert!(!is_job(&to_parked_path(job)));
        }
        for other in [
            "/etc/crontab",
            "/etc/cron.d",
            "/etc/cron.d/a/b",
            "/var/spool/cron/crontabs",
        ] {
            assert!(!is_job(Path::new(other)), "{other}");
        }
    }

    #[test]
    fn parking_can_be_repeated_and_loses_no_version() {
        let dir = tempfile::tempdir().unwrap();
        let job = dir.path().join("report");
        set_active(&job, true).unwrap();

        fs::write(&job, "old").unwrap();
        set_active(&job, false).unwrap();
        set_active(&job, false).unwrap();
        assert!(!job.exists());

        // Regression test: the parked version was overwritten.
        fs::write(&job, "new").unwrap();
        for is_active in [false, true] {
            set_active(&job, is_active).unwrap();
        }
        assert_eq!(fs::read_to_string(&job).unwrap(), "new");
        fs::remove_file(&job).unwrap();
        let kept = fs::read_dir(&dir).unwrap().next().unwrap().unwrap().path();
        assert_eq!(fs::read_to_string(kept).unwrap(), "old");
    }
}
