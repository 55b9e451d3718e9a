//! The handles and the configuration that all parts of a mirror share.

use crate::daemon::mailbox::ModuleMessage;
use crate::daemon::node::Node;
use crate::daemon::status_store::StatusStore;
use cluster_api::health::{Condition, ConditionCode};
use cluster_config::Module;
use cluster_core::NodeId;
use cluster_core::failover::ReasonCode;
use crossbeam::channel::Sender;
use fsrepl_types::report::OpenEnum;
use std::sync::Arc;

/// The node and the module for which a part works. It is passed to each call, because `module` is
/// replaced when the configuration files change.
pub(super) struct ModuleContext {
    pub node: Arc<Node>,
    pub module: Arc<Module>,
    pub peer: NodeId,
    pub status_store: Arc<StatusStore>,
    pub mailbox: Sender<ModuleMessage>,
}

impl ModuleContext {
    pub fn peer_name(&self) -> &str {
        self.node.config.cluster.node_name(self.peer)
    }

    /// Adds a notice to the module's log.
    pub fn log_notice(&self, text: &str, code: impl Into<OpenEnum<ReasonCode>>) {
        self.status_store.log_notice(&self.module.name, text, code);
    }

    /// Creates a condition of this module on this node.
    pub fn build_condition(&self, code: ConditionCode, text: String) -> Condition {
        Condition::new(code, &self.module.name, self.node.name(), text)
    }
}
