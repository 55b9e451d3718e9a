//! Detects changes to wire messages, disk files and JSON. See `tests/golden/README.md`.
//!
//! These tests are in this crate because it already depends on every crate that defines a format.

mod frozen;
mod names;
mod samples;

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the root of the repository.
fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the path of a file in `tests/golden`.
fn golden_path(name: &str) -> PathBuf {
    repository_root().join("tests/golden").join(name)
}

fn read_golden(name: &str) -> String {
    fs::read_to_string(golden_path(name)).unwrap_or_else(|err| panic!("cannot read {name}: {err}"))
}
