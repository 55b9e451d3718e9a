//! The helper process that serves the file behind a doorbell's block device.
//!
//! The engine runs its own executable as `understudy doorbell`, with the FUSE connection as
//! standard input and a socket as standard output.
//!
//! The last close of the device, and the last unmount of the directory, wait for a write to this
//! file, even in a process that is exiting. The helper therefore holds no reference to either, not
//! even through its mount namespace. Otherwise it could wait for itself, and could never be killed.

use super::{RING, Response, waiters};
use crate::fuse::attr::negative_entry_attr;
use crate::fuse::limits::{BLOCK_BYTES, WATCHDOG_PERIOD, WATCHDOG_SILENT_PERIODS};
use crate::os::helper_command::ignore_stop_signals;
use crate::os::sys;
use fuser::{
    Config, Errno, FileAttr, FileHandle, Filesystem, INodeNo, InitFlags, KernelConfig, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyWrite, Request, Session, SessionACL, WriteFlags,
};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fd::AsFd;
use rustix::fs::Dev;
use rustix::io::retry_on_intr;
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Signal, set_parent_process_death_signal};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

/// The subcommand that makes the executable run as this helper.
pub(super) const COMMAND: &str = "doorbell";

/// Runs the helper if this process was started as one, and returns `None` otherwise.
pub fn run_if_requested() -> Option<ExitCode> {
    std::env::args_os().nth(1).filter(|name| name == COMMAND)?;
    let Err(err) = serve_file() else {
        return Some(ExitCode::SUCCESS);
    };
    let _ = writeln!(io::stderr(), "the helper for `syncfs` has failed: {err}");
    Some(ExitCode::FAILURE)
}

fn serve_file() -> io::Result<()> {
    // This only continues a stopped helper, which then sees that the engine is gone.
    set_parent_process_death_signal(Some(Signal::CONT))?;
    ignore_stop_signals()?;
    // The process name would otherwise be `exe`, from `/proc/self/exe`.
    let _ = rustix::thread::set_name(c"understudy-sync");
    sys::enter_new_mount_namespace()?;
    std::env::set_current_dir("/proc")?;
    unmount("/", UnmountFlags::DETACH)?;

    let socket = UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    socket.set_read_timeout(Some(WATCHDOG_PERIOD))?;
    let engine = Arc::new(Mutex::new(Engine {
        socket,
        unanswered_rings: 0,
        device: None,
    }));
    let watched = engine.clone();
    std::thread::Builder::new().spawn(move || exit_with_engine(&watched))?;

    let file = DoorbellFile(engine);
    let connection = io::stdin().as_fd().try_clone_to_owned()?;
    Session::from_fd(file, connection, SessionACL::All, Config::default())?.run()
}

/// Ends the process when the engine has closed its socket, which fails all further writes.
fn exit_with_engine(engine: &Mutex<Engine>) -> ! {
    let socket = io::stdout();
    let mut events = [PollFd::new(&socket, PollFlags::RDHUP)];
    let result = retry_on_intr(|| poll(&mut events, None));

    let engine = engine.lock();
    engine.prepare_failure();
    std::process::exit(result.is_err().into())
}

struct Engine {
    socket: UnixStream,
    /// Exceeds one if the helper has given up waiting for an engine that later continues.
    unanswered_rings: u32,
    /// The number of the block device, from the first write on.
    device: Option<Dev>,
}

impl Engine {
    /// Rings, and returns true once the engine has flushed.
    fn ring(&mut self) -> io::Result<bool> {
        self.socket.write_all(&[RING])?;
        self.unanswered_rings += 1;
        loop {
            let response = self.receive()?;
            if response != Response::Working as u8 {
                self.unanswered_rings -= 1;
            }
            if self.unanswered_rings == 0 {
                return Ok(response == Response::Flushed as u8);
            }
        }
    }

    /// Call this before a write fails.
    fn prepare_failure(&self) {
        if let Some(device) = self.device
            && let Err(err) = waiters::kill_if_several(device)
        {
            let _ = writeln!(
                io::stderr(),
                "a caller of `syncfs` may miss its failure, because a process cannot be examined \
                 or killed: {err}"
            );
        }
    }

    /// Receives one response, unless the engine is frozen.
    fn receive(&mut self) -> io::Result<u8> {
        let mut response = [0];
        // Periods are counted instead of time, so that a pause of the whole host counts only once.
        for _ in 0..WATCHDOG_SILENT_PERIODS {
            match self.socket.read_exact(&mut response) {
                Err(err) if err.kind() == ErrorKind::WouldBlock => {}
                result => return result.map(|()| response[0]),
            }
        }
        Err(ErrorKind::TimedOut.into())
    }
}

/// A file of zeros, each write to which waits for the engine.
struct DoorbellFile(Arc<Mutex<Engine>>);

impl Filesystem for DoorbellFile {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Rings are answered one at a time, so nothing is gained by letting them overlap.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        Ok(())
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attr = FileAttr {
            ino,
            size: BLOCK_BYTES,
            perm: 0o600,
            nlink: 1,
            ..negative_entry_attr()
        };
        reply.attr(&Duration::from_secs(u32::MAX.into()), &attr);
    }

    fn read(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let length = BLOCK_BYTES.saturating_sub(offset).min(size.into());
        reply.data(&vec![0; length as usize]);
    }

    fn write(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _handle: FileHandle,
        _offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let mut engine = self.0.lock();
        if engine.device.is_none() {
            engine.device = data.first_chunk().copied().map(Dev::from_ne_bytes);
        }

        if matches!(engine.ring(), Ok(true)) {
            return reply.written(data.len() as u32);
        }
        engine.prepare_failure();
        reply.error(Errno::EIO);
    }
}
