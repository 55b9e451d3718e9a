//! Compares the copies periodically and after an exposure, and remembers the results (ADR 125).
//!
//! A node is exposed while the daemon's audit finds a container that can modify its replica
//! without replication.

use super::Mirror;
use super::mount_problems::MAX_LISTED_PATHS;
use crate::daemon::mailbox::{ModuleSnapshot, format_rfc3339};
use cluster_api::health::{Condition, ConditionCode, EXPOSURE_ITEM};
use cluster_api::status::VerifyState;
use cluster_core::failover::{Event, Phase, ReasonCode};
use cluster_core::verification::{DiskRecord, KnownDamage, VerifyRecord};
use fsrepl::engine::control::api::{EngineView, Request, VerifyRequest, VerifyStatus};
use fsrepl_types::report::{OpenEnum, VerifyOutcome};
use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The time after which an automatic verify is started again if it has not completed.
const RETRY_DELAY: Duration = Duration::from_secs(3600);
/// The time for which the result of a verify is not replaced, so that the operator's command can
/// read it.
const RESULT_LIFETIME: Duration = Duration::from_secs(60);
/// The module's thread must not wait long for an engine that hangs.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(200);
/// The year 10000, from which RFC 3339 cannot express a time.
const MAX_TIME_MS: u64 = 253_402_300_800_000;

pub(super) struct Verification {
    pub(super) record: VerifyRecord,
    /// The damage that a clean verify ends, by directory.
    known_damage: BTreeMap<String, KnownDamage>,
    /// The containers that expose this node.
    writable_views: Vec<String>,
    /// The time since which neither node is known to have been exposed. `None` while one is.
    protected_since_ms: Option<u64>,
    /// The engine's outcomes that are already in the record.
    recorded: BTreeMap<String, VerifyOutcome>,
    /// True if the last verify that has ended could not read the data.
    has_failed: bool,
    /// The earliest start of the next automatic verify.
    not_before: Instant,
}

impl Verification {
    pub(super) fn new(record: VerifyRecord) -> Verification {
        Verification {
            record,
            known_damage: BTreeMap::new(),
            writable_views: Vec::new(),
            protected_since_ms: None,
            recorded: BTreeMap::new(),
            has_failed: false,
            not_before: Instant::now(),
        }
    }

    fn postpone(&mut self, delay: Duration, interval: Option<Duration>) {
        self.not_before = Instant::now() + delay.min(interval.unwrap_or(delay));
    }
}

fn read_clock_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_millis() as u64
}

impl Mirror {
    /// Adds the peer's record, new exposures and the engine's results to the record.
    pub(super) fn update_verify_record(&mut self) {
        let Some(set) = self
            .disk
            .replica_set_id()
            .filter(|_| !self.module.is_dataless)
        else {
            return;
        };
        if self.verification.record.select_replica_set(set) {
            self.verification.writable_views.clear();
        }
        self.record_exposures();
        self.record_verify_results();
    }

    /// Informs the controller when the damage of this node's disks begins or ends.
    pub(super) fn report_damage(&mut self) {
        let is_damaged = self.verification.record.is_damaged();
        let inputs = self.controller.inputs();
        if inputs.damage.is_some() != is_damaged {
            self.feed_event_to_controller(Event::Damaged(is_damaged));
        }
    }

    /// Records an engine's new disk errors. Read errors are logged whenever their number doubles.
    pub(super) fn record_disk_errors(&mut self, view: &EngineView) {
        if self.module.is_dataless {
            return;
        }
        for entry in &self.module.replicate {
            let Some(report) = view.disk_errors.get(&entry.name) else {
                continue;
            };
            let record = &mut self.verification.record;
            let old = record.disks().get(&entry.name).cloned().unwrap_or_default();
            record.record_disk_errors(&entry.name, report);
            let new = &self.verification.record.disks()[&entry.name];
            let has_doubled = new.read_errors.checked_ilog2() > old.read_errors.checked_ilog2();
            let [errors, damage] = self.describe_disk(&entry.name, new);
            if let Some(condition) = errors.filter(|_| has_doubled) {
                self.log_condition(ConditionCode::DiskErrors, &condition.text);
            }
            if let Some(condition) = damage.filter(|_| old.damage.is_none()) {
                self.log_condition(ConditionCode::DiskDamaged, &condition.text);
            }
        }
    }

    /// Returns the conditions for the read errors and for the damage of a directory's disk.
    fn describe_disk(&self, directory: &str, disk: &DiskRecord) -> [Option<Condition>; 2] {
        let (name, node, device) = (&self.module.name, self.node.name(), &disk.device);
        let describe = |code, problem: String| {
            let text = format!("On {node}, the disk {device} of {name} {problem}.");
            self.build_condition(code, text).with_item(directory)
        };
        let errors = format!("has had read errors ({} in total)", disk.read_errors);
        let damage = format!("is damaged: {}", disk.damage_cause);
        [
            (disk.read_errors > 0).then(|| describe(ConditionCode::DiskErrors, errors)),
            disk.damage
                .map(|_| describe(ConditionCode::DiskDamaged, damage)),
        ]
    }

    fn log_condition(&self, code: ConditionCode, text: &str) {
        let code = OpenEnum::<ReasonCode>::from_name(code.into());
        self.status_store.log_notice(&self.module.name, text, code);
    }

    /// Merges the peer's record, and notes whether a container can bypass replication on
    /// either node.
    fn record_exposures(&mut self) {
        let (state, config, name) = (&mut self.verification, &self.node.config, &self.module.name);
        let known_exposures = state.record.count_exposures();
        let remote = self.status_store.remote_status(self.peer);
        let peer = remote.as_ref().and_then(|remote| remote.modules.get(name));
        let empty = VerifyRecord::default();
        let peer = peer.map_or(&empty, |peer| &peer.snapshot.verify_record);
        state.record.merge(
            peer,
            &[config.node_name(), config.cluster.node_name(self.peer)],
            &Vec::from_iter(self.module.replicate.iter().map(|entry| &*entry.name)),
        );
        for entry in &self.module.replicate {
            let known = state.known_damage.entry(entry.name.clone()).or_default();
            known.update(&entry.name, [&state.record, peer], read_clock_ms());
        }
        let views = self.node.writable_views.lock().get(name).cloned();
        let has_begun = views.is_some() && state.writable_views.is_empty();
        if has_begun {
            state.record.record_exposure(config.node_name());
        }
        let mut remote_conditions = remote.iter().flat_map(|remote| &remote.conditions);
        let is_exposed = views.is_some()
            || remote_conditions.any(|condition| {
                condition.module == *name && condition.code == ConditionCode::ReplicationBypassed
            });
        state.writable_views = views.unwrap_or_default();
        // An exposure of the peer may have begun and ended since the last update.
        let is_unchanged = state.record.count_exposures() == known_exposures;
        let since = state.protected_since_ms.filter(|_| is_unchanged);
        state.protected_since_ms = (!is_exposed).then(|| since.unwrap_or_else(read_clock_ms));
        if has_begun {
            // The module's log is readable by viewers, so only the daemon's log names the process.
            tracing::warn!(
                module = name,
                view = state.writable_views[0],
                "replication can be bypassed"
            );
            self.log_condition(
                ConditionCode::ReplicationBypassed,
                &self.describe_exposure().text,
            );
        }
    }

    fn describe_exposure(&self) -> Condition {
        let text = format!(
            "On {}, a container or mount namespace can modify the files of {} without replication.",
            self.node.name(),
            self.module.name
        );
        let views = self
            .verification
            .writable_views
            .iter()
            .take(MAX_LISTED_PATHS);
        self.build_condition(ConditionCode::ReplicationBypassed, text)
            .with_paths(views.cloned().collect())
    }

    fn record_verify_results(&mut self) {
        let Some(view) = self.view.as_ref().filter(|view| view.is_primary()) else {
            return;
        };
        let state = &mut self.verification;
        for entry in self.module.replicate.iter().filter(|_| view.in_sync) {
            state.record.record_first_copy(&entry.name, read_clock_ms());
        }
        let were_equal = state.record.count_differences() == 0;
        for (directory, &outcome) in &view.verified {
            if state.recorded.insert(directory.clone(), outcome) != Some(outcome) {
                let known = state
                    .known_damage
                    .get(directory)
                    .copied()
                    .unwrap_or_default();
                state
                    .record
                    .record_outcome(directory, outcome, state.protected_since_ms, known);
                state.postpone(RESULT_LIFETIME, self.module.verify_interval);
            }
        }
        // The retry of a failed verify must not end the warning, but only its completion.
        let is_running = view.verifying || view.verifying_automatically;
        state.has_failed = view.verify_failed || state.has_failed && is_running;
        if were_equal && state.record.count_differences() > 0 {
            self.log_condition(
                ConditionCode::CopiesDiffer,
                "verify has found that the copies differ",
            );
        }
    }

    /// Starts an automatic verify if one is due, and if the peer has been reachable for the
    /// `settle` time.
    pub(super) fn start_verify_if_due(&mut self) {
        let (Some(interval), Some((_, engine))) = (self.module.verify_interval, &self.engine)
        else {
            return;
        };
        let (state, machine) = (
            &mut self.verification,
            self.controller.failover_state_machine(),
        );
        let inputs = machine.decision_inputs();
        if inputs.is_verifying {
            return state.postpone(RESULT_LIFETIME, Some(interval));
        }
        let is_ready = machine.phase() == Phase::Prim
            && inputs.peer_is_stable
            && !inputs.is_in_maintenance
            && Instant::now() >= state.not_before;
        let has_exposure_ended =
            state.record.has_unverified_exposure() && state.protected_since_ms.is_some();
        if !is_ready || !(has_exposure_ended || state.record.is_due(interval, read_clock_ms())) {
            return;
        }
        state.postpone(RETRY_DELAY, Some(interval));
        let request = Request::Verify(VerifyRequest {
            automatic: true,
            ..VerifyRequest::default()
        });
        // The engine refuses the request while an earlier verify is running.
        let module = &self.module.name;
        match engine.call::<VerifyStatus>(&request, REQUEST_TIMEOUT) {
            Ok(_) => tracing::info!(module, "started an automatic verify"),
            Err(cause) => tracing::debug!(module, %cause, "cannot start an automatic verify"),
        }
    }

    pub(super) fn add_verification_to_status(&self, status: &mut ModuleSnapshot) {
        let (state, record) = (&self.verification, &self.verification.record);
        let (name, node) = (&self.module.name, self.node.name());
        if !state.writable_views.is_empty() {
            status.conditions.push(self.describe_exposure());
        }
        for (directory, disk) in record.disks() {
            let conditions = self.describe_disk(directory, disk);
            status.conditions.extend(conditions.into_iter().flatten());
        }
        status.verify_record = record.clone();
        // Only the primary draws conclusions, because the secondary learns of a new result later.
        let Some(view) = self.view.as_ref().filter(|view| view.is_primary()) else {
            return;
        };
        let differences = record.count_differences().max(view.unrepaired_differences);
        if differences > 0 {
            let text = format!(
                "The copies of {name} differ (differences found by the last verify: \
                 {differences}), and either may be the damaged one."
            );
            status
                .conditions
                .push(Condition::new(ConditionCode::CopiesDiffer, name, "", text));
        }
        let is_overdue = |interval| record.is_overdue(interval, read_clock_ms());
        let describe = |cause: &str| {
            let text = format!("The copies of {name} have not been compared {cause}.");
            Condition::new(ConditionCode::CopiesUnverified, name, "", text)
        };
        let unreadable = record.count_unreadable();
        let unverified = if state.has_failed {
            Some(describe(&format!(
                "because the data on {node} cannot be read"
            )))
        } else if unreadable > 0 {
            let cause = format!("in full (objects that a node cannot read: {unreadable})");
            Some(describe(&cause).with_next_step(format!(
                "List them with `understudy verify {name}`. Replace the disk that cannot read \
                 them, or restore them from a backup if neither can. Then verify again."
            )))
        } else if record.has_unverified_exposure() {
            // This is published during the exposure too. The peer's condition ends before this
            // thread learns of that, and the status must not be OK in between.
            let cause =
                "since a container or mount namespace could modify them without replication";
            Some(describe(cause).with_item(EXPOSURE_ITEM))
        } else {
            self.module
                .verify_interval
                .is_some_and(is_overdue)
                .then(|| describe("for twice the `verify_interval`"))
        };
        status.conditions.extend(unverified);
        let format_time = |ms| format_rfc3339(UNIX_EPOCH + Duration::from_millis(ms));
        let verify = VerifyState {
            running: view.verifying || view.verifying_automatically,
            verified_at: record
                .verified_at_ms()
                .filter(|ms| *ms < MAX_TIME_MS)
                .map(format_time),
        };
        status.verify = Some(verify).filter(|verify| *verify != VerifyState::default());
    }
}
