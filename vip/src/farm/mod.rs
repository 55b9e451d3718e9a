//! Farms: one service on several servers behind one address, without a load balancer.
//!
//! Every server has the address. One of them responds to ARP and forwards each client's frames to
//! the server that owns the client's share. Responses go directly to the client. See
//! `docs/addresses.md` for the administrator's view.
//!
//! Modules without I/O:
//!
//! - [`share`] assigns clients to servers.
//! - [`membership`] and [`plan`] track the live servers and their duties.
//! - [`parameters`] holds the settings that can change while the farm runs.
//! - [`roster`] assigns local numbers to the servers.
//! - [`reachability`] selects the servers that can reach the clients.
//! - `placement` resolves the addresses to interfaces, and follows changes of the host.
//! - [`rules`] generates the nftables ruleset.
//! - [`heartbeat`] defines the messages between servers.
//!
//! [`filter`] runs `nft`, `addresses` adds and announces the addresses, and `events` reports
//! changes of the host. `traffic` detects unanswered clients. [`Farm`] combines them all.

mod addresses;
mod change_log;
mod events;
mod eviction;
pub mod filter;
mod flush_guard;
pub mod heartbeat;
mod host_probe;
pub mod limits;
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
