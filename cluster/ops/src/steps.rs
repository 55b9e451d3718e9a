//! The steps that several operations share. Each ends when its effect is visible.

use crate::operation::Operation;
use crate::wait::{Progress, Wait};
use cluster_api::codes::FailureCode;
use cluster_api::step::{ModuleReport, NodeReport, NodeStep};
use cluster_core::failover::State;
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

/// The move of a mirror's primary role.
pub struct Switchover<'a> {
    pub module: &'a str,
    pub from: &'a str,
    pub to: &'a str,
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
        self.operation.send_to_each(nodes, &step)?;
        self.wait_until_stopped(|report, name| name == module && nodes.contains(&report.node))
    }

    /// Waits until the modules for which `is_stopping` is true have stopped.
    pub fn wait_until_stopped(
        &self,
        is_stopping: impl Fn(&NodeReport, &str) -> bool,
    ) -> Result<(), Failure> {
        let find_running = |report: &NodeReport| {
            let mut modules = report.modules.iter();
            let (name, module) = modules
                .find(|(name, module)| module.state != State::Stop && is_stopping(report, name))?;
            Some(format!(
                "{name} has not stopped on {}: {}",
                report.node, module.reason
            ))
        };
        let assess = |reports: &[NodeReport]| {
            reports
                .iter()
                .find_map(find_running)
                .map_or(Progress::Done, Progress::Working)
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
            to,
            needs_sync,
            is_confirmed,
        } = *switchover;
        // The secondary may just have restarted, and the primary refuses until it is ready.
        self.wait_for_nodes(Duration::ZERO, |reports| match assess(reports) {
            Progress::Done => self.request_switchover(module, from, is_confirmed),
            Progress::Resyncing(text) => Progress::Working(text),
            other => other,
        })?;
        let mut was_moved = false;
        self.wait_for_nodes(STABLE_TIME, |reports| {
            let states = select(reports, module);
            let is = |node, test: fn(&ModuleReport) -> bool| {
                states.get(node).is_some_and(|report| test(report))
            };
            let is_moved = is(to, ModuleReport::is_primary);
            let is_in_sync = is(from, ModuleReport::is_standing_by)
                && is(to, |report| report.state == State::Prim);
            was_moved |= is_moved;
            match accept_resync(assess(reports)) {
                Progress::Done if !is_moved && was_moved && is(from, ModuleReport::is_primary) => {
                    Progress::Failed(format!(
                        "{module} returned to the previous primary, because of `failback` or \
                         because the application failed"
                    ))
                }
                Progress::Done if !is_moved => {
                    Progress::Settling(format!("{module} has not moved to {to}"))
                }
                Progress::Done if needs_sync && !is_in_sync => {
                    Progress::Working(format!("{from} is not in sync yet"))
                }
                progress => progress,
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
