//! Keeps the callers of `syncfs` from taking a failed ring for a success.
//!
//! The kernel reports a failed write to only one of the callers that wait for it. The others would
//! acknowledge data that a failover may be about to discard, so they must never return. Which one
//! gets the error cannot be known, and the writeback helper may be among them.

use crate::os::helper_command::WRITEBACK_HELPER_NAME;
use crate::os::process::has_vanished;
use rustix::fs::{AtFlags, CWD, Dev, StatxFlags, makedev, statx};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The number of `syncfs` for 32-bit programs, which the 64-bit interface leaves unused.
const COMPAT_SYNCFS: libc::c_long = if cfg!(target_arch = "aarch64") {
    373
} else {
    344
};

/// A thread that is inside `syncfs`.
struct Waiter {
    process: Pid,
    name: Vec<u8>,
}

/// The result of a search of all threads.
#[derive(Default)]
struct Search {
    waiters: Vec<Waiter>,
    /// The first error that has hidden what a thread is doing.
    error: Option<io::Error>,
}

/// Kills the processes that are in `syncfs` on the file system of `device`, unless one thread is
/// known to be the only caller. The working directory must be `/proc`.
///
/// # Errors
/// A thread could not be examined or killed. The others have been killed nevertheless.
pub(super) fn kill_if_several(device: Dev) -> io::Result<()> {
    let Search { waiters, mut error } = search_threads(Path::new("."), device)?;
    if waiters.len() < 2 && error.is_none() {
        return Ok(());
    }

    for waiter in waiters {
        let name = waiter.name.trim_ascii_end();
        if name == WRITEBACK_HELPER_NAME.to_bytes() {
            continue;
        }
        match kill_process(waiter.process, Signal::KILL).map_err(io::Error::from) {
            Ok(()) => {
                let _ = writeln!(
                    io::stderr(),
                    "killed process {} ({}), because the failure of its `syncfs` cannot be \
                     reported to it",
                    waiter.process,
                    name.escape_ascii()
                );
            }
            Err(err) => record_error(&mut error, err),
        }
    }
    error.map_or(Ok(()), Err)
}

/// Keeps the first error. A waiting thread cannot exit, so one that has vanished does not matter.
fn record_error(first: &mut Option<io::Error>, err: io::Error) {
    if !has_vanished(&err) {
        first.get_or_insert(err);
    }
}

fn search_threads(proc: &Path, device: Dev) -> io::Result<Search> {
    let mut search = Search::default();
    for entry in fs::read_dir(proc)? {
        let entry = entry?;
        let pid = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok());
        let Some(process) = pid.and_then(Pid::from_raw) else {
            continue;
        };

        let dir = entry.path();
        let threads = list_threads(&dir).unwrap_or_else(|err| {
            record_error(&mut search.error, err);
            Vec::new()
        });
        for thread in threads {
            match find_device_of_syncfs(&thread) {
                Ok(Some(found)) if found == device => {
                    let name = fs::read(dir.join("comm")).unwrap_or_default();
                    search.waiters.push(Waiter { process, name });
                }
                Ok(_) => {}
                Err(err) => record_error(&mut search.error, err),
            }
        }
    }
    Ok(search)
}

fn list_threads(process: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(process.join("task"))?;
    entries.map(|entry| Ok(entry?.path())).collect()
}

/// Returns the file system for whose `syncfs` the thread with the directory `thread` is waiting.
fn find_device_of_syncfs(thread: &Path) -> io::Result<Option<Dev>> {
    let Some(fd) = parse_syncfs_descriptor(&fs::read_to_string(thread.join("syscall"))?) else {
        return Ok(None);
    };

    let file = thread.join(format!("fd/{fd}"));
    // This sends no request to the engine, which may be dead or frozen.
    let found = statx(CWD, file, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    Ok(Some(makedev(found.stx_dev_major, found.stx_dev_minor)))
}

/// Returns the argument of `syncfs` from a thread's file `syscall`, or `None` for any other call.
fn parse_syncfs_descriptor(call: &str) -> Option<u32> {
    let mut fields = call.split(' ');
    let number = fields.next()?.parse().ok()?;
    if ![libc::SYS_syncfs, COMPAT_SYNCFS].contains(&number) {
        return None;
    }
    u32::from_str_radix(fields.next()?.strip_prefix("0x")?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn only_a_vanished_thread_is_known_not_to_wait() {
        let proc = tempfile::tempdir().unwrap();
        let device = proc.path().metadata().unwrap().dev();
        let create_thread = |pid: u32| {
            let thread = proc.path().join(format!("{pid}/task/{pid}"));
            fs::create_dir_all(thread.join("fd/10")).unwrap();
            thread.join("syscall")
        };
        for (pid, number) in [
            (2, libc::SYS_syncfs),
            (3, COMPAT_SYNCFS),
            (4, libc::SYS_read),
        ] {
            fs::write(create_thread(pid), format!("{number} 0xa 0x0")).unwrap();
        }
        let missing = create_thread(5);

        let search = search_threads(proc.path(), device).unwrap();
        let pids = search
            .waiters
            .iter()
            .map(|waiter| waiter.process.as_raw_pid());
        assert_eq!(pids.sum::<i32>(), 2 + 3);
        assert!(search.error.is_none());

        // Even root cannot read a directory as a file.
        fs::create_dir(missing).unwrap();
        let search = search_threads(proc.path(), device).unwrap();
        assert_eq!(search.waiters.len(), 2);
        assert!(search.error.is_some());
    }
}
