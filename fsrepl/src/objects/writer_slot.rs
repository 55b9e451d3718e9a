//! The place from which the hooks take an undo log.

use super::SnapshotWriter;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};

/// An optional [`SnapshotWriter`]. While there is none, a hook only reads an atomic flag.
#[derive(Default)]
pub struct WriterSlot {
    writer: RwLock<Option<Arc<dyn SnapshotWriter>>>,
    is_set: AtomicBool,
}

impl WriterSlot {
    pub fn set(&self, writer: Option<Arc<dyn SnapshotWriter>>) {
        let mut slot = self.writer.write();
        self.is_set.store(writer.is_some(), Release);
        *slot = writer;
    }

    pub fn is_set(&self) -> bool {
        self.is_set.load(Acquire)
    }

    pub fn get(&self) -> Option<Arc<dyn SnapshotWriter>> {
        if !self.is_set() {
            return None;
        }
        self.writer.read().clone()
    }
}
