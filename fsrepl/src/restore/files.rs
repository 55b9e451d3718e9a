//! The file operations of a restore.

use super::{RESERVED_NAMES, RESTORE_DIR};
use crate::apply::{Exclude, read_xattrs};
use crate::objects::trees::{remove_tree, walk_tree};
use rustix::fd::{AsFd, AsRawFd};
use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, XattrFlags, fremovexattr, fsetxattr, mkdirat, openat, statat,
};
use rustix::io::Errno;
use std::ffi::{CString, OsStr};
use std::fs::{self, File, FileTimes};
use std::io::{self, BufRead, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a function that adds the failed operation and its object to an error.
pub(super) fn add_path_to_error(
    verb: &str,
    path: &Path,
) -> impl FnOnce(io::Error) -> io::Error + use<> {
    let operation = format!("failed to {verb} {}", path.display());
    move |err| io::Error::new(err.kind(), format!("{operation}: {err}"))
}

/// Returns a path that refers to the open directory, even after a rename or an unmount.
pub(super) fn fd_path(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}

fn open_subdirectory(parent: &File, name: &OsStr) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(openat(parent, name, flags, Mode::empty())?.into())
}

/// Opens or creates the work area of `root`.
pub(super) fn open_work_area(root: &File) -> io::Result<File> {
    match mkdirat(root, RESTORE_DIR, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(err) => return Err(err.into()),
    }
    let work = open_subdirectory(root, RESTORE_DIR.as_ref())?;
    let metadata = work.metadata()?;
    // Any user who can write to `root` could have prepared it.
    if metadata.uid() != rustix::process::geteuid().as_raw() || metadata.mode() & 0o077 != 0 {
        return Err(io::Error::other(
            "other users can access it; check its content, and give it to root with mode 0700",
        ));
    }
    // The copies must not inherit an ACL. An error means that there is none.
    let _ = fremovexattr(&work, "system.posix_acl_default");
    Ok(work)
}

/// Opens the directory that contains `path`, without following symbolic links, and returns it with
/// the last component.
pub(super) fn open_parent<'a>(root: &File, path: &'a Path) -> io::Result<(File, &'a OsStr)> {
    let (parents, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
    let parent =
        (parents.iter()).try_fold(root.try_clone()?, |dir, name| open_subdirectory(&dir, name))?;
    Ok((parent, name))
}

/// Creates the missing parents of `path` with the attributes of the parents of `model`.
pub(super) fn create_parents(root: &File, path: &Path, model: &Path) -> io::Result<()> {
    let mut chain: Vec<_> = path.ancestors().zip(model.ancestors()).skip(1).collect();
    chain.pop();
    for (directory, model) in chain.into_iter().rev() {
        let create = || {
            let (parent, name) = open_parent(root, directory)?;
            let is_new = match mkdirat(&parent, name, Mode::RWXU) {
                Err(Errno::EXIST) => false,
                created => created.map(|()| true)?,
            };
            let opened = open_subdirectory(&parent, name)?;
            if is_new {
                copy_attributes(model, &fd_path(&opened))
            } else {
                Ok(())
            }
        };
        create().map_err(add_path_to_error("create the directory", directory))?;
    }
    Ok(())
}

/// Gives the directory `to` the owner, mode, extended attributes and times of `from`.
pub(super) fn copy_attributes(from: &Path, to: &Path) -> io::Result<()> {
    let (from, to) = (File::open(from)?, File::open(to)?);
    let (metadata, wanted, present) = (
        from.metadata()?,
        read_xattrs(from.as_fd())?,
        read_xattrs(to.as_fd())?,
    );
    fchown(&to, Some(metadata.uid()), Some(metadata.gid()))?;
    // A security label cannot be removed.
    for (name, _) in present
        .iter()
        .filter(|(name, _)| !name.starts_with(b"security."))
    {
        fremovexattr(&to, OsStr::from_bytes(name))?;
    }
    for (name, value) in &wanted {
        fsetxattr(&to, OsStr::from_bytes(name), value, XattrFlags::empty())?;
    }
    to.set_permissions(metadata.permissions())?;
    to.set_times(FileTimes::new().set_modified(metadata.modified()?))
}

/// Creates the empty directory `holder` with the attributes of `from`, unless it exists. A move of
/// the entries changes the times, so they cannot be saved again after an interruption.
pub(super) fn save_attributes_once(from: &Path, holder: &Path) -> io::Result<()> {
    if holder.try_exists()? {
        return Ok(());
    }
    let temporary = holder.with_extension("new");
    fs::create_dir_all(&temporary)?;
    copy_attributes(from, &temporary)?;
    fs::rename(temporary, holder)
}

/// Moves files between the application's tree and a slot. Every move can be repeated.
///
/// Excluded files belong to one node, so they stay in place, and so do the directories that may contain
/// them. A rename into a slot would replicate the primary's versions over the secondary's.
pub(super) struct Mover<'a> {
    pub exclude: &'a Exclude,
    /// Whether a directory that stays in place passes its attributes to its counterpart. After an
    /// incomplete move, the counterpart has not received them, and must not pass its own back.
    pub copies_attributes: bool,
}

impl Mover<'_> {
    /// Moves the entries of the directory whose path in the application's tree is `path`.
    pub fn move_entries(&self, from: &File, to: &File, path: &Path) -> io::Result<()> {
        let names: Vec<_> = (fs::read_dir(fd_path(from))?.map(|entry| Ok(entry?.file_name())))
            .collect::<io::Result<_>>()?;
        for name in &names {
            let path = path.join(name);
            if !RESERVED_NAMES
                .iter()
                .any(|reserved| path == Path::new(reserved))
            {
                self.move_entry((from, name), (to, name), &path)
                    .map_err(add_path_to_error("move", name.as_ref()))?;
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
        let (source, destination) = (fd_path(from.0).join(from.1), fd_path(to.0).join(to.1));
        let metadata = match fs::symlink_metadata(&source) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(()),
            _ if self.exclude.matches_path(path) => return Ok(()),
            metadata => metadata?,
        };
        if !metadata.is_dir() || !self.exclude.may_exclude_below(path) {
            return fs::rename(source, destination);
        }
        match mkdirat(to.0, to.1, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(err) => return Err(err.into()),
        }
        let (from, to) = (
            open_subdirectory(from.0, from.1)?,
            open_subdirectory(to.0, to.1)?,
        );
        self.move_entries(&from, &to, path)?;
        if !self.copies_attributes {
            return Ok(());
        }
        copy_attributes(&fd_path(&from), &fd_path(&to))?;
        // Both keep the time from before the move, so that a repetition finds it again.
        let times = FileTimes::new().set_modified(metadata.modified()?);
        from.set_times(times).and_then(|()| to.set_times(times))
    }
}

/// Returns true if the tree at `path` exists and has an entry that is not a directory.
pub(super) fn contains_files(path: &Path) -> io::Result<bool> {
    let tree = match File::open(path) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(false),
        opened => opened?,
    };
    let mut has_files = false;
    walk_tree(tree.as_fd(), |dir, name, _| {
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

/// Copies a file or a tree with `cp`, and calls `report` with the number of bytes written so far.
///
/// `cp` inherits `lock`, so that no other restore begins while it outlives this process.
pub(super) fn copy_tree(
    from: &Path,
    to: &Path,
    lock: &File,
    report: &mut dyn FnMut(u64),
) -> io::Result<()> {
    let (parent, name) = to.parent().zip(to.file_name()).ok_or(Errno::INVAL)?;
    let mut child = Command::new("cp")
        // `--archive` alone ignores a failure to copy extended attributes.
        .args([
            "--archive",
            "--preserve=xattr",
            "--reflink=never",
            "--no-target-directory",
            "--",
        ])
        .args([from.as_os_str(), name])
        .current_dir(parent)
        .stdin(lock.try_clone()?)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(add_path_to_error("run", "cp".as_ref()))?;
    let stderr = child.stderr.take().ok_or(Errno::BADF)?;
    let reader =
        std::thread::Builder::new().spawn(|| BufReader::new(stderr).split(b'\n').next()?.ok())?;
    while !reader.is_finished() {
        if let Some(bytes) = read_written_bytes(child.id()) {
            report(bytes);
        }
        std::thread::sleep(PROGRESS_INTERVAL);
    }
    // `cp` would continue after an error, but the copy is useless then.
    let first_error = reader.join().ok().flatten();
    if first_error.is_some() {
        let _ = child.kill();
    }
    let status = child.wait()?;
    let cause = match first_error {
        None if status.success() => return Ok(()),
        None => format!("cp failed with {status}"),
        Some(line) => String::from_utf8_lossy(&line).into_owned(),
    };
    Err(add_path_to_error("copy", from)(io::Error::other(cause)))
}

fn read_written_bytes(pid: u32) -> Option<u64> {
    let counters = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    counters
        .lines()
        .find_map(|line| line.strip_prefix("wchar: ")?.parse().ok())
}
