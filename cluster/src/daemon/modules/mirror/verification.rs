//! Compares the copies periodically and after an exposure, and remembers the results.
//!
//! A node is exposed while the daemon's audit finds a container that can modify its replica
//! without replication.

use super::context::ModuleContext;
use super::data::LocalReplica;
use super::engine::EngineSupervisor;
use super::mount_problems::MAX_LISTED_PATHS;
use crate::daemon::mailbox::ModuleSnapshot;
use cluster_api::Timestamp;
use cluster_api::health::{Condition, ConditionCode, EXPOSURE_ITEM};
use cluster_api::status::VerifyState;
use cluster_core::controller::Controller;
use cluster_core::failover::{Phase, ReasonCode};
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

pub(super) struct Verification {
    record: VerifyRecord,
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
    pub fn new(record: VerifyRecord) -> Verification {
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

    pub fn record(&self) -> &VerifyRecord {
        &self.record
    }

    pub fn forget_replaced_disks(&mut self, disk: &LocalReplica) {
        self.record.forget_disks(|name| disk.has_new_disk(name));
    }

    /// Adds the peer's record, new exposures and the engine's results to the record.
    pub fn update(&mut self, ctx: &ModuleContext, engine: &EngineSupervisor, disk: &LocalReplica) {
        let Some(set) = disk.replica_set_id().filter(|_| !ctx.module.is_dataless) else {
            return;
        };
        if self.record.select_replica_set(set) {
            self.writable_views.clear();
        }
        self.record_exposures(ctx);
        self.record_results(ctx, engine);
    }

    /// Records an engine's new disk errors. Read errors are logged whenever their number doubles.
    pub fn record_disk_errors(&mut self, ctx: &ModuleContext, view: &EngineView) {
        if ctx.module.is_dataless {
            return;
        }
        for entry in &ctx.module.replicate {
            let Some(report) = view.disk_errors.get(&entry.name) else {
                continue;
            };
            let record = &mut self.record;
            let old = record.disks().get(&entry.name).cloned().unwrap_or_default();
            record.record_disk_errors(&entry.name, report);
            let new = &self.record.disks()[&entry.name];
            let has_doubled = new.read_errors.checked_ilog2() > old.read_errors.checked_ilog2();
            let [errors, damage] = describe_disk(ctx, &entry.name, new);
            if let Some(condition) = errors.filter(|_| has_doubled) {
                log_condition(ctx, ConditionCode::DiskErrors, &condition.text);
            }
            if let Some(condition) = damage.filter(|_| old.damage.is_none()) {
                log_condition(ctx, ConditionCode::DiskDamaged, &condition.text);
            }
        }
    }

    /// Merges the peer's record, and notes whether a container can bypass replication on
    /// either node.
    fn record_exposures(&mut self, ctx: &ModuleContext) {
        let (config, name) = (&ctx.node.config, &ctx.module.name);
        let known_exposures = self.record.count_exposures();
        let remote = ctx.status_store.remote_status(ctx.peer);
        let peer = remote.as_ref().and_then(|remote| remote.modules.get(name));
        let empty = VerifyRecord::default();
        let peer = peer.map_or(&empty, |peer| &peer.snapshot.verify_record);
        self.record.merge(
            peer,
            &[config.node_name(), config.cluster.node_name(ctx.peer)],
            &Vec::from_iter(ctx.module.replicate.iter().map(|entry| &*entry.name)),
        );
        for entry in &ctx.module.replicate {
            let known = self.known_damage.entry(entry.name.clone()).or_default();
            known.update(&entry.name, [&self.record, peer], read_clock_ms());
        }
        let views = ctx.node.writable_views.lock().get(name).cloned();
        let has_begun = views.is_some() && self.writable_views.is_empty();
        if has_begun {
            self.record.record_exposure(config.node_name());
        }
        let mut remote_conditions = remote.iter().flat_map(|remote| &remote.conditions);
        let is_exposed = views.is_some()
            || remote_conditions.any(|condition| {
                condition.module == *name && condition.code == ConditionCode::ReplicationBypassed
            });
        self.writable_views = views.unwrap_or_default();
        // An exposure of the peer may have begun and ended since the last update.
        let is_unchanged = self.record.count_exposures() == known_exposures;
        let since = self.protected_since_ms.filter(|_| is_unchanged);
        self.protected_since_ms = (!is_exposed).then(|| since.unwrap_or_else(read_clock_ms));
        if has_begun {
            // The module's log is readable by viewers, so only the daemon's log names the process.
            tracing::warn!(
                module = name,
                view = self.writable_views[0],
                "replication can be bypassed"
            );
            log_condition(
                ctx,
                ConditionCode::ReplicationBypassed,
                &self.describe_exposure(ctx).text,
            );
        }
    }

    fn describe_exposure(&self, ctx: &ModuleContext) -> Condition {
        let text = format!(
            "On {}, a container or mount namespace can modify the files of {} without replication.",
            ctx.node.name(),
            ctx.module.name
        );
        let views = self.writable_views.iter().take(MAX_LISTED_PATHS);
        ctx.build_condition(ConditionCode::ReplicationBypassed, text)
            .with_paths(views.cloned().collect())
    }

    fn record_results(&mut self, ctx: &ModuleContext, engine: &EngineSupervisor) {
        let Some(view) = engine.primary_view() else {
            return;
        };
        for entry in ctx.module.replicate.iter().filter(|_| view.in_sync) {
            self.record.record_first_copy(&entry.name, read_clock_ms());
        }
        let were_equal = self.record.count_differences() == 0;
        for (directory, &outcome) in &view.verified {
            if self.recorded.insert(directory.clone(), outcome) != Some(outcome) {
                let known = self
                    .known_damage
                    .get(directory)
                    .copied()
                    .unwrap_or_default();
                self.record
                    .record_outcome(directory, outcome, self.protected_since_ms, known);
                self.postpone(RESULT_LIFETIME, ctx.module.verify_interval);
            }
        }
        // The retry of a failed verify must not end the warning, but only its completion.
        let is_running = view.verifying || view.verifying_automatically;
        self.has_failed = view.verify_failed || self.has_failed && is_running;
        if were_equal && self.record.count_differences() > 0 {
            log_condition(
                ctx,
                ConditionCode::CopiesDiffer,
                "verify has found that the copies differ",
            );
        }
    }

    /// Starts an automatic verify if one is due, and if the peer has been reachable for the
    /// `settle` time.
    pub fn start_if_due(
        &mut self,
        ctx: &ModuleContext,
        controller: &Controller,
        engine: &EngineSupervisor,
    ) {
        let (Some(interval), Some(engine)) = (ctx.module.verify_interval, engine.process()) else {
            return;
        };
        let inputs = controller.inputs();
        if inputs.is_verifying {
            return self.postpone(RESULT_LIFETIME, Some(interval));
        }
        let is_ready = inputs.phase == Phase::Prim
            && inputs.peer_is_stable
            && !inputs.is_in_maintenance
            && Instant::now() >= self.not_before;
        let has_exposure_ended =
            self.record.has_unverified_exposure() && self.protected_since_ms.is_some();
        if !is_ready || !(has_exposure_ended || self.record.is_due(interval, read_clock_ms())) {
            return;
        }
        self.postpone(RETRY_DELAY, Some(interval));
        let request = Request::Verify(VerifyRequest {
            automatic: true,
            ..VerifyRequest::default()
        });
        // The engine refuses the request while an earlier verify is running.
        let module = &ctx.module.name;
        match engine.call::<VerifyStatus>(&request, REQUEST_TIMEOUT) {
            Ok(_) => tracing::info!(module, "started an automatic verify"),
            Err(cause) => tracing::debug!(module, %cause, "cannot start an automatic verify"),
        }
    }

    pub fn add_to_status(
        &self,
        ctx: &ModuleContext,
        engine: &EngineSupervisor,
        status: &mut ModuleSnapshot,
    ) {
        let record = &self.record;
        let (name, node) = (&ctx.module.name, ctx.node.name());
        if !self.writable_views.is_empty() {
            status.conditions.push(self.describe_exposure(ctx));
        }
        for (directory, disk) in record.disks() {
            let [errors, damage] = describe_disk(ctx, directory, disk);
            let damage = damage.map(|damage| match engine.primary_view() {
                Some(_) => damage,
                None => damage.with_next_step(format!(
                    "Check or replace the disk of {node}. When the nodes are in sync, run \
                     `understudy verify {name}`, and repair any differences from the intact copy."
                )),
            });
            status.conditions.extend(errors.into_iter().chain(damage));
        }
        status.verify_record = record.clone();
        // Only the primary draws conclusions, because the secondary learns of a new result later.
        let Some(view) = engine.primary_view() else {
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
        let unverified = if self.has_failed {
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
            ctx.module
                .verify_interval
                .is_some_and(is_overdue)
                .then(|| describe("for twice the `verify_interval`"))
        };
        status.conditions.extend(unverified);
        let to_time = |ms| Timestamp::from(UNIX_EPOCH + Duration::from_millis(ms));
        let verify = VerifyState {
            running: view.verifying || view.verifying_automatically,
            verified_at: record.verified_at_ms().map(to_time),
        };
        status.verify = Some(verify).filter(|verify| *verify != VerifyState::default());
    }
}

fn read_clock_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_millis() as u64
}

/// Returns the conditions for the read errors and for the damage of a directory's disk.
fn describe_disk(
    ctx: &ModuleContext,
    directory: &str,
    disk: &DiskRecord,
) -> [Option<Condition>; 2] {
    let (name, node, device) = (&ctx.module.name, ctx.node.name(), &disk.device);
    let describe = |code, problem: String| {
        let text = format!("On {node}, the disk {device} of {name} {problem}.");
        ctx.build_condition(code, text).with_item(directory)
    };
    let errors = format!("has had read errors ({} in total)", disk.read_errors);
    let damage = format!("is damaged: {}", disk.damage_cause);
    [
        (disk.read_errors > 0).then(|| describe(ConditionCode::DiskErrors, errors)),
        disk.damage
            .map(|_| describe(ConditionCode::DiskDamaged, damage)),
    ]
}

fn log_condition(ctx: &ModuleContext, code: ConditionCode, text: &str) {
    let code = OpenEnum::<ReasonCode>::from_name(code.into());
    ctx.log_notice(text, code);
}
