//! Tests whether an engine's storage would permit the loss of its peer.
//!
//! A running engine works through descriptors that it opened earlier. It therefore does not notice
//! much of what would fail a new generation, or the start of its successor.

use super::mount::private::PrivateTree;
use super::mount::{load_replica_metadata, open_trees, replication_failure, scratch, subvolumes};
use super::options::{DirectoryOptions, EngineResult};
use super::records::registry::Registry;
use super::volume;
use crate::identity::{META_DIR, open_meta_dir};
use crate::os::access::{build_write_failure, check_entries_writable};
use crate::os::resolved_dir::MountedInode;
use fsrepl_types::report::{Failure, FailureKind};
use rustix::fs::OFlags;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

/// A directory that a running engine has open.
pub(super) struct OpenDirectory<'a> {
    pub root: BorrowedFd<'a>,
    pub meta_dir: BorrowedFd<'a>,
}

/// Checks that a generation could be recorded in the directory at `path`, and that a resync could
/// read all of it.
pub(super) fn check_directory(path: &Path, open: &OpenDirectory<'_>) -> EngineResult {
    check_metadata(path, open.meta_dir)?;
    subvolumes::ensure_none_inside(open.root, path)
}

/// Opens the `directories` of the secondary `name` with the code of a new primary. They must be
/// those that are `open`.
pub(super) fn check_reopening(
    name: &str,
    directories: &[DirectoryOptions],
    open: &[OpenDirectory<'_>],
    state: &Path,
) -> EngineResult {
    for (directory, open) in directories.iter().zip(open) {
        check_directory(&directory.path, open)?;
    }

    // A promotion discards the layers, which hide the replica.
    let is_hidden = |directory: &DirectoryOptions| scratch::is_mounted(&directory.path);
    if directories.iter().any(is_hidden) {
        return Ok(());
    }

    let trees = open_trees(directories, |_, _| Ok(()))?;
    load_replica_metadata(name, directories, &trees, &Registry::new(state))?;
    for ((directory, tree), open) in directories.iter().zip(&trees).zip(open) {
        ensure_same_directory(name, tree, open.root)?;
        // The mount at the path may have become read-only, unlike the engine's private one.
        let meta_dir = open_meta_dir(tree).map_err(|err| replication_failure(tree.path(), err))?;
        check_metadata(tree.path(), meta_dir.as_fd())?;
        if directory.volume.is_some() {
            volume::check_image(tree, OFlags::RDWR)?;
        }
    }
    Ok(())
}

fn check_metadata(path: &Path, meta_dir: BorrowedFd<'_>) -> EngineResult {
    check_entries_writable(meta_dir, "")
        .map_err(|err| build_write_failure(&path.join(META_DIR), &err))
}

/// Fails unless `tree` is the directory `root`. A copy has a valid identity too, but it receives
/// no changes.
fn ensure_same_directory(name: &str, tree: &PrivateTree, root: BorrowedFd<'_>) -> EngineResult {
    let path = tree.path();
    let visible = MountedInode::look_up(tree, "").map_err(|err| replication_failure(path, err))?;
    let used = MountedInode::look_up(root, "").map_err(|err| replication_failure(path, err))?;
    if visible.is_same_inode(&used) {
        return Ok(());
    }

    Err(build_hidden_replica_failure(name, path))
}

/// Builds the error for a copy at `path` that hides the replica of the module `name`.
pub fn build_hidden_replica_failure(name: &str, path: &Path) -> Failure {
    Failure::new(
        FailureKind::Failed,
        format!("cannot use {}", path.display()),
        "it leads to a copy, and the directory that has received the changes is hidden",
        format!(
            "unmount what hides it; to move to the copy instead, stop and start {name} on this \
             node while the other one is the primary"
        ),
    )
}
