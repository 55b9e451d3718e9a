//! The errors of a disk, and transfers that reach the disk instead of the page cache.

use super::sys::{self, Sys};
use crate::limits::{DIRECT_ALIGN, PAGE_BYTES};
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{Advice, fadvise};
use rustix::io::{Errno, pread, pwrite, retry_on_intr};

/// The content of one page, aligned for direct I/O.
#[repr(align(4096))]
pub(crate) struct Page(pub [u8; PAGE_BYTES as usize]);

/// Like [`sys::is_media_error`], for a read, write or flush. These calls can also return the block
/// layer's own codes, such as `ENODATA` for a medium error, which mean something else elsewhere.
pub(crate) fn is_transfer_error(err: Errno) -> bool {
    sys::is_media_error(&err.into())
        || matches!(
            err,
            Errno::NODATA | Errno::ILSEQ | Errno::REMOTEIO | Errno::TIMEDOUT | Errno::NOLINK
        )
}

/// Returns a part of `memory` for direct I/O of at least `length` bytes.
pub(crate) fn align_buffer(memory: &mut Vec<u8>, length: usize) -> &mut [u8] {
    let length = length.next_multiple_of(DIRECT_ALIGN);
    memory.resize(memory.len().max(length + DIRECT_ALIGN), 0);
    let start = memory.as_ptr().align_offset(DIRECT_ALIGN).min(DIRECT_ALIGN);
    &mut memory[start..start + length]
}

/// Like [`sys::read_fully`], but reads from the disk. The offset, and the address and length of
/// `buffer`, must be multiples of [`DIRECT_ALIGN`].
pub(crate) fn read_uncached(file: BorrowedFd<'_>, offset: u64, buffer: &mut [u8]) -> Sys<usize> {
    match read_direct(file, offset, buffer) {
        // The file system does not support direct I/O.
        Err(Errno::INVAL | Errno::OPNOTSUPP) => {
            fadvise(file, 0, None, Advice::DontNeed)?;
            sys::read_fully(file, offset, buffer)
        }
        other => other,
    }
}

fn read_direct(file: BorrowedFd<'_>, offset: u64, buffer: &mut [u8]) -> Sys<usize> {
    let direct = sys::reopen(file, libc::O_RDONLY | libc::O_DIRECT | libc::O_NOATIME)?;
    let mut done = 0;
    while done < buffer.len() {
        let count = retry_on_intr(|| pread(&direct, &mut buffer[done..], offset + done as u64))?;
        done += count;
        // Only the end of the file causes an unaligned count.
        if count == 0 || !count.is_multiple_of(DIRECT_ALIGN) {
            break;
        }
    }
    Ok(done)
}

/// Returns the page at `offset` from the disk, up to the end of the file, or `None` if the disk
/// cannot read it. A buffered read could also fail because of another page in the same folio.
pub(crate) fn read_page(file: impl AsFd, offset: u64) -> Sys<Option<Vec<u8>>> {
    let mut page = Page([0; _]);
    match read_uncached(file.as_fd(), offset, &mut page.0) {
        Ok(length) => Ok(Some(page.0[..length].to_vec())),
        Err(err) if is_transfer_error(err) => Ok(None),
        Err(err) => Err(err),
    }
}

/// Writes a whole page, which the kernel therefore need not read first.
pub(crate) fn write_page(file: impl AsFd, offset: u64, page: &Page) -> Sys<()> {
    let count = retry_on_intr(|| pwrite(&file, &page.0, offset))?;
    (count == page.0.len()).then_some(()).ok_or(Errno::NOSPC)
}
