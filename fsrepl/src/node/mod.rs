//! A replica on a node: starting, guarding, reporting, ending.

pub mod admission;
mod answers;
pub mod api;
pub mod change;
mod connect;
mod consistency;
pub mod control;
pub mod estimate;
mod exclusions;
mod follow;
pub mod handed;
pub mod holders;
pub mod keeping;
mod listen;
mod markers;
pub mod mount;
pub mod mounts;
pub mod offline;
pub mod options;
mod out_of_band;
pub mod over;
pub mod primary;
pub mod private;
pub mod privilege;
pub mod receive;
pub mod registry;
mod rollback;
mod status;
pub mod stop;
mod supervise;
pub mod underneath;
mod verify;
mod verify_job;
pub mod writeback;

use crate::faults;
pub use crate::identity;
