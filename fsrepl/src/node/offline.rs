//! Access to a replica while no engine is running, which lets the cluster read and change its
//! identity.

use super::admission::contains_application_data;
use super::change::IdentityChange;
use super::mount;
use super::private::PrivateTree;
use super::registry::Registry;
use crate::conflict_copy::{self, copy};
use crate::faults::inject_at_disk_step;
use crate::identity::{self, Identity, META_DIR, boot_id};
use crate::objects::trees::remove_tree;
use crate::report::{Failure, FailureKind};
use rustix::fs::{AtFlags, fsync, renameat, statat};
use rustix::io::Errno;
use std::ffi::CString;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::AtomicBool;

/// The name of the identity file while the replica is being turned back into an ordinary directory.
const RELEASED: &str = "released";

/// A replica without a running engine.
#[derive(Debug)]
pub struct OfflineReplica {
    tree: PrivateTree,
    identity: Option<Identity>,
}

impl OfflineReplica {
    /// Opens the replica in `dir`, after removing any mounts that killed engines left on it.
    ///
    /// # Errors
    /// Fails if an engine is running, if a registered replica is missing because its disk is not
    /// mounted, or if the directory or its identity cannot be read.
    pub fn open(dir: &Path, state: &Path) -> Result<OfflineReplica, Failure> {
        let offline = OfflineReplica::load(dir)?;
        offline.check_registry(state)?;
        Ok(offline)
    }

    /// Like [`OfflineReplica::open`], but also opens a replica whose conversion back into an
    /// ordinary directory was interrupted.
    ///
    /// # Errors
    /// As for [`OfflineReplica::open`].
    pub fn open_for_conversion_to_ordinary_dir(
        dir: &Path,
        state: &Path,
    ) -> Result<OfflineReplica, Failure> {
        let offline = OfflineReplica::load(dir)?;
        let released = format!("{META_DIR}/{RELEASED}");
        if statat(&offline.tree, released, AtFlags::SYMLINK_NOFOLLOW).is_err() {
            offline.check_registry(state)?;
        }
        Ok(offline)
    }

    fn load(dir: &Path) -> Result<OfflineReplica, Failure> {
        for removed in mount::remove_stale_mounts(dir)? {
            tracing::debug!("{removed}");
        }
        let tree = PrivateTree::open(dir)?;
        let identity = Identity::load(&tree)?;
        Ok(OfflineReplica { tree, identity })
    }

    fn check_registry(&self, state: &Path) -> Result<(), Failure> {
        let set = self.identity.as_ref().map(|identity| identity.set);
        Registry::new(state).check_identity_present(self.tree.path(), set)
    }

    /// Returns the identity, or `None` if the directory is not a replica.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Returns true if the directory contains application data, or cannot be read.
    pub fn has_data(&self) -> bool {
        use std::os::unix::ffi::OsStrExt;
        let Ok(entries) = std::fs::read_dir(self.tree.path()) else {
            return true;
        };
        let names: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
        contains_application_data(names.iter().map(|name| name.as_bytes()))
            || crate::conflict_copy::has_recovered_files(&self.tree)
    }

    pub(super) fn tree(&self) -> &PrivateTree {
        &self.tree
    }

    pub(super) fn update_identity(
        &mut self,
        change: impl FnOnce(&mut Identity),
    ) -> Result<(), Failure> {
        let Some(current) = &self.identity else {
            return Err(Failure::new(
                FailureKind::Refused,
                "cannot update the replica's metadata",
                "the directory is not a replica yet",
                "",
            ));
        };
        let mut next = current.clone();
        change(&mut next);
        next.store(&self.tree)?;
        self.identity = Some(next);
        Ok(())
    }

    /// Durably records `change` and returns the new identity.
    ///
    /// # Errors
    /// Fails if the directory is not a replica, if the change refers to another session or
    /// generation, or if the identity cannot be written.
    pub fn record_identity_change(
        &mut self,
        change: &IdentityChange,
    ) -> Result<&Identity, Failure> {
        let Some(current) = &self.identity else {
            return Err(Failure::new(
                FailureKind::Refused,
                "cannot update the replica's metadata",
                "the directory is not a replica yet",
                "",
            ));
        };
        if !change.applies_to(current) {
            return Err(super::handlers::stale_change_failure(
                "the update is obsolete, because the connection or the data generation has changed",
            ));
        }
        let mut next = current.clone();
        change.apply(&mut next);
        next.store(&self.tree)?;
        Ok(self.identity.insert(next))
    }

    /// Permanently turns the replica back into a plain directory, by removing its metadata and its
    /// record in the node's state directory.
    ///
    /// The identity is revoked first. If it outlived an interrupted conversion, anything written to
    /// the plain directory afterwards would pass for an outdated copy and be overwritten. The
    /// record in the state directory is removed late, so that an interrupted conversion can be
    /// repeated.
    ///
    /// # Errors
    /// Fails if the metadata cannot be removed. The application's files are untouched.
    pub fn convert_to_ordinary_directory(self, state: &Path) -> Result<(), Failure> {
        let failed = |error: Errno| {
            let operation = format!(
                "cannot make {} a plain directory again",
                self.tree.path().display()
            );
            Failure::new(
                FailureKind::Failed,
                operation,
                error.to_string(),
                "your files are untouched: repeat the command, or remove .understudy from the \
                 directory",
            )
        };
        let root = self
            .tree
            .duplicate_root_fd()
            .map_err(|error| failed(Errno::from_io_error(&error).unwrap_or(Errno::IO)))?;
        let name = CString::new(META_DIR).expect("the constant contains no NUL");
        let never_cancel = AtomicBool::new(false);
        let meta_dir = copy::open_directory(root.as_fd(), &name).map_err(failed)?;
        inject_at_disk_step("release-revoke").map_err(failed)?;
        if self.identity.is_some() {
            renameat(&meta_dir, identity::FILE, &meta_dir, RELEASED).map_err(failed)?;
        }
        inject_at_disk_step("release-flush")
            .and_then(|()| fsync(&meta_dir))
            .map_err(failed)?;
        conflict_copy::remove_all_copies(&meta_dir)
            .map_err(|err| failed(Errno::from_io_error(&err).unwrap_or(Errno::IO)))?;
        for inner in copy::list_names(meta_dir.as_fd()).map_err(failed)? {
            if inner.as_bytes() != RELEASED.as_bytes() {
                remove_tree(&meta_dir, &inner, &never_cancel).map_err(failed)?;
            }
        }
        inject_at_disk_step("release-forget")
            .and_then(|()| fsync(&meta_dir))
            .map_err(failed)?;
        Registry::new(state).unregister(self.tree.path())?;
        remove_tree(&root, &name, &never_cancel)
            .and_then(|()| fsync(&root))
            .map_err(failed)
    }
}

/// Returns the current boot ID, for comparison with [`Identity::boot_id`]. It is empty if it cannot
/// be read.
pub fn current_boot_id() -> String {
    boot_id().unwrap_or_default()
}
