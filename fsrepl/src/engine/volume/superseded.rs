//! Moves the files that a volume has replaced out of the application's way, when its module is
//! released. Without the volume's mount, the application would otherwise start on outdated data.

use crate::engine::mount::private::{PrivateTree, resolve_replicated_dir};
use crate::engine::mount::scratch;
use crate::engine::out_of_band::ctime_scan::find_change_since;
use crate::identity::META_DIR;
use crate::objects::trees::{list_names, open_directory};
use crate::os::resolved_dir::{is_trusted, open_configured_dir};
use crate::preserve::conflict_copy::LOST_FOUND;
use fsrepl_types::report::Failure;
use fsrepl_types::volume::IMAGE_FILE;
use rustix::fd::{AsFd, BorrowedFd};
use rustix::fs::{AtFlags, Mode, RenameFlags, fsync, mkdirat, renameat_with, statat};
use rustix::io::Errno;
use std::ffi::{CStr, CString};
use std::path::{Path, PathBuf};
use std::{fs, io};
use uuid::Uuid;

/// The start of the name of a directory with superseded files.
const PREFIX: &str = ".understudy-superseded";
/// The name of that directory until all files are in it.
const UNFINISHED: &CStr = c".understudy-superseded.new";

/// Returns the image in `directory`, or `None` if that is not the directory of a volume.
pub fn find_image(directory: &Path) -> io::Result<Option<PathBuf>> {
    let root = match open_configured_dir(directory) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
        root => root?,
    };
    let names = list_user_files(root.as_fd())?;
    let is_volume = matches!(&names[..], [name] if name.as_bytes() == IMAGE_FILE.as_bytes());
    Ok(is_volume.then(|| directory.join(IMAGE_FILE)))
}

/// Returns true if `path` has files from before the volume with `image` took its place.
///
/// Unless it `was_protected` from writes, it may have been put to use again, for example with a
/// copy of the volume's files. It then counts only if nothing in it is newer than the image.
pub fn has_superseded_files(path: &Path, image: &Path, was_protected: bool) -> io::Result<bool> {
    let root = match open_configured_dir(path) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(false),
        root => root?,
    };
    if statat(&root, UNFINISHED, AtFlags::SYMLINK_NOFOLLOW).is_ok() {
        return Ok(true);
    }
    if list_user_files(root.as_fd())?.is_empty() {
        return Ok(false);
    }
    if was_protected {
        return Ok(true);
    }

    let Ok(created) = fs::metadata(image)?.created() else {
        return Ok(false);
    };
    Ok(find_change_since(&root, created.into(), None)?.is_none())
}

/// Durably moves the files of `path` into a new subdirectory that only root can enter, and returns
/// it. `path` may be write-protected, or the root of a file system.
///
/// # Errors
/// A file cannot be moved. Another call continues the move.
pub fn set_aside(path: &Path) -> Result<PathBuf, Failure> {
    let fail = |err| {
        let operation = format!("cannot move the outdated files in {}", path.display());
        Failure::from_io(operation, &err, "move them away, and repeat the command")
    };
    scratch::detach(path).map_err(fail)?;
    let tree = PrivateTree::open(&resolve_replicated_dir(path)?)?;

    let name = format!("{PREFIX}-{:08x}", Uuid::new_v4().as_fields().0);
    move_user_files(tree.as_fd(), &name).map_err(fail)?;
    Ok(path.join(name))
}

fn move_user_files(root: BorrowedFd<'_>, target_name: &str) -> io::Result<()> {
    match mkdirat(root, UNFINISHED, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(err) => return Err(err.into()),
    }
    let target = open_directory(root, UNFINISHED)?;
    if !is_trusted(&target)? {
        let name = UNFINISHED.to_string_lossy();
        return Err(io::Error::other(format!("another user can modify {name}")));
    }

    for name in list_user_files(root)? {
        renameat_with(root, &name, &target, &name, RenameFlags::NOREPLACE).map_err(|err| {
            let err = io::Error::from(err);
            io::Error::new(err.kind(), format!("{name:?}: {err}"))
        })?;
    }
    fsync(&target)?;

    renameat_with(root, UNFINISHED, root, target_name, RenameFlags::NOREPLACE)?;
    Ok(fsync(root)?)
}

/// Returns the entries of `root`, except metadata and files that have been set aside.
fn list_user_files(root: BorrowedFd<'_>) -> io::Result<Vec<CString>> {
    let mut names = list_names(root)?;
    names.retain(|name| {
        let bytes = name.as_bytes();
        bytes != META_DIR.as_bytes()
            && **name != *LOST_FOUND
            && !bytes.starts_with(PREFIX.as_bytes())
    });
    Ok(names)
}
