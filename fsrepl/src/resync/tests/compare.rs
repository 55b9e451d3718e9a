//! Compares two trees using only ordinary system calls.

use super::Exclude;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The properties of one name that must be equal on both replicas.
#[derive(Debug, PartialEq, Eq)]
struct EntryState {
    kind: &'static str,
    mode: u32,
    owner: (u32, u32),
    mtime: (i64, i64),
    device: u64,
    links: u64,
    /// The first path that refers to the same inode, which identifies hard links.
    first_link: PathBuf,
    content: Vec<u8>,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The inode flags, for files and directories.
    flags: Option<IFlags>,
}

/// The flags that users can set. The others describe how a file is stored.
const FLAGS: IFlags = IFlags::IMMUTABLE
    .union(IFlags::APPEND)
    .union(IFlags::NODUMP)
    .union(IFlags::NOATIME);

/// Returns the inode flags, like lsattr(1).
fn read_inode_flags(path: &Path) -> Option<IFlags> {
    Some(ioctl_getflags(fs::File::open(path).unwrap()).ok()? & FLAGS)
}

/// Clears the inode flags below `root`, so that the tree can be removed.
pub fn clear_inode_flags_recursively(root: &Path) {
    let _ = fs::File::open(root)
        .map(|file| ioctl_getflags(&file).map(|flags| ioctl_setflags(&file, flags - FLAGS)));
    for entry in fs::read_dir(root).into_iter().flatten().flatten() {
        let kind = entry.file_type().unwrap();
        if kind.is_dir() || kind.is_file() {
            clear_inode_flags_recursively(&entry.path());
        }
    }
}

/// Recursively copies the inode flags from `from` to `to`.
pub fn copy_inode_flags_recursively(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).into_iter().flatten().flatten() {
        let kind = entry.file_type().unwrap();
        if kind.is_dir() || kind.is_file() {
            copy_inode_flags_recursively(&entry.path(), &to.join(entry.file_name()));
        }
    }
    let file = fs::File::open(to).unwrap();
    ioctl_getflags(&file)
        .and_then(|present| {
            ioctl_setflags(&file, (present - FLAGS) | read_inode_flags(from).unwrap())
        })
        .unwrap();
}

fn read_xattrs(path: &Path) -> BTreeMap<Vec<u8>, Vec<u8>> {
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

fn scan_tree(root: &Path, exclude: &Exclude) -> BTreeMap<PathBuf, EntryState> {
    let mut seen = BTreeMap::new();
    let mut first_links: BTreeMap<u64, PathBuf> = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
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
                    && !exclude.is_path_excluded(inner.strip_prefix(root).unwrap())
            });
            inside.sort();
            pending.extend(inside.into_iter().rev());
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
        let first_link = if directory {
            name.clone()
        } else {
            first_links
                .entry(meta.ino())
                .or_insert_with(|| name.clone())
                .clone()
        };
        let state = EntryState {
            kind,
            mode: meta.mode(),
            owner: (meta.uid(), meta.gid()),
            mtime: (meta.mtime(), meta.mtime_nsec()),
            device: meta.rdev(),
            // The root's link count includes the metadata directory.
            links: if name.as_os_str().is_empty() {
                0
            } else {
                meta.nlink()
            },
            first_link,
            content,
            xattrs: read_xattrs(&path),
            flags: (kind == "file" || directory)
                .then(|| read_inode_flags(&path))
                .flatten(),
        };
        seen.insert(name, state);
    }
    if !exclude.is_empty() {
        // Excluded names count as links only on the node that has them, so recount without them.
        let first_links: Vec<PathBuf> = seen.values().map(|seen| seen.first_link.clone()).collect();
        seen.values_mut().for_each(|seen| {
            seen.links = first_links
                .iter()
                .filter(|first_link| **first_link == seen.first_link)
                .count() as u64
        });
    }
    seen
}

/// Returns one line per difference between the trees.
pub fn diff_trees(left: &Path, right: &Path) -> Vec<String> {
    diff_trees_excluding(&Exclude::default(), left, right)
}

/// Like [`diff_trees`], but ignores excluded paths.
pub fn diff_trees_excluding(exclude: &Exclude, left: &Path, right: &Path) -> Vec<String> {
    let (left, right) = (scan_tree(left, exclude), scan_tree(right, exclude));
    let mut lines: Vec<String> = right
        .keys()
        .filter(|name| !left.contains_key(*name))
        .map(|name| format!("{name:?} is unexpected"))
        .collect();
    for (name, expected) in &left {
        match right.get(name) {
            None => lines.push(format!("{name:?} is missing")),
            Some(actual) if actual.content != expected.content => {
                let at = expected
                    .content
                    .iter()
                    .zip(&actual.content)
                    .position(|(expected, actual)| expected != actual);
                let around = |seen: &EntryState| {
                    at.map(|at| {
                        seen.content[at.saturating_sub(2)..]
                            .iter()
                            .take(8)
                            .copied()
                            .collect::<Vec<u8>>()
                    })
                };
                eprintln!("{:?} {:?}", around(expected), around(actual));
                let blocks: Vec<usize> = expected
                    .content
                    .chunks(4096)
                    .zip(actual.content.chunks(4096))
                    .enumerate()
                    .filter(|(_, (a, b))| a != b)
                    .map(|(n, _)| n)
                    .collect();
                eprintln!("{blocks:?}");
                lines.push(format!(
                    "{name:?}: content differs: {} and {} bytes, at {at:?}",
                    expected.content.len(),
                    actual.content.len()
                ));
            }
            Some(actual) if actual != expected => {
                let brief = |seen: &EntryState| {
                    format!(
                        "{} {:o} {:?} {:?} {} {:?} {:?} {:?}",
                        seen.kind,
                        seen.mode,
                        seen.owner,
                        seen.mtime,
                        seen.links,
                        seen.first_link,
                        seen.xattrs,
                        seen.flags
                    )
                };
                lines.push(format!("{name:?}: {} | {}", brief(expected), brief(actual)));
            }
            Some(_) => {}
        }
    }
    lines
}
