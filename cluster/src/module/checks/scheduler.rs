//! Decides when to look, and counts successes and failures in a row: when a check passes and when it fails.

use super::probe::{ProbeResult, probe};
use super::{CheckEvent, CheckSink, ChecksOrder, Setup, Status};
use crate::Moment;
use crate::config::{Check, FailurePolicy, Timing};
use crate::module::limits;
use crate::module::process::shortened;
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender};
use parking_lot::Mutex;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

struct ScheduledCheck {
    check: Check,
    tally: Tally,
    /// When it is looked at next; none: not now.
    due: Option<Moment>,
    /// The look that is awaited.
    probe: Option<u64>,
    /// When that one counts as hung.
    hung: Moment,
}

pub(super) struct Scheduler {
    entries: Vec<ScheduledCheck>,
    setup: Arc<Setup>,
    report: CheckSink,
    orders: Sender<ChecksOrder>,
    taken: Receiver<ChecksOrder>,
    status: Arc<Mutex<Vec<Status>>>,
    began: Instant,
    enabled: bool,
    up: bool,
    /// Looks that have not come back, awaited or not.
    out: usize,
    next: u64,
    /// A check that waits has failed and was told.
    waits: bool,
}

impl Scheduler {
    pub(super) fn new(
        checks: Vec<Check>,
        setup: Setup,
        report: CheckSink,
        orders: Sender<ChecksOrder>,
        taken: Receiver<ChecksOrder>,
        status: Arc<Mutex<Vec<Status>>>,
    ) -> Scheduler {
        let entry = |check| ScheduledCheck {
            check,
            tally: Tally::default(),
            due: None,
            probe: None,
            hung: Moment::ZERO,
        };
        let entries = checks.into_iter().map(entry).collect();
        let (setup, began) = (Arc::new(setup), Instant::now());
        let mut scheduler = Scheduler {
            entries,
            setup,
            report,
            orders,
            taken,
            status,
            began,
            enabled: true,
            up: false,
            out: 0,
            next: 0,
            waits: false,
        };
        scheduler.anew(|_| true);
        scheduler
    }

    pub(super) fn run(mut self) {
        loop {
            let order = match self.wake() {
                Some(wait) => self.taken.recv_timeout(wait),
                None => self
                    .taken
                    .recv()
                    .map_err(|_| RecvTimeoutError::Disconnected),
            };
            match order {
                Ok(ChecksOrder::End) | Err(RecvTimeoutError::Disconnected) => return,
                Ok(ChecksOrder::Application(up)) => {
                    self.up = up;
                    self.anew(|check| check.on_failure != FailurePolicy::Wait);
                }
                Ok(ChecksOrder::Enabled(on)) => self.enable(on),
                Ok(ChecksOrder::Done(number, outcome)) => self.done(number, outcome),
                Err(RecvTimeoutError::Timeout) => {}
            }
            self.give_up();
            self.look();
        }
    }

    fn now(&self) -> Moment {
        self.began.elapsed()
    }

    /// How long nothing is to be done; none: until somebody says something.
    fn wake(&self) -> Option<Duration> {
        let full = self.out >= limits::PROBES;
        let next = self.entries.iter().filter_map(|entry| match entry.probe {
            Some(_) => Some(entry.hung),
            None if full => None,
            None => entry.due,
        });
        next.min().map(|at| at.saturating_sub(self.now()))
    }

    fn wanted(&self, check: &Check) -> bool {
        self.enabled && (self.up || check.on_failure == FailurePolicy::Wait)
    }

    /// Forgets what was counted of `which`, and looks at what is wanted, the first time at once.
    fn anew(&mut self, which: impl Fn(&Check) -> bool) {
        let now = self.now();
        for index in 0..self.entries.len() {
            if !which(&self.entries[index].check) {
                continue;
            }
            let wanted = self.wanted(&self.entries[index].check);
            let entry = &mut self.entries[index];
            entry.tally = Tally::begin(now + entry.check.timing.grace);
            entry.due = wanted.then_some(now);
            // A look that is on its way belongs to the past.
            entry.probe = None;
            self.show(index, None);
        }
    }

    fn enable(&mut self, on: bool) {
        if on == self.enabled {
            return;
        }
        self.enabled = on;
        self.anew(|_| true);
        self.well_again();
    }

    /// Begins what is due, as far as there is room.
    fn look(&mut self) {
        let now = self.now();
        for index in 0..self.entries.len() {
            let entry = &self.entries[index];
            if entry.probe.is_none()
                && entry.due.is_some_and(|due| due <= now)
                && self.out < limits::PROBES
            {
                self.begin(index, now);
            }
        }
    }

    fn begin(&mut self, index: usize, now: Moment) {
        let (number, orders, setup) = (self.next, self.orders.clone(), self.setup.clone());
        self.next += 1;
        let entry = &mut self.entries[index];
        let (kind, timing) = (entry.check.kind.clone(), entry.check.timing);
        entry.due = Some(now + timing.interval);
        let work = move || {
            let outcome = probe(&kind, timing.timeout, &setup);
            // The checks may be over.
            let _ = orders.send(ChecksOrder::Done(number, outcome));
        };
        // Without a thread it is looked at with the next interval: that is no word about the application.
        if thread::Builder::new()
            .name("check".to_owned())
            .spawn(work)
            .is_ok()
        {
            entry.probe = Some(number);
            entry.hung = now + timing.timeout + limits::PROBE_MARGIN;
            self.out += 1;
        }
    }

    fn done(&mut self, number: u64, outcome: ProbeResult) {
        self.out = self.out.saturating_sub(1);
        if let Some(index) = self
            .entries
            .iter()
            .position(|entry| entry.probe == Some(number))
        {
            self.count(index, outcome);
        }
    }

    /// Looks that did not come back by themselves.
    fn give_up(&mut self) {
        let now = self.now();
        for index in 0..self.entries.len() {
            let entry = &self.entries[index];
            if entry.probe.is_some() && entry.hung <= now {
                let limit = humantime::format_duration(entry.check.timing.timeout);
                self.count(
                    index,
                    Err(format!("the check itself hangs, for longer than {limit}")),
                );
            }
        }
    }

    fn count(&mut self, index: usize, outcome: ProbeResult) {
        let now = self.now();
        let entry = &mut self.entries[index];
        entry.probe = None;
        let change = entry.tally.note(&entry.check.timing, now, outcome.is_ok());
        let (name, on_failure) = (entry.check.name.clone(), entry.check.on_failure);
        let (Ok(words) | Err(words)) = outcome;
        let why = shortened(&words, limits::SHOWN);
        self.show(index, Some(&why));
        match change {
            Some(CheckChange::Passed) => {
                (self.report)(CheckEvent::Passed { name });
                self.well_again();
            }
            Some(CheckChange::Failed) => {
                self.waits |= on_failure == FailurePolicy::Wait;
                (self.report)(CheckEvent::Failed {
                    name,
                    on_failure,
                    why,
                });
            }
            None => {}
        }
    }

    fn well_again(&mut self) {
        let fails = |entry: &ScheduledCheck| {
            entry.check.on_failure == FailurePolicy::Wait && entry.tally.passes() == Some(false)
        };
        if self.waits && !self.entries.iter().any(fails) {
            self.waits = false;
            (self.report)(CheckEvent::Well);
        }
    }

    /// Lets others see how it stands.
    fn show(&self, index: usize, output: Option<&str>) {
        let ok = self.entries[index].tally.passes();
        let mut status = self.status.lock();
        let shown = &mut status[index];
        if shown.ok != ok {
            (shown.ok, shown.since) = (ok, SystemTime::now());
        }
        output.unwrap_or_default().clone_into(&mut shown.output);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckChange {
    /// It passes now.
    Passed,
    /// It fails now.
    Failed,
}

/// The count of one check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    passes: Option<bool>,
    successes: u32,
    failures: u32,
    grace_until: Moment,
}

impl Tally {
    /// Nothing is known, and failures before `grace_until` do not count.
    pub fn begin(grace_until: Moment) -> Tally {
        Tally {
            grace_until,
            ..Tally::default()
        }
    }

    /// Whether it passes; none: not known yet.
    pub fn passes(&self) -> Option<bool> {
        self.passes
    }

    /// Takes in the outcome of a probe that ended at `now`. Each row of outcomes is told once, when it is long enough and
    /// says something new. A failure within the grace ends a row of successes and begins none of failures.
    pub fn note(&mut self, timing: &Timing, now: Moment, ok: bool) -> Option<CheckChange> {
        if ok {
            self.failures = 0;
            self.successes = self.successes.saturating_add(1);
            return (self.successes >= timing.rise)
                .then(|| self.become_(true))
                .flatten();
        }
        self.successes = 0;
        if now < self.grace_until {
            return None;
        }
        self.failures = self.failures.saturating_add(1);
        (self.failures >= timing.fall)
            .then(|| self.become_(false))
            .flatten()
    }

    fn become_(&mut self, passes: bool) -> Option<CheckChange> {
        let new = self.passes != Some(passes);
        self.passes = Some(passes);
        new.then_some(if passes {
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

    fn timing(rise: u32, fall: u32) -> Timing {
        let second = Duration::from_secs(1);
        Timing {
            interval: second,
            timeout: second,
            rise,
            fall,
            grace: second,
        }
    }

    fn changes(rise: u32, fall: u32, outcomes: &str) -> String {
        let mut tally = Tally::begin(Duration::ZERO);
        let note = |outcome: char| match tally.note(
            &timing(rise, fall),
            Duration::from_secs(1),
            outcome == '+',
        ) {
            None => '.',
            Some(CheckChange::Passed) => 'P',
            Some(CheckChange::Failed) => 'F',
        };
        outcomes.chars().map(note).collect()
    }

    #[test]
    fn rows_must_be_long_enough() {
        assert_eq!(changes(1, 2, "+-+--++-"), "P...FP..");
        assert_eq!(changes(3, 1, "-++-+++"), "F.....P");
        assert_eq!(changes(1, 3, "--+---"), "..P..F");
    }

    #[test]
    fn failures_in_the_grace_do_not_count() {
        let mut tally = Tally::begin(Duration::from_secs(10));
        let fall = timing(2, 2);
        for second in 0..10 {
            assert_eq!(tally.note(&fall, Duration::from_secs(second), false), None);
        }
        assert_eq!(tally.note(&fall, Duration::from_secs(10), false), None);
        assert_eq!(
            tally.note(&fall, Duration::from_secs(11), false),
            Some(CheckChange::Failed)
        );
    }

    /// The same from its definition: looks at the whole history each time.
    fn defined(history: &[(u64, bool)], rise: usize, fall: usize, grace: u64) -> Option<bool> {
        let counts = |&(at, ok): &(u64, bool)| ok || at >= grace;
        (0..history.len()).rev().find_map(|last| {
            let here = &history[..=last];
            let well = here.len() >= rise && here[here.len() - rise..].iter().all(|(_, ok)| *ok);
            let counted: Vec<bool> = here
                .iter()
                .filter(|outcome| counts(outcome))
                .map(|(_, ok)| *ok)
                .collect();
            let ill = counted.len() >= fall
                && counted[counted.len() - fall..].iter().all(|ok| !ok)
                && counts(&history[last]);
            if well {
                Some(true)
            } else {
                ill.then_some(false)
            }
        })
    }

    proptest! {
        #[test]
        fn the_count_is_what_the_definition_says(
            outcomes in proptest::collection::vec((0_u64..3, any::<bool>()), 0..60),
            rise in 1_u32..5, fall in 1_u32..5, grace in 0_u64..20,
        ) {
            let mut tally = Tally::begin(Duration::from_secs(grace));
            let (mut at, mut history, mut told) = (0, Vec::new(), None);
            for (step, ok) in outcomes {
                at += step;
                history.push((at, ok));
                let change = tally.note(&timing(rise, fall), Duration::from_secs(at), ok);
                let want = defined(&history, rise as usize, fall as usize, grace);
                prop_assert_eq!(tally.passes(), want);
                // A change is told exactly when what holds is another thing than what was told last.
                let new = want.filter(|want| told != Some(*want)).map(|ok| if ok { CheckChange::Passed } else { CheckChange::Failed });
                prop_assert_eq!(change, new);
                told = want;
            }
        }
    }
}
