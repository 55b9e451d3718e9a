//! The interface between the daemon and the web console, which is in the `cluster-console` crate.
//! The daemon calls the console through [`ConsoleService`], and the console calls the daemon
//! through [`DaemonHandle`].

pub use super::node::ConsoleHooks;
pub use crate::daemon::requests::operator::status::{
    StatusFingerprint, reset_heartbeat_age_of_healthy_links,
};

use super::auxiliary::AuxiliaryFaults;
use super::node::Node;
use crate::daemon::requests::operator;
use crate::daemon::requests::operator::coordinator::LocalDaemon;
use crate::engine::EnginePaths;
use crate::module::events::LogEvent;
use crate::net::SharedKeys;
use crate::redaction::{mask_failure, mask_json, refresh_secrets};
use cluster_api::apply::{Purpose, Source};
use cluster_api::health::acknowledgements::AcknowledgeRequest;
use cluster_api::history::History;
use cluster_api::maintenance::NodeMaintenanceRequest;
use cluster_api::operation::Intent;
use cluster_api::protect::{ProtectRequest, ProtectionPlan};
use cluster_api::setup::{ModuleCheckResult, NewModule};
use cluster_api::status::ClusterStatus;
use cluster_api::{EngineRequest, LogRequest, ModuleCommand, Request};
use cluster_config::secrets::Secrets;
use cluster_config::topology::TopologyEdit;
use cluster_config::{Cluster, Module, NodeConfig};
use cluster_core::NodeId;
use cluster_ops::apply::plan::Plan;
use fsrepl::engine::control::api::{Confirmed, Lag};
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::Value;
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// A web console that the daemon starts.
pub trait ConsoleService: ConsoleHooks {
    /// Starts serving on `addresses`. The daemon calls this once, after the modules are loaded and
    /// before it reports that it is ready, unless the console is disabled. Failures are reported to
    /// [`DaemonHandle::faults`] and retried.
    ///
    /// The call is made within a Tokio runtime that only the console uses. Tasks spawned on it
    /// end when the daemon stops. Only those tasks may keep `daemon`: the daemon owns the service,
    /// so a handle in the service would form a reference cycle.
    fn start(&self, daemon: DaemonHandle, addresses: &[SocketAddr]);
}

/// Collects and encodes the metrics. It is passed in because `http` depends on this module.
pub(super) type MetricsRenderer = Arc<dyn Fn() -> Result<String, fmt::Error> + Send + Sync>;

/// The console's access to a running daemon. Clones refer to the same daemon.
#[derive(Clone)]
pub struct DaemonHandle {
    node: Arc<Node>,
    metrics: MetricsRenderer,
}

/// Queries that return immediately.
impl DaemonHandle {
    pub(super) fn new(node: Arc<Node>, metrics: MetricsRenderer) -> DaemonHandle {
        DaemonHandle { node, metrics }
    }

    /// Returns the cluster configuration with which the daemon started.
    pub fn cluster(&self) -> &Cluster {
        &self.node.config.cluster
    }

    /// Returns the notification settings in effect, which a reload may replace.
    pub fn notify_config(&self) -> cluster_config::Notify {
        self.node.running.notify.get()
    }

    /// Returns this node's entry in the cluster configuration.
    pub fn local_node(&self) -> &NodeConfig {
        self.node.config.local_node()
    }

    /// Returns this node's name.
    pub fn node_name(&self) -> &str {
        self.node.name()
    }

    /// Returns true if the node `id` is this one or sends heartbeats.
    pub fn is_reachable(&self, id: NodeId) -> bool {
        self.node.is_reachable(id)
    }

    /// Returns the configuration directory.
    pub fn config_dir(&self) -> &Path {
        &self.node.config.dir
    }

    /// Returns the daemon's program, and its state and run directories.
    pub fn paths(&self) -> &EnginePaths {
        &self.node.config.paths
    }

    /// Returns the record of faults that the status reports as warnings.
    pub fn faults(&self) -> &AuxiliaryFaults {
        &self.node.faults
    }

    /// Returns the cluster's keys, which a reload may replace.
    pub fn keys(&self) -> &SharedKeys {
        &self.node.peers.keys
    }

    /// Returns the configuration of each module on this node, ordered by name.
    pub fn modules(&self) -> Vec<Arc<Module>> {
        let handles = self.node.modules.list();
        handles.into_iter().map(|handle| handle.module).collect()
    }

    /// Returns the configuration of a module.
    ///
    /// # Errors
    /// Fails if this node has no such module.
    pub fn find_module(&self, name: &str) -> Result<Arc<Module>, Failure> {
        operator::find_module(&self.node, name).map(|handle| handle.module)
    }

    /// Adds a command to the history, or updates it.
    pub fn record_command(&self, record: cluster_api::timeline::Record) {
        self.node.timeline.put_command(record);
    }

    /// Returns true unless the history has the result of `command`.
    pub fn lacks_result(&self, command: &cluster_api::timeline::Record) -> bool {
        self.node.timeline.access(|records| {
            let mut same = records.iter().filter(|it| it.user == command.user);
            !same.any(|it| it.began == command.began && !it.end_unknown)
        })
    }

    /// Builds the failure for an unknown module, which lists the known ones.
    pub fn build_unknown_module_failure(&self, name: &str) -> Failure {
        operator::build_unknown_module_failure(&self.node, name)
    }
}

/// Operations that may block on the disk, an engine or another node. Do not call them from
/// asynchronous tasks.
impl DaemonHandle {
    /// Executes a request as if it came from the local command line, and returns the response that
    /// the request's variant documents. Secrets are masked, except in the differences between
    /// configuration files, which only administrators may request.
    ///
    /// # Errors
    /// Returns the failure that the command line would print.
    pub fn execute(&self, request: Request) -> Result<Value, Failure> {
        self.execute_and_mask(request, |request| {
            operator::dispatch_request(&self.node, request)
        })
    }

    /// Returns the plan for an edit of the configuration. Its texts are not masked.
    pub fn plan_edit(&self, edit: TopologyEdit) -> Result<Plan, Failure> {
        cluster_ops::apply::plan(
            &LocalDaemon(&self.node),
            Source::Edited(edit),
            Purpose::Change,
        )
    }

    /// Inspects an application, and returns the plan for protecting it. Its texts are not masked.
    pub fn plan_protection(&self, request: &ProtectRequest) -> Result<ProtectionPlan, Failure> {
        operator::protect::plan_protection(&self.node, request)
    }

    /// Returns the connection that the operations use. It neither checks nor masks any text.
    pub fn connect(&self) -> impl cluster_ops::Daemon {
        LocalDaemon(&self.node)
    }

    /// Starts an operation, and returns its ID.
    pub fn begin_operation(&self, intent: &Intent) -> Result<uuid::Uuid, Failure> {
        operator::coordinator::begin(&self.node, intent)
    }

    fn execute_and_mask(
        &self,
        request: Request,
        execute: impl FnOnce(Request) -> Result<Value, Failure>,
    ) -> Result<Value, Failure> {
        self.reject_free_text(&request)?;
        // A support bundle has already been masked by its node.
        let is_verbatim = matches!(
            request,
            Request::ConfigDiff { .. } | Request::Support { .. }
        );
        let result = execute(request);
        let secrets = refresh_secrets();
        let mut response = result.map_err(|failure| mask_failure(&secrets, failure))?;
        if !is_verbatim {
            mask_json(&secrets, &mut response);
        }
        Ok(response)
    }

    /// Rejects a request whose names are unknown, with a failure that is not masked.
    ///
    /// Text that a viewer or an operator has chosen must never be masked. A failure quotes it, and
    /// would reveal whether it is part of a secret.
    fn reject_free_text(&self, request: &Request) -> Result<(), Failure> {
        let (module, nodes) = list_names(request).ok_or_else(|| {
            Failure::new(
                FailureKind::Failed,
                format!("cannot run the command `{}`", request.command_name()),
                "it is not available to the console",
                "use the command line",
            )
        })?;
        if let Some(module) = module {
            self.find_module(module)?;
        }
        for node in nodes.into_iter().flatten() {
            operator::find_node(&self.node.config, node)?;
        }
        if let Request::Lookup { client, .. } = request {
            operator::commands::parse_client(client)?;
        }
        Ok(())
    }

    /// Returns the secrets of the configuration. Each call rereads all configuration files.
    pub fn refresh_secrets(&self) -> Arc<Secrets> {
        refresh_secrets()
    }

    /// Executes a request on the node `id`, which may be this one. Waits at most `timeout` for
    /// another node.
    ///
    /// # Errors
    /// Fails with `Unreachable` if the node does not respond, and otherwise like
    /// [`DaemonHandle::execute`].
    pub fn execute_on_node(
        &self,
        id: NodeId,
        request: Request,
        timeout: Duration,
    ) -> Result<Value, Failure> {
        self.execute_and_mask(request, |request| {
            if id == self.node.config.local_id {
                return operator::execute_request_locally(&self.node, request);
            }
            operator::call_node_with_timeout(&self.node, id, &request, timeout)
        })
    }

    /// Sends a request that returns [`Confirmed`] to each other node in turn. Returns the names of
    /// the nodes that did not confirm it.
    pub fn send_to_peers(&self, request: &Request) -> Vec<String> {
        let members = self.cluster().nodes.iter();
        members
            .filter(|member| member.id != self.node.config.local_id)
            .filter(|member| {
                operator::call_node::<Confirmed>(&self.node, member.id, request).is_err()
            })
            .map(|member| member.name.clone())
            .collect()
    }

    /// Validates a module from a template on all nodes, and creates it unless it is a dry run.
    ///
    /// # Errors
    /// Fails if a node cannot be queried or the module cannot be created.
    pub fn create_module(&self, new: NewModule) -> Result<ModuleCheckResult, Failure> {
        operator::create::create_module(&self.node, new)
    }

    /// Appends an event to a module's log on this node.
    pub fn append_event(&self, module: &str, event: LogEvent) {
        self.node.status_store.append_event(module, event);
    }

    /// Returns the replication lag of a module, or `None` unless an in-sync primary responds.
    pub fn query_primary_lag(&self, module: &str) -> Option<Lag> {
        operator::status::query_primary_lag(&self.node, module)
    }

    /// Returns the last hour of a mirror, from both of its nodes.
    ///
    /// # Errors
    /// Fails if this node has no such mirror.
    pub fn collect_history(&self, module: &str) -> Result<History, Failure> {
        operator::history::collect_history(&self.node, module)
    }

    /// Returns this node's metrics as OpenMetrics text.
    ///
    /// # Errors
    /// Fails if they cannot be encoded.
    pub fn render_metrics(&self) -> Result<String, Failure> {
        (self.metrics)().map_err(|err| {
            let (operation, hint) = ("cannot encode the metrics", "report this bug");
            Failure::new(FailureKind::Failed, operation, err.to_string(), hint)
        })
    }

    /// Returns the status without querying engines or other nodes. Secrets are masked.
    pub fn cached_status(&self) -> ClusterStatus {
        let mut status = serde_json::json!(operator::status::cached_status(&self.node));
        mask_json(&refresh_secrets(), &mut status);
        // Masking changes only free text, so the result has the same structure.
        serde_json::from_value(status).unwrap_or_default()
    }

    /// Returns a cheap value that changes whenever [`DaemonHandle::cached_status`] does.
    pub fn compute_status_fingerprint(&self) -> StatusFingerprint {
        operator::status::compute_status_fingerprint(&self.node)
    }
}

/// Returns the module and the nodes that a request names, or `None` if the console must
/// not send it.
///
/// The patterns list every field, so that a new one has to be classified here. Only administrators
/// can choose the text in the request to an engine.
fn list_names(request: &Request) -> Option<(Option<&String>, Vec<&Option<String>>)> {
    if let Some(command) = request.module_command() {
        let ModuleCommand {
            module,
            node,
            replace,
            to,
            source,
            dry_run: _,
            on: _,
            accept: _,
            confirmed: _,
            sequence: _,
        } = command;
        return Some((Some(module), vec![node, replace, to, source]));
    }
    Some(match request {
        Request::Status { module } => (module.as_ref(), Vec::new()),
        Request::Acknowledge(AcknowledgeRequest {
            code: _,
            module,
            node,
            undo: _,
            dry_run: _,
        }) => (module.as_ref(), vec![node]),
        Request::CancelOperation(_) | Request::ReadTimeline(_) => (None, Vec::new()),
        Request::Lookup { module, client: _ } => (Some(module), Vec::new()),
        Request::InspectFirstStart { module, node }
        | Request::ReadLog(LogRequest {
            module,
            node,
            count: _,
            after: _,
            wait_ms: _,
            omits_output: _,
        })
        | Request::Engine(EngineRequest {
            module,
            node,
            directory: _,
            request: _,
        }) => (Some(module), vec![node]),
        Request::ConfigDiff { node }
        | Request::Support { node }
        | Request::NodeMaintenance(NodeMaintenanceRequest {
            node,
            on: _,
            accepts_outage: _,
            unavailable: _,
        }) => (None, vec![node]),
        _ => return None,
    })
}
