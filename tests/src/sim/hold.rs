//! The maintenance of the module, the coordinator of a restore, and their checker.
//!
//! A restore writes two flushed operations, which stand for its first and its last rename. The
//! checker looks only at which of them a disk has.

use super::host::{AppState, MAX_OPS, Ops};
use super::ledger::Rule;
use super::log::node_name;
use super::world::World;
use cluster_core::controller::Input;
use cluster_core::failover::{Event, Phase};
use cluster_core::hold::{Hold, RestoreParticipant, RestoreState};

/// The number of operations that a new restore leaves for itself and for its resumptions.
const RESERVED_OPS: u32 = 30;

/// The next step of a restore.
#[derive(Clone, Copy, Debug)]
enum Step {
    Prepare,
    Commit,
    FirstRename,
    /// Each waits until the given rename has been acknowledged.
    LastRename(u32),
    Finish(u32),
}

/// A running restore. It ends unfinished with the engine of its node.
#[derive(Clone, Copy, Debug)]
struct Coordinator {
    node: usize,
    engine_run: u32,
    step: Step,
}

/// The restores of one simulation run.
#[derive(Clone, Debug, Default)]
pub(super) struct Restores {
    running: Option<Coordinator>,
    first_renames: Ops,
    last_renames: Ops,
}

impl World {
    fn is_established_primary(&self, node: usize) -> bool {
        matches!(
            self.controller_phase(node),
            Some(Phase::Alone | Phase::Prim)
        )
    }

    fn is_daemon_reachable(&self, from: usize, to: usize) -> bool {
        let host = &self.hosts[to];
        host.daemon.is_some()
            && host.paused_until[0] <= self.now
            && (from == to || self.net.is_connected())
    }

    fn store_hold(&mut self, node: usize, hold: Hold) {
        if std::mem::replace(&mut self.hosts[node].disk.hold, hold) != hold {
            self.log
                .info(self.now, node_name(node), || format!("records {hold:?}"));
            self.apply_hold(node);
            self.advertise_state(node);
        }
    }

    /// Passes a change of the stored hold to the controller.
    pub(super) fn apply_hold(&mut self, node: usize) {
        let (host, is_active) = (&self.hosts[node], self.hosts[node].disk.hold.is_active());
        let view = host
            .daemon
            .as_ref()
            .map(|daemon| daemon.controller.inputs());
        if view.is_none_or(|view| view.is_in_maintenance == is_active) {
            return;
        }
        let is_missing =
            !is_active && host.app.state == AppState::Down && self.is_established_primary(node);
        self.run_controller(node, Input::Event(Event::Maintenance(is_active)));
        if is_missing {
            self.run_controller(node, Input::Event(Event::AppMissing));
        }
    }

    pub(super) fn follow_hold_of_peer(&mut self, node: usize) {
        let host = &self.hosts[node];
        let Some((daemon, (state, hold))) = host
            .daemon
            .as_ref()
            .and_then(|daemon| Some((daemon, daemon.peer_hold?)))
        else {
            return;
        };
        let own = if self.defects.adopts_hold_early
            && self.controller_phase(node) == Some(Phase::Joining)
        {
            Hold::default()
        } else {
            host.disk.hold
        };
        let adopted = own.follow_peer(daemon.controller.inputs(), state, hold);
        if !self.defects.never_adopts_hold || !adopted.is_active() {
            self.store_hold(node, adopted);
        }
    }

    /// Runs `maintenance on` or `off` on `from`.
    pub(super) fn switch_maintenance(&mut self, from: usize, is_on: bool) {
        // The lock of a restore refuses the command.
        if self.restores.running.is_some() || !self.is_daemon_reachable(from, from) {
            return;
        }
        for node in [from, 1 - from] {
            let forced = self.defects.maintenance_ends_restore.then(Hold::default);
            let daemon = self.hosts[node].daemon.as_ref();
            let has_peer_restored = daemon
                .and_then(|daemon| daemon.peer_hold)
                .is_some_and(|(state, hold)| state.is_primary() && !hold.restore.is_in_progress());
            if let Some(hold) = self.hosts[node]
                .disk
                .hold
                .switch_maintenance(is_on, has_peer_restored && forced.is_none())
                .or(forced)
                && self.is_daemon_reachable(from, node)
            {
                self.store_hold(node, hold);
            }
        }
    }

    /// Begins a restore on the primary, if there is one. With `is_resume`, only an unfinished one
    /// is repeated.
    pub(super) fn begin_restore(&mut self, is_resume: bool) {
        let is_wanted = |node: &usize| match is_resume {
            true => self.hosts[*node].disk.hold.restore.is_in_progress(),
            false => self.ops + RESERVED_OPS < MAX_OPS,
        };
        let node = (0..2)
            .filter(is_wanted)
            .find(|&node| self.is_established_primary(node));
        let is_running = |run: Coordinator| {
            self.hosts[run.node].engine.is_some()
                && self.hosts[run.node].engine_run == run.engine_run
        };
        if !self.restores.running.is_some_and(is_running) {
            self.restores.running = node.map(|node| Coordinator {
                node,
                engine_run: self.hosts[node].engine_run,
                step: Step::Prepare,
            });
        }
    }

    /// Takes the next step of the restore on `node`, if it can.
    pub(super) fn advance_restore(&mut self, node: usize) {
        let Some(run) = self.restores.running.filter(|run| run.node == node) else {
            return;
        };
        if self.hosts[node].engine_run != run.engine_run || !self.is_established_primary(node) {
            return self.restores.running = None;
        }
        let is_acknowledged = |op: u32| self.ledger.acknowledged >> op & 1 == 1;
        let step = match run.step {
            Step::Prepare => {
                let state = self.hosts[node].disk.hold.restore;
                self.record_restore(
                    node,
                    if state.may_be_incomplete() {
                        state
                    } else {
                        RestoreState::Preparing
                    },
                );
                let host = &mut self.hosts[node];
                (host.app.state, host.app.run) = (AppState::Down, host.next_run_id());
                Step::Commit
            }
            // The secondary's engine would receive the renames, and its daemon would not know.
            Step::Commit
                if self.controller_phase(node) == Some(Phase::Prim)
                    && !self.is_daemon_reachable(node, 1 - node) =>
            {
                return;
            }
            Step::Commit => {
                self.record_restore(node, RestoreState::Replacing);
                Step::FirstRename
            }
            Step::FirstRename => {
                let Some(op) = self.write_operation(node, true) else {
                    return;
                };
                self.restores.first_renames |= 1 << op;
                Step::LastRename(op)
            }
            Step::LastRename(previous) if is_acknowledged(previous) => {
                let Some(op) = self.write_operation(node, true) else {
                    return;
                };
                self.restores.last_renames |= 1 << op;
                Step::Finish(op)
            }
            Step::Finish(previous) if is_acknowledged(previous) => {
                self.restores.running = None;
                return self.record_restore(node, RestoreState::Undoable);
            }
            Step::LastRename(_) | Step::Finish(_) => return,
        };
        self.restores.running = Some(Coordinator { step, ..run });
    }

    fn record_restore(&mut self, coordinator: usize, restore: RestoreState) {
        for node in [coordinator, 1 - coordinator] {
            let hold = self.hosts[node].disk.hold;
            let participant = RestoreParticipant {
                state: hold.restore,
                is_restoring: node == coordinator,
                is_stopped: self.controller_phase(node) == Some(Phase::Stopped),
            };
            if self.is_daemon_reachable(coordinator, node) && participant.must_record(restore) {
                self.store_hold(node, Hold { restore, ..hold });
            }
        }
    }

    /// Fails the run if the newest rename on the disk of `node` is the first of its restore.
    pub(super) fn check_files_are_complete(&mut self, node: usize) {
        let applied = self.hosts[node].disk.data.applied;
        if applied & self.restores.first_renames > applied & self.restores.last_renames {
            let text = format!(
                "{} starts the application on partly restored files",
                node_name(node)
            );
            self.record_failure(Rule::PartlyRestored, text);
        }
    }
}
