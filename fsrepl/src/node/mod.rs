//! The engine process of a replica: startup, protection of the directory, status reporting and
//! shutdown.

pub mod admission;
pub mod api;
pub mod change;
pub mod conflict_commands;
mod connect;
mod consistency;
pub mod control;
pub mod ctime_scan;
pub mod estimate;
mod exclusions;
mod handlers;
pub mod handoff;
pub mod holders;
mod listen;
mod markers;
pub mod mount;
pub mod mount_guard;
pub mod mounts;
pub mod offline;
pub mod options;
mod out_of_band;
pub mod primary;
pub mod private;
pub mod privilege;
pub mod receive;
pub mod registry;
mod rollback;
mod secondary;
mod status;
pub mod stop;
mod supervise;
mod verify;
mod verify_job;
pub mod writeback;

use crate::faults;
pub use crate::identity;
