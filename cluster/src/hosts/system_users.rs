//! Compares the users of a system with those of its nodes.
//!
//! A system's IDs are not mapped, so an account of a node controls the processes that have its ID.
//! A shared group ID grants nothing, because only root can reach the system's files.

use super::compare::Hosts;
use cluster_api::health::{Condition, ConditionCode};
use cluster_api::hosts::Inventory;
use cluster_config::accounts::{
    Account, AccountKind, AccountTables, Misalignment, MissingAccounts, plan_alignment,
};
use std::collections::BTreeMap;

/// Returns the IDs that belong to other users on `node` than among the system's `users`, with the
/// commands that separate them.
pub fn find_shared_ids(
    users: &BTreeMap<String, u32>,
    node: &str,
    inventory: &Inventory,
) -> Option<Misalignment> {
    let node_users = inventory.list_ids(AccountKind::User);
    let mut accounts = Vec::new();
    let mut clauses = Vec::new();
    for (name, id) in users.iter().filter(|(_, id)| **id != 0) {
        let holders = Vec::from_iter(node_users.iter().filter(|(_, other)| *other == id));
        let is_same_account = holders
            .iter()
            .any(|(other, _)| users.get(*other) == Some(id));
        if let (Some((other, _)), false) = (holders.first(), is_same_account) {
            clauses.push(format!(
                "ID {id} is {name} in the system and {other} on {node}"
            ));
            accounts.extend(Account::new(AccountKind::User, name));
        }
    }
    if clauses.is_empty() {
        return None;
    }

    let groups = &BTreeMap::new();
    let system = AccountTables {
        node: "the system",
        users,
        groups,
    };
    let host = AccountTables {
        node,
        users: &node_users,
        groups,
    };
    let remedy = plan_alignment(&accounts, &system, &host, MissingAccounts::OnlyFreeTheirIds);
    let (instruction, commands) = match remedy {
        Some(remedy) => (remedy.instruction, remedy.commands),
        None => (format!("change those IDs on {node}"), Vec::new()),
    };
    Some(Misalignment {
        text: clauses.join(", "),
        instruction,
        commands,
    })
}

/// Returns the conditions of the system `module`, if it runs on the local host.
pub fn list_conditions(hosts: Hosts<'_>, module: &str) -> Vec<Condition> {
    let Some(needs) = hosts.local.inventory.needs.get(module) else {
        return Vec::new();
    };

    let mut conditions = Vec::new();
    for host in [hosts.local, hosts.peer] {
        if let Some(found) = find_shared_ids(&needs.system_users, host.name, host.inventory) {
            let text = crate::module::audit::sanitize(&found.text) + ".";
            let condition = Condition::new(ConditionCode::SharedUserId, module, host.name, text);
            conditions.push(condition);
        }
    }
    conditions
}
