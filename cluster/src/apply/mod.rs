//! Coordinates `understudy config apply` (ADR 87).
//!
//! The coordinator runs in the command's process, because it may restart the local daemon. It
//! reaches all nodes through that daemon, and keeps no state of its own.
//!
//! - [`plan`] chooses the steps from a survey of the nodes.
//! - `run` performs them, and waits for their effects.
//! - `outcome` decides whether the modules work as before.

mod outcome;
pub mod plan;
mod run;

pub use run::{Event, Transport};

use crate::api::apply::{History, NodePreview, NodeStep, RemovedVolume, Source, Target};
use crate::api::codes::FailureCode;
use fsrepl_types::report::{Failure, FailureKind};
use outcome::Expectation;
use plan::{Plan, Purpose, Survey, build_plan};
use run::{OPERATION, Run};
use std::time::Duration;

/// The result of a rollback in which no step has failed.
enum Rollback {
    Complete,
    /// The named node was unreachable.
    Partial(String),
    /// Nothing was undone, because this volume may have been written.
    Refused(RemovedVolume),
}

/// One run of `config apply`.
pub struct Coordinator<'a> {
    run: Run<'a>,
    purpose: Purpose,
    target: Target,
}

impl<'a> Coordinator<'a> {
    /// Prepares to apply the configuration from `source`. `timeout` limits each wait for an
    /// application.
    pub fn new(
        transport: &'a dyn Transport,
        source: Source,
        purpose: Purpose,
        timeout: Duration,
    ) -> Coordinator<'a> {
        Coordinator {
            run: Run::new(transport, timeout),
            purpose,
            target: Target {
                source,
                revision: None,
            },
        }
    }

    /// Validates the configuration on every reachable node, and returns the plan. Changes nothing.
    ///
    /// # Errors
    /// The configuration is invalid on a node, or cannot be applied in the current state.
    pub fn plan(&mut self) -> Result<Plan, Failure> {
        let survey = self.survey(true)?;
        self.build_plan(&survey)
    }

    /// Applies the configuration for which [`Coordinator::plan`] has returned `confirmed`.
    ///
    /// # Errors
    /// With the code `rolled_back`, a step has failed and the previous configuration is in effect
    /// again on every node. With any other code, either nothing was changed, or the rollback is
    /// incomplete or would have hidden data.
    pub fn execute(mut self, confirmed: &Plan) -> Result<(), Failure> {
        // Concurrent runs lock the nodes in the same order, so that one of them succeeds.
        let mut nodes = confirmed.nodes.clone();
        nodes.sort();
        let (result, history) = match self.lock_and_plan(&nodes, confirmed) {
            Ok((survey, plan)) => self.change_or_roll_back(&survey, &plan),
            Err(failure) => (Err(failure), History::default()),
        };
        let unlock = |node: &String| {
            let history = history.clone();
            self.run.send_step(node, NodeStep::Unlock { history }).err()
        };
        // Every node is unlocked, even after a failure on one.
        let failures: Vec<Failure> = nodes.iter().filter_map(unlock).collect();
        for failure in failures.iter().filter(|_| result.is_ok()) {
            self.run.report(Event::Warning(&failure.without_hint()));
        }
        result
    }

    /// Locks the nodes, and plans again, because their state may have changed in the meantime.
    fn lock_and_plan(
        &mut self,
        nodes: &[String],
        confirmed: &Plan,
    ) -> Result<(Survey, Plan), Failure> {
        for node in nodes {
            (self.run).send_step(node, NodeStep::Lock { pins_lease: false })?;
        }
        let survey = self.survey(false)?;
        let plan = self.build_plan(&survey)?;
        if plan.nodes != confirmed.nodes || !plan.is_covered_by(confirmed) {
            let reason = "the state of the cluster has changed since the plan was made";
            let hint = "nothing was changed; run the command again";
            return Err(Failure::new(FailureKind::Refused, OPERATION, reason, hint));
        }
        Ok((survey, plan))
    }

    /// Performs the plan. Returns its result, and the history that the nodes must record.
    fn change_or_roll_back(
        &mut self,
        survey: &Survey,
        plan: &Plan,
    ) -> (Result<(), Failure>, History) {
        let is_changed = |module: &String| {
            (plan.changes.iter()).any(|one| one.module.as_ref() == Some(module))
                && !(plan.interruptions.iter())
                    .any(|one| one.module == *module && one.stops_application())
        };
        let modules = list_modules(survey);
        let expected = Expectation {
            before: survey.reports.clone(),
            uninterrupted: modules
                .keys()
                .filter(|one| is_changed(one))
                .cloned()
                .collect(),
            modules,
            ignores_failures: false,
        };
        let result = (self.run.perform(survey, plan, &self.target, &expected))
            .map_err(|failure| self.roll_back(&plan.nodes, expected, &failure));

        let history_of = |node: &String| {
            let report = survey.reports.iter().find(|report| report.node == *node);
            report.map(|report| &report.history)
        };
        let history = match &self.target.source {
            Source::Node(node) if result.is_ok() => history_of(node).cloned().unwrap_or_default(),
            _ if result.is_ok() && !plan.has_changes() && plan.absent.is_empty() => {
                History::default()
            }
            // A failed run is recorded too. A node that was lost during it then catches up with the
            // rollback, and a failed catch-up is not repeated.
            _ => History::merge(plan.nodes.iter().filter_map(history_of), self.run.id()),
        };
        (result, history)
    }

    /// Restores the previous configuration on `nodes`, and returns the failure of the whole run.
    fn roll_back(&mut self, nodes: &[String], expected: Expectation, cause: &Failure) -> Failure {
        self.run.report(Event::RollingBack(cause));
        let rejected = self.target.revision.take();
        let is_catching_up = self.purpose == Purpose::CatchUp;
        self.target.source = Source::LastApplied;
        self.run.ignore_cancellation();
        let attempt = || {
            self.run.wait_for_local_daemon()?;
            let survey = self.survey_for_rollback(nodes)?;
            if let Some(volume) = survey.find_used_volume(nodes) {
                return Ok(Rollback::Refused(volume.clone()));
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
            for node in &plan.nodes {
                (self.run).send_step(node, NodeStep::Lock { pins_lease: false })?;
            }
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
            Ok(Rollback::Refused(RemovedVolume { module, name, .. })) => Failure::new(
                FailureKind::Failed,
                OPERATION,
                format!(
                    "{reason}; the change was not rolled back, because {module} may already have \
                     written to volume {name}"
                ),
                "see `understudy status`, remove the cause but keep the volume, and run \
                 `understudy config apply` again",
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
                "see `understudy status`, correct the files, and run `understudy config apply` again",
            ),
        }
    }

    /// Surveys `nodes`. A module that has yet to create the image of a new volume is stopped first,
    /// because it could otherwise complete the image and write to it during the rollback.
    fn survey_for_rollback(&mut self, nodes: &[String]) -> Result<Survey, Failure> {
        let is_changed = |(node, _): &(String, NodePreview)| nodes.contains(node);
        let mut survey = self.survey(false)?;
        survey.previews.retain(is_changed);
        let modules = survey.list_modules_losing_volumes();
        if modules.is_empty() || survey.find_used_volume(nodes).is_some() {
            return Ok(survey);
        }
        self.run.watch_nodes(&survey);
        for (module, hosts) in modules {
            for node in &hosts {
                self.run
                    .send_step(node, NodeStep::Lock { pins_lease: false })?;
            }
            self.run
                .stop_module(module, &hosts, self.purpose != Purpose::CatchUp)?;
        }
        let mut survey = self.survey(false)?;
        survey.previews.retain(is_changed);
        Ok(survey)
    }

    /// Compares the target with every reachable node, and fixes the target's revision.
    fn survey(&mut self, checks_node: bool) -> Result<Survey, Failure> {
        let local = self.run.inspect_local_node()?;
        let preview = |run: &Run<'_>, node: &str, target: &Target| {
            let target = target.clone();
            run.request::<NodePreview>(
                Some(node),
                NodeStep::Preview {
                    target,
                    checks_node,
                },
            )
        };
        let mut local_preview = preview(&self.run, &local.node, &self.target)?;
        // An edited copy of the files includes any edits of the operator.
        local_preview.has_local_edits &= !matches!(self.target.source, Source::Edited(_));
        self.target.revision = Some(local_preview.revision.clone());
        let mut survey = Survey::default();
        for node in local_preview
            .members
            .iter()
            .filter(|one| **one != local.node)
        {
            // The daemon cannot reach a node that is new in the files.
            let is_known = local.members.contains(node);
            match is_known.then(|| self.run.send_step(node, NodeStep::Inspect)) {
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
                let preview = preview(&self.run, node, &self.target)?;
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
                plan::PlanError::Unsupported { .. } => FailureKind::Usage,
                _ => FailureKind::Refused,
            };
            Failure::new(kind, OPERATION, err.to_string(), err.hint())
        })
    }
}

fn list_modules(survey: &Survey) -> std::collections::BTreeMap<String, Vec<String>> {
    (survey.previews.last()).map_or_else(Default::default, |(_, one)| one.modules.clone())
}

fn describe_cause(failure: &Failure) -> String {
    match failure.operation == OPERATION {
        true => failure.reason.clone(),
        false => failure.without_hint(),
    }
}
