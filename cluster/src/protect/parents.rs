//! Reads and creates the directories above the replicated ones. They are not replicated, but decide
//! who can reach the data. The application may own them, so only root's links are followed.

use cluster_api::protect::{DirectoryAccess, DirectoryAccessMap};
use cluster_config::lookup::none_if_missing;
use fsrepl::apply::list_xattr_names;
use fsrepl::os::resolved_dir::{ResolvedDir, open_configured_dir};
use fsrepl::os::sys::{chmod, fd_path, remove_xattr};
use rustix::fs::{Mode, mkdirat};
use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

fn open_without_links(path: &Path) -> io::Result<File> {
    let dir = ResolvedDir::resolve(path)?;
    if dir.path() != path {
        let text = format!("{} leads through a symbolic link", path.display());
        return Err(io::Error::other(text));
    }
    dir.open()
}

fn list_acls(dir: &File) -> io::Result<Vec<CString>> {
    let mut names = list_xattr_names(dir.as_fd())?;
    names.retain(|name| name.to_bytes().starts_with(b"system.posix_acl_"));
    Ok(names)
}

/// Returns those of `directories` and their parents that exist.
pub fn read_access(directories: &[PathBuf]) -> io::Result<DirectoryAccessMap> {
    let mut found = DirectoryAccessMap::new();
    for path in directories.iter().flat_map(|path| path.ancestors()) {
        if let Some(dir) = none_if_missing(open_without_links(path))? {
            found.insert(path.to_owned(), describe_access(&dir)?);
        }
    }
    Ok(found)
}

/// Returns the access to the directory `path`, or `None` if it is missing.
pub fn find_access(path: &Path) -> io::Result<Option<DirectoryAccess>> {
    let dir = none_if_missing(open_configured_dir(path))?;
    dir.as_ref().map(describe_access).transpose()
}

fn describe_access(dir: &File) -> io::Result<DirectoryAccess> {
    let stat = dir.metadata()?;
    Ok(DirectoryAccess {
        uid: stat.uid(),
        gid: stat.gid(),
        mode: stat.mode() & 0o7777,
        has_acl: !list_acls(dir)?.is_empty(),
    })
}

/// Creates a directory without an ACL. Fails if it exists, because no plan has examined it then.
pub fn create_directory(path: &Path, access: &DirectoryAccess) -> io::Result<()> {
    let parts = path.parent().zip(path.file_name());
    let (parent, name) = parts.ok_or(io::ErrorKind::InvalidInput)?;
    let parent = ResolvedDir::resolve(parent)?;
    mkdirat(parent.open()?, name, Mode::RWXU)?;
    let dir = open_without_links(&parent.path().join(name))?;
    // The owner of a parent may have renamed another user's directory to this path.
    if fs::read_dir(fd_path(&dir))?.next().is_some() {
        return Err(io::ErrorKind::DirectoryNotEmpty.into());
    }
    for inherited in list_acls(&dir)? {
        remove_xattr(dir.as_fd(), &inherited)?;
    }
    fchown(&dir, Some(access.uid), Some(access.gid))?;
    chmod(dir.as_fd(), access.mode)?;
    dir.sync_all()
}
