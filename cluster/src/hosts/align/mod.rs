//! Makes another host like this one, as far as an operator selects.
//!
//! [`plan`] decides without I/O. This node then fills in the content of each change ([`source`]),
//! and the other node performs it ([`target`]). Nothing runs without a command, because the standby
//! is also the way back from a bad edit.

mod accounts;
mod advice;
mod files;
mod outcome;
pub mod plan;
mod selection;
pub mod source;
pub mod target;
