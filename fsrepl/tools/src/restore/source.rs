//! Finds and measures the targets in a backup.

use super::files::{add_path_to_error, open_parent, open_subdirectory};
use super::{RESERVED_NAMES, Target};
use fsrepl::objects::trees::walk_tree;
use fsrepl::os::sys::open_entry;
use rustc_hash::FxHashSet;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{AtFlags, FileType, Stat, statat};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The unit in which file systems commonly allocate space.
const BLOCK: u64 = 4096;

/// The size of a target in a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceSize {
    /// The number of names, excluding directories and the replica's own metadata.
    pub files: u64,
    /// The bytes to copy, excluding holes.
    pub bytes: u64,
    /// The estimated disk space of a copy, in bytes.
    pub space: u64,
}

/// Returns the path of `target` in the backup `source`.
///
/// # Errors
/// The target is missing, or a symbolic link leads to it. Such a link would usually point to the
/// live data.
pub fn locate_in_source(source: &Path, target: &Target) -> io::Result<PathBuf> {
    let path: PathBuf = source
        .components()
        .chain(target.full_path().components().skip(1))
        .collect();
    fs::symlink_metadata(&path).map_err(add_path_to_error("find", &path))?;
    let directories = path
        .ancestors()
        .skip(usize::from(!target.is_whole_directory()));
    for directory in directories.take_while(|directory| *directory != source) {
        if !fs::symlink_metadata(directory)?.is_dir() {
            return Err(io::Error::other(format!(
                "{} is not a directory",
                directory.display()
            )));
        }
    }
    Ok(path)
}

/// Opens the counterparts of `target.root` and of `target` in the backup at the canonical path
/// `source`. No symbolic link is followed, because the backup may belong to an untrusted user.
pub(super) fn open_in_source(source: &Path, target: &Target) -> io::Result<(File, OwnedFd)> {
    let mut names = source.iter().chain(target.root.iter().skip(1));
    let root = names.try_fold(File::open("/")?, |dir, name| open_subdirectory(&dir, name))?;
    let object = if target.is_whole_directory() {
        root.try_clone()?.into()
    } else {
        let (parent, name) = open_parent(&root, &target.path)?;
        open_entry(parent, name)?
    };
    Ok((root, object))
}

/// Opens `target` in the backup at the canonical path `source` for reading,
/// if it is a regular file.
pub fn open_file_in_source(source: &Path, target: &Target) -> io::Result<File> {
    let path = locate_in_source(source, target)?;
    let open = || {
        let entry = File::from(open_in_source(source, target)?.1);
        match entry.metadata()?.is_file() {
            true => Ok(fsrepl::os::sys::reopen(entry.as_fd(), libc::O_RDONLY)?.into()),
            false => Err(io::Error::other("it is not a regular file")),
        }
    };
    open().map_err(add_path_to_error("open", &path))
}

/// Measures `target` in the backup `source`.
pub fn measure_source(source: &Path, target: &Target) -> io::Result<SourceSize> {
    let path = locate_in_source(source, target)?;
    let (mut size, mut linked) = (SourceSize::default(), FxHashSet::default());
    let mut add = |stat: Stat, is_reserved: bool| {
        let is_directory = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        size.files += u64::from(!is_directory && !is_reserved);
        if is_directory {
            size.space += BLOCK;
        } else if stat.st_nlink == 1 || linked.insert((stat.st_dev, stat.st_ino)) {
            let bytes = (stat.st_size as u64).min(stat.st_blocks as u64 * 512);
            size.bytes += bytes;
            size.space += bytes.next_multiple_of(BLOCK);
        }
        is_directory
    };
    let (_, object) = open_in_source(source, target).map_err(add_path_to_error("open", &path))?;
    if add(rustix::fs::fstat(&object)?, false) {
        walk_tree(object.as_fd(), |dir, name, below| {
            let is_reserved = target.is_whole_directory()
                && RESERVED_NAMES.iter().any(|name| below.starts_with(name));
            Ok(add(
                statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?,
                is_reserved,
            ))
        })
        .map_err(add_path_to_error("read", &path))?;
    }
    Ok(size)
}
