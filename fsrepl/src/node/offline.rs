//! A replica that no engine runs on: the cluster reads and changes what it is.

use super::admission::has_data;
use super::change::Change;
use super::mount;
use super::private::PrivateTree;
use super::registry::Registry;
use crate::faults::step;
use crate::identity::{self, HIDDEN, Identity, boot_id};
use crate::kept::{self, copy};
use crate::objects::trees::remove_tree;
use crate::report::{Failure, FailureKind};
use rustix::fs::{AtFlags, fsync, renameat, statat};
use rustix::io::Errno;
use std::ffi::CString;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::AtomicBool;

/// The name of the identity file while the directory is being released.
const RELEASED: &str = "released";

/// The replica as it lies there.
#[derive(Debug)]
pub struct Offline {
    tree: PrivateTree,
    identity: Option<Identity>,
}

impl Offline {
    /// Opens the replica in `dir`: what killed engines left over it is taken off first. Refused while an engine answers, and
    /// when a replica should be there and its disk is not mounted.
    ///
    /// # Errors
    /// Beside these refusals: the directory or its identity cannot be read.
    pub fn open(dir: &Path, state: &Path) -> Result<Offline, Failure> {
        let offline = Offline::load(dir)?;
        offline.check_registry(state)?;
        Ok(offline)
    }

    /// Like [`Offline::open`], but also opens a directory whose release was interrupted.
    ///
    /// # Errors
    /// As for [`Offline::open`].
    pub fn open_for_release(dir: &Path, state: &Path) -> Result<Offline, Failure> {
        let offline = Offline::load(dir)?;
        let released = format!("{HIDDEN}/{RELEASED}");
        if statat(&offline.tree, released, AtFlags::SYMLINK_NOFOLLOW).is_err() {
            offline.check_registry(state)?;
        }
        Ok(offline)
    }

    fn load(dir: &Path) -> Result<Offline, Failure> {
        for removed in mount::clean(dir)? {
            tracing::debug!("{removed}");
        }
        let tree = PrivateTree::open(dir)?;
        let identity = Identity::load(&tree)?;
        Ok(Offline { tree, identity })
    }

    fn check_registry(&self, state: &Path) -> Result<(), Failure> {
        let set = self.identity.as_ref().map(|identity| identity.set);
        Registry::new(state).check(self.tree.path(), set)
    }

    /// What it is; none: no replica.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Whether the directory holds anything that an application could miss.
    pub fn has_data(&self) -> bool {
        use std::os::unix::ffi::OsStrExt;
        let Ok(entries) = std::fs::read_dir(self.tree.path()) else {
            return true;
        };
        let names: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
        has_data(names.iter().map(|name| name.as_bytes()))
    }

    pub(super) fn tree(&self) -> &PrivateTree {
        &self.tree
    }

    pub(super) fn store(&mut self, change: impl FnOnce(&mut Identity)) -> Result<(), Failure> {
        let Some(present) = &self.identity else {
            return Err(Failure::new(
                FailureKind::Refused,
                "cannot record a change",
                "the directory is no replica yet",
                "",
            ));
        };
        let mut next = present.clone();
        change(&mut next);
        next.store(&self.tree)?;
        self.identity = Some(next);
        Ok(())
    }

    /// Records a change; gives what the replica is now.
    ///
    /// # Errors
    /// It is no replica, the change was meant for another session or generation, or the disk does not take it.
    pub fn change(&mut self, change: &Change) -> Result<&Identity, Failure> {
        let Some(present) = &self.identity else {
            return Err(Failure::new(
                FailureKind::Refused,
                "cannot record a change",
                "the directory is no replica yet",
                "",
            ));
        };
        if !change.fits(present) {
            return Err(super::answers::stale_change(
                "it was meant for another session or generation",
            ));
        }
        let mut next = present.clone();
        change.apply(&mut next);
        next.store(&self.tree)?;
        Ok(self.identity.insert(next))
    }

    /// Makes the directory a plain one again, for good: nothing of ours is over it or in it any more, and it is forgotten.
    ///
    /// The identity is revoked first. If it outlived an interrupted release, whatever is written to
    /// the plain directory afterwards would pass for an outdated copy and be overwritten. The record
    /// in the state directory is removed late, so that the command can be repeated.
    ///
    /// # Errors
    /// Something of ours cannot be removed. The application's files are untouched.
    pub fn release(self, state: &Path) -> Result<(), Failure> {
        let failed = |error: Errno| {
            let what = format!(
                "cannot make {} a plain directory again",
                self.tree.path().display()
            );
            Failure::new(
                FailureKind::Failed,
                what,
                error.to_string(),
                "your files are untouched: say it again, or remove .understudy in it",
            )
        };
        let root = self
            .tree
            .duplicate()
            .map_err(|error| failed(Errno::from_io_error(&error).unwrap_or(Errno::IO)))?;
        let name = CString::new(HIDDEN).expect("a constant without a zero byte");
        let never = AtomicBool::new(false);
        let hidden = copy::directory(root.as_fd(), &name).map_err(failed)?;
        step("release-revoke").map_err(failed)?;
        if self.identity.is_some() {
            renameat(&hidden, identity::FILE, &hidden, RELEASED).map_err(failed)?;
        }
        step("release-flush")
            .and_then(|()| fsync(&hidden))
            .map_err(failed)?;
        kept::remove_all(&hidden)
            .map_err(|err| failed(Errno::from_io_error(&err).unwrap_or(Errno::IO)))?;
        for inner in copy::names(hidden.as_fd()).map_err(failed)? {
            if inner.as_bytes() != RELEASED.as_bytes() {
                remove_tree(&hidden, &inner, &never).map_err(failed)?;
            }
        }
        step("release-forget")
            .and_then(|()| fsync(&hidden))
            .map_err(failed)?;
        Registry::new(state).forget(self.tree.path())?;
        remove_tree(&root, &name, &never)
            .and_then(|()| fsync(&root))
            .map_err(failed)
    }
}

/// The boot of today, to be compared with [`Identity::boot_id`].
pub fn boot_now() -> String {
    boot_id().unwrap_or_default()
}
