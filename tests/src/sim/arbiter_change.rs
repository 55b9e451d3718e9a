//! Switches a node between the witness and fencing, or from the tiebreaker to a witness, as `config
//! apply` or a restart with edited files does. Each node changes on its own, so a fault can
//! interrupt the change at any step.

use super::log::node_name;
use super::queue::Proc;
use super::world::World;
use cluster_core::controller::Input;
use cluster_core::failover::{Event, Policy};
use cluster_core::quorum::QuorumKind;
use cluster_core::quorum::lease::may_adopt_new_arbiter;

/// A node's arbiter. `false` stands for the configured one, and `true` for its replacement.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ArbiterChoice {
    /// The arbiter in the configuration files.
    in_files: bool,
    /// The arbiter with which the daemon started.
    in_daemon: bool,
    /// The arbiter of the running engine.
    in_engine: bool,
    /// True from a daemon start with another arbiter until the nodes agree on it. It is durable.
    is_unconfirmed: bool,
    /// The number of daemon ticks until the daemon restarts. The lease is pinned meanwhile.
    ticks_until_restart: Option<u8>,
    /// True if the node has continued alone under the configured arbiter since it was last in sync.
    has_continued_unreplaced: bool,
}

impl World {
    /// Returns the policy under which a process of `node` arbitrates.
    pub(super) fn policy_of(&self, node: usize, process: Proc) -> Policy {
        let arbiter = self.hosts[node].arbiter;
        let is_replaced = match process {
            Proc::Engine => arbiter.in_engine,
            Proc::Daemon | Proc::App => arbiter.in_daemon,
        };
        let mut policy = self.config.policy;
        if is_replaced && policy.kind == QuorumKind::Tiebreaker {
            policy.kind = QuorumKind::Witness;
        } else if is_replaced {
            (policy.kind, policy.arbitrates_by_fencing) = (QuorumKind::None, true);
        }
        // The settings of an engine do not distinguish the default from an explicit choice.
        if process == Proc::Engine && policy.kind == QuorumKind::Operator {
            policy.kind = QuorumKind::None;
        }
        policy
    }

    /// Records under which arbiter `node` continues without its peer.
    pub(super) fn record_arbiter_of_generation(&mut self, node: usize) {
        let arbiter = &mut self.hosts[node].arbiter;
        arbiter.has_continued_unreplaced |= !arbiter.in_engine;
    }

    /// Records that the nodes have one history again.
    pub(super) fn forget_arbiters_of_generations(&mut self) {
        for host in &mut self.hosts {
            host.arbiter.has_continued_unreplaced = false;
        }
    }

    /// Returns true if a replacement has begun, and the previous arbiter cannot explain a split
    /// brain, because at most one node has continued under it.
    pub(super) fn is_protected_by_new_arbiter(&self) -> bool {
        let arbiters = || self.hosts.iter().map(|host| host.arbiter);
        arbiters().any(|arbiter| arbiter.in_daemon)
            && !arbiters().all(|arbiter| arbiter.has_continued_unreplaced)
    }

    /// Returns true if the nodes have split under a tiebreaker that has been replaced since. With a
    /// witness, only an operator resolves a split brain.
    pub(super) fn has_inherited_split_brain(&self) -> bool {
        let has_split =
            |arbiter: ArbiterChoice| arbiter.in_daemon && arbiter.has_continued_unreplaced;
        self.config.policy.kind == QuorumKind::Tiebreaker
            && self.hosts.iter().all(|host| has_split(host.arbiter))
    }

    /// Edits the files of `node`, and restarts its daemon after `ticks`.
    pub(super) fn change_arbiter(&mut self, node: usize, is_replaced: bool, ticks: u8) {
        let arbiter = &mut self.hosts[node].arbiter;
        (arbiter.in_files, arbiter.ticks_until_restart) = (is_replaced, Some(ticks));
    }

    /// Gives both nodes the files of the first.
    pub(super) fn finish_arbiter_change(&mut self) {
        let wanted = self.hosts[0].arbiter.in_files;
        if self.hosts[1].arbiter.in_files != wanted {
            self.change_arbiter(1, wanted, 0);
        }
    }

    /// Reads the arbiter from the files, for a starting daemon.
    pub(super) fn load_arbiter(&mut self, node: usize) {
        let arbiter = &mut self.hosts[node].arbiter;
        arbiter.is_unconfirmed |= arbiter.in_daemon != arbiter.in_files;
        (arbiter.in_daemon, arbiter.ticks_until_restart) = (arbiter.in_files, None);
    }

    /// Passes the daemon's arbiter to the engine.
    pub(super) fn pass_arbiter_to_engine(&mut self, node: usize) {
        let arbiter = &mut self.hosts[node].arbiter;
        arbiter.in_engine = arbiter.in_daemon;
    }

    pub(super) fn is_arbiter_suspended(&self, node: usize) -> bool {
        let arbiter = self.hosts[node].arbiter;
        (arbiter.is_unconfirmed || arbiter.ticks_until_restart.is_some())
            && !self.defects.never_suspends_arbiter
    }

    /// Performs the next step of a change, at a tick of the daemon.
    pub(super) fn advance_arbiter_change(&mut self, node: usize) {
        match &mut self.hosts[node].arbiter.ticks_until_restart {
            Some(0) => return self.kill_daemon(node, true),
            Some(ticks) => *ticks -= 1,
            None => self.confirm_arbiter_with_peer(node),
        }
        self.notify_controller_of_arbiter(node);
    }

    pub(super) fn notify_controller_of_arbiter(&mut self, node: usize) {
        let is_suspended = self.is_arbiter_suspended(node);
        let known = self.hosts[node]
            .daemon
            .as_ref()
            .map(|daemon| daemon.controller.inputs().is_arbiter_suspended);
        if known == Some(!is_suspended) {
            self.run_controller(node, Input::Event(Event::ArbiterSuspended(is_suspended)));
        }
    }

    fn confirm_arbiter_with_peer(&mut self, node: usize) {
        let (local, peer) = (&self.hosts[node], &self.hosts[1 - node]);
        let responds = self.net.is_connected()
            && peer.daemon.is_some()
            && peer.paused_until[Proc::Daemon as usize] <= self.now;
        if local.arbiter.is_unconfirmed
            && responds
            && peer.arbiter.in_daemon == local.arbiter.in_daemon
            && (self.defects.ignores_previous_grant
                || may_adopt_new_arbiter(&local.disk.replica, &peer.disk.replica))
        {
            self.hosts[node].arbiter.is_unconfirmed = false;
            self.pass_arbiter_to_engine(node);
            self.log.info(self.now, node_name(node), || {
                "confirms the new arbiter".into()
            });
        }
    }
}
