//! Detects that a node has lost a route that the clients of a virtual IP depend on. This module
//! performs no I/O.
//!
//! The configuration does not state where the clients are, so a route is required once it has
//! existed.

use std::net::IpAddr;
use vip::host::route::{ClientRoutes, Route};

/// The routes that one virtual IP has had.
#[derive(Clone, Default)]
pub struct RequiredRoutes {
    had_local_route: bool,
    had_direct_route: bool,
    /// True if the default route has used the interface of the virtual IP.
    had_default_route: bool,
}

impl RequiredRoutes {
    /// Records the current `routes` of `ip`, and describes a missing one. `index` is the interface
    /// of `ip`, and `has_own_subnet` is true if it has an own address in the same subnet.
    pub fn evaluate(
        &mut self,
        ip: IpAddr,
        index: u32,
        has_own_subnet: bool,
        routes: ClientRoutes,
    ) -> Option<String> {
        if routes.inbound != Route::Local {
            // The lookups do not apply to an address in a VRF, which never appears to be local.
            return self
                .had_local_route
                .then(|| format!("the local route of {ip} was removed"));
        }
        self.had_local_route = true;
        self.had_direct_route |= routes.subnet == Some(Route::Direct);
        self.had_default_route |= routes.remote == Route::Gateway { index };
        let lacks_subnet_route = match routes.subnet {
            Some(Route::Missing) => self.had_direct_route || has_own_subnet,
            Some(Route::Gateway { .. }) => self.had_direct_route,
            Some(Route::Direct | Route::Local) | None => false,
        };
        if lacks_subnet_route {
            Some(format!("the route to the subnet of {ip} is missing"))
        } else if self.had_default_route && routes.remote == Route::Missing {
            Some(format!(
                "the default route for the clients of {ip} was removed"
            ))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Route::{Direct, Gateway, Local, Missing};
    use super::*;

    const COMPLETE: [Route; 3] = [Local, Direct, Gateway { index: 2 }];

    /// Evaluates successive inbound, subnet and remote routes, and returns the last fault.
    fn find_last_fault(history: &[[Route; 3]]) -> Option<String> {
        let (mut required, mut fault) = (RequiredRoutes::default(), None);
        for &[inbound, subnet, remote] in history {
            let routes = ClientRoutes {
                inbound,
                subnet: Some(subnet),
                remote,
            };
            fault = required.evaluate(IpAddr::from([10, 0, 0, 100]), 2, true, routes);
        }
        fault
    }

    /// Regression test: only the loss of all gateways was detected.
    #[test]
    fn removed_route_is_a_fault_until_it_returns() {
        let gateway = Gateway { index: 2 };
        for (routes, text) in [
            ([Missing, Missing, Missing], "local route"),
            ([Local, gateway, gateway], "subnet"),
            ([Local, Direct, Missing], "default route"),
        ] {
            assert!(find_last_fault(&[COMPLETE, routes]).unwrap().contains(text));
            assert_eq!(find_last_fault(&[COMPLETE, routes, COMPLETE]), None);
        }
        assert!(find_last_fault(&[[Local, Missing, Missing]]).is_some());
    }

    #[test]
    fn route_that_was_never_used_is_not_required() {
        let other_gateway = [Local, Direct, Gateway { index: 3 }];
        assert_eq!(find_last_fault(&[[Missing, Missing, Missing]]), None);
        assert_eq!(find_last_fault(&[COMPLETE, other_gateway]), None);
        let without_default = [Local, Direct, Missing];
        assert_eq!(find_last_fault(&[other_gateway, without_default]), None);
    }
}
