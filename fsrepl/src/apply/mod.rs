//! Applies changes to the backing file system. On the primary, [`ReplicatedDir`] executes the
//! application's requests. On the secondary, [`remote`] applies their replicated outcomes to the
//! same objects.

// See `objects/changes.rs`.
#![deny(clippy::disallowed_methods)]

mod data;
mod direct;
mod dirs;
mod early_save;
mod exclude;
mod exclusion_boundary;
mod flush;
mod meta;
mod names;
mod peer_limits;
mod read_repair;
pub mod remote;
mod replicated_dir;
mod scope;
mod staging;
mod tmpfile;
mod unflushed;

pub use crate::objects::attributes::{list_xattr_names, read_xattrs};
pub use crate::objects::{META_DIR, credentials};
pub use data::WriteOptions;
pub(crate) use data::failed_fallocate_may_have_zeroed;
pub use dirs::read_directory;
pub use exclude::{Exclude, ExcludeError};
pub use flush::LocalFlush;
pub(crate) use meta::build_create_message;
pub use meta::{ObjectStat, SetAttrRequest};
pub use names::NewObject;
pub use peer_limits::PeerLimits;
pub use replicated_dir::{Caller, Completion, PeerCopy, ReplicatedDir, ReplicationSink};
pub use scope::{Cursors, FileCursor, Plan, ResyncState, Scope};
pub use unflushed::{ChangeTracker, Unflushed};
