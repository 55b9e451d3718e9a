//! Compares the configuration files, program version and accounts of two nodes.
//!
//! Each node gathers its own [`NodeFacts`]. The comparison is a pure function.

use super::accounts::{
    Account, AccountKind, AccountTables, Misalignment, MissingAccounts, plan_alignment,
};
use super::check::{ConfigFinding, ConfigFindings, Severity};
use super::{Cluster, Module, limits, system};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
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
    /// The owners of the data of each module that runs on the node.
    #[serde(default)]
    pub data_owners: BTreeMap<String, DataOwners>,
    /// The local users and those in `owners` of a module, with their UIDs.
    pub users: BTreeMap<String, u32>,
    /// The same for the groups.
    pub groups: BTreeMap<String, u32>,
    /// The current time, in milliseconds since the Unix epoch.
    pub clock: u64,
}

/// The accounts whose IDs matter for one module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataOwners {
    /// The module's `owners`, and the owners of its directories.
    pub accounts: BTreeSet<Account>,
    /// True if a directory belongs to an account that `owners` does not list. The data then
    /// probably has the IDs of the other node.
    pub has_unexpected_owner: bool,
}

impl NodeFacts {
    /// Returns the differences from `other` in the IDs of the owners of `module`, with the commands
    /// that correct them on `other`. Accounts that come from a directory service are compared only
    /// if `owners` lists them.
    pub fn compare_owners(&self, module: &str, other: &NodeFacts) -> Option<Misalignment> {
        let accounts = &self.data_owners.get(module)?.accounts;
        let is_complete = other.users.len().max(other.groups.len()) < limits::MAX_ACCOUNTS;
        let is_comparable = is_complete && other.data_owners.contains_key(module);
        let missing = MissingAccounts::Create;
        plan_alignment(accounts, &self.tables(), &other.tables(), missing).filter(|_| is_comparable)
    }

    fn tables(&self) -> AccountTables<'_> {
        AccountTables {
            node: &self.node,
            users: &self.users,
            groups: &self.groups,
        }
    }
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
    let table = |kind: AccountKind| {
        let text = std::fs::read_to_string(format!("/etc/{}", kind.database())).unwrap_or_default();
        let owners = local_modules.clone().flat_map(|module| &module.owners);
        let declared = owners
            .filter(|account| account.kind == kind)
            .filter_map(|account| Some((account.name.clone(), account.find_id()?)));
        let local = system::parse_accounts(&text).take(limits::MAX_ACCOUNTS);
        local.chain(declared).collect()
    };
    let data_owners = local_modules
        .clone()
        .map(|module| (module.name.clone(), read_data_owners(module)));
    NodeFacts {
        node: node.into(),
        version: version.into(),
        cluster: cluster.digest.clone(),
        modules: modules
            .iter()
            .map(|module| (module.name.clone(), module.digest.clone()))
            .collect(),
        module_nodes: modules
            .iter()
            .map(|module| {
                let nodes = module
                    .nodes
                    .iter()
                    .map(|&id| cluster.node_name(id).to_owned());
                (module.name.clone(), nodes.collect())
            })
            .collect(),
        data_owners: data_owners.collect(),
        users: table(AccountKind::User),
        groups: table(AccountKind::Group),
        clock: SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_millis() as u64),
    }
}

fn read_data_owners(module: &Module) -> DataOwners {
    let mut accounts = module.owners.clone();
    for replicate in &module.replicate {
        if let Ok(metadata) = std::fs::metadata(&replicate.directory) {
            accounts.extend(Account::find_by_id(AccountKind::User, metadata.uid()));
            accounts.extend(Account::find_by_id(AccountKind::Group, metadata.gid()));
        }
    }
    DataOwners {
        has_unexpected_owner: accounts != module.owners,
        accounts,
    }
}

/// Returns the differences in configuration, version, clock and accounts between two nodes. Unless
/// the data shows otherwise, the accounts of `a` count as correct.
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
    compare_data_owners(a, b, &mut findings);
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
                with.module_nodes
                    .get(*name)
                    .is_none_or(|nodes| nodes.contains(&without.node))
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

fn compare_data_owners(a: &NodeFacts, b: &NodeFacts, findings: &mut ConfigFindings<'_>) {
    for module in a.data_owners.keys() {
        let mut nodes = [a, b];
        nodes.sort_by_key(|facts| {
            let owners = facts.data_owners.get(module);
            owners.is_some_and(|owners| owners.has_unexpected_owner)
        });
        let [first, second] = nodes;
        let found = first.compare_owners(module, second);
        if let Some(found) = found.or_else(|| second.compare_owners(module, first)) {
            let text = format!("the owners of the data of {module} differ: {}", found.text);
            findings.add(Severity::Error, text, found.to_hint());
        }
    }
}

#[cfg(test)]
#[path = "tests/compare.rs"]
mod tests;
