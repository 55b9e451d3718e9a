//! Selects the route lookup for a virtual IP, and records its result. Only one node of a mirror
//! holds the address, but the other must detect the same faults: otherwise a fault of both nodes
//! would cause a handover. This module performs no I/O.

use super::routes::RouteState;
use cluster_config::ModuleKind;
use std::io;
use std::net::IpAddr;
use vip::host::route::ClientRoutes;
use vip::host::{AssignedAddress, Snapshot, is_in_network};

/// A virtual IP of a mirror or a farm.
pub struct PlacedAddress {
    pub kind: ModuleKind,
    pub ip: IpAddr,
    pub prefix: u8,
    /// The index of the interface that carries it, or would carry it.
    pub index: u32,
    /// True if the configuration names the interface, which then needs no address in the subnet.
    pub is_interface_named: bool,
}

impl PlacedAddress {
    /// Records the routes of this address in `state`. `had_own_subnet` persists between calls, and
    /// `look_up` returns the routes for a source address and a prefix length.
    pub fn record_routes(
        &self,
        state: &mut RouteState,
        had_own_subnet: &mut bool,
        snapshot: &Snapshot,
        virtual_ips: &[IpAddr],
        look_up: impl FnOnce(IpAddr, u8) -> io::Result<ClientRoutes>,
    ) {
        let ip = self.ip;
        let is_own = |own: &&AssignedAddress| {
            own.ip.is_ipv4() == ip.is_ipv4()
                && !virtual_ips.contains(&own.ip)
                && !matches!(own.ip, IpAddr::V6(own) if own.is_unicast_link_local())
        };
        let own_addresses = || snapshot.addresses.iter().filter(is_own);
        // The own address may have moved to another interface, such as a bridge.
        let in_subnet = own_addresses()
            .filter(|own| own.index == self.index || !self.is_interface_named)
            .find(|own| is_in_network(ip, own.ip, own.prefix));
        let has_own_subnet = in_subnet.is_some();
        *had_own_subnet |= has_own_subnet;
        let is_held = snapshot.has_address(ip, self.index);
        if is_held {
            state.record_held(ip);
        }
        // A farm reports the loss of the own address itself, because its rules contain it.
        let is_mirror = self.kind == ModuleKind::Mirror;
        if is_mirror && !has_own_subnet && (*had_own_subnet || !self.is_interface_named) {
            // The virtual IP may have been flushed too, which is not a release.
            state.record_lost_address(ip);
            return;
        }
        let own = in_subnet.or_else(|| own_addresses().find(|own| own.index == self.index));
        let source = if is_held {
            Some(ip)
        } else if is_mirror {
            state.record_released(ip, own.is_some());
            own.filter(|own| own.usable).map(|own| own.ip)
        } else {
            None
        };
        let Some(source) = source else {
            state.discard_lookup(ip);
            return;
        };
        match look_up(source, self.prefix) {
            Ok(mut routes) => {
                if !is_held && !has_own_subnet {
                    // The route to the subnet is added together with the virtual IP.
                    routes.subnet = None;
                }
                state.record_lookup(ip, self.index, has_own_subnet, routes);
            }
            Err(err) => tracing::debug!(%ip, %err, "failed to look up the routes to clients"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::state::{Timing, to_initial};
    use super::*;
    use cluster_core::heartbeat::Profile;
    use vip::host::route::Route::{self, Direct, Gateway, Local, Missing};

    const VIP: [u8; 4] = [10, 0, 0, 100];
    const OWN: [u8; 4] = [10, 0, 0, 1];
    const OTHER_SUBNET: [u8; 4] = [10, 5, 0, 1];
    /// The routes to the subnet and to remote clients.
    const ROUTED: [Route; 2] = [Direct, Gateway { index: 2 }];
    const LOCAL_ONLY: [Route; 2] = [Direct, Missing];
    const UNROUTED: [Route; 2] = [Missing, Missing];

    struct TestNode {
        address: PlacedAddress,
        state: RouteState,
        had_own_subnet: bool,
    }

    impl TestNode {
        fn new(is_interface_named: bool) -> TestNode {
            TestNode {
                address: PlacedAddress {
                    kind: ModuleKind::Mirror,
                    ip: IpAddr::from(VIP),
                    prefix: 24,
                    index: 2,
                    is_interface_named,
                },
                state: RouteState::for_mirror(Timing::from_profile(&Profile::LAN)),
                had_own_subnet: false,
            }
        }

        /// Runs while the interface has `ips`. Returns the initial of each tick's condition.
        fn run(&mut self, ticks: usize, ips: &[[u8; 4]], routes: [Route; 2]) -> String {
            let to_assigned = |&ip: &[u8; 4]| AssignedAddress {
                ip: IpAddr::from(ip),
                prefix: if ip == VIP { 32 } else { 24 },
                index: 2,
                secondary: false,
                usable: true,
                deprecated: ip == VIP,
                broadcast: None,
            };
            let snapshot = Snapshot {
                interfaces: Vec::new(),
                addresses: ips.iter().map(to_assigned).collect(),
            };
            let routes = ClientRoutes {
                inbound: Local,
                subnet: Some(routes[0]),
                remote: routes[1],
            };
            let mut history = String::new();
            for _ in 0..ticks {
                self.address.record_routes(
                    &mut self.state,
                    &mut self.had_own_subnet,
                    &snapshot,
                    &[IpAddr::from(VIP)],
                    |_, _| Ok(routes),
                );
                self.state.tick();
                history.push(to_initial(&self.state.condition()));
            }
            history
        }
    }

    /// Regression test: a mirror stayed healthy without its own address or its routes.
    #[test]
    fn lost_address_or_route_fails_on_either_node_unless_it_returns_soon() {
        for all in [&[OWN, VIP][..], &[OWN][..]] {
            for (ips, routes) in [(&all[1..], UNROUTED), (all, UNROUTED), (all, LOCAL_ONLY)] {
                for is_interface_named in [false, true] {
                    let mut node = TestNode::new(is_interface_named);
                    assert_eq!(node.run(1, all, ROUTED), "H");
                    assert_eq!(node.run(4, ips, routes), "SSSS");
                    assert_eq!(node.run(12, all, ROUTED), "SSSSSSSSSSSH");
                    assert_eq!(node.run(7, ips, routes), "SSSSSSF");
                    assert_eq!(node.run(12, all, ROUTED), "SSSSSSSSSSSH");
                }
            }
        }
    }

    #[test]
    fn farm_needs_routes_only_while_it_has_the_virtual_ip() {
        let mut node = TestNode::new(false);
        (node.address.kind, node.state) = (ModuleKind::Farm, RouteState::default());
        assert_eq!(node.run(1, &[VIP], ROUTED), "H");
        assert_eq!(node.run(1, &[OWN], UNROUTED), "H");
        assert_eq!(node.run(7, &[OWN, VIP], LOCAL_ONLY), "SSSSSSF");
    }

    #[test]
    fn address_lost_before_the_daemon_started_is_a_fault() {
        assert_eq!(TestNode::new(false).run(7, &[VIP], UNROUTED), "SSSSSSF");
    }

    #[test]
    fn routes_that_come_and_go_with_the_virtual_ip_are_not_required() {
        for (all, standby_routes) in [
            (&[VIP][..], UNROUTED),
            (&[VIP, OTHER_SUBNET][..], UNROUTED),
            (&[VIP, OWN][..], LOCAL_ONLY),
        ] {
            let mut node = TestNode::new(true);
            for _ in 0..2 {
                assert_eq!(node.run(2, &all[1..], standby_routes), "HH");
                assert_eq!(node.run(2, all, ROUTED), "HH");
            }
        }
    }

    #[test]
    fn route_that_caused_a_handover_is_still_required() {
        let mut node = TestNode::new(false);
        node.run(1, &[OWN, VIP], ROUTED);
        assert_eq!(node.run(7, &[OWN, VIP], LOCAL_ONLY), "SSSSSSF");
        assert_eq!(node.run(2, &[OWN], LOCAL_ONLY), "FF");
        assert!(node.run(12, &[OWN], ROUTED).ends_with('H'));
    }
}
