//! Decides which points are given up. This module is pure.

use super::PointCause;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// How long a point is kept after the next one was made.
const LIFETIME_MS: u64 = 72 * HOUR_MS;
/// How long a point is kept without periodic ones. Writes are slower for that long.
const SHORT_LIFETIME_MS: u64 = 24 * HOUR_MS;
/// The number of points that are kept for events.
const MAX_EVENT_POINTS: usize = 100;
/// The factor by which the rate of changes rises at the beginning of a mass overwrite.
const BURST_FACTOR: u128 = 4;

/// A point, and the changes until the next one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Period {
    pub cause: PointCause,
    pub began_ms: u64,
    /// The time until which the point may have been the current state. After an idle week, the
    /// point before the first change is a week old, and must still be kept.
    pub ended_ms: u64,
    pub bytes: u64,
}

/// Returns the positions of the points that are no longer promised. `periods` is oldest first.
pub(super) fn list_expired(periods: &[Period], now_ms: u64) -> Vec<usize> {
    let is_event = |period: &Period| period.cause != PointCause::Periodic;
    let mut later_events = periods.iter().filter(|period| is_event(period)).count();
    let mut expired = Vec::new();

    for (index, period) in periods.iter().enumerate() {
        later_events -= usize::from(is_event(period));
        let hour = period.began_ms / HOUR_MS;
        let is_expired = if now_ms.saturating_sub(period.ended_ms) > LIFETIME_MS {
            true
        } else if is_event(period) {
            later_events >= MAX_EVENT_POINTS
        } else {
            // The point that is current at the end of an hour stands for it. All others of that
            // hour expire together, so that one merge serves them.
            let is_last_of_hour = period.ended_ms / HOUR_MS != hour || index + 1 == periods.len();
            !is_last_of_hour && now_ms / HOUR_MS >= hour + 2
        };
        if is_expired {
            expired.push(index);
        }
    }
    expired
}

/// Like [`list_expired`], for a replica that makes no periodic points.
pub(super) fn list_expired_events(periods: &[Period], now_ms: u64) -> Vec<usize> {
    let surplus = periods.len().saturating_sub(MAX_EVENT_POINTS);
    let is_old = |index: usize| now_ms.saturating_sub(periods[index].began_ms) > SHORT_LIFETIME_MS;
    Vec::from_iter((0..periods.len()).filter(|&index| index < surplus || is_old(index)))
}

/// Returns the position of the last point before a mass overwrite: a sudden rise in the rate of
/// changes, whose first hour accounts for half of all saved data.
fn find_point_before_burst(periods: &[Period]) -> Option<usize> {
    let sum = |periods: &[Period]| periods.iter().map(|it| u128::from(it.bytes)).sum::<u128>();
    let total = sum(periods);

    (1..periods.len()).find_map(|start| {
        let (before, after) = periods.split_at(start);
        let first = after[0];
        let calm_ms = u128::from(first.began_ms.saturating_sub(before[0].began_ms));
        let first_ms = u128::from(first.ended_ms.saturating_sub(first.began_ms).max(1));
        let is_sudden = u128::from(first.bytes) * calm_ms > BURST_FACTOR * sum(before) * first_ms;

        let hour = after.partition_point(|it| it.began_ms < first.began_ms + HOUR_MS);
        let is_massive = sum(&after[..hour]) * 2 >= total;

        // The overwrite may have begun in the last moment of the previous period.
        (is_sudden && is_massive).then_some(start - 1)
    })
}

/// The shortage of disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pressure {
    None,
    /// The points exceed their share of the space.
    OverBudget,
    /// The disk is also nearly full.
    Severe,
}

impl Pressure {
    /// Assesses a file system of `size` bytes on which the points occupy `used`.
    pub fn assess(used: u64, free: u64, size: u64) -> Pressure {
        // The share is a third of the space that would be free without the points.
        if used <= free / 2 {
            Pressure::None
        } else if free >= size / 10 {
            Pressure::OverBudget
        } else {
            Pressure::Severe
        }
    }
}

/// Returns the positions of the points to give up next for lack of space.
pub(super) fn select_for_space(periods: &[Period], pressure: Pressure) -> std::ops::Range<usize> {
    // The point that a rewind makes first must neither be given up, nor displace the one it needs.
    let last = periods
        .iter()
        .rposition(|it| it.cause != PointCause::Rewind);
    let periods = match pressure {
        Pressure::None => return 0..0,
        Pressure::OverBudget => &periods[..last.map_or(0, |last| last + 1)],
        Pressure::Severe => periods,
    };

    match (pressure, find_point_before_burst(periods), periods.len()) {
        // The point at which the burst was first seen costs nothing more, and may be the last good.
        (_, Some(0), count @ 3..) => 2..count,
        // A single point may precede a mass overwrite, and deleted files take no additional space.
        (Pressure::OverBudget, Some(0), _) | (Pressure::OverBudget, _, 1) => 0..0,
        (_, Some(0), count) => 1..count,
        (.., count) => 0..count.min(1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a period for each pair of minutes and bytes.
    fn build_periods(history: impl IntoIterator<Item = (u64, u64)>) -> Vec<Period> {
        let mut now_ms = 0;
        let build = |(minutes, bytes): (u64, u64)| {
            let began_ms = now_ms;
            now_ms += minutes * MINUTE_MS;
            Period {
                cause: PointCause::Periodic,
                began_ms,
                ended_ms: now_ms,
                bytes,
            }
        };
        history.into_iter().map(build).collect()
    }

    #[test]
    fn every_minute_of_the_last_hour_and_every_hour_of_three_days_is_kept() {
        let periods = build_periods(vec![(1, 1); 5 * 24 * 60 + 17]);
        let now_ms = periods.last().unwrap().ended_ms;
        let expired = list_expired(&periods, now_ms);
        let kept = (0..periods.len()).filter(|index| expired.binary_search(index).is_err());
        let ages = Vec::from_iter(kept.map(|index| (now_ms - periods[index].began_ms) / MINUTE_MS));

        assert!((1..=60).all(|minutes| ages.contains(&minutes)));
        assert!(ages.windows(2).all(|pair| pair[0] - pair[1] <= 60));
        assert!((71 * 60..=73 * 60).contains(&ages[0]), "{}", ages[0]);
        assert!(ages.len() <= 120 + 72);
    }

    #[test]
    fn point_before_an_idle_week_outlives_the_first_change() {
        let week = 7 * 24 * 60;
        let periods = build_periods([(week, 1), (1, 1)]);
        assert!(list_expired(&periods, (week + 600) * MINUTE_MS).is_empty());
        assert_eq!(list_expired(&periods, 2 * week * MINUTE_MS), [0, 1]);
    }

    #[test]
    fn only_the_newest_points_of_events_are_kept() {
        let mut periods = build_periods(vec![(1, 1); MAX_EVENT_POINTS + 2]);
        for period in &mut periods {
            period.cause = PointCause::Packages;
        }
        assert_eq!(list_expired(&periods, 10 * HOUR_MS), [0, 1]);
    }

    #[test]
    fn without_periodic_points_even_the_last_one_ends_after_a_day() {
        let periods = build_periods([(60, 1), (7 * 24 * 60, 1)]);
        assert!(list_expired_events(&periods, 24 * HOUR_MS).is_empty());
        assert_eq!(list_expired_events(&periods, 24 * HOUR_MS + 1), [0]);
        assert_eq!(list_expired_events(&periods, 26 * HOUR_MS), [0, 1]);

        let many = build_periods(vec![(1, 1); MAX_EVENT_POINTS + 1]);
        assert_eq!(list_expired_events(&many, 2 * HOUR_MS), [0]);
    }

    /// Gives points up until `pressure` asks for no more, and returns the minutes of the others.
    fn list_survivors(mut periods: Vec<Period>, pressure: Pressure, steps: usize) -> Vec<u64> {
        for _ in 0..steps {
            let victims = select_for_space(&periods, pressure);
            periods.drain(victims);
        }
        Vec::from_iter(periods.iter().map(|period| period.began_ms / MINUTE_MS))
    }

    #[test]
    fn point_before_a_mass_overwrite_is_given_up_last() {
        let periods = build_periods([(60, 60), (60, 60), (1, 2), (1, 900), (1, 900), (1, 5)]);
        let survivors = |pressure, steps| list_survivors(periods.clone(), pressure, steps);

        assert_eq!(survivors(Pressure::OverBudget, 2), [120, 121, 122, 123]);
        assert_eq!(survivors(Pressure::OverBudget, 100), [120, 121]);
        assert_eq!(survivors(Pressure::Severe, 4), [120]);
        assert!(survivors(Pressure::Severe, 5).is_empty());
    }

    #[test]
    fn point_of_a_rewind_displaces_no_other() {
        for history in [&[(1, 900), (1, 0)][..], &[(1, 0), (1, 900), (1, 0)]] {
            let mut periods = build_periods(history.iter().copied());
            periods.last_mut().unwrap().cause = PointCause::Rewind;
            assert!(select_for_space(&periods, Pressure::OverBudget).is_empty());
        }
    }

    #[test]
    fn steady_changes_cost_the_oldest_points() {
        let periods = build_periods([(60, 60), (60, 60), (1, 2), (1, 2), (1, 2)]);
        assert_eq!(list_survivors(periods.clone(), Pressure::None, 2).len(), 5);
        assert_eq!(
            list_survivors(periods, Pressure::OverBudget, 2),
            [120, 121, 122]
        );
    }
}
