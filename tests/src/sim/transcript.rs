//! Hand-written simulation scenarios that run with the product's real timings and produce a full
//! event log (the transcript).

use super::defects::Defects;
use super::ledger::Rule;
use super::liveness::{Layer, Service};
use super::log::Verbosity;
use super::plan::{Config, Fault};
use super::play::start_in_sync_pair;
use super::queue::Ms;
use super::world::World;
use crate::cuts::Cuts;
use cluster_core::NodeId;
use cluster_core::failover::{Command, Phase};
use cluster_core::quorum::QuorumKind;

/// A scripted simulation run. At time 0, node1 is primary and in sync with node2.
#[derive(Clone, Debug)]
pub struct Transcript {
    world: World,
}

impl Transcript {
    /// Starts with the `lan` profile.
    pub fn new(kind: QuorumKind) -> Transcript {
        Transcript::with_config(Config::with_lan_timings(kind))
    }

    /// Starts with node1 as the preferred node and failback enabled.
    pub fn with_failback(kind: QuorumKind) -> Transcript {
        let mut config = Config::with_lan_timings(kind);
        config.policy.preferred = Some(NodeId(1));
        config.policy.failback = true;
        Transcript::with_config(config)
    }

    /// Starts with `max_restarts = 0`, so that the application is never restarted in place.
    pub fn with_app_restarts_disabled(kind: QuorumKind) -> Transcript {
        let mut config = Config::with_lan_timings(kind);
        config.policy.max_restarts = 0;
        Transcript::with_config(config)
    }

    /// Starts with `ack = "disk"`, so that a power cut loses no acknowledged write.
    pub fn with_durable_writes(kind: QuorumKind) -> Transcript {
        Transcript::with_config(Config {
            durable: true,
            ..Config::with_lan_timings(kind)
        })
    }

    /// Starts a module with a volume and the given `ack` mode: `memory`, `fsync` or `disk`.
    pub fn with_volume(kind: QuorumKind, ack: &str, defects: Defects) -> Transcript {
        let mut config = Config {
            durable: ack == "disk",
            write_behind: ack == "fsync",
            ..Config::with_lan_timings(kind)
        };
        config.policy.has_volumes = true;
        Transcript::with_config_and_defects(config, defects)
    }

    /// Includes the first start in the scenario's log: two nodes without data, and an operator who
    /// chooses the initial copy.
    pub fn including_initial_cluster_start(kind: QuorumKind) -> Transcript {
        Transcript {
            world: start_in_sync_pair(
                Config::with_lan_timings(kind),
                Defects::default(),
                Verbosity::Summary,
            ),
        }
    }

    fn with_config(config: Config) -> Transcript {
        Transcript::with_config_and_defects(config, Defects::default())
    }

    fn with_config_and_defects(config: Config, defects: Defects) -> Transcript {
        let mut world = start_in_sync_pair(config, defects, Verbosity::Off);
        world.run_until(world.now + 500);
        world.set_verbosity(Verbosity::Summary);
        world.log.epoch = world.now;
        Transcript { world }
    }

    /// Starts with the `lan` profile and deliberate defects.
    pub fn with_defects(kind: QuorumKind, defects: Defects) -> Transcript {
        Transcript::with_config_and_defects(Config::with_lan_timings(kind), defects)
    }

    /// Like [`Transcript::with_defects`], for a cluster that uses fencing instead of a quorum.
    pub fn with_fencing(defects: Defects) -> Transcript {
        let mut config = Config::with_lan_timings(QuorumKind::None);
        config.policy.arbitrates_by_fencing = true;
        Transcript::with_config_and_defects(config, defects)
    }

    /// Applies `cuts`, and checks the service while they last. Afterwards, the pair must recover.
    pub fn run_with_lasting_cuts(&mut self, cuts: Cuts, layer: Layer) -> Service {
        let world = &mut self.world;
        world.apply_lasting_cuts(cuts, layer);
        let service = world.run_and_check_service();

        world.repair_all_faults();
        world.run_until_recovered(false);
        self.violated_rule().map_or(service, Service::Violated)
    }

    /// Returns the phases of both nodes, with `None` for a node without a daemon.
    pub fn phases(&self) -> [Option<Phase>; 2] {
        [0, 1].map(|node| self.world.controller_phase(node))
    }

    /// Returns for each node whether it has the virtual IPs and acknowledges writes.
    pub fn list_serving_nodes(&self) -> [bool; 2] {
        self.world.hosts.each_ref().map(|host| {
            let engine = host.engine.as_ref();
            host.addresses
                && engine.is_some_and(|engine| engine.status_report().is_acknowledging_writes())
        })
    }

    /// Returns the guarantee that was violated, if any.
    pub fn violated_rule(&self) -> Option<Rule> {
        self.world.failure.as_ref().map(|failure| failure.rule)
    }

    /// Injects a fault now.
    pub fn inject_fault(&mut self, fault: Fault) -> &mut Transcript {
        self.world.faults.push((0, fault));
        self.world.inject_fault(self.world.faults.len() - 1);
        self
    }

    /// Issues an operator command on node 0 or 1.
    pub fn run_command(&mut self, node: usize, command: Command) -> &mut Transcript {
        self.world.issue_command(node, command);
        self
    }

    /// Advances the time by `length` milliseconds.
    pub fn advance_time(&mut self, length: Ms) -> &mut Transcript {
        self.world.run_until(self.world.now + length);
        self
    }

    /// Returns the scenario's log, followed by the final state.
    pub fn render_text(&self, title: &str) -> String {
        let world = &self.world;
        let (acknowledged, missing) = (
            world.ledger.acknowledged.count_ones(),
            world.ledger.excused.count_ones(),
        );
        let outcome = world
            .failure
            .as_ref()
            .map_or("no guarantee violated", |failure| &failure.text);
        format!(
            "{title}\n\
             \n\
             {}\n\
             \n\
             final state:\n  {}\n  {acknowledged} operations acknowledged, {missing} discarded \
             or destroyed; {outcome}\n",
            world.log.lines.join("\n"),
            world.describe_state().replace("; node2", "\n  node2"),
        )
    }

    /// Returns true if no guarantee was violated.
    pub fn has_no_violations(&self) -> bool {
        self.world.failure.is_none()
    }
}
