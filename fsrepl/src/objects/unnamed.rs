//! A directory outside the tree for files that have no name in it.
//!
//! On the primary, a link here keeps an open file without a name alive when descriptors are short.
//! On the secondary it is the staging directory, where a file is filled before it gets its name.

use crate::id::ObjectId;
use crate::objects::trees::remove_tree;
use crate::sys::{self, Sys};
use parking_lot::RwLock;
use rustc_hash::FxHashSet;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Dir, Mode, OFlags, linkat, mkdirat, openat, renameat, statat, unlinkat};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

const DIRECTORY: &str = "unnamed";

/// The names, if this node has a place for them. Removing the value removes them.
#[derive(Default)]
pub struct Unnamed {
    dir: OnceLock<OwnedFd>,
    kept: RwLock<FxHashSet<u64>>,
    any: AtomicBool,
}

impl Unnamed {
    /// From now on there is a place, inside the hidden directory; what a killed engine left there goes.
    pub fn settle(&self, hidden: impl AsFd) -> Sys<()> {
        match mkdirat(&hidden, DIRECTORY, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(why) => return Err(why),
        }
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let dir = openat(&hidden, DIRECTORY, flags, Mode::empty())?;
        clear(&dir)?;
        // A staged file must get only the ACL and flags that the primary sends, but this directory
        // may have inherited some from the root of the tree.
        match sys::remove_xattr(dir.as_fd(), c"system.posix_acl_default") {
            Ok(()) | Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::ROFS) => {}
            Err(err) => return Err(err),
        }
        super::flags::change(dir.as_fd(), 0);
        // Set once only: a second place would be the same.
        let _ = self.dir.set(dir);
        Ok(())
    }

    /// Empties the directory on a secondary and returns it; `None` before [`Unnamed::settle`].
    /// `on_removal` gets the ID and inode number of each staged file that has no other name.
    pub fn emptied(&self, on_removal: impl Fn(ObjectId, u64)) -> Sys<Option<BorrowedFd<'_>>> {
        let Some(dir) = self.dir.get() else {
            return Ok(None);
        };
        for entry in Dir::read_from(dir)? {
            let entry = entry?;
            if let Ok(id) = u64::from_str_radix(&entry.file_name().to_string_lossy(), 16) {
                let stat = statat(dir, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)?;
                if stat.st_nlink == 1 {
                    on_removal(ObjectId(id), stat.st_ino);
                }
            }
        }
        clear(dir)?;
        Ok(Some(dir.as_fd()))
    }

    /// Takes what `name` in `parent` is out of the tree, and removes it with everything below it meanwhile.
    pub fn swallow(&self, parent: impl AsFd, name: &CStr) -> Sys<()> {
        let dir = self.dir.get().ok_or(Errno::NOTEMPTY)?;
        let inode = statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)?.st_ino;
        let swallowed = CString::new(format!("left-{inode}")).expect("no NUL in it");
        renameat(parent, name, dir, &*swallowed)?;
        let dir = rustix::io::dup(dir)?;
        // Without a thread, or where it fails, it goes at the next start.
        let work = move || remove_tree(&dir, &swallowed, &AtomicBool::new(false));
        drop(
            std::thread::Builder::new()
                .name("leftovers".into())
                .spawn(work),
        );
        Ok(())
    }

    /// Gives the file behind `pin` a name; false without a place.
    pub fn keep(&self, id: ObjectId, pin: impl AsFd) -> Sys<bool> {
        let Some(dir) = self.dir.get() else {
            return Ok(false);
        };
        linkat(pin, c"", dir, name(id), AtFlags::EMPTY_PATH)?;
        self.any.store(true, Ordering::Release);
        self.kept.write().insert(id.0);
        Ok(true)
    }

    /// Whether the object is kept here.
    pub fn has(&self, id: ObjectId) -> bool {
        self.any.load(Ordering::Acquire) && self.kept.read().contains(&id.0)
    }

    /// Lets the file go; false if it was not kept here.
    pub fn forget(&self, id: ObjectId) -> bool {
        if !self.any.load(Ordering::Acquire) {
            return false;
        }
        let mut kept = self.kept.write();
        if !kept.remove(&id.0) {
            return false;
        }
        self.any.store(!kept.is_empty(), Ordering::Release);
        drop(kept);
        if let Some(dir) = self.dir.get()
            && let Err(why) = unlinkat(dir, name(id), AtFlags::empty())
        {
            tracing::warn!(%id, %why, "a removed file keeps its room until the next start");
        }
        true
    }
}

impl Drop for Unnamed {
    fn drop(&mut self) {
        if let Some(dir) = self.dir.get() {
            // What cannot be removed goes at the next start.
            let _ = clear(dir);
        }
    }
}

fn name(id: ObjectId) -> String {
    format!("{:016x}", id.0)
}

fn clear(dir: &OwnedFd) -> Sys<()> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
            remove_tree(dir, entry.file_name(), &AtomicBool::new(false))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, File};

    #[test]
    fn a_kept_file_lives_until_it_is_forgotten() {
        let temp = tempfile::tempdir().unwrap();
        let hidden = File::open(temp.path()).unwrap();
        let unnamed = Unnamed::default();
        let path = temp.path().join("file");
        fs::write(&path, "content").unwrap();
        let pin = File::open(&path).unwrap();
        assert_eq!(unnamed.keep(ObjectId(7), &pin), Ok(false), "no place yet");
        unnamed.settle(&hidden).unwrap();
        assert_eq!(unnamed.keep(ObjectId(7), &pin), Ok(true));
        let inside = temp.path().join(DIRECTORY).join(name(ObjectId(7)));
        assert!(unnamed.has(ObjectId(7)) && inside.exists());
        assert!(unnamed.forget(ObjectId(7)) && !unnamed.forget(ObjectId(7)) && !inside.exists());
        assert_eq!(unnamed.keep(ObjectId(8), &pin), Ok(true));
        let after_a_crash = Unnamed::default();
        after_a_crash.settle(&hidden).unwrap();
        assert_eq!(
            fs::read_dir(temp.path().join(DIRECTORY)).unwrap().count(),
            0
        );
    }
}
