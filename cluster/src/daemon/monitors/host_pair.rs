//! Compares this host with one other, and answers the queries of that one.

use crate::daemon::node::{Freshness, Node, VersionedInventory};
use crate::hosts::compare::{Host, Hosts, list_differences};
use crate::hosts::conditions::name_differences;
use crate::hosts::ledger::{self, Finding};
use cluster_api::hosts::{DifferenceRecord, HostQuery, HostReport, Inventory, Standing};
use cluster_config::Module;
use cluster_core::NodeId;
use cluster_core::failover::ReasonCode;
use fsrepl_types::report::{Failure, FailureKind};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

/// Sends a query to another node.
pub type QueryPeer = fn(&Node, NodeId, HostQuery) -> Result<HostReport, Failure>;

/// The result of one comparison.
pub struct Comparison {
    names: [String; 2],
    inventories: [Arc<Inventory>; 2],
    pub findings: Vec<Finding>,
    /// False if the nodes keep no records, because they are not compared for any module.
    pub is_recorded: bool,
}

impl Comparison {
    pub fn hosts(&self) -> Hosts<'_> {
        let [local, peer] = [0, 1].map(|index| Host {
            name: &self.names[index],
            inventory: &self.inventories[index],
        });
        Hosts { local, peer }
    }
}

pub fn list_modules(node: &Node) -> Vec<Arc<Module>> {
    let handles = node.modules.list().into_iter();
    handles.map(|handle| handle.module).collect()
}

/// Returns the nodes with which this one is compared, each with the modules that need it. Every
/// member of a farm is compared with the first, so that one odd member causes one warning.
pub fn list_pairs(node: &Node) -> BTreeMap<NodeId, Vec<Arc<Module>>> {
    let mut pairs = BTreeMap::<NodeId, Vec<Arc<Module>>>::new();
    for module in list_modules(node) {
        let peers = match &module.nodes[..] {
            [first, others @ ..] if *first == node.config.local_id => others,
            [first, ..] => std::slice::from_ref(first),
            [] => &[],
        };
        for peer in peers {
            pairs.entry(*peer).or_default().push(module.clone());
        }
    }
    pairs
}

/// Handles [`cluster_api::Request::DescribeHost`].
pub fn describe_host(node: &Node, query: &HostQuery) -> Result<HostReport, Failure> {
    let freshness = match query.rescans {
        true => Freshness::Current,
        false => Freshness::Paced,
    };
    let latest = node.hosts.read_local(&list_modules(node), freshness)?;
    let is_known = query.known_version == Some(latest.version);
    Ok(HostReport {
        version: latest.version,
        inventory: (!is_known).then(|| Inventory::clone(&latest.inventory)),
        records: node.hosts.ledgers.list_records(&query.from),
    })
}

/// Compares the hosts, and updates their records.
pub fn compare_with(
    node: &Node,
    peer: NodeId,
    freshness: Freshness,
    query_peer: QueryPeer,
) -> Result<Comparison, Failure> {
    let (theirs, their_records) = fetch_report(node, peer, freshness, query_peer)?;
    let ours = node.hosts.read_local(&list_modules(node), freshness)?;

    let mut modules = list_pairs(node).remove(&peer).unwrap_or_default();
    // A system needs nothing of its hosts.
    modules.retain(|module| !module.is_system());
    let is_shared = |module: &Arc<Module>| {
        ours.inventory.needs.contains_key(&module.name) && theirs.needs.contains_key(&module.name)
    };
    let peer_name = node.config.cluster.node_name(peer);
    let mut comparison = Comparison {
        is_recorded: modules.iter().any(is_shared),
        names: [node.name().to_owned(), peer_name.to_owned()],
        inventories: [ours.inventory, theirs],
        findings: Vec::new(),
    };

    let hosts = comparison.hosts();
    let differences = list_differences(hosts);
    let now = SystemTime::now();
    let mut findings = Vec::new();
    let mut is_first = false;
    if comparison.is_recorded {
        node.hosts.ledgers.update(peer_name, |our_records| {
            let ledgers = [our_records, their_records.as_deref()];
            // The peer may have compared first, and the logs of both must show the result.
            is_first = our_records.is_none();
            findings = ledger::review(differences, ledgers, now);
            let previous = our_records.unwrap_or_default();
            Some(ledger::build_records(hosts, &findings, previous))
        });
    } else {
        findings = ledger::review(differences, [Some(&[]), None], now);
    }

    if is_first {
        log_initial_differences(node, peer_name, &modules, &findings);
    }
    comparison.findings = findings;
    Ok(comparison)
}

fn fetch_report(
    node: &Node,
    peer: NodeId,
    freshness: Freshness,
    query_peer: QueryPeer,
) -> Result<(Arc<Inventory>, Option<Vec<DifferenceRecord>>), Failure> {
    let known = node.hosts.peers.lock().get(&peer).cloned();
    let query = HostQuery {
        from: node.name().to_owned(),
        known_version: known.as_ref().map(|known| known.version),
        rescans: freshness == Freshness::Current,
    };
    let report = query_peer(node, peer, query)?;

    let inventory = report.inventory.map(Arc::new);
    let Some(inventory) = inventory.or(known.map(|known| known.inventory)) else {
        let operation = format!("cannot query {}", node.config.cluster.node_name(peer));
        let reason = "its response has no inventory";
        return Err(Failure::new(FailureKind::Failed, operation, reason, ""));
    };
    let latest = VersionedInventory {
        version: report.version,
        inventory: inventory.clone(),
    };
    node.hosts.peers.lock().insert(peer, latest);
    Ok((inventory, report.records))
}

fn log_initial_differences(node: &Node, peer: &str, modules: &[Arc<Module>], found: &[Finding]) {
    let initial = found.iter().filter(|one| one.standing == Standing::Initial);
    let differences = Vec::from_iter(initial.map(|finding| &finding.difference));
    if differences.is_empty() {
        return;
    }

    let text = format!(
        "the first comparison with {peer} has found {} differences, which are accepted unless the \
         application needs them: {}",
        differences.len(),
        name_differences(&differences).join(", ")
    );
    for module in modules {
        let store = &node.status_store;
        store.log_notice(&module.name, &text, ReasonCode::HostsCompared);
    }
}
