//! Seeded fault injection against real daemons; see `docs/internals/testing.md`.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`fault`] | the faults, and how each is injected and healed |
//! | [`partial`] | the faults that leave a node running |
//! | [`schedule`] | generates the steps of a round from the seed; no I/O |
//! | [`rig`] | the hosts, disks and network, and the operator's commands |
//! | `loop_disk` | a file system that can fail and lose its page cache |
//! | [`record`] | the format of records on disk and on the wire |
//! | [`server`] | the module's application, which stores records |
//! | [`client`] | writes records to both nodes and logs the acknowledgements |
//! | [`check`] | compares acknowledgements with what survived; no I/O |
//! | [`availability`] | compares `status --check` with the client's commits; no I/O |
//! | [`points`] | compares the recovery points with the trees that they were made of |
//! | [`commands`] | the operations that run concurrently with the faults |
//! | `moves` | moves of the module among three nodes |
//! | [`driver`] | runs rounds and reports the result |
//!
//! None of these modules uses code of the product.

pub mod availability;
pub mod check;
pub mod client;
pub mod commands;
pub mod driver;
pub mod fault;
pub mod loop_disk;
mod moves;
pub mod partial;
pub mod points;
pub mod record;
pub mod rig;
pub mod schedule;
pub mod server;
