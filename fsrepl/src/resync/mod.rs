//! Online resync: brings a secondary up to date while the application keeps writing.
//!
//! Names are resynchronised first ([`names`]), then content, object by object ([`content`]). On the
//! other node, [`secondary`] handles names and [`digest`] handles content. A [`Plan`] describes
//! what may differ, and a [`Scope`] lets the application's concurrent (live) operations
//! query that plan.
//!
//! Every change to the secondary's tree is sent in the ordered stream, under the lock of the
//! affected object. Live operations and the resync therefore share one order and never overtake
//! each other. Changes to dirty objects are not sent, because the resync reads them later under the
//! same lock.
//!
//! An object that is created during the resync is in sync from the start only if the attributes of
//! its directory are, because it inherits default ACLs and flags from them.

mod content;
pub mod digest;
mod file;
mod names;
mod peer_version;
mod progress;
pub mod secondary;
mod source;
pub mod space;
#[cfg(test)]
pub(crate) mod tests;
mod trim;
mod unreadable;

pub use crate::apply::{Plan, Scope};
pub use peer_version::{PeerVersion, UnreadablePages};
pub use progress::{Progress, ResyncActivity, ResyncWatchdog};
pub use source::{BulkChannel, BulkError, ResyncError, ResyncSource, ResyncStream};
pub(crate) use unreadable::read_buffered_page;
