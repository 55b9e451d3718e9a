//! The system calls that change a replica. Each is a method of a value that only a hook returns
//! ([`super::copy_before_write`], [`super::point_hooks`]), so a change without its hook does not
//! compile. `fsrepl/clippy.toml` keeps the code that applies operations from bypassing them.

use super::attributes::{chown, replace_xattr, update_owner_and_mode, update_xattrs};
use super::{Kind, Objects, OpenObject, set_mtime};
use crate::id::Timestamp;
use crate::op::Bytes;
use crate::os::inode_flags;
use crate::os::sys::{self, Sys};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, RenameFlags, Stat, Timestamps};
use std::ffi::{CStr, CString};

/// An object whose attributes may change.
#[derive(Clone, Copy)]
pub struct SavedAttributes<'a>(pub(super) BorrowedFd<'a>);

/// A file whose attributes, and the range that was passed to the hook, may change.
#[derive(Clone, Copy)]
pub struct SavedContent<'a> {
    pub(super) objects: &'a Objects,
    pub(super) file: &'a OpenObject,
}

/// A name that may be created, or moved to another name.
#[derive(Clone, Copy)]
pub struct SavedEntry<'a> {
    pub(super) dir: BorrowedFd<'a>,
    pub(super) name: &'a CStr,
}

/// The proof that an object may lose its last name.
#[derive(Clone, Copy)]
pub struct SavedRemoval(pub(super) ());

impl<'a> SavedAttributes<'a> {
    /// Stands for an object that the running operation has created, so that no point has it.
    pub fn of_new_object(object: BorrowedFd<'a>) -> SavedAttributes<'a> {
        SavedAttributes(object)
    }

    pub fn chmod(self, mode: u32) -> Sys<()> {
        sys::chmod(self.0, mode)
    }

    pub fn chown(self, uid: Option<u32>, gid: Option<u32>) -> Sys<()> {
        chown(self.0, uid, gid)
    }

    /// See [`update_owner_and_mode`].
    pub fn update_owner_and_mode(self, stat: &Stat, uid: u32, gid: u32, mode: u32) -> Sys<bool> {
        update_owner_and_mode(self.0, stat, uid, gid, mode)
    }

    pub fn set_times(self, times: &Timestamps) -> Sys<()> {
        rustix::fs::utimensat(self.0, c"", times, AtFlags::EMPTY_PATH)
    }

    pub fn set_mtime(self, time: Timestamp) -> Sys<()> {
        set_mtime(self.0, time)
    }

    pub fn set_xattr(self, name: &CStr, value: &[u8], flags: i32) -> Sys<()> {
        sys::set_xattr(self.0, name, value, flags)
    }

    pub fn remove_xattr(self, name: &CStr) -> Sys<()> {
        sys::remove_xattr(self.0, name)
    }

    /// See [`replace_xattr`].
    pub fn replace_xattr(self, name: &CString, value: &[u8]) -> Sys<()> {
        replace_xattr(self.0, name, value)
    }

    /// See [`update_xattrs`].
    pub fn update_xattrs(self, expected: &[(Bytes, Bytes)]) -> Sys<bool> {
        update_xattrs(self.0, expected)
    }

    /// See [`inode_flags::try_set_flags`].
    pub fn set_flags(self, flags: u32) -> Sys<bool> {
        inode_flags::try_set_flags(self.0, flags)
    }

    /// Sets inode flags with the ioctl `call`.
    pub fn call_flag_ioctl(self, call: u32, data: &mut [u8]) -> Sys<()> {
        sys::inode_flags_ioctl(self.0, call, data)
    }
}

impl<'a> SavedContent<'a> {
    pub fn file(self) -> &'a OpenObject {
        self.file
    }

    pub fn attributes(self) -> SavedAttributes<'a> {
        SavedAttributes(self.file.as_fd())
    }

    /// Performs one pwrite(2).
    pub fn write(self, data: &[u8], offset: u64) -> Sys<usize> {
        rustix::io::pwrite(self.file.writable_fd()?, data, offset)
    }

    pub fn truncate(self, size: u64) -> Sys<()> {
        self.objects.truncate(self.file.writable_fd()?, size)
    }

    pub fn fallocate(self, mode: i32, offset: u64, length: u64) -> Sys<()> {
        self.objects
            .fallocate(self.file.writable_fd()?, mode, offset, length)
    }
}

impl<'a> SavedEntry<'a> {
    /// Stands for a name below `.understudy`, which belongs to no point.
    pub fn outside_of_tree(dir: BorrowedFd<'a>, name: &'a CStr) -> SavedEntry<'a> {
        SavedEntry { dir, name }
    }

    pub fn dir_attributes(self) -> SavedAttributes<'a> {
        SavedAttributes(self.dir)
    }

    /// Creates an object with the type and permissions in `mode`. `target` is that of a symbolic
    /// link. A regular file is returned open for reading and writing.
    pub fn create(self, mode: u32, rdev: u64, target: &CStr) -> Sys<Option<OwnedFd>> {
        let SavedEntry { dir, name } = self;
        let permissions = Mode::from_raw_mode(mode & 0o7777);
        match Kind::from_mode(mode) {
            Kind::File => {
                let flags = OFlags::RDWR
                    | OFlags::CREATE
                    | OFlags::EXCL
                    | OFlags::NOFOLLOW
                    | OFlags::CLOEXEC;
                return rustix::fs::openat(dir, name, flags, permissions).map(Some);
            }
            Kind::Directory => rustix::fs::mkdirat(dir, name, permissions)?,
            Kind::Symlink => rustix::fs::symlinkat(target, dir, name)?,
            Kind::Special => {
                rustix::fs::mknodat(dir, name, FileType::from_raw_mode(mode), permissions, rdev)?
            }
        }
        Ok(None)
    }

    pub fn open_path(self) -> Sys<OwnedFd> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::openat(self.dir, self.name, flags, Mode::empty())
    }

    pub fn link(self, object: SavedAttributes<'_>) -> Sys<()> {
        rustix::fs::linkat(object.0, c"", self.dir, self.name, AtFlags::EMPTY_PATH)
    }

    pub fn unlink(self, flags: AtFlags, _: SavedRemoval) -> Sys<()> {
        rustix::fs::unlinkat(self.dir, self.name, flags)
    }

    /// Removes the name of an object that has another.
    pub fn unlink_duplicate(self) -> Sys<()> {
        rustix::fs::unlinkat(self.dir, self.name, AtFlags::empty())
    }

    pub fn rename(self, to: SavedEntry<'_>, flags: RenameFlags, _: SavedRemoval) -> Sys<()> {
        rustix::fs::renameat_with(self.dir, self.name, to.dir, to.name, flags)
    }

    /// Moves the object to a name at which there is no other.
    pub fn move_to(self, to: SavedEntry<'_>) -> Sys<()> {
        rustix::fs::renameat(self.dir, self.name, to.dir, to.name)
    }
}
