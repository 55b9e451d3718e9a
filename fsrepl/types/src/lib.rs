//! The types that the replication engine shares with the cluster: a replica's metadata, its states,
//! and errors.
//!
//! This crate performs no I/O, so that the decision core (`cluster-core`) can depend on it.

pub mod format;
pub mod identity;
pub mod latency;
pub mod limits;
pub mod report;
pub mod volume;
