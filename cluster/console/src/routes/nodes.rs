//! Handlers that concern nodes or the whole cluster.

use super::ConsoleCall;
use super::audit::log_command;
use super::rewind::mark_maintenance;
use crate::api::{MaintenanceCommand, NoParams, NodeParam};
use crate::blocking::Workload;
use crate::response::{HttpFailure, decode_response};
use crate::router::Call;
use cluster::daemon::console::DaemonHandle;
use cluster_api::Request;
use cluster_api::health::acknowledgements::{AcknowledgeRequest, AcknowledgeResponse};
use cluster_api::maintenance::{NodeMaintenance, NodeMaintenanceRequest};
use cluster_api::operation::{CancelRequest, CancelResponse};
use cluster_ops::points::Subject;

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
            if input.on {
                mark_maintenance(daemon, Subject::Node(Some(&node)));
            }
        }
        daemon.execute(Request::NodeMaintenance(NodeMaintenanceRequest {
            node: Some(node),
            on: (!input.dry_run).then_some(input.on),
            accepts_outage: input.accept_outage,
            unavailable: Vec::new(),
        }))
    };
    decode_response(console.run_blocking(workload, work).await??)
}

pub async fn acknowledge_warnings(
    Call {
        console,
        principal,
        from,
        input,
        ..
    }: ConsoleCall<NoParams, AcknowledgeRequest>,
) -> Result<AcknowledgeResponse, HttpFailure> {
    let workload = Workload::for_command(input.dry_run);
    let work = move |daemon: &DaemonHandle| {
        tracing::info!(by = principal.name, %from, ?input, "acknowledgement requested");
        daemon.execute(Request::Acknowledge(input))
    };
    decode_response(console.run_blocking(workload, work).await??)
}

pub async fn cancel_operation(
    Call {
        console,
        principal,
        from,
        input,
        ..
    }: ConsoleCall<NoParams, CancelRequest>,
) -> Result<CancelResponse, HttpFailure> {
    let work = move |daemon: &DaemonHandle| {
        tracing::info!(by = principal.name, %from, id = %input.id, "cancellation requested");
        daemon.execute(Request::CancelOperation(input))
    };
    let response = console
        .run_blocking(Workload::for_command(false), work)
        .await??;
    decode_response(response)
}
