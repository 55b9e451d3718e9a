//! Polls an engine for the health of its disks, which also shows whether the engine itself
//! responds.

use cluster_core::heartbeat::Profile;
use cluster_core::node_health::{Component, ComponentHealth};
use fsrepl::engine::control::api::{DiskProblem, HealthResponse, Request, WriteHealth};

use fsrepl_types::report::{Failure, FailureKind};
use std::time::{Duration, Instant};

/// The interval between two probes of a healthy disk.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// The interval between two probes while a disk has a problem.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between two probes while a request or the secondary's flush is overdue.
const OVERDUE_INTERVAL: Duration = Duration::from_secs(1);
/// The least time that an engine has to respond, in addition to the requested delay.
const MIN_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before a request is repeated that the engine did not accept.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Reports each change in the condition of an engine and of its disks, until the engine has exited.
/// `call` sends it a request with a timeout. `report_writes` receives every measurement of a
/// primary's write path.
pub(super) fn watch_health(
    mut call: impl FnMut(&Request, Duration) -> Result<HealthResponse, Failure>,
    has_exited: impl Fn() -> bool,
    profile: &Profile,
    report: impl Fn(Component, ComponentHealth),
    report_writes: impl Fn(WriteHealth),
) {
    let (mut disk_condition, mut engine_condition) =
        (ComponentHealth::Healthy, ComponentHealth::Healthy);
    let report_change = |component, reported: &mut ComponentHealth, current: ComponentHealth| {
        if *reported != current {
            *reported = current.clone();
            report(component, current);
        }
    };
    // Three retries take twice as long as the detection of a lost host.
    let response_timeout = MIN_RESPONSE_TIMEOUT.max(profile.promote * 2 / 3);
    // A daemon that reattaches to an engine has no measurement yet, so the first one is immediate.
    let (mut delay, mut unanswered_requests) = (Duration::ZERO, 0);
    while !has_exited() {
        let request = Request::Health {
            delay_ms: delay.as_millis() as u64,
        };
        let deadline = Instant::now() + delay + response_timeout;
        match call(&request, delay + response_timeout) {
            Ok(HealthResponse {
                problems, writes, ..
            }) => {
                unanswered_requests = 0;
                // If this process was paused, the response has waited in the socket meanwhile.
                let lateness = Instant::now().saturating_duration_since(deadline);
                let writes = writes.map(|writes| add_to_flush_ages(writes, lateness));
                delay = if !problems.is_empty() {
                    RECHECK_INTERVAL
                } else if writes.is_some_and(is_overdue) {
                    OVERDUE_INTERVAL
                } else {
                    PROBE_INTERVAL
                };
                if let Some(writes) = writes {
                    report_writes(writes);
                }
                let current = classify_disks(&problems, profile.disk_timeout);
                report_change(Component::Disk, &mut disk_condition, current);
            }
            Err(failure) if failure.kind == FailureKind::TimedOut => {
                (delay, unanswered_requests) = (Duration::ZERO, unanswered_requests + 1);
            }
            // The engine is starting, exiting or busy with other clients.
            Err(_) => {
                unanswered_requests = 0;
                std::thread::sleep(RETRY_DELAY);
                delay = PROBE_INTERVAL - RETRY_DELAY;
            }
        }
        let current = ComponentHealth::of_engine(unanswered_requests);
        report_change(Component::Engine, &mut engine_condition, current);
    }
}

fn add_to_flush_ages(writes: WriteHealth, time: Duration) -> WriteHealth {
    let seconds = time.as_secs_f64();
    WriteHealth {
        local_flush_age_seconds: writes.local_flush_age_seconds + seconds,
        remote_flush_age_seconds: writes.remote_flush_age_seconds.map(|age| age + seconds),
        ..writes
    }
}

/// Returns true if a request or the latest probe of the secondary is still pending.
fn is_overdue(writes: WriteHealth) -> bool {
    writes.blocked_seconds > 0.0
        || writes
            .remote_flush_age_seconds
            .is_some_and(|age| age > OVERDUE_INTERVAL.as_secs_f64())
}

/// Returns the condition of the worst disk.
fn classify_disks(problems: &[DiskProblem], disk_timeout: Duration) -> ComponentHealth {
    let classify = |problem: &DiskProblem| {
        ComponentHealth::of_disk(
            &problem.directory.to_string_lossy(),
            problem.error.as_deref(),
            Duration::try_from_secs_f64(problem.stalled_seconds).unwrap_or_default(),
            disk_timeout,
        )
    };
    let worst = problems
        .iter()
        .map(classify)
        .max_by_key(ComponentHealth::level);
    worst.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    /// Regression test: a daemon that resumed after a pause took an old flush for a current one.
    #[test]
    fn response_that_is_read_late_does_not_count_as_a_recent_flush() {
        let pause = Duration::from_millis(100);
        let reported = Cell::new(None::<WriteHealth>);
        watch_health(
            |_, timeout| {
                std::thread::sleep(timeout + pause);
                Ok(HealthResponse {
                    writes: Some(WriteHealth {
                        remote_flush_age_seconds: Some(0.0),
                        ..WriteHealth::default()
                    }),
                    ..HealthResponse::default()
                })
            },
            || reported.get().is_some(),
            &Profile::LAN,
            |_, _| {},
            |writes| reported.set(Some(writes)),
        );
        let writes = reported.get().unwrap();
        assert!(writes.local_flush_age_seconds >= pause.as_secs_f64());
        assert!(writes.remote_flush_age_seconds >= Some(pause.as_secs_f64()));
    }
}
