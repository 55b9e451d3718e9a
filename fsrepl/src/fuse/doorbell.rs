//! Makes `sync` and `syncfs` wait for the engine on kernels that do not pass them to FUSE.
//!
//! Both calls write back the dirty pages of the mount's block device, and wait for them. The engine
//! keeps the device's only page dirty, and the [`helper`] process serves the file behind the
//! device. Each write to that file is a *ring*. The engine makes the page dirty again, then
//! flushes, and only then lets the write complete. A caller therefore either causes a ring of its
//! own, or waits for one whose flush has yet to begin.
//!
//! A ring has no known cause: the kernel also writes the page back by itself, every 30 s by
//! default.

pub(crate) mod helper;
mod waiters;

use super::dirty_inodes::DirtyInodes;
use super::limits::{BLOCK_BYTES, WATCHDOG_HEARTBEAT_INTERVAL};
use super::{ConnectionControl, SyncfsCall, SyncfsHandler};
use crate::os::helper_command::build_helper_command;
use crate::os::sys;
use crossbeam::channel::{Receiver, Sender, bounded, select};
use parking_lot::Mutex;
use rustix::fd::{AsRawFd, OwnedFd};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::Arc;

/// The byte with which the helper announces a ring.
const RING: u8 = 0;

/// The engine's responses to a ring: any number of `Working`, and then one of the others.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Response {
    Working = 1,
    Flushed,
    Failed,
}

/// The doorbell of one mount.
pub(super) struct Doorbell {
    state: Arc<Mutex<State>>,
}

enum State {
    /// No process uses the mount, so rings succeed at once.
    Unused,
    Armed(Armed),
    /// The mount's users have been cut off, so rings fail at once.
    Closed,
}

struct Armed {
    /// The block device, open for writing.
    device: File,
    mount: Arc<MountedDir>,
    /// Dropping this ends the wait for a flush.
    disarm: Sender<()>,
    disarmed: Receiver<()>,
}

/// The mount for which a doorbell rings.
pub(super) struct MountedDir {
    pub handler: SyncfsHandler,
    pub control: Arc<ConnectionControl>,
    pub dirty_inodes: DirtyInodes,
}

impl MountedDir {
    /// Waits briefly for proof that every store to a mapping so far has been applied. Returns false
    /// if there is none.
    fn wait_for_mapped_writes(&self) -> bool {
        // A page is dirty first and in a request later, so the order of the two tests matters.
        self.dirty_inodes.check_for_none() && self.control.wait_for_request_count(0)
    }
}

impl Doorbell {
    /// Starts the helper, and returns the file to put behind the block device. The helper exits
    /// when that file has been closed.
    pub fn start() -> io::Result<(Doorbell, File)> {
        let (mount, connection) = mount_detached_file()?;
        let (socket, helper_socket) = UnixStream::pair()?;
        let mut command = build_helper_command(helper::COMMAND);
        command.stdin(connection);
        command.stdout(OwnedFd::from(helper_socket));

        let state = Arc::new(Mutex::new(State::Unused));
        let relay = Relay {
            socket: OwnedFd::from(socket).into(),
            state: state.clone(),
        };
        std::thread::Builder::new()
            .name("doorbell".into())
            .spawn(move || relay.run(command))?;

        // This fails if the helper cannot start, because it has the only end of the connection.
        let file = File::options()
            .read(true)
            .write(true)
            .open(sys::fd_path(&mount))?;
        // The loop driver of old kernels uses the cached size, which is 0 until it has been read.
        file.metadata()?;
        Ok((Doorbell { state }, file))
    }

    /// Checks that writes to `device` arrive, which a security policy could prevent.
    pub fn test(device: &File) -> io::Result<()> {
        make_dirty(device)?;
        device.sync_data()
    }

    /// Passes every later ring to the handler of `mount`, whose block device is `device`.
    pub fn arm(&self, device: File, mount: MountedDir) -> io::Result<()> {
        let mut state = self.state.lock();
        make_dirty(&device)?;

        let (disarm, disarmed) = bounded(0);
        *state = State::Armed(Armed {
            device,
            mount: Arc::new(mount),
            disarm,
            disarmed,
        });
        Ok(())
    }

    /// Leaves the page clean, once no process uses the mount. The end of the file system writes the
    /// page back too, and must not wait for a secondary.
    pub fn disarm(&self) {
        let Some(armed) = self.end_with(State::Unused) else {
            return;
        };
        drop(armed.disarm);
        if let Err(err) = armed.device.sync_data() {
            tracing::debug!(%err, "a ring was pending when the directory was unmounted");
        }
    }

    /// Fails the waiting calls. Unlike [`Doorbell::disarm`], this leaves the error to them.
    pub fn close(&self) {
        if let Some(armed) = self.end_with(State::Closed) {
            // Closing the device may wait for the pending ring.
            drop(armed.disarm);
        }
    }

    /// Enters `next` if the doorbell is armed.
    fn end_with(&self, next: State) -> Option<Armed> {
        let mut state = self.state.lock();
        match std::mem::replace(&mut *state, next) {
            State::Armed(armed) => Some(armed),
            ended => {
                *state = ended;
                None
            }
        }
    }
}

impl Drop for Doorbell {
    fn drop(&mut self) {
        self.close();
    }
}

/// Mounts a FUSE file system whose root is a file, and returns the mount and its connection.
fn mount_detached_file() -> io::Result<(OwnedFd, File)> {
    let connection = File::options().read(true).write(true).open("/dev/fuse")?;
    let options = [
        ("fd", &*connection.as_raw_fd().to_string()),
        ("rootmode", &format!("{:o}", libc::S_IFREG)),
        ("user_id", &rustix::process::getuid().as_raw().to_string()),
        ("group_id", &rustix::process::getgid().as_raw().to_string()),
    ];
    let mount = sys::mount_detached("fuse", &options)?;
    Ok((mount, connection))
}

/// Writes the page. It begins with the number of the device, which the helper learns this way.
fn make_dirty(device: &File) -> io::Result<()> {
    let mut page = device.metadata()?.rdev().to_ne_bytes().to_vec();
    page.resize(BLOCK_BYTES as usize, 0);
    device.write_all_at(&page, 0)
}

/// The thread that answers the helper.
struct Relay {
    /// Used as a file, so that only replication appears as socket I/O in a trace of the engine.
    socket: File,
    state: Arc<Mutex<State>>,
}

impl Relay {
    fn run(self, mut command: Command) {
        let spawned = command.spawn();
        // The command holds the connection, and the helper's end of the socket.
        drop(command);
        let mut helper = match spawned {
            Ok(helper) => helper,
            Err(err) => return tracing::warn!(%err, "cannot start the helper for `syncfs`"),
        };

        let err = loop {
            if let Err(err) = self.answer_ring() {
                break err;
            }
        };
        // No other helper can take over the device, and `syncfs` would succeed without a flush.
        if let State::Armed(armed) = &*self.state.lock() {
            tracing::error!(%err, "the helper for `syncfs` has failed; ending the mount");
            if let Err(err) = armed.mount.control.abort() {
                tracing::error!(%err, "cannot disconnect the directory; restart the engine");
            }
        }

        // This makes the helper exit.
        drop(self.socket);
        let _ = helper.wait();
    }

    /// Waits for the next ring, and answers it.
    fn answer_ring(&self) -> io::Result<()> {
        (&self.socket).read_exact(&mut [RING])?;
        let (mount, disarmed) = match &*self.state.lock() {
            State::Unused => return self.send(Response::Flushed),
            State::Closed => return self.send(Response::Failed),
            State::Armed(armed) => {
                make_dirty(&armed.device)?;
                (armed.mount.clone(), armed.disarmed.clone())
            }
        };

        let (sender, result) = bounded(1);
        (mount.handler)(SyncfsCall {
            caller: None,
            needs_writeback: !mount.wait_for_mapped_writes(),
            done: Box::new(move |flushed| {
                let _ = sender.try_send(flushed);
            }),
        });
        loop {
            let response = select! {
                recv(result) -> flushed => match flushed {
                    Ok(Ok(())) => Response::Flushed,
                    _ => Response::Failed,
                },
                recv(disarmed) -> _ => Response::Failed,
                default(WATCHDOG_HEARTBEAT_INTERVAL) => Response::Working,
            };
            self.send(response)?;
            if response != Response::Working {
                return Ok(());
            }
        }
    }

    fn send(&self, response: Response) -> io::Result<()> {
        (&self.socket).write_all(&[response as u8])
    }
}
