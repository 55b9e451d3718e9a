//! Warnings about the daemon's environment.
//!
//! Free space in the daemon's own directories: nothing fails immediately when they are full, but
//! events are not recorded, and neither is the state that a restarted daemon would need. The same
//! applies to a read-only state directory.
//!
//! Outdated programs: a process keeps the binary from which it was started. After an upgrade, the
//! daemon must be restarted, and engines keep running until a switchover.

use crate::api::codes::FindingCode;
use crate::api::status::Warning;
use fsrepl::free_space::count_free_bytes;
use rustix::fs::{StatVfsMountFlags, major, minor, statvfs};
use std::fs::{metadata, read_link, read_to_string};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The free space in the daemon's directories below which the status shows a warning. Application
/// logs, engine logs and event records can grow by several MiB in an hour of failures.
const MIN_FREE_BYTES: u64 = 16 << 20;
/// The minimum number of free inodes, enough for the sockets, locks and records of several modules.
const MIN_FREE_INODES: u64 = 200;

/// Returns a status warning for each of these directories that is nearly full.
pub fn collect_free_space_warnings(state: &Path, run: &Path) -> Vec<Warning> {
    [state, run]
        .into_iter()
        .filter_map(|dir| {
            read_free_space(dir)
                .and_then(|(bytes, files)| build_low_space_warning(dir, bytes, files))
        })
        .collect()
}

/// Returns the available bytes and inodes.
fn read_free_space(dir: &Path) -> Option<(u64, u64)> {
    let found = statvfs(dir).ok()?;
    // Some file systems do not limit the number of inodes.
    let files = if found.f_files == 0 {
        u64::MAX
    } else {
        found.f_favail
    };
    Some((count_free_bytes(&found), files))
}

fn build_low_space_warning(dir: &Path, bytes: u64, files: u64) -> Option<Warning> {
    let remaining = match (bytes < MIN_FREE_BYTES, files < MIN_FREE_INODES) {
        (true, _) => format!("{} KiB free", bytes / 1024),
        (false, true) => format!("free inodes: {files}"),
        (false, false) => return None,
    };
    let path = Some(dir.to_owned());
    let dir = dir.display();
    let text = format!(
        "{dir} is nearly full ({remaining}): modules keep running, but events may not be \
         recorded; free some space (`du -xh {dir}`)"
    );
    Some(Warning {
        code: FindingCode::NearlyFull.into(),
        text,
        path,
    })
}

/// Returns a status warning if the state directory is on a read-only file system.
pub fn collect_read_only_warnings(state: &Path) -> Vec<Warning> {
    if !is_read_only(state) {
        return Vec::new();
    }
    let text = format!(
        "{} is read-only: modules keep running, but commands and events are not recorded, and a \
         disk failure may not cause a failover; check the kernel log, and repair or remount the \
         file system",
        state.display()
    );
    vec![Warning {
        code: FindingCode::StateReadOnly.into(),
        text,
        path: Some(state.to_owned()),
    }]
}

/// Returns true if `dir` is known to be read-only. A trial write could block on a hung disk.
fn is_read_only(dir: &Path) -> bool {
    statvfs(dir).is_ok_and(|found| found.f_flag.contains(StatVfsMountFlags::RDONLY))
        || read_ext4_options(dir).is_some_and(|options| is_read_only_after_error(&options))
}

/// Returns the options of the file system of `dir`, one per line, or `None` if it is not ext4.
fn read_ext4_options(dir: &Path) -> Option<String> {
    let id = metadata(dir).ok()?.dev();
    let device = read_link(format!("/sys/dev/block/{}:{}", major(id), minor(id))).ok()?;
    let name = device.file_name()?;
    read_to_string(Path::new("/proc/fs/ext4").join(name).join("options")).ok()
}

/// Recent kernels do not set the read-only mount flag when ext4 applies `errors=remount-ro`.
fn is_read_only_after_error(ext4_options: &str) -> bool {
    ext4_options.lines().any(|option| option == "emergency_ro")
}

/// Returns the device and inode of a program, which identify it regardless of its current name.
fn read_device_and_inode(program: &Path) -> Option<(u64, u64)> {
    metadata(program)
        .ok()
        .map(|found| (found.dev(), found.ino()))
}

fn differs_from_running_binary(program: &Path) -> bool {
    let (running, program) = (
        read_device_and_inode(Path::new("/proc/self/exe")),
        read_device_and_inode(program),
    );
    // Do not warn if either file cannot be examined.
    running.is_some() && program.is_some() && running != program
}

/// Returns true if process `pid` runs a different binary than this process.
pub fn runs_different_binary(pid: u32) -> bool {
    differs_from_running_binary(&PathBuf::from(format!("/proc/{pid}/exe")))
}

/// Returns a status warning if the installed `program` is not the one that this daemon runs.
pub fn collect_outdated_daemon_warnings(program: &Path) -> Vec<Warning> {
    let text = "the daemon is not running the installed version: run `systemctl restart \
         understudy` (applications keep running)";
    let warning = || Warning {
        code: FindingCode::DaemonOutdated.into(),
        text: text.into(),
        path: None,
    };
    differs_from_running_binary(program)
        .then(warning)
        .into_iter()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_only_state_directory_is_recognised() {
        assert!(is_read_only_after_error(
            "rw\nerrors=remount-ro\nemergency_ro\n"
        ));
        assert!(!is_read_only_after_error("rw\nerrors=remount-ro\n"));
        let writable = tempfile::tempdir().unwrap();
        assert!(collect_read_only_warnings(writable.path()).is_empty());
    }

    #[test]
    fn low_space_warning_includes_a_hint() {
        let text_for = |bytes, files| {
            build_low_space_warning(Path::new("/run/x"), bytes, files).map(|warning| warning.text)
        };
        assert_eq!(text_for(MIN_FREE_BYTES, MIN_FREE_INODES), None);
        assert!(text_for(0, u64::MAX).is_some_and(|text| {
            text.contains("/run/x is nearly full (0 KiB free)") && text.contains("du -xh /run/x")
        }));
        assert!(text_for(u64::MAX, 3).is_some_and(|text| text.contains("free inodes: 3")));
        assert!(read_free_space(Path::new("/proc/self")).is_some());
    }
}
