//! Walks the compared directories, and digests their files.
//!
//! Other users own some of these directories. Every entry is therefore opened relative to its
//! parent, and no link below a root is followed.

use super::ScanError;
use super::accounts::AccountTables;
use super::software::{PackagedFile, PackagedFiles};
use super::stamp::Stamp;
use crate::hosts::added_lines::{is_added_line, split_lines};
use crate::hosts::{limits, places};
use cluster_api::hosts::{Access, Content, FileEntry, is_below_any};
use cluster_config::jobs;
use fsrepl::os::resolved_dir::open_configured_dir;
use md5::{Digest, Md5};
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, openat, readlinkat, statat};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The extended attribute that holds a file's ACL.
pub const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
/// The extended attributes that grant rights. They are compared, but not copied.
const PRIVILEGE_ATTRIBUTES: &[&str] = &[ACL_ATTRIBUTE, "security.capability"];
const MAX_ATTRIBUTE_BYTES: usize = 4096;
const PERMISSION_BITS: u32 = 0o7777;
/// The length of a file's digest, in hexadecimal digits.
const DIGEST_LEN: usize = 32;

/// The result of reading a regular file.
#[derive(Clone)]
pub struct Digests {
    pub content: Content,
    /// The digest that dpkg records for a configuration file, if the file can be copied.
    md5: Option<String>,
}

/// The digests of the last scan, so that an unchanged file is not read again.
#[derive(Default)]
pub struct ContentCache(HashMap<PathBuf, (Stamp, Digests)>);

impl ContentCache {
    /// Forgets all that is not among `files`.
    pub fn retain(&mut self, files: &BTreeMap<PathBuf, FileEntry>) {
        self.0.retain(|path, _| files.contains_key(path));
    }
}

pub struct Context<'a> {
    pub skipped: &'a BTreeSet<PathBuf>,
    pub accounts: &'a AccountTables,
    pub packaged: &'a PackagedFiles,
}

/// Returns the entries in and below `roots`.
pub fn scan(
    roots: &BTreeSet<PathBuf>,
    context: &Context<'_>,
    cache: &mut ContentCache,
) -> Result<BTreeMap<PathBuf, FileEntry>, ScanError> {
    let mut walk = Walk {
        context,
        cache,
        files: BTreeMap::new(),
        max_files: limits::MAX_FILES,
        is_tree: false,
    };
    for root in roots {
        if !walk.files.contains_key(root) && !is_below_any(root, context.skipped) {
            walk.visit_root(root)?;
        }
    }

    let mut files = walk.files;
    rename_parked_jobs(&mut files);
    Ok(files)
}

/// Returns the entries of an installation or a web root, without generated ones. It compares large
/// files by their size. `cache` must serve no other directory.
pub fn scan_tree(
    root: &Path,
    max_files: usize,
    context: &Context<'_>,
    cache: &mut ContentCache,
) -> Result<BTreeMap<PathBuf, FileEntry>, ScanError> {
    let mut walk = Walk {
        context,
        cache,
        files: BTreeMap::new(),
        max_files,
        is_tree: true,
    };
    let result = walk.visit_root(root);

    walk.cache.retain(&walk.files);
    result.map(|()| walk.files)
}

/// Lists each parked job under its usual name, unless an active version has that.
fn rename_parked_jobs(files: &mut BTreeMap<PathBuf, FileEntry>) {
    let is_parked = |path: &PathBuf, _: &mut FileEntry| jobs::from_parked_path(path).is_some();
    for (path, entry) in Vec::from_iter(files.extract_if(.., is_parked)) {
        let job = jobs::from_parked_path(&path).unwrap_or(path);
        files.entry(job).or_insert(FileEntry {
            is_parked: true,
            ..entry
        });
    }
}

struct Walk<'a> {
    context: &'a Context<'a>,
    cache: &'a mut ContentCache,
    files: BTreeMap<PathBuf, FileEntry>,
    max_files: usize,
    /// True in [`scan_tree`].
    is_tree: bool,
}

impl Walk<'_> {
    fn visit_root(&mut self, root: &Path) -> Result<(), ScanError> {
        let Some((parent, name)) = root.parent().zip(root.file_name()) else {
            return Err(ScanError::TooManyFiles(root.to_owned()));
        };
        match open_configured_dir(parent) {
            Ok(dir) => self.visit(&dir, name, root, 0),
            Err(err) => {
                self.record_error(root, &err);
                Ok(())
            }
        }
    }

    /// Records the entry `name` of `dir`, and all below it. `path` is only its name in the result.
    fn visit(
        &mut self,
        dir: &File,
        name: &OsStr,
        path: &Path,
        depth: usize,
    ) -> Result<(), ScanError> {
        if self.files.len() >= self.max_files || depth > limits::MAX_DEPTH {
            let parent = path.parent().unwrap_or(path);
            return Err(ScanError::TooManyFiles(parent.to_owned()));
        }
        let subdirectory = match self.record_entry(dir, name, path) {
            Ok(Some(subdirectory)) => subdirectory,
            Ok(None) => return Ok(()),
            Err(err) => {
                self.record_error(path, &err);
                return Ok(());
            }
        };

        let fail = |err: Errno| ScanError::reading(path)(err.into());
        for child in Dir::read_from(&subdirectory).map_err(fail)? {
            let child = child.map_err(fail)?;
            let name = OsStr::from_bytes(child.file_name().to_bytes());
            let child_path = path.join(to_valid_unicode(name));
            let is_skipped = self.context.skipped.contains(&child_path)
                || self.is_tree && places::is_generated(name.as_ref());
            if name != "." && name != ".." && !is_skipped && !places::is_own_file(&child_path) {
                self.visit(&subdirectory, name, &child_path, depth + 1)?;
            }
        }
        Ok(())
    }

    /// Returns the open entry if it is a directory. Sockets, pipes and devices are left out.
    fn record_entry(&mut self, dir: &File, name: &OsStr, path: &Path) -> io::Result<Option<File>> {
        let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let mut entry = FileEntry {
            content: Content::Directory,
            access: read_access(&stat, self.context.accounts),
            package: None,
            is_parked: false,
        };
        let mut subdirectory = None;
        let packaged = self.context.packaged.get(path);

        match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => subdirectory = Some(open_entry(dir, name, OFlags::DIRECTORY)?),
            FileType::Symlink => {
                let target = readlinkat(dir, name, Vec::new())?;
                let target = to_valid_unicode(OsStr::from_bytes(target.as_bytes()));
                entry.content = Content::Link(target.into());
                let link = packaged.filter(|file| file.md5.is_none());
                entry.package = link.map(|file| file.package.clone());
            }
            // Reading a large file that the application keeps writing would take too much time.
            FileType::RegularFile if self.is_tree && is_large(&stat) => {
                entry.package = packaged.map(|file| file.package.clone());
                entry.content = Content::File {
                    digest: format!("{} bytes", stat.st_size),
                    can_copy: false,
                };
            }
            FileType::RegularFile => {
                let digests = self.look_up_digests(dir, name, path, Stamp::new(&stat))?;
                let unmodified = packaged.filter(|file| is_unmodified(file, &digests));
                entry.package = unmodified.map(|file| file.package.clone());
                entry.content = digests.content;
            }
            _ => return Ok(None),
        }
        self.files.insert(path.to_owned(), entry);
        Ok(subdirectory)
    }

    fn look_up_digests(
        &mut self,
        dir: &File,
        name: &OsStr,
        path: &Path,
        stamp: Stamp,
    ) -> io::Result<Digests> {
        if let Some((known, digests)) = self.cache.0.get(path)
            && *known == stamp
        {
            return Ok(digests.clone());
        }

        let is_settled = stamp.is_settled();
        let (digests, _) = read_file(&open_entry(dir, name, OFlags::empty())?, path)?;
        if is_settled {
            let cached = (stamp, digests.clone());
            self.cache.0.insert(path.to_owned(), cached);
        }
        Ok(digests)
    }

    fn record_error(&mut self, path: &Path, err: &io::Error) {
        if err.kind() == io::ErrorKind::NotFound {
            return;
        }
        let entry = build_unreadable_entry(err.to_string());
        self.files.insert(path.to_owned(), entry);
    }
}

pub fn build_unreadable_entry(reason: String) -> FileEntry {
    FileEntry {
        content: Content::Unreadable(reason),
        access: Access::default(),
        package: None,
        is_parked: false,
    }
}

fn is_large(stat: &Stat) -> bool {
    stat.st_size.unsigned_abs() > limits::MAX_COPY_BYTES
}

fn is_unmodified(file: &PackagedFile, digests: &Digests) -> bool {
    file.md5.is_none() || file.md5 == digests.md5
}

/// Escapes and marks a name that is not UTF-8, because inventories are exchanged as JSON.
fn to_valid_unicode(name: &OsStr) -> String {
    let escape = || {
        format!(
            "{}{}",
            char::REPLACEMENT_CHARACTER,
            name.as_bytes().escape_ascii()
        )
    };
    name.to_str().map_or_else(escape, str::to_owned)
}

/// Opens `name` for reading. It neither follows a link nor waits for the writer of a pipe.
pub fn open_entry(dir: impl AsFd, name: &OsStr, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    Ok(openat(dir, name, flags, Mode::empty())?.into())
}

pub fn read_access(stat: &Stat, accounts: &AccountTables) -> Access {
    Access {
        user: accounts.name_user(stat.st_uid),
        group: accounts.name_group(stat.st_gid),
        mode: stat.st_mode & PERMISSION_BITS,
    }
}

/// Like [`read_file`], for the file at `source`. Also returns its attributes.
pub fn read_file_at(source: &Path, path: &Path) -> io::Result<(Stat, Digests, Vec<u8>)> {
    let parts = source.parent().zip(source.file_name());
    let (parent, name) = parts.ok_or(io::ErrorKind::InvalidInput)?;
    let file = open_entry(open_configured_dir(parent)?, name, OFlags::empty())?;
    let (digests, bytes) = read_file(&file, path)?;
    Ok((rustix::fs::fstat(&file)?, digests, bytes))
}

/// Returns the digests of the regular file at `path`, and its content if that can be copied.
fn read_file(file: &File, path: &Path) -> io::Result<(Digests, Vec<u8>)> {
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut hasher = blake3::Hasher::new();
    let mut has_attributes = false;
    for name in PRIVILEGE_ATTRIBUTES {
        let mut value = [0; MAX_ATTRIBUTE_BYTES];
        let len = match rustix::fs::fgetxattr(file, *name, &mut value[..]) {
            Err(Errno::NODATA | Errno::NOTSUP) => 0,
            other => other?,
        };
        hasher.update(&value[..len]);
        has_attributes |= len > 0;
    }

    let mut bytes = Vec::new();
    let is_small = metadata.len() <= limits::MAX_COPY_BYTES;
    if is_small {
        file.take(limits::MAX_COPY_BYTES).read_to_end(&mut bytes)?;
        hash_lines(&mut hasher, &bytes, path);
    } else if metadata.len() <= limits::MAX_DIGEST_BYTES {
        hasher.update_reader(file.take(limits::MAX_DIGEST_BYTES))?;
    } else {
        hasher.update(&metadata.len().to_le_bytes());
    }

    let is_plain = is_small && !has_attributes;
    let to_hex = |byte: &u8| format!("{byte:02x}");
    let digests = Digests {
        content: Content::File {
            digest: hasher.finalize().to_hex()[..DIGEST_LEN].to_owned(),
            can_copy: is_plain,
        },
        md5: is_plain.then(|| Md5::digest(&bytes).iter().map(to_hex).collect()),
    };
    Ok((digests, bytes))
}

fn hash_lines(hasher: &mut blake3::Hasher, bytes: &[u8], path: &Path) {
    // `crontab` writes the time of the edit into a comment.
    let ignores_comments = jobs::is_crontab(path);
    for line in split_lines(bytes) {
        let is_ignored = is_added_line(path, line) || ignores_comments && line.starts_with(b"#");
        if !is_ignored {
            hasher.update(line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};

    struct Tree {
        dir: tempfile::TempDir,
        conffiles: PackagedFiles,
        cache: ContentCache,
    }

    impl Tree {
        fn new() -> Tree {
            Tree {
                dir: tempfile::tempdir().unwrap(),
                conffiles: BTreeMap::new(),
                cache: ContentCache::default(),
            }
        }

        fn at(&self, name: impl AsRef<Path>) -> PathBuf {
            self.dir.path().join(name)
        }

        fn scan(&mut self) -> Result<BTreeMap<PathBuf, FileEntry>, ScanError> {
            let context = Context {
                skipped: &BTreeSet::from([self.at("replicated")]),
                accounts: &AccountTables::default(),
                packaged: &self.conffiles,
            };
            let roots = [self.dir.path().to_owned(), self.at("missing/root")];
            scan(&BTreeSet::from(roots), &context, &mut self.cache)
        }
    }

    #[test]
    fn every_change_is_seen_except_in_skipped_places_and_added_lines() {
        let mut tree = Tree::new();
        fs::create_dir(tree.at("replicated")).unwrap();
        fs::write(tree.at("settings"), "one\n").unwrap();
        fs::write(tree.at("pg_hba.conf"), "one\n").unwrap();
        let first = tree.scan().unwrap();

        fs::write(tree.at("replicated/data"), "changed").unwrap();
        fs::write(tree.at("settings~"), "old").unwrap();
        fs::write(tree.at("pg_hba.conf"), "added # understudy\none\n").unwrap();
        assert_eq!(tree.scan().unwrap(), first);

        let changes: [fn(&Tree); 6] = [
            |tree| fs::write(tree.at("settings"), "one\nlimit # understudy\n").unwrap(),
            |tree| fs::write(tree.at("settings"), "two\n").unwrap(),
            |tree| fs::write(tree.at("settings"), "owt\n").unwrap(),
            |tree| {
                fs::set_permissions(tree.at("settings"), PermissionsExt::from_mode(0o1)).unwrap()
            },
            |tree| symlink("/etc", tree.at("link")).unwrap(),
            |tree| fs::write(tree.at(OsStr::from_bytes(b"b\xfcro")), "").unwrap(),
        ];
        let mut previous = first;
        for change in changes {
            change(&tree);
            let files = tree.scan().unwrap();
            assert_ne!(files, previous);
            previous = files;
        }
        assert_eq!(previous.len(), 5, "the link is not followed");
        serde_json::to_string(&previous).unwrap();
    }

    #[test]
    fn configuration_file_belongs_to_its_package_until_it_is_edited() {
        let mut tree = Tree::new();
        let path = tree.at("settings");
        let conffile = PackagedFile {
            package: "shop".into(),
            md5: Some("900150983cd24fb0d6963f7d28e17f72".into()),
        };
        tree.conffiles.insert(path.clone(), conffile);

        for (text, package) in [("abc", Some("shop")), ("abd", None)] {
            fs::write(&path, text).unwrap();
            assert_eq!(tree.scan().unwrap()[&path].package.as_deref(), package);
        }
    }

    #[test]
    fn too_many_files_are_an_error_and_no_partial_result() {
        let mut tree = Tree::new();
        for number in 0..limits::MAX_FILES {
            symlink("target", tree.at(number.to_string())).unwrap();
        }
        assert!(matches!(tree.scan(), Err(ScanError::TooManyFiles(_))));
    }
}
