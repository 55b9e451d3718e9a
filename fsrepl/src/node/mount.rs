//! Taking a directory over, from a killed engine too, and leaving it again, whoever still uses it.

use super::identity::hidden_directory;
use super::mounts::{self, FUSE_KIND, Mount};
use super::options::{MountOptions, Outcome};
use super::private::PrivateTree;
use super::stop::{StopSignal, Wake};
use super::writeback::Writeback;
use super::{holders, privilege};
use crate::apply::{Exclude, Volume};
use crate::fuse::Mounted;
use crate::limits::{
    COPIES_PATIENCE, FORCED_WRITEBACK_TIMEOUT, LEAVE_LOOK, LEAVE_TIMEOUT, STALE_MOUNTS, STALE_PROBE,
};
use crate::objects::Objects;
use crate::report::{EngineEvent, Failure, FailureKind, Reporter};
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::io::Errno;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

/// What both engines do before anything else: allowed to run, alone on the directory, with a way of their own
/// to its files.
pub(super) fn take_over(dir: &Path, report: &Reporter) -> Result<PrivateTree, Failure> {
    privilege::check(true)?;
    for removed in clean(dir)? {
        report(EngineEvent::Notice(removed));
    }
    refuse_busy(dir)?;
    let tree = PrivateTree::open(dir)?;
    privilege::protect();
    Ok(tree)
}

pub(super) fn failed(dir: &Path, why: impl std::fmt::Display) -> Failure {
    Failure::new(
        FailureKind::Failed,
        format!("cannot replicate {}", dir.display()),
        why.to_string(),
        "see the log for what happened before",
    )
}

fn refuse_busy(dir: &Path) -> Result<(), Failure> {
    let holders = holders::holders(dir);
    if holders.is_empty() {
        return Ok(());
    }
    let why = format!("it is in use by {}", holders::describe(&holders));
    let cure = "stop them first, a service by `systemctl disable --now` on both servers: what they have open would not be replicated";
    Err(Failure::new(
        FailureKind::Refused,
        format!("cannot take over {}", dir.display()),
        why,
        cure,
    ))
}

/// With `hidden`, ids are kept there from one run to the next.
pub(super) fn volume(
    options: &MountOptions,
    tree: &PrivateTree,
    hidden: Option<&OwnedFd>,
) -> Result<Volume, Failure> {
    let exclude = Exclude::new(&options.exclude).map_err(|why| {
        Failure::new(
            FailureKind::Usage,
            "cannot use --exclude",
            why,
            "for example --exclude '/tmp/**'",
        )
    })?;
    let root = tree.duplicate().map_err(|why| failed(&options.dir, why))?;
    let objects = match hidden {
        Some(hidden) => Objects::open(root, hidden).map_err(|why| failed(&options.dir, why))?,
        None => Objects::new(root).map_err(|why| failed(&options.dir, why))?,
    };
    Ok(Volume::new(objects, exclude))
}

/// Takes the mount away once nobody uses it. While it is in use, says by whom; told again to end, it cuts them off: the
/// directory is out of sight, and whatever they still ask for gets an error, so that nothing is acknowledged that nobody
/// replicates. All requests are answered when this returns. Some: it was left, and this happened to somebody. `lost`: mounts of it that
/// others have taken off.
pub(super) fn unmount(
    mounted: &mut Mounted,
    writeback: &Writeback,
    dir: &Path,
    lost: &[u64],
    stop: &StopSignal,
    report: &Reporter,
) -> Result<Option<Failure>, Failure> {
    let mut told = String::new();
    let device = mounted.device().to_owned();
    // Whatever else is there stays: what lies beneath, and what somebody has mounted over it.
    let is_there = || mounts::replica_on(dir).as_ref() == Some(&device);
    let mut pause = LEAVE_LOOK.0;
    let users = loop {
        if !is_there() {
            break end_copies(mounted, writeback, dir, lost, stop, report)?;
        }
        match mounted.unmount(false) {
            Ok(()) => continue,
            // The latter: unmounted by hand just now.
            Err(Errno::BUSY | Errno::INVAL) => {}
            Err(why) => return Err(failed(dir, why)),
        }
        // Whoever cannot be named (a request that is being answered) is mostly gone at the next look.
        let users = if pause < LEAVE_LOOK.1 {
            Vec::new()
        } else {
            holders::holders(dir)
        };
        let named = holders::describe(&users);
        if !users.is_empty() && named != told {
            report(EngineEvent::Notice(format!(
                "{} is still in use by {named}: stop them, or signal again to cut them off",
                dir.display()
            )));
            told = named;
        }
        if let Some(Wake::Terminate) = stop.wait(pause) {
            let users = holders::holders(dir);
            if is_there() {
                mounted.unmount(true).map_err(|why| failed(dir, why))?;
            }
            cut_off(mounted, writeback, dir, report)?;
            break Some(users);
        }
        pause = (pause * 2).min(LEAVE_LOOK.1);
    };
    writeback.stop();
    mounted.join().map_err(|why| failed(dir, why))?;
    Ok(users.map(|users| {
        let why = format!("it was in use by {}", holders::describe(&users));
        Failure::new(
            FailureKind::Failed,
            format!("{} was cut off", dir.display()),
            why,
            "restart what used it",
        )
    }))
}

/// The mount is gone here. Other mount namespaces (containers, services with mounts of their own) may have got copies of it
/// when they were made: those nobody uses must not keep the engine from ending. Some: these were cut off.
fn end_copies(
    mounted: &mut Mounted,
    writeback: &Writeback,
    dir: &Path,
    lost: &[u64],
    stop: &StopSignal,
    report: &Reporter,
) -> Result<Option<Vec<holders::Holder>>, Failure> {
    let mut told = false;
    while !mounted.is_over() {
        let mut users = holders::users_of(mounted.device(), dir);
        users.extend(holders::users_of_mounts(mounted.device(), lost));
        if users.is_empty() {
            // Before Linux 6.16, unmapping a file only queues its dirty pages, and the end of the
            // connection discards the queue. `writeback` has kept the connection open until now.
            let drained = mounted.drain(LEAVE_TIMEOUT).unwrap_or_else(|err| {
                tracing::warn!(%err, "cannot check for pending writes of memory-mapped files");
                true
            });
            if !drained {
                cut_off(mounted, writeback, dir, report)?;
                return Ok(Some(users));
            }
            writeback.stop();
            if !mounted.is_over_within(COPIES_PATIENCE) {
                tracing::info!(
                    "copies of the mount in other mount namespaces are ended: nobody uses them"
                );
                mounted.abort().map_err(|why| failed(dir, why))?;
            }
            return Ok(None);
        }
        if !told {
            let users = holders::describe(&users);
            let words = "stop them, or signal again to cut them off";
            report(EngineEvent::Notice(format!(
                "{} is still in use, where this node does not show it, by {users}: {words}",
                dir.display()
            )));
            told = true;
        }
        if let Some(Wake::Terminate) = stop.wait(COPIES_PATIENCE) {
            cut_off(mounted, writeback, dir, report)?;
            return Ok(Some(users));
        }
    }
    Ok(None)
}

/// Aborts a connection that is still in use, after a bounded attempt to save its dirty pages.
fn cut_off(mounted: &Mounted, writeback: &Writeback, dir: &Path, report: &Reporter) -> Outcome {
    if let Err(failure) = writeback.flush(FORCED_WRITEBACK_TIMEOUT) {
        report(EngineEvent::Notice(failure.to_string()));
    }
    writeback.stop();
    mounted.abort().map_err(|err| failed(dir, err))
}

pub(super) fn open_hidden(tree: &PrivateTree) -> Result<OwnedFd, Failure> {
    hidden_directory(tree).map_err(|why| failed(tree.path(), why))
}

// What a killed engine leaves over its directory, and its removal at the next start.
//
// Only two kinds of mount are ever taken off: FUSE mounts of our type that no engine answers
// for, and read-only covers. A cover is known by its shape, which survives everything a record
// in a file would not: it shows the very directory it lies on, of the same file system, read-only.

/// Takes off what killed engines left over `dir`, topmost first, and says what it was. Stops at
/// the first mount that is not ours. An engine that lives is a refusal.
///
/// # Errors
/// An engine lives, a mount cannot be taken off, or there are more than [`STALE_MOUNTS`].
pub fn clean(dir: &Path) -> Result<Vec<String>, Failure> {
    // A path that does not resolve has nothing stale on it; `PrivateTree::open` says what it lacks.
    let Some(dir) = mounts::resolve(dir)
        .ok()
        .filter(|_| mounts::strange_link(dir).is_none())
    else {
        return Ok(Vec::new());
    };
    let mut removed = Vec::new();
    while removed.len() < STALE_MOUNTS {
        let Some((leftover, mount)) = top(&dir)? else {
            return Ok(removed);
        };
        if leftover == Leftover::Engine {
            refuse_living(&dir)?;
        }
        mounts::detach(&dir, mount).map_err(|error| {
            cannot_clean(
                &dir,
                format!("{} cannot be taken off ({error})", leftover.words()),
            )
        })?;
        removed.push(format!("took {} off {}", leftover.words(), dir.display()));
    }
    Err(cannot_clean(
        &dir,
        format!("more than {STALE_MOUNTS} stale mounts lie on it"),
    ))
}

/// Whether a read-only cover lies on `dir`.
pub fn is_covered(dir: &Path) -> bool {
    mounts::resolve(dir).is_ok_and(|dir| matches!(cover_on(&dir), Ok(Some(_))))
}

/// The mount that is the topmost read-only cover on `dir`, if nothing else is on it.
pub(super) fn cover_on(dir: &Path) -> Result<Option<u64>, Failure> {
    Ok(top(dir)?.and_then(|(leftover, mount)| (leftover == Leftover::Cover).then_some(mount)))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Leftover {
    Engine,
    Cover,
}

impl Leftover {
    fn words(self) -> &'static str {
        match self {
            Leftover::Engine => "the mount of an engine that was killed",
            Leftover::Cover => "the read-only cover of an engine that was killed",
        }
    }
}

/// What of ours is the topmost mount on `dir`, and which mount that is, if it is ours.
fn top(dir: &Path) -> Result<Option<(Leftover, u64)>, Failure> {
    let mounts = mounts::listed()?;
    let stack =
        mounts::stack(&mounts, dir).map_err(|error| cannot_clean(dir, error.to_string()))?;
    let Some(top) = stack.last() else {
        return Ok(None);
    };
    if top.kind == FUSE_KIND {
        return Ok(Some((Leftover::Engine, top.id)));
    }
    let beneath = mounts.iter().find(|m| m.id == top.parent);
    let is_cover = |beneath: &&Mount| top.read_only && mounts::shows_same(top, beneath, dir);
    Ok(beneath.filter(is_cover).map(|_| (Leftover::Cover, top.id)))
}

/// Whether an engine answers behind the FUSE mount on `dir`. Asked on a thread of its own: a
/// stopped engine never answers, and the question cannot be taken back.
fn refuse_living(dir: &Path) -> Result<(), Failure> {
    let (answer, wait) = mpsc::channel();
    let path: PathBuf = dir.to_path_buf();
    std::thread::Builder::new()
        .name("stale-probe".to_owned())
        .spawn(move || {
            // Past the kernel's cached attributes, which a dead engine may have left valid.
            let asked = statx(
                CWD,
                &path,
                AtFlags::STATX_FORCE_SYNC,
                StatxFlags::BASIC_STATS,
            );
            let _ = answer.send(asked.map(drop));
        })
        .map_err(|error| cannot_clean(dir, error.to_string()))?;
    let what = format!("cannot use {}", dir.display());
    match wait.recv_timeout(STALE_PROBE) {
        Ok(Err(rustix::io::Errno::NOTCONN | rustix::io::Errno::CONNABORTED)) => Ok(()),
        Ok(_) => Err(Failure::new(
            FailureKind::Refused,
            what,
            "another engine has it mounted and answers",
            "see `understudy status`, and stop that engine first",
        )),
        Err(_) => Err(Failure::new(
            FailureKind::Refused,
            what,
            format!(
                "another engine has it mounted and did not answer within {} s",
                STALE_PROBE.as_secs()
            ),
            "end that engine (kill -9 if it is stopped), then start again",
        )),
    }
}

fn cannot_clean(dir: &Path, why: impl Into<String>) -> Failure {
    let what = format!("cannot clean up over {}", dir.display());
    Failure::new(
        FailureKind::Failed,
        what,
        why,
        format!("take it off by hand: umount -l {}", dir.display()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::over::ReadOnlyCover;
    use crate::sys::{in_private_mounts, silent_engine as fuse};
    use rustix::mount::{MountFlags, mount, mount_bind};
    use std::fs;

    #[test]
    fn nothing_there_nothing_done() {
        let temp = tempfile::tempdir().unwrap();
        assert!(clean(temp.path()).unwrap().is_empty());
        assert!(clean(&temp.path().join("none")).unwrap().is_empty());
    }

    #[test]
    fn dead_mounts_and_covers_in_any_stack_are_removed() {
        let temp = tempfile::tempdir().unwrap();
        in_private_mounts(|| {
            fs::write(temp.path().join("data"), "").unwrap();
            let _ = ReadOnlyCover::put(temp.path()).unwrap();
            let _ = ReadOnlyCover::put(temp.path()).unwrap();
            drop(fuse(temp.path()));
            let removed = clean(temp.path()).unwrap();
            assert_eq!(removed.len(), 3, "{removed:?}");
            assert!(removed[0].contains("mount of an engine"), "{removed:?}");
            fs::write(temp.path().join("data"), "again").unwrap();
        });
    }

    #[test]
    fn a_cover_of_a_mount_point_is_removed_and_the_mount_stays() {
        let temp = tempfile::tempdir().unwrap();
        in_private_mounts(|| {
            mount("none", temp.path(), "tmpfs", MountFlags::empty(), None).unwrap();
            fs::write(temp.path().join("data"), "").unwrap();
            let _ = ReadOnlyCover::put(temp.path()).unwrap();
            assert_eq!(clean(temp.path()).unwrap().len(), 1);
            fs::write(temp.path().join("data"), "again").unwrap();
        });
    }

    #[test]
    fn a_stopped_engine_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        in_private_mounts(|| {
            let engine = fuse(temp.path());
            let failure = clean(temp.path()).unwrap_err();
            assert_eq!(failure.kind, FailureKind::Refused);
            assert!(failure.why.contains("did not answer"), "{failure}");
            drop(engine);
            assert_eq!(clean(temp.path()).unwrap().len(), 1);
        });
    }

    #[test]
    fn mounts_of_others_stay() {
        let temp = tempfile::tempdir().unwrap();
        in_private_mounts(|| {
            let other = temp.path().join("other");
            let dir = temp.path().join("dir");
            fs::create_dir(&other).unwrap();
            fs::create_dir(&dir).unwrap();
            mount_bind(&other, &dir).unwrap();
            rustix::mount::mount_remount(&dir, MountFlags::BIND | MountFlags::RDONLY, "").unwrap();
            assert!(
                clean(&dir).unwrap().is_empty(),
                "a read-only bind of another directory"
            );
            mount("none", &dir, "tmpfs", MountFlags::RDONLY, None).unwrap();
            assert!(clean(&dir).unwrap().is_empty(), "a read-only file system");
        });
    }
}
