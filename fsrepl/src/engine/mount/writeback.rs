//! Writeback of pages that applications have modified through shared mappings.
//!
//! The engine learns of a store to a mapping only when the kernel writes the page back, which by
//! default takes more than 30 s. The system calls that force writeback wait for the engine, so they
//! run in [`helper`] processes: an engine that was killed during such a call could never exit.

pub mod helper;
mod watchdog;

use super::private::clone_mount;
use crate::apply::ReplicatedDir;
use crate::fuse::limits::WATCHDOG_HEARTBEAT_INTERVAL;
use crate::id::ObjectId;
use crate::limits::{WRITEBACK_ERROR_BYTES, WRITEBACK_RESTART_BACKOFF};
use crate::os::helper_command::build_helper_command;
use crate::os::resolved_dir::{MountedInode, ResolvedDir};
use crate::wakeup::align_delay;
use crossbeam::channel::{RecvTimeoutError, bounded};
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::OwnedFd;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::{ioctl_fionbio, retry_on_intr};
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::process::{Child, ChildStdin, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

const OPERATION: &str = "cannot write back memory-mapped files";

/// Controls the writeback of one mount. It is inactive before [`Writeback::start`] and after
/// [`Writeback::stop`].
#[derive(Clone, Default)]
pub(crate) struct Writeback(Arc<Mutex<Option<Active>>>);

struct Active {
    /// A detached clone of the mount. It keeps the FUSE connection open, but does not make the
    /// visible mount busy.
    mount: OwnedFd,
    periodic_helper: Option<PeriodicHelper>,
    volume: Arc<ReplicatedDir>,
}

struct PeriodicHelper {
    pid: u32,
    /// Carries the engine's heartbeats. The helper exits when this pipe is closed.
    lifeline: Option<ChildStdin>,
}

impl Writeback {
    /// Starts the periodic writeback of the file system `device`, which is mounted on `dir`.
    /// `on_exit` receives a message whenever the helper has to be restarted.
    pub(crate) fn start(
        &self,
        dir: &ResolvedDir,
        device: &str,
        volume: Arc<ReplicatedDir>,
        on_exit: impl Fn(String) + Send + 'static,
    ) -> io::Result<()> {
        let mount = clone_mount(dir.open_for_mount()?)?;
        if MountedInode::look_up(&mount, "")?.format_device() != device {
            return Err(io::Error::other(
                "the directory was unmounted during startup",
            ));
        }
        *self.0.lock() = Some(Active {
            mount,
            periodic_helper: None,
            volume,
        });
        let writeback = self.clone();
        std::thread::Builder::new()
            .name("writeback".into())
            .spawn(move || writeback.supervise_periodic_helper(on_exit))?;
        Ok(())
    }

    /// Releases the mount and lets the periodic helper exit. Does not wait for it.
    pub(crate) fn stop(&self) {
        let Some(active) = self.0.lock().take() else {
            return;
        };

        // Closing the last mount waits for the engine, so a helper must be the last to do that.
        // Until its input ends, this one only holds the mount.
        let substitute = active.periodic_helper.is_none().then(|| {
            let mount = active.mount.try_clone()?;
            spawn_helper(helper::ONCE, Stdio::piped(), mount)
        });
        if let Some(Err(err)) = &substitute {
            tracing::warn!(%err, "failed to leave the end of the unmount to a helper");
        }

        drop(active.mount);
        drop((active.periodic_helper, substitute));
    }

    /// Returns true if `pid` is the process that calls `syncfs` periodically.
    pub(crate) fn is_periodic_helper(&self, pid: u32) -> bool {
        let active = self.0.lock();
        let helper = active
            .as_ref()
            .and_then(|active| active.periodic_helper.as_ref());
        helper.is_some_and(|helper| helper.pid == pid)
    }

    /// Like [`Writeback::write_back_mapped_pages`], but also fails if a writeback has failed since
    /// the previous call.
    pub(crate) fn flush_mapped_pages(&self, timeout: Duration) -> Result<(), Failure> {
        let Some(volume) = self.replicated_dir() else {
            return Ok(());
        };
        let written_back = self.write_back_mapped_pages(timeout);
        // Prefer the writeback error that the engine recorded, because the kernel reduces it to EIO
        // or ENOSPC.
        if let Some((id, err)) = volume.writeback_error.lock().take() {
            return Err(Failure::new(
                FailureKind::Failed,
                OPERATION,
                format!("modified pages of inode {} were not stored: {err}", id.0),
                "check the disk and its free space, then have the application write the data \
                 again",
            ));
        }
        written_back
    }

    /// Writes back every page that is dirty now, and waits until the engine has acknowledged the
    /// writes.
    ///
    /// # Errors
    /// The helper failed or exceeded `timeout`.
    pub(crate) fn write_back_mapped_pages(&self, timeout: Duration) -> Result<(), Failure> {
        let Some(volume) = self.replicated_dir() else {
            return Ok(());
        };
        let files = volume.objects.table.list_files_with_cached_pages();
        self.flush_files(&files, timeout).map_err(|err| {
            let kind = match err.kind() {
                io::ErrorKind::TimedOut => FailureKind::TimedOut,
                _ => FailureKind::Failed,
            };
            let hint = "check `understudy status` and retry";
            Failure::new(kind, OPERATION, err.to_string(), hint)
        })
    }

    fn replicated_dir(&self) -> Option<Arc<ReplicatedDir>> {
        self.0.lock().as_ref().map(|active| active.volume.clone())
    }

    /// Runs a helper that flushes `files`. Each call has its own process, so it does not depend on
    /// the state of the periodic helper.
    fn flush_files(&self, files: &[ObjectId], timeout: Duration) -> io::Result<()> {
        if files.is_empty() {
            return Ok(());
        }
        let Some(mount) = self.duplicate_mount_fd()? else {
            return Ok(());
        };
        let mut list = File::from(memfd_create("writeback", MemfdFlags::CLOEXEC)?);
        let bytes: Vec<u8> = files.iter().flat_map(|id| id.0.to_ne_bytes()).collect();
        list.write_all(&bytes)?;
        list.rewind()?;
        // The helper process cannot be killed while the engine is handling one of its FUSE
        // requests. A separate thread waits for it, so that the caller can time out.
        let (sender, result) = bounded(1);
        std::thread::Builder::new()
            .name("writeback-once".into())
            .spawn(move || {
                let _ = sender
                    .send(spawn_helper(helper::ONCE, list.into(), mount).and_then(wait_for_helper));
            })?;
        result.recv_timeout(timeout).map_err(|err| match err {
            RecvTimeoutError::Timeout => io::Error::new(
                io::ErrorKind::TimedOut,
                format!("the writes did not complete within {timeout:?}"),
            ),
            RecvTimeoutError::Disconnected => io::Error::other(err),
        })?
    }

    /// Returns a descriptor of the mount for a helper, or `None` if inactive.
    fn duplicate_mount_fd(&self) -> io::Result<Option<OwnedFd>> {
        let active = self.0.lock();
        active
            .as_ref()
            .map(|state| state.mount.try_clone())
            .transpose()
    }

    /// Keeps the periodic helper running until [`Writeback::stop`].
    fn supervise_periodic_helper(&self, on_exit: impl Fn(String)) {
        let (shortest, longest) = WRITEBACK_RESTART_BACKOFF;
        let mut backoff = shortest;
        loop {
            let started = Instant::now();
            let result = self.run_periodic_helper();
            if self.0.lock().is_none() {
                return;
            }
            if started.elapsed() >= longest {
                backoff = shortest;
            }
            let cause = result.map_or_else(|err| err.to_string(), |()| "it exited".into());
            on_exit(format!(
                "periodic writeback of memory-mapped files was interrupted ({cause}); restarting \
                 its helper process in {backoff:?}"
            ));
            std::thread::sleep(backoff);
            backoff = (backoff * 2).min(longest);
        }
    }

    fn run_periodic_helper(&self) -> io::Result<()> {
        let Some(child) = self.spawn_periodic_helper()? else {
            return Ok(());
        };
        let sent = self.send_heartbeats_until_exit(&child);

        // If the helper is still running, it exits now.
        if let Some(active) = self.0.lock().as_mut() {
            active.periodic_helper = None;
        }
        wait_for_helper(child).and(sent)
    }

    /// Returns `None` if inactive.
    fn spawn_periodic_helper(&self) -> io::Result<Option<Child>> {
        // The helper's first `syncfs` waits for this lock, and is therefore recognised.
        let mut active = self.0.lock();
        let Some(active) = active.as_mut() else {
            return Ok(None);
        };
        let mut child = spawn_helper(helper::PERIODIC, Stdio::piped(), active.mount.try_clone()?)?;
        active.periodic_helper = Some(PeriodicHelper {
            pid: child.id(),
            lifeline: child.stdin.take(),
        });
        Ok(Some(child))
    }

    /// Tells the helper's [`watchdog`] that the engine is running, until `child` exits or fails.
    fn send_heartbeats_until_exit(&self, child: &Child) -> io::Result<()> {
        let Some(stderr) = &child.stderr else {
            return Ok(());
        };
        loop {
            let delay = align_delay(WATCHDOG_HEARTBEAT_INTERVAL);
            let delay = Timespec::try_from(delay).map_err(io::Error::other)?;
            let mut events = [PollFd::new(stderr, PollFlags::IN)];
            if retry_on_intr(|| poll(&mut events, Some(&delay)))? != 0 {
                return Ok(());
            }

            if let Some(active) = self.0.lock().as_ref()
                && let Some(helper) = &active.periodic_helper
                && let Some(lifeline) = &helper.lifeline
            {
                // The pipe of a stopped helper may be full.
                ioctl_fionbio(lifeline, true)?;
                let _ = rustix::io::write(lifeline, &[0]);
            }
        }
    }
}

/// Starts a writeback helper process.
fn spawn_helper(mode: &str, input: Stdio, mount: OwnedFd) -> io::Result<Child> {
    build_helper_command(helper::COMMAND)
        .arg(mode)
        .stdin(input)
        .stdout(mount)
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|err| io::Error::other(format!("cannot start the writeback helper: {err}")))
}

/// Waits until a helper has exited. If it failed, the error contains what it wrote to standard
/// error, or else its exit status.
fn wait_for_helper(mut child: Child) -> io::Result<()> {
    let mut message = String::new();
    if let Some(stderr) = child.stderr.take() {
        let _ = stderr
            .take(WRITEBACK_ERROR_BYTES)
            .read_to_string(&mut message);
    }
    let status = child.wait()?;
    match message.trim() {
        _ if status.success() => Ok(()),
        "" => Err(io::Error::other(format!("helper process: {status}"))),
        message => Err(io::Error::other(message.to_owned())),
    }
}
