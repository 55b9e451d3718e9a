//! The process that serves a simulated disk as a FUSE file system, whose root is the image file.
//!
//! One thread receives requests and another sends each reply when it is due, so a waiting request
//! occupies no thread. **This process must never wait for its own disk.** It opens neither the
//! image nor the loop device, and its exit aborts the FUSE connection, which fails all requests.

use super::bad_sectors::{BadSectors, Defect, SECTOR};
use super::content::Content;
use super::profile::{Profile, Schedule};
use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, INodeNo, InitFlags, KernelConfig,
    LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyWrite, Request, Session,
    SessionACL, WriteFlags,
};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::num::NonZeroU64;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// The limit for outstanding requests, which also bounds the queue of replies. It exceeds the queue
/// of a loop device.
const MAX_REQUESTS: u16 = 1024;
const MAX_REQUEST_BYTES: u32 = 1 << 20;
/// A real disk does not compete with its users for a CPU.
const NICE: i32 = -10;

/// A message on the control socket: one line of JSON, which is answered with a [`Report`].
#[derive(Serialize, Deserialize)]
pub(super) enum Control {
    SetProfile(Option<Profile>),
    SetFlushTime(Option<Duration>),
    AddBadSector(u64, Defect),
    EraseSector(u64),
    Heal,
    Report,
}

/// The state of the disk after a control message.
#[derive(Serialize, Deserialize)]
pub(super) struct Report {
    pub counters: Counters,
    pub bad_sectors: Vec<u64>,
    pub hits: u64,
}

/// The requests that a disk has received since its creation.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Counters {
    pub reads: u64,
    pub bytes_read: u64,
    pub writes: u64,
    pub bytes_written: u64,
    /// Counted by the loop device, because free flushes do not reach the server.
    pub flushes: u64,
}

impl Counters {
    /// Returns the increase since `earlier`.
    pub fn since(self, earlier: Counters) -> Counters {
        Counters {
            reads: self.reads - earlier.reads,
            bytes_read: self.bytes_read - earlier.bytes_read,
            writes: self.writes - earlier.writes,
            bytes_written: self.bytes_written - earlier.bytes_written,
            flushes: self.flushes - earlier.flushes,
        }
    }
}

struct State {
    content: Content,
    /// `None` while requests complete at once.
    schedule: Option<Schedule>,
    /// `None` if flushes are free.
    flush_time: Option<Duration>,
    counters: Counters,
    bad_sectors: BadSectors,
    /// The number of requests that have failed at a bad sector.
    hits: u64,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("a panic aborts the process")
}

enum Reply {
    Read {
        reply: ReplyData,
        offset: u64,
        size: u32,
    },
    Write {
        reply: ReplyWrite,
        size: u32,
    },
    Flush(ReplyEmpty),
}

impl Reply {
    fn send(self, state: &Mutex<State>) {
        match self {
            Reply::Read {
                reply,
                offset,
                size,
            } => {
                reply.data_vectored(&lock(state).content.read(offset, size as usize));
            }
            Reply::Write { reply, size } => reply.written(size),
            Reply::Flush(reply) => reply.ok(),
        }
    }
}

/// The file system.
struct ImageFile {
    bytes: u64,
    state: Arc<Mutex<State>>,
    timer: Sender<(Instant, Reply)>,
}

impl ImageFile {
    fn schedule_reply(&self, mut state: MutexGuard<'_, State>, size: u32, reply: Reply) {
        let schedule = state.schedule.as_mut();
        let due = schedule.map(|schedule| schedule.add_request(Instant::now(), size.into()));
        drop(state);
        match due {
            Some(due) => self
                .timer
                .send((due, reply))
                .expect("the timer never exits"),
            None => reply.send(&self.state),
        }
    }
}

impl Filesystem for ImageFile {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Without ASYNC_DIO, the loop device would wait for each request before it sends the next.
        let is_accepted = config.add_capabilities(InitFlags::FUSE_ASYNC_DIO).is_ok()
            && config.set_max_background(MAX_REQUESTS).is_ok()
            && config.set_max_write(MAX_REQUEST_BYTES).is_ok();
        if is_accepted {
            Ok(())
        } else {
            Err(io::Error::other("FUSE lacks asynchronous direct I/O"))
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: self.bytes,
            blocks: self.bytes / 512,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&Duration::from_secs(86_400), &attributes);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut state = lock(&self.state);
        state.counters.reads += 1;
        state.counters.bytes_read += u64::from(size);
        if !state
            .bad_sectors
            .is_readable(offset..offset + u64::from(size))
        {
            state.hits += 1;
            return reply.error(Errno::EIO);
        }
        self.schedule_reply(
            state,
            size,
            Reply::Read {
                reply,
                offset,
                size,
            },
        );
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let size = data.len() as u32;
        let mut state = lock(&self.state);
        let end = offset + u64::from(size);
        let failed = state.bad_sectors.record_write(offset..end);
        let mut start = offset;
        for &stop in failed.iter().chain([&end]) {
            if start < stop {
                let part = &data[(start - offset) as usize..(stop - offset) as usize];
                state.content.write(start, part);
            }
            start = stop + SECTOR;
        }
        state.counters.writes += 1;
        state.counters.bytes_written += u64::from(size);
        if !failed.is_empty() {
            state.hits += 1;
            return reply.error(Errno::EIO);
        }
        self.schedule_reply(state, size, Reply::Write { reply, size });
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let state = lock(&self.state);
        match state.flush_time {
            // After this reply, the kernel completes every flush by itself.
            None => reply.error(Errno::ENOSYS),
            Some(_) if state.schedule.is_none() => reply.ok(),
            Some(time) => self
                .timer
                .send((Instant::now() + time, Reply::Flush(reply)))
                .expect("the timer never exits"),
        }
    }
}

/// Serves a disk of `bytes`. Standard output is the mounted `/dev/fuse`, and standard input is the
/// control socket. Exits the process when that socket closes.
pub fn serve_disk(bytes: u64) -> io::Result<()> {
    // The loss of one thread would leave requests unanswered for ever.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("simulated disk: {panic}");
        std::process::abort();
    }));
    // If this process is killed as the last one in its mount namespace, its exit unmounts the disk.
    // This descriptor defers that until `/dev/fuse` is closed, as in the engine.
    let _mount_namespace = File::open("/proc/self/ns/mnt")?;
    // Memory reclaim in this process must not wait for the disk's dirty pages. The threads inherit
    // all three settings. A container may lack the capabilities for the first two.
    let _ = rustix::process::configure_io_flusher_behavior(true);
    let _ = rustix::process::setpriority_process(None, NICE);
    rustix::thread::set_current_timer_slack(NonZeroU64::new(1000))?;

    let state = Arc::new(Mutex::new(State {
        content: Content::new(bytes),
        schedule: None,
        flush_time: None,
        counters: Counters::default(),
        bad_sectors: BadSectors::default(),
        hits: 0,
    }));
    let (timer, replies) = channel();
    let image = ImageFile {
        bytes,
        state: state.clone(),
        timer,
    };
    let connection = io::stdout().as_fd().try_clone_to_owned()?;
    let _session =
        Session::from_fd(image, connection, SessionACL::All, Config::default())?.spawn()?;
    let timer_state = state.clone();
    std::thread::spawn(move || send_replies_when_due(&replies, &timer_state));

    let control = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    // An error means that the owner has been killed.
    let _ = serve_control(&control, &state);
    std::process::exit(0)
}

fn send_replies_when_due(replies: &Receiver<(Instant, Reply)>, state: &Mutex<State>) {
    for (due, reply) in replies {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        reply.send(state);
    }
}

fn serve_control(mut socket: &UnixStream, state: &Mutex<State>) -> io::Result<()> {
    for line in BufReader::new(socket).lines() {
        let mut state = lock(state);
        match serde_json::from_str(&line?)? {
            Control::SetProfile(profile) => {
                state.schedule = profile.map(|profile| Schedule::new(profile, Instant::now()));
            }
            Control::SetFlushTime(time) => state.flush_time = time,
            Control::AddBadSector(offset, defect) => state.bad_sectors.add(offset, defect),
            Control::EraseSector(offset) => state.content.write(offset, &[0; SECTOR as usize]),
            Control::Heal => state.bad_sectors = BadSectors::default(),
            Control::Report => {}
        }
        let report = Report {
            counters: state.counters,
            bad_sectors: state.bad_sectors.list(),
            hits: state.hits,
        };
        drop(state);
        writeln!(socket, "{}", serde_json::to_string(&report)?)?;
    }
    Ok(())
}
