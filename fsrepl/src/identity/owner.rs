//! The identity of a running engine. It changes in memory only together with its files.

use super::checkpoint_file::CheckpointRecord;
use super::store::IdentityStore;
use fsrepl_types::identity::{Identity, IdentityChange};
use fsrepl_types::report::Failure;
use parking_lot::{Mutex, MutexGuard};
use std::ops::Deref;

/// An [`Identity`], or an optional one for a directory that may not be a replica yet.
pub trait IdentitySlot: From<Identity> {
    fn get_mut(&mut self) -> Option<&mut Identity>;
}

impl IdentitySlot for Identity {
    fn get_mut(&mut self) -> Option<&mut Identity> {
        Some(self)
    }
}

impl IdentitySlot for Option<Identity> {
    fn get_mut(&mut self) -> Option<&mut Identity> {
        self.as_mut()
    }
}

/// The replica's generation and sync state.
pub struct IdentityOwner<T> {
    store: IdentityStore,
    current: Mutex<T>,
}

/// Reads the identity, and keeps others from changing it.
pub struct IdentityGuard<'a, T> {
    store: &'a IdentityStore,
    current: MutexGuard<'a, T>,
}

impl<T: IdentitySlot> IdentityOwner<T> {
    pub fn new(store: IdentityStore, current: T) -> IdentityOwner<T> {
        IdentityOwner {
            store,
            current: Mutex::new(current),
        }
    }

    /// Waits for any change in progress, and thus possibly for a disk.
    pub fn lock(&self) -> IdentityGuard<'_, T> {
        IdentityGuard {
            store: &self.store,
            current: self.current.lock(),
        }
    }

    /// See [`IdentityStore::last_stored`].
    pub fn last_stored(&self) -> Option<Identity> {
        self.store.last_stored()
    }

    /// See [`IdentityStore::join`].
    pub fn join(&self, sender: &Identity, name: &str, boot: &str) -> Identity {
        self.store.join(sender, name, boot)
    }

    /// See [`IdentityStore::write_checkpoint`].
    pub fn write_checkpoint(&self, record: CheckpointRecord) -> std::io::Result<()> {
        self.store.write_checkpoint(record)
    }

    /// See [`IdentityStore::publish_checkpoint`].
    pub fn publish_checkpoint(&self, record: CheckpointRecord) {
        if let Some(identity) = self.current.lock().get_mut() {
            self.store.publish_checkpoint(record, identity);
        }
    }

    /// See [`IdentityStore::advance_revision`].
    pub fn advance_revision(&self) {
        if let Some(identity) = self.current.lock().get_mut() {
            self.store.advance_revision(identity);
        }
    }

    /// See [`IdentityStore::record_failed_flush`].
    pub fn record_failed_flush(&self) {
        if let Some(identity) = self.current.lock().get_mut() {
            self.store.record_failed_flush(identity);
        }
    }

    /// Records that this copy is outdated. The change stays in memory after a failure, so that no
    /// later write undoes it.
    pub fn mark_outdated(&self) -> Result<(), Failure> {
        let mut current = self.current.lock();
        let Some(identity) = current.get_mut() else {
            return Ok(());
        };
        identity.state = identity.state.mark_outdated();
        self.store.store_on_any_disk(identity)
    }
}

impl<T: IdentitySlot> IdentityGuard<'_, T> {
    /// Makes `next` durable, and then the current identity.
    pub fn replace(&mut self, next: Identity) -> Result<(), Failure> {
        self.store.store(&next)?;
        *self.current = next.into();
        Ok(())
    }

    /// Stores and applies `change`. Returns false if it is obsolete, or there is no identity.
    pub fn apply(&mut self, change: &IdentityChange) -> Result<bool, Failure> {
        let current = self.current.get_mut();
        match current.filter(|identity| change.applies_to(identity)) {
            Some(identity) => self.store.store_change(identity, change).map(|()| true),
            None => Ok(false),
        }
    }
}

impl<T> Deref for IdentityGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.current
    }
}
