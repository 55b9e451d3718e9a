//! Resolves a configured path, so that no other user can redirect what root does there.
//!
//! The application's user often owns a parent of the directory, and can replace it with a symbolic
//! link at any time. A path is therefore resolved once, and then used only through a descriptor.

use crate::os::sys::{Sys, fd_path, open_entry};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, Statx, StatxFlags, fstat, mkdirat, openat, readlinkat, statx,
};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use serde::{Deserialize, Serialize};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The kernel's limit on symbolic links in one path.
const MAX_SYMLINKS: u32 = 40;
/// The mode bits that let other users write. With an ACL, the group bits are its mask.
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// A directory, identified by a descriptor of its parent and its name there.
///
/// Unlike a descriptor of the directory itself, this reaches whatever is mounted on it at the time
/// of use, and keeps none of those mounts busy. Only [`ResolvedDir::open`] sends a request to them.
#[derive(Clone, Debug)]
pub struct ResolvedDir {
    parent: Arc<OwnedFd>,
    path: PathBuf,
}

/// Identifies an inode and the mount through which it was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountedInode {
    pub mount: u64,
    /// The major and minor number.
    pub device: (u32, u32),
    pub inode: u64,
}

impl MountedInode {
    /// Looks up `name` in `dir`, or `dir` itself if the name is empty. This uses cached attributes,
    /// because a stopped engine that is mounted there would never reply.
    pub fn look_up(dir: impl AsFd, name: impl AsRef<Path>) -> Sys<MountedInode> {
        stat_cached(dir, name.as_ref()).map(|found| MountedInode {
            mount: found.stx_mnt_id,
            device: (found.stx_dev_major, found.stx_dev_minor),
            inode: found.stx_ino,
        })
    }

    /// Returns the device as `major:minor`.
    pub fn format_device(&self) -> String {
        format!("{}:{}", self.device.0, self.device.1)
    }

    /// Compares the inodes, regardless of their mounts.
    pub fn is_same_inode(&self, other: &MountedInode) -> bool {
        (self.device, self.inode) == (other.device, other.inode)
    }
}

fn stat_cached(dir: impl AsFd, name: &Path) -> Sys<Statx> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    statx(
        dir,
        name,
        flags,
        StatxFlags::BASIC_STATS | StatxFlags::MNT_ID,
    )
}

impl ResolvedDir {
    /// Resolves `path`, even if a dead mount is on it.
    ///
    /// # Errors
    /// `InvalidInput` if it contains a symbolic link that another user owns or could have put
    /// there. Otherwise those of realpath(3).
    pub fn resolve(path: &Path) -> io::Result<ResolvedDir> {
        ResolvedDir::walk(path, false)
    }

    /// Like [`ResolvedDir::resolve`], for a mount point, which is created if it is missing.
    ///
    /// Nothing identifies a mount point, so a user could rename a foreign directory into its path.
    /// As with systemd's `CHASE_SAFE`, the parents below a user's directory must belong
    /// to that user.
    pub fn create(path: &Path) -> io::Result<ResolvedDir> {
        ResolvedDir::walk(path, true)
    }

    fn walk(path: &Path, creates: bool) -> io::Result<ResolvedDir> {
        let reverse = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect();
        let mut remaining: Vec<OsString> = reverse(&std::path::absolute(path)?);
        // `dirs` has a descriptor for each component of `path`.
        let (mut path, mut dirs) = (PathBuf::from("/"), vec![open_entry(CWD, "/")?]);
        let mut links = 0;
        while let Some(name) = remaining.pop() {
            let dir = &dirs[dirs.len() - 1];
            match name.as_bytes() {
                b"." => {}
                b"/" => path = name.into(),
                b".." => drop(path.pop()),
                _ => match readlinkat(dir, &name, Vec::new()) {
                    Ok(_) if links == MAX_SYMLINKS => return Err(Errno::LOOP.into()),
                    Ok(target) => {
                        ensure_trusted_link(&dirs, &path, &name)?;
                        links += 1;
                        remaining
                            .append(&mut reverse(OsStr::from_bytes(target.as_bytes()).as_ref()));
                    }
                    Err(Errno::NOENT) if !creates => return Err(Errno::NOENT.into()),
                    Err(err @ (Errno::INVAL | Errno::NOENT)) => {
                        let is_last = remaining.is_empty();
                        if err == Errno::NOENT {
                            create_component(dir, &name, is_last)?;
                        }
                        path.push(&name);
                        // Opening the last component would make this process one of its users. If
                        // another has become a link meanwhile, every lookup in it fails.
                        if !is_last {
                            let child = open_entry(dir, &name)?;
                            if creates {
                                ensure_same_user(dir, &child, &path)?;
                            }
                            dirs.push(child);
                        }
                    }
                    Err(err) => return Err(err.into()),
                },
            }
            dirs.truncate(path.iter().count());
        }
        let parent = Arc::new(dirs.swap_remove(path.iter().count().saturating_sub(2)));
        Ok(ResolvedDir { parent, path })
    }

    /// Resolves the path again. The result differs if a parent has been unmounted or mounted over.
    ///
    /// # Errors
    /// A parent has been renamed or replaced.
    pub fn resolve_again(&self) -> io::Result<ResolvedDir> {
        let found = ResolvedDir::resolve(&self.path).map_err(|err| match err.kind() {
            io::ErrorKind::NotFound
            | io::ErrorKind::NotADirectory
            | io::ErrorKind::InvalidInput => build_moved_error(),
            _ => err,
        })?;
        let (old, new) = (self.look_up_parent()?, found.look_up_parent()?);
        if found.path != self.path || old.mount == new.mount && old != new {
            return Err(build_moved_error());
        }
        Ok(found)
    }

    /// Returns the canonical path at the time of the resolution. It is for messages, records and
    /// comparisons with the mount table, and must not be passed to a system call.
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn name(&self) -> &OsStr {
        self.path.file_name().unwrap_or(".".as_ref())
    }

    /// Identifies the directory that is visible now.
    pub fn look_up(&self) -> Sys<MountedInode> {
        MountedInode::look_up(&self.parent, self.name())
    }

    pub fn look_up_parent(&self) -> Sys<MountedInode> {
        MountedInode::look_up(&self.parent, "")
    }

    /// Returns true if anything is mounted on the directory.
    pub fn is_mount_point(&self) -> Sys<bool> {
        Ok(self.look_up()?.mount != self.look_up_parent()?.mount)
    }

    /// Opens the directory that is visible now, for reading.
    pub fn open(&self) -> io::Result<File> {
        self.open_with(OFlags::RDONLY).map(File::from)
    }

    /// Opens the directory that is visible now with `O_PATH`, as the source or target of a mount.
    pub fn open_for_mount(&self) -> io::Result<OwnedFd> {
        self.open_with(OFlags::PATH)
    }

    fn open_with(&self, access: OFlags) -> io::Result<OwnedFd> {
        let flags = access | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(openat(&self.parent, self.name(), flags, Mode::empty())?)
    }

    /// Removes the topmost mount.
    pub fn unmount(&self, flags: UnmountFlags) -> Sys<()> {
        let path = fd_path(&self.parent).join(self.name());
        rustix::mount::unmount(path, flags | UnmountFlags::NOFOLLOW)
    }

    /// Lazily removes the topmost mount without the help of `/proc`, which another mount namespace
    /// may lack. This changes the working directory.
    pub(crate) fn enter_parent_and_detach(&self) -> Sys<()> {
        rustix::process::fchdir(&self.parent)?;
        rustix::mount::unmount(self.name(), UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
    }
}

/// Resolves `path` and opens the directory for reading. See [`ResolvedDir::resolve`].
pub fn open_configured_dir(path: &Path) -> io::Result<File> {
    ResolvedDir::resolve(path)?.open()
}

/// Returns the canonical form of `path`, or `path` itself if it cannot be resolved.
pub(crate) fn canonicalize_or_original(path: &Path) -> PathBuf {
    ResolvedDir::resolve(path).map_or_else(|_| path.to_owned(), |dir| dir.path)
}

pub(crate) fn build_moved_error() -> io::Error {
    io::Error::other("the directory or one of its parents has been moved or replaced")
}

fn is_trusted_user(uid: u32) -> bool {
    uid == 0 || uid == rustix::process::geteuid().as_raw()
}

/// Returns true if no other user can modify the open file or directory.
pub(crate) fn is_trusted(file: impl AsFd) -> Sys<bool> {
    fstat(file).map(|stat| is_trusted_user(stat.st_uid) && stat.st_mode & WRITABLE_BY_OTHERS == 0)
}

/// Returns true if no other user can put a directory of root into `dir`, or remove one.
fn protects_subdirectories(dir: &Statx) -> bool {
    let mode = u32::from(dir.stx_mode);
    is_trusted_user(dir.stx_uid) && (mode & WRITABLE_BY_OTHERS == 0 || mode & libc::S_ISVTX != 0)
}

/// Returns true if another user can change what the canonical `path` refers to.
pub(crate) fn is_movable_by_others(path: &Path) -> bool {
    let mut parents = path.ancestors().skip(1);
    parents.any(|dir| stat_cached(CWD, dir).is_ok_and(|dir| !protects_subdirectories(&dir)))
}

/// Creates `name` in `dir`, unless [`ensure_same_user`] would then refuse it.
fn create_component(dir: &OwnedFd, name: &OsStr, is_last: bool) -> Sys<()> {
    if !is_last && !is_trusted_user(fstat(dir)?.st_uid) {
        return Err(Errno::NOENT);
    }
    match mkdirat(dir, name, Mode::from_raw_mode(0o755)) {
        Err(Errno::EXIST) => Ok(()),
        other => other,
    }
}

/// Fails if `dir` belongs to another user, and `child`, which is at `path`, does not.
fn ensure_same_user(dir: &OwnedFd, child: &OwnedFd, path: &Path) -> io::Result<()> {
    let owner = fstat(dir)?.st_uid;
    if is_trusted_user(owner) || fstat(child)?.st_uid == owner {
        return Ok(());
    }
    let text = format!(
        "{} does not belong to user {owner}, who owns its parent",
        path.display()
    );
    Err(io::Error::new(io::ErrorKind::InvalidInput, text))
}

/// Checks the link `name` in the directory `path`, whose components are `dirs`. The link's owner is
/// not sufficient, because a user can move one of root's links to where it leads elsewhere.
fn ensure_trusted_link(dirs: &[OwnedFd], path: &Path, name: &OsStr) -> io::Result<()> {
    let refuse = |reason: String| {
        let text = format!("{} is a symbolic link {reason}", path.join(name).display());
        Err(io::Error::new(io::ErrorKind::InvalidInput, text))
    };
    if !is_trusted_user(stat_cached(&dirs[dirs.len() - 1], name.as_ref())?.stx_uid) {
        return refuse("that root does not own".into());
    }
    for (dir, ancestor) in dirs.iter().rev().zip(path.ancestors()) {
        // Other users can move a link into a sticky directory.
        if !protects_subdirectories(&stat_cached(dir, "".as_ref())?)
            || ancestor == path && !is_trusted(dir)?
        {
            return refuse(format!(
                "below {}, which other users can modify",
                ancestor.display()
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};

    /// Returns a directory with `app/data` and `canary/data`. Its mode does not depend
    /// on the umask.
    fn create_tree() -> tempfile::TempDir {
        let temp = tempfile::tempdir().unwrap();
        fs::set_permissions(&temp, PermissionsExt::from_mode(0o755)).unwrap();
        for name in ["app/data", "canary/data"] {
            ResolvedDir::create(&temp.path().join(name)).unwrap();
        }
        temp
    }

    #[test]
    fn trusted_links_resolve_as_in_the_kernel() {
        let temp = create_tree();
        let at = |name: &str| temp.path().join(name);
        symlink("./app/data", at("relative")).unwrap();
        symlink(at("relative"), at("app/absolute")).unwrap();
        symlink("loop", at("loop")).unwrap();
        for name in [
            "/",
            "/..",
            "relative",
            "relative/..",
            "app/absolute/../data/",
            "loop",
            "none",
        ] {
            let found = ResolvedDir::resolve(&at(name)).inspect(|dir| {
                assert_eq!(dir.look_up(), MountedInode::look_up(CWD, dir.path()));
            });
            assert_eq!(
                found.map(|dir| dir.path).map_err(|err| err.kind()),
                at(name).canonicalize().map_err(|err| err.kind())
            );
        }
    }

    #[test]
    fn link_that_another_user_could_have_moved_is_refused() {
        let temp = create_tree();
        let at = |name: &str| temp.path().join(name);
        for link in ["app/link", "app/data/link"] {
            symlink(at("canary"), at(link)).unwrap();
        }
        for (mode, expected) in [
            (0o755, [true; 2]),
            (0o775, [false; 2]),
            (0o1777, [false, true]),
        ] {
            fs::set_permissions(at("app"), PermissionsExt::from_mode(mode)).unwrap();
            let found =
                ["app/link", "app/data/link"].map(|link| ResolvedDir::resolve(&at(link)).is_ok());
            assert_eq!(found, expected, "{mode:o}");
        }
    }

    #[test]
    fn later_changes_of_the_path_do_not_redirect_it() {
        let temp = create_tree();
        let at = |name: &str| temp.path().join(name);
        let dir = ResolvedDir::resolve(&at("app/data")).unwrap();
        let original = dir.look_up();
        fs::rename(at("app"), at("old")).unwrap();
        fs::rename(at("canary"), at("app")).unwrap();
        assert_eq!(MountedInode::look_up(dir.open().unwrap(), ""), original);
        assert!(dir.resolve_again().is_err());
        fs::remove_dir(at("old/data")).unwrap();
        symlink(at("app/data"), at("old/data")).unwrap();
        assert!(dir.open().is_err() && dir.open_for_mount().is_err());
    }
}
