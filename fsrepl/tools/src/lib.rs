//! Backup and restore, which run outside the engine. A backup reads a frozen view of the secondary,
//! and a restore writes through the primary's mount.

pub mod backup;
pub mod restore;
