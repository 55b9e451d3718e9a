//! The locks, threads and clock of the send queue.
//!
//! `SendQueue` takes these from here, so that `fsrepl/tests/acknowledgement_model` can compile the
//! same source file against a model checker. The model checker cannot see a primitive that is
//! imported from elsewhere.

pub use parking_lot::{Condvar, Mutex, MutexGuard};
pub use std::thread;
pub use std::time::Instant;
