//! Puts a configuration into effect on all nodes, or restores the previous one. See
//! `docs/internals/design-operations.md`.
//!
//! - [`mod@plan`] chooses the steps from a survey of the nodes.
//! - `run` performs them, and waits for their effects.
//! - `outcome` decides whether the modules work as before.

mod outcome;
pub mod plan;
mod run;

use crate::journal::Event;
use crate::operation::{Daemon, Operation};
use crate::steps::Steps;
use cluster_api::Request;
use cluster_api::apply::{
    ApplyTask, Consent, History, NodePreview, Purpose, RemovedStorage, Source, Target,
};
use cluster_api::codes::FailureCode;
use cluster_api::operation::{OperationKind, Scope};
use cluster_api::status::ClusterStatus;
use cluster_api::step::{NodeReport, NodeStep};
use cluster_config::topology::TopologyEdit;
use fsrepl_types::report::{Failure, FailureKind};
use outcome::Expectation;
use plan::{Plan, Survey, build_plan};
use std::time::Duration;

/// The operation in the errors of a run.
pub const OPERATION: &str = "cannot apply the configuration";
/// The name of the note with the state before the change.
const BASELINE: &str = "baseline";

/// The result of a rollback in which no step has failed.
enum Rollback {
    Complete,
    /// The named node was unreachable.
    Partial(String),
    /// Nothing was undone, because this directory or volume may have been written.
    Refused(RemovedStorage),
}

/// Validates the configuration from `source` on every reachable node, and returns the plan. Changes
/// nothing.
///
/// # Errors
/// The configuration is invalid on a node, or cannot be applied in the current state.
pub fn plan(daemon: &dyn Daemon, source: Source, purpose: Purpose) -> Result<Plan, Failure> {
    let scope = Scope::for_cluster(OperationKind::Apply);
    let operation = Operation::new(daemon, scope, OPERATION, Duration::ZERO);
    Coordinator::new(&operation, source, purpose).plan()
}

/// Applies a configuration.
///
/// # Errors
/// With the code `rolled_back`, a step has failed and the previous configuration is in effect
/// again on every node. With any other code, either nothing was changed, or the rollback is
/// incomplete or would have hidden data.
pub(crate) fn execute(operation: &Operation<'_>, task: &ApplyTask) -> Result<(), Failure> {
    let mut coordinator = Coordinator::new(operation, task.source.clone(), task.purpose.clone());
    if let Some((consent, expected)) = operation.recall(BASELINE) {
        return coordinator.resume(&consent, expected);
    }
    let consent = match &task.consent {
        Some(consent) => consent.clone(),
        None => require_no_confirmation(&coordinator.plan()?)?,
    };
    coordinator.execute(&consent)
}

/// Applies `edit` as a part of another operation. It may interrupt only `module`, and it must reach
/// the `required` nodes. The errors are those of [`execute`].
pub(crate) fn apply_edit(
    operation: &Operation<'_>,
    edit: TopologyEdit,
    module: &str,
    required: &[String],
) -> Result<(), Failure> {
    let mut coordinator = Coordinator::new(
        operation,
        Source::Edited(edit),
        Purpose::Relocate(module.into()),
    );
    let plan = coordinator.plan()?;
    if let Some(node) = required.iter().find(|node| !plan.nodes.contains(node)) {
        return Err(operation.fail(
            FailureKind::Unreachable,
            format!("{node} is unreachable"),
            "",
        ));
    }
    let mut others = plan.clone();
    others
        .interruptions
        .retain(|interruption| interruption.module != module);
    require_no_confirmation(&others)?;
    coordinator.execute(&plan.to_consent())
}

fn require_no_confirmation(plan: &Plan) -> Result<Consent, Failure> {
    let Some(effect) = plan.describe_need_for_confirmation() else {
        return Ok(plan.to_consent());
    };
    let reason = format!("confirmation is required, because {effect}");
    let failure = Failure::new(
        FailureKind::Refused,
        OPERATION,
        reason,
        "run `understudy config apply`",
    );
    Err(failure.with_code(FailureCode::ConfirmationRequired))
}

fn build_expectation(survey: &Survey, plan: &Plan) -> Expectation {
    let is_changed = |module: &&String| {
        plan.changes
            .iter()
            .any(|change| change.module.as_ref() == Some(module))
            && !plan.interruptions.iter().any(|interruption| {
                interruption.module == **module && interruption.stops_application()
            })
    };
    let modules = list_modules(survey);
    Expectation {
        before: survey.reports.clone(),
        uninterrupted: modules.keys().filter(is_changed).cloned().collect(),
        modules,
        ignores_failures: false,
    }
}

/// One run of `config apply`.
struct Coordinator<'a> {
    run: Steps<'a>,
    purpose: Purpose,
    target: Target,
}

impl<'a> Coordinator<'a> {
    fn new(operation: &'a Operation<'a>, source: Source, purpose: Purpose) -> Coordinator<'a> {
        Coordinator {
            run: Steps {
                operation,
                watched: Vec::new(),
            },
            purpose,
            target: Target {
                source,
                revision: None,
            },
        }
    }

    fn plan(&mut self) -> Result<Plan, Failure> {
        self.run.operation.check_admission()?;
        let survey = self.survey(true)?;
        self.build_plan(&survey)
    }

    fn execute(mut self, consent: &Consent) -> Result<(), Failure> {
        let operation = self.run.operation;
        operation.lock(&consent.nodes, false)?;
        let (survey, plan) = self.plan_again(consent)?;
        let expected = build_expectation(&survey, &plan);
        operation.remember(BASELINE, &(consent, &expected))?;
        let result = self.run.perform(&survey, &plan, &self.target, &expected);
        let has_news = plan.has_changes() || !plan.absent.is_empty();
        self.finish(&consent.nodes, expected, result, has_news)
    }

    /// Plans under the lock, because the state may have changed since the operator's `consent`.
    fn plan_again(&mut self, consent: &Consent) -> Result<(Survey, Plan), Failure> {
        self.target.revision = Some(consent.revision.clone());
        let survey = self.survey(false)?;
        let plan = self.build_plan(&survey)?;
        if !consent.covers(&plan.to_consent()) {
            let reason = "the state of the cluster has changed since the plan was made";
            let hint = "nothing was changed; run the command again";
            return Err(Failure::new(FailureKind::Refused, OPERATION, reason, hint));
        }
        Ok((survey, plan))
    }

    /// Continues the change or the rollback of a worker that has died, from the current state.
    fn resume(mut self, consent: &Consent, expected: Expectation) -> Result<(), Failure> {
        let operation = self.run.operation;
        // A node without the lock may have taken part in another operation since.
        let has_lost_lock = |report: &NodeReport| {
            report
                .operations
                .iter()
                .all(|other| other.id != operation.id())
        };
        let mut reports = consent
            .nodes
            .iter()
            .flat_map(|node| operation.send_step(node, NodeStep::Inspect));
        if let Some(report) = reports.find(has_lost_lock) {
            let reason = format!(
                "its process has died, and its lock on {} has ended",
                report.node
            );
            let hint = "see `understudy status`, and run `understudy config apply` again";
            return Err(operation.fail(FailureKind::Failed, reason, hint));
        }
        operation.lock_reachable(&consent.nodes)?;
        self.target.revision = Some(consent.revision.clone());
        let cause = operation
            .earlier_events()
            .iter()
            .find_map(|event| match event {
                Event::RollingBack { cause } => Some(cause.clone()),
                _ => None,
            });
        let result = cause
            .map_or_else(|| self.plan_again(consent), Err)
            .and_then(|(survey, plan)| self.run.perform(&survey, &plan, &self.target, &expected));
        self.finish(&consent.nodes, expected, result, true)
    }

    /// Rolls back after a failure, and records the run on `nodes`. `has_news` is false if no node
    /// can have missed anything.
    fn finish(
        mut self,
        nodes: &[String],
        expected: Expectation,
        result: Result<(), Failure>,
        has_news: bool,
    ) -> Result<(), Failure> {
        let history = match &self.target.source {
            Source::Node(node) if result.is_ok() => {
                expected.find_history(node).cloned().unwrap_or_default()
            }
            _ if result.is_ok() && !has_news => History::default(),
            // A failed run is recorded too. A node that was lost during it then catches up with the
            // rollback, and a failed catch-up is not repeated.
            _ => expected.extend_history(nodes, self.run.operation.id()),
        };
        let result = result.map_err(|failure| self.roll_back(nodes, expected, &failure));
        for node in nodes.iter().filter(|_| !history.is_empty()) {
            let step = NodeStep::RecordHistory {
                history: history.clone(),
            };
            if let (Err(failure), Ok(())) = (self.run.operation.send_step(node, step), &result) {
                self.run.operation.warn(failure.without_hint());
            }
        }
        result
    }

    /// Restores the previous configuration on `nodes`, and returns the failure of the whole run.
    fn roll_back(&mut self, nodes: &[String], expected: Expectation, cause: &Failure) -> Failure {
        self.run.operation.report(&Event::RollingBack {
            cause: cause.clone(),
        });
        let rejected = self.target.revision.take();
        let is_catching_up = self.purpose == Purpose::CatchUp;
        self.target.source = Source::LastApplied;
        self.run.operation.ignore_interruption();
        let attempt = || {
            self.run.wait_for_local_daemon()?;
            let survey = self.survey_for_rollback(nodes)?;
            if let Some(storage) = survey.find_used_storage(nodes) {
                return Ok(Rollback::Refused(storage.clone()));
            }
            if self.target.revision == rejected {
                let reason =
                    "this node was already running the configuration, and has no earlier one";
                return Err(Failure::new(FailureKind::Failed, OPERATION, reason, ""));
            }
            if !is_catching_up {
                self.purpose = Purpose::Rollback;
            }
            let plan = self.build_plan(&survey)?;
            self.run.operation.lock(&plan.nodes, false)?;
            let expected = Expectation {
                modules: list_modules(&survey),
                ignores_failures: true,
                ..expected
            };
            self.run.perform(&survey, &plan, &self.target, &expected)?;
            let absent = nodes.iter().find(|node| !plan.nodes.contains(node));
            Ok(absent
                .cloned()
                .map_or(Rollback::Complete, Rollback::Partial))
        };
        let (reason, result) = (describe_cause(cause), { attempt }());
        match result {
            Ok(Rollback::Complete) => {
                let reason = format!("{reason}; the previous configuration is in effect again");
                let hint = "remove the cause, and apply the change again";
                Failure::new(FailureKind::Failed, OPERATION, reason, hint)
                    .with_code(FailureCode::RolledBack)
            }
            Ok(Rollback::Refused(RemovedStorage {
                module,
                description,
                ..
            })) => Failure::new(
                FailureKind::Failed,
                OPERATION,
                format!(
                    "{reason}; the change was not rolled back, because {module} may already have \
                     written to {description}"
                ),
                format!(
                    "keep {description}, correct any problem that `understudy status` shows, \
                     and run `understudy config apply` again"
                ),
            ),
            Ok(Rollback::Partial(absent)) => Failure::new(
                FailureKind::Failed,
                OPERATION,
                format!(
                    "{reason}; the reachable nodes have the previous configuration again, but \
                     {absent} is unreachable and may still have the rejected one"
                ),
                format!(
                    "when {absent} has returned, check with `understudy config diff` that it has \
                     caught up"
                ),
            ),
            Err(failure) => Failure::new(
                FailureKind::Failed,
                OPERATION,
                format!(
                    "{reason}; the rollback has failed too: {}",
                    describe_cause(&failure)
                ),
                "see `understudy status`, correct the files, and run \
                 `understudy config apply` again",
            ),
        }
    }

    /// Surveys `nodes`. A module that has yet to use a new directory or volume is stopped first,
    /// because it could otherwise write to it during the rollback.
    fn survey_for_rollback(&mut self, nodes: &[String]) -> Result<Survey, Failure> {
        let is_changed = |(node, _): &(String, NodePreview)| nodes.contains(node);
        let mut survey = self.survey(false)?;
        if survey
            .reports
            .iter()
            .any(|report| !report.stopped.is_empty())
        {
            // A module loads all its settings only when it has stopped.
            self.run.watch_nodes(&survey);
            self.run
                .wait_until_stopped(|report, module| report.stopped.contains(module))?;
            survey = self.survey(false)?;
        }
        survey.previews.retain(is_changed);
        let modules = survey.list_modules_losing_storage();
        if modules.is_empty() || survey.find_used_storage(nodes).is_some() {
            return Ok(survey);
        }
        self.run.watch_nodes(&survey);
        for (module, hosts) in modules {
            self.run.operation.lock(&hosts, false)?;
            self.run
                .stop_module(module, &hosts, self.purpose != Purpose::CatchUp)?;
        }
        let mut survey = self.survey(false)?;
        survey.previews.retain(is_changed);
        Ok(survey)
    }

    /// Compares the target with every reachable node, and fixes the target's revision.
    fn survey(&mut self, checks_node: bool) -> Result<Survey, Failure> {
        let operation = self.run.operation;
        let local = operation.inspect_local_node()?;
        let preview = |node: &str, target: &Target| {
            let target = target.clone();
            operation.request::<NodePreview>(
                Some(node),
                NodeStep::Preview {
                    target,
                    checks_node,
                },
            )
        };
        let mut local_preview = preview(&local.node, &self.target)?;
        // An edited copy of the files includes any edits of the operator.
        local_preview.has_local_edits &= !matches!(self.target.source, Source::Edited(_));
        self.target.revision = Some(local_preview.revision.clone());
        let mut survey = Survey::default();
        for node in local_preview
            .members
            .iter()
            .filter(|name| **name != local.node)
        {
            // The daemon cannot reach a node that is new in the files.
            let is_known = local.members.contains(node);
            match is_known.then(|| operation.send_step(node, NodeStep::Inspect)) {
                Some(Ok(report)) => survey.reports.push(report),
                Some(Err(failure)) if failure.kind != FailureKind::Unreachable => {
                    return Err(failure);
                }
                _ => {
                    survey.absent.push(node.clone());
                    continue;
                }
            }
            if self.purpose != Purpose::CatchUp {
                let preview = preview(node, &self.target)
                    .map_err(|failure| name_other_version(operation, node, failure))?;
                survey.previews.push((node.clone(), preview));
            }
        }
        survey.previews.push((local.node.clone(), local_preview));
        survey.reports.push(local);
        Ok(survey)
    }

    fn build_plan(&self, survey: &Survey) -> Result<Plan, Failure> {
        build_plan(survey, &self.purpose).map_err(|err| {
            let kind = match err {
                plan::PlanError::Unsupported { .. } | plan::PlanError::FilesOnSecondary { .. } => {
                    FailureKind::Usage
                }
                _ => FailureKind::Refused,
            };
            Failure::new(kind, OPERATION, err.to_string(), err.hint())
        })
    }
}

fn list_modules(survey: &Survey) -> std::collections::BTreeMap<String, Vec<String>> {
    survey
        .previews
        .last()
        .map_or_else(Default::default, |(_, preview)| preview.modules.clone())
}

fn describe_cause(failure: &Failure) -> String {
    match failure.operation == OPERATION {
        true => failure.reason.clone(),
        false => failure.without_hint(),
    }
}

/// Replaces the hint of `failure`, with which `node` has rejected files that are valid here, if
/// that node runs another version. It may not know a key that a template has added.
fn name_other_version(operation: &Operation<'_>, node: &str, failure: Failure) -> Failure {
    if failure.kind != FailureKind::Usage {
        return failure;
    }
    let Ok(status) = operation.call::<ClusterStatus>(Request::Status { module: None }) else {
        return failure;
    };

    let find_version = |name: &str| {
        let member = status.nodes.iter().find(|member| member.node == name);
        member?.version.as_deref()
    };
    match (find_version(&status.node), find_version(node)) {
        (Some(own), Some(other)) if own != other => Failure {
            hint: format!(
                "{node} runs understudy {other}, and this node {own}; complete the upgrade, and \
                 repeat the command"
            ),
            ..failure
        },
        _ => failure,
    }
}
