//! The rules for the image of a block volume, which both nodes apply.
//!
//! A thick image never releases space and is allocated before it grows. Every change of a file's
//! size or allocation therefore goes through [`Objects::truncate`] or [`Objects::fallocate`].

use super::{Kind, Objects, credentials, mtime, set_mtime};
use crate::id::ObjectId;
use crate::limits::{FULL_DISK_BYTES, IMAGE_ALLOCATION_STEP, INITIALIZE_BYTES, PAGE_BYTES};
use crate::os::sys::{self, Sys};
use fsrepl_types::volume::IMAGE_FILE;
use libc::{FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, FALLOC_FL_ZERO_RANGE};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{Advice, AtFlags, Mode, OFlags, Stat, fadvise, fstat, ftruncate, openat, statat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::Range;

/// The file in the metadata directory that marks a replica as a volume.
const RECORD_FILE: &str = "volume";

/// The way in which the space of an image is allocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Provisioning {
    /// The whole image is allocated in advance.
    Thick,
    /// Space is allocated by writes and released by discards.
    Thin,
}

/// The description of a volume in the primary's handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeLayout {
    pub provisioning: Provisioning,
    /// The size of the primary's image in bytes, or 0 if it is not known.
    pub size: u64,
}

impl From<Provisioning> for VolumeLayout {
    fn from(provisioning: Provisioning) -> VolumeLayout {
        VolumeLayout {
            provisioning,
            size: 0,
        }
    }
}

/// Returns the recorded provisioning. A missing or damaged record denotes a plain directory, until
/// the configuration or a handshake replaces it.
pub(super) fn load_provisioning(meta_dir: impl AsFd) -> Option<Provisioning> {
    crate::os::durable::read_json_at(meta_dir, RECORD_FILE, 64)
        .ok()
        .flatten()
}

/// Returns the attributes of the image in `root`, or `None` if there is no such regular file.
pub(crate) fn stat_image(root: impl AsFd) -> Sys<Option<Stat>> {
    credentials::switch_to_root();
    match statat(root, IMAGE_FILE, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => Ok(None),
        other => Ok(Some(other?).filter(|stat| Kind::from_mode(stat.st_mode) == Kind::File)),
    }
}

/// Opens the image in `root` without readahead. Returns `None` if there is none.
pub(crate) fn open_image(root: impl AsFd, access: OFlags) -> Sys<Option<OwnedFd>> {
    if stat_image(&root)?.is_none() {
        return Ok(None);
    }
    let flags = access | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let image = openat(root, IMAGE_FILE, flags, Mode::empty())?;
    disable_readahead(&image);
    Ok(Some(image))
}

/// Disables readahead. `SEEK_DATA` reports cached pages of unwritten extents as data, so a reader
/// that skips holes would otherwise follow its own readahead through the whole image.
fn disable_readahead(file: impl AsFd) {
    // This affects only performance.
    let _ = fadvise(file, 0, None, Advice::Random);
}

impl Objects {
    /// Returns the provisioning of the image, or `None` if the replica is not a volume.
    pub fn provisioning(&self) -> Option<Provisioning> {
        self.volume.read().map(|volume| volume.provisioning)
    }

    /// Returns true if the replica is a thick volume.
    pub fn is_thick_volume(&self) -> bool {
        self.provisioning() == Some(Provisioning::Thick)
    }

    /// Describes the volume for the secondary, or returns `None` if the replica is not a volume.
    pub fn describe_volume(&self) -> Option<VolumeLayout> {
        let provisioning = self.provisioning()?;
        let image = stat_image(self.root()).ok().flatten();
        let size = image.map_or(0, |stat| stat.st_size as u64);
        Some(VolumeLayout { provisioning, size })
    }

    /// Makes the replica a volume or a plain directory, and records that for later runs. A failure
    /// to record it is only logged, because a full disk must not prevent a start or a resync.
    pub fn set_volume(&self, meta_dir: impl AsFd, volume: Option<VolumeLayout>) {
        *self.volume.write() = volume;
        let provisioning = self.provisioning();
        let record = || -> io::Result<()> {
            let content = serde_json::to_vec(&provisioning)?;
            crate::os::durable::replace_file_at(&meta_dir, RECORD_FILE, &content, 0o600)
        };
        if load_provisioning(&meta_dir) != provisioning
            && let Err(err) = record()
        {
            tracing::warn!(%err, "failed to record the volume's provisioning; check the disk");
        }
    }

    /// Returns true if the entry `name` of `parent` is the image of a volume.
    pub fn is_image_entry(&self, parent: ObjectId, name: &[u8]) -> bool {
        parent == ObjectId::ROOT && name == IMAGE_FILE.as_bytes() && self.provisioning().is_some()
    }

    /// Returns true if `file` is the image of a volume. In a volume, this switches the thread to
    /// root's credentials.
    pub fn is_image(&self, file: impl AsFd) -> Sys<bool> {
        if self.provisioning().is_none() {
            return Ok(false);
        }
        let inode = fstat(file)?.st_ino;
        Ok(stat_image(self.root())?.is_some_and(|image| image.st_ino == inode))
    }

    fn is_thick_image(&self, file: BorrowedFd<'_>) -> Sys<bool> {
        Ok(self.is_thick_volume() && self.is_image(file)?)
    }

    /// Disables readahead on a new descriptor in a volume. The volume's block device has its own.
    pub(super) fn configure_readahead(&self, kind: Kind, fd: OwnedFd) -> OwnedFd {
        if kind == Kind::File && self.provisioning().is_some() {
            disable_readahead(&fd);
        }
        fd
    }

    /// Writes the never written blocks of a thick image from `offset` to the next multiple of
    /// [`INITIALIZE_BYTES`]. The first write to such a block makes the next flush of the image
    /// commit the journal of the backing file system, which a log would otherwise cause at
    /// every flush.
    ///
    /// The blocks are rewritten with what is read from them, so the content never changes and
    /// errors are ignored. The caller must exclude other writers, and must set the modification
    /// time afterwards.
    pub fn initialize_ahead(&self, image: BorrowedFd<'_>, offset: u64) {
        self.rewrite_unwritten_blocks(image, offset, |offset, length| {
            let mut content = vec![0; length];
            let length = sys::read_fully(image, offset, &mut content)?;
            rustix::io::pwrite(image, &content[..length], offset).map(drop)
        });
    }

    /// Calls `rewrite` with the offset and the length for [`Objects::initialize_ahead`], if any.
    pub(super) fn rewrite_unwritten_blocks(
        &self,
        image: BorrowedFd<'_>,
        offset: u64,
        rewrite: impl FnOnce(u64, usize) -> Sys<()>,
    ) {
        let Range { start, end } = compute_range_to_initialize(offset);
        let initialize = || {
            let end = sys::find_next_data(image, start)?.map_or(end, |data| data.min(end));
            match end.saturating_sub(start) {
                0 => Ok(()),
                length => rewrite(start, length as usize),
            }
        };
        if self.is_thick_volume()
            && let Err(err) = initialize()
        {
            tracing::debug!(%err, offset, "failed to initialise a part of the image");
        }
    }

    /// Drops the clean pages of a file in a thick volume from the page cache, so that unwritten
    /// extents that have been read count as holes again.
    pub fn evict_cached_zeros(&self, id: ObjectId) {
        if self.is_thick_volume()
            && let Ok(file) = self.open_for_reading(id)
        {
            crate::io::page_cache::evict_all(&*file);
        }
    }

    /// Performs ftruncate(2). A thick image is allocated first.
    pub(super) fn truncate(&self, file: BorrowedFd<'_>, size: u64) -> Sys<()> {
        if self.is_thick_image(file)? {
            reserve_space(file, size)?;
        }
        ftruncate(file, size)
    }

    /// Returns true if a truncation to the current size would release preallocated blocks.
    pub fn has_blocks_beyond_end(&self, file: BorrowedFd<'_>, stat: &Stat) -> bool {
        let end = (stat.st_size as u64).next_multiple_of(stat.st_blksize.max(1) as u64);
        stat.st_blocks > 0
            && self.is_thick_image(file) == Ok(false)
            && sys::count_unshared_bytes(file, end).is_ok_and(|bytes| bytes > 0)
    }

    /// Performs fallocate(2). In a thick image, a hole punch zeroes its range and releases nothing.
    pub(super) fn fallocate(
        &self,
        file: BorrowedFd<'_>,
        mode: i32,
        offset: u64,
        length: u64,
    ) -> Sys<()> {
        if !self.is_thick_image(file)? {
            return sys::fallocate(file, mode, offset, length);
        }
        let end = offset.checked_add(length).ok_or(Errno::FBIG)?;
        match mode & !FALLOC_FL_KEEP_SIZE {
            0 => reserve_space(file, end)?,
            FALLOC_FL_PUNCH_HOLE | FALLOC_FL_ZERO_RANGE => {
                sys::for_each_data_range(file, (offset, end), |range| zero_range(file, range))?;
            }
            _ => return Err(Errno::OPNOTSUPP),
        }
        if mode & FALLOC_FL_KEEP_SIZE == 0 && end > fstat(file)?.st_size as u64 {
            self.truncate(file, end)?;
        }
        Ok(())
    }

    /// Allocates a thick image up to the size in the primary's handshake, without changing its
    /// size. If the image does not exist yet, only checks that it will fit.
    pub fn reserve_image(&self) -> Sys<()> {
        let size = match *self.volume.read() {
            Some(VolumeLayout {
                provisioning: Provisioning::Thick,
                size,
            }) => size,
            _ => return Ok(()),
        };
        let Some(image) = open_image(self.root(), OFlags::RDWR)? else {
            return check_free_space(self.root(), size);
        };
        self.check_ctime(&image)?;
        let _times_guard = self.times.pause_mtime_writeback();
        reserve_space(image.as_fd(), size)
    }

    /// Allocates every hole of a thick image, after a rollback has restored unwritten extents as
    /// holes.
    pub fn reallocate_image(&self) -> Sys<()> {
        if self.is_thick_volume()
            && let Some(image) = open_image(self.root(), OFlags::RDWR)?
        {
            allocate_range(image.as_fd(), (0, fstat(&image)?.st_size as u64))?;
        }
        Ok(())
    }
}

/// Returns the most that [`Objects::initialize_ahead`] rewrites after a write up to `offset`.
pub(super) fn compute_range_to_initialize(offset: u64) -> Range<u64> {
    // The rest of a partly written page counts as data.
    let start = offset.next_multiple_of(PAGE_BYTES);
    start..start.next_multiple_of(INITIALIZE_BYTES)
}

/// Fails with `ENOSPC` unless `bytes` fit on the file system with space to spare for metadata.
fn check_free_space(file: BorrowedFd<'_>, bytes: u64) -> Sys<()> {
    let space = rustix::fs::fstatvfs(file)?;
    // The blocks that are reserved for root do not count, because ext4 withholds some of them even
    // from root, and a failed allocation cannot be undone between the data of an image.
    let free = crate::os::free_space::count_free_bytes(&space);
    let fits = space.f_blocks == 0 || bytes <= free.saturating_sub(FULL_DISK_BYTES);
    fits.then_some(()).ok_or(Errno::NOSPC)
}

/// Allocates the first `size` bytes of `file`, unless its block count shows that they are.
fn reserve_space(file: BorrowedFd<'_>, size: u64) -> Sys<()> {
    let stat = fstat(file)?;
    let (old_size, allocated) = (stat.st_size as u64, stat.st_blocks as u64 * 512);
    let from = if allocated < old_size { 0 } else { old_size };
    if from >= size {
        return Ok(());
    }
    check_free_space(file, size.saturating_sub(allocated))?;
    allocate_range(file, (from, size))
}

/// Allocates `from..to`, and preserves the size and the modification time.
fn allocate_range(file: BorrowedFd<'_>, (mut from, to): (u64, u64)) -> Sys<()> {
    let stat = fstat(file)?;
    let (mut step, mut result) = (IMAGE_ALLOCATION_STEP, Ok(()));
    while from < to && result.is_ok() {
        let length = step.min(to - from);
        match sys::fallocate(file, FALLOC_FL_KEEP_SIZE, from, length) {
            Ok(()) => from += length,
            // XFS requires free space for the whole range, even if it is allocated already.
            Err(Errno::NOSPC) if length > FULL_DISK_BYTES => step = length / 2,
            Err(err) => result = Err(err),
        }
    }
    if result.is_err() {
        // Release what lies beyond the end of the file, so that the disk does not stay full.
        ftruncate(file, stat.st_size as u64)?;
    }
    result.and(set_mtime(file, mtime(&stat)))
}

/// Zeroes `from..to` and leaves it allocated.
fn zero_range(file: BorrowedFd<'_>, (from, to): (u64, u64)) -> Sys<()> {
    let fallocate = |mode| sys::fallocate(file, mode | FALLOC_FL_KEEP_SIZE, from, to - from);
    match fallocate(FALLOC_FL_ZERO_RANGE) {
        Err(Errno::OPNOTSUPP) => fallocate(FALLOC_FL_PUNCH_HOLE).and_then(|()| fallocate(0)),
        other => other,
    }
}
