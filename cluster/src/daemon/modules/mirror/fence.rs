//! Fencing on behalf of one module, and its result in the module's status and log.

use super::Mirror;
use crate::fencer::{FenceStatus, run_fence_agent};
use crate::module::process::CommandError;
use cluster_core::failover::{Event, ReasonCode};

/// The reason why the peer could not be fenced before a promotion.
#[derive(Debug, thiserror::Error)]
pub(super) enum FenceError {
    #[error("{peer} could not be fenced: {source}")]
    AgentFailed { peer: String, source: CommandError },
    /// In a cluster without a quorum, the operator's confirmation can replace the agent.
    #[error(
        "{peer} could not be fenced: {source}; if {peer} is powered off, run `understudy fence \
         confirm {peer}` and repeat the command"
    )]
    NeedsConfirmation { peer: String, source: CommandError },
}

impl Mirror {
    /// Fences the peer before a promotion, if an agent is configured, and waits for the result.
    pub(super) fn fence_peer(&mut self) -> Result<(), FenceError> {
        let Some(config) = &self.node.config.cluster.fence else {
            return Ok(());
        };
        let peer = self.node.config.cluster.node_name(self.peer).to_owned();
        crate::watchdog::declare_wait(config.timeout);
        let result = match &self.fencer {
            Some(fencer) => fencer
                .fence_now(
                    self.controller
                        .time_since_peer_contact(self.node.time_since_daemon_start()),
                )
                .map_err(|source| FenceError::NeedsConfirmation { peer, source }),
            None => run_fence_agent(config, &self.module.name, &peer)
                .map_err(|source| FenceError::AgentFailed { peer, source }),
        };
        match &result {
            Ok(()) => self.log_peer_fenced(),
            Err(err) => self.status_store.log_notice(
                &self.module.name,
                &err.to_string(),
                ReasonCode::FenceFailed,
            ),
        }
        result
    }

    /// Reports the result of the fencing that this module waits for, whether the daemon or an
    /// engine runs the fence agent.
    pub(super) fn poll_fence_result(&mut self) {
        let Some(fencer) = &self.fencer else {
            return;
        };
        let is_suspended = self
            .view
            .as_ref()
            .is_some_and(|view| view.suspension.is_some());
        let is_waiting = is_suspended || self.pending_promotion.is_some();
        let now = self.node.time_since_daemon_start();
        // Remember the time of the last contact with the peer before the wait for fencing began.
        // The controller's value cannot be used later, because entering degraded mode counts as a
        // contact.
        let latest = now.saturating_sub(self.controller.time_since_peer_contact(now));
        let contact = self.fence_contact.unwrap_or(latest);
        let awaited = std::mem::replace(&mut self.fence_contact, is_waiting.then_some(contact));
        let Some(contact) = self.fence_contact.or(awaited) else {
            return;
        };
        match fencer.fence_status_since_last_contact(now.saturating_sub(contact)) {
            Some(FenceStatus::Failed(err)) if is_waiting => {
                self.feed_event_to_controller(Event::FenceFailed(err))
            }
            Some(FenceStatus::Fenced) if !is_waiting => self.log_peer_fenced(),
            _ => {}
        }
    }

    fn log_peer_fenced(&mut self) {
        self.fence_contact = None;
        let text = format!(
            "{} was fenced",
            self.node.config.cluster.node_name(self.peer)
        );
        self.status_store
            .log_notice(&self.module.name, &text, ReasonCode::PeerFenced);
    }
}
