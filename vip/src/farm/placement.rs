//! Resolves the virtual addresses to interfaces, and keeps them resolved while the host changes.
//! [`Snapshot::select_interface`] makes every choice, as for a mirror. This module performs no I/O.

use super::rules::LocalAddress;
use super::settings::VirtualAddress;
use crate::host::subnet::{host_prefix_len, is_foreign_subnet};
use crate::host::{AssignedAddress, FindError, Interface, Snapshot, is_in_network};
use std::net::IpAddr;

/// The reason why no interface of this host can carry a farm's virtual address.
#[derive(Debug, thiserror::Error)]
pub enum InterfaceError {
    #[error(transparent)]
    Select(#[from] FindError),
    #[error("{name} does not use ARP; set `interface` in module.toml to an Ethernet interface")]
    NoMac { name: String },
    #[error(
        "{name} has no permanent address of the same IP version, which the node needs to look up \
         the MAC addresses of clients; assign one to {name}"
    )]
    NoHostAddress { name: String },
}

/// The virtual addresses of a farm, resolved for the current state of the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    pub locals: Vec<LocalAddress>,
    /// The reason why an address cannot be served. Its entry in `locals` then keeps the last known
    /// values.
    pub fault: Option<String>,
}

impl Placement {
    /// Resolves `addresses` again. `previous` is their last resolution, in the same order.
    pub fn resolve(
        addresses: &[VirtualAddress],
        previous: &[LocalAddress],
        snapshot: &Snapshot,
    ) -> Placement {
        let virtual_ips: Vec<IpAddr> = addresses.iter().map(|address| address.ip).collect();
        let (mut locals, mut first_fault) = (Vec::new(), None);
        for (address, previous) in addresses.iter().zip(previous) {
            let (local, fault) = follow_address(address, previous, snapshot, &virtual_ips);
            locals.push(local);
            first_fault = first_fault.or(fault);
        }
        Placement {
            locals,
            fault: first_fault,
        }
    }
}

/// Resolves an address for the first time. `virtual_ips` lists all addresses of the farm, which
/// never count as the host's own.
pub fn resolve_local_address(
    address: &VirtualAddress,
    snapshot: &Snapshot,
    virtual_ips: &[IpAddr],
) -> Result<LocalAddress, InterfaceError> {
    let interface =
        snapshot.select_interface(address.ip, address.interface.as_deref(), virtual_ips)?;
    place_on(interface, address, None, snapshot, virtual_ips)
}

/// Resolves one address again, and returns the fault if there is one. The address stays on its
/// interface for as long as that has a host address, and moves only to an interface with a carrier.
fn follow_address(
    address: &VirtualAddress,
    previous: &LocalAddress,
    snapshot: &Snapshot,
    virtual_ips: &[IpAddr],
) -> (LocalAddress, Option<String>) {
    let configured_name = address.interface.as_deref();
    // The interface may have been renamed or recreated.
    let mut current = snapshot.interfaces.iter().filter(|interface| {
        interface.name == previous.interface
            || (configured_name.is_none() && Some(interface.index) == previous.interface_index)
    });
    let selected = snapshot
        .select_interface(address.ip, configured_name, virtual_ips)
        .ok()
        .filter(|interface| interface.carrier);
    // The host address may have moved, for example to a bridge.
    let successors = snapshot.interfaces.iter().filter(|interface| {
        configured_name.is_none()
            && interface.carrier
            && snapshot.has_address(previous.node_ip, interface.index)
    });
    let place = |interface| {
        place_on(
            interface,
            address,
            Some(previous.node_ip),
            snapshot,
            virtual_ips,
        )
        .ok()
    };
    if let Some(local) = current
        .clone()
        .chain(successors)
        .chain(selected)
        .find_map(place)
    {
        return (local, None);
    }
    let mut local = previous.clone();
    let interface = current.next();
    local.interface_index = interface.map(|interface| interface.index);
    let fault = match interface {
        None => "does not exist".to_owned(),
        Some(interface) => {
            local.interface.clone_from(&interface.name);
            local.mac = interface.mac.map_or(previous.mac, |mac| mac.octets());
            match interface.mac {
                Some(_) => format!("has lost its address {}", previous.node_ip),
                None => "does not use ARP".to_owned(),
            }
        }
    };
    let fault = format!("interface {} {fault}", local.interface);
    (local, Some(fault))
}

/// Resolves `address` for `interface`. `previous` is the host address that was used so far.
fn place_on(
    interface: &Interface,
    address: &VirtualAddress,
    previous: Option<IpAddr>,
    snapshot: &Snapshot,
    virtual_ips: &[IpAddr],
) -> Result<LocalAddress, InterfaceError> {
    let (ip, prefix, index) = (address.ip, address.prefix, interface.index);
    let name = interface.name.clone();
    let Some(mac) = interface.mac.filter(|mac| !mac.is_zero()) else {
        return Err(InterfaceError::NoMac { name });
    };
    let candidates = snapshot.addresses.iter().filter(|own| {
        own.index == index && own.ip.is_ipv4() == ip.is_ipv4() && !virtual_ips.contains(&own.ip)
    });
    let Some(node_ip) = select_host_address(candidates, address, previous) else {
        return Err(InterfaceError::NoHostAddress { name });
    };
    Ok(LocalAddress {
        ip,
        interface: name,
        interface_index: Some(index),
        mac: mac.octets(),
        node_ip,
        prefix,
        needs_subnet_route: address.interface.is_some()
            && is_foreign_subnet(ip, prefix, index, snapshot, virtual_ips),
    })
}

/// Returns `previous` if it is among the candidates, or else the best one that can replace it.
fn select_host_address<'a>(
    candidates: impl Iterator<Item = &'a AssignedAddress>,
    address: &VirtualAddress,
    previous: Option<IpAddr>,
) -> Option<IpAddr> {
    let is_in_subnet =
        |own: &AssignedAddress| is_in_network(address.ip, own.ip, own.prefix.min(address.prefix));
    // Other modules have virtual addresses too.
    let may_be_virtual =
        |own: &AssignedAddress| own.deprecated || own.prefix == host_prefix_len(own.ip);
    // An address outside the subnet, such as a link-local one, provides no route to it.
    let can_replace = |own: &AssignedAddress, previous: IpAddr| {
        let needs_subnet =
            address.interface.is_none() || is_in_network(address.ip, previous, address.prefix);
        !may_be_virtual(own) && (is_in_subnet(own) || !needs_subnet)
    };
    candidates
        .filter(|own| previous.is_none_or(|ip| own.ip == ip || can_replace(own, ip)))
        .min_by_key(|own| {
            // Clients in any subnet accept a solicitation from a link-local address.
            let is_link_local = matches!(own.ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
            (
                Some(own.ip) != previous,
                own.deprecated,
                !is_in_subnet(own),
                may_be_virtual(own),
                !is_link_local,
            )
        })
        .map(|own| own.ip)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pnet_base::MacAddr;

    type NetworkInterface = (Interface, Vec<AssignedAddress>);

    fn make_interface(name: &str, index: u8, ips: &[&str]) -> NetworkInterface {
        let parse = |text: &&str| {
            let (ip, prefix) = text.split_once('/').unwrap();
            AssignedAddress {
                ip: ip.parse().unwrap(),
                prefix: prefix.parse().unwrap(),
                index: index.into(),
                secondary: false,
                usable: true,
                deprecated: false,
                broadcast: None,
            }
        };
        let interface = Interface {
            name: name.to_owned(),
            index: index.into(),
            mac: Some(MacAddr(2, 0, 0, 0, 0, index)),
            up: true,
            carrier: true,
            loopback: false,
            mtu: 1500,
        };
        (interface, ips.iter().map(parse).collect())
    }

    /// Resolves an address that was on `eth0`, which had the index 2 and the address 10.0.0.1.
    fn resolve(configured_name: Option<&str>, interfaces: &[NetworkInterface]) -> Placement {
        let address = VirtualAddress {
            ip: "10.0.0.100".parse().unwrap(),
            prefix: 24,
            interface: configured_name.map(str::to_owned),
        };
        let previous = LocalAddress {
            ip: address.ip,
            interface: "eth0".into(),
            interface_index: Some(2),
            mac: [2, 0, 0, 0, 0, 2],
            node_ip: "10.0.0.1".parse().unwrap(),
            prefix: 24,
            needs_subnet_route: false,
        };
        let (interfaces, addresses): (_, Vec<_>) = interfaces.iter().cloned().unzip();
        let snapshot = Snapshot {
            interfaces,
            addresses: addresses.concat(),
        };
        Placement::resolve(&[address], &[previous], &snapshot)
    }

    #[test]
    fn address_follows_its_interface_and_ignores_a_second_one() {
        for (name, index) in [("eth0", 2), ("lan0", 2), ("eth0", 7)] {
            let interfaces = [
                make_interface("eth1", 1, &["10.0.0.21/24"]),
                make_interface(name, index, &["10.0.0.1/24"]),
            ];
            let placement = resolve(None, &interfaces);
            assert_eq!(placement.fault, None);
            assert_eq!(placement.locals[0].interface, name);
            assert_eq!(placement.locals[0].mac[5], index);
        }
    }

    #[test]
    fn address_moves_only_to_an_interface_with_a_carrier() {
        let mut interfaces = [
            make_interface("eth0", 2, &[]),
            make_interface("br0", 3, &["10.0.0.1/24"]),
            make_interface("eth1", 4, &["10.0.0.21/24"]),
        ];
        interfaces[2].0.carrier = false;
        assert_eq!(resolve(None, &interfaces).locals[0].interface, "br0");
        interfaces[1].0.carrier = false;
        let placement = resolve(None, &interfaces);
        assert_eq!(placement.locals[0].interface, "eth0");
        assert!(placement.fault.is_some());
    }

    #[test]
    fn virtual_and_foreign_addresses_do_not_replace_the_host_address() {
        let ips = ["10.0.0.100/32", "10.0.0.101/32", "192.168.0.1/24"];
        let placement = resolve(Some("eth0"), &[make_interface("eth0", 2, &ips)]);
        assert_eq!(
            placement.fault.as_deref(),
            Some("interface eth0 has lost its address 10.0.0.1")
        );
    }

    #[test]
    fn configured_interface_is_not_followed_when_renamed() {
        let placement = resolve(Some("eth0"), &[make_interface("lan0", 2, &["10.0.0.1/24"])]);
        assert_eq!(placement.locals[0].interface_index, None);
        assert!(placement.fault.is_some());
    }
}
