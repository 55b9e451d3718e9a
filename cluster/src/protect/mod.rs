//! Plans the takeover of an application that runs under systemd (`understudy protect`).
//!
//! [`inspect`] records [`facts`], and judges none of them. [`plan`] turns them into a plan without
//! I/O, and holds all rules for paths. `cluster_ops` performs the plan, like any other operation.
//! [`system`] plans the move of a whole server instead.

pub mod backup_jobs;
pub mod client;
pub mod discovery;
pub mod facts;
pub mod host_names;
pub mod inspect;
pub mod other_services;
pub mod parents;
pub mod plan;
pub mod system;
#[cfg(test)]
mod tests;
