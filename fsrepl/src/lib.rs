//! The data plane of understudy: FUSE passthrough, synchronous replication, resync.
//!
//! The modules follow the way of one write: `fuse` decodes a request, `activity_log` marks what is
//! about to change, `apply` changes the local file system, `replica` orders and sends the
//! outcome through `wire` and `uring`, and completes the request when the peer has it.

pub mod activity_log;
pub mod apply;
pub mod arbiter;
pub mod event_flag;
pub mod faults;
pub mod fuse;
pub mod id;
pub mod identity;
pub mod kept;
pub mod limits;
pub mod node;
pub mod objects;
pub mod op;
pub mod panics;
pub mod places;
pub mod replica;
pub mod report;
pub mod resync;
pub mod sys;
pub mod transport;
pub mod verify;
pub mod wire;
