//! The control plane, which decides where each module runs and moves it between nodes.
//!
//! All decisions are pure functions of state and event, with time and new generations passed in.
//! The simulator and the daemon run the same code.
//!
//! - [`replica`]: the state of a node's data, and which of two nodes becomes primary;
//! - [`heartbeat`]: whether a node is reachable;
//! - [`quorum`]: which node may continue without its peer;
//! - [`failover`]: the state machine of one module on one node, as a table;
//! - [`controller`]: combines the above for one module, without I/O;
//! - [`config`]: the configuration files;
//! - [`net`], [`witness`], [`arbiter`]: messages between nodes, and arbitration;
//! - [`fencer`]: runs the fence agent;
//! - [`invite`]: joining a machine to the cluster;
//! - [`health`]: the health summary of a module;
//! - [`engine`]: the data plane's processes;
//! - [`module`]: a module's application, checks and log;
//! - [`notify`]: notifications by command, webhook and mail;
//! - [`support`]: the files of a support bundle;
//! - [`daemon`]: the I/O shell around all of these.

pub mod api;
pub mod arbiter;
pub mod config;
pub mod controller;
pub mod daemon;
pub mod engine;
pub mod failover;
pub mod fencer;
pub mod health;
pub mod heartbeat;
pub mod invite;
pub mod login;
pub mod module;
pub mod net;
pub mod notify;
pub mod ping;
pub mod quorum;
pub mod replica;
pub mod support;
pub mod templates;
pub mod witness;

use serde::{Deserialize, Serialize};

/// Identifies a node by its position in `cluster.toml`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u16);

/// Notifies systemd that this process is ready to serve commands. Does nothing if systemd did not
/// start it.
pub fn notify_systemd_ready() -> std::io::Result<()> {
    sd_notify::notify(false, &[sd_notify::NotifyState::Ready])
}

/// Extends systemd's stop timeout for this process's unit to `limit`. The stop timeouts of
/// applications are configured in the module files, not in the unit.
pub fn extend_systemd_stop_timeout(limit: std::time::Duration) {
    let limit = u32::try_from(limit.as_micros()).unwrap_or(u32::MAX);
    // There is no recipient if systemd did not start this process.
    let _ = sd_notify::notify(false, &[sd_notify::NotifyState::ExtendTimeoutUsec(limit)]);
}

/// A point on this process's monotonic clock, as the time since an arbitrary start. It never
/// decreases, may stand still while the process is not running, and is never compared with another
/// process's clock.
pub type Moment = std::time::Duration;
