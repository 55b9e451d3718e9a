//! A bounded sample of the files that an application has written. Nothing here performs I/O.

use crate::module::limits::{MAX_TRACED_DIRECTORIES, MAX_TRACED_FILES_PER_DIRECTORY};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::{collections::BTreeMap, ffi::OsString, time::SystemTime};

/// For each directory and name, the time from which the file is reported.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Ledger(BTreeMap<OsString, BTreeMap<OsString, SystemTime>>);

impl Ledger {
    /// Adds `path` if there is room. A file that still `exists` is never evicted.
    pub fn insert(&mut self, path: &Path, due: SystemTime, exists: impl Fn(&Path) -> bool) {
        // Each level halves the share of a tree, so that one tree cannot fill the ledger.
        let has_room = |tree: &Path| {
            let used = self.0.keys().filter(|dir| Path::new(dir).starts_with(tree));
            used.count() < MAX_TRACED_DIRECTORIES >> tree.iter().skip(1).count().min(4)
        };
        if let Some((dir, name)) = path.parent().zip(path.file_name())
            && (self.0.contains_key(dir.as_os_str()) || dir.ancestors().all(has_room))
        {
            let files = self.0.entry(dir.into()).or_default();
            if files.len() >= MAX_TRACED_FILES_PER_DIRECTORY {
                files.retain(|name, _| exists(&dir.join(name)));
            }
            if files.len() < MAX_TRACED_FILES_PER_DIRECTORY || files.contains_key(name) {
                let earliest = files.entry(name.into()).or_insert(due);
                *earliest = due.min(*earliest);
            }
        }
    }

    /// Forgets the files that `keep` rejects, and returns the others that are due at `now`.
    pub fn review(&mut self, now: SystemTime, keep: impl Fn(&Path) -> bool) -> Vec<PathBuf> {
        let mut found = Vec::new();
        self.0.retain(|dir, files| {
            files.retain(|name, _| keep(&Path::new(dir).join(name)));
            let due = files.iter().filter(|(_, due)| **due <= now);
            found.extend(due.map(|(name, _)| Path::new(dir).join(name)));
            !files.is_empty()
        });
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{ffi::OsStr, os::unix::ffi::OsStrExt, time::Duration};

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn stored_file_is_due_despite_rewrites_until_it_is_gone() {
        let file = Path::new(OsStr::from_bytes(b"/srv/\xff/\n\xfe"));
        let mut ledger = Ledger::default();
        ledger.insert(file, at(600), |_| true);
        ledger.insert(file, at(900), |_| true);
        let stored = rmp_serde::to_vec(&ledger).unwrap();
        let mut ledger: Ledger = rmp_serde::from_slice(&stored).unwrap();
        assert!(ledger.review(at(599), |_| true).is_empty());
        assert_eq!(ledger.review(at(600), |_| true), [file]);
        assert!(ledger.review(at(601), |_| false).is_empty());
        assert_eq!(ledger, Ledger::default());
    }

    #[test]
    fn flood_neither_evicts_nor_excludes_lasting_files() {
        let lasting = ["/srv/a/early", "/srv/a/late", "/srv/b/late"].map(Path::new);
        let exists = |path: &Path| {
            lasting
                .iter()
                .any(|file| file.as_os_str() == path.as_os_str())
        };
        let mut ledger = Ledger::default();
        ledger.insert(lasting[0], at(1), exists);
        for number in 0..600 {
            for path in [format!("/srv/a/{number}"), format!("/srv/a/{number}/file")] {
                ledger.insert(Path::new(&path), at(1), exists);
            }
        }
        assert!(ledger.review(at(1), |_| true).len() < MAX_TRACED_DIRECTORIES);
        ledger.insert(lasting[1], at(1), exists);
        ledger.insert(lasting[2], at(1), exists);
        assert_eq!(ledger.review(at(1), exists), lasting);
    }
}
