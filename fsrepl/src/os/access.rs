//! Tests whether files could be changed and devices be used, without changing anything.

use fsrepl_types::report::{Failure, FailureKind};
use rustix::fs::{
    Access, AtFlags, CWD, Dir, StatxAttributes, StatxFlags, accessat, makedev, statx,
};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The major number of miscellaneous character devices.
const MISC_MAJOR: u32 = 10;

fn check_writable_at(dir: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    let attributes = statx(dir, path, AtFlags::empty(), StatxFlags::empty())?.stx_attributes;
    if attributes.intersects(StatxAttributes::IMMUTABLE | StatxAttributes::APPEND) {
        let reason = "it is immutable or append-only";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
    }
    Ok(accessat(dir, path, Access::WRITE_OK, AtFlags::empty())?)
}

/// Fails unless `path` is a writable directory, or could be created as one.
pub fn check_creatable(path: &Path) -> io::Result<()> {
    match path
        .ancestors()
        .find(|path| path.symlink_metadata().is_ok())
    {
        Some(existing) if existing.is_dir() => check_writable_at(CWD, existing),
        _ => Err(Errno::NOTDIR.into()),
    }
}

/// Fails unless `dir`, and its entries whose names begin with `prefix`, are writable.
pub fn check_entries_writable(dir: impl AsFd, prefix: &str) -> io::Result<()> {
    check_writable_at(dir.as_fd(), Path::new("."))?;
    for entry in Dir::read_from(&dir)? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name != ".."
            && name.as_bytes().starts_with(prefix.as_bytes())
            && let Err(err) = check_writable_at(dir.as_fd(), Path::new(name))
            && err.kind() != io::ErrorKind::NotFound
        {
            return Err(io::Error::other(format!("{}: {err}", name.display())));
        }
    }
    Ok(())
}

/// Fails unless `path` can be opened, and is the miscellaneous device `minor`.
pub(crate) fn check_misc_device(path: &str, minor: u32) -> io::Result<()> {
    let device = File::options().read(true).write(true).open(path)?;
    if device.metadata()?.rdev() != makedev(MISC_MAJOR, minor) {
        return Err(Errno::NODEV.into());
    }
    Ok(())
}

/// Describes a failure of one of these checks.
pub fn build_write_failure(path: &Path, err: &io::Error) -> Failure {
    Failure::new(
        FailureKind::Failed,
        format!("cannot write to {}", path.display()),
        err.to_string(),
        "make that path writable; `findmnt -T` shows its mount, and `lsattr -a` its attributes",
    )
}
