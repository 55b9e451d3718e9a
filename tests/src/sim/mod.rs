//! A deterministic cluster simulator. It runs the pure decision code of `cluster` in virtual time
//! with modelled engines, disks, networks and clocks, and injects faults chosen by a seed.
//! `docs/internals/testing.md` describes what is modelled.
//!
//! - [`Plan`]: the faults and their times; [`Simulator`]: runs a plan and checks the result;
//! - `world`, `queue`: virtual time; `net`, `host`, `quorum_host`: links and machines;
//! - `daemon`: the shell around the decision code; `engine`: the modelled engine; `app`: the
//!   application; `health`: failed disks, engines and client networks; `takeover`: failed starts;
//! - `addresses`: virtual IPs; `hold`: maintenance and restores; `tiebreaker`: its measurements.
//!   Each has its own checker;
//! - `ledger`, `evidence`, `liveness`, `operator`: the checkers; [`defects`]: deliberate defects
//!   that they must detect;
//! - [`clones`]: a separate model of arbitration between three machines.

mod addresses;
mod app;
mod arbiter_change;
pub mod clones;
mod daemon;
pub mod defects;
mod engine;
mod evidence;
mod faults;
mod fence;
mod health;
mod hold;
mod host;
mod ledger;
mod liveness;
mod log;
mod net;
mod operator;
mod plan;
mod play;
mod queue;
mod quorum_host;
mod takeover;
mod tiebreaker;
mod transcript;
mod world;

pub use defects::Defects;
pub use ledger::Rule;
pub use liveness::{Layer, Service};
pub use log::Verbosity;
pub use plan::{DiskFailure, Fault, Plan, TakeoverStep};
pub use play::{Outcome, Simulator};
pub use queue::{Ms, Proc};
pub use takeover::plan_failed_takeovers;
pub use transcript::Transcript;
pub use world::Failure;
