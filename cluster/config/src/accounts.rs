//! Users and groups that must have the same numeric IDs on both nodes, because ownership is
//! replicated by ID. The product only prints the commands that change an ID.

use crate::system;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The definition of `reown TEST OLD_ID NEW_OWNER`, which changes the owner of all local files
/// except those of containers and of read-only replicas. `chown` clears the set-ID bits. They are
/// restored only in /usr, because elsewhere a user could replace the file with a link before
/// `chmod` runs.
const REOWN_FUNCTION: &str = concat!(
    "reown() { find /usr -xdev -type f -perm /6000 $1 $2 -exec ",
    r#"sh -c 'm=$(stat -c %a "$1"); chown "$0" "$1"; chmod $m "$1"' $3 {} \; ; "#,
    "find / $(findmnt -nlo TARGET -O rw -t ext4,xfs,btrfs,zfs,tmpfs) -xdev ",
    r"-regex '/var/lib/\(container[ds]\|docker\|lxc\|machines\)\(/.*\)?' -prune ",
    r"-o -type d \! -writable -prune ",
    "-o $1 $2 -execdir chown -h $3 {} +; }"
);
/// The lowest ID that does not belong to a system account.
pub const FIRST_ORDINARY_ID: u32 = 1000;
/// The lowest ID of an ordinary user, and the lowest ID above those.
const ID_LIMITS: [u32; 2] = [FIRST_ORDINARY_ID, 60_000];
/// The number of accounts that a message names.
const MAX_NAMED_ACCOUNTS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccountKind {
    /// Groups sort first, because a new user needs its group.
    Group,
    User,
}

impl AccountKind {
    /// Returns the name of the database in NSS.
    pub(crate) fn database(self) -> &'static str {
        match self {
            AccountKind::Group => "group",
            AccountKind::User => "passwd",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Account {
    pub kind: AccountKind,
    pub name: String,
}

impl Account {
    /// Returns `None` unless `name` is safe as a word in a shell command.
    pub fn new(kind: AccountKind, name: &str) -> Option<Account> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '@');
        let is_valid = !name.is_empty() && !name.starts_with('-') && name.chars().all(is_allowed);
        is_valid.then(|| Account {
            kind,
            name: name.to_owned(),
        })
    }

    /// Parses `USER`, `USER:GROUP` or `:GROUP`.
    pub fn parse_owner(text: &str) -> Option<Vec<Account>> {
        let user = |name| Account::new(AccountKind::User, name);
        let group = |name| Account::new(AccountKind::Group, name);
        Some(match text.split_once(':') {
            None => vec![user(text)?],
            Some(("", name)) => vec![group(name)?],
            Some((first, second)) => vec![user(first)?, group(second)?],
        })
    }

    /// Returns the account that has `id` on this machine. The ID of root is the same everywhere,
    /// and that of a `DynamicUser=` is corrected by systemd, so neither has a result.
    pub fn find_by_id(kind: AccountKind, id: u32) -> Option<Account> {
        if id == 0 || system::is_dynamic_id(id) {
            return None;
        }
        Account::new(kind, &system::lookup_account_name(kind.database(), id)?)
    }

    /// Returns the account's ID on this machine.
    pub fn find_id(&self) -> Option<u32> {
        system::lookup_account_id(self.kind.database(), &self.name)
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            AccountKind::Group => write!(f, "group {}", self.name),
            AccountKind::User => write!(f, "user {}", self.name),
        }
    }
}

/// Describes how the ID of `account` differs between two nodes, each given by its name and that ID.
pub fn describe_ids(account: &str, one: (&str, Option<u32>), other: (&str, Option<u32>)) -> String {
    match (one, other) {
        ((one, Some(id)), (other, Some(other_id))) => {
            format!("{account} has ID {id} on {one} and {other_id} on {other}")
        }
        ((node, None), _) | (_, (node, None)) => format!("{account} is missing on {node}"),
    }
}

/// The accounts of one node, each with its ID.
pub struct AccountTables<'a> {
    pub node: &'a str,
    pub users: &'a BTreeMap<String, u32>,
    pub groups: &'a BTreeMap<String, u32>,
}

impl AccountTables<'_> {
    fn select(&self, kind: AccountKind) -> &BTreeMap<String, u32> {
        match kind {
            AccountKind::Group => self.groups,
            AccountKind::User => self.users,
        }
    }
}

/// The accounts whose IDs differ, and the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Misalignment {
    pub text: String,
    /// A clause that introduces the commands.
    pub instruction: String,
    /// The lines of a shell script.
    pub commands: Vec<String>,
}

impl Misalignment {
    /// Returns the instruction and the commands on one line.
    pub fn to_hint(&self) -> String {
        format!("{}: `{}`", self.instruction, self.commands.join("; "))
    }
}

/// The treatment of the accounts that a node lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingAccounts {
    Create,
    OnlyFreeTheirIds,
}

/// Returns the commands with which the `accounts` get the same IDs on `other` as on `reference`, or
/// `None` if they have them already. An account that occupies such an ID is moved to an unused one.
pub fn plan_alignment<'a>(
    accounts: impl IntoIterator<Item = &'a Account>,
    reference: &AccountTables<'_>,
    other: &AccountTables<'_>,
    missing: MissingAccounts,
) -> Option<Misalignment> {
    let (mut users, mut groups) = (other.users.clone(), other.groups.clone());
    let (mut differences, mut commands, mut moved) = (Vec::new(), Vec::new(), Vec::new());
    for account in accounts {
        let (kind, name) = (account.kind, &account.name);
        let Some(&id) = reference.select(kind).get(name) else {
            continue;
        };
        let found = other.select(kind).get(name).copied();
        if found == Some(id) {
            continue;
        }
        let ids = ((reference.node, Some(id)), (other.node, found));
        differences.push(describe_ids(&account.to_string(), ids.0, ids.1));
        let has_group = groups.contains_key(name);
        let table = match kind {
            AccountKind::Group => &mut groups,
            AccountKind::User => &mut users,
        };
        let mut assign = |table: &mut BTreeMap<String, u32>, account: &Account, id| {
            let previous = table.insert(account.name.clone(), id);
            if previous.is_some() || missing == MissingAccounts::Create {
                commands.push(format_command(account, previous, id, has_group));
            }
            if previous.is_some() && !moved.contains(&account.name) {
                moved.push(account.name.clone());
            }
        };
        let occupant = table.iter().find(|(_, other)| **other == id);
        if let Some(occupant) = occupant.and_then(|(name, _)| Account::new(kind, name))
            && let Some(unused) = find_unused_id(id, [table, reference.select(kind)])
        {
            assign(table, &occupant, unused);
        }
        assign(table, account, id);
    }
    if differences.is_empty() {
        return None;
    }
    if differences.len() > MAX_NAMED_ACCOUNTS {
        let count = differences.split_off(MAX_NAMED_ACCOUNTS).len();
        differences.push(format!("and {count} more differ"));
    }
    let mut instruction = format!("on {}, run as root", other.node);
    if !moved.is_empty() {
        commands.insert(0, REOWN_FUNCTION.to_owned());
        instruction += &format!(", while no process of {} is running", moved.join(" or "));
    }
    Some(Misalignment {
        text: differences.join(", "),
        instruction,
        commands,
    })
}

/// Returns the highest ID in the range of `id` that is in neither table.
fn find_unused_id(id: u32, tables: [&BTreeMap<String, u32>; 2]) -> Option<u32> {
    let limit = ID_LIMITS[usize::from(id >= ID_LIMITS[0])];
    let is_used = |id: &u32| {
        tables
            .iter()
            .any(|table| table.values().any(|other| other == id))
    };
    (1..limit).rev().find(|id| !is_used(id))
}

/// The files are given to the account by name, so that nothing changes if the first command fails.
fn format_command(account: &Account, previous: Option<u32>, id: u32, has_group: bool) -> String {
    let name = &account.name;
    match (account.kind, previous) {
        (AccountKind::Group, Some(old)) => {
            format!("groupmod -g {id} {name}; reown -gid {old} :{name}")
        }
        (AccountKind::User, Some(old)) => {
            format!("usermod -u {id} {name}; reown -uid {old} {name}")
        }
        (AccountKind::Group, None) => format!("groupadd -g {id} {name}"),
        (AccountKind::User, None) if has_group => format!("useradd -r -u {id} -g {name} {name}"),
        (AccountKind::User, None) => format!("useradd -r -u {id} -N {name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn align(owner: &str, reference: &[(&str, u32)], other: &[(&str, u32)]) -> Vec<String> {
        let [reference, other] = [reference, other].map(|table| {
            BTreeMap::from_iter(table.iter().map(|(name, id)| (name.to_string(), *id)))
        });
        let tables = |node, table| AccountTables {
            node,
            users: table,
            groups: table,
        };
        let accounts = Vec::from_iter(owner.split(' ').filter_map(Account::parse_owner).flatten());
        let plan = plan_alignment(
            &accounts,
            &tables("a", &reference),
            &tables("b", &other),
            MissingAccounts::Create,
        );
        let mut commands = plan.map_or_else(Vec::new, |plan| plan.commands);
        commands.retain(|command| command != REOWN_FUNCTION);
        commands
    }

    #[test]
    fn exchanged_ids_pass_through_one_that_neither_node_uses() {
        let reference = [("mq", 105), ("ldap", 106), ("other", 999)];
        assert!(align("mq:mq ldap", &reference, &reference).is_empty());
        assert_eq!(
            align("mq ldap", &reference, &[("mq", 106), ("ldap", 105)]),
            [
                "usermod -u 998 ldap; reown -uid 105 ldap",
                "usermod -u 105 mq; reown -uid 106 mq",
                "usermod -u 106 ldap; reown -uid 998 ldap",
            ]
        );
    }

    #[test]
    fn missing_user_is_added_with_its_group() {
        assert_eq!(
            align(":mq mq", &[("mq", 105)], &[]),
            ["groupadd -g 105 mq", "useradd -r -u 105 -g mq mq"]
        );
    }

    #[test]
    fn names_cannot_inject_commands() {
        for text in ["", ":", "a:", "a:b:c", "-r", "a;b", "$(a)", "a b"] {
            assert_eq!(Account::parse_owner(text), None, "{text}");
        }
    }
}
