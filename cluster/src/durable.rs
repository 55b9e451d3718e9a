//! Atomic and durable replacement of small files.

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Replaces the file at `path` with mode 0600. The content is on stable storage when this returns.
/// After an error, the file has either the old or the new content.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let dir = path
        .parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let temp = temp_path(path);
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temp)?;
    file.write_all(content)?;
    file.sync_all()?;
    std::fs::rename(&temp, path)?;
    File::open(dir)?.sync_all()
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
    write()?;
    match renameat_with(CWD, &spare, CWD, path, RenameFlags::EXCHANGE) {
        Err(Errno::NOENT | Errno::INVAL) => {
            std::fs::rename(&spare, path)?;
            // Allocate the spare file for the next call. Nothing depends on it yet.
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

    /// Regression test: with a full disk, an operator's stop was lost at the next boot, and a
    /// witness could not grant any request.
    #[test]
    fn rewriting_reuses_the_same_inodes() {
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
