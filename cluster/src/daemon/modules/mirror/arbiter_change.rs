//! Suspends the arbiter while the peer may use another one (ADR 94).

use super::Mirror;
use cluster_core::failover::Event;

impl Mirror {
    /// Returns true if the controller does not use the quorum or the fence agent.
    pub(super) fn is_arbiter_suspended(&self) -> bool {
        self.controller.inputs().is_arbiter_suspended
    }

    /// Passes a suspension or confirmation of the arbiter to the controller.
    pub(super) fn update_arbiter_suspension(&mut self) {
        let is_suspended = self.node.is_arbiter_suspended(&self.module.name);
        if is_suspended == self.is_arbiter_suspended() {
            return;
        }
        // The engine needs the new arbiter before the failover lease moves there.
        if !is_suspended && self.engine.is_some() {
            self.update_settings_of_running_engine();
        }
        self.feed_event_to_controller(Event::ArbiterSuspended(is_suspended));
    }
}
