//! Measures whether the disks of a replica work, at the request of the cluster daemon.
//!
//! A probe overwrites and flushes one page of `.understudy/probe`. The application cannot see the
//! file, and it is neither replicated nor tracked in the activity log. Each directory is probed by
//! a thread of its own, because a hung disk blocks it indefinitely.

use super::control::api::{DiskProblem, HealthResponse, SCHEMA};
use crate::limits::{DISK_PROBE_MAX_STEP, DISK_PROBE_WAIT};
use crate::os::block_device::WriteProgress;
use crate::os::media::is_transfer_error;
use crate::os::probe_file::write_probe_file;
use crate::wakeup::align_delay;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, fdatasync, openat};
use rustix::io::{Errno, pwrite};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// The probes of all directories of a replica.
pub(crate) struct DiskProbes(Mutex<Vec<DiskProbe>>);

impl DiskProbes {
    /// Prepares a probe for each pair of a replicated directory and its `.understudy` directory.
    pub fn new<'a>(
        directories: impl Iterator<Item = (&'a Path, &'a OwnedFd)>,
    ) -> io::Result<DiskProbes> {
        let probes = directories.map(|(path, meta_dir)| DiskProbe::new(path, meta_dir));
        Ok(DiskProbes(Mutex::new(probes.collect::<Result<_, _>>()?)))
    }

    /// Like [`DiskProbes::new`], with the root of each directory instead of `.understudy`, which
    /// may not exist yet. These probes write unnamed files, and so leave no trace.
    pub fn for_roots<'a>(
        directories: impl Iterator<Item = (&'a Path, &'a OwnedFd)>,
    ) -> io::Result<DiskProbes> {
        let mut probes = DiskProbes::new(directories)?;
        for probe in probes.0.get_mut() {
            probe.write = write_unnamed_file;
        }
        Ok(probes)
    }

    /// Sleeps up to `delay`, probes all disks, and returns those that have failed or are slow.
    /// Returns within [`DISK_PROBE_WAIT`] after the delay, whatever the disks do.
    pub fn measure_after(&self, delay: Duration) -> HealthResponse {
        std::thread::sleep(align_delay(delay));
        let deadline = Instant::now() + DISK_PROBE_WAIT;
        let mut probes = self.0.lock();
        probes.iter_mut().for_each(DiskProbe::start_unless_pending);
        HealthResponse {
            schema: SCHEMA,
            problems: probes
                .iter_mut()
                .filter_map(|probe| probe.wait_for_result(deadline))
                .collect(),
            writes: None,
        }
    }
}

struct DiskProbe {
    directory: PathBuf,
    /// The directory in which `write` writes and flushes a file.
    meta_dir: Arc<OwnedFd>,
    write: fn(&OwnedFd) -> Result<(), Errno>,
    write_progress: WriteProgress,
    /// Passes requests to the directory's thread, which starts with the first probe and exits when
    /// this is dropped.
    requests: Option<SyncSender<SyncSender<Result<(), Errno>>>>,
    pending: Option<PendingProbe>,
}

struct PendingProbe {
    result: Receiver<Result<(), Errno>>,
    checked_at: Instant,
    /// The counter of [`WriteProgress`] at `checked_at`, if known.
    completed_writes: Option<u64>,
    stalled_for: Duration,
}

impl DiskProbe {
    fn new(directory: &Path, meta_dir: &OwnedFd) -> io::Result<DiskProbe> {
        Ok(DiskProbe {
            directory: directory.to_owned(),
            meta_dir: Arc::new(meta_dir.try_clone()?),
            write: write_probe_file,
            write_progress: WriteProgress::for_directory(meta_dir.as_fd())?,
            requests: None,
            pending: None,
        })
    }

    fn spawn_thread(&self) -> io::Result<SyncSender<SyncSender<Result<(), Errno>>>> {
        let (sender, requests) = sync_channel::<SyncSender<_>>(1);
        let (meta_dir, write) = (self.meta_dir.clone(), self.write);
        let serve = move || {
            for reply in requests {
                // A single error may be transient, so it must be confirmed.
                let _ = reply.send(write(&meta_dir).or_else(|_| write(&meta_dir)));
            }
        };
        let thread = std::thread::Builder::new().name("disk-probe".into());
        thread.spawn(serve).map(|_| sender)
    }

    fn start_unless_pending(&mut self) {
        if self.pending.is_some() {
            return;
        }
        if self.requests.is_none() {
            // A lack of threads says nothing about the disk. The next request tries again.
            self.requests = self.spawn_thread().ok();
        }
        let (reply, result) = sync_channel(1);
        let is_sent = self
            .requests
            .as_ref()
            .is_some_and(|thread| thread.try_send(reply).is_ok());
        self.pending = is_sent.then(|| PendingProbe {
            result,
            checked_at: Instant::now(),
            completed_writes: None,
            stalled_for: Duration::ZERO,
        });
    }

    /// Waits for the pending probe until `deadline`. Returns `None` if the disk works.
    fn wait_for_result(&mut self, deadline: Instant) -> Option<DiskProblem> {
        let mut pending = self.pending.take()?;
        let timeout = deadline.saturating_duration_since(Instant::now());
        let (error, stalled_for) = match pending.result.recv_timeout(timeout) {
            Ok(Err(err)) if is_disk_failure(err) => {
                (Some(io::Error::from(err).to_string()), Duration::ZERO)
            }
            Ok(_) | Err(RecvTimeoutError::Disconnected) => return None,
            Err(RecvTimeoutError::Timeout) => {
                pending.update_stall(Instant::now(), self.write_progress.read_counter());
                (None, self.pending.insert(pending).stalled_for)
            }
        };
        Some(DiskProblem {
            directory: self.directory.clone(),
            error,
            stalled_seconds: stalled_for.as_secs_f64(),
        })
    }
}

impl PendingProbe {
    /// Extends the stall to `now`, or ends it if the device has completed writes. A saturated disk
    /// can delay a flush for a long time, but it has not failed.
    fn update_stall(&mut self, now: Instant, completed_writes: Option<u64>) {
        let previous = std::mem::replace(&mut self.completed_writes, completed_writes);
        let elapsed = now.duration_since(std::mem::replace(&mut self.checked_at, now));
        self.stalled_for = match (previous, completed_writes) {
            (Some(previous), Some(current)) if previous != current => Duration::ZERO,
            // A long gap means that the machine was paused, which does not count against the disk.
            _ => self.stalled_for + elapsed.min(DISK_PROBE_MAX_STEP),
        };
    }
}

fn write_unnamed_file(directory: &OwnedFd) -> Result<(), Errno> {
    let flags = OFlags::WRONLY | OFlags::TMPFILE | OFlags::CLOEXEC;
    let file = openat(directory, ".", flags, Mode::RUSR | Mode::WUSR)?;
    pwrite(&file, &[0; 512], 0)?;
    fdatasync(&file)
}

/// Returns true if `err` shows a failed device or file system. A lack of space, quota, memory or
/// descriptors does not, and would probably recur on the peer.
fn is_disk_failure(err: Errno) -> bool {
    is_transfer_error(err)
        || matches!(
            err,
            Errno::ROFS | Errno::NODEV | Errno::NXIO | Errno::SHUTDOWN
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn working_disk_reports_no_error() {
        let dir = tempfile::tempdir().unwrap();
        let meta_dir = OwnedFd::from(std::fs::File::open(dir.path()).unwrap());
        assert_eq!(write_probe_file(&meta_dir), Ok(()));
        let probes = DiskProbes::new([(dir.path(), &meta_dir)].into_iter()).unwrap();
        let problems = probes.measure_after(Duration::ZERO).problems;
        assert!(problems.iter().all(|problem| problem.error.is_none()));
    }

    #[test]
    fn full_disk_has_not_failed() {
        assert!(!is_disk_failure(Errno::NOSPC) && !is_disk_failure(Errno::DQUOT));
        assert!(is_disk_failure(Errno::IO) && is_disk_failure(Errno::ROFS));
    }

    #[test]
    fn stall_counts_neither_progress_nor_pauses() {
        let start = Instant::now();
        let mut pending = PendingProbe {
            result: sync_channel(1).1,
            checked_at: start,
            completed_writes: None,
            stalled_for: Duration::ZERO,
        };
        let mut check = |seconds, writes| {
            pending.update_stall(start + Duration::from_secs(seconds), Some(writes));
            pending.stalled_for
        };
        assert_eq!(check(1, 7), Duration::from_secs(1));
        assert_eq!(check(2, 7), Duration::from_secs(2));
        assert_eq!(check(3, 8), Duration::ZERO, "the device made progress");
        assert_eq!(check(60, 8), DISK_PROBE_MAX_STEP, "the machine was paused");
    }
}
