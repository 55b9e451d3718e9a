//! The reasons why a session ends, or cannot record its state.

use crate::apply::remote::ApplyError;
use crate::id::{InvalidObjectId, Seq};
use crate::limits::FUSE_MAX_WRITE;
use crate::op;
use fsrepl_net::wire::WireError;
use fsrepl_types::report::{Failure, FailureKind};
use rustix::io::Errno;
use std::io;

/// The reason why the secondary failed to update its durable state.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("the directory is not a replica yet")]
    NotAReplica,
    #[error("the replication connection was closed")]
    SessionClosed,
    #[error("failed to write the activity log: {0}")]
    ActivityLog(#[source] io::Error),
    #[error("the pre-resync snapshot could not save a change; the resync is retried")]
    SnapshotFailed,
    /// The replica's metadata could not be written.
    #[error(transparent)]
    Store(#[from] Failure),
}

impl RecordError {
    /// Converts the error into a failure of `operation`. `default_hint` is used only if the cause
    /// has no hint of its own.
    pub fn into_failure(self, operation: &str, default_hint: &str) -> Failure {
        match self {
            RecordError::Store(cause) => cause.wrap(operation, default_hint),
            other => Failure::new(
                FailureKind::Failed,
                operation,
                other.to_string(),
                default_hint,
            ),
        }
    }
}

/// The reason why a session ended.
#[derive(Debug, thiserror::Error)]
pub enum SessionEnd {
    /// The connection closed or failed.
    #[error("the connection to the primary ended: {0}")]
    Wire(#[from] WireError),
    /// An operation could not be applied.
    #[error("{0}")]
    Apply(#[from] ApplyError),
    /// The primary violated the protocol.
    #[error("invalid message from the primary: {0}")]
    ProtocolError(#[from] ProtocolError),
    /// A flush on this node failed, so this replica is outdated. A flush that succeeded but could
    /// not be acknowledged is a [`SessionEnd::Wire`] error.
    #[error("this node failed to complete a flush; see its log for the cause")]
    FlushFailed,
}

impl SessionEnd {
    /// Returns true if an operation failed for lack of space. That includes the limit on hard
    /// links, because outdated files and the snapshot also count against it.
    pub fn is_out_of_space(&self) -> bool {
        matches!(
            self,
            SessionEnd::Apply(ApplyError::System {
                err: Errno::NOSPC | Errno::DQUOT | Errno::MLINK,
                ..
            })
        )
    }
}

/// The way in which a frame from the primary violates the protocol.
#[derive(Debug, thiserror::Error)]
pub enum ProtocolError {
    #[error(transparent)]
    Body(op::DecodeError),
    #[error("the directory index {index} is out of range")]
    DirectoryIndex { index: usize },
    #[error(transparent)]
    ObjectId(#[from] InvalidObjectId),
    #[error("{length} bytes at offset {offset} exceed the maximum file size")]
    FileTooLarge { offset: u64, length: usize },
    #[error("a direct write exceeds {FUSE_MAX_WRITE} bytes")]
    WriteTooLarge,
    #[error("sequence numbers are exhausted")]
    SequenceExhausted,
    #[error("received operation {seq}, expected {expected}")]
    OutOfSequence { seq: Seq, expected: Seq },
    #[error("operation {seq} depends on operation {after}, which was never acknowledged")]
    UnacknowledgedDependency { seq: Seq, after: Seq },
    #[error("a resync operation came after the resync ended")]
    ResyncAlreadyEnded,
    #[error("the resync was declared complete before all directories had finished")]
    ResyncIncomplete,
    #[error("a flush request lists the wrong number of directories")]
    DirectoryCount,
}
