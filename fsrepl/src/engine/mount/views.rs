//! Finds the containers that can write to a backing directory, or below the mount point of a
//! volume, although it is covered.
//!
//! A private mount namespace does not receive the covers, and whatever it writes is not replicated.
//! One that exists at the first start or at the end of `unguard` prevents that start. Any other is
//! only reported, because it must not prevent a takeover.

use super::guard::ReadOnlyCover;
use super::holders::{find_visible_paths, list_mount_namespaces};
use super::mountinfo::{self, Mount};
use super::nested::find_application_path;
use crate::apply::Exclude;
use crate::engine::options::{DirectoryOptions, EngineResult};
use crate::limits::MAX_LISTED_HOLDERS;
use crate::os::process::has_vanished;
use crate::os::resolved_dir::ResolvedDir;
use fsrepl_types::report::{Failure, FailureKind};
use std::cell::LazyCell;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Longer names are cut off, because the status is sent to the other nodes.
const MAX_NAME_BYTES: usize = 100;

/// Fails if another mount namespace could write to the application's path of `directory` although
/// it is covered. No engine may have mounted it.
pub fn ensure_no_writable_view(directory: &DirectoryOptions) -> EngineResult {
    let Some(path) = find_application_path(directory) else {
        return Ok(());
    };
    let to_failure = |err: io::Error| super::replication_failure(path, err);
    let dir = match resolve_existing_dir(path) {
        // The mount point of a volume is created later.
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(()),
        dir => dir.map_err(to_failure)?,
    };

    // Only a real mount shows to which namespaces it propagates.
    let cover = ReadOnlyCover::attach(&dir).map_err(to_failure)?;
    let views = list_writable_views(std::slice::from_ref(directory));
    cover.remove()?;
    let views = views.map_err(to_failure)?;
    if views.is_empty() {
        return Ok(());
    }

    let views = views.into_iter().take(MAX_LISTED_HOLDERS);
    let descriptions = Vec::from_iter(views.map(|(_, description)| description));
    Err(Failure::new(
        FailureKind::Refused,
        format!("cannot start replicating {}", dir.path().display()),
        format!(
            "a container or mount namespace could modify it without replication: {}",
            descriptions.join(", ")
        ),
        "stop that container, and start it again when the module is running",
    ))
}

fn resolve_existing_dir(path: &Path) -> io::Result<ResolvedDir> {
    let dir = ResolvedDir::resolve(path)?;
    dir.open_for_mount()?;
    Ok(dir)
}

/// Returns the other mount namespaces that have a writable mount of one of the covered
/// `directories`. Each result consists of the index of the directory, and a description with a
/// process and the path there.
///
/// Nodes that share a machine are each in a copy of the host's namespace, and can all reach each
/// other's directories. Such a node ignores the host and its other copies.
///
/// # Errors
/// A mount table cannot be read.
pub fn list_writable_views(directories: &[DirectoryOptions]) -> io::Result<Vec<(usize, String)>> {
    let mut processes = list_mount_namespaces().skip(1).peekable();
    if processes.peek().is_none() {
        return Ok(Vec::new());
    }

    let own = mountinfo::list_mounts()?;
    let own_root = find_root(&own);
    let covers = LazyCell::new(|| {
        let find = |(index, directory)| {
            let cover = find_cover(&own, directory)?;
            Some((index, cover, list_writable_paths(&own, cover, directory)))
        };
        Vec::from_iter(directories.iter().enumerate().filter_map(find))
    });
    let [of_init, of_thread] =
        ["1", "thread-self"].map(|process| fs::read_link(format!("/proc/{process}/ns/mnt")).ok());
    let mut views = Vec::new();
    for process in processes {
        let table = match mountinfo::read_mountinfo(&process.join("mountinfo")) {
            // An exiting process has no namespace any more, which the kernel reports as EINVAL.
            Err(err) if has_vanished(&err) || err.kind() == io::ErrorKind::InvalidInput => continue,
            table => table?,
        };
        let is_copy_of_host = find_root(&table) == own_root;
        if is_copy_of_host && of_thread != of_init {
            continue;
        }
        for (index, cover, own_paths) in covers.iter() {
            let paths = list_writable_paths(&table, cover, &directories[*index]);
            // If the directory is a bind mount, the host and every copy of it show the source too.
            let is_new = |path: &PathBuf| !is_copy_of_host || !own_paths.contains(path);
            if let Some(path) = paths.into_iter().find(is_new) {
                views.push((*index, describe_view(&process, &path)));
            }
        }
    }
    Ok(views)
}

/// Returns the paths at which the mount table `table` exposes replicated files below `cover`.
fn list_writable_paths(
    table: &[Mount],
    cover: &Mount,
    directory: &DirectoryOptions,
) -> Vec<PathBuf> {
    let exclude = LazyCell::new(|| Exclude::new(&directory.exclude).unwrap_or_default());
    let is_writable = |mount: &Mount| {
        mount.device == cover.device
            && !mount.read_only
            && !mount
                .root
                .strip_prefix(&cover.root)
                .is_ok_and(|path| exclude.is_content_excluded(path))
    };
    let mut paths = find_visible_paths(
        &(cover.device.clone(), cover.root.clone()),
        table,
        is_writable,
    );
    // The mount may be hidden by one on a parent.
    paths.retain(|path| mountinfo::find_containing_mount(table, path).is_some_and(is_writable));
    paths
}

/// Returns a cover of the application's path of `directory`, or `None` if it has none.
fn find_cover<'a>(table: &'a [Mount], directory: &DirectoryOptions) -> Option<&'a Mount> {
    let dir = mountinfo::canonicalize_mount_point(find_application_path(directory)?).ok()?;
    table
        .iter()
        .find(|mount| mountinfo::find_covered_mount(table, mount, &dir).is_some())
}

/// Returns the device of the root directory, and its path within that file system.
fn find_root(table: &[Mount]) -> Option<(&str, &Path)> {
    let mount = mountinfo::find_containing_mount(table, Path::new("/"))?;
    Some((&mount.device, &mount.root))
}

fn describe_view(process: &Path, path: &Path) -> String {
    let command = fs::read(process.join("comm")).unwrap_or_default();
    let pid = process.file_name().unwrap_or_default().display();
    // Any user can choose these names.
    let [command, path] = [command.trim_ascii_end(), path.as_os_str().as_bytes()]
        .map(|name| name[..name.len().min(MAX_NAME_BYTES)].escape_ascii());
    format!("{command} (pid {pid}) at {path}")
}
