//! Virtual IP addresses. A daemon uses [`manager::Manager`], which builds on:
//! - [`announce`]: the frames that inform the network of an address's new location;
//! - [`address`]: adding addresses to interfaces and removing them;
//! - [`lease`]: addresses that expire unless they are renewed;
//! - [`interface`]: finding interfaces.
//!
//! [`farm`] shares one address among several servers. [`probe`] measures whether an interface
//! reaches its network, and [`route`] whether replies can be routed.

pub mod address;
pub mod announce;
pub mod farm;
pub mod interface;
pub mod lease;
pub mod manager;
pub mod probe;
mod query;
mod reset;
pub mod route;
mod subnet;

pub use interface::{AddressError, read_network_snapshot};
pub use subnet::BASE_METRIC as SUBNET_ROUTE_METRIC;
