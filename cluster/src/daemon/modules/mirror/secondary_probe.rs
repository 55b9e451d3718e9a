//! Probes the disks of the secondary before the application is stopped for a `swap` or a failback
//! (ADR 72).
//!
//! The secondary reports a hung disk only after several seconds, and a switchover that begins in
//! that time cannot complete. The probe only delays the switchover; the controller still decides.
//! The wait ends in one of three ways:
//!
//! - The secondary flushes the probe, and the switchover begins.
//! - The secondary becomes unhealthy or leaves the session, and the controller refuses.
//! - The probe times out although the secondary still reports that it is healthy. Its disks are
//!   then slow but make progress, and the switchover begins.

use super::Mirror;
use crate::daemon::mailbox::{ModuleMessage, Refusal};
use crate::engine::PROBE_INTERVAL;
use cluster_core::failover::{Command, Event};
use cluster_core::node_health::DISK_SUSPECT_AFTER;
use crossbeam::channel::Sender;
use fsrepl::engine::control::api::{Confirmed, Request};
use std::time::Duration;

/// The time allowed for a measurement to reach this daemon, from its engine or from the peer.
const REPORT_MARGIN: Duration = Duration::from_secs(4);

/// A probe of the secondary, and the switchovers that wait for it.
pub(super) struct SecondaryProbe {
    id: u64,
    has_ended: bool,
    swap_replies: Vec<Sender<Result<String, Refusal>>>,
    is_failback_waiting: bool,
}

impl Mirror {
    /// Returns true if the controller would accept a `swap` now.
    pub(super) fn is_switchover_possible(&self) -> bool {
        let now = self.node.time_since_daemon_start();
        self.controller.dry_run(now, Command::Swap).is_ok()
    }

    /// Runs a `swap` after a probe, and then sends its result to `reply`.
    pub(super) fn probe_secondary_before_swap(&mut self, reply: Sender<Result<String, Refusal>>) {
        self.get_or_start_secondary_probe().swap_replies.push(reply);
    }

    /// Feeds [`Event::SecondaryProbed`] to the controller after a probe.
    pub(super) fn probe_secondary_before_failback(&mut self) {
        self.get_or_start_secondary_probe().is_failback_waiting = true;
    }

    pub(super) fn on_secondary_probed(&mut self, id: u64) {
        if let Some(probe) = &mut self.secondary_probe {
            probe.has_ended |= probe.id == id;
        }
    }

    /// Passes the waiting switchovers to the controller if the probe has ended, or if they would be
    /// refused whatever its result.
    pub(super) fn poll_secondary_probe(&mut self) {
        let Some(probe) = self.secondary_probe.take() else {
            return;
        };
        if !probe.has_ended && self.is_switchover_possible() {
            self.secondary_probe = Some(probe);
            return;
        }
        for reply in probe.swap_replies {
            let _ = reply.send(self.run_command(Command::Swap));
        }
        if probe.is_failback_waiting {
            self.feed_event_to_controller(Event::SecondaryProbed);
        }
    }

    fn get_or_start_secondary_probe(&mut self) -> &mut SecondaryProbe {
        let probe = match self.secondary_probe.take() {
            Some(probe) => probe,
            None => {
                self.last_id += 1;
                SecondaryProbe {
                    id: self.last_id,
                    // A switchover is safe without a probe, and may be the remedy for a fault here.
                    has_ended: !self.spawn_secondary_probe(self.last_id),
                    swap_replies: Vec::new(),
                    is_failback_waiting: false,
                }
            }
        };
        self.secondary_probe.insert(probe)
    }

    /// Requests the probe from the engine in a separate thread. Returns false if that thread was
    /// not started.
    fn spawn_secondary_probe(&self, id: u64) -> bool {
        let Some((_, engine)) = self.engine.clone() else {
            return false;
        };
        let (module, mailbox) = (self.module.name.clone(), self.mailbox.clone());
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
}
