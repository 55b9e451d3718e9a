//! Prepares a directory for replication, which includes removing the mounts that a killed engine
//! left on it, and unmounts it at shutdown, by force if necessary.

pub mod attachments;
pub mod guard;
pub mod holders;
pub mod labels;
pub mod mountinfo;
pub mod nested;
mod pin;
pub mod private;
pub mod scratch;
pub mod subvolumes;
pub mod views;
pub mod volume;
pub mod volume_users;
pub(super) mod writable;
pub mod writeback;

use super::options::{DirectoryOptions, EngineResult};
use super::privilege;
use super::records::registry::Registry;
use super::stop::StopSignal;
use crate::apply::{Exclude, ReplicatedDir};
use crate::fuse::{self, FuseMount};
use crate::identity::{self, IdentityStore, Location, META_DIR, Record, create_meta_dir};
use crate::limits::{
    EVICTION_INTERVAL, EVICTION_TIMEOUT, FORCED_WRITEBACK_TIMEOUT, FUSE_SESSION_END_TIMEOUT,
    HOLDER_SEARCH_TIMEOUT, LEAVE_TIMEOUT, MAX_DIRECTORIES, STALE_MOUNTS, STALE_PROBE,
    UNMOUNT_BACKOFF,
};
use crate::objects::Objects;
use crate::os::process;
use crate::os::resolved_dir::ResolvedDir;
use fsrepl_types::identity::Identity;
use fsrepl_types::report::{EngineEvent, Failure, FailureKind, Reporter};
use guard::ReadOnlyCover;
use mountinfo::FUSE_FS_TYPE;
use private::{PrivateTree, resolve_replicated_dir};
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{AtFlags, StatxFlags, statat, statx};
use rustix::io::Errno;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Instant;
use writeback::Writeback;

/// The first step of both the primary and the secondary. Checks privileges, removes stale mounts,
/// ensures that no process uses the directories, and opens each through a private mount that later
/// mounts cannot hide. In a cluster, [`cover_backing_dirs`] handles the users of an
/// existing replica.
pub(super) fn open_backing_dirs(
    directories: &[DirectoryOptions],
    is_clustered: bool,
    report: &Reporter,
) -> Result<Vec<PrivateTree>, Failure> {
    if !(1..=MAX_DIRECTORIES).contains(&directories.len()) {
        return Err(Failure::new(
            FailureKind::Usage,
            "cannot start",
            format!("{} directories are configured", directories.len()),
            format!("configure 1 to {MAX_DIRECTORIES} directories"),
        ));
    }
    privilege::check_prerequisites(true)?;
    let trees = open_trees(directories, |directory, dir| {
        for removed in remove_mounts_above_covers(dir)? {
            report(EngineEvent::Notice(removed));
        }
        volume::remove_stale_mount(directory);
        Ok(())
    })?;
    for (directory, tree) in directories.iter().zip(&trees) {
        // An existing replica must be able to serve its other files. The status names a subvolume.
        if !has_identity_file(tree.mount_point()) {
            subvolumes::ensure_none_inside(tree.as_fd(), tree.path())?;
        } else if is_clustered {
            continue;
        }

        // The start of the volume refuses the mount point of another one, and names it.
        let mount_point = directory
            .volume_mount_point()
            .filter(|path| attachments::find_mounted_volume(path).is_none());

        // Before the first start, the user is probably the application,
        // which must not be disturbed.
        for path in std::iter::once(tree.path()).chain(mount_point) {
            ensure_not_in_use(path, &find_writable_users(path, None))?;
        }
        if is_clustered {
            views::ensure_no_writable_view(directory)?;
        }
    }
    privilege::raise_fd_limit_and_protect_from_oom();
    Ok(trees)
}

/// Opens each directory through a private mount, after `prepare` has been called for it. Nothing
/// else is changed.
pub(super) fn open_trees(
    directories: &[DirectoryOptions],
    prepare: impl Fn(&DirectoryOptions, &ResolvedDir) -> EngineResult,
) -> Result<Vec<PrivateTree>, Failure> {
    let mut trees = Vec::new();
    for directory in directories {
        let dir = resolve_replicated_dir(&directory.path)?;
        prepare(directory, &dir)?;
        trees.push(PrivateTree::open(&dir)?);
    }

    ensure_no_overlap(&trees.iter().map(PrivateTree::path).collect::<Vec<_>>())?;
    Ok(trees)
}

/// Locks other users out of the directories of a cluster's engine, and out of the protected mount
/// points of their volumes. Call this when their identity has been checked, and before anything is
/// written. If the start fails, the daemon uncovers a directory that has not become a replica.
pub(super) fn cover_backing_dirs(
    directories: &[DirectoryOptions],
    trees: &[PrivateTree],
) -> EngineResult {
    for (directory, tree) in directories.iter().zip(trees) {
        ReadOnlyCover::attach_missing(tree.mount_point())?;

        let mount_point = directory
            .volume_mount_point()
            .filter(|path| has_protective_read_only_mount(path));
        for path in std::iter::once(tree.path()).chain(mount_point) {
            ensure_not_in_use(path, &evict_unprivileged_users(path))?;
        }
    }
    Ok(())
}

/// Refuses directories of which one is, or contains, another, even through a symbolic link or a
/// bind mount. Stale mounts must have been removed.
fn ensure_no_overlap(dirs: &[&Path]) -> Result<(), Failure> {
    let mounts = mountinfo::list_mounts_or_fail()?;
    let mut resolved = Vec::new();
    for dir in dirs {
        let path = mountinfo::canonicalize_mount_point(dir)
            .map_err(|err| replication_failure(dir, err))?;
        // In a chroot, the mount table may lack the mount that contains the directory.
        let source = mountinfo::resolve_device_and_path(&mounts, &path).ok();
        resolved.push((path, source));
    }
    for (inner, (inner_path, inner_source)) in resolved.iter().enumerate() {
        for (outer, (outer_path, outer_source)) in resolved.iter().enumerate() {
            let is_within_source = matches!(
                (inner_source, outer_source),
                (Some((device, path)), Some((outer_device, root)))
                    if device == outer_device && path.starts_with(root)
            );
            if inner != outer && (is_within_source || inner_path.starts_with(outer_path)) {
                return Err(Failure::new(
                    FailureKind::Refused,
                    format!("cannot replicate {}", dirs[inner].display()),
                    format!(
                        "it is the same directory as {} or is inside it, through a bind mount or \
                         a symbolic link",
                        dirs[outer].display()
                    ),
                    "replicate only one of the two, or move them apart",
                ));
            }
        }
    }
    Ok(())
}

/// Reads the replica's identity file from all directories. Nothing is written, so a missing disk
/// leaves the others as they are.
///
/// # Errors
/// See [`read_replica_metadata_in_directory`] and [`open_identity_store`].
pub(super) fn load_replica_metadata(
    name: &str,
    directories: &[DirectoryOptions],
    trees: &[PrivateTree],
    registry: &Registry,
) -> Result<(IdentityStore, Option<Identity>), Failure> {
    let read = |(directory, tree): (&DirectoryOptions, &PrivateTree)| {
        let root = tree
            .duplicate_root_fd()
            .map_err(|err| replication_failure(tree.path(), err))?;
        read_replica_metadata_in_directory(directory, tree.path(), root, registry)
    };
    let locations = directories
        .iter()
        .zip(trees)
        .map(read)
        .collect::<Result<_, _>>()?;
    open_identity_store(name, directories, locations, registry)
}

/// Combines the `locations` of `directories` with the directories of the replica `name` that new
/// volumes replace.
///
/// # Errors
/// Only such a directory has the identity and is unavailable, or see [`IdentityStore::open`].
pub(super) fn open_identity_store(
    name: &str,
    directories: &[DirectoryOptions],
    locations: Vec<Location>,
    registry: &Registry,
) -> Result<(IdentityStore, Option<Identity>), Failure> {
    let open_source = |path: &PathBuf| {
        // A record that is written to a scratch layer would be discarded with it.
        if scratch::is_mounted(path) {
            return Err(replication_failure(path, Errno::BUSY));
        }
        let tree = PrivateTree::open(&resolve_replicated_dir(path)?)?;
        // Files can still be opened and renamed through the descriptor when the tree is closed.
        let root = tree
            .duplicate_root_fd()
            .map_err(|err| replication_failure(path, err))?;
        read_registered_location("", path, root, registry)
    };
    let is_new = |index: usize| locations[index].record.is_none();
    let sources = registry
        .list_unretired_sources(name, directories, is_new)
        .and_then(|paths| paths.iter().map(open_source).collect());
    let sources = match sources {
        // The source then matters only on the node that creates the image,
        // which reports this error.
        Err(_) if !(0..locations.len()).all(is_new) => Vec::new(),
        sources => sources?,
    };
    IdentityStore::open_with_sources(locations, sources)
}

/// Reads the copy of the identity in the directory `root`, whose canonical path is `path`.
///
/// # Errors
/// The copy is unreadable, or the directory is registered as a replica and the copy is missing or
/// belongs to another replica, or the directory is retired.
pub(super) fn read_replica_metadata_in_directory(
    directory: &DirectoryOptions,
    path: &Path,
    root: OwnedFd,
    registry: &Registry,
) -> Result<Location, Failure> {
    registry.ensure_not_retired(path)?;
    let mut location = read_registered_location(&directory.name, path, root, registry)?;
    if location.record.is_none() {
        // The source matters only on the node that creates the image, which reports this error.
        location.source = read_metadata_of_volume_source(directory, registry).unwrap_or(None);
    }
    Ok(location)
}

/// Reads the copy of the identity in the directory from which the volume in `directory` is filled.
/// Returns `None` unless that source used to be replicated.
///
/// # Errors
/// The copy is missing, unreadable or foreign. Typically, the source's disk is not mounted.
pub(super) fn read_metadata_of_volume_source(
    directory: &DirectoryOptions,
    registry: &Registry,
) -> Result<Option<Record>, Failure> {
    let source = directory
        .volume
        .as_ref()
        .and_then(|volume| volume.copy_from.as_ref());
    let Some(source) = source.and_then(|source| ResolvedDir::resolve(source).ok()) else {
        return Ok(None);
    };
    let path = source.path();
    if registry.lookup(path)?.is_none() {
        return Ok(None);
    }
    let root = source
        .open()
        .map_err(|err| replication_failure(path, err))?;
    Ok(read_registered_location(&directory.name, path, root.into(), registry)?.record)
}

fn read_registered_location(
    name: &str,
    path: &Path,
    root: OwnedFd,
    registry: &Registry,
) -> Result<Location, Failure> {
    let location = Location::read(name, path.to_owned(), root)?;
    registry.ensure_registered_replica_has_metadata(
        path,
        location.record.as_ref().map(|record| &record.identity),
    )?;
    Ok(location)
}

pub(super) fn replication_failure(dir: &Path, err: impl Into<std::io::Error>) -> Failure {
    Failure::from_io(
        format!("cannot replicate {}", dir.display()),
        &err.into(),
        "",
    )
}

/// Returns true if `pid` is this process's parent and runs the same program, possibly in a version
/// that an upgrade has since replaced.
fn is_supervisor(pid: u32) -> bool {
    let program_of = |pid: u32| {
        let link = std::fs::read_link(format!("/proc/{pid}/exe")).ok()?;
        Some(link.to_str()?.trim_end_matches(" (deleted)").to_owned())
    };
    pid == std::os::unix::process::parent_id()
        && program_of(pid).is_some_and(|program| Some(program) == program_of(std::process::id()))
}

fn find_writable_users(dir: &Path, deadline: Option<Instant>) -> Vec<holders::Holder> {
    // A reader of the cover can change nothing, and must not be able to prevent a takeover.
    let mut holders =
        holders::find_processes_by_access(dir, holders::MountAccess::Writable, deadline);
    // The supervisor may be reading a conflict copy for an operator. It never writes the
    // application's files, so nothing that it has open can escape replication.
    holders.retain(|holder| !is_supervisor(holder.pid));
    holders
}

/// Kills the processes of other users that reach `dir` below its covers, and returns those of root.
///
/// Users can start such processes faster than they are killed, for example in a mount namespace
/// that is older than the covers. That must not prevent a takeover, so the wait is limited.
fn evict_unprivileged_users(dir: &Path) -> Vec<holders::Holder> {
    let (began, mut is_reported) = (Instant::now(), false);
    loop {
        let (killed, spared): (Vec<_>, Vec<_>) =
            find_writable_users(dir, Some(began + HOLDER_SEARCH_TIMEOUT))
                .into_iter()
                .partition(|user| process::kill_unless_root(user.pid));
        if !killed.is_empty() && !std::mem::replace(&mut is_reported, true) {
            crate::log::report_kill(&format!(
                "processes that could modify {} without replication: {}",
                dir.display(),
                holders::describe_processes(&killed)
            ));
        }
        if killed.is_empty() || began.elapsed() > EVICTION_TIMEOUT {
            return spared;
        }
        std::thread::sleep(EVICTION_INTERVAL);
    }
}

fn ensure_not_in_use(dir: &Path, holders: &[holders::Holder]) -> Result<(), Failure> {
    if holders.is_empty() {
        return Ok(());
    }
    let reason = format!("it is in use by {}", holders::describe_processes(holders));
    let hint = "stop these processes first, because files that they have open would not be \
        replicated (for a service, run `systemctl disable --now` on both nodes)";
    Err(Failure::new(
        FailureKind::Refused,
        format!("cannot start replicating {}", dir.display()),
        reason,
        hint,
    ))
}

/// Opens one of `count` replicated directories. With `meta_dir`, object IDs are persisted there
/// across restarts.
pub(super) fn open_replicated_dir(
    options: &DirectoryOptions,
    count: usize,
    tree: &PrivateTree,
    meta_dir: Option<&OwnedFd>,
) -> Result<ReplicatedDir, Failure> {
    let exclude = Exclude::new(&options.exclude).map_err(|err| {
        Failure::new(
            FailureKind::Usage,
            "cannot use --exclude",
            err.to_string(),
            "use a pattern such as --exclude '/tmp/**'",
        )
    })?;
    let root = tree
        .duplicate_root_fd()
        .map_err(|err| replication_failure(&options.path, err))?;
    let objects = match meta_dir {
        Some(meta_dir) => {
            Objects::open(root, meta_dir).map_err(|err| replication_failure(&options.path, err))?
        }
        None => Objects::new(root).map_err(|err| replication_failure(&options.path, err))?,
    };
    Ok(ReplicatedDir::new(
        objects.with_share_of_open_file_limit(count),
        exclude,
    ))
}

/// Unmounts the directory once it is no longer in use. All requests have completed when this
/// returns.
///
/// While it is busy, the processes that use it are reported. A second termination signal forces the
/// unmount: the mount is detached and all further requests fail, so that no write is acknowledged
/// without being replicated.
///
/// Returns `Some` if the unmount succeeded but cut off processes. `detached_mount` is the ID of
/// the mount if another program has detached it.
pub(super) fn unmount(
    fuse_mount: &mut FuseMount,
    writeback: &Writeback,
    dir: &Path,
    detached_mount: Option<u64>,
    stop: &StopSignal,
    report: &Reporter,
) -> Result<Option<Failure>, Failure> {
    let mut reported = String::new();
    let mut pause = UNMOUNT_BACKOFF.0;
    let users = loop {
        // Unmount only our own mount, not the one under it or one that was mounted over it.
        if !fuse_mount.is_topmost() {
            break disconnect_fuse_in_other_namespaces(
                fuse_mount,
                writeback,
                dir,
                detached_mount,
                stop,
                report,
            )?;
        }
        match fuse_mount.unmount(false) {
            Ok(()) => continue,
            // `EINVAL` means that it has just been unmounted manually.
            Err(Errno::BUSY | Errno::INVAL) => {}
            Err(err) => return Err(replication_failure(dir, err)),
        }
        // A reference to the mount that belongs to no process, such as a request in flight, is
        // usually gone at the next attempt, so do not search for processes at first.
        let users = if pause < UNMOUNT_BACKOFF.1 {
            Vec::new()
        } else {
            holders::find_processes_using_dir(dir)
        };
        let description = holders::describe_processes(&users);
        if !users.is_empty() && description != reported {
            report(EngineEvent::Notice(format!(
                "{} is still in use by {description}: stop these processes, or send the \
                 replication engine a second SIGTERM to force the unmount",
                dir.display()
            )));
            reported = description;
        }
        if stop.wait_for_force_stop_signal(pause) {
            let users = holders::find_processes_using_dir(dir);
            if fuse_mount.is_topmost() {
                fuse_mount
                    .unmount(true)
                    .map_err(|err| replication_failure(dir, err))?;
            }
            force_disconnect(fuse_mount, writeback, dir, report)?;
            break Some(users);
        }
        pause = (pause * 2).min(UNMOUNT_BACKOFF.1);
    };
    fuse_mount.close_doorbell();
    writeback.stop();
    fuse_mount
        .join()
        .map_err(|err| replication_failure(dir, err))?;
    Ok(users.map(|users| {
        let err = format!("it was in use by {}", holders::describe_processes(&users));
        Failure::new(
            FailureKind::Failed,
            format!("{} was forcibly unmounted", dir.display()),
            err,
            "restart the processes that were using it",
        )
    }))
}

/// Ends the FUSE connection after the mount is gone from this namespace.
///
/// Other mount namespaces (containers, services with private mounts) may have inherited copies of
/// the mount. Unused copies must not keep the engine from exiting. Returns the processes that were
/// cut off, or `None` after a clean end.
fn disconnect_fuse_in_other_namespaces(
    fuse_mount: &mut FuseMount,
    writeback: &Writeback,
    dir: &Path,
    detached_mount: Option<u64>,
    stop: &StopSignal,
    report: &Reporter,
) -> Result<Option<Vec<holders::Holder>>, Failure> {
    let mut reported = false;
    while !fuse_mount.has_exited() {
        let mut users = holders::find_processes_using_device(fuse_mount.device(), dir);
        users.extend(holders::find_processes_using_detached_mount(
            fuse_mount.device(),
            detached_mount,
        ));
        if users.is_empty() {
            // Before Linux 6.16, unmapping a file only queues its dirty pages, and the end of the
            // connection discards the queue. `writeback` has kept the connection open until now.
            let drained = fuse_mount
                .wait_for_pending_requests(LEAVE_TIMEOUT)
                .unwrap_or_else(|err| {
                    tracing::warn!(
                        %err,
                        "cannot check whether memory-mapped files have pending writes; unmounting \
                         anyway, which can lose changes that the application did not flush"
                    );
                    true
                });
            if !drained {
                force_disconnect(fuse_mount, writeback, dir, report)?;
                return Ok(Some(users));
            }
            fuse_mount.disarm_doorbell();
            writeback.stop();
            if !fuse_mount.wait_for_exit(FUSE_SESSION_END_TIMEOUT) {
                tracing::info!(
                    "disconnecting unused copies of the mount in other mount namespaces"
                );
                fuse_mount
                    .abort()
                    .map_err(|error| replication_failure(dir, error))?;
            }
            return Ok(None);
        }
        if !reported {
            let users = holders::describe_processes(&users);
            let hint = "stop these processes, or send the replication engine a second SIGTERM to \
                 force the unmount";
            report(EngineEvent::Notice(format!(
                "{} is still in use through a detached mount or another mount namespace by \
                 {users}: {hint}",
                dir.display()
            )));
            reported = true;
        }
        if stop.wait_for_force_stop_signal(FUSE_SESSION_END_TIMEOUT) {
            force_disconnect(fuse_mount, writeback, dir, report)?;
            return Ok(Some(users));
        }
    }
    Ok(None)
}

/// Aborts a connection that is still in use, after a bounded attempt to save its dirty pages.
fn force_disconnect(
    fuse_mount: &FuseMount,
    writeback: &Writeback,
    dir: &Path,
    report: &Reporter,
) -> EngineResult {
    if let Err(failure) = writeback.flush_mapped_pages(FORCED_WRITEBACK_TIMEOUT) {
        report(EngineEvent::Notice(failure.to_string()));
    }
    fuse_mount.close_doorbell();
    writeback.stop();
    fuse_mount
        .abort()
        .map_err(|err| replication_failure(dir, err))
}

/// Aborts the FUSE connection of the engine that is mounted on `dir`, if there is one.
///
/// A killed engine keeps its connection open for as long as one of its threads is blocked on a
/// disk, and a process that waits for a reply cannot be killed until then.
pub fn abort_fuse_connection(dir: &Path) -> std::io::Result<()> {
    mountinfo::fuse_device_mounted_on(dir)
        .map_or(Ok(()), |device| Ok(fuse::abort_connection(&device)?))
}

pub(super) fn open_meta_dir(tree: &PrivateTree) -> Result<OwnedFd, Failure> {
    create_meta_dir(tree).map_err(|err| replication_failure(tree.path(), err))
}

// Removal, at the next start, of the mounts that a killed engine left on its directory.
//
// Only three kinds of mount are ever removed: FUSE mounts of our type whose engine is dead, scratch
// layers, and covers (read-only mounts that protect the directory). A cover is recognised from the
// mount table rather than from a file, which could be lost: it is a read-only bind mount of the
// very directory that it covers.

/// Removes the mounts that killed engines left on `dir`, topmost first, and returns a message for
/// each. Stops at the first mount that is not ours.
///
/// # Errors
/// An engine is still alive, a mount cannot be removed, or there are more than [`STALE_MOUNTS`].
pub fn remove_stale_mounts(dir: &Path) -> Result<Vec<String>, Failure> {
    // A path that does not resolve has no stale mounts.
    ResolvedDir::resolve(dir).map_or(Ok(Vec::new()), |dir| {
        remove_stale_mounts_while(&dir, |_| true)
    })
}

/// Returns true if `dir` has an identity file, which need not be usable.
pub fn has_identity_file(dir: &ResolvedDir) -> bool {
    let file = Path::new(META_DIR).join(identity::FILE);
    dir.open_for_mount()
        .is_ok_and(|root| statat(root, file, AtFlags::SYMLINK_NOFOLLOW).is_ok())
}

/// Removes the covers of `path` if it has not become a replica.
pub fn uncover_unless_replica(path: &Path) -> Result<(), Failure> {
    let dir = resolve_replicated_dir(path)?;
    if find_protective_read_only_mount_id(dir.path())?.is_some() && !has_identity_file(&dir) {
        remove_stale_mounts_while(&dir, |_| true)?;
    }
    Ok(())
}

/// Like [`remove_stale_mounts`], but leaves the directory write-protected.
pub(super) fn remove_mounts_above_covers(dir: &ResolvedDir) -> Result<Vec<String>, Failure> {
    remove_stale_mounts_while(dir, |kind| kind != StaleMountKind::Cover)
}

fn remove_stale_mounts_while(
    resolved: &ResolvedDir,
    should_remove: impl Fn(StaleMountKind) -> bool,
) -> Result<Vec<String>, Failure> {
    let dir = resolved.path();
    let mut removed = Vec::new();
    while removed.len() < STALE_MOUNTS {
        let top = find_topmost_stale_mount(dir)?;
        let Some((leftover, mount)) = top.filter(|(kind, _)| should_remove(*kind)) else {
            return Ok(removed);
        };
        if leftover == StaleMountKind::Engine {
            ensure_engine_is_dead(resolved)?;
        }
        mountinfo::lazy_unmount_if_topmost(resolved, mount).map_err(|error| {
            cleanup_failure(
                dir,
                format!("failed to unmount {} ({error})", leftover.description()),
            )
        })?;
        removed.push(format!(
            "removed {} from {}",
            leftover.description(),
            dir.display()
        ));
    }
    Err(cleanup_failure(
        dir,
        format!("it has more than {STALE_MOUNTS} stale mounts"),
    ))
}

/// Returns true if a read-only cover (a read-only bind mount of the directory over itself) is
/// mounted on `dir`.
pub fn has_protective_read_only_mount(dir: &Path) -> bool {
    mountinfo::canonicalize_mount_point(dir)
        .is_ok_and(|dir| matches!(find_protective_read_only_mount_id(&dir), Ok(Some(_))))
}

/// Returns true if the topmost mount on `dir` is the file system of an engine, whether or not that
/// engine is alive. No request is sent to it.
pub fn has_engine_mount(dir: &Path) -> bool {
    mountinfo::fuse_device_mounted_on(dir).is_some()
}

/// Returns true if the topmost mount on `dir` is the file system of an engine that has died, or
/// whose connection has been aborted.
pub fn has_dead_engine_mount(dir: &Path) -> bool {
    has_engine_mount(dir)
        && ResolvedDir::resolve(dir).is_ok_and(|dir| ensure_engine_is_dead(&dir).is_ok())
}

/// Returns the ID of the topmost mount on `dir` if it is a read-only bind mount of `dir` over
/// itself.
pub(super) fn find_protective_read_only_mount_id(dir: &Path) -> Result<Option<u64>, Failure> {
    Ok(find_topmost_stale_mount(dir)?
        .and_then(|(leftover, mount)| (leftover == StaleMountKind::Cover).then_some(mount)))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StaleMountKind {
    Engine,
    Marker,
    Cover,
    Scratch,
}

impl StaleMountKind {
    fn description(self) -> &'static str {
        match self {
            StaleMountKind::Engine => "the stale mount of a killed replication engine",
            StaleMountKind::Marker => "the marker mount of a killed replication engine",
            StaleMountKind::Cover => "the read-only mount",
            StaleMountKind::Scratch => "the scratch layer for package scripts",
        }
    }
}

/// Returns the kind and ID of the topmost mount on `dir`, or `None` if it is not ours.
fn find_topmost_stale_mount(dir: &Path) -> Result<Option<(StaleMountKind, u64)>, Failure> {
    let mounts = mountinfo::list_mounts_or_fail()?;
    let stack = mountinfo::mounts_stacked_on(&mounts, dir)
        .map_err(|error| cleanup_failure(dir, error.to_string()))?;
    let Some(top) = stack.last() else {
        return Ok(None);
    };
    if top.is_marker() {
        return Ok(Some((StaleMountKind::Marker, top.id)));
    }
    if top.fs_type == FUSE_FS_TYPE {
        return Ok(Some((StaleMountKind::Engine, top.id)));
    }
    if scratch::is_scratch_layer(top) {
        return Ok(Some((StaleMountKind::Scratch, top.id)));
    }
    Ok(mountinfo::find_covered_mount(&mounts, top, dir).map(|_| (StaleMountKind::Cover, top.id)))
}

/// Fails if the engine behind the FUSE mount on `dir` is still alive. The probe runs in its own
/// thread, because a stopped engine never replies and the request cannot be cancelled.
fn ensure_engine_is_dead(resolved: &ResolvedDir) -> Result<(), Failure> {
    let (sender, receiver) = mpsc::channel();
    let dir = resolved.path();
    let root = resolved
        .open_for_mount()
        .map_err(|error| cleanup_failure(dir, error.to_string()))?;
    std::thread::Builder::new()
        .name("stale-probe".to_owned())
        .spawn(move || {
            // Bypass the kernel's cached attributes, which may still be valid after the engine has
            // died.
            let result = statx(
                root,
                "",
                AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC,
                StatxFlags::BASIC_STATS,
            );
            let _ = sender.send(result.map(drop));
        })
        .map_err(|error| cleanup_failure(dir, error.to_string()))?;
    let operation = format!("cannot use {}", dir.display());
    match receiver.recv_timeout(STALE_PROBE) {
        Ok(Err(rustix::io::Errno::NOTCONN | rustix::io::Errno::CONNABORTED)) => Ok(()),
        Ok(_) => Err(Failure::new(
            FailureKind::Refused,
            operation,
            "another replication engine has it mounted and is running",
            "see `understudy status`, and stop that engine first",
        )),
        Err(_) => Err(Failure::new(
            FailureKind::Refused,
            operation,
            format!(
                "another replication engine has it mounted and did not respond within {} s",
                STALE_PROBE.as_secs()
            ),
            "terminate that engine's process (with `kill -9` if it is suspended), then try again",
        )),
    }
}

fn cleanup_failure(dir: &Path, reason: impl Into<String>) -> Failure {
    let operation = format!("cannot remove stale mounts from {}", dir.display());
    Failure::new(
        FailureKind::Failed,
        operation,
        reason,
        format!("unmount it manually: umount -l {}", dir.display()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::mount::guard::ReadOnlyCover;
    use crate::os::sys::{
        mount_unresponsive_fuse_file_system as fuse, run_in_private_mount_namespace,
    };
    use rustix::mount::{MountFlags, mount, mount_bind};
    use std::fs;

    fn resolve(dir: &Path) -> ResolvedDir {
        ResolvedDir::resolve(dir).unwrap()
    }

    /// Regression test: only the configured paths were compared.
    #[test]
    fn overlap_through_a_bind_mount_or_symlink_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        run_in_private_mount_namespace(|| {
            let path = |name: &str| temp.path().join(name);
            for name in ["data/sub", "data2", "same", "nested", "sibling"] {
                fs::create_dir_all(path(name)).unwrap();
            }
            mount_bind(path("data"), path("same")).unwrap();
            mount_bind(path("data/sub"), path("nested")).unwrap();
            mount_bind(path("data2"), path("sibling")).unwrap();
            std::os::unix::fs::symlink("data/sub", path("link")).unwrap();
            let check = |one: &str, other: &str| {
                ensure_no_overlap(&[path(one).as_path(), path(other).as_path()])
            };
            for name in ["same", "nested", "link"] {
                assert_eq!(check("data", name).unwrap_err().kind, FailureKind::Refused);
                assert_eq!(check(name, "data").unwrap_err().kind, FailureKind::Refused);
            }
            check("data", "data2").unwrap();
            check("data", "sibling").unwrap();
        });
    }

    #[test]
    fn mount_table_watch_reports_each_change_once() {
        let temp = tempfile::tempdir().unwrap();
        run_in_private_mount_namespace(|| {
            let _ = ReadOnlyCover::attach(&resolve(temp.path())).unwrap();
            let watch = mountinfo::MountTableWatch::open().unwrap();
            assert!(!watch.has_changed());
            remove_stale_mounts(temp.path()).unwrap();
            assert!(watch.has_changed());
            assert!(!watch.has_changed());
        });
    }

    /// Regression test: a reader that used the directory's path entered the engine's file system
    /// and kept it busy.
    #[test]
    fn detached_view_never_enters_the_mount_of_an_engine() {
        let temp = tempfile::tempdir().unwrap();
        run_in_private_mount_namespace(|| {
            fs::write(temp.path().join("data"), "backing").unwrap();
            let view = private::DetachedView::open(temp.path()).unwrap();
            let engine = fuse(temp.path());
            assert_eq!(fs::read(view.path().join("data")).unwrap(), b"backing");
            let err = private::DetachedView::open(temp.path()).unwrap_err();
            assert_eq!(err.kind(), std::io::ErrorKind::ResourceBusy);
            drop(engine);
            remove_stale_mounts(temp.path()).unwrap();
        });
    }

    #[test]
    fn cleanup_without_mounts_does_nothing() {
        let temp = tempfile::tempdir().unwrap();
        assert!(remove_stale_mounts(temp.path()).unwrap().is_empty());
        assert!(
            remove_stale_mounts(&temp.path().join("none"))
                .unwrap()
                .is_empty()
        );
    }

    #[test]
    fn stacked_dead_fuse_and_read_only_mounts_are_removed() {
        let temp = tempfile::tempdir().unwrap();
        run_in_private_mount_namespace(|| {
            fs::write(temp.path().join("data"), "").unwrap();
            let _ = ReadOnlyCover::attach(&resolve(temp.path())).unwrap();
            let _ = ReadOnlyCover::attach(&resolve(temp.path())).unwrap();
            drop(fuse(temp.path()));
            let removed = remove_stale_mounts(temp.path()).unwrap();
            assert_eq!(removed.len(), 3, "{removed:?}");
            assert!(
                removed[0].contains("stale mount of a killed"),
                "{removed:?}"
            );
            fs::write(temp.path().join("data"), "again").unwrap();
        });
    }

    #[test]
    fn removing_read_only_mount_leaves_underlying_mount() {
        let temp = tempfile::tempdir().unwrap();
        run_in_private_mount_namespace(|| {
            mount("none", temp.path(), "tmpfs", MountFlags::empty(), None).unwrap();
            fs::write(temp.path().join("data"), "").unwrap();
            let _ = ReadOnlyCover::attach(&resolve(temp.path())).unwrap();
            assert_eq!(remove_stale_mounts(temp.path()).unwrap().len(), 1);
            fs::write(temp.path().join("data"), "again").unwrap();
        });
    }

    #[test]
    fn mount_of_stopped_engine_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        run_in_private_mount_namespace(|| {
            let engine = fuse(temp.path());
            let failure = remove_stale_mounts(temp.path()).unwrap_err();
            assert_eq!(failure.kind, FailureKind::Refused);
            assert!(failure.reason.contains("did not respond"), "{failure}");
            drop(engine);
            assert_eq!(remove_stale_mounts(temp.path()).unwrap().len(), 1);
        });
    }

    #[test]
    fn foreign_mounts_are_not_removed() {
        let temp = tempfile::tempdir().unwrap();
        run_in_private_mount_namespace(|| {
            let other = temp.path().join("other");
            let dir = temp.path().join("dir");
            fs::create_dir(&other).unwrap();
            fs::create_dir(&dir).unwrap();
            mount_bind(&other, &dir).unwrap();
            rustix::mount::mount_remount(&dir, MountFlags::BIND | MountFlags::RDONLY, "").unwrap();
            assert!(
                remove_stale_mounts(&dir).unwrap().is_empty(),
                "a read-only bind mount of another directory must stay"
            );
            mount("none", &dir, "tmpfs", MountFlags::RDONLY, None).unwrap();
            assert!(
                remove_stale_mounts(&dir).unwrap().is_empty(),
                "a read-only file system must stay"
            );
        });
    }
}
