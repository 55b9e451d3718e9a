//! Finds the files that would stop a rewind halfway.

use super::compare::Difference;
use crate::restore::files::{add_path_to_error, open_parent};
use fsrepl::objects::trees::open_file_or_dir;
use fsrepl::os::inode_flags::{LOCKING, get_flags};
use fsrepl::os::sys::to_cstring;
use rustix::fd::AsFd;
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;

impl Difference<'_> {
    /// Fails if an object that the rewind may change is immutable or append-only. Neither version
    /// could then be applied completely.
    pub fn require_unlocked(&self) -> io::Result<()> {
        let mut changed = BTreeSet::new();
        for (path, _) in &self.names {
            changed.insert(path.as_path());
            changed.extend(path.parent());
        }
        changed.extend(self.directories.iter().map(|(path, _)| &**path));
        changed.extend(self.files.values().filter_map(|file| file.path.as_deref()));

        let root = File::from(self.trees.original.backing_dir().try_clone_to_owned()?);
        changed
            .into_iter()
            .try_for_each(|path| require_unlocked(&root, path))
    }
}

fn require_unlocked(root: &File, path: &Path) -> io::Result<()> {
    let read_flags = || -> io::Result<Option<u32>> {
        if path.file_name().is_none() {
            return Ok(get_flags(root));
        }
        let (dir, name) = open_parent(root, path)?;
        Ok(open_file_or_dir(dir.as_fd(), &to_cstring(name)?)?.and_then(get_flags))
    };

    match read_flags() {
        Ok(Some(flags)) if flags & LOCKING != 0 => Err(io::Error::other(format!(
            "{} is immutable or append-only; run `chattr -ia` on it first",
            Path::new(".").join(path).display()
        ))),
        Ok(_) => Ok(()),
        // Only the rewound version has the path. A parent may now be another kind of object.
        Err(err) => match Errno::from_io_error(&err) {
            Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(()),
            _ => Err(add_path_to_error("inspect", path)(err)),
        },
    }
}
