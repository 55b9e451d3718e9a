//! The lock that a running backup holds.

use crate::engine::control::encode_file_stem;
use fsrepl_types::report::{Failure, FailureKind};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The reason code of a backup that was refused because another one is running.
const BACKUP_RUNNING: &str = "backup_running";
/// [`BackupLock::is_held`] holds the lock for an instant, so one failed attempt proves nothing.
const ATTEMPTS: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Permits one backup of a replica at a time. The engine ends the view once the lock is free, so a
/// killed backup leaves nothing behind.
pub struct BackupLock {
    _file: File,
}

fn build_path(run: &Path, name: &str) -> PathBuf {
    run.join(format!("{}.backup", encode_file_stem(name)))
}

impl BackupLock {
    /// Takes the lock of replica `name`.
    ///
    /// # Errors
    /// Returns `Refused` if another backup holds it, and `Unreachable` if `run` does not exist.
    pub fn acquire(run: &Path, name: &str) -> Result<BackupLock, Failure> {
        let operation = format!("cannot back up {name}");
        let lock = BackupLock::try_acquire(run, name).map_err(|err| match err.kind() {
            io::ErrorKind::NotFound => Failure::new(
                FailureKind::Unreachable,
                &operation,
                format!("the run directory {} does not exist", run.display()),
                "start the daemon, or specify its run directory with --run",
            ),
            _ => Failure::from_io(&operation, &err, "run the command as root"),
        })?;
        lock.ok_or_else(|| {
            let (reason, hint) = (
                "another backup of it is running",
                "wait until that backup has finished",
            );
            Failure::new(FailureKind::Refused, operation, reason, hint).with_code(BACKUP_RUNNING)
        })
    }

    fn try_acquire(run: &Path, name: &str) -> io::Result<Option<BackupLock>> {
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(build_path(run, name))?;
        for _ in 0..ATTEMPTS {
            match flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => return Ok(Some(BackupLock { _file: file })),
                Err(Errno::WOULDBLOCK) => std::thread::sleep(RETRY_DELAY),
                Err(err) => return Err(err.into()),
            }
        }
        Ok(None)
    }

    /// Returns true if a backup of replica `name` is running on this node.
    pub fn is_held(run: &Path, name: &str) -> bool {
        File::open(build_path(run, name)).is_ok_and(|file| {
            let result = flock(&file, FlockOperation::NonBlockingLockShared);
            // Unlock explicitly, because a child between fork and exec shares the descriptor.
            let _ = flock(&file, FlockOperation::Unlock);
            result == Err(Errno::WOULDBLOCK)
        })
    }
}
