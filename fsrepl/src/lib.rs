//! The data plane of understudy: FUSE passthrough, synchronous replication and resync.
//!
//! A write passes through the modules in this order: `fuse` decodes the request, `activity_log`
//! records the region that is about to change, and `apply` changes the backing file system.
//! `replica` then assigns a sequence number, sends the outcome through `fsrepl_net`, and
//! completes the request when the peer has acknowledged it.

pub mod activity_log;
pub mod apply;
pub mod arbiter;
pub mod engine;
pub mod event_flag;
pub mod faults;
pub mod fuse;
pub mod id;
pub mod identity;
pub mod image_copy;
pub mod io;
pub mod latency;
pub mod limits;
pub mod log;
pub mod objects;
pub mod op;
pub mod os;
pub mod panics;
pub mod parallel;
pub mod preserve;
pub mod ranges;
pub mod replica;
pub mod resync;
mod sync;
pub mod verify;
pub mod wakeup;
