//! Compares the configuration files with what is running, and applies live changes.

pub(super) mod config_monitor;
pub(super) mod pending_changes;
pub(super) mod session_renewal;
