//! The peak resident memory of each engine during a resync, and its limit.

use crate::stats::{Bound, Metric, Reference, Target};

pub const PRIMARY_PEAK: Metric = Metric {
    name: "primary, memory at most",
    unit: "MB",
};
pub const SECONDARY_PEAK: Metric = Metric {
    name: "secondary, memory at most",
    unit: "MB",
};
pub const PEAK_BOUND: Bound = Bound::AtMost(250.0);

/// Returns the target for `metric` with the default `ack` mode.
pub const fn build_peak_target(metric: Metric) -> Target {
    Target::for_default_ack_mode(metric.name, Reference::Itself, PEAK_BOUND)
}
