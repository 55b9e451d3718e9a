//! Reads the records without which the daemon or the witness can continue.

use cluster_config::lookup::none_if_missing;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

/// The records whose last read has failed. Some are polled, and must not flood the log.
static UNREADABLE: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Returns the content of a record, or `None` if it is missing. An error is also logged, and
/// is a condition until a later read succeeds.
pub fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    read_with(path, || std::fs::read(path))
}

/// Like [`read`], for a record that `load` reads.
pub fn read_with<T>(path: &Path, load: impl FnOnce() -> io::Result<T>) -> io::Result<Option<T>> {
    let result = none_if_missing(load());
    if let Err(err) = &result {
        if UNREADABLE.lock().insert(path.to_owned()) {
            tracing::error!(%err, "failed to read {}; check its disk", path.display());
        }
    } else {
        UNREADABLE.lock().remove(path);
    }
    result
}

/// Returns true if the last read of a record has failed.
pub fn is_unreadable(path: &Path) -> bool {
    UNREADABLE.lock().contains(path)
}

/// Returns the records whose last read has failed.
pub fn list_unreadable() -> BTreeSet<PathBuf> {
    UNREADABLE.lock().clone()
}
