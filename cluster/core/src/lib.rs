//! The failover decisions of the cluster.
//!
//! All decisions are pure functions of state and event, with time and new generations passed in.
//! This crate performs no I/O and reads no clock, so the simulator and the daemon run
//! the same code.
//!
//! - [`replica`]: the state of a node's data, and which of two nodes becomes primary;
//! - [`heartbeat`]: whether a node is reachable;
//! - [`node_health`]: whether this node's disks, engine and client network work;
//! - [`quorum`]: which node may continue without its peer;
//! - [`failover`]: the state machine of one module on one node, as a table;
//! - [`service`]: the state machine of a module without replicated data;
//! - [`maintenance`]: what the maintenance of a node means for each module;
//! - [`verification`]: when the copies were last compared, and when that is due again;
//! - [`controller`]: combines the above for one module.

pub mod controller;
pub mod failover;
pub mod heartbeat;
pub mod hold;
pub mod maintenance;
pub mod node_health;
pub mod quorum;
pub mod replica;
pub mod service;
pub mod verification;

use serde::{Deserialize, Serialize};

/// Identifies a node by its position in `cluster.toml`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u16);

/// A point on this process's monotonic clock, as the time since an arbitrary start. It never
/// decreases, may stand still while the process is not running, and is never compared with another
/// process's clock.
pub type Moment = std::time::Duration;
