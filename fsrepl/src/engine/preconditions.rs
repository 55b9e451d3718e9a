//! Tests whether an engine's storage would permit the loss of its peer (ADR 142).
//!
//! A running engine works through descriptors that it opened earlier. It therefore does not notice
//! much of what would fail a new generation, or the start of its successor.

use super::mount::private::{PrivateTree, resolve_replicated_dir};
use super::mount::{read_replica_metadata_in_directory, replication_failure, scratch};
use super::options::{DirectoryOptions, EngineResult};
use super::records::registry::Registry;
use crate::identity::{META_DIR, open_meta_dir};
use crate::os::access::check_entries_writable;
use fsrepl_types::report::{Failure, FailureKind};
use fsrepl_types::volume::IMAGE_FILE;
use rustix::fs::{Access, AtFlags, accessat};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

/// Checks that a generation could be recorded in `meta_dir`, which belongs to `directory`.
pub(super) fn check_metadata(directory: &Path, meta_dir: &OwnedFd) -> EngineResult {
    check_entries_writable(meta_dir, "")
        .map_err(|err| build_write_failure(&directory.join(META_DIR), &err))
}

/// Opens a secondary's `directory` as the engine of a new primary would.
pub(super) fn check_reopening(directory: &DirectoryOptions, state: &Path) -> EngineResult {
    let path = &directory.path;
    // A promotion discards the layer, which hides the replica.
    if scratch::is_mounted(path) {
        return Ok(());
    }
    let failed = |err: io::Error| replication_failure(path, err);
    let tree = PrivateTree::open(&resolve_replicated_dir(path)?)?;
    let root = tree.duplicate_root_fd().map_err(failed)?;
    read_replica_metadata_in_directory(directory, tree.path(), root, &Registry::new(state))?;
    if directory.volume.is_some() {
        accessat(&tree, IMAGE_FILE, Access::WRITE_OK, AtFlags::empty())
            .map_err(|err| build_write_failure(&path.join(IMAGE_FILE), &err.into()))?;
    }
    check_metadata(path, &open_meta_dir(&tree).map_err(failed)?)
}

/// Describes a failure of a function in [`crate::os::access`].
pub fn build_write_failure(path: &Path, err: &io::Error) -> Failure {
    Failure::new(
        FailureKind::Failed,
        format!("cannot write to {}", path.display()),
        err.to_string(),
        "make that path writable; `findmnt -T` shows its mount, and `lsattr -a` its attributes",
    )
}
