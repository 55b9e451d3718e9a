//! Authenticated, encrypted connections between nodes. Both the replication engine and the cluster
//! daemon use them.
//!
//! - [`wire`]: keys, the handshake and encrypted frames;
//! - [`transport`]: socket I/O, with or without io_uring;
//! - [`connection_limiter`]: bounds on connections that have not been authenticated yet;
//! - [`faults`]: fault injection for tests.

pub mod connection_limiter;
pub mod faults;
pub mod limits;
mod sync;
pub mod transport;
pub mod wire;
