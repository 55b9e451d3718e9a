//! Sends messages to the other nodes and the quorum, and tracks their responses.

pub(super) mod module_digests;
pub(super) mod outbox;
pub(super) mod quorum_poller;
pub(super) mod replaced;
