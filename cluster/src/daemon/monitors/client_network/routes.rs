//! Detects that a node has lost a route to a module's clients. The kernel deletes routes together
//! with their link or address, and does not restore them. This module performs no I/O.

use super::reply_routes::RequiredRoutes;
use super::state::Timing;
use cluster_core::node_health::ComponentHealth;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use vip::host::route::{ClientRoutes, HostKind, KnownHost, Route};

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
    /// True if the default route uses the interface of the virtual IP, false if there is none.
    default_routes: BTreeMap<IpAddr, bool>,
    ticks_unrouted: u32,
    /// The limits of a mirror, which are those of its links. `None` for a farm.
    timing: Option<Timing>,
    ticks_until_recovered: u32,
    /// For each virtual IP that the node holds, its entries of `routed` and `required` from before
    /// it was acquired.
    before_acquisition: BTreeMap<IpAddr, (bool, RequiredRoutes)>,
}

impl RouteState {
    pub fn for_mirror(timing: Timing) -> RouteState {
        RouteState {
            timing: Some(timing),
            ..RouteState::default()
        }
    }

    /// Records that the node holds `ip`. Call this before its routes are recorded.
    pub fn record_held(&mut self, ip: IpAddr) {
        let required = self.required.get(&ip).cloned().unwrap_or_default();
        let current = (self.routed.contains(&ip), required);
        self.before_acquisition.entry(ip).or_insert(current);
    }

    /// Records that a mirror does not hold `ip`. Routes that were first seen while it did may
    /// depend on the address or on the application's scripts, so they are no longer required. After
    /// a failure they remain so if the interface has an own address through which they can return,
    /// because the module would otherwise fail back to this node.
    pub fn record_released(&mut self, ip: IpAddr, has_own_address: bool) {
        let Some((was_routed, required)) = self.before_acquisition.remove(&ip) else {
            return;
        };
        if has_own_address && self.condition().has_failed() {
            return;
        }
        self.required.insert(ip, required);
        if !was_routed {
            self.routed.remove(&ip);
        }
    }

    /// Records that the node lacks the own address that provides the route to the subnet of `ip`.
    pub fn record_lost_address(&mut self, ip: IpAddr) {
        let fault = format!("the node has lost its own address in the subnet of {ip}");
        self.lookup_faults.insert(ip, fault);
    }

    /// Compares the gateways in `hosts` with earlier ones. `placed` yields each virtual IP with the
    /// index of its interface. Any gateway replaces a lost one, because routes may move.
    pub fn update(&mut self, placed: impl Iterator<Item = (IpAddr, u32)>, hosts: &[KnownHost]) {
        let is_gateway_for = |host: &KnownHost, ip: IpAddr| {
            host.kind == HostKind::Gateway && host.ip.is_ipv4() == ip.is_ipv4()
        };
        for (ip, index) in placed {
            if hosts
                .iter()
                .any(|host| host.index == index && is_gateway_for(host, ip))
            {
                self.routed.insert(ip);
            }
        }
        self.unrouted = self
            .routed
            .iter()
            .copied()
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
        let is_on_interface = routes.remote == Route::Gateway { index };
        if routes.inbound == Route::Local && (is_on_interface || routes.remote == Route::Missing) {
            self.default_routes.insert(ip, is_on_interface);
        } else {
            self.default_routes.remove(&ip);
        }
        let required = self.required.entry(ip).or_default();
        match required.evaluate(ip, index, has_own_subnet, routes) {
            Some(fault) => self.lookup_faults.insert(ip, fault),
            None => self.lookup_faults.remove(&ip),
        };
    }

    /// Discards the last lookup for `ip`, whose routes cannot be looked up while it is unassigned.
    pub fn discard_lookup(&mut self, ip: IpAddr) {
        self.lookup_faults.remove(&ip);
        self.default_routes.remove(&ip);
    }

    /// Returns the default routes of the last lookups, for comparison with those of other nodes.
    pub fn list_default_routes(&self) -> Vec<(IpAddr, bool)> {
        self.default_routes
            .iter()
            .map(|(&ip, &exists)| (ip, exists))
            .collect()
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
        // A single tick may result from a lookup that raced with a move of the virtual IP.
        self.ticks_until_recovered = match self.timing {
            Some(timing) if self.ticks_unrouted > 1 => timing.recovery,
            _ => self.ticks_until_recovered.saturating_sub(1),
        };
    }

    /// Returns true if a route is missing, but not for long enough to be a failure.
    pub fn is_suspect(&self) -> bool {
        let limit = self
            .timing
            .map_or(FAILED_TICKS, |timing| timing.link_failure);
        self.has_fault() && self.ticks_unrouted <= limit
    }

    pub fn condition(&self) -> ComponentHealth {
        let reason = match (self.unrouted, self.lookup_faults.values().next()) {
            (Some(ip), _) => {
                format!("the route through the gateway for the clients of {ip} was removed")
            }
            (None, Some(fault)) => fault.clone(),
            (None, None) if self.ticks_until_recovered > 0 => {
                let reason = "the routes to the clients have only just been restored";
                return ComponentHealth::Suspect(reason.to_owned());
            }
            (None, None) => return ComponentHealth::Healthy,
        };
        if self.is_suspect() {
            ComponentHealth::Suspect(reason)
        } else {
            ComponentHealth::Failed(reason)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one tick in which the interfaces with the indexes `gateways` have a gateway. The
    /// virtual IP is on the interface with the index 2.
    fn run_tick(state: &mut RouteState, gateways: &[u32]) -> ComponentHealth {
        let to_host = |&index: &u32| KnownHost {
            index,
            ip: IpAddr::from([10, 0, 0, 254]),
            kind: HostKind::Gateway,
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
            assert!(matches!(
                run_tick(&mut state, &[]),
                ComponentHealth::Suspect(_)
            ));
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
