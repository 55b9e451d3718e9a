//! Plans, begins and reports a rewind to one of this node's points, for a client on any node.

use super::coordinator::{self, LocalDaemon};
use super::{find_module, to_json};
use crate::daemon::node::Node;
use cluster_api::backup::{RestoreAction, RestoreTask, RewindRequest, RewindStep};
use cluster_api::operation::{Intent, Task};
use cluster_ops::Directories;
use cluster_ops::journal::Journal;
use fsrepl_types::report::Failure;
use serde_json::Value;
use std::sync::Arc;

pub(super) fn perform_step(node: &Arc<Node>, request: RewindRequest) -> Result<Value, Failure> {
    let module = request.module;
    let paths = &node.config.paths;
    find_module(node, &module)?;

    match request.step {
        RewindStep::Plan(selection) => {
            let directories = Directories {
                config: node.config.dir.clone(),
                state: paths.state.clone(),
                run: paths.run.clone(),
            };
            let action = RestoreAction::Rewind(selection);
            let daemon = LocalDaemon(node);
            to_json(cluster_ops::restore::plan(
                &daemon,
                &directories,
                &module,
                &action,
            )?)
        }
        RewindStep::Begin {
            selection,
            confirmed,
            timeout,
        } => {
            let task = Task::Restore(RestoreTask {
                module,
                action: RestoreAction::Rewind(selection),
                confirmed,
            });
            to_json(coordinator::begin(node, &Intent { task, timeout })?)
        }
        RewindStep::Poll { id, skip } => {
            let page = Journal::locate(&paths.run, id).read_page(skip);
            to_json(page.map_err(|err| {
                let operation = format!("cannot follow the rewind of {module}");
                Failure::from_io(operation, &err, "see `understudy status`")
            })?)
        }
    }
}
