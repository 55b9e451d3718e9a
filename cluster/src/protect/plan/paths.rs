//! Decides which paths can belong to one application.

use crate::module::unit_properties::matches_any_pattern;
use crate::protect::facts::{DirectoryScan, WrittenFile};
use std::path::{Path, PathBuf};

/// The classification of a path to which an application writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathClass {
    /// It is in this directory, which holds the data of one application.
    Data(PathBuf),
    /// It is in this directory or file of `/etc`, which configures one application.
    Settings(PathBuf),
    /// Logs, caches and temporary files.
    Local,
    /// A directory that applications share, or one with the node's own programs, state or keys.
    System,
}

/// The directories in which each application has a subdirectory.
const SHARED: &str = "/export /home /media /mnt /opt /srv /usr/local /var /var/lib \
                      /var/lib/private /var/local /var/opt /var/spool /var/www";
const LOCAL: &str =
    "/dev /proc /run /sys /tmp /var/cache /var/crash /var/lock /var/log /var/run /var/tmp";
const SYSTEM: &str = "/bin /boot /lib /lib64 /root /sbin /usr/local/bin /usr/local/etc \
                      /usr/local/lib /usr/local/sbin /usr/local/share /var/backups /var/mail \
                      /var/spool/cron /var/spool/mail";
/// The names in `/etc` and `/var/lib` that hold the settings, the state or the identity
/// of the node.
const SYSTEM_NAMES: &str = "NetworkManager alternatives apparmor* apt bash* ca-certificates* \
                            chrony cloud containerd containers cron.* crontab dbus* default dhc* \
                            dnf docker dpkg firewalld group group- gshadow* host.conf hostname \
                            hosts* init initramfs* ipsec* iscsi krb5* letsencrypt logcheck \
                            logrotate* machine-id misc modprobe* network* nftables* pam pam.* \
                            passwd* pki polkit* ppp resolv* rpm security selinux shadow* ssh ssl \
                            sss* sudo* sv sysconfig sysctl* systemd ucf udev ufw understudy* \
                            wireguard yum*";
/// The depth down to which the name of a file may show a dependence on the host name. Deeper files,
/// such as those of a maildir, often only have it to be unique.
const HOSTNAME_DEPTH: usize = 2;

pub fn classify_path(path: &Path) -> PathClass {
    let is_within = |list: &str| list.split(' ').any(|top| path.starts_with(top));
    let find_child = |parent: &Path| {
        let name = path.strip_prefix(parent).ok()?.iter().next()?;
        Some(parent.join(name))
    };
    let is_system_child = |parent: &str| {
        let child = find_child(Path::new(parent));
        let name = child.as_deref().and_then(Path::file_name);
        name.is_some_and(|name| {
            let name = name.to_string_lossy();
            // Many packages add a file to a directory such as `profile.d`.
            matches_any_pattern(&name, SYSTEM_NAMES) || name.ends_with(".d")
        })
    };
    if is_within(LOCAL) {
        return PathClass::Local;
    }
    if is_within(SYSTEM) || is_system_child("/etc") || is_system_child("/var/lib") {
        return PathClass::System;
    }
    if path.starts_with("/etc") {
        return find_child(Path::new("/etc")).map_or(PathClass::System, PathClass::Settings);
    }
    let shared = SHARED.split(' ').filter(|shared| path.starts_with(shared));
    match shared.max_by_key(|shared| shared.len()) {
        Some(shared) => find_child(Path::new(shared)).map_or(PathClass::System, PathClass::Data),
        None if path.starts_with("/usr") || path.parent().is_none() => PathClass::System,
        // A top-level directory often holds several applications, as /data/shop and /data/wiki.
        None => PathClass::Data(path.components().take(3).collect()),
    }
}

/// Returns true if an operator may have `path` replicated, although it would not be proposed. That
/// is the case for `/var/mail`, but not for a directory that the node needs for itself.
pub fn may_be_replicated(path: &Path) -> bool {
    match classify_path(path) {
        PathClass::Data(_) | PathClass::Settings(_) => true,
        PathClass::Local => ["/var/cache", "/var/log"]
            .iter()
            .any(|top| path.starts_with(top) && path != Path::new(top)),
        PathClass::System => {
            let is_allowed = |top: &&str| path.starts_with(top);
            let allowed = [
                "/export",
                "/home",
                "/srv",
                "/var/mail",
                "/var/spool/mail",
                "/var/www",
            ];
            let is_in_root_home = path.starts_with("/root")
                && path
                    .iter()
                    .nth(2)
                    .is_some_and(|name| name != ".ssh" && name != ".gnupg");
            allowed.iter().any(is_allowed)
                || is_in_root_home
                || path.components().count() > 3 && path.starts_with("/usr")
        }
    }
}

/// Returns true if `path` is UTF-8 without control characters, so that it is safe in a comment or a
/// list.
pub fn is_printable_path(path: &Path) -> bool {
    path.to_str()
        .is_some_and(|text| !text.chars().any(char::is_control))
}

/// Returns the directory of one application's data that contains `path`.
pub fn find_data_directory(path: &Path) -> Option<PathBuf> {
    match classify_path(path) {
        PathClass::Data(top) => Some(top),
        _ => None,
    }
}

/// Returns true if `path` is the whole of one application's data or settings.
pub fn is_top_directory(path: &Path) -> bool {
    matches!(classify_path(path), PathClass::Data(top) | PathClass::Settings(top) if top == path)
}

/// Returns false if the location of `file` shows that it holds no data.
pub fn may_hold_data(file: &Path) -> bool {
    file.is_absolute() && classify_path(file) != PathClass::Local
}

fn has_extension(file: &Path, list: &[&str]) -> bool {
    file.extension()
        .is_some_and(|found| list.iter().any(|entry| found == *entry))
}

fn is_below(file: &Path, list: &[&str]) -> bool {
    // The first components are those of the application's directory, such as /srv/cache.
    let mut names = file.parent().into_iter().flatten().skip(3);
    names.any(|name| list.iter().any(|entry| name == *entry))
}

/// Returns true if only the content of `file` can tell whether it is a log or data.
pub fn may_be_log(file: &Path) -> bool {
    may_hold_data(file)
        && (has_extension(file, &["log", "err", "out"]) || is_below(file, &["log", "logs"]))
}

/// Returns true if `file` looks like a log, a cache or another file that a restart does not need.
/// Databases also call their journals logs, so a log must contain text.
pub fn is_transient(file: &WrittenFile) -> bool {
    let is_in_sticky_directory = file.directory_mode & 0o1002 == 0o1002;
    is_in_sticky_directory
        || has_extension(&file.path, &["pid", "lock"])
        || is_below(&file.path, &["cache", ".cache", "tmp", "temp"])
        || may_be_log(&file.path) && file.begins_with_text == Some(true)
}

/// Returns an entry of `root` which shows that the application depends on the short `hostname`.
pub fn find_named_after_host(root: &Path, scan: &DirectoryScan, hostname: &str) -> Option<PathBuf> {
    let found = scan.hostname_matches.iter().find(|(path, is_directory)| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_near_top = path.iter().count() <= root.iter().count() + HOSTNAME_DEPTH;
        (*is_directory || is_near_top) && !name.ends_with(".pid") && contains_word(&name, hostname)
    });
    found.map(|(path, _)| path.clone())
}

/// Returns true if `word` occurs in `text`, and is not part of a longer word.
fn contains_word(text: &str, word: &str) -> bool {
    let is_part = |c: char| c.is_ascii_alphanumeric();
    let is_alone = |(at, _): (usize, &str)| {
        !text[..at].ends_with(is_part) && !text[at + word.len()..].starts_with(is_part)
    };
    !word.is_empty() && text.match_indices(word).any(is_alone)
}
