//! The size limits of a replica's metadata.

/// Maximum previous generations stored in a replica's identity file.
pub const IDENTITY_HISTORY: usize = 64;
/// Maximum generations that are exempt from trimming because the peer may be in them. The rest of
/// the history remains available for recent generations, one of which the quorum has recorded.
pub const IDENTITY_PINNED: usize = IDENTITY_HISTORY / 2;
/// Maximum abandoned generation requests that the identity file stores until the next generation.
/// Each requires losing the peer, so there are few.
pub const IDENTITY_ABANDONED_INTENTS: usize = 16;
/// Maximum IDs of replaced peer replicas that the identity file stores, to reject their disks if
/// they return. The most recent ones are kept.
pub const IDENTITY_REPLACED: usize = 16;
/// The maximum number of directories that one engine replicates.
pub const MAX_DIRECTORIES: usize = 16;
