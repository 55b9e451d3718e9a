//! Detects that a farm server has lost a route to its clients. The kernel deletes routes
//! together with their link or address, and does not restore them. This module performs no I/O.

use super::reply_routes::RequiredRoutes;
use cluster_core::node_health::Condition;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use vip::probe::KnownHost;
use vip::route::ClientRoutes;

/// The number of ticks after which a missing route is a failure.
const FAILED_TICKS: u32 = 6;

/// The routes of one module.
#[derive(Default)]
pub struct RouteState {
    /// The virtual IPs whose interface has had a gateway. The clients of the others are local.
    routed: BTreeSet<IpAddr>,
    /// One of `routed` for whose address family the node has no gateway any more.
    unrouted: Option<IpAddr>,
    required: BTreeMap<IpAddr, RequiredRoutes>,
    /// The description of a missing route for each virtual IP that lacks one.
    lookup_faults: BTreeMap<IpAddr, String>,
    ticks_unrouted: u32,
}

impl RouteState {
    /// Compares the gateways in `hosts` with earlier ones. `placed` yields each virtual IP with the
    /// index of its interface. Any gateway replaces a lost one, because routes may move.
    pub fn update(&mut self, placed: impl Iterator<Item = (IpAddr, u32)>, hosts: &[KnownHost]) {
        let is_gateway_for =
            |host: &KnownHost, ip: IpAddr| host.is_gateway && host.ip.is_ipv4() == ip.is_ipv4();
        for (ip, index) in placed {
            if (hosts.iter()).any(|host| host.index == index && is_gateway_for(host, ip)) {
                self.routed.insert(ip);
            }
        }
        self.unrouted = (self.routed.iter().copied())
            .find(|&ip| !hosts.iter().any(|host| is_gateway_for(host, ip)));
    }

    /// Records the result of the route lookups for `ip`. See [`RequiredRoutes::evaluate`].
    pub fn record_lookup(
        &mut self,
        ip: IpAddr,
        index: u32,
        has_own_subnet: bool,
        routes: ClientRoutes,
    ) {
        let required = self.required.entry(ip).or_default();
        match required.evaluate(ip, index, has_own_subnet, routes) {
            Some(fault) => self.lookup_faults.insert(ip, fault),
            None => self.lookup_faults.remove(&ip),
        };
    }

    /// Discards the last lookup for `ip`, whose routes cannot be looked up while it is unassigned.
    pub fn discard_lookup(&mut self, ip: IpAddr) {
        self.lookup_faults.remove(&ip);
    }

    fn has_fault(&self) -> bool {
        self.unrouted.is_some() || !self.lookup_faults.is_empty()
    }

    /// Advances by one tick.
    pub fn tick(&mut self) {
        self.ticks_unrouted = if self.has_fault() {
            self.ticks_unrouted.saturating_add(1)
        } else {
            0
        };
    }

    /// Returns true if a route is missing, but not for long enough to be a failure.
    pub fn is_suspect(&self) -> bool {
        self.has_fault() && self.ticks_unrouted <= FAILED_TICKS
    }

    pub fn condition(&self) -> Condition {
        let reason = match (self.unrouted, self.lookup_faults.values().next()) {
            (Some(ip), _) => {
                format!("the route through the gateway for the clients of {ip} was removed")
            }
            (None, Some(fault)) => fault.clone(),
            (None, None) => return Condition::Healthy,
        };
        if self.is_suspect() {
            Condition::Suspect(reason)
        } else {
            Condition::Failed(reason)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one tick in which the interfaces with the indexes `gateways` have a gateway. The
    /// virtual IP is on the interface with the index 2.
    fn run_tick(state: &mut RouteState, gateways: &[u32]) -> Condition {
        let to_host = |&index: &u32| KnownHost {
            index,
            ip: IpAddr::from([10, 0, 0, 254]),
            is_gateway: true,
        };
        let hosts: Vec<KnownHost> = gateways.iter().map(to_host).collect();
        state.update([(IpAddr::from([10, 0, 0, 100]), 2)].into_iter(), &hosts);
        state.tick();
        state.condition()
    }

    #[test]
    fn lost_gateway_fails_until_any_route_replaces_it() {
        let mut state = RouteState::default();
        assert!(run_tick(&mut state, &[2]).is_healthy());
        for _ in 0..FAILED_TICKS {
            assert!(matches!(run_tick(&mut state, &[]), Condition::Suspect(_)));
        }
        assert!(run_tick(&mut state, &[]).has_failed());
        assert!(run_tick(&mut state, &[3]).is_healthy());
    }

    #[test]
    fn gateway_of_another_interface_is_not_required() {
        let mut state = RouteState::default();
        assert!(run_tick(&mut state, &[3]).is_healthy());
        assert!(run_tick(&mut state, &[]).is_healthy());
    }
}
