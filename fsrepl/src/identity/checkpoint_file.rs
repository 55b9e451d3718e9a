//! The file that holds the number of the last light checkpoint. `docs/internals/formats.md`
//! describes it.
//!
//! The number advances every second under load. Rewriting the identity that often would commit the
//! file system's journal twice, and would hold the identity's lock while a disk hangs. This file is
//! overwritten in place instead, and a load uses the higher of the two numbers.

use super::open_meta_dir;
use crate::os::media::{Page, write_page};
use crate::os::reserve::disable_copy_on_write;
use fsrepl_types::identity::Identity;
use rustix::fd::BorrowedFd;
use rustix::fs::{Mode, OFlags, fdatasync, fstat, fsync, openat};
use rustix::io::{Errno, pread};
use std::io;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

pub(super) const FILE: &str = "checkpoint";
const MAGIC: [u8; 8] = *b"uscheck1";
const OPEN: OFlags = OFlags::NOFOLLOW.union(OFlags::CLOEXEC);

/// The content of [`FILE`]. It lies within one sector, so an overwrite cannot tear it.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Content {
    record: CheckpointRecord,
    /// The BLAKE3 hash of `record`. A damaged number must not win an election.
    digest: [u8; 32],
}

/// A checkpoint number. It applies only to one replica and session, because the start of a session
/// can lower the secondary's number.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct CheckpointRecord {
    magic: [u8; 8],
    node: [u8; 16],
    session: U64,
    number: U64,
}

impl CheckpointRecord {
    /// Describes checkpoint `number` in the current session of `identity`.
    pub fn new(identity: &Identity, number: u64) -> CheckpointRecord {
        CheckpointRecord {
            magic: MAGIC,
            node: identity.node.into_bytes(),
            session: identity.session.into(),
            number: number.into(),
        }
    }

    /// Returns the checkpoint number of `identity` after this record.
    pub fn advance(&self, identity: &Identity) -> u64 {
        if self.node != identity.node.into_bytes() || self.session != identity.session {
            return identity.checkpoint;
        }
        identity.checkpoint.max(self.number.get())
    }

    /// Reads the record of the directory `root`, or returns `None` if it has none.
    ///
    /// # Errors
    /// `InvalidData` if the file is damaged.
    pub(super) fn read(root: BorrowedFd<'_>) -> io::Result<Option<CheckpointRecord>> {
        let file = match openat(open_meta_dir(root)?, FILE, OPEN, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(None),
            other => other?,
        };
        let mut content = Content::new_zeroed();
        if pread(file, content.as_mut_bytes(), 0)? == 0 {
            // A crash has interrupted the first write.
            return Ok(None);
        }

        let Content { record, digest } = content;
        if record.magic != MAGIC || blake3::hash(record.as_bytes()) != digest {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "checksum mismatch",
            ));
        }
        Ok(Some(record))
    }

    /// Overwrites the record of the directory `root`. It is durable when this returns.
    pub(super) fn write(&self, root: BorrowedFd<'_>) -> io::Result<()> {
        crate::faults::inject_disk_fault_at("light-checkpoint")?;
        let meta_dir = open_meta_dir(root)?;
        let flags = OPEN | OFlags::WRONLY | OFlags::CREATE;
        let file = openat(&meta_dir, FILE, flags, Mode::RUSR | Mode::WUSR)?;
        if fstat(&file)?.st_size == 0 {
            disable_copy_on_write(&file);
            fsync(&meta_dir)?;
        }

        let content = Content {
            record: *self,
            digest: blake3::hash(self.as_bytes()).into(),
        };
        let mut page = Page([0; _]);
        page.0[..size_of::<Content>()].copy_from_slice(content.as_bytes());
        write_page(&file, 0, &page)?;
        Ok(fdatasync(&file)?)
    }
}
