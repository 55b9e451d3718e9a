//! Small durable files that describe a replica, in addition to its identity.

pub(super) mod consistency;
pub(super) mod differences;
pub(super) mod exclusions;
pub mod registry;
