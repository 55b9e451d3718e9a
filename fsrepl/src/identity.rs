//! Durable storage of a replica's [`Identity`](fsrepl_types::identity::Identity).
//!
//! It is stored inside the data (`.understudy/identity` in each directory), so that identity and
//! data roll back together and an unmounted disk is recognised as missing.
//! `docs/internals/formats.md` describes the file.

pub(crate) mod cache_marker;
mod checkpoint_file;
mod file;
mod location;
mod owner;
mod store;

pub use crate::objects::META_DIR;
pub use checkpoint_file::CheckpointRecord;
pub(crate) use file::{FILE, parse_directory_id, parse_identity, read_identity_file};
pub use file::{Record, create_meta_dir, open_meta_dir};
pub use location::Location;
pub use owner::IdentityOwner;
pub use store::IdentityStore;

use std::io;

/// Returns the kernel's boot ID. A different ID means that the page cache was lost.
pub fn boot_id() -> io::Result<String> {
    if let Some(boot) = crate::faults::boot_id_override() {
        return Ok(boot);
    }
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?
        .trim()
        .to_owned())
}
