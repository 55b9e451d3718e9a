//! The operator's commands for conflict copies (`understudy kept`). They work both through an
//! engine and on a directory without one.

use super::api::{
    ConflictCopies, ConflictCopyInfo, DONE, DataAtRisk, ExportResponse, MergeResponses,
    PendingCopy, Request, SCHEMA, encode_response,
};
use crate::apply::META_DIR;
use crate::conflict_copy::{self, Manifest, copy};
use crate::engine::options::DirectoryOptions;
use crate::engine::records::consistency;
use crate::identity::{IdentityStore, Location};
use crate::limits::MAX_REPORTED_CONFLICT_COPIES;
use crate::objects::credentials;
use crate::objects::trees::remove_tree;
use fsrepl_types::identity::Identity;
use fsrepl_types::report::{Failure, FailureKind, hint_for_io_error};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::io::Errno;
use serde_json::Value;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;

const DIRECTORY_FLAGS: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

pub(crate) fn access_failure(err: &io::Error) -> Failure {
    Failure::from_io(
        "cannot access the conflict copies",
        err,
        "make sure that the directory is mounted and writable",
    )
}

/// Returns the conflict copies of a replica, with their paths.
pub(crate) fn list_copies(meta_dir: &OwnedFd, dir: &Path) -> Vec<ConflictCopyInfo> {
    let copies = conflict_copy::list_copies(meta_dir).unwrap_or_else(|err| {
        tracing::warn!(%err, "failed to list the conflict copies");
        Vec::new()
    });
    let copies_dir = dir.join(META_DIR).join("kept");
    let to_status = |tree: Manifest| ConflictCopyInfo {
        path: copies_dir.join(&tree.id).join("tree"),
        id: tree.id,
        time: tree.time,
        reason: tree.reason,
        generation: tree.generation,
        files: tree.files,
        directories: tree.directories,
        bytes: tree.bytes,
        renamed_in: tree.renamed_in,
        newest_files: tree.newest_files,
        whole: tree.whole,
        moving: tree.moving,
        ..ConflictCopyInfo::default()
    };
    copies.into_iter().map(to_status).collect()
}

/// Returns a summary of the newest conflict copies, for reporting to the other node.
pub fn summarize_newest_copies(mut copies: Vec<ConflictCopyInfo>) -> Vec<ConflictCopyInfo> {
    copies.sort_by(|first, second| first.time.cmp(&second.time));
    copies.drain(..copies.len().saturating_sub(MAX_REPORTED_CONFLICT_COPIES));
    copies
        .iter_mut()
        .for_each(|tree| (tree.renamed_in, tree.newest_files) = Default::default());
    copies
}

fn copy_not_found_failure(verb: &str, id: &str) -> Failure {
    Failure::new(
        FailureKind::Failed,
        format!("cannot {verb} {id}"),
        "there is no conflict copy with that name",
        "list the conflict copies with `understudy kept`",
    )
}

/// Removes a conflict copy permanently.
pub(crate) fn remove_copy(meta_dir: &OwnedFd, id: &str) -> Result<(), Failure> {
    match conflict_copy::remove_copy(meta_dir, id) {
        Ok(true) => {
            tracing::info!(id, "removed a conflict copy on request");
            Ok(())
        }
        Ok(false) => Err(copy_not_found_failure("remove", id)),
        Err(err) if err.kind() == io::ErrorKind::ResourceBusy => Err(Failure::new(
            FailureKind::Refused,
            format!("cannot remove {id}"),
            "this node's files have not all been moved into it yet",
            "connect the primary so that the move completes, then try again",
        )),
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            let hint = "start the module, or make its directories writable with `understudy \
                 unguard`, then try again";
            Err(Failure::new(
                FailureKind::Refused,
                format!("cannot remove {id}"),
                "the directory is protected by a read-only mount",
                hint,
            ))
        }
        Err(error) => Err(access_failure(&error)),
    }
}

/// Returns the conflict copies and the snapshot of a directory on which no engine is running.
///
/// # Errors
/// `dir` cannot be opened. A directory that is not a replica yields an empty result.
pub fn list_copies_offline(dir: &Path) -> Result<ConflictCopies, Failure> {
    let Some(meta_dir) = open_meta_dir(dir)? else {
        return Ok(ConflictCopies {
            schema: SCHEMA,
            ..ConflictCopies::default()
        });
    };
    // An unreadable metadata file is reported elsewhere and must not hide the conflict copies.
    let identity = std::fs::File::open(dir).ok().and_then(|root| {
        let location = Location::read("", dir.to_owned(), root.into()).ok()?;
        IdentityStore::open(vec![location]).ok()?.1
    });
    let identity = identity.as_ref();
    Ok(ConflictCopies {
        schema: SCHEMA,
        kept: list_copies(&meta_dir, dir),
        consistent: identity
            .and_then(|identity| consistency::read_snapshot_status(&meta_dir, identity, None)),
        crash_consistent: identity
            .is_some_and(|identity| consistency::is_crash_consistent(&meta_dir, identity)),
        last_sync: identity.and_then(|identity| identity.last_sync.clone()),
        pending: Vec::from_iter(
            identity
                .is_some_and(Identity::needs_conflict_copy)
                .then(|| PendingCopy {
                    path: dir.to_owned(),
                    error: None,
                }),
        ),
    })
}

/// Walks the replicated directory `dir` and summarises its content. Returns `None` if it cannot be
/// read, which must not prevent the operator from waiving the conflict copy: a failing disk is one
/// reason to do so.
pub(crate) fn measure_data_at_risk(dir: &Path) -> Option<DataAtRisk> {
    credentials::switch_to_root();
    let (total, newest_files) = std::fs::File::open(dir)
        .and_then(|root| {
            conflict_copy::measure_tree(root.as_fd(), conflict_copy::Budget::with_limit(u64::MAX))
        })
        .inspect_err(|err| tracing::warn!(%err, "cannot list the data that a resync may discard"))
        .ok()??;
    Some(DataAtRisk {
        path: dir.to_owned(),
        files: total.files,
        bytes: total.bytes,
        newest_files,
    })
}

/// Returns true if a directory on which no engine is running holds a conflict copy.
///
/// # Errors
/// The conflict copies cannot be listed. Unlike [`list_copies_offline`], this does not report that
/// as "none".
pub fn has_conflict_copy(dir: &Path) -> Result<bool, Failure> {
    let Some(meta_dir) = open_meta_dir(dir)? else {
        return Ok(false);
    };
    let copies = conflict_copy::list_copies(&meta_dir).map_err(|err| access_failure(&err))?;
    Ok(!copies.is_empty())
}

/// Runs `operation` on one directory after another, until one has the conflict copy that it needs.
pub(crate) fn try_each_directory<D, T>(
    directories: impl IntoIterator<Item = D>,
    operation: impl Fn(D) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut first_failure = None;
    for directory in directories {
        match operation(directory) {
            // This directory has no conflict copy of that name, or cannot be read.
            Err(failure) if failure.kind == FailureKind::Failed => {
                first_failure.get_or_insert(failure);
            }
            result => return result,
        }
    }
    Err(first_failure.unwrap_or_else(|| copy_not_found_failure("find", "the conflict copy")))
}

/// Handles a request to list, remove or export the conflict copies of directories on which no
/// engine is running.
///
/// # Errors
/// No copy has that ID, or it cannot be removed or copied. Any other request fails with
/// `Unreachable`.
pub fn handle_offline_request(
    directories: &[DirectoryOptions],
    request: &Request,
) -> Result<Value, Failure> {
    let meta_dir = |directory: &DirectoryOptions, verb: &str, id: &str| {
        open_meta_dir(&directory.path)?.ok_or_else(|| copy_not_found_failure(verb, id))
    };
    match request {
        Request::ListConflictCopies {} => {
            let list = |directory: &DirectoryOptions| {
                Ok((
                    directory.name.clone(),
                    list_copies_offline(&directory.path)?,
                ))
            };
            let lists = directories
                .iter()
                .map(list)
                .collect::<Result<_, Failure>>()?;
            encode_response(ConflictCopies::merge_if_several(lists))
        }
        Request::KeptRemove { id } => {
            try_each_directory(directories, |directory| {
                remove_copy(&meta_dir(directory, "remove", id)?, id)
            })?;
            encode_response(DONE)
        }
        Request::KeptExport { id, to } => {
            encode_response(try_each_directory(directories, |directory| {
                export_copy(&meta_dir(directory, "copy", id)?, (id, &directory.path), to)
            })?)
        }
        _ => Err(Failure::new(
            FailureKind::Unreachable,
            "this command requires a running replication engine",
            "none is running for this directory on this node",
            "start the module with `understudy start`",
        )),
    }
}

fn open_meta_dir(dir: &Path) -> Result<Option<OwnedFd>, Failure> {
    match rustix::fs::open(dir.join(META_DIR), DIRECTORY_FLAGS, Mode::empty()) {
        Err(Errno::NOENT) => Ok(None),
        other => other.map(Some).map_err(|err| access_failure(&err.into())),
    }
}

/// Copies a conflict copy to a directory where an application can use it. If that fails, the
/// partial result is removed.
pub(crate) fn export_copy(
    meta_dir: &OwnedFd,
    (id, dir): (&str, &Path),
    to: &Path,
) -> Result<ExportResponse, Failure> {
    let refused = |err: String| {
        let hint =
            "specify a directory that is empty or does not exist, outside the replicated directory";
        Failure::new(
            FailureKind::Refused,
            format!("cannot copy {id} to {}", to.display()),
            err,
            hint,
        )
    };
    if !to.is_absolute() || to.starts_with(dir) {
        return Err(refused(
            "the path must be absolute and outside the replicated directory".into(),
        ));
    }
    credentials::switch_to_root();
    match rustix::fs::mkdir(to, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(err) => return Err(refused(err.to_string())),
    }
    let target_dir = rustix::fs::openat(CWD, to, DIRECTORY_FLAGS, Mode::empty())
        .map_err(|err| refused(err.to_string()))?;
    let existing = copy::list_names(target_dir.as_fd()).map_err(|err| refused(err.to_string()))?;
    if existing.iter().any(|name| name.as_c_str() != c"lost+found") {
        return Err(refused("it is not empty".into()));
    }
    let exported = conflict_copy::export_copy(meta_dir, id, target_dir.as_fd()).map_err(|err| {
        for name in copy::list_names(target_dir.as_fd())
            .unwrap_or_default()
            .into_iter()
            .filter(|name| !existing.contains(name))
        {
            let _ = remove_tree(&target_dir, &name, &AtomicBool::new(false));
        }
        let hint = match err {
            copy::CopyError::System(errno) => hint_for_io_error(
                &errno.into(),
                "make sure that the target directory is writable",
            ),
            copy::CopyError::Budget(_) => "",
        };
        Failure {
            hint: hint.into(),
            ..refused(err.to_string())
        }
    })?;
    let tree = exported.ok_or_else(|| copy_not_found_failure("copy", id))?;
    Ok(ExportResponse {
        schema: SCHEMA,
        exported: id.to_owned(),
        to: to.to_owned(),
        whole: tree.whole,
        files: tree.files,
        bytes: tree.bytes,
    })
}
