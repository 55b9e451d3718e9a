//! The steps that several operations share. Each ends when its effect is visible.

use crate::goal::{CommandKind, Goal};
use crate::operation::Operation;
use crate::wait::{Progress, Wait};
use cluster_api::codes::FailureCode;
use cluster_api::status::{ModuleOnNode, ModuleState, ModuleStatus};
use cluster_api::step::{ModuleReport, NodeReport, NodeStep};
use cluster_core::failover::{Readiness, State};
use fsrepl_types::report::{Failure, FailureKind};
use std::collections::BTreeMap;
use std::time::Duration;

/// The time for which a result must last, so that an application that exits at once is noticed.
pub const STABLE_TIME: Duration = Duration::from_secs(1);

/// Performs steps of `operation`, and waits for their effects on the `watched` nodes.
pub struct Steps<'a> {
    pub operation: &'a Operation<'a>,
    pub watched: Vec<String>,
}

/// The move of a mirror's primary role to the peer of `from`.
pub struct Switchover<'a> {
    pub module: &'a str,
    pub from: &'a str,
    /// True if the step ends only when `from` is in sync again.
    pub needs_sync: bool,
    /// True if neither unreplicated data nor an obstacle prevents it.
    pub is_confirmed: bool,
}

impl Steps<'_> {
    /// Waits until `assess` has accepted the reports of the watched nodes for `stable_time`.
    pub fn wait_for_nodes(
        &self,
        stable_time: Duration,
        mut assess: impl FnMut(&[NodeReport]) -> Progress,
    ) -> Result<Progress, Failure> {
        let wait = Wait {
            stable_time,
            ..self.operation.default_wait()
        };
        self.operation.wait(wait, || {
            Ok(match self.operation.inspect(&self.watched) {
                Ok(reports) => assess(&reports),
                Err(failure) => Progress::Settling(failure.without_hint()),
            })
        })
    }

    /// Stops `module` on `nodes` until it is started or the operation ends. With `is_everywhere`,
    /// no node takes over.
    pub fn stop_module(
        &self,
        module: &str,
        nodes: &[String],
        is_everywhere: bool,
    ) -> Result<(), Failure> {
        let step = NodeStep::Stop {
            module: module.into(),
            is_everywhere,
        };
        let reports = self.operation.inspect(nodes)?;
        let find_state = |report: &&NodeReport| report.modules.get(module)?.state.known();
        let stop = |report: &NodeReport| self.operation.send_step(&report.node, step.clone());
        // After a failure, the remaining node keeps its role.
        stop_nodes(&reports, find_state, stop).try_for_each(|result| result.map(drop))?;
        self.wait_until_stopped(|report, name| name == module && nodes.contains(&report.node))
    }

    /// Waits until the modules for which `is_stopping` is true have stopped.
    pub fn wait_until_stopped(
        &self,
        is_stopping: impl Fn(&NodeReport, &str) -> bool,
    ) -> Result<(), Failure> {
        let assess = |reports: &[NodeReport]| {
            let mut worst = Progress::Done;
            for report in reports {
                let mut goal = Goal::for_step(CommandKind::Stop, &report.node);
                for module in report
                    .modules
                    .keys()
                    .filter(|name| is_stopping(report, name))
                {
                    worst = worst.max(assess_goal(&mut goal, reports, module));
                }
            }
            worst
        };
        self.wait_for_nodes(Duration::ZERO, assess).map(drop)
    }

    /// Moves the primary role. `assess` judges the modules before and afterwards.
    pub fn switch_over(
        &self,
        switchover: &Switchover<'_>,
        assess: impl Fn(&[NodeReport]) -> Progress,
    ) -> Result<(), Failure> {
        let Switchover {
            module,
            from,
            needs_sync,
            is_confirmed,
        } = *switchover;
        // The secondary may just have restarted, and the primary refuses until it is ready.
        self.wait_for_nodes(Duration::ZERO, |reports| match assess(reports) {
            Progress::Done => self.request_switchover(module, from, is_confirmed),
            Progress::Resyncing(text) => Progress::Working(text),
            other => other,
        })?;
        let mut goal = Goal::for_step(CommandKind::Swap, from);
        goal.handover_timeout = match needs_sync {
            true => Duration::MAX,
            false => Duration::ZERO,
        };
        self.wait_for_nodes(STABLE_TIME, |reports| {
            let moved = assess_goal(&mut goal, reports, module);
            match (accept_resync(assess(reports)), moved) {
                // The failure of an application explains more than its consequence.
                (cause @ Progress::Failed(_), _) => cause,
                (Progress::Done, moved) | (_, moved @ Progress::Failed(_)) => moved,
                (progress, _) => progress,
            }
        })
        .map(drop)
    }

    fn request_switchover(&self, module: &str, from: &str, confirmed: bool) -> Progress {
        let module = module.to_owned();
        let Err(failure) = self
            .operation
            .send_step(from, NodeStep::Swap { module, confirmed })
        else {
            return Progress::Done;
        };
        // Unreplicated data does not go away by itself.
        let needs_consent = failure.has_code(FailureCode::ConfirmationRequired);
        match failure.kind == FailureKind::Refused && !needs_consent {
            true => Progress::Settling(failure.without_hint()),
            false => Progress::Failed(failure.without_hint()),
        }
    }
}

/// Stops a mirror on `nodes` with `stop`, in an order in which none takes over from another. Each
/// node is stopped when its result is requested, so the caller decides whether a failure ends it.
pub fn stop_nodes<N, R>(
    nodes: impl IntoIterator<Item = N>,
    find_state: impl Fn(&N) -> Option<State>,
    stop: impl FnMut(N) -> R,
) -> impl Iterator<Item = R> {
    let mut nodes = Vec::from_iter(nodes);
    nodes.sort_by_cached_key(|node| match find_state(node) {
        None => 0,
        Some(State::Second) => 1,
        // A waiting node may have either role.
        Some(State::Stop | State::Wait) => 2,
        Some(State::Alone | State::Prim | State::Up) => 3,
    });
    nodes.into_iter().map(stop)
}

/// Evaluates the goal of a step on `module`. Operations do not follow the logs.
pub fn assess_goal(goal: &mut Goal, reports: &[NodeReport], module: &str) -> Progress {
    let mut status = ModuleStatus {
        name: module.to_owned(),
        ..ModuleStatus::default()
    };
    for (node, report) in select(reports, module) {
        status.kind = report.kind.clone();
        status.nodes.push(ModuleOnNode {
            node: node.to_owned(),
            last_reported: to_module_state(report.clone()),
            reachable: true,
            ..ModuleOnNode::default()
        });
    }
    goal.evaluate_progress(&status, &[], Duration::ZERO)
}

fn to_module_state(report: ModuleReport) -> ModuleState {
    ModuleState {
        state: report.state,
        readiness: match (report.is_ready, report.is_in_transition) {
            (true, _) => Readiness::Ready,
            (false, true) => Readiness::Transient,
            (false, false) => Readiness::NotReady,
        },
        reason: report.reason,
        reason_code: report.reason_code,
        last_failure: report.failure,
        next_attempt: report.next_attempt,
        ..ModuleState::default()
    }
}

/// Lets a step end during a resync.
pub fn accept_resync(progress: Progress) -> Progress {
    match progress {
        Progress::Resyncing(_) => Progress::Done,
        other => other,
    }
}

/// Returns the state of `module` on each node that has it.
pub fn select<'a>(reports: &'a [NodeReport], module: &str) -> BTreeMap<&'a str, &'a ModuleReport> {
    let select = |report: &'a NodeReport| Some((&*report.node, report.modules.get(module)?));
    reports.iter().filter_map(select).collect()
}
