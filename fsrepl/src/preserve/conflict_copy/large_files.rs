//! The large files of a conflict copy that is made after a loss of unflushed writes.
//!
//! Such a file is absent from the copy's tree. Its overwritten blocks are saved like those of a
//! volume ([`crate::image_copy`]), in the directory `blocks-N` of the copy. The live file is found
//! by its handle, because a resync may rename it.

use super::image::{find_dirty_ranges, open_copy_dir, reassemble_file};
use super::manifest::format_blocks_dir_name;
use super::{CopyBuilder, Manifest, list_copies};
use crate::activity_log::DirtySet;
use crate::apply::remote::validate_path_component;
use crate::image_copy::{self, CopyUsage, LiveFile, SavedBlocks, SpaceDemand, Tracker};
use crate::limits::{
    IMAGE_COPY_STATE_BYTES, LARGE_FILE_COUNT, LARGE_FILE_LINKS, LARGE_FILE_MIN_BYTES,
    LARGE_FILE_PRIORITY_BYTES, LARGE_FILE_SPACE_DIVISOR, LARGE_FILE_WHOLE_BYTES,
};
use crate::objects::image::stat_image;
use crate::objects::trees::remove_tree;
use crate::objects::{Kind, Objects, mtime, set_mtime};
use crate::os::durable;
use crate::os::sys::{self, Handle, Sys, to_errno};
use crate::preserve::copy;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Mode, OFlags, Stat, fstat, linkat, mkdirat, openat, statat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, CString, OsStr};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

const RECORD_FILE: &str = "file.json";
/// The version of a directory `blocks-N`.
const SCHEMA: u64 = 1;
/// An empty file with the owner, mode, modification time and extended attributes of the original.
const ATTRIBUTES_FILE: &CStr = c"attributes";

/// The description of a large file at the time of the copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct FileRecord {
    /// `None` in the records of 0.1.0, which have version 1.
    schema: Option<u64>,
    handle: (i32, Vec<u8>),
    size: u64,
    /// The names of the file, relative to the replicated directory. They need not be UTF-8.
    paths: Vec<Vec<u8>>,
}

impl FileRecord {
    fn load(blocks_dir: &OwnedFd) -> Sys<FileRecord> {
        let record: FileRecord =
            durable::read_json_at(blocks_dir, RECORD_FILE, IMAGE_COPY_STATE_BYTES)
                .map_err(|err| to_errno(&err))?;
        match record.schema {
            None | Some(SCHEMA) => Ok(record),
            Some(_) => Err(Errno::OPNOTSUPP),
        }
    }

    /// Opens the live file, or returns `None` if it has been deleted.
    fn open_live_file(&self, blocks_dir: &OwnedFd) -> Sys<Option<OwnedFd>> {
        let handle = Handle::from_parts(self.handle.0, &self.handle.1).ok_or(Errno::INVAL)?;
        let flags = libc::O_RDONLY | libc::O_NONBLOCK;
        match sys::open_by_handle(blocks_dir.as_fd(), &handle, flags) {
            Ok(file) => Ok((fstat(&file)?.st_nlink > 0).then_some(file)),
            Err(Errno::STALE | Errno::NOENT) => Ok(None),
            Err(err) => Err(err),
        }
    }
}

/// The large files that have been selected while a copy is built. The default selects none.
#[derive(Clone, Debug, Default)]
pub(super) struct LargeFiles {
    max_count: usize,
    /// The size in bytes up to which the copy takes whole files, because they always stay exact.
    whole_bytes: u64,
    by_inode: BTreeMap<u64, FileRecord>,
}

impl LargeFiles {
    /// Enables the selection for a copy that may use `limit` bytes.
    pub(super) fn new(objects: &Objects, limit: u64) -> LargeFiles {
        // A tracker holds six descriptors.
        let max_trackers = objects.descriptor_limit() / 8;
        LargeFiles {
            max_count: LARGE_FILE_COUNT.min(max_trackers),
            whole_bytes: LARGE_FILE_WHOLE_BYTES.min(limit / LARGE_FILE_SPACE_DIVISOR),
            by_inode: BTreeMap::new(),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.by_inode.len()
    }

    fn is_eligible(&self, stat: &Stat, copied_bytes: u64) -> bool {
        if let Some(record) = self.by_inode.get(&stat.st_ino) {
            return record.paths.len() < LARGE_FILE_LINKS;
        }
        let min_bytes = match self.count() {
            count if count < self.max_count / 2 => LARGE_FILE_MIN_BYTES,
            count if count < self.max_count => LARGE_FILE_PRIORITY_BYTES,
            _ => return false,
        };
        let bytes = stat.st_blocks as u64 * 512;
        Kind::from_mode(stat.st_mode) == Kind::File
            && bytes >= min_bytes
            && copied_bytes + bytes > self.whole_bytes
    }

    /// Selects `original` if it is a large file. Returns false if the caller must copy it.
    /// `copied_bytes` is the size of the copy so far.
    pub(super) fn try_defer(
        &mut self,
        original: &copy::Original<'_>,
        copied_bytes: u64,
    ) -> Sys<bool> {
        let (stat, path) = (&original.stat, original.path.as_os_str().as_bytes());
        if !self.is_eligible(stat, copied_bytes) || path.len() > libc::PATH_MAX as usize {
            return Ok(false);
        }
        let handle = sys::name_to_handle(original.fd, c"")?;
        let (handle_type, handle_bytes) = handle.parts();
        let record = self.by_inode.entry(stat.st_ino).or_insert(FileRecord {
            schema: Some(SCHEMA),
            handle: (handle_type, handle_bytes.to_vec()),
            size: stat.st_size as u64,
            paths: Vec::new(),
        });
        record.paths.push(path.to_vec());
        Ok(true)
    }
}

fn create_file(dir: &OwnedFd, name: &CStr) -> Sys<File> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    openat(dir, name, flags, Mode::RUSR | Mode::WUSR).map(File::from)
}

impl CopyBuilder {
    /// Starts saving the blocks of the selected large files, and protects those in `dirty`.
    pub(super) fn track_large_files(&self, objects: &Objects, dirty: &DirtySet) -> Sys<()> {
        let copy_dir = copy::open_directory(&self.copies_dir, &self.id)?;
        let usage = Arc::<CopyUsage>::default();
        let ranges = dirty.ranges_by_file();
        for (index, (inode, record)) in self.budget.large_files.by_inode.iter().enumerate() {
            let name = format_blocks_dir_name(index);
            mkdirat(&copy_dir, &name, Mode::RWXU)?;
            let dir = copy::open_directory(&copy_dir, &name)?;
            let file = record.open_live_file(&dir)?.ok_or(Errno::NOENT)?;
            copy::copy_attributes(file.as_fd(), create_file(&dir, ATTRIBUTES_FILE)?.as_fd())?;
            // The copy is flushed as a whole before it is listed.
            image_copy::write_json(&dir, RECORD_FILE, record)?;
            let id = self.id.to_string_lossy().into_owned();
            let protected = find_dirty_ranges(objects, (dirty, &ranges), *inode);
            let tracker = Tracker::create(id, dir, file.as_fd(), &protected)?;
            let file = LiveFile::new(file, usage.clone())?;
            objects.image_trackers.add(tracker.for_file(file)?);
        }
        Ok(())
    }
}

/// Opens the directory of each large file of a copy.
pub(super) fn open_blocks_dirs(
    meta_dir: BorrowedFd<'_>,
    manifest: &Manifest,
) -> impl Iterator<Item = Sys<OwnedFd>> {
    (0..manifest.large_files.unwrap_or(0).min(LARGE_FILE_COUNT)).map(move |index| {
        let copy_dir = open_copy_dir(meta_dir, &manifest.id)?;
        copy::open_directory(copy_dir, &format_blocks_dir_name(index))
    })
}

/// Activates the trackers of a copy's large files.
///
/// # Errors
/// A file that may still hold unique data cannot be tracked.
pub(super) fn resume_large_files(
    objects: &Objects,
    meta_dir: BorrowedFd<'_>,
    manifest: &Manifest,
) -> Sys<()> {
    let usage = Arc::<CopyUsage>::default();
    let resume = |dir: OwnedFd| {
        let record = FileRecord::load(&dir)?;
        let Some(file) = record.open_live_file(&dir)? else {
            return Ok(());
        };
        let stat = fstat(&file)?;
        if image_copy::stat_retained_file(&dir).is_some() {
            // The object table may have been written before the file left the tree.
            objects.forget_retained_file(stat.st_ino);
        }
        let file = Some(LiveFile::new(file, usage.clone())?);
        let trackers = &objects.image_trackers;
        trackers.resume(&manifest.id, dir, record.size, Some(&stat), file)
    };
    let mut result = Ok(());
    for dir in open_blocks_dirs(meta_dir, manifest) {
        result = result.and(dir.and_then(|dir| {
            let is_protected = image_copy::has_protected_ranges(&dir);
            resume(dir).or_else(|err| if is_protected { Err(err) } else { Ok(()) })
        }));
    }
    result
}

/// Removes the links of conflict copies to files that a rollback has returned to the tree.
pub fn release_restored_files(meta_dir: &OwnedFd) -> io::Result<()> {
    for manifest in list_copies(meta_dir)? {
        for dir in open_blocks_dirs(meta_dir.as_fd(), &manifest).flatten() {
            if image_copy::stat_retained_file(&dir).is_some_and(|stat| stat.st_nlink > 1) {
                remove_tree(&dir, image_copy::RETAINED_FILE, &AtomicBool::new(false))?;
                rustix::fs::fsync(&dir)?;
            }
        }
    }
    Ok(())
}

/// Returns the space that the copies of large files, or of the volume in `root`, may still need.
pub fn measure_space_demand(root: BorrowedFd<'_>, meta_dir: &OwnedFd) -> io::Result<SpaceDemand> {
    let mut demand = SpaceDemand::default();
    for manifest in list_copies(meta_dir)? {
        if manifest.image_size.is_some()
            && let Some(image) = stat_image(root)?
        {
            demand.add(&open_copy_dir(meta_dir.as_fd(), &manifest.id)?, &image)?;
        }
        for dir in open_blocks_dirs(meta_dir.as_fd(), &manifest) {
            let dir = dir?;
            if image_copy::has_protected_ranges(&dir)
                && let Some(file) = FileRecord::load(&dir)?.open_live_file(&dir)?
            {
                demand.add(&dir, &fstat(file)?)?;
            }
        }
    }
    Ok(demand)
}

/// Returns the bytes that an export of the copy `id` takes from live files, including a volume.
pub fn measure_live_files(meta_dir: &OwnedFd, id: &str) -> io::Result<u64> {
    let mut files = Vec::new();
    for manifest in list_copies(meta_dir)?.iter().filter(|copy| copy.id == id) {
        if manifest.image_size.is_some() {
            files.extend(stat_image(copy::open_directory(meta_dir, c"..")?)?);
        }
        for dir in open_blocks_dirs(meta_dir.as_fd(), manifest) {
            let dir = dir?;
            // A retained file already counts towards the size of the copy.
            if image_copy::stat_retained_file(&dir).is_none()
                && let Some(file) = FileRecord::load(&dir)?.open_live_file(&dir)?
            {
                files.push(fstat(file)?);
            }
        }
    }
    Ok(files.iter().map(|stat| stat.st_blocks as u64 * 512).sum())
}

/// Returns the bytes that the large files of a copy occupy, and the number that are still exact.
pub fn measure_large_files(meta_dir: BorrowedFd<'_>, manifest: &Manifest) -> (u64, usize) {
    let open_blocks = |dir: &OwnedFd| {
        let file = FileRecord::load(dir)?.open_live_file(dir)?;
        SavedBlocks::open(dir, file.map(fstat).transpose()?.as_ref())
    };
    let (mut bytes, mut exact) = (0, 0);
    for dir in open_blocks_dirs(meta_dir, manifest).flatten() {
        if let Ok(blocks) = open_blocks(&dir) {
            bytes += blocks.bytes;
            exact += usize::from(blocks.is_exact);
        }
    }
    (bytes, exact)
}

/// Reassembles the large files of a copy in `to`, which already holds the copy's tree. Returns the
/// relative paths of the mixed files. Only an exact file gets its original name.
pub(super) fn export_large_files(
    meta_dir: BorrowedFd<'_>,
    manifest: &Manifest,
    to: BorrowedFd<'_>,
) -> Sys<Vec<PathBuf>> {
    let records = open_blocks_dirs(meta_dir, manifest)
        .map(|dir| FileRecord::load(&dir?))
        .collect::<Sys<Vec<_>>>()?;
    let reserved = records.iter().flat_map(|record| &record.paths).collect();
    let mut mixed = Vec::new();
    for (dir, record) in open_blocks_dirs(meta_dir, manifest).zip(&records) {
        let dir = dir?;
        let mut exported: Option<(File, bool)> = None;
        for path in &record.paths {
            let (parent, name) = open_parent(to, path)?;
            let parent_mtime = mtime(&fstat(&parent)?);
            let (mixed_path, mixed_name) = choose_mixed_name(&parent, path, &name, &reserved)?;
            let (file, is_exact) = match exported {
                Some((file, is_exact)) => {
                    linkat(&file, c"", &parent, &mixed_name, AtFlags::EMPTY_PATH)?;
                    (file, is_exact)
                }
                None => {
                    let file = create_file(&parent, &mixed_name)?;
                    let live = record.open_live_file(&dir)?;
                    let is_exact = reassemble_file(&dir, live, record.size, &file)?;
                    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                    let attributes = openat(&dir, ATTRIBUTES_FILE, flags, Mode::empty())?;
                    copy::copy_attributes(attributes.as_fd(), file.as_fd())?;
                    (file, is_exact)
                }
            };
            if is_exact {
                rustix::fs::renameat(&parent, &mixed_name, &parent, &name)?;
            } else {
                mixed.push(mixed_path);
            }
            set_mtime(parent.as_fd(), parent_mtime)?;
            exported = Some((file, is_exact));
        }
    }
    Ok(mixed)
}

/// Opens the parent of `path` below `root` without following symbolic links, and returns it with
/// the last component.
fn open_parent(root: BorrowedFd<'_>, path: &[u8]) -> Sys<(OwnedFd, CString)> {
    let mut names = path
        .split(|byte| *byte == b'/')
        .map(|name| validate_path_component(name).map_err(|_| Errno::INVAL));
    let last = names.next_back().ok_or(Errno::INVAL)??;
    let descend = |dir, name: Sys<CString>| copy::open_directory(dir, &name?);
    Ok((names.try_fold(rustix::io::dup(root)?, descend)?, last))
}

/// Returns an unused path and name that end in `.mixed`, for the entry `name` at `path`.
fn choose_mixed_name(
    parent: &OwnedFd,
    path: &[u8],
    name: &CStr,
    reserved: &BTreeSet<&Vec<u8>>,
) -> Sys<(PathBuf, CString)> {
    const MAX_NAME_BYTES: usize = 255;
    let (prefix, name) = path.split_at(path.len() - name.count_bytes());
    let random = uuid::Uuid::new_v4().simple();
    for suffix in [".mixed".to_owned(), format!(".{random}.mixed")] {
        let stem = &name[..name.len().min(MAX_NAME_BYTES - suffix.len())];
        let path = [prefix, stem, suffix.as_bytes()].concat();
        let name = CString::new(&path[prefix.len()..]).map_err(|_| Errno::INVAL)?;
        if !reserved.contains(&path) && statat(parent, &name, AtFlags::SYMLINK_NOFOLLOW).is_err() {
            return Ok((OsStr::from_bytes(&path).into(), name));
        }
    }
    Err(Errno::EXIST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_of_a_later_version_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let load = |schema: &str| {
            let text = format!(r#"{{{schema}"handle":[1,[]],"size":7,"paths":[]}}"#);
            std::fs::write(dir.path().join(RECORD_FILE), text).unwrap();
            FileRecord::load(&File::open(dir.path()).unwrap().into()).map(|record| record.size)
        };
        assert_eq!(load(""), Ok(7));
        assert_eq!(load(r#""schema":1,"#), Ok(7));
        assert_eq!(load(r#""schema":2,"#), Err(Errno::OPNOTSUPP));
    }
}
