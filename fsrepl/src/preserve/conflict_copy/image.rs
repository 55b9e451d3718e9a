//! Connects conflict copies to the saved blocks of a volume's image ([`crate::image_copy`]).

use super::{COPIES_DIR, CopyBuilder, LOST_FOUND, Manifest};
use crate::activity_log::{Aspect, DirtySet, RegionKey};
use crate::id::ObjectId;
use crate::image_copy::{Range, SavedBlocks, Tracker};
use crate::objects::image::{Provisioning, open_image, stat_image};
use crate::objects::{META_DIR, Objects};
use crate::os::sys::Sys;
use crate::preserve::copy;
use fsrepl_types::volume::IMAGE_FILE;
use rustc_hash::FxHashMap;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{Mode, OFlags, Stat, fstat, ftruncate, openat};
use rustix::io::Errno;
use std::ffi::CString;
use std::fs::File;

/// The protected ranges of an image that may have unique data anywhere.
pub(super) const WHOLE_IMAGE: &[Range] = &[(0, u64::MAX)];

/// The treatment of a volume's image while a conflict copy is built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ImageHandling {
    /// All selected files are copied.
    Copy,
    /// The file with this inode number is not copied if it is selected.
    Defer { inode: u64 },
    /// The image has been selected, so its blocks must be saved.
    Selected { size: u64 },
}

impl ImageHandling {
    /// Returns true if the selected file `stat` is an image that must not be copied.
    pub(super) fn try_defer(&mut self, stat: &Stat) -> bool {
        let is_image = *self == ImageHandling::Defer { inode: stat.st_ino };
        if is_image {
            *self = ImageHandling::Selected {
                size: stat.st_size as u64,
            };
        }
        is_image
    }

    /// Returns the size of the image if the copy consists of its saved blocks.
    pub(super) fn selected_size(self) -> Option<u64> {
        match self {
            ImageHandling::Selected { size } => Some(size),
            ImageHandling::Copy | ImageHandling::Defer { .. } => None,
        }
    }
}

impl CopyBuilder {
    /// Exempts the image of a volume from being copied, unless it can be cloned. A thick image is
    /// never cloned, because writes to shared blocks would need space that is not reserved.
    pub(super) fn defer_image(&mut self, objects: &Objects) -> Sys<()> {
        let Some(provisioning) = objects.provisioning() else {
            return Ok(());
        };
        let Some(image) = stat_image(objects.root())? else {
            return Ok(());
        };
        let can_clone = provisioning == Provisioning::Thin
            && image.st_blocks as u64 * 512 <= self.budget.limit
            && copy::supports_reflink(self.destination_dir());
        if !can_clone {
            self.budget.image = ImageHandling::Defer {
                inode: image.st_ino,
            };
        }
        let expected = [
            IMAGE_FILE.as_bytes(),
            META_DIR.as_bytes(),
            LOST_FOUND.to_bytes(),
        ];
        let names = copy::list_names(objects.root())?;
        self.has_only_image = names.iter().all(|name| expected.contains(&name.as_bytes()));
        Ok(())
    }

    /// Returns true if the directory is a volume, and this copy covers its only file.
    pub(super) fn covers_whole_volume(&self) -> bool {
        self.has_only_image
            && (self.budget.image.selected_size().is_some()
                || matches!(stat_image(&self.tree), Ok(Some(_))))
    }

    /// Starts saving the blocks of the image before they are overwritten, if it has been selected.
    pub(super) fn track_image(&self, objects: &Objects, protected: &[Range]) -> Sys<()> {
        if self.budget.image.selected_size().is_none() {
            return Ok(());
        }
        let image = open_image(objects.root(), OFlags::RDONLY)?.ok_or(Errno::NOENT)?;
        let copy_dir = copy::open_directory(self.copies_dir.as_fd(), &self.id)?;
        let id = self.id.to_string_lossy().into_owned();
        objects
            .image_trackers
            .add(Tracker::create(id, copy_dir, image.as_fd(), protected)?);
        Ok(())
    }

    /// Like [`CopyBuilder::track_image`], but saves the `protected` ranges at once.
    pub(super) fn save_image_ranges(&self, objects: &Objects, protected: &[Range]) -> Sys<()> {
        if self.budget.image.selected_size().is_none() {
            return Ok(());
        }
        self.track_image(objects, protected)?;
        let image = open_image(objects.root(), OFlags::RDONLY)?.ok_or(Errno::NOENT)?;
        objects
            .image_trackers
            .save_protected_now(&self.id.to_string_lossy(), image.as_fd())
    }
}

/// Returns the ranges of the file `inode` that `dirty` covers. `ranges` is the result of
/// [`DirtySet::ranges_by_file`].
pub(super) fn find_dirty_ranges(
    objects: &Objects,
    (dirty, ranges): (&DirtySet, &FxHashMap<ObjectId, Vec<Range>>),
    inode: u64,
) -> Vec<Range> {
    objects
        .table
        .find_by_inode(inode)
        .filter(|id| objects.open_for_metadata(*id).is_ok())
        .filter(|id| !dirty.covers(RegionKey::for_object(Aspect::Content, *id)))
        .map_or_else(
            || WHOLE_IMAGE.to_vec(),
            |id| ranges.get(&id).cloned().unwrap_or_default(),
        )
}

pub(super) fn open_copy_dir(meta_dir: BorrowedFd<'_>, id: &str) -> Sys<OwnedFd> {
    let id = CString::new(id)
        .ok()
        .filter(|_| super::is_valid_copy_id(id));
    let copies_dir = copy::open_directory(meta_dir, COPIES_DIR)?;
    copy::open_directory(copies_dir.as_fd(), &id.ok_or(Errno::INVAL)?)
}

/// Activates the tracker of a copy's image, if it has one.
pub(super) fn resume_image(
    objects: &Objects,
    meta_dir: BorrowedFd<'_>,
    manifest: &Manifest,
) -> Sys<()> {
    let Some(size) = objects.provisioning().and(manifest.image_size) else {
        return Ok(());
    };
    let image = stat_image(objects.root())?;
    let dir = open_copy_dir(meta_dir, &manifest.id)?;
    objects
        .image_trackers
        .resume(&manifest.id, dir, size, image.as_ref(), None)
}

/// Opens the saved blocks of the conflict copy `id`.
pub fn open_saved_blocks(meta_dir: BorrowedFd<'_>, id: &str) -> Sys<SavedBlocks> {
    let image = stat_image(copy::open_directory(meta_dir, c"..")?)?;
    SavedBlocks::open(&open_copy_dir(meta_dir, id)?, image.as_ref())
}

/// Reassembles the image of a conflict copy in the directory `to`, if it has one. Returns true if
/// the result is mixed with newer data. Only an exact image gets the original name.
pub(super) fn export_image(
    meta_dir: BorrowedFd<'_>,
    manifest: &Manifest,
    to: BorrowedFd<'_>,
) -> Sys<bool> {
    const UNFINISHED_FILE: &str = "image.unfinished";
    let Some(size) = manifest.image_size else {
        return Ok(false);
    };
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let target = File::from(openat(to, UNFINISHED_FILE, flags, Mode::RUSR | Mode::WUSR)?);
    let image = open_image(copy::open_directory(meta_dir, c"..")?, OFlags::RDONLY)?;
    let is_exact = reassemble_file(
        &open_copy_dir(meta_dir, &manifest.id)?,
        image,
        size,
        &target,
    )?;
    let name = if is_exact {
        IMAGE_FILE
    } else {
        MIXED_IMAGE_FILE
    };
    rustix::fs::renameat(to, UNFINISHED_FILE, to, name)?;
    Ok(!is_exact)
}

/// Fills the empty file `target` with `size` bytes of `live` and the saved blocks in `blocks_dir`.
/// Returns true if the result is exact.
pub(super) fn reassemble_file(
    blocks_dir: &OwnedFd,
    live: Option<OwnedFd>,
    size: u64,
    target: &File,
) -> Sys<bool> {
    if let Some(live) = &live {
        let length = size.min(fstat(live)?.st_size as u64);
        copy::copy_content(live.as_fd(), target.as_fd(), length, &mut ())?;
    }
    ftruncate(target, size)?;
    let blocks = SavedBlocks::open(blocks_dir, live.map(fstat).transpose()?.as_ref())?;
    blocks.apply_to(target, size)?;
    rustix::fs::fsync(target)?;
    Ok(blocks.is_exact)
}

/// The name of an exported image that may contain blocks that are newer than the conflict copy.
pub const MIXED_IMAGE_FILE: &str = "image.mixed";
