//! The log file, which consists of superblock A, the ring of records, and superblock B.
//!
//! The file is written in full before use and only overwritten afterwards, so a write changes no
//! metadata. With `O_DIRECT` and `RWF_DSYNC`, only the record itself goes to the device. An
//! ordinary `fsync` would also flush other writers' data on the same file system.

use super::key::RegionKey;
use super::position::LogPosition;
use super::record::{
    BLOCK, Block, DigestKey, LogLoadError, MAX_CHANGES, MAX_CONTEXT_SLOTS, RebuiltState,
    RingRecord, Superblock,
};
use super::record::{rebuild_state, ring_len};
use super::set::SlotChange;
use crate::id::ObjectId;
use crate::limits;
use crate::os::reserve::{DiskError, disable_copy_on_write, retry_with_reserve};
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::{Errno, ReadWriteFlags};
use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use zerocopy::IntoBytes;

/// The storage for log blocks. A write that returns `Ok` survives a power failure.
pub trait Disk: Send {
    /// Overwrites existing blocks, starting at block index `first`.
    fn write(&mut self, first: u64, blocks: &[Block]) -> io::Result<()>;
}

pub(crate) const FILE_NAME: &str = "dirty-log";
const TEMP_FILE_NAME: &str = "dirty-log.new";

struct LogFile {
    meta_dir: Arc<OwnedFd>,
    file: OwnedFd,
    /// True if `RWF_DSYNC` is supported. Otherwise `fdatasync` follows each write.
    dsync: bool,
}

impl Disk for LogFile {
    fn write(&mut self, first: u64, blocks: &[Block]) -> io::Result<()> {
        retry_with_reserve(self.meta_dir.clone(), || self.write_durably(first, blocks))
    }
}

impl LogFile {
    fn write_durably(&mut self, first: u64, blocks: &[Block]) -> io::Result<()> {
        let offset = first * BLOCK as u64;
        if self.dsync {
            match write_at(&self.file, blocks, offset, ReadWriteFlags::DSYNC) {
                Err(Errno::OPNOTSUPP) => {
                    tracing::warn!(
                        "the file system does not support synchronous writes: the activity log \
                         uses fdatasync"
                    );
                    self.dsync = false;
                }
                done => return Ok(done?),
            }
        }
        write_at(&self.file, blocks, offset, ReadWriteFlags::empty())?;
        Ok(rustix::fs::fdatasync(&self.file)?)
    }
}

fn write_at(
    file: &OwnedFd,
    blocks: &[Block],
    offset: u64,
    flags: ReadWriteFlags,
) -> Result<(), Errno> {
    let bytes = blocks.as_bytes();
    let mut done = 0;
    while done < bytes.len() {
        match rustix::io::pwritev2(
            file,
            &[IoSlice::new(&bytes[done..])],
            offset + done as u64,
            flags,
        ) {
            Ok(0) => return Err(Errno::IO),
            Ok(n) => done += n,
            Err(Errno::INTR) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// The directory that contains the log. Each method is one step, and a power failure can occur
/// between any two. Unflushed changes may then be lost entirely or in part, which the test
/// implementation simulates.
pub trait LogDirectory {
    /// A file that is being created.
    type File;
    /// Reads all of file `name`, whose size must be a whole number of blocks and at most
    /// `max_blocks`.
    fn read(&self, name: &str, max_blocks: usize) -> Result<Vec<Block>, LogLoadError>;
    /// Creates or truncates file `name` and writes `blocks` to it.
    fn create(&self, name: &str, blocks: &[Block]) -> io::Result<Self::File>;
    /// Makes the file's content durable.
    fn flush(&self, file: &Self::File) -> io::Result<()>;
    /// Opens the file for writes that are durable when they return.
    fn open(&self, name: &str) -> io::Result<Box<dyn Disk>>;
    /// Renames a file, replacing any file named `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes the directory entries durable.
    fn flush_directory(&self) -> io::Result<()>;
}

/// A [`LogDirectory`] on a real file system.
pub struct DiskDirectory<D>(pub D);

impl<D: AsFd> LogDirectory for DiskDirectory<D> {
    type File = File;

    fn read(&self, name: &str, max_blocks: usize) -> Result<Vec<Block>, LogLoadError> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let file = match rustix::fs::openat(&self.0, name, flags, Mode::empty()) {
            Err(Errno::NOENT) => return Err(LogLoadError::Missing),
            file => File::from(file.map_err(|_| LogLoadError::Unreadable)?),
        };
        let size = file.metadata().map_err(|_| LogLoadError::Unreadable)?.len() as usize;
        if size > max_blocks * BLOCK || !size.is_multiple_of(BLOCK) {
            return Err(LogLoadError::Size);
        }
        let mut blocks = vec![Block::default(); size / BLOCK];
        (&file)
            .read_exact(blocks.as_mut_bytes())
            .map_err(|_| LogLoadError::Unreadable)?;
        Ok(blocks)
    }

    fn create(&self, name: &str, blocks: &[Block]) -> io::Result<File> {
        let flags =
            OFlags::CREATE | OFlags::TRUNC | OFlags::WRONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let mut file = File::from(rustix::fs::openat(
            &self.0,
            name,
            flags,
            Mode::RUSR | Mode::WUSR,
        )?);
        disable_copy_on_write(&file);
        file.write_all(blocks.as_bytes())?;
        Ok(file)
    }

    fn flush(&self, file: &File) -> io::Result<()> {
        file.sync_all()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn Disk>> {
        let flags = OFlags::WRONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let file = match rustix::fs::openat(&self.0, name, flags | OFlags::DIRECT, Mode::empty()) {
            Err(Errno::INVAL) => {
                tracing::warn!(
                    "the file system does not support direct I/O: the activity log uses the page \
                     cache"
                );
                rustix::fs::openat(&self.0, name, flags, Mode::empty())?
            }
            file => file?,
        };
        Ok(Box::new(LogFile {
            meta_dir: Arc::new(self.0.as_fd().try_clone_to_owned()?),
            file,
            dsync: true,
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        Ok(rustix::fs::renameat(&self.0, from, &self.0, to)?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match rustix::fs::unlinkat(&self.0, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(err) => Err(err.into()),
        }
    }

    fn flush_directory(&self) -> io::Result<()> {
        Ok(rustix::fs::fsync(&self.0)?)
    }
}

/// Reads the log in `dir` and returns its superblock and recovered state.
pub fn load_log(dir: &impl LogDirectory) -> Result<(Superblock, RebuiltState), LogLoadError> {
    parse_log(&dir.read(FILE_NAME, ring_len(limits::ACTIVITY_LOG_SLOTS_MAX) + 2)?)
}

/// Like [`load_log`], for blocks in memory.
pub fn parse_log(blocks: &[Block]) -> Result<(Superblock, RebuiltState), LogLoadError> {
    let (Some((a, rest)), true) = (blocks.split_first(), blocks.len() >= 3) else {
        return Err(LogLoadError::Size);
    };
    let copies = [
        Superblock::decode(a, 0),
        rest.last().and_then(|b| Superblock::decode(b, 1)),
    ];
    let superblock = copies
        .into_iter()
        .flatten()
        .max_by_key(|s| s.number)
        .ok_or(LogLoadError::Superblocks)?;
    let ring = &rest[..rest.len() - 1];
    if ring.len() != superblock.ring as usize {
        return Err(LogLoadError::Size);
    }
    let state = rebuild_state(
        ring,
        &DigestKey::for_log(superblock.log),
        superblock.slots as usize,
    )?;
    Ok((superblock, state))
}

/// Writes `log` to a new file and atomically replaces the old one, so that torn blocks from an
/// earlier run cannot reappear.
pub fn replace_log_file(dir: &impl LogDirectory, log: &mut RingLog) -> io::Result<()> {
    let blocks = log.build_initial_blocks();
    let disk = match create_and_rename(dir, &blocks) {
        Err(err) if err.is_out_of_space() => overwrite_in_place(dir, &blocks, err)?,
        other => other?,
    };
    log.disk = Some(disk);
    Ok(())
}

fn create_and_rename(dir: &impl LogDirectory, blocks: &[Block]) -> io::Result<Box<dyn Disk>> {
    crate::faults::inject_disk_fault_at("log-create")?;
    let file = dir.create(TEMP_FILE_NAME, blocks)?;
    dir.flush(&file)?;
    let disk = dir.open(TEMP_FILE_NAME)?;
    crate::faults::inject_disk_fault_at("log-rename")?;
    dir.rename(TEMP_FILE_NAME, FILE_NAME)?;
    dir.flush_directory()?;
    Ok(disk)
}

/// Overwrites the existing log when the disk has no space for a new file. A node with a full disk
/// must be able to start, or space could never be freed. A power failure during the write leaves
/// either the old log or one that is detected as damaged.
fn overwrite_in_place(
    dir: &impl LogDirectory,
    blocks: &[Block],
    no_space_err: io::Error,
) -> io::Result<Box<dyn Disk>> {
    dir.remove(TEMP_FILE_NAME)?;
    if !dir
        .read(FILE_NAME, blocks.len())
        .is_ok_and(|old| old.len() == blocks.len())
    {
        return Err(no_space_err);
    }
    tracing::warn!("the disk is full: overwriting the existing activity log in place");
    let mut disk = dir.open(FILE_NAME)?;
    disk.write(0, blocks)?;
    // The rename that installed the old log may not be durable yet.
    dir.flush_directory()?;
    Ok(disk)
}

/// The writer of the ring, with a copy of the on-disk state. It is used by one thread at a time.
pub struct RingLog {
    disk: Option<Box<dyn Disk>>,
    digest_key: DigestKey,
    superblock: Superblock,
    /// The slot table as it is on disk, without queued changes. Each new record includes a copy of
    /// a range of slots, which is taken from here so that it never includes unwritten changes.
    image: Vec<RegionKey>,
    high_water: ObjectId,
    pub position: LogPosition,
    next_number: u64,
    /// The number of failed writes; see [`RingRecord::attempt`].
    attempt: u16,
    cursor: usize,
}

impl RingLog {
    /// Creates a log with this content in memory. Nothing is written yet.
    pub fn new(image: Vec<RegionKey>, high_water: ObjectId, note: Vec<u8>) -> RingLog {
        let log = uuid::Uuid::new_v4();
        let (slots, ring) = (image.len() as u32, ring_len(image.len()) as u32);
        let superblock = Superblock {
            log,
            slots,
            ring,
            number: 1,
            note,
        };
        RingLog {
            disk: None,
            digest_key: DigestKey::for_log(log),
            superblock,
            image,
            high_water,
            position: LogPosition::NEW,
            next_number: 1,
            attempt: 0,
            cursor: 0,
        }
    }

    /// Returns all blocks of a new log file in order, with enough records to fill the ring.
    pub fn build_initial_blocks(&mut self) -> Vec<Block> {
        let ring = u64::from(self.superblock.ring);
        let mut blocks = vec![Block::default(); ring as usize + 2];
        // Start the record numbers at the ring length, so that computing a record number minus the
        // ring length cannot underflow.
        self.next_number = ring;
        for _ in 0..ring {
            let record = self.build_next_record(self.next_number, &[], WriteKind::Append);
            blocks[1 + (record.number % ring) as usize] = record.encode(&self.digest_key, ring);
        }
        blocks[0] = self.superblock.encode(0);
        blocks[ring as usize + 1] = self.superblock.encode(1);
        blocks
    }

    /// Returns the ID of the log. Every run writes a log with a new one.
    pub fn id(&self) -> uuid::Uuid {
        self.superblock.log
    }

    /// Replaces the log file with another [`Disk`].
    #[cfg(test)]
    pub fn set_disk(&mut self, disk: Box<dyn Disk>) {
        self.disk = Some(disk);
    }

    /// Makes the slot changes and the object ID high-water mark durable. After an error, nothing
    /// counts as written. The next attempt overwrites the same blocks and must start with the same
    /// changes.
    pub fn append(
        &mut self,
        changes: &[SlotChange],
        high_water: ObjectId,
        kind: WriteKind,
    ) -> io::Result<()> {
        let before = (
            self.next_number,
            self.cursor,
            self.high_water,
            self.position,
        );
        let undo: Vec<_> = changes
            .iter()
            .rev()
            .map(|c| SlotChange {
                slot: c.slot,
                key: self.image[c.slot as usize],
            })
            .collect();
        let result = self.append_records(changes, high_water, kind);
        if result.is_err() {
            (
                self.next_number,
                self.cursor,
                self.high_water,
                self.position,
            ) = before;
            self.attempt = self.attempt.wrapping_add(1);
            // If a slot changed several times, all its undo entries hold the original content, so
            // their order does not matter.
            undo.iter()
                .for_each(|c| self.image[c.slot as usize] = c.key);
        } else if kind.is_reset() {
            self.image.fill(RegionKey::FREE);
        }
        result
    }

    fn append_records(
        &mut self,
        changes: &[SlotChange],
        high_water: ObjectId,
        kind: WriteKind,
    ) -> io::Result<()> {
        assert!(
            changes.len() <= MAX_CHANGES * limits::ACTIVITY_LOG_BATCH,
            "too many activity log records in one write"
        );
        self.high_water = high_water;
        let (ring, first) = (u64::from(self.superblock.ring), self.next_number);
        let mut blocks = Vec::with_capacity(changes.len() / MAX_CHANGES + 1);
        let empty: [&[SlotChange]; 1] = [&[]];
        let parts: Vec<&[SlotChange]> = if changes.is_empty() {
            empty.to_vec()
        } else {
            changes.chunks(MAX_CHANGES).collect()
        };
        // A log with a high-water mark no longer covers everything, so it needs a position.
        let advances =
            kind == WriteKind::Advance || self.position == LogPosition::NEW && high_water.0 > 0;
        for part in &parts {
            // The surviving part of a torn write must not claim the new position.
            if advances && blocks.len() + 1 == parts.len() {
                self.position = self.position.next();
            }
            blocks.push(
                self.build_next_record(first, part, kind)
                    .encode(&self.digest_key, ring),
            );
        }
        let until_end = (ring - first % ring).min(blocks.len() as u64) as usize;
        let disk = self
            .disk
            .as_mut()
            .expect("the activity log file should be open before the first write");
        if until_end < blocks.len() {
            // The write wraps around the end of the ring. Write the later part first, so that a
            // power failure between the two leaves a gap that recovery treats as a torn write.
            disk.write(1, &blocks[until_end..])?;
        }
        disk.write(1 + first % ring, &blocks[..until_end])
    }

    fn build_next_record(
        &mut self,
        first: u64,
        changes: &[SlotChange],
        kind: WriteKind,
    ) -> RingRecord {
        changes
            .iter()
            .for_each(|c| self.image[c.slot as usize] = c.key);
        let reset = kind.is_reset();
        let count = if reset {
            0
        } else {
            MAX_CONTEXT_SLOTS.min(self.image.len() - self.cursor)
        };
        let record = RingRecord {
            number: self.next_number,
            attempt: self.attempt,
            first,
            high_water: self.high_water,
            position: self.position,
            clean: kind.is_close(),
            reset,
            changes: changes.to_vec(),
            context_start: self.cursor as u32,
            context: self.image[self.cursor..self.cursor + count].to_vec(),
        };
        self.cursor = (self.cursor + count) % self.image.len();
        self.next_number += 1;
        record
    }

    /// Returns the replica's note, the opaque metadata stored in the superblock.
    pub fn superblock_note(&self) -> &[u8] {
        &self.superblock.note
    }

    /// Durably replaces the note (opaque replica metadata), writing the two superblocks one after
    /// the other.
    pub fn set_superblock_note(&mut self, note: &[u8]) -> io::Result<()> {
        if note.len() > limits::ACTIVITY_LOG_NOTE_BYTES {
            return Err(io::Error::from(io::ErrorKind::InvalidInput));
        }
        let updated = Superblock {
            note: note.to_vec(),
            number: self.superblock.number + 1,
            ..self.superblock.clone()
        };
        // Never reuse this superblock version number for different content, even if the write
        // fails.
        self.superblock.number = updated.number;
        let disk = self
            .disk
            .as_mut()
            .expect("the activity log file should be open before the first write");
        disk.write(0, &[updated.encode(0)])?;
        disk.write(1 + u64::from(updated.ring), &[updated.encode(1)])?;
        self.superblock = updated;
        Ok(())
    }
}

/// The kind of a write to the activity log, described by the state in which it leaves the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteKind {
    /// The log stays open and keeps its regions.
    Append,
    /// Like `Append`, and the log moves to its next position.
    Advance,
    /// The log is closed and keeps its regions.
    CloseDirty,
    /// The log is closed and all regions are cleared.
    CloseClean,
    /// The log stays open and all regions are cleared.
    Reset,
}

impl WriteKind {
    fn is_close(self) -> bool {
        matches!(self, WriteKind::CloseDirty | WriteKind::CloseClean)
    }

    fn is_reset(self) -> bool {
        matches!(self, WriteKind::CloseClean | WriteKind::Reset)
    }
}
