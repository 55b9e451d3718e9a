//! Probes the disks of the secondary before the application is stopped for a `swap` or a failback.
//!
//! The secondary reports a hung disk only after several seconds, and a switchover that begins in
//! that time cannot complete. The probe only delays the switchover; the controller still decides.
//! The wait ends in one of three ways:
//!
//! - The secondary flushes the probe, and the switchover begins.
//! - The secondary becomes unhealthy or leaves the session, and the controller refuses.
//! - The probe times out although the secondary still reports that it is healthy. Its disks are
//!   then slow but make progress, and the switchover begins.

use super::context::ModuleContext;
use super::engine::EngineSupervisor;
use crate::daemon::mailbox::{ModuleMessage, Refusal};
use crate::engine::PROBE_INTERVAL;
use cluster_core::controller::Controller;
use cluster_core::failover::Command;
use cluster_core::node_health::DISK_SUSPECT_AFTER;
use crossbeam::channel::Sender;
use fsrepl::engine::control::api::{Confirmed, Request};
use std::time::Duration;

/// The time allowed for a measurement to reach this daemon, from its engine or from the peer.
const REPORT_MARGIN: Duration = Duration::from_secs(4);

/// The switchovers that wait for one probe.
#[derive(Default)]
pub(super) struct Switchovers {
    /// The channel for the result of each `swap`.
    pub swap_replies: Vec<Sender<Result<String, Refusal>>>,
    pub has_failback: bool,
}

/// The latest probe of the secondary.
#[derive(Default)]
pub(super) struct SecondaryProbe {
    id: u64,
    has_ended: bool,
    waiting: Option<Switchovers>,
}

impl SecondaryProbe {
    /// Starts a probe unless one is awaited. Returns its switchovers, to which the caller adds one.
    pub fn join(&mut self, ctx: &ModuleContext, engine: &EngineSupervisor) -> &mut Switchovers {
        if self.waiting.is_none() {
            self.id += 1;
            // A switchover is safe without a probe, and may be the remedy for a fault here.
            self.has_ended = !spawn_probe(ctx, engine, self.id);
        }
        self.waiting.get_or_insert_default()
    }

    pub fn record_end(&mut self, id: u64) {
        self.has_ended |= self.id == id;
    }

    /// Returns the waiting switchovers if the probe has ended, or if they would be refused whatever
    /// its result.
    pub fn take_ready(
        &mut self,
        ctx: &ModuleContext,
        controller: &Controller,
    ) -> Option<Switchovers> {
        self.waiting
            .take_if(|_| self.has_ended || !is_switchover_possible(ctx, controller))
    }
}

/// Returns true if the controller would accept a `swap` now.
pub(super) fn is_switchover_possible(ctx: &ModuleContext, controller: &Controller) -> bool {
    let now = ctx.node.time_since_daemon_start();
    controller.dry_run(now, Command::Swap).is_ok()
}

/// Requests the probe from the engine in a separate thread. Returns false if that thread was
/// not started.
fn spawn_probe(ctx: &ModuleContext, engine: &EngineSupervisor, id: u64) -> bool {
    let Some(engine) = engine.process().cloned() else {
        return false;
    };
    let (module, mailbox) = (ctx.module.name.clone(), ctx.mailbox.clone());
    let probe = move || {
        // Within this time, the secondary reports a disk that had hung before the probe.
        let wait = PROBE_INTERVAL + DISK_SUSPECT_AFTER + REPORT_MARGIN;
        let request = Request::ProbeSecondary {
            wait_ms: wait.as_millis() as u64,
        };
        if let Err(err) = engine.call::<Confirmed>(&request, wait + REPORT_MARGIN) {
            tracing::info!(
                module,
                err = %err.without_hint(),
                "the probe of the secondary before a switchover did not complete"
            );
        }
        let _ = mailbox.send(ModuleMessage::SecondaryProbed(id));
    };
    let thread = std::thread::Builder::new().name("probe-secondary".into());
    thread.spawn(probe).is_ok()
}
