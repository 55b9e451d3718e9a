//! The control plane: which node runs a module, and how it moves.
//!
//! What decides does nothing else: functions of state and event, with time and fresh generations passed in. A simulator runs
//! them in a virtual world; the daemon runs them in this one.
//!
//! - [`replica`]: what a node's data is, and who of two leads;
//! - [`heartbeat`]: whether a node is heard;
//! - [`quorum`]: who may go on without the other;
//! - [`failover`]: what one node does with one module, as one table;
//! - [`controller`]: joins these for one module, without I/O;
//! - [`config`]: what an administrator writes;
//! - [`net`], [`witness`], [`arbiter`]: what travels, and who is asked;
//! - [`fencer`]: runs the fence agent;
//! - [`invite`]: how a machine comes to be a node;
//! - [`verdict`]: what a module has come to, in words for people;
//! - [`engine`]: the data plane's processes;
//! - [`module`]: what a daemon runs for a module: its application, its checks, its log;
//! - [`notify`]: tells a command, a webhook, and by mail;
//! - [`daemon`]: the shell around all of it.

pub mod api;
pub mod arbiter;
pub mod config;
pub mod controller;
pub mod daemon;
pub mod durable;
pub mod engine;
pub mod failover;
pub mod fencer;
pub mod heartbeat;
pub mod invite;
pub mod login;
pub mod module;
pub mod net;
pub mod notify;
pub mod ping;
pub mod quorum;
pub mod replica;
pub mod templates;
pub mod verdict;
pub mod witness;

use serde::{Deserialize, Serialize};

/// A node's place in `cluster.toml`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(pub u16);

/// Tells systemd, where it started this process, that commands are answered.
pub fn ready() -> std::io::Result<()> {
    sd_notify::notify(false, &[sd_notify::NotifyState::Ready])
}

/// Tells systemd, where it stops this process' unit, that this may take so long: what applications are allowed to take is in the
/// modules' files, not in the unit's.
pub fn stops_within(limit: std::time::Duration) {
    let limit = u32::try_from(limit.as_micros()).unwrap_or(u32::MAX);
    // Nobody is there to be told where no systemd started it.
    let _ = sd_notify::notify(false, &[sd_notify::NotifyState::ExtendTimeoutUsec(limit)]);
}

/// A moment of this process' own clock: the time since an arbitrary start. It never goes back, may stand still while the
/// process does not run, and is never compared with another process' clock.
pub type Moment = std::time::Duration;
