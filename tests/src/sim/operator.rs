//! The recovery phase of a simulation run. It repairs all faults, acts as the operator, and checks
//! that the cluster becomes ready.

use super::host::AppState;
use super::ledger::Rule;
use super::log::node_name;
use super::queue::{Ms, SimEvent};
use super::world::World;
use cluster_core::controller::Input;
use cluster_core::failover::{Command, Event, Phase, ReasonCode};

/// The time after the last repair within which the cluster must be ready.
pub(super) const RECOVERY_TIMEOUT: Ms = 12_000;
/// The same limit if a node has used up its restarts. No operator resets it, so the cluster must
/// recover after its own backoff.
const RETRY_RECOVERY_TIMEOUT: Ms = 60_000;
/// The interval between readiness checks.
const POLL_INTERVAL: Ms = 100;
/// The reason codes that require an operator.
const OPERATOR_REASONS: [ReasonCode; 5] = [
    ReasonCode::Split,
    ReasonCode::Unusable,
    ReasonCode::Unrelated,
    ReasonCode::FirstStart,
    ReasonCode::SplitServing,
];

impl World {
    /// Repairs all links, machines and processes.
    pub(super) fn repair_all_faults(&mut self) {
        self.log.info(self.now, "repair", || {
            "all links, machines and processes are restored".into()
        });
        self.net.clear_all_faults();
        self.quorum_host.up = true;
        self.quorum_host.read_only_until = 0;
        self.finish_arbiter_change();
        self.last_fault_at = self.now;
        for node in 0..2 {
            self.restore_disk(node);
            let now = self.now;
            let host = &mut self.hosts[node];
            host.crash_point = None;
            host.failing_step = None;
            host.app.hangs = false;
            host.client_network_failed_until = 0;
            host.clock.set_rate(now, 1000, 0);
            host.disk.started = true;
            let (up, boot) = (host.up, host.boot);
            if !up {
                self.queue.push(
                    self.now + 1 + self.rng.random_below(300),
                    SimEvent::Boot { node },
                );
            } else if self.hosts[node].daemon.is_none() {
                self.queue
                    .push(self.now + 1, SimEvent::DaemonStart { node, boot });
            }
        }
    }

    /// Runs until all pauses have ended.
    pub(super) fn run_until_pauses_end(&mut self) {
        let paused = self
            .hosts
            .iter()
            .flat_map(|host| host.paused_until)
            .chain([self.quorum_host.paused_until])
            .max()
            .unwrap_or(0);
        self.run_until(self.now.max(paused));
        self.last_fault_at = self.now;
    }

    pub(super) fn controller_phase(&self, node: usize) -> Option<Phase> {
        self.hosts[node]
            .daemon
            .as_ref()
            .map(|daemon| daemon.controller.failover_state_machine().phase())
    }

    fn has_exhausted_restarts(&self, node: usize) -> bool {
        self.hosts[node]
            .daemon
            .as_ref()
            .is_some_and(|daemon| daemon.controller.inputs().has_exhausted_restarts())
    }

    /// Issues the routine operator commands, none of which accepts a data loss.
    pub(super) fn issue_non_destructive_recovery_commands(&mut self) {
        self.begin_restore(true);
        for node in 0..2 {
            if self.hosts[node].daemon.is_none() {
                continue;
            }
            self.run_controller(node, Input::Event(Event::ChecksPassed));
            if self.hosts[node].disk.hold.maintenance {
                self.switch_maintenance(node, false);
            }
            if !self.hosts[node].disk.failover {
                self.issue_command(node, Command::Failover(true));
            }
            if self.controller_phase(node) == Some(Phase::Stopped) {
                self.issue_command(node, Command::Start);
            }
        }
    }

    /// Returns true if one node is serving, the other is in sync, and the failover lease is where
    /// it belongs.
    pub(super) fn is_serving_and_in_sync(&mut self) -> bool {
        (0..2).any(|node| {
            let is_primary = self.controller_phase(node) == Some(Phase::Prim)
                && self.hosts[node].app.state == AppState::Running;
            let is_secondary = self.controller_phase(1 - node) == Some(Phase::Second);
            let synced = self.hosts[1 - node]
                .engine
                .as_ref()
                .is_some_and(|engine| engine.is_secondary() && engine.is_in_sync());
            let accepts = self.hosts[node]
                .engine
                .as_ref()
                .is_some_and(|engine| engine.accepts && !engine.fails_requests);
            let daemon = self.hosts[node].daemon.as_ref();
            let is_lease_settled =
                daemon.is_some_and(|daemon| daemon.controller.failover_lease_state().is_settled());
            is_primary
                && self.hosts[node].addresses
                && !self.hosts[1 - node].addresses
                && !self.hosts[1 - node].disk.hold.is_active()
                && is_secondary
                && synced
                && accepts
                && is_lease_settled
                && self
                    .primary(node)
                    .is_some_and(|primary| primary.is_in_sync())
        })
    }

    /// Runs until the cluster is ready and returns the time that it took. Returns `None` on a
    /// timeout or a violation. A need for `--accept` is a violation unless `allow_operator` is
    /// true.
    pub(super) fn run_until_recovered(&mut self, allow_operator: bool) -> Option<Ms> {
        let started = self.now;
        let mut stuck_polls = 0;
        let mut timeout = RECOVERY_TIMEOUT;
        while self.failure.is_none() && self.now < started + timeout {
            if (0..2).any(|node| self.has_exhausted_restarts(node)) {
                timeout = RETRY_RECOVERY_TIMEOUT;
            }
            if (self.now - started).is_multiple_of(5 * POLL_INTERVAL) {
                self.issue_non_destructive_recovery_commands();
            }
            self.run_until(self.now + POLL_INTERVAL);
            // The operator starts only a module that has stopped, so an unfinished stop times out.
            let is_stopping = self.hosts.iter().any(|host| host.app.must_stay_stopped);
            if !is_stopping && self.is_serving_and_in_sync() {
                self.check_final_state();
                return Some(self.now - started);
            }
            if let Some(node) = self.node_needing_operator() {
                stuck_polls += 1;
                if stuck_polls > 20 {
                    if !allow_operator && !self.has_inherited_split_brain() {
                        let state = self.describe_state();
                        self.record_failure(
                            Rule::NeedlessOperator,
                            format!("the cluster waits for an operator unnecessarily: {state}"),
                        );
                        return None;
                    }
                    self.force_promote_best_node(node);
                    stuck_polls = 0;
                }
            } else {
                stuck_polls = 0;
            }
        }
        if self.failure.is_none() {
            let state = self.describe_state();
            self.record_failure(
                Rule::NotReady,
                format!("not ready {timeout} ms after the last repair: {state}"),
            );
        }
        None
    }

    fn node_needing_operator(&self) -> Option<usize> {
        let stuck = |node: usize| {
            let machine = self.hosts[node]
                .daemon
                .as_ref()
                .map(|daemon| daemon.controller.failover_state_machine());
            machine.is_some_and(|machine| {
                matches!(machine.phase(), Phase::Waiting | Phase::Alone)
                    && OPERATOR_REASONS.contains(&machine.reason_and_code().1)
            })
        };
        (0..2).find(|&node| stuck(node))
    }

    /// Promotes the node with the best data, with the `--accept` override that it requires.
    fn force_promote_best_node(&mut self, stuck: usize) {
        let data_score = |node: usize| {
            (self.hosts[node].disk.data.applied & self.ledger.acked_writes_that_must_survive())
                .count_ones()
        };
        let serving = (0..2).find(|&node| {
            self.controller_phase(node)
                .is_some_and(|phase| phase.is_primary())
        });
        let torn = |node: usize| self.ledger.torn[node];
        let node = match serving {
            Some(node) => node,
            None if torn(stuck) != torn(1 - stuck) => {
                if torn(stuck) {
                    1 - stuck
                } else {
                    stuck
                }
            }
            None if data_score(1 - stuck) > data_score(stuck) => 1 - stuck,
            None => stuck,
        };
        let Some(daemon) = &self.hosts[node].daemon else {
            return;
        };
        let accept = daemon
            .controller
            .inputs()
            .accept_flag_required_for_promotion();
        self.issue_command(node, Command::Promote(accept));
    }

    fn check_final_state(&mut self) {
        let data = self.data_of_both_nodes();
        for (node, data) in data.iter().enumerate() {
            let missing = self.ledger.acked_writes_that_must_survive() & !data.applied;
            if missing != 0 {
                self.report_violation(node, Some((Rule::Lost, missing)));
            }
        }
        let [first, second] = [&self.hosts[0].disk.replica, &self.hosts[1].disk.replica];
        if first.current != second.current {
            self.record_failure(Rule::NotEqual, "in sync in different generations".into());
        }
    }

    pub(super) fn describe_state(&self) -> String {
        let describe_node = |node: usize| match &self.hosts[node].daemon {
            None => format!("{}: no daemon", node_name(node)),
            Some(daemon) => {
                let (reason, code) = daemon.controller.failover_state_machine().reason_and_code();
                let (relation, data) = self.history_relation_and_data_state(node);
                format!(
                    "{}: {:?}, {reason} ({code}), {relation:?}, {data:?}",
                    node_name(node),
                    daemon.controller.failover_state_machine().phase()
                )
            }
        };
        format!("{}; {}", describe_node(0), describe_node(1))
    }
}
