//! A directory outside the replicated tree for files that have no name in it.
//!
//! On the primary, a link here keeps an open, unlinked file alive when descriptors are scarce. On
//! the secondary it is the staging directory, where a file is filled before it gets its name.

use crate::id::ObjectId;
use crate::objects::trees::remove_tree;
use crate::os::sys::{self, Sys};
use parking_lot::RwLock;
use rustc_hash::FxHashSet;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Dir, Mode, OFlags, linkat, mkdirat, openat, renameat, statat, unlinkat};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

const DIRECTORY: &str = "unnamed";

/// The directory that holds links to files without a name in the replicated tree. Dropping the
/// value removes the links.
#[derive(Default)]
pub struct Unnamed {
    dir: OnceLock<OwnedFd>,
    linked: RwLock<FxHashSet<u64>>,
    has_links: AtomicBool,
}

impl Unnamed {
    /// Creates or opens the directory inside the metadata directory, and removes anything that a
    /// killed engine left there.
    pub fn initialize(&self, meta_dir: impl AsFd) -> Sys<()> {
        match mkdirat(&meta_dir, DIRECTORY, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(mkdir_err) => return Err(mkdir_err),
        }
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let dir = openat(&meta_dir, DIRECTORY, flags, Mode::empty())?;
        remove_all_entries(&dir)?;
        // A file that is filled here before it gets its name must have only the ACL and flags that
        // the primary sends, but this directory may have inherited some from the root of the tree.
        let remove_acl = || sys::remove_xattr(dir.as_fd(), c"system.posix_acl_default");
        match crate::os::reserve::retry_with_reserve(&meta_dir, remove_acl) {
            Ok(()) | Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::ROFS) => {}
            Err(err) => return Err(err),
        }
        crate::os::inode_flags::set_flags(dir.as_fd(), 0);
        // A second call opens the same directory, so the first descriptor is kept.
        let _ = self.dir.set(dir);
        Ok(())
    }

    /// Empties the directory so that a secondary can fill new files in it before they get their
    /// names. Returns the directory, or `None` before [`Unnamed::initialize`]. `on_removal`
    /// receives the ID and inode number of each removed file that has no other name.
    pub fn clear_and_get_staging_dir(
        &self,
        on_removal: impl Fn(ObjectId, u64),
    ) -> Sys<Option<BorrowedFd<'_>>> {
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
        remove_all_entries(dir)?;
        Ok(Some(dir.as_fd()))
    }

    /// Moves `name` out of `parent` and removes it recursively in the background.
    pub fn remove_in_background(&self, parent: impl AsFd, name: &CStr) -> Sys<()> {
        let dir = self.dir.get().ok_or(Errno::NOTEMPTY)?;
        let inode = statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)?.st_ino;
        let moved_name = CString::new(format!("left-{inode}"))
            .expect("a generated name should contain no NUL byte");
        renameat(parent, name, dir, &*moved_name)?;
        let dir = rustix::io::dup(dir)?;
        // If the thread cannot start or the removal fails, the next engine start cleans up.
        let work = move || remove_tree(&dir, &moved_name, &AtomicBool::new(false));
        drop(
            std::thread::Builder::new()
                .name("leftovers".into())
                .spawn(work),
        );
        Ok(())
    }

    /// Links the file behind `pin` into the directory. Returns false before
    /// [`Unnamed::initialize`].
    pub fn add_link(&self, id: ObjectId, pin: impl AsFd) -> Sys<bool> {
        let Some(dir) = self.dir.get() else {
            return Ok(false);
        };
        linkat(pin, c"", dir, link_name(id), AtFlags::EMPTY_PATH)?;
        self.register(id);
        Ok(true)
    }

    /// Records that `id` has no name. Without a link, its inode is not kept alive.
    pub fn register(&self, id: ObjectId) {
        let mut linked = self.linked.write();
        linked.insert(id.0);
        self.has_links.store(true, Ordering::Release);
    }

    /// Returns true if the object was linked or registered.
    pub fn contains(&self, id: ObjectId) -> bool {
        self.has_links.load(Ordering::Acquire) && self.linked.read().contains(&id.0)
    }

    /// Removes the object's link. Returns false if it had none.
    pub fn remove_link(&self, id: ObjectId) -> bool {
        if !self.has_links.load(Ordering::Acquire) {
            return false;
        }
        let mut linked = self.linked.write();
        if !linked.remove(&id.0) {
            return false;
        }
        self.has_links.store(!linked.is_empty(), Ordering::Release);
        drop(linked);
        if let Some(dir) = self.dir.get()
            && let Err(err) = unlinkat(dir, link_name(id), AtFlags::empty())
            && err != Errno::NOENT
        {
            tracing::warn!(
                object_id = %id,
                %err,
                "failed to remove a deleted file's temporary hard link from .understudy; its \
                 space will be freed when the replication engine next starts"
            );
        }
        true
    }
}

impl Drop for Unnamed {
    fn drop(&mut self) {
        if let Some(dir) = self.dir.get() {
            // Anything that cannot be removed now is removed at the next start.
            let _ = remove_all_entries(dir);
        }
    }
}

fn link_name(id: ObjectId) -> String {
    format!("{:016x}", id.0)
}

fn remove_all_entries(dir: &OwnedFd) -> Sys<()> {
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
    fn hard_link_keeps_deleted_file_until_removal_or_restart() {
        let temp = tempfile::tempdir().unwrap();
        let meta_dir = File::open(temp.path()).unwrap();
        let unnamed = Unnamed::default();
        let path = temp.path().join("file");
        fs::write(&path, "content").unwrap();
        let pin = File::open(&path).unwrap();
        assert_eq!(
            unnamed.add_link(ObjectId(7), &pin),
            Ok(false),
            "not initialized yet"
        );
        unnamed.initialize(&meta_dir).unwrap();
        assert_eq!(unnamed.add_link(ObjectId(7), &pin), Ok(true));
        let inside = temp.path().join(DIRECTORY).join(link_name(ObjectId(7)));
        assert!(unnamed.contains(ObjectId(7)) && inside.exists());
        assert!(
            unnamed.remove_link(ObjectId(7))
                && !unnamed.remove_link(ObjectId(7))
                && !inside.exists()
        );
        assert_eq!(unnamed.add_link(ObjectId(8), &pin), Ok(true));
        let after_a_crash = Unnamed::default();
        after_a_crash.initialize(&meta_dir).unwrap();
        assert_eq!(
            fs::read_dir(temp.path().join(DIRECTORY)).unwrap().count(),
            0
        );
    }
}
