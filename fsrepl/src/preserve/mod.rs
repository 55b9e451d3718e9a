//! Saves data before it is overwritten.
//!
//! A [`conflict_copy`] may be the only good copy, so a lack of space blocks the resync. A
//! [`snapshot`] can be abandoned instead, and so can the recovery [`points`].
//! [`copy`] is the tree copier, which restores and new
//! volumes also use, and [`live_copy`] applies it to a tree that is in use. The blocks of large
//! files are saved by [`crate::image_copy`], which is in a lower layer because every write
//! consults it.

mod attributes;
pub mod conflict_copy;
pub mod copy;
mod hard_links;
pub mod live_copy;
pub mod points;
pub mod snapshot;

use crate::limits::NEWEST_PATH_CHARS;
use fsrepl_types::report::is_unprintable;
use std::path::Path;

/// Shortens a path, and replaces the characters that could control a terminal or reorder text.
pub(crate) fn sanitize_path(path: &Path) -> String {
    // A path can have any length, and a character has at most four bytes.
    let bytes = path.as_os_str().as_encoded_bytes();
    let name =
        String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(4 * (NEWEST_PATH_CHARS + 1))..]);
    let cut = name.chars().count().saturating_sub(NEWEST_PATH_CHARS);
    (cut > 0)
        .then_some('…')
        .into_iter()
        .chain(
            name.chars()
                .skip(cut)
                .map(|c| if is_unprintable(c) { '?' } else { c }),
        )
        .collect()
}
