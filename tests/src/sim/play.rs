//! Runs fault plans, and shrinks and explains those that fail.

use super::defects::Defects;
use super::ledger::Rule;
use super::log::Verbosity;
use super::plan::{Config, FAULT_WINDOW, Plan, build_cluster_configs};
use super::queue::{Ms, SimEvent};
use super::world::{Failure, World};
use crate::rng::Rng;
use cluster_core::failover::{Accept, Command};

/// The result of a simulation run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The violation, or `None` if all guarantees held.
    pub failure: Option<Failure>,
    /// The simulated time from the last repair until the cluster was ready.
    pub recovery: Option<Ms>,
    /// The number of acknowledged operations.
    pub acknowledged: u32,
    /// The log of the simulation run.
    pub lines: Vec<String>,
}

/// Runs many simulations. Each starts from a copy of an in-sync pair, which is set up once per
/// configuration.
#[derive(Debug)]
pub struct Simulator {
    initial_worlds: Vec<World>,
}

impl Simulator {
    /// Creates a simulator with the given deliberate defects, if any.
    pub fn new(bad: Defects) -> Simulator {
        Simulator {
            initial_worlds: build_cluster_configs()
                .into_iter()
                .map(|config| start_in_sync_pair(config, bad, Verbosity::Off))
                .collect(),
        }
    }

    /// Like [`Simulator::new`], for a module without data. Its plans must not restore disks.
    pub fn without_data(bad: Defects) -> Simulator {
        let start = |mut config: Config| {
            config.policy.is_dataless = true;
            start_in_sync_pair(config, bad, Verbosity::Off)
        };
        Simulator {
            initial_worlds: build_cluster_configs().into_iter().map(start).collect(),
        }
    }

    /// Runs one simulation with the faults of `plan`.
    pub fn run_fault_plan(&self, plan: &Plan, verbosity: Verbosity) -> Outcome {
        let mut world = self.initial_worlds[plan.config].clone();
        world.rng = Rng::new(plan.seed);
        world.set_verbosity(verbosity);
        world.log.lines.clear();
        world.log.epoch = world.now;
        world.schedule_faults(&plan.faults);
        let end = world.now
            + plan.faults.last().map_or(0, |(at, _)| *at)
            + world.rng.random_below(FAULT_WINDOW / 4);
        world.run_until(end);
        world.repair_all_faults();
        world.run_until_pauses_end();
        if let Some((cuts, layer)) = plan.lasting_cuts {
            let delay = world.rng.random_below(FAULT_WINDOW / 4);
            world.run_until(world.now + delay);
            world.apply_lasting_cuts(cuts, layer);
            world.run_and_check_service();
            world.repair_all_faults();
        }
        let may_need_operator = plan
            .faults
            .iter()
            .any(|(_, fault)| fault.may_need_operator());
        let recovery = world.run_until_recovered(may_need_operator || world.accepted);
        let acknowledged = world.ledger.acknowledged.count_ones();
        Outcome {
            failure: world.failure,
            recovery,
            acknowledged,
            lines: world.log.lines,
        }
    }

    /// Removes faults from the plan for as long as it still violates `rule`.
    pub fn shrink_fault_plan(&self, plan: &Plan, rule: Rule) -> Plan {
        let mut plan = plan.clone();
        let violates = |plan: &Plan| {
            self.run_fault_plan(plan, Verbosity::Off)
                .failure
                .is_some_and(|failure| failure.rule == rule)
        };
        loop {
            let shorter = (0..plan.faults.len()).find_map(|at| {
                let mut shorter = plan.clone();
                shorter.faults.remove(at);
                violates(&shorter).then_some(shorter)
            });
            match shorter {
                Some(shorter) => plan = shorter,
                None => return plan,
            }
        }
    }

    /// Returns a report on a failure, with the seed to reproduce it and the log of its shrunk plan.
    pub fn explain_failure(&self, plan: &Plan, failure: &Failure) -> String {
        let short = self.shrink_fault_plan(plan, failure.rule);
        let replay = self.run_fault_plan(&short, Verbosity::Detail);
        let text = replay
            .failure
            .map_or_else(|| failure.text.clone(), |failure| failure.text);
        format!(
            "UNDERSTUDY_SEED={} violates {:?}: {text}\n{} of {} faults are sufficient: {:?}\n{}\n",
            plan.seed,
            failure.rule,
            short.faults.len(),
            plan.faults.len(),
            short.faults,
            replay.lines.join("\n")
        )
    }
}

/// Boots two hosts, promotes the first, and runs until the pair is in sync.
pub(super) fn start_in_sync_pair(config: Config, bad: Defects, verbosity: Verbosity) -> World {
    let mut world = World::new(config, bad, 1);
    world.set_verbosity(verbosity);
    for node in 0..2 {
        world.hosts[node].disk.started = true;
        world.boot_node(node);
    }
    world.run_until(300);
    world.queue.push(
        world.now,
        SimEvent::Operator {
            node: 0,
            command: Command::Promote(Some(Accept::First)),
        },
    );
    for _ in 0..200 {
        world.run_until(world.now + 50);
        if world.is_serving_and_in_sync() {
            return world;
        }
    }
    panic!(
        "the initial pair did not get in sync: {}",
        world.describe_state()
    );
}
