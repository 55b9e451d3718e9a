//! Writes with O_DIRECT, and the pages that the kernel keeps of the same file.
//!
//! A program that writes around the page cache by native AIO or io_uring gets its answer from the kernel as soon as the kernel has
//! ours; what others read meanwhile, through the cache, is left there with the old data, for good. (Of a write that its caller waits for,
//! the kernel drops the pages itself. Until 6.18 at least it does not for the others.) So they are dropped here, between the
//! write and its answer: after it nobody reads old data, and everybody before may.
//!
//! Why this ends. To drop a page the kernel waits for its lock. Who holds that waits for a request of ours: a READ that fills it, a
//! WRITE through the cache, a write-back. Those are served by other threads than these, need nothing that these hold, and
//! are answered without them: what comes here is direct, and a direct write holds no page. The threads here hold no lock of
//! ours, neither an object's nor the connection's: they get a write when it is complete on both nodes.

use super::{Bridge, Transfer};
use crate::limits::DIRECT_THREADS;
use crossbeam::channel::{Sender, unbounded};
use fuser::ReplyWrite;
use std::sync::Arc;

struct Written {
    at: Transfer,
    length: u32,
    reply: ReplyWrite,
}

/// Answers direct writes when no page of the kernel has older data.
pub(super) struct Direct {
    /// Bounded by the kernel: each is a request that somebody waits for.
    written: Sender<Written>,
}

impl Direct {
    pub(super) fn new(bridge: &Arc<Bridge>) -> std::io::Result<Direct> {
        let (written, done) = unbounded::<Written>();
        for number in 0..DIRECT_THREADS {
            let (done, bridge) = (done.clone(), bridge.clone());
            let work = move || {
                for Written { at, length, reply } in done {
                    bridge.invalidate(at.id, at.offset as i64, i64::from(length));
                    reply.written(length);
                }
            };
            std::thread::Builder::new()
                .name(format!("direct-{number}"))
                .spawn(work)?;
        }
        Ok(Direct { written })
    }

    /// `length` bytes are written, on both nodes.
    pub(super) fn answer(&self, at: Transfer, length: u32, reply: ReplyWrite) {
        if let Err(left) = self.written.send(Written { at, length, reply }) {
            left.into_inner().reply.written(length);
        }
    }
}
