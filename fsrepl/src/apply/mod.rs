//! Changing the local file system: the same objects on the primary, where an application asks
//! ([`Volume`]), and on the secondary, where the outcome arrives ([`remote`]).

mod border;
mod data;
mod dirs;
mod exclude;
mod meta;
mod names;
pub mod remote;
mod scope;
mod staging;
mod tmpfile;
mod volume;

pub use crate::objects::{HIDDEN, credentials};
pub use data::CopyEnd;
pub(crate) use data::flush;
pub(crate) use data::may_have_zeroed;
pub use dirs::read_directory;
pub use exclude::Exclude;
pub use meta::{Found, Wish, read_xattrs, xattr_names};
pub(crate) use meta::{describe, own};
pub use names::New;
pub use scope::{Cursors, FileCursor, Ongoing, Plan, Scope};
pub use volume::{Caller, Done, ReplicationSink, Volume};
