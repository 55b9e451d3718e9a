//! Small files that are there as a whole, or as they were before.

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Replaces the file at `path`, mode 0600; on stable storage when this returns. After an error the file is the old one or the new one.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let fresh = fresh_name(path);
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&fresh)?;
    file.write_all(content)?;
    file.sync_all()?;
    std::fs::rename(&fresh, path)?;
    File::open(folder)?.sync_all()
}

/// The same for what has to be written on a full disk as well. Its former content stays beside it, and the next one is written over that:
/// it needs no room, as long as it takes no more blocks (and where the file system does not write elsewhere each time, as btrfs does).
pub fn renew(path: &Path, content: &[u8]) -> io::Result<()> {
    let spare = fresh_name(path);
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
            // For the next one. Nothing depends on it yet.
            let _ = write();
        }
        exchanged => exchanged?,
    }
    File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
}

/// Where the next content is written before it gets the name.
fn fresh_name(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// An operator's stop was forgotten by the next boot, and a witness granted nothing, because their disks were full.
    #[test]
    fn what_is_written_again_takes_no_new_room() {
        use std::os::unix::fs::MetadataExt;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("record");
        let inodes = || {
            let mut all: Vec<u64> = fs::read_dir(folder.path())
                .unwrap()
                .map(|entry| entry.unwrap().metadata().unwrap().ino())
                .collect();
            all.sort_unstable();
            all
        };
        renew(&path, b"first").unwrap();
        let before = inodes();
        for text in ["the second, which is longer", "3rd", ""] {
            renew(&path, text.as_bytes()).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
        assert_eq!((before.len(), inodes()), (2, before));
    }
}
