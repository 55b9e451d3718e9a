//! Passes the measured condition of the client network to a farm, and derives the condition that
//! `status` shows.
//!
//! The application's readiness does not change. The farm moves the clients, and modules that depend
//! on this one must not be stopped by a network fault that may affect all servers.

use super::Standalone;
use crate::daemon::mailbox::ClientPaths;
use cluster_core::failover::ReasonCode;
use cluster_core::node_health::ComponentHealth;
use vip::farm::{Farm, NetworkState};

/// A farm server's access to the clients' network.
#[derive(Default)]
pub(super) struct NetworkHealth {
    /// The last report of the client network monitor, or `None` before the first one.
    pub(super) measured: Option<ComponentHealth>,
    /// The worse of `measured` and the farm's own finding. It is healthy while the module is
    /// stopped.
    pub(super) published: ComponentHealth,
    pub(super) paths: ClientPaths,
}

impl Standalone {
    /// Returns true if a fault of the client network has cost this server its share, or keeps the
    /// farm from starting. A server that keeps its share during a common fault is not cut off,
    /// because a load balancer would otherwise have no server left.
    pub(super) fn is_cut_off(&self) -> bool {
        let Some(membership) = &self.farm else {
            return false;
        };
        let now = self.node.time_since_daemon_start();
        let farm = membership.farm.lock();
        !self.network.published.is_healthy()
            && farm.as_ref().is_none_or(|farm| farm.is_cut_off(now))
    }

    /// Updates the farm and the published condition, and logs a change.
    pub(super) fn update_network_health(&mut self) {
        let Some(membership) = &self.farm else {
            return;
        };
        let measured = self.network.measured.as_ref();
        let condition = match membership.farm.lock().as_mut() {
            Some(farm) => exchange_condition(farm, measured),
            // The fault may be the reason why the farm cannot start.
            None if self.machine.is_active() => measured.cloned().unwrap_or_default(),
            None => ComponentHealth::Healthy,
        };
        if condition == self.network.published {
            return;
        }
        if self.machine.is_active() {
            let (text, code) = match &condition {
                ComponentHealth::Healthy => {
                    ("the client network works again", ReasonCode::NodeRecovered)
                }
                fault => (fault.reason(), ReasonCode::NodeHealth),
            };
            self.status_store.log_notice(&self.module.name, text, code);
        }
        self.network.published = condition;
    }
}

/// Passes `measured` to the farm, and returns the worse of it and the farm's interface fault.
fn exchange_condition(farm: &mut Farm, measured: Option<&ComponentHealth>) -> ComponentHealth {
    // Without a measurement, an adopted farm keeps the state that the previous daemon left.
    if let Some(measured) = measured {
        farm.set_measured_network_state(match measured {
            ComponentHealth::Healthy => NetworkState::Up,
            ComponentHealth::Suspect(_) => NetworkState::Suspect,
            ComponentHealth::Failed(_) => NetworkState::Down,
        });
    }
    let measured = measured.cloned().unwrap_or_default();
    match farm.interface_fault() {
        Some(reason) if !measured.has_failed() => {
            if farm.network_state() == NetworkState::Down {
                ComponentHealth::Failed(reason.to_owned())
            } else {
                ComponentHealth::Suspect(reason.to_owned())
            }
        }
        _ => measured,
    }
}
