//! Reads and atomically replaces entries of directories that other users may own.
//!
//! Such a user can exchange any name at any time. Attributes are therefore set only through
//! descriptors, and only on what this process has just created or the plan has named.

use crate::hosts::limits::MAX_COPY_BYTES;
use crate::hosts::places::TEMPORARY_SUFFIX;
use crate::hosts::scan::files::{ACL_ATTRIBUTE, open_entry};
use cluster_config::lookup::none_if_missing;
use fsrepl::os::resolved_dir::open_configured_dir;
use fsrepl::os::selinux::Label;
use fsrepl::os::sys::fd_path;
use rustix::fs::{self, AtFlags, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A file or a symbolic link.
pub struct Entry {
    pub body: Body,
    pub attributes: Attributes,
    pub label: Option<Label>,
}

pub enum Body {
    File(Vec<u8>),
    Link(PathBuf),
}

#[derive(Clone, Copy)]
pub struct Attributes {
    pub user: u32,
    pub group: u32,
    pub mode: u32,
}

fn open_parent(path: &Path) -> io::Result<(File, &OsStr)> {
    let parts = path.parent().zip(path.file_name());
    let (parent, name) = parts.ok_or(io::ErrorKind::InvalidInput)?;
    Ok((open_configured_dir(parent)?, name))
}

/// Returns `None` if nothing is at `path`.
pub fn read(path: &Path) -> io::Result<Option<Entry>> {
    let (dir, name) = open_parent(path)?;
    let Some(handle) = none_if_missing(open_entry(&dir, name, OFlags::PATH))? else {
        return Ok(None);
    };
    let metadata = handle.metadata()?;

    let mut label = None;
    let body = if metadata.is_symlink() {
        let target = fs::readlinkat(&handle, "", Vec::new())?;
        Body::Link(OsString::from_vec(target.into_bytes()).into())
    } else if metadata.is_file() && metadata.len() <= MAX_COPY_BYTES {
        let file = File::open(fd_path(&handle))?;
        let mut bytes = Vec::new();
        (&file).take(MAX_COPY_BYTES).read_to_end(&mut bytes)?;
        label = Label::read(&file);
        Body::File(bytes)
    } else {
        return Err(io::Error::other("its present form cannot be kept"));
    };

    let attributes = Attributes {
        user: metadata.uid(),
        group: metadata.gid(),
        mode: metadata.mode(),
    };
    Ok(Some(Entry {
        body,
        attributes,
        label,
    }))
}

pub fn write(path: &Path, entry: &Entry) -> io::Result<()> {
    let (dir, name) = open_parent(path)?;
    // Programs that read every file of a directory skip a name with a leading dot.
    let temporary = format!(".{}{TEMPORARY_SUFFIX}", uuid::Uuid::new_v4().simple());
    let temporary = OsStr::new(&temporary);

    let result = create(&dir, temporary, entry)
        .and_then(|()| Ok(fs::renameat(&dir, temporary, &dir, name)?));
    if result.is_err() {
        // The first error is the cause, and a leftover is not compared.
        let _ = fs::unlinkat(&dir, temporary, AtFlags::empty());
    }
    result?;
    dir.sync_all()
}

fn create(dir: &File, name: &OsStr, entry: &Entry) -> io::Result<()> {
    match &entry.body {
        Body::File(bytes) => {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            let mut file = File::from(fs::openat(dir, name, flags, Mode::empty())?);
            file.write_all(bytes)?;

            // The directory's default ACL could admit users that the original excludes.
            match fs::fremovexattr(&file, ACL_ATTRIBUTE) {
                Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => {}
                Err(err) => return Err(err.into()),
            }
            if let Some(label) = &entry.label {
                label.apply_to(&file)?;
            }
            set_attributes(&file, entry.attributes)
        }
        Body::Link(target) => {
            fs::symlinkat(target, dir, name)?;
            let link = open_entry(dir, name, OFlags::PATH)?;
            if !link.metadata()?.is_symlink() {
                return Err(build_exchange_error());
            }
            set_owner(&link, entry.attributes)
        }
    }
}

pub fn remove(path: &Path) -> io::Result<()> {
    let (dir, name) = open_parent(path)?;
    fs::unlinkat(&dir, name, AtFlags::empty())?;
    dir.sync_all()
}

/// Creates the directory if it is missing, and sets its attributes.
pub fn set_directory(path: &Path, attributes: Attributes) -> io::Result<()> {
    let (parent, name) = open_parent(path)?;
    let is_new = match fs::mkdirat(&parent, name, Mode::RWXU) {
        Err(Errno::EXIST) => false,
        other => other.map(|()| true)?,
    };

    let dir = open_entry(&parent, name, OFlags::DIRECTORY)?;
    if is_new && std::fs::read_dir(fd_path(&dir))?.next().is_some() {
        return Err(build_exchange_error());
    }
    set_attributes(&dir, attributes)?;
    parent.sync_all()
}

fn set_owner(file: &File, attributes: Attributes) -> io::Result<()> {
    let user = Some(Uid::from_raw(attributes.user));
    let group = Some(Gid::from_raw(attributes.group));
    Ok(fs::chownat(file, "", user, group, AtFlags::EMPTY_PATH)?)
}

fn set_attributes(file: &File, attributes: Attributes) -> io::Result<()> {
    set_owner(file, attributes)?;
    fs::fchmod(file, Mode::from_raw_mode(attributes.mode))?;
    file.sync_all()
}

fn build_exchange_error() -> io::Error {
    io::Error::other("another process has replaced it")
}
