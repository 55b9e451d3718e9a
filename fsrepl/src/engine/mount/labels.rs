//! Refuses a new directory whose SELinux labels the mount would change. Policies give all files of
//! a FUSE mount one label.

use crate::identity::META_DIR;
use crate::objects::trees::walk_tree;
use crate::os::selinux::Label;
use crate::os::sys::open_entry;
use crate::preserve::conflict_copy::LOST_FOUND;
use fsrepl_types::report::{Failure, FailureKind};
use rustix::fd::BorrowedFd;
use rustix::fs::{FileType, fstat};
use rustix::io::Errno;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Checks that everything in the directory `root`, whose path is `path`, has the directory's label.
/// The mount shows that label on all files, which could give a confined process access to
/// forbidden ones.
///
/// # Errors
/// `Refused` if a label differs. `Failed` if the tree cannot be read,
/// or `is_cancelled` returns true.
pub fn ensure_uniform(
    root: BorrowedFd<'_>,
    path: &Path,
    is_cancelled: impl Fn() -> bool,
) -> Result<(), Failure> {
    let Some(expected) = Label::read(root) else {
        return Ok(());
    };
    let (expected, mut differing) = (expected.type_and_level(), None);
    let walked = walk_tree(root, |dir, name, relative| {
        if differing.is_some() || is_cancelled() {
            return Err(Errno::CANCELED);
        }
        if [META_DIR.as_bytes(), LOST_FOUND.to_bytes()].contains(&relative.as_os_str().as_bytes()) {
            return Ok(false);
        }
        let entry = match open_entry(dir, name) {
            Err(Errno::NOENT) => return Ok(false),
            other => other?,
        };
        let kind = FileType::from_raw_mode(fstat(&entry)?.st_mode);
        // A socket cannot be relabelled for good, because each start of its server replaces it.
        differing = Label::read(&entry)
            .filter(|label| kind != FileType::Socket && label.type_and_level() != expected)
            .map(|label| (path.join(relative), label));
        Ok(kind == FileType::Directory)
    });
    let shown = path.display();
    let Some((file, label)) = differing else {
        return walked.map_err(|err| {
            let operation = format!("cannot read the SELinux labels in {shown}");
            Failure::new(
                FailureKind::Failed,
                operation,
                err.to_string(),
                "start again",
            )
        });
    };
    Err(Failure::new(
        FailureKind::Refused,
        format!("cannot replicate {shown} as a directory"),
        format!(
            "all its files would get the SELinux label {expected}, but {file:?} has {}",
            label.type_and_level()
        ),
        format!(
            "keep the labels in a volume (`understudy volume create --from`), or accept one label \
             with `chcon -R --reference={path:?} {path:?}`; see \"SELinux and AppArmor\" \
             in the manual"
        ),
    ))
}
