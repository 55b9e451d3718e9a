//! The operator's commands for conflict copies (`understudy conflicts`). They work both through an
//! engine and on a directory without one.

use super::api::{
    ConflictCopies, ConflictCopyInfo, DataAtRisk, ExportResponse, ImageCopyInfo, LargeFilesInfo,
    MergeResponses, PendingCopy, RemoveResponse, Request, SCHEMA, encode_response,
};
use crate::apply::META_DIR;
use crate::engine::options::DirectoryOptions;
use crate::engine::records::consistency;
use crate::identity::{IdentityStore, Location};
use crate::limits::{IMAGE_COPY_MIN_FREE, LARGE_FILE_COUNT, MAX_REPORTED_CONFLICT_COPIES};
use crate::objects::credentials;
use crate::os::free_space::measure_free_bytes;
use crate::os::resolved_dir::open_configured_dir;
use crate::preserve::conflict_copy::{self, ExportTarget, Manifest, MoveStage, SET_ASIDE_PREFIX};
use crate::preserve::copy;
use crate::preserve::points;
use fsrepl_types::identity::Identity;
use fsrepl_types::report::{Failure, FailureKind, hint_for_io_error};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use serde_json::Value;
use std::collections::BTreeSet;
use std::ffi::CString;
use std::io;
use std::path::{Path, PathBuf};

const DIRECTORY_FLAGS: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

pub(crate) fn access_failure(err: &io::Error) -> Failure {
    Failure::from_io(
        "cannot access the conflict copies",
        err,
        "make sure that the replicated directory's disk is mounted and writable, and run the \
         command as root",
    )
}

/// Returns the conflict copies of a replica, with their paths.
pub(crate) fn list_copies(meta_dir: &OwnedFd, dir: &Path) -> Vec<ConflictCopyInfo> {
    let copies = conflict_copy::list_copies_for_display(meta_dir).unwrap_or_else(|err| {
        tracing::warn!(%err, "failed to list the conflict copies");
        Vec::new()
    });
    let copies_dir = dir.join(META_DIR).join("conflicts");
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
        after_power_cut: tree.after_power_cut,
        after_split_brain: tree.after_split_brain,
        ..ConflictCopyInfo::default()
    };
    let describe = |manifest: Manifest| {
        let image_size = manifest.image_size;
        let large_files = manifest.large_files;
        let (bytes, exact) = conflict_copy::measure_large_files(meta_dir.as_fd(), &manifest);
        let mut info = to_status(manifest);
        if let Some(count) = large_files {
            info.large_files = Some(LargeFilesInfo {
                count: count as u64,
                exact: exact as u64,
            });
            info.bytes = info.bytes.saturating_add(bytes);
            info.whole &= exact == count;
            // The tree alone lacks these files.
            info.path.pop();
        }
        if let Some(size) = image_size {
            let blocks = conflict_copy::open_saved_blocks(meta_dir.as_fd(), &info.id);
            let (exact, bytes) =
                blocks.map_or((false, 0), |blocks| (blocks.is_exact, blocks.bytes));
            info.image = Some(ImageCopyInfo { size, exact });
            info.bytes = info.bytes.saturating_add(bytes);
            info.whole &= exact;
            info.path.pop();
        }
        info
    };
    copies.into_iter().map(describe).collect()
}

/// Returns a summary of the newest conflict copies, for reporting to the other node.
pub fn summarize_newest_copies(mut copies: Vec<ConflictCopyInfo>) -> Vec<ConflictCopyInfo> {
    copies.sort_by(|first, second| first.time.cmp(&second.time));
    // A copy has one entry per replicated directory, and is reported with all of them.
    let mut newest_ids = BTreeSet::new();
    // Later copies must not displace those that are critical.
    let critical = copies.iter().rev().filter(|part| part.after_split_brain);
    for part in critical.chain(copies.iter().rev()) {
        if newest_ids.len() < MAX_REPORTED_CONFLICT_COPIES {
            newest_ids.insert(part.id.clone());
        }
    }
    copies.retain(|part| newest_ids.contains(&part.id));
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
        "list the conflict copies with `understudy conflicts`",
    )
}

fn unfinished_move_failure(id: &str) -> Failure {
    Failure::new(
        FailureKind::Refused,
        format!("cannot remove conflict copy {id}"),
        "this node's old files are still being moved into it",
        "the move resumes when the primary connects to this node, so start the primary and try \
         again",
    )
}

/// A replicated directory, which may hold a part of a conflict copy.
pub(crate) struct CopyLocation<'a> {
    pub(crate) options: &'a DirectoryOptions,
    /// `None` if the directory is not a replica, for example because its disk is not mounted.
    pub(crate) meta_dir: Option<&'a OwnedFd>,
}

/// The part of a conflict copy that one replicated directory holds.
struct CopyPart<'a> {
    name: &'a str,
    meta_dir: &'a OwnedFd,
    info: ConflictCopyInfo,
}

impl CopyPart<'_> {
    fn is_complete_copy_of_directory(&self) -> bool {
        self.info.whole && self.info.moving != Some(MoveStage::Names)
    }

    /// Returns the name of the subdirectory to which this part is exported. The configuration does
    /// not guarantee that a directory's name is a valid file name.
    fn subdirectory_name(&self) -> String {
        match self.name {
            "" | "." | ".." => format!("_{}", self.name),
            name => name.replace('/', "_"),
        }
    }
}

/// Returns the parts of the conflict copy `id`, or fails if there are none. An unreadable directory
/// is skipped, so that a failed disk does not block access to the other parts.
fn find_conflict_copy_parts<'a>(
    locations: &[CopyLocation<'a>],
    verb: &str,
    id: &str,
) -> Result<Vec<CopyPart<'a>>, Failure> {
    let find_part = |location: &CopyLocation<'a>| {
        let (options, meta_dir) = (location.options, location.meta_dir?);
        let copies = list_copies(meta_dir, &options.path);
        Some(CopyPart {
            name: &options.name,
            meta_dir,
            info: copies.into_iter().find(|copy| copy.id == id)?,
        })
    };
    let parts: Vec<_> = locations.iter().filter_map(find_part).collect();
    if parts.is_empty() {
        return Err(copy_not_found_failure(verb, id));
    }
    Ok(parts)
}

/// Removes a conflict copy permanently from all directories. Nothing is removed while files are
/// being moved into any part.
pub(crate) fn remove_copy(
    locations: &[CopyLocation<'_>],
    id: &str,
) -> Result<RemoveResponse, Failure> {
    let parts = find_conflict_copy_parts(locations, "remove", id)?;
    if parts
        .iter()
        .any(|part| part.info.moving.is_some_and(MoveStage::is_moving_files))
    {
        return Err(unfinished_move_failure(id));
    }
    for part in &parts {
        remove_part(part.meta_dir, id)?;
    }
    Ok(RemoveResponse {
        schema: SCHEMA,
        files: parts.iter().map(|part| part.info.files).sum(),
        bytes: parts.iter().map(|part| part.info.bytes).sum(),
        directory_names: parts
            .iter()
            .filter(|_| locations.len() > 1)
            .map(|part| part.name.to_owned())
            .collect(),
    })
}

fn remove_part(meta_dir: &OwnedFd, id: &str) -> Result<(), Failure> {
    match conflict_copy::remove_copy(meta_dir, id) {
        Ok(true) => {
            tracing::info!(id, "removed a conflict copy on request");
            Ok(())
        }
        Ok(false) => Err(copy_not_found_failure("remove", id)),
        Err(err) if err.kind() == io::ErrorKind::ResourceBusy => Err(unfinished_move_failure(id)),
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            let hint = "start the module, or make its directories writable with `understudy \
                 unguard`, then try again; if the module has been removed, `understudy release \
                 MODULE --accept conflicts` deletes all its copies";
            Err(Failure::new(
                FailureKind::Refused,
                format!("cannot remove conflict copy {id}"),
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
    let identity = open_configured_dir(dir).ok().and_then(|root| {
        let location = Location::read("", dir.to_owned(), root.into()).ok()?;
        IdentityStore::open(vec![location]).ok()?.1
    });
    let identity = identity.as_ref();
    Ok(ConflictCopies {
        schema: SCHEMA,
        conflict_copies: list_copies(&meta_dir, dir),
        snapshot: identity
            .and_then(|identity| consistency::read_snapshot_status(&meta_dir, identity, None)),
        crash_consistent: identity
            .is_some_and(|identity| consistency::is_crash_consistent(&meta_dir, identity)),
        last_sync: identity.and_then(|identity| identity.last_sync.clone()),
        directory_names: Vec::new(),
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

/// Lists the conflict copies in all `directories` while no engine is running. An unreadable
/// directory counts as empty, so that a failed disk does not hide the copies on the others.
pub fn list_readable_copies_offline(directories: &[DirectoryOptions]) -> ConflictCopies {
    let listings = directories.iter().map(|directory| {
        let listing = list_copies_offline(&directory.path);
        (directory.name.clone(), listing.unwrap_or_default())
    });
    ConflictCopies::merge_if_several(listings.collect())
}

/// Walks the replicated directory `dir` and summarises its content. Returns `None` if it cannot be
/// read, which must not prevent the operator from waiving the conflict copy: a failing disk is one
/// reason to do so.
pub(crate) fn measure_data_at_risk(dir: &Path) -> Option<DataAtRisk> {
    credentials::switch_to_root();
    let (total, newest_files) = open_configured_dir(dir)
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

/// Returns true if a directory on which no engine is running holds a conflict copy, or metadata
/// that was set aside and may contain one.
///
/// # Errors
/// The conflict copies cannot be listed. Unlike [`list_copies_offline`], this does not report that
/// as "none".
pub fn has_conflict_copy(dir: &Path) -> Result<bool, Failure> {
    let Some(meta_dir) = open_meta_dir(dir)? else {
        return Ok(false);
    };
    let copies = conflict_copy::list_copies(&meta_dir).map_err(|err| access_failure(&err))?;
    let names = copy::list_names(meta_dir.as_fd()).map_err(|err| access_failure(&err.into()))?;
    let is_set_aside = |name: &CString| name.as_bytes().starts_with(SET_ASIDE_PREFIX.as_bytes());
    Ok(!copies.is_empty() || names.iter().any(is_set_aside))
}

/// Runs `operation` on directories on which no engine is running.
/// `meta_dirs` has an entry for each.
fn with_conflict_copy_dirs_offline<T>(
    directories: &[DirectoryOptions],
    meta_dirs: Vec<Option<OwnedFd>>,
    operation: impl FnOnce(&[CopyLocation<'_>]) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let locations: Vec<_> = directories
        .iter()
        .zip(&meta_dirs)
        .map(|(options, meta_dir)| CopyLocation {
            options,
            meta_dir: meta_dir.as_ref(),
        })
        .collect();
    operation(&locations)
}

/// Applies `read` to each directory. The default value stands in for an unreadable one, so that a
/// failed disk does not block access to the conflict copies on the others.
///
/// # Errors
/// No directory is readable.
fn read_available_directories<'a, T: Default>(
    directories: impl Iterator<Item = &'a DirectoryOptions>,
    read: impl Fn(&Path) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let mut results = Vec::new();
    for directory in directories {
        let result = read(&directory.path);
        if let Err(failure) = &result {
            let path = directory.path.display();
            tracing::warn!(%failure, %path, "cannot read the conflict copies of a directory");
        }
        results.push(result);
    }
    if results.iter().all(Result::is_err) {
        return results.into_iter().collect();
    }
    Ok(results.into_iter().map(Result::unwrap_or_default).collect())
}

/// Handles a request to list, remove or export the conflict copies of directories on which no
/// engine is running. `selected` holds the indexes of the directories to list; a copy is always
/// removed or exported as a whole.
///
/// # Errors
/// No copy has that ID, or it cannot be removed or copied. Any other request fails with
/// `Unreachable`.
pub fn handle_offline_request(
    directories: &[DirectoryOptions],
    selected: &[usize],
    request: &Request,
) -> Result<Value, Failure> {
    match request {
        Request::ListConflictCopies {} => {
            let listed = || selected.iter().map(|&index| &directories[index]);
            let lists = read_available_directories(listed(), list_copies_offline)?;
            let names = listed().map(|directory| directory.name.clone());
            encode_response(ConflictCopies::merge_if_several(names.zip(lists).collect()))
        }
        Request::RemoveConflictCopy { id } => {
            // Every directory must be readable, because a part would otherwise be left behind.
            let meta_dirs = directories
                .iter()
                .map(|directory| open_meta_dir(&directory.path))
                .collect::<Result<Vec<_>, _>>()?;
            with_conflict_copy_dirs_offline(directories, meta_dirs, |locations| {
                encode_response(remove_copy(locations, id)?)
            })
        }
        Request::ExportConflictCopy { id, to } => {
            let meta_dirs = read_available_directories(directories.iter(), open_meta_dir)?;
            with_conflict_copy_dirs_offline(directories, meta_dirs, |locations| {
                encode_response(export_copy(locations, id, to)?)
            })
        }
        Request::ListPoints {} => {
            let mut meta_dirs = Vec::new();
            for directory in directories {
                meta_dirs.extend(open_meta_dir(&directory.path)?);
            }
            let list = match meta_dirs.len() == directories.len() {
                true => points::list_stored_points(&meta_dirs),
                false => Ok(points::PointList::default()),
            };
            let fail = |err| Failure::from_io("cannot list the recovery points", &err, "");
            encode_response(list.map_err(fail)?)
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
    match open_configured_dir(dir).and_then(crate::identity::open_meta_dir) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(err) if err.kind() == io::ErrorKind::InvalidData => Err(Failure::new(
            FailureKind::Refused,
            format!("cannot access the conflict copies in {}", dir.display()),
            err.to_string(),
            "see \"Local users\" in the manual's chapter on security",
        )),
        other => other.map(Some).map_err(|err| access_failure(&err)),
    }
}

/// Copies a conflict copy to a directory where an application can use it. If the replica has
/// several directories, each part goes to a subdirectory with that directory's name. If the export
/// fails, the partial result is removed.
pub(crate) fn export_copy(
    locations: &[CopyLocation<'_>],
    id: &str,
    to: &Path,
) -> Result<ExportResponse, Failure> {
    let refused = |err: String| {
        let hint = "specify a directory that is empty or does not exist, outside the replicated \
                    directory and without symbolic links";
        Failure::new(
            FailureKind::Refused,
            format!("cannot export conflict copy {id} to {}", to.display()),
            err,
            hint,
        )
    };
    let is_replicated = |location: &CopyLocation<'_>| to.starts_with(&location.options.path);
    if !to.is_absolute() || locations.iter().any(is_replicated) {
        return Err(refused(
            "the path must be absolute and outside the replicated directory".into(),
        ));
    }
    credentials::switch_to_root();
    let mut parts = find_conflict_copy_parts(locations, "copy", id)?;
    let has_several = locations.len() > 1;
    let target = ExportTarget::claim(to).map_err(|err| refused(err.to_string()))?;
    if let Some(missing) = find_export_shortfall(&parts, target.dir()) {
        target.release().map_err(|err| refused(err.to_string()))?;
        let reason = format!(
            "it would fill the replica's file system, which lacks {} MiB",
            missing.div_ceil(1 << 20)
        );
        return Err(Failure {
            hint: "export to another file system, or free some space".into(),
            ..refused(reason)
        });
    }
    let exported = export_parts(&mut parts, target.dir(), has_several).and_then(|mixed| {
        // A single part has given the target the attributes of the replicated directory.
        if has_several {
            target.release()?;
        }
        Ok(mixed)
    });
    let (mixed_images, mixed_files) = exported.map_err(|err| {
        let reason = match target.discard() {
            Ok(()) => err.to_string(),
            Err(cause) => format!("{err}; the incomplete export could not be removed: {cause}"),
        };
        let hint = "choose a writable directory on a file system with owners, hard links, ACLs \
                    and extended attributes";
        Failure {
            hint: hint_for_io_error(&err.errno.into(), hint).into(),
            ..refused(reason)
        }
    })?;
    let mut response = ExportResponse {
        schema: SCHEMA,
        exported: id.to_owned(),
        to: to.to_owned(),
        whole: parts.len() == locations.len()
            && parts.iter().all(CopyPart::is_complete_copy_of_directory),
        files: parts.iter().map(|part| part.info.files).sum(),
        bytes: parts.iter().map(|part| part.info.bytes).sum(),
        paths: Vec::new(),
        partial_directories: Vec::new(),
        missing_directories: Vec::new(),
        mixed_images: mixed_images.iter().map(|path| to.join(path)).collect(),
        mixed_files: mixed_files
            .iter()
            .take(LARGE_FILE_COUNT)
            .map(|path| crate::preserve::sanitize_path(path))
            .collect(),
    };
    for location in locations.iter().filter(|_| has_several) {
        let name = &location.options.name;
        let Some(part) = parts.iter().find(|part| part.name == name.as_str()) else {
            response.missing_directories.push(name.clone());
            continue;
        };
        response.paths.push(to.join(part.subdirectory_name()));
        if !part.is_complete_copy_of_directory() {
            response.partial_directories.push(name.clone());
        }
    }
    Ok(response)
}

/// Returns the bytes that are missing for an export to a file system of the replica. Filling that
/// would interrupt replication, and make the copies of large files inexact.
///
/// Returns `None` if the space cannot be measured, so that a damaged copy can still be exported.
fn find_export_shortfall(parts: &[CopyPart<'_>], to: BorrowedFd<'_>) -> Option<u64> {
    let device = rustix::fs::fstat(to).ok()?.st_dev;
    let (mut needed, mut is_shared) = (IMAGE_COPY_MIN_FREE, false);
    for part in parts {
        is_shared |= rustix::fs::fstat(part.meta_dir).ok()?.st_dev == device;
        let live = conflict_copy::measure_live_files(part.meta_dir, &part.info.id).ok()?;
        needed = needed.saturating_add(part.info.bytes).saturating_add(live);
    }
    let missing = needed.saturating_sub(measure_free_bytes(to).ok()?);
    (is_shared && missing > 0).then_some(missing)
}

/// Copies each part into the empty directory `to`, or into a new subdirectory of it. Returns the
/// relative paths of the mixed images and the mixed files, whose parts no longer count as whole.
fn export_parts(
    parts: &mut [CopyPart<'_>],
    to: BorrowedFd<'_>,
    needs_subdirectories: bool,
) -> Result<(Vec<PathBuf>, Vec<PathBuf>), copy::CopyError> {
    let (mut mixed_images, mut mixed_files) = (Vec::new(), Vec::new());
    for part in parts {
        let subdirectory = if needs_subdirectories {
            let name = part.subdirectory_name();
            rustix::fs::mkdirat(to, &name, Mode::RWXU)?;
            Some(rustix::fs::openat(
                to,
                &name,
                DIRECTORY_FLAGS,
                Mode::empty(),
            )?)
        } else {
            None
        };
        let target = subdirectory.as_ref().map_or(to, |dir| dir.as_fd());
        // The part is absent only if it was removed during the export.
        let exported = conflict_copy::export_copy(part.meta_dir, &part.info.id, target)?
            .ok_or(Errno::NOENT)?;
        part.info.whole &= !exported.has_mixed_image && exported.mixed_files.is_empty();
        let parent = PathBuf::from_iter(needs_subdirectories.then(|| part.subdirectory_name()));
        mixed_files.extend(exported.mixed_files.iter().map(|path| parent.join(path)));
        if exported.has_mixed_image {
            mixed_images.push(parent.join(conflict_copy::MIXED_IMAGE_FILE));
        }
    }
    Ok((mixed_images, mixed_files))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::fs;
    use std::path::PathBuf;

    const ID: &str = "20260102T030405Z-0a1b2c3d";

    /// The directories of a replica on which no engine is running.
    struct Replica {
        temp: tempfile::TempDir,
        directories: Vec<DirectoryOptions>,
    }

    impl Replica {
        fn new(names: &[&str]) -> Replica {
            let temp = tempfile::tempdir().unwrap();
            let directories = names
                .iter()
                .enumerate()
                .map(|(index, name)| DirectoryOptions {
                    name: (*name).to_owned(),
                    path: temp.path().join(index.to_string()),
                    exclude: Vec::new(),
                    volume: None,
                })
                .collect();
            Replica { temp, directories }
        }

        fn part_path(&self, index: usize) -> PathBuf {
            let meta_dir = self.directories[index].path.join(META_DIR);
            meta_dir.join("conflicts").join(ID)
        }

        /// Creates a part with one file, which contains `index`.
        fn create_part(&self, index: usize, whole: bool, moving: Option<MoveStage>) {
            let path = self.part_path(index);
            fs::create_dir_all(path.join("tree")).unwrap();
            fs::write(path.join("tree/file"), index.to_string()).unwrap();
            let manifest = json!({
                "schema": 1, "id": ID, "time": "", "reason": "", "generation": uuid::Uuid::nil(),
                "files": 1, "directories": 0, "bytes": 1, "renamed_in": [], "whole": whole,
                "moving": moving,
            });
            fs::write(path.join("manifest.json"), manifest.to_string()).unwrap();
        }

        fn export(&self, to: &str) -> Result<ExportResponse, Failure> {
            let (id, to) = (ID.to_owned(), self.temp.path().join(to));
            handle_offline_request(
                &self.directories,
                &[],
                &Request::ExportConflictCopy { id, to },
            )
            .map(|response| serde_json::from_value(response).unwrap())
        }

        fn remove(&self) -> Result<Value, Failure> {
            let request = Request::RemoveConflictCopy { id: ID.to_owned() };
            handle_offline_request(&self.directories, &[], &request)
        }

        fn read(&self, path: &str) -> String {
            fs::read_to_string(self.temp.path().join(path)).unwrap()
        }
    }

    #[test]
    fn export_copies_each_part_into_a_subdirectory() {
        let replica = Replica::new(&["data", "wal", ".."]);
        (0..3).for_each(|index| replica.create_part(index, true, None));
        let response = replica.export("old").unwrap();
        assert_eq!((response.whole, response.files), (true, 3));
        let contents = ["old/data/file", "old/wal/file", "old/_../file"];
        assert_eq!(contents.map(|path| replica.read(path)), ["0", "1", "2"]);
        // The target must be outside every replicated directory.
        assert_eq!(
            replica.export("1/old").unwrap_err().kind,
            FailureKind::Refused
        );
    }

    #[test]
    fn export_of_only_directory_has_no_subdirectory() {
        let replica = Replica::new(&["data"]);
        replica.create_part(0, true, None);
        let response = replica.export("old").unwrap();
        assert!(response.whole && response.paths.is_empty());
        assert_eq!(replica.read("old/file"), "0");
    }

    #[test]
    fn export_reports_missing_and_partially_copied_directories() {
        let replica = Replica::new(&["data", "wal"]);
        replica.create_part(0, true, None);
        let response = replica.export("first").unwrap();
        assert!(!response.whole);
        assert_eq!(response.missing_directories, ["wal"]);
        replica.create_part(1, false, None);
        let response = replica.export("second").unwrap();
        assert!(!response.whole && response.missing_directories.is_empty());
        assert_eq!(response.partial_directories, ["wal"]);
    }

    /// Regression test: one failed disk prevented the export of the parts on the others.
    #[test]
    fn unreadable_directory_prevents_removal_but_not_listing_or_export() {
        let replica = Replica::new(&["data", "wal"]);
        replica.create_part(0, true, None);
        // A file in place of the directory makes every access fail, as a failed disk does.
        fs::write(&replica.directories[1].path, "").unwrap();
        let list = |selected: &[usize]| {
            let request = Request::ListConflictCopies {};
            handle_offline_request(&replica.directories, selected, &request)
        };
        assert_eq!(list(&[0, 1]).unwrap()["conflict_copies"][0]["id"], ID);
        assert!(list(&[1]).is_err());
        let response = replica.export("old").unwrap();
        assert!(!response.whole);
        assert_eq!(response.missing_directories, ["wal"]);
        assert_eq!(replica.read("old/data/file"), "0");
        assert!(replica.remove().is_err() && replica.part_path(0).exists());
    }

    #[test]
    fn failed_export_removes_the_parts_already_copied() {
        let replica = Replica::new(&["data", "wal"]);
        (0..2).for_each(|index| replica.create_part(index, true, None));
        fs::remove_dir_all(replica.part_path(1).join("tree")).unwrap();
        assert!(replica.export("old").is_err());
        assert!(!replica.temp.path().join("old/data").exists());
    }

    #[test]
    fn remove_deletes_all_parts_unless_one_is_being_moved() {
        let replica = Replica::new(&["data", "wal"]);
        let existing = || [0, 1].map(|index| replica.part_path(index).exists());
        replica.create_part(0, true, None);
        replica.create_part(1, true, Some(MoveStage::Names));
        assert_eq!(replica.remove().unwrap_err().kind, FailureKind::Refused);
        assert_eq!(existing(), [true, true]);
        replica.create_part(1, true, None);
        let response = replica.remove().unwrap();
        assert_eq!(response["directory_names"], json!(["data", "wal"]));
        assert_eq!(existing(), [false, false]);
        assert!(replica.remove().is_err());
    }

    #[test]
    fn summary_limit_counts_copies_rather_than_parts() {
        let parts = (0..3 * (MAX_REPORTED_CONFLICT_COPIES + 1)).map(|index| ConflictCopyInfo {
            id: (index / 3).to_string(),
            time: format!("{index:04}"),
            after_split_brain: index < 3,
            ..ConflictCopyInfo::default()
        });
        let summary = summarize_newest_copies(parts.collect());
        assert_eq!(summary.len(), 3 * MAX_REPORTED_CONFLICT_COPIES);
        assert!(summary.iter().all(|part| part.id != "1"));
    }
}
