//! The daemon's side of the lease on a module's virtual IPs, which the engine renews (ADR 73).

use super::Mirror;
use cluster_config::VirtualIp;
use fsrepl::engine::control::api::{EngineView, Request};
use fsrepl::engine::control::call_engine;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use vip::lease::Lease;

/// The timeout for the query that precedes the restoration of a lost address. It delays the
/// address changes of all modules.
const STATUS_TIMEOUT: Duration = Duration::from_millis(200);

impl Mirror {
    /// Returns the virtual IPs that `filter` selects, except those that a script moves.
    pub(super) fn list_interface_ips(&self, filter: impl Fn(&VirtualIp) -> bool) -> Vec<IpAddr> {
        let all = self.module.virtual_ips.iter();
        all.filter(|&address| address.script.is_none() && filter(address))
            .map(|address| address.address)
            .collect()
    }

    /// Describes the lease that the running engine holds.
    pub(super) fn build_address_lease(&self) -> Lease {
        let paths = &self.node.config.paths;
        let (run, module) = (paths.run.clone(), self.module.name.clone());
        let pauses = self.pauses.clone();
        // The engine is queried directly, because after a pause the controller has not yet learned
        // that the engine was fenced and has removed the address.
        let may_serve = move || {
            let request = Request::Watch {
                seen: 0,
                wait_ms: 0,
            };
            let view: Result<EngineView, _> = call_engine(&run, &module, &request, STATUS_TIMEOUT);
            view.is_ok_and(|view| super::engine::to_engine_report(&view).is_acknowledging_writes())
                && pauses.lock().is_role_current(Instant::now())
        };
        Lease {
            // An engine that an earlier daemon started may have another configuration.
            ips: paths.read_leased_ips(&self.module.name),
            may_serve: Arc::new(may_serve),
        }
    }
}
