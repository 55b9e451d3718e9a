//! Virtual IP addresses. A daemon uses [`manager::Manager`], which builds on:
//! - [`host`]: this node's interfaces, addresses, routes and connections;
//! - [`announce`]: the frames that inform the network of an address's new location;
//! - [`lease`]: addresses that expire unless they are renewed.
//!
//! [`farm`] shares one address among several servers. [`probe`] measures whether an interface
//! reaches its network. [`hold`] makes new connections wait while an application is down.
//! [`udp_replies`] makes a UDP server answer from the address that was asked.

pub mod announce;
pub mod farm;
pub mod hold;
pub mod host;
pub mod lease;
pub mod manager;
pub mod probe;
pub mod udp_replies;
