//! Decides which paths can belong to one application.

use super::facts::matches_any_pattern;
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
