//! A workload in which an unprivileged user tries to create something that cannot be replicated.
//!
//! Its arguments lie at and beyond the limits of the file systems, so the mount may reject any
//! call. What it has accepted must afterwards be on both nodes.

use crate::rng::Rng;
use rustix::fs::{
    self, AtFlags, FallocateFlags, FileType, Gid, IFlags, Mode, OFlags, RenameFlags, Timespec,
    Timestamps, Uid, XattrFlags,
};
use rustix::io::{Errno, Result, pwrite};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

const USER: u32 = 1001;
const OTHER_GROUP: u32 = 2000;
const FILES: [&[u8]; 5] = [b"a", b"b", b"\xff\n ", &[b'n'; 255], b".understudy"];
const DIRECTORIES: [&str; 3] = ["x", "y", "z"];
const MAX_OFFSET: u64 = i64::MAX as u64;

type Action = fn(&mut HostileUser) -> Result<()>;

const ACTIONS: [(&str, Action); 17] = [
    ("write", HostileUser::write),
    ("truncate", HostileUser::truncate),
    ("fallocate", HostileUser::fallocate),
    ("copy", HostileUser::copy),
    ("set time", HostileUser::set_time),
    ("set mode", HostileUser::set_group_and_mode),
    ("set xattr", HostileUser::set_xattr),
    ("flood xattrs", HostileUser::flood_xattrs),
    ("set ACL", HostileUser::set_acl),
    ("FS_IOC_SETFLAGS", HostileUser::set_flags),
    ("FS_IOC_FSSETXATTR", HostileUser::set_fsxattr),
    ("special file", HostileUser::create_special_file),
    ("link", HostileUser::link),
    ("link unnamed", HostileUser::link_unnamed_file),
    ("rename", HostileUser::rename),
    ("unlink", HostileUser::unlink),
    ("nest", HostileUser::nest_directories),
];

/// Runs `work` in a thread that has no privileges. It cannot resolve paths on a host.
pub fn run_unprivileged<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let run = || {
        let (uid, gid) = (Uid::from_raw(USER), Gid::from_raw(USER));
        rustix::thread::set_thread_groups(&[Gid::from_raw(OTHER_GROUP)]).expect("set the groups");
        rustix::thread::set_thread_res_gid(gid, gid, gid).expect("set the group");
        rustix::thread::set_thread_res_uid(uid, uid, uid).expect("set the user");
        work()
    };
    std::thread::scope(|scope| scope.spawn(run).join()).expect("the user's thread failed")
}

/// Gives `path` to the user of [`run_unprivileged`], and opens it.
pub fn open_for_user(path: &Path) -> File {
    std::os::unix::fs::chown(path, Some(USER), Some(USER)).expect("chown");
    File::open(path).expect("open")
}

/// The state of the workload.
pub struct HostileUser {
    root: File,
    rng: Rng,
    /// The number of accepted and of rejected actions of each kind.
    pub outcomes: BTreeMap<&'static str, [u64; 2]>,
}

impl HostileUser {
    /// Makes the user the owner of `root`, which stays open until the result is dropped.
    pub fn new(root: &Path, seed: u64) -> HostileUser {
        HostileUser {
            root: open_for_user(root),
            rng: Rng::new(seed),
            outcomes: BTreeMap::new(),
        }
    }

    /// Attempts `count` random actions. Panics if an error shows that the mount has failed.
    pub fn act(&mut self, count: u64) {
        run_unprivileged(|| {
            for _ in 0..count {
                let (name, action) = self.rng.pick(&ACTIONS);
                let result = action(self);
                assert!(
                    !matches!(
                        result,
                        Err(Errno::IO | Errno::NOTCONN | Errno::CONNABORTED | Errno::STALE)
                    ),
                    "{name}: {result:?}"
                );
                self.outcomes.entry(name).or_default()[usize::from(result.is_err())] += 1;
            }
        });
    }

    fn pick_directory(&mut self) -> Result<OwnedFd> {
        let mut dir = rustix::io::fcntl_dupfd_cloexec(&self.root, 0)?;
        for _ in 0..self.rng.pick(&[0, 1, 1, 2]) {
            dir = enter_directory(&dir, self.rng.pick(&DIRECTORIES))?;
        }
        Ok(dir)
    }

    fn pick_name(&mut self) -> Result<(OwnedFd, &'static [u8])> {
        Ok((self.pick_directory()?, self.rng.pick(&FILES)))
    }

    fn pick_file(&mut self) -> Result<OwnedFd> {
        let (dir, name) = self.pick_name()?;
        let flags = OFlags::CREATE | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        fs::openat(dir, name, flags, Mode::RWXU)
    }

    fn pick_object(&mut self) -> Result<OwnedFd> {
        if self.rng.one_in(2) {
            self.pick_directory()
        } else {
            self.pick_file()
        }
    }

    fn pick_offset(&mut self) -> u64 {
        let limit = self.rng.pick(&[
            0,
            0,
            0,
            1 << 16,
            4 << 20,
            1 << 32,
            (1 << 44) - 4096,
            1 << 62,
            MAX_OFFSET - (1 << 30) + 1,
            MAX_OFFSET,
        ]);
        limit.saturating_sub(self.rng.pick(&[0, 1, 4096, 70_000, 2 << 30]))
    }

    fn pick_bytes(&mut self, lengths: &[usize]) -> Vec<u8> {
        vec![self.rng.next_u64() as u8; self.rng.pick(lengths)]
    }

    fn write(&mut self) -> Result<()> {
        let data = self.pick_bytes(&[1, 4096, 70_000, 300_000]);
        pwrite(self.pick_file()?, &data, self.pick_offset()).map(drop)
    }

    fn truncate(&mut self) -> Result<()> {
        fs::ftruncate(self.pick_file()?, self.pick_offset())
    }

    fn fallocate(&mut self) -> Result<()> {
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let mode = self.rng.pick(&[
            FallocateFlags::empty(),
            FallocateFlags::KEEP_SIZE,
            punch,
            FallocateFlags::ZERO_RANGE,
            FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE,
            FallocateFlags::COLLAPSE_RANGE,
            FallocateFlags::INSERT_RANGE,
            FallocateFlags::UNSHARE_RANGE,
        ]);
        let length = if mode == punch {
            self.pick_offset()
        } else {
            self.rng.pick(&[1, 4096, 70_000])
        };
        fs::fallocate(self.pick_file()?, mode, self.pick_offset(), length)
    }

    fn copy(&mut self) -> Result<()> {
        let (from, to, mut offset) = (self.pick_file()?, self.pick_file()?, self.pick_offset());
        fs::ioctl_ficlone(&to, &from).or_else(|_| {
            fs::copy_file_range(&from, None, &to, Some(&mut offset), 1 << 18).map(drop)
        })
    }

    fn set_time(&mut self) -> Result<()> {
        let time = Timespec {
            tv_sec: self.rng.pick(&[
                i64::MIN,
                -(1 << 31),
                -1,
                0,
                1 << 31,
                15_032_385_535,
                1 << 40,
                i64::MAX,
            ]),
            tv_nsec: self.rng.pick(&[0, 999_999_999]),
        };
        let times = Timestamps {
            last_access: time,
            last_modification: time,
        };
        let (dir, name) = self.pick_name()?;
        fs::utimensat(&dir, name, &times, AtFlags::SYMLINK_NOFOLLOW)
            .or_else(|_| fs::futimens(&dir, &times))
    }

    fn set_group_and_mode(&mut self) -> Result<()> {
        let object = self.pick_object()?;
        fs::fchown(
            &object,
            None,
            Some(Gid::from_raw(self.rng.pick(&[USER, OTHER_GROUP]))),
        )?;
        // An inaccessible directory would end the workload.
        let is_directory = FileType::from_raw_mode(fs::fstat(&object)?.st_mode).is_dir();
        let kept = if is_directory || !self.rng.one_in(8) {
            0o700
        } else {
            0
        };
        fs::fchmod(
            &object,
            Mode::from_raw_mode(self.rng.random_below(0o10000) as u32 | kept),
        )
    }

    fn set_xattr(&mut self) -> Result<()> {
        let object = self.pick_object()?;
        let name = self.rng.pick(&[
            "user.0",
            "user.1",
            "user.2",
            "user.\n",
            "gnu.a",
            "security.a",
            "btrfs.compression",
        ]);
        let value = match name {
            _ if self.rng.one_in(4) => return fs::fremovexattr(object, name),
            "btrfs.compression" => b"zlib".to_vec(),
            _ => self.pick_bytes(&[0, 30, 60, 900, 4000, 16_000, 65_536]),
        };
        fs::fsetxattr(object, name, &value, XattrFlags::empty())
    }

    fn flood_xattrs(&mut self) -> Result<()> {
        let object = self.pick_object()?;
        let (count, width, length) = self.rng.pick(&[
            (270, 245, 0),
            (20, 1, 15_000),
            (40, 1, 100),
            (9, 1, 1),
            (3, 1, 40),
        ]);
        (0..count).try_for_each(|index| {
            let value = self.pick_bytes(&[length]);
            fs::fsetxattr(
                &object,
                format!("user.{index:0width$}"),
                &value,
                XattrFlags::empty(),
            )
        })
    }

    fn set_acl(&mut self) -> Result<()> {
        let object = self.pick_object()?;
        let name = self
            .rng
            .pick(&["system.posix_acl_access", "system.posix_acl_default"]);
        if self.rng.one_in(4) {
            return fs::fremovexattr(object, name);
        }
        // Tags and IDs: the owner, named users, and then the group, the mask and others.
        let users = (0..self.rng.pick(&[0, 1, 60, 240, 400, 2000])).map(|id| (2, 5000 + id));
        let entries = [(1_u16, u32::MAX)]
            .into_iter()
            .chain(users)
            .chain([4, 0x10, 0x20].map(|tag| (tag, u32::MAX)));
        let mut value = 2_u32.to_le_bytes().to_vec();
        for (tag, id) in entries {
            value.extend([&tag.to_le_bytes()[..], &[7, 0], &id.to_le_bytes()].concat());
        }
        fs::fsetxattr(object, name, &value, XattrFlags::empty())
    }

    /// Returns each of the 32 bits with a probability of one in four.
    fn pick_bits(&mut self) -> Vec<u32> {
        (0..32)
            .filter(|_| self.rng.one_in(4))
            .map(|bit| 1 << bit)
            .collect()
    }

    fn set_flags(&mut self) -> Result<()> {
        let (object, mut result) = (self.pick_object()?, Err(Errno::INVAL));
        for bit in self.pick_bits() {
            let flags = fs::ioctl_getflags(&object)? ^ IFlags::from_bits_retain(bit);
            result = result.or(fs::ioctl_setflags(&object, flags));
        }
        result
    }

    fn set_fsxattr(&mut self) -> Result<()> {
        let (object, mut result) = (self.pick_object()?, Err(Errno::INVAL));
        for bit in self.pick_bits() {
            let mut fields = call_fsxattr_ioctl(&object, None)?;
            fields[0] ^= bit;
            if self.rng.one_in(3) {
                fields[self.rng.pick(&[1, 3, 4])] ^= 1 << 16;
            }
            result = result.or(call_fsxattr_ioctl(&object, Some(fields)).map(drop));
        }
        result
    }

    fn create_special_file(&mut self) -> Result<()> {
        let (dir, name) = self.pick_name()?;
        // Any user may create character device 0, which is a whiteout.
        match self.rng.pick(&[
            FileType::Symlink,
            FileType::Fifo,
            FileType::Socket,
            FileType::CharacterDevice,
        ]) {
            FileType::Symlink => fs::symlinkat(self.pick_bytes(&[1, 1023, 1024, 4095]), dir, name),
            kind => fs::mknodat(dir, name, kind, Mode::from_raw_mode(0o7777), 0),
        }
    }

    fn link(&mut self) -> Result<()> {
        let (from, to) = (self.pick_name()?, self.pick_name()?);
        let _ = fs::unlinkat(&to.0, to.1, AtFlags::empty());
        fs::linkat(from.0, from.1, to.0, to.1, AtFlags::empty())
    }

    fn link_unnamed_file(&mut self) -> Result<()> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = fs::openat(self.pick_directory()?, ".", flags, Mode::RWXU)?;
        pwrite(&file, b"x", self.pick_offset())?;
        let (dir, name) = self.pick_name()?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let _ = fs::unlinkat(&dir, name, AtFlags::empty());
        fs::linkat(fs::CWD, path, dir, name, AtFlags::SYMLINK_FOLLOW)
    }

    fn rename(&mut self) -> Result<()> {
        let (mut from, mut to) = (self.pick_name()?, self.pick_name()?);
        let mut flags = self.rng.pick(&[
            RenameFlags::empty(),
            RenameFlags::EXCHANGE,
            RenameFlags::WHITEOUT,
        ]);
        if self.rng.one_in(3) {
            [from.1, to.1] = [(); 2].map(|()| self.rng.pick(&DIRECTORIES).as_bytes());
            flags -= RenameFlags::WHITEOUT;
        }
        fs::renameat_with(from.0, from.1, to.0, to.1, flags)
    }

    fn unlink(&mut self) -> Result<()> {
        let (dir, name) = self.pick_name()?;
        fs::unlinkat(dir, name, AtFlags::empty())
    }

    /// Creates a path that is longer than `PATH_MAX`.
    fn nest_directories(&mut self) -> Result<()> {
        let name = "d".repeat(255);
        (0..17)
            .try_fold(self.pick_directory()?, |dir, _| {
                enter_directory(&dir, &name)
            })
            .map(drop)
    }
}

fn enter_directory(parent: &OwnedFd, name: &str) -> Result<OwnedFd> {
    match fs::mkdirat(parent, name, Mode::RWXU) {
        Err(Errno::EXIST) => {}
        other => other?,
    }
    fs::openat(
        parent,
        name,
        OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )
}

/// Sets `struct fsxattr` to `fields`, or reads it.
#[expect(unsafe_code, reason = "these ioctls have no safe wrapper")]
fn call_fsxattr_ioctl(object: impl AsFd, fields: Option<[u32; 7]>) -> Result<[u32; 7]> {
    let request = if fields.is_some() {
        0x401c_5820
    } else {
        0x801c_581f
    };
    let mut fields = fields.unwrap_or_default();
    // SAFETY: both requests access 28 bytes, which is the size of `fields`.
    match unsafe { libc::ioctl(object.as_fd().as_raw_fd(), request, fields.as_mut_ptr()) } {
        0 => Ok(fields),
        _ => Err(Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO)),
    }
}

/// Returns everything that the ioctls can set, for each of the workload's files and directories.
/// `tree` compares only the flags that all file systems have.
pub fn read_ioctl_state(root: &Path) -> BTreeMap<PathBuf, [u32; 5]> {
    // Indexed directory and extents; preallocated and has attributes.
    let (status_flags, status_xflags) = (0x8_1000, 0x8000_0002);
    let (mut state, mut pending) = (BTreeMap::new(), vec![PathBuf::new()]);
    while let Some(path) = pending.pop() {
        let object = File::open(root.join(&path)).expect("open");
        let flags = fs::ioctl_getflags(&object).expect("FS_IOC_GETFLAGS").bits();
        let [xflags, extent, _, project, cow_extent, ..] =
            call_fsxattr_ioctl(&object, None).expect("FS_IOC_FSGETXATTR");
        for entry in std::fs::read_dir(root.join(&path)).into_iter().flatten() {
            let entry = entry.expect("read a directory");
            if entry.file_type().expect("stat").is_file()
                || DIRECTORIES.iter().any(|name| entry.file_name() == *name)
            {
                pending.push(path.join(entry.file_name()));
            }
        }
        state.insert(
            path,
            [
                flags & !status_flags,
                xflags & !status_xflags,
                extent,
                project,
                cow_extent,
            ],
        );
    }
    state
}

/// Allocates every free data block of the file system to `dir/filler`.
pub fn exhaust_blocks(dir: &Path) {
    let file = File::options()
        .create(true)
        .append(true)
        .open(dir.join("filler"))
        .expect("create the filler");
    let mut size = file.metadata().expect("stat").len();
    for step in [1 << 20, 4096, 1024] {
        // A flush can release blocks.
        fs::syncfs(&file).expect("syncfs");
        while fs::fallocate(&file, FallocateFlags::empty(), size, step).is_ok() {
            size += step;
        }
    }
}

/// After [`exhaust_blocks`], also uses up the inodes and the metadata space.
pub fn exhaust_metadata(dir: &Path) {
    let file = File::open(dir.join("filler")).expect("open the filler");
    let set_xattr = |index: &u32| {
        fs::fsetxattr(
            &file,
            format!("user.{index}"),
            &[1; 3000],
            XattrFlags::empty(),
        )
        .is_ok()
    };
    let attributes = (0..100_000).take_while(set_xattr).count();
    let create = |index: &u32| File::create(dir.join(index.to_string())).is_ok();
    let files = (0..100_000).take_while(create).count();
    assert!(attributes.max(files) < 100_000, "the disk is not full");
}
