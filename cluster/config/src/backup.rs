//! The settings of scheduled backups.

use chrono::{DateTime, Local};
use croner::Cron;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

/// The table `[backup]` of a mirror.
#[derive(Clone, Debug, PartialEq)]
pub struct Backup {
    pub schedule: Schedule,
    /// The program, with an absolute path, and its arguments.
    pub command: Vec<String>,
    /// The time after which the command is terminated.
    pub timeout: Duration,
    /// The space that the view may use on each file system. `None` selects the default.
    pub max_bytes: Option<u64>,
}

/// A cron expression, which is evaluated in the node's time zone.
#[derive(Clone, Debug, PartialEq)]
pub struct Schedule(Box<Cron>);

impl Schedule {
    /// Describes a valid schedule, for error messages.
    pub(crate) const EXPECTED: &str =
        "a cron expression, such as \"30 2 * * *\", or \"@hourly\", \"@daily\" or \"@weekly\"";

    /// Returns `None` if the expression is invalid or has no future occurrence.
    pub fn parse(text: &str) -> Option<Schedule> {
        let schedule = Schedule(Box::new(Cron::from_str(text).ok()?));
        schedule
            .find_next_after(SystemTime::now())
            .map(|_| schedule)
    }

    /// Returns the first occurrence after `time`.
    pub fn find_next_after(&self, time: SystemTime) -> Option<SystemTime> {
        let next = self
            .0
            .find_next_occurrence(&DateTime::<Local>::from(time), false);
        next.ok().map(SystemTime::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_that_never_occur_are_rejected() {
        for text in [
            "",
            "daily",
            "* * * *",
            "61 * * * *",
            "0 0 30 2 *",
            "*/0 * * * *",
            "@reboot",
        ] {
            assert_eq!(Schedule::parse(text), None, "{text}");
        }
        let now = SystemTime::now();
        let next = Schedule::parse("@hourly")
            .unwrap()
            .find_next_after(now)
            .unwrap();
        assert!(next > now && next <= now + Duration::from_secs(3600));
    }
}
