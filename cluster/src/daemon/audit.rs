//! Warns about scripts that root runs and another user can change (ADR 89), and about containers that can
//! modify a replica without replication (ADR 119).
//!
//! The daemon still runs those scripts: refusing would turn a wrong file mode into an outage, or prevent a
//! failover. Files and processes are examined in a thread of their own, so the status never waits for them.

use super::node::Node;
use crate::api::codes::FindingCode;
use crate::api::status::Warning;
use cluster_config::writers::WriterPolicy;
use fsrepl::engine::mount::views::list_writable_views;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

const AUDIT_INTERVAL: Duration = Duration::from_secs(10);
/// The scripts are examined only once in this many audits.
const AUDITS_PER_SCRIPT_CHECK: usize = 6;

/// Starts the thread that repeats the audit for as long as the daemon runs.
pub(super) fn spawn_monitor(node: &Arc<Node>) -> io::Result<()> {
    let node = Arc::downgrade(node);
    let poll_loop = move || {
        for round in (0..AUDITS_PER_SCRIPT_CHECK).cycle() {
            let Some(node) = node.upgrade() else { return };
            if round == 0 {
                audit_scripts(&node);
            }
            audit_mount_namespaces(&node);
            drop(node);
            std::thread::sleep(AUDIT_INTERVAL);
        }
    };
    let thread = std::thread::Builder::new().name("audit".into());
    thread.spawn(poll_loop).map(drop)
}

fn audit_scripts(node: &Node) {
    // Learn of new secrets even if no client requests anything before they are replaced.
    node.secrets.refresh();
    let found = find_unsafe_scripts(node);
    let previous = std::mem::replace(&mut *node.unsafe_scripts.lock(), found.clone());
    for warning in found.iter().filter(|warning| !previous.contains(warning)) {
        tracing::warn!("{}", warning.text);
    }
}

fn audit_mount_namespaces(node: &Node) {
    let found = find_writable_views(node);
    let previous = std::mem::replace(&mut *node.writable_views.lock(), found.clone());
    // The status names a container only until it exits.
    for (module, views) in found
        .iter()
        .filter(|(name, _)| !previous.contains_key(*name))
    {
        tracing::warn!(
            module,
            view = views[0],
            "a container or mount namespace can modify the files without replication; stop it"
        );
    }
}

fn find_writable_views(node: &Node) -> BTreeMap<String, Vec<String>> {
    let (mut modules, mut directories) = (Vec::new(), Vec::new());
    for handle in node.modules.list() {
        // Only root can open the image of a volume.
        let options = handle.module.directory_options().into_iter();
        for directory in options.filter(|directory| directory.volume.is_none()) {
            modules.push(handle.module.name.clone());
            directories.push(directory);
        }
    }
    let mut views: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (index, view) in list_writable_views(&directories) {
        views.entry(modules[index].clone()).or_default().push(view);
    }
    views
}

fn find_unsafe_scripts(node: &Node) -> Vec<Warning> {
    let handles = node.modules.list();
    let mut policy = WriterPolicy::default();
    policy.allow_writers_of(&node.config.paths.program);
    // A request to a replicated directory can block, and would then keep the daemon from exiting.
    for handle in &handles {
        policy.skip(handle.module.application_directories());
    }
    let dir = &node.config.dir;
    let mut found = (cluster_config::load_cluster(dir).iter())
        .flat_map(|cluster| policy.check_cluster(cluster, dir))
        .chain(
            handles
                .iter()
                .flat_map(|handle| policy.check_module(&handle.module)),
        )
        .collect::<Vec<_>>();
    found.sort_by(|a, b| a.cause.cmp(&b.cause));
    found.dedup_by(|a, b| a.cause == b.cause);
    let to_warning = |file: cluster_config::writers::UnsafeFile| Warning {
        code: FindingCode::UnsafeScript.into(),
        text: format!("{}; {}", file.text, file.hint),
        path: Some(file.cause),
    };
    found.into_iter().map(to_warning).collect()
}
