//! The duration of commits, and its parts.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The mean duration of the commits of the last 10 seconds, in seconds. A commit is a flush, or a
/// write that waits for a disk or for the secondary. Both nodes work at the same time, so the sum
/// of the parts can exceed the total.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CommitLatency {
    pub total: f64,
    pub local_disk: f64,
    /// The round trip to the secondary. It is null if no commit has waited for the secondary.
    pub network: Option<f64>,
    /// The secondary's disk. It is null if no commit has waited for the secondary.
    pub peer_disk: Option<f64>,
    /// The time that no other part explains, mainly waits for a CPU on either node.
    pub other: f64,
}

/// A distribution of durations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Histogram {
    pub count: u64,
    /// The sum in seconds.
    pub sum: f64,
    /// The counts for [`Histogram::BOUNDS`] and for longer durations. They are not cumulative.
    pub buckets: [u64; Histogram::BOUNDS.len() + 1],
}

impl Histogram {
    /// The inclusive upper bounds of the buckets, in seconds.
    pub const BOUNDS: [f64; 16] = [
        0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
        5.0, 10.0,
    ];

    pub fn add(&mut self, seconds: f64) {
        self.count += 1;
        self.sum += seconds;
        self.buckets[Self::BOUNDS.partition_point(|bound| *bound < seconds)] += 1;
    }
}
