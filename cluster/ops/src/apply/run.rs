//! Performs the steps of a plan, and waits for their effects.

use super::outcome::Expectation;
use super::plan::{Plan, Step, Survey};
use crate::goal::Goal;
use crate::steps::{STABLE_TIME, Steps, Switchover, accept_resync, assess_goal, select};
use crate::wait::Progress;
use cluster_api::apply::{NodePreview, Target};
use cluster_api::step::{ModuleReport, NodeReport, NodeStep};
use cluster_config::ModuleKind;
use cluster_core::failover::State;
use cluster_core::replica::LeaseHolder;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::json;
use std::time::Duration;

/// The time after which a mirror's second node starts, if the first has not become primary alone.
const HEAD_START: Duration = Duration::from_secs(3);

impl Steps<'_> {
    /// Waits for a local daemon that is restarting.
    pub(super) fn wait_for_local_daemon(&self) -> Result<(), Failure> {
        let assess = || match self.operation.inspect_local_node() {
            Ok(_) => Ok(Progress::Done),
            Err(failure) => Ok(Progress::Settling(failure.without_hint())),
        };
        self.operation.default_wait().poll(assess).map(drop)
    }

    /// Makes the following waits query the nodes that have responded to `survey`.
    pub(super) fn watch_nodes(&mut self, survey: &Survey) {
        self.watched = survey
            .reports
            .iter()
            .map(|report| report.node.clone())
            .collect();
    }

    /// Performs all steps of `plan`. The nodes must be locked.
    pub(super) fn perform(
        &mut self,
        survey: &Survey,
        plan: &Plan,
        target: &Target,
        expected: &Expectation,
    ) -> Result<(), Failure> {
        self.watch_nodes(survey);
        self.create_missing_parents(survey)?;

        let operation = self.operation;
        let has_changes = plan.has_changes() || operation.is_resumed();
        let mut is_committed = false;
        for step in &plan.steps {
            // After a commit, the secondary cannot replicate until it has loaded the same files.
            if !is_committed || !matches!(step, Step::Install { .. } | Step::Reload { .. }) {
                operation.check_interruption()?;
                is_committed = matches!(step, Step::Commit { .. });
            }
            if has_changes {
                operation.begin_step(step.to_string(), json!(step));
            }
            match step {
                Step::PinLeases => self.pin_leases(&plan.nodes)?,
                Step::UnpinLeases => operation.lock(&plan.nodes, false)?,
                Step::Install { nodes } => self.install(nodes, target)?,
                Step::Commit { module, node } => self.commit_storage(module, node, expected)?,
                Step::Reload { nodes } => drop(operation.send_to_each(nodes, &NodeStep::Reload)?),
                Step::RestartDaemons { nodes } => self.restart_daemons(nodes, expected)?,
                Step::Stop {
                    module,
                    nodes,
                    is_everywhere,
                } => self.stop_module(module, nodes, *is_everywhere)?,
                Step::Start { module, nodes } => self.start_module(module, nodes, expected)?,
                Step::Swap { module, from, .. } => {
                    // A node that leaves during its resync would keep an unusable copy.
                    let is_move = |step: &Step| {
                        matches!(
                            step,
                            Step::ConfirmAlone { module: other, .. } if other == module
                        )
                    };
                    let needs_sync = plan.steps.iter().any(is_move);
                    let switchover = Switchover {
                        module,
                        from,
                        needs_sync,
                        is_confirmed: false,
                    };
                    self.switch_over(&switchover, |reports| expected.assess(reports))?
                }
                Step::ConfirmAlone { module, node } => self.confirm_alone(module, node)?,
                Step::Confirm if has_changes => self.confirm(survey, plan, target, expected)?,
                Step::Confirm => {}
            }
        }
        Ok(())
    }

    fn create_missing_parents(&self, survey: &Survey) -> Result<(), Failure> {
        for (node, preview) in &survey.previews {
            let missing = survey.list_missing_parents(preview);
            if !missing.is_empty() {
                self.operation
                    .send_step(node, NodeStep::CreateDirectories { missing })?;
            }
        }
        Ok(())
    }

    fn install(&self, nodes: &[String], target: &Target) -> Result<(), Failure> {
        for node in nodes {
            let step = NodeStep::Install {
                target: target.clone(),
            };
            let notes: Vec<String> = self.operation.request(Some(node), step)?;
            notes
                .iter()
                .for_each(|note| self.operation.warn(format!("{node}: {note}")));
        }
        Ok(())
    }

    fn pin_leases(&self, nodes: &[String]) -> Result<(), Failure> {
        self.operation.lock(nodes, true)?;
        self.wait_for_nodes(Duration::ZERO, |reports| {
            let locked = reports.iter().filter(|report| nodes.contains(&report.node));
            let mut modules = locked.flat_map(|report| &report.modules);
            let unpinned = modules.find(|(_, report)| {
                let holder = report.replica.as_ref().map(|replica| replica.lease_holder);
                report.kind == ModuleKind::Mirror
                    && (!report.is_arbiter_suspended
                        || report.is_primary() && holder == Some(LeaseHolder::Quorum))
            });
            unpinned.map_or(Progress::Done, |(name, _)| {
                Progress::Settling(format!("the primary of {name} lacks the failover lease"))
            })
        })
        .map(drop)
    }

    fn restart_daemons(&self, nodes: &[String], expected: &Expectation) -> Result<(), Failure> {
        let before = self.operation.inspect(nodes)?;
        for node in nodes {
            match self.operation.send_step(node, NodeStep::RestartDaemon) {
                // A daemon may exit before its response is sent. Its epoch shows the result.
                Err(failure) if failure.kind != FailureKind::Unreachable => return Err(failure),
                _ => {}
            }
        }
        self.wait_for_nodes(Duration::ZERO, |reports| {
            let is_old = |now: &&NodeReport| {
                before
                    .iter()
                    .any(|old| (&old.node, old.epoch) == (&now.node, now.epoch))
            };
            match reports.iter().find(is_old) {
                Some(old) => Progress::Settling(format!("{} has not restarted", old.node)),
                None => accept_resync(expected.assess(reports)),
            }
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
            let report = self.operation.send_step(
                node,
                NodeStep::Start {
                    module: module.into(),
                },
            )?;
            let is_mirror = report
                .modules
                .get(module)
                .is_some_and(|report| report.kind == ModuleKind::Mirror);
            // A node that starts while the previous primary is still stopped would take its role.
            if is_mirror && index + 1 < nodes.len() {
                let clock = self.operation.daemon.clock();
                let started_at = clock.now();
                self.wait_for_nodes(Duration::ZERO, |reports| {
                    let is_primary = select(reports, module)
                        .values()
                        .any(|report| report.is_primary());
                    match is_primary || clock.now() - started_at >= HEAD_START {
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

    /// Starts `module` on `node`, and waits for its new generation. That may include copying a
    /// directory into a volume.
    fn commit_storage(
        &self,
        module: &str,
        node: &str,
        expected: &Expectation,
    ) -> Result<(), Failure> {
        let generation = |report: &ModuleReport| report.replica.as_ref()?.current;
        let report = self.operation.send_step(node, NodeStep::Inspect)?;
        let before = report.modules.get(module).and_then(generation);
        self.operation.send_step(
            node,
            NodeStep::Start {
                module: module.into(),
            },
        )?;
        self.wait_for_nodes(Duration::ZERO, |reports| {
            let now = select(reports, module).remove(node).and_then(generation);
            let started = assess_goal(&mut Goal::for_resumption(node), reports, module);
            match (expected.assess(reports), started) {
                _ if now.is_some() && now != before => Progress::Done,
                (failure @ Progress::Failed(_), _) => failure,
                (_, Progress::Done) => Progress::Working(format!("{module} has no new generation")),
                (_, started) => started,
            }
        })?;
        // The secondary then catches up even if this coordinator is lost.
        let history = expected.extend_history(&self.watched, self.operation.id());
        self.operation
            .send_step(node, NodeStep::RecordHistory { history })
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
        let find_pending_change = |node: &String| {
            let step = NodeStep::Preview {
                target: target.clone(),
                checks_node: false,
            };
            match self.operation.request::<NodePreview>(Some(node), step) {
                Ok(preview) => survey.find_pending_change(node, &preview),
                Err(failure) => Some(failure.without_hint()),
            }
        };
        self.wait_for_nodes(Duration::ZERO, |reports| {
            let pending = plan.nodes.iter().find_map(find_pending_change);
            let failure = Some(expected.assess(reports))
                .filter(|progress| matches!(progress, Progress::Failed(_)));
            failure.unwrap_or(pending.map_or(Progress::Done, Progress::Settling))
        })?;
        let progress =
            self.wait_for_nodes(STABLE_TIME, |reports| expected.assess_at_end(reports))?;
        if let Progress::Resyncing(text) = progress {
            let text = format!("{text}, and is not protected until `understudy status` shows OK");
            self.operation.warn(text);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::{Daemon, Operation};
    use cluster_api::Request;
    use cluster_api::operation::{OperationKind, Scope};
    use cluster_api::step::StepRequest;
    use cluster_core::replica::Replica;
    use serde_json::Value;
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

    /// A daemon whose responses come from a function.
    struct FakeDaemon<F>(F);

    impl<F: Fn(StepRequest) -> Result<NodeReport, Failure> + Sync> Daemon for FakeDaemon<F> {
        fn call(&self, request: Request) -> Result<Value, Failure> {
            let Request::Step(request) = request else {
                panic!("expected a step");
            };
            self.0(request).map(|report| json!(report))
        }
    }

    fn create_operation(daemon: &dyn Daemon) -> Operation<'_> {
        Operation::new(
            daemon,
            Scope::for_cluster(OperationKind::Apply),
            "",
            2 * STABLE_TIME,
        )
    }

    /// Regression test: the lost response caused a rollback.
    #[test]
    fn restart_succeeds_without_a_response() {
        let epoch = AtomicU64::new(1);
        let daemon = FakeDaemon(|request: StepRequest| {
            if matches!(request.step, NodeStep::RestartDaemon) {
                epoch.fetch_add(1, SeqCst);
                let reason = "it exited during the request";
                return Err(Failure::new(FailureKind::Unreachable, "send", reason, ""));
            }
            Ok(NodeReport {
                node: "a".into(),
                epoch: epoch.load(SeqCst),
                ..NodeReport::default()
            })
        });
        let nodes = ["a".to_owned()];
        let run = Steps {
            operation: &create_operation(&daemon),
            watched: nodes.to_vec(),
        };
        let result = run.restart_daemons(&nodes, &Expectation::default());
        assert!(result.is_ok(), "{result:?}");
        assert_eq!(epoch.load(SeqCst), 2);
    }

    /// Regression test: if the coordinator was lost after the commit,
    /// the secondary never caught up.
    #[test]
    fn commit_is_recorded_in_the_history_of_the_primary() {
        let (is_started, is_recorded) = (AtomicBool::new(false), AtomicBool::new(false));
        let daemon = FakeDaemon(|request: StepRequest| {
            match request.step {
                NodeStep::Start { .. } => is_started.store(true, SeqCst),
                NodeStep::RecordHistory { .. } => {
                    is_recorded.store(is_started.load(SeqCst), SeqCst)
                }
                _ => {}
            }
            let module = ModuleReport {
                replica: is_started.load(SeqCst).then(|| Replica {
                    current: Some(uuid::Uuid::max()),
                    ..Replica::default()
                }),
                ..ModuleReport::default()
            };
            Ok(NodeReport {
                node: "a".into(),
                modules: [("db".to_owned(), module)].into(),
                ..NodeReport::default()
            })
        });
        let run = Steps {
            operation: &create_operation(&daemon),
            watched: vec!["a".into()],
        };
        run.commit_storage("db", "a", &Expectation::default())
            .unwrap();
        assert!(is_recorded.load(SeqCst));
    }

    /// Regression test: if the worker died between the two requests, the secondary took over.
    #[test]
    fn secondary_is_stopped_before_its_primary() {
        use State::{Alone, Prim, Second, Wait};
        for (a, b, order) in [
            (Prim, Second, ["b", "a"]),
            (Second, Prim, ["a", "b"]),
            (Wait, Second, ["b", "a"]),
            (Alone, Wait, ["b", "a"]),
        ] {
            let stopped = parking_lot::Mutex::new(Vec::new());
            let daemon = FakeDaemon(|request: StepRequest| {
                let (node, mut stopped) = (request.node.unwrap_or_default(), stopped.lock());
                if matches!(request.step, NodeStep::Stop { .. }) {
                    stopped.push(node.clone());
                }
                let state = match node == "a" {
                    _ if stopped.contains(&node) => State::Stop,
                    true => a,
                    false => b,
                };
                let module = ModuleReport {
                    state: state.into(),
                    ..ModuleReport::default()
                };
                Ok(NodeReport {
                    node,
                    modules: [("db".to_owned(), module)].into(),
                    ..NodeReport::default()
                })
            });
            let run = Steps {
                operation: &create_operation(&daemon),
                watched: vec!["a".into(), "b".into()],
            };
            run.stop_module("db", &run.watched, true).unwrap();
            assert_eq!(*stopped.lock(), order);
        }
    }

    /// Regression test: a secondary that was still joining left with an inconsistent copy.
    #[test]
    fn leaving_node_must_be_in_sync_after_the_switchover() {
        let daemon = FakeDaemon(|request: StepRequest| {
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
        let run = Steps {
            operation: &create_operation(&daemon),
            watched: vec!["a".into(), "b".into()],
        };
        let switchover = Switchover {
            module: "db",
            from: "a",
            needs_sync: true,
            is_confirmed: false,
        };
        let result = run.switch_over(&switchover, |_| Progress::Done);
        assert_eq!(
            result.unwrap_err().reason,
            "timed out: a is not in sync yet"
        );
    }
}
