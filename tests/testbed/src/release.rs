//! The previous release, which `tests/setup --full` builds from git's history, for tests of
//! upgrades and of nodes with different versions.

use crate::skip;
use std::path::{Path, PathBuf};

/// The release's directory, relative to the workspace.
const RELEASE_DIR: &str = "target/tools/releases/0.1.0";

/// Returns the release's debug program. If it is missing, calls [`skip`] and returns `None`.
#[must_use]
#[track_caller]
pub fn find_released_program() -> Option<PathBuf> {
    find_released_file("understudy")
}

/// Returns the release's Debian package, with the units and package scripts of that version. If it
/// is missing, calls [`skip`] and returns `None`.
#[must_use]
#[track_caller]
pub fn find_released_package() -> Option<PathBuf> {
    find_released_file("understudy.deb")
}

#[track_caller]
fn find_released_file(name: &str) -> Option<PathBuf> {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    match workspace.join(RELEASE_DIR).join(name).canonicalize() {
        Ok(path) => Some(path),
        Err(err) => {
            skip(&format!(
                "cannot find {RELEASE_DIR}/{name}: {err}; run tests/setup --full in a clone with \
                 the whole history"
            ));
            None
        }
    }
}
