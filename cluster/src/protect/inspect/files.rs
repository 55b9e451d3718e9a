//! Examines an application's directories. Every walk is bounded, and follows no symbolic link.

use crate::protect::facts::{DirectoryScan, Facts, Ownership, WrittenFile};
use crate::protect::plan::paths::{is_printable_path, is_transient, may_be_log, may_hold_data};
use crate::protect::plan::scope::Credentials;
use cluster_config::accounts::{Account, AccountKind};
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
/// The maximum number of users, and of groups, that are recorded as the owners of a directory.
const MAX_OWNERS: usize = 100;

/// Visits the entries below `root` breadth first, each with its depth. A directory is entered if
/// `visit` returns true. Adds `root` to `incomplete` at a limit or an unprintable name.
fn walk(
    root: &Path,
    incomplete: &mut BTreeSet<PathBuf>,
    mut visit: impl FnMut(&Path, &Metadata, usize) -> bool,
) {
    let (mut remaining, deadline) = (WALK_LIMITS.0, Instant::now() + WALK_LIMITS.1);
    let mut pending = VecDeque::from([(root.to_owned(), 1)]);
    while let Some((dir, depth)) = pending.pop_front() {
        let (device, entries) = (
            fs::symlink_metadata(&dir).map(|found| found.dev()),
            fs::read_dir(&dir),
        );
        for entry in entries.into_iter().flatten().flatten() {
            if remaining == 0 || Instant::now() > deadline {
                incomplete.insert(root.to_owned());
                return;
            }
            remaining -= 1;
            let (path, Ok(info)) = (entry.path(), entry.metadata()) else {
                continue;
            };
            let is_foreign =
                || device.as_ref().ok() != Some(&info.dev()) && has_engine_mount(&path);
            if !is_printable_path(&path) {
                incomplete.insert(root.to_owned());
            } else if !is_foreign() && visit(&path, &info, depth) && info.is_dir() {
                pending.push_back((path, depth + 1));
            }
        }
    }
}

/// Makes `path` serialisable. Invalid bytes become a control character, so it stays unprintable.
pub(super) fn to_utf8(path: &Path) -> PathBuf {
    let mut text = String::new();
    for chunk in path.as_os_str().as_encoded_bytes().utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| '\x1a'));
    }
    text.into()
}

/// Returns `None` unless `info` describes a directory.
pub(super) fn read_ownership(info: &Metadata) -> Option<Ownership> {
    info.is_dir().then(|| Ownership {
        user: info.uid(),
        group: info.gid(),
        mode: info.mode(),
    })
}

/// Records the directories in the places where the application's users may own some.
pub(super) fn search_directories(facts: &mut Facts) {
    let credentials = Credentials::new(facts);
    for root in credentials.list_search_roots() {
        walk(root, &mut facts.incomplete_walks, |path, info, depth| {
            let Some(ownership) = read_ownership(info) else {
                return false;
            };
            facts.searched_directories.insert(path.into(), ownership);
            credentials.should_enter(path, ownership, depth)
        });
    }
}

/// Records the files below `root` that were modified after `since`. In each directory, the search
/// ends at the first one with data, which is enough to show that the directory is written.
pub(super) fn find_changed_files(root: &Path, since: SystemTime, facts: &mut Facts) {
    let found = &mut facts.changed_files;
    walk(root, &mut facts.incomplete_walks, |path, info, _| {
        let is_modified = info.is_file() && info.modified().is_ok_and(|time| time > since);
        let is_proof =
            |last: &WrittenFile| last.path.parent() == path.parent() && !is_transient(last);
        if is_modified && !found.last().is_some_and(is_proof) {
            found.push(examine_file(path));
        }
        true
    });
}

/// Records the owners of the files in `root`, and the names that contain the host name.
pub(super) fn scan_directory(root: &Path, facts: &mut Facts) {
    let (mut users, mut groups) = (BTreeSet::new(), BTreeSet::new());
    let mut record = |info: &Metadata| {
        users.insert(info.uid());
        groups.insert(info.gid());
    };
    fs::metadata(root).iter().for_each(&mut record);
    let (mut scan, hostname) = (DirectoryScan::default(), facts.short_hostname().to_owned());
    walk(root, &mut facts.incomplete_walks, |path, info, _| {
        record(info);
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.contains(&hostname) {
            scan.hostname_matches.push((path.into(), info.is_dir()));
        }
        true
    });
    for (kind, ids) in [(AccountKind::User, users), (AccountKind::Group, groups)] {
        let accounts = ids
            .into_iter()
            .take(MAX_OWNERS)
            .filter_map(|id| Account::find_by_id(kind, id));
        scan.owners.extend(accounts);
    }
    facts.scans.insert(root.to_owned(), scan);
}

pub(super) fn examine_file(path: &Path) -> WrittenFile {
    // The other paths are not accessed, because their mount may block.
    if !may_hold_data(path) {
        return WrittenFile {
            path: to_utf8(path),
            ..WrittenFile::default()
        };
    }
    let is_regular = path.symlink_metadata().is_ok_and(|info| info.is_file());
    let directory = path.parent().and_then(|dir| dir.metadata().ok());
    WrittenFile {
        path: to_utf8(path),
        is_regular,
        directory_mode: directory.map_or(0, |info| info.mode()),
        // Opening a file can break a lease of the application, so it is done only where needed.
        begins_with_text: (is_regular && may_be_log(path)).then(|| begins_with_text(path)),
    }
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
    use crate::protect::plan::paths::find_named_after_host;
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    #[test]
    fn invalid_name_is_serialisable_but_unprintable() {
        let file = examine_file(OsStr::from_bytes(b"/srv/a/\xff").as_ref());
        serde_json::to_string(&file).unwrap();
        assert!(file.path.starts_with("/srv/a") && !is_printable_path(&file.path));
    }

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
        let judge = |path: &str, content: &str| {
            is_transient(&WrittenFile {
                path: path.into(),
                begins_with_text: Some(begins_with_text(&at(content))),
                ..WrittenFile::default()
            })
        };
        assert!(judge("/srv/shop/log/x", "a") && !judge("/srv/shop/log/x", "1.log"));
        assert!(judge("/srv/shop/cache/x", "1.log") && !judge("/srv/cache/x", "a"));
    }

    #[test]
    fn host_name_counts_in_directories_and_in_files_near_the_top() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("alice/new")).unwrap();
        for name in ["alice/new/17.M1.db1,S=5", "db10.dat", "db1.pid"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        let find = || {
            let mut facts = Facts {
                hostname: "db1.example.com".into(),
                ..Facts::default()
            };
            scan_directory(dir.path(), &mut facts);
            find_named_after_host(dir.path(), &facts.scans[dir.path()], facts.short_hostname())
        };
        assert_eq!(find(), None);
        let named = dir.path().join("alice/new/queue@db1");
        fs::create_dir(&named).unwrap();
        assert_eq!(find(), Some(named));
    }
}
