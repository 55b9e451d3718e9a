//! The file below the database, in which every page has a checksum.
//!
//! redb trusts the pages that it reads. With a corrupt one, it can hide objects from a resync,
//! abort the process, or allocate gigabytes. No such page gets past this layer.

use redb::{BackendError, StorageBackend};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The start of the file, which ends with the version of this layout.
const MAGIC: [u8; 8] = *b"ustable1";
/// redb's page size, in bytes.
const PAGE: usize = 4096;
/// The size in bytes of a checksum. It precedes its page, and so shares one sector with redb's
/// header, which is the only live data that redb overwrites.
const CHECKSUM: usize = 8;
/// The bytes that a page occupies in the file.
const FRAME: usize = CHECKSUM + PAGE;

/// A locked file of pages. A read of a corrupt or missing page fails with `InvalidData`.
#[derive(Debug)]
pub struct PageFile(File);

impl PageFile {
    /// Locks `file`, and initialises it if it is empty. Fails with `ResourceBusy` if another engine
    /// has locked it, and with `InvalidData` if it has another format or was invalidated.
    pub fn open(file: File) -> io::Result<PageFile> {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => {
                let reason = "another understudy process is already replicating this directory \
                              (its object table is locked)";
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, reason));
            }
            result => result?,
        }
        let mut magic = [0; MAGIC.len()];
        if file.read_at(&mut magic, 0)? == 0 {
            file.write_all_at(&MAGIC, 0)?;
        } else if magic != MAGIC {
            let reason = "the object table was marked as damaged, or has an unsupported format";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(PageFile(file))
    }

    /// Durably makes [`PageFile::open`] reject `file`, which may be in use. Needs no free space.
    pub fn invalidate(file: &File) -> io::Result<()> {
        // A shorter write would have to read the block, which may have a bad sector.
        file.write_all_at(&[0; PAGE], 0)?;
        file.sync_data()
    }
}

/// Returns the offset in the file of the page with this number, or rather of its checksum.
fn locate_frame(number: u64) -> u64 {
    MAGIC.len() as u64 + number * FRAME as u64
}

/// Converts an offset or length in the database into a number of pages.
fn count_pages(bytes: u64) -> io::Result<u64> {
    if !bytes.is_multiple_of(PAGE as u64) {
        let reason = format!("offset {bytes} of the object table is not the start of a page");
        return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
    }
    Ok(bytes / PAGE as u64)
}

/// The page's number is included in order to detect a page in the wrong place.
fn compute_checksum(number: u64, page: &[u8]) -> [u8; CHECKSUM] {
    let mut hash = blake3::Hasher::new();
    hash.update(page).update(&number.to_le_bytes());
    let mut checksum = [0; CHECKSUM];
    checksum.copy_from_slice(&hash.finalize().as_bytes()[..CHECKSUM]);
    checksum
}

impl StorageBackend for PageFile {
    fn len(&self) -> Result<u64, BackendError> {
        let bytes = self.0.metadata()?.len().saturating_sub(locate_frame(0));
        Ok(bytes.div_ceil(FRAME as u64) * PAGE as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let mut frame = [0; FRAME];
        for (number, part) in (count_pages(offset)?..).zip(out.chunks_mut(PAGE)) {
            let is_complete = match self.0.read_exact_at(&mut frame, locate_frame(number)) {
                Err(err) if err.kind() == io::ErrorKind::UnexpectedEof => false,
                result => result.map(|()| true)?,
            };
            let (checksum, page) = frame.split_at(CHECKSUM);
            if !is_complete || checksum != compute_checksum(number, page) {
                let reason = format!("page {number} of the object table is corrupt");
                return Err(io::Error::new(io::ErrorKind::InvalidData, reason).into());
            }
            part.copy_from_slice(&page[..part.len()]);
        }
        Ok(())
    }

    /// Pads the last page with zeros. Only redb's header is shorter than a page.
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        for (number, part) in (count_pages(offset)?..).zip(data.chunks(PAGE)) {
            let mut frame = [0; FRAME];
            let (checksum, page) = frame.split_at_mut(CHECKSUM);
            page[..part.len()].copy_from_slice(part);
            checksum.copy_from_slice(&compute_checksum(number, page));
            self.0.write_all_at(&frame, locate_frame(number))?;
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(locate_frame(count_pages(len)?))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_data()?)
    }

    /// Unlocks the file, of which a duplicate descriptor may remain open.
    fn close(&self) -> Result<(), BackendError> {
        flock(&self.0, FlockOperation::Unlock).map_err(|err| io::Error::from(err).into())
    }
}
