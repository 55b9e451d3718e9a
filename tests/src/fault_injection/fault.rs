//! The faults, and how each is injected and healed.

use super::check::Impact;
use super::partial::PartialFault;
use super::rig::{Rig, Traffic};
use crate::cuts::{Cuts, Party};
use crate::hosts::send_signal;
use rustix::process::Signal;

/// Names a node by the role that it had when the round began. A schedule therefore means the same
/// whichever node the previous round left as the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Primary,
    Secondary,
}

impl Role {
    pub fn peer(self) -> Role {
        match self {
            Role::Primary => Role::Secondary,
            Role::Secondary => Role::Primary,
        }
    }

    pub fn to_party(self) -> Party {
        match self {
            Role::Primary => Party::Primary,
            Role::Secondary => Party::Secondary,
        }
    }
}

/// A process that can be killed or paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Process {
    Daemon(Role),
    Engine(Role),
    /// The application, on whichever node it runs.
    Application,
    Witness,
}

/// A set of paths that drop all packets. Only `Cuts` can separate clients from a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partition {
    /// TCP between the nodes: replication and control.
    Replication,
    /// UDP between the nodes.
    Heartbeats,
    /// Everything between the nodes.
    Peers,
    /// Everything from this node to its peer.
    OneWay(Role),
    /// Everything between this node and the witness.
    Witness(Role),
    /// Everything between this node and both its peer and the witness.
    Isolate(Role),
    /// Everything between any two of the nodes and the witness.
    Total,
    /// Any one-way cuts among the nodes, the witness and the client. ARP passes.
    Cuts(Cuts),
}

/// The disk of one replicated directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataDisk {
    pub node: Role,
    pub directory: usize,
}

/// Where the operator stops the module in order to remount a failed disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopScope {
    Node,
    Cluster,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL. Healing restarts a daemon or witness; the product restarts the others.
    Kill(Process),
    /// SIGSTOP.
    Pause(Process),
    /// SIGSTOP for every process of a node.
    PauseHost(Role),
    /// The node stops at once and loses its unflushed data. Healing boots it.
    PowerCut(Role),
    /// Both nodes lose power at the same moment.
    Blackout {
        boots_first: Role,
    },
    /// The node shuts down cleanly. Healing boots it.
    Reboot(Role),
    Partition(Partition),
    /// A file outside the replicated directory takes all free space.
    DiskFull(DataDisk),
    /// All I/O fails and unflushed data is lost. Healing remounts the disk without a reboot.
    DiskShutdown(DataDisk, StopScope),
    /// Like `DiskShutdown`, but reads still succeed.
    DiskReadOnly(DataDisk, StopScope),
    Partial(PartialFault),
}

impl Fault {
    /// Returns the name under which the fault is counted and can be excluded.
    pub fn kind(self) -> &'static str {
        match self {
            Fault::Kill(Process::Daemon(_)) => "kill-daemon",
            Fault::Kill(Process::Engine(_)) => "kill-engine",
            Fault::Kill(Process::Application) => "kill-application",
            Fault::Kill(Process::Witness) => "kill-witness",
            Fault::Pause(Process::Daemon(_)) => "pause-daemon",
            Fault::Pause(Process::Engine(_)) => "pause-engine",
            Fault::Pause(Process::Application) => "pause-application",
            Fault::Pause(Process::Witness) => "pause-witness",
            Fault::PauseHost(_) => "pause-host",
            Fault::PowerCut(_) => "power-cut",
            Fault::Blackout { .. } => "blackout",
            Fault::Reboot(_) => "reboot",
            Fault::Partition(Partition::Replication) => "partition-replication",
            Fault::Partition(Partition::Heartbeats) => "partition-heartbeats",
            Fault::Partition(Partition::Peers) => "partition-peers",
            Fault::Partition(Partition::OneWay(_)) => "partition-one-way",
            Fault::Partition(Partition::Witness(_)) => "partition-witness",
            Fault::Partition(Partition::Isolate(_)) => "partition-isolate",
            Fault::Partition(Partition::Total) => "partition-total",
            Fault::Partition(Partition::Cuts(_)) => "partition-cuts",
            Fault::DiskFull(_) => "disk-full",
            Fault::DiskShutdown(..) => "disk-shutdown",
            Fault::DiskReadOnly(..) => "disk-read-only",
            Fault::Partial(fault) => fault.kind(),
        }
    }

    /// Returns the node that must be running for the fault to be injected, if there is one.
    pub fn target_node(self) -> Option<Role> {
        match self {
            Fault::Kill(process) | Fault::Pause(process) => match process {
                Process::Daemon(role) | Process::Engine(role) => Some(role),
                Process::Application | Process::Witness => None,
            },
            Fault::PauseHost(role) | Fault::PowerCut(role) | Fault::Reboot(role) => Some(role),
            Fault::DiskFull(disk) | Fault::DiskShutdown(disk, _) | Fault::DiskReadOnly(disk, _) => {
                Some(disk.node)
            }
            Fault::Blackout { .. } | Fault::Partition(_) => None,
            Fault::Partial(fault) => fault.target_node(),
        }
    }

    /// Returns true if the fault lasts until it is healed. The product itself replaces a killed
    /// engine or application.
    pub fn lasts_until_healed(self) -> bool {
        !matches!(self, Fault::Kill(Process::Engine(_) | Process::Application))
    }

    /// Injects the fault. Returns `None` if it does not apply in the current state, for example
    /// because the process is not running.
    pub fn inject(self, rig: &mut Rig) -> Option<Impact> {
        if self
            .target_node()
            .is_some_and(|role| !rig.is_up(rig.node_with_role(role)))
        {
            return None;
        }
        match self {
            Fault::Kill(process) => {
                match process {
                    Process::Daemon(role) => rig.kill_daemon(rig.node_with_role(role))?,
                    Process::Witness => rig.kill_witness()?,
                    _ => send_signal(rig.find_process(process)?.1, Signal::KILL),
                }
                Some(process.impact())
            }
            Fault::Pause(process) => rig.pause_process(process).map(|()| process.impact()),
            Fault::PauseHost(role) => rig
                .pause_host(rig.node_with_role(role))
                .map(|()| Impact::Abrupt),
            Fault::PowerCut(role) => {
                rig.cut_power(&[rig.node_with_role(role)]);
                Some(Impact::CacheLoss)
            }
            Fault::Blackout { .. } => (rig.is_up(0) && rig.is_up(1)).then(|| {
                rig.cut_power(&[0, 1]);
                Impact::DoubleCacheLoss
            }),
            Fault::Reboot(role) => rig.shut_down_node(rig.node_with_role(role)),
            Fault::Partition(partition) => {
                rig.block_traffic(&partition.nft_table_name(), &partition.blocked_traffic(rig));
                Some(match partition {
                    Partition::Witness(_) | Partition::Heartbeats => Impact::Harmless,
                    _ => Impact::Abrupt,
                })
            }
            Fault::DiskFull(disk) => rig.fill_disk(disk).map(|()| Impact::Abrupt),
            Fault::DiskShutdown(disk, _) => rig.shut_down_disk(disk).map(|()| Impact::CacheLoss),
            Fault::DiskReadOnly(disk, _) => {
                rig.make_disk_read_only(disk).map(|()| Impact::CacheLoss)
            }
            Fault::Partial(fault) => fault.inject(rig),
        }
    }

    /// Heals a fault that was injected. A later fault may have ended it already, as a power cut
    /// ends a pause.
    pub fn heal(self, rig: &mut Rig) {
        match self {
            Fault::Kill(Process::Daemon(role)) => rig.start_daemon(rig.node_with_role(role)),
            Fault::Kill(Process::Witness) => rig.start_witness(),
            Fault::Kill(Process::Engine(_) | Process::Application) => {}
            Fault::Pause(process) => rig.resume_process(process),
            Fault::PauseHost(role) => rig.resume_host(rig.node_with_role(role)),
            Fault::PowerCut(role) | Fault::Reboot(role) => rig.boot(rig.node_with_role(role)),
            Fault::Blackout { boots_first } => {
                rig.boot(rig.node_with_role(boots_first));
                rig.boot(rig.node_with_role(boots_first.peer()));
            }
            Fault::Partition(partition) => rig.unblock_traffic(&partition.nft_table_name()),
            Fault::DiskFull(disk) => rig.free_disk_space(disk),
            Fault::DiskShutdown(disk, scope) | Fault::DiskReadOnly(disk, scope) => {
                rig.remount_failed_disks(rig.node_with_role(disk.node), scope)
            }
            Fault::Partial(fault) => fault.heal(rig),
        }
    }
}

impl Process {
    fn impact(self) -> Impact {
        match self {
            Process::Engine(_) => Impact::Abrupt,
            Process::Daemon(_) | Process::Application | Process::Witness => Impact::Harmless,
        }
    }
}

impl Partition {
    /// Returns a name that is unique among partitions and valid for an nftables table.
    fn nft_table_name(self) -> String {
        match self {
            Partition::Cuts(cuts) => format!("cuts_{}", cuts.id()),
            _ => format!("cut_{self:?}").replace(['(', ')'], "_"),
        }
    }

    fn blocked_traffic(self, rig: &Rig) -> Vec<Traffic> {
        let peers = [Traffic::ToPeer { from: 0 }, Traffic::ToPeer { from: 1 }];
        let witness = |role| Traffic::Witness {
            node: rig.node_with_role(role),
        };
        match self {
            Partition::Replication => vec![Traffic::PeerProtocol("tcp")],
            Partition::Heartbeats => vec![Traffic::PeerProtocol("udp")],
            Partition::Peers => peers.into(),
            Partition::OneWay(role) => vec![peers[rig.node_with_role(role)]],
            Partition::Witness(role) => vec![witness(role)],
            Partition::Isolate(role) => [&peers[..], &[witness(role)]].concat(),
            Partition::Total => [peers, [Role::Primary, Role::Secondary].map(witness)].concat(),
            Partition::Cuts(cuts) => cuts.links().map(|link| to_traffic(link, rig)).collect(),
        }
    }
}

fn to_traffic((from, to): (Party, Party), rig: &Rig) -> Traffic {
    let node = |party| match party {
        Party::Primary => rig.node_with_role(Role::Primary),
        _ => rig.node_with_role(Role::Secondary),
    };
    match (from, to) {
        (_, Party::Quorum) => Traffic::ToWitness { node: node(from) },
        (Party::Quorum, _) => Traffic::FromWitness { node: node(to) },
        (_, Party::Client) => Traffic::ToClient { node: node(from) },
        (Party::Client, _) => Traffic::FromClient { node: node(to) },
        _ => Traffic::ToPeer { from: node(from) },
    }
}
