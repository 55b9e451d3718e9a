//! Judges paths by their names. A name selects a default or forbids replication, but hides nothing.

use crate::module::unit_properties::matches_any_pattern;
use crate::protect::facts::{Facts, WrittenFile};
use std::ffi::OsStr;
use std::path::Path;

/// The conventional use of a part of the file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Zone {
    /// The data or the installation of one application.
    Data,
    /// The settings of one application.
    Settings,
    /// Files that other programs or people often use too.
    Shared,
    /// The programs of the distribution.
    Programs,
    /// The usual places of logs and caches. Some applications keep data there.
    Cache,
    /// Files that the system deletes at a boot, or when they are old.
    Temporary,
    /// Devices, and files in memory.
    Runtime,
    /// The node's own settings, state and keys, and the parents of the other zones.
    System,
}

/// The directories in which root gives each application a subdirectory.
const DATA_PARENTS: &str = "/export /media /mnt /opt /srv /usr/local /usr/local/lib \
                            /usr/local/share /usr/local/var /usr/local/var/lib /var /var/db \
                            /var/lib /var/lib/private /var/local /var/opt /var/spool /var/www";
const SETTINGS_PARENTS: &str = "/etc /etc/default /etc/opt /etc/sysconfig /usr/local/etc";
const SYSTEM_NAMES: &str = "NetworkManager alternatives apparmor* apt bash* ca-certificates* cloud \
                            containerd containers cron.* crontab dbus* default dnf docker dpkg \
                            firewalld fstab group group- gshadow* host.conf hostname hosts* init \
                            init.d initramfs* insserv* iscsi krb5.keytab ld.so* logcheck \
                            logrotate* machine-id mailname modprobe* network* nftables* opt pam \
                            pam.* passwd* pki polkit* ppp private profile* resolv* rpm rsyslog* \
                            security selinux shadow* ssh ssl sss* sudo* sv sysconfig sysctl* \
                            systemd ucf udev ufw understudy* yum*";
const SHARED_NAMES: &str = "chrony dhc* ipsec* letsencrypt misc wireguard";
/// Each row assigns a zone to the given names in the given directories. `~` is any home directory.
/// The deepest match applies, and among those the first.
const ZONES: [(Zone, &str, &str); 25] = [
    (Zone::Runtime, "/", "dev proc run sys"),
    (Zone::Runtime, "/var", "lock run"),
    (Zone::Runtime, "/tmp", "firebird"),
    (Zone::Programs, "/", "bin lib lib64 sbin usr"),
    (Zone::Programs, "/usr/local", "bin etc lib sbin share var"),
    (Zone::System, "/", "boot etc media mnt opt root tmp var"),
    (Zone::System, "/var", "cache db lib local log opt spool tmp"),
    (Zone::System, "/var/spool", "cron"),
    (Zone::System, "/etc /var/lib", SYSTEM_NAMES),
    (Zone::System, "/root", ".gnupg .ssh"),
    (Zone::Shared, "/", "export home srv"),
    (Zone::Shared, "/var /var/spool", "backups mail www"),
    (Zone::Shared, "/etc /var/lib", SHARED_NAMES),
    (Zone::Shared, "/home", "*"),
    (Zone::Shared, "~", ".gnupg .ssh"),
    (Zone::Temporary, "/tmp /var/tmp", "*"),
    // It holds the index of the queued jobs.
    (Zone::Data, "/var/cache", "cups"),
    (Zone::Cache, "/var/cache /var/crash /var/log", "*"),
    (Zone::Cache, "/var/cache/private /var/log/private", "*"),
    (Zone::Cache, "~", ".cache"),
    (Zone::Settings, SETTINGS_PARENTS, "*"),
    (Zone::Settings, "/etc/docker", "registry"),
    (Zone::Data, DATA_PARENTS, "*"),
    (Zone::Data, "~ ~/.config", "*"),
    (Zone::Data, "~/.local/share ~/.local/state", "*"),
];
const CACHE_NAMES: &str = ".cache cache";
const TEMPORARY_NAMES: &str = "__pycache__ hsperfdata_* systemd-private-* temp tmp";
/// The entries of `/var/cache` and `~/.cache` that their programs are known to rebuild.
const KNOWN_CACHES: &str = "apache2 apparmor apt containers debconf dnf fontconfig httpd ldconfig \
                            libvirt man nginx samba yum";
/// The entries of `/var/log` that are known to be logs, whatever their names and content.
const KNOWN_LOGS: &str = "btmp* faillog journal lastlog postgresql samba understudy* wtmp*";
/// The words that identify a log by its name, as does every word that ends in `log`.
const LOG_WORDS: &str = "access dbg debug err error errors logs messages out stderr stdout trace";
const DATA_EXTENSIONS: &str = "csv dat db json mdb rdb sqlite*";
const LABELLED_EXTENSIONS: &str = "bak bz2 err gz log pid sql tar tgz xz zip zst";
/// The depth down to which the name of a file may show a dependence on the host name. Deeper files,
/// such as those of a maildir, often only have it to be unique.
const HOSTNAME_DEPTH: usize = 2;

fn matches(name: Option<&OsStr>, patterns: &str) -> bool {
    name.is_some_and(|name| matches_any_pattern(&name.to_string_lossy(), patterns))
}

pub fn has_name(path: &Path, patterns: &str) -> bool {
    matches(path.file_name(), patterns)
}

pub fn is_home(path: &Path) -> bool {
    path == Path::new("/root") || path.parent() == Some(Path::new("/home"))
}

fn has_parent(path: &Path, parents: &str) -> bool {
    matches(path.parent().map(Path::as_os_str), parents)
}

/// Returns the zone of `path`, and the ancestor at which that begins, such as `/var/lib/shop`.
pub fn locate(path: &Path) -> (Zone, &Path) {
    let home = path.ancestors().find(|path| is_home(path));
    for top in path.ancestors() {
        // Many packages add a file to a directory such as `profile.d`.
        let is_collection = has_parent(top, "/etc") && matches(top.extension(), "d");
        let alias = home.and_then(|home| Some(Path::new("~").join(top.strip_prefix(home).ok()?)));
        let is_in = |parents| {
            has_parent(top, parents) || alias.iter().any(|alias| has_parent(alias, parents))
        };
        let mut rows = ZONES.into_iter();
        match rows.find(|(_, parents, names)| is_in(*parents) && has_name(top, names)) {
            Some((Zone::Settings, ..)) if is_collection => return (Zone::Shared, top),
            Some((zone, ..)) => return (zone, top),
            None => {}
        }
    }
    // A top-level directory often holds several applications, as /data/shop and /data/wiki.
    match path.ancestors().find(|top| top.iter().count() <= 3) {
        Some(top) if top.is_absolute() && top.parent().is_some() => (Zone::Data, top),
        _ => (Zone::System, path),
    }
}

/// Returns false if the node needs the directory for itself, or deletes its files.
pub fn may_be_replicated(path: &Path) -> bool {
    match locate(path) {
        (Zone::Data | Zone::Settings | Zone::Shared | Zone::Cache, _) => true,
        (Zone::Programs, top) => {
            let is_system = |dir: &Path| has_name(dir, "modules systemd udev understudy*");
            path.iter().count() > top.iter().count() + 1 && !path.ancestors().any(is_system)
        }
        (Zone::Temporary | Zone::Runtime | Zone::System, _) => false,
    }
}

/// Returns true if `path` is UTF-8 without control characters, so that it is safe in a comment or a
/// list.
pub fn is_printable_path(path: &Path) -> bool {
    path.to_str()
        .is_some_and(|text| !text.chars().any(char::is_control))
}

/// Returns the nearest ancestor that can be shown, and listed in `local_paths`.
pub fn find_nameable_ancestor(path: &Path) -> &Path {
    let is_valid = |path: &&Path| is_printable_path(path) && !path.to_string_lossy().contains(':');
    path.ancestors().find(is_valid).unwrap_or(path)
}

/// Returns the directory of `file`, or the file itself if the directory is the node's.
pub fn find_own_directory(file: &Path) -> &Path {
    let is_own = |dir: &&Path| may_be_replicated(dir) || locate(dir).0 == Zone::Temporary;
    file.parent().filter(is_own).unwrap_or(file)
}

/// Returns the path that an operator should replicate or ignore to account for a written `file`.
pub fn find_directory_to_name(file: &Path) -> &Path {
    let directory = find_nameable_ancestor(find_own_directory(file));
    match locate(directory) {
        (Zone::Settings | Zone::Programs | Zone::System, _) => directory,
        (_, top) => top,
    }
}

/// Returns true if `path` is the whole of one application's data or settings, in a directory where
/// only root can have created it.
pub fn is_top_directory(path: &Path) -> bool {
    (has_parent(path, DATA_PARENTS) || has_parent(path, SETTINGS_PARENTS))
        && matches!(locate(path).0, Zone::Data | Zone::Settings)
}

/// Returns false if `file` does not outlast a boot, or is known to be disposable.
pub fn may_hold_data(file: &Path) -> bool {
    let is_disposable = |dir: &Path| {
        let is_cache = has_parent(dir, "/var/cache") || dir.with_file_name("").ends_with(".cache");
        is_cache && has_name(dir, KNOWN_CACHES)
            || has_parent(dir, "/var/log") && has_name(dir, KNOWN_LOGS)
            || has_parent(dir, "/var/crash")
    };
    file.is_absolute() && locate(file).0 != Zone::Runtime && !file.ancestors().any(is_disposable)
}

/// Returns true if `directory` or one of its parents has one of the `names`.
fn is_within(directory: &Path, names: &str) -> bool {
    // The first components are those of the application's directory, such as /srv/cache.
    let skipped = if directory.starts_with("/tmp") { 2 } else { 3 };
    let mut components = directory.iter().skip(skipped);
    components.any(|name| matches(Some(name), names))
}

/// Returns true if a file or directory is in a place for logs, or has their extension.
pub fn may_be_log(path: &Path) -> bool {
    let is_among_logs = path.starts_with("/var/log") || is_within(path, "log logs");
    may_hold_data(path) && (matches(path.extension(), "err log out") || is_among_logs)
}

/// Returns true if the name of `file` says that it is a log. Records such as `calls.csv` are kept
/// among logs too.
pub fn has_log_name(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let name = name.to_ascii_lowercase();
    let mut words = name.split(|c: char| !c.is_ascii_alphabetic());
    let is_log_word = |word: &str| word.ends_with("log") || matches_any_pattern(word, LOG_WORDS);
    may_be_log(file) && !matches(file.extension(), DATA_EXTENSIONS) && words.any(is_log_word)
}

fn has_temporary_name(path: &Path) -> bool {
    matches(path.extension(), "lock pid") || is_within(path, TEMPORARY_NAMES)
}

/// Returns true if the name of a file or directory suggests that a restart does not need it. That
/// is no reason to overlook a write.
pub fn has_transient_name(path: &Path) -> bool {
    has_temporary_name(path) || is_within(path, CACHE_NAMES)
}

/// Returns true if `file` is evidently a log, a lock or a temporary file. Databases also call
/// their journals logs, so a log must contain text.
pub fn is_transient(file: &WrittenFile) -> bool {
    let is_rotated_log = matches(file.path.extension(), "1 2 3 4 5 6 7 8 9 20* gz xz zst")
        && has_log_name(&file.path.with_extension(""))
        && (file.begins_with_text != Some(false) || matches(file.path.extension(), "gz xz zst"));
    let is_in_sticky_directory = file.directory_mode & 0o1002 == 0o1002;
    let has_data_name = matches(file.path.extension(), DATA_EXTENSIONS);
    !may_hold_data(&file.path)
        || is_in_sticky_directory && !has_data_name && locate(&file.path).0 != Zone::Shared
        || has_temporary_name(&file.path)
        || is_rotated_log
        || has_log_name(&file.path) && file.begins_with_text == Some(true)
}

pub fn has_settings_name(path: &Path) -> bool {
    let extensions = "cfg cnf conf env ini properties toml yaml yml";
    let stems = ".env conf config configuration etc settings";
    matches(path.extension(), extensions) || matches(path.file_stem(), stems)
}

pub fn holds_inactive_settings(path: &Path) -> bool {
    path.to_string_lossy().ends_with("-available")
}

pub fn has_program_name(path: &Path) -> bool {
    matches(path.extension(), "dll jar js php pl py rb sh so war") || has_name(path, "bin lib sbin")
}

/// Returns a path which suggests that the application depends on the host name, and whether that is
/// certain. A directory such as `queue@host` names a cluster member, whereas archives have labels.
pub fn find_named_after_host(facts: &Facts) -> Option<(&Path, bool)> {
    let (hostname, mut found) = (facts.short_hostname(), Vec::new());
    for (root, scan) in &facts.scans {
        for (path, is_directory) in &scan.hostname_matches {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let is_state = path.iter().count() <= root.iter().count() + HOSTNAME_DEPTH
                && !(root.starts_with("/etc") || matches(path.extension(), LABELLED_EXTENSIONS));
            if (*is_directory || is_state) && contains_word(&name, hostname) {
                found.push((path.as_path(), *is_directory && name.contains('@')));
            }
        }
    }
    found.into_iter().min_by_key(|(_, is_certain)| !is_certain)
}

/// Returns true if `word` occurs in `text`, and is not part of a longer word.
pub fn contains_word(text: &str, word: &str) -> bool {
    let is_part = |c: char| c.is_ascii_alphanumeric();
    let is_alone = |(at, _): (usize, &str)| {
        !text[..at].ends_with(is_part) && !text[at + word.len()..].starts_with(is_part)
    };
    !word.is_empty() && text.match_indices(word).any(is_alone)
}
