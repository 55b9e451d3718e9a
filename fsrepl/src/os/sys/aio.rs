//! Linux AIO (io_setup(2)), which is available where io_uring is disabled.

use super::{Sys, long_result_or_errno};
use crate::limits::DIRECT_ALIGN;
use rustix::fd::{AsRawFd, BorrowedFd};
use rustix::io::{Errno, ReadWriteFlags, pread, pwritev2, retry_on_intr};
use std::io::IoSlice;
use std::marker::PhantomData;
use std::ops::Range;
use std::time::Duration;

/// A read or a write, with memory that is aligned for direct I/O.
pub struct Transfer {
    offset: u64,
    is_write: bool,
    flags: ReadWriteFlags,
    /// The data follows `padding` unused bytes.
    memory: Vec<u8>,
    padding: usize,
}

impl Transfer {
    pub fn read(offset: u64, length: usize) -> Transfer {
        let mut transfer = Transfer::allocate(offset, length, false);
        transfer.memory.resize(transfer.padding + length, 0);
        transfer
    }

    /// Prepares a write. A durable one completes only when it is on stable storage.
    pub fn write(offset: u64, data: &[u8], is_durable: bool) -> Transfer {
        let mut transfer = Transfer::allocate(offset, data.len(), true);
        transfer.flags.set(ReadWriteFlags::DSYNC, is_durable);
        transfer.memory.extend_from_slice(data);
        transfer
    }

    fn allocate(offset: u64, length: usize, is_write: bool) -> Transfer {
        let mut memory = Vec::<u8>::with_capacity(length + DIRECT_ALIGN);
        let padding = memory.as_ptr().align_offset(DIRECT_ALIGN);
        memory.resize(padding, 0);
        Transfer {
            offset,
            is_write,
            flags: ReadWriteFlags::empty(),
            memory,
            padding,
        }
    }

    pub fn range(&self) -> Range<u64> {
        self.offset..self.offset + self.data().len() as u64
    }

    pub fn data(&self) -> &[u8] {
        &self.memory[self.padding..]
    }

    /// Performs the transfer in this thread, and returns the number of bytes.
    pub fn perform(&mut self, file: BorrowedFd<'_>) -> Sys<usize> {
        let data = &mut self.memory[self.padding..];
        retry_on_intr(|| match self.is_write {
            true => pwritev2(file, &[IoSlice::new(data)], self.offset, self.flags),
            false => pread(file, &mut *data, self.offset),
        })
    }
}

/// `struct iocb`.
#[cfg(target_endian = "little")]
#[derive(Default)]
#[repr(C)]
struct ControlBlock {
    user_data: u64,
    key: u32,
    rw_flags: u32,
    opcode: u16,
    priority: i16,
    fd: i32,
    buffer: u64,
    length: u64,
    offset: u64,
    unused: [u64; 2],
}

/// `struct io_event`.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct Event {
    user_data: u64,
    control_block: u64,
    result: i64,
    unused: i64,
}

/// A queue of transfers, each with a tag of type `T`. Dropping it waits for those in flight, and
/// leaks them.
pub struct Context<T: Send> {
    id: libc::c_ulong,
    tags: PhantomData<fn(T) -> T>,
}

impl<T: Send> Context<T> {
    /// Creates a queue for at least `capacity` transfers.
    ///
    /// # Errors
    /// `EAGAIN` if `fs.aio-max-nr` is exhausted.
    pub fn new(capacity: usize) -> Sys<Context<T>> {
        let mut id: libc::c_ulong = 0;
        // SAFETY: the kernel writes one `aio_context_t` to `id`.
        long_result_or_errno(unsafe { libc::syscall(libc::SYS_io_setup, capacity, &raw mut id) })?;
        Ok(Context {
            id,
            tags: PhantomData,
        })
    }

    /// Starts `transfer`, or returns it if the kernel has not accepted it. The kernel keeps `file`
    /// open until the transfer completes.
    pub fn submit(
        &self,
        file: BorrowedFd<'_>,
        mut transfer: Transfer,
        tag: T,
    ) -> Result<(), (Transfer, T)> {
        let mut block = ControlBlock {
            rw_flags: transfer.flags.bits(),
            // `IOCB_CMD_PREAD` is 0, and `IOCB_CMD_PWRITE` is 1.
            opcode: transfer.is_write.into(),
            fd: file.as_raw_fd(),
            length: transfer.data().len() as u64,
            buffer: transfer.memory.as_mut_ptr().wrapping_add(transfer.padding) as u64,
            offset: transfer.offset,
            ..ControlBlock::default()
        };
        let request = Box::into_raw(Box::new((transfer, tag)));
        block.user_data = request as u64;
        let blocks = [&raw mut block];
        // SAFETY: the kernel uses `block` only during the call. The buffer belongs to `request`,
        // which nothing accesses until the kernel has reported its completion.
        if unsafe { libc::syscall(libc::SYS_io_submit, self.id, blocks.len(), blocks.as_ptr()) }
            == 1
        {
            return Ok(());
        }
        // SAFETY: the kernel has refused the request, so this is the only pointer to it.
        Err(*unsafe { Box::from_raw(request) })
    }

    /// Waits up to `timeout` for transfers to complete, and returns each with its number of bytes.
    pub fn wait(&self, timeout: Duration) -> Sys<Vec<(Transfer, T, Sys<usize>)>> {
        let mut events = [Event::default(); 32];
        let timeout = rustix::time::Timespec::try_from(timeout).map_err(|_| Errno::INVAL)?;
        let count = retry_on_intr(|| {
            let (capacity, events) = (events.len(), events.as_mut_ptr());
            // SAFETY: the kernel reads `timeout`, and writes at most `capacity` events.
            long_result_or_errno(unsafe {
                libc::syscall(
                    libc::SYS_io_getevents,
                    self.id,
                    1_usize,
                    capacity,
                    events,
                    &raw const timeout,
                )
            })
        })?;
        let take_request = |event: &Event| {
            // SAFETY: `submit` has created this pointer, and the kernel reports it only once.
            let (transfer, tag) = *unsafe { Box::from_raw(event.user_data as *mut (Transfer, T)) };
            let to_errno = |_| Errno::from_raw_os_error(-event.result as i32);
            (
                transfer,
                tag,
                usize::try_from(event.result).map_err(to_errno),
            )
        };
        Ok(events[..count as usize].iter().map(take_request).collect())
    }
}

impl<T: Send> Drop for Context<T> {
    fn drop(&mut self) {
        // SAFETY: the ID is valid, and is not used again.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.id) };
    }
}
