//! Adds and removes interface addresses through rtnetlink.
//!
//! Both operations are idempotent, because a caller may not know the current state after a crash.

use super::netlink::{Netlink, ignore_errno};
use super::route::{Route, look_up_route};
use super::snapshot::{AssignedAddress, Snapshot, is_in_network};
use super::subnet::{self, host_prefix_len};
use rtnetlink::AddressMessageBuilder;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use rtnetlink::packet_route::RouteNetlinkMessage::{DelAddress, NewAddress};
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressMessage,
};
use rustix::io::Errno;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

/// The lifetime of a leased address, in seconds.
pub const LIFETIME_SECS: u32 = 20;

/// An address on an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The IP address.
    pub ip: IpAddr,
    /// The prefix length of its network.
    pub prefix: u8,
    /// The name of the interface.
    pub interface: String,
}

/// Describes how a virtual address is added.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AddOptions<'a> {
    /// True if the address gets the lifetime of a [lease](crate::lease). Otherwise it is permanent.
    pub(crate) is_leased: bool,
    /// True if the node gets a route to the address's subnet, because it has no address there.
    pub(crate) needs_subnet_route: bool,
    /// The label of an IPv4 address. The kernel does not change that of an existing address.
    pub(crate) label: Option<&'a str>,
}

impl Address {
    /// Adds the address to its interface as a host address (/32 or /128) without a route, so that
    /// the node's own addresses and routes never depend on it. An assignment with another prefix
    /// length that `snapshot` lists is converted.
    ///
    /// An IPv6 address skips duplicate address detection, which takes too long for a failover and
    /// fails while the kernel of a failed node still responds. It is also marked as deprecated, so
    /// that this node does not use it as the source of outgoing connections, which would break when
    /// the address moves.
    ///
    /// The kernel does not announce the address; see [`crate::announce`].
    pub(crate) fn add_to_interface(
        &self,
        netlink: &Netlink,
        index: u32,
        snapshot: &Snapshot,
        options: AddOptions<'_>,
    ) -> Result<(), Errno> {
        // The kernel does not remove an IPv6 route together with its source address, so such an
        // address brings its own prefix route. IPv6 has no primary addresses that others depend on.
        let has_prefix_route = self.ip.is_ipv6() && options.needs_subnet_route;
        let prefix = if has_prefix_route {
            self.prefix
        } else {
            host_prefix_len(self.ip)
        };
        let mut unsuitable = self.list_assignments(snapshot, index);
        unsuitable.retain(|assigned| assigned.prefix != prefix);
        // An IPv4 address can be assigned with two prefix lengths, so it is converted without a
        // gap. An IPv6 address must be removed first.
        if self.ip.is_ipv6() {
            for assigned in std::mem::take(&mut unsuitable) {
                self.remove_assignment(netlink, assigned, snapshot)?;
            }
        }
        put_virtual_address(netlink, self.ip, prefix, index, options)?;
        self.set_subnet_route(netlink, index, options.needs_subnet_route)?;
        for assigned in unsuitable {
            self.remove_assignment(netlink, assigned, snapshot)?;
        }
        self.wait_for_local_route(netlink);
        Ok(())
    }

    /// Adds or removes the route to the subnet of an assigned IPv4 address.
    pub(crate) fn set_subnet_route(
        &self,
        netlink: &Netlink,
        index: u32,
        is_needed: bool,
    ) -> Result<(), Errno> {
        match self.ip {
            IpAddr::V4(ip) if self.prefix < 32 => {
                subnet::set_attached_route(netlink, ip, self.prefix, index, is_needed)
            }
            _ => Ok(()),
        }
    }

    /// Makes a host address the last one of its interface, by removing it and adding it again.
    /// Connections survive this. An address that has disappeared is not added.
    pub(crate) fn move_to_end(
        &self,
        netlink: &Netlink,
        index: u32,
        options: AddOptions<'_>,
    ) -> Result<(), Errno> {
        match delete_address(netlink, self.ip, host_prefix_len(self.ip), index) {
            Ok(()) => self.add_to_interface(netlink, index, &Snapshot::default(), options),
            failure => ignore_errno(Errno::ADDRNOTAVAIL, failure),
        }
    }

    /// Waits until the local route of an IPv6 address exists.
    ///
    /// The kernel adds it asynchronously and drops earlier packets, which would delay a new
    /// connection by a one-second SYN retransmission. The address must therefore not be announced
    /// sooner.
    fn wait_for_local_route(&self, netlink: &Netlink) {
        let IpAddr::V6(ip) = self.ip else { return };
        let deadline = Instant::now() + LOCAL_ROUTE_TIMEOUT;
        while Instant::now() < deadline {
            if look_up_route(netlink, self.ip, self.ip) == Ok(Route::Local) {
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        tracing::warn!(
            interface = self.interface,
            "added the virtual IP {ip}, but the kernel has not created its local route within \
             {LOCAL_ROUTE_TIMEOUT:?}; continuing, but the address may be unreachable at first"
        );
    }

    /// Removes the address, whatever prefix length it has on the interface.
    pub(crate) fn remove_from_interface(&self, netlink: &Netlink, index: u32) -> Result<(), Errno> {
        let before = Snapshot::read_from(netlink)?;
        for assigned in self.list_assignments(&before, index) {
            self.remove_assignment(netlink, assigned, &before)?;
        }
        Ok(())
    }

    /// Removes the address from every interface that has it as a virtual address in `snapshot`,
    /// because its own may have been renamed. Returns false if there is none.
    pub(crate) fn remove_from_all_interfaces(
        &self,
        netlink: &Netlink,
        snapshot: &Snapshot,
    ) -> Result<bool, Errno> {
        let interfaces = snapshot.list_interfaces_with_virtual_ip(self.ip, &self.interface);
        for interface in &interfaces {
            let address = Address {
                ip: self.ip,
                prefix: self.prefix,
                interface: interface.name.clone(),
            };
            address.remove_from_interface(netlink, interface.index)?;
        }
        Ok(!interfaces.is_empty())
    }

    fn list_assignments<'a>(&self, snapshot: &'a Snapshot, index: u32) -> Vec<&'a AssignedAddress> {
        let is_this = |other: &&AssignedAddress| other.ip == self.ip && other.index == index;
        snapshot.addresses.iter().filter(is_this).collect()
    }

    /// Removes one assignment of the address, and keeps the other addresses of its subnet.
    ///
    /// Another program may have added the address as the primary IPv4 address of its subnet.
    /// Unless `promote_secondaries` is set, the kernel then also removes the secondary addresses
    /// and the routes that depend on them.
    fn remove_assignment(
        &self,
        netlink: &Netlink,
        assigned: &AssignedAddress,
        before: &Snapshot,
    ) -> Result<(), Errno> {
        let is_dependent = |other: &&AssignedAddress| {
            !assigned.secondary
                && other.secondary
                && other.index == assigned.index
                && other.prefix == assigned.prefix
                && is_in_network(assigned.ip, other.ip, other.prefix)
        };
        let dependents: Vec<&AssignedAddress> =
            before.addresses.iter().filter(is_dependent).collect();
        let setting = format!(
            "/proc/sys/net/ipv4/conf/{}/promote_secondaries",
            self.interface
        );
        let has_changed_setting = !dependents.is_empty()
            && std::fs::read_to_string(&setting).is_ok_and(|value| value.trim() == "0")
            && std::fs::write(&setting, "1").is_ok();
        let removed = delete_address(netlink, self.ip, assigned.prefix, assigned.index);
        if has_changed_setting && let Err(err) = std::fs::write(&setting, "0") {
            tracing::warn!("failed to set {setting} back to 0: {err}");
        }
        ignore_errno(Errno::ADDRNOTAVAIL, removed)?;
        // The setting may be read-only, as in a container. The addresses are then restored, but
        // the routes that name them as their source are lost.
        for dependent in dependents {
            restore_address(netlink, dependent)?;
        }
        Ok(())
    }
}

/// Creates or updates one assignment of a virtual address.
pub(crate) fn put_virtual_address(
    netlink: &Netlink,
    ip: IpAddr,
    prefix: u8,
    index: u32,
    options: AddOptions<'_>,
) -> Result<(), Errno> {
    let mut message = build_message(ip, prefix, index);
    let attributes = &mut message.attributes;
    let mut lifetime = AddressCacheInfo::default();
    lifetime.ifa_preferred = 0; // marks the address as deprecated
    lifetime.ifa_valid = if options.is_leased {
        LIFETIME_SECS
    } else {
        INFINITE_LIFETIME
    };
    attributes.push(AddressAttribute::CacheInfo(lifetime));
    if let Some(label) = options.label.filter(|_| ip.is_ipv4()) {
        attributes.push(AddressAttribute::Label(label.to_owned()));
    }
    if ip.is_ipv6() {
        let mut flags = AddressFlags::NoDad;
        flags.set(AddressFlags::NoPrefixRoute, !options.needs_subnet_route);
        attributes.push(AddressAttribute::Flags(flags));
    }
    netlink.execute(NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
}

/// Deletes one assignment. Fails with `EADDRNOTAVAIL` if it does not exist.
pub(crate) fn delete_address(
    netlink: &Netlink,
    ip: IpAddr,
    prefix: u8,
    index: u32,
) -> Result<(), Errno> {
    netlink.execute(DelAddress(build_message(ip, prefix, index)), 0)
}

fn build_message(ip: IpAddr, prefix: u8, index: u32) -> AddressMessage {
    match ip {
        IpAddr::V4(ip) => AddressMessageBuilder::<Ipv4Addr>::new()
            .ifindex(index)
            .address(ip, prefix)
            .build(),
        IpAddr::V6(ip) => AddressMessageBuilder::<Ipv6Addr>::new()
            .ifindex(index)
            .address(ip, prefix)
            .build(),
    }
}

/// The kernel's value for an infinite address lifetime.
const INFINITE_LIFETIME: u32 = u32::MAX;

/// How long to wait for the local route before continuing without it. It normally appears within a
/// few milliseconds.
const LOCAL_ROUTE_TIMEOUT: Duration = Duration::from_millis(50);

/// Adds `lost` again. Does nothing if the kernel kept it.
fn restore_address(netlink: &Netlink, lost: &AssignedAddress) -> Result<(), Errno> {
    let mut message = build_message(lost.ip, lost.prefix, lost.index);
    if let Some(broadcast) = lost.broadcast {
        let attributes = &mut message.attributes;
        attributes.retain(|attribute| !matches!(attribute, AddressAttribute::Broadcast(_)));
        attributes.push(AddressAttribute::Broadcast(broadcast));
    }
    let added = netlink.execute(NewAddress(message), NLM_F_CREATE | NLM_F_EXCL);
    ignore_errno(Errno::EXIST, added)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    const INSIDE: &str = "UNDERSTUDY_TEST_ADDRESS";
    const INDEX: u32 = 9;

    /// Re-executes itself in a new network namespace.
    #[test]
    fn addresses_are_added_and_removed() {
        testbed::require_root();
        if std::env::var_os(INSIDE).is_some() {
            return check_address_changes_in_namespace();
        }
        let this = std::env::current_exe().unwrap();
        let mut command = Command::new("unshare");
        command
            .arg("--net")
            .arg(this)
            .args([
                "--exact",
                "host::address::tests::addresses_are_added_and_removed",
            ])
            .env(INSIDE, "1");
        let output = command.output().unwrap();
        assert!(
            output.status.success(),
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
    }

    fn check_address_changes_in_namespace() {
        run_ip(&format!("link add v0 index {INDEX} type veth peer name v1"));
        run_ip("link set v0 up");
        run_ip("link set v1 up");
        let netlink = Netlink::open().unwrap();
        for (ip, prefix) in [("10.0.0.100", 24), ("fd00::64", 64)] {
            let address = make_address(ip, prefix);
            let add = |index| {
                let snapshot = Snapshot::read().unwrap();
                address.add_to_interface(&netlink, index, &snapshot, AddOptions::default())
            };
            add(INDEX).unwrap();
            add(INDEX).unwrap();
            let shown = show_address(ip);
            assert!(
                shown.contains(&format!("{ip}/{}", host_prefix_len(address.ip))),
                "{shown}"
            );
            assert!(
                shown.contains("deprecated") && !shown.contains("tentative"),
                "{shown}"
            );
            address.remove_from_interface(&netlink, INDEX).unwrap();
            address.remove_from_interface(&netlink, INDEX).unwrap();
            assert_eq!(show_address(ip), "");
            assert_eq!(add(999), Err(Errno::NODEV));
        }
        // Negative control: without `nodad`, an address is tentative.
        std::fs::write("/proc/sys/net/ipv6/conf/v0/dad_transmits", "100").unwrap();
        run_ip("address add fd00::65/64 dev v0");
        assert!(show_address("fd00::65").contains("tentative"));
        check_vip_removal_keeps_host_address(&netlink);
    }

    /// Checks that removing a virtual address that another program has added with its prefix keeps
    /// the host's address, which was added later. A negative control first shows that the kernel
    /// would remove it.
    fn check_vip_removal_keeps_host_address(netlink: &Netlink) {
        std::fs::write("/proc/sys/net/ipv4/conf/v0/promote_secondaries", "0").unwrap();
        let add_both = || {
            run_ip("address add 10.0.0.100/24 dev v0");
            run_ip("address add 10.0.0.1/24 dev v0");
        };
        add_both();
        run_ip("address del 10.0.0.100/24 dev v0");
        assert_eq!(show_address("10.0.0.1"), "", "this test proves nothing");
        add_both();
        make_address("10.0.0.100", 24)
            .remove_from_interface(netlink, INDEX)
            .unwrap();
        assert_ne!(show_address("10.0.0.1"), "", "the own address was removed");
        assert_eq!(show_address("10.0.0.100"), "");
    }

    fn make_address(ip: &str, prefix: u8) -> Address {
        Address {
            ip: ip.parse().unwrap(),
            prefix,
            interface: "v0".into(),
        }
    }

    fn show_address(ip: &str) -> String {
        run_ip(&format!("-o address show to {ip}"))
    }

    fn run_ip(arguments: &str) -> String {
        let output = Command::new("ip")
            .args(arguments.split(' '))
            .output()
            .unwrap();
        assert!(output.status.success(), "ip {arguments}");
        String::from_utf8(output.stdout).unwrap()
    }
}
