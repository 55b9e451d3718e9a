//! Requests that come over io_uring: a queue for each processor, served on that processor by threads of one entry each.
//! What the kernel forgets still comes over the device. Numbers and offsets are those of `<linux/fuse.h>`.
//!
//! What must hold: no answer depends on another request, for which no entry may be left. So the kernel is not asked for asynchronous
//! direct I/O here (`direct.rs`), and drops its pages by itself.

use super::{Bridge, Transfer, attr};
use crate::apply::{Caller, CopyEnd, Found, New, Wish};
use crate::id::ObjectId;
use crate::limits::{FUSE_QUEUE_ELSEWHERE, FUSE_QUEUE_ENTRIES, FUSE_RING_ENTRIES, KERNEL_TTL};
use crate::sys::Sys;
use crate::uring::fuse::{Fields, QueueEntry, RingRequest};
use crossbeam::sync::ShardedLock;
use fuser::{FopenFlags, WriteFlags};
use parking_lot::Mutex;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{Stat, Timespec, UTIME_NOW, UTIME_OMIT};
use rustix::io::Errno;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, PoisonError};
use std::{fs, io};
use zerocopy::{Immutable, IntoBytes};

const PARAMETER: &str = "/sys/module/fuse/parameters/enable_uring";

/// Has the kernel offer it to the mounts that come, and gives the number of queues that it will want; an error says why it cannot.
pub(super) fn enable() -> io::Result<u16> {
    let on = fs::read_to_string(PARAMETER)
        .map_err(|_| io::Error::other("this kernel has no FUSE over io_uring (Linux 6.14)"))?;
    QueueEntry::new(fs::File::open("/dev/fuse")?.as_fd(), 0)
        .map_err(|why| io::Error::other(format!("io_uring is refused: {why}")))?;
    if on.trim() != "Y" {
        fs::write(PARAMETER, "Y").map_err(|why| {
            io::Error::other(format!("{PARAMETER} is off and cannot be set: {why}"))
        })?;
        tracing::info!(
            "{PARAMETER} was off, and is on until the next boot: only file systems that ask for it notice"
        );
    }
    let possible = fs::read_to_string("/sys/devices/system/cpu/possible")?;
    let last: u16 = possible
        .trim()
        .rsplit(['-', ','])
        .next()
        .unwrap_or_default()
        .parse()
        .map_err(io::Error::other)?;
    Ok(last + 1)
}

/// Those of one mount.
pub(super) struct Queues {
    bridge: Arc<Bridge>,
    device: OwnedFd,
    abort: Arc<OwnedFd>,
    /// Where the engine may run.
    processors: CpuSet,
    /// Read while a change is made, and not while it waits for the secondary.
    closed: ShardedLock<bool>,
}

impl Queues {
    /// The kernel holds all requests back until each of its `count` queues has an entry. Writing to `abort` ends the connection.
    pub(super) fn start(
        bridge: Arc<Bridge>,
        device: OwnedFd,
        abort: Arc<OwnedFd>,
        count: u16,
    ) -> io::Result<Arc<Queues>> {
        let queues = Arc::new(Queues {
            bridge,
            device,
            abort,
            processors: sched_getaffinity(None)?,
            closed: ShardedLock::default(),
        });
        // All from the start: an entry that comes late is not given what the kernel has queued meanwhile.
        let each = (FUSE_RING_ENTRIES / queues.processors.count() as usize)
            .clamp(FUSE_QUEUE_ENTRIES.0, FUSE_QUEUE_ENTRIES.1);
        let each = |number| {
            if queues.runs_on(number) {
                each
            } else {
                FUSE_QUEUE_ELSEWHERE
            }
        };
        for number in (0..count).flat_map(|number| std::iter::repeat_n(number, each(number))) {
            let queues = queues.clone();
            std::thread::Builder::new()
                .name(format!("fuse-cpu{number}"))
                .spawn(move || queues.run(number))?;
        }
        Ok(queues)
    }

    /// When this returns, no change is being made, and none will be.
    pub(super) fn close(&self) {
        *self.closed.write().unwrap_or_else(PoisonError::into_inner) = true;
    }

    fn runs_on(&self, processor: u16) -> bool {
        usize::from(processor) < CpuSet::MAX_CPU && self.processors.is_set(processor.into())
    }

    fn run(&self, number: u16) {
        let processor = usize::from(number);
        if self.runs_on(number) {
            let mut only = CpuSet::new();
            only.set(processor);
            // Anywhere else it is only slower.
            let _ = sched_setaffinity(None, &only);
        }
        let why = QueueEntry::new(self.device.as_fd(), number).map_or_else(
            |why| why,
            |entry| entry.serve(|request| answer(self, request)),
        );
        if !matches!(
            Errno::from_io_error(&why),
            Some(Errno::NOTCONN | Errno::CONNABORTED)
        ) {
            // An error is better than an answer that never comes.
            tracing::error!(%why, processor, "requests cannot be taken over io_uring: the mount ends; use the transport `device`");
            let _ = rustix::io::write(&self.abort, b"1");
        }
    }
}

/// An answer as it is written.
struct Out<'a>(&'a mut [u8], usize);

impl Out<'_> {
    /// Of `fuse_entry_out` and of `fuse_dirent` before its name.
    const ENTRY: usize = 128;
    const DIRENT: usize = 24;

    fn put<T: IntoBytes + Immutable>(&mut self, values: &[T]) -> &mut Self {
        let bytes = values.as_bytes();
        self.0[self.1..][..bytes.len()].copy_from_slice(bytes);
        self.1 += bytes.len();
        self
    }

    /// `fuse_attr`
    fn attr(&mut self, id: ObjectId, stat: &Stat) -> &mut Self {
        self.put(&[
            id.0 as i64,
            stat.st_size,
            stat.st_blocks,
            stat.st_atime,
            stat.st_mtime,
            stat.st_ctime,
        ]);
        self.put(&[
            stat.st_atime_nsec as u32,
            stat.st_mtime_nsec as u32,
            stat.st_ctime_nsec as u32,
            stat.st_mode,
            stat.st_nlink as u32,
        ]);
        self.put(&[
            stat.st_uid,
            stat.st_gid,
            attr::rdev(stat.st_rdev),
            stat.st_blksize as u32,
            0,
        ])
    }

    /// `fuse_entry_out`
    fn entry(&mut self, found: Option<Found>) -> &mut Self {
        self.put(&[
            found.map_or(0, |(id, _)| id.0),
            0,
            KERNEL_TTL.as_secs(),
            KERNEL_TTL.as_secs(),
            0,
        ]);
        match found {
            Some((id, stat)) => self.attr(id, &stat),
            None => self.put(&[0u64; 11]),
        }
    }
}

/// Starts a change and waits for its end.
fn wait<T: Send + 'static>(
    queues: &Queues,
    start: impl FnOnce(Box<dyn FnOnce(Sys<T>) + Send>),
) -> Sys<T> {
    /// One that is dropped unused answers as well.
    struct End<T>(Arc<Mutex<Option<Sys<T>>>>, std::thread::Thread);
    impl<T> Drop for End<T> {
        fn drop(&mut self) {
            self.0.lock().get_or_insert(Err(Errno::IO));
            self.1.unpark();
        }
    }
    let outcome = Arc::new(Mutex::new(None));
    let end = End(outcome.clone(), std::thread::current());
    match queues.closed.read() {
        Ok(closed) if !*closed => start(Box::new(move |result| *{ end }.0.lock() = Some(result))),
        _ => return Err(Errno::NOTCONN),
    }
    if let Some(sink) = &queues.bridge.volume.sink {
        sink.help_until(&|| outcome.lock().is_some());
    }
    outcome.lock().take().unwrap_or(Err(Errno::IO))
}

/// `fuse_setattr_in`
fn wish(arguments: Fields<'_>) -> Wish {
    let has = |bit: u32| arguments.u32(0) & 1 << bit != 0;
    let time = |given, now, sec, nsec| match (has(given), has(now)) {
        (false, _) => Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT as _,
        },
        (true, true) => Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_NOW as _,
        },
        (true, false) => Timespec {
            tv_sec: arguments.u64(sec) as i64,
            tv_nsec: arguments.u32(nsec) as _,
        },
    };
    Wish {
        mode: has(0).then(|| arguments.u32(68)),
        uid: has(1).then(|| arguments.u32(76)),
        gid: has(2).then(|| arguments.u32(80)),
        size: has(3).then(|| arguments.u64(16)),
        times: (has(4) || has(5)).then(|| (time(4, 7, 32, 56), time(5, 8, 40, 60))),
        mtime: has(5),
    }
}

/// A name up to its NUL, and what follows.
fn split_name(bytes: &[u8]) -> (&OsStr, &[u8]) {
    let mut parts = bytes.splitn(2, |byte| *byte == 0);
    (
        OsStr::from_bytes(parts.next().unwrap_or_default()),
        parts.next().unwrap_or_default(),
    )
}

/// Serves one request; gives the length of the answer in its payload.
fn answer(
    queues: &Queues,
    RingRequest {
        header,
        arguments: args,
        payload,
        length,
    }: RingRequest<'_>,
) -> Sys<usize> {
    use opcode::*;
    let bridge = &queues.bridge;
    let (opcode, id, volume) = (header.u32(4), ObjectId(header.u64(16)), &bridge.volume);
    let who = Caller {
        uid: header.u32(24),
        gid: header.u32(28),
        pid: header.u32(32),
    };
    let _span = super::span(header.u64(8), id, who.pid);
    let data = &payload[..length];
    // `fuse_read_in`, `fuse_write_in`
    let at = Transfer {
        id,
        offset: args.u64(8),
        direct: args.u32(32) as i32 & libc::O_DIRECT != 0,
    };
    let room = (args.u32(16) as usize).min(payload.len());
    let done = |result: Sys<()>| result.map(|()| 0);
    match opcode {
        LOOKUP => bridge
            .lookup(id, split_name(data).0)
            .map(|found| Out(payload, 0).entry(found).1),
        GETATTR | SETATTR => {
            let stat = if opcode == GETATTR {
                volume.stat(id)
            } else {
                wait(queues, |end| volume.setattr(who, id, wish(args), end))
            }?;
            Ok(Out(payload, 0)
                .put(&[KERNEL_TTL.as_secs(), 0])
                .attr(id, &stat)
                .1)
        }
        READLINK => Ok(Out(payload, 0).put(&volume.readlink(id)?).1),
        SYMLINK | MKNOD | MKDIR | CREATE => {
            let (name, rest) = split_name(data);
            let (mode, umask, rdev, target) = match opcode {
                SYMLINK => (libc::S_IFLNK | 0o777, 0, 0, Some(split_name(rest).0)),
                MKNOD => (args.u32(0), args.u32(8), attr::device(args.u32(4)), None),
                MKDIR => (args.u32(0) & 0o7777 | libc::S_IFDIR, args.u32(4), 0, None),
                _ => (args.u32(4) & 0o7777 | libc::S_IFREG, args.u32(8), 0, None),
            };
            let made = wait(queues, |end| {
                bridge.create(
                    who,
                    New {
                        parent: id,
                        name,
                        mode,
                        umask,
                        rdev,
                        target,
                    },
                    end,
                )
            })?;
            let opened: &[u32] = if opcode == CREATE {
                &[0, 0, FopenFlags::FOPEN_KEEP_CACHE.bits(), 0]
            } else {
                &[]
            };
            Ok(Out(payload, 0).entry(Some(made)).put(opened).1)
        }
        LINK => {
            let linked = wait(queues, |end| {
                bridge.link(ObjectId(args.u64(0)), id, split_name(data).0, end)
            })?;
            Ok(Out(payload, 0).entry(Some(linked)).1)
        }
        UNLINK | RMDIR => done(wait(queues, |end| {
            bridge.unlink(id, split_name(data).0, opcode == RMDIR, end)
        })),
        RENAME | RENAME2 => {
            let ((name, rest), flags) = (
                split_name(data),
                if opcode == RENAME2 { args.u32(8) } else { 0 },
            );
            done(wait(queues, |end| {
                bridge.rename(
                    (id, name),
                    (ObjectId(args.u64(0)), split_name(rest).0),
                    flags,
                    end,
                )
            }))
        }
        READ => bridge.read(at, &mut payload[..room]),
        WRITE => {
            let written = wait(queues, |end| {
                bridge.write(
                    who,
                    at,
                    data,
                    WriteFlags::from_bits_retain(args.u32(20)),
                    end,
                )
            })?;
            Ok(Out(payload, 0).put(&[written, 0]).1)
        }
        COPY_FILE_RANGE => {
            let (from, to) = (
                CopyEnd {
                    id,
                    offset: args.u64(8),
                },
                CopyEnd {
                    id: ObjectId(args.u64(16)),
                    offset: args.u64(32),
                },
            );
            Ok(Out(payload, 0)
                .put(&[
                    wait(queues, |end| volume.copy(who, from, to, args.u64(40), end))?,
                    0,
                ])
                .1)
        }
        FSYNC | FSYNCDIR => done(wait(queues, |end| {
            volume.fsync(id, args.u32(8) & 1 != 0, end)
        })),
        FALLOCATE => done(wait(queues, |end| {
            volume.fallocate(who, id, args.u64(8), args.u64(16), args.u32(24) as i32, end)
        })),
        LSEEK => Ok(Out(payload, 0)
            .put(&[volume.seek(id, args.u64(8) as i64, args.u32(16) as i32)?])
            .1),
        READDIR | READDIRPLUS => list(
            bridge,
            at,
            opcode == READDIRPLUS,
            Out(&mut payload[..room], 0),
        ),
        SETXATTR | REMOVEXATTR => {
            let (name, value) = split_name(data);
            let (value, flags) = if opcode == SETXATTR {
                (Some(value), args.u32(4) as i32)
            } else {
                (None, 0)
            };
            done(wait(queues, |end| {
                volume.setxattr(who, id, name, value, flags, end)
            }))
        }
        GETXATTR | LISTXATTR => {
            let (name, room) = (
                split_name(data).0.to_owned(),
                (args.u32(0) as usize).min(payload.len()),
            );
            let into = &mut payload[..room];
            let length = if opcode == GETXATTR {
                volume.getxattr(id, &name, into)
            } else {
                bridge.listxattr(who, id, into)
            }?;
            Ok(if room == 0 {
                Out(payload, 0).put(&[length as u32, 0]).1
            } else {
                length
            })
        }
        IOCTL => {
            let flags = wait(queues, |end| {
                bridge.ioctl(id, args.u32(12), data, args.u32(28), end)
            })?;
            Ok(Out(payload, 0).put(&[0u32; 4]).put(&flags).1)
        }
        STATFS => {
            let fs = rustix::fs::fstatvfs(volume.objects.root())?;
            let sizes = [fs.f_bsize as u32, fs.f_namemax as u32, fs.f_frsize as u32];
            Ok(Out(payload, 0)
                .put(&[fs.f_blocks, fs.f_bfree, fs.f_bavail, fs.f_files, fs.f_ffree])
                .put(&sizes)
                .put(&[0u32; 7])
                .1)
        }
        RELEASE | RELEASEDIR | DESTROY => Ok(0),
        // Among them opens and flushes, as over the device.
        _ => Err(Errno::NOSYS),
    }
}

/// As many `fuse_dirent` or `fuse_direntplus` as fit.
fn list(bridge: &Bridge, at: Transfer, plus: bool, mut out: Out<'_>) -> Sys<usize> {
    bridge.readdir(at.id, at.offset, plus, |next, id, stat, mode, name| {
        let padded = name.len().next_multiple_of(8);
        if out.1 + usize::from(plus) * Out::ENTRY + Out::DIRENT + padded > out.0.len() {
            return true;
        }
        if plus {
            out.entry(stat.map(|stat| (id, *stat)));
        }
        out.put(&[id.0, next])
            .put(&[name.len() as u32, (mode & libc::S_IFMT) >> 12]);
        out.put(name.as_bytes())
            .put(&[0u8; 8][..padded - name.len()]);
        false
    })?;
    Ok(out.1)
}

mod opcode {
    pub const LOOKUP: u32 = 1;
    pub const GETATTR: u32 = 3;
    pub const SETATTR: u32 = 4;
    pub const READLINK: u32 = 5;
    pub const SYMLINK: u32 = 6;
    pub const MKNOD: u32 = 8;
    pub const MKDIR: u32 = 9;
    pub const UNLINK: u32 = 10;
    pub const RMDIR: u32 = 11;
    pub const RENAME: u32 = 12;
    pub const LINK: u32 = 13;
    pub const READ: u32 = 15;
    pub const WRITE: u32 = 16;
    pub const STATFS: u32 = 17;
    pub const RELEASE: u32 = 18;
    pub const FSYNC: u32 = 20;
    pub const SETXATTR: u32 = 21;
    pub const GETXATTR: u32 = 22;
    pub const LISTXATTR: u32 = 23;
    pub const REMOVEXATTR: u32 = 24;
    pub const READDIR: u32 = 28;
    pub const RELEASEDIR: u32 = 29;
    pub const FSYNCDIR: u32 = 30;
    pub const CREATE: u32 = 35;
    pub const DESTROY: u32 = 38;
    pub const IOCTL: u32 = 39;
    pub const FALLOCATE: u32 = 43;
    pub const READDIRPLUS: u32 = 44;
    pub const RENAME2: u32 = 45;
    pub const LSEEK: u32 = 46;
    pub const COPY_FILE_RANGE: u32 = 47;
}
