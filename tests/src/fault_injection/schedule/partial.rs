//! Generates rounds of partial failures, mixed with some crashes and partitions.

use super::{Generator, Step, active_fault_blocks_next_fault};
use crate::cuts::Cuts;
use crate::fault_injection::fault::{DataDisk, Fault, Partition, Process, Role, StopScope};
use crate::fault_injection::partial::{Nodes, PartialFault};
use crate::rng::Rng;
use std::time::Duration;

/// Long enough to expose an untruthful status: 10 s of outage, a sample, and a commit attempt that
/// times out.
pub const LONG_HOLD: Duration = Duration::from_secs(17);

/// Returns one fault of each class. Those that can affect either node affect `role`, and packet
/// loss affects `network`.
pub fn list_partial_failure_classes(role: Role, directory: usize, network: usize) -> Vec<Fault> {
    let disk = DataDisk {
        node: role,
        directory,
    };
    let hang = |nodes| Fault::Partial(PartialFault::DiskHang { nodes, directory });
    vec![
        hang(Nodes::One(Role::Primary)),
        hang(Nodes::One(Role::Secondary)),
        hang(Nodes::Both),
        Fault::DiskShutdown(disk, StopScope::Node),
        Fault::DiskFull(disk),
        Fault::Pause(Process::Engine(role)),
        Fault::Pause(Process::Daemon(role)),
        Fault::Partial(PartialFault::CarrierLoss(role)),
        Fault::Partial(PartialFault::ClientNetworkCut(role)),
        Fault::Partial(PartialFault::PacketLoss { network }),
        Fault::Partial(PartialFault::CheckFails(Nodes::One(role))),
        Fault::Partial(PartialFault::CheckFails(Nodes::Both)),
        Fault::Partial(PartialFault::AddressOnOtherHost),
        Fault::Partial(PartialFault::AddressOnSecondary),
        Fault::Partition(Partition::Cuts(Cuts::towards(role.to_party()))),
    ]
}

/// Returns the steps of round `number`. Every fault in it is also healed.
pub fn generate_partial_failure_steps(seed: u64, number: u64, directories: usize) -> Vec<Step> {
    let mut generator = Generator {
        rng: Rng::new(Rng::new(!seed).next_u64() ^ Rng::new(number).next_u64()),
        directories,
        steps: Vec::new(),
        active: Vec::new(),
    };
    let count: usize = generator.rng.pick(&[1, 2, 3, 3, 4, 4, 5]);
    // Each round has one hold. Holding a single fault tests the status most strictly, because a
    // second fault can cause a warning that conceals a false OK.
    let held = generator.rng.pick(&[1, count]);
    for position in 1..=count {
        generator.add_partial_failure_step();
        if position == held {
            generator.add_random_hold();
        } else {
            generator.add_random_delay();
        }
        if position >= held && generator.rng.one_in(3) {
            generator.add_random_heal_step();
        }
    }
    while !generator.active.is_empty() {
        generator.add_random_heal_step();
        if !generator.active.is_empty() && generator.rng.one_in(3) {
            generator.add_random_delay();
        }
    }
    generator.steps
}

impl Generator {
    /// Adds a delay that is shorter than `disk_timeout`, longer than it, or a [`LONG_HOLD`].
    fn add_random_hold(&mut self) {
        let hold = match self.rng.random_below(4) {
            0 => LONG_HOLD,
            1 => Duration::from_millis(5000 + self.rng.random_below(4000)),
            _ => Duration::from_millis(500 + self.rng.random_below(3000)),
        };
        self.steps.push(Step::Delay(hold));
    }

    fn add_partial_failure_step(&mut self) {
        // The loop terminates: more kinds than a round has faults conflict only with themselves.
        loop {
            let fault = self.pick_partial_failure();
            if !self
                .active
                .iter()
                .any(|&active| are_incompatible(active, fault))
            {
                return self.add_fault_step(fault);
            }
        }
    }

    /// Never pauses the application, because the module's check could not detect that.
    fn pick_partial_failure(&mut self) -> Fault {
        let role = self.rng.pick(&[Role::Primary, Role::Secondary]);
        let directory = self.pick_disk(role).directory;
        let network = self.rng.random_below(2) as usize;
        if self.rng.one_in(8) {
            return self.rng.pick(&[
                Fault::Kill(Process::Engine(role)),
                Fault::Kill(Process::Daemon(role)),
                Fault::Kill(Process::Witness),
                Fault::PowerCut(role),
                Fault::Partition(Partition::Peers),
            ]);
        }
        self.rng
            .pick(&list_partial_failure_classes(role, directory, network))
    }
}

/// Returns true if `next` must not be injected while `active` lasts.
fn are_incompatible(active: Fault, next: Fault) -> bool {
    let share_check = matches!(
        (active, next),
        (
            Fault::Partial(PartialFault::CheckFails(_)),
            Fault::Partial(PartialFault::CheckFails(_))
        )
    );
    let is_blocked_by_hang = |role: Role| {
        (hangs_disk(active, role) && waits_for_disk(next, role))
            || (hangs_disk(next, role) && waits_for_disk(active, role))
    };
    share_check
        || is_blocked_by_hang(Role::Primary)
        || is_blocked_by_hang(Role::Secondary)
        || active_fault_blocks_next_fault(active, next)
}

fn hangs_disk(fault: Fault, role: Role) -> bool {
    matches!(fault, Fault::Partial(PartialFault::DiskHang { nodes, .. }) if nodes.contains(role))
}

/// Returns true if a frozen disk on the node would block injecting or healing `fault`.
fn waits_for_disk(fault: Fault, role: Role) -> bool {
    match fault {
        Fault::DiskFull(disk) | Fault::DiskShutdown(disk, _) => disk.node == role,
        Fault::PowerCut(target) | Fault::Kill(Process::Daemon(target)) => target == role,
        _ => hangs_disk(fault, role),
    }
}
