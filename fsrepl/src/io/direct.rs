//! Asynchronous direct I/O on the image of a volume, on either node.
//!
//! Writes start under the object's lock, in stream order, and one that overlaps a write in flight
//! waits for it. Any other change first waits for all of them.

use crate::limits::{DIRECT_ALIGN, DIRECT_WRITE_BYTES, POOL_IDLE_TIMEOUT, POOL_JOBS};
use crate::os::sys::aio::{Context, Transfer};
use crate::os::sys::{self, Sys};
use parking_lot::{Condvar, Mutex};
use rustix::fd::{BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, StatxFlags, fstatfs, statx};
use rustix::io::Errno;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// A second descriptor of an image, with `O_DIRECT`.
pub struct DirectDescriptor {
    pub fd: OwnedFd,
    /// The unit of offsets and lengths, in bytes.
    pub alignment: u64,
}

impl DirectDescriptor {
    pub fn open(file: BorrowedFd<'_>) -> Sys<DirectDescriptor> {
        let stat = statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)?;
        let alignment = match stat.stx_mask & StatxFlags::DIOALIGN.bits() {
            0 => DIRECT_ALIGN as u64,
            _ => stat.stx_dio_offset_align.into(),
        };
        // Other file systems accept `O_DIRECT`, but may complete a write within the call that
        // submits it, so that no two would overlap.
        let is_asynchronous = matches!(
            fstatfs(file)?.f_type,
            libc::EXT4_SUPER_MAGIC | libc::XFS_SUPER_MAGIC
        );
        if !is_asynchronous || alignment == 0 {
            return Err(Errno::OPNOTSUPP);
        }
        let flags = libc::O_RDWR | libc::O_DIRECT | libc::O_NOATIME;
        Ok(DirectDescriptor {
            fd: sys::reopen(file, flags)?,
            alignment,
        })
    }
}

/// The result of a transfer.
pub struct Outcome<'a> {
    /// All of the data. A short transfer is an error.
    pub data: Sys<&'a [u8]>,
    /// False if another callback follows at once, so that both can share a system call.
    pub is_last: bool,
}

/// Runs in the completion thread, so it must not wait for a disk or take an object lock.
pub type Callback = Box<dyn FnOnce(Outcome<'_>) + Send>;

struct Request {
    /// Identifies a write in [`Writes::in_flight`].
    write_id: Option<u64>,
    callback: Option<Callback>,
}

#[derive(Default)]
struct Writes {
    /// The ID and the range of each write, in the order of their starts.
    in_flight: Vec<(u64, Range<u64>)>,
    last_id: u64,
}

impl Writes {
    fn overlaps(&self, range: &Range<u64>) -> bool {
        let mut ranges = self.in_flight.iter().map(|(_, other)| other);
        ranges.any(|other| other.start < range.end && range.start < other.end)
    }

    fn is_full(&self) -> bool {
        let lengths = self
            .in_flight
            .iter()
            .map(|(_, range)| range.end - range.start);
        self.in_flight.len() >= POOL_JOBS || lengths.sum::<u64>() >= DIRECT_WRITE_BYTES
    }
}

/// The transfers of one image.
pub struct DirectQueue {
    context: Context<Request>,
    /// A leaf lock.
    writes: Mutex<Writes>,
    write_completed: Condvar,
}

impl DirectQueue {
    /// Starts the completion thread, which exits when the queue is no longer used.
    pub fn start() -> io::Result<Arc<DirectQueue>> {
        let queue = Arc::new(DirectQueue {
            context: Context::new(2 * POOL_JOBS)?,
            writes: Mutex::default(),
            write_completed: Condvar::new(),
        });
        let shared = queue.clone();
        std::thread::Builder::new()
            .name("direct".into())
            .spawn(move || {
                while Arc::strong_count(&shared) > 1 {
                    shared.complete_batch();
                }
            })?;
        Ok(queue)
    }

    pub fn read(&self, file: BorrowedFd<'_>, offset: u64, length: usize, callback: Callback) {
        let request = Request {
            write_id: None,
            callback: Some(callback),
        };
        self.submit(file, Transfer::read(offset, length), request);
    }

    /// Starts a write, after those that overlap it. It is in flight until `callback` has returned.
    pub fn write(&self, file: BorrowedFd<'_>, transfer: Transfer, callback: Option<Callback>) {
        let range = transfer.range();
        let mut writes = self.writes.lock();
        self.write_completed.wait_while(&mut writes, |writes| {
            writes.is_full() || writes.overlaps(&range)
        });
        writes.last_id += 1;
        let id = writes.last_id;
        writes.in_flight.push((id, range));
        drop(writes);
        let request = Request {
            write_id: Some(id),
            callback,
        };
        self.submit(file, transfer, request);
    }

    pub fn has_write_to(&self, range: &Range<u64>) -> bool {
        self.writes.lock().overlaps(range)
    }

    /// Waits for the writes that have started so far. Like a flush, this lasts as long as the disk
    /// hangs, which other threads detect.
    pub fn wait_for_writes(&self) {
        let mut writes = self.writes.lock();
        let last_id = writes.last_id;
        self.write_completed.wait_while(&mut writes, |writes| {
            writes
                .in_flight
                .first()
                .is_some_and(|(id, _)| *id <= last_id)
        });
    }

    /// If the kernel's queue is full, the caller performs the transfer, which also throttles it.
    fn submit(&self, file: BorrowedFd<'_>, transfer: Transfer, request: Request) {
        if let Err((mut transfer, request)) = self.context.submit(file, transfer, request) {
            let result = transfer.perform(file);
            self.complete((transfer, request, result), true);
        }
    }

    fn complete_batch(&self) {
        let batch = self
            .context
            .wait(POOL_IDLE_TIMEOUT)
            .expect("waiting on a valid AIO context should succeed");
        let last = batch
            .iter()
            .rposition(|(_, request, _)| request.callback.is_some());
        for (index, completed) in batch.into_iter().enumerate() {
            self.complete(completed, Some(index) == last);
        }
    }

    fn complete(
        &self,
        (transfer, request, result): (Transfer, Request, Sys<usize>),
        is_last: bool,
    ) {
        if let Some(callback) = request.callback {
            let data = transfer.data();
            let data =
                result.and_then(|count| (count == data.len()).then_some(data).ok_or(Errno::IO));
            callback(Outcome { data, is_last });
        }
        if let Some(completed) = request.write_id {
            self.writes
                .lock()
                .in_flight
                .retain(|(id, _)| *id != completed);
            self.write_completed.notify_all();
        }
    }
}

/// Numbers the direct writes of a volume on the primary, to tell which were issued concurrently.
#[derive(Default)]
pub struct WriteCounter {
    started: u64,
    highest_completed: u64,
}

impl WriteCounter {
    /// Returns the number of a new write, and how many directly preceding ones are incomplete.
    pub fn begin_write(&mut self) -> (u64, u32) {
        let concurrent = (self.started - self.highest_completed) as u32;
        self.started += 1;
        (self.started, concurrent)
    }

    /// Records a completion. Call this before the write is acknowledged.
    pub fn complete_write(&mut self, number: u64) {
        self.highest_completed = self.highest_completed.max(number);
    }
}
