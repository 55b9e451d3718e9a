//! What operators ask about kept trees: of an engine, or of a directory on which none runs.

use super::api::{DONE, DataAtRisk, Exported, Kept, KeptTree, PendingCopy, Request, SCHEMA, say};
use super::consistency;
use crate::apply::HIDDEN;
use crate::identity::Identity;
use crate::kept::{self, Manifest, copy};
use crate::limits::KEPT_TOLD;
use crate::objects::credentials;
use crate::objects::trees::remove_tree;
use crate::report::{Failure, FailureKind};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::io::Errno;
use serde_json::Value;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;

const DIRECTORY: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

pub(super) fn cannot(why: &io::Error) -> Failure {
    Failure::new(
        FailureKind::Failed,
        "cannot look at kept trees",
        why.to_string(),
        "check the file system of the directory",
    )
}

/// The trees kept in a replica, with where they are.
pub(super) fn list(hidden: &OwnedFd, dir: &Path) -> Vec<KeptTree> {
    let all = kept::list(hidden).unwrap_or_else(|why| {
        tracing::warn!(%why, "kept trees cannot be listed");
        Vec::new()
    });
    let place = dir.join(HIDDEN).join("kept");
    let shown = |tree: Manifest| KeptTree {
        path: place.join(&tree.id).join("tree"),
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
        ..KeptTree::default()
    };
    all.into_iter().map(shown).collect()
}

/// The newest of them, in short: what the other node is told.
pub fn newest(mut all: Vec<KeptTree>) -> Vec<KeptTree> {
    all.drain(..all.len().saturating_sub(KEPT_TOLD));
    all.iter_mut()
        .for_each(|tree| (tree.renamed_in, tree.newest_files) = Default::default());
    all
}

fn none(what: &str, id: &str) -> Failure {
    Failure::new(
        FailureKind::Failed,
        format!("cannot {what} {id}"),
        "nothing of that name is kept",
        "`understudy kept` lists what is",
    )
}

/// Removes one, for good.
pub(super) fn remove(hidden: &OwnedFd, id: &str) -> Result<(), Failure> {
    match kept::remove(hidden, id) {
        Ok(true) => {
            tracing::info!(id, "a kept tree was removed on request");
            Ok(())
        }
        Ok(false) => Err(none("remove", id)),
        Err(err) if err.kind() == io::ErrorKind::ResourceBusy => Err(Failure::new(
            FailureKind::Refused,
            format!("cannot remove {id}"),
            "this node's files have not all been moved into it yet",
            "connect the primary so that the move completes, then try again",
        )),
        Err(why) if why.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            let cure = "start the module, or open its directories with `understudy unguard`, and say it again";
            Err(Failure::new(
                FailureKind::Refused,
                format!("cannot remove {id}"),
                "the directory is covered read-only",
                cure,
            ))
        }
        Err(why) => Err(cannot(&why)),
    }
}

/// What is kept in a directory on which no engine runs.
///
/// # Errors
/// `dir` cannot be opened. One that is no replica is no error: it keeps nothing.
pub fn offline(dir: &Path) -> Result<Kept, Failure> {
    let Some(hidden) = hidden(dir)? else {
        return Ok(Kept {
            schema: SCHEMA,
            ..Kept::default()
        });
    };
    // An unreadable identity is reported elsewhere and must not hide the conflict copies.
    let identity = std::fs::File::open(dir)
        .ok()
        .and_then(|root| Identity::load(root).ok()?);
    let identity = identity.as_ref();
    Ok(Kept {
        schema: SCHEMA,
        kept: list(&hidden, dir),
        consistent: identity
            .and_then(|identity| consistency::snapshot_status(&hidden, identity, None)),
        crash_consistent: identity
            .is_some_and(|identity| consistency::is_crash_consistent(&hidden, identity)),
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

/// Walks the replicated directory `dir`. Returns `None` if it cannot be read, which must not prevent
/// a waiver: a failing disk is one reason for it.
pub(super) fn data_at_risk(dir: &Path) -> Option<DataAtRisk> {
    credentials::as_root();
    let (total, newest_files) = std::fs::File::open(dir)
        .and_then(|root| kept::weigh(root.as_fd(), kept::Budget::of(u64::MAX)))
        .inspect_err(|err| tracing::warn!(%err, "cannot list the data that a waiver affects"))
        .ok()??;
    Some(DataAtRisk {
        path: dir.to_owned(),
        files: total.files,
        bytes: total.bytes,
        newest_files,
    })
}

/// Returns true if a directory on which no engine runs holds a conflict copy.
///
/// # Errors
/// The conflict copies cannot be listed. Unlike [`offline`], this does not report that as "none".
pub fn has_any(dir: &Path) -> Result<bool, Failure> {
    let Some(hidden) = hidden(dir)? else {
        return Ok(false);
    };
    let all = kept::list(&hidden).map_err(|err| cannot(&err))?;
    Ok(!all.is_empty())
}

/// The same three questions as an engine answers, of a directory on which none runs.
///
/// # Errors
/// No tree has that id, or it cannot be removed or copied; `Unreachable` for every other request.
pub fn answer_offline(dir: &Path, request: &Request) -> Result<Value, Failure> {
    match request {
        Request::Kept {} => say(offline(dir)?),
        Request::KeptRemove { id } => {
            remove(&hidden(dir)?.ok_or_else(|| none("remove", id))?, id).and(say(DONE))
        }
        Request::KeptExport { id, to } => say(export(
            &hidden(dir)?.ok_or_else(|| none("copy", id))?,
            (id, dir),
            to,
        )?),
        _ => Err(Failure::new(
            FailureKind::Unreachable,
            "cannot do that",
            "no engine runs here",
            "start the module",
        )),
    }
}

fn hidden(dir: &Path) -> Result<Option<OwnedFd>, Failure> {
    match rustix::fs::open(dir.join(HIDDEN), DIRECTORY, Mode::empty()) {
        Err(Errno::NOENT) => Ok(None),
        other => other.map(Some).map_err(|why| cannot(&why.into())),
    }
}

/// Copies a kept tree to where an application can use it; what was begun and failed is removed again.
pub(super) fn export(
    hidden: &OwnedFd,
    (id, dir): (&str, &Path),
    to: &Path,
) -> Result<Exported, Failure> {
    let refused = |why: String| {
        let cure =
            "name a directory that is empty or does not exist, outside of what is replicated";
        Failure::new(
            FailureKind::Refused,
            format!("cannot copy {id} to {}", to.display()),
            why,
            cure,
        )
    };
    if !to.is_absolute() || to.starts_with(dir) {
        return Err(refused("that is no place for it".into()));
    }
    credentials::as_root();
    match rustix::fs::mkdir(to, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(why) => return Err(refused(why.to_string())),
    }
    let place = rustix::fs::openat(CWD, to, DIRECTORY, Mode::empty())
        .map_err(|why| refused(why.to_string()))?;
    let there = copy::names(place.as_fd()).map_err(|why| refused(why.to_string()))?;
    if there.iter().any(|name| name.as_c_str() != c"lost+found") {
        return Err(refused("it is not empty".into()));
    }
    let exported = kept::export(hidden, id, place.as_fd()).map_err(|why| {
        for name in copy::names(place.as_fd())
            .unwrap_or_default()
            .into_iter()
            .filter(|name| !there.contains(name))
        {
            let _ = remove_tree(&place, &name, &AtomicBool::new(false));
        }
        refused(why.to_string())
    })?;
    let tree = exported.ok_or_else(|| none("copy", id))?;
    Ok(Exported {
        schema: SCHEMA,
        exported: id.to_owned(),
        to: to.to_owned(),
        whole: tree.whole,
        files: tree.files,
        bytes: tree.bytes,
    })
}
