//! Runs both sides of a resync in one thread.
//!
//! The secondary applies operations immediately or with a lag, interleaved with application
//! operations. The trees are compared by code that shares nothing with the engine.

pub(crate) mod compare;
mod exclusions;
mod file;
pub(crate) mod pair;
mod peer_limits;
mod random;
mod scenarios;
mod tmpfile;
pub(crate) mod workload;

// `compare` imports this from its parent, because the tests of the restore also include that file.
use crate::apply::Exclude;
