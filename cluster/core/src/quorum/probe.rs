//! Decides when a node probes whether it can write to the witness, and what the results mean. Reads
//! play no part, because a witness that can grant nothing may still answer them.

use crate::Moment;
use std::time::Duration;

/// The interval between successful probes.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// The results of a node's recent probes.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteProbe {
    /// The time of the last probe, if that has succeeded.
    succeeded_at: Option<Moment>,
    is_failing: bool,
}

impl WriteProbe {
    /// Returns true unless the last probe has succeeded and is recent.
    pub fn is_due(&self, now: Moment) -> bool {
        self.succeeded_at
            .is_none_or(|at| now >= at + PROBE_INTERVAL)
    }

    /// Records a result. One failure after a success is tolerated.
    pub fn record(&mut self, now: Moment, has_succeeded: bool) {
        self.is_failing = !has_succeeded && self.succeeded_at.is_none();
        self.succeeded_at = has_succeeded.then_some(now);
    }

    /// Returns true if the witness must be assumed to grant nothing to this node.
    pub fn is_failing(&self) -> bool {
        self.is_failing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_counts_unless_it_follows_a_success() {
        let mut probe = WriteProbe::default();
        for (result, is_failing) in [(false, true), (true, false), (false, false), (false, true)] {
            probe.record(Moment::ZERO, result);
            assert_eq!(probe.is_failing(), is_failing);
            assert_eq!(probe.is_due(Moment::ZERO), !result);
            assert!(probe.is_due(PROBE_INTERVAL));
        }
    }
}
