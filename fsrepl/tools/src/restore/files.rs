//! The file operations of a restore.

use super::{RESERVED_NAMES, RESTORE_DIR};
use fsrepl::apply::Exclude;
use fsrepl::limits::RESTORE_MERGE_DEPTH;
use fsrepl::objects::trees::{remove_tree, walk_tree};
use fsrepl::os::sys::{fd_path, to_cstring};
use fsrepl::preserve::copy::{Attributes, copy_attributes, open_or_create_directory};
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, fremovexattr, mkdirat, openat, statat};
use rustix::io::Errno;
use std::ffi::{CString, OsStr};
use std::fs::{self, File, FileTimes};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::AtomicBool;

/// Returns a function that adds the failed operation and its object to an error.
pub(super) fn add_path_to_error(
    verb: &str,
    path: &Path,
) -> impl FnOnce(io::Error) -> io::Error + use<> {
    let operation = format!("failed to {verb} {}", path.display());
    move |err| io::Error::new(err.kind(), format!("{operation}: {err}"))
}

pub(super) fn open_subdirectory(parent: &File, name: &OsStr) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(parent, name, flags, Mode::empty())?.into())
}

/// Opens or creates the work area of `root`.
pub(super) fn create_work_area(root: &File) -> io::Result<File> {
    match mkdirat(root, RESTORE_DIR, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(err) => return Err(err.into()),
    }
    let work = open_work_area(root)?;
    // The copies must not inherit an ACL. An error means that there is none.
    let _ = fremovexattr(&work, "system.posix_acl_default");
    Ok(work)
}

/// Opens the work area of `root`, unless another user can access it.
pub(super) fn open_work_area(root: &File) -> io::Result<File> {
    let work = open_subdirectory(root, RESTORE_DIR.as_ref())?;
    let metadata = work.metadata()?;
    // Any user who can write to `root` could have prepared it.
    if metadata.uid() != rustix::process::geteuid().as_raw() || metadata.mode() & 0o077 != 0 {
        return Err(io::Error::other(
            "other users can access it; check its content, and give it to root with mode 0700",
        ));
    }
    Ok(work)
}

/// Opens the directory that contains `path`, without following symbolic links, and returns it with
/// the last component.
pub(super) fn open_parent<'a>(root: &File, path: &'a Path) -> io::Result<(File, &'a OsStr)> {
    let (parents, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
    let parent = parents
        .iter()
        .try_fold(root.try_clone()?, |dir, name| open_subdirectory(&dir, name))?;
    Ok((parent, name))
}

/// Creates the missing parents of `path` in `root`, with the attributes that they have in `model`.
pub(super) fn create_parents(root: &File, path: &Path, model: &File) -> io::Result<()> {
    let (mut dir, mut model) = (root.try_clone()?, model.try_clone()?);
    for name in path.parent().into_iter().flatten() {
        model = open_subdirectory(&model, name)?;
        dir = open_or_create_directory(dir, &to_cstring(name)?, &model)?.into();
    }
    Ok(())
}

/// Creates the empty directory `holder` with the attributes of `from`, unless it exists. A move of
/// the entries changes the times, so they cannot be saved again after an interruption.
pub(super) fn save_attributes_once(from: &File, holder: &Path) -> io::Result<()> {
    if holder.try_exists()? {
        return Ok(());
    }
    let temporary = holder.with_extension("new");
    fs::create_dir_all(&temporary)?;
    copy_attributes(from, File::open(&temporary)?)?;
    fs::rename(temporary, holder)
}

/// Moves files between the application's tree and a slot. Every move can be repeated.
///
/// Excluded files belong to one node, so they stay in place, and so do the directories that may
/// contain them. A rename into a slot would replicate the primary's versions over the secondary's.
pub(super) struct Mover<'a> {
    pub exclude: &'a Exclude,
    /// Whether a directory that stays in place passes its attributes to its counterpart. After an
    /// incomplete move, the counterpart has not received them, and must not pass its own back.
    pub copies_attributes: bool,
}

impl Mover<'_> {
    /// Moves the entries of the directory whose path in the application's tree is `path`.
    pub fn move_entries(&self, from: &File, to: &File, path: &Path) -> io::Result<()> {
        let names: Vec<_> = fs::read_dir(fd_path(from))
            .and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect())
            .map_err(add_path_to_error("list", &Path::new(".").join(path)))?;
        for name in &names {
            let path = path.join(name);
            if !RESERVED_NAMES
                .iter()
                .any(|reserved| path == Path::new(reserved))
            {
                self.move_entry((from, name), (to, name), &path)?;
            }
        }
        Ok(())
    }

    /// Moves the entry whose path in the application's tree is `path`, unless it does not exist.
    pub fn move_entry(
        &self,
        from: (&File, &OsStr),
        to: (&File, &OsStr),
        path: &Path,
    ) -> io::Result<()> {
        let failed = || add_path_to_error("move", path);
        let (source, destination) = (fd_path(from.0).join(from.1), fd_path(to.0).join(to.1));
        let metadata = match fs::symlink_metadata(&source) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(()),
            _ if self.exclude.matches_path(path) => return Ok(()),
            metadata => metadata.map_err(failed())?,
        };
        if !metadata.is_dir() || !self.exclude.may_exclude_below(path) {
            return fs::rename(source, destination).map_err(failed());
        }
        ensure_within_depth_limit(path)?;
        let (from, to) = self.prepare_merge(from, to, path).map_err(failed())?;
        self.move_entries(&from, &to, path)?;
        if !self.copies_attributes {
            return Ok(());
        }
        // Both keep the time from before the move, so that a repetition finds it again.
        let times = FileTimes::new().set_modified(metadata.modified()?);
        from.set_times(times)
            .and_then(|()| to.set_times(times))
            .map_err(failed())
    }

    /// Opens a directory that stays in place and its counterpart, which is created if necessary.
    fn prepare_merge(
        &self,
        from: (&File, &OsStr),
        to: (&File, &OsStr),
        path: &Path,
    ) -> io::Result<(File, File)> {
        match mkdirat(to.0, to.1, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(err) => return Err(err.into()),
        }
        let (from, to) = (
            open_subdirectory(from.0, from.1)?,
            open_subdirectory(to.0, to.1)?,
        );
        // The attributes come first, so that a repetition finds either them or no moved file.
        if self.copies_attributes {
            let attributes = Attributes::read(from.as_fd())?;
            if !attributes.has_same_access(&Attributes::read(to.as_fd())?) {
                self.ensure_vacated(&to, path)?;
            }
            attributes.apply_to(to.as_fd())?;
        }
        Ok((from, to))
    }

    /// Fails if `dir` holds files that are not excluded. A user may have renamed another user's
    /// directory to `path`, in order to become its owner.
    fn ensure_vacated(&self, dir: &File, path: &Path) -> io::Result<()> {
        if has_files(dir, |below| self.exclude.matches_path(&path.join(below)))? {
            return Err(io::Error::other(
                "the directory was replaced or filled during the restore; rename it",
            ));
        }
        Ok(())
    }
}

/// Fails if a [`Mover`] must not descend into the directory `path`.
/// Each level takes two descriptors.
pub(super) fn ensure_within_depth_limit(path: &Path) -> io::Result<()> {
    if path.iter().count() <= RESTORE_MERGE_DEPTH {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{} has more than {RESTORE_MERGE_DEPTH} levels of directories that may contain excluded \
         files; delete them, or narrow the exclude patterns",
        path.iter().next().unwrap_or_default().display()
    )))
}

/// Returns true if the tree at `path` exists and has an entry that is not a directory.
pub(super) fn contains_files(path: &Path) -> io::Result<bool> {
    match File::open(path) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(false),
        opened => has_files(&opened?, |_| false),
    }
}

fn has_files(tree: &File, is_ignored: impl Fn(&Path) -> bool) -> io::Result<bool> {
    let mut has_files = false;
    walk_tree(tree.as_fd(), |dir, name, path| {
        if is_ignored(path) {
            return Ok(false);
        }
        let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        has_files |= !FileType::from_raw_mode(stat.st_mode).is_dir();
        Ok(!has_files)
    })?;
    Ok(has_files)
}

/// Deletes a file or a tree, unless it does not exist.
pub(super) fn remove_if_present(path: &Path) -> io::Result<()> {
    let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
    match remove_tree(
        &File::open(parent)?.into(),
        &CString::new(name.as_bytes())?,
        &AtomicBool::new(false),
    ) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(err) => Err(err.into()),
    }
}
