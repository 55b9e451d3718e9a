//! All size limits and timeouts of the data plane, including those of the crates below it.

pub use fsrepl_net::limits::*;
pub use fsrepl_types::limits::*;
use std::time::Duration;

/// The highest valid object ID. At a million new objects per second, reaching it takes two thousand
/// years. A higher ID on disk or from a peer is corrupt or malicious.
pub const MAX_OBJECT_ID: u64 = 1 << 56;
/// The number of object IDs that a primary skips when it starts, so that it does not reuse any that
/// were assigned since the last checkpoint.
///
/// It exceeds the IDs that can be assigned in the 30 s between two checkpoints, at 60,000 per
/// second. It is no larger because 32-bit programs cannot use inode numbers beyond 32 bits.
pub const IDS_SKIPPED: u64 = 1 << 21;
/// Maximum data bytes in one FUSE read or write request.
pub const FUSE_MAX_WRITE: usize = 1024 * 1024;
/// The default duration of silence after which the peer is considered lost.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// The spacing of the times at which periodic timers expire. It equals the default keepalive
/// interval, and divides the other periods.
pub const WAKEUP_GRID: Duration = Duration::from_nanos(1_000_000_000 / 3);
/// Time after an unlink within which the kernel is expected to report that the file is no longer
/// open.
pub const ORPHAN_FORGET_DELAY: Duration = Duration::from_millis(200);
/// A responsive secondary that applies nothing for this long is disconnected, because its disk has
/// stalled.
///
/// This is longer than [`PEER_TIMEOUT`] because disks do pause, for example during a journal commit
/// or the removal of a huge file. It is shorter than the time in which typical application checks
/// (3 s timeout, two attempts, 5 s apart) declare the application dead.
pub const APPLY_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A secondary that takes this long for one flush is disconnected, because its disk has hung. A
/// slow disk with a full cache is still faster.
pub const FLUSH_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A secondary ends the session if a flush is pending for this long while its device completes
/// no write. It blocks an application just as a stalled apply does, so the limit is the same.
pub const DEVICE_STALL_TIMEOUT: Duration = APPLY_STALL_TIMEOUT;
/// How long a health request waits for its disk probes before it reports them as pending.
pub const DISK_PROBE_WAIT: Duration = Duration::from_millis(300);
/// A flush on the secondary that is at most this old makes a probe through the stream unnecessary.
pub const RECENT_FLUSH: Duration = Duration::from_millis(500);
/// The interval at which a request that waits for a probe of the secondary checks for its result.
pub const SECONDARY_PROBE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A file system with less available space than this counts as full. Allocations begin to fail
/// before the last block is used.
pub const FULL_DISK_BYTES: u64 = 1 << 20;
/// How long a disk counts as full after a request has failed with `ENOSPC` or `EDQUOT`, if its free
/// space does not explain the error.
pub const NO_SPACE_ERROR_LIFETIME: Duration = Duration::from_secs(10);
/// The most that the time between two health requests adds to the duration of a disk stall.
pub const DISK_PROBE_MAX_STEP: Duration = Duration::from_millis(1500);
/// How long a primary with a failed disk waits for the secondary to receive the writes that were
/// acknowledged early.
pub const RETIRE_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Replaces [`FLUSH_STALL_TIMEOUT`] while the primary's own flush is slow too, and for a checkpoint
/// while the secondary completes other work. In both cases, no application waits for the
/// secondary alone.
pub const LONG_FLUSH_STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// A flush on the primary counts as slow once it has taken this long.
pub const SLOW_LOCAL_FLUSH: Duration = Duration::from_secs(2);
/// With `ack = fsync`, the bytes that may be in flight to the secondary before writers block.
///
/// A flush has to wait for this backlog, and a crash of the primary's host can lose it. It amounts
/// to an eighth of a second at 1 Gbit/s.
pub const WRITE_BEHIND_BYTES: u64 = 16 * 1024 * 1024;
/// Maximum operations that may be acknowledged to the application before the secondary has them.
/// This allows 100 ms of latency at 80,000 operations per second, twice the rate that one node
/// achieves.
pub const WRITE_BEHIND_OPERATIONS: usize = 8 * 1024;
/// Maximum age of a write that was acknowledged to the application but not yet by the secondary.
/// Beyond it, writers block. It applies with a slow link or a paused secondary, is longer than any
/// round trip and equals the default peer timeout.
pub const WRITE_BEHIND_AGE: Duration = Duration::from_secs(1);
/// The interval at which a stopping primary checks whether the peer or the quorum has decided if it
/// may continue without the secondary.
pub const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Hitting the write-behind limits repeatedly for this long counts as congestion rather than a
/// burst. Congestion ends after the same time below the limits.
pub const CONGESTED_AFTER: Duration = Duration::from_secs(5);
/// The minimum interval between checks whether a session should leave a lossy network.
pub const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(600);
/// The number of lock shards that all objects share.
pub const LOCK_SHARDS: usize = 4096;
/// Maximum cached file descriptors. Other objects are reopened by file handle.
pub const OPEN_OBJECTS: usize = 8192;
/// Maximum size in bytes of a file that is sent synchronously when it is renamed from an excluded
/// name to a replicated one.
///
/// The rename and all other users of the directory block meanwhile, for up to half a second at 1
/// Gbit/s. A larger file is left to a resync.
pub const MAX_STAGED_RENAME_BYTES: u64 = 64 * 1024 * 1024;
/// Maximum threads that drop stale pages from the kernel's cache. Each may wait for a disk.
pub const INVALIDATION_THREADS: usize = 4;
/// The length of the page cache invalidation queue beyond which the pages of failed writes are no
/// longer invalidated.
pub const INVALIDATION_QUEUE: usize = 64 * 1024;
/// Maximum threads that send large `O_TMPFILE` files to the secondary when they are linked.
pub const LINK_THREADS: usize = 2;
/// How long the kernel may cache names and attributes. All changes go through the mount, so this
/// can be long.
pub const KERNEL_TTL: Duration = Duration::from_secs(24 * 3600);
/// Age at which a modification time held in memory is written to the file.
pub const LAZY_MTIME_DELAY: Duration = Duration::from_millis(250);
/// Replaces [`LAZY_MTIME_DELAY`] while there are no writes. The first modification time after an
/// idle period may be delayed this long.
pub const IDLE_MTIME_DELAY: Duration = Duration::from_secs(2);
/// Interval between checks whether the kernel has closed the FUSE connection.
pub const MOUNT_POLL_INTERVAL: Duration = Duration::from_secs(3);
pub const COMPARE_BLOCK: usize = 64 * 1024;
/// The size of a sub-block of [`COMPARE_BLOCK`]: the smallest unit that is sent when content
/// differs.
pub const COMPARE_FINE: usize = 4 * 1024;
/// Bytes of directory entries read at a time.
pub const DIRECTORY_BUFFER: usize = 16 * 1024;

/// Maximum size of a file in bytes. Offsets overflow in the last block below 8 EiB, where Btrfs
/// returns a negative result for `SEEK_HOLE`.
pub const MAX_FILE_SIZE: u64 = (1 << 63) - (1 << 30);

/// Maximum bytes of extended attribute names per object (Linux's `XATTR_LIST_MAX`).
pub const XATTR_LIST: usize = 64 * 1024;
/// The part of [`XATTR_LIST`] that applications may use. The rest is for the names that a file
/// system adds by itself, such as inherited ACLs and security labels.
pub const XATTR_NAMES_BYTES: usize = XATTR_LIST - 1024;
/// Maximum bytes of all extended attributes of an object. They are held in memory together, and
/// must fit in one record of the pre-resync snapshot.
pub const XATTR_TOTAL_BYTES: u64 = SNAPSHOT_RECORD_BYTES as u64 / 2;

/// Maximum dirty regions in a handshake hello if the secondary makes a conflict copy of them. The
/// limit is high because a coarser summary would enlarge that copy. Each region takes at most 19
/// bytes of [`MAX_HELLO_BYTES`].
pub const HELLO_DIRTY_REGIONS_EXACT: usize = 16 * 1024;
/// Maximum dirty regions in a handshake hello if the secondary makes no conflict copy of them.
pub const HELLO_DIRTY_REGIONS: usize = 800;
/// FUSE request threads in addition to one per core.
pub const FUSE_THREADS_EXTRA: usize = 2;
/// Maximum threads of each pool that waits for the disk of a directory. It is twice the queue depth
/// of a SATA disk, and equals the number of asynchronous requests that the kernel may send.
pub const IO_THREADS: usize = 64;
/// Maximum threads that read the inodes or the data of one batch.
pub const OVERLAPPED_REQUESTS: usize = IO_THREADS / 2;
/// A read from the page cache is faster than this, even at the largest size.
pub const CACHED_READ_TIME: Duration = Duration::from_millis(1);
/// A call that takes this long has probably waited for the disk.
pub const BLOCKED_CALL: Duration = Duration::from_micros(150);
/// The number of threads that each such call adds to a batch.
pub const OVERLAP_GROWTH: usize = 3;
/// Maximum frames for which the secondary reads and saves old data at once. It applies nothing
/// meanwhile, and a hard disk needs about a tenth of [`APPLY_STALL_TIMEOUT`] for them.
pub const PREPARED_FRAMES: usize = 128;
/// During a resync, further groups of [`PREPARED_FRAMES`] follow until this time has passed.
pub const PREPARATION_TIME: Duration = Duration::from_millis(100);
/// Maximum jobs that are queued or running in a pool. A write holds up to [`FUSE_MAX_WRITE`] bytes.
pub const POOL_JOBS: usize = 2 * IO_THREADS;
/// The time after which an idle thread of a pool exits, unless it is the last one.
pub const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of a page in the kernel's cache.
pub const PAGE_BYTES: u64 = 4096;
/// The bytes that one `POSIX_FADV_WILLNEED` call is certain to cover. The kernel ignores what
/// exceeds both the largest request of the device and its readahead size, whose default this is.
pub const PREFETCH_STEP: usize = 128 * 1024;
/// The bytes that are prefetched with one request, if the device allows it.
pub const PREFETCH_WINDOW: u64 = 1024 * 1024;
/// The number of requests by which those of one sequential stream may arrive out of order.
pub const SEQUENTIAL_REORDERING: u64 = 32;
/// A transfer that begins further than this from the previous one always follows a seek.
pub const SEQUENTIAL_MAX_GAP: u64 = ACTIVITY_LOG_EXTENT;
/// Reads count as sequential after this many bytes without a seek.
pub const READ_AHEAD_AFTER: u64 = 256 * 1024;
/// Maximum bytes that are prefetched for sequential reads of one file.
pub const READ_AHEAD_BYTES: u64 = 4 * 1024 * 1024;

/// The granularity in bytes at which the activity log tracks file content.
pub const ACTIVITY_LOG_EXTENT: u64 = 4 * 1024 * 1024;
/// A change that covers more regions than this is marked with larger spans, if there are any.
pub const ACTIVITY_LOG_REGIONS_PER_MARK: u64 = 64;
/// A change that covers more of the largest spans than this marks the whole content as dirty.
pub const ACTIVITY_LOG_SPANS_PER_MARK: u64 = 1024;
/// Maximum pages in the dirty bitmap of a directory. A page takes about 200 bytes, and covers 4 MiB
/// of one file at the finest level.
pub const BLOCK_MAP_PAGES: usize = 128 * 1024;
/// A change that covers more pages than this is recorded at a coarser level.
pub const BLOCK_MAP_PAGES_PER_CHANGE: u64 = 64;
/// The bytes of a dirty region whose blocks a resync lists at a time.
pub const BLOCK_MAP_LIST_BYTES: u64 = 1 << 30;
/// One round of a resync stops listing blocks after regions of this many bytes.
pub const BLOCK_MAP_LIST_ROUND_BYTES: u64 = 256 * BLOCK_MAP_LIST_BYTES;
/// It also stops once it has this many ranges.
pub const BLOCK_MAP_LIST_RANGES: usize = 16 * RESYNC_ROUND;
/// The default number of activity log slots. When they run out, dirty regions are merged into
/// coarser ones.
pub const ACTIVITY_LOG_SLOTS: usize = 64 * 1024;
/// The minimum number of activity log slots. With fewer, there is no capacity left for merging
/// dirty regions into coarser ones.
pub const ACTIVITY_LOG_SLOTS_MIN: usize = 16;
/// The maximum number of activity log slots. A higher count on disk is treated as corruption.
pub const ACTIVITY_LOG_SLOTS_MAX: usize = 1 << 20;
/// Maximum records per write of the activity log.
pub const ACTIVITY_LOG_BATCH: usize = 16;
/// A burst begins once more than this many regions have been activated in the activity log's
/// current epoch (normally one checkpoint interval). During a burst, neighbouring objects are
/// marked dirty together.
pub const ACTIVITY_LOG_BURST_AFTER: u32 = 1024;
/// During a burst (see [`ACTIVITY_LOG_BURST_AFTER`]), a group of 256 objects is marked dirty as a
/// whole once this many regions in it have been activated.
pub const ACTIVITY_LOG_BURST_GROUP: u32 = 4;
/// During a burst (see [`ACTIVITY_LOG_BURST_AFTER`]), a large group of 4096 objects is marked dirty
/// as a whole once this many of its 256-object groups have been.
pub const ACTIVITY_LOG_BURST_REGION: u32 = 4;
/// During a burst (see [`ACTIVITY_LOG_BURST_AFTER`]), 256 consecutive extents of a file are marked
/// dirty as a whole once this many of them have been.
pub const ACTIVITY_LOG_BURST_LARGE_SPAN: u32 = 16;
/// Writes to the start of one file after another count as a sequential walk through the files if
/// each object ID is at most this far above the previous one.
pub const ACTIVITY_LOG_WALK_STEP: u64 = 4;
/// During a burst, the objects ahead of a sequential walk (see [`ACTIVITY_LOG_WALK_STEP`]) are
/// marked dirty in advance once the walk has made this many consecutive steps.
pub const ACTIVITY_LOG_WALK_AFTER: u32 = 16;
/// The number of objects ahead of a sequential walk whose first extents are marked dirty in
/// advance.
pub const ACTIVITY_LOG_WALK_AHEAD: u64 = 15;
/// When many files are written in random order, the first extents of this many objects with
/// adjacent IDs are marked dirty together, which saves activity log writes.
pub const ACTIVITY_LOG_NEIGHBOURS: u64 = 16;
/// Once this many objects in a group of [`ACTIVITY_LOG_NEIGHBOURS`] have a dirty first extent, the
/// first extents of the whole group are marked dirty.
pub const ACTIVITY_LOG_NEIGHBOURS_AFTER: u32 = 4;
/// A dirty region that is unused for this many activity log epochs (normally one per checkpoint) is
/// cleared even if its slot is not needed.
pub const ACTIVITY_LOG_IDLE_CUTS: u64 = 8;
/// Maximum bytes of replica state stored alongside the activity log.
pub const ACTIVITY_LOG_NOTE_BYTES: usize = 2048;

// Protection of the replicated directory and its mounts.

/// Maximum processes listed when a directory is in use. The list is a hint for operators and need
/// not be complete.
pub const MAX_LISTED_HOLDERS: usize = 32;
/// Maximum file descriptors inspected per process.
pub const HOLDER_DESCRIPTORS: usize = 65_536;
/// Maximum bytes read from the memory map of one process.
pub const HOLDER_MAPPINGS: u64 = 8 * 1024 * 1024;
/// The number of paths to one directory that are examined in a mount namespace.
pub const HOLDER_PATHS: usize = 256;
/// After this time, the search that precedes a takeover examines only the processes of root. Other
/// users can create any number of descriptors and mounts.
pub const HOLDER_SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum overlays and loop devices through which a nested mount is traced to its storage.
pub const MOUNT_LAYER_DEPTH: usize = 4;
/// Maximum stale mounts of killed engines that are removed from one directory at startup.
pub const STALE_MOUNTS: usize = 32;
/// Time within which an existing FUSE mount must respond at startup to count as having a running
/// engine.
pub const STALE_PROBE: Duration = Duration::from_secs(2);
/// Maximum mounts that other programs placed over a replicated directory and that the engine moves
/// to another path.
pub const MAX_RELOCATED_MOUNTS: usize = 8;
/// Interval between checks of a directory's mounts while the kernel reports no change. It bounds
/// the outage after a change that raises no event.
pub const MOUNT_CHECK_INTERVAL: Duration = Duration::from_secs(6);
/// Delays between attempts to restore a mount, after which the engine gives up.
pub const REMOUNT_BACKOFF: [Duration; 4] = [
    Duration::from_millis(1),
    Duration::from_millis(10),
    Duration::from_millis(100),
    Duration::from_secs(1),
];
/// How far back to scan for out-of-band modifications after the directory's mounts had to be
/// restored.
pub const UNGUARDED_SCAN_WINDOW: Duration = Duration::from_secs(60);
/// The time that the kernel may take between creating the init process and mounting `/proc`. A
/// longer one is taken for a step of the clock.
pub const KERNEL_STARTUP_TIME: Duration = Duration::from_secs(60);
/// Maximum events that an engine buffers for the cluster daemon.
pub const MAX_BUFFERED_EVENTS: usize = 8;
/// Maximum size in bytes of an identity or registry file.
pub const IDENTITY_FILE: u64 = 64 * 1024;
/// How far the identity file's revision number skips ahead if a directory is unavailable, so that
/// it exceeds any revision that this directory may hold.
pub const IDENTITY_UNSEEN_REVISIONS: u64 = 1 << 32;
/// Maximum concurrent clients per control socket.
pub const CONTROL_CLIENTS: usize = 16;
/// The time for which a starting process waits for the lock of its control socket.
pub const CONTROL_LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum bytes per request or response on a control socket.
pub const MAX_CONTROL_LINE: usize = 1024 * 1024;
/// Idle time after which a control client is disconnected.
pub const CONTROL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum encrypted bytes that are buffered when several operations are sent as a batch.
pub const STREAM_BATCH: usize = 64 * 1024;
/// Maximum directory entries per resync frame.
pub const RESYNC_NAMES: usize = 512;
/// Maximum bytes of names and symlink targets per resync frame. With one more entry and the
/// encoding overhead, it is still well below [`FRAME_BODY`].
pub const RESYNC_NAMES_BYTES: usize = 256 * 1024;
/// Bytes of content that are compared and sent per acquisition of the object's lock.
pub const RESYNC_CHUNK: usize = 1024 * 1024;
/// Maximum unchanged bytes that a resync sends to join two changed ranges. An SSD or a cloud disk
/// transfers about as much in the time that another request would take.
pub const RESYNC_MAX_GAP: u64 = 16 * 1024;
/// A shorter range or file counts as this many bytes of a resync's work,
/// because it costs a request.
pub const RESYNC_REQUEST_BYTES: u64 = RESYNC_ROUND_BYTES / RESYNC_ROUND as u64;
/// During a resync, the secondary starts writeback after this many bytes. The kernel would
/// otherwise wait until a tenth of memory is dirty.
pub const RESYNC_WRITEBACK_BYTES: u64 = 8 * 1024 * 1024;
/// Both nodes start writeback of a volume's image or a sequentially written file after this many
/// bytes of unflushed writes.
pub const WRITEBACK_BYTES: u64 = 8 * 1024 * 1024;
/// A smaller write that follows a seek does not count towards [`WRITEBACK_BYTES`]. Writing such
/// data back early would fill the disk's queue ahead of the activity log.
pub const WRITEBACK_MIN_WRITE: u64 = 64 * 1024;
/// The number of writes that a volume flushes individually after a contended flush. It is the queue
/// depth of a loop device.
pub const WRITE_THROUGH_WRITES: u32 = 128;
/// The size limit for a request of a loop device. A read may wait behind a full queue of writes.
pub const VOLUME_REQUEST_KIB: u32 = 256;
/// The readahead of a loop device. With direct I/O, nothing below it reads ahead. A larger value
/// would waste more of the disk's bandwidth on each random fault in a mapped file.
pub const VOLUME_READ_AHEAD_KIB: u32 = 1024;
/// The bytes of one volume's direct writes that may be in flight.
pub const DIRECT_WRITE_BYTES: u64 = (IO_THREADS * FUSE_MAX_WRITE) as u64;
/// With less free space on the backing file system, a volume writes through the page cache.
pub const DIRECT_FREE_BYTES: u64 = 32 << 20;
/// The time that the disks should need to flush the scattered direct writes to one file.
pub const SCATTERED_BACKLOG_TIME: Duration = Duration::from_secs(4);
/// The number of such writes that may be unflushed until the speed of the disks is known.
pub const SCATTERED_BACKLOG_INITIAL: u64 = 4096;
/// The bounds of that number. A hard disk needs about two seconds for the lower one, and two
/// minutes for the upper one.
pub const SCATTERED_BACKLOG_MIN: u64 = 512;
pub const SCATTERED_BACKLOG_MAX: u64 = 32_768;
/// An image is initialised ahead of a log up to the next multiple of this size. It divides the size
/// of an extent of the activity log.
pub const INITIALIZE_BYTES: u64 = 1 << 20;
/// A larger write to an image causes no initialisation, because few such writes fill
/// the same range.
pub const INITIALIZE_MAX_WRITE: u64 = INITIALIZE_BYTES / 8;
/// The number of ranges of [`INITIALIZE_BYTES`] in which an image's logs are looked for.
pub const OBSERVED_LOG_RANGES: usize = 1024;
/// The number of opens after which a mount stops receiving OPEN requests, unless a file has been
/// opened for synchronous direct writes. Together they take about a tenth of a second.
pub const OBSERVED_OPENS: u32 = 4096;
/// Writes count as sequential after this many bytes without a seek.
pub const SEQUENTIAL_WRITES_AFTER: u64 = 2 * ACTIVITY_LOG_EXTENT;
/// Sequential writes mark a file dirty up to the next multiple of this many bytes.
pub const MARK_AHEAD_BYTES: u64 = 8 * ACTIVITY_LOG_EXTENT;
/// Maximum bytes of content covered by one range of a digest query.
pub const RESYNC_QUERY_BYTES: usize = 4 * RESYNC_CHUNK;
/// Maximum dirty regions per response. At 16 bytes each plus encoding overhead, they stay below
/// [`FRAME_BODY`].
pub const RESYNC_MARKS: usize = 16 * 1024;
/// Maximum bytes that a resync sends without comparing them, before it compares again. It skips
/// the comparison only after at least half as many bytes were found to differ.
pub const RESYNC_MAX_UNCOMPARED: u64 = 256 * 1024 * 1024;
/// Maximum objects covered by one query to the secondary.
pub const RESYNC_ROUND: usize = 512;
/// Maximum bytes of content covered by one query to the secondary.
pub const RESYNC_ROUND_BYTES: u64 = 8 * 1024 * 1024;
/// Replaces [`RESYNC_ROUND_BYTES`] while the application is busy.
pub const BUSY_ROUND_BYTES: u64 = RESYNC_CHUNK as u64;
/// The application counts as busy for this long after it was found to be waiting for a request.
pub const BUSY_PERIOD: Duration = Duration::from_millis(100);
/// The longest pause that a resync or a verification makes for a busy application.
pub const BUSY_MAX_PAUSE: Duration = Duration::from_millis(200);
/// The number of pipelined content queries. Their responses arrive while content is being sent.
pub const RESYNC_PIPELINE_DEPTH: usize = 2;
/// ID ranges in a full response about the objects that the secondary recreated during a resync.
/// Both nodes must agree on it, because a shorter response is the last one.
pub const RESYNC_CREATED_RANGES: usize = 4 * 1024;
/// How often an operation may fail to apply to one object before the session is closed.
pub const RESYNC_MAX_OBJECT_FAILURES: u32 = 3;
/// How long a primary whose bulk connection has failed waits for the secondary to report the cause.
pub const FAILURE_REPORT_TIMEOUT: Duration = Duration::from_millis(250);
/// A resync is restarted if nothing is acknowledged, sent or processed for this long.
pub const RESYNC_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before retrying a resync that has stalled twice.
pub const RESYNC_STALL_BACKOFF: Duration = Duration::from_secs(60);
/// Maximum resync bytes in flight. The secondary always has a full batch waiting.
///
/// The data produced under one lock acquisition (a chunk of content, or all names of a directory)
/// may exceed the window.
pub const RESYNC_WINDOW: usize = 2 * RESYNC_BATCH;
/// Replaces [`RESYNC_WINDOW`] while the application is busy, because its operations queue behind
/// the window.
pub const BUSY_RESYNC_WINDOW: usize = 4 * 1024 * 1024;
/// Maximum time for which links and renames wait so that a resync can end.
pub const RESYNC_LINK_PAUSE: Duration = Duration::from_secs(2);
/// Maximum bytes that the secondary receives and applies at once during a resync.
pub const RESYNC_BATCH: usize = 8 * 1024 * 1024;
/// Maximum bytes of object details, or of names, in one verify response.
pub const VERIFY_RESPONSE_BYTES: usize = 256 * 1024;
/// Soft limit on the directory entries hashed for one verify response. The directory that reaches
/// the limit is still completed.
pub const VERIFY_NAMES: usize = 64 * 1024;
/// Holes of at least this many bytes are compared as holes instead of by block digests.
pub const VERIFY_HOLE: u64 = 1024 * 1024;
/// Maximum differences that a verify lists. All differences are counted.
pub const VERIFY_LISTED: usize = 1000;
/// Maximum bytes of paths and ranges in the differences that a verify lists. As JSON, the list
/// stays below [`MAX_CONTROL_LINE`].
pub const VERIFY_LISTED_BYTES: usize = 256 * 1024;
/// Maximum differing byte ranges that a verify lists per file.
pub const VERIFY_RANGES: usize = 64;
/// Maximum dirty regions that a repair creates. If more are needed, everything is compared.
pub const VERIFY_MARKS: usize = 16 * 1024;
/// Maximum encoded size of the objects and names that one conflict copy request lists. Beyond it,
/// the whole replica is saved as a conflict copy.
pub const VERIFY_SELECTION_BYTES: usize = 768 * 1024;
/// Maximum attempts to compare objects again after their repair. Retries are needed because
/// repairing another directory of the module restarts the replication session, which interrupts the
/// comparison.
pub const VERIFY_RECHECKS: usize = 5;
/// The number of unreadable pages that a verify collects before it rewrites them.
pub const VERIFY_UNREADABLE_PAGES: usize = 64 * 1024;
/// The number of unreadable pages of a directory that a resync reports. A later one finds the rest.
pub const RESYNC_UNREADABLE_PAGES: usize = 1024;
/// The most file data that one query fetches from the secondary.
pub const FETCH_BYTES: usize = 128 * 1024;
/// The time for which a request waits for data from a secondary that is still connected.
pub const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of disk errors of a directory that are all logged. After that, ever fewer are.
pub const LOGGED_DISK_ERRORS: u64 = 256;
/// The size of the largest folio in the page cache. An eviction skips those that it covers in part.
pub const MAX_FOLIO_BYTES: u64 = 2 * 1024 * 1024;
/// How long a repair waits for the pair to be in sync again.
pub const VERIFY_REPAIR_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The time for which an operator's verify waits for an automatic one to stop.
pub const VERIFY_STOP_TIMEOUT: Duration = Duration::from_secs(4);
/// Alignment of direct reads, in memory and in the file.
pub const DIRECT_ALIGN: usize = 4096;
/// Timeout for connecting to the secondary.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum concurrent unauthenticated connections to a receiver.
pub const MAX_UNAUTHENTICATED: usize = 32;
/// Maximum unauthenticated connections from one address. It covers both connections of a primary on
/// several networks, plus leftovers of its previous attempt.
pub const MAX_UNAUTHENTICATED_PER_SOURCE: usize = 8;
/// Initial delay before reconnecting to the secondary. It doubles with each attempt.
pub const RECONNECT_MIN_DELAY: Duration = Duration::from_millis(100);
/// Maximum delay before reconnecting to the secondary.
pub const RECONNECT_MAX_DELAY: Duration = Duration::from_secs(5);
/// Replaces [`RECONNECT_MAX_DELAY`] while the secondary does not listen. Such an attempt is cheap,
/// and the data has only one copy until it succeeds.
pub const RECONNECT_UNREACHABLE_DELAY: Duration = Duration::from_millis(500);
/// A resync that is retried after a failure is reported only once it has run this long.
pub const RETRY_REPORT_DELAY: Duration = Duration::from_secs(2);
/// How long a starting primary waits for a receiver that still has another session open.
pub const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping primary waits for the secondary's disk.
pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a stopping primary waits for its own threads to finish with the activity log.
pub const LOG_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which it tries to close the log meanwhile.
pub const LOG_CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The longest time for which a stopping secondary waits for a last checkpoint.
pub const STOP_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often both disks are flushed so that dirty regions can be cleared from the activity log.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest time between two light checkpoints. A disk image that is younger may go undetected.
pub const LIGHT_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// The secondary's receive thread runs flushes inline as long as they take at most this many
/// microseconds.
pub const INLINE_FLUSH_US: u64 = 2_000;

/// The period over which the status averages the duration of commits.
pub const COMMIT_WINDOW: Duration = Duration::from_secs(10);
/// The shortest wait for a CPU that is told apart from a wait for a disk or the network.
pub const LONG_CPU_WAIT: Duration = Duration::from_millis(40);
/// How long a thread counts as starved after a [`LONG_CPU_WAIT`].
pub const STARVATION_PERIOD: Duration = Duration::from_secs(10);
/// How often a working thread checks whether it has become starved.
pub const CPU_WAIT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// If the secondary takes this long to apply a batch, the time also counts for the operations that
/// have arrived meanwhile.
pub const SLOW_BATCH: Duration = Duration::from_millis(1);
/// The number of flushes for which inline flushing is disabled after it has delayed other
/// operations.
pub const INLINE_FLUSH_PAUSE: u32 = 64;
/// How long a checkpoint waits for operations in progress to get their sequence numbers.
pub const CHECKPOINT_SEQUENCE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a checkpoint waits for the secondary's disk before it is skipped.
pub const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long `sync` waits for the secondary's disk.
pub const SYNC_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval at which the dirty pages of shared mappings are written back.
pub const WRITEBACK_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest and longest delay before the periodic writeback helper is restarted.
pub const WRITEBACK_RESTART_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(60));
/// Longest error message that is read from a writeback helper.
pub const WRITEBACK_ERROR_BYTES: u64 = 1024;
/// How long a forced unmount waits for the writeback of mappings that are still in use.
pub const FORCED_WRITEBACK_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for which a primary that could not mount waits for its secondary to start a resync.
pub const FAILED_MOUNT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two probes of a volume.
pub const VOLUME_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A volume may have as much dirty data as its device writes in this time. A commit consists of
/// several requests, each of which waits for all that data.
pub const VOLUME_BACKLOG_TIME: Duration = Duration::from_millis(500);
/// At this many bytes per second, a device drains even a full queue quickly enough for a commit.
pub const VOLUME_FAST_RATE: u64 = 100_000_000;
/// Replaces [`VOLUME_BACKLOG_TIME`] for such a device, and bounds only the duration of an unmount.
pub const VOLUME_FAST_BACKLOG_TIME: Duration = Duration::from_secs(4);
/// The limit on a volume's dirty bytes until the speed of its device is known.
pub const VOLUME_BACKLOG_INITIAL_BYTES: u64 = 8 << 20;
/// The lowest limit on a volume's dirty bytes.
pub const VOLUME_BACKLOG_MIN_BYTES: u64 = 2 << 20;
/// A volume's device counts as saturated if its writes take this long on average.
pub const VOLUME_SATURATED_LATENCY: Duration = Duration::from_millis(250);
/// The kernel throttles the writeback of a volume, or of a disk during a slow flush, while its
/// reads take longer than this. It is the default for rotating disks. The default of 2 ms would let
/// an ordinary disk write only one request at a time.
pub const RELAXED_READ_LATENCY_TARGET: Duration = Duration::from_millis(75);
/// The flush of a backing file system relaxes the throttling of its disks after this time.
pub const THROTTLED_FLUSH_DELAY: Duration = Duration::from_secs(2);
/// The duration of an application's flush from which the engine checks whether it was throttled.
pub const SLOW_FLUSH_TIME: Duration = Duration::from_millis(20);
/// The number of samples in one such check.
pub const THROTTLING_SAMPLES: u32 = 5;
pub const THROTTLING_SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest time between two changes of a disk's throttling for the application. Each change
/// pauses the whole disk.
pub const THROTTLING_CHANGE_INTERVAL: Duration = Duration::from_secs(60);
/// The time for which a stopping engine waits until the throttling is restored.
pub const THROTTLING_RESTORE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of stacked block devices that are followed to find a file system's disks.
pub const BLOCK_DEVICE_DEPTH: usize = 8;
/// The limit for a request to a volume helper that copies or checks a whole volume.
pub const VOLUME_REQUEST_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// The interval at which such a request is checked for progress or cancellation.
pub const VOLUME_WAIT_INTERVAL: Duration = Duration::from_millis(100);
/// The time without progress of its device or of the engine after which the unmount of a volume
/// is abandoned.
pub const VOLUME_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that a volume helper has to release its volume after its engine has exited.
pub const VOLUME_HELPER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of messages that a volume helper buffers between two probes.
pub const VOLUME_PENDING_NOTICES: usize = 16;
/// The bytes that must remain free beside a thick image, for the replica's metadata.
pub const VOLUME_SPACE_MARGIN: u64 = 32 << 20;
/// The time for which the removal of a loop device waits for its last user.
pub const LOOP_DETACH_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two attempts to remove a loop device.
pub const LOOP_DETACH_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The number of characters of a file system tool's output that an error message includes.
pub const TOOL_OUTPUT_CHARS: usize = 500;
/// Maximum paths listed by a scan for out-of-band modifications.
pub const OUT_OF_BAND_PATHS: usize = 20;
/// The length from which the directory of such a path is abbreviated.
pub const OUT_OF_BAND_PATH_BYTES: usize = 1024;
/// Maximum ID ranges of unmodified objects in a request for a conflict copy after out-of-band
/// modifications. At up to 19 bytes each, they stay below [`FRAME_BODY`].
pub const OUT_OF_BAND_RANGES: usize = 48 * 1024;
/// Maximum dirty objects counted when estimating the work of a resync.
pub const ESTIMATE_OBJECTS: usize = 1_000_000;
/// Conflict copies may use at most the current free space divided by this number.
pub const CONFLICT_COPY_SPACE_DIVISOR: u64 = 2;
/// A failed conflict copy is attempted again after this multiple of the time that it took.
pub const CONFLICT_COPY_BACKOFF: u32 = 20;
/// A failed conflict copy is retried before its backoff ends if the free space has grown by this
/// many bytes.
pub const CONFLICT_COPY_RETRY_SPACE: u64 = 1 << 20;
/// Maximum size in bytes of a conflict copy's manifest.
pub const MAX_MANIFEST_BYTES: u64 = 1024 * 1024;
/// Maximum consecutive passes that move a directory's content into conflict copies in order to
/// empty it. Repeated passes are needed only while a process keeps writing to the directory.
pub const CONFLICT_COPY_MAX_PASSES: usize = 8;
/// Without reflinks, a tree of up to this many bytes is copied completely. Of a larger tree, only
/// the changes are copied.
///
/// The other node has no redundancy during the copy, which takes a few minutes at 200 MB/s.
pub const CONFLICT_COPY_MAX_FULL_BYTES: u64 = 32 << 30;
/// The number of levels for which a walk keeps directories open. It reopens deeper ones.
pub const WALK_OPEN_DIRECTORIES: usize = 32;
/// Buffer size in bytes for copies that the kernel cannot perform itself.
pub const CONFLICT_COPY_CHUNK: usize = 1 << 20;
/// Maximum conflict copies of one volume that are kept exact. Each adds a write to a block's first
/// change.
pub const IMAGE_COPY_TRACKED: usize = 4;
/// Maximum bytes that one operation saves to keep a conflict copy of a volume exact. Saving them
/// must take less than [`APPLY_STALL_TIMEOUT`].
pub const IMAGE_COPY_BASE_PER_CHANGE: u64 = 256 << 20;
/// The free space in bytes that the conflict copy of a volume leaves for metadata.
pub const IMAGE_COPY_MIN_FREE: u64 = 8 << 20;
/// Maximum size in bytes of a state file in the conflict copy of a volume.
pub const IMAGE_COPY_STATE_BYTES: u64 = 8 << 20;
/// The size in bytes from which a volume's growing conflict copy causes a warning, even if it was
/// made after a power cut.
pub const IMAGE_COPY_WARNING_BYTES: u64 = 1 << 30;
/// Maximum large files, of which only overwritten blocks are saved,
/// per conflict copy and directory.
pub const LARGE_FILE_COUNT: usize = 1024;
/// Maximum recorded names of a large file. Further names get a whole copy.
pub const LARGE_FILE_LINKS: usize = 64;
/// Minimum allocated bytes of a large file.
pub const LARGE_FILE_MIN_BYTES: u64 = 1 << 20;
/// Half of [`LARGE_FILE_COUNT`] is reserved for files with at least this many allocated bytes.
pub const LARGE_FILE_PRIORITY_BYTES: u64 = 64 << 20;
/// Large files are copied whole while the conflict copy stays within this many bytes.
pub const LARGE_FILE_WHOLE_BYTES: u64 = 16 << 20;
/// Maximum bytes that a conflict copy saves only to keep its large files exact.
pub const LARGE_FILE_BASE_BYTES: u64 = 64 << 20;
/// Maximum files that share [`LARGE_FILE_BASE_BYTES`]. A failover waits for two flushes for each.
pub const LARGE_FILE_BASE_STORES: u64 = 8;
/// [`LARGE_FILE_WHOLE_BYTES`] and [`LARGE_FILE_BASE_BYTES`] are reduced to the available space
/// divided by this number.
pub const LARGE_FILE_SPACE_DIVISOR: u64 = 8;
/// Maximum bytes of a thick image that one system call allocates.
pub const IMAGE_ALLOCATION_STEP: u64 = 1 << 30;
/// Maximum conflict copies reported to the peer. The newest are reported.
pub const MAX_REPORTED_CONFLICT_COPIES: usize = 16;
/// The number of most recently modified files that are listed in the summary of a directory tree,
/// such as a conflict copy.
pub const NEWEST_FILES: usize = 5;
/// Maximum characters in the path of each of the [`NEWEST_FILES`] most recently modified files.
pub const NEWEST_PATH_CHARS: usize = 120;
/// Maximum directories listed in a conflict copy's manifest.
pub const MAX_MANIFEST_DIRECTORIES: usize = 1000;

/// Maximum bytes of a record in the pre-resync snapshot's undo log, excluding saved content. All
/// extended attributes of an object fit (see [`XATTR_TOTAL_BYTES`]).
pub const SNAPSHOT_RECORD_BYTES: usize = 8 * 1024 * 1024;
/// Maximum names, attributes and content chunks that the pre-resync snapshot saves.
/// Each needs an index entry in memory.
pub const SNAPSHOT_MAX_RECORDS: usize = 1_000_000;
/// Bytes that the pre-resync snapshot reserves, so that a rollback can begin on a full disk.
pub const SNAPSHOT_RESERVE_BYTES: u64 = 2 << 20;
/// A resync is expected to fit if the size of the data, divided by this number, remains free.
pub const RESYNC_SPACE_MARGIN_DIVISOR: u64 = 100;
/// The bounds of that margin, in bytes.
pub const RESYNC_SPACE_MARGIN: std::ops::RangeInclusive<u64> = 2 << 20..=256 << 20;
/// The inodes that must remain free for a resync to be expected to fit.
pub const RESYNC_SPARE_INODES: u64 = 16;
/// The primary measures its data at most once in this multiple of the time that it takes.
pub const RESYNC_SPACE_BACKOFF: u32 = 10;
/// The time for which the secondary relies on that measurement.
pub const RESYNC_SPACE_MAX_AGE: Duration = Duration::from_secs(5);
/// The block size in bytes in which the pre-resync snapshot saves content.
pub const SNAPSHOT_BLOCK: u64 = 4096;
/// The undo log is flushed once this many bytes have been appended.
pub const SNAPSHOT_BATCH_BYTES: u64 = 8 * 1024 * 1024;
/// The pre-resync snapshot copies the data of smaller files, because a reflink needs its
/// own flushes.
pub const SNAPSHOT_CLONE_MIN_BYTES: u64 = 256 * 1024;
/// Maximum bytes at the end of the pre-resync snapshot's undo log that a crash can leave partially
/// written.
pub const SNAPSHOT_MAX_TORN_TAIL: u64 = 64 * 1024 * 1024;

// The object table.

/// Soft limit on cached objects that are also on disk. The cache holds at most twice as many, plus
/// those that the kernel references.
pub const OBJECTS_IN_MEMORY: usize = 128 * 1024;
/// The number of pending object table changes at which they are written (not flushed) at the next
/// opportunity.
pub const OBJECTS_PENDING: usize = 16 * 1024;
/// The number of pending table changes above which the thread that adds another writes them itself.
pub const OBJECTS_PENDING_MAX: usize = 64 * 1024;
/// Cache size of the table's database, in bytes.
pub const OBJECTS_CACHE: usize = 16 * 1024 * 1024;
/// Bytes preallocated beyond the end of the database file.
pub const OBJECTS_PREALLOCATION: u64 = 1024 * 1024;

/// The number of files in `.understudy/reserve`.
pub const RESERVE_INODES: usize = 8;
/// The bytes of data blocks in the reserve. XFS needs about 300 KiB free to create a file.
pub const RESERVE_DATA_BYTES: u64 = 1024 * 1024;
/// The bytes of Btrfs metadata in the reserve. Exchanging two names needs about 9 MiB free.
pub const RESERVE_TREE_BYTES: usize = 12 * 1024 * 1024;
/// The free bytes below which an incomplete reserve is not replenished.
pub const RESERVE_MIN_FREE: u64 = 16 * 1024 * 1024;
/// For a range of up to this many object IDs, each ID is looked up individually instead of scanning
/// the object table's whole cache.
pub const OBJECTS_RANGE: u64 = 8 * 1024;

/// How long a secondary that stops accepting replication waits for its current session to close.
/// The session may be applying a large write to a slow disk.
pub const SESSION_CLOSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum duration of one long poll for engine events.
pub const MAX_WATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Initial and maximum delay between attempts to unmount a busy directory. Processes that were
/// asked to exit usually do so quickly.
pub const UNMOUNT_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(5), Duration::from_millis(200));
/// After an unmount, how long to wait for the FUSE session to end before assuming that the mount
/// still exists in another mount namespace. The last requests complete within this time.
pub const FUSE_SESSION_END_TIMEOUT: Duration = Duration::from_millis(200);

// The view of a backup.

/// Maximum names, attributes and content chunks that a view saves before it is abandoned. The
/// engine and the reader each need an index entry in memory for every one.
pub const VIEW_MAX_RECORDS: usize = 4_000_000;
/// Maximum time for which a view may delay one operation, such as the truncation of a large file.
pub const VIEW_MAX_SAVE_TIME: Duration = Duration::from_secs(2);
/// A truncation or a hole that erases this many bytes is saved before it takes any lock.
pub const EARLY_SAVE_MIN_BYTES: u64 = 8 << 20;
/// The longest time for which such an operation waits for that.
pub const EARLY_SAVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The time for which one request continues such a save. The secondary answers no other meanwhile.
pub const EARLY_SAVE_STEP: Duration = Duration::from_millis(200);
/// How long the primary waits for the response to such a request.
pub const EARLY_SAVE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How far the old data is read ahead of sequential overwrites, in bytes.
pub const VIEW_READ_AHEAD: u64 = 512 * 1024;
/// A view saves shorter ranges without looking for holes, which would cost more than the copy.
pub const VIEW_MIN_SPARSE_RANGE: u64 = 256 * 1024;
/// A view is abandoned when less than the file system's size divided by this number is free, or
/// less than [`VIEW_MAX_RESERVE`] if that is smaller.
pub const VIEW_RESERVE_DIVISOR: u64 = 20;
/// See [`VIEW_RESERVE_DIVISOR`].
pub const VIEW_MAX_RESERVE: u64 = 1 << 30;
/// The interval at which the engine and the reader check that a view is still valid and needed.
pub const VIEW_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The least time between two periodic recovery points.
pub const POINT_INTERVAL: Duration = Duration::from_secs(60);
/// The interval at which the engine checks the free space, and whether a point is due.
pub const POINT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which old points are given up.
pub const POINT_COMPACTION_INTERVAL: Duration = Duration::from_secs(5);
/// How long a new point waits for the changes in progress, and thus delays all others.
pub const POINT_PAUSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the start of a view waits for a point between two operations.
pub const VIEW_START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an operation that lacks disk space waits for an abandoned view to be deleted.
pub const VIEW_RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// Bytes of an abandoned view's log that are freed at a time. An exiting engine waits for one step.
pub const VIEW_TRUNCATE_STEP: u64 = 64 << 20;
/// How long the reader of a view waits for the engine to complete a record.
pub const VIEW_RECORD_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum bytes written to the image of a volume in a view, mainly by the replay of its journal.
pub const VIEW_SCRATCH_BYTES: u64 = 4 << 30;
/// How long a backup command may take to exit after SIGTERM, before it is killed.
pub const BACKUP_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long root keeps killing the processes of other users that obstruct the access to a replica.
pub const EVICTION_TIMEOUT: Duration = Duration::from_millis(600);
/// The pause between two searches for such processes, and the time that they get to
/// release a lease.
pub const EVICTION_INTERVAL: Duration = Duration::from_millis(100);
/// The number of searches for the holders of a lease, after which the file fails to open.
pub const LEASE_HOLDER_SEARCHES: u32 = 5;
/// The number of directory levels that a restore merges with excluded files.
pub const RESTORE_MERGE_DEPTH: usize = 256;
