//! Inspects the parts of this host on which a configuration depends: addresses, interfaces,
//! file systems and accounts. The kernel's tables are interpreted by pure functions of their text.

use fsrepl::engine::mount::mountinfo;
use rustix::process::{Gid, Uid};
use std::fs;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use vip::host::route::look_up_default_gateway;
use vip::host::{AssignedAddress, Snapshot, is_in_network};

/// Returns true if this host has the address.
pub fn is_local_address(address: IpAddr) -> bool {
    // With `ip_nonlocal_bind`, any address can be bound.
    let lacks = |host: Snapshot| host.addresses.iter().all(|own| own.ip != address);
    UdpSocket::bind((address, 0)).is_ok()
        && (address.is_loopback() || address.is_unspecified() || !Snapshot::read().is_ok_and(lacks))
}

/// Returns true if `address` is the one that this host itself uses in its network, as opposed to an
/// additional one.
pub fn is_own_address_in_network(address: IpAddr) -> bool {
    match address {
        // Connecting selects a source address without sending anything. One of the two neighbours
        // may be the broadcast address.
        IpAddr::V4(own) => [1, 2].into_iter().any(|bit| {
            let neighbor = Ipv4Addr::from_bits(own.to_bits() ^ bit);
            let source = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
                .and_then(|socket| socket.connect((neighbor, 9)).and(socket.local_addr()));
            source.is_ok_and(|source| source.ip() == address)
        }),
        // IPv6 has no primary address.
        IpAddr::V6(_) => {
            let found = list_addresses_in_network(address);
            !found.is_empty() && found.iter().all(|own| own.ip == address)
        }
    }
}

/// Returns true if `address` is the next hop of this host's default route.
pub(super) fn is_default_gateway(address: IpAddr) -> io::Result<bool> {
    for own in list_addresses_in_network(address) {
        if look_up_default_gateway(own.ip)? == Some(address) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns this host's addresses whose network contains `address`. The list is empty if they cannot
/// be read.
pub(super) fn list_addresses_in_network(address: IpAddr) -> Vec<AssignedAddress> {
    let mut found = Snapshot::read().unwrap_or_default().addresses;
    found.retain(|own| !own.ip.is_loopback() && is_in_network(address, own.ip, own.prefix));
    found
}

/// Returns the type, including any subtype, of the file system that holds `path`. The topmost mount
/// is used.
pub(super) fn find_file_system_type(path: &Path) -> Option<String> {
    let path = mountinfo::canonicalize_mount_point(path).ok()?;
    let mounts = mountinfo::list_mounts().ok()?;
    let containing = mounts
        .iter()
        .filter(|mount| path.starts_with(&mount.mount_point));
    containing
        .max_by_key(|mount| mount.mount_point.components().count())
        .map(|mount| mount.fs_type.clone())
}

/// Returns true for file system types that are not local or whose file handles do not survive a
/// reboot.
pub(super) fn is_unsupported_file_system(kind: &str) -> bool {
    let base_type = kind.split('.').next().unwrap_or(kind);
    matches!(
        base_type,
        "fuse"
            | "fuseblk"
            | "nfs"
            | "nfs4"
            | "cifs"
            | "smb3"
            | "9p"
            | "virtiofs"
            | "ceph"
            | "afs"
            | "proc"
            | "sysfs"
            | "vfat"
    )
}

/// Returns the reason why root cannot execute the file, or `None` if it can.
pub(super) fn find_executable_problem(path: &Path) -> Option<String> {
    match fs::metadata(path) {
        Ok(metadata) if !metadata.is_file() => Some("is not a regular file".into()),
        Ok(metadata) if metadata.mode() & 0o111 == 0 => Some("is not executable".into()),
        Ok(_) => None,
        Err(error) => Some(format!("cannot be used ({error})")),
    }
}

/// Like `find_executable_problem`, but also considers the mount and a script's interpreter, and
/// searches `PATH` for a bare name.
pub fn find_launch_problem(program: &Path) -> Option<String> {
    let examine_file = |path: &Path| {
        find_executable_problem(path).or_else(|| {
            let err = rustix::fs::access(path, rustix::fs::Access::EXEC_OK).err()?;
            Some(format!("is not executable, as on a noexec mount ({err})"))
        })
    };
    let directories = crate::environment::build_search_path();
    let locate = |path: &Path| {
        if path.is_absolute() {
            return examine_file(path).map_or_else(|| Ok(path.to_owned()), Err);
        }
        let mut candidates = std::env::split_paths(&directories).map(|dir| dir.join(path));
        let found = candidates.find(|path| examine_file(path).is_none());
        found.ok_or_else(|| "is not installed".to_owned())
    };
    let mut words = match locate(program).map(|path| read_interpreter_line(&path)) {
        Ok(Ok(words)) => words,
        Ok(Err(err)) => return Some(format!("cannot be read ({err})")),
        Err(problem) => return Some(problem),
    };
    let uses_env = matches!(&words[..], [env, _] if env.ends_with("/env"));
    words.truncate(if uses_env { 2 } else { 1 });
    words.iter().find_map(|word| {
        let problem = locate(Path::new(word)).err()?;
        Some(format!("needs the interpreter {word}, which {problem}"))
    })
}

/// Returns the words of the `#!` line of `script`, or none if it has no such line.
pub(super) fn read_interpreter_line(script: &Path) -> io::Result<Vec<String>> {
    let mut options = fs::File::options();
    let file = options.read(true).custom_flags(libc::O_NONBLOCK);
    let mut head = Vec::new();
    file.open(script)?.take(256).read_to_end(&mut head)?;
    let text = String::from_utf8_lossy(head.strip_prefix(b"#!").unwrap_or_default());
    let words = text.lines().take(1).flat_map(str::split_whitespace);
    Ok(words.map(str::to_owned).collect())
}

/// Returns true if systemd allocates this UID or GID for `DynamicUser=`. Such an account exists
/// only while its service runs, and systemd corrects the owner of the service's directories
/// at each start.
pub(super) fn is_dynamic_id(id: u32) -> bool {
    (61184..=65519).contains(&id)
}

/// Returns the name of a user, from `/etc/passwd` or else from NSS.
pub(super) fn lookup_user_name(uid: u32) -> Option<String> {
    lookup_account_name("passwd", Uid::from_raw(uid).as_raw())
}

/// Returns the name of a group, from `/etc/group` or else from NSS.
pub(super) fn lookup_group_name(gid: u32) -> Option<String> {
    lookup_account_name("group", Gid::from_raw(gid).as_raw())
}

/// Returns the name of the account with this ID in `table`, which is `passwd` or `group`.
pub(super) fn lookup_account_name(table: &str, id: u32) -> Option<String> {
    find_account(table, &id.to_string(), |(_, other)| *other == id).map(|(name, _)| name)
}

/// Returns the ID of the account with this name in `table`, which is `passwd` or `group`.
pub(super) fn lookup_account_id(table: &str, name: &str) -> Option<u32> {
    find_account(table, name, |(other, _)| other == name).map(|(_, id)| id)
}

fn find_account(
    table: &str,
    key: &str,
    is_match: impl Fn(&(String, u32)) -> bool,
) -> Option<(String, u32)> {
    let local = fs::read_to_string(format!("/etc/{table}")).unwrap_or_default();
    let find = |text: &str| parse_accounts(text).find(&is_match);
    find(&local).or_else(|| {
        let output = Command::new("getent")
            .args(["--", table, key])
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .output()
            .ok()?;
        find(&String::from_utf8_lossy(&output.stdout))
    })
}

/// Parses the names and IDs from a file in the format of `/etc/passwd`.
pub(super) fn parse_accounts(text: &str) -> impl Iterator<Item = (String, u32)> {
    text.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let (name, id) = (fields.next()?, fields.nth(1)?);
        (!name.is_empty()).then_some((name.to_owned(), id.parse().ok()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_user_and_group_names() {
        assert_eq!(lookup_user_name(0).as_deref(), Some("root"));
        assert_eq!(lookup_group_name(0).as_deref(), Some("root"));
        assert_eq!(lookup_user_name(3_999_999_999), None);
    }
}
