//! The request and response types of the console's setup wizard.

use cluster_config::check::Severity;
use cluster_config::templates::{Template, Values};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The setup progress of a server that has no daemon yet.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
pub struct SetupProgress {
    pub schema: u32,
    pub step: Step,
    /// The open invitation, while the server waits for a machine to join.
    pub invitation: Option<Invitation>,
    /// The error of the last invitation, if it failed.
    pub error: Option<String>,
    /// The tiebreaker with which the cluster was created.
    pub tiebreaker: Option<IpAddr>,
    /// The reason why this server cannot use the tiebreaker of the cluster that it has joined.
    pub warning: Option<String>,
}

/// The next setup step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Step {
    /// Create a cluster or join one.
    #[default]
    Server,
    /// Invite the witness, or skip it and invite the other server.
    Witness,
    /// Invite the other server.
    Other,
    Start,
}

/// An invitation, which is valid for one machine and for ten minutes.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Invitation {
    pub witness: bool,
    pub to: String,
    pub code: String,
}

/// The parameters of a new cluster, as for `understudy init`.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct NewCluster {
    pub name: String,
    /// This server's name.
    pub node: String,
    /// This server's addresses, one per network, in order.
    pub addresses: Vec<IpAddr>,
    /// Makes the default gateway the tiebreaker.
    #[serde(default)]
    pub tiebreaker: bool,
}

/// The parameters of an invitation, as for `understudy invite`.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Invite {
    #[serde(default)]
    pub witness: bool,
}

/// The parameters for joining a cluster, as for `understudy join`.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Join {
    /// The inviting server, as IP or IP:PORT.
    pub to: String,
    pub code: String,
    /// This server's name. The default is the host name.
    pub node: Option<String>,
}

/// The available module templates.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Templates {
    pub schema: u32,
    pub templates: &'static [Template],
}

/// A module to create. This combines `understudy module create`, `config check` on each node, and
/// `config apply`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NewModule {
    pub name: String,
    pub template: String,
    /// The values for the template's keys.
    #[serde(default)]
    pub values: Values,
    /// Only checks the module, without creating it.
    #[serde(default)]
    pub dry_run: bool,
}

/// The result of checking a new module.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ModuleCheckResult {
    pub schema: u32,
    /// The template values, both given and detected.
    pub values: Values,
    pub findings: Vec<FieldFinding>,
    /// The services that currently run the application. They prevent the creation, because only
    /// `protect` takes them over.
    pub services: Vec<NodeService>,
    /// The properties of a node that runs the module, which must be equal on all nodes. They are
    /// exchanged only between daemons.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub facts: Option<cluster_config::compare::NodeFacts>,
    /// The unreplicated settings of that node, as printed by the module's `audit` script. They are
    /// exchanged only between daemons.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(skip)]
    pub drift_values: BTreeMap<String, String>,
    /// The inventory of that node. It is exchanged only between daemons.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub inventory: Option<crate::hosts::Inventory>,
}

/// A systemd unit on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeService {
    pub node: String,
    pub unit: String,
}

/// A finding about a new module. One with severity `error` prevents its creation.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct FieldFinding {
    pub severity: Severity,
    pub node: String,
    /// The template key that the finding refers to.
    pub key: Option<String>,
    pub text: String,
}
