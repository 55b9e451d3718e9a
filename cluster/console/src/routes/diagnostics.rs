//! Handlers for the status, events and diagnostics of the whole cluster.

use super::ConsoleCall;
use crate::api::{
    ChannelResult, EventList, EventQuery, NoParams, NotifyTestResponse, StatusPoll, StatusUpdate,
    SupportResponse,
};
use crate::limits;
use crate::response::HttpFailure;
use crate::router::Call;
use cluster::api::{self, Request, SCHEMA};
use cluster::daemon::console::DaemonHandle;
use cluster::module::events::Entry;

/// Long poll: returns the cluster status as soon as its version number differs from `after`, or no
/// status when the poll times out.
pub async fn poll_status(
    Call { console, input, .. }: ConsoleCall<NoParams, StatusPoll>,
) -> Result<StatusUpdate, HttpFailure> {
    Ok(console
        .feed
        .wait_for_update(input.after, limits::LONG_POLL_TIMEOUT)
        .await)
}

pub async fn list_events(
    Call { console, input, .. }: ConsoleCall<NoParams, EventQuery>,
) -> Result<EventList, HttpFailure> {
    let count = input.count.clamp(1, limits::MAX_EVENTS);
    let events = console
        .run_blocking(move |daemon| collect_cluster_events(daemon, input.module.as_deref(), count))
        .await?;
    Ok(EventList {
        schema: SCHEMA,
        events,
    })
}

fn collect_cluster_events(daemon: &DaemonHandle, only: Option<&str>, count: u64) -> Vec<Entry> {
    let modules = daemon.modules();
    let mut all = Vec::new();
    for module in modules
        .iter()
        .filter(|module| only.is_none_or(|only| only == module.name))
    {
        for id in &module.nodes {
            let name = daemon.cluster().node_name(*id).to_owned();
            let log = api::LogRequest {
                module: module.name.clone(),
                node: Some(name),
                count: Some(count),
                ..api::LogRequest::default()
            };
            // Skip unreachable nodes; the status already reports them.
            let results = daemon
                .execute(Request::ReadLog(log))
                .ok()
                .and_then(|value| serde_json::from_value::<api::LogResponse>(value).ok());
            all.extend(results.unwrap_or_default().events);
        }
    }
    all.sort_by(|a, b| a.time.cmp(&b.time));
    all.split_off(all.len().saturating_sub(count as usize))
}

pub async fn get_config_differences(
    Call { console, .. }: ConsoleCall<NoParams, NoParams>,
) -> Result<api::ConfigDiffResponse, HttpFailure> {
    console
        .execute_request(Request::ConfigDiff { node: None })
        .await
}

pub async fn send_test_notifications(
    Call { console, .. }: ConsoleCall<NoParams, NoParams>,
) -> Result<NotifyTestResponse, HttpFailure> {
    let results = console
        .run_blocking(|daemon| {
            cluster::health::notify::send_test_notification(
                &daemon.cluster().notify,
                &daemon.cluster().name,
                daemon.node_name(),
            )
        })
        .await?;
    let results = results
        .into_iter()
        .map(|(principal, outcome)| ChannelResult {
            channel: principal.into(),
            error: outcome.err().map(|err| err.to_string()),
        })
        .collect();
    Ok(NotifyTestResponse {
        schema: SCHEMA,
        results,
    })
}

/// Collects the support bundles, which contain no secrets.
pub async fn collect_support_bundles(
    Call { console, .. }: ConsoleCall<NoParams, NoParams>,
) -> Result<SupportResponse, HttpFailure> {
    let nodes = console.run_blocking(|daemon| {
        let one = |member: &cluster_config::NodeConfig| {
            daemon.execute(Request::Support {
                node: Some(member.name.clone()),
            })
        };
        let results = daemon
            .cluster()
            .nodes
            .iter()
            .filter_map(|member| one(member).ok());
        results
            .filter_map(|bundle| serde_json::from_value(bundle).ok())
            .collect()
    });
    Ok(SupportResponse {
        schema: SCHEMA,
        nodes: nodes.await?,
    })
}
