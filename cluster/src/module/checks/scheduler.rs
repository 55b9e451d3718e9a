//! Schedules the probes and counts consecutive successes and failures to decide when a check passes
//! or fails.

use super::probe::{ProbeError, ProbeResult, Verdict, run_probe};
use super::{AcceptHistory, CheckContext, CheckEvent, CheckSink, CheckStatus, SchedulerMessage};
use crate::module::limits;
use crate::module::process::summarize_output;
use cluster_api::quote::quote_output;
use cluster_config::{Check, CheckKind, CheckTiming, FailurePolicy};
use cluster_core::Moment;
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender};
use parking_lot::Mutex;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

struct ScheduledCheck {
    check: Check,
    streaks: StreakCounter,
    accept_history: Arc<AcceptHistory>,
    /// The time of the next probe, or `None` if the check is not being run.
    due: Option<Moment>,
    /// The ID of the probe whose result is awaited.
    pending_probe: Option<u64>,
    /// The time at which `pending_probe` counts as hung.
    hung_at: Moment,
}

pub(super) struct Scheduler {
    entries: Vec<ScheduledCheck>,
    context: Arc<CheckContext>,
    /// The events that have yet to be reported.
    events: Vec<CheckEvent>,
    sender: Sender<SchedulerMessage>,
    status: Arc<Mutex<Vec<CheckStatus>>>,
    started_at: Instant,
    enabled: bool,
    application_running: bool,
    /// The number of probe threads that have not returned, including abandoned ones.
    running_probes: usize,
    next_probe_id: u64,
    /// True if the failure of a check with `on_failure = "wait"` has been reported and not yet
    /// cleared.
    wait_reported: bool,
}

impl Scheduler {
    pub(super) fn new(
        checks: Vec<Check>,
        context: CheckContext,
        sender: Sender<SchedulerMessage>,
        status: Arc<Mutex<Vec<CheckStatus>>>,
    ) -> Scheduler {
        let entry = |check| ScheduledCheck {
            check,
            streaks: StreakCounter::default(),
            accept_history: Arc::default(),
            due: None,
            pending_probe: None,
            hung_at: Moment::ZERO,
        };
        let entries = checks.into_iter().map(entry).collect();
        let (context, started_at) = (Arc::new(context), Instant::now());
        let mut scheduler = Scheduler {
            entries,
            context,
            events: Vec::new(),
            sender,
            status,
            started_at,
            enabled: true,
            application_running: false,
            running_probes: 0,
            next_probe_id: 0,
            wait_reported: false,
        };
        scheduler.reset_checks(|_| true);
        scheduler
    }

    pub(super) fn run(
        shared: &Mutex<Scheduler>,
        receiver: &Receiver<SchedulerMessage>,
        report: &CheckSink,
    ) {
        loop {
            let wait = shared.lock().time_until_next_wakeup();
            let message = match wait {
                Some(wait) => receiver.recv_timeout(wait),
                None => receiver.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            let mut scheduler = shared.lock();
            match message {
                Ok(SchedulerMessage::Shutdown) | Err(RecvTimeoutError::Disconnected) => return,
                Ok(SchedulerMessage::ProbeFinished(probe_id, outcome)) => {
                    scheduler.handle_probe_result(probe_id, outcome)
                }
                Ok(SchedulerMessage::Rescheduled) | Err(RecvTimeoutError::Timeout) => {}
            }
            scheduler.fail_hung_probes();
            scheduler.start_due_probes();
            let events = std::mem::take(&mut scheduler.events);
            // `report` may wait for the module's thread, which also takes the lock.
            drop(scheduler);
            for event in events {
                report(event);
            }
        }
    }

    fn now(&self) -> Moment {
        self.started_at.elapsed()
    }

    /// Returns the time until the next deadline, or `None` if only a message can create work.
    fn time_until_next_wakeup(&self) -> Option<Duration> {
        let full = self.running_probes >= limits::MAX_CONCURRENT_PROBES;
        let deadlines = self
            .entries
            .iter()
            .filter_map(|entry| match entry.pending_probe {
                Some(_) => Some(entry.hung_at),
                None if full => None,
                None => entry.due,
            });
        deadlines.min().map(|at| at.saturating_sub(self.now()))
    }

    fn should_run(&self, check: &Check) -> bool {
        self.enabled && (self.application_running || check.on_failure == FailurePolicy::Wait)
    }

    /// Resets the counters of the checks that match `filter`, and schedules an immediate probe for
    /// those that should run.
    fn reset_checks(&mut self, filter: impl Fn(&Check) -> bool) {
        let now = self.now();
        for index in 0..self.entries.len() {
            if !filter(&self.entries[index].check) {
                continue;
            }
            let is_active = self.should_run(&self.entries[index].check);
            let entry = &mut self.entries[index];
            entry.streaks = StreakCounter::new(now + entry.check.timing.grace);
            entry.accept_history = Arc::default();
            entry.due = is_active.then_some(now);
            // Ignore the result of a probe that is still running.
            entry.pending_probe = None;
            self.status.lock()[index].runs.reset(is_active);
            self.publish_status(index, None);
        }
    }

    pub(super) fn set_application_running(&mut self, is_running: bool) {
        self.application_running = is_running;
        self.reset_checks(|check| check.on_failure != FailurePolicy::Wait);
    }

    pub(super) fn set_enabled(&mut self, enabled: bool) {
        if enabled == self.enabled {
            return;
        }
        self.enabled = enabled;
        self.reset_checks(|_| true);
        self.report_if_wait_policy_checks_pass_again();
    }

    /// Starts the probes that are due, up to the concurrency limit.
    fn start_due_probes(&mut self) {
        let now = self.now();
        for index in 0..self.entries.len() {
            let entry = &self.entries[index];
            if entry.pending_probe.is_none()
                && entry.due.is_some_and(|due| due <= now)
                && self.running_probes < limits::MAX_CONCURRENT_PROBES
            {
                self.start_probe(index, now);
            }
        }
    }

    fn start_probe(&mut self, index: usize, now: Moment) {
        let (probe_id, sender, context) = (
            self.next_probe_id,
            self.sender.clone(),
            self.context.clone(),
        );
        self.next_probe_id += 1;
        let entry = &mut self.entries[index];
        let (kind, timing) = (entry.check.kind.clone(), entry.check.timing);
        entry.due = Some(now + timing.interval);
        let history = entry.accept_history.clone();
        let work = move || {
            let outcome = run_probe(&kind, timing.timeout, &context, &history);
            // The scheduler may have exited.
            let _ = sender.send(SchedulerMessage::ProbeFinished(probe_id, outcome));
        };
        // A failure to start the thread is not a failure of the application. The probe is retried
        // at the next interval.
        if thread::Builder::new()
            .name("check".to_owned())
            .spawn(work)
            .is_ok()
        {
            entry.pending_probe = Some(probe_id);
            entry.hung_at = now + timing.timeout + limits::PROBE_MARGIN;
            self.running_probes += 1;
            self.status.lock()[index].runs.record_start(Instant::now());
        }
    }

    fn handle_probe_result(&mut self, probe_id: u64, outcome: ProbeResult) {
        self.running_probes = self.running_probes.saturating_sub(1);
        if let Some(index) = self
            .entries
            .iter()
            .position(|entry| entry.pending_probe == Some(probe_id))
        {
            self.record_result(index, outcome);
        }
    }

    /// Counts probes that have overrun their timeout as failed.
    fn fail_hung_probes(&mut self) {
        let now = self.now();
        for index in 0..self.entries.len() {
            let entry = &self.entries[index];
            if entry.pending_probe.is_some() && entry.hung_at <= now {
                let timeout = entry.check.timing.timeout;
                self.record_result(index, Err(ProbeError::Hung { timeout }));
            }
        }
    }

    fn record_result(&mut self, index: usize, outcome: ProbeResult) {
        let now = self.now();
        let entry = &mut self.entries[index];
        entry.pending_probe = None;
        let verdict = outcome
            .as_ref()
            .map_or_else(ProbeError::verdict, |_| Verdict::Success);
        let change = match verdict {
            Verdict::Inconclusive => None,
            Verdict::Success | Verdict::Failure => {
                let is_ok = verdict == Verdict::Success;
                let timing = &entry.check.timing;
                entry.streaks.record_probe_result(timing, now, is_ok)
            }
        };
        let (name, on_failure) = (entry.check.name.clone(), entry.check.on_failure);
        let mut status = self.status.lock();
        let runs = &mut status[index].runs;
        runs.record_result(Instant::now(), outcome.is_ok());
        runs.has_counted_failure = entry.streaks.failures > 0;
        drop(status);
        let output = outcome.unwrap_or_else(|err| err.to_string());
        let mut reason = summarize_output(&output, limits::OUTPUT_SUMMARY_BYTES);
        if matches!(self.entries[index].check.kind, CheckKind::Script { .. }) {
            reason = quote_output(&reason);
        }
        self.publish_status(index, Some(&reason));
        match change {
            Some(CheckChange::Passed) => {
                self.events.push(CheckEvent::Passed { name });
                self.report_if_wait_policy_checks_pass_again();
            }
            Some(CheckChange::Failed) => {
                self.wait_reported |= on_failure == FailurePolicy::Wait;
                self.events.push(CheckEvent::Failed {
                    name,
                    on_failure,
                    reason,
                });
            }
            None => {}
        }
    }

    fn report_if_wait_policy_checks_pass_again(&mut self) {
        let fails = |entry: &ScheduledCheck| {
            entry.check.on_failure == FailurePolicy::Wait
                && entry.streaks.is_passing() == Some(false)
        };
        if self.wait_reported && !self.entries.iter().any(fails) {
            self.wait_reported = false;
            self.events.push(CheckEvent::WaitCleared);
        }
    }

    /// Publishes the status of a check.
    fn publish_status(&self, index: usize, output: Option<&str>) {
        let ok = self.entries[index].streaks.is_passing();
        let mut status = self.status.lock();
        let published = &mut status[index];
        if published.ok != ok {
            (published.ok, published.since) = (ok, SystemTime::now());
        }
        output.unwrap_or_default().clone_into(&mut published.output);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckChange {
    /// The check is now passing.
    Passed,
    /// The check is now failing.
    Failed,
}

/// The counters of consecutive probe results for one check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreakCounter {
    passes: Option<bool>,
    successes: u32,
    failures: u32,
    grace_until: Moment,
}

impl StreakCounter {
    /// Creates counters without a result. Failures before `grace_until` are not counted.
    pub fn new(grace_until: Moment) -> StreakCounter {
        StreakCounter {
            grace_until,
            ..StreakCounter::default()
        }
    }

    /// Returns whether the check is passing, or `None` if that is not known yet.
    pub fn is_passing(&self) -> Option<bool> {
        self.passes
    }

    /// Records the result of a probe that ended at `now`. Returns a change once a streak reaches
    /// its threshold (`rise` or `fall`) and alters the state.
    ///
    /// A failure within the grace period ends a streak of successes, but does not begin a streak of
    /// failures.
    pub fn record_probe_result(
        &mut self,
        timing: &CheckTiming,
        now: Moment,
        ok: bool,
    ) -> Option<CheckChange> {
        if ok {
            self.failures = 0;
            self.successes = self.successes.saturating_add(1);
            return (self.successes >= timing.rise)
                .then(|| self.set_state(true))
                .flatten();
        }
        self.successes = 0;
        if now < self.grace_until {
            return None;
        }
        self.failures = self.failures.saturating_add(1);
        (self.failures >= timing.fall)
            .then(|| self.set_state(false))
            .flatten()
    }

    fn set_state(&mut self, passes: bool) -> Option<CheckChange> {
        let changed = self.passes != Some(passes);
        self.passes = Some(passes);
        changed.then_some(if passes {
            CheckChange::Passed
        } else {
            CheckChange::Failed
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::time::Duration;

    fn check_timing_with_thresholds(rise: u32, fall: u32) -> CheckTiming {
        let second = Duration::from_secs(1);
        CheckTiming {
            interval: second,
            timeout: second,
            rise,
            fall,
            grace: second,
        }
    }

    fn simulate_probes_and_format_transitions(rise: u32, fall: u32, outcomes: &str) -> String {
        let mut streaks = StreakCounter::new(Duration::ZERO);
        let to_symbol = |outcome: char| match streaks.record_probe_result(
            &check_timing_with_thresholds(rise, fall),
            Duration::from_secs(1),
            outcome == '+',
        ) {
            None => '.',
            Some(CheckChange::Passed) => 'P',
            Some(CheckChange::Failed) => 'F',
        };
        outcomes.chars().map(to_symbol).collect()
    }

    #[test]
    fn check_state_changes_only_at_rise_or_fall_threshold() {
        assert_eq!(
            simulate_probes_and_format_transitions(1, 2, "+-+--++-"),
            "P...FP.."
        );
        assert_eq!(
            simulate_probes_and_format_transitions(3, 1, "-++-+++"),
            "F.....P"
        );
        assert_eq!(
            simulate_probes_and_format_transitions(1, 3, "--+---"),
            "..P..F"
        );
    }

    #[test]
    fn failures_in_grace_period_are_ignored() {
        let mut streaks = StreakCounter::new(Duration::from_secs(10));
        let fall = check_timing_with_thresholds(2, 2);
        for second in 0..10 {
            assert_eq!(
                streaks.record_probe_result(&fall, Duration::from_secs(second), false),
                None
            );
        }
        assert_eq!(
            streaks.record_probe_result(&fall, Duration::from_secs(10), false),
            None
        );
        assert_eq!(
            streaks.record_probe_result(&fall, Duration::from_secs(11), false),
            Some(CheckChange::Failed)
        );
    }

    /// A reference implementation that evaluates the whole history each time.
    fn expected_check_state_from_probe_history(
        history: &[(u64, bool)],
        rise: usize,
        fall: usize,
        grace: u64,
    ) -> Option<bool> {
        let counts = |&(at, ok): &(u64, bool)| ok || at >= grace;
        (0..history.len()).rev().find_map(|last| {
            let prefix = &history[..=last];
            let rises =
                prefix.len() >= rise && prefix[prefix.len() - rise..].iter().all(|(_, ok)| *ok);
            let counted: Vec<bool> = prefix
                .iter()
                .filter(|outcome| counts(outcome))
                .map(|(_, ok)| *ok)
                .collect();
            let falls = counted.len() >= fall
                && counted[counted.len() - fall..].iter().all(|ok| !ok)
                && counts(&history[last]);
            if rises {
                Some(true)
            } else {
                falls.then_some(false)
            }
        })
    }

    proptest! {
        #[test]
        fn probe_streak_counter_matches_reference_implementation(
            outcomes in proptest::collection::vec((0_u64..3, any::<bool>()), 0..60),
            rise in 1_u32..5, fall in 1_u32..5, grace in 0_u64..20,
        ) {
            let mut streaks = StreakCounter::new(Duration::from_secs(grace));
            let (mut at, mut history, mut reported) = (0, Vec::new(), None);
            for (step, ok) in outcomes {
                at += step;
                history.push((at, ok));
                let change = streaks.record_probe_result(
                    &check_timing_with_thresholds(rise, fall),
                    Duration::from_secs(at),
                    ok,
                );
                let expected = expected_check_state_from_probe_history(
                    &history,
                    rise as usize,
                    fall as usize,
                    grace,
                );
                prop_assert_eq!(streaks.is_passing(), expected);
                // A change is reported exactly when the state differs from the last reported one.
                let new = expected
                    .filter(|expected| reported != Some(*expected))
                    .map(|ok| {
                        if ok {
                            CheckChange::Passed
                        } else {
                            CheckChange::Failed
                        }
                    });
                prop_assert_eq!(change, new);
                reported = expected;
            }
        }
    }
}
