//! Lists the differences between two inventories.

use super::places;
use cluster_api::hosts::{Content, FileEntry, Inventory, Subject};
use cluster_config::accounts::{Account, AccountKind};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The length of a fingerprint, in hexadecimal digits.
const FINGERPRINT_LEN: usize = 32;

/// One node of a comparison.
#[derive(Clone, Copy)]
pub struct Host<'a> {
    pub name: &'a str,
    pub inventory: &'a Inventory,
}

/// Two nodes, as one of them sees them.
#[derive(Clone, Copy)]
pub struct Hosts<'a> {
    pub local: Host<'a>,
    pub peer: Host<'a>,
}

impl<'a> Hosts<'a> {
    /// Returns the nodes in an order that is the same on both.
    pub fn sort(&self) -> [Host<'a>; 2] {
        let mut both = [self.local, self.peer];
        both.sort_by_key(|host| host.name);
        both
    }

    pub fn inventories(&self) -> [&'a Inventory; 2] {
        [self.local.inventory, self.peer.inventory]
    }

    /// Returns true if both nodes have examined `path`.
    pub fn covers(&self, path: &Path) -> bool {
        self.inventories().iter().all(|one| one.covers(path))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub subject: Subject,
    pub kind: Kind,
    /// A clause that says how the hosts differ. It reveals no content.
    pub text: String,
    /// Changes with the state of either host.
    pub fingerprint: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    OnlyLocal,
    OnlyOnPeer,
    /// Both hosts have the subject, in different forms.
    Changed,
}

/// Returns the differences, in the order of their subjects.
pub fn list_differences(hosts: Hosts<'_>) -> Vec<Difference> {
    let mut comparison = Comparison {
        hosts,
        found: Vec::new(),
    };
    comparison.add_accounts(AccountKind::Group);
    comparison.add_accounts(AccountKind::User);
    comparison.add_logins();
    comparison.add_members();
    comparison.add_files();
    comparison.add_software();

    let mut found = comparison.found;
    found.sort_by(|left, right| left.subject.cmp(&right.subject));
    found
}

/// Returns true if `account` has different IDs on the hosts, or has one that belongs to another
/// account on the host that lacks it.
pub fn has_id_conflict(hosts: Hosts<'_>, account: &Account) -> bool {
    let [local, peer] = hosts.inventories();
    match (local.find_id(account), peer.find_id(account)) {
        (Some(id), Some(other_id)) => id != other_id,
        (Some(id), None) => peer.is_id_taken(account.kind, id) && !is_alias(hosts, account, id),
        (None, Some(id)) => local.is_id_taken(account.kind, id) && !is_alias(hosts, account, id),
        (None, None) => false,
    }
}

/// Returns true if `id` also belongs to an account that has it on both hosts.
pub fn is_alias(hosts: Hosts<'_>, account: &Account, id: u32) -> bool {
    let [ours, theirs] = hosts.inventories().map(|one| one.list_ids(account.kind));
    let mut holders = ours.iter().filter(|(_, other)| **other == id);
    holders.any(|(name, _)| theirs.get(name) == Some(&id))
}

struct Comparison<'a> {
    hosts: Hosts<'a>,
    found: Vec<Difference>,
}

fn list_keys<K: Ord, V>(maps: [&BTreeMap<K, V>; 2]) -> BTreeSet<&K> {
    maps.into_iter().flat_map(BTreeMap::keys).collect()
}

impl Comparison<'_> {
    /// Adds a difference unless the local and the peer's state are equal. `describe` is called if
    /// both hosts have the subject.
    fn add(
        &mut self,
        subject: Subject,
        states: [Option<String>; 2],
        describe: impl FnOnce() -> String,
    ) {
        let Hosts { local, peer } = self.hosts;
        let (kind, text) = match &states {
            [ours, theirs] if ours == theirs => return,
            [Some(_), None] => (Kind::OnlyLocal, format!("only on {}", local.name)),
            [None, Some(_)] => (Kind::OnlyOnPeer, format!("only on {}", peer.name)),
            _ => (Kind::Changed, describe()),
        };

        let mut named = [(local.name, &states[0]), (peer.name, &states[1])];
        named.sort();
        let digest = blake3::hash(serde_json::json!(named).to_string().as_bytes());
        self.found.push(Difference {
            subject,
            kind,
            text,
            fingerprint: digest.to_hex()[..FINGERPRINT_LEN].to_owned(),
        });
    }

    fn add_accounts(&mut self, kind: AccountKind) {
        let hosts = self.hosts;
        let tables = hosts.inventories().map(|one| one.list_ids(kind));
        for name in list_keys(tables.each_ref()) {
            let account = Account {
                kind,
                name: name.clone(),
            };
            let ids = tables.each_ref().map(|table| table.get(name));
            let states = ids.map(|id| id.map(u32::to_string));
            self.add(Subject::Account(account.clone()), states, || {
                describe_both(hosts, "ID", |one| one.find_id(&account))
            });
        }
    }

    fn add_logins(&mut self) {
        let [local, peer] = self.hosts.inventories();
        for (name, ours) in &local.users {
            let Some(theirs) = peer.users.get(name) else {
                continue;
            };
            let logins = [ours, theirs].map(|user| Some(serde_json::json!(user.login).to_string()));
            self.add(Subject::Login(name.clone()), logins, || {
                "another primary group, home directory or shell".into()
            });

            let passwords = [ours, theirs].map(|user| Some(user.password.clone()));
            self.add(Subject::Password(name.clone()), passwords, || {
                "another password hash or ageing".into()
            });
        }
    }

    fn add_members(&mut self) {
        let tables = self.hosts.inventories().map(|one| &one.groups);
        for group in list_keys(tables) {
            let entries = tables.map(|table| table.get(group));
            let members = entries.iter().flatten().flat_map(|entry| &entry.members);
            for user in BTreeSet::from_iter(members) {
                let subject = Subject::Member {
                    user: user.clone(),
                    group: group.clone(),
                };
                let states = entries.map(|entry| entry?.members.get(user).cloned());
                self.add(subject, states, String::new);
            }
        }
    }

    fn add_files(&mut self) {
        let hosts = self.hosts;
        let tables = hosts.inventories().map(|one| &one.files);
        for path in list_keys(tables) {
            let entries = tables.map(|table| table.get(path));
            let is_readable = |entry: &FileEntry| !matches!(entry.content, Content::Unreadable(_));
            let is_equal = entries[0] == entries[1] && entries[0].is_some_and(is_readable);
            if is_equal || !hosts.covers(path) || is_explained(hosts, path, entries) {
                continue;
            }

            // The job of a module is parked on its secondary.
            let mut needs = hosts.local.inventory.needs.values();
            let is_switched = needs.any(|needs| needs.jobs.contains(path));
            let has_error = !entries.into_iter().flatten().all(is_readable);
            let states = [hosts.local, hosts.peer].map(|host| {
                let Some(entry) = host.inventory.files.get(path) else {
                    // An error does not show that the other host has the file.
                    return has_error.then(String::new);
                };
                let is_parked = entry.is_parked && !is_switched;
                // Two files that cannot be read are not known to be equal.
                let node = if is_readable(entry) { "" } else { host.name };
                let state = (&entry.content, &entry.access, is_parked, node);
                Some(serde_json::json!(state).to_string())
            });
            self.add(Subject::File(path.clone()), states, || {
                describe_file(hosts, path)
            });
        }
    }

    fn add_software(&mut self) {
        let hosts = self.hosts;
        let software = hosts.inventories().map(|one| &one.software);
        let tables = software.map(|one| &one.packages);
        for name in list_keys(tables) {
            if places::is_own_package(name) {
                continue;
            }
            // An upgrade of a package that only one host has is no new difference.
            let is_on_both = tables.iter().all(|table| table.contains_key(name));
            let states = tables.map(|table| {
                let version = &table.get(name)?.version;
                Some(if is_on_both { version } else { name }.clone())
            });
            self.add(Subject::Package(name.clone()), states, || {
                describe_both(hosts, "version", |one| find_version(one, name).cloned())
            });
        }

        let [ours, theirs] = software.map(|one| &one.locales);
        for name in ours.symmetric_difference(theirs) {
            let states = [ours, theirs].map(|locales| locales.get(name).cloned());
            self.add(Subject::Locale(name.clone()), states, String::new);
        }
    }
}

pub fn find_version<'a>(inventory: &'a Inventory, package: &str) -> Option<&'a String> {
    Some(&inventory.software.packages.get(package)?.version)
}

/// Returns true if `path` is an empty directory on one host, and is missing on the other.
pub fn is_lone_empty_directory(hosts: Hosts<'_>, path: &Path) -> bool {
    let tables = hosts.inventories().map(|one| &one.files);
    let files = match tables.map(|files| files.contains_key(path)) {
        [true, false] => tables[0],
        [false, true] => tables[1],
        _ => return false,
    };
    // The entries of a directory follow it in the order of paths.
    let next = files.range(path.to_owned()..).nth(1);
    files[path].content == Content::Directory && next.is_none_or(|(it, _)| !it.starts_with(path))
}

/// Returns true if a file is no difference of its own. A directory that one host lacks is
/// represented by its files, and an unmodified file of a package by that package.
fn is_explained(hosts: Hosts<'_>, path: &Path, entries: [Option<&FileEntry>; 2]) -> bool {
    let is_installed_equally = |package: &String| {
        let [ours, theirs] = hosts.inventories().map(|one| find_version(one, package));
        ours.is_some() && ours == theirs
    };
    match entries {
        [Some(only), None] | [None, Some(only)] => match &only.package {
            Some(package) => !is_installed_equally(package),
            None => only.content == Content::Directory && !is_lone_empty_directory(hosts, path),
        },
        [Some(ours), Some(theirs)] => {
            let are_unmodified = ours.package.is_some() && theirs.package.is_some();
            are_unmodified && ours.access == theirs.access && ours.is_parked == theirs.is_parked
        }
        [None, None] => true,
    }
}

/// Returns a clause such as `ID 5 on node1, 6 on node2`.
fn describe_both<T: ToString>(
    hosts: Hosts<'_>,
    property: &str,
    read: impl Fn(&Inventory) -> Option<T>,
) -> String {
    let clauses = hosts.sort().map(|host| {
        let value = read(host.inventory).map_or_else(|| "none".into(), |value| value.to_string());
        format!("{value} on {}", host.name)
    });
    format!("{property} {}", clauses.join(", "))
}

/// Describes a file that both hosts have, or that one cannot examine.
fn describe_file(hosts: Hosts<'_>, path: &Path) -> String {
    let sorted = hosts.sort();
    for host in sorted {
        let content = host.inventory.files.get(path).map(|entry| &entry.content);
        if let Some(Content::Unreadable(reason)) = content {
            return format!("cannot be examined on {}: {reason}", host.name);
        }
    }

    let entries = sorted.map(|host| &host.inventory.files[path]);
    if entries[0].content != entries[1].content {
        return "other content".into();
    }
    if entries[0].access != entries[1].access {
        return describe_both(hosts, "owner and mode", |one| {
            let access = &one.files.get(path)?.access;
            Some(format!(
                "{}:{} {:04o}",
                access.user, access.group, access.mode
            ))
        });
    }
    let parked = sorted[usize::from(entries[1].is_parked)];
    format!("inactive on {}", parked.name)
}
