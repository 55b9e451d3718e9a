//! Adds and removes interface addresses through rtnetlink.
//!
//! Both operations are idempotent, because a caller may not know the current state after a crash.

use crate::interface::{AddressError, AssignedAddress, Netlink, Snapshot, is_errno, is_in_network};
use futures_util::TryStreamExt;
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, CacheInfo,
};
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

impl Address {
    /// Adds the address to its interface.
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
        self.add_to_interface(&netlink, index).await
    }

    /// Removes the address from its interface.
    pub async fn remove(&self) -> Result<(), AddressError> {
        let netlink = Netlink::open()?;
        let index = netlink.lookup_interface_index(&self.interface).await?;
        self.remove_from_interface(&netlink, index).await
    }

    pub(crate) async fn add_to_interface(
        &self,
        netlink: &Netlink,
        index: u32,
    ) -> Result<(), AddressError> {
        let mut request = netlink.handle.address().add(index, self.ip, self.prefix);
        if self.ip.is_ipv6() {
            let message = request.message_mut();
            message.header.flags.insert(AddressHeaderFlags::Nodad);
            let mut lifetime = CacheInfo::default();
            lifetime.ifa_preferred = 0; // never chosen as a default source address
            lifetime.ifa_valid = INFINITE_LIFETIME;
            message
                .attributes
                .push(AddressAttribute::CacheInfo(lifetime));
        }
        ignore_errno(Errno::EXIST, request.execute().await)?;
        self.wait_for_local_route(netlink).await;
        Ok(())
    }

    /// Adds the address with the lifetime of a [lease](crate::lease). An existing address is given
    /// that lifetime.
    pub(crate) async fn add_with_lifetime(
        &self,
        netlink: &Netlink,
        index: u32,
    ) -> Result<(), AddressError> {
        let mut request = netlink
            .handle
            .address()
            .add(index, self.ip, self.prefix)
            .replace();
        let attributes = &mut request.message_mut().attributes;
        let mut lifetime = CacheInfo::default();
        lifetime.ifa_valid = LIFETIME_SECS;
        if self.ip.is_ipv4() {
            lifetime.ifa_preferred = LIFETIME_SECS;
        } else {
            let flags = AddressFlags::Nodad | AddressFlags::Noprefixroute;
            attributes.push(AddressAttribute::Flags(flags));
        }
        attributes.push(AddressAttribute::CacheInfo(lifetime));
        request.execute().await?;
        self.wait_for_local_route(netlink).await;
        Ok(())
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

    /// Removes the address and restores any secondary addresses that the kernel removes with it.
    pub(crate) async fn remove_from_interface(
        &self,
        netlink: &Netlink,
        index: u32,
    ) -> Result<(), AddressError> {
        let before = netlink.read_network_snapshot().await?;
        let message = self.build_netlink_message(index);
        ignore_errno(
            Errno::ADDRNOTAVAIL,
            netlink.handle.address().del(message).execute().await,
        )?;
        for lost in self.find_addresses_removed_along_with_this_one(&before, index) {
            restore_address(netlink, lost).await?;
        }
        Ok(())
    }

    /// Returns the addresses that the kernel removes together with this one.
    ///
    /// Removing the primary IPv4 address of a subnet also removes its secondaries, unless
    /// `promote_secondaries` is set. A virtual address becomes the primary one if the host's own
    /// address is removed and added again.
    fn find_addresses_removed_along_with_this_one<'a>(
        &self,
        before: &'a Snapshot,
        index: u32,
    ) -> Vec<&'a AssignedAddress> {
        let on_interface = |other: &&AssignedAddress| other.index == index && other.ip.is_ipv4();
        let is_primary = before
            .addresses
            .iter()
            .filter(on_interface)
            .any(|other| other.ip == self.ip && !other.secondary);
        let in_same_subnet = |other: &&AssignedAddress| {
            other.ip != self.ip
                && other.prefix == self.prefix
                && is_in_network(self.ip, other.ip, other.prefix)
        };
        if !is_primary {
            return Vec::new();
        }
        before
            .addresses
            .iter()
            .filter(on_interface)
            .filter(in_same_subnet)
            .filter(|other| other.secondary)
            .collect()
    }

    fn build_netlink_message(&self, index: u32) -> AddressMessage {
        match self.ip {
            IpAddr::V4(ip) => AddressMessageBuilder::<Ipv4Addr>::new()
                .index(index)
                .address(ip, self.prefix)
                .build(),
            IpAddr::V6(ip) => AddressMessageBuilder::<Ipv6Addr>::new()
                .index(index)
                .address(ip, self.prefix)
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
            assert_eq!(found.header.prefix_len, prefix);
            assert!(
                !found.header.flags.contains(AddressHeaderFlags::Tentative),
                "{ip} is still tentative"
            );
            assert_eq!(
                found.header.flags.contains(AddressHeaderFlags::Deprecated),
                is_ipv6(address.ip),
                "only IPv6 addresses must be deprecated"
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

    fn is_ipv6(ip: IpAddr) -> bool {
        ip.is_ipv6()
    }

    /// Checks that removing the virtual address keeps the host's address, which was added later. A
    /// negative control first shows that the kernel would remove it.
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
        virtual_ip.add().await.unwrap();
        host_address.add().await.unwrap();
        netlink
            .handle
            .address()
            .del(virtual_ip.build_netlink_message(index))
            .execute()
            .await
            .unwrap();
        assert!(
            find_address(netlink, host_address.ip).await.is_none(),
            "the kernel kept the secondary address, so this test proves nothing"
        );
        virtual_ip.add().await.unwrap();
        host_address.add().await.unwrap();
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
