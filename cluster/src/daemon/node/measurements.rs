//! The recent measurements of one mirror on this node.

use cluster_api::history::{SampleValues, Space};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The time between two samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The age at which a sample is discarded.
pub const HISTORY_LENGTH: Duration = Duration::from_secs(3600);
const MAX_SAMPLES: usize = (HISTORY_LENGTH.as_secs() / SAMPLE_INTERVAL.as_secs()) as usize;
/// The age from which the free space is no longer reported, because its measurement is blocked.
const MAX_SPACE_AGE: Duration = SAMPLE_INTERVAL.saturating_mul(3);

/// The measurements of a mirror. No lock is held during I/O, so reading them never blocks.
#[derive(Default)]
pub struct Measurements {
    samples: Mutex<VecDeque<(Instant, SampleValues)>>,
    space: Mutex<Option<(Instant, Vec<Space>)>>,
}

impl Measurements {
    /// Appends a sample, and discards the oldest one if the history is full.
    pub fn add_sample(&self, at: Instant, values: SampleValues) {
        let mut samples = self.samples.lock();
        if samples.len() >= MAX_SAMPLES {
            samples.pop_front();
        }
        samples.push_back((at, values));
    }

    /// Returns the samples of the last hour with their ages in milliseconds, oldest first.
    pub fn list_samples(&self, now: Instant) -> Vec<(u64, SampleValues)> {
        self.samples
            .lock()
            .iter()
            .map(|(at, values)| (now.duration_since(*at), *values))
            .filter(|(age, _)| *age < HISTORY_LENGTH)
            .map(|(age, values)| (age.as_millis() as u64, values))
            .collect()
    }

    pub fn set_space(&self, at: Instant, space: Vec<Space>) {
        *self.space.lock() = Some((at, space));
    }

    /// Returns the latest measurement of the free space, unless it is outdated.
    pub fn list_space(&self, now: Instant) -> Vec<Space> {
        match &*self.space.lock() {
            Some((at, space)) if now.duration_since(*at) < MAX_SPACE_AGE => space.clone(),
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_bounded_in_size_and_age() {
        let (measurements, start) = (Measurements::default(), Instant::now());
        for number in 0..1000 {
            measurements.add_sample(start + SAMPLE_INTERVAL * number, SampleValues::default());
        }
        assert_eq!(measurements.samples.lock().len(), 360);
        let newest = start + SAMPLE_INTERVAL * 999;
        let ages = measurements.list_samples(newest);
        assert_eq!((ages[0].0, ages[359].0), (3_590_000, 0));
        assert_eq!(measurements.list_samples(newest + HISTORY_LENGTH), []);
    }

    #[test]
    fn outdated_space_is_not_reported() {
        let (measurements, start) = (Measurements::default(), Instant::now());
        measurements.set_space(start, vec![Space::default()]);
        assert_eq!(measurements.list_space(start + SAMPLE_INTERVAL).len(), 1);
        assert_eq!(measurements.list_space(start + MAX_SPACE_AGE), []);
    }
}
