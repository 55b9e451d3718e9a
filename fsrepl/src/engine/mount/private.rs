//! The engine's private access to the backing files: a detached mount, which is unaffected by
//! anything mounted over the directory later.

use super::mountinfo::{self, Mount};
use crate::os::resolved_dir::ResolvedDir;
use crate::os::sys::{
    MountAttributes, enter_new_mount_namespace, fd_path, run_in_disposable_thread,
    set_mount_attributes,
};
use fsrepl_types::report::{Failure, FailureKind};
use rustix::fs::{Mode, OFlags, openat};
use rustix::mount::{OpenTreeFlags, UnmountFlags, open_tree};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

/// A detached, private clone of the mount that contains a directory, rooted at that directory.
#[derive(Debug)]
pub struct PrivateTree {
    root: OwnedFd,
    /// The cloned mount. The kernel dissolves it when this descriptor is closed.
    _mount: OwnedFd,
    dir: ResolvedDir,
}

impl PrivateTree {
    /// Opens `dir` as it would be without its read-only covers, which stay in place. Remove the
    /// mount of a killed engine before this call.
    pub fn open(resolved: &ResolvedDir) -> Result<PrivateTree, Failure> {
        let dir = resolved.path();
        if dir == Path::new("/") {
            return Err(refusal_failure(
                dir,
                "it is the root directory",
                "specify a subdirectory",
            ));
        }
        let visible = resolved
            .open_for_mount()
            .map_err(|error| access_failure(dir, &error))?;
        let id =
            mountinfo::mount_id_of_fd(&visible).map_err(|error| access_failure(dir, &error))?;
        let mounts = mountinfo::list_mounts_or_fail()?;
        let top = mounts.iter().find(|mount| mount.id == id);
        let covered = top
            .filter(|top| top.mount_point == dir)
            .and_then(|top| mountinfo::find_mount_below_covers(&mounts, top));
        refuse_mounts_inside(dir, &mounts, covered.map_or(id, |mount| mount.id))?;
        let (mount, root) =
            clone_mount_and_open_root(&visible, top.zip(covered)).map_err(|error| {
                let hint = "Linux 5.12 or newer and CAP_SYS_ADMIN are required";
                Failure::new(
                    FailureKind::Failed,
                    format_cannot_replicate(dir),
                    format!("failed to create a private mount ({error})"),
                    hint,
                )
            })?;
        Ok(PrivateTree {
            root,
            _mount: mount,
            dir: resolved.clone(),
        })
    }

    /// Returns the canonical path of the directory, as other processes see it.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the place where other processes see the directory, and where its mounts belong.
    pub fn mount_point(&self) -> &ResolvedDir {
        &self.dir
    }

    /// Duplicates the root descriptor. The copy is usable as long as the tree exists.
    pub fn duplicate_root_fd(&self) -> io::Result<OwnedFd> {
        self.root.try_clone()
    }
}

/// Resolves the path of a replicated directory, with the error converted for the operator.
pub fn resolve_replicated_dir(dir: &Path) -> Result<ResolvedDir, Failure> {
    ResolvedDir::resolve(dir).map_err(|error| access_failure(dir, &error))
}

impl AsFd for PrivateTree {
    /// Returns the root of the tree, opened for reading. It serves `openat`, `fsync` and `syncfs`,
    /// and as the mount argument of `open_by_handle_at`.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }
}

/// A detached clone of the mount at a directory, for reading it while engines may start and stop.
/// Files that are open through it keep no mount on the directory busy, and its paths never lead
/// into a file system that an engine mounts later.
#[derive(Debug)]
pub struct DetachedView {
    mount: OwnedFd,
}

impl DetachedView {
    /// Clones the mount that is visible at `dir`.
    ///
    /// # Errors
    /// `ResourceBusy` if an engine's file system is mounted on `dir`, because a clone would keep it
    /// alive after the unmount. `NotFound` if `dir` does not exist.
    pub fn open(dir: &Path) -> io::Result<DetachedView> {
        let ensure_no_engine_mount = || match super::has_engine_mount(dir) {
            true => Err(io::Error::from(io::ErrorKind::ResourceBusy)),
            false => Ok(()),
        };
        ensure_no_engine_mount()?;
        let mount = clone_mount(ResolvedDir::resolve(dir)?.open_for_mount()?)?;
        // An engine may have mounted its file system since the first check.
        ensure_no_engine_mount()?;
        Ok(DetachedView { mount })
    }

    /// Opens the directory for reading.
    pub fn open_root(&self) -> io::Result<OwnedFd> {
        Ok(crate::objects::trees::open_directory(&self.mount, c".")?)
    }

    /// Returns a path to the directory, which is valid in this process while the view exists.
    pub fn path(&self) -> PathBuf {
        fd_path(&self.mount)
    }
}

/// Opens the files of the present or former replica `dir` for reading, whatever is mounted over it.
/// Returns `None` if its metadata is not found, as when its disk is not mounted.
pub fn open_superseded_directory(dir: &Path) -> Option<OwnedFd> {
    open_below_mounts(dir, super::has_identity_file)
}

/// Opens the directory that the covers of `dir` protect for reading, even if a volume or a scratch
/// layer is mounted over them. Returns `None` if `dir` is missing or has no cover.
pub fn open_covered_directory(dir: &Path) -> Option<OwnedFd> {
    open_below_mounts(dir, |dir| super::has_protective_read_only_mount(dir.path()))
}

/// Opens the topmost of the directories at the path `dir` for which `is_wanted` returns true.
fn open_below_mounts(dir: &Path, is_wanted: fn(&ResolvedDir) -> bool) -> Option<OwnedFd> {
    let open = || {
        enter_new_mount_namespace()?;
        let dir = ResolvedDir::resolve(dir)?;
        // Each round removes a mount from this thread's copy of the namespace, or fails.
        while !is_wanted(&dir) {
            dir.unmount(UnmountFlags::DETACH)?;
        }
        Ok(dir.open()?.into())
    };
    run_in_disposable_thread(open).ok()
}

/// Clones the mount and opens its root for reading, because `open_by_handle_at` rejects `O_PATH`
/// descriptors. If `visible` is a cover, `layers` holds it and the mount that it protects, whose
/// current options the clone receives.
fn clone_mount_and_open_root(
    visible: &OwnedFd,
    layers: Option<(&Mount, &Mount)>,
) -> io::Result<(OwnedFd, OwnedFd)> {
    let mount = clone_mount(visible)?;
    if let Some((cover, covered)) = layers {
        let attributes = MountAttributes {
            set: covered.attributes,
            clear: cover.attributes | libc::MOUNT_ATTR__ATIME,
            ..Default::default()
        };
        set_mount_attributes(mount.as_fd(), attributes)?;
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let root = openat(&mount, ".", flags, Mode::empty())?;
    Ok((mount, root))
}

/// Returns a detached clone of the mount of `dir`, rooted there. The clone is private, because
/// newer kernels also propagate mounts into detached trees, so the engine's own mounts on `dir`
/// would appear in it.
pub(crate) fn clone_mount(dir: impl AsFd) -> io::Result<OwnedFd> {
    clone_mount_with_flags(dir, OpenTreeFlags::empty())
}

pub(super) fn clone_mount_with_flags(
    dir: impl AsFd,
    extra_flags: OpenTreeFlags,
) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let root = open_tree(dir, "", flags | OpenTreeFlags::AT_EMPTY_PATH | extra_flags)?;
    set_mount_attributes(
        root.as_fd(),
        MountAttributes {
            private: true,
            ..Default::default()
        },
    )?;
    Ok(root)
}

fn refuse_mounts_inside(dir: &Path, mounts: &[Mount], containing_id: u64) -> Result<(), Failure> {
    let inside = mounts.iter().find(|m| {
        m.parent == containing_id && m.mount_point != dir && m.mount_point.starts_with(dir)
    });
    match inside {
        None => Ok(()),
        Some(mount) => Err(refusal_failure(
            dir,
            format!(
                "another file system ({}) is mounted inside it at {}",
                mount.fs_type,
                mount.mount_point.display()
            ),
            "unmount that file system, or replicate it as a separate directory",
        )),
    }
}

fn format_cannot_replicate(dir: &Path) -> String {
    format!("cannot replicate {}", dir.display())
}

fn refusal_failure(dir: &Path, reason: impl Into<String>, hint: &str) -> Failure {
    Failure::new(
        FailureKind::Refused,
        format_cannot_replicate(dir),
        reason,
        hint,
    )
}

fn access_failure(dir: &Path, error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::NotFound => refusal_failure(
            dir,
            "it does not exist",
            "mount the disk that contains it or move it back; for a new replica, create it",
        ),
        io::ErrorKind::NotADirectory => refusal_failure(
            dir,
            "it or one of its parents is not a directory",
            "specify a directory",
        ),
        io::ErrorKind::InvalidInput => refusal_failure(
            dir,
            error.to_string(),
            "if the directory was moved, move it back; otherwise specify it without that link",
        ),
        _ => refusal_failure(dir, error.to_string(), "make it accessible to root"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::sys::run_in_private_mount_namespace;
    use rustix::mount::{MountFlags, mount};
    use std::fs;

    fn open_tree_at(dir: &Path) -> Result<PrivateTree, Failure> {
        PrivateTree::open(&resolve_replicated_dir(dir)?)
    }

    fn mount_tmpfs(at: &Path) {
        mount("none", at, "tmpfs", MountFlags::empty(), None).unwrap();
    }

    fn create_file_in_tree(tree: &PrivateTree, name: &str) -> rustix::io::Result<OwnedFd> {
        openat(
            tree,
            name,
            OFlags::CREATE | OFlags::WRONLY,
            Mode::from_raw_mode(0o600),
        )
    }

    #[test]
    fn private_mount_is_unaffected_by_later_overmount() {
        let temp = tempfile::tempdir().unwrap();
        run_in_private_mount_namespace(|| {
            fs::write(temp.path().join("below"), "x").unwrap();
            let tree = open_tree_at(temp.path()).unwrap();
            mount_tmpfs(temp.path());
            assert!(!temp.path().join("below").exists());
            create_file_in_tree(&tree, "new").unwrap();
            openat(&tree, "below", OFlags::RDONLY, Mode::empty()).unwrap();
        });
        assert!(temp.path().join("new").exists());
    }

    #[test]
    fn later_mounts_do_not_propagate_into_the_tree() {
        use rustix::mount::{MountPropagationFlags, mount_change};
        let temp = tempfile::tempdir().unwrap();
        run_in_private_mount_namespace(|| {
            mount_tmpfs(temp.path());
            mount_change(temp.path(), MountPropagationFlags::SHARED).unwrap();
            let dir = temp.path().join("d");
            fs::create_dir_all(dir.join("sub")).unwrap();
            let tree = open_tree_at(&dir).unwrap();
            mount_tmpfs(&dir.join("sub"));
            fs::write(dir.join("sub/above"), "x").unwrap();
            assert!(openat(&tree, "sub/above", OFlags::RDONLY, Mode::empty()).is_err());
        });
    }

    #[test]
    fn follows_links_to_the_directory() {
        testbed::require_root();
        let temp = tempfile::tempdir().unwrap();
        let real = temp.path().join("real");
        fs::create_dir(&real).unwrap();
        std::os::unix::fs::symlink("real", temp.path().join("link")).unwrap();
        let tree = open_tree_at(&temp.path().join("link")).unwrap();
        assert_eq!(tree.path(), fs::canonicalize(&real).unwrap());
    }

    /// Regression test: the application's user owned the parent directory, as on Debian, and could
    /// make root write into any empty directory.
    #[test]
    fn rejects_symlink_owned_by_another_user() {
        testbed::require_root();
        let temp = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(temp.path().join("real/data")).unwrap();
        std::os::unix::fs::symlink("real", temp.path().join("15")).unwrap();
        let dir = temp.path().join("15/data");
        open_tree_at(&dir).unwrap();
        std::os::unix::fs::lchown(temp.path().join("15"), Some(65_534), None).unwrap();
        assert!(
            open_tree_at(&dir)
                .unwrap_err()
                .to_string()
                .contains("a symbolic link that root does not own")
        );
    }

    #[test]
    fn rejects_a_file_or_missing_path() {
        let temp = tempfile::tempdir().unwrap();
        let file = temp.path().join("file");
        fs::write(&file, "").unwrap();
        for (path, reason) in [
            (&file, "not a directory"),
            (&temp.path().join("none"), "does not exist"),
        ] {
            let failure = open_tree_at(path).unwrap_err();
            assert_eq!(failure.kind, FailureKind::Refused);
            assert!(failure.reason.contains(reason), "{failure}");
        }
    }

    #[test]
    fn rejects_and_reports_a_nested_mount() {
        let temp = tempfile::tempdir().unwrap();
        run_in_private_mount_namespace(|| {
            let inside = temp.path().join("a b");
            fs::create_dir(&inside).unwrap();
            mount_tmpfs(&inside);
            let failure = open_tree_at(temp.path()).unwrap_err();
            assert_eq!(failure.kind, FailureKind::Refused);
            assert!(failure.reason.contains("a b"), "{failure}");
            open_tree_at(&inside).expect("the directory itself may be a mount point");
        });
    }
}
