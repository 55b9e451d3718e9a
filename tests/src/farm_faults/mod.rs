//! Seeded faults against a farm of three real daemons, observed from its clients; see "Farm faults"
//! in `tests/README.md`.
//!
//! - `schedule`: the fault classes and the random rounds
//! - `rig`: the hosts, the networks and the configuration
//! - `server`, `client`: the application and its clients
//! - `check`: the checkers, which share no code with the product
//! - `driver`: applies a round and runs the checkers

pub mod check;
pub mod client;
pub mod driver;
pub mod rig;
pub mod schedule;
pub mod server;

/// The names of the members. Elsewhere, a member is an index into this list.
pub const MEMBERS: [&str; 3] = ["a", "b", "c"];
/// The TCP and UDP port of the application.
const PORT: u16 = 7001;
