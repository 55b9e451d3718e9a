//! Moves through trees of any depth with a bounded number of descriptors.

use crate::limits::WALK_OPEN_DIRECTORIES;
use crate::os::sys::Sys;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{Mode, OFlags, fstat, openat};
use rustix::io::{Errno, fcntl_dupfd_cloexec};

/// Returns the device and the inode number of an object.
pub fn identify(object: impl AsFd) -> Sys<(u64, u64)> {
    fstat(object).map(|stat| (stat.st_dev, stat.st_ino))
}

enum Ancestor {
    Open(OwnedFd),
    /// The device and the inode number of a directory that is reopened as `..` of its child.
    Closed((u64, u64)),
}

/// A position in a tree. It holds a bounded number of descriptors, regardless of its depth.
pub struct DirCursor {
    current: OwnedFd,
    ancestors: Vec<Ancestor>,
}

impl DirCursor {
    pub fn new(root: impl AsFd) -> Sys<DirCursor> {
        Ok(DirCursor {
            current: fcntl_dupfd_cloexec(root, 0)?,
            ancestors: Vec::new(),
        })
    }

    pub fn dir(&self) -> BorrowedFd<'_> {
        self.current.as_fd()
    }

    /// Returns the number of levels below the root.
    pub fn depth(&self) -> usize {
        self.ancestors.len()
    }

    /// Moves to `child`, which is a subdirectory of the current directory.
    pub fn descend(&mut self, child: OwnedFd) -> Sys<()> {
        let is_deep = self.depth() >= WALK_OPEN_DIRECTORIES;
        let identity = is_deep.then(|| identify(&self.current)).transpose()?;
        let parent = std::mem::replace(&mut self.current, child);
        self.ancestors
            .push(identity.map_or(Ancestor::Open(parent), Ancestor::Closed));
        Ok(())
    }

    /// Moves to the parent, and returns the directory that was left.
    ///
    /// # Errors
    /// `ENOENT` if the parent cannot be reopened because the current directory was moved. Its new
    /// parent may be outside the tree. The cursor must not be used after an error.
    pub fn ascend(&mut self) -> Sys<OwnedFd> {
        let parent = match self.ancestors.pop().ok_or(Errno::INVAL)? {
            Ancestor::Open(parent) => parent,
            Ancestor::Closed(identity) => {
                let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
                let parent = openat(&self.current, c"..", flags, Mode::empty())?;
                if identify(&parent)? != identity {
                    return Err(Errno::NOENT);
                }
                parent
            }
        };
        Ok(std::mem::replace(&mut self.current, parent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::trees::open_directory;
    use std::fs::{self, File};

    #[test]
    fn cursor_does_not_follow_a_moved_directory_out_of_the_tree() {
        let temp = tempfile::tempdir().unwrap();
        let depth = WALK_OPEN_DIRECTORIES + 2;
        let path = temp.path().join("d/".repeat(depth));
        fs::create_dir_all(&path).unwrap();
        let mut cursor = DirCursor::new(File::open(temp.path()).unwrap()).unwrap();
        for _ in 0..depth {
            cursor
                .descend(open_directory(cursor.dir(), c"d").unwrap())
                .unwrap();
        }
        fs::rename(path.parent().unwrap(), temp.path().join("moved")).unwrap();
        cursor.ascend().unwrap();
        assert_eq!(cursor.ascend().unwrap_err(), Errno::NOENT);
    }
}
