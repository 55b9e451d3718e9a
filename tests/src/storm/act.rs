//! One thread of the stress workload (`Storm`), which makes random file system changes.

use super::Shape;
use crate::files::patterned_bytes;
use crate::rng::Rng;
use rustix::fs::{
    AtFlags, CWD, FallocateFlags, FileType, IFlags, Mode, OFlags, RenameFlags, Timespec,
    Timestamps, XattrFlags, fallocate, ioctl_getflags, ioctl_setflags, lremovexattr, lsetxattr,
    mkdirat, mknodat, open, renameat_with, utimensat,
};
use rustix::io::Errno;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

/// The errors that an ordinary, unreplicated directory never returns for the workload's operations.
const MOUNT_ERRORS: &[Errno] = &[
    Errno::IO,
    Errno::STALE,
    Errno::NOTCONN,
    Errno::CONNABORTED,
    Errno::NOSYS,
    Errno::BADF,
];

/// Returns true for an error that an ordinary, unreplicated directory never returns, which means
/// that the mount is gone or broken.
pub fn is_broken_mount_error(err: &io::Error) -> bool {
    err.raw_os_error()
        .is_some_and(|errno| MOUNT_ERRORS.contains(&Errno::from_raw_os_error(errno)))
}

/// Removes a tree in a deterministic order, and stops at the first error.
fn remove_tree_in_sorted_order(path: &Path) -> io::Result<()> {
    let mut names = fs::read_dir(path)?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<io::Result<Vec<_>>>()?;
    names.sort();
    for name in names {
        let path = path.join(name);
        if fs::symlink_metadata(&path)?.is_dir() {
            remove_tree_in_sorted_order(&path)?
        } else {
            fs::remove_file(&path)?
        }
    }
    fs::remove_dir(path)
}

/// Opens a path for writing without blocking, because it may be a FIFO.
///
/// The mount rejects immutable and append-only files only at the first change (docs/semantics.md).
/// They are rejected here immediately, so that the mount and a plain directory behave alike.
fn open_for_writing(path: PathBuf) -> io::Result<File> {
    let file = OpenOptions::new()
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path)?;
    if ioctl_getflags(&file).is_ok_and(|flags| flags.intersects(IFlags::IMMUTABLE | IFlags::APPEND))
    {
        return Err(io::Error::from_raw_os_error(libc::EPERM));
    }
    Ok(file)
}

fn create_for_writing(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path)
}

/// Makes random changes under a directory. Two actors with the same seed make the same changes in
/// equal trees.
pub struct Actor {
    root: PathBuf,
    shape: Shape,
    rng: Rng,
    data: Vec<u8>,
    /// The most recently chosen path.
    last_path: PathBuf,
    /// A file that stays open even if it is renamed or removed.
    held: Option<File>,
}

impl Actor {
    /// Creates an actor for the tree at `root`.
    pub fn new(root: PathBuf, shape: Shape, rng: Rng) -> Actor {
        Actor {
            root,
            shape,
            rng,
            data: patterned_bytes(256 * 1024),
            last_path: PathBuf::new(),
            held: None,
        }
    }

    fn pick_file(&mut self) -> PathBuf {
        self.last_path = self.shape.random_file(&mut self.rng);
        self.root.join(&self.last_path)
    }

    fn pick_directory(&mut self) -> PathBuf {
        self.last_path = self.shape.random_directory(&mut self.rng);
        self.root.join(&self.last_path)
    }

    fn pick_path(&mut self) -> PathBuf {
        if self.rng.one_in(3) {
            self.pick_directory()
        } else {
            self.pick_file()
        }
    }

    /// Attempts one change. Panics only on an error that indicates a broken mount.
    pub(super) fn make_random_change(&mut self) {
        let (kind, result) = self.try_random_change();
        if let Err(err) = result {
            assert!(!is_broken_mount_error(&err), "change {kind}: {err}");
        }
    }

    /// Attempts one change, and returns its kind and result.
    pub fn try_random_change(&mut self) -> (u64, io::Result<()>) {
        // Use a separate random generator for this change. A change that fails early draws fewer
        // random numbers, and that must not affect the next change.
        let mut after = self.rng.clone();
        self.rng = Rng::new(after.next_u64());
        let kind = self.rng.random_below(24);
        let result = self.apply_change(kind);
        self.rng = after;
        (kind, result)
    }

    /// Returns the most recently chosen path, relative to the root.
    pub fn last_path(&self) -> &Path {
        &self.last_path
    }

    /// Continues with the tree at `root`, and closes the file that was kept open.
    pub fn switch_root(&mut self, root: PathBuf) {
        self.root = root;
        self.held = None;
    }

    fn apply_change(&mut self, kind: u64) -> io::Result<()> {
        match kind {
            0 | 1 => fs::rename(self.pick_file(), self.pick_file()),
            2 => fs::rename(self.pick_directory(), self.pick_directory()),
            3 => Ok(renameat_with(
                CWD,
                self.pick_path(),
                CWD,
                self.pick_path(),
                RenameFlags::EXCHANGE,
            )?),
            4 => fs::rename(self.pick_directory(), self.pick_file()),
            5 | 6 => fs::remove_file(self.pick_file()),
            7 => self.remove_directory(),
            8 | 9 => fs::hard_link(self.pick_file(), self.pick_file()),
            10 | 11 => self.create_random_file(),
            12 => Ok(mkdirat(
                CWD,
                self.pick_path(),
                Mode::from_raw_mode(0o700 + self.rng.random_below(64) as u32),
            )?),
            13 => {
                let file = self.pick_file();
                open_for_writing(file)?.set_len(self.rng.random_below(200_000))
            }
            14 => self.change_file_allocation(),
            15 => self.write_random_range(),
            16 => self.change_big_file(),
            17 => self.change_attributes(),
            18 => self.change_xattr(),
            19 => self.change_acl(),
            20 => self.change_inode_flags(),
            21 => self.create_special_file(),
            22 => self.replace_file_by_rename(),
            _ => self.write_through_long_lived_descriptor(),
        }
    }

    fn remove_directory(&mut self) -> io::Result<()> {
        let dir = self.pick_directory();
        if self.rng.one_in(30) {
            return remove_tree_in_sorted_order(&dir);
        }
        fs::remove_dir(dir)
    }

    fn create_random_file(&mut self) -> io::Result<()> {
        let file = File::create_new(self.pick_file())?;
        let size = self.rng.random_below(20_000) as usize;
        file.write_all_at(&self.data[..size], self.rng.random_below(3) * 40_000)
    }

    fn write_random_range(&mut self) -> io::Result<()> {
        let path = self.pick_file();
        let file = open_for_writing(path)?;
        let size = 1 + self.rng.random_below(100_000) as usize;
        let from = self.rng.random_below((self.data.len() - size) as u64) as usize;
        file.write_all_at(
            &self.data[from..from + size],
            self.rng.random_below(100_000),
        )
    }

    fn change_file_allocation(&mut self) -> io::Result<()> {
        let path = if self.rng.one_in(4) {
            self.root.join("big")
        } else {
            self.pick_file()
        };
        let file = open_for_writing(path)?;
        let (offset, length) = (
            self.rng.random_below(40) * 4096,
            (1 + self.rng.random_below(20)) * 4096,
        );
        let flags = if self.shape.allocate {
            self.rng.pick(&[
                FallocateFlags::KEEP_SIZE,
                FallocateFlags::ZERO_RANGE,
                FallocateFlags::empty(),
            ])
        } else {
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE
        };
        Ok(fallocate(&file, flags, offset, length)?)
    }

    /// Writes, truncates or punches a hole at a random offset of the big file.
    fn change_big_file(&mut self) -> io::Result<()> {
        let file = open_for_writing(self.root.join("big"))?;
        let size = file.metadata()?.len().max(1 << 20);
        let offset = self.rng.random_below(size);
        let aligned = offset & !0xfff;
        match self.rng.random_below(40) {
            0 => file.set_len(offset),
            1 => file.set_len(self.shape.big),
            2..=9 => Ok(fallocate(
                &file,
                FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                aligned,
                200_000,
            )?),
            _ => file.write_all_at(
                &self.data[..1 + self.rng.random_below(200_000) as usize],
                offset,
            ),
        }
    }

    fn change_attributes(&mut self) -> io::Result<()> {
        let path = self.pick_path();
        match self.rng.random_below(3) {
            0 => fs::set_permissions(
                path,
                PermissionsExt::from_mode(self.rng.random_below(0o10000) as u32),
            ),
            1 => lchown(
                path,
                Some(self.rng.random_below(5) as u32),
                Some(self.rng.random_below(5) as u32),
            ),
            _ => {
                let time = Timespec {
                    tv_sec: self.rng.random_below(2_000_000_000) as i64,
                    tv_nsec: self.rng.random_below(1_000_000_000) as i64,
                };
                let times = Timestamps {
                    last_access: time,
                    last_modification: time,
                };
                Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
            }
        }
    }

    fn change_xattr(&mut self) -> io::Result<()> {
        let (path, name) = (
            self.pick_path(),
            format!("user.x{}", self.rng.random_below(3)),
        );
        if self.rng.one_in(3) {
            return Ok(lremovexattr(path, name)?);
        }
        let size = self.rng.random_below(200) as usize;
        Ok(lsetxattr(
            path,
            name,
            &self.data[..size],
            XattrFlags::empty(),
        )?)
    }

    fn change_acl(&mut self) -> io::Result<()> {
        let (path, name) = (
            self.pick_path(),
            self.rng
                .pick(&["system.posix_acl_access", "system.posix_acl_default"]),
        );
        if self.rng.one_in(3) {
            return Ok(lremovexattr(path, name)?);
        }
        let user = self.rng.random_below(5) as u32;
        // The entries for the owner, a named user, the group, the mask and others.
        let entries = [
            (0x01, 7, u32::MAX),
            (0x02, 5, user),
            (0x04, 6, u32::MAX),
            (0x10, 7, u32::MAX),
            (0x20, 4, u32::MAX),
        ];
        let mut value = 2_u32.to_le_bytes().to_vec();
        for (tag, rights, id) in entries {
            value.extend([u16::to_le_bytes(tag), u16::to_le_bytes(rights)].concat());
            value.extend(id.to_le_bytes());
        }
        Ok(lsetxattr(path, name, &value, XattrFlags::empty())?)
    }

    /// Toggles an inode flag. Usually it then restores the previous flags, but leaves immutable and
    /// append-only cleared.
    fn change_inode_flags(&mut self) -> io::Result<()> {
        let path = self.pick_path();
        // Use `O_CLOEXEC`. An engine that is starting concurrently would otherwise inherit the
        // descriptor and keep the mount busy.
        let fd = open(
            path,
            OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        let before = ioctl_getflags(&fd)?;
        let flag = self.rng.pick(&[
            IFlags::NODUMP,
            IFlags::NOATIME,
            IFlags::IMMUTABLE,
            IFlags::APPEND,
        ]);
        ioctl_setflags(&fd, before ^ flag)?;
        if !self.rng.one_in(4) {
            ioctl_setflags(&fd, before - (IFlags::IMMUTABLE | IFlags::APPEND))?;
        }
        Ok(())
    }

    fn create_special_file(&mut self) -> io::Result<()> {
        let path = self.pick_file();
        match self.rng.random_below(3) {
            0 => symlink(format!("to-{}", self.rng.random_below(3)), path),
            1 => Ok(mknodat(
                CWD,
                path,
                FileType::Fifo,
                Mode::from_raw_mode(0o600),
                0,
            )?),
            _ => Ok(mknodat(
                CWD,
                path,
                FileType::CharacterDevice,
                Mode::from_raw_mode(0o600),
                rustix::fs::makedev(1, 3),
            )?),
        }
    }

    /// Replaces a file with a new one by rename. Either may have other hard links.
    fn replace_file_by_rename(&mut self) -> io::Result<()> {
        let (new, old) = (self.pick_file().with_extension("tmp"), self.pick_file());
        create_for_writing(&new)?
            .write_all_at(&self.data[..self.rng.random_below(5000) as usize], 0)?;
        if self.rng.one_in(2) {
            fs::hard_link(&new, self.pick_file())?;
        }
        fs::rename(new, old)
    }

    /// Writes through a long-lived descriptor, and sometimes opens another file instead.
    fn write_through_long_lived_descriptor(&mut self) -> io::Result<()> {
        if let Some(file) = &self.held {
            file.write_all_at(&self.data[..5000], self.rng.random_below(50_000))?;
        }
        if self.rng.one_in(3) {
            self.held = None;
            self.held = Some(open_for_writing(self.pick_file())?);
        }
        Ok(())
    }
}
