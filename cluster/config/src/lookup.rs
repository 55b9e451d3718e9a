//! Distinguishes a missing file from an unreadable one, which [`Path::exists`] does not.

use std::io::{self, ErrorKind};
use std::path::Path;

/// Converts the error for a missing path to `None`, and keeps all others.
pub fn none_if_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|err| match err.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => Ok(None),
        _ => Err(err),
    })
}

/// Returns false only if `path` is known to be missing. A dangling symbolic link exists.
pub fn may_exist(path: &Path) -> bool {
    !matches!(none_if_missing(path.symlink_metadata()), Ok(None))
}
