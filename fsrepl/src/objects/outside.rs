//! Excluded names of files, as far as this run has met them. A file that loses a name and has others is still replicated
//! if one of those is not excluded; the file system does not say what they are.

use crate::id::ObjectId;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::ffi::{OsStr, OsString};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// By object, the directory and the name.
#[derive(Default)]
pub struct Outside {
    names: Mutex<FxHashMap<u64, Vec<(ObjectId, OsString)>>>,
    crossings: AtomicU64,
}

impl Outside {
    /// Some object gets a name that is not excluded: what was found out about names before does not count.
    pub fn cross(&self) {
        self.crossings.fetch_add(1, SeqCst);
    }

    /// How often that happened.
    pub fn crossed(&self) -> u64 {
        self.crossings.load(SeqCst)
    }

    /// The object has this name, which is excluded.
    pub fn met(&self, id: ObjectId, dir: ObjectId, name: &OsStr) {
        let mut names = self.names.lock();
        let names = names.entry(id.0).or_default();
        if !names
            .iter()
            .any(|(parent, known)| *parent == dir && known == name)
        {
            names.push((dir, name.to_owned()));
        }
    }

    /// It has lost that name.
    pub fn lost(&self, id: ObjectId, dir: ObjectId, name: &OsStr) {
        let mut names = self.names.lock();
        let Some(left) = names.get_mut(&id.0) else {
            return;
        };
        left.retain(|(parent, known)| *parent != dir || known != name);
        if left.is_empty() {
            names.remove(&id.0);
        }
    }

    /// Those that were met.
    pub fn of(&self, id: ObjectId) -> Vec<(ObjectId, OsString)> {
        self.names.lock().get(&id.0).cloned().unwrap_or_default()
    }
}
