//! Refuses a directory that contains a Btrfs subvolume.
//!
//! The object table identifies a file by its inode number, and each subvolume has its own numbers.
//! Like a mount, a subvolume is therefore a boundary that an engine does not cross. It cannot be
//! created through the engine's mount.

use crate::os::sys::btrfs::find_subvolume_below;
use crate::preserve::sanitize_path;
use fsrepl_types::report::{Failure, FailureKind};
use rustix::fd::BorrowedFd;
use std::path::Path;

/// Checks that the directory `root`, whose path is `path`, contains no subvolume. It may be one.
///
/// # Errors
/// `Refused` if it contains one, and `Failed` if the subvolumes cannot be listed.
pub fn ensure_none_inside(root: BorrowedFd<'_>, path: &Path) -> Result<(), Failure> {
    let found = find_subvolume_below(root).map_err(|err| {
        let operation = format!("cannot list the Btrfs subvolumes in {}", path.display());
        Failure::from_io(operation, &err.into(), "")
    })?;
    let Some(subvolume) = found else {
        return Ok(());
    };

    Err(Failure::new(
        FailureKind::Refused,
        format!("cannot replicate {}", path.display()),
        format!(
            "it contains the Btrfs subvolume {}",
            sanitize_path(&path.join(subvolume))
        ),
        "replace the subvolume with an ordinary directory, or move it out and replicate it \
         separately; see \"Btrfs subvolumes\" in the manual",
    ))
}
