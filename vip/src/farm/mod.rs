//! Farms: one service on several servers behind one address, without a load balancer.
//!
//! Every server has the address. One of them responds to ARP and forwards each client's frames to
//! the server that owns the client's share. Responses go directly to the client. See `docs/farm.md`
//! for the administrator's view.
//!
//! Modules without I/O:
//!
//! - [`share`] assigns clients to servers.
//! - [`membership`] and [`plan`] track the live servers and their duties.
//! - [`parameters`] holds the settings that can change while the farm runs.
//! - [`roster`] assigns local numbers to the servers.
//! - [`reachability`] selects the servers that can reach the clients.
//! - `placement` follows changes of the host's interfaces.
//! - [`rules`] generates the nftables ruleset.
//! - [`heartbeat`] defines the messages between servers.
//!
//! [`filter`] runs `nft`, and `host` manages and monitors addresses and sends announcements.
//! `traffic` detects unanswered clients. [`Farm`] combines them all.

mod change_log;
mod eviction;
pub mod filter;
mod flush_guard;
pub mod heartbeat;
mod host;
mod host_probe;
pub mod limits;
mod link;
mod local_flows;
pub mod membership;
pub mod parameters;
mod placement;
pub mod plan;
mod ports;
pub mod reachability;
mod renumbering;
pub mod responders;
pub mod roster;
pub mod rules;
mod runtime;
pub mod settings;
pub mod share;
mod traffic;

pub use change_log::describe_drain;
pub use filter::FarmError;
pub use ports::PortRange;
pub use reachability::NetworkState;
pub use runtime::adoption::{list_recorded_farms, remove_recorded_farm};
pub use runtime::{ClientAssignment, Farm, FarmStatus, ServerStatus};
pub use settings::{Affinity, Protocol, Rule, Server, Settings, SettingsError, VirtualAddress};
pub use share::Mode;
