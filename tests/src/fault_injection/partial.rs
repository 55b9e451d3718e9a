//! Faults that leave a node running. They need a rig from [`Rig::start_for_partial_failures`].

use super::check::Impact;
use super::fault::Role;
use super::rig::Rig;

const PACKET_LOSS_PERCENT: u8 = 20;
/// The index of the network that carries the virtual IP.
const CLIENT_NETWORK: usize = 0;

/// The nodes that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nodes {
    One(Role),
    Both,
}

impl Nodes {
    pub fn contains(self, role: Role) -> bool {
        self == Nodes::Both || self == Nodes::One(role)
    }

    fn list_indexes(self, rig: &Rig) -> Vec<usize> {
        [Role::Secondary, Role::Primary]
            .into_iter()
            .filter(|&role| self.contains(role))
            .map(|role| rig.node_with_role(role))
            .collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartialFault {
    /// Writes to the disk of one replicated directory block.
    DiskHang { nodes: Nodes, directory: usize },
    /// The node's interface on the client network loses its carrier.
    CarrierLoss(Role),
    /// The node's interface on the client network keeps its carrier, but reaches no host.
    ClientNetworkCut(Role),
    /// One of the two replication links loses packets.
    PacketLoss { network: usize },
    /// A check with `on_failure = "failover"` fails.
    CheckFails(Nodes),
    /// A host outside the cluster also has the virtual IP.
    AddressOnOtherHost,
    /// The virtual IP is added to the secondary by hand.
    AddressOnSecondary,
}

impl PartialFault {
    /// Returns the name under which the fault is counted and can be excluded.
    pub fn kind(self) -> &'static str {
        match self {
            PartialFault::DiskHang { nodes, .. } => match nodes {
                Nodes::One(Role::Primary) => "disk-hang-primary",
                Nodes::One(Role::Secondary) => "disk-hang-secondary",
                Nodes::Both => "disk-hang-both",
            },
            PartialFault::CarrierLoss(_) => "client-network-no-carrier",
            PartialFault::ClientNetworkCut(_) => "client-network-with-carrier",
            PartialFault::PacketLoss { .. } => "packet-loss",
            PartialFault::CheckFails(Nodes::One(_)) => "check-fails-one",
            PartialFault::CheckFails(Nodes::Both) => "check-fails-both",
            PartialFault::AddressOnOtherHost => "address-on-other-host",
            PartialFault::AddressOnSecondary => "address-on-secondary",
        }
    }

    /// Returns the node that must be running for the fault to be injected, if there is one.
    pub fn target_node(self) -> Option<Role> {
        match self {
            PartialFault::DiskHang {
                nodes: Nodes::One(role),
                ..
            }
            | PartialFault::CarrierLoss(role)
            | PartialFault::ClientNetworkCut(role) => Some(role),
            PartialFault::AddressOnSecondary => Some(Role::Secondary),
            _ => None,
        }
    }

    /// Injects the fault. Returns `None` if it does not apply in the current state.
    pub(super) fn inject(self, rig: &mut Rig) -> Option<Impact> {
        match self {
            PartialFault::DiskHang { nodes, directory } => {
                let nodes = nodes.list_indexes(rig);
                rig.freeze_disks(&nodes, directory)?;
                Some(Impact::Abrupt)
            }
            PartialFault::CarrierLoss(role) => {
                rig.site
                    .set_link_up(rig.node_with_role(role), CLIENT_NETWORK, false);
                Some(Impact::Abrupt)
            }
            PartialFault::ClientNetworkCut(role) => {
                rig.site
                    .set_port_forwarding(rig.node_with_role(role), CLIENT_NETWORK, false);
                Some(Impact::Abrupt)
            }
            PartialFault::PacketLoss { network } => {
                rig.site.set_packet_loss(network, PACKET_LOSS_PERCENT);
                Some(Impact::Abrupt)
            }
            PartialFault::CheckFails(nodes) => {
                for node in nodes.list_indexes(rig) {
                    rig.site.set_check_failing(node, true);
                }
                Some(Impact::Orderly)
            }
            PartialFault::AddressOnOtherHost => rig
                .change_address_on_unrelated_host("add")
                .then_some(Impact::Harmless),
            PartialFault::AddressOnSecondary => rig
                .change_address_on_node(rig.node_with_role(Role::Secondary), "add")
                .then_some(Impact::Harmless),
        }
    }

    /// Heals the fault. A node that is off gets new links and loses its addresses when it boots.
    pub(super) fn heal(self, rig: &mut Rig) {
        if self
            .target_node()
            .is_some_and(|role| !rig.is_up(rig.node_with_role(role)))
        {
            return;
        }
        match self {
            PartialFault::DiskHang { nodes, .. } => {
                let nodes = nodes.list_indexes(rig);
                rig.thaw_disks(&nodes);
            }
            PartialFault::CarrierLoss(role) => {
                rig.site
                    .set_link_up(rig.node_with_role(role), CLIENT_NETWORK, true);
            }
            PartialFault::ClientNetworkCut(role) => {
                rig.site
                    .set_port_forwarding(rig.node_with_role(role), CLIENT_NETWORK, true);
            }
            PartialFault::PacketLoss { network } => rig.site.set_packet_loss(network, 0),
            PartialFault::CheckFails(nodes) => {
                for node in nodes.list_indexes(rig) {
                    rig.site.set_check_failing(node, false);
                }
            }
            PartialFault::AddressOnOtherHost => {
                assert!(
                    rig.change_address_on_unrelated_host("del"),
                    "cannot remove the address"
                );
            }
            // The product may have removed the address already. If the node has become the primary,
            // the product must add it again.
            PartialFault::AddressOnSecondary => {
                rig.change_address_on_node(rig.node_with_role(Role::Secondary), "del");
            }
        }
    }
}
