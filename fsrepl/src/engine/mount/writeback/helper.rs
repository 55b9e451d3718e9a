//! The helper process that makes the kernel write back the dirty pages of a mount.
//!
//! The engine runs its own executable as `understudy writeback MODE`, with a detached clone of the
//! mount as standard output. The helper has no descriptor of the FUSE device, so all its requests
//! fail as soon as the engine exits. It reports an error on standard error and exits with 1.

use super::watchdog::watch_engine;
use crate::fuse::limits::WRITEBACK_BATCH_FILES;
use crate::fuse::{DirtyInodes, needs_doorbell};
use crate::limits::WRITEBACK_INTERVAL;
use crate::os::helper_command::WRITEBACK_HELPER_NAME;
use crate::os::resolved_dir::MountedInode;
use crate::os::sys::{self, Handle, Sys};
use crate::wakeup::align_delay;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;
use rustix::process::{Signal, set_parent_process_death_signal};
use std::io::{self, Read, Write};
use std::process::ExitCode;

/// The subcommand that makes the executable run as the writeback helper.
pub(super) const COMMAND: &str = "writeback";
/// The mode that starts writeback periodically, until standard input is closed.
pub(super) const PERIODIC: &str = "periodic";
/// The mode that flushes the files whose IDs are on standard input, as native-endian `u64`s.
pub(super) const ONCE: &str = "once";

/// The kernel's type of a FUSE file handle without a parent (`FILEID_INO64_GEN`).
const FUSE_HANDLE_TYPE: i32 = 0x81;

/// Runs the helper if this process was started as one, and returns `None` otherwise. A program that
/// runs a primary must call this at the start of `main`.
pub fn run_if_requested() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    args.next().filter(|command| command == COMMAND)?;
    let mode: fn(BorrowedFd<'_>) -> io::Result<()> = match args.next()?.to_str()? {
        PERIODIC => write_back_periodically,
        ONCE => flush_listed_files,
        _ => return None,
    };
    Some(report_result(run_helper(mode)).into())
}

/// Prints any error, and returns the exit status.
fn report_result(result: io::Result<()>) -> u8 {
    let Err(err) = result else {
        return 0;
    };
    let _ = writeln!(io::stderr(), "{err}");
    1
}

fn run_helper(mode: fn(BorrowedFd<'_>) -> io::Result<()>) -> io::Result<()> {
    // The helper exits by itself when the engine is gone, unless it is stopped (SIGSTOP). It must
    // not be killed, because the engine may need its watchdog to exit.
    set_parent_process_death_signal(Some(Signal::CONT))?;
    // The process name would otherwise be `exe`, from `/proc/self/exe`.
    let _ = rustix::thread::set_name(WRITEBACK_HELPER_NAME);
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let root = openat(io::stdout(), ".", flags, Mode::empty())
        .map_err(|err| io::Error::other(format!("cannot open the FUSE mount: {err}")))?;
    mode(root.as_fd())
}

/// Calls `syncfs` in the main thread, whose ID the engine knows, until the watchdog ends the
/// process.
fn write_back_periodically(root: BorrowedFd<'_>) -> io::Result<()> {
    std::thread::Builder::new().spawn(|| {
        let result = watch_engine(io::stdin().as_fd(), io::stdout().as_fd());
        std::process::exit(report_result(result).into());
    })?;

    // A doorbell cannot tell this process from an application, and would flush the disks for it.
    let mut dirty_inodes = None;
    if needs_doorbell() {
        dirty_inodes = Some(DirtyInodes::open(MountedInode::look_up(root, "")?.device));
    }

    // The first call also shows the engine that such calls reach it.
    let mut is_clean = false;
    loop {
        if !is_clean {
            // Its errors are those of earlier writes, which the engine has recorded.
            let _ = sys::syncfs(root);
        }
        std::thread::sleep(align_delay(WRITEBACK_INTERVAL));
        is_clean = dirty_inodes
            .as_ref()
            .is_some_and(DirtyInodes::check_for_none);
    }
}

/// Flushes every listed file, even after an error, and returns the first error.
///
/// This must not call `syncfs`, because it runs while the engine serves such a call.
fn flush_listed_files(root: BorrowedFd<'_>) -> io::Result<()> {
    let mut list = Vec::new();
    io::stdin().read_to_end(&mut list)?;
    let (ids, _) = list.as_chunks();

    let mut result = Ok(());
    for batch in ids.chunks(WRITEBACK_BATCH_FILES) {
        // Start the writeback of many files at once, so that the loop does not wait for a round
        // trip per file.
        let start = |id: &[u8; 8]| {
            let id = u64::from_ne_bytes(*id);
            let file = open_file(root, id);
            if let Ok(file) = &file {
                // The wait below reports any error.
                let _ = sys::start_writeback(file);
            }
            (id, file)
        };
        for (id, file) in Vec::from_iter(batch.iter().map(start)) {
            let flushed = match file {
                // The file has been deleted.
                Err(Errno::STALE | Errno::NOENT) => Ok(()),
                file => file.and_then(|file| flush_file(root, id, file)),
            };
            let describe = |err| io::Error::other(format!("cannot flush inode {id}: {err}"));
            result = result.and(flushed.map_err(describe));
        }
    }
    result
}

fn open_file(root: BorrowedFd<'_>, id: u64) -> Sys<OwnedFd> {
    // A FUSE file handle consists of the two halves of the FUSE node ID and the inode generation,
    // which is always 0.
    let handle_fields = [(id >> 32) as u32, id as u32, 0].map(u32::to_ne_bytes);
    let handle =
        Handle::from_parts(FUSE_HANDLE_TYPE, handle_fields.as_flattened()).ok_or(Errno::INVAL)?;
    sys::open_by_handle(root, &handle, libc::O_RDONLY)
}

/// Writes back the dirty pages of one file and waits for the engine's replies. Unlike `fsync`, this
/// does not flush the disks.
fn flush_file(root: BorrowedFd<'_>, id: u64, file: OwnedFd) -> Sys<()> {
    // Before Linux 6.16, a page counts as written once it has been copied into a request. Only
    // `close` waits until the engine has replied to those FUSE requests.
    let written = sys::write_back_and_wait(&file);
    written.and(sys::close(file)).inspect_err(|_| {
        // `close` does not mark an error as reported, so the next flush would fail with it again.
        // Descriptors that are already open, such as the application's, still receive the error.
        let _ = open_file(root, id).and_then(sys::write_back_and_wait);
    })
}
