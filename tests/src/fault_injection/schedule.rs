//! Generates the steps of a round. A round depends only on the seed, its number and the number of
//! directories, so it can be replayed without the rounds before it. This module performs no I/O.

mod partial;

pub use partial::{LONG_HOLD, generate_partial_failure_steps, list_partial_failure_classes};

use super::commands::Command;
use super::fault::{DataDisk, Fault, Partition, Process, Role, StopScope};
use crate::rng::Rng;
use std::time::Duration;

/// The longest wait for a transition. Other faults may prevent it, so the round then continues.
const TRANSITION_TIMEOUT: Duration = Duration::from_secs(6);

/// A change of roles or data that is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transition {
    /// The primary is handing over.
    Handover,
    /// A node is being promoted.
    Takeover,
    Resync,
}

/// Something that a round can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Transition(Transition),
    /// The node acknowledges a record that was sent after the wait began.
    Ack(Role),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Inject(Fault),
    Heal(Fault),
    /// The operator starts a swap and does not wait for it.
    Swap,
    /// Starts a command on a node, without waiting for it.
    Command(Role, Command),
    /// Waits while the active faults stay in effect. The result of a round must not depend on the
    /// duration.
    Delay(Duration),
    /// Waits for the event, but at most for the given time.
    Await(Event, Duration),
}

/// Returns the steps of round `number`. Every fault in it is also healed.
pub fn generate_fault_round_steps(seed: u64, number: u64, directories: usize) -> Vec<Step> {
    let mut generator = Generator {
        rng: Rng::new(Rng::new(seed).next_u64() ^ Rng::new(!number).next_u64()),
        directories,
        steps: Vec::new(),
        active: Vec::new(),
    };
    generator.maybe_add_role_change_or_resync_steps();
    generator.add_random_fault_step();
    for _ in 0..generator.rng.random_below(4) + 1 {
        generator.add_random_delay();
        if generator.rng.one_in(3) {
            generator.add_random_heal_step();
            generator.add_random_delay();
        }
        generator.add_random_fault_step();
    }
    generator.add_random_delay();
    while !generator.active.is_empty() {
        generator.add_random_heal_step();
        if !generator.active.is_empty() && generator.rng.one_in(2) {
            generator.add_random_delay();
        }
    }
    generator.steps
}

struct Generator {
    rng: Rng,
    directories: usize,
    steps: Vec<Step>,
    active: Vec<Fault>,
}

impl Generator {
    /// Starts a transition, such as a handover or takeover, in half of the rounds, so that the next
    /// fault occurs while it is in progress.
    fn maybe_add_role_change_or_resync_steps(&mut self) {
        use Role::{Primary, Secondary};
        let transition = match self.rng.random_below(6) {
            0 => {
                self.steps.push(Step::Swap);
                return self.add_short_random_delay(150);
            }
            1 => {
                let fault = self.rng.pick(&[
                    Fault::PowerCut(Primary),
                    Fault::PauseHost(Primary),
                    Fault::Kill(Process::Engine(Primary)),
                    Fault::Partition(Partition::Isolate(Primary)),
                ]);
                self.add_fault_step(fault);
                Transition::Takeover
            }
            2 => {
                let fault = self.rng.pick(&[
                    Fault::PowerCut(Secondary),
                    Fault::PowerCut(Primary),
                    Fault::Reboot(Secondary),
                    Fault::Partition(Partition::Replication),
                ]);
                self.add_fault_step(fault);
                // Wait long enough for the surviving node to continue degraded and to accumulate
                // changes to resync.
                self.steps.push(Step::Delay(Duration::from_millis(2500)));
                self.add_random_heal_step();
                Transition::Resync
            }
            3 => {
                // The checker requires data to survive the loss of a page cache only if that is the
                // first fault of a round, so inject one here.
                let disk = self.pick_disk(Primary);
                let scope = self.rng.pick(&[StopScope::Node, StopScope::Cluster]);
                let fault = self.rng.pick(&[
                    Fault::PowerCut(Primary),
                    Fault::DiskShutdown(disk, scope),
                    Fault::DiskReadOnly(disk, scope),
                ]);
                self.add_fault_step(fault);
                self.add_random_delay();
                if self.rng.one_in(2) {
                    self.add_random_heal_step();
                }
                return;
            }
            _ => return,
        };
        let event = Event::Transition(transition);
        self.steps.push(Step::Await(event, TRANSITION_TIMEOUT));
        self.add_short_random_delay(40);
    }

    fn add_short_random_delay(&mut self, max_millis: u64) {
        let delay = Duration::from_millis(self.rng.random_below(max_millis));
        self.steps.push(Step::Delay(delay));
    }

    /// Adds a delay that is shorter than, close to, or longer than the detection times of the
    /// `lan` profile (1 s to degrade and 1.5 s to promote).
    fn add_random_delay(&mut self) {
        let (min, max) = self
            .rng
            .pick(&[(0, 100), (100, 900), (900, 1700), (1700, 2500)]);
        let millis = min + self.rng.random_below(max - min);
        self.steps.push(Step::Delay(Duration::from_millis(millis)));
    }

    fn add_fault_step(&mut self, fault: Fault) {
        self.steps.push(Step::Inject(fault));
        self.active.push(fault);
    }

    fn add_random_fault_step(&mut self) {
        // The loop terminates: a round has fewer faults than there are kinds of partition, so some
        // partition can always be added.
        loop {
            let fault = self.pick_fault();
            if !self
                .active
                .iter()
                .any(|&active| active_fault_blocks_next_fault(active, fault))
            {
                return self.add_fault_step(fault);
            }
        }
    }

    fn add_random_heal_step(&mut self) {
        let index = self.rng.random_below(self.active.len() as u64) as usize;
        self.steps.push(Step::Heal(self.active.remove(index)));
    }

    fn pick_disk(&mut self, node: Role) -> DataDisk {
        let directory = self.rng.random_below(self.directories as u64) as usize;
        DataDisk { node, directory }
    }

    fn pick_fault(&mut self) -> Fault {
        let role = self.rng.pick(&[Role::Primary, Role::Secondary]);
        let disk = self.pick_disk(role);
        let rng = &mut self.rng;
        let process = rng.pick(&[
            Process::Daemon(role),
            Process::Engine(role),
            Process::Engine(role),
            Process::Application,
            Process::Witness,
        ]);
        let partition = rng.pick(&[
            Partition::Replication,
            Partition::Heartbeats,
            Partition::Peers,
            Partition::OneWay(role),
            Partition::Witness(role),
            Partition::Isolate(role),
            Partition::Total,
        ]);
        let scope = rng.pick(&[StopScope::Node, StopScope::Cluster]);
        let weighted = [
            (6, Fault::Kill(process)),
            (4, Fault::Pause(process)),
            (2, Fault::PauseHost(role)),
            (4, Fault::PowerCut(role)),
            (1, Fault::Blackout { boots_first: role }),
            (2, Fault::Reboot(role)),
            (6, Fault::Partition(partition)),
            (2, Fault::DiskFull(disk)),
            (2, Fault::DiskShutdown(disk, scope)),
            (1, Fault::DiskReadOnly(disk, scope)),
        ];
        let choices: Vec<Fault> = weighted
            .into_iter()
            .flat_map(|(weight, fault)| std::iter::repeat_n(fault, weight))
            .collect();
        rng.pick(&choices)
    }
}

/// Returns true if `next` cannot be injected while `active` lasts.
fn active_fault_blocks_next_fault(active: Fault, next: Fault) -> bool {
    let needs_both_nodes = matches!(next, Fault::Blackout { .. });
    match active {
        Fault::PowerCut(role) | Fault::Reboot(role) => {
            needs_both_nodes || next.target_node() == Some(role)
        }
        Fault::Blackout { .. } => needs_both_nodes || next.target_node().is_some(),
        _ => active == next,
    }
}
