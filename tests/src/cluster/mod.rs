//! A test cluster: two nodes with their daemons, and a hub that provides the network and runs the
//! witness and the clients.
//!
//! - `site`: the hosts, the networks and network faults
//! - `node`: the daemon, processes and power of one node
//! - `control`: requests to a daemon
//! - `etcd`: an etcd cluster that replaces the witness
//! - `ledger_server`: the test application, which maintains a ledger and is accessed over TCP
//! - `client`: clients of that application, which record the acknowledgements
//! - `fresh_connections`: clients that open a new connection for each request
//! - `vip_monitor`: checks that only one host has the virtual address

pub mod client;
pub mod control;
pub mod etcd;
pub mod fresh_connections;
pub mod ledger_server;
mod many;
pub mod node;
pub mod setup;
pub mod site;
pub mod vip_monitor;

pub use client::Clients;
pub use node::Node;
pub use setup::Setup;
pub use site::{REACTION_TIMEOUT, Site};
pub use vip_monitor::VipMonitor;

/// The name of the module that the scenarios use.
pub const MODULE: &str = "ledger";
/// The name of the module's second directory, if it has one.
pub const SECOND_DIRECTORY: &str = "second";
/// The port on which the test application listens.
pub const PORT: u16 = 7001;
