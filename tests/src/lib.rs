//! Test infrastructure: hosts built from namespaces, engines that run on them, and checkers that
//! share no code with the product.
//!
//! A scenario is built from these modules:
//!
//! - `lab` enforces a time limit and cleans up.
//! - `hosts` creates machines and cuts their links.
//! - `engine` runs the binary and collects its output.
//! - `pair` sets up one primary and one secondary; `cluster` sets up two nodes with daemons.
//! - `browser` operates the web console.
//!
//! The checkers are:
//!
//! - `tree`: two directories are equal.
//! - `ledger`: every acknowledged write is present, in order.
//! - `model`: the mount behaves like a plain directory.

#![cfg(feature = "library")]

pub mod browser;
pub mod cluster;
pub mod cuts;
pub mod disk;
pub mod docker;
pub mod durability;
pub mod engine;
pub mod farm_faults;
pub mod fault_injection;
pub mod files;
pub mod hand;
pub mod hang;
pub mod history;
pub mod hostile;
pub mod hosts;
pub mod lab;
pub mod ledger;
pub mod machines;
pub mod manual;
pub mod mapping;
pub mod model;
pub mod mysql;
pub mod pair;
pub mod rng;
pub mod sim;
pub mod slow_disk;
pub mod sql;
pub mod storm;
pub mod survivors;
pub mod tree;
