//! Atomic and durable replacement of small files.

use crate::faults;
use rustix::fd::AsFd;
use rustix::fs::{CWD, Mode, OFlags, RenameFlags, fsync, openat, renameat, renameat_with};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Replaces the file at `path` with mode 0600. The content is on stable storage when this returns.
/// After an error, the file has either the old or the new content.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_file_with_mode(path, content, 0o600)
}

/// Like [`replace_file`], with the given mode, to which the umask applies.
pub fn replace_file_with_mode(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let dir = path
        .parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let name = path.file_name().ok_or(Errno::INVAL)?;
    replace_file_at(File::open(dir)?, name, content, mode)
}

/// Like [`replace_file_with_mode`], for the file `name` in the open directory `dir`.
pub fn replace_file_at(
    dir: impl AsFd,
    name: impl rustix::path::Arg,
    content: &[u8],
    mode: u32,
) -> io::Result<()> {
    let name = name.into_c_str()?;
    let temp = temp_path(Path::new(OsStr::from_bytes(name.to_bytes())));
    let flags =
        OFlags::CREATE | OFlags::WRONLY | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    faults::inject_disk_fault_at("replace-write")?;
    let mut file = File::from(openat(&dir, &temp, flags, Mode::from_raw_mode(mode))?);
    file.write_all(content)?;
    file.sync_all()?;
    faults::inject_disk_fault_at("replace-rename")?;
    renameat(&dir, &temp, &dir, &*name)?;
    faults::inject_disk_fault_at("replace-flush")?;
    Ok(fsync(&dir)?)
}

/// Replaces the file at `path` atomically but not durably, for files that need not survive a
/// reboot. It gets mode 0600. Several processes may replace the same file concurrently.
pub fn replace_without_flush(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_volatile_file(path, content, 0o600)
}

/// Like [`replace_without_flush`], for a file that all users may read. Creates the missing
/// directories. Returns false if the file has this text already.
pub fn update_public_file(path: &Path, text: &str) -> io::Result<bool> {
    if std::fs::read(path).is_ok_and(|current| current == text.as_bytes()) {
        return Ok(false);
    }
    let dir = path.parent().unwrap_or(Path::new("/"));
    DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
    replace_volatile_file(path, text.as_bytes(), 0o644).map(|()| true)
}

fn replace_volatile_file(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let temp = path.with_extension(format!("{}.new", uuid::Uuid::new_v4()));
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temp)?;
    // The umask must not apply.
    file.set_permissions(Permissions::from_mode(mode))
        .and_then(|()| file.write_all(content))
        .and_then(|()| std::fs::rename(&temp, path))
        .inspect_err(|_| drop(std::fs::remove_file(&temp)))
}

/// Reads the JSON file `name` in `dir`. A file of more than `max_bytes` is invalid.
pub fn read_json_at<T: serde::de::DeserializeOwned>(
    dir: impl AsFd,
    name: &str,
    max_bytes: u64,
) -> io::Result<T> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(dir, name, flags, Mode::empty())?);
    let reader = io::BufReader::new(io::Read::take(file, max_bytes));
    Ok(serde_json::from_reader(reader)?)
}

/// Like [`replace_file`], for files that must also be writable on a full disk.
///
/// The previous content is kept in a spare file, which the next call overwrites. That needs no free
/// space, provided that the content needs no additional blocks and the file system is not
/// copy-on-write (as btrfs is).
pub fn replace_file_using_spare_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let spare = temp_path(path);
    let write = || {
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&spare)?;
        file.write_all(content)?;
        file.set_len(content.len() as u64)?;
        file.sync_all()
    };
    match write() {
        // A write to a part of an unreadable block would fail in every call.
        Err(err) if super::sys::is_media_error(&err) => {
            std::fs::remove_file(&spare)?;
            write()?;
        }
        other => other?,
    }
    match renameat_with(CWD, &spare, CWD, path, RenameFlags::EXCHANGE) {
        Err(Errno::NOENT | Errno::INVAL) => {
            std::fs::rename(&spare, path)?;
            // Allocate the spare file for the next call. An error is ignored, because this call has
            // already succeeded.
            let _ = write();
        }
        exchanged => exchanged?,
    }
    File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
}

/// Returns the path to which new content is written before the rename.
fn temp_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn replacing_leaves_only_the_new_private_file() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("record");
        for text in ["the first, which is longer", "second"] {
            replace_file(&path, text.as_bytes()).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn failed_replacement_without_flush_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("record");
        fs::create_dir(&path).unwrap();
        replace_without_flush(&path, b"text").unwrap_err();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    /// Regression test: with a full disk, an operator's stop was lost at the next boot, and a
    /// witness could not grant any failover request.
    #[test]
    fn replacing_via_spare_file_allocates_no_new_inode() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("record");
        let inodes = || {
            let mut all: Vec<u64> = fs::read_dir(dir.path())
                .unwrap()
                .map(|entry| entry.unwrap().metadata().unwrap().ino())
                .collect();
            all.sort_unstable();
            all
        };
        replace_file_using_spare_file(&path, b"first").unwrap();
        let before = inodes();
        for text in ["the second, which is longer", "3rd", ""] {
            replace_file_using_spare_file(&path, text.as_bytes()).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
        assert_eq!((before.len(), inodes()), (2, before));
    }
}
