//! Handlers that control a node.

use super::ConsoleCall;
use super::audit::log_command;
use crate::api::{MaintenanceCommand, NodeParam};
use crate::blocking::Workload;
use crate::response::{HttpFailure, decode_response};
use crate::router::Call;
use cluster::api::Request;
use cluster::api::maintenance::{NodeMaintenance, NodeMaintenanceRequest};
use cluster::daemon::console::DaemonHandle;

pub async fn switch_maintenance(
    Call {
        console,
        principal,
        from,
        path_params: NodeParam { node },
        input,
        ..
    }: ConsoleCall<NodeParam, MaintenanceCommand>,
) -> Result<NodeMaintenance, HttpFailure> {
    let workload = Workload::for_command(input.dry_run);
    let work = move |daemon: &DaemonHandle| {
        if let Some(member) = daemon.cluster().node(&node).filter(|_| !input.dry_run) {
            let setting = if input.on { "on" } else { "off" };
            let command = format!("maintenance {setting} for {node}");
            tracing::info!(by = principal.name, %from, "{command} requested");
            for module in daemon.modules() {
                if module.nodes.contains(&member.id) {
                    log_command(daemon, &module.name, &principal, &command, from);
                }
            }
        }
        daemon.execute(Request::NodeMaintenance(NodeMaintenanceRequest {
            node: Some(node),
            on: (!input.dry_run).then_some(input.on),
            accepts_outage: input.accept_outage,
        }))
    };
    decode_response(console.run_blocking(workload, work).await??)
}
