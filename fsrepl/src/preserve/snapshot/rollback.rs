//! Restores the pre-resync snapshot.
//!
//! The log describes the target state, regardless of how the tree reached its current state. A
//! rollback can therefore be interrupted at any point and restarted.
//!
//! 1. Restore names. That can need space, so new files are deleted and grown files are shortened
//!    first. Other conflicting entries are moved aside, directories that must move are detached
//!    from the tree, and then all objects are linked under their saved names. Objects are found by
//!    file handle, wherever they are.
//! 2. Restore content and sizes. The space that the resync has filled is released first, because
//!    the disk may be full.
//! 3. Restore attributes. No later step changes a modification time.
//! 4. Flush the tree and mark the log as obsolete. Only then are the leftovers removed: records may
//!    refer to them, so steps 1 to 3 could not be repeated afterwards.

use super::log::{Attributes, ObjectRef, UndoLog, UndoRecord};
use super::{
    CLONES_DIR, Consistency, DISPLACED_DIR, REMOVED_DIR, Stage, create_or_open_dir,
    open_snapshot_dir,
};
use crate::faults::inject_disk_fault_at;
use crate::id::Timestamp;
use crate::identity::boot_id;
use crate::objects::attributes::{update_owner_and_mode, update_xattrs};
use crate::objects::trees::{
    find_parent_and_name, list_names, open_directory, open_file_or_dir, remove_tree, walk_tree,
};
use crate::objects::{Kind, credentials, set_mtime};
use crate::os::inode_flags;
use crate::os::inode_flags::retry_with_immutable_and_append_cleared;
use crate::os::sys::{self, Sys};
use crate::resync::secondary::PARKED;
use rustc_hash::{FxHashMap, FxHashSet};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Mode, OFlags, Stat, openat, statat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::ffi::{CStr, CString};
use std::io;
use std::sync::atomic::AtomicBool;
use uuid::Uuid;

/// The result of a rollback.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollbackReport {
    /// The generation of the restored data.
    pub generation: Uuid,
    /// The generation of the primary whose resync was interrupted.
    pub source_generation: Uuid,
    /// The number of directory entries that were reverted.
    pub names: u64,
    /// The number of objects whose attributes were checked against the saved ones.
    pub objects: u64,
    /// Bytes of content that were written back, excluding reflinks.
    pub bytes: u64,
    /// The restored data is only guaranteed to hold flushed writes.
    #[serde(default)]
    pub crash_consistent: bool,
}

/// The saved state of one directory entry.
struct SavedEntry {
    dir: ObjectRef,
    name: CString,
    was: Option<(ObjectRef, bool)>,
}

#[derive(Default)]
struct SavedState {
    names: Vec<SavedEntry>,
    attributes: Vec<Attributes>,
    /// The saved content by inode number, in log order.
    content: FxHashMap<u64, Vec<SavedChunk>>,
}

enum SavedChunk {
    Data { offset: u64, at: u64, length: u64 },
    Hole { offset: u64, length: u64 },
    Clone,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ContentPass {
    /// Shortens the files that have grown.
    Shorten,
    /// Restores sizes, holes and reflinks.
    ReleaseSpace,
    WriteData,
}

impl SavedState {
    fn add_record(&mut self, record: UndoRecord, (at, length): (u64, u64)) {
        let mut chunk = |inode, chunk| self.content.entry(inode).or_default().push(chunk);
        match record {
            UndoRecord::Flushed(_)
            | UndoRecord::Created { .. }
            | UndoRecord::Removal { .. }
            | UndoRecord::Next(_) => {}
            UndoRecord::Attributes(attributes) => self.attributes.push(attributes),
            UndoRecord::Name { dir, name, was } => {
                if let Ok(name) = CString::new(name.into_vec()) {
                    self.names.push(SavedEntry { dir, name, was });
                }
            }
            UndoRecord::Data { inode, offset } => {
                chunk(inode, SavedChunk::Data { offset, at, length })
            }
            UndoRecord::Hole {
                inode,
                offset,
                length,
            } => chunk(inode, SavedChunk::Hole { offset, length }),
            UndoRecord::Clone { inode } => chunk(inode, SavedChunk::Clone),
        }
    }

    /// Keeps only the first saved entry that names each directory, because that is the directory's
    /// original location.
    ///
    /// A later resync session may have saved a second entry for the same directory, under a parent
    /// that was created after the snapshot, because that session could not tell that the parent was
    /// new.
    fn deduplicate_directories(&mut self) {
        let mut placed = FxHashSet::default();
        self.names.retain(|entry| match &entry.was {
            Some((object, true)) => placed.insert(object.inode),
            _ => true,
        });
    }
}

/// Restores the tree at `root` to the pre-resync snapshot. The caller must prevent concurrent
/// changes.
///
/// The undo log remains until [`super::discard_snapshot`], so that the caller can first record the
/// new data state.
pub fn roll_back(root: BorrowedFd<'_>, meta_dir: &OwnedFd) -> io::Result<RollbackReport> {
    credentials::switch_to_root();
    let missing = || io::Error::new(io::ErrorKind::NotFound, "no pre-resync snapshot exists");
    let snapshot_dir = open_snapshot_dir(meta_dir)?.ok_or_else(missing)?;
    let mut saved = SavedState::default();
    let mut log = UndoLog::open(&snapshot_dir, |record, payload| {
        saved.add_record(record, payload)
    })?
    .ok_or_else(missing)?;
    match &log.header().stage {
        Stage::Recording => log.verify_payloads()?,
        Stage::Prepared => saved = SavedState::default(),
        Stage::Abandoned(reason) => {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("the pre-resync snapshot was abandoned: {reason}"),
            ));
        }
    }
    saved.deduplicate_directories();
    super::validity::delete_stored_points(meta_dir)?;
    let displaced_dir = create_or_open_dir(&snapshot_dir, DISPLACED_DIR)?;
    let number = list_names(&displaced_dir)?
        .iter()
        .filter_map(|name| name.to_str().ok()?.strip_prefix('x')?.parse().ok())
        .max()
        .unwrap_or(0);
    let mut rollback = Rollback {
        root,
        snapshot_dir: &snapshot_dir,
        displaced_dir,
        number,
        skipped: RefCell::default(),
        report: RollbackReport::default(),
    };
    (
        rollback.report.generation,
        rollback.report.source_generation,
    ) = (log.header().generation, log.header().source_generation);
    rollback.clear_immutable_and_append_flags(&saved.attributes)?;
    rollback.restore_content(&saved, &log, ContentPass::Shorten)?;
    rollback.delete_new_entries(&saved.names)?;
    rollback.restore_directory_entries(&saved.names)?;
    // The leftovers would include the files of a directory that was skipped.
    rollback.confirm_removals()?;
    let emptied = rollback.empty_leftover_files(meta_dir)?;
    saved
        .attributes
        .retain(|attributes| !emptied.contains(&attributes.object.inode));
    for pass in [ContentPass::ReleaseSpace, ContentPass::WriteData] {
        rollback.restore_content(&saved, &log, pass)?;
    }
    rollback.restore_attributes(&saved.attributes)?;
    rollback.confirm_removals()?;
    inject_disk_fault_at("rollback-flush")?;
    crate::io::flush_file_system(root)?;
    log.set_stage_after_data_is_flushed(Stage::Prepared, &boot_id().unwrap_or_default())?;
    rollback.report.crash_consistent = log.header().consistency == Consistency::Crash;
    rollback.delete_files_moved_out_of_tree(meta_dir)?;
    crate::io::flush_file_system(root)?;
    Ok(rollback.report)
}

struct Rollback<'a> {
    root: BorrowedFd<'a>,
    snapshot_dir: &'a OwnedFd,
    displaced_dir: OwnedFd,
    number: u64,
    /// The objects that await [`Rollback::confirm_removals`].
    skipped: RefCell<Vec<ObjectRef>>,
    report: RollbackReport,
}

impl Rollback<'_> {
    /// Opens an object by handle. Returns `None` if it no longer exists, which means that it was
    /// created after the snapshot.
    fn open_object(&self, object: &ObjectRef, flags: libc::c_int) -> Sys<Option<OwnedFd>> {
        let handle = object.file_handle().ok_or(Errno::INVAL)?;
        match sys::open_by_handle(self.root, &handle, flags | libc::O_NOFOLLOW) {
            // A removed object can still be opened while a process holds it open.
            Ok(fd) => Ok((statat(&fd, c"", AtFlags::EMPTY_PATH)?.st_nlink > 0).then_some(fd)),
            Err(Errno::STALE | Errno::NOENT) => {
                self.skipped.borrow_mut().push(object.clone());
                Ok(None)
            }
            Err(err) => Err(err),
        }
    }

    /// Fails if an object that was skipped as removed may merely have been unreadable. A handle
    /// gives `ESTALE` in both cases, so every object is accessed by name.
    fn confirm_removals(&self) -> io::Result<()> {
        let skipped = self.skipped.take();
        if skipped.is_empty() {
            return Ok(());
        }
        walk_tree(self.root, |dir, name, _| {
            let stat = sys::stat_if_present(dir, name)?;
            Ok(stat.is_some_and(|stat| Kind::from_mode(stat.st_mode) == Kind::Directory))
        })?;
        for object in &skipped {
            if self.open_object(object, libc::O_PATH)?.is_some() {
                return Err(Errno::IO.into());
            }
        }
        Ok(())
    }

    fn open_saved_object(&self, attributes: &Attributes) -> Sys<Option<OwnedFd>> {
        let flags = match Kind::from_mode(attributes.mode) {
            Kind::File => libc::O_RDONLY | libc::O_NONBLOCK,
            Kind::Directory => libc::O_RDONLY | libc::O_DIRECTORY,
            Kind::Symlink | Kind::Special => libc::O_PATH,
        };
        self.open_object(&attributes.object, flags)
    }

    /// Clears the immutable and append-only flags, which would prevent the rollback. Flags are
    /// restored last.
    fn clear_immutable_and_append_flags(&self, all: &[Attributes]) -> Sys<()> {
        for attributes in all.iter().filter(|attributes| {
            matches!(
                Kind::from_mode(attributes.mode),
                Kind::File | Kind::Directory
            )
        }) {
            if let Some(fd) = self.open_saved_object(attributes)?
                && let Some(actual) = inode_flags::get_flags(fd.as_fd())
                && actual & inode_flags::LOCKING != 0
            {
                inode_flags::set_flags(fd.as_fd(), actual & !inode_flags::LOCKING);
            }
        }
        Ok(())
    }

    /// Deletes the names that the resync has added, also within new directories, unless they keep
    /// an object of the snapshot alive. Moving them all aside would need space for each.
    fn delete_new_entries(&mut self, names: &[SavedEntry]) -> io::Result<()> {
        let saved_inode = |entry: &SavedEntry| entry.was.as_ref().map(|(object, _)| object.inode);
        // An object of the snapshot either has all its original names or is in this set.
        let moved: FxHashSet<u64> = names.iter().filter_map(saved_inode).collect();
        let is_directory = |stat: &Stat| Kind::from_mode(stat.st_mode) == Kind::Directory;
        let is_needed = |stat: &Stat| {
            moved.contains(&stat.st_ino) && (is_directory(stat) || stat.st_nlink <= 1)
        };
        for entry in names {
            let Some(dir) = self.open_object(&entry.dir, libc::O_RDONLY | libc::O_DIRECTORY)?
            else {
                continue;
            };
            let stat = match statat(&dir, &*entry.name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => continue,
                other => other?,
            };
            if saved_inode(entry) == Some(stat.st_ino) || is_needed(&stat) {
                continue;
            }
            inject_disk_fault_at("rollback-unlink")?;
            if is_directory(&stat) {
                walk_tree(
                    open_directory(&dir, &entry.name)?.as_fd(),
                    |dir, name, _| {
                        let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
                        Ok(!is_needed(&stat)
                            && !try_delete(dir, name, &stat)
                            && is_directory(&stat))
                    },
                )?;
            }
            self.report.names += u64::from(try_delete(dir.as_fd(), &entry.name, &stat));
        }
        Ok(())
    }

    fn restore_directory_entries(&mut self, names: &[SavedEntry]) -> io::Result<()> {
        let mut missing = Vec::new();
        for entry in names {
            let Some(dir) = self.open_object(&entry.dir, libc::O_RDONLY | libc::O_DIRECTORY)?
            else {
                continue;
            };
            match statat(&dir, &*entry.name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => {}
                Err(err) => return Err(err.into()),
                Ok(stat) => {
                    let current = ObjectRef::new(
                        stat.st_ino,
                        &sys::name_to_handle(dir.as_fd(), &entry.name)?,
                    );
                    if entry.was.as_ref().is_some_and(|(was, _)| *was == current) {
                        continue;
                    }
                    inject_disk_fault_at("rollback-unlink")?;
                    self.move_out_of_tree(&dir, &entry.name)?;
                    self.report.names += 1;
                }
            }
            if let Some((was, directory)) = &entry.was {
                missing.push((entry, was, *directory));
            }
        }
        // First move every directory that is not at its original location out of the tree, because
        // one may have to be restored into a directory that is currently its own descendant.
        for (_, was, _) in missing.iter().filter(|(_, _, directory)| *directory) {
            let object_fd = self.open_required_object(was, libc::O_RDONLY | libc::O_DIRECTORY)?;
            let temp_name = temporary_name(was);
            if statat(&self.displaced_dir, &*temp_name, AtFlags::SYMLINK_NOFOLLOW).is_ok() {
                continue;
            }
            let (parent, name) = find_parent_and_name(&object_fd)?;
            retry_with_immutable_and_append_cleared(&[object_fd.as_fd(), parent.as_fd()], || {
                rustix::fs::renameat(&parent, &*name, &self.displaced_dir, &*temp_name)
            })?;
        }
        for (entry, was, directory) in missing {
            inject_disk_fault_at("rollback-link")?;
            let dir = self.open_required_object(&entry.dir, libc::O_RDONLY | libc::O_DIRECTORY)?;
            if directory {
                let object_fd =
                    self.open_required_object(was, libc::O_RDONLY | libc::O_DIRECTORY)?;
                retry_with_immutable_and_append_cleared(&[object_fd.as_fd(), dir.as_fd()], || {
                    rustix::fs::renameat(
                        &self.displaced_dir,
                        &*temporary_name(was),
                        &dir,
                        &*entry.name,
                    )
                })?;
            } else {
                let object_fd = self.open_required_object(was, libc::O_PATH)?;
                let readable_fd =
                    sys::reopen(object_fd.as_fd(), libc::O_RDONLY | libc::O_NONBLOCK).ok();
                let fds: Vec<_> = readable_fd
                    .iter()
                    .map(AsFd::as_fd)
                    .chain([dir.as_fd()])
                    .collect();
                retry_with_immutable_and_append_cleared(&fds, || {
                    rustix::fs::linkat(&object_fd, c"", &dir, &*entry.name, AtFlags::EMPTY_PATH)
                })?;
            }
            self.report.names += 1;
        }
        Ok(())
    }

    fn open_required_object(&self, object: &ObjectRef, flags: libc::c_int) -> io::Result<OwnedFd> {
        let gone = || {
            io::Error::other(format!(
                "a file or directory that the pre-resync snapshot needs no longer exists (inode \
                 {})",
                object.inode
            ))
        };
        self.open_object(object, flags)?.ok_or_else(gone)
    }

    fn move_out_of_tree(&mut self, dir: &OwnedFd, name: &CStr) -> Sys<()> {
        self.number += 1;
        let temp_name =
            CString::new(format!("x{}", self.number)).expect("the name should contain no NUL");
        let object_fd = open_file_or_dir(dir.as_fd(), name)?;
        let fds: Vec<_> = object_fd
            .iter()
            .map(AsFd::as_fd)
            .chain([dir.as_fd()])
            .collect();
        retry_with_immutable_and_append_cleared(&fds, || {
            rustix::fs::renameat(dir, name, &self.displaced_dir, &*temp_name)
        })?;
        // If both names are hard links to the same inode, the rename does nothing.
        match retry_with_immutable_and_append_cleared(&fds, || {
            rustix::fs::unlinkat(dir, name, AtFlags::empty())
        }) {
            Err(Errno::NOENT) => Ok(()),
            other => other,
        }
    }

    /// Truncates the files that have no name in the restored tree, and returns their inode numbers.
    /// They cannot be removed yet, because records may refer to them.
    fn empty_leftover_files(&self, meta_dir: &OwnedFd) -> io::Result<FxHashSet<u64>> {
        let (mut emptied, mut links) = (FxHashSet::default(), FxHashMap::default());
        for (parent, name) in self.list_leftover_dirs(meta_dir) {
            let leftovers = match open_directory(parent, name) {
                Err(Errno::NOENT) => continue,
                other => other?,
            };
            walk_tree(leftovers.as_fd(), |dir, name, _| {
                let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
                let kind = Kind::from_mode(stat.st_mode);
                let seen = links.entry(stat.st_ino).or_insert(0);
                *seen += 1;
                if kind == Kind::File && *seen == stat.st_nlink {
                    let flags = OFlags::WRONLY
                        | OFlags::TRUNC
                        | OFlags::NONBLOCK
                        | OFlags::NOFOLLOW
                        | OFlags::CLOEXEC;
                    // An immutable or leased file keeps its space until it is removed.
                    if openat(dir, name, flags, Mode::empty()).is_ok() {
                        emptied.insert(stat.st_ino);
                    }
                }
                Ok(kind == Kind::Directory)
            })?;
        }
        Ok(emptied)
    }

    /// Returns the parent and the name of each directory that holds objects outside the tree.
    fn list_leftover_dirs<'a>(&'a self, meta_dir: &'a OwnedFd) -> [(&'a OwnedFd, &'a CStr); 3] {
        [
            (self.snapshot_dir, REMOVED_DIR),
            (self.snapshot_dir, DISPLACED_DIR),
            (meta_dir, PARKED),
        ]
    }

    fn restore_content(
        &mut self,
        saved: &SavedState,
        log: &UndoLog,
        pass: ContentPass,
    ) -> io::Result<()> {
        let clones = create_or_open_dir(self.snapshot_dir, CLONES_DIR)?;
        for attributes in saved
            .attributes
            .iter()
            .filter(|attributes| Kind::from_mode(attributes.mode) == Kind::File)
        {
            let chunks = saved
                .content
                .get(&attributes.object.inode)
                .map_or(&[][..], Vec::as_slice);
            let actual = self
                .open_saved_object(attributes)?
                .map(|fd| rustix::fs::fstat(&fd))
                .transpose()?;
            let Some(actual) = actual else { continue };
            let size = actual.st_size as u64;
            let is_restored = match pass {
                ContentPass::Shorten => size <= attributes.size,
                _ => chunks.is_empty() && size == attributes.size,
            };
            if is_restored {
                continue;
            }
            let Some(file) =
                self.open_object(&attributes.object, libc::O_RDWR | libc::O_NONBLOCK)?
            else {
                continue;
            };
            if pass == ContentPass::ReleaseSpace
                && chunks
                    .iter()
                    .any(|chunk| matches!(chunk, SavedChunk::Clone))
            {
                let name = CString::new(attributes.object.inode.to_string()).expect("digits");
                let clone = openat(
                    &clones,
                    &*name,
                    OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
                    Mode::empty(),
                )?;
                rustix::fs::ftruncate(&file, attributes.size)?;
                rustix::fs::ioctl_ficlone(&file, &clone)?;
            }
            rustix::fs::ftruncate(&file, attributes.size)?;
            let is_due = |chunk: &&SavedChunk| match chunk {
                SavedChunk::Data { .. } => pass == ContentPass::WriteData,
                SavedChunk::Hole { .. } | SavedChunk::Clone => pass == ContentPass::ReleaseSpace,
            };
            for chunk in chunks.iter().filter(is_due) {
                inject_disk_fault_at("rollback-content")?;
                self.restore_chunk(&file, chunk, log)?;
            }
        }
        Ok(())
    }

    fn restore_chunk(
        &mut self,
        file: &OwnedFd,
        chunk: &SavedChunk,
        log: &UndoLog,
    ) -> io::Result<()> {
        match chunk {
            SavedChunk::Clone => {}
            SavedChunk::Hole { offset, length } => {
                sys::fallocate(
                    file.as_fd(),
                    libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
                    *offset,
                    *length,
                )?;
            }
            SavedChunk::Data { offset, at, length } => {
                let mut data = vec![0; *length as usize];
                log.read_payload(*at, &mut data)?;
                let mut written_total = 0;
                while written_total < data.len() {
                    match rustix::io::pwrite(
                        file,
                        &data[written_total..],
                        offset + written_total as u64,
                    ) {
                        Ok(0) => return Err(Errno::IO.into()),
                        Ok(written) => written_total += written,
                        Err(Errno::INTR) => {}
                        Err(err) => return Err(err.into()),
                    }
                }
                self.report.bytes += length;
            }
        }
        Ok(())
    }

    fn restore_attributes(&mut self, all: &[Attributes]) -> io::Result<()> {
        for attributes in all {
            let Some(fd) = self.open_saved_object(attributes)? else {
                continue;
            };
            inject_disk_fault_at("rollback-attributes")?;
            apply_attributes(fd.as_fd(), attributes)?;
            self.report.objects += 1;
        }
        Ok(())
    }

    /// Deletes the objects that the resync or the rollback moved out of the tree, once all objects
    /// of the snapshot have their names again. Reflinked copies are removed later.
    fn delete_files_moved_out_of_tree(&self, meta_dir: &OwnedFd) -> Sys<()> {
        let never_stop = AtomicBool::new(false);
        for (parent, name) in self.list_leftover_dirs(meta_dir) {
            inject_disk_fault_at("rollback-clear")?;
            remove_tree(parent, name, &never_stop)?;
        }
        Ok(())
    }
}

/// Removes an entry. Returns false if it remains, for example because it is immutable or not empty.
fn try_delete(dir: BorrowedFd<'_>, name: &CStr, stat: &Stat) -> bool {
    let (file, flags) = match Kind::from_mode(stat.st_mode) {
        Kind::Directory => (None, AtFlags::REMOVEDIR),
        Kind::File if stat.st_nlink == 1 => {
            let access = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            (
                openat(dir, name, access, Mode::empty()).ok(),
                AtFlags::empty(),
            )
        }
        _ => (None, AtFlags::empty()),
    };
    let is_deleted = rustix::fs::unlinkat(dir, name, flags).is_ok();
    if is_deleted && let Some(file) = file {
        // A cached descriptor would keep the blocks allocated.
        let _ = rustix::fs::ftruncate(file, 0);
    }
    is_deleted
}

/// Returns the temporary name of a directory that is being moved.
fn temporary_name(object: &ObjectRef) -> CString {
    CString::new(format!("d{}", object.inode)).expect("the name should contain no NUL")
}

fn apply_attributes(fd: BorrowedFd<'_>, saved: &Attributes) -> Sys<()> {
    let stat = || statat(fd, c"", AtFlags::EMPTY_PATH);
    update_owner_and_mode(fd, &stat()?, saved.uid, saved.gid, saved.mode)?;
    update_xattrs(fd, &saved.xattrs)?;
    // Setting an ACL changes the mode, and changing the owner may have cleared a set-ID bit.
    update_owner_and_mode(fd, &stat()?, saved.uid, saved.gid, saved.mode)?;
    set_mtime(
        fd,
        Timestamp {
            sec: saved.mtime.0,
            nsec: saved.mtime.1,
        },
    )?;
    if let Some(saved) = saved.flags {
        inode_flags::set_flags(fd, saved);
    }
    Ok(())
}
