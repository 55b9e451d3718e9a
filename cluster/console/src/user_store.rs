//! This node's copy of the console's users, in memory and on disk.

use crate::users::{UserError, Users};
use parking_lot::{Mutex, RwLock};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// This node's copy of the users.
#[derive(Default)]
pub struct UserStore {
    /// Never locked during I/O, so that no request waits for the disk.
    users: RwLock<Arc<Users>>,
    /// True if `users` has changes that the file lacks. The lock serialises all changes.
    is_file_outdated: Mutex<bool>,
}

impl UserStore {
    /// Returns the current users.
    pub fn current(&self) -> Arc<Users> {
        self.users.read().clone()
    }

    /// Merges the users file into the current users, so that a file from a backup restores no
    /// removed user. Users that were deleted from an otherwise current file count as removed.
    ///
    /// # Errors
    /// Fails if the file cannot be read or updated. The current users are kept.
    pub fn reload(&self, config: &Path) -> io::Result<()> {
        let mut is_file_outdated = self.is_file_outdated.lock();
        let (stored, current) = (Users::load(config)?, self.current());
        let mut next = Users::clone(&current);
        if stored.number == current.number {
            let names = current.user.iter().map(|user| &user.name);
            names
                .filter(|name| stored.find_user(name).is_none())
                .for_each(|name| next.remove(name));
        }
        next.merge(&stored);
        next.number = stored.number.max(current.number);
        *is_file_outdated = next != stored;
        *self.users.write() = Arc::new(next);
        self.flush(config, &mut is_file_outdated)
    }

    /// Applies `change` and stores the result durably.
    ///
    /// # Errors
    /// Returns the error of `change`, or the cause if the file cannot be written. Nothing is
    /// changed in either case.
    pub fn update(
        &self,
        config: &Path,
        change: impl FnOnce(&mut Users) -> Result<(), UserError>,
    ) -> Result<Arc<Users>, UserError> {
        let mut is_file_outdated = self.is_file_outdated.lock();
        let mut next = Users::clone(&self.current());
        change(&mut next)?;
        next.number = next.number.saturating_add(1);
        next.store(config)?;
        *is_file_outdated = false;
        let next = Arc::new(next);
        *self.users.write() = next.clone();
        Ok(next)
    }

    /// Like [`UserStore::update`], for a change that may revoke access. It takes effect even if the
    /// disk is full or read-only.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The next call tries again.
    pub fn enforce(&self, config: &Path, change: impl FnOnce(&mut Users)) -> io::Result<()> {
        let mut is_file_outdated = self.is_file_outdated.lock();
        let current = self.current();
        let mut next = Users::clone(&current);
        change(&mut next);
        if next != *current {
            next.number = next.number.saturating_add(1);
            *self.users.write() = Arc::new(next);
            *is_file_outdated = true;
        }
        self.flush(config, &mut is_file_outdated)
    }

    fn flush(&self, config: &Path, is_file_outdated: &mut bool) -> io::Result<()> {
        if *is_file_outdated {
            self.current().store(config)?;
            *is_file_outdated = false;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_store_with_user(config: &Path) -> UserStore {
        let store = UserStore::default();
        let add = |users: &mut Users| users.add_or_update("anna", None, Some("long enough"));
        store.update(config, add).unwrap();
        store
    }

    #[test]
    fn rejected_change_reports_its_cause_and_keeps_the_users() {
        let (dir, store) = (tempfile::tempdir().unwrap(), UserStore::default());
        let add = |name: &str, password| {
            let change = |users: &mut Users| users.add_or_update(name, None, password);
            store.update(dir.path(), change).unwrap_err()
        };
        assert!(matches!(add("a b", None), UserError::InvalidName(name) if name == "a b"));
        assert!(matches!(add("anna", None), UserError::PasswordMissing));
        assert_eq!(
            add("anna", Some("short")).to_string(),
            "the password is too short: it needs at least 8 characters"
        );
        let unwritable = store.update(&dir.path().join("missing"), |_| Ok(()));
        assert!(matches!(unwritable, Err(UserError::Store(_))));
        assert_eq!(*store.current(), Users::default());
    }

    #[test]
    fn removal_survives_an_unwritable_disk_and_an_outdated_file() {
        let dir = tempfile::tempdir().unwrap();
        let store = create_store_with_user(dir.path());
        let unwritable = dir.path().join("missing");
        assert!(
            store
                .enforce(&unwritable, |users| users.remove("anna"))
                .is_err()
        );
        assert!(store.current().user.is_empty());
        store.reload(dir.path()).unwrap();
        assert!(store.current().user.is_empty());
        assert_eq!(Users::load(dir.path()).unwrap(), *store.current());
    }

    #[test]
    fn user_deleted_from_the_file_does_not_return_from_a_peer() {
        let dir = tempfile::tempdir().unwrap();
        let store = create_store_with_user(dir.path());
        let on_peer = store.current();
        let mut edited = Users::clone(&on_peer);
        edited.user.clear();
        edited.store(dir.path()).unwrap();
        store.reload(dir.path()).unwrap();
        store
            .enforce(dir.path(), |users| users.merge(&on_peer))
            .unwrap();
        assert!(store.current().user.is_empty());
    }
}
