//! Removes an unmounted scratch layer, and keeps the content that was written to it.
//!
//! Package scripts usually change only owners, modes and names, which have no meaning without the
//! replica below them. Content is kept, because it may be the only copy of a successful write.

use super::{DIRECTORY_LINK, UPPER};
use crate::limits::OUT_OF_BAND_PATHS;
use crate::objects::Kind;
use crate::objects::trees::{TreeWalk, WalkStep, open_directory};
use crate::os::sys::{Sys, fd_path};
use crate::preserve::copy::TreeCopier;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{AtFlags, lgetxattr, statat, unlinkat};
use rustix::io::Errno;
use std::ffi::{CStr, CString, OsStr};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// overlayfs sets this attribute on a file whose content is still that of the lower layer.
const METADATA_ONLY_ATTRIBUTE: &str = "trusted.overlay.metacopy";

/// Whether processes can still write to a layer that has been unmounted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Writers {
    None,
    /// A file is open for writing, so even an empty one may receive content.
    Remaining,
}

/// The changes that a layer held.
#[derive(Debug, Default)]
pub struct Salvage {
    /// The replicated directory, or `/` for a layer of version 0.1.0, which does not record it.
    pub directory: PathBuf,
    /// True if files were written, and are now in the destination.
    pub has_kept_files: bool,
    /// The number of changes without content, which were discarded.
    pub discarded: u64,
    /// The relative paths of the first few of them.
    pub discarded_paths: Vec<PathBuf>,
}

/// Deletes the layer in `storage`. Files with content are moved below the new directory
/// `destination`, to their absolute path. It is not created if there are none.
///
/// # Errors
/// The content is then still in `storage`, and the call can be repeated.
pub fn salvage_layer(storage: &Path, destination: &Path, writers: Writers) -> io::Result<Salvage> {
    let mut salvage = Salvage {
        directory: fs::read_link(storage.join(DIRECTORY_LINK)).unwrap_or_else(|_| "/".into()),
        ..Salvage::default()
    };

    let upper = storage.join(UPPER);
    match File::open(&upper) {
        Ok(root) => {
            discard_changes_without_content(root.as_fd(), writers, &mut salvage)?;
            salvage.has_kept_files = !remove_if_empty(&upper)?;
        }
        // An earlier call, or the creation of the layer, was interrupted.
        Err(err) if err.kind() == io::ErrorKind::NotFound => {}
        Err(err) => return Err(err),
    }

    if salvage.has_kept_files {
        let mut target = destination.to_owned();
        target.extend(salvage.directory.iter().skip(1));
        if let Err(err) = move_durably(&upper, &target) {
            // Each retry has a new destination, so partial copies would fill the disk.
            if upper.exists() {
                let _ = fs::remove_dir_all(destination);
            }
            return Err(err);
        }
    }
    fs::remove_dir_all(storage)?;
    Ok(salvage)
}

/// Leaves only the files with content, and the directories that lead to them.
fn discard_changes_without_content(
    upper: BorrowedFd<'_>,
    writers: Writers,
    salvage: &mut Salvage,
) -> Sys<()> {
    let mut walk = TreeWalk::new(upper)?;
    while let Some(step) = walk.advance()? {
        let dir = walk.cursor().dir();
        let removed = match step {
            WalkStep::Entry(name) => {
                let stat = statat(dir, &name, AtFlags::SYMLINK_NOFOLLOW)?;
                let may_have_content = stat.st_size > 0 || writers == Writers::Remaining;
                match Kind::from_mode(stat.st_mode) {
                    Kind::Directory => {
                        walk.enter(open_directory(dir, &name)?)?;
                        continue;
                    }
                    Kind::File if may_have_content && !is_metadata_only(dir, &name)? => continue,
                    _ => unlinkat(dir, &name, AtFlags::empty()),
                }
            }
            WalkStep::Left(_) => {
                let name = walk.path().file_name().unwrap_or_default();
                unlinkat(dir, name, AtFlags::REMOVEDIR)
            }
        };

        match removed {
            Ok(()) => salvage.count_discarded(walk.path()),
            Err(Errno::NOTEMPTY | Errno::EXIST) => {}
            Err(err) => return Err(err),
        }
    }
    Ok(())
}

impl Salvage {
    fn count_discarded(&mut self, path: &Path) {
        self.discarded += 1;
        if self.discarded_paths.len() < OUT_OF_BAND_PATHS {
            self.discarded_paths.push(path.to_owned());
        }
    }
}

fn is_metadata_only(dir: BorrowedFd<'_>, name: &CStr) -> Sys<bool> {
    let path = fd_path(&dir).join(OsStr::from_bytes(name.to_bytes()));
    match lgetxattr(path, METADATA_ONLY_ATTRIBUTE, &mut [0_u8; 0][..]) {
        Ok(_) => Ok(true),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(false),
        Err(err) => Err(err),
    }
}

/// Returns false if `dir` has entries.
fn remove_if_empty(dir: &Path) -> io::Result<bool> {
    match fs::remove_dir(dir) {
        Ok(()) => Ok(true),
        Err(err) if err.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(false),
        Err(err) => Err(err),
    }
}

/// Moves the directory `source`, or copies it to another file system. Only root can reach `target`,
/// because the files may be setuid programs or belong to a private directory.
fn move_durably(source: &Path, target: &Path) -> io::Result<()> {
    let parent = target.parent().unwrap_or(target);
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(parent)?;
    let parent = File::open(parent)?;

    match fs::rename(source, target) {
        Err(err) if err.kind() == io::ErrorKind::CrossesDevices => {
            let name = CString::new(target.file_name().unwrap_or_default().as_bytes())?;
            TreeCopier::new(parent.as_fd(), ())?
                .copy_tree(File::open(source)?.as_fd(), &name)
                .map_err(|err| io::Error::other(err.to_string()))?;
        }
        renamed => renamed?,
    }
    Ok(crate::io::flush_file_system(parent)?)
}
