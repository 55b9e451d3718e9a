//! Warns about scripts that root runs and another user can change (ADR 89).
//!
//! The daemon still runs them: refusing would turn a wrong file mode into an outage, or prevent a
//! failover. The files are examined in a thread of their own, so the status never waits for them.

use super::node::Node;
use crate::api::codes::FindingCode;
use crate::api::status::Warning;
use cluster_config::writers::WriterPolicy;
use std::io;
use std::sync::Arc;
use std::time::Duration;

const AUDIT_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the thread that examines the configuration for as long as the daemon runs.
pub(super) fn spawn_monitor(node: &Arc<Node>) -> io::Result<()> {
    let node = Arc::downgrade(node);
    let poll_loop = move || {
        while let Some(node) = node.upgrade() {
            // Learn of new secrets even if no client requests anything before they are replaced.
            node.secrets.refresh();
            let found = find_unsafe_scripts(&node);
            let previous = std::mem::replace(&mut *node.unsafe_scripts.lock(), found.clone());
            for warning in found.iter().filter(|warning| !previous.contains(warning)) {
                tracing::warn!("{}", warning.text);
            }
            drop(node);
            std::thread::sleep(AUDIT_INTERVAL);
        }
    };
    let thread = std::thread::Builder::new().name("audit".into());
    thread.spawn(poll_loop).map(drop)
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
