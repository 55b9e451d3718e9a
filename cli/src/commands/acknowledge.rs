//! `understudy acknowledge`.

use crate::args::{AcknowledgeArgs, Global};
use crate::{node, output};
use cluster_api::Request;
use cluster_api::health::acknowledgements::{AcknowledgeRequest, AcknowledgeResponse};
use fsrepl::engine::options::EngineResult;

pub fn acknowledge_warnings(args: &AcknowledgeArgs, global: &Global) -> EngineResult {
    let request = Request::Acknowledge(AcknowledgeRequest {
        code: args.code.clone(),
        module: args.module.clone(),
        node: args.node.clone(),
        undo: args.undo,
        dry_run: args.dry_run,
    });
    let response: AcknowledgeResponse = node::call_daemon(global, &request, args.timeout)?;
    if global.json {
        output::print_json(&response);
        return Ok(());
    }
    let result = match (args.dry_run, args.undo) {
        (true, _) => "selected",
        (false, true) => "no longer acknowledged",
        (false, false) => "acknowledged",
    };
    for condition in &response.conditions {
        output::print_line(&output::to_single_line(&format!(
            "{result}: {}",
            condition.text
        )));
    }
    for node in &response.unreachable {
        output::print_line(&format!(
            "{node} has not recorded this; repeat the command when it is reachable"
        ));
    }
    Ok(())
}
