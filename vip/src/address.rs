//! Adds and removes interface addresses through rtnetlink.
//!
//! Both operations are idempotent, because a caller may not know the current state after a crash.

use crate::interface::{AddressError, AssignedAddress, Netlink, Snapshot, is_errno, is_in_network};
use crate::subnet::{self, host_prefix_len};
use futures_util::TryStreamExt;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, CacheInfo};
use rtnetlink::packet_route::route::RouteType;
use rtnetlink::{AddressMessageBuilder, RouteMessageBuilder};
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
    /// the node's own addresses and routes never depend on it. An existing address is converted.
    ///
    /// An IPv6 address skips duplicate address detection, which takes too long for a failover and
    /// fails while the kernel of a failed node still responds. It is also marked as deprecated, so
    /// that this node does not use it as the source of outgoing connections, which would break when
    /// the address moves.
    ///
    /// The kernel does not announce the address; see [`crate::announce`].
    pub async fn add(&self) -> Result<(), AddressError> {
        let netlink = Netlink::open()?;
        let index = netlink.lookup_interface_index(&self.interface).await?;
        let snapshot = netlink.read_network_snapshot().await?;
        self.add_to_interface(&netlink, index, &snapshot, AddOptions::default())
            .await
    }

    /// Removes the address from its interface, whatever prefix length it has there.
    pub async fn remove(&self) -> Result<(), AddressError> {
        let netlink = Netlink::open()?;
        let index = netlink.lookup_interface_index(&self.interface).await?;
        self.remove_from_interface(&netlink, index).await
    }

    /// Adds the address, or converts the assignments that `snapshot` lists for it.
    pub(crate) async fn add_to_interface(
        &self,
        netlink: &Netlink,
        index: u32,
        snapshot: &Snapshot,
        options: AddOptions<'_>,
    ) -> Result<(), AddressError> {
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
                self.remove_assignment(netlink, assigned, snapshot).await?;
            }
        }
        let mut request = netlink
            .handle
            .address()
            .add(index, self.ip, prefix)
            .replace();
        let attributes = &mut request.message_mut().attributes;
        let mut lifetime = CacheInfo::default();
        lifetime.ifa_preferred = 0; // marks the address as deprecated
        lifetime.ifa_valid = if options.is_leased {
            LIFETIME_SECS
        } else {
            INFINITE_LIFETIME
        };
        attributes.push(AddressAttribute::CacheInfo(lifetime));
        if let Some(label) = options.label.filter(|_| self.ip.is_ipv4()) {
            attributes.push(AddressAttribute::Label(label.to_owned()));
        }
        if self.ip.is_ipv6() {
            let mut flags = AddressFlags::Nodad;
            flags.set(AddressFlags::Noprefixroute, !has_prefix_route);
            attributes.push(AddressAttribute::Flags(flags));
        }
        request.execute().await?;
        self.set_subnet_route(netlink, index, options.needs_subnet_route)
            .await?;
        for assigned in unsuitable {
            self.remove_assignment(netlink, assigned, snapshot).await?;
        }
        self.wait_for_local_route(netlink).await;
        Ok(())
    }

    /// Adds or removes the route to the subnet of an assigned IPv4 address.
    pub(crate) async fn set_subnet_route(
        &self,
        netlink: &Netlink,
        index: u32,
        is_needed: bool,
    ) -> Result<(), AddressError> {
        match self.ip {
            IpAddr::V4(ip) if is_needed => subnet::add_route(netlink, ip, self.prefix, index).await,
            IpAddr::V4(ip) if self.prefix < 32 => {
                subnet::remove_route(netlink, ip, self.prefix, index).await
            }
            _ => Ok(()),
        }
    }

    /// Makes a host address the last one of its interface, by removing it and adding it again.
    /// Connections survive this. An address that has disappeared is not added.
    pub(crate) async fn move_to_end(
        &self,
        netlink: &Netlink,
        index: u32,
        options: AddOptions<'_>,
    ) -> Result<(), AddressError> {
        let message = self.build_netlink_message(index, host_prefix_len(self.ip));
        match netlink.handle.address().del(message).execute().await {
            Ok(()) => {
                self.add_to_interface(netlink, index, &Snapshot::default(), options)
                    .await
            }
            failure => ignore_errno(Errno::ADDRNOTAVAIL, failure),
        }
    }

    /// Waits until the local route of an IPv6 address exists.
    ///
    /// The kernel adds it asynchronously and drops earlier packets, which would delay a new
    /// connection by a one-second SYN retransmission. The address must therefore not be announced
    /// sooner.
    async fn wait_for_local_route(&self, netlink: &Netlink) {
        let IpAddr::V6(ip) = self.ip else { return };
        let deadline = Instant::now() + LOCAL_ROUTE_TIMEOUT;
        while Instant::now() < deadline {
            let request = RouteMessageBuilder::<Ipv6Addr>::new()
                .destination_prefix(ip, 128)
                .build();
            let response = std::pin::pin!(netlink.handle.route().get(request).execute())
                .try_next()
                .await;
            if matches!(response, Ok(Some(route)) if route.header.kind == RouteType::Local) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        tracing::warn!(
            interface = self.interface,
            "added the virtual IP {ip}, but the kernel has not created its local route within \
             {LOCAL_ROUTE_TIMEOUT:?}; continuing, but the address may be unreachable at first"
        );
    }

    /// Removes the address, whatever prefix length it has on the interface.
    pub(crate) async fn remove_from_interface(
        &self,
        netlink: &Netlink,
        index: u32,
    ) -> Result<(), AddressError> {
        let before = netlink.read_network_snapshot().await?;
        for assigned in self.list_assignments(&before, index) {
            self.remove_assignment(netlink, assigned, &before).await?;
        }
        Ok(())
    }

    /// Removes the address from every interface that has it as a virtual address in `snapshot`,
    /// because its own may have been renamed. Returns false if there is none.
    pub(crate) async fn remove_from_all_interfaces(
        &self,
        netlink: &Netlink,
        snapshot: &Snapshot,
    ) -> Result<bool, AddressError> {
        let interfaces = snapshot.list_interfaces_with_virtual_ip(self.ip, &self.interface);
        for interface in &interfaces {
            let address = Address {
                ip: self.ip,
                prefix: self.prefix,
                interface: interface.name.clone(),
            };
            address
                .remove_from_interface(netlink, interface.index)
                .await?;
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
    async fn remove_assignment(
        &self,
        netlink: &Netlink,
        assigned: &AssignedAddress,
        before: &Snapshot,
    ) -> Result<(), AddressError> {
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
        let message = self.build_netlink_message(assigned.index, assigned.prefix);
        let removed = netlink.handle.address().del(message).execute().await;
        if has_changed_setting && let Err(err) = std::fs::write(&setting, "0") {
            tracing::warn!("failed to set {setting} back to 0: {err}");
        }
        ignore_errno(Errno::ADDRNOTAVAIL, removed)?;
        // The setting may be read-only, as in a container. The addresses are then restored, but
        // the routes that name them as their source are lost.
        for dependent in dependents {
            restore_address(netlink, dependent).await?;
        }
        Ok(())
    }

    fn build_netlink_message(&self, index: u32, prefix: u8) -> AddressMessage {
        match self.ip {
            IpAddr::V4(ip) => AddressMessageBuilder::<Ipv4Addr>::new()
                .index(index)
                .address(ip, prefix)
                .build(),
            IpAddr::V6(ip) => AddressMessageBuilder::<Ipv6Addr>::new()
                .index(index)
                .address(ip, prefix)
                .build(),
        }
    }
}

/// The kernel's value for an infinite address lifetime.
const INFINITE_LIFETIME: u32 = u32::MAX;

/// How long to wait for the local route before continuing without it. It normally appears within a
/// few milliseconds.
const LOCAL_ROUTE_TIMEOUT: Duration = Duration::from_millis(50);

/// Adds `lost` again. Does nothing if the kernel kept it.
async fn restore_address(netlink: &Netlink, lost: &AssignedAddress) -> Result<(), AddressError> {
    let mut request = netlink
        .handle
        .address()
        .add(lost.index, lost.ip, lost.prefix);
    if let Some(broadcast) = lost.broadcast {
        let attributes = &mut request.message_mut().attributes;
        attributes.retain(|attribute| !matches!(attribute, AddressAttribute::Broadcast(_)));
        attributes.push(AddressAttribute::Broadcast(broadcast));
    }
    ignore_errno(Errno::EXIST, request.execute().await)
}

fn ignore_errno(
    harmless: Errno,
    outcome: Result<(), rtnetlink::Error>,
) -> Result<(), AddressError> {
    match outcome {
        Err(err) if is_errno(&err, harmless) => Ok(()),
        other => Ok(other?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rtnetlink::packet_route::address::AddressHeaderFlags;
    use rtnetlink::packet_route::link::LinkFlags;
    use rtnetlink::{LinkUnspec, LinkVeth};
    use std::process::Command;

    const INSIDE: &str = "UNDERSTUDY_TEST_ADDRESS";

    /// Re-executes itself in a new network namespace.
    #[test]
    fn addresses_are_added_and_removed() {
        testbed::require_root();
        if std::env::var_os(INSIDE).is_some() {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            return runtime.block_on(check_address_changes_in_namespace());
        }
        let this = std::env::current_exe().unwrap();
        let mut command = Command::new("unshare");
        command
            .arg("--net")
            .arg(this)
            .args(["--exact", "address::tests::addresses_are_added_and_removed"])
            .env(INSIDE, "1");
        let output = command.output().unwrap();
        assert!(
            output.status.success(),
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
    }

    async fn check_address_changes_in_namespace() {
        let netlink = Netlink::open().unwrap();
        create_veth_pair(&netlink).await;
        for (ip, prefix) in [("10.0.0.100", 24), ("fd00::64", 64)] {
            let address = Address {
                ip: ip.parse().unwrap(),
                prefix,
                interface: "v0".into(),
            };
            address.add().await.unwrap();
            address.add().await.unwrap();
            let found = find_address(&netlink, address.ip)
                .await
                .expect("the address was added");
            assert_eq!(found.header.prefix_len, host_prefix_len(address.ip));
            assert!(
                !found.header.flags.contains(AddressHeaderFlags::Tentative),
                "{ip} is still tentative"
            );
            assert!(
                found.header.flags.contains(AddressHeaderFlags::Deprecated),
                "{ip} is not deprecated"
            );
            address.remove().await.unwrap();
            address.remove().await.unwrap();
            assert!(
                find_address(&netlink, address.ip).await.is_none(),
                "{ip} was not removed"
            );
        }
        check_address_is_tentative_without_nodad(&netlink).await;
        check_vip_removal_keeps_host_address(&netlink).await;
        let nowhere = Address {
            ip: "10.0.0.100".parse().unwrap(),
            prefix: 24,
            interface: "nowhere".into(),
        };
        assert!(
            matches!(nowhere.add().await, Err(AddressError::NoInterface(name)) if name == "nowhere")
        );
    }

    /// Negative control: without `nodad` the address is tentative, so the check for that flag is
    /// meaningful.
    async fn check_address_is_tentative_without_nodad(netlink: &Netlink) {
        let ip: IpAddr = "fd00::65".parse().unwrap();
        let index = netlink.lookup_interface_index("v0").await.unwrap();
        netlink
            .handle
            .address()
            .add(index, ip, 64)
            .execute()
            .await
            .unwrap();
        assert!(
            find_address(netlink, ip)
                .await
                .unwrap()
                .header
                .flags
                .contains(AddressHeaderFlags::Tentative)
        );
    }

    /// Checks that removing a virtual address that another program has added with its prefix keeps
    /// the host's address, which was added later. A negative control first shows that the kernel
    /// would remove it.
    async fn check_vip_removal_keeps_host_address(netlink: &Netlink) {
        let virtual_ip = Address {
            ip: "10.0.0.100".parse().unwrap(),
            prefix: 24,
            interface: "v0".into(),
        };
        let host_address = Address {
            ip: "10.0.0.1".parse().unwrap(),
            ..virtual_ip.clone()
        };
        let index = netlink.lookup_interface_index("v0").await.unwrap();
        std::fs::write("/proc/sys/net/ipv4/conf/v0/promote_secondaries", "0").unwrap();
        for ip in [virtual_ip.ip, host_address.ip] {
            let request = netlink.handle.address().add(index, ip, 24);
            request.execute().await.unwrap();
        }
        netlink
            .handle
            .address()
            .del(virtual_ip.build_netlink_message(index, 24))
            .execute()
            .await
            .unwrap();
        assert!(
            find_address(netlink, host_address.ip).await.is_none(),
            "the kernel kept the secondary address, so this test proves nothing"
        );
        for ip in [virtual_ip.ip, host_address.ip] {
            let request = netlink.handle.address().add(index, ip, 24);
            request.execute().await.unwrap();
        }
        virtual_ip.remove().await.unwrap();
        assert!(
            find_address(netlink, host_address.ip).await.is_some(),
            "the host's own address was removed"
        );
        assert!(find_address(netlink, virtual_ip.ip).await.is_none());
    }

    async fn create_veth_pair(netlink: &Netlink) {
        netlink
            .handle
            .link()
            .add(LinkVeth::new("v0", "v1").build())
            .execute()
            .await
            .unwrap();
        for name in ["v0", "v1"] {
            let index = netlink.lookup_interface_index(name).await.unwrap();
            netlink
                .handle
                .link()
                .set(LinkUnspec::new_with_index(index).up().build())
                .execute()
                .await
                .unwrap();
        }
        let link = std::pin::pin!(netlink.handle.link().get().match_name("v0").execute())
            .try_next()
            .await
            .unwrap()
            .unwrap();
        assert!(
            link.header.flags.contains(LinkFlags::LowerUp),
            "both ends are up"
        );
    }

    async fn find_address(netlink: &Netlink, ip: IpAddr) -> Option<AddressMessage> {
        std::pin::pin!(
            netlink
                .handle
                .address()
                .get()
                .set_address_filter(ip)
                .execute()
        )
        .try_next()
        .await
        .unwrap()
    }
}
