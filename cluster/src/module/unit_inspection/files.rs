//! Examines an application's directories. Every walk is bounded, and follows no symbolic link.

use cluster_config::accounts::{Account, AccountKind};
use cluster_config::import::unit::{Contents, PathClass, classify_path, is_printable_path};
use fsrepl::engine::mount::has_engine_mount;
use rustix::fs::OFlags;
use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, Metadata, OpenOptions};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// The maximum number of entries that one walk visits, and its maximum duration.
const WALK_LIMITS: (usize, Duration) = (100_000, Duration::from_secs(3));
/// The directories below which an application's own directories are searched.
const SEARCH_ROOTS: [&str; 7] = [
    "/etc",
    "/opt",
    "/srv",
    "/var/lib",
    "/var/opt",
    "/var/spool",
    "/var/www",
];
/// The depth of that search.
const SEARCH_DEPTH: usize = 3;
/// The depth down to which the name of a file may show a dependence on the host name. Deeper files,
/// such as those of a maildir, often only have it to be unique.
const HOSTNAME_DEPTH: usize = 2;
/// The maximum number of users, and of groups, that are recorded as the owners of a directory.
const MAX_OWNERS: usize = 100;

/// Visits the entries below `root` breadth first, each with its depth. A directory is entered if
/// `visit` returns true.
fn walk(root: &Path, mut visit: impl FnMut(&Path, &Metadata, usize) -> bool) {
    let (mut remaining, deadline) = (WALK_LIMITS.0, Instant::now() + WALK_LIMITS.1);
    let mut pending = VecDeque::from([(root.to_owned(), 1)]);
    while let Some((dir, depth)) = pending.pop_front() {
        let (device, entries) = (
            fs::symlink_metadata(&dir).map(|found| found.dev()),
            fs::read_dir(&dir),
        );
        for entry in entries.into_iter().flatten().flatten() {
            if remaining == 0 || Instant::now() > deadline {
                return;
            }
            remaining -= 1;
            let (path, Ok(info)) = (entry.path(), entry.metadata()) else {
                continue;
            };
            let is_foreign =
                || device.as_ref().ok() != Some(&info.dev()) && has_engine_mount(&path);
            if is_printable_path(&path)
                && !is_foreign()
                && visit(&path, &info, depth)
                && info.is_dir()
            {
                pending.push_back((path, depth + 1));
            }
        }
    }
}

/// The IDs with which an application runs, except those that unrelated services share.
#[derive(Default)]
pub(super) struct Credentials {
    pub users: BTreeSet<u32>,
    pub groups: BTreeSet<u32>,
}

impl Credentials {
    /// Returns true if the directory was made writable for these users or groups in particular.
    pub fn may_write(&self, info: &Metadata) -> bool {
        info.is_dir()
            && (self.users.contains(&info.uid())
                || self.groups.contains(&info.gid()) && info.mode() & 0o020 != 0)
    }

    /// Returns the outermost of such directories in the usual places.
    pub fn find_directories(&self) -> Vec<PathBuf> {
        let mut found = Vec::new();
        for root in SEARCH_ROOTS.iter().filter(|_| !self.users.is_empty()) {
            walk(root.as_ref(), |path, info, depth| {
                let is_candidate = matches!(
                    classify_path(path),
                    PathClass::Data(_) | PathClass::Settings(_)
                );
                let is_own = is_candidate && self.may_write(info);
                found.extend(is_own.then(|| path.to_owned()));
                is_candidate && !is_own && info.uid() == 0 && depth < SEARCH_DEPTH
            });
        }
        found
    }
}

/// Returns the files below `root` that were modified after `since`.
pub(super) fn find_modified_files(root: &Path, since: SystemTime) -> Vec<PathBuf> {
    let mut found = Vec::new();
    walk(root, |path, info, _| {
        let is_modified = info.is_file() && info.modified().is_ok_and(|time| time > since);
        // One file is enough to show that its directory is written.
        let is_new_directory = found
            .last()
            .is_none_or(|last: &PathBuf| last.parent() != path.parent() || is_transient(last));
        if is_modified && is_new_directory {
            found.push(path.to_owned());
        }
        true
    });
    found
}

/// Finds the owners of the files in `root`, and a name that contains `hostname`.
pub fn scan_directory(root: &Path, hostname: &str) -> Contents {
    let (mut users, mut groups, mut contents) =
        (BTreeSet::new(), BTreeSet::new(), Contents::default());
    let mut record = |info: &Metadata| {
        users.insert(info.uid());
        groups.insert(info.gid());
    };
    fs::metadata(root).iter().for_each(&mut record);
    let short_name = hostname.split('.').next().unwrap_or(hostname);
    walk(root, |path, info, depth| {
        record(info);
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_relevant = (info.is_dir() || depth <= HOSTNAME_DEPTH) && !name.ends_with(".pid");
        if is_relevant && contains_word(&name, short_name) {
            contents
                .named_after_host
                .get_or_insert_with(|| path.to_owned());
        }
        true
    });
    for (kind, ids) in [(AccountKind::User, users), (AccountKind::Group, groups)] {
        let accounts = ids
            .into_iter()
            .take(MAX_OWNERS)
            .filter_map(|id| Account::find_by_id(kind, id));
        contents.owners.extend(accounts);
    }
    contents
}

/// Returns true if `word` occurs in `text`, and is not part of a longer word.
fn contains_word(text: &str, word: &str) -> bool {
    let is_part = |c: char| c.is_ascii_alphanumeric();
    let is_alone = |(at, _): (usize, &str)| {
        !text[..at].ends_with(is_part) && !text[at + word.len()..].starts_with(is_part)
    };
    !word.is_empty() && text.match_indices(word).any(is_alone)
}

/// Returns true if `file` looks like a log, a cache or another file that a restart does not need.
/// Databases also call their journals logs, so a log must contain text.
pub(super) fn is_transient(file: &Path) -> bool {
    let has_extension = |list: &[&str]| {
        file.extension()
            .is_some_and(|found| list.iter().any(|entry| found == *entry))
    };
    // The first components are those of the application's directory, such as /srv/cache.
    let is_below = |list: &[&str]| {
        file.parent().is_some_and(|dir| {
            dir.iter()
                .skip(3)
                .any(|name| list.iter().any(|entry| name == *entry))
        })
    };
    let is_in_sticky_dir = file
        .parent()
        .and_then(|dir| dir.metadata().ok())
        .is_some_and(|dir| dir.mode() & 0o1002 == 0o1002);
    let is_named_like_log = has_extension(&["log", "err", "out"]) || is_below(&["log", "logs"]);
    is_in_sticky_dir
        || has_extension(&["pid", "lock"])
        || is_below(&["cache", ".cache", "tmp", "temp"])
        || is_named_like_log && begins_with_text(file)
}

fn begins_with_text(path: &Path) -> bool {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = OpenOptions::new()
        .read(true)
        .custom_flags(flags.bits().cast_signed())
        .open(path);
    let file = file
        .ok()
        .filter(|file| file.metadata().is_ok_and(|info| info.is_file()));
    let mut head = Vec::new();
    let is_text =
        |byte: &u8| !byte.is_ascii_control() || byte.is_ascii_whitespace() || *byte == 0x1b;
    file.is_some_and(|file| file.take(512).read_to_end(&mut head).is_ok())
        && head.iter().all(is_text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Some databases keep data in a directory called `log`. A FIFO there must not block
    /// the inspection.
    #[test]
    fn log_must_contain_text() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join("log").join(name);
        fs::create_dir(at("")).unwrap();
        fs::write(at("a"), "started\n").unwrap();
        fs::write(at("1.log"), [0, 1, 2]).unwrap();
        rustix::fs::mknodat(
            rustix::fs::CWD,
            at("pipe"),
            rustix::fs::FileType::Fifo,
            0o600.into(),
            0,
        )
        .unwrap();
        assert_eq!(
            ["a", "1.log", "pipe"].map(|name| begins_with_text(&at(name))),
            [true, false, false]
        );
        assert!(is_transient(&at("a")) && is_transient(Path::new("/srv/shop/cache/x")));
        assert!(!is_transient(Path::new("/srv/cache/x")));
    }

    #[test]
    fn host_name_counts_in_directories_and_in_files_near_the_top() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("alice/new")).unwrap();
        for name in ["alice/new/17.M1.db1,S=5", "db10.dat", "db1.pid"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        let find = || scan_directory(dir.path(), "db1.example.com").named_after_host;
        assert_eq!(find(), None);
        let named = dir.path().join("alice/new/queue@db1");
        fs::create_dir(&named).unwrap();
        assert_eq!(find(), Some(named));
    }
}
