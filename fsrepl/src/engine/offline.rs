//! Opens a replica while its replication engine is not running, so that the cluster daemon can read
//! and update the replica's identity file, which holds the data generation and the sync state.

use super::mount;
use super::mount::guard::record::GuardRecord;
use super::mount::mountinfo::{canonicalize_mount_point, fuse_device_mounted_on};
use super::mount::private::{PrivateTree, resolve_replicated_dir};
use super::options::DirectoryOptions;
use super::records::registry::Registry;
use crate::faults::inject_disk_fault_at;
use crate::identity::{self, IdentityStore, Location, META_DIR, boot_id};
use crate::objects::trees::remove_tree;
use crate::os::resolved_dir::ResolvedDir;
use crate::preserve::conflict_copy::{self};
use crate::preserve::copy;
use fsrepl_types::identity::{Identity, IdentityChange};
use fsrepl_types::report::{Failure, FailureKind};
use rustix::fs::{AtFlags, fsync, renameat, statat};
use rustix::io::Errno;
use std::ffi::CString;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::AtomicBool;

/// The name of the identity file while the replica is being turned back into an ordinary directory.
const RELEASED: &str = "released";

/// A replica without a running engine. Some of its directories may be unavailable.
#[derive(Debug)]
pub struct OfflineReplica {
    /// The available directories.
    trees: Vec<PrivateTree>,
    store: IdentityStore,
    identity: Option<Identity>,
    unavailable: Option<Failure>,
}

impl OfflineReplica {
    /// Opens the replica `name` in `directories`, after removing the file systems of killed
    /// engines. The directories stay write-protected.
    ///
    /// A directory is unavailable if it or its identity cannot be read, or if it is registered as a
    /// replica and its disk is not mounted.
    ///
    /// # Errors
    /// An engine is running, no directory is available, or the directories do not belong together.
    pub fn open(
        name: &str,
        directories: &[DirectoryOptions],
        state: &Path,
    ) -> Result<OfflineReplica, Failure> {
        let registry = Registry::new(state);
        let (mut trees, mut results) = (Vec::new(), Vec::new());
        for directory @ DirectoryOptions { path, .. } in directories {
            let dir = resolve_replicated_dir(path);
            let cleaned = dir
                .iter()
                .try_for_each(|dir| mount::remove_mounts_above_covers(dir).map(drop));
            if let Err(
                failure @ Failure {
                    kind: FailureKind::Refused,
                    ..
                },
            ) = cleaned
            {
                return Err(failure);
            }
            mount::volume::remove_stale_mount(directory);
            results.push(cleaned.and_then(|()| {
                let tree = PrivateTree::open(&dir?)?;
                let root = tree
                    .duplicate_root_fd()
                    .map_err(|err| mount::replication_failure(path, err))?;
                let location = mount::read_replica_metadata_in_directory(
                    directory,
                    tree.path(),
                    root,
                    &registry,
                )?;
                trees.push(tree);
                Ok(location)
            }));
        }
        let (locations, failures) = collect_locations(directories, results);
        let (store, identity) =
            mount::open_identity_store(name, directories, locations, &registry)?;
        match failures.into_iter().next() {
            Some(failure) if identity.is_none() => Err(failure),
            unavailable => Ok(OfflineReplica {
                trees,
                store,
                identity,
                unavailable,
            }),
        }
    }

    /// Returns the reasons why [`OfflineReplica::open`] is likely to fail or to find directories
    /// unavailable, with at most one for each directory. This changes no mount, so it can be
    /// polled. Call it through [`mount::scratch::run_below`].
    pub fn probe(name: &str, directories: &[DirectoryOptions], state: &Path) -> Vec<Failure> {
        // The mount of a dead engine hides the directory, and only `open` removes it.
        let is_hidden = |directory: &DirectoryOptions| {
            let source = directory.volume.iter().flat_map(|volume| &volume.copy_from);
            source
                .chain([&directory.path])
                .any(|path| fuse_device_mounted_on(path).is_some())
        };
        if directories.iter().any(is_hidden) {
            return Vec::new();
        }
        let registry = Registry::new(state);
        let read = |directory: &DirectoryOptions| {
            let failure = |err| mount::replication_failure(&directory.path, err);
            let dir = ResolvedDir::resolve(&directory.path).map_err(failure)?;
            let root = dir.open().map_err(failure)?;
            mount::read_replica_metadata_in_directory(directory, dir.path(), root.into(), &registry)
        };
        let (locations, mut failures) =
            collect_locations(directories, directories.iter().map(read));
        if failures.is_empty() {
            failures
                .extend(mount::open_identity_store(name, directories, locations, &registry).err());
        }
        failures
    }

    /// Returns false if neither `directories` nor the sources of their volumes have ever been a
    /// replica, according to the state directory `state`. This does not read their metadata.
    pub fn may_exist(name: &str, directories: &[DirectoryOptions], state: &Path) -> bool {
        let registry = Registry::new(state);
        let sources = registry.list_unretired_sources(name, directories, |_| true);
        !sources.is_ok_and(|sources| sources.is_empty())
            || directories.iter().any(|directory| {
                let path = canonicalize_mount_point(&directory.path);
                !matches!(
                    registry.lookup(path.as_ref().unwrap_or(&directory.path)),
                    Ok(None)
                )
            })
    }

    /// Returns the identity, or `None` if no directory is a replica.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Returns the reason why a directory is unavailable, if one is. No engine can start then.
    pub fn unavailable_reason(&self) -> Option<&Failure> {
        self.unavailable.as_ref()
    }

    /// Returns the directories, or fails if one is unavailable.
    pub(super) fn all_trees(&self) -> Result<&[PrivateTree], Failure> {
        self.unavailable.clone().map_or(Ok(&self.trees), Err)
    }

    pub(super) fn update_identity(
        &mut self,
        change: impl FnOnce(&mut Identity),
    ) -> Result<(), Failure> {
        let identity = self
            .identity
            .as_mut()
            .ok_or_else(build_not_a_replica_error)?;
        let mut next = identity.clone();
        change(&mut next);
        self.store.store(&next)?;
        *identity = next;
        Ok(())
    }

    /// Durably records `change` and returns the new identity.
    ///
    /// # Errors
    /// Fails if no directory is a replica, if the change refers to another session or generation,
    /// or if the identity cannot be written. Only a change that makes the replica outdated can be
    /// recorded while a directory is unavailable.
    pub fn record_identity_change(
        &mut self,
        change: &IdentityChange,
    ) -> Result<&Identity, Failure> {
        let identity = self
            .identity
            .as_mut()
            .ok_or_else(build_not_a_replica_error)?;
        if !change.applies_to(identity) {
            return Err(super::control::responses::build_metadata_update_error(
                "the update is obsolete, because the connection or the data generation has changed",
            ));
        }
        self.store
            .store_change(identity, change)
            .map_err(|failure| self.unavailable.clone().unwrap_or(failure))?;
        Ok(identity)
    }
}

/// Returns a location for each of `directories`, given the `results` of reading them, and the
/// failures in the same order. A directory that could not be read is unavailable.
fn collect_locations(
    directories: &[DirectoryOptions],
    results: impl IntoIterator<Item = Result<Location, Failure>>,
) -> (Vec<Location>, Vec<Failure>) {
    let (mut locations, mut failures) = (Vec::new(), Vec::new());
    for (DirectoryOptions { name, path, .. }, result) in directories.iter().zip(results) {
        locations.push(result.unwrap_or_else(|failure| {
            failures.push(failure);
            Location::unavailable(name, path.clone())
        }));
    }
    (locations, failures)
}

fn build_not_a_replica_error() -> Failure {
    super::control::responses::build_metadata_update_error("the directory is not a replica yet")
}

fn remove_stale_mounts(dir: &Path) -> Result<(), Failure> {
    for removed in mount::remove_stale_mounts(dir)? {
        tracing::debug!("{removed}");
    }
    Ok(())
}

/// One directory of a replica, opened to be turned back into an ordinary directory.
#[derive(Debug)]
pub struct ReleasableDirectory {
    tree: PrivateTree,
    identity: Option<Identity>,
}

impl ReleasableDirectory {
    /// Opens `dir`, after removing any mounts that killed engines left on it. This also succeeds if
    /// an earlier conversion was interrupted.
    ///
    /// # Errors
    /// An engine is running, the directory's disk is not mounted, or its identity cannot be read.
    pub fn open(dir: &Path, state: &Path) -> Result<ReleasableDirectory, Failure> {
        remove_stale_mounts(dir)?;
        let tree = PrivateTree::open(&resolve_replicated_dir(dir)?)?;
        let root = tree
            .duplicate_root_fd()
            .map_err(|err| mount::replication_failure(dir, err))?;
        let identity = Location::read("", tree.path().to_owned(), root)?
            .record
            .map(|record| record.identity);
        let released = format!("{META_DIR}/{RELEASED}");
        if statat(&tree, released, AtFlags::SYMLINK_NOFOLLOW).is_err() {
            Registry::new(state)
                .ensure_registered_replica_has_metadata(tree.path(), identity.as_ref())?;
        }
        Ok(ReleasableDirectory { tree, identity })
    }

    /// Returns the directory's copy of the identity, or `None` if it is not a replica.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Permanently turns the replica back into a plain directory, by removing its metadata and its
    /// record in the node's state directory.
    ///
    /// The identity file is invalidated first, by renaming it. If it outlived an interrupted
    /// conversion, anything written to the plain directory afterwards would pass for an outdated
    /// copy and be overwritten. The record in the state directory is removed late, so that an
    /// interrupted conversion can be repeated.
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
        let name = CString::new(META_DIR).expect("META_DIR should contain no NUL byte");
        let never_cancel = AtomicBool::new(false);
        let meta_dir = copy::open_directory(root.as_fd(), &name).map_err(failed)?;
        inject_disk_fault_at("release-revoke").map_err(failed)?;
        if self.identity.is_some() {
            renameat(&meta_dir, identity::FILE, &meta_dir, RELEASED).map_err(failed)?;
        }
        inject_disk_fault_at("release-flush")
            .and_then(|()| fsync(&meta_dir))
            .map_err(failed)?;
        conflict_copy::remove_all_copies(&meta_dir)
            .map_err(|err| failed(Errno::from_io_error(&err).unwrap_or(Errno::IO)))?;
        for inner in copy::list_names(meta_dir.as_fd()).map_err(failed)? {
            if inner.as_bytes() != RELEASED.as_bytes() {
                remove_tree(&meta_dir, &inner, &never_cancel).map_err(failed)?;
            }
        }
        inject_disk_fault_at("release-forget")
            .and_then(|()| fsync(&meta_dir))
            .map_err(failed)?;
        let registry = Registry::new(state);
        if let Some(record) = registry.lookup(self.tree.path())? {
            GuardRecord::remove(state, &record.name).map_err(|err| {
                let operation = format!("cannot end the write protection of {}", record.name);
                Failure::from_io(operation, &err, "check the state directory")
            })?;
        }
        registry.unregister(self.tree.path())?;
        remove_tree(&root, &name, &never_cancel)
            .and_then(|()| fsync(&root))
            .map_err(failed)?;
        // A daemon may have restored the read-only mount while the identity file still existed.
        remove_stale_mounts(self.tree.path())
    }
}

/// Returns the current boot ID, for comparison with [`Identity::boot_id`]. It is empty if it cannot
/// be read.
pub fn current_boot_id() -> String {
    boot_id().unwrap_or_default()
}
