//! Gives the application priority over a resync or a verification. This module is pure.
//!
//! The background job works in steps. While the application is busy, the steps are small, nothing
//! is read ahead, and the job pauses or waits for the secondary for as long as it has worked. It
//! thus keeps half of the time, however busy the application is, and two thirds in light steps.

use crate::limits::{BUSY_MAX_PAUSE, BUSY_PERIOD, BUSY_ROUND_BYTES, RESYNC_ROUND_BYTES};
use std::time::{Duration, Instant};

pub(crate) struct Pacer {
    step_began: Instant,
    /// The part of the current step that was spent waiting for the secondary.
    waited: Duration,
    /// See [`Pacer::mark_step_as_light`].
    is_step_light: bool,
    /// The last time at which the application was found to be waiting for a request,
    /// if that is recent.
    last_request: Option<Instant>,
}

impl Pacer {
    pub fn new(now: Instant) -> Pacer {
        Pacer {
            step_began: now,
            waited: Duration::ZERO,
            is_step_light: false,
            last_request: None,
        }
    }

    pub fn is_application_busy(&self) -> bool {
        self.last_request.is_some()
    }

    /// Returns the bytes that one step may read.
    pub fn step_bytes(&self) -> u64 {
        if self.is_application_busy() {
            BUSY_ROUND_BYTES
        } else {
            RESYNC_ROUND_BYTES
        }
    }

    /// Records a time in which the job has left this node to the application.
    pub fn record_wait(&mut self, duration: Duration) {
        self.waited += duration;
    }

    /// Halves the pause for the current step, which computes no digests and reads only data that
    /// was recently written, and is probably cached.
    pub fn mark_step_as_light(&mut self) {
        self.is_step_light = true;
    }

    /// Ends a step, and returns the pause that must precede the next one.
    pub fn end_step(&mut self, now: Instant, has_pending_request: bool) -> Duration {
        let is_recent = |last: &Instant| now - *last < BUSY_PERIOD;
        self.last_request = has_pending_request
            .then_some(now)
            .or(self.last_request.filter(is_recent));
        let waited = std::mem::take(&mut self.waited);
        let worked = (now - self.step_began).saturating_sub(waited);
        let is_light = std::mem::take(&mut self.is_step_light);
        let owed = if is_light { worked / 2 } else { worked };
        let pause = if self.is_application_busy() {
            // The wait was not work, and it also counts as part of the pause.
            owed.saturating_sub(waited).min(BUSY_MAX_PAUSE)
        } else {
            Duration::ZERO
        };
        self.step_began = now + pause;
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn light_step_halves_one_pause() {
        let (start, unit) = (Instant::now(), Duration::from_millis(5));
        let mut pacer = Pacer::new(start);
        pacer.mark_step_as_light();
        assert_eq!(pacer.end_step(start + 2 * unit, true), unit);
        assert_eq!(pacer.end_step(start + 5 * unit, true), 2 * unit);
    }

    #[test]
    fn job_keeps_half_of_the_time_while_the_application_is_busy() {
        let (mut now, step) = (Instant::now(), Duration::from_millis(10));
        let mut pacer = Pacer::new(now);
        let mut run_step = |waited: Duration, has_pending_request| {
            pacer.record_wait(waited);
            now += step + waited;
            let pause = pacer.end_step(now, has_pending_request);
            now += pause;
            (pause, pacer.step_bytes())
        };
        assert_eq!(
            run_step(Duration::ZERO, false),
            (Duration::ZERO, RESYNC_ROUND_BYTES)
        );
        assert_eq!(run_step(Duration::ZERO, true), (step, BUSY_ROUND_BYTES));
        assert_eq!(run_step(step / 2, false), (step / 2, BUSY_ROUND_BYTES));
        assert_eq!(
            run_step(BUSY_PERIOD, false),
            (Duration::ZERO, RESYNC_ROUND_BYTES)
        );
    }
}
