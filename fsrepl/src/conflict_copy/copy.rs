//! Copies single objects and whole trees, preserving holes, hard links and attributes, and using
//! reflinks where available.

use super::Budget;
use crate::apply::{Exclude, read_xattrs, update_owner_and_mode};
use crate::id::Timestamp;
use crate::limits::CONFLICT_COPY_CHUNK;
pub use crate::objects::trees::{list_names, open_directory};
use crate::objects::{Kind, set_mtime};
use crate::sys::{self, Sys};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Stat, makedev, mknodat, openat, statat};
use rustix::io::Errno;
use std::ffi::{CStr, CString, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::rc::Rc;

/// The reason why a copy failed.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The copy would exceed its space limit, given in bytes.
    #[error("the conflict copy would need more than {0} bytes")]
    Budget(u64),
    /// A file system error.
    #[error("{0}")]
    System(#[from] Errno),
}

/// A pending step of [`copy_tree`].
enum Step {
    /// Copies the named entry from the first directory to the second.
    Copy(Rc<OwnedFd>, Rc<OwnedFd>, CString),
    /// Restores the modification time of a copied directory, which creating its entries has changed.
    SetMtime(Rc<OwnedFd>, Timestamp),
}

/// Recursively copies the entry `name` of `from` into `to`. Excluded entries are skipped, and
/// existing entries are not overwritten.
pub fn copy_tree(
    from: BorrowedFd<'_>,
    name: &CStr,
    to: BorrowedFd<'_>,
    exclude: &Exclude,
    budget: &mut Budget,
) -> Result<(), CopyError> {
    let mut pending = vec![Step::Copy(
        Rc::new(rustix::io::dup(from)?),
        Rc::new(rustix::io::dup(to)?),
        name.to_owned(),
    )];
    while let Some(step) = pending.pop() {
        let (from, to, name) = match step {
            Step::Copy(from, to, name) => (from, to, name),
            Step::SetMtime(dir, time) => {
                set_mtime((*dir).as_fd(), time)?;
                continue;
            }
        };
        let stat = match statat(&*from, &*name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => continue,
            other => other?,
        };
        if exclude.is_entry_excluded((*from).as_fd(), OsStr::from_bytes(name.as_bytes())) {
            continue;
        }
        if Kind::from_mode(stat.st_mode) != Kind::Directory {
            copy_non_directory((*from).as_fd(), &name, &stat, (*to).as_fd(), budget)?;
            continue;
        }
        copy_empty_directory((*from).as_fd(), &name, (*to).as_fd(), budget)?;
        let inner = (
            Rc::new(open_directory((*from).as_fd(), &name)?),
            Rc::new(open_directory((*to).as_fd(), &name)?),
        );
        pending.push(Step::SetMtime(
            inner.1.clone(),
            crate::objects::mtime(&stat),
        ));
        for child in list_names((*inner.0).as_fd())? {
            pending.push(Step::Copy(inner.0.clone(), inner.1.clone(), child));
        }
    }
    Ok(())
}

/// Copies a directory with its attributes but without its entries, and returns the open copy.
pub fn copy_empty_directory(
    from: BorrowedFd<'_>,
    name: &CStr,
    to: BorrowedFd<'_>,
    budget: &mut Budget,
) -> Result<OwnedFd, CopyError> {
    match rustix::fs::mkdirat(to, name, Mode::RWXU) {
        Ok(()) => budget.directories += 1,
        Err(Errno::EXIST) => return Ok(open_directory(to, name)?),
        Err(err) => return Err(err.into()),
    }
    let (source, target) = (open_directory(from, name)?, open_directory(to, name)?);
    copy_attributes(source.as_fd(), target.as_fd())?;
    Ok(target)
}

/// Copies an entry of any type other than a directory.
pub fn copy_non_directory(
    from: BorrowedFd<'_>,
    name: &CStr,
    stat: &Stat,
    to: BorrowedFd<'_>,
    budget: &mut Budget,
) -> Result<(), CopyError> {
    if budget.image.try_defer(stat)
        || budget.hard_links.try_link(stat, to, name)
        || budget
            .large_files
            .try_defer(from, name, stat, budget.bytes)?
    {
        budget.files += 1;
        return Ok(());
    }
    let outcome = match Kind::from_mode(stat.st_mode) {
        Kind::File => return copy_file(from, name, stat, to, budget),
        Kind::Symlink => {
            let target = rustix::fs::readlinkat(from, name, Vec::new())?;
            rustix::fs::symlinkat(&*target, to, name)
        }
        Kind::Special => {
            let device = makedev(
                rustix::fs::major(stat.st_rdev),
                rustix::fs::minor(stat.st_rdev),
            );
            mknodat(
                to,
                name,
                FileType::from_raw_mode(stat.st_mode),
                Mode::from_raw_mode(stat.st_mode & 0o7777),
                device,
            )
        }
        Kind::Directory => return Ok(()),
    };
    match outcome {
        Ok(()) => {
            budget.files += 1;
            let created = openat(
                to,
                name,
                OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
                Mode::empty(),
            )?;
            rustix::fs::chownat(
                to,
                name,
                Some(rustix::fs::Uid::from_raw(stat.st_uid)),
                Some(rustix::fs::Gid::from_raw(stat.st_gid)),
                AtFlags::SYMLINK_NOFOLLOW,
            )?;
            budget.hard_links.record_copy(stat, to, name);
            Ok(set_mtime(created.as_fd(), crate::objects::mtime(stat))?)
        }
        Err(Errno::EXIST) => Ok(()),
        Err(err) => Err(err.into()),
    }
}

fn copy_file(
    from: BorrowedFd<'_>,
    name: &CStr,
    stat: &Stat,
    to: BorrowedFd<'_>,
    budget: &mut Budget,
) -> Result<(), CopyError> {
    let common_flags = OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let source = openat(
        from,
        name,
        OFlags::RDONLY | OFlags::NONBLOCK | common_flags,
        Mode::empty(),
    )?;
    let target = match openat(
        to,
        name,
        OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | common_flags,
        Mode::RUSR | Mode::WUSR,
    ) {
        Err(Errno::EXIST) => return Ok(()),
        other => other?,
    };
    // Count the full size against the space limit even if a reflink succeeds, because the blocks
    // may be unshared later.
    budget.consume_bytes(stat.st_blocks as u64 * 512)?;
    budget.files += 1;
    copy_content(source.as_fd(), target.as_fd(), stat.st_size as u64)?;
    copy_attributes(source.as_fd(), target.as_fd())?;
    budget.hard_links.record_copy(stat, to, name);
    Ok(())
}

/// Copies the first `size` bytes of `source` into the empty file `target`.
pub(super) fn copy_content(source: BorrowedFd<'_>, target: BorrowedFd<'_>, size: u64) -> Sys<()> {
    crate::faults::inject_disk_fault_at("copy-file")?;
    rustix::fs::ftruncate(target, size)?;
    if rustix::fs::ioctl_ficlone(target, source).is_ok() {
        return Ok(());
    }
    let mut at = 0;
    while at < size {
        at = match sys::seek_data_or_hole(source, at as i64, libc::SEEK_DATA) {
            Ok(data) => data as u64,
            Err(Errno::NXIO) => break,
            Err(Errno::INVAL) => at,
            Err(err) => return Err(err),
        };
        let end = sys::seek_data_or_hole(source, at as i64, libc::SEEK_HOLE)
            .map_or(size, |hole| hole as u64)
            .min(size);
        while at < end {
            let (mut from, mut to) = (at, at);
            match rustix::fs::copy_file_range(
                source,
                Some(&mut from),
                target,
                Some(&mut to),
                (end - at) as usize,
            ) {
                Ok(0) => return Ok(()),
                Ok(copied) => at += copied as u64,
                Err(Errno::INTR) => {}
                // Some kernels reject `copy_file_range` here, for example across file systems.
                Err(Errno::XDEV | Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS) => {
                    let mut chunk = vec![0; CONFLICT_COPY_CHUNK.min((end - at) as usize)];
                    let read = rustix::io::pread(source, &mut chunk[..], at)?;
                    if read == 0 {
                        return Ok(());
                    }
                    at += rustix::io::pwrite(target, &chunk[..read], at)? as u64;
                }
                Err(err) => return Err(err),
            }
        }
    }
    Ok(())
}

/// Returns true if files in `dir` support reflinks.
pub fn supports_reflink(dir: BorrowedFd<'_>) -> bool {
    let unnamed = || {
        openat(
            dir,
            c".",
            OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC,
            Mode::RUSR | Mode::WUSR,
        )
    };
    let clone = || {
        let (source, target) = (unnamed()?, unnamed()?);
        rustix::io::pwrite(&source, &[1; 4096], 0)?;
        rustix::fs::ioctl_ficlone(&target, &source)
    };
    clone().is_ok()
}

/// Copies the owner, mode, extended attributes and modification time.
pub fn copy_attributes(source: BorrowedFd<'_>, target: BorrowedFd<'_>) -> Sys<()> {
    let stat = rustix::fs::fstat(source)?;
    let fresh = rustix::fs::fstat(target)?;
    update_owner_and_mode(target, &fresh, stat.st_uid, stat.st_gid, stat.st_mode)?;
    for (name, value) in read_xattrs(source)? {
        if let Ok(name) = CString::new(name.into_vec()) {
            // Ignore errors: an extended attribute that is already set and cannot be replaced, or
            // that this file does not support, must not prevent the copy.
            let _ = sys::set_xattr(target, &name, &value, 0);
        }
    }
    let fresh = rustix::fs::fstat(target)?;
    update_owner_and_mode(target, &fresh, stat.st_uid, stat.st_gid, stat.st_mode)?;
    set_mtime(target, crate::objects::mtime(&stat))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, File};
    use std::time::{Duration, UNIX_EPOCH};

    #[test]
    fn copied_directory_keeps_its_modification_time() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let source = from.path().join("dir");
        fs::create_dir(&source).unwrap();
        fs::write(source.join("file"), "content").unwrap();
        let time = UNIX_EPOCH + Duration::from_secs(1_000_000);
        File::open(&source).unwrap().set_modified(time).unwrap();
        let [from_fd, to_fd] = [&from, &to].map(|dir| File::open(dir.path()).unwrap());
        let (exclude, mut budget) = (Exclude::new(&[]).unwrap(), Budget::with_limit(1 << 20));
        assert!(
            copy_tree(
                from_fd.as_fd(),
                c"dir",
                to_fd.as_fd(),
                &exclude,
                &mut budget
            )
            .is_ok()
        );
        let copy = fs::metadata(to.path().join("dir")).unwrap();
        assert_eq!(copy.modified().unwrap(), time);
    }
}
