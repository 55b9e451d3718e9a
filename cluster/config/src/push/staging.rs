//! Builds a new configuration directory from received files and this node's local files.
//!
//! A local file is one that a push never transfers. It is hard-linked, which preserves its owner,
//! mode and content. All directories are private until their content is complete.

use super::private_key::contains_private_key;
use super::{
    FileImage, PushError, file_refused_error, io_error, is_settings_file, read_limited, stat,
};
use crate::access::{Accounts, LocalAccess, STICKY, create_private_dir, restrict_settings_mode};
use crate::limits;
use crate::load::{CLUSTER_FILE, MODULES_DIR, is_local_file_name};
use crate::lookup::none_if_missing;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// A configuration directory under construction. Relative paths refer to both directories.
pub(super) struct Staging<'a> {
    current: &'a Path,
    next: &'a Path,
    /// The directories that have been created, with their final access.
    directories: BTreeMap<PathBuf, LocalAccess>,
    accounts: Accounts,
}

impl<'a> Staging<'a> {
    /// Creates `next` with the received files and the local files in `modules/` of `current`.
    pub(super) fn create(
        current: &'a Path,
        next: &'a Path,
        images: &[FileImage],
        keys: &[FileImage],
    ) -> Result<Staging<'a>, PushError> {
        let mut staging = Staging {
            current,
            next,
            directories: BTreeMap::new(),
            accounts: Accounts::default(),
        };
        // The received files come first, so that none is written through a local symbolic link.
        for image in images {
            staging.add_received_file(image)?;
        }
        for key in keys {
            let path = next.join(&key.path);
            write_file(&path, &key.bytes, LocalAccess::from_mode(0o600))?;
            // The console's key is in PEM format, unlike the others.
            if key.path != crate::load::CONSOLE_AUTHORITY_FILE {
                fsrepl_net::wire::KeyRing::load(&path)
                    .map_err(|reason| file_refused_error(&key.path, reason.to_string()))?;
            }
        }
        let modules = Path::new(MODULES_DIR);
        let access = read_access(&current.join(modules))?;
        staging.add_directory(modules, access.unwrap_or(LocalAccess::from_mode(0o755)))?;
        if is_dir(&current.join(modules))? {
            staging.link_local_module_files()?;
        }
        // The configuration directory itself always has local files, such as the keys.
        staging.copy_directories(Path::new(""), Path::new(""))?;
        Ok(staging)
    }

    /// Links everything next to `cluster.toml` that was not received.
    pub(super) fn link_top_level_files(&mut self, keys: &[FileImage]) -> Result<(), PushError> {
        for name in list_dir_names(self.current)? {
            let is_received = name == CLUSTER_FILE
                || name == MODULES_DIR
                || keys.iter().any(|key| name == *key.path);
            if !is_received {
                self.link_tree(Path::new(&name), Path::new(&name), Selection::All)?;
            }
        }
        Ok(())
    }

    /// Gives the subdirectories their final access, and flushes all directories. Returns the access
    /// for the configuration directory itself, which is still private.
    pub(super) fn finish(self) -> Result<LocalAccess, PushError> {
        let mut top = LocalAccess::from_mode(0o700);
        for (relative, access) in self.directories.into_iter().rev() {
            let path = self.next.join(&relative);
            if relative.as_os_str().is_empty() {
                top = access;
                super::flush_dir(&path)?;
            } else {
                set_dir_access(&path, access)?;
            }
        }
        Ok(top)
    }

    fn add_received_file(&mut self, image: &FileImage) -> Result<(), PushError> {
        for (path, sent) in image.list_access().into_iter().rev() {
            if self.directories.contains_key(path) {
                continue;
            }
            let mut access = self.accounts.resolve(&sent);
            if let Some(existing) = read_access(&self.current.join(path))? {
                access = keep_existing_restriction(access, existing);
            }
            if is_settings_file(path) {
                // Version 0.1.0 sends and records such files as readable by all users.
                access.mode = restrict_settings_mode(access.mode);
            }
            if path == Path::new(&image.path) {
                write_file(&self.next.join(path), &image.bytes, access)?;
            } else {
                self.add_directory(path, access)?;
            }
        }
        Ok(())
    }

    /// Creates a directory, unless it has been added before.
    fn add_directory(&mut self, relative: &Path, access: LocalAccess) -> Result<(), PushError> {
        if !self.directories.contains_key(relative) {
            let path = self.next.join(relative);
            create_private_dir(&path).map_err(io_error("create", &path))?;
            self.directories.insert(relative.to_owned(), access);
        }
        Ok(())
    }

    /// Links the local files in `modules/`. Those of a removed module move to `.NAME.removed`, and
    /// return when the module does.
    fn link_local_module_files(&mut self) -> Result<(), PushError> {
        let modules = Path::new(MODULES_DIR);
        let names = list_dir_names(&self.current.join(modules))?;
        let exists = |name: &str| names.iter().any(|other| other == name);
        for name in &names {
            let (from, text) = (modules.join(name), name.to_string_lossy());
            let is_received = |name: &str| self.directories.contains_key(&modules.join(name));
            let returning = text
                .strip_prefix('.')
                .and_then(|rest| rest.strip_suffix(".removed"))
                .filter(|module| is_received(module) && !exists(module));
            let (to, selection) = if let Some(module) = returning {
                (modules.join(module), Selection::All)
            } else if text.starts_with('.') || !is_dir(&self.current.join(&from))? {
                (from.clone(), Selection::All)
            } else if is_received(&text) {
                (from.clone(), Selection::Local)
            } else {
                let mut saved = format!(".{text}.removed");
                if exists(&saved) {
                    saved += &format!("-{}", uuid::Uuid::new_v4());
                }
                (modules.join(saved), Selection::Local)
            };
            self.link_tree(&from, &to, selection)?;
        }
        Ok(())
    }

    fn link_tree(&mut self, from: &Path, to: &Path, selection: Selection) -> Result<(), PushError> {
        let source = self.current.join(from);
        let depth = from.components().count();
        if depth > limits::MAX_DEPTH + 3 {
            return Err(file_refused_error(
                source,
                "nested too deeply: move files that are not configuration elsewhere",
            ));
        }
        let metadata = fs::symlink_metadata(&source).map_err(io_error("stat", &source))?;
        // A module's directory may be a symbolic link.
        let is_module = selection == Selection::Local && depth == 2;
        if !metadata.is_dir() && !is_module {
            let is_local = selection == Selection::All
                || !metadata.is_file()
                || metadata.len() > limits::MAX_PUSH_FILE_BYTES
                || (!is_settings_file(from) && contains_private_key(&read_limited(&source)?));
            return if is_local {
                self.link_file(from, to)
            } else {
                Ok(())
            };
        }
        if selection == Selection::All {
            self.copy_directories(from, to)?;
        }
        for name in list_dir_names(&source)? {
            let selection = if is_local_file_name(&name) {
                Selection::All
            } else {
                selection
            };
            self.link_tree(&from.join(&name), &to.join(&name), selection)?;
        }
        Ok(())
    }

    fn link_file(&mut self, from: &Path, to: &Path) -> Result<(), PushError> {
        if let Some((from, to)) = from.parent().zip(to.parent()) {
            self.copy_directories(from, to)?;
        }
        let (source, target) = (self.current.join(from), self.next.join(to));
        match fs::hard_link(&source, &target) {
            Err(err) if err.kind() == io::ErrorKind::AlreadyExists => Err(file_refused_error(
                source,
                "a received file would overwrite this local file, which is a private key, a \
                 symbolic link or larger than 1 MiB: rename or remove one of the two",
            )),
            result => result.map_err(io_error("preserve the existing file", &source)),
        }
    }

    /// Creates `to` and its parents where they are missing, with the access to `from` and its own.
    fn copy_directories(&mut self, from: &Path, to: &Path) -> Result<(), PushError> {
        let pairs: Vec<_> = from.ancestors().zip(to.ancestors()).collect();
        for (from, to) in pairs.into_iter().rev() {
            let source = self.current.join(from);
            let access = LocalAccess::read(&source).map_err(io_error("stat", &source))?;
            self.add_directory(to, access)?;
            // A received directory must not expose the local files in it.
            if let Some(planned) = self.directories.get_mut(to) {
                *planned = planned.restrict_to_readers_of(access);
            }
        }
        Ok(())
    }
}

fn is_dir(path: &Path) -> Result<bool, PushError> {
    Ok(stat(path)?.is_some_and(|found| found.is_dir()))
}

fn read_access(path: &Path) -> Result<Option<LocalAccess>, PushError> {
    none_if_missing(LocalAccess::read(path)).map_err(io_error("stat", path))
}

/// Returns the access for a `received` file or directory that replaces an `existing` one.
fn keep_existing_restriction(received: LocalAccess, existing: LocalAccess) -> LocalAccess {
    // Permission to execute a readable file does not count as wider access.
    let mode = received.mode & (STICKY | 0o700 | existing.mode | (existing.mode & 0o044) >> 2);
    let is_unrestricted = mode == received.mode;
    let mode = mode | existing.mode & STICKY;
    if is_unrestricted {
        LocalAccess { mode, ..received }
    } else if received.mode & 0o004 != 0 {
        // The restriction stays together with the owner and group to which it refers.
        LocalAccess { mode, ..existing }
    } else {
        // The sender may not let the existing owner or group read the new content.
        let gid = received.gid.filter(|_| received.gid == existing.gid);
        let uid = received.uid;
        LocalAccess { mode, uid, gid }
    }
}

/// The files of a tree that are linked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Selection {
    All,
    /// Only those that a push never transfers.
    Local,
}

/// Sets the owner and mode of a directory, and flushes it.
pub(super) fn set_dir_access(path: &Path, access: LocalAccess) -> Result<(), PushError> {
    File::open(path)
        .and_then(|directory| access.apply(&directory).and_then(|()| directory.sync_all()))
        .map_err(io_error("set the mode of", path))
}

fn write_file(path: &Path, bytes: &[u8], access: LocalAccess) -> Result<(), PushError> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .map_err(io_error("create", path))?;
    access
        .apply(&file)
        .map_err(io_error("set the mode of", path))?;
    file.write_all(bytes)
        .and_then(|()| file.sync_all())
        .map_err(io_error("write", path))
}

pub(super) fn list_dir_names(directory: &Path) -> Result<Vec<OsString>, PushError> {
    let entries = fs::read_dir(directory).map_err(io_error("read", directory))?;
    entries
        .map(|entry| {
            entry
                .map(|entry| entry.file_name())
                .map_err(io_error("read", directory))
        })
        .collect()
}
