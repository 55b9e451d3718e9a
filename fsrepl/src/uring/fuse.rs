//! One entry of a FUSE queue over io_uring: a buffer that the kernel fills with a request, and takes back with the answer in it.
//! After the kernel's `Documentation/filesystems/fuse/fuse-io-uring.rst` and `fuse_uring_*` in `<linux/fuse.h>` (Linux 6.14).
//!
//! The kernel keeps the buffer's address from the registration on, and touches it only while a command of this entry is in flight,
//! in the thread that submitted it. So each entry has a ring and a thread of its own: whatever that thread waits for holds up
//! no other request.

use crate::limits::{FUSE_MAX_WRITE, RING_ENTRIES};
use crate::sys::Sys;
use io_uring::{IoUring, opcode, squeue, types};
use rustix::fd::{AsRawFd, BorrowedFd};
use std::io;

const REGISTER: u32 = 1;
const COMMIT_AND_FETCH: u32 = 2;

// `fuse_uring_req_header`, by offsets: the request's header, or the answer's, is at 0.
const ARGUMENTS: usize = 128;
const COMMIT_ID: usize = 264;
const PAYLOAD_SIZE: usize = 272;
const HEADERS: usize = 288;
/// Of `fuse_out_header`.
const ANSWER_HEADER: usize = 16;
/// Of `len` in `io_uring_sqe`.
const SQE_LEN: usize = 24;

/// A structure of the kernel, read by offsets.
#[derive(Clone, Copy)]
pub struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    pub fn u32(self, at: usize) -> u32 {
        u32::from_ne_bytes(self.0[at..at + 4].try_into().expect("four bytes"))
    }

    pub fn u64(self, at: usize) -> u64 {
        u64::from_ne_bytes(self.0[at..at + 8].try_into().expect("eight bytes"))
    }
}

/// What the kernel asks.
pub struct RingRequest<'a> {
    /// `fuse_in_header`.
    pub header: Fields<'a>,
    /// The `fuse_*_in` of its kind.
    pub arguments: Fields<'a>,
    /// Names or data in the first `length` bytes; the answer is written over them.
    pub payload: &'a mut [u8],
    pub length: usize,
}

/// Bound to the thread that made it.
pub struct QueueEntry {
    ring: IoUring<squeue::Entry128>,
    /// Headers, then payload. Untouched pages cost nothing.
    buffer: Vec<u8>,
    queue: u16,
}

impl QueueEntry {
    /// For the requests of processor `queue` on the connection `device`; an error where io_uring is forbidden.
    pub fn new(device: BorrowedFd<'_>, queue: u16) -> io::Result<QueueEntry> {
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .build(RING_ENTRIES)?;
        ring.submitter().register_files(&[device.as_raw_fd()])?;
        Ok(QueueEntry {
            ring,
            buffer: vec![0; HEADERS + FUSE_MAX_WRITE],
            queue,
        })
    }

    /// Answers one request after the other, with the length of what `serve` has put into the payload; gives why that has ended.
    pub fn serve(mut self, mut serve: impl FnMut(RingRequest<'_>) -> Sys<usize>) -> io::Error {
        let mut command = REGISTER;
        loop {
            if let Err(why) = self.exchange(command) {
                return why;
            }
            let (headers, payload) = self.buffer.split_at_mut(HEADERS);
            let header = Fields(headers);
            let length = (header.u32(PAYLOAD_SIZE) as usize).min(payload.len());
            let answer = serve(RingRequest {
                header,
                arguments: Fields(&headers[ARGUMENTS..]),
                payload,
                length,
            });
            let (length, error) =
                answer.map_or_else(|why| (0, -why.raw_os_error()), |length| (length, 0));
            // The request's number stays where it is: both headers have it in the same place.
            headers[..4].copy_from_slice(&((ANSWER_HEADER + length) as u32).to_ne_bytes());
            headers[4..8].copy_from_slice(&error.to_ne_bytes());
            headers[PAYLOAD_SIZE..][..4].copy_from_slice(&(length as u32).to_ne_bytes());
            command = COMMIT_AND_FETCH;
        }
    }

    /// Gives the buffer to the kernel, and waits until it holds a request. After an error the entry must not be used.
    fn exchange(&mut self, command: u32) -> io::Result<()> {
        // `fuse_uring_cmd_req`
        let mut words = [0; 80];
        words[8..16].copy_from_slice(&self.buffer[COMMIT_ID..][..8]);
        words[16..18].copy_from_slice(&self.queue.to_ne_bytes());
        let (headers, payload) = self.buffer.split_at_mut(HEADERS);
        let parts = [headers, payload].map(|part| libc::iovec {
            iov_base: part.as_mut_ptr().cast(),
            iov_len: part.len(),
        });
        let mut sqe = opcode::UringCmd80::new(types::Fixed(0), command)
            .cmd(words)
            .addr(Some(parts.as_ptr() as u64))
            .build();
        // SAFETY: `Entry128` is `repr(C)` and begins with the kernel's `io_uring_sqe`, which has an aligned u32 at this offset; the
        // library has no setter for it.
        unsafe {
            (&raw mut sqe)
                .byte_add(SQE_LEN)
                .cast::<u32>()
                .write(parts.len() as u32)
        };
        // SAFETY: `parts` is read while the command is submitted, below. The buffer never moves, and is borrowed until the command has
        // completed; where that cannot be waited for, it is never freed.
        unsafe { self.ring.submission().push(&sqe) }.expect("nothing else is queued");
        loop {
            let entered = self.ring.submit_and_wait(1);
            if let Some(completion) = self.ring.completion().next() {
                return super::ring::checked(completion.result()).map(drop);
            }
            if let Some(why) = entered.err().filter(|why| !super::ring::is_transient(why)) {
                std::mem::take(&mut self.buffer).leak();
                return Err(why);
            }
        }
    }
}
