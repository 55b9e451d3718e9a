//! Records when the application last ran on this node, and the obstacles to running it on either
//! node (ADR 130).

use super::Mirror;
use crate::daemon::mailbox::{ModuleSnapshot, format_rfc3339};
use cluster_api::health::takeover::{FailedStart, Installation, TakeoverRecord, list_obstacles};
use cluster_core::failover::{FailedComponent, Phase, ReasonCode, Step};
use std::time::{Duration, Instant, SystemTime};

/// The interval at which a running application is recorded. It limits the error after a power cut.
const RECORD_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) struct Takeover {
    pub record: TakeoverRecord,
    /// While the application is running, the time at which that was last recorded.
    recorded_at: Option<Instant>,
}

impl Takeover {
    pub fn new(record: TakeoverRecord) -> Takeover {
        Takeover {
            record,
            recorded_at: None,
        }
    }

    pub fn set_installation(&mut self, installation: Installation) {
        let failed_start = self.record.local.failed_start.take();
        self.record.local = Installation {
            failed_start,
            ..installation
        };
    }
}

impl Mirror {
    /// Records the result of a start. A failure of the storage says nothing about the application.
    pub(super) fn record_start_result(&mut self, step: &Step) {
        let inputs = self.controller.inputs();
        let failure = inputs.last_failure.as_ref().filter(|failure| {
            failure.component == FailedComponent::Application && inputs.health.is_storage_healthy()
        });
        let failed_start = &mut self.takeover.record.local.failed_start;
        match (step.from, step.to, failure) {
            (Phase::Starting, Phase::Alone | Phase::Prim, _) => *failed_start = None,
            (Phase::Starting, _, Some(failure))
                if matches!(
                    step.reason_code,
                    ReasonCode::Restart | ReasonCode::ApplicationFailed | ReasonCode::Exhausted
                ) =>
            {
                *failed_start = Some(FailedStart {
                    reason: failure.reason.clone(),
                    config: self.module.digest.clone(),
                });
            }
            _ => {}
        }
    }

    /// Forgets a failed start, because an operator has removed its cause,
    /// and examines the node again.
    pub(super) fn reset_obstacles(&mut self) {
        self.takeover.record.local.failed_start = None;
        self.audit.iter().for_each(|audit| audit.repeat());
    }

    pub(super) fn add_takeover_to_status(&mut self, status: &mut ModuleSnapshot) {
        let (takeover, module) = (&mut self.takeover, &self.module);
        let is_running = status.runs_managed_application() && module.application.is_some();
        let is_due = takeover.recorded_at.map_or(is_running, |at| {
            !is_running || at.elapsed() >= RECORD_INTERVAL
        });
        if is_due {
            takeover.record.last_ran_at = Some(format_rfc3339(SystemTime::now()));
            takeover.recorded_at = is_running.then(Instant::now);
        }
        if let Some(remote) = self.status_store.remote_status(self.peer)
            && let Some(reported) = remote
                .modules
                .get(&module.name)
                .and_then(|entry| entry.snapshot.installation.as_ref())
        {
            takeover.record.peer.clone_from(reported);
        }
        let (record, cluster) = (&takeover.record, &self.node.config.cluster);
        let mut nodes = [
            (self.node.name(), &record.local),
            (cluster.node_name(self.peer), &record.peer),
        ];
        if module.nodes.first() == Some(&self.peer) {
            nodes.reverse();
        }
        status
            .conditions
            .extend(list_obstacles(&module.name, &module.digest, nodes));
        status.last_ran_at.clone_from(&record.last_ran_at);
        status.installation = Some(record.local.clone());
    }
}
