//! Inspects the parts of this host on which a configuration depends: addresses, interfaces,
//! file systems and accounts. The kernel's tables are interpreted by pure functions of their text.

use fsrepl::engine::mount::mountinfo;
use procfs::FromRead;
use procfs::net::InterfaceDeviceStatus;
use rustix::process::{Gid, Uid};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// Returns true if this host has the address.
pub(super) fn is_local_address(address: IpAddr) -> bool {
    !matches!(UdpSocket::bind((address, 0)), Err(error) if error.kind() == std::io::ErrorKind::AddrNotAvailable)
}

/// Returns true if `address` is the one that this host itself uses in its network, as opposed to an
/// additional one.
pub fn is_own_address_in_network(address: IpAddr) -> bool {
    match address {
        // Connecting selects a source address without sending anything. One of the two neighbours may
        // be the broadcast address.
        IpAddr::V4(own) => [1, 2].into_iter().any(|bit| {
            let neighbor = Ipv4Addr::from_bits(own.to_bits() ^ bit);
            let source = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
                .and_then(|socket| socket.connect((neighbor, 9)).and(socket.local_addr()));
            source.is_ok_and(|source| source.ip() == address)
        }),
        // IPv6 has no primary address.
        IpAddr::V6(_) => {
            let mut networks = list_interfaces();
            networks.retain(|one| one.prefix < 128 && one.contains(address));
            !networks.is_empty() && networks.iter().all(|one| one.network == address)
        }
    }
}

/// An interface and one network to which it is attached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Interface {
    pub(super) name: String,
    network: IpAddr,
    pub(super) prefix: u8,
    /// True if the network is attached only by a virtual IP that the daemon has added.
    pub(super) is_virtual: bool,
}

impl Interface {
    /// Returns true if `address` is in this network.
    pub(super) fn contains(&self, address: IpAddr) -> bool {
        match (self.network, address) {
            (IpAddr::V4(network), IpAddr::V4(other)) => {
                let mask = u32::MAX
                    .checked_shl(32 - u32::from(self.prefix.min(32)))
                    .unwrap_or(0);
                network.to_bits() & mask == other.to_bits() & mask
            }
            (IpAddr::V6(network), IpAddr::V6(other)) => {
                let mask = u128::MAX
                    .checked_shl(128 - u32::from(self.prefix.min(128)))
                    .unwrap_or(0);
                network.to_bits() & mask == other.to_bits() & mask
            }
            _ => false,
        }
    }
}

/// Returns the networks to which this host's interfaces are attached.
pub(super) fn list_interfaces() -> Vec<Interface> {
    let read = |file| fs::read_to_string(file).unwrap_or_default();
    let mut interfaces_found = parse_ipv4_routes(&read("/proc/thread-self/net/route"));
    interfaces_found.extend(parse_ipv6_addresses(&read(
        "/proc/thread-self/net/if_inet6",
    )));
    interfaces_found
}

/// Parses the routes without a gateway from `/proc/net/route`. The columns are Iface, Destination,
/// Gateway, Flags, RefCnt, Use, Metric and Mask; addresses are printed in memory byte order.
///
/// `procfs` is not used here, because it rejects the whole table if it cannot parse one route.
fn parse_ipv4_routes(routes: &str) -> Vec<Interface> {
    let number = |field: Option<&&str>| u32::from_str_radix(field?, 16).ok().map(u32::from_be);
    let route = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (destination, gateway, mask) = (
            number(fields.get(1))?,
            number(fields.get(2))?,
            number(fields.get(7))?,
        );
        let network = IpAddr::V4(Ipv4Addr::from_bits(destination));
        (gateway == 0 && mask != 0).then(|| Interface {
            name: fields[0].into(),
            network,
            prefix: mask.leading_ones() as u8,
            is_virtual: (fields[6].parse())
                .is_ok_and(|metric: u32| metric >= vip::SUBNET_ROUTE_METRIC),
        })
    };
    routes.lines().skip(1).filter_map(route).collect()
}

/// Parses `/proc/net/if_inet6`. The columns are address (32 hexadecimal digits), index, prefix,
/// scope, flags and name. Link-local networks are skipped, because every interface has one.
fn parse_ipv6_addresses(addresses: &str) -> Vec<Interface> {
    let address = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let address = Ipv6Addr::from_bits(u128::from_str_radix(fields.first()?, 16).ok()?);
        let prefix = u8::from_str_radix(fields.get(2)?, 16)
            .ok()
            .filter(|prefix| *prefix <= 128)?;
        let is_relevant = !address.is_unicast_link_local() && !address.is_loopback();
        is_relevant.then(|| {
            Some(Interface {
                name: (*fields.get(5)?).into(),
                network: IpAddr::V6(address),
                prefix,
                // Every virtual IP is deprecated.
                is_virtual: u32::from_str_radix(fields.get(4)?, 16).ok()? & libc::IFA_F_DEPRECATED
                    != 0,
            })
        })?
    };
    addresses.lines().filter_map(address).collect()
}

/// Returns true if this network namespace has an interface with this name.
pub(super) fn has_interface(name: &str) -> bool {
    InterfaceDeviceStatus::from_file("/proc/thread-self/net/dev")
        .is_ok_and(|devices| devices.0.contains_key(name))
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
pub fn find_executable_problem(path: &Path) -> Option<String> {
    match fs::metadata(path) {
        Ok(metadata) if !metadata.is_file() => Some("is not a regular file".into()),
        Ok(metadata) if metadata.mode() & 0o111 == 0 => Some("is not executable".into()),
        Ok(_) => None,
        Err(error) => Some(format!("cannot be used ({error})")),
    }
}

/// Returns true if systemd allocates this UID or GID for `DynamicUser=`. Such an account exists only while its
/// service runs, and systemd corrects the owner of the service's directories at each start.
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
    fn parses_interface_networks() {
        let routes = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                      eth0\t00000000\t0100000A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                      eth0\t0000000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n\
                      bad line\n";
        let addresses = "00000000000000000000000000000001 01 80 10 80       lo\n\
                         fd000000000000000000000000000005 02 40 00 80     eth1\n\
                         fe800000000000000000000000000005 02 40 20 80     eth1\n";
        let (v4, v6) = (parse_ipv4_routes(routes), parse_ipv6_addresses(addresses));
        assert_eq!((v4.len(), v6.len()), (1, 1));
        for (interface, address, expected) in [
            (&v4[0], "10.0.0.100", true),
            (&v4[0], "10.0.1.100", false),
            (&v4[0], "fd00::1", false),
            (&v6[0], "fd00::64", true),
            (&v6[0], "fd00:1::64", false),
        ] {
            assert_eq!(
                interface.contains(address.parse().unwrap()),
                expected,
                "{address}"
            );
        }
        assert_eq!((v4[0].name.as_str(), v6[0].name.as_str()), ("eth0", "eth1"));
    }

    #[test]
    fn finds_interfaces_by_name() {
        assert!(has_interface("lo") && !has_interface("l"));
    }

    #[test]
    fn resolves_user_and_group_names() {
        assert_eq!(lookup_user_name(0).as_deref(), Some("root"));
        assert_eq!(lookup_group_name(0).as_deref(), Some("root"));
        assert_eq!(lookup_user_name(3_999_999_999), None);
    }
}
