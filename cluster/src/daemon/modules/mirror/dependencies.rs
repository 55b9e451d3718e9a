//! Reports a secondary as able to take over if it waits only for mirrors that would fail
//! over with it.
//!
//! Those mirrors are never serving on an intact secondary, so `depends_on` and checks of kind
//! `module` always fail there. This affects only the status: the node takes over as soon as they
//! are serving.

use super::{Mirror, assess_failover_readiness};
use crate::daemon::mailbox::ModuleSnapshot;
use cluster_config::{CheckKind, FailurePolicy};
use cluster_core::failover::{Phase, Readiness, State};

impl Mirror {
    pub(super) fn add_dependencies_to_status(&self, status: &mut ModuleSnapshot) {
        let machine = self.controller.failover_state_machine();
        if machine.phase() == Phase::Second {
            let view = machine.decision_inputs();
            let are_all_expected = self.hide_expected_check_failures(status)
                && self
                    .module
                    .depends_on
                    .iter()
                    .all(|name| self.would_serve_here(name));
            status.awaits_dependency = are_all_expected
                && view.blocking_check.is_some()
                && view.is_willing_apart_from_checks();
        } else if let Some(remote) = self.status_store.remote_status(self.peer)
            && remote
                .modules
                .get(&self.module.name)
                .is_some_and(|peer| peer.snapshot.awaits_dependency)
        {
            let lease = self.controller.failover_lease_state();
            status.can_fail_over = assess_failover_readiness(machine, lease, true);
        }
    }

    /// Shows the failing checks of such mirrors as not run. Returns true if no other check suspends
    /// the module.
    fn hide_expected_check_failures(&self, status: &mut ModuleSnapshot) -> bool {
        let mut is_suspended = false;
        for (check, result) in self.module.checks.iter().zip(&mut status.checks) {
            match &check.kind {
                _ if result.ok == Some(true) => {}
                CheckKind::Module { module } if self.would_serve_here(module) => {
                    (result.ok, result.unconfirmed, result.outcome) = (None, false, None);
                }
                _ => {
                    is_suspended |=
                        result.ok == Some(false) && check.on_failure == FailurePolicy::Wait
                }
            }
        }
        !is_suspended
    }

    /// Returns true if `module` is serving on this node, or is an in-sync secondary.
    fn would_serve_here(&self, module: &str) -> bool {
        self.status_store
            .local_module_status(module)
            .is_some_and(|other| {
                other.serves || other.state == State::Second && other.readiness == Readiness::Ready
            })
    }
}
