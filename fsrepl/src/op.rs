//! Replicated operations and bulk queries. An operation describes the result that a change had on
//! the primary, not the application's request.

use crate::id::{ObjectId, Timestamp};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub use rmp_serde::decode::Error as DecodeError;

/// Frame kinds. The numbers are part of the wire format (docs/internals/wire.md).
pub mod kind {
    #![allow(missing_docs, reason = "the names describe the operations")]
    pub const WRITE: u8 = 1;
    pub const FALLOCATE: u8 = 3;
    pub const CREATE: u8 = 4;
    pub const LINK: u8 = 5;
    pub const UNLINK: u8 = 6;
    pub const RENAME: u8 = 7;
    pub const SETATTR: u8 = 8;
    pub const SETXATTR: u8 = 9;
    pub const REMOVEXATTR: u8 = 10;
    pub const FLAGS: u8 = 11;
    /// Flushes one object to stable storage.
    pub const FSYNC: u8 = 12;
    /// Flushes all replicated directories to stable storage. The body lists their ID high-water
    /// marks. See [`super::VARIANT`] for a light checkpoint.
    pub const SYNC_ALL: u8 = 13;
    /// Announces a clean shutdown of the primary. The body is as for [`SYNC_ALL`].
    pub const LEAVE: u8 = 14;
    /// Overwrites a page that the secondary cannot read. A failure does not end the session.
    pub const REWRITE: u8 = 15;
    /// Carries the entries of one directory during a resync.
    pub const SYNC_NAMES: u8 = 30;
    /// During a resync, moves an object from an in-sync directory to the temporary parking
    /// directory, because its new directory is not in sync yet.
    pub const PARK: u8 = 31;
    /// During a resync, moves an object into a directory whose entries are already in sync, whether
    /// or not the object itself is in sync.
    pub const PLACE: u8 = 32;
    /// Deletes all objects that the resync has left in its temporary parking directory, once every
    /// name is in place.
    pub const SYNC_PURGE: u8 = 33;
    /// Carries the attributes and extended attributes of one object.
    pub const SYNC_META: u8 = 34;
    /// Ends the resync of all directories. Both replicas are equal from this point on. The body is
    /// as for [`SYNC_ALL`].
    pub const SYNC_DONE: u8 = 35;
    /// Reports that an object no longer exists on the primary, so none of its content will be sent.
    pub const SYNC_GONE: u8 = 36;
    /// Ends the resync of one directory. All changes to it are replicated from this point on.
    pub const SYNC_END: u8 = 37;
    /// Releases the space that a file no longer occupies on the primary. The offset is the file's
    /// size, and the body lists holes as start and exclusive end.
    pub const SYNC_TRIM: u8 = 38;
    /// A keepalive. It is not an operation and has no sequence number.
    pub const PING: u8 = 60;
    /// From the secondary: reports which operations are applied and which are on stable storage.
    pub const ACK: u8 = 61;
    /// From the secondary: reports that an operation failed, which closes the session.
    pub const FAILED: u8 = 62;
    /// Requests a write and a flush of the probe file in every directory. Like [`PING`], it is not
    /// an operation and has no sequence number.
    pub const PROBE: u8 = 63;
    /// On the bulk connection: a query to the secondary.
    pub const QUERY: u8 = 70;
    /// On the bulk connection: the response to a query.
    pub const ANSWER: u8 = 71;
}

/// In `aux` of an ACK: the secondary has received nothing since its last message, although TCP
/// delivered that message. The primary uses this to detect an MTU black hole.
pub const NOTHING_RECEIVED: u32 = 1;
/// In `aux` of an ACK: the secondary has completed a [`kind::PROBE`].
pub const PROBE_FLUSHED: u32 = 2;
/// In `aux` of an ACK: `object` and `offset` are the nanoseconds that the secondary has waited for
/// its disk and for a CPU.
pub const TIMED: u32 = 3;
/// In `aux` of an ACK: the secondary's disk is working on a [`DIRECT`] write.
pub const WRITING: u32 = 4;
/// In `aux` of an ACK: the secondary is stopping, and requests a checkpoint. In `aux` of a PING:
/// that checkpoint has ended.
pub const STOP_CHECKPOINT: u32 = 5;
/// In `aux` of a FAILED frame: the secondary failed to apply an operation or to flush, as opposed
/// to being stopped or declining the session. The header's `directory` and `object` identify the
/// affected object; `object` is 0 if there is none.
pub const STORE_FAILED: u32 = 1;
/// A bit in `aux` of an ANSWER: the secondary knows the queries about [`KnownDifferences`].
pub const RECORDS_DIFFERENCES: u32 = 1;
/// A bit in `aux` of an ANSWER: the secondary knows [`QueryRequest::Unchanged`].
pub const REPORTS_UNCHANGED_PAGES: u32 = 2;
/// A bit in `aux` of an ANSWER: the secondary keeps recovery points, and knows
/// [`QueryRequest::SaveEarly`].
pub const SAVES_EARLY: u32 = 4;
/// For WRITE, more frames of the same operation follow. For SYNC_NAMES, more parts of the same
/// directory follow, each as a separate operation.
pub const MORE: u8 = 1;
/// For UNLINK, the name refers to a directory. For FSYNC, `fdatasync` is sufficient. For WRITE with
/// [`STABLE`], only the written range must be flushed. For SYNC_ALL, only the checkpoint number
/// must be recorded.
pub const VARIANT: u8 = 2;
/// The operation is acknowledged only once it is on stable storage.
pub const STABLE: u8 = 4;
/// For SYNC_NAMES, this is the first part of a directory.
pub const FIRST: u8 = 8;
/// No request is waiting for this operation's acknowledgement.
pub const NO_WAITER: u8 = 16;
/// For WRITE, a hint to start writeback of the file, because a flush is likely to follow.
pub const WRITEBACK: u8 = 32;
/// For WRITE, a hint to initialise the part of a thick image that follows the written range.
pub const INITIALIZE: u8 = 64;
/// For WRITE to a volume, the secondary may start later writes before this one has completed.
/// Apart from [`AWAITED`], `aux` is the number of directly preceding writes to the volume that had
/// not been acknowledged to the application when this one was issued.
pub const DIRECT: u8 = 128;
/// A bit in `aux` of a [`DIRECT`] write: the application waits for the secondary to complete it.
pub const AWAITED: u32 = 1 << 31;

/// An outgoing operation.
pub struct Op<'a> {
    /// One of [`kind`].
    pub kind: u8,
    /// [`VARIANT`], [`STABLE`], [`WRITEBACK`], [`INITIALIZE`], [`DIRECT`], and for SYNC_NAMES
    /// [`FIRST`] and [`MORE`].
    pub flags: u8,
    /// The object that is changed, or the new object for CREATE.
    pub object: ObjectId,
    /// The file offset, if the operation has one.
    pub offset: u64,
    /// The object's modification time after the operation.
    pub mtime: Timestamp,
    /// The mode for FALLOCATE, or the mask of valid fields for SETATTR.
    pub aux: u32,
    /// The MessagePack-encoded fields of the operation that do not fit into the frame header.
    pub body: Vec<u8>,
    /// The data, such as written bytes or the value of an extended attribute.
    pub payload: &'a [u8],
}

impl<'a> Op<'a> {
    /// Creates an operation without body or payload.
    pub fn new(kind: u8, object: ObjectId) -> Op<'a> {
        Op {
            kind,
            flags: 0,
            object,
            offset: 0,
            mtime: Timestamp::default(),
            aux: 0,
            body: Vec::new(),
            payload: &[],
        }
    }

    /// Creates an FSYNC without [`STABLE`]. It flushes nothing, and completes once the secondary
    /// has applied all earlier operations.
    pub fn barrier(object: ObjectId) -> Op<'a> {
        Op {
            flags: VARIANT,
            ..Op::new(kind::FSYNC, object)
        }
    }

    /// Returns true if this is an [`Op::barrier`].
    pub fn is_barrier(&self) -> bool {
        self.kind == kind::FSYNC && self.flags & STABLE == 0
    }

    /// Returns true if this is a checkpoint, including the end of a resync and a clean stop.
    pub fn is_checkpoint(&self) -> bool {
        match self.kind {
            kind::SYNC_ALL => self.aux != 0,
            kind::LEAVE | kind::SYNC_DONE => true,
            _ => false,
        }
    }

    /// Returns the size in bytes of the header, body and payload.
    pub fn size(&self) -> u64 {
        (size_of::<fsrepl_net::wire::Header>() + self.body.len() + self.payload.len()) as u64
    }

    /// Sets the body.
    pub fn with_body<T: Serialize>(mut self, body: &T) -> Op<'a> {
        self.body = encode(body);
        self
    }

    /// Sets the resulting modification time.
    pub fn with_mtime(mut self, mtime: Timestamp) -> Op<'a> {
        self.mtime = mtime;
        self
    }
}

/// Encodes a frame body as MessagePack.
pub fn encode<T: Serialize>(body: &T) -> Vec<u8> {
    rmp_serde::to_vec(body).expect("a frame body should be encodable as MessagePack")
}

/// Decodes a MessagePack frame body.
pub fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, DecodeError> {
    rmp_serde::from_slice(body)
}

/// A file name or other byte string that need not be UTF-8.
pub type Bytes = serde_bytes::ByteBuf;

/// The body of CREATE and PLACE, and an entry of SYNC_NAMES.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Create {
    /// The parent directory.
    pub parent: ObjectId,
    pub name: Bytes,
    /// The mode and umask that the caller requested, so that default ACLs yield the same result.
    pub requested_mode: (u32, u32),
    /// The resulting file type and mode.
    pub mode: u32,
    /// The resulting owner.
    pub uid: u32,
    /// The resulting group.
    pub gid: u32,
    /// Device number.
    pub rdev: u64,
    /// Target of a symbolic link.
    pub target: Option<Bytes>,
    /// The parent's modification time after the operation.
    pub parent_mtime: Timestamp,
}

/// The body of LINK, UNLINK and PARK.
#[derive(Debug, Serialize, Deserialize)]
pub struct Name {
    /// The parent directory.
    pub parent: ObjectId,
    pub name: Bytes,
    /// The parent's modification time after the operation.
    pub parent_mtime: Timestamp,
}

/// The body of RENAME.
#[derive(Debug, Serialize, Deserialize)]
pub struct Rename {
    pub from: Name,
    /// The destination.
    pub to: Name,
    /// The flags of renameat2(2): NOREPLACE (1), EXCHANGE (2) or WHITEOUT (4). After WHITEOUT, a
    /// CREATE follows with the ID of the whiteout.
    pub flags: u32,
}

/// The body of SETATTR. Fields whose bit is not set in `aux` are ignored.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SetAttr {
    /// New size.
    pub size: u64,
    /// New permission bits.
    pub mode: u32,
    /// New owner.
    pub uid: u32,
    /// New group.
    pub gid: u32,
}

/// SETATTR `aux`: the size changed.
pub const ATTR_SIZE: u32 = 1;
/// SETATTR `aux`: permission bits, owner and group are given.
pub const ATTR_OWNER_MODE: u32 = 2;
/// SETATTR `aux`: the application set the modification time, so it must be written immediately.
pub const ATTR_MTIME: u32 = 4;

/// The body of FALLOCATE.
#[derive(Debug, Serialize, Deserialize)]
pub struct Fallocate {
    /// The length in bytes, starting at the offset in the header.
    pub length: u64,
}

/// The body of SETXATTR and REMOVEXATTR. The value is sent as the payload.
#[derive(Debug, Serialize, Deserialize)]
pub struct Xattr {
    /// Name of the attribute.
    pub name: Bytes,
    /// The permission bits after the operation. Setting an ACL changes them.
    pub mode: u32,
}

/// The body of FLAGS.
#[derive(Debug, Serialize, Deserialize)]
pub struct Flags {
    /// [`Flags::REPLICATED`], `FS_IOC_SETFLAGS` or `FS_IOC_FSSETXATTR`.
    pub call: u32,
    /// The flags in four bytes (little endian), or the ioctl's argument structure.
    pub data: Bytes,
}

impl Flags {
    /// Sets the replicated flags and preserves all others.
    pub const REPLICATED: u32 = 0;

    pub fn from_replicated(flags: u32) -> Flags {
        Flags {
            call: Flags::REPLICATED,
            data: Bytes::from(flags.to_le_bytes().to_vec()),
        }
    }
}

/// In the `aux` of CREATE: the other bits are the inode flags of the new object.
pub const CREATE_HAS_FLAGS: u32 = 1 << 31;

/// The body of SYNC_NAMES: one part of a directory. The last part lacks [`MORE`].
#[derive(Debug, Serialize, Deserialize)]
pub struct SyncNames {
    /// The entries with their object IDs.
    pub entries: Vec<(ObjectId, Create)>,
}

/// The body of SYNC_META.
#[derive(Debug, Serialize, Deserialize)]
pub struct SyncMeta {
    /// Type and mode.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Size, for files.
    pub size: Option<u64>,
    /// All extended attributes.
    pub xattrs: Vec<(Bytes, Bytes)>,
    /// The result of `FS_IOC_GETFLAGS`, or `None` if the file system has no inode flags.
    pub flags: Option<u32>,
}

/// The body of QUERY.
#[derive(Debug, Serialize, Deserialize)]
pub struct Query {
    /// Correlates the query with its response.
    pub number: u64,
    /// The requested information or action.
    pub request: QueryRequest,
}

/// A request from the primary to its secondary.
#[derive(Debug, Serialize, Deserialize)]
pub enum QueryRequest {
    /// Requests content digests.
    Digests {
        /// The block size: [`crate::limits::COMPARE_BLOCK`] or [`crate::limits::COMPARE_FINE`].
        block: u32,
        /// The ranges to hash, as object, offset and length.
        ranges: Vec<(ObjectId, u64, u32)>,
    },
    /// Requests the size and modification time of these files.
    Stats(Vec<ObjectId>),
    /// Requests the dirty regions of the secondary's activity log, starting at this index.
    Marks(u64),
    /// Requests the objects that this session's resync has recreated on the secondary, or whose
    /// content there is unknown. Objects that were already reported are omitted.
    Created,
    /// Requests a conflict copy before the resync, because the primary was modified out of band.
    PreserveModified {
        /// Identifies the request when a later session repeats it.
        request: Timestamp,
        /// The objects that need no copy, as sorted, inclusive ranges.
        unmodified: Vec<(ObjectId, ObjectId)>,
    },
    /// Requests the metadata of these objects, for `verify`. The response may be partial, in which
    /// case the rest is requested again.
    Details(Vec<ObjectId>),
    /// Requests the entries of a directory that sort after `after`, for `verify`.
    Entries {
        /// The directory to list.
        dir: ObjectId,
        /// The last name received, or empty to start at the beginning.
        after: Bytes,
    },
    /// Requests content digests for `verify`.
    Blocks {
        /// Whether to read from the disk, bypassing the page cache.
        direct: bool,
        /// The block size in bytes, as in `Digests`.
        block: u32,
        /// The ranges to hash, as object, offset and length.
        ranges: Vec<(ObjectId, u64, u32)>,
    },
    /// Requests the offset of the first data in a file at or after the given offset, for `verify`.
    Data(ObjectId, u64),
    /// Saves the secondary's version of the selected objects as a conflict copy.
    Preserve(Selection),
    /// Requests file data from the disk: object, offset, and a length of at most
    /// [`crate::limits::FETCH_BYTES`].
    Read(ObjectId, u64, u32),
    /// Replaces the secondary's record of differences. It requires [`RECORDS_DIFFERENCES`].
    RecordDifferences(Option<KnownDifferences>),
    /// Adds to that record before a resync, and requests a conflict copy of its regions. It
    /// requires [`RECORDS_DIFFERENCES`].
    PreserveDifferences(KnownDifferences),
    /// Asks whether the secondary's records prove that it has not changed the page of a file at
    /// this offset. It requires [`REPORTS_UNCHANGED_PAGES`].
    Unchanged(ObjectId, u64),
    /// Lets the recovery points save a part of the range, from start to end, that an operation is
    /// going to erase. It requires [`SAVES_EARLY`].
    SaveEarly(ObjectId, u64, u64),
}

/// The regions of a directory in which a verify has found the copies to differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownDifferences {
    /// Identifies these findings on both nodes.
    pub id: uuid::Uuid,
    /// The regions, encoded as in [`crate::activity_log::RegionKey`].
    pub regions: Vec<(u64, u64)>,
    /// The ID of a conflict copy of the regions, on the node that stores this record.
    pub conflict_copy: Option<String>,
}

/// The objects of one replica that go into a conflict copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// The whole replica is selected, because `objects` and `names` would not fit into one request.
    pub everything: bool,
    /// Objects whose content or attributes differ. A directory's entries are not included.
    pub objects: std::collections::BTreeSet<ObjectId>,
    /// Directory entries, as directory and name, with everything below them.
    pub names: Vec<(ObjectId, Bytes)>,
    /// In a volume, the byte ranges (start and exclusive end) in which the image differs. `None`
    /// stands for the whole image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_ranges: Option<Vec<(u64, u64)>>,
}

impl Selection {
    /// Returns true if nothing is selected.
    pub fn is_empty(&self) -> bool {
        !self.everything && self.objects.is_empty() && self.names.is_empty()
    }
}

/// A conflict copy that has been flushed to stable storage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preserved {
    /// The ID that `understudy conflicts` lists.
    pub id: String,
    /// The number of objects in the conflict copy that are not directories.
    pub files: u64,
    /// The size of the conflict copy in bytes.
    pub bytes: u64,
}

/// The reason code of a [`PreserveError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PreserveFailure {
    /// The file system has too little free space.
    #[serde(rename = "preserve_no_space")]
    NoSpace,
    /// A selected name was moved or removed after the comparison.
    #[serde(rename = "preserve_changed")]
    Changed,
    /// The connection closed before the secondary responded.
    #[serde(rename = "preserve_interrupted")]
    Interrupted,
    /// Any other error, including unknown codes from a peer that runs another version.
    #[serde(rename = "preserve_failed", other)]
    Other,
}

/// The reason why a conflict copy could not be created.
#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{reason}")]
pub struct PreserveError {
    /// The kind of failure, which selects the hint for the operator.
    pub code: PreserveFailure,
    /// The affected path and the cause.
    pub reason: String,
}

/// The body of an `ANSWER` frame: the secondary's response to a query.
#[derive(Debug, Serialize, Deserialize)]
pub struct QueryResponse {
    /// The number of the query.
    pub number: u64,
    /// The secondary's result.
    pub result: QueryResult,
}

/// For each requested range, the object's size on the secondary and the packed block digests
/// ([`crate::resync::digest::pack_digests`]). There are no digests if the secondary has no data in
/// the range.
pub type Digests = Vec<(u64, Bytes)>;

/// A range of consecutive objects that the secondary created during a resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreatedRange {
    pub first: ObjectId,
    pub last: ObjectId,
    /// Whether the objects have no data and no entries. Otherwise their content is unknown.
    pub empty: bool,
}

/// The result of a [`QueryRequest`]. Both enums list their variants in the same order.
#[derive(Debug, Serialize, Deserialize)]
pub enum QueryResult {
    /// The secondary's file size and block digests for each requested range.
    Digests(Digests),
    /// The size and modification time of each file, or `None` if the secondary does not have it.
    Stats(Vec<Option<(u64, Timestamp)>>),
    /// One page of the secondary's dirty regions.
    Marks {
        /// The regions, encoded as in [`crate::activity_log::RegionKey`].
        keys: Vec<(u64, u64)>,
        /// The ID high-water mark. Objects with higher IDs count as entirely dirty.
        id_high_water_mark: ObjectId,
        /// Whether more pages follow.
        more: bool,
    },
    /// The objects that the resync has recreated on the secondary, or whose content is uncertain,
    /// so that they must be sent from the beginning. The list may be partial, so the primary
    /// repeats the request until it is empty.
    Created(Vec<CreatedRange>),
    /// Success once the conflict copy is flushed, or the reason why it could not be created.
    PreservedModified(Result<(), String>),
    /// The metadata of each object, or `None` if it does not exist.
    Details(Vec<Option<ObjectDetails>>),
    /// One page of the directory's entries, or `None` if the directory does not exist.
    Entries(Option<Entries>),
    /// The content digests that `verify` requested.
    Blocks(Digests),
    /// The offset of the next data, or `None` if only a hole follows or the file does not exist.
    Data(Option<u64>),
    /// Sent after the conflict copy is flushed; `None` if none of the selected objects exists.
    Preserved(Result<Option<Preserved>, PreserveError>),
    /// The size of the file and the requested data, or `None` if the file does not exist.
    Read(Option<(u64, Bytes)>),
    /// The secondary cannot read the object of an `Entries`, `Data` or `Read` query, or the first
    /// object of a `Details` query.
    Unreadable,
    /// Success once the record and any conflict copy are flushed, or the reason for the failure.
    DifferencesRecorded(Result<(), String>),
    /// True if the page is unchanged, and the secondary knows of no difference or failed flush.
    Unchanged(bool),
    /// The bytes of data that this request has saved, or `None` if nothing remains.
    SavedEarly(Option<u64>),
}

/// All metadata of one object that must be equal on both replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectDetails {
    /// Type and mode.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Size, for files.
    pub size: Option<u64>,
    /// The modification time, including an update that is still only in memory.
    pub mtime: Timestamp,
    /// Device number, for devices.
    pub rdev: u64,
    /// Target of a symbolic link.
    pub target: Option<Bytes>,
    /// The extended attributes by name, each with a truncated BLAKE3 hash of its value.
    pub xattrs: Vec<(Bytes, [u8; 16])>,
    /// The inode flags, if any.
    pub flags: Option<u32>,
    /// For a directory, the digest of its names and the objects that they refer to.
    pub names: Option<[u8; 16]>,
}

/// One page of a directory, sorted by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entries {
    /// The names with their object IDs. The ID is 0 for an object that is not in the object table.
    pub entries: Vec<(Bytes, ObjectId)>,
    /// Whether more pages follow.
    pub more: bool,
}

/// The body of a `FAILED` frame, with which the secondary reports that an operation failed.
#[derive(Debug, Serialize, Deserialize)]
pub struct Failed {
    /// The explanation for the operator of the primary.
    pub reason: String,
}
