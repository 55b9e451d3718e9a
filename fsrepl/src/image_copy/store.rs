//! Saved blocks of an image: a sparse file that holds each block at its original offset, and a
//! sparse bitmap of the saved blocks. Neither is loaded into memory.

use crate::faults::inject_disk_fault_at;
use crate::limits::CONFLICT_COPY_CHUNK;
use crate::os::sys::{self, Sys, read_fully, to_errno};
use crate::ranges::{Range, split_range};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{AtFlags, Mode, OFlags, fdatasync, fstat, openat, unlinkat};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// The size in bytes of the block that one bit stands for.
pub const BLOCK: u64 = 4096;
/// The bytes of the image that one byte of the bitmap covers.
const MAP_BYTE_SPAN: u64 = 8 * BLOCK;

/// Reads a range. Bytes beyond the end of the file are zero.
pub fn read_range(file: impl AsFd, (from, to): Range) -> Sys<Vec<u8>> {
    let mut data = vec![0; (to - from) as usize];
    read_fully(file.as_fd(), from, &mut data)?;
    Ok(data)
}

/// Makes a range of `target` equal to that of `source`. Equal chunks are not written, so that holes
/// remain. Returns true if anything was written.
fn copy_range(source: impl AsFd, target: &File, range: Range) -> Sys<bool> {
    let mut has_written = false;
    for chunk in split_range(range, CONFLICT_COPY_CHUNK) {
        let data = read_range(&source, chunk)?;
        if data != read_range(target, chunk)? {
            target
                .write_all_at(&data, chunk.0)
                .map_err(|err| to_errno(&err))?;
            has_written = true;
        }
    }
    Ok(has_written)
}

/// The extension of the bitmap of a store.
pub(super) const MAP_EXTENSION: &str = "map";

/// A set of saved blocks. All ranges are aligned to [`BLOCK`].
pub struct BlockStore {
    data: File,
    map: File,
}

impl BlockStore {
    /// Opens the store `name` in `dir`.
    pub fn open(dir: impl AsFd, name: &str, access: OFlags) -> Sys<BlockStore> {
        let open = |extension| {
            let flags = access | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let file = openat(
                &dir,
                format!("{name}.{extension}"),
                flags,
                Mode::RUSR | Mode::WUSR,
            )?;
            // Readahead would cache holes in large folios, which a small write then allocates.
            let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random);
            Sys::Ok(File::from(file))
        };
        Ok(BlockStore {
            data: open("data")?,
            map: open(MAP_EXTENSION)?,
        })
    }

    /// Creates an empty store for an image of `size` bytes.
    pub fn create(dir: impl AsFd, name: &str, size: u64) -> Sys<()> {
        let store = BlockStore::open(dir, name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
        // XFS preallocates beyond the end of a growing file, which would fill the gaps.
        rustix::fs::ftruncate(&store.data, size)
    }

    /// Removes the store `name` from `dir`, if it exists.
    pub fn remove(dir: impl AsFd, name: &str) -> Sys<()> {
        for extension in [MAP_EXTENSION, "data"] {
            match unlinkat(&dir, format!("{name}.{extension}"), AtFlags::empty()) {
                Err(Errno::NOENT) => {}
                other => other?,
            }
        }
        Ok(())
    }

    /// Returns the file whose lock and link count stand for the store.
    pub fn lock_file(&self) -> BorrowedFd<'_> {
        self.map.as_fd()
    }

    /// Returns the disk space that the store occupies, in bytes.
    pub fn measure_bytes(&self) -> Sys<u64> {
        Ok((fstat(&self.data)?.st_blocks + fstat(&self.map)?.st_blocks) as u64 * 512)
    }

    /// Returns true if no block has been saved.
    pub fn is_empty(&self) -> Sys<bool> {
        Ok(fstat(&self.map)?.st_size == 0)
    }

    /// Makes all saved blocks durable.
    pub fn flush(&self) -> Sys<()> {
        fdatasync(&self.data)?;
        fdatasync(&self.map)
    }

    /// Returns the part of the bitmap that covers a range, and its offset.
    fn read_map(&self, (from, to): Range) -> Sys<(Vec<u8>, u64)> {
        let first = from / MAP_BYTE_SPAN;
        Ok((
            read_range(&self.map, (first, to.div_ceil(MAP_BYTE_SPAN)))?,
            first,
        ))
    }

    /// Returns the parts of `range` whose blocks have `bit` in the bitmap.
    fn find_runs(&self, range: Range, bit: u8) -> Sys<Vec<Range>> {
        let (map, first) = self.read_map(range)?;
        let mut runs: Vec<Range> = Vec::new();
        for block in range.0 / BLOCK..range.1 / BLOCK {
            if (map[(block / 8 - first) as usize] >> (block % 8)) & 1 != bit {
                continue;
            }
            match runs.last_mut() {
                Some(last) if last.1 == block * BLOCK => last.1 += BLOCK,
                _ => runs.push((block * BLOCK, (block + 1) * BLOCK)),
            }
        }
        Ok(runs)
    }

    /// Returns the parts of `range` that are not saved.
    pub fn find_unsaved(&self, range: Range) -> Sys<Vec<Range>> {
        self.find_runs(range, 0)
    }

    fn mark_saved(&self, range: Range) -> Sys<()> {
        let (mut map, first) = self.read_map(range)?;
        for block in range.0 / BLOCK..range.1 / BLOCK {
            map[(block / 8 - first) as usize] |= 1 << (block % 8);
        }
        self.map
            .write_all_at(&map, first)
            .map_err(|err| to_errno(&err))
    }

    /// Saves an unsaved range of `image`. The store is invalid after a crash until it is flushed.
    pub fn save(&self, image: BorrowedFd<'_>, unsaved: Range) -> Sys<()> {
        copy_range(image, &self.data, unsaved)?;
        self.mark_saved(unsaved)
    }

    /// Saves `unsaved` ranges of `image`, which are disjoint. A block is durable before its
    /// bit is set.
    pub fn save_durably(&self, image: BorrowedFd<'_>, unsaved: &[Range]) -> Sys<()> {
        inject_disk_fault_at("image-save")?;
        let mut has_data = false;
        for &(from, to) in unsaved {
            // A failed attempt may have left data that is cached but will never reach the disk.
            if sys::find_next_data(&self.data, from)?.is_some_and(|data| data < to) {
                let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
                sys::fallocate(self.data.as_fd(), mode, from, to - from)?;
                has_data = true;
            }
            has_data |= copy_range(image, &self.data, (from, to))?;
        }
        if has_data {
            fdatasync(&self.data)?;
        }
        inject_disk_fault_at("image-mark")?;
        let old_maps: Vec<_> = unsaved
            .iter()
            .map(|range| self.read_map(*range))
            .collect::<Sys<_>>()?;
        let marked = unsaved
            .iter()
            .try_for_each(|range| self.mark_saved(*range))
            .and_then(|()| fdatasync(&self.map));
        if marked.is_err() {
            // The next attempt must not rely on bits that are only in the page cache.
            for (old_map, first) in old_maps {
                let _ = self.map.write_all_at(&old_map, first);
            }
        }
        marked
    }

    /// Writes all saved blocks within the first `size` bytes to `target`.
    pub fn apply_to(&self, target: &File, size: u64) -> Sys<()> {
        sys::for_each_data_range(&self.map, (0, size.div_ceil(MAP_BYTE_SPAN)), |map_range| {
            for (first, end) in split_range(map_range, BLOCK as usize) {
                let range = (first * MAP_BYTE_SPAN, end.saturating_mul(MAP_BYTE_SPAN));
                for (from, to) in self.find_runs(range, 1)? {
                    copy_range(&self.data, target, (from, to.min(size)))?;
                }
            }
            Ok(())
        })
    }
}
