//! The request and response for the maintenance of a node.

pub use cluster_core::maintenance::Impact;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Begins, ends or inspects the maintenance of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeMaintenanceRequest {
    /// The node. If absent, the local node.
    pub node: Option<String>,
    /// The new setting. If absent, nothing is changed.
    pub on: Option<bool>,
    /// Begins the maintenance even if a service goes down.
    pub accepts_outage: bool,
    /// The nodes that may be in maintenance, which their advertised state may not show yet. The
    /// coordinating daemon sets this.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unavailable: Vec<String>,
}

/// The maintenance of a node, after the request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeMaintenance {
    pub schema: u32,
    pub node: String,
    pub on: bool,
    /// True if the request has changed the setting.
    pub changed: bool,
    pub modules: Vec<ModuleMaintenance>,
}

/// One module of a node that enters or leaves maintenance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ModuleMaintenance {
    pub module: String,
    /// The effect of beginning the maintenance, in the state before the request.
    pub impact: Impact,
    /// True if the module runs on this node unless the node is in maintenance.
    pub started: bool,
    /// True if the module has stopped for the maintenance, or has recovered from it.
    pub settled: bool,
    /// True if the module cannot recover from the maintenance by itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blocked: bool,
    /// True if another node is serving the module.
    pub served_elsewhere: bool,
    /// The explanation of the module's state on this node.
    pub reason: String,
    /// The reason why package scripts cannot write to the module's directories.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The response to [`crate::Request::PackageRun`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PackageRunResponse {
    pub schema: u32,
    /// True if another package manager was already running, as when apt runs dpkg.
    pub is_nested: bool,
}
