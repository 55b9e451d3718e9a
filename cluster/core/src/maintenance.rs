//! The effect of a node's maintenance on each of its modules. The transitions during maintenance
//! are part of the [failover table](crate::failover::table).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The role of a module on the node that enters maintenance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalRole {
    Stopped,
    /// The primary of a mirror.
    Primary,
    /// A mirror that is started, but not primary.
    Standby,
    /// A farm server or a service.
    Server,
}

/// The ability of the other nodes to provide a module. A node that is unreachable or in maintenance
/// does not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OtherNodes {
    /// True if one of them is serving the module.
    pub is_serving: bool,
    /// True if one of them is an in-sync secondary that would start the application.
    pub can_take_over: bool,
}

/// The effect on a module when a node enters maintenance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Impact {
    /// The module is already stopped on the node.
    None,
    /// The secondary takes over.
    Switchover,
    /// The primary continues without a secondary.
    LosesSecondary,
    /// The other servers take over the clients.
    LosesServer,
    /// No node is known to provide the service afterwards. An impact from a newer version is
    /// treated in the same way.
    #[serde(other)]
    Outage,
}

/// Returns the effect of stopping a module on the node that enters maintenance.
pub fn assess_impact(role: LocalRole, others: OtherNodes) -> Impact {
    match role {
        LocalRole::Stopped => Impact::None,
        LocalRole::Primary if others.can_take_over => Impact::Switchover,
        LocalRole::Standby if others.is_serving => Impact::LosesSecondary,
        LocalRole::Server if others.is_serving => Impact::LosesServer,
        // A standby whose peer is not serving may be about to take over.
        LocalRole::Primary | LocalRole::Standby | LocalRole::Server => Impact::Outage,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maintenance_is_an_outage_unless_another_node_provides_the_service() {
        let others = |is_serving, can_take_over| OtherNodes {
            is_serving,
            can_take_over,
        };
        for (role, others, expected) in [
            (LocalRole::Stopped, others(false, false), Impact::None),
            (LocalRole::Primary, others(false, true), Impact::Switchover),
            (LocalRole::Primary, others(false, false), Impact::Outage),
            (
                LocalRole::Standby,
                others(true, false),
                Impact::LosesSecondary,
            ),
            (LocalRole::Standby, others(false, true), Impact::Outage),
            (LocalRole::Server, others(true, false), Impact::LosesServer),
            (LocalRole::Server, others(false, false), Impact::Outage),
        ] {
            assert_eq!(assess_impact(role, others), expected, "{role:?}");
        }
    }
}
