//! Plans the changes to the peer's accounts. None is removed, and no existing ID is changed.
//!
//! `target` is the peer after the earlier steps of the plan, and is updated with each change.

use super::outcome::Outcome;
use super::selection::Naming;
use crate::hosts::compare::{Hosts, is_alias};
use crate::hosts::places::PRIVILEGED_GROUPS;
use cluster_api::align::{HostChange, Secret};
use cluster_api::hosts::{Group, Inventory, is_below_any};
use cluster_config::accounts::{Account, AccountKind, FIRST_ORDINARY_ID};
use std::path::Path;

/// Plans an account. Commands that change IDs are advised for a system account only if `is_needed`,
/// because its package can create it with any free ID.
pub fn plan_account(
    hosts: Hosts<'_>,
    target: &mut Inventory,
    account: &Account,
    naming: Naming,
    is_needed: bool,
) -> Outcome {
    let Some(id) = hosts.local.inventory.find_id(account) else {
        return Outcome::Leave("no account is removed".into());
    };
    if Account::new(account.kind, &account.name).is_none() {
        return Outcome::Leave("its name is unusual, so create it yourself".into());
    }

    let exists = target.find_id(account).is_some();
    if !exists && is_alias(hosts, account, id) {
        return Outcome::Leave(
            "it shares its ID with another account, so create it yourself".into(),
        );
    }
    if exists || target.is_id_taken(account.kind, id) {
        return match exists {
            _ if is_needed && id != 0 => Outcome::Advise,
            true => Outcome::unless_named("get the commands that change its ID"),
            false if id >= FIRST_ORDINARY_ID => Outcome::Advise,
            false => Outcome::Leave(format!("its ID {id} is taken on {}", hosts.peer.name)),
        };
    }

    let name = account.name.clone();
    match account.kind {
        AccountKind::User => plan_new_user(hosts, target, &name, naming),
        AccountKind::Group => {
            let members = Default::default();
            target.groups.insert(name.clone(), Group { id, members });
            let change = HostChange::CreateGroup { name, id };
            Outcome::change(&format!("create with ID {id}"), change)
        }
    }
}

fn plan_new_user(hosts: Hosts<'_>, target: &mut Inventory, name: &str, naming: Naming) -> Outcome {
    let user = &hosts.local.inventory.users[name];
    let group = &user.login.group;
    if !target.groups.contains_key(group) {
        return leave_for_account(hosts, "group", group);
    }
    if PRIVILEGED_GROUPS.contains(&group.as_str()) && naming < Naming::Exact {
        return Outcome::unless_named("create a privileged user");
    }

    let home = Path::new(&user.login.home);
    let is_ordinary = user.id >= FIRST_ORDINARY_ID && home.parent() == Some(Path::new("/home"));
    let mut changes = vec![HostChange::CreateUser {
        name: name.to_owned(),
        id: user.id,
        login: user.login.clone(),
        comment: user.comment.clone(),
        creates_home: is_ordinary && !is_below_any(home, &target.skipped),
    }];
    let mut action = format!("create with ID {}", user.id);
    if !user.password.is_empty() {
        changes.push(copy_password(name));
        action += " and its password";
    }
    target.users.insert(name.to_owned(), user.clone());
    Outcome::Change(action, changes)
}

pub fn plan_login(hosts: Hosts<'_>, target: &Inventory, user: &str, naming: Naming) -> Outcome {
    let login = hosts.local.inventory.users[user].login.clone();
    if naming < Naming::Exact {
        return Outcome::unless_named("change a login");
    }
    if !target.groups.contains_key(&login.group) {
        return leave_for_account(hosts, "group", &login.group);
    }
    let user = user.to_owned();
    Outcome::change("change", HostChange::SetLogin { user, login })
}

pub fn plan_password(user: &str, naming: Naming) -> Outcome {
    if naming < Naming::Exact {
        return Outcome::unless_named("change a login");
    }
    Outcome::change("copy", copy_password(user))
}

pub fn plan_member(
    hosts: Hosts<'_>,
    target: &Inventory,
    user: &str,
    group: &str,
    naming: Naming,
) -> Outcome {
    let local = hosts.local.inventory;
    let entry = local.groups.get(group);
    let is_member = entry.is_some_and(|entry| entry.members.contains(user));
    if naming < Naming::Exact && !is_member {
        return Outcome::unless_named("remove it");
    }
    if naming < Naming::Exact && PRIVILEGED_GROUPS.contains(&group) {
        return Outcome::unless_named("grant the privileges of that group");
    }
    if !target.groups.contains_key(group) {
        return leave_for_account(hosts, "group", group);
    }
    // A member that neither host lists comes from a directory service.
    if is_member && local.users.contains_key(user) && !target.users.contains_key(user) {
        return leave_for_account(hosts, "user", user);
    }

    let change = HostChange::SetMember {
        user: user.to_owned(),
        group: group.to_owned(),
        is_member,
    };
    Outcome::change(if is_member { "add" } else { "remove" }, change)
}

fn copy_password(user: &str) -> HostChange {
    HostChange::SetPassword {
        user: user.to_owned(),
        secret: Secret::default(),
    }
}

/// Leaves a difference that depends on an account which the peer lacks.
pub fn leave_for_account(hosts: Hosts<'_>, kind: &str, name: &str) -> Outcome {
    Outcome::Leave(format!("{} first needs {kind}:{name}", hosts.peer.name))
}
