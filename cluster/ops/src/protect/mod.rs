//! Takes an application over from systemd, and gives it back.
//!
//! The peer starts only after the application has proved to work on the replicated directories.
//! Until then it has no copy and cannot become primary, so that the takeover can be
//! undone without it.

mod clients;
pub mod system;
mod units;

use crate::apply::apply_edit;
use crate::goal::{CommandKind, Goal};
use crate::operation::{Directories, Operation};
use crate::steps::{Steps, Switchover, assess_goal, select};
use crate::wait::{Progress, Wait};
use clients::Reference;
use cluster_api::Request;
use cluster_api::health::acknowledgements::{AcknowledgeRequest, AcknowledgeResponse};
use cluster_api::health::{ConditionCode, describe_failure};
use cluster_api::operation::{OperationKind, Scope};
use cluster_api::protect::{ProtectResult, ProtectTask, UnprotectTask};
use cluster_api::status::CheckOutcome;
use cluster_api::step::{ModuleReport, NodeReport, NodeStep};
use cluster_config::lookup::may_exist;
use cluster_config::topology::TopologyEdit;
use cluster_core::failover::State;
use cluster_core::replica::{Relation, Replica, Role, compare_generation_histories};
use fsrepl::engine::control::conflict_commands::has_conflict_copy;
use fsrepl::engine::offline::ReleasableDirectory;
use fsrepl::engine::records::registry::Registry;
use fsrepl::identity::META_DIR;
use fsrepl::os::resolved_dir::ResolvedDir;
use fsrepl_types::report::{DataState, Failure, FailureKind};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::slice::from_ref;
use std::time::Duration;
use units::Services;

/// The name of the note with the states of the units before the takeover.
const UNIT_STATES: &str = "units";
/// The name of the note that the peer may have been started.
const COMMITTED: &str = "committed";
/// The name of the note with the [`ReturnPhase`].
const RETURN_PHASE: &str = "phase";
/// The time for which the application must work. It exceeds the interval at which units
/// are monitored.
const PROOF_TIME: Duration = Duration::from_secs(3);

/// The state of systemd before the takeover.
#[derive(Serialize, Deserialize)]
struct OriginalUnits {
    local: units::States,
    peer: units::States,
    /// All enabled units of the local node.
    enabled: BTreeSet<String>,
}

pub(crate) fn protect(
    operation: &Operation<'_>,
    directories: &Directories,
    task: &ProtectTask,
) -> Result<ProtectResult, Failure> {
    let ProtectTask {
        module, node, peer, ..
    } = task;
    let run = Run::new(operation, directories, module, [node, peer], &task.units);
    let references = match &task.server {
        Some(server) => system::move_in(&run, task, server)?,
        None => run.take_over_or_undo(task)?,
    };

    run.replicate_and_test(task, &references)
        .map_err(|cause| run.describe_remaining_module(&cause))?;
    Ok(ProtectResult {
        has_worked_on_peer: !task.skips_test && clients::has_proof(&references),
    })
}

/// The progress of `unprotect`, from which a later worker resumes.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ReturnPhase {
    /// The module is being stopped, and its replicas cannot be judged until that has finished.
    Stopping,
    /// The module was stopped with the newest data on this node.
    Verified,
    /// The peer has given up the module, so that the directories may be released.
    Removed,
}

pub(crate) fn unprotect(
    operation: &Operation<'_>,
    directories: &Directories,
    task: &UnprotectTask,
) -> Result<(), Failure> {
    let UnprotectTask {
        module,
        node,
        peer,
        units,
        directories: paths,
        jobs,
        is_abandoned_move,
    } = task;
    let run = Run::new(operation, directories, module, [node, peer], units);
    if *is_abandoned_move {
        return system::remove_abandoned_move(&run);
    }

    let phase = operation.recall(RETURN_PHASE);
    if phase != Some(ReturnPhase::Removed) {
        run.stop_and_remove_module(phase, paths)?;
    }
    let start = || {
        run.release_directories(paths)?;
        run.services(node).enable_and_start()
    };
    start().map_err(|cause| run.describe_manual_return(&cause))?;
    let services = run.services(node);
    if let Err(failure) = services.enable_recorded(&directories.state, module) {
        operation.warn(failure.without_hint());
    }
    for job in jobs {
        if let Err(err) = cluster_config::jobs::set_active(job, true) {
            operation.warn(format!("cannot activate the job {}: {err}", job.display()));
        }
    }
    Ok(())
}

/// Returns true if `local` has all the data that `peer` has.
fn is_newest(local: &Replica, peer: &Replica) -> bool {
    let is_complete = local.data == DataState::Uptodate && local.role == Role::Primary;
    !local.is_unreadable
        && !peer.is_unreadable
        && match compare_generation_histories(local, peer) {
            Relation::Empty => true,
            Relation::Ahead | Relation::Same => is_complete,
            Relation::Behind | Relation::Diverged { .. } | Relation::Unrelated => false,
        }
}

/// Judges the application's failures. A single one counts, although the module would retry.
fn assess_failure(report: &ModuleReport, node: &str) -> Progress {
    let Some(failure) = &report.failure else {
        return Progress::Done;
    };
    let cause = describe_failure(failure, report.application_output.as_deref());
    Progress::Failed(format!("the application has failed on {node}: {cause}"))
}

/// Judges the application's failures and, while it is serving, its checks.
fn assess_application(report: &ModuleReport, node: &str) -> Progress {
    if report.failure.is_some() || !report.is_serving() {
        return assess_failure(report, node);
    }
    let checks = report.checks.iter().map(|check| {
        let subject = format!("the check `{}` on {node}", check.name);
        match check.outcome {
            CheckOutcome::Passed => Progress::Done,
            CheckOutcome::Pending | CheckOutcome::FailedOnce => {
                Progress::Working(format!("{subject} has not passed"))
            }
            CheckOutcome::Failed => Progress::Failed(format!("{subject} fails: {}", check.output)),
        }
    });
    checks.max().unwrap_or(Progress::Done)
}

/// The context of both operations.
struct Run<'a> {
    operation: &'a Operation<'a>,
    steps: Steps<'a>,
    directories: &'a Directories,
    module: &'a str,
    /// The local node.
    node: &'a String,
    peer: &'a String,
    units: &'a [String],
}

impl<'a> Run<'a> {
    fn new(
        operation: &'a Operation<'a>,
        directories: &'a Directories,
        module: &'a str,
        [node, peer]: [&'a String; 2],
        units: &'a [String],
    ) -> Run<'a> {
        let watched = vec![node.clone(), peer.clone()];
        Run {
            operation,
            steps: Steps { operation, watched },
            directories,
            module,
            node,
            peer,
            units,
        }
    }

    fn services(&self, node: &'a str) -> Services<'a> {
        Services {
            operation: self.operation,
            node,
            units: self.units,
        }
    }

    /// Locks both nodes. A failure must never remove a module that another command has created
    /// since the plan was made.
    fn lock_for_new_module(&self) -> Result<(), Failure> {
        let operation = self.operation;
        operation.lock(&self.steps.watched, false)?;
        if select(&operation.inspect(&self.steps.watched)?, self.module).is_empty() {
            return Ok(());
        }
        let reason = "a module of this name has been created in the meantime";
        Err(operation.fail(FailureKind::Refused, reason, "run the command again"))
    }

    fn add_module(&self, task: &ProtectTask) -> Result<(), Failure> {
        let missing = task.missing.clone();
        self.operation
            .send_step(self.peer, NodeStep::CreateDirectories { missing })?;

        let edit = TopologyEdit::AddModule {
            module: self.module.to_owned(),
            text: task.text.clone(),
        };
        apply_edit(self.operation, edit, self.module, &self.steps.watched)
    }

    /// Stops the module on this node, and returns false if the node does not have it.
    fn stop_new_module(&self) -> Result<bool, Failure> {
        let local = Steps {
            operation: self.operation,
            watched: vec![self.node.clone()],
        };
        self.operation.lock(&local.watched, false)?;

        let modules = self.operation.inspect_local_node()?.modules;
        let is_loaded = modules.contains_key(self.module);
        if is_loaded {
            local.stop_module(self.module, &local.watched, true)?;
        }
        Ok(is_loaded)
    }

    /// Takes the units over up to the commit point, and returns the results of the clients.
    fn take_over_or_undo<'t>(&self, task: &'t ProtectTask) -> Result<Vec<Reference<'t>>, Failure> {
        let operation = self.operation;
        let has_died = || operation.fail(FailureKind::Failed, "its process has died", "");
        if operation.recall::<bool>(COMMITTED).is_some() {
            return Err(self.describe_remaining_module(&has_died()));
        }
        if operation.is_resumed() {
            return Err(match operation.recall(UNIT_STATES) {
                Some(states) => self.undo_takeover(task, &states, &has_died()),
                None => has_died(),
            });
        }

        self.lock_for_new_module()?;
        let states = OriginalUnits {
            local: self.services(self.node).query()?,
            peer: self.services(self.peer).query()?,
            enabled: units::list_enabled_units()?,
        };
        operation.remember(UNIT_STATES, &states)?;

        let take_over = || {
            self.take_over(task)?;
            let references = clients::take_references(&self.steps, &task.clients, self.node)?;
            units::record_disabled(&self.directories.state, self.module, &states.enabled)?;
            operation.remember(COMMITTED, &true)?;
            Ok(references)
        };
        take_over().map_err(|cause| self.undo_takeover(task, &states, &cause))
    }

    fn take_over(&self, task: &ProtectTask) -> Result<(), Failure> {
        let (operation, module) = (self.operation, self.module.to_owned());
        self.add_module(task)?;
        self.services(self.peer).disable_and_stop()?;
        self.services(self.node).disable_and_stop()?;
        operation.check_interruption()?;
        operation.begin_step(format!("start {module} on {}", self.node), Value::Null);
        // The plan has compared the data of the nodes.
        let replace = Some(self.peer.clone());
        operation.send_step(self.node, NodeStep::StartFirst { module, replace })?;
        self.wait_for_application(self.node)
    }

    fn wait_for_application(&self, node: &str) -> Result<(), Failure> {
        self.wait_for_start(node, PROOF_TIME, assess_application)
    }

    /// Waits until `node` has served for `stable_time`, and `judge` accepts its report.
    fn wait_for_start(
        &self,
        node: &str,
        stable_time: Duration,
        judge: fn(&ModuleReport, &str) -> Progress,
    ) -> Result<(), Failure> {
        let mut goal = Goal::for_step(CommandKind::Promote, node);
        let assess = |reports: &[NodeReport]| {
            let report = select(reports, self.module).remove(node);
            match report.map(|report| judge(report, node)) {
                None | Some(Progress::Done) => assess_goal(&mut goal, reports, self.module),
                Some(progress) => progress,
            }
        };
        self.steps.wait_for_nodes(stable_time, assess).map(drop)
    }

    fn replicate_and_test(
        &self,
        task: &ProtectTask,
        references: &[Reference<'_>],
    ) -> Result<(), Failure> {
        let (operation, module) = (self.operation, self.module.to_owned());
        operation.send_step(self.peer, NodeStep::Start { module })?;
        operation.narrow_scope(Scope::for_module(OperationKind::Protect, self.module))?;
        let step = json!({ "action": "copy", "module": self.module, "to": self.peer });
        operation.begin_step(format!("copy the data to {}", self.peer), step);
        self.wait_until_in_sync()?;
        // The confirmed plan has announced this copy. There is none if the peer had no files.
        let _ = operation.call::<AcknowledgeResponse>(Request::Acknowledge(AcknowledgeRequest {
            code: ConditionCode::ConflictCopies.to_string(),
            module: Some(self.module.into()),
            ..AcknowledgeRequest::default()
        }));
        if task.skips_test {
            return Ok(());
        }
        self.switch_over(self.node, self.peer)?;
        let result = self.test_peer(references);
        // Clients may be unable to use the application there, so it returns in any case.
        let way_back = self.switch_over(self.peer, self.node);
        result.and(way_back)?;
        self.wait_for_application(self.node)
    }

    /// Judges the application on the peer. A client's verdict stays in the status as an obstacle.
    fn test_peer(&self, references: &[Reference<'_>]) -> Result<(), Failure> {
        self.wait_for_application(self.peer)?;
        let Some(rejection) = clients::compare(&self.steps, references, self.peer)? else {
            return Ok(());
        };

        let step = NodeStep::RecordFailedStart {
            module: self.module.to_owned(),
            reason: format!("{} did not work in the test of `protect`", rejection.client),
        };
        if let Err(failure) = self.operation.send_step(self.peer, step) {
            self.operation.warn(failure.without_hint());
        }
        Err(self
            .operation
            .fail(FailureKind::Failed, rejection.details, ""))
    }

    /// Waits for as long as the first copy makes progress.
    fn wait_until_in_sync(&self) -> Result<(), Failure> {
        let wait = Wait {
            timeout: Duration::MAX,
            ..self.operation.default_wait()
        };
        let assess = || {
            let reports = self.operation.inspect(&self.steps.watched)?;
            let states = select(&reports, self.module);
            let has = |test: fn(&ModuleReport) -> bool| states.values().any(|report| test(report));
            let reasons = states
                .iter()
                .map(|(node, report)| format!("{node}: {}", report.reason));
            let text = format!(
                "the first copy has not finished ({})",
                Vec::from_iter(reasons).join("; ")
            );
            Ok(
                match has(|report| report.state == State::Prim) && has(ModuleReport::is_standing_by)
                {
                    true => Progress::Done,
                    false if has(|report| report.is_resyncing) => Progress::Working(text),
                    false => Progress::Settling(text),
                },
            )
        };
        self.operation.wait(wait, assess).map(drop)
    }

    fn switch_over(&self, from: &str, to: &str) -> Result<(), Failure> {
        let module = self.module;
        let find_primary = |reports: &[NodeReport]| {
            let mut states = select(reports, module).into_iter();
            states
                .find(|(_, report)| report.is_serving())
                .map(|(node, _)| node.to_owned())
        };
        if find_primary(&self.operation.inspect(&self.steps.watched)?).as_deref() == Some(to) {
            return Ok(());
        }
        let step = json!({ "action": "swap", "module": module, "from": from, "to": to });
        self.operation
            .begin_step(format!("move {module} from {from} to {to}"), step);
        let switchover = Switchover {
            module,
            from,
            needs_sync: true,
            is_confirmed: to == self.node,
        };
        let assess = |reports: &[NodeReport]| match find_primary(reports) {
            Some(_) => Progress::Done,
            None => Progress::Working(format!("{module} is not serving")),
        };
        self.steps
            .switch_over(&switchover, assess)
            .map_err(|failure| {
                // The failure of the application explains more than its consequence.
                let report = self.operation.send_step(to, NodeStep::Inspect).ok();
                let report = report
                    .as_ref()
                    .and_then(|report| report.modules.get(module));
                match report.map(|report| assess_application(report, to)) {
                    Some(Progress::Failed(reason)) => Failure { reason, ..failure },
                    _ => failure,
                }
            })
    }

    fn describe_remaining_module(&self, cause: &Failure) -> Failure {
        let Run { module, node, .. } = self;
        let mut hint = format!(
            "the module was created and keeps the application running; see \
             `understudy status {module}`"
        );
        if !self.units.is_empty() {
            hint += &format!(
                ", or give the application back to systemd with `understudy unprotect {module}` \
                 on {node}"
            );
        }
        self.operation
            .fail(cause.kind, self.describe_cause(cause), &hint)
    }

    fn describe_manual_return(&self, cause: &Failure) -> Failure {
        let Run { module, node, .. } = self;
        let hint = format!(
            "the data on {node} is complete; there, run `understudy module remove {module}`, \
             `understudy release {module}` and `systemctl enable --now {}`",
            self.units.join(" ")
        );
        self.operation
            .fail(FailureKind::Failed, self.describe_cause(cause), &hint)
    }

    fn describe_cause(&self, cause: &Failure) -> String {
        match cause.operation == self.operation.title() {
            true => cause.reason.clone(),
            false => cause.without_hint(),
        }
    }

    /// Returns the units of both nodes to their earlier `states`, and returns the failure of the
    /// whole run.
    fn undo_takeover(
        &self,
        task: &ProtectTask,
        states: &OriginalUnits,
        cause: &Failure,
    ) -> Failure {
        let (operation, reason) = (self.operation, self.describe_cause(cause));
        operation.report(&crate::journal::Event::RollingBack {
            cause: cause.clone(),
        });
        operation.ignore_interruption();
        let undo = || {
            let is_loaded = self.stop_new_module()?;
            // A worker that has died may have left the module in the files, or only on the peer.
            if is_loaded || operation.is_resumed() {
                self.remove_module(from_ref(self.node))?;
            }
            self.release_directories(&task.list_paths())?;
            let services = self.services(self.node);
            let result = services.restore(&states.local);
            if let Err(failure) = services.enable_again(&states.enabled) {
                operation.warn(failure.without_hint());
            }
            result
        };
        if let Err(failure) = undo() {
            let reason = format!(
                "{reason}; the return to systemd has failed too: {}",
                self.describe_cause(&failure)
            );
            return self.describe_manual_return(&operation.fail(FailureKind::Failed, reason, ""));
        }
        if let Err(failure) = self.services(self.peer).restore(&states.peer) {
            operation.warn(format!(
                "the units on {} were not restored: {}",
                self.peer,
                self.describe_cause(&failure)
            ));
        }
        let reason = format!(
            "{reason}; systemd runs the application on {} as before",
            self.node
        );
        operation.fail(
            FailureKind::Failed,
            reason,
            "remove the cause, and run the command again",
        )
    }

    /// Continues `unprotect` from `phase` until no node has the module.
    fn stop_and_remove_module(
        &self,
        phase: Option<ReturnPhase>,
        paths: &[PathBuf],
    ) -> Result<(), Failure> {
        let (operation, nodes) = (self.operation, &self.steps.watched);
        operation.lock(nodes, false)?;
        // The replicas cannot be compared again once a node has given up the module. They are
        // unchanged if the lock has kept the module stopped on the other.
        let is_unchanged = |report: &NodeReport| {
            !report.modules.contains_key(self.module) || report.held.contains(self.module)
        };
        match phase {
            Some(ReturnPhase::Verified) if operation.inspect(nodes)?.iter().all(is_unchanged) => {}
            Some(ReturnPhase::Stopping) => self.stop_with_newest_data(paths)?,
            _ => {
                // This check only avoids a needless stop.
                self.require_newest_replica()?;
                operation.remember(RETURN_PHASE, &ReturnPhase::Stopping)?;
                self.stop_with_newest_data(paths)?;
            }
        }
        operation.ignore_interruption();
        operation.remember(RETURN_PHASE, &ReturnPhase::Verified)?;
        self.remove_module(nodes)?;
        operation.remember(RETURN_PHASE, &ReturnPhase::Removed)
    }

    /// Stops the module, and fails unless the local `paths` can be released without a loss of data.
    /// After a failure, the module starts again.
    fn stop_with_newest_data(&self, paths: &[PathBuf]) -> Result<(), Failure> {
        let (module, nodes) = (self.module, &self.steps.watched);
        let text = format!("stop {module} on {}", nodes.join(", "));
        self.operation.begin_step(text, Value::Null);
        self.steps.stop_module(module, nodes, true)?;
        // The roles may have changed during the stop.
        self.require_newest_replica()?;
        for path in paths {
            self.require_no_conflict_copy(path)?;
        }
        self.operation.check_interruption()
    }

    fn require_newest_replica(&self) -> Result<(), Failure> {
        let reports = self.operation.inspect(&self.steps.watched)?;
        let states = select(&reports, self.module);
        let find = |node: &str| states.get(node)?.replica.as_ref();
        let is_peer_primary = states
            .get(&**self.peer)
            .is_some_and(|peer| peer.is_primary());
        match find(self.node).zip(find(self.peer)) {
            Some((local, peer)) if is_newest(local, peer) && !is_peer_primary => Ok(()),
            _ => {
                let reason = format!("{} is not known to have the newest data", self.node);
                let module = self.module;
                let hint = match states.len() {
                    2 => "run the command on the primary".into(),
                    _ => format!(
                        "the module is partly removed; run `understudy module remove {module}` \
                         where it remains, and then `understudy release {module}` and \
                         `systemctl enable --now {}` on the node that ran it last",
                        self.units.join(" ")
                    ),
                };
                Err(self.operation.fail(FailureKind::Refused, reason, &hint))
            }
        }
    }

    /// Removes the stopped module from the configuration of the `required` nodes and all other
    /// reachable ones.
    fn remove_module(&self, required: &[String]) -> Result<(), Failure> {
        let module = self.module.to_owned();
        apply_edit(
            self.operation,
            TopologyEdit::RemoveModule { module },
            self.module,
            required,
        )
    }

    fn require_no_conflict_copy(&self, path: &Path) -> Result<(), Failure> {
        if !has_conflict_copy(path)? {
            return Ok(());
        }
        let reason = format!(
            "{} holds conflict copies that would be lost",
            path.display()
        );
        let hint = format!(
            "export what you need, and remove them; see `understudy conflicts {}`",
            self.module
        );
        Err(self.operation.fail(FailureKind::Refused, reason, &hint))
    }

    /// Releases the replicas among `paths`. An earlier module of the same name may have
    /// left others.
    fn release_directories(&self, paths: &[PathBuf]) -> Result<(), Failure> {
        let state = &self.directories.state;
        let registry = Registry::new(state);
        for listed in paths {
            let real = ResolvedDir::resolve(listed);
            let path = real.as_ref().map_or(&**listed, ResolvedDir::path);
            let is_own = match registry.lookup(path)? {
                Some(record) => record.name == self.module,
                // An engine that ends during its first start leaves metadata without a record.
                None => real.is_ok() && path == listed && may_exist(&path.join(META_DIR)),
            };
            if is_own {
                ReleasableDirectory::open(path, state)?.convert_to_ordinary_directory(state)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_core::replica::PastGeneration;
    use uuid::Uuid;

    #[test]
    fn only_the_last_primary_of_the_newest_generation_may_keep_the_data() {
        let replica = |generation, role| Replica {
            current: Some(Uuid::from_u128(generation)),
            data: DataState::Uptodate,
            role,
            ..Replica::default()
        };
        let (primary, secondary) = (replica(1, Role::Primary), replica(1, Role::Secondary));
        assert!(is_newest(&primary, &secondary) && !is_newest(&secondary, &primary));
        let successor = Replica {
            history: vec![PastGeneration {
                generation: Uuid::from_u128(1),
                was_primary: false,
            }],
            ..replica(2, Role::Primary)
        };
        assert!(is_newest(&successor, &primary) && !is_newest(&primary, &successor));
        assert!(!is_newest(&primary, &replica(3, Role::Primary)));
        let unreadable = Replica {
            is_unreadable: true,
            ..Replica::default()
        };
        assert!(is_newest(&primary, &Replica::default()) && !is_newest(&primary, &unreadable));
    }
}
