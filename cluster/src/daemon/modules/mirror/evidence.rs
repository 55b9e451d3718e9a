//! Tracks the measurements on which an OK status depends, and the last known success before an
//! outage. They affect neither failover nor the health URL.
//!
//! Only conclusions are published, and no running ages, because every change of a module's status
//! is sent to the peer.

use super::application::Application;
use super::context::ModuleContext;
use super::data::LocalReplica;
use super::engine::EngineSupervisor;
use crate::daemon::mailbox::ModuleSnapshot;
use crate::engine::PROBE_INTERVAL;
use cluster_api::health::ConditionCode;
use cluster_api::health::store::Monitor;
use cluster_core::controller::Controller;
use cluster_core::failover::Phase;
use cluster_core::heartbeat::Profile;
use cluster_core::node_health::Component;
use fsrepl::engine::control::api::WriteHealth;
use fsrepl::engine::options::Ack;
use std::time::{Duration, Instant, SystemTime};

/// The reason why writes are not known to work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteProblem {
    DiskFull,
    /// No recent write was flushed on both nodes.
    Unconfirmed,
    /// A request of the application, or a commit in a volume, has been pending for too long.
    Blocked,
}

/// The measurements of one module on its primary.
pub(super) struct Evidence {
    /// The age from which a measurement no longer supports an OK status.
    max_age: Duration,
    writes: WriteHealth,
    local_flush_at: Option<Instant>,
    /// The last time at which a write was known to be flushed on both nodes.
    confirmed_at: Option<Instant>,
    is_serving: bool,
    /// The last success before the current problem, or before the one that ended the service.
    last_success: Option<Instant>,
    /// The age of `last_success` when it was first published.
    failing_for: Option<Duration>,
}

impl Evidence {
    pub fn new(profile: &Profile) -> Evidence {
        Evidence {
            // One probe may be missed, and the next one may be delayed as long as a heartbeat.
            max_age: PROBE_INTERVAL * 2 + profile.promote,
            writes: WriteHealth::default(),
            local_flush_at: None,
            confirmed_at: None,
            is_serving: false,
            last_success: None,
            failing_for: None,
        }
    }

    pub fn record_measurement(&mut self, at: Instant, writes: WriteHealth) {
        let time_of = |age: f64| at.checked_sub(Duration::try_from_secs_f64(age).ok()?);
        let local = time_of(writes.local_flush_age_seconds);
        let remote = writes.remote_flush_age_seconds.and_then(time_of);
        self.local_flush_at = local;
        // `None` sorts first, so the result is unknown unless both times are known.

        self.confirmed_at = self.confirmed_at.max(local.min(remote));
        self.writes = writes;
    }

    pub fn record_completed_resync(&mut self, now: Instant) {
        self.confirmed_at = Some(now);
        self.writes.resync_idle_seconds = None;
    }

    /// Records a problem that may end the service, unless an earlier one still lasts.
    pub fn record_failure(&mut self, last_success: Instant) {
        if self.is_serving {
            self.last_success.get_or_insert(last_success);
        }
    }

    /// Returns the last time at which a write was known to be flushed on both nodes.
    pub fn confirmed_at(&self) -> Option<Instant> {
        self.confirmed_at
    }

    /// Returns the last time at which all local disks were known to have completed a flush.
    pub fn local_flush_at(&self) -> Option<Instant> {
        self.local_flush_at
    }

    fn clear_failure(&mut self) {
        (self.last_success, self.failing_for) = (None, None);
    }

    /// Continues an outage that began at `start`, although the application has been started again.
    fn continue_outage(&mut self, now: Instant, start: SystemTime) {
        let age = start.elapsed().ok();
        self.last_success = age.and_then(|age| now.checked_sub(age));
    }

    /// Returns the reason why writes are not known to work, if any. A flush on both nodes is
    /// expected only if `is_in_sync`.
    fn find_write_problem(&self, now: Instant, is_in_sync: bool) -> Option<WriteProblem> {
        let is_recent = |at: Instant| now.duration_since(at) < self.max_age;
        // The engine underestimates the age of a request by up to one probe interval.
        let max_blocked = (self.max_age - PROBE_INTERVAL).as_secs_f64();
        if self.writes.is_full {
            Some(WriteProblem::DiskFull)
        } else if is_in_sync && !self.confirmed_at.is_some_and(is_recent) {
            Some(WriteProblem::Unconfirmed)
        } else if self.writes.blocked_seconds >= max_blocked {
            Some(WriteProblem::Blocked)
        } else {
            None
        }
    }

    fn is_resync_stalled(&self) -> bool {
        self.writes
            .resync_idle_seconds
            .is_some_and(|idle| idle >= self.max_age.as_secs_f64())
    }

    /// Returns the last success of the write path, if writes have stalled. A full disk is not
    /// considered, because the application may serve its clients for a long time with one.
    fn last_success_of_stalled_writes(&self, now: Instant, is_in_sync: bool) -> Option<Instant> {
        match self.find_write_problem(now, is_in_sync)? {
            WriteProblem::Unconfirmed => self.confirmed_at,
            WriteProblem::Blocked => {
                now.checked_sub(Duration::try_from_secs_f64(self.writes.blocked_seconds).ok()?)
            }
            WriteProblem::DiskFull => None,
        }
    }

    /// Records that `component` has become suspect or has failed. Call this before the controller
    /// reacts.
    pub fn record_component_failure(&mut self, component: Component) {
        let last_success = match component {
            Component::Disk | Component::Engine => self.local_flush_at,
            Component::ClientNetwork => None,
        };
        self.record_failure(last_success.unwrap_or_else(Instant::now));
    }

    /// Updates the record of the last success. Call this before each publication of the status.
    pub fn update(
        &mut self,
        ctx: &ModuleContext,
        controller: &Controller,
        engine: &EngineSupervisor,
        application: &Application,
    ) {
        let now = Instant::now();
        let machine = controller.failover_state_machine();
        let phase = machine.phase();
        let is_healthy = machine.decision_inputs().health.worst().is_healthy();
        let is_serving = matches!(phase, Phase::Alone | Phase::Prim);
        let failing_checks = application.last_success_of_failing_checks(ctx);
        let has_unconfirmed_check = application.has_unconfirmed_check(ctx);
        if !engine.is_running() {
            self.writes = WriteHealth::default();
            (self.local_flush_at, self.confirmed_at) = (None, None);
        }
        let stalled_writes = self.last_success_of_stalled_writes(now, phase == Phase::Prim);
        let last_success = failing_checks.into_iter().chain(stalled_writes).min();
        let has_recovered = is_healthy && last_success.is_none() && !has_unconfirmed_check;
        if phase == Phase::Second || is_serving && (has_recovered || !self.is_serving) {
            self.clear_failure();
        }
        // A start does not end an outage: the application may fail its checks again.
        if is_serving
            && !self.is_serving
            && has_unconfirmed_check
            && let Some(start) = ctx.status_store.last_served_at(&ctx.module.name)
        {
            self.continue_outage(now, start);
        }
        self.is_serving = is_serving;
        if let Some(last_success) = last_success {
            self.record_failure(last_success);
        }
        if self.failing_for.is_none() {
            self.failing_for = self.last_success.map(|at| now.duration_since(at));
        }
        ctx.status_store
            .set_write_confirmed_at(&ctx.module.name, self.confirmed_at);
    }

    /// Publishes the state of the write path. A good result expires with its measurement, so that
    /// it is withdrawn even if this thread is blocked.
    fn publish_write_conditions(&self, ctx: &ModuleContext, controller: &Controller) {
        let (name, node) = (&ctx.module.name, ctx.node.name());
        let is_in_sync = controller.inputs().phase == Phase::Prim;
        let problem = self
            .find_write_problem(Instant::now(), is_in_sync)
            .filter(|_| self.is_serving);
        let condition = problem.map(|problem| match problem {
            WriteProblem::Unconfirmed => Monitor::Writes.describe_expiry(name, node),
            WriteProblem::DiskFull => ctx.build_condition(
                ConditionCode::DiskFull,
                format!("Writes of {name} fail on {node} for lack of space, inodes or quota."),
            ),
            WriteProblem::Blocked => ctx.build_condition(
                ConditionCode::WritesStalled,
                format!(
                    "A file system request of {name} has been pending on {node} for \
                     several seconds."
                ),
            ),
        });
        let confirmed_at = self
            .confirmed_at
            .filter(|_| is_in_sync && problem.is_none());
        let expires_at = confirmed_at.map(|at| at + self.max_age);
        ctx.status_store.publish_conditions(
            Monitor::Writes,
            name,
            Vec::from_iter(condition),
            expires_at,
        );
    }

    /// Adds the conclusions from the measurements to `status`.
    pub fn add_to_status(
        &self,
        ctx: &ModuleContext,
        controller: &Controller,
        disk: &LocalReplica,
        status: &mut ModuleSnapshot,
    ) {
        status.failing_for_ms = self.failing_for.map(|age| age.as_millis() as u64);
        status.may_lack_writes = ctx.module.ack == Ack::Async
            || controller.has_all_acked_writes() == Some(false)
            || disk.is_replica() && !disk.replica_state().has_all_acked_writes;
        status.may_lack_writes &= !ctx.module.is_dataless;
        self.publish_write_conditions(ctx, controller);
        if !self.is_serving {
            return;
        }
        status.resync_stalled = self.is_resync_stalled();
        // Neither an address that a script routes nor one on the loopback interface is observed.
        status.missing_addresses = ctx
            .module
            .virtual_ips
            .iter()
            .filter(|ip| ip.script.is_none() && ip.interface.as_deref() != Some("lo"))
            .filter(|ip| ctx.node.addresses.find_local_address(ip.address).is_none())
            .map(|ip| ip.address.to_string())
            .collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn flush_ages(local: f64, remote: Option<f64>) -> WriteHealth {
        WriteHealth {
            local_flush_age_seconds: local,
            remote_flush_age_seconds: remote,
            ..WriteHealth::default()
        }
    }

    #[test]
    fn writes_are_confirmed_only_by_a_recent_flush_on_both_nodes() {
        let (mut evidence, start) = (Evidence::new(&Profile::LAN), Instant::now());
        let unconfirmed = Some(WriteProblem::Unconfirmed);
        assert_eq!(evidence.find_write_problem(start, true), unconfirmed);
        assert_eq!(evidence.find_write_problem(start, false), None);
        evidence.record_completed_resync(start);
        assert_eq!(evidence.find_write_problem(start + seconds(7), true), None);

        let now = start + seconds(8);
        for (local, remote) in [(0.0, Some(8.0)), (8.0, Some(0.0)), (0.0, None)] {
            evidence.record_measurement(now, flush_ages(local, remote));
            assert_eq!(evidence.find_write_problem(now, true), unconfirmed);
            assert_eq!(
                evidence.last_success_of_stalled_writes(now, true),
                Some(start)
            );
        }
        evidence.record_measurement(now, flush_ages(0.0, Some(0.0)));
        assert_eq!(evidence.find_write_problem(now, true), None);
    }

    /// Regression test: 30 s of failed checks across restarts were reported as an outage of 1 s.
    #[test]
    fn failure_after_a_restart_keeps_the_start_of_the_outage() {
        let (mut evidence, now) = (Evidence::new(&Profile::LAN), Instant::now());
        evidence.continue_outage(now, SystemTime::now() - seconds(30));
        evidence.is_serving = true;
        evidence.record_failure(now);
        assert!(evidence.last_success.unwrap() + seconds(29) <= now);
    }

    #[test]
    fn successful_probe_hides_neither_a_full_disk_nor_blocked_requests() {
        let (mut evidence, now) = (Evidence::new(&Profile::LAN), Instant::now());
        for (is_full, blocked_seconds, expected) in [
            (true, 0.0, Some(WriteProblem::DiskFull)),
            (false, 5.0, Some(WriteProblem::Blocked)),
            (false, 3.0, None),
        ] {
            let writes = WriteHealth {
                is_full,
                blocked_seconds,
                ..flush_ages(0.0, Some(0.0))
            };
            evidence.record_measurement(now, writes);
            assert_eq!(evidence.find_write_problem(now, true), expected);
        }
    }
}
