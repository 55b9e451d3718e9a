//! The access to this host's network, for mirrors, farms, monitors and `config check`.
//!
//! A [`Snapshot`] lists the interfaces and addresses, and selects the interface of a virtual
//! address. A [`Watcher`] reports when to read a new one. All calls are synchronous, and a socket
//! belongs to the network namespace of the thread that has opened it.

pub(crate) mod address;
pub(crate) mod netlink;
pub(crate) mod nftables;
pub(crate) mod owned_table;
pub mod route;
mod snapshot;
pub(crate) mod subnet;
pub mod tcp;
mod watcher;

pub use address::Address;
pub use snapshot::{AssignedAddress, FindError, Interface, Snapshot, is_in_network};
pub use watcher::{Changes, Watcher};
