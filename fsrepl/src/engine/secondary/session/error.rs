//! The errors of the secondary's engine.

use crate::engine::rollback::ActivateError;
use crate::os::reserve::DiskError;
use crate::replica::secondary::RecordError;
use crate::resync::space::Shortfall;
use rustix::io::Errno;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

/// The reason why the session could not be closed with all applied operations durable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QuiesceError {
    #[error("timed out waiting for the replication connection to close")]
    Timeout,
    #[error("cannot flush {path}: {err}")]
    Flush {
        path: PathBuf,
        #[source]
        err: Errno,
    },
}

/// The reason why an identity change that the cluster requested was not applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IdentityChangeError {
    #[error("the update is obsolete, because the connection or the data generation has changed")]
    Obsolete,
    #[error(transparent)]
    Quiesce(#[from] QuiesceError),
    #[error(transparent)]
    Record(#[from] RecordError),
}

/// The reason why the local data is not protected against a resync, which therefore must not start.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResyncBlocked {
    #[error(transparent)]
    Snapshot(#[from] ActivateError),
    #[error(
        "{cause}; the secondary keeps its consistent copy, and the resync resumes automatically \
         when the data fits; if the estimate is too high, resync at the risk of that copy with \
         `understudy conflicts {module} waive`"
    )]
    Space {
        module: String,
        cause: Arc<SpaceError>,
    },
    #[error(
        "the scan for files modified out of band has not finished; the resync is retried \
         automatically"
    )]
    ScanUnfinished,
    #[error(
        "failed to move the secondary's existing files into a conflict copy: {0}; no data was \
         lost; check the secondary's file system, or move the files out of its replicated \
         directory manually"
    )]
    MoveContent(#[source] io::Error),
    /// The error is shared, because it is reported again until the next attempt.
    #[error(transparent)]
    ConflictCopy(Arc<ConflictCopyError>),
    #[error(
        "more data must be saved as a conflict copy before the resync; this is retried \
         automatically"
    )]
    MoreToCopy,
    #[error(
        "cannot reserve {mebibytes} MiB for the volume in {path}: {err}; free some space on that \
         file system, or make the volume thin; the resync is retried automatically"
    )]
    ReserveImage {
        path: PathBuf,
        mebibytes: u64,
        #[source]
        err: Errno,
    },
    /// The object table could not be opened.
    #[error(transparent)]
    OpenObjects(io::Error),
    #[error("the replication connection was closed")]
    SessionClosed,
    #[error(transparent)]
    Record(#[from] RecordError),
}

impl ResyncBlocked {
    /// Returns true if more free space could end the obstacle. [`ResyncBlocked::Space`] is the
    /// result of an assessment, which has already freed what it could.
    pub(super) fn is_out_of_space(&self) -> bool {
        match self {
            ResyncBlocked::Snapshot(ActivateError::NoSpace) => true,
            ResyncBlocked::ConflictCopy(failure) => failure.err.is_out_of_space(),
            ResyncBlocked::MoveContent(err) => err.is_out_of_space(),
            ResyncBlocked::ReserveImage { err, .. } => err.is_out_of_space(),
            _ => false,
        }
    }
}

/// The reason why a resync is not expected to fit.
#[derive(Debug, thiserror::Error)]
pub(super) enum SpaceError {
    #[error("the secondary is short of space, and the size of the data is being measured")]
    Unmeasured,
    #[error("failed to measure the space for the resync: {0}; check the secondary's disk")]
    Measure(#[from] io::Error),
    #[error(
        "the resync needs {shortfall} in {path} on the secondary; free space there, enlarge that \
         file system, or delete files on the primary{}",
        if *has_copies { ", or export and remove the secondary's conflict copy" } else { "" }
    )]
    TooSmall {
        path: PathBuf,
        shortfall: Shortfall,
        /// True if a conflict copy needs part of the space.
        has_copies: bool,
    },
}

/// A failed attempt to make the conflict copy that a resync requires.
#[derive(Debug, thiserror::Error)]
pub(super) struct ConflictCopyError {
    pub module: String,
    /// The replicated directory.
    pub path: PathBuf,
    #[source]
    pub err: io::Error,
}

impl fmt::Display for ConflictCopyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ConflictCopyError { module, path, err } = self;
        let (cause, hint): (&dyn fmt::Display, _) = match err.is_out_of_space() {
            true => (
                &"not enough free space (a conflict copy may use at most half of the free space)",
                "free some space",
            ),
            false => (err, "repair the file system"),
        };
        write!(
            f,
            "cannot make a conflict copy in {}: {cause}; {hint}, or discard the data that only the \
             secondary has with `understudy conflicts {module} waive`",
            path.display()
        )
    }
}
