//! Tracks the file names that are excluded from replication, as far as the engine has seen them
//! since it started.
//!
//! A file that loses one of its names remains replicated if any other name is not excluded. The
//! file system cannot list the names of a file, so they are tracked here.

use crate::id::ObjectId;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::ffi::{OsStr, OsString};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Maps each object to its known excluded names, as (directory, name) pairs.
#[derive(Default)]
pub struct ExcludedNames {
    names: Mutex<FxHashMap<u64, Vec<(ObjectId, OsString)>>>,
    crossings: AtomicU64,
}

impl ExcludedNames {
    /// Records that some object is gaining a name that is not excluded. Any concurrent check that a
    /// file has only excluded names must then be repeated.
    pub fn record_new_non_excluded_link(&self) {
        self.crossings.fetch_add(1, SeqCst);
    }

    /// Returns how often any object has gained a name that is not excluded. If this count changes
    /// during a check that a file has only excluded names, the check must be repeated.
    pub fn non_excluded_link_counter(&self) -> u64 {
        self.crossings.load(SeqCst)
    }

    /// Records an excluded name of the object.
    pub fn insert(&self, id: ObjectId, dir: ObjectId, name: &OsStr) {
        let mut names = self.names.lock();
        let names = names.entry(id.0).or_default();
        if !names
            .iter()
            .any(|(parent, known)| *parent == dir && known == name)
        {
            names.push((dir, name.to_owned()));
        }
    }

    /// Removes an excluded name of the object.
    pub fn remove(&self, id: ObjectId, dir: ObjectId, name: &OsStr) {
        let mut names = self.names.lock();
        let Some(remaining) = names.get_mut(&id.0) else {
            return;
        };
        remaining.retain(|(parent, known)| *parent != dir || known != name);
        if remaining.is_empty() {
            names.remove(&id.0);
        }
    }

    /// Returns the known excluded names of the object.
    pub fn names_of(&self, id: ObjectId) -> Vec<(ObjectId, OsString)> {
        self.names.lock().get(&id.0).cloned().unwrap_or_default()
    }
}
