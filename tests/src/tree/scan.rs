//! Reads the metadata of a tree, without file content. The walk uses directory descriptors, so
//! paths may be arbitrarily long.

use rustix::fs::{
    AtFlags, Dir, FileType, IFlags, Mode, OFlags, ioctl_getflags, lgetxattr, llistxattr, open,
    openat, readlinkat, statat,
};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::{CStr, CString, OsStr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The product's metadata directory at the root of a replica.
const META_DIR: &[u8] = b".understudy";

/// A path as its components from the root. It is empty for the root itself.
pub type Name = Vec<CString>;

/// The type of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    File,
    Directory,
    Symlink,
    Fifo,
    Socket,
    CharDevice,
    BlockDevice,
    Unknown,
}

/// The metadata of one directory entry.
#[derive(Debug)]
pub struct Entry {
    pub kind: Kind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// The link count, or 0 for directories, whose count includes subdirectories only on some file
    /// systems.
    pub links: u64,
    /// The size in bytes, or 0 for directories.
    pub size: u64,
    pub rdev: u64,
    pub mtime: (i64, u64),
    pub inode: (u64, u64),
    pub flags: u32,
    pub target: Option<CString>,
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// The metadata of a whole tree.
#[derive(Default)]
pub struct Tree {
    pub root: Option<OwnedFd>,
    pub entries: BTreeMap<Name, Entry>,
}

/// Reads the tree at `root`.
pub fn scan_tree(root: &Path) -> Result<Tree, Errno> {
    let fd = open(
        root,
        OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    let mut tree = Tree {
        root: None,
        entries: BTreeMap::new(),
    };
    tree.entries
        .insert(Name::new(), read_entry(fd.as_fd(), c".")?);
    scan_directory(fd.as_fd(), &Name::new(), &mut tree)?;
    tree.root = Some(fd);
    Ok(tree)
}

fn scan_directory(dir: BorrowedFd<'_>, name: &Name, tree: &mut Tree) -> Result<(), Errno> {
    for item in Dir::read_from(dir)? {
        let item = item?;
        let file_name = item.file_name();
        let bytes = file_name.to_bytes();
        if bytes == b"." || bytes == b".." || (name.is_empty() && bytes == META_DIR) {
            continue;
        }
        let mut full = name.clone();
        full.push(file_name.to_owned());
        let entry = read_entry(dir, file_name)?;
        let is_directory = entry.kind == Kind::Directory;
        tree.entries.insert(full.clone(), entry);
        if is_directory {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            scan_directory(
                openat(dir, file_name, flags, Mode::empty())?.as_fd(),
                &full,
                tree,
            )?;
        }
    }
    Ok(())
}

fn read_entry(dir: BorrowedFd<'_>, name: &CStr) -> Result<Entry, Errno> {
    let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let kind = kind_from_file_type(FileType::from_raw_mode(stat.st_mode));
    let directory = kind == Kind::Directory;
    let target = (kind == Kind::Symlink)
        .then(|| readlinkat(dir, name, Vec::new()))
        .transpose()?;
    Ok(Entry {
        kind,
        mode: stat.st_mode & 0o7777,
        uid: stat.st_uid,
        gid: stat.st_gid,
        links: if directory { 0 } else { stat.st_nlink as u64 },
        size: if directory { 0 } else { stat.st_size as u64 },
        rdev: if matches!(kind, Kind::CharDevice | Kind::BlockDevice) {
            stat.st_rdev
        } else {
            0
        },
        mtime: (stat.st_mtime, stat.st_mtime_nsec as u64),
        inode: (stat.st_dev, stat.st_ino),
        flags: if directory || kind == Kind::File {
            read_user_inode_flags(dir, name)
        } else {
            0
        },
        target,
        xattrs: read_xattrs(dir, name)?,
    })
}

fn kind_from_file_type(kind: FileType) -> Kind {
    match kind {
        FileType::RegularFile => Kind::File,
        FileType::Directory => Kind::Directory,
        FileType::Symlink => Kind::Symlink,
        FileType::Fifo => Kind::Fifo,
        FileType::Socket => Kind::Socket,
        FileType::CharacterDevice => Kind::CharDevice,
        FileType::BlockDevice => Kind::BlockDevice,
        FileType::Unknown => Kind::Unknown,
    }
}

/// Returns the inode flags that users can set with `chattr`. The other flags only describe how the
/// file system stores the file.
fn read_user_inode_flags(dir: BorrowedFd<'_>, name: &CStr) -> u32 {
    let user = IFlags::IMMUTABLE
        | IFlags::APPEND
        | IFlags::NODUMP
        | IFlags::NOATIME
        | IFlags::DIRSYNC
        | IFlags::SYNC;
    let open = openat(
        dir,
        name,
        OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    );
    open.and_then(ioctl_getflags)
        .map_or(0, |flags| (flags & user).bits())
}

fn read_xattrs(dir: BorrowedFd<'_>, name: &CStr) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Errno> {
    // The xattr calls have no `*at` variant. A path through `/proc/self/fd` stays short at any
    // directory depth.
    let mut path = format!("/proc/self/fd/{}/", dir.as_raw_fd()).into_bytes();
    path.extend_from_slice(name.to_bytes());
    let path = Path::new(OsStr::from_bytes(&path));
    let mut names = vec![0_u8; 64 * 1024];
    let length = match llistxattr(path, &mut names) {
        Err(Errno::NOTSUP) => 0,
        other => other?,
    };
    let mut attributes = BTreeMap::new();
    for name in names[..length]
        .split(|&b| b == 0)
        .filter(|name| !name.is_empty())
    {
        let mut value = vec![0_u8; 64 * 1024];
        // XFS lists each ACL a second time under its own attribute name.
        if name.starts_with(b"trusted.SGI_ACL_") {
            continue;
        }
        let length = lgetxattr(path, name, &mut value)?;
        value.truncate(length);
        attributes.insert(name.to_vec(), value);
    }
    Ok(attributes)
}

/// Opens a file of the tree for reading.
pub fn open_file(tree: &Tree, name: &Name) -> Result<OwnedFd, Errno> {
    let root = tree.root.as_ref().expect("a scanned tree has a root");
    let (file_name, parents) = name.split_last().expect("the name is not the root");
    let mut dir = openat(root, c".", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    for parent in parents {
        dir = openat(
            &dir,
            parent.as_c_str(),
            OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
    }
    openat(
        &dir,
        file_name.as_c_str(),
        OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )
}

/// Formats a path for messages.
pub fn display_path(name: &Name) -> String {
    if name.is_empty() {
        return ".".to_owned();
    }
    name.iter()
        .map(|part| part.to_string_lossy().escape_debug().to_string())
        .collect::<Vec<_>>()
        .join("/")
}
