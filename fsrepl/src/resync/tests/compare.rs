//! What is in a tree, read as anybody would read it.

use crate::apply::Exclude;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Everything that must be equal of one name.
#[derive(Debug, PartialEq, Eq)]
struct Seen {
    kind: &'static str,
    mode: u32,
    owner: (u32, u32),
    mtime: (i64, i64),
    device: u64,
    links: u64,
    /// The first name of the same object.
    first: PathBuf,
    content: Vec<u8>,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Inode flags, of files and directories.
    flags: Option<IFlags>,
}

/// Those that can be set: the others say how a file is stored.
const FLAGS: IFlags = IFlags::IMMUTABLE
    .union(IFlags::APPEND)
    .union(IFlags::NODUMP)
    .union(IFlags::NOATIME);

/// Inode flags as chattr(1) shows them.
fn flags(path: &Path) -> Option<IFlags> {
    Some(ioctl_getflags(fs::File::open(path).unwrap()).ok()? & FLAGS)
}

/// Lets everything below `root` be removed.
pub fn unlock(root: &Path) {
    let _ = fs::File::open(root)
        .map(|file| ioctl_getflags(&file).map(|flags| ioctl_setflags(&file, flags - FLAGS)));
    for entry in fs::read_dir(root).into_iter().flatten().flatten() {
        let kind = entry.file_type().unwrap();
        if kind.is_dir() || kind.is_file() {
            unlock(&entry.path());
        }
    }
}

/// Gives everything below `to` the inode flags that it has below `from`.
pub fn same_flags(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).into_iter().flatten().flatten() {
        let kind = entry.file_type().unwrap();
        if kind.is_dir() || kind.is_file() {
            same_flags(&entry.path(), &to.join(entry.file_name()));
        }
    }
    let file = fs::File::open(to).unwrap();
    ioctl_getflags(&file)
        .and_then(|present| ioctl_setflags(&file, (present - FLAGS) | flags(from).unwrap()))
        .unwrap();
}

fn xattrs(path: &Path) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut names = vec![0; 4096];
    let length = rustix::fs::llistxattr(path, &mut names).unwrap_or(0);
    let names = names[..length]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty());
    names
        .map(|name| {
            let mut value = vec![0; 4096];
            let length = rustix::fs::lgetxattr(path, name, &mut value).unwrap();
            (name.to_vec(), value[..length].to_vec())
        })
        .collect()
}

fn scan(root: &Path, exclude: &Exclude) -> BTreeMap<PathBuf, Seen> {
    let mut seen = BTreeMap::new();
    let mut firsts: BTreeMap<u64, PathBuf> = BTreeMap::new();
    let mut left = vec![root.to_owned()];
    while let Some(path) = left.pop() {
        let name = path.strip_prefix(root).unwrap().to_owned();
        let meta = fs::symlink_metadata(&path).unwrap();
        let kind = meta.file_type();
        let (kind, content) = if kind.is_dir() {
            let mut inside: Vec<PathBuf> = fs::read_dir(&path)
                .unwrap()
                .map(|entry| entry.unwrap().path())
                .collect();
            inside.retain(|inner| {
                *inner != root.join(".understudy")
                    && !exclude.covers_path(inner.strip_prefix(root).unwrap())
            });
            inside.sort();
            left.extend(inside.into_iter().rev());
            ("directory", Vec::new())
        } else if kind.is_symlink() {
            (
                "link",
                fs::read_link(&path)
                    .unwrap()
                    .as_os_str()
                    .as_bytes()
                    .to_vec(),
            )
        } else if kind.is_fifo() {
            ("fifo", Vec::new())
        } else {
            ("file", fs::read(&path).unwrap())
        };
        let directory = kind == "directory";
        let first = if directory {
            name.clone()
        } else {
            firsts
                .entry(meta.ino())
                .or_insert_with(|| name.clone())
                .clone()
        };
        let here = Seen {
            kind,
            mode: meta.mode(),
            owner: (meta.uid(), meta.gid()),
            mtime: (meta.mtime(), meta.mtime_nsec()),
            device: meta.rdev(),
            // The hidden directory is one of the root's.
            links: if name.as_os_str().is_empty() {
                0
            } else {
                meta.nlink()
            },
            first,
            content,
            xattrs: xattrs(&path),
            flags: (kind == "file" || directory)
                .then(|| flags(&path))
                .flatten(),
        };
        seen.insert(name, here);
    }
    if !exclude.is_empty() {
        // Excluded names are links as well, on the node where they are.
        let firsts: Vec<PathBuf> = seen.values().map(|seen| seen.first.clone()).collect();
        seen.values_mut().for_each(|seen| {
            seen.links = firsts.iter().filter(|first| **first == seen.first).count() as u64
        });
    }
    seen
}

/// What differs, a line each.
pub fn differences(left: &Path, right: &Path) -> Vec<String> {
    differences_but(&Exclude::default(), left, right)
}

/// The same without what is excluded.
pub fn differences_but(exclude: &Exclude, left: &Path, right: &Path) -> Vec<String> {
    let (left, right) = (scan(left, exclude), scan(right, exclude));
    let mut lines: Vec<String> = right
        .keys()
        .filter(|name| !left.contains_key(*name))
        .map(|name| format!("{name:?} is surplus"))
        .collect();
    for (name, here) in &left {
        match right.get(name) {
            None => lines.push(format!("{name:?} is missing")),
            Some(there) if there.content != here.content => {
                let at = here
                    .content
                    .iter()
                    .zip(&there.content)
                    .position(|(here, there)| here != there);
                let around = |seen: &Seen| {
                    at.map(|at| {
                        seen.content[at.saturating_sub(2)..]
                            .iter()
                            .take(8)
                            .copied()
                            .collect::<Vec<u8>>()
                    })
                };
                eprintln!("{:?} {:?}", around(here), around(there));
                let blocks: Vec<usize> = here
                    .content
                    .chunks(4096)
                    .zip(there.content.chunks(4096))
                    .enumerate()
                    .filter(|(_, (a, b))| a != b)
                    .map(|(n, _)| n)
                    .collect();
                eprintln!("{blocks:?}");
                lines.push(format!(
                    "{name:?}: content differs: {} and {} bytes, at {at:?}",
                    here.content.len(),
                    there.content.len()
                ));
            }
            Some(there) if there != here => {
                let brief = |seen: &Seen| {
                    format!(
                        "{} {:o} {:?} {:?} {} {:?} {:?} {:?}",
                        seen.kind,
                        seen.mode,
                        seen.owner,
                        seen.mtime,
                        seen.links,
                        seen.first,
                        seen.xattrs,
                        seen.flags
                    )
                };
                lines.push(format!("{name:?}: {} | {}", brief(here), brief(there)));
            }
            Some(_) => {}
        }
    }
    lines
}
