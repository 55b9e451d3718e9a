//! Generates a tree of many files with a manifest of their digests, and lists trees for comparison.
//!
//! The listing uses no product code. Each line contains the path, type, mode, owner, modification
//! time in nanoseconds, links, BLAKE3 digest of the content, symlink target, device number and
//! extended attributes. Two trees are equal if their listings are.

use super::{io_error_mapper, map_on_all_cores};
use fsrepl_types::report::Failure;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

const FILES_PER_DIR: u32 = 100;
const SUBDIRS_PER_DIR: u32 = 32;

#[derive(Debug, Serialize, Deserialize)]
pub struct TreeSize {
    pub files: u64,
    pub bytes: u64,
}

/// Writes `files` files under `root`, and a line `DIGEST PATH` for each to `manifest`.
pub fn generate_tree(root: &Path, files: u32, manifest: &Path) -> Result<TreeSize, Failure> {
    let directories = map_on_all_cores(files.div_ceil(FILES_PER_DIR) as usize, |dir_index| {
        generate_directory_files(root, files, dir_index as u32)
    });
    let (lines, bytes): (String, Vec<u64>) = directories
        .map_err(io_error_mapper("cannot write a sample file"))?
        .into_iter()
        .unzip();
    fs::write(manifest, lines).map_err(io_error_mapper(
        "cannot write the checksums of the sample files",
    ))?;
    Ok(TreeSize {
        files: files.into(),
        bytes: bytes.iter().sum(),
    })
}

/// Writes the files of one directory. Returns its manifest lines and its size in bytes.
fn generate_directory_files(root: &Path, files: u32, dir_index: u32) -> io::Result<(String, u64)> {
    let (mut lines, mut bytes, mut content) = (String::new(), 0, Vec::new());
    let relative = format!(
        "{:03}/{:02}",
        dir_index / SUBDIRS_PER_DIR,
        dir_index % SUBDIRS_PER_DIR
    );
    fs::create_dir_all(root.join(&relative))?;
    let first = dir_index * FILES_PER_DIR;
    for number in first..(first + FILES_PER_DIR).min(files) {
        generate_content(number, &mut content);
        let path = format!("{relative}/file-{number:07}");
        fs::write(root.join(&path), &content)?;
        bytes += content.len() as u64;
        lines += &format!("{} {path}\n", blake3::hash(&content));
    }
    Ok((lines, bytes))
}

/// Generates the content of a file. As with mail or web content, most files are small and a few are
/// larger.
fn generate_content(number: u32, content: &mut Vec<u8>) {
    let mut state = u64::from(number).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let size = if number % 1000 == 999 {
        256 * 1024
    } else {
        64 + (next_random(&mut state) % 2000) as usize
    };
    content.clear();
    while content.len() < size {
        content.extend_from_slice(&next_random(&mut state).to_le_bytes());
    }
    content.truncate(size);
}

/// SplitMix64, which is fast and gives every file different content.
fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

/// The metadata directory of understudy, which is not visible through the FUSE mount.
const META_DIR: &str = ".understudy";
/// The maximum size in bytes of an extended attribute's value or of the list of names.
const MAX_XATTR_LEN: usize = 64 * 1024;

/// Writes the sorted listing of the tree under `root`. Returns the number of lines.
pub fn write_tree_listing(root: &Path, out: &mut impl Write) -> io::Result<usize> {
    let mut paths = vec![root.to_owned()];
    collect_paths(root, root, &mut paths)?;
    paths.sort_unstable();
    let lines = map_on_all_cores(paths.len(), |index| describe_path(root, &paths[index]))?;
    // Map each inode to its first path, so that further hard links to it can name that path.
    let mut first: HashMap<u64, usize> = HashMap::new();
    for (index, (inode, links, text)) in lines.into_iter().enumerate() {
        let first_link = if links > 1 {
            *first.entry(inode).or_insert(index)
        } else {
            index
        };
        writeln!(
            out,
            "{text} links={links}{}",
            if first_link == index {
                String::new()
            } else {
                format!(" same-as={}", paths[first_link].display())
            }
        )?;
    }
    Ok(paths.len())
}

fn collect_paths(root: &Path, dir: &Path, paths: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if dir == root && entry.file_name() == META_DIR {
            continue;
        }
        paths.push(entry.path());
        if entry.file_type()?.is_dir() {
            collect_paths(root, &entry.path(), paths)?;
        }
    }
    Ok(())
}

/// Returns the inode number, the link count (1 for a directory) and the listing line of a path.
fn describe_path(root: &Path, path: &Path) -> io::Result<(u64, u64, String)> {
    let meta = fs::symlink_metadata(path)?;
    let kind = meta.file_type();
    let description = if kind.is_dir() {
        "dir".into()
    } else if kind.is_symlink() {
        format!(
            "link {}",
            escape_for_listing(fs::read_link(path)?.as_os_str().as_bytes())
        )
    } else if kind.is_file() {
        format!("file {} {}", meta.size(), hash_content(path)?)
    } else if kind.is_block_device() || kind.is_char_device() {
        format!("device {}", meta.rdev())
    } else {
        "other".into()
    };
    let name = escape_for_listing(
        path.strip_prefix(root)
            .unwrap_or(path)
            .as_os_str()
            .as_bytes(),
    );
    let links = if kind.is_dir() { 1 } else { meta.nlink() };
    Ok((
        meta.ino(),
        links,
        format!(
            "/{name} {description} {}{}",
            describe_metadata(&meta),
            describe_xattrs(path)?
        ),
    ))
}

fn describe_metadata(meta: &Metadata) -> String {
    format!(
        "mode={:o} owner={}:{} time={}.{:09}",
        meta.mode(),
        meta.uid(),
        meta.gid(),
        meta.mtime(),
        meta.mtime_nsec()
    )
}

fn hash_content(path: &Path) -> io::Result<blake3::Hash> {
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut fs::File::open(path)?, &mut hasher)?;
    Ok(hasher.finalize())
}

fn describe_xattrs(path: &Path) -> io::Result<String> {
    let mut names = vec![0; MAX_XATTR_LEN];
    let length = match rustix::fs::llistxattr(path, &mut names) {
        Ok(length) => length,
        Err(rustix::io::Errno::NOTSUP) => 0,
        Err(err) => return Err(err.into()),
    };
    let mut sorted: Vec<&[u8]> = names[..length]
        .split(|&byte| byte == 0)
        .filter(|name| !name.is_empty())
        .collect();
    sorted.sort_unstable();
    let mut text = String::new();
    for name in sorted {
        let mut value = vec![0; MAX_XATTR_LEN];
        let length = rustix::fs::lgetxattr(path, name, &mut value)?;
        text += &format!(
            " {}={}",
            escape_for_listing(name),
            blake3::hash(&value[..length])
        );
    }
    Ok(text)
}

fn escape_for_listing(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string().replace(' ', "\\x20")
}

/// Removes the lines of excluded paths from a listing. The supported pattern forms are `/name`,
/// `/*suffix` and `/directory/**`.
pub fn remove_excluded_paths(text: &str, excluded: &[String]) -> String {
    let is_excluded = |path: &str| {
        excluded
            .iter()
            .any(|pattern| matches_pattern(pattern, path))
    };
    let kept = text
        .lines()
        .filter(|line| !is_excluded(line.split(' ').next().unwrap_or_default()));
    kept.flat_map(|line| [line, "\n"]).collect()
}

fn matches_pattern(pattern: &str, path: &str) -> bool {
    if let Some(directory) = pattern.strip_suffix("**") {
        return path.len() > directory.len() && path.starts_with(directory);
    }
    match pattern.strip_prefix("/*") {
        Some(suffix) => path
            .strip_prefix('/')
            .is_some_and(|name| !name.contains('/') && name.ends_with(suffix)),
        None => path == pattern,
    }
}

/// Returns the first `limit` paths whose lines differ.
pub fn find_differing_paths(a: &str, b: &str, limit: usize) -> Vec<String> {
    let lines = |text: &str| {
        text.lines()
            .map(str::to_owned)
            .collect::<std::collections::BTreeSet<_>>()
    };
    let (a, b) = (lines(a), lines(b));
    let names = a
        .symmetric_difference(&b)
        .map(|line| line.split(' ').next().unwrap_or_default().to_owned());
    names
        .collect::<std::collections::BTreeSet<_>>()
        .into_iter()
        .take(limit)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    fn list_tree_to_string(root: &Path) -> String {
        let mut out = Vec::new();
        write_tree_listing(root, &mut out).expect("readable");
        String::from_utf8(out).expect("text")
    }

    fn create_sample_tree() -> tempfile::TempDir {
        let tmp = tempfile::tempdir().expect("a directory");
        fs::create_dir(tmp.path().join("d")).expect("created");
        fs::write(tmp.path().join("d/a b"), "one").expect("written");
        fs::hard_link(tmp.path().join("d/a b"), tmp.path().join("d/c")).expect("linked");
        symlink("a b", tmp.path().join("d/s")).expect("linked");
        tmp
    }

    #[test]
    fn excluded_paths_are_omitted() {
        let text =
            "/a.pid file\n/d/a.pid file\n/tmp dir\n/tmp/x file\n/ibtmp1 file\n/ibtmp10 file\n";
        let excluded = ["/*.pid", "/tmp/**", "/ibtmp1"].map(str::to_owned);
        assert_eq!(
            remove_excluded_paths(text, &excluded),
            "/d/a.pid file\n/tmp dir\n/ibtmp10 file\n"
        );
        assert_eq!(remove_excluded_paths(text, &[]), text);
    }

    #[test]
    fn listing_detects_every_kind_of_change() {
        let tmp = create_sample_tree();
        let path = |name: &str| tmp.path().join(name);
        let before = list_tree_to_string(tmp.path());
        assert_eq!(
            find_differing_paths(&before, &list_tree_to_string(tmp.path()), 5),
            Vec::<String>::new()
        );
        assert!(
            before.contains("same-as=") && before.contains("/d/s link a\\x20b"),
            "{before}"
        );
        let changes: [&dyn Fn(); 4] = [
            &|| fs::set_permissions(path("d/c"), fs::Permissions::from_mode(0o600)).expect("set"),
            &|| {
                fs::File::options()
                    .write(true)
                    .open(path("d/c"))
                    .expect("opened")
                    .set_modified(std::time::UNIX_EPOCH)
                    .expect("set")
            },
            &|| fs::write(path("d/c"), "two").expect("written"),
            &|| fs::remove_file(path("d/s")).expect("removed"),
        ];
        let mut last = before;
        for change in changes {
            change();
            let now = list_tree_to_string(tmp.path());
            assert!(!find_differing_paths(&last, &now, 5).is_empty(), "{now}");
            last = now;
        }
    }
}
