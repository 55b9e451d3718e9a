//! Samples `status --check` during a round, for the checks of truthful status and liveness.

use super::Driver;
use crate::fault_injection::availability::{
    LIVENESS_LIMIT, OUTAGE_LIMIT, StatusSample, check_liveness, check_service,
    check_truthful_status, list_commit_gaps,
};
use crate::fault_injection::check::{AckMode, Violation};
use crate::fault_injection::fault::Fault;
use crate::fault_injection::rig::poll_slowly;
use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

impl Driver {
    /// Waits for `duration`. The command is expensive in a debug build, so the status is sampled
    /// only while an OK would be a violation.
    pub(super) fn monitor_status_for(&mut self, duration: Duration) {
        let end = self.client.now() + duration;
        while self.client.now() < end {
            if self.is_in_long_outage() {
                self.sample_status();
            }
            std::thread::sleep(end.saturating_sub(self.client.now()).min(SAMPLE_INTERVAL));
        }
    }

    /// Leaves an outage alone until the client commits again, or until an OK would be a violation.
    pub(super) fn monitor_outage(&mut self) {
        let started_at = self.client.now();
        while self.client.latest_commit().is_none_or(|at| at < started_at) {
            if self.is_in_long_outage() {
                self.sample_status();
                // The sample counts only if a later commit fails too.
                return std::thread::sleep(SAMPLE_INTERVAL);
            }
            std::thread::sleep(SAMPLE_INTERVAL / 10);
        }
    }

    /// Completes pending disk repairs, and returns the time at which all faults were healed. Before
    /// it returns, it waits without any operator action until the client commits and the status is
    /// settled on both nodes, or until [`LIVENESS_LIMIT`] has passed.
    pub(super) fn wait_for_settled_status(&mut self) -> Duration {
        let has_disk_failed = self
            .fault_periods
            .iter()
            .any(|(fault, _)| matches!(fault, Fault::DiskShutdown(..)));
        if has_disk_failed {
            // If this times out, the round fails because the pair does not recover.
            poll_slowly(self.options.recovery_timeout, || {
                self.rig.retry_disk_repairs().then_some(())
            });
            self.rig.start_module_on_both_nodes();
        }
        let healed_at = self.client.now();
        loop {
            std::thread::sleep(SAMPLE_INTERVAL);
            let is_overdue = self.client.now() >= healed_at + LIVENESS_LIMIT;
            let is_serving = self.client.latest_commit().is_some_and(|at| at > healed_at)
                && self.rig.query_status().synchronised_primary().is_some();
            if !(is_overdue || is_serving || self.is_in_long_outage()) {
                continue;
            }
            let samples = self.sample_status();
            let is_settled = samples.iter().all(StatusSample::is_settled);
            if is_overdue || (is_serving && is_settled) {
                let recovery = self.client.now() - healed_at;
                self.log(format_args!("status after {recovery:.1?}: {samples:?}"));
                let needs_operator = is_settled && samples.iter().any(|sample| !sample.is_ok);
                self.statistics.operator_decisions += u64::from(needs_operator);
                self.statistics.longest_recovery = self.statistics.longest_recovery.max(recovery);
                return healed_at;
            }
        }
    }

    /// Checks the round's samples and records its outages. The writers must have stopped.
    pub(super) fn check_availability(&mut self, healed_at: Duration) -> Vec<Violation> {
        let attempts = self.client.take_commit_attempts();
        let samples = std::mem::take(&mut self.samples);
        let gaps = list_commit_gaps(&attempts);
        for (fault, period) in &self.fault_periods {
            let longest = self
                .statistics
                .longest_outages
                .entry(fault.kind())
                .or_default();
            for gap in &gaps {
                if gap.start <= period.end && period.start <= gap.end {
                    *longest = (*longest).max(gap.end - gap.start);
                }
            }
        }
        let mut violations = check_liveness(healed_at, &samples);
        violations.extend(check_truthful_status(&attempts, &samples));
        // The other rounds have commands that stop the service. `async` permits no handover.
        if self.options.has_partial_failures && self.options.ack != AckMode::Async {
            violations.extend(check_service(&attempts, &self.fault_periods));
        }
        violations
    }

    fn is_in_long_outage(&self) -> bool {
        let since = self.client.latest_commit().unwrap_or(self.round_started_at);
        self.client.now() >= since + OUTAGE_LIMIT
    }

    /// Samples the status of both nodes, and returns a copy of the new samples.
    fn sample_status(&mut self) -> Vec<StatusSample> {
        let is_in_long_outage = self.is_in_long_outage();
        let samples = self.rig.sample_status(|| self.client.now());
        if is_in_long_outage {
            self.statistics.samples_in_outages += samples.len();
        }
        self.samples.extend_from_slice(&samples);
        samples
    }
}
