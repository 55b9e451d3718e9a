//! The undo log, which records the previous state of everything that changes after a snapshot.
//!
//! The log is append-only, and each record is written before the change that it covers. The log of
//! a pre-resync snapshot is also flushed first. `docs/internals/formats.md` describes the format.
//!
//! Records before the last flush marker are validated by their head digests. Later records may be
//! torn, so their payloads must be valid too. All payloads are verified before a rollback.

use super::Purpose;
use crate::faults::inject_disk_fault_at;
use crate::limits::{SNAPSHOT_BATCH_BYTES, SNAPSHOT_MAX_TORN_TAIL, SNAPSHOT_RECORD_BYTES};
use crate::op::{self, Bytes};
use crate::os::sys::Handle;
use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags, Stat, openat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::ffi::CStr;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use uuid::Uuid;

/// A record, the offset and length of its payload, and the offset of the next record.
type LocatedRecord = (UndoRecord, (u64, u64), u64);

const FILE: &CStr = c"log";
const MAGIC: &[u8; 8] = b"usundo1\n";
/// The size of the header block, which is overwritten in place.
pub const BLOCK: usize = 4096;
const DIGEST: usize = 16;
/// The size of a record head: body length, payload length, digest of both lengths and the body, and
/// digest of the payload.
const HEAD: usize = 4 + 8 + DIGEST + DIGEST;
/// Upper bound on the body length of a flush marker.
const MAX_FLUSH_MARKER_LEN: usize = 64;

/// The state of the pre-resync snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The tree equals the snapshot, because the resync has not started or a rollback has been
    /// flushed. Any records in the log are obsolete.
    Prepared,
    /// The log covers every change since the snapshot was taken.
    Recording,
    /// The snapshot was abandoned for the given reason.
    Abandoned(String),
}

/// Whether a copy of the data has all applied writes, or is only crash-consistent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consistency {
    /// Every write that this node applied is present.
    #[default]
    Full,
    /// The page cache was lost. Flushed writes are present; others may be missing, in any order.
    Crash,
}

/// The header in the first block of the undo log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoHeader {
    /// The unique ID of this log. It is mixed into the digests of its records.
    pub id: Uuid,
    /// The state of the snapshot.
    pub stage: Stage,
    /// The generation of the data in the snapshot.
    pub generation: Uuid,
    /// The generation of the primary that is the source of the resync.
    pub source_generation: Uuid,
    /// When the snapshot was taken (RFC 3339).
    pub since: String,
    /// The boot ID at the time when the snapshot was prepared ([`Stage::Prepared`]) but not yet
    /// flushed. A different boot ID means that unflushed data may be lost. Empty if the snapshot is
    /// known to be on disk.
    pub boot: String,
    /// The maximum space in bytes that the snapshot may use.
    pub budget: u64,
    /// Consistency of the snapshot when the header was written; see
    /// [`Self::consistency_given_boot_id`].
    #[serde(default)]
    pub consistency: Consistency,
}

impl UndoHeader {
    /// Returns the consistency of the snapshot, taking into account that a reboot may have lost its
    /// unflushed data. `boot` is the current boot ID.
    pub fn consistency_given_boot_id(&self, boot: &str) -> Consistency {
        let unflushed = self.stage == Stage::Prepared && !self.boot.is_empty();
        if unflushed && self.boot != boot {
            Consistency::Crash
        } else {
            self.consistency
        }
    }
}

/// A reference to a local object, by inode number and file handle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRef {
    /// Inode number.
    pub inode: u64,
    pub handle_type: i32,
    /// The bytes of the file handle.
    pub handle: Bytes,
}

impl ObjectRef {
    /// Creates a reference from an inode number and a file handle.
    pub fn new(inode: u64, handle: &Handle) -> ObjectRef {
        let (handle_type, bytes) = handle.parts();
        ObjectRef {
            inode,
            handle_type,
            handle: Bytes::from(bytes.to_vec()),
        }
    }

    pub fn file_handle(&self) -> Option<Handle> {
        Handle::from_parts(self.handle_type, &self.handle)
    }
}

/// A record of the undo log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UndoRecord {
    /// A flush marker: all earlier records are durable. It holds the number of bytes that the
    /// snapshot has used so far.
    Flushed(u64),
    Attributes(Attributes),
    /// A directory entry. `was` is the object that it referred to and whether that was a directory,
    /// or `None` if the entry did not exist.
    Name {
        dir: ObjectRef,
        name: Bytes,
        was: Option<(ObjectRef, bool)>,
    },
    /// The content of an object from `offset` on, stored as the payload.
    Data {
        inode: u64,
        offset: u64,
    },
    /// A byte range of a file that was a hole before the resync changed it.
    Hole {
        inode: u64,
        offset: u64,
        length: u64,
    },
    /// The whole content is saved as a reflink next to the log, named after the inode number.
    Clone {
        inode: u64,
    },
    /// A new object. This and the following records occur only in a segment.
    Created {
        inode: u64,
    },
    /// An object is about to lose its last name. A file then has a link next to the log.
    Removal {
        dir: ObjectRef,
        name: Bytes,
        inode: u64,
    },
    /// The end of a segment, with the ID of the next one.
    Next(Uuid),
}

/// The saved metadata of an object, excluding its content and names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// The object that the metadata belongs to.
    pub object: ObjectRef,
    /// Type and mode.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// The size in bytes, for regular files.
    pub size: u64,
    /// Modification time.
    pub mtime: (i64, u32),
    /// Extended attributes.
    pub xattrs: Vec<(Bytes, Bytes)>,
    /// The inode flags, if any.
    pub flags: Option<u32>,
    /// Present only in the log of a segment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<InodeStatus>,
}

/// The attributes that a point must show, but that a rollback cannot set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeStatus {
    /// The size in bytes, for objects of any type.
    pub size: i64,
    /// The allocated space in units of 512 bytes.
    pub blocks: i64,
    pub links: u32,
    pub ctime: (i64, u32),
}

impl InodeStatus {
    pub fn from_stat(stat: &Stat) -> InodeStatus {
        InodeStatus {
            size: stat.st_size,
            blocks: stat.st_blocks,
            links: stat.st_nlink as u32,
            ctime: (stat.st_ctime, stat.st_ctime_nsec as u32),
        }
    }
}

fn compute_digest(parts: &[&[u8]]) -> [u8; DIGEST] {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    let mut digest = [0; DIGEST];
    digest.copy_from_slice(&hasher.finalize().as_bytes()[..DIGEST]);
    digest
}

fn corrupt_log_error(detail: impl std::fmt::Display) -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        format!("the undo log of the snapshot is corrupt: {detail}"),
    )
}

/// The undo log of one snapshot.
pub struct UndoLog {
    file: File,
    purpose: Purpose,
    header: UndoHeader,
    end: u64,
    /// The bytes that have been appended since the last flush.
    unflushed_bytes: u64,
    /// Whether a flush marker must be written before the next record.
    needs_flush_marker: bool,
}

impl UndoLog {
    fn new(file: File, purpose: Purpose, header: UndoHeader) -> UndoLog {
        UndoLog {
            file,
            purpose,
            header,
            end: BLOCK as u64,
            unflushed_bytes: 0,
            needs_flush_marker: false,
        }
    }

    /// Creates an empty log in `snapshot_dir`. Its name is durable once the caller has flushed that
    /// directory.
    pub fn create(snapshot_dir: &OwnedFd, header: UndoHeader) -> io::Result<UndoLog> {
        UndoLog::create_for(Purpose::Rollback, snapshot_dir, header)
    }

    /// Opens the log of a closed segment for more records after its first `length` bytes.
    pub fn reopen_segment(segment_dir: &OwnedFd, length: u64) -> io::Result<UndoLog> {
        let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(openat(segment_dir, FILE, flags, Mode::empty())?);
        let header = read_header(&file)?;
        file.set_len(length)?;
        Ok(UndoLog {
            end: length,
            ..UndoLog::new(file, Purpose::Segment, header)
        })
    }

    pub(super) fn create_for(
        purpose: Purpose,
        snapshot_dir: &OwnedFd,
        header: UndoHeader,
    ) -> io::Result<UndoLog> {
        let flags =
            OFlags::CREATE | OFlags::RDWR | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(openat(snapshot_dir, FILE, flags, Mode::RUSR | Mode::WUSR)?);
        let mut log = UndoLog::new(file, purpose, header);
        log.write_header()?;
        Ok(log)
    }

    /// Opens and recovers the log in `snapshot_dir`. Returns `None` if there is no log.
    ///
    /// `visit` is called for each record with the offset and length of its payload.
    pub fn open(
        snapshot_dir: &OwnedFd,
        mut visit: impl FnMut(UndoRecord, (u64, u64)),
    ) -> io::Result<Option<UndoLog>> {
        let file = match openat(
            snapshot_dir,
            FILE,
            OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        ) {
            Err(Errno::NOENT) => return Ok(None),
            other => File::from(other?),
        };
        let header = read_header(&file)?;
        let mut log = UndoLog::new(file, Purpose::Rollback, header);
        log.end = log.recover(&mut visit)?;
        // Discard a torn tail.
        log.file.set_len(log.end)?;
        // The caller needs the header and the records on disk, but a killed engine may have left
        // them in the page cache only. The header is rewritten, not just flushed, because an
        // earlier failed flush would have marked its page clean.
        log.write_header()?;
        Ok(Some(log))
    }

    pub fn header(&self) -> &UndoHeader {
        &self.header
    }

    pub(super) fn purpose(&self) -> Purpose {
        self.purpose
    }

    /// Returns the length of the log in bytes.
    pub fn length(&self) -> u64 {
        self.end
    }

    /// Durably changes the stage. This needs no free space.
    pub fn set_stage(&mut self, stage: Stage) -> io::Result<()> {
        self.header.stage = stage;
        self.write_header()
    }

    /// Like [`Self::set_stage`], for use after the caller has flushed the replicated tree. `boot`
    /// is the current boot ID.
    pub fn set_stage_after_data_is_flushed(&mut self, stage: Stage, boot: &str) -> io::Result<()> {
        self.header.consistency = self.header.consistency_given_boot_id(boot);
        self.header.boot.clear();
        self.set_stage(stage)
    }

    /// Discards all records and frees their space.
    pub fn discard_records(&mut self) -> io::Result<()> {
        self.end = BLOCK as u64;
        self.file.set_len(self.end)
    }

    fn write_header(&mut self) -> io::Result<()> {
        let body = op::encode(&self.header);
        let mut block = vec![0; BLOCK];
        let at = MAGIC.len() + 4;
        if at + DIGEST + body.len() > BLOCK {
            return Err(corrupt_log_error("the header is too large"));
        }
        block[..MAGIC.len()].copy_from_slice(MAGIC);
        block[MAGIC.len()..at].copy_from_slice(&(body.len() as u32).to_le_bytes());
        block[at..at + DIGEST].copy_from_slice(&compute_digest(&[MAGIC, &body]));
        block[at + DIGEST..at + DIGEST + body.len()].copy_from_slice(&body);
        self.file.write_all_at(&block, 0)?;
        match self.purpose {
            Purpose::Rollback => self.file.sync_all(),
            Purpose::Segment => Ok(()),
        }
    }

    /// Appends a record and returns the number of bytes written. The record is durable after the
    /// next [`UndoLog::flush`].
    pub fn append_record(
        &mut self,
        record: &UndoRecord,
        payload: &[u8],
        used: u64,
    ) -> io::Result<u64> {
        let before = self.end;
        if std::mem::take(&mut self.needs_flush_marker) {
            self.write_record(&UndoRecord::Flushed(used), &[])?;
        }
        self.write_record(record, payload)?;
        // Recovery relies on a bound for the torn tail.
        if self.unflushed_bytes >= SNAPSHOT_BATCH_BYTES {
            self.flush()?;
        }
        Ok(self.end - before)
    }

    fn write_record(&mut self, record: &UndoRecord, payload: &[u8]) -> io::Result<()> {
        let body = op::encode(record);
        if body.len() > SNAPSHOT_RECORD_BYTES {
            return Err(corrupt_log_error("a record is too long"));
        }
        let mut bytes = Vec::with_capacity(HEAD + body.len() + payload.len());
        bytes.extend_from_slice(&(body.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&(payload.len() as u64).to_le_bytes());
        let sum = self.compute_record_header_digest(self.end, &bytes, &body);
        bytes.extend_from_slice(&sum);
        bytes.extend_from_slice(&self.compute_payload_digest(self.end, payload));
        bytes.extend_from_slice(&body);
        bytes.extend_from_slice(payload);
        inject_disk_fault_at("snapshot-append")?;
        self.file.write_all_at(&bytes, self.end)?;
        self.end += bytes.len() as u64;
        self.unflushed_bytes += bytes.len() as u64;
        Ok(())
    }

    fn compute_record_header_digest(&self, at: u64, lengths: &[u8], body: &[u8]) -> [u8; DIGEST] {
        compute_digest(&[self.header.id.as_bytes(), &at.to_le_bytes(), lengths, body])
    }

    fn compute_payload_digest(&self, at: u64, payload: &[u8]) -> [u8; DIGEST] {
        compute_digest(&[
            self.header.id.as_bytes(),
            &at.to_le_bytes(),
            b"payload",
            payload,
        ])
    }

    /// Makes all appended records durable, unless the log belongs to a segment.
    pub fn flush(&mut self) -> io::Result<()> {
        if self.unflushed_bytes > 0 && self.purpose == Purpose::Rollback {
            inject_disk_fault_at("snapshot-flush")?;
            self.file.sync_data()?;
            (self.unflushed_bytes, self.needs_flush_marker) = (0, true);
        }
        Ok(())
    }

    /// Visits all complete records and returns the offset at which they end.
    fn recover(&self, visit: &mut impl FnMut(UndoRecord, (u64, u64))) -> io::Result<u64> {
        let length = self.file.metadata()?.len();
        let flushed_end = self.find_last_flush_marker(length)?;
        let mut at = BLOCK as u64;
        while let Some((record, payload, next)) = self.read_record_at(at, length)? {
            // For a flushed record, a valid record header is enough. A later record may be torn, so
            // its payload must be valid too.
            if at >= flushed_end && !self.is_payload_valid(at, payload)? {
                break;
            }
            visit(record, payload);
            at = next;
        }
        if self.is_corrupt_rather_than_torn(at, length)? {
            return Err(corrupt_log_error("a flushed record is invalid"));
        }
        Ok(at)
    }

    /// Returns true if the invalid record at `from` is corruption rather than a torn tail, because
    /// a flush marker or too much data follows it.
    fn is_corrupt_rather_than_torn(&self, from: u64, length: u64) -> io::Result<bool> {
        if length - from > SNAPSHOT_MAX_TORN_TAIL {
            return Ok(true);
        }
        let mut tail = vec![0; (length - from) as usize];
        self.file.read_exact_at(&mut tail, from)?;
        let is_flush_marker = |at: usize| {
            let Some(head) = tail.get(at..at + HEAD) else {
                return false;
            };
            let length = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
            let short = (1..MAX_FLUSH_MARKER_LEN).contains(&length) && head[4..12] == [0; 8];
            let Some(body) = tail.get(at + HEAD..at + HEAD + length).filter(|_| short) else {
                return false;
            };
            head[12..12 + DIGEST]
                == self.compute_record_header_digest(from + at as u64, &head[..12], body)
                && matches!(op::decode(body), Ok(UndoRecord::Flushed(_)))
        };
        Ok((0..tail.len()).any(is_flush_marker))
    }

    /// Returns the offset of the last flush marker.
    fn find_last_flush_marker(&self, length: u64) -> io::Result<u64> {
        let (mut at, mut flushed_end) = (BLOCK as u64, BLOCK as u64);
        while let Some((record, _, next)) = self.read_record_at(at, length)? {
            if matches!(record, UndoRecord::Flushed(_)) {
                flushed_end = at;
            }
            at = next;
        }
        Ok(flushed_end)
    }

    /// Reads the record at offset `at`. Returns `None` at the end of the log or if the record is
    /// torn.
    fn read_record_at(&self, at: u64, length: u64) -> io::Result<Option<LocatedRecord>> {
        let mut head = [0; HEAD];
        if at + HEAD as u64 > length {
            return Ok(None);
        }
        self.file.read_exact_at(&mut head, at)?;
        let body_length = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
        let mut length_bytes = [0; 8];
        length_bytes.copy_from_slice(&head[4..12]);
        let payload = u64::from_le_bytes(length_bytes);
        let payload_offset = at + (HEAD + body_length) as u64;
        if body_length > SNAPSHOT_RECORD_BYTES
            || payload_offset > length
            || length - payload_offset < payload
        {
            return Ok(None);
        }
        let mut body = vec![0; body_length];
        self.file.read_exact_at(&mut body, at + HEAD as u64)?;
        if head[12..12 + DIGEST] != self.compute_record_header_digest(at, &head[..12], &body) {
            return Ok(None);
        }
        let record = op::decode(&body).map_err(corrupt_log_error)?;
        Ok(Some((
            record,
            (payload_offset, payload),
            payload_offset + payload,
        )))
    }

    fn is_payload_valid(&self, at: u64, (from, length): (u64, u64)) -> io::Result<bool> {
        let mut expected = [0; DIGEST];
        self.file
            .read_exact_at(&mut expected, at + 12 + DIGEST as u64)?;
        let mut hasher = blake3::Hasher::new();
        hasher
            .update(self.header.id.as_bytes())
            .update(&at.to_le_bytes())
            .update(b"payload");
        let mut buffer = vec![0; 1 << 20];
        let mut done = 0;
        while done < length {
            let take = (length - done).min(buffer.len() as u64) as usize;
            self.file.read_exact_at(&mut buffer[..take], from + done)?;
            hasher.update(&buffer[..take]);
            done += take as u64;
        }
        Ok(hasher.finalize().as_bytes()[..DIGEST] == expected)
    }

    /// Verifies all payloads. A corrupt log must not be used for a rollback.
    pub fn verify_payloads(&self) -> io::Result<()> {
        let mut at = BLOCK as u64;
        while let Some((_, payload, next)) = self.read_record_at(at, self.end)? {
            if !self.is_payload_valid(at, payload)? {
                return Err(corrupt_log_error("checksum mismatch in saved content"));
            }
            at = next;
        }
        if at == self.end {
            Ok(())
        } else {
            Err(corrupt_log_error("a record is invalid"))
        }
    }

    /// Fills `into` with payload bytes from offset `at`.
    pub fn read_payload(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, at)
    }
}

pub fn open_file(snapshot_dir: &OwnedFd) -> Result<File, Errno> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(File::from(openat(
        snapshot_dir,
        FILE,
        flags,
        Mode::empty(),
    )?))
}

/// Visits the complete records of a segment whose engine was killed, and returns their end. The
/// change that an incomplete last record precedes was never made.
pub fn recover_segment(
    segment_dir: &OwnedFd,
    mut visit: impl FnMut(UndoRecord),
) -> io::Result<u64> {
    let reader = LogReader::open(segment_dir)?;
    let length = reader.length()?;
    let mut at = LogReader::START;
    while let Some((record, _, next)) = reader.read_record(at, length)? {
        visit(record);
        at = next;
    }

    // A write is interrupted only between two pages, so the lengths in a whole head are right.
    if length - at >= HEAD as u64 {
        let (mut body, mut payload) = ([0; 4], [0; 8]);
        reader.0.file.read_exact_at(&mut body, at)?;
        reader.0.file.read_exact_at(&mut payload, at + 4)?;
        let body = u64::from(u32::from_le_bytes(body));
        let size = u64::from_le_bytes(payload).saturating_add(HEAD as u64 + body);
        if size <= length - at || size > 2 * SNAPSHOT_RECORD_BYTES as u64 {
            return Err(corrupt_log_error("a record is invalid"));
        }
    }
    Ok(at)
}

/// Read access to the log of a segment, while the engine appends to it.
pub struct LogReader(UndoLog);

impl LogReader {
    /// The offset of the first record.
    pub const START: u64 = BLOCK as u64;

    pub fn open(snapshot_dir: &OwnedFd) -> io::Result<LogReader> {
        let file = open_file(snapshot_dir)?;
        let header = read_header(&file)?;
        Ok(LogReader(UndoLog::new(file, Purpose::Segment, header)))
    }

    /// Returns the current length in bytes. The last record may be incomplete.
    pub fn length(&self) -> io::Result<u64> {
        Ok(self.0.file.metadata()?.len())
    }

    /// Starts reading the record at `at`, whose payload has about `length` bytes.
    pub fn prefetch_record(&self, at: u64, length: u64) {
        crate::io::page_cache::prefetch(&self.0.file, at..at + length + BLOCK as u64);
    }

    /// Calls `visit` with the offset, the record and the payload length of each record in the first
    /// `length` bytes, all of which must be valid.
    pub fn visit_records(
        &self,
        length: u64,
        mut visit: impl FnMut(u64, UndoRecord, u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut at = LogReader::START;
        while at < length {
            let (record, payload_length, next) = self
                .read_record(at, length)?
                .ok_or_else(|| corrupt_log_error("a record is invalid"))?;
            visit(at, record, payload_length)?;
            at = next;
        }
        Ok(())
    }

    /// Returns the record at offset `at`, the length of its payload, and the offset of the next
    /// record. Returns `None` unless the record lies within the first `length` bytes.
    pub fn read_record(&self, at: u64, length: u64) -> io::Result<Option<(UndoRecord, u64, u64)>> {
        let found = self.0.read_record_at(at, length)?;
        Ok(found.map(|(record, (_, payload), next)| (record, payload, next)))
    }

    /// Returns the complete record at offset `at`, and its verified payload.
    pub fn read_record_and_payload(&self, at: u64) -> io::Result<(UndoRecord, Vec<u8>)> {
        let (record, (from, length), _) = self
            .0
            .read_record_at(at, self.length()?)?
            .ok_or_else(|| corrupt_log_error("a record is invalid"))?;
        let (mut payload, mut expected) = (vec![0; length as usize], [0; DIGEST]);
        self.0.file.read_exact_at(&mut payload, from)?;
        self.0
            .file
            .read_exact_at(&mut expected, at + (HEAD - DIGEST) as u64)?;
        if self.0.compute_payload_digest(at, &payload) != expected {
            return Err(corrupt_log_error("checksum mismatch in saved content"));
        }
        Ok((record, payload))
    }
}

/// Frees the records of an abandoned segment's log, in steps of `step` bytes. It begins with the
/// newest ones, whose dirty pages would otherwise delay the next flush of the file system.
pub fn truncate_in_steps(snapshot_dir: &OwnedFd, step: u64) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(openat(snapshot_dir, FILE, flags, Mode::empty())?);
    let mut length = file.metadata()?.len();
    while length > BLOCK as u64 {
        length = length.saturating_sub(step).max(BLOCK as u64);
        file.set_len(length)?;
    }
    Ok(())
}

/// Reads only the header of the log in `snapshot_dir`. Returns `None` if there is no log.
pub fn peek_header(snapshot_dir: &OwnedFd) -> io::Result<Option<UndoHeader>> {
    match openat(
        snapshot_dir,
        FILE,
        OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    ) {
        Err(Errno::NOENT) => Ok(None),
        other => read_header(&File::from(other?)).map(Some),
    }
}

fn read_header(file: &File) -> io::Result<UndoHeader> {
    let mut block = vec![0; BLOCK];
    file.read_exact_at(&mut block, 0)
        .map_err(|err| match err.kind() {
            ErrorKind::UnexpectedEof => corrupt_log_error("the header is missing"),
            _ => err,
        })?;
    let at = MAGIC.len() + 4;
    if block[..MAGIC.len()] != *MAGIC {
        return Err(corrupt_log_error("unknown format or version"));
    }
    let length = u32::from_le_bytes([block[8], block[9], block[10], block[11]]) as usize;
    let body = block
        .get(at + DIGEST..at + DIGEST + length)
        .ok_or_else(|| corrupt_log_error("the header length is invalid"))?;
    if block[at..at + DIGEST] != compute_digest(&[MAGIC, body]) {
        return Err(corrupt_log_error("checksum mismatch in the header"));
    }
    op::decode(body).map_err(corrupt_log_error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    fn sample_header() -> UndoHeader {
        UndoHeader {
            id: Uuid::new_v4(),
            stage: Stage::Recording,
            generation: Uuid::new_v4(),
            source_generation: Uuid::new_v4(),
            since: "2026-11-27T00:00:00Z".into(),
            boot: "boot".into(),
            budget: 1 << 40,
            consistency: Consistency::Full,
        }
    }

    fn open_dir(path: &Path) -> OwnedFd {
        rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap()
    }

    fn read_all_records(snapshot_dir: &OwnedFd) -> io::Result<Vec<UndoRecord>> {
        let mut records = Vec::new();
        let log =
            UndoLog::open(snapshot_dir, |record, _| records.push(record))?.expect("the log exists");
        log.verify_payloads()?;
        Ok(records)
    }

    /// Writes six records and flushes after the third. Returns the records and the flushed length.
    fn write_sample_log(snapshot_dir: &OwnedFd) -> (Vec<UndoRecord>, u64) {
        let mut log = UndoLog::create(snapshot_dir, sample_header()).unwrap();
        let records: Vec<_> = (0..6)
            .map(|n| UndoRecord::Data {
                inode: n,
                offset: n * 4096,
            })
            .collect();
        records[..3]
            .iter()
            .for_each(|record| assert!(log.append_record(record, &[7; 100], 1).is_ok()));
        log.flush().unwrap();
        let flushed = log.length();
        records[3..]
            .iter()
            .for_each(|record| assert!(log.append_record(record, &[9; 100], 2).is_ok()));
        (records, flushed)
    }

    fn without_flush_markers(records: Vec<UndoRecord>) -> Vec<UndoRecord> {
        records
            .into_iter()
            .filter(|record| !matches!(record, UndoRecord::Flushed(_)))
            .collect()
    }

    #[test]
    fn torn_tail_is_truncated() {
        let temp = tempfile::tempdir().unwrap();
        let snapshot_dir = open_dir(temp.path());
        let (records, flushed) = write_sample_log(&snapshot_dir);
        let original = std::fs::read(temp.path().join("log")).unwrap();
        assert_eq!(
            without_flush_markers(read_all_records(&snapshot_dir).unwrap()),
            records
        );
        for cut in (flushed as usize..original.len()).step_by(7) {
            for zeros in [false, true] {
                let mut bytes = original[..cut].to_vec();
                bytes.resize(if zeros { original.len() } else { cut }, 0);
                std::fs::write(temp.path().join("log"), &bytes).unwrap();
                let found = without_flush_markers(read_all_records(&snapshot_dir).unwrap());
                assert!(
                    found.len() >= 3 && records.starts_with(&found),
                    "truncated at {cut}: {found:?}"
                );
                assert!(std::fs::metadata(temp.path().join("log")).unwrap().len() <= cut as u64);
            }
        }
    }

    #[test]
    fn corruption_of_flushed_records_is_an_error() {
        let temp = tempfile::tempdir().unwrap();
        let snapshot_dir = open_dir(temp.path());
        let (_, flushed) = write_sample_log(&snapshot_dir);
        let original = std::fs::read(temp.path().join("log")).unwrap();
        for at in (0..flushed as usize)
            .step_by(5)
            .filter(|at| *at < 28 || *at >= BLOCK)
        {
            let mut bytes = original.clone();
            bytes[at] ^= 1;
            std::fs::write(temp.path().join("log"), &bytes).unwrap();
            assert!(
                read_all_records(&snapshot_dir).is_err(),
                "corruption at {at} was not detected"
            );
        }
    }

    #[test]
    fn a_reboot_before_the_first_flush_makes_the_snapshot_crash_consistent() {
        let after_reboot = |stage, boot: &str| {
            let header = UndoHeader {
                stage,
                boot: boot.into(),
                ..sample_header()
            };
            header.consistency_given_boot_id("next boot")
        };
        assert_eq!(after_reboot(Stage::Prepared, "boot"), Consistency::Crash);
        assert_eq!(after_reboot(Stage::Prepared, ""), Consistency::Full);
        assert_eq!(after_reboot(Stage::Recording, "boot"), Consistency::Full);
    }

    #[test]
    fn abandoned_snapshot_stays_abandoned_after_reopening() {
        let temp = tempfile::tempdir().unwrap();
        let snapshot_dir = open_dir(temp.path());
        let mut log = UndoLog::create(&snapshot_dir, sample_header()).unwrap();
        log.append_record(&UndoRecord::Clone { inode: 5 }, &[], 0)
            .unwrap();
        log.set_stage(Stage::Abandoned("no space".into())).unwrap();
        log.discard_records().unwrap();
        assert_eq!(
            peek_header(&snapshot_dir).unwrap().unwrap().stage,
            Stage::Abandoned("no space".into())
        );
        assert_eq!(read_all_records(&snapshot_dir).unwrap(), []);
    }

    /// A corrupt log is discarded, although it may hold the last consistent state.
    #[test]
    fn read_error_in_header_is_not_corruption() {
        let err = read_header(&File::open("/").unwrap()).unwrap_err();
        assert_eq!(err.kind(), ErrorKind::IsADirectory);
    }
}
