//! The daemon's side of the lease on a module's virtual IPs, which the engine renews (ADR 73).

use super::Mirror;
use cluster_config::VirtualIp;
use fsrepl::engine::control::api::{EngineView, Request};
use fsrepl::engine::control::call_engine;
use fsrepl_types::report::State;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use vip::lease::Lease;

/// The timeout for the query that precedes the restoration of a lost address. It delays the
/// address changes of all modules.
const STATUS_TIMEOUT: Duration = Duration::from_millis(200);

/// The time after which a flush on both nodes confirms the primary role. An earlier acknowledgement
/// may have been waiting in the socket since before a takeover.
const ACKNOWLEDGEMENT_MARGIN: Duration = Duration::from_secs(1);

/// Returns true if the engine is a primary that is neither fenced nor suspended.
fn is_acknowledging_writes(view: &EngineView) -> bool {
    view.is_primary()
        && !view.is_retired
        && view.exit_cause().is_none()
        && view.suspension.is_none()
}

impl Mirror {
    /// Returns true if the peer cannot have taken over before `since`: either this node has
    /// permission to continue alone, or the peer has acknowledged a flush since then.
    pub(super) fn is_role_confirmed_since(&self, since: Instant) -> bool {
        let is_replicating =
            (self.evidence.confirmed_at()).is_some_and(|at| at > since + ACKNOWLEDGEMENT_MARGIN);
        self.view.as_ref().is_some_and(|view| {
            is_acknowledging_writes(view) && (view.state == State::Alone || is_replicating)
        })
    }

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
            view.is_ok_and(|view| is_acknowledging_writes(&view))
                && pauses.lock().is_role_current(Instant::now())
        };
        Lease {
            // An engine that an earlier daemon started may have another configuration.
            ips: paths.read_leased_ips(&self.module.name),
            may_serve: Arc::new(may_serve),
        }
    }
}
