//! Model-checks the acknowledgement path with loom.
//!
//! This crate compiles the shipped source files of `Primary`, `SendQueue` and the flush state a
//! second time. Their imports resolve to the real code, except for the primitives (`sync`), the
//! socket (`link`) and two limits.
//!
//! Each model has a control, which must fail. It has either a caller or peer that breaks its
//! contract, or a defective primitive. Loom reports a request that never completes, or a lost
//! wakeup, as a deadlock.
//!
//! Set `LOOM_MAX_PREEMPTIONS` to search more deeply than the models do by default.

// `Primary` must find the simulated transport under the name of the real one.
extern crate fsrepl_net as shipped_net;
extern crate self as fsrepl_net;

mod checker;
mod flush_models;
#[path = "../../src/objects/flush_state.rs"]
mod flush_state;
mod link;
mod pair;
mod primary_models;
mod send_queue_models;
mod sync;

use fsrepl::*;
use shipped_net::wire;

mod limits {
    pub use fsrepl::limits::*;

    /// A second frame finds the queue full.
    pub const SEND_QUEUE_BYTES: usize = 4;
    /// Two flushes from other threads make a writer hand the queue over.
    pub const INLINE_SENDS: usize = 2;
}

#[path = "../../src/replica"]
mod replica {
    pub use fsrepl::replica::{in_flight, mode};

    #[expect(dead_code, reason = "the models call only some methods")]
    pub mod primary;
}

#[path = "../../net/src/transport"]
mod transport {
    mod send_queue;

    pub use crate::link::{Link, Receiver};
    pub use send_queue::SendQueue;
    pub use shipped_net::transport::{TcpSendStats, TransportStatus};
}
