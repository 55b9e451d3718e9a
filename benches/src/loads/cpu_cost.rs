//! The CPU time that each engine needs to replicate one GiB.
//!
//! Both nodes share this machine's processors, so a measured rate understates that of two servers.
//! The CPU cost of the slower node predicts it. Kernel threads, such as those for writeback and
//! loop devices, are not counted.

use crate::stats::{Metric, Readings};

pub const PRIMARY_CPU: Metric = Metric {
    name: "primary, CPU",
    unit: "s/GiB",
};
pub const SECONDARY_CPU: Metric = Metric {
    name: "secondary, CPU",
    unit: "s/GiB",
};

/// Converts the CPU seconds in which the primary and the secondary replicated `bytes`.
pub fn compute_cpu_cost([primary, secondary]: [f64; 2], bytes: u64) -> Readings {
    let gibibytes = bytes as f64 / f64::from(1 << 30);
    Readings::from([
        (PRIMARY_CPU.name, primary / gibibytes),
        (SECONDARY_CPU.name, secondary / gibibytes),
    ])
}
