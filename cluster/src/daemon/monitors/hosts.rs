//! Compares this host with the other nodes of its modules, and publishes the conditions.

use super::host_pair::{Comparison, QueryPeer, compare_with, list_pairs};
use crate::daemon::node::{Freshness, Node};
use crate::hosts::compare::has_id_conflict;
use crate::hosts::conditions::{format_item, list_conditions};
use crate::hosts::scan::owners::SearchRequest;
use crate::hosts::{limits, system_users};
use crate::io_queue::IoQueue;
use crate::module::audit::sanitize;
use cluster_api::health::store::Monitor;
use cluster_api::health::{Condition, ConditionCode};
use cluster_api::hosts::Subject;
use cluster_config::{Module, ReplicateConfig};
use cluster_core::NodeId;
use cluster_core::failover::State;
use fsrepl::panics::catch_panic;
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// The time for which comparisons may fail, as while a daemon starts or systemd is reloaded.
const FAILURE_TOLERANCE: Duration = Duration::from_secs(25);
/// The templates whose files belong to the accounts of a container, and not to those of the host.
const CONTAINER_TEMPLATES: &[&str] = &["docker", "k3s", "podman"];

/// Lets [`request_round`] and [`refresh`] start comparisons.
pub fn install(node: &Arc<Node>, query_peer: QueryPeer) {
    let weak_node = Arc::downgrade(node);
    let monitor = Mutex::new(HostMonitor {
        query_peer,
        pairs: BTreeMap::new(),
    });
    let run = move |freshness, dropped: u64| {
        // A dropped request may have been that of a command.
        let freshness = if dropped > 0 {
            Freshness::Current
        } else {
            freshness
        };
        if let Some(node) = weak_node.upgrade() {
            // After a panic, the report expires.
            catch_panic(|| monitor.lock().run_round(&node, freshness));
        }
    };
    node.hosts.rounds.get_or_init(|| IoQueue::new(1, run));
}

/// Starts a comparison in the background.
pub fn request_round(node: &Node) {
    if let Some(rounds) = node.hosts.rounds.get() {
        rounds.push(Freshness::Paced);
    }
}

/// Examines the hosts again, and waits briefly for the result. A hung disk leaves the previous one.
pub fn refresh(node: &Node) {
    if let Some(rounds) = node.hosts.rounds.get() {
        rounds.push(Freshness::Current);
        rounds.flush(limits::REFRESH_TIMEOUT);
    }
}

struct HostMonitor {
    query_peer: QueryPeer,
    pairs: BTreeMap<NodeId, PairState>,
}

#[derive(Default)]
struct PairState {
    /// The conditions of the last comparison, which stay valid while the peer is down.
    conditions: Vec<Condition>,
    failing_since: Option<Instant>,
    /// The modules whose report exists, and can therefore expire.
    reported: BTreeSet<String>,
}

impl HostMonitor {
    fn run_round(&mut self, node: &Node, freshness: Freshness) {
        let pairs = list_pairs(node);
        let has_ended = |peer: &NodeId, _: &mut PairState| !pairs.contains_key(peer);
        for (peer, _) in self.pairs.extract_if(.., has_ended) {
            let name = node.config.cluster.node_name(peer);
            node.hosts.ledgers.update(name, |_| None);
            node.hosts.peers.lock().remove(&peer);
        }

        let mut reports = BTreeMap::<&str, Vec<Condition>>::new();
        for (&peer, modules) in &pairs {
            let state = self.pairs.entry(peer).or_default();
            for module in modules {
                if state.reported.insert(module.name.clone()) {
                    publish(node, &module.name, Vec::new());
                }
            }

            let problem = state.update(node, peer, modules, freshness, self.query_peer);
            for module in modules {
                let name = &module.name;
                let own = state.conditions.iter().filter(|one| one.module == *name);
                let report = reports.entry(name).or_default();
                report.extend(own.cloned());
                report.extend(problem.iter().map(|it| describe_gap(node, peer, name, it)));
            }
        }

        for (module, conditions) in reports {
            publish(node, module, conditions);
        }
        node.update_conditions();
    }
}

fn publish(node: &Node, module: &str, conditions: Vec<Condition>) {
    // The module may have been removed during the comparison.
    if node.modules.get(module).is_some() {
        let expires_at = Instant::now() + limits::REPORT_LIFETIME;
        let store = &node.status_store;
        store.publish_conditions(Monitor::Hosts, module, conditions, Some(expires_at));
    }
}

impl PairState {
    /// Compares the hosts. Returns the reason if that keeps failing although the peer responds.
    fn update(
        &mut self,
        node: &Node,
        peer: NodeId,
        modules: &[Arc<Module>],
        freshness: Freshness,
        query_peer: QueryPeer,
    ) -> Option<Failure> {
        if !node.is_reachable(peer) {
            self.failing_since = None;
            return None;
        }
        let comparison = match compare_with(node, peer, freshness, query_peer) {
            Ok(comparison) => comparison,
            // Other monitors report a daemon that does not respond.
            Err(failure) if failure.kind == FailureKind::Unreachable => return None,
            Err(failure) => {
                let since = self.failing_since.get_or_insert_with(Instant::now);
                return (since.elapsed() >= FAILURE_TOLERANCE).then_some(failure);
            }
        };

        self.failing_since = None;
        self.conditions.clear();
        let hosts = comparison.hosts();
        let overdue_before = SystemTime::now() - node.hosts.grace_period();
        for module in modules {
            let name = &module.name;
            if module.is_system() {
                let found = system_users::list_conditions(hosts, name);
                self.conditions.extend(found);
            } else if comparison.is_recorded {
                let found = list_conditions(hosts, name, &comparison.findings, overdue_before);
                self.conditions.extend(found);
                self.conditions
                    .extend(search_owners(node, module, &comparison));
            }
        }
        None
    }
}

fn describe_gap(node: &Node, peer: NodeId, module: &str, failure: &Failure) -> Condition {
    let mut names = [node.name(), node.config.cluster.node_name(peer)];
    names.sort_unstable();
    let [one, other] = names;

    let condition = if failure.kind == FailureKind::Usage {
        let text = format!("{one} and {other} are not compared, because one does not support it.");
        Condition::new(ConditionCode::HostsChanged, module, "", text)
            .with_next_step("Install the same version of understudy on both.")
    } else {
        let reason = sanitize(&failure.without_hint());
        let text = format!("{one} and {other} cannot be compared: {reason}.");
        Condition::new(ConditionCode::StatusUnknown, module, "", text)
            .with_next_step("Correct that, and check with `understudy align --dry-run`.")
    };
    condition.with_item(format!("{}-gap", format_item(names)))
}

/// Has the module's files searched for their owners while some IDs differ. Returns a condition if
/// that fails.
fn search_owners(node: &Node, module: &Module, comparison: &Comparison) -> Option<Condition> {
    let mut request = SearchRequest::default();
    for finding in &comparison.findings {
        if let Subject::Account(account) = &finding.difference.subject
            && has_id_conflict(comparison.hosts(), account)
        {
            request.conflicts.push(account.clone());
        }
    }

    // A search through the primary's FUSE mount would fill the engine's caches.
    let status = node.status_store.local_module_status(&module.name)?;
    let select = |table: &ReplicateConfig| match &table.volume {
        Some(volume) => volume.mount.clone().filter(|_| status.serves),
        None => (status.state == State::Second).then(|| table.directory.clone()),
    };
    let template = module.template.unwrap_or_default();
    if !module.is_dataless && !CONTAINER_TEMPLATES.contains(&template) {
        request.directories = module.replicate.iter().filter_map(select).collect();
    }
    node.hosts.owners.follow(&module.name, request);

    let error = node.hosts.owners.find_lasting_error(&module.name)?;
    let name = &module.name;
    let text = format!("The owners of the files of {name} are unknown, and some IDs differ.");
    let condition = Condition::new(ConditionCode::StatusUnknown, name, node.name(), text);
    let paths = vec![sanitize(&error)];
    Some(condition.with_item("file-owners").with_paths(paths))
}
