//! Random histories of a pair: changes, faults, restarts and role changes in random order. Each
//! history is determined by one seed, and must end with the pair in sync and identical.
//!
//! Two checkers verify the result. `tree` compares the two nodes. `app` compares with a plain
//! directory to which every acknowledged change was also applied or, after a power cut, with the
//! flushed data.

mod app;
mod node;
mod runner;

pub use node::{Guarantee, Node};
pub use runner::History;

use crate::rng;
use std::time::Duration;

/// The optional kinds of fault in a history (a random sequence of changes and faults).
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Power cuts that lose unflushed data.
    pub power_cuts: bool,
    /// Engine crashes at named fail points.
    pub fail_points: bool,
    /// Split brain, after which one node discards its changes.
    pub split_brain: bool,
}

/// Returns the number of histories (random fault sequences) that a test runs. `UNDERSTUDY_SOAK=N`
/// multiplies `base` by N.
pub fn number_of_random_runs(base: u64) -> u64 {
    base * std::env::var("UNDERSTUDY_SOAK")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(1)
}

/// Returns the time limit for `count` histories (random fault sequences).
pub fn time_limit_for_runs(count: u64) -> Duration {
    Duration::from_secs(60 + 60 * count)
}

/// Returns `count` consecutive seeds. To repeat a single history, use its seed as the first.
pub fn consecutive_seeds(label: &str, count: u64) -> impl Iterator<Item = u64> {
    let first = rng::choose_and_print_seed(label);
    (0..count).map(move |n| first.wrapping_add(n))
}
