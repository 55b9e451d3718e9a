//! The engine process of a replica: startup, protection of the directory, status reporting and
//! shutdown.
//!
//! - [`primary`], [`secondary`]: the two roles, each with its entry point `run`;
//! - [`mount`]: the mounts on a replicated directory, and the processes that use it;
//! - [`volume`]: block devices whose image is in a replicated directory;
//! - [`control`]: the control socket and its requests;
//! - [`out_of_band`]: changes that were made while no engine was running;
//! - [`records`]: small durable files that describe a replica.
//!
//! The main threads of an engine:
//!
//! ```text
//! primary    FUSE threads   apply and send requests
//!            io, flush      pools for requests that wait for the disk (`fuse/dispatch.rs`)
//!            link           a pool that sends a large O_TMPFILE file at its first link
//!            invalidate     a pool that invalidates stale pages in the kernel's cache
//!            writeback      wait for a writeback helper process; never joined
//!            syncfs         flush both nodes for `sync` and `syncfs`, one for each directory
//!            doorbell       receive those calls on kernels that do not pass them on
//!            volume         probe a volume through its helper process
//!            supervisor     connect, resync, and handle the loss of the secondary
//!            housekeeping   write deferred mtimes and the object table; take checkpoints
//!            checkpoint     take light checkpoints
//!            acks           the only reader of the ordered connection
//!            send           finish short sends and flush deferred writes
//!            link-switch    test another network before leaving a lossy one
//!            verify         run an online verification
//!            write-probe    send probes to the secondary and check the free space
//! secondary  accept         accept connections
//!            session        one per connection: apply operations or respond to queries
//!            flush          a pool; when it is full, it blocks the session, and so the primary
//!            checkpoint     flush all directories
//!            times          write deferred mtimes and the object table
//! both       pulse          send keepalives and detect timeouts
//!            direct         complete the direct reads and writes of one volume
//!            disk-probe     write and flush a small file; may block for as long as a disk hangs
//!            points         make recovery points, and check their space and their reader
//!            points-merge   give up old points, and merge or delete their segments
//!            mounts          watch the mount table
//!            ctime-scan     scan for out-of-band changes
//!            control        serve the control socket, with one more thread per client
//! ```
//!
//! The primary's `pulse` thread only tries locks, so it detects a timeout even if another thread
//! hangs.

pub mod admission;
pub mod backup_command;
pub mod backup_lock;
pub mod control;
mod disk_probe;
pub mod mount;
pub mod offline;
pub mod offline_edits;
pub mod options;
pub mod out_of_band;
pub mod points;
mod preconditions;
pub mod primary;
pub mod privilege;
pub mod records;
pub mod rehearsal;
mod rollback;
pub mod secondary;
pub mod startup_probe;
mod status;
pub mod stop;
pub mod volume;

pub use preconditions::build_hidden_replica_failure;
