//! Finds the databases among an application's settings that contain this node's name.
//!
//! SASL, for example, stores each user under the host name, and finds none under another. A name in
//! a text file is harmless, because the program then uses that name on both nodes.

use super::plan::paths::contains_word;
use crate::hosts::relevance::is_used;
use crate::hosts::scan::files::read_file_at;
use cluster_api::hosts::{Content, Inventory, is_below_any};
use std::path::PathBuf;

/// Returns a binary file in `/etc` that `module` needs, and that contains the short `hostname`.
pub fn find_file_naming_host(
    inventory: &Inventory,
    module: &str,
    hostname: &str,
) -> Option<PathBuf> {
    let needs = inventory.needs.get(module)?;
    let short_name = hostname.split('.').next()?;

    for (path, entry) in &inventory.files {
        let is_needed = is_below_any(path, &needs.files) || is_used(inventory, needs, path);
        let is_file = matches!(entry.content, Content::File { .. });
        if !is_file || !is_needed || !path.starts_with("/etc") {
            continue;
        }
        // The comparison reports a file that cannot be read.
        if let Ok((_, _, bytes)) = read_file_at(path, path)
            && bytes.contains(&0)
            && contains_word(&String::from_utf8_lossy(&bytes), short_name)
        {
            return Some(path.clone());
        }
    }
    None
}
