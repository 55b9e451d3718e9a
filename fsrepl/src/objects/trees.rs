//! Helpers for locating, listing, measuring and recursively removing directories.

use super::Kind;
use super::cursor::DirCursor;
use crate::os::inode_flags::{self, retry_with_immutable_and_append_cleared};
use crate::os::sys::{Sys, fd_path, is_media_error, stat_if_present};
use rustc_hash::FxHashSet;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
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
    let path = std::fs::read_link(fd_path(&dir)).unwrap_or_default();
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

/// Fails if a listing of `dir` omits entries because of damage.
///
/// In a directory of several blocks that has no index, ext4 silently skips a block that it cannot
/// locate or whose checksum is wrong. The lookup of a new name reads all blocks, and reports that.
pub fn ensure_listable(dir: impl AsFd) -> Sys<()> {
    const INDEX_FLAG: u32 = 0x1000;
    let stat = rustix::fs::fstat(&dir)?;
    if stat.st_size as u64 > stat.st_blksize as u64
        && rustix::fs::fstatfs(&dir)?.f_type == libc::EXT4_SUPER_MAGIC
        && rustix::fs::ioctl_getflags(&dir)?.bits() & INDEX_FLAG == 0
        && let Err(err) = stat_if_present(&dir, uuid::Uuid::new_v4().to_string())
        && is_media_error(&err.into())
    {
        return Err(err);
    }
    Ok(())
}

/// Returns all names in a directory except `.` and `..`.
pub fn list_names(dir: impl AsFd) -> Sys<Vec<CString>> {
    let reopened = open_directory(dir, c".")?;
    ensure_listable(&reopened)?;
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

/// A step of a [`TreeWalk`].
pub enum WalkStep {
    /// The name of an entry in the current directory.
    Entry(CString),
    /// A subdirectory whose entries have all been visited.
    Left(OwnedFd),
}

/// A depth-first walk without recursion. It holds a bounded number of descriptors, one path, and
/// the unvisited names of the directories on that path.
pub struct TreeWalk {
    cursor: DirCursor,
    unvisited: Vec<Vec<CString>>,
    path: PathBuf,
    /// True if `path` refers to an entry of the current directory, and not to that directory.
    is_at_entry: bool,
}

impl TreeWalk {
    pub fn new(tree: BorrowedFd<'_>) -> Sys<TreeWalk> {
        Ok(TreeWalk {
            cursor: DirCursor::new(tree)?,
            unvisited: vec![list_names(tree)?],
            path: PathBuf::new(),
            is_at_entry: false,
        })
    }

    /// Returns the position of the directory that contains the object of the last step.
    pub fn cursor(&self) -> &DirCursor {
        &self.cursor
    }

    /// Returns the relative path of the object of the last step.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the next step, or `None` at the end. Fails like [`DirCursor::ascend`].
    pub fn advance(&mut self) -> Sys<Option<WalkStep>> {
        if std::mem::replace(&mut self.is_at_entry, true) {
            self.path.pop();
        }
        if let Some(name) = self.unvisited.last_mut().and_then(Vec::pop) {
            self.path.push(OsStr::from_bytes(name.as_bytes()));
            return Ok(Some(WalkStep::Entry(name)));
        }
        self.unvisited.pop();
        if self.unvisited.is_empty() {
            return Ok(None);
        }
        Ok(Some(WalkStep::Left(self.cursor.ascend()?)))
    }

    /// Continues with the entries of `dir`, which is the entry of the last step.
    pub fn enter(&mut self, dir: OwnedFd) -> Sys<()> {
        self.unvisited.push(list_names(&dir)?);
        self.is_at_entry = false;
        self.cursor.descend(dir)
    }
}

/// Returns the bytes that are allocated to the entries below the directory `tree`, without those
/// for whose relative path `is_skipped` is true. An error ends the walk,
/// so the result is a lower bound.
pub fn measure_tree_usage(tree: impl AsFd, is_skipped: impl Fn(&Path) -> bool) -> u64 {
    let (mut bytes, mut linked) = (0_u64, FxHashSet::default());
    let _ = walk_tree(tree.as_fd(), |dir, name, path| {
        if is_skipped(path) {
            return Ok(false);
        }
        let stat = match rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => return Ok(false),
            other => other?,
        };
        let is_directory = Kind::from_mode(stat.st_mode) == Kind::Directory;
        if is_directory || stat.st_nlink == 1 || linked.insert(stat.st_ino) {
            bytes = bytes.saturating_add(stat.st_blocks as u64 * 512);
        }
        Ok(is_directory)
    });
    bytes
}

/// Calls `visit` with the parent directory, name and relative path of every entry. `visit` returns
/// true if the entry is a directory to descend into.
pub fn walk_tree(
    tree: BorrowedFd<'_>,
    mut visit: impl FnMut(BorrowedFd<'_>, &CStr, &Path) -> Sys<bool>,
) -> io::Result<()> {
    let mut walk = TreeWalk::new(tree)?;
    while let Some(step) = walk.advance()? {
        if let WalkStep::Entry(name) = step
            && visit(walk.cursor.dir(), &name, &walk.path)?
        {
            walk.enter(open_directory(walk.cursor.dir(), &name)?)?;
        }
    }
    Ok(())
}

/// Removes `name` and everything below it. Returns early, with success, if `stop` is set. The walk
/// is iterative, because a deep tree could overflow the stack.
pub fn remove_tree(parent: &OwnedFd, name: &CStr, stop: &AtomicBool) -> Sys<()> {
    let mut cursor = DirCursor::new(parent)?;
    let mut stack = vec![(0, name.to_owned())];
    while let Some((depth, name)) = stack.last() {
        if stop.load(Relaxed) {
            return Ok(());
        }
        if cursor.depth() > *depth {
            cursor.ascend()?;
        }
        let dir = cursor.dir();
        let is_directory = match force_unlink(dir, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => false,
            Err(Errno::ISDIR) => true,
            Err(err) => return Err(err),
        };
        if is_directory {
            match force_unlink(dir, name, AtFlags::REMOVEDIR) {
                Ok(()) | Err(Errno::NOENT) => {}
                Err(Errno::NOTEMPTY | Errno::EXIST) => {
                    let inner = open_directory(dir, name)?;
                    // The directory is removed with its content, so its flags are not restored.
                    inode_flags::set_flags(
                        inner.as_fd(),
                        inode_flags::get_flags(inner.as_fd()).unwrap_or(0) & !inode_flags::LOCKING,
                    );
                    cursor.descend(inner)?;
                    for child in list_names(cursor.dir())? {
                        stack.push((cursor.depth(), child));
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

fn force_unlink(dir: BorrowedFd<'_>, name: &CStr, flags: AtFlags) -> Sys<()> {
    crate::faults::inject_disk_fault_at("remove")?;
    match rustix::fs::unlinkat(dir, name, flags) {
        Err(Errno::PERM) => {
            let object = open_file_or_dir(dir, name)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_counts_neither_holes_nor_further_links_nor_skipped_entries() {
        let tree = tempfile::tempdir().unwrap();
        let path = |name| tree.path().join(name);
        for name in ["file", "skipped"] {
            std::fs::write(path(name), vec![1; 1 << 20]).unwrap();
        }
        std::fs::hard_link(path("file"), path("link")).unwrap();
        std::fs::File::create(path("sparse"))
            .unwrap()
            .set_len(1 << 30)
            .unwrap();
        let bytes = measure_tree_usage(std::fs::File::open(tree.path()).unwrap(), |path| {
            path == Path::new("skipped")
        });
        assert_eq!(bytes >> 20, 1);
    }
}
