//! The operations that take several steps on several nodes. See
//! `docs/internals/design-operations.md`.
//!
//! An [`Operation`] locks its nodes, sends them steps through the local daemon, and waits for their
//! effects. It reports to a [`journal`], which the command that has started it follows.
//!
//! - [`lock`]: the locks of one node, and the table of operations that may overlap;
//! - [`wait`]: the wait loop;
//! - [`goal`]: decides whether a start, stop or switchover has completed;
//! - [`worker`]: the process in which an operation outlives the terminal and the daemon;
//! - [`apply`], [`protect`], [`restore`] and [`repair`]: the operations that run in a worker;
//! - [`points`]: the recovery points of both nodes, for the command line and the console;
//! - [`key_rotation`] and [`maintenance`]: the operations that run in a thread of the daemon.

pub mod apply;
pub mod goal;
pub mod journal;
pub mod key_rotation;
pub mod lock;
pub mod maintenance;
mod operation;
pub mod points;
pub mod protect;
pub mod repair;
pub mod restore;
mod steps;
pub mod wait;
pub mod worker;

pub use operation::{Daemon, Directories, Operation};
pub use steps::{STABLE_TIME, stop_nodes};
