//! Checks when a completed write is durable, as the section "Flushing" of `docs/semantics.md`
//! promises.

mod flushes;
mod image_mount;
mod matrix;
mod promises;
mod raw_volume;
mod rig;
mod syncfs;

const LIMIT: std::time::Duration = std::time::Duration::from_secs(400);
