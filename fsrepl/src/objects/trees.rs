//! Helpers for locating, listing and recursively removing directories.

use super::Kind;
use crate::inode_flags::{self, retry_with_immutable_and_append_cleared};
use crate::sys::Sys;
use rustix::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const DIRECTORY: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

/// Opens the directory `name` in `dir` without following symlinks.
pub fn open_directory(dir: impl AsFd, name: &CStr) -> Sys<OwnedFd> {
    rustix::fs::openat(dir, name, DIRECTORY, Mode::empty())
}

/// Returns the parent directory of `dir` and the name of `dir` in it. The path in `/proc/self/fd`
/// is only a hint, and is confirmed by comparing inode numbers.
pub fn find_parent_and_name(dir: impl AsFd) -> Sys<(OwnedFd, CString)> {
    let dir = dir.as_fd();
    let inode = rustix::fs::fstat(dir)?.st_ino;
    let parent = open_directory(dir, c"..")?;
    let is_same_inode = |name: &CStr| {
        rustix::fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|stat| stat.st_ino == inode)
    };
    let path = std::fs::read_link(format!("/proc/self/fd/{}", dir.as_raw_fd())).unwrap_or_default();
    let hint = path
        .file_name()
        .and_then(|name| CString::new(name.as_bytes()).ok());
    if let Some(name) = hint.filter(|name| is_same_inode(name)) {
        return Ok((parent, name));
    }
    let mut name = None;
    for entry in rustix::fs::Dir::read_from(&parent)? {
        let entry = entry?;
        if entry.ino() == inode && is_same_inode(entry.file_name()) {
            name = Some(entry.file_name().to_owned());
        }
    }
    name.map(|name| (parent, name)).ok_or(Errno::NOENT)
}

/// Returns all names in a directory except `.` and `..`.
pub fn list_names(dir: impl AsFd) -> Sys<Vec<CString>> {
    let reopened = open_directory(dir, c".")?;
    let mut names = Vec::new();
    for entry in rustix::fs::Dir::new(reopened)? {
        let entry = entry?;
        let name = entry.file_name();
        if name != c"." && name != c".." {
            names.push(name.to_owned());
        }
    }
    Ok(names)
}

/// Calls `visit` with the parent directory, name and relative path of every entry. `visit` returns
/// true if the entry is a directory to descend into.
pub fn walk_tree(
    tree: BorrowedFd<'_>,
    mut visit: impl FnMut(BorrowedFd<'_>, &CStr, &Path) -> Sys<bool>,
) -> io::Result<()> {
    let mut open = vec![(Rc::new(rustix::io::dup(tree)?), PathBuf::new())];
    let mut pending: Vec<(Rc<OwnedFd>, CString, PathBuf)> = Vec::new();
    loop {
        if let Some((dir, path)) = open.pop() {
            for name in list_names((*dir).as_fd())? {
                let path = path.join(OsStr::from_bytes(name.as_bytes()));
                pending.push((dir.clone(), name, path));
            }
        }
        let Some((dir, name, path)) = pending.pop() else {
            return Ok(());
        };
        if visit((*dir).as_fd(), &name, &path)? {
            open.push((Rc::new(open_directory((*dir).as_fd(), &name)?), path));
        }
    }
}

/// Removes `name` and everything below it. Returns early, with success, if `stop` is set. The walk
/// is iterative, because a deep tree could overflow the stack.
pub fn remove_tree(parent: &OwnedFd, name: &CStr, stop: &AtomicBool) -> Sys<()> {
    let mut stack = vec![(Rc::new(rustix::io::dup(parent)?), name.to_owned())];
    while let Some((dir, name)) = stack.last() {
        if stop.load(Relaxed) {
            return Ok(());
        }
        let dir: &OwnedFd = dir;
        let is_directory = match force_unlink(dir, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => false,
            Err(Errno::ISDIR) => true,
            Err(err) => return Err(err),
        };
        if is_directory {
            match force_unlink(dir, name, AtFlags::REMOVEDIR) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(Errno::NOTEMPTY | Errno::EXIST) => {
                    let inner = Rc::new(open_directory(dir, name)?);
                    // The directory is removed with its content, so its flags are not restored.
                    inode_flags::set_flags(
                        inner.as_fd(),
                        inode_flags::get_flags(inner.as_fd()).unwrap_or(0) & !inode_flags::LOCKING,
                    );
                    for child in list_names(&inner)? {
                        stack.push((inner.clone(), child));
                    }
                    continue;
                }
                Err(Errno::NOTDIR) => continue,
                Err(err) => return Err(err),
            }
        }
        stack.pop();
    }
    Ok(())
}

fn force_unlink(dir: &OwnedFd, name: &CStr, flags: AtFlags) -> Sys<()> {
    crate::faults::inject_disk_fault_at("remove")?;
    match rustix::fs::unlinkat(dir, name, flags) {
        Err(Errno::PERM) => {
            let object = open_file_or_dir(dir.as_fd(), name)?;
            let fds: Vec<BorrowedFd<'_>> = object.iter().map(AsFd::as_fd).collect();
            retry_with_immutable_and_append_cleared(&fds, || rustix::fs::unlinkat(dir, name, flags))
        }
        other => other,
    }
}

/// Opens `name` if it can have inode flags, that is, if it is a regular file or a directory.
/// Returns `None` for other types.
pub fn open_file_or_dir(dir: BorrowedFd<'_>, name: &CStr) -> Sys<Option<OwnedFd>> {
    let mode = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode;
    if !matches!(Kind::from_mode(mode), Kind::File | Kind::Directory) {
        return Ok(None);
    }
    let open_flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    rustix::fs::openat(dir, name, open_flags, Mode::empty()).map(Some)
}
