//! Loads and runs the modules, each in a thread of its own.

pub(super) mod boot_setting;
pub(super) mod file_watch;
pub(super) mod maintenance;
pub(super) mod mirror;
pub(super) mod module_audit;
pub(super) mod next_attempt;
pub(super) mod parts;
pub(super) mod registry;
pub(super) mod standalone;
pub(super) mod takeover_probe;
