//! Sends and receives through io_uring.
//!
//! Two properties of io_uring shape this module.
//!
//! - The kernel resumes a request that had to wait in the thread that submitted it. If that thread
//!   is blocked on a disk, the request stalls. A request that can wait is therefore only submitted
//!   by a thread that waits for it.
//! - Before Linux 6.15, a thread that waits inside a ring is accounted as I/O wait, so an idle
//!   connection would appear to keep a processor busy with disk I/O. On those kernels threads wait
//!   in `poll(2)` and submit only requests that complete immediately.
//!
//! Sockets are not registered with the ring: the kernel releases registered files asynchronously,
//! which would delay the close that tells the peer that this process has died.

use crate::limits::{RING_ENTRIES, RING_REQUEST};
use io_uring::types::{BufRingEntry, Fd};
use io_uring::{EnterFlags, IoUring, cqueue, opcode, squeue};
use rustix::event::{PollFd, PollFlags};
use rustix::io::retry_on_intr;
use rustix::mm::{MapFlags, ProtFlags};
use rustix::net::SendFlags;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsRawFd;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread::{self, ThreadId};

/// A ring that executes one request at a time. No request is in flight between calls, so
/// successive calls may come from different threads.
pub(super) struct Ring {
    ring: IoUring,
    can_wait: bool,
    /// True if the submission queue holds a request whose buffer is gone. That request must never
    /// be submitted.
    is_poisoned: bool,
}

impl Ring {
    /// Creates a ring and checks that it can be entered, since a seccomp filter may forbid
    /// `io_uring_enter` but not `io_uring_setup`.
    pub(super) fn new() -> io::Result<Ring> {
        let ring = IoUring::new(RING_ENTRIES)?;
        ring.submit()?;
        Ok(Ring {
            can_wait: ring.params().is_feature_no_iowait(),
            ring,
            is_poisoned: false,
        })
    }

    /// Creates a ring that behaves as on kernels before Linux 6.15.
    #[cfg(test)]
    pub(super) fn new_with_forced_poll_fallback() -> io::Result<Ring> {
        Ok(Ring {
            can_wait: false,
            ..Ring::new()?
        })
    }

    /// Returns true if a thread can wait inside the ring without being accounted as I/O wait.
    pub(super) fn can_wait_without_iowait(&self) -> bool {
        self.can_wait
    }

    /// Behaves like `send(2)` on a blocking socket, except that it may send only part of `bytes`.
    pub(super) fn send(
        &mut self,
        stream: &TcpStream,
        bytes: &[u8],
        flags: SendFlags,
    ) -> io::Result<usize> {
        let needs_poll = !self.can_wait && !flags.contains(SendFlags::DONTWAIT);
        let flags = flags.bits().cast_signed() | if needs_poll { libc::MSG_DONTWAIT } else { 0 };
        loop {
            let request =
                opcode::Send::new(to_ring_fd(stream), bytes.as_ptr(), clamp_request_len(bytes));
            // SAFETY: the request points into `bytes`, which outlives the call.
            match unsafe { self.execute(stream, request.flags(flags).build()) } {
                Err(err) if needs_poll && err.kind() == io::ErrorKind::WouldBlock => {
                    wait_until_ready(stream, PollFlags::OUT)?;
                }
                result => return result,
            }
        }
    }

    /// Behaves like `recv(2)` on a blocking socket.
    pub(super) fn recv(&mut self, stream: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
        let flags = if self.can_wait { 0 } else { libc::MSG_DONTWAIT };
        loop {
            if !self.can_wait {
                wait_until_ready(stream, PollFlags::IN)?;
            }
            let len = clamp_request_len(buffer);
            let request = opcode::Recv::new(to_ring_fd(stream), buffer.as_mut_ptr(), len);
            // SAFETY: the request points into `buffer`, which is borrowed mutably beyond the call.
            match unsafe { self.execute(stream, request.flags(flags).build()) } {
                Err(err) if err.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
        }
    }

    /// Submits `request`, an operation on `stream`, and waits for its completion.
    ///
    /// # Safety
    /// The request's buffer must stay valid until this function returns. It returns only after the
    /// kernel has completed the request, or if the kernel has not seen it and never will.
    unsafe fn execute(&mut self, stream: &TcpStream, request: squeue::Entry) -> io::Result<usize> {
        if self.is_poisoned {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        // SAFETY: the caller keeps the buffer valid.
        unsafe { self.ring.submission().push(&request) }
            .expect("the io_uring submission queue should be empty between calls");
        loop {
            let entered = submit_and_wait(&mut self.ring);
            if let Some(completion) = self.ring.completion().next() {
                return decode_completion_result(completion.result());
            }
            let Err(err) = entered else { continue };
            if !self.ring.submission().is_empty() {
                self.is_poisoned = true;
                return Err(err);
            }
            // The kernel still owns the buffer. Closing the socket completes the request, and the
            // kernel posts that completion on the return from any system call.
            let _ = stream.shutdown(Shutdown::Both);
            thread::yield_now();
        }
    }
}

/// The ID of the only buffer group of a [`MultishotRing`].
const BUFFER_GROUP: u16 = 0;

/// A ring with one multishot receive request that stays armed between calls.
///
/// The request takes its buffers from a provided-buffer ring with a single slot. Each call places
/// the caller's own buffer in that slot, so the data is not copied a second time, and nothing is
/// received between calls. If more data is waiting than the buffer holds, the request ends with
/// `ENOBUFS` and the next call arms a new one.
///
/// The ring uses `IORING_SETUP_DEFER_TASKRUN`: the kernel executes the request only while the
/// owning thread is inside `io_uring_enter`, and never interrupts that thread's disk I/O.
pub(super) struct MultishotRing {
    ring: IoUring,
    slot: BufferSlot,
    /// The thread that made the first call.
    owner: Option<ThreadId>,
    is_armed: bool,
    /// True once the TCP stream has ended or failed.
    is_finished: bool,
}

impl MultishotRing {
    /// Creates a ring that is bound to the first thread that calls [`MultishotRing::recv`].
    pub(super) fn new() -> io::Result<MultishotRing> {
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_r_disabled()
            .build(RING_ENTRIES)?;
        let slot = BufferSlot::new()?;
        // SAFETY: the address is a page-aligned mapping of one entry. The kernel pins the page, so
        // it may also be unmapped before the ring is destroyed.
        unsafe {
            let address = slot.entry.as_ptr() as u64;
            ring.submitter()
                .register_buf_ring_with_flags(address, 1, BUFFER_GROUP, 0)
        }?;
        Ok(MultishotRing {
            ring,
            slot,
            owner: None,
            is_armed: false,
            is_finished: false,
        })
    }

    /// Behaves like `recv(2)` on a blocking socket. `stream` must be the same in every call.
    pub(super) fn recv(&mut self, stream: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
        self.bind_to_current_thread()?;
        if self.is_finished {
            return Ok(0);
        }
        // SAFETY: the buffer is revoked below, while it is still borrowed. Only this thread can
        // run the request, so the kernel cannot be using the buffer at that point.
        unsafe { self.slot.provide_buffer(buffer) };
        let result = self.wait_for_data(stream);
        self.slot.revoke_buffer();
        // After an error or the end of the stream, the kernel may not have consumed the provided
        // buffer, so the ring must not be used again.
        self.is_finished = !matches!(result, Ok(1..));
        result
    }

    fn bind_to_current_thread(&mut self) -> io::Result<()> {
        let current = thread::current().id();
        match self.owner {
            Some(owner) if owner == current => Ok(()),
            Some(_) => Err(io::Error::other(
                "the io_uring receiver is bound to another thread",
            )),
            None => {
                self.ring.submitter().register_enable_rings()?;
                self.owner = Some(current);
                Ok(())
            }
        }
    }

    fn wait_for_data(&mut self, stream: &TcpStream) -> io::Result<usize> {
        let mut may_rearm = true;
        loop {
            if !self.is_armed {
                let request = opcode::RecvMulti::new(to_ring_fd(stream), BUFFER_GROUP).build();
                // SAFETY: the request contains no pointer; it takes its buffers from the slot.
                unsafe { self.ring.submission().push(&request) }
                    .expect("the io_uring submission queue should be empty before a new receive");
                self.is_armed = true;
            }
            let entered = submit_and_wait(&mut self.ring);
            // The first completion is the result for the caller's buffer. There is no other buffer,
            // so a second one can only report that the multishot request has ended.
            let mut first = None;
            for completion in self.ring.completion() {
                self.is_armed &= cqueue::more(completion.flags());
                first.get_or_insert(completion.result());
            }
            match first {
                // This `ENOBUFS` may be the late end of the previous call's multishot request, so
                // arm a new one and retry once.
                Some(result) if result == -libc::ENOBUFS && may_rearm => may_rearm = false,
                Some(result) => return decode_completion_result(result),
                None => entered?,
            }
        }
    }
}

/// A provided-buffer ring with one entry, in memory that is shared with the kernel.
struct BufferSlot {
    entry: NonNull<BufRingEntry>,
    /// The number of buffers provided so far, modulo 2^16.
    tail: u16,
}

// SAFETY: the mapping is owned by this value and is not tied to a thread.
unsafe impl Send for BufferSlot {}

impl BufferSlot {
    const SIZE: usize = size_of::<BufRingEntry>();

    fn new() -> io::Result<BufferSlot> {
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a new anonymous mapping aliases nothing.
        let address = unsafe {
            rustix::mm::mmap_anonymous(
                std::ptr::null_mut(),
                Self::SIZE,
                protection,
                MapFlags::SHARED,
            )
        }?;
        let entry = NonNull::new(address.cast()).expect("mmap should not return a null address");
        Ok(BufferSlot { entry, tail: 0 })
    }

    /// Offers `buffer` to the kernel. The previous buffer must have been consumed.
    ///
    /// # Safety
    /// `buffer` must stay valid and unused until [`BufferSlot::revoke_buffer`] is called.
    unsafe fn provide_buffer(&mut self, buffer: &mut [u8]) {
        self.set_entry(buffer.as_mut_ptr() as u64, clamp_request_len(buffer));
        self.tail = self.tail.wrapping_add(1);
        // SAFETY: the tail is an aligned `u16` inside the mapping, which the kernel only reads.
        let tail =
            unsafe { AtomicU16::from_ptr(BufRingEntry::tail(self.entry.as_ptr()).cast_mut()) };
        tail.store(self.tail, Ordering::Release);
    }

    /// Clears the provided-buffer entry, so that the kernel cannot reach a buffer that it has not
    /// consumed.
    fn revoke_buffer(&mut self) {
        self.set_entry(0, 0);
    }

    fn set_entry(&mut self, address: u64, len: u32) {
        // SAFETY: the mapping is valid and zero-initialised. The kernel reads it only while this
        // thread is inside `io_uring_enter`.
        let entry = unsafe { self.entry.as_mut() };
        entry.set_addr(address);
        entry.set_len(len);
    }
}

impl Drop for BufferSlot {
    fn drop(&mut self) {
        // SAFETY: the mapping was created in `new`, and no reference into it remains.
        let _ = unsafe { rustix::mm::munmap(self.entry.as_ptr().cast(), Self::SIZE) };
    }
}

/// Submits the queued requests and waits for a completion. May return early without one.
fn submit_and_wait(ring: &mut IoUring) -> io::Result<()> {
    let mut flags = EnterFlags::GETEVENTS;
    flags.set(EnterFlags::NO_IOWAIT, ring.params().is_feature_no_iowait());
    let queued = ring.submission().len() as u32;
    // SAFETY: no extra argument is passed, and the queued requests were vetted when pushed.
    let entered = unsafe {
        ring.submitter()
            .enter::<libc::sigset_t>(queued, 1, flags.bits(), None)
    };
    match entered {
        // Wrap the error, so that the ring's EAGAIN is not mistaken for a full socket buffer.
        Err(err) if err.kind() != io::ErrorKind::Interrupted => {
            Err(io::Error::other(format!("io_uring_enter failed: {err}")))
        }
        _ => Ok(()),
    }
}

fn wait_until_ready(stream: &TcpStream, events: PollFlags) -> io::Result<()> {
    retry_on_intr(|| rustix::event::poll(&mut [PollFd::new(stream, events)], None))?;
    Ok(())
}

fn to_ring_fd(stream: &TcpStream) -> Fd {
    Fd(stream.as_raw_fd())
}

/// Completions report lengths as `i32`, which limits the size of one request.
fn clamp_request_len(buffer: &[u8]) -> u32 {
    buffer.len().min(RING_REQUEST) as u32
}

/// Converts a completion's result, a byte count or a negated errno.
fn decode_completion_result(result: i32) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))
}
