//! Installs a configuration in a directory that is a mount point, and therefore cannot be exchanged
//! with another.
//!
//! The new files are staged in `.next`. Renaming it to `.commit` is the commit point, after which
//! `modules/` is exchanged and the other files are renamed into place. Each of these steps can be
//! repeated, so [`finish_commit`] completes an installation after a crash.

use super::staging::{Staging, list_dir_names, set_dir_access};
use super::{
    FileImage, PushError, QuorumCheck, file_refused_error, flush_dir, io_error,
    remove_dir_if_exists, stat, validate_config,
};
use crate::access::create_private_dir;
use crate::load::MODULES_DIR;
use fsrepl::engine::mount::mountinfo::list_mounts;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs::{self, File};
use std::path::Path;

const NEXT: &str = ".next";
const COMMIT: &str = ".commit";
pub(super) const PREVIOUS: &str = ".previous";
/// An empty file that marks the new `modules/`, so that it is not exchanged twice.
const MARKER: &str = ".incoming";

/// Returns true if the canonical `path` is a mount point.
pub(super) fn is_mount_point(path: &Path) -> bool {
    list_mounts().is_ok_and(|mounts| mounts.iter().any(|mount| mount.mount_point == path))
}

/// Validates and installs the files. The replaced ones are kept in `.previous`.
pub(super) fn install(
    dir: &Path,
    images: &[FileImage],
    keys: &[FileImage],
    check: QuorumCheck,
) -> Result<(), PushError> {
    let next = dir.join(NEXT);
    remove_dir_if_exists(&next)?;
    stage_and_commit(dir, images, keys, check).inspect_err(|_| drop(fs::remove_dir_all(&next)))?;
    finish_commit(dir)
}

pub(super) fn stage_and_commit(
    dir: &Path,
    images: &[FileImage],
    keys: &[FileImage],
    check: QuorumCheck,
) -> Result<(), PushError> {
    let (next, previous) = (dir.join(NEXT), dir.join(PREVIOUS));
    let staging = Staging::create(dir, &next, images, keys)?;
    let marker = next.join(MODULES_DIR).join(MARKER);
    File::create(&marker).map_err(io_error("create", &marker))?;
    let access = staging.finish()?;
    validate_config(dir, &next, check)?;
    let names = list_dir_names(&next)?;
    if let Some(name) = names.iter().find(|name| is_mount_point(&dir.join(name))) {
        return Err(file_refused_error(
            dir.join(name),
            "a mount point cannot be replaced: mount only the configuration directory itself",
        ));
    }
    remove_dir_if_exists(&previous)?;
    create_private_dir(&previous).map_err(io_error("create", &previous))?;
    for name in &names {
        if stat(&dir.join(name))?.is_some_and(|found| found.is_file()) {
            let saved = previous.join(name);
            fs::hard_link(dir.join(name), &saved).map_err(io_error("create", &saved))?;
        }
    }
    flush_dir(&previous)?;
    let modules = dir.join(MODULES_DIR);
    if !modules.exists() {
        create_private_dir(&modules).map_err(io_error("create", &modules))?;
    }
    set_dir_access(dir, access)?;
    fs::rename(&next, dir.join(COMMIT)).map_err(io_error("rename", &next))?;
    flush_dir(dir)
}

/// Moves the files of a committed installation into place. Does nothing if there is none.
pub(super) fn finish_commit(dir: &Path) -> Result<(), PushError> {
    let commit = dir.join(COMMIT);
    if stat(&commit)?.is_none() {
        return Ok(());
    }
    let (staged, modules) = (commit.join(MODULES_DIR), dir.join(MODULES_DIR));
    if stat(&staged.join(MARKER))?.is_some()
        && let Err(err) = renameat_with(CWD, &staged, CWD, &modules, RenameFlags::EXCHANGE)
    {
        // Nothing has changed yet, and the file system may never support an exchange, so give up.
        let next = dir.join(NEXT);
        let _ = fs::rename(&commit, &next).and_then(|()| fs::remove_dir_all(&next));
        return Err(io_error("atomically replace", &modules)(err.into()));
    }
    flush_dir(dir)?;
    let marker = modules.join(MARKER);
    if stat(&marker)?.is_some() {
        fs::remove_file(&marker).map_err(io_error("remove", &marker))?;
        flush_dir(&modules)?;
    }
    let previous = dir.join(PREVIOUS);
    if !previous.exists() {
        create_private_dir(&previous).map_err(io_error("create", &previous))?;
    }
    for name in list_dir_names(&commit)? {
        let target = if name == MODULES_DIR { &previous } else { dir }.join(&name);
        fs::rename(commit.join(name), &target).map_err(io_error("replace", &target))?;
    }
    flush_dir(dir)?;
    fs::remove_dir(&commit).map_err(io_error("remove", &commit))
}
