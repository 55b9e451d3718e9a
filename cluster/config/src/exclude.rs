//! Finds exclude patterns that are valid, but do not match what their author meant.

use crate::Mistake;
use std::path::{Path, PathBuf};

/// Returns the mistake in a pattern for `directory`. Its text is a predicate about the pattern.
///
/// The pattern is never corrected, because that would stop the replication of existing files.
pub fn find_exclude_mistake(pattern: &str, directory: Option<&Path>) -> Option<Mistake> {
    let normalized = PathBuf::from_iter(Path::new(pattern.trim_end()).components());
    let below = directory.and_then(|directory| normalized.strip_prefix(directory).ok());
    let intended = below.map_or(normalized.clone(), |below| Path::new("/").join(below));
    let intended = intended.to_string_lossy();
    let is_everything = matches!(intended.replace("/**", "").as_str(), "" | "/" | "/*")
        && !intended.starts_with("/*/");

    let correction = format!("write {intended:?}");
    let (text, hint) = if is_everything {
        (
            "excludes either everything or nothing",
            "name only the parts that need no replication, as in \"/cache\"",
        )
    } else if pattern.contains(", /") {
        (
            "is a single pattern",
            "write a list, as in [\"/a\", \"/b\"], or repeat `--exclude`",
        )
    } else if normalized.iter().any(|part| part == "..") {
        ("matches nothing", "write the path without `..`")
    } else if below.is_some() {
        (
            "repeats the path of the directory, below which it is matched",
            correction.as_str(),
        )
    } else if intended != pattern {
        (
            "does not match the path that it resembles",
            correction.as_str(),
        )
    } else {
        return None;
    };

    Some(Mistake {
        text: text.to_owned(),
        hint: hint.to_owned(),
    })
}
