//! Compares the configuration files, program version and accounts of two nodes.
//!
//! Each node gathers its own [`NodeFacts`]. The comparison is a pure function.

use super::check::{ConfigFinding, ConfigFindings, Severity};
use super::{Cluster, Module, limits, system};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The largest clock difference between two nodes that is not reported. It allows for the time that
/// exchanging their clock readings takes.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(5);

/// The properties of one node that are compared with other nodes. Daemons exchange them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// The node's name.
    pub node: String,
    /// The program version.
    pub version: String,
    /// Digest of `cluster.toml`.
    pub cluster: String,
    /// The digest of each module's directory. Modules that fail to load are omitted.
    pub modules: BTreeMap<String, String>,
    /// The names of the nodes on which each of these modules runs.
    pub module_nodes: BTreeMap<String, Vec<String>>,
    /// Owner of each replicated directory that exists.
    pub owners: BTreeMap<String, Owner>,
    /// The local users and their UIDs.
    pub users: BTreeMap<String, u32>,
    /// The local groups and their GIDs.
    pub groups: BTreeMap<String, u32>,
    /// The current time, in milliseconds since the Unix epoch.
    pub clock: u64,
}

/// The owner of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The user ID.
    pub uid: u32,
    /// The user name, if the ID has one.
    pub user: Option<String>,
    /// The group ID.
    pub gid: u32,
    /// The group name, if the ID has one.
    pub group: Option<String>,
}

/// Collects the properties of this machine that are compared with other nodes. `node` is its name
/// and `version` the program version.
pub fn collect_node_properties_for_comparison(
    cluster: &Cluster,
    modules: &[Module],
    node: &str,
    version: &str,
) -> NodeFacts {
    let local_id = cluster.node(node).map(|node| node.id);
    let local_modules = modules
        .iter()
        .filter(|module| local_id.is_some_and(|id| module.nodes.contains(&id)));
    let directories = local_modules
        .flat_map(|module| &module.replicate)
        .map(|replicate| replicate.directory.as_path());
    let table = |file: &str| {
        let text = std::fs::read_to_string(file).unwrap_or_default();
        system::parse_accounts(&text)
            .take(limits::MAX_ACCOUNTS)
            .collect()
    };
    NodeFacts {
        node: node.into(),
        version: version.into(),
        cluster: cluster.digest.clone(),
        modules: modules
            .iter()
            .map(|module| (module.name.clone(), module.digest.clone()))
            .collect(),
        module_nodes: (modules.iter())
            .map(|module| {
                let nodes = module
                    .nodes
                    .iter()
                    .map(|&id| cluster.node_name(id).to_owned());
                (module.name.clone(), nodes.collect())
            })
            .collect(),
        owners: directories.filter_map(read_directory_owner).collect(),
        users: table("/etc/passwd"),
        groups: table("/etc/group"),
        clock: SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_millis() as u64),
    }
}

/// Returns the name of an account, unless only the node that runs its service knows it.
fn find_permanent_name(id: u32, lookup: fn(u32) -> Option<String>) -> Option<String> {
    lookup(id).filter(|_| !system::is_dynamic_id(id))
}

fn read_directory_owner(directory: &Path) -> Option<(String, Owner)> {
    let metadata = std::fs::metadata(directory).ok()?;
    let (uid, gid) = (metadata.uid(), metadata.gid());
    let owner = Owner {
        uid,
        user: find_permanent_name(uid, system::lookup_user_name),
        gid,
        group: find_permanent_name(gid, system::lookup_group_name),
    };
    Some((directory.display().to_string(), owner))
}

/// Returns the differences in configuration, version, clock and accounts between two nodes. The
/// order of the arguments affects only the wording.
pub fn list_differences_between_nodes(a: &NodeFacts, b: &NodeFacts) -> Vec<ConfigFinding> {
    let mut all = Vec::new();
    compare_config_digests(a, b, &mut all);
    let mut findings = ConfigFindings {
        subject: format!("nodes {} and {}", a.node, b.node),
        all: &mut all,
    };
    if a.version != b.version {
        findings.add(
            Severity::Warning,
            format!(
                "understudy has version {} on {}, but {} on {}",
                a.version, a.node, b.version, b.node
            ),
            "finish the upgrade so that all nodes run the same version",
        );
    }
    let skew = Duration::from_millis(a.clock.abs_diff(b.clock));
    if skew >= MAX_CLOCK_SKEW {
        let seconds = humantime::format_duration(Duration::from_secs(skew.as_secs()));
        findings.add(
            Severity::Note,
            format!(
                "their clocks are {seconds} apart; no decision depends on clocks, but logs are \
                 harder to correlate"
            ),
            "synchronise both with a time server",
        );
    }
    compare_directory_owners(a, b, &mut findings);
    compare_directory_owners(b, a, &mut findings);
    all.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    all.dedup();
    all
}

fn compare_config_digests(a: &NodeFacts, b: &NodeFacts, all: &mut Vec<ConfigFinding>) {
    let hint = "run `understudy config diff`, then `understudy config apply` on the node with the \
         correct files";
    let mut differ = |subject: String, difference: &str| {
        let text = format!("{difference} {} and {}", a.node, b.node);
        all.push(ConfigFinding {
            severity: Severity::Error,
            subject,
            text,
            hint: hint.into(),
        });
    };
    if a.cluster != b.cluster {
        differ("cluster".into(), "cluster.toml differs between");
    }
    for (name, digest) in &a.modules {
        if b.modules.get(name).is_some_and(|other| other != digest) {
            differ(
                format!("module {name}"),
                "its configuration directory differs between",
            );
        }
    }
    for (with, without) in [(a, b), (b, a)] {
        for name in with
            .modules
            .keys()
            .filter(|name| !without.modules.contains_key(*name))
            // A daemon reports only the modules that it runs.
            .filter(|name| {
                (with.module_nodes.get(*name)).is_none_or(|nodes| nodes.contains(&without.node))
            })
        {
            let text = format!(
                "it exists on {}, but is missing or invalid on {}",
                with.node, without.node
            );
            all.push(ConfigFinding {
                severity: Severity::Error,
                subject: format!("module {name}"),
                text,
                hint: hint.into(),
            });
        }
    }
}

/// Checks that the owner of each replicated directory on node `a` has the same numeric IDs on node
/// `b`, because ownership is replicated by ID.
fn compare_directory_owners(a: &NodeFacts, b: &NodeFacts, findings: &mut ConfigFindings<'_>) {
    for (directory, owner) in &a.owners {
        let user = Account {
            kind: "user",
            name: owner.user.as_deref(),
            id: owner.uid,
            peer_accounts: &b.users,
            add: "useradd -u",
            change: "usermod -u",
        };
        let group = Account {
            kind: "group",
            name: owner.group.as_deref(),
            id: owner.gid,
            peer_accounts: &b.groups,
            add: "groupadd -g",
            change: "groupmod -g",
        };
        for account in [user, group] {
            account.compare_with_peer(directory, a, b, findings);
        }
    }
}

struct Account<'a> {
    kind: &'static str,
    name: Option<&'a str>,
    id: u32,
    peer_accounts: &'a BTreeMap<String, u32>,
    add: &'static str,
    change: &'static str,
}

impl Account<'_> {
    fn compare_with_peer(
        &self,
        directory: &str,
        a: &NodeFacts,
        b: &NodeFacts,
        findings: &mut ConfigFindings<'_>,
    ) {
        let Account {
            kind,
            id,
            add,
            change,
            ..
        } = self;
        // A UID or GID without an account name cannot be compared. The node's own configuration
        // check reports it.
        let Some(name) = self.name else { return };
        let taken = self
            .peer_accounts
            .iter()
            .find(|(other, number)| *number == id && other.as_str() != name)
            .map(|(other, _)| other);
        match (self.peer_accounts.get(name), taken) {
            (Some(other), _) if other == id => {}
            (Some(other), _) => findings.add(
                Severity::Error,
                format!(
                    "{kind} {name}, the owner of {directory}, has ID {id} on {} and {other} on {}",
                    a.node, b.node
                ),
                format!(
                    "use the same ID on both nodes with `{change} NUMBER {name}`, then correct \
                     the ownership of its files"
                ),
            ),
            (None, Some(taken)) => findings.add(
                Severity::Error,
                format!(
                    "{kind} {name}, the owner of {directory} on {}, is missing on {}, where ID \
                     {id} belongs to {taken}",
                    a.node, b.node
                ),
                format!(
                    "give {name} the same unused ID on both nodes, then correct the ownership of \
                     its files"
                ),
            ),
            // The account may come from a directory service, which the local files do not list.
            (None, None)
                if self.peer_accounts.len() >= limits::MAX_ACCOUNTS
                    || !self.is_local_account(a) => {}
            (None, None) => findings.add(
                Severity::Error,
                format!(
                    "{kind} {name}, the owner of {directory} on {}, is missing on {}",
                    a.node, b.node
                ),
                format!("run `{add} {id} {name}` on {}", b.node),
            ),
        }
    }

    /// Returns true if the account is listed in the local account files of `a`.
    fn is_local_account(&self, a: &NodeFacts) -> bool {
        let table = if self.kind == "user" {
            &a.users
        } else {
            &a.groups
        };
        self.name.is_some_and(|name| table.contains_key(name))
    }
}

#[cfg(test)]
#[path = "tests/compare.rs"]
mod tests;
