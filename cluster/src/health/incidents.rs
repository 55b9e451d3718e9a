//! Selects and debounces the state changes that trigger a notification.

use super::evidence::describe_problem;
use super::{HealthSummary, Level};
use crate::api::codes::HealthCode;
use std::time::{Duration, Instant};
use strum::IntoStaticStr;

/// How long a state must last before it is reported. A failover or switchover and the short resync
/// after it thus produce one notification.
const DEBOUNCE: Duration = Duration::from_secs(10);
/// The time after which a state that keeps changing is reported as it is at that moment.
const MAX_DEBOUNCE: Duration = Duration::from_secs(60);
/// How long after a failed attempt an improvement is not reported. A retried application appears
/// healthy until it fails again, which a check detects only after its grace period.
const RETRY_HOLD: Duration = Duration::from_secs(120);

/// The kind of event that a notification reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Incident {
    /// The module has moved to another node.
    Moved,
    /// The module is running, but no node could take over.
    Unprotected,
    /// No node is serving the module.
    Down,
    /// The module is healthy again.
    #[strum(serialize = "solved")]
    Resolved,
    /// A scheduled backup has failed or is overdue.
    BackupFailed,
    /// A backup has succeeded after a reported failure.
    #[strum(serialize = "backup_solved")]
    BackupResolved,
    /// A test notification.
    Test,
}

impl Incident {
    /// Returns a one-line title, as used for the subject of a mail.
    pub fn format_title(self, module: &str, code: Option<HealthCode>) -> String {
        if matches!(self, Incident::Unprotected | Incident::Down)
            && let Some(problem) = code.and_then(describe_problem)
        {
            return format!("{module} is running, but {problem}");
        }
        match self {
            Incident::Down if code == Some(HealthCode::BothServe) => {
                format!("split brain: {module} is running on both nodes")
            }
            Incident::Down
                if matches!(
                    code,
                    Some(
                        HealthCode::Outdated
                            | HealthCode::MayBeOutdated
                            | HealthCode::PromotionWaits
                            | HealthCode::StoppedAndUnreachable
                    )
                ) =>
            {
                format!("{module} may be down")
            }
            Incident::Moved => format!("{module} has moved to the other node"),
            Incident::Unprotected => {
                format!("{module} is running, but no other node can take over")
            }
            Incident::Down => format!("{module} is down"),
            Incident::Resolved => format!("{module} has recovered"),
            Incident::BackupFailed => format!("{module} has no current backup"),
            Incident::BackupResolved => format!("the backup of {module} works again"),
            Incident::Test => "test notification from understudy".into(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Observation {
    level: Level,
    serving_node: String,
}

/// The last reported state of one module, and the pending change.
#[derive(Debug)]
pub struct IncidentDebouncer {
    reported: Observation,
    next: Option<(Observation, Instant)>,
    changed_at: Option<Instant>,
    /// The last time at which the module may have been waiting for a retry on some node.
    retrying_at: Option<Instant>,
}

impl Default for IncidentDebouncer {
    /// The initial state is healthy, so that a healthy start is not reported.
    fn default() -> IncidentDebouncer {
        IncidentDebouncer {
            reported: Observation {
                level: Level::Ok,
                serving_node: String::new(),
            },
            next: None,
            changed_at: None,
            retrying_at: None,
        }
    }
}

impl IncidentDebouncer {
    /// Records the current state and returns the incident to report, if any. `serving_node` is
    /// empty if no node is serving.
    pub fn update_and_detect_incident(
        &mut self,
        health: &HealthSummary,
        serving_node: &str,
        now: Instant,
    ) -> Option<Incident> {
        if self.reported.serving_node.is_empty() {
            serving_node.clone_into(&mut self.reported.serving_node);
        }
        // These states follow an operator's action, so they are not reported.
        let expected = matches!(
            health.code.known(),
            Some(HealthCode::Stopped | HealthCode::FirstStart)
        );
        if expected {
            self.reported.level = Level::Ok;
        }
        let serving_node = if serving_node.is_empty() {
            &self.reported.serving_node
        } else {
            serving_node
        };
        let current = Observation {
            level: health.level,
            serving_node: serving_node.to_owned(),
        };
        if matches!(
            health.code.known(),
            Some(HealthCode::Exhausted | HealthCode::PartlyUp)
        ) {
            self.retrying_at = Some(now);
        }
        let is_same_incident = self.reported.level != Level::Ok
            && current.level <= self.reported.level
            && self.retrying_at.is_some_and(|at| now - at < RETRY_HOLD);
        if expected || is_same_incident || current == self.reported {
            (self.next, self.changed_at) = (None, None);
            return None;
        }
        let changed_at = *self.changed_at.get_or_insert(now);
        let since = match &self.next {
            Some((next, since)) if *next == current => *since,
            _ => self.next.insert((current.clone(), now)).1,
        };
        if now - since < DEBOUNCE && now - changed_at < MAX_DEBOUNCE {
            return None;
        }
        let incident = match current.level {
            Level::Critical => Incident::Down,
            _ if current.serving_node != self.reported.serving_node => Incident::Moved,
            Level::Warning => Incident::Unprotected,
            Level::Ok => Incident::Resolved,
        };
        *self = IncidentDebouncer {
            reported: current,
            next: None,
            changed_at: None,
            retrying_at: self.retrying_at,
        };
        Some(incident)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl_types::report::OpenEnum;

    /// Observes the timeline once per second and returns the time and name of each incident.
    fn simulate_health_changes_and_list_incidents(
        timeline: &[(u64, Level, &str, &str)],
    ) -> Vec<(u64, &'static str)> {
        let (mut debouncer, begin, mut second, mut reported) =
            (IncidentDebouncer::default(), Instant::now(), 0, Vec::new());
        for (seconds, level, code, serving_node) in timeline {
            let health = HealthSummary {
                level: *level,
                code: OpenEnum::from_name(code),
                situation: String::new(),
                lost: String::new(),
                next_step: String::new(),
            };
            for _ in 0..*seconds {
                let incident = debouncer.update_and_detect_incident(
                    &health,
                    serving_node,
                    begin + Duration::from_secs(second),
                );
                reported.extend(incident.map(|incident| (second, <&str>::from(incident))));
                second += 1;
            }
        }
        reported
    }

    use Level::{Critical, Ok, Warning};

    #[test]
    fn failover_and_recovery_are_notified_separately() {
        let timeline = [
            (60, Ok, "in_sync", "a"),
            (3, Critical, "moving", ""),
            (3600, Warning, "peer_silent", "b"),
            (30, Warning, "catching_up", "b"),
            (60, Ok, "in_sync", "b"),
        ];
        assert_eq!(
            simulate_health_changes_and_list_incidents(&timeline),
            [(73, "moved"), (3703, "solved")]
        );
    }

    #[test]
    fn switchover_is_reported_once_and_quick_restart_is_ignored() {
        let swap = [
            (60, Ok, "in_sync", "a"),
            (1, Critical, "moving", ""),
            (2, Warning, "catching_up", "b"),
            (60, Ok, "in_sync", "b"),
        ];
        assert_eq!(
            simulate_health_changes_and_list_incidents(&swap),
            [(73, "moved")]
        );
        assert_eq!(
            simulate_health_changes_and_list_incidents(&[
                (60, Ok, "in_sync", "a"),
                (8, Critical, "moving", ""),
                (60, Ok, "in_sync", "a")
            ]),
            []
        );
    }

    #[test]
    fn outage_and_recovery_on_the_same_node_are_reported() {
        let timeline = [
            (20, Ok, "in_sync", "a"),
            (99, Critical, "gave_up", ""),
            (50, Warning, "catching_up", "a"),
            (50, Ok, "in_sync", "a"),
        ];
        assert_eq!(
            simulate_health_changes_and_list_incidents(&timeline),
            [(30, "down"), (129, "unprotected"), (179, "solved")]
        );
    }

    #[test]
    fn retries_are_reported_as_one_outage() {
        let mut timeline = [(30, Critical, "exhausted", ""), (25, Ok, "in_sync", "a")].repeat(10);
        timeline.insert(0, (20, Ok, "in_sync", "a"));
        timeline.push((200, Ok, "in_sync", "a"));
        assert_eq!(
            simulate_health_changes_and_list_incidents(&timeline),
            [(30, "down"), (674, "solved")]
        );
    }

    #[test]
    fn operator_stop_is_ignored_and_flapping_is_reported() {
        assert_eq!(
            simulate_health_changes_and_list_incidents(&[
                (20, Critical, "first_start", ""),
                (50, Ok, "in_sync", "a"),
                (99, Warning, "stopped", "")
            ]),
            []
        );
        let mut flaps = [
            (5, Warning, "peer_silent", "a"),
            (5, Critical, "moving", ""),
        ]
        .repeat(10);
        flaps.insert(0, (20, Ok, "in_sync", "a"));
        assert_eq!(
            simulate_health_changes_and_list_incidents(&flaps)[0],
            (80, "unprotected")
        );
    }
}
