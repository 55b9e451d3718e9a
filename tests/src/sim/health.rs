//! Partial failures of a node (disk, engine, client network), their measurement, and the daemon's
//! handling of a replica that it cannot access. The latter follows `LocalReplica` in `cluster`.

use super::engine::Frame;
use super::host::{AppState, Ops};
use super::log::node_name;
use super::net::BOTH;
use super::plan::DiskFailure;
use super::queue::{Body, Ms, Packet, Proc, SimEvent};
use super::world::World;
use cluster_core::controller::{Cause, IdentityChange, Input, Stored};
use cluster_core::failover::{Event, Phase};
use cluster_core::node_health::{Component, ComponentHealth};
use cluster_core::replica::{DataState, Generation, Identity, Replica};
use std::time::Duration;

/// The reason why a replica is unavailable.
const UNAVAILABLE_REASON: &str = "the disk of /data is unavailable";
/// The interval at which a frame is retried while the secondary's disk hangs.
const FRAME_RETRY_INTERVAL: Ms = 40;

/// A current failure of the disk that holds the replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct DiskFault {
    failure: DiskFailure,
    /// The time of the first probe that is affected.
    probed_at: Ms,
    until: Ms,
}

/// The record in the state directory that the replica is outdated. It survives a reboot.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeferredOutdate {
    yielded_to: Option<Generation>,
}

/// A daemon's knowledge of a replica that it could not read or write.
#[derive(Clone, Debug)]
pub(super) struct UnavailableReplica {
    /// The last known metadata, or `None` if this daemon has never read it.
    pub identity: Option<Identity>,
    pub is_unreadable: bool,
}

impl World {
    pub(super) fn has_failed_disk(&self, node: usize) -> bool {
        self.hosts[node].disk_fault.is_some()
    }

    fn has_hung_disk(&self, node: usize) -> bool {
        let fault = self.hosts[node].disk_fault;
        fault.is_some_and(|fault| fault.failure.hangs)
    }

    fn unavailable_replica(&self, node: usize) -> Option<&UnavailableReplica> {
        self.hosts[node].daemon.as_ref()?.unavailable.as_ref()
    }

    /// Returns the time of one unanswered request to an engine, which is 1 s with `lan` timings.
    fn request_timeout(&self) -> Ms {
        self.config.policy.profile.degrade.as_millis() as Ms
    }

    pub(super) fn fail_disk(&mut self, node: usize, failure: DiskFailure, length: Ms) {
        if self.has_failed_disk(node) {
            return;
        }
        let probe_interval = 3 * self.request_timeout();
        let fault = DiskFault {
            failure,
            probed_at: self.now + self.rng.random_below(probe_interval),
            until: self.now + length,
        };
        self.hosts[node].disk_fault = Some(fault);
        self.queue.push(fault.until, SimEvent::DiskReturns { node });
    }

    pub(super) fn restore_disk_if_due(&mut self, node: usize) {
        let fault = self.hosts[node].disk_fault;
        if fault.is_some_and(|fault| fault.until <= self.now) {
            self.restore_disk(node);
        }
    }

    /// Ends the failure of the node's disk, if there is one.
    pub(super) fn restore_disk(&mut self, node: usize) {
        let Some(fault) = self.hosts[node].disk_fault.take() else {
            return;
        };
        self.last_fault_at = self.last_fault_at.max(self.now);
        // The cache is lost by a remount, which is impossible while the replica is in use.
        let host = &self.hosts[node];
        let is_unused = host.engine.is_none()
            && (host.daemon.is_none() || self.unavailable_replica(node).is_some());
        let loses_cache = fault.failure.loses_cache && host.up && is_unused;
        self.log.info(self.now, node_name(node), || {
            let cache = if loses_cache { "without" } else { "with" };
            format!("the disk returns {cache} its unflushed data")
        });
        if !loses_cache {
            return;
        }
        let survivors = Ops::from(self.rng.next_u64()) << 64 | Ops::from(self.rng.next_u64());
        let host = &mut self.hosts[node];
        let data = &mut host.disk.data;
        data.applied = data.stable | data.applied & survivors;
        data.flush();
        self.ledger.record_power_cut(node, data.applied);
        if let Some(identity) = &mut host.disk.identity {
            identity.state = identity.state.mark_page_cache_lost();
        }
        host.refresh_replica_summary(self.config.durable);
    }

    /// Flushes the node's data, unless its disk has failed.
    pub(super) fn flush_disk(&mut self, node: usize) {
        if !self.has_failed_disk(node) {
            self.hosts[node].disk.data.flush();
        }
    }

    /// Stops the running engine for `length`, or until it is killed.
    pub(super) fn hang_engine(&mut self, node: usize, length: Ms) {
        let host = &mut self.hosts[node];
        let Some(engine) = &mut host.engine else {
            return;
        };
        engine.hung_since = engine.hung_since.or(Some(self.now));
        let paused_until = &mut host.paused_until[Proc::Engine as usize];
        *paused_until = (*paused_until).max(self.now + length);
        self.last_fault_at = self.last_fault_at.max(*paused_until);
    }

    /// Returns `packet` unless it is a frame that the secondary cannot apply to its disk. Such a
    /// frame waits for a hung disk, and otherwise ends the session.
    pub(super) fn intercept_frame_for_failed_disk(
        &mut self,
        node: usize,
        packet: Packet,
    ) -> Option<Packet> {
        let is_blocked = match (&packet.body, &self.hosts[node].engine) {
            (Body::Stream { session, frame, .. }, Some(engine)) => {
                self.has_failed_disk(node)
                    && engine.is_secondary()
                    && engine.session == *session
                    && !matches!(frame, Frame::Keepalive)
            }
            _ => false,
        };
        if !is_blocked {
            return Some(packet);
        }
        if self.has_hung_disk(node) {
            let event = SimEvent::Packet(Box::new(packet));
            self.queue.push(self.now + FRAME_RETRY_INTERVAL, event);
        } else {
            self.end_session(node);
        }
        None
    }

    /// Reports the recorded damage, unless the controller knows it.
    pub(super) fn report_damage(&mut self, node: usize) {
        let host = &self.hosts[node];
        let Some(daemon) = &host.daemon else {
            return;
        };
        let known = daemon.controller.inputs();
        if known.damage.is_some() != host.is_damaged {
            let event = Event::Damaged(host.is_damaged);
            self.run_controller(node, Input::Event(event));
        }
    }

    /// Reports each component whose condition differs from the one that the controller knows.
    pub(super) fn measure_health(&mut self, node: usize) {
        let (now, request_timeout) = (self.now, self.request_timeout());
        let disk_timeout = self.config.policy.profile.disk_timeout;
        let network = if self.passes_client_arp(node, BOTH) {
            ComponentHealth::Healthy
        } else {
            ComponentHealth::Failed("the client network has failed".into())
        };
        let host = &mut self.hosts[node];
        let Some(daemon) = &host.daemon else {
            return;
        };
        let known = &daemon.controller.inputs().health;
        let has_network_changed = known.client_network != network;
        let mut changes = Vec::new();
        if let Some(engine) = &mut host.engine {
            let responds = now >= host.paused_until[Proc::Engine as usize];
            engine.hung_since = engine.hung_since.filter(|_| !responds);
            let unanswered = engine
                .hung_since
                .map_or(0, |since| (now - since) / request_timeout);
            let condition = ComponentHealth::of_engine(unanswered as u32);
            if known.engine != condition {
                changes.push(Event::Health(Component::Engine, condition));
            }
            let condition = match host.disk_fault.filter(|fault| fault.probed_at <= now) {
                Some(fault) => ComponentHealth::of_disk(
                    "/data",
                    (!fault.failure.hangs).then_some("I/O error"),
                    Duration::from_millis(now - fault.probed_at),
                    disk_timeout,
                ),
                None => ComponentHealth::Healthy,
            };
            if responds && engine.up && known.disk != condition {
                changes.push(Event::Health(Component::Disk, condition));
            }
        }
        // These results share the daemon's mailbox with the engine's status reports.
        for change in changes {
            self.send_to_daemon(node, Input::Event(change));
        }
        if has_network_changed {
            let change = Event::Health(Component::ClientNetwork, network);
            self.run_controller(node, Input::Event(change));
        }
    }

    /// Returns the controller's input for an unavailable replica, or `None` if it is available.
    pub(super) fn stored_state_if_unavailable(&self, node: usize) -> Option<Stored> {
        let (host, known) = (&self.hosts[node], self.unavailable_replica(node)?);
        let identity = known.identity.as_ref();
        let replica = match identity.filter(|_| !known.is_unreadable) {
            Some(identity) => {
                Replica::from_identity(identity, &host.boot_id(), self.config.durable)
            }
            None => Replica {
                is_unreadable: known.is_unreadable,
                ..Replica::default()
            },
        };
        Some(Stored {
            replica,
            exists: identity.is_some(),
            session: identity.map(|identity| (identity.current, u64::from(host.disk.session))),
            unavailable: Some(UNAVAILABLE_REASON.into()),
        })
    }

    /// Marks the replica as unavailable, and keeps its last known metadata.
    pub(super) fn mark_replica_unavailable(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        if let Some(daemon) = &mut host.daemon
            && daemon.unavailable.is_none()
        {
            daemon.unavailable = Some(UnavailableReplica {
                identity: host.disk.identity.clone(),
                is_unreadable: false,
            });
        }
    }

    /// Reads the replica for a daemon that has just started, unless it can adopt an engine.
    pub(super) fn read_replica_at_daemon_start(&mut self, node: usize) {
        let engine = self.hosts[node].engine.as_ref();
        let adopted = engine.filter(|engine| engine.is_active());
        if let Some(is_primary) = adopted.map(|engine| engine.is_primary()) {
            self.with_daemon(node, |daemon| daemon.may_be_stale = is_primary);
        } else if self.has_failed_disk(node) {
            self.with_daemon(node, |daemon| {
                daemon.unavailable = Some(UnavailableReplica {
                    identity: None,
                    is_unreadable: true,
                })
            });
        } else {
            self.reread_replica(node);
        }
    }

    /// Reads the replica if no engine is running. A deferred record is transferred to the replica
    /// before that counts as available.
    pub(super) fn reread_replica(&mut self, node: usize) {
        if self.hosts[node].engine.is_some() || self.hosts[node].daemon.is_none() {
            return;
        }
        if self.has_failed_disk(node) {
            return self.mark_replica_unavailable(node);
        }
        if let Some(record) = self.hosts[node].deferred_outdate
            && !self.defects.forgets_deferred_outdate
            && !self.update_identity(node, |identity| match record.yielded_to {
                Some(next) => identity.mark_superseded_by_peer_generation(next),
                None => identity.mark_superseded(),
            })
        {
            return;
        }
        self.hosts[node].deferred_outdate = None;
        self.with_daemon(node, |daemon| {
            (daemon.unavailable, daemon.may_be_stale) = (None, false)
        });
    }

    /// Rereads the replica if the module is waiting for a disk that has returned.
    pub(super) fn poll_unavailable_replica(&mut self, node: usize) {
        if self.unavailable_replica(node).is_some()
            && !self.has_failed_disk(node)
            && self.controller_phase(node) == Some(Phase::Waiting)
        {
            self.reread_replica(node);
            self.notify_controller_of_disk_state(node);
        }
    }

    /// Reports an engine that could not start because the disk has failed.
    pub(super) fn fail_engine_start(&mut self, node: usize) {
        self.remove_engine(node);
        self.discard_engine_reports(node);
        let failure = (Cause::Failed, UNAVAILABLE_REASON.to_owned());
        self.send_to_daemon(node, Input::EngineExited(Some(failure)));
    }

    fn discard_engine_reports(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        host.engine_run = host.next_run_id();
    }

    /// Kills an engine whose disk has failed, and marks the replica as unavailable.
    pub(super) fn abandon_engine(&mut self, node: usize) {
        let host = &self.hosts[node];
        let has_reported_final_state =
            host.engine.is_some() && self.now >= host.paused_until[Proc::Engine as usize];
        // As after a power cut, the node cannot know whether its unflushed data has survived.
        self.ledger.record_power_cut(node, host.disk.data.applied);
        self.remove_engine(node);
        self.discard_engine_reports(node);
        self.mark_replica_unavailable(node);
        self.with_daemon(node, |daemon| {
            daemon.may_be_stale &= !has_reported_final_state;
            if let Some(known) = &mut daemon.unavailable {
                known.is_unreadable |= daemon.may_be_stale;
                if let Some(identity) = &mut known.identity {
                    identity.state = identity.state.mark_page_cache_lost();
                }
            }
        });
    }

    /// Handles a change of the metadata while the disk has failed. Returns true if the change is
    /// durable in the state directory, or has no effect.
    pub(super) fn record_despite_failed_disk(
        &mut self,
        node: usize,
        change: &IdentityChange,
    ) -> bool {
        let hangs = self.has_hung_disk(node);
        if self.hosts[node].engine.is_some() {
            let is_consent = matches!(
                change,
                IdentityChange::YieldTo { .. } | IdentityChange::GiveBack { .. }
            );
            if hangs && is_consent && self.hosts[node].app.state == AppState::Down {
                self.kill_engine(node);
            }
            return false;
        }
        if !change.ends_session() || self.unavailable_replica(node).is_none() {
            if hangs {
                self.mark_replica_unavailable(node);
            }
            return false;
        }
        let is_recorded = self.record_in_state_directory(node, change);
        self.with_daemon(node, |daemon| {
            if let Some(known) = &mut daemon.unavailable {
                known.is_unreadable |= *change == IdentityChange::Resign && !is_recorded;
            }
        });
        is_recorded
    }

    fn record_in_state_directory(&mut self, node: usize, change: &IdentityChange) -> bool {
        let host = &mut self.hosts[node];
        let Some(daemon) = host.daemon.as_mut().filter(|daemon| !daemon.may_be_stale) else {
            return false;
        };
        let Some(known) = &mut daemon.unavailable else {
            return false;
        };
        let cached = known.identity.clone();
        let Some(mut identity) = cached.filter(|identity| change.applies_to(identity)) else {
            return false;
        };
        change.apply(&mut identity);
        // A node that has run alone does not resign.
        if identity.data_state() == DataState::Uptodate {
            return true;
        }
        let fault = host.disk_fault;
        if fault.is_some_and(|fault| fault.failure.affects_state_directory) {
            return false;
        }
        host.deferred_outdate = Some(DeferredOutdate {
            yielded_to: identity.yielded_to,
        });
        known.identity = Some(identity);
        self.log.detail(self.now, node_name(node), || {
            format!("records in the state directory that {change}")
        });
        true
    }
}
