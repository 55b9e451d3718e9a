//! The locks, atomics, channels, threads and clock of the acknowledgement path.
//!
//! `Primary` takes these from here, so that `fsrepl/tests/acknowledgement_model` can compile the
//! same source files against a model checker. The model checker cannot see a primitive that is
//! imported from elsewhere.

pub use crossbeam::channel::Sender;
pub use parking_lot::{Condvar, Mutex, MutexGuard};
pub use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
pub use std::thread;
pub use std::time::Instant;
