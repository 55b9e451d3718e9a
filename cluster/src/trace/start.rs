//! Reports the files below `/etc` that an application opens. Each has its own mark, so that no
//! other file causes an event, and the symbolic links that lead to it are known.

use super::{open_group, wait_for_events, writes::is_local};
use crate::module::{limits, membership::Membership, unit_properties::matches_any_pattern};
use cluster_config::lookup::none_if_missing;
use nix::sys::fanotify::{Fanotify, MarkFlags, MaskFlags};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The entries of `/etc` that libc, PAM, shells and systemd read if they exist.
const OPTIONAL: &str = "alternatives apparmor* authselect bash* default/locale dpkg environment \
    fonts gai.conf host.conf hostname hosts* ld.so.* locale* localtime machine-* nsswitch.conf \
    pam.* passwd pki/ca-trust profile profile.d resolv* security selinux systemd timezone \
    understudy";
/// The directories into which symbolic links are not followed.
const SKIPPED_TARGETS: [&str; 3] = ["/usr/lib", "/usr/share", "/var/log"];

/// The names of each device and inode, each with true if it leads through a symbolic link.
type Names = BTreeMap<(u64, u64), Vec<(bool, PathBuf)>>;

fn is_optional(path: &str) -> bool {
    // OpenSSL links a certificate under a hash of its subject, which often names the node.
    let is_hash_link = path.contains("/certs/") && path.ends_with(".0");
    is_hash_link || matches_any_pattern(path.trim_start_matches("/etc/"), OPTIONAL)
}

/// Returns the absolute form of the `target` of `link` without accessing it, which may block.
fn locate_target(link: &Path, target: &Path) -> PathBuf {
    let mut path = link.with_file_name("");
    for name in target {
        if name == ".." {
            path.pop();
        } else {
            path.push(name);
        }
    }
    path
}

/// Returns the marked files, and the reason why others are missing, if there is one.
fn mark_files(group: &Fanotify, ignored: &[PathBuf]) -> io::Result<(Names, Option<String>)> {
    let mounts = fsrepl::engine::mount::mountinfo::list_mounts()?;
    let ignored = [ignored, &SKIPPED_TARGETS.map(PathBuf::from)].concat();
    let is_skipped =
        |path: &Path| !is_local(&mounts, path) || ignored.iter().any(|dir| path.starts_with(dir));
    let mut queue = VecDeque::from([(false, PathBuf::from("/etc"))]);
    let (mut names, mut remaining) = (Names::new(), limits::MAX_TRACED_SETTINGS);
    let mut gap = None;
    while let Some((mut is_linked, path)) = queue.pop_front() {
        let skips_target = |target: PathBuf| {
            is_linked = true;
            is_skipped(&locate_target(&path, &target))
        };
        let is_ignored = path.to_str().is_none_or(is_optional) || is_skipped(&path);
        if is_ignored || path.read_link().is_ok_and(skips_target) {
            continue;
        }
        let mut visit = || -> io::Result<()> {
            let info = path.metadata()?;
            if info.is_dir() {
                for entry in fs::read_dir(&path)?.take(remaining) {
                    queue.push_back((is_linked, entry?.path()));
                    remaining -= 1;
                }
            } else if info.is_file() {
                let mask = MaskFlags::FAN_OPEN | MaskFlags::FAN_MODIFY;
                group.mark(MarkFlags::FAN_MARK_ADD, mask, rustix::fs::CWD, Some(&path))?;
                let entry = names.entry((info.dev(), info.ino()));
                entry.or_default().push((is_linked, path.clone()));
            }
            Ok(())
        };
        // The application cannot open a deleted file or a dangling link either.
        if let Err(err) = none_if_missing(visit()) {
            gap = Some(format!("{}: {err}", path.display()));
        }
    }
    let limit = (remaining == 0).then(|| "/etc has too many files".to_owned());
    Ok((names, gap.or(limit)))
}

/// Returns the likeliest names by which the files were opened. A link is preferred, because its
/// target may differ on each node, unless it is in an entry of `/etc` from which nothing was read.
fn select_names(opened: &Names) -> BTreeSet<PathBuf> {
    let plain = opened.values().flatten().filter(|name| !name.0);
    let used = BTreeSet::from_iter(plain.map(|name| name.1.iter().nth(2)));
    let rank = |name: &(bool, PathBuf)| (used.contains(&name.1.iter().nth(2)), name.0);
    let mut selected = BTreeSet::new();
    for names in opened.values() {
        let best = names.iter().map(rank).max();
        let likeliest = names.iter().filter(|name| Some(rank(name)) == best);
        selected.extend(likeliest.map(|name| name.1.clone()));
    }
    selected
}

/// Returns the path of a module's record in the `run` directory.
pub fn locate(run: &Path, module: &str) -> PathBuf {
    run.join(format!("{module}.read-1"))
}

/// Returns the files in `record` that still exist.
pub fn list_reads(record: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let text = none_if_missing(fs::read(record))?;
    let files: Vec<PathBuf> = text.map_or(Ok(Vec::new()), |text| serde_json::from_slice(&text))?;
    let files = files.into_iter().filter(|file| file.exists());
    Ok(files.take(limits::MAX_PROBED_FILES).collect())
}

/// Keeps the files outside `ignored` that `members` read in `record`, while `proceed` returns
/// true. Its first call follows the setting of the marks. After an error, the record is incomplete.
pub fn record_reads(
    record: &Path,
    members: &Membership,
    ignored: &[PathBuf],
    mut proceed: impl FnMut() -> bool,
) -> io::Result<()> {
    let (group, mut saved) = (open_group(0)?, None);
    let ((mut unread, gap), mut opened) = (mark_files(&group, ignored)?, Names::new());
    while proceed() {
        let events = wait_for_events(&group)?.then(|| group.read_events());
        for event in events.transpose()?.into_iter().flatten() {
            let info = rustix::fs::fstat(event.fd().ok_or(rustix::io::Errno::OVERFLOW)?)?;
            let inode = (info.st_dev, info.st_ino);
            if !members.contains(event.pid().cast_unsigned()) {
                continue;
            }
            opened.extend(unread.remove_entry(&inode));
            if event.mask().contains(MaskFlags::FAN_MODIFY) {
                // The start generates this file.
                opened.remove(&inode);
            }
        }
        let read = select_names(&opened);
        if saved.as_ref() != Some(&read) {
            fsrepl::os::durable::replace_without_flush(record, &serde_json::to_vec(&read)?)?;
            saved = Some(read);
        }
        std::thread::sleep(limits::START_TRACE_PAUSE);
    }
    gap.map_or(Ok(()), |reason| Err(io::Error::other(reason)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_and_absolute_links_have_the_same_target() {
        for target in ["../../var/log/web", "/var/log/web"] {
            let found = locate_target("/etc/web/logs".as_ref(), target.as_ref());
            assert_eq!(found, Path::new("/var/log/web"));
        }
    }

    #[test]
    fn link_of_another_application_is_not_needed() {
        let [key, link, settings] =
            ["/etc/ssl/key", "/etc/mail/key", "/etc/mail/conf"].map(PathBuf::from);
        let mut opened = Names::from([((0, 1), vec![(true, link.clone()), (false, key.clone())])]);
        assert_eq!(select_names(&opened), BTreeSet::from([key]));
        opened.insert((0, 2), vec![(false, settings.clone())]);
        assert_eq!(select_names(&opened), BTreeSet::from([link, settings]));
    }
}
