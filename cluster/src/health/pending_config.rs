//! Warns about nodes whose files differ from the configuration that they run.

use super::Findings;
use crate::api::codes::FindingCode;
use crate::api::status::{ClusterStatus, PendingChange};
use cluster_config::changes::Activation;

/// The number of changes that a warning names.
const MAX_NAMED_CHANGES: usize = 5;

pub(super) fn warn_about_pending_config(status: &ClusterStatus, found: &mut Findings) {
    for node in status.nodes.iter().filter(|node| node.reachable) {
        let (name, config) = (&node.node, &node.config);
        if config.is_invalid {
            let text = format!(
                "the configuration files or keys on {name} have errors: run `understudy config \
                 check` there"
            );
            found.add_warning(FindingCode::ConfigInvalid, text);
        }
        if config.pending.is_empty() {
            continue;
        }
        let actions = config
            .pending
            .iter()
            .filter_map(|one| one.activation.known());
        let next_step = actions.max().unwrap_or(Activation::Reload).next_step();
        let describe = |change: &PendingChange| match &change.module {
            Some(module) => format!("{} of {module}", change.key),
            None => change.key.clone(),
        };
        let named = config.pending.iter().take(MAX_NAMED_CHANGES);
        let mut named: Vec<String> = named.map(describe).collect();
        let unnamed = (config.pending.len() - named.len()).saturating_add(config.omitted);
        named.extend((unnamed > 0).then(|| format!("and {unnamed} more")));
        let text = format!(
            "{name} does not run its configuration files (not in effect: {}): {next_step}",
            named.join(", "),
        );
        found.add_warning(FindingCode::ConfigNotApplied, text);
    }
}
