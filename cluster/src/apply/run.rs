//! Performs the steps of a plan, and waits for their effects.

use super::outcome::{Expectation, Progress, select};
use super::plan::{Plan, Step, Survey};
use crate::api::apply::{ApplyRequest, NodePreview, NodeReport, NodeStep, Target};
use cluster_config::ModuleKind;
use cluster_core::failover::State;
use cluster_core::replica::LeaseHolder;
use fsrepl::engine::control::decode_response;
use fsrepl_types::report::{Failure, FailureKind};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The operation in the errors of a run.
pub const OPERATION: &str = "cannot apply the configuration";

/// The interval between queries of the nodes. Each query renews their locks.
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// The limit of a wait for the nodes, as opposed to a wait for an application.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which a module that waits for an operator counts as failed.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(4);
/// The time after which a run leaves a resync to continue in the background.
const RESYNC_WAIT: Duration = Duration::from_secs(10);
/// The time for which a result must last, so that an application that exits at once is noticed.
const STABLE_TIME: Duration = Duration::from_secs(1);
/// The time after which a mirror's second node starts, if the first has not become primary alone.
const HEAD_START: Duration = Duration::from_secs(3);

/// The connection of a run to the local daemon and to the operator.
pub trait Transport {
    /// Sends a request to the local daemon.
    fn send(&self, request: ApplyRequest) -> Result<Value, Failure>;
    /// Shows the progress.
    fn report(&self, event: Event<'_>);
    /// Returns true if the operator has asked to cancel the run.
    fn is_cancelled(&self) -> bool;
}

/// The progress of a run.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// A step begins.
    Step(&'a Step),
    /// Something needs attention, although the run succeeds.
    Warning(&'a str),
    /// A step has failed, and the rollback begins.
    RollingBack(&'a Failure),
}

pub struct Run<'a> {
    transport: &'a dyn Transport,
    id: Uuid,
    timeout: Duration,
    is_cancellable: bool,
    /// The nodes that each wait queries.
    watched: Vec<String>,
}

impl<'a> Run<'a> {
    pub fn new(transport: &'a dyn Transport, timeout: Duration) -> Run<'a> {
        Run {
            transport,
            id: Uuid::new_v4(),
            timeout,
            is_cancellable: true,
            watched: Vec::new(),
        }
    }

    pub fn id(&self) -> Uuid {
        self.id
    }

    pub fn report(&self, event: Event<'_>) {
        self.transport.report(event);
    }

    pub fn ignore_cancellation(&mut self) {
        self.is_cancellable = false;
    }

    /// Sends a step to `node`, by default the local one.
    pub fn request<A: DeserializeOwned>(
        &self,
        node: Option<&str>,
        step: NodeStep,
    ) -> Result<A, Failure> {
        let response = self.transport.send(ApplyRequest {
            node: node.map(str::to_owned),
            id: self.id,
            step,
            files: Vec::new(),
        })?;
        decode_response(node.unwrap_or("the daemon"), response)
    }

    pub fn send_step(&self, node: &str, step: NodeStep) -> Result<NodeReport, Failure> {
        self.request(Some(node), step)
    }

    pub fn inspect_local_node(&self) -> Result<NodeReport, Failure> {
        self.request(None, NodeStep::Inspect)
    }

    /// Waits for a local daemon that is restarting.
    pub fn wait_for_local_daemon(&self) -> Result<(), Failure> {
        self.poll(Duration::ZERO, || match self.inspect_local_node() {
            Ok(_) => Progress::Done,
            Err(failure) => Progress::Settling(failure.without_hint()),
        })
        .map(drop)
    }

    /// Makes the following waits query the nodes that have responded to `survey`.
    pub fn watch_nodes(&mut self, survey: &Survey) {
        self.watched = survey.reports.iter().map(|one| one.node.clone()).collect();
    }

    /// Performs all steps of `plan`. The nodes must be locked.
    pub fn perform(
        &mut self,
        survey: &Survey,
        plan: &Plan,
        target: &Target,
        expected: &Expectation,
    ) -> Result<(), Failure> {
        self.watch_nodes(survey);
        for step in &plan.steps {
            self.check_cancellation()?;
            if plan.has_changes() {
                self.report(Event::Step(step));
            }
            match step {
                Step::PinLeases => self.pin_leases(&plan.nodes)?,
                Step::UnpinLeases => {
                    self.send_to_each(&plan.nodes, &NodeStep::Lock { pins_lease: false })?;
                }
                Step::Install => {
                    let target = target.clone();
                    self.send_to_each(&plan.nodes, &NodeStep::Install { target })?;
                }
                Step::Reload { nodes } => drop(self.send_to_each(nodes, &NodeStep::Reload)?),
                Step::RestartDaemons { nodes } => self.restart_daemons(nodes, expected)?,
                Step::Stop {
                    module,
                    nodes,
                    is_everywhere,
                } => self.stop_module(module, nodes, *is_everywhere)?,
                Step::Start { module, nodes } => self.start_module(module, nodes, expected)?,
                Step::Swap { module, from, to } => {
                    let is_move = |step: &Step| matches!(step, Step::ConfirmAlone { module: other, .. } if other == module);
                    self.swap(module, (from, to), plan.steps.iter().any(is_move), expected)?
                }
                Step::ConfirmAlone { module, node } => self.confirm_alone(module, node)?,
                Step::Confirm => self.confirm(survey, plan, target, expected)?,
            }
        }
        Ok(())
    }

    fn send_to_each(&self, nodes: &[String], step: &NodeStep) -> Result<Vec<NodeReport>, Failure> {
        (nodes.iter().map(|node| self.send_step(node, step.clone()))).collect()
    }

    fn pin_leases(&self, nodes: &[String]) -> Result<(), Failure> {
        self.send_to_each(nodes, &NodeStep::Lock { pins_lease: true })?;
        self.wait_for_nodes(Duration::ZERO, |reports| {
            let locked = reports.iter().filter(|report| nodes.contains(&report.node));
            let mut modules = locked.flat_map(|report| &report.modules);
            let unpinned = modules.find(|(_, one)| {
                let holder = one.replica.as_ref().map(|replica| replica.lease_holder);
                one.kind == ModuleKind::Mirror
                    && (!one.is_arbiter_suspended
                        || one.is_primary() && holder == Some(LeaseHolder::Quorum))
            });
            unpinned.map_or(Progress::Done, |(name, _)| {
                Progress::Settling(format!("the primary of {name} lacks the failover lease"))
            })
        })
        .map(drop)
    }

    fn restart_daemons(&self, nodes: &[String], expected: &Expectation) -> Result<(), Failure> {
        let before = self.send_to_each(nodes, &NodeStep::Inspect)?;
        for node in nodes {
            match self.send_step(node, NodeStep::RestartDaemon) {
                // A daemon may exit before its response is sent. Its epoch shows the result.
                Err(failure) if failure.kind != FailureKind::Unreachable => return Err(failure),
                _ => {}
            }
        }
        self.wait_for_nodes(Duration::ZERO, |reports| {
            let is_old = |now: &&NodeReport| {
                (before.iter()).any(|old| (&old.node, old.epoch) == (&now.node, now.epoch))
            };
            match reports.iter().find(is_old) {
                Some(old) => Progress::Settling(format!("{} has not restarted", old.node)),
                None => accept_resync(expected.assess(reports)),
            }
        })
        .map(drop)
    }

    /// Stops `module` on `nodes`, and waits. With `is_everywhere`, no node takes over.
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
        self.send_to_each(nodes, &step)?;
        self.wait_for_nodes(Duration::ZERO, |reports| {
            let mut states = select(reports, module).into_iter();
            let running = states
                .find(|(node, one)| nodes.contains(&(*node).into()) && one.state != State::Stop);
            running.map_or(Progress::Done, |(node, one)| {
                Progress::Working(format!(
                    "{module} has not stopped on {node}: {}",
                    one.reason
                ))
            })
        })
        .map(drop)
    }

    fn start_module(
        &self,
        module: &str,
        nodes: &[String],
        expected: &Expectation,
    ) -> Result<(), Failure> {
        for (index, node) in nodes.iter().enumerate() {
            let report = self.send_step(
                node,
                NodeStep::Start {
                    module: module.into(),
                },
            )?;
            let is_mirror =
                (report.modules.get(module)).is_some_and(|one| one.kind == ModuleKind::Mirror);
            // A node that starts while the previous primary is still stopped would take its role.
            if is_mirror && index + 1 < nodes.len() {
                let started_at = Instant::now();
                self.wait_for_nodes(Duration::ZERO, |reports| {
                    let is_primary = select(reports, module).values().any(|one| one.is_primary());
                    match is_primary || started_at.elapsed() >= HEAD_START {
                        true => Progress::Done,
                        false => Progress::Settling(format!("{module} has no primary")),
                    }
                })?;
            }
        }
        self.wait_for_nodes(STABLE_TIME, |reports| {
            accept_resync(expected.assess(reports))
        })
        .map(drop)
    }

    /// Switches over. `is_leaving` is true if the module is then removed from the node `from`.
    fn swap(
        &self,
        module: &str,
        (from, to): (&str, &str),
        is_leaving: bool,
        expected: &Expectation,
    ) -> Result<(), Failure> {
        // The secondary has just restarted, and the primary refuses until it is ready.
        self.wait_for_nodes(Duration::ZERO, |reports| match expected.assess(reports) {
            Progress::Done => match self.send_step(
                from,
                NodeStep::Swap {
                    module: module.into(),
                },
            ) {
                Ok(_) => Progress::Done,
                Err(failure) if failure.kind == FailureKind::Refused => {
                    Progress::Settling(failure.without_hint())
                }
                Err(failure) => Progress::Failed(failure.without_hint()),
            },
            Progress::Resyncing(text) => Progress::Working(text),
            other => other,
        })?;
        self.wait_for_nodes(STABLE_TIME, |reports| {
            let has_moved = (select(reports, module).get(to)).is_some_and(|one| one.is_primary());
            // A node that leaves during its resync would keep an unusable copy.
            let leaves_too_early = is_leaving
                && (select(reports, module).get(from)).is_some_and(|one| !one.is_standing_by());
            match accept_resync(expected.assess(reports)) {
                Progress::Done if !has_moved => {
                    Progress::Settling(format!("{module} has not moved to {to}"))
                }
                Progress::Done if leaves_too_early => {
                    Progress::Working(format!("{from} is not in sync yet"))
                }
                progress => progress,
            }
        })
        .map(drop)
    }

    fn confirm_alone(&self, module: &str, node: &str) -> Result<(), Failure> {
        self.wait_for_nodes(Duration::ZERO, |reports| {
            match select(reports, module).get(node) {
                Some(report) if report.state == State::Alone => Progress::Done,
                _ => Progress::Settling(format!("{module} does not run alone on {node}")),
            }
        })
        .map(drop)
    }

    fn confirm(
        &self,
        survey: &Survey,
        plan: &Plan,
        target: &Target,
        expected: &Expectation,
    ) -> Result<(), Failure> {
        if !plan.has_changes() {
            return Ok(());
        }
        let find_pending_change = |node: &String| {
            let step = NodeStep::Preview {
                target: target.clone(),
                checks_node: false,
            };
            match self.request::<NodePreview>(Some(node), step) {
                Ok(preview) => survey.find_pending_change(node, &preview),
                Err(failure) => Some(failure.without_hint()),
            }
        };
        self.wait_for_nodes(Duration::ZERO, |reports| {
            let pending = plan.nodes.iter().find_map(find_pending_change);
            let failure =
                Some(expected.assess(reports)).filter(|one| matches!(one, Progress::Failed(_)));
            failure.unwrap_or(pending.map_or(Progress::Done, Progress::Settling))
        })?;
        let progress =
            self.wait_for_nodes(STABLE_TIME, |reports| expected.assess_at_end(reports))?;
        if let Progress::Resyncing(text) = progress {
            let text = format!("{text}, and is not protected until `understudy status` shows OK");
            self.report(Event::Warning(&text));
        }
        Ok(())
    }

    /// Like [`Run::poll`], with the current reports of all watched nodes.
    fn wait_for_nodes(
        &self,
        stable_time: Duration,
        mut assess: impl FnMut(&[NodeReport]) -> Progress,
    ) -> Result<Progress, Failure> {
        self.poll(stable_time, || {
            // Query every node even if one fails, because that renews its lock.
            let inspect = |node: &String| self.send_step(node, NodeStep::Inspect);
            let responses: Vec<_> = self.watched.iter().map(inspect).collect();
            match responses.into_iter().collect::<Result<Vec<_>, _>>() {
                Ok(reports) => assess(&reports),
                Err(failure) => Progress::Settling(failure.without_hint()),
            }
        })
    }

    /// Waits until `assess` has returned `Done` for `stable_time`, or `Resyncing` for long enough.
    fn poll(
        &self,
        stable_time: Duration,
        mut assess: impl FnMut() -> Progress,
    ) -> Result<Progress, Failure> {
        let (started_at, mut previous) = (Instant::now(), None);
        let mut unchanged_since = started_at;
        loop {
            self.check_cancellation()?;
            let progress = assess();
            let kind = Some(std::mem::discriminant(&progress));
            if std::mem::replace(&mut previous, kind) != kind {
                unchanged_since = Instant::now();
            }
            let (age, is_late) = (
                unchanged_since.elapsed(),
                started_at.elapsed() >= self.timeout,
            );
            let reason = match &progress {
                Progress::Done if age >= stable_time => return Ok(progress),
                Progress::Resyncing(_) if age >= RESYNC_WAIT || is_late => return Ok(progress),
                Progress::Failed(text) => Some(text.clone()),
                Progress::Blocked(text) if age >= BLOCKED_TIMEOUT || is_late => Some(text.clone()),
                Progress::Settling(text) if age >= SETTLE_TIMEOUT || is_late => {
                    Some(format!("timed out: {text}"))
                }
                Progress::Working(text) if is_late => Some(format!("timed out: {text}")),
                _ => None,
            };
            if let Some(reason) = reason {
                return Err(Failure::new(FailureKind::Failed, OPERATION, reason, ""));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn check_cancellation(&self) -> Result<(), Failure> {
        match self.is_cancellable && self.transport.is_cancelled() {
            true => Err(Failure::new(
                FailureKind::Failed,
                OPERATION,
                "the command was cancelled",
                "",
            )),
            false => Ok(()),
        }
    }
}

/// Lets a step end during a resync. Only a switchover and the last step wait for it.
fn accept_resync(progress: Progress) -> Progress {
    match progress {
        Progress::Resyncing(_) => Progress::Done,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::apply::ModuleReport;
    use serde_json::json;
    use std::cell::Cell;

    /// A daemon whose responses come from a function.
    struct FakeDaemon<F>(F);

    impl<F: Fn(ApplyRequest) -> Result<NodeReport, Failure>> Transport for FakeDaemon<F> {
        fn send(&self, request: ApplyRequest) -> Result<Value, Failure> {
            self.0(request).map(|report| json!(report))
        }

        fn report(&self, _: Event<'_>) {}

        fn is_cancelled(&self) -> bool {
            false
        }
    }

    /// Regression test: the lost response caused a rollback.
    #[test]
    fn restart_succeeds_without_a_response() {
        let epoch = Cell::new(1);
        let daemon = FakeDaemon(|request: ApplyRequest| {
            if matches!(request.step, NodeStep::RestartDaemon) {
                epoch.set(epoch.get() + 1);
                let reason = "it exited during the request";
                return Err(Failure::new(FailureKind::Unreachable, "send", reason, ""));
            }
            Ok(NodeReport {
                node: "a".into(),
                epoch: epoch.get(),
                ..NodeReport::default()
            })
        });
        let nodes = ["a".to_owned()];
        let mut run = Run::new(&daemon, SETTLE_TIMEOUT);
        run.watched = nodes.to_vec();
        let result = run.restart_daemons(&nodes, &Expectation::default());
        assert!(result.is_ok(), "{result:?}");
        assert_eq!(epoch.get(), 2);
    }

    /// Regression test: a secondary that was still joining left with an inconsistent copy.
    #[test]
    fn leaving_node_must_be_in_sync_after_the_switchover() {
        let daemon = FakeDaemon(|request: ApplyRequest| {
            let node = request.node.unwrap_or_default();
            let state = if node == "a" {
                State::Second
            } else {
                State::Alone
            };
            let module = ModuleReport {
                state: state.into(),
                is_ready: node == "b",
                ..ModuleReport::default()
            };
            Ok(NodeReport {
                node,
                modules: [("db".to_owned(), module)].into(),
                ..NodeReport::default()
            })
        });
        let mut run = Run::new(&daemon, 2 * STABLE_TIME);
        run.watched = vec!["a".into(), "b".into()];
        let result = run.swap("db", ("a", "b"), true, &Expectation::default());
        assert_eq!(
            result.unwrap_err().reason,
            "timed out: a is not in sync yet"
        );
    }
}
