//! Describes the data that a forced promotion gives up.

use super::snapshot::build_snapshot_warning_before_promotion;
use crate::condition::table::SWITCH_OFF_PEER;
use crate::status::ModuleStatus;
use cluster_core::failover::{Accept, ReasonCode};
use fsrepl::engine::control::api::ConflictCopies;
use fsrepl_types::report::format_bytes;

const VOLUME_COPY_LIMIT: &str = "export the conflict copy of a volume at once, because a database \
    cannot use it after its node has become primary, crashed or run short of space";
const DIRECTORY_COPY_LIMIT: &str = "if a directory is too large to copy, the conflict copy has \
    only its changed files or blocks, on which a database cannot start";

/// Like [`describe_data_loss`], with the details that the engine of `target` has reported
/// as `copies`. `has_volume` is true if the module has a volume.
pub fn describe_promotion_loss(
    accept: Accept,
    module: &ModuleStatus,
    target: &str,
    copies: &ConflictCopies,
    has_volume: bool,
) -> String {
    let mut text = describe_data_loss(accept, module, target, copies.last_sync.as_deref());
    if module.dataless {
        return text;
    }

    let limit = if has_volume {
        VOLUME_COPY_LIMIT
    } else {
        DIRECTORY_COPY_LIMIT
    };
    text = format!("{text}; {limit}");

    if let Some(note) = build_snapshot_warning_before_promotion(&module.name, copies) {
        text = format!("{text}; {note}");
    }
    if let Some(peer) = module.other_node(target).filter(|peer| !peer.reachable) {
        let precondition = SWITCH_OFF_PEER.replace("{peer}", &peer.node);
        text = format!("{text}; {precondition}, or both nodes serve");
    }
    text
}

/// Describes the data that is lost if `target` becomes primary with the given `--accept` override.
pub fn describe_data_loss(
    accept: Accept,
    module: &ModuleStatus,
    target: &str,
    last_sync: Option<&str>,
) -> String {
    let target_status = module.state_on_node(target);
    let other = module
        .other_node(target)
        .map_or("the other node", |node_status| node_status.node.as_str());
    let directories = format_directory_paths(module);
    // Show the time of the last sync. The time of the last state change would make the data look
    // newer than it is, because a restart resets it.
    let since = last_sync
        .map(|time| format!(" (at {time} or later)"))
        .unwrap_or_default();
    match accept {
        _ if module.dataless => format!(
            "nothing, because the module has no data; but if {other} is serving it, it then runs \
             on both nodes"
        ),
        Accept::First => format!(
            "the current content of {directories} on {other}, which is replaced by a copy from \
             {target}, the sync source"
        ),
        Accept::Outdated
            if target_status
                .is_some_and(|node_status| node_status.reason_code == ReasonCode::MayLag) =>
        {
            format!(
                "the latest changes on {other}, even flushed ones: up to {} s and {} per \
                 directory if it has failed, or everything since the disconnection if it is \
                 still running; when {other} returns, it saves them as a conflict copy \
                 (`understudy conflicts`)",
                fsrepl::limits::WRITE_BEHIND_AGE.as_secs(),
                format_bytes(fsrepl::limits::WRITE_BEHIND_BYTES)
            )
        }
        Accept::Outdated => format!(
            "everything that {other} wrote after {target} was last up to date{since}; when {other} \
             returns, it saves its changes as a conflict copy (`understudy conflicts`) and is \
             resynchronised from {target}, or you choose between both if it has continued alone"
        ),
        Accept::Inconsistent => format!(
            "the data that is missing on {target}, because a resync is incomplete or a disk was \
             replaced or restored: files may be missing or of different ages, and the application \
             may fail to start or find corruption; when {other} returns, it saves its data as a \
             conflict copy and is resynchronised from {target}"
        ),
        Accept::Split => format!(
            "everything that {other} wrote during the split brain; {other} saves it as a \
             conflict copy (`understudy conflicts`) and is resynchronised from {target}"
        ),
    }
}

/// Lists the replicated directories of a module for a message.
pub fn format_directory_paths(module: &ModuleStatus) -> String {
    match module.directories.as_slice() {
        [] => "its directories".to_owned(),
        paths => paths
            .iter()
            .map(|path| path.display().to_string())
            .collect::<Vec<_>>()
            .join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn loss_description_names_nodes_and_lost_data() {
        let module: ModuleStatus = serde_json::from_value(json!({
            "name": "db", "directories": ["/srv/db"],
            "nodes": [{ "node": "a", "since": "2026-11-23T20:00:00Z" }, { "node": "b" }],
        }))
        .expect("valid module status");
        let first = describe_data_loss(Accept::First, &module, "a", None);
        assert_eq!(
            first,
            "the current content of /srv/db on b, which is replaced by a copy from a, the sync \
             source"
        );
        let loss = describe_data_loss(Accept::Outdated, &module, "a", Some("2026-01-02T03:04:05Z"));
        assert!(loss.contains(
            "everything that b wrote after a was last up to date (at 2026-01-02T03:04:05Z or \
                 later)"
        ));
        assert!(
            describe_data_loss(Accept::Inconsistent, &module, "a", None)
                .contains("a resync is incomplete or a disk was replaced or restored")
        );
        for accept in [Accept::Outdated, Accept::Inconsistent, Accept::Split] {
            let text = describe_data_loss(accept, &module, "a", None);
            assert!(
                !text.contains("2026") && text.contains("as a conflict copy"),
                "{text}"
            );
        }
    }
}
