//! Conflict copies. Before a resync overwrites data that only this replica has, the data is
//! preserved in a browsable tree (`.understudy/conflicts/ID/tree`), where it stays until an
//! operator removes it.
//!
//! The data of a replica that diverged while degraded is copied ([`diverged`]). Data that is
//! unrelated to the peer's is moved there unchanged ([`unrelated`]).

mod differing;
mod diverged;
mod export_target;
mod image;
mod large_files;
mod manifest;
mod newest;
mod selected;
mod unrelated;

pub use crate::preserve::copy::{CopyError, LOST_FOUND};
pub use differing::save_selection_as_conflict_copy;
pub use diverged::{
    can_copy_everything, has_dirty_objects, save_changes_as_conflict_copy,
    save_inodes_as_conflict_copy,
};
pub use export_target::ExportTarget;
pub use image::{MIXED_IMAGE_FILE, open_saved_blocks};
pub use large_files::{
    measure_large_files, measure_live_files, measure_space_demand, release_restored_files,
};
pub use manifest::{Manifest, MoveStage, list_copies, list_copies_for_display};
pub use newest::{NewestFile, NewestFiles};
pub use selected::save_matching_as_conflict_copy;
pub use unrelated::{
    cancel_pending_moves, count_moved_files_and_update_manifests, has_files_in_lost_and_found,
    measure_tree, move_into_conflict_copy, record_pending_move_to_conflict_copy,
};

use crate::limits::CONFLICT_COPY_SPACE_DIVISOR;
use crate::objects::cursor::DirCursor;
use crate::objects::trees::remove_tree;
use crate::objects::{Kind, META_DIR, Objects};
use crate::os::free_space::measure_free_bytes;
use crate::os::sys::Sys;
use crate::preserve::copy::{self, Choice, CopyHooks, Original, TreeCopier};
use manifest::{MANIFEST, SCHEMA, read_manifest};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, Mode, mkdirat};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::SystemTime;
use uuid::Uuid;

const COPIES_DIR: &CStr = c"conflicts";
/// Begins the name under which an untrusted metadata directory is stored in its successor.
pub(crate) const SET_ASIDE_PREFIX: &str = "conflicts.";
const TREE: &CStr = c"tree";

/// A space limit for a copy, and the totals copied so far.
#[derive(Clone, Debug)]
pub struct Budget {
    limit: u64,
    /// Bytes copied, counted as if no blocks were shared by reflinks.
    pub bytes: u64,
    /// The number of files, links and device nodes copied.
    pub files: u64,
    /// The number of directories created.
    pub directories: u64,
    image: image::ImageHandling,
    large_files: large_files::LargeFiles,
}

impl Budget {
    /// Creates a budget of `limit` bytes.
    pub fn with_limit(limit: u64) -> Budget {
        Budget {
            limit,
            bytes: 0,
            files: 0,
            directories: 0,
            image: image::ImageHandling::Copy,
            large_files: Default::default(),
        }
    }

    /// Creates a budget of the free space on the file system of `root`, divided by
    /// [`CONFLICT_COPY_SPACE_DIVISOR`].
    pub fn from_free_space(root: impl AsFd) -> Sys<Budget> {
        let free = measure_free_bytes(root)?;
        Ok(Budget::with_limit(free / CONFLICT_COPY_SPACE_DIVISOR))
    }

    /// Makes [`save_changes_as_conflict_copy`] save only the overwritten blocks of large files.
    pub fn defer_large_files(&mut self, objects: &Objects) {
        self.large_files = large_files::LargeFiles::new(objects, self.limit);
    }

    fn is_exceeded(&self) -> bool {
        self.bytes > self.limit
    }

    fn consume_bytes(&mut self, bytes: u64) -> Sys<()> {
        self.bytes += bytes;
        if self.is_exceeded() {
            Err(Errno::NOSPC)
        } else {
            Ok(())
        }
    }
}

impl CopyHooks for &mut Budget {
    const SKIPS_MISSING: bool = true;

    fn admit(&mut self, original: &Original<'_>) -> Sys<bool> {
        if original.kind() == Kind::Directory {
            self.directories += 1;
            return Ok(true);
        }
        self.files += 1;
        if self.image.try_defer(&original.stat)
            || self.large_files.try_defer(original, self.bytes)?
        {
            return Ok(false);
        }
        if original.kind() == Kind::File {
            // The full size counts even for a reflink, because the blocks may be unshared later.
            self.consume_bytes(original.stat.st_blocks as u64 * 512)?;
        }
        Ok(true)
    }

    fn count_link(&mut self) {
        self.files += 1;
    }
}

/// Formats a relative path for a record, with a leading `/`. Only the end of a path that exceeds
/// `PATH_MAX` is kept, because the paths of a deep tree would need quadratic space.
fn format_tree_path(path: &Path) -> String {
    let bytes = path.as_os_str().as_encoded_bytes();
    let omitted = bytes.len().saturating_sub(libc::PATH_MAX as usize);
    let prefix = if omitted == 0 { '/' } else { '…' };
    format!("{prefix}{}", String::from_utf8_lossy(&bytes[omitted..]))
}

/// The fields of a [`Manifest`] that state where a conflict copy comes from.
#[derive(Clone, Copy, Debug)]
pub struct Provenance<'a> {
    /// The ID from [`choose_copy_id_for_all_directories`], or `None` for a copy of this
    /// directory alone.
    pub shared_id: Option<&'a str>,
    /// The generation of the copied data, or nil if the data belongs to none.
    pub generation: Uuid,
    /// The replication session whose resync is about to overwrite the copied data, if any.
    pub session: Option<u64>,
    /// See [`Manifest::after_power_cut`].
    pub after_power_cut: bool,
    /// See [`Manifest::after_split_brain`].
    pub after_split_brain: bool,
    /// Why the copy was made, for the operator.
    pub reason: &'a str,
}

/// A conflict copy under construction. It is durable and listed only after it has been finished.
pub struct CopyBuilder {
    copies_dir: OwnedFd,
    id: CString,
    tree: OwnedFd,
    /// True if the directory is a volume that contains nothing but its image.
    has_only_image: bool,
    /// The space limit and the totals copied so far.
    pub budget: Budget,
}

fn open_copies_dir(meta_dir: impl AsFd) -> Sys<OwnedFd> {
    match mkdirat(&meta_dir, COPIES_DIR, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => copy::open_directory(meta_dir.as_fd(), COPIES_DIR),
        Err(err) => Err(err),
    }
}

/// Returns a new ID, which consists of the current time and the first digits of `generation`.
pub fn generate_copy_id(generation: Uuid) -> String {
    let time = humantime::format_rfc3339_seconds(SystemTime::now())
        .to_string()
        .replace([':', '-'], "");
    format!("{time}-{}", &generation.simple().to_string()[..8])
}

fn is_valid_copy_id(id: &str) -> bool {
    !id.is_empty()
        && id
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Returns the ID under which all directories of a replica save their parts of one conflict copy.
///
/// If an earlier attempt has saved a part, which `is_part` recognises, its ID is used again.
pub fn choose_copy_id_for_all_directories(
    meta_dirs: impl IntoIterator<Item = impl AsFd>,
    generation: Uuid,
    is_part: impl Fn(&Manifest) -> bool,
) -> String {
    meta_dirs
        .into_iter()
        // An unreadable directory is reported when its part is saved.
        .flat_map(|meta_dir| list_copies(meta_dir).unwrap_or_default())
        .filter(|copy| copy.generation == generation && is_part(copy))
        .map(|copy| copy.id)
        .filter(|id| is_valid_copy_id(id))
        .max()
        .unwrap_or_else(|| generate_copy_id(generation))
}

impl CopyBuilder {
    /// Creates an empty conflict copy for `generation` in the replica's metadata directory.
    fn begin(meta_dir: impl AsFd, generation: Uuid, budget: Budget) -> Sys<CopyBuilder> {
        Self::begin_with_id(meta_dir, &generate_copy_id(generation), budget)
    }

    /// Creates an empty conflict copy with the given ID. If that is taken, a number is appended.
    fn begin_with_id(meta_dir: impl AsFd, id: &str, budget: Budget) -> Sys<CopyBuilder> {
        let copies_dir = open_copies_dir(meta_dir)?;
        for number in 0..100 {
            let id = CString::new(match number {
                0 => id.to_owned(),
                _ => format!("{id}-{number}"),
            });
            let Ok(id) = id else { return Err(Errno::INVAL) };
            match mkdirat(&copies_dir, &id, Mode::RWXU) {
                Ok(()) => {
                    let copy_dir = copy::open_directory(copies_dir.as_fd(), &id)?;
                    crate::faults::inject_disk_fault_at("copy-create")?;
                    mkdirat(&copy_dir, TREE, Mode::RWXU)?;
                    let tree = copy::open_directory(copy_dir.as_fd(), TREE)?;
                    return Ok(CopyBuilder {
                        copies_dir,
                        id,
                        tree,
                        has_only_image: false,
                        budget,
                    });
                }
                Err(Errno::EXIST) => {}
                Err(err) => return Err(err),
            }
        }
        Err(Errno::EXIST)
    }

    /// Returns the directory into which files are copied.
    pub fn destination_dir(&self) -> BorrowedFd<'_> {
        self.tree.as_fd()
    }

    /// Copies the chosen entries of the replicated directory `root`, and then its attributes.
    fn copy_chosen(
        &mut self,
        root: BorrowedFd<'_>,
        mut choose: impl FnMut(&DirCursor, &Original<'_>) -> Choice,
    ) -> Sys<()> {
        let mut copier = TreeCopier::new(self.tree.as_fd(), &mut self.budget)?;
        let copied = copier.copy_entries(root, |parent, original| {
            if original.path == Path::new(META_DIR) {
                Choice::Skip
            } else {
                choose(parent, original)
            }
        });
        if let Err(err) = copied {
            if !self.budget.is_exceeded() {
                tracing::warn!(%err, "failed to add an object to a conflict copy");
            }
            return Err(err.errno);
        }
        copy::copy_attributes(root, &self.tree)
    }

    fn build_manifest(&self, generation: Uuid, reason: &str) -> Manifest {
        Manifest {
            schema: SCHEMA,
            id: self.id.to_string_lossy().into_owned(),
            time: humantime::format_rfc3339_millis(SystemTime::now()).to_string(),
            reason: reason.to_owned(),
            generation,
            session: None,
            files: self.budget.files,
            directories: self.budget.directories,
            bytes: self.budget.bytes,
            newest_files: Vec::new(),
            renamed_in: Vec::new(),
            whole: false,
            moving: None,
            image_size: self.budget.image.selected_size(),
            large_files: Some(self.budget.large_files.count()).filter(|count| *count > 0),
            after_power_cut: false,
            after_split_brain: false,
        }
    }

    /// Flushes the copy and writes its manifest. An empty copy is removed, and `None` is returned.
    fn finish(
        self,
        provenance: Provenance<'_>,
        renamed_in: Vec<String>,
        whole: bool,
    ) -> io::Result<Option<Manifest>> {
        if self.budget.files + self.budget.directories == 0 && renamed_in.is_empty() {
            self.abort()?;
            return Ok(None);
        }
        // The list of newest files is informational, so a failure to build it is ignored.
        let newest_files =
            unrelated::measure_tree(self.destination_dir(), Budget::with_limit(u64::MAX))
                .ok()
                .flatten()
                .map(|(_, newest)| newest)
                .unwrap_or_default();
        let manifest = Manifest {
            renamed_in,
            newest_files,
            whole: whole || self.covers_whole_volume(),
            session: provenance.session,
            after_power_cut: provenance.after_power_cut,
            after_split_brain: provenance.after_split_brain,
            ..self.build_manifest(provenance.generation, provenance.reason)
        };
        crate::io::flush_file_system(&self.tree)?;
        manifest.store(&self.copies_dir)?;
        Ok(Some(manifest))
    }

    /// Removes the unfinished copy.
    pub fn abort(self) -> Sys<()> {
        remove_tree(&self.copies_dir, &self.id, &AtomicBool::new(false))
    }
}

/// Activates the conflict copies that save blocks. Must precede the first change of every session.
pub fn resume_image_copies(objects: &Objects, meta_dir: &OwnedFd) -> io::Result<()> {
    let mut result = Ok(());
    for manifest in list_copies(meta_dir)? {
        for resume in [large_files::resume_large_files, image::resume_image] {
            result = result.and(resume(objects, meta_dir.as_fd(), &manifest));
        }
    }
    Ok(result?)
}

/// Returns true if the conflict copy `id` exists, and a resync cannot overwrite any data that it
/// was made for. A copy that saves blocks ends their protection when its own resync completes.
pub fn is_copy_protecting(meta_dir: &OwnedFd, id: &str) -> io::Result<bool> {
    let Some(manifest) = list_copies(meta_dir)?
        .into_iter()
        .find(|copy| copy.id == id)
    else {
        return Ok(false);
    };
    let image_dir = manifest
        .image_size
        .map(|_| image::open_copy_dir(meta_dir.as_fd(), id));
    for dir in large_files::open_blocks_dirs(meta_dir.as_fd(), &manifest).chain(image_dir) {
        if !crate::image_copy::has_protected_ranges(&dir?) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The result of exporting a conflict copy.
#[derive(Clone, Debug)]
pub struct Exported {
    /// True if the export contains [`MIXED_IMAGE_FILE`] instead of the exact image of a volume.
    pub has_mixed_image: bool,
    /// The relative paths of the exported large files that are not exact.
    pub mixed_files: Vec<PathBuf>,
}

/// Copies the content of the conflict copy `id` into the empty directory `to`, which no other user
/// may be able to access. Returns `None` if there is no such copy.
pub fn export_copy(
    meta_dir: impl AsFd,
    id: &str,
    to: BorrowedFd<'_>,
) -> Result<Option<Exported>, CopyError> {
    let to_copy_error = |err: io::Error| crate::os::sys::to_errno(&err);
    let Some(tree) = list_copies(&meta_dir)
        .map_err(to_copy_error)?
        .into_iter()
        .find(|tree| tree.id == id)
    else {
        return Ok(None);
    };
    let from =
        unrelated::open_copy_root(&open_copies_dir(&meta_dir)?, &tree).map_err(to_copy_error)?;
    TreeCopier::new(to, ())?.copy_entries(from.as_fd(), |_, _| Choice::Copy)?;
    let has_mixed_image = image::export_image(meta_dir.as_fd(), &tree, to)?;
    let mixed_files = large_files::export_large_files(meta_dir.as_fd(), &tree, to)?;
    copy::copy_attributes(from.as_fd(), to)?;
    crate::io::flush_file_system(to)?;
    Ok(Some(Exported {
        has_mixed_image,
        mixed_files,
    }))
}

/// Removes the conflict copy `id`. Returns false if there is no such copy.
///
/// # Errors
/// `EBUSY` while files are still to be moved into it: its manifest is then the only record that the
/// directory's content must not be overwritten.
pub fn remove_copy(meta_dir: impl AsFd, id: &str) -> io::Result<bool> {
    let copies_dir = open_copies_dir(meta_dir)?;
    let Some(name) = CString::new(id).ok().filter(|_| is_valid_copy_id(id)) else {
        return Ok(false);
    };
    match rustix::fs::statat(&copies_dir, &*name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => return Ok(false),
        other => drop(other?),
    }
    let moving = match read_manifest(&copies_dir, &name) {
        Err(err) if err.kind() == io::ErrorKind::InvalidData => None,
        manifest => manifest?.and_then(|manifest| manifest.moving),
    };
    if moving.is_some_and(MoveStage::is_moving_files) {
        return Err(Errno::BUSY.into());
    }
    delete_copy_files(&copies_dir, &name)?;
    Ok(true)
}

/// Removes all conflict copies, including unfinished ones.
pub fn remove_all_copies(meta_dir: impl AsFd) -> io::Result<()> {
    let copies_dir = match copy::open_directory(meta_dir.as_fd(), COPIES_DIR) {
        Err(Errno::NOENT) => return Ok(()),
        other => other?,
    };
    let ids = copy::list_names(copies_dir.as_fd())?;
    Ok(ids
        .iter()
        .try_for_each(|id| delete_copy_files(&copies_dir, id))?)
}

/// Deletes a conflict copy, manifest first, so that a partly removed tree is never listed as
/// complete.
fn delete_copy_files(copies_dir: &OwnedFd, id: &CStr) -> Sys<()> {
    let never_cancelled = AtomicBool::new(false);
    match copy::open_directory(copies_dir.as_fd(), id) {
        Ok(dir) => {
            remove_tree(&dir, MANIFEST, &never_cancelled)?;
            rustix::fs::fsync(&dir)?;
        }
        Err(Errno::NOTDIR | Errno::LOOP) => {}
        Err(err) => return Err(err),
    }
    remove_tree(copies_dir, id, &never_cancelled)?;
    rustix::fs::fsync(copies_dir)
}

/// Removes the unfinished copies (those without a manifest) that a killed engine left behind.
pub fn remove_unfinished_copies(meta_dir: impl AsFd) -> io::Result<()> {
    let copies_dir = open_copies_dir(meta_dir)?;
    for id in copy::list_names(copies_dir.as_fd())? {
        // An unreadable copy stays, and is reported before a resync.
        if matches!(read_manifest(&copies_dir, &id), Ok(None)) {
            remove_tree(&copies_dir, &id, &AtomicBool::new(false))?;
        }
    }
    Ok(())
}
