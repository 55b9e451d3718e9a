//! Keeps the virtual addresses resolved while the host's interfaces and addresses change. This
//! module performs no I/O.

use super::host::is_same_subnet;
use super::rules::LocalAddress;
use super::settings::VirtualAddress;
use crate::subnet::host_prefix_len;
use pnet_datalink::NetworkInterface;
use std::net::IpAddr;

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
        interfaces: &[NetworkInterface],
    ) -> Placement {
        let virtual_ips: Vec<IpAddr> = addresses.iter().map(|address| address.ip).collect();
        let (mut locals, mut first_fault) = (Vec::new(), None);
        for (address, previous) in addresses.iter().zip(previous) {
            let (local, fault) = follow_address(address, previous, interfaces, &virtual_ips);
            locals.push(local);
            first_fault = first_fault.or(fault);
        }
        Placement {
            locals,
            fault: first_fault,
        }
    }
}

/// Resolves one address, and returns the fault if there is one. The address stays on its interface
/// for as long as that has a host address, and moves only to an interface with a carrier.
fn follow_address(
    address: &VirtualAddress,
    previous: &LocalAddress,
    interfaces: &[NetworkInterface],
    virtual_ips: &[IpAddr],
) -> (LocalAddress, Option<String>) {
    let is_previous = |interface: &NetworkInterface| {
        Some(interface.index) == previous.interface_index || interface.name == previous.interface
    };
    let configured_name = address.interface.as_ref();
    let best = interfaces
        .iter()
        .filter(|interface| configured_name.is_none_or(|name| *name == interface.name))
        .filter_map(|interface| {
            let mac = interface.mac.filter(|mac| !mac.is_zero())?;
            let node_ip = find_host_address(interface, address, previous.node_ip, virtual_ips);
            let is_candidate =
                is_previous(interface) || (node_ip.is_some() && interface.is_lower_up());
            is_candidate.then_some((interface, mac, node_ip))
        })
        .min_by_key(|&(interface, _, node_ip)| (node_ip.is_none(), !is_previous(interface)));
    let Some((interface, mac, node_ip)) = best else {
        let local = LocalAddress {
            interface_index: None,
            ..previous.clone()
        };
        let fault = format!("interface {} does not exist", previous.interface);
        return (local, Some(fault));
    };
    let local = LocalAddress {
        ip: address.ip,
        interface: interface.name.clone(),
        interface_index: Some(interface.index),
        mac: mac.octets(),
        node_ip: node_ip.unwrap_or(previous.node_ip),
    };
    let fault = node_ip.is_none().then(|| {
        format!(
            "interface {} has lost its address {}",
            interface.name, previous.node_ip
        )
    });
    (local, fault)
}

/// Returns `previous` if the interface has it, or else an address that can replace it.
fn find_host_address(
    interface: &NetworkInterface,
    address: &VirtualAddress,
    previous: IpAddr,
    virtual_ips: &[IpAddr],
) -> Option<IpAddr> {
    let is_in_subnet = |ip: IpAddr| is_same_subnet(ip, address.ip, address.prefix);
    // An address outside the subnet, such as a link-local one, provides no route to it. One with a
    // full-length prefix may be the virtual address of another farm.
    let is_replacement = |ip: IpAddr, prefix: u8| {
        ip.is_ipv4() == previous.is_ipv4()
            && prefix < host_prefix_len(ip)
            && !virtual_ips.contains(&ip)
            && (is_in_subnet(ip) || !is_in_subnet(previous))
    };
    interface
        .ips
        .iter()
        .filter(|own| own.ip() == previous || is_replacement(own.ip(), own.prefix()))
        .map(|own| own.ip())
        .min_by_key(|ip| *ip != previous)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pnet_base::MacAddr;

    const IFF_LOWER_UP: u32 = 1 << 16;

    fn make_interface(name: &str, index: u8, ips: &[&str]) -> NetworkInterface {
        NetworkInterface {
            name: name.to_owned(),
            description: String::new(),
            index: u32::from(index),
            mac: Some(MacAddr(2, 0, 0, 0, 0, index)),
            ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
            flags: IFF_LOWER_UP,
        }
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
        };
        Placement::resolve(&[address], &[previous], interfaces)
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
        ];
        assert_eq!(resolve(None, &interfaces).locals[0].interface, "br0");
        interfaces[1].flags = 0;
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
