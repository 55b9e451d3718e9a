//! Notices that a copy has taken the place of a directory while a secondary was using it.
//!
//! The engine keeps writing to the directory that it has opened. The copy has valid metadata too,
//! but lacks those writes, so the daemon must neither read it as the replica nor promote it.

use fsrepl::engine::options::DirectoryOptions;
use fsrepl::identity::META_DIR;
use fsrepl::os::resolved_dir::MountedInode;
use fsrepl_types::report::{Failure, FailureKind};
use rustix::fs::CWD;

/// The metadata directory at each path. It is `None` if it is missing or unreadable, which reading
/// the replica reports.
#[derive(Clone, Debug)]
pub(super) struct ReplicaInodes(Vec<Option<MountedInode>>);

impl ReplicaInodes {
    pub fn look_up(directories: &[DirectoryOptions]) -> ReplicaInodes {
        let look_up = |directory: &DirectoryOptions| {
            MountedInode::look_up(CWD, directory.path.join(META_DIR)).ok()
        };
        ReplicaInodes(directories.iter().map(look_up).collect())
    }

    /// Fails if one of the `directories` of `module` now leads to another replica.
    pub fn ensure_visible(
        &self,
        module: &str,
        directories: &[DirectoryOptions],
    ) -> Result<(), Failure> {
        let visible = ReplicaInodes::look_up(directories);
        for (directory, inodes) in directories.iter().zip(self.0.iter().zip(&visible.0)) {
            if let (Some(used), Some(visible)) = inodes
                && !used.is_same_inode(visible)
            {
                return Err(Failure::new(
                    FailureKind::Failed,
                    format!("cannot use {}", directory.path.display()),
                    "it leads to a copy, and the directory that has received the changes is hidden",
                    format!(
                        "unmount what hides it; to move to the copy instead, stop and start \
                         {module} on this node while the other one is the primary"
                    ),
                ));
            }
        }
        Ok(())
    }
}
