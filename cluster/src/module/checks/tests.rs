//! Tests of the checks with real probes: scripts whose result is controlled by a file.

use super::*;
use crate::module::test_script::write_shell_script;
use cluster_config::{CheckKind, CheckTiming};
use crossbeam::channel::Receiver;
use fsrepl::os::process::ProcessStat;
use std::fs;
use std::time::{Duration, Instant};

const LONG: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_millis(30);

struct Fixture {
    temp: tempfile::TempDir,
    checks: Vec<Check>,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture {
            temp: tempfile::tempdir().unwrap(),
            checks: Vec::new(),
        }
    }

    /// Adds a script check that passes while a file with its name exists.
    fn add_file_check(&mut self, name: &str, on_failure: FailurePolicy) -> &mut CheckTiming {
        self.set_passing(name, true);
        let path = self.temp.path().join(name);
        self.add_script_check(
            name,
            &format!("echo looked; test -e {}", path.display()),
            on_failure,
        )
    }

    fn add_script_check(
        &mut self,
        name: &str,
        text: &str,
        on_failure: FailurePolicy,
    ) -> &mut CheckTiming {
        let script = self.temp.path().join(format!("check-{name}"));
        write_shell_script(&script, text);
        let timing = CheckTiming {
            interval: INTERVAL,
            timeout: LONG,
            rise: 1,
            fall: 2,
            grace: Duration::ZERO,
        };
        self.checks.push(Check {
            name: name.into(),
            kind: CheckKind::Script { script },
            timing,
            on_failure,
        });
        &mut self.checks.last_mut().unwrap().timing
    }

    fn set_passing(&self, name: &str, passes: bool) {
        let path = self.temp.path().join(name);
        let _ = if passes {
            fs::write(path, "")
        } else {
            fs::remove_file(path)
        };
    }

    fn start_checks(&self) -> (Checks, Receiver<CheckEvent>) {
        let (sender, events) = unbounded();
        let context = CheckContext {
            environment: Environment {
                module: "db".into(),
                ..Environment::default()
            },
            directory: self.temp.path().into(),
            context: Arc::new(|| CallContext::new("PRIM", "PRIM", "check")),
            systemd: None,
            module_status: Arc::new(|name| {
                if name == "base" {
                    Ok(())
                } else {
                    Err(super::ModuleUnavailable::NotOnThisNode {
                        module: name.into(),
                    })
                }
            }),
        };
        let checks = Checks::start(
            self.checks.clone(),
            context,
            Arc::new(move |event| sender.send(event).unwrap_or(())),
        )
        .unwrap();
        (checks, events)
    }
}

fn check_passed_event(name: &str) -> CheckEvent {
    CheckEvent::Passed { name: name.into() }
}

fn next_event(events: &Receiver<CheckEvent>) -> CheckEvent {
    events.recv_timeout(LONG).expect("an event")
}

fn expect_failure(events: &Receiver<CheckEvent>, expected_name: &str) -> (FailurePolicy, String) {
    match next_event(events) {
        CheckEvent::Failed {
            name,
            on_failure,
            reason,
        } if name == expected_name => (on_failure, reason),
        other => panic!("{other:?}"),
    }
}

fn wait_for(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + LONG;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "timed out waiting for {description}"
        );
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn check_passes_fails_and_recovers() {
    let mut fixture = Fixture::new();
    fixture.add_file_check("sql", FailurePolicy::Restart);
    let (checks, events) = fixture.start_checks();
    checks.set_application_running(true);
    assert_eq!(next_event(&events), check_passed_event("sql"));
    wait_for("status", || {
        checks.status()[0].ok == Some(true) && checks.status()[0].output == "“looked”"
    });
    fixture.set_passing("sql", false);
    let (on_failure, reason) = expect_failure(&events, "sql");
    assert_eq!(on_failure, FailurePolicy::Restart);
    assert!(reason.contains("exited with status 1: looked"), "{reason}");
    assert_eq!(checks.status()[0].ok, Some(false));
    fixture.set_passing("sql", true);
    assert_eq!(next_event(&events), check_passed_event("sql"));
}

/// Regression test: a failed lookup counted as a success, which could end a `wait`.
#[test]
fn failed_lookup_neither_passes_nor_fails_a_check() {
    let mut fixture = Fixture::new();
    fixture.add_file_check("web", FailurePolicy::Wait).fall = 1;
    // The label is too long for a query, so nothing is sent.
    fixture.checks[0].kind = CheckKind::Http {
        url: format!("http://{}.invalid/", "x".repeat(70)),
        status: None,
        contains: None,
    };
    let (checks, events) = fixture.start_checks();

    wait_for("a probe", || !checks.status()[0].output.is_empty());
    let status = &checks.status()[0];
    assert_eq!(status.ok, None, "{}", status.output);
    assert!(status.runs.is_failing_or_hanging(Instant::now()));
    assert!(events.is_empty());
}

#[test]
fn only_checks_with_wait_policy_run_while_application_is_stopped() {
    let mut fixture = Fixture::new();
    fixture.add_file_check("sql", FailurePolicy::Restart);
    fixture.add_file_check("router", FailurePolicy::Wait);
    fixture.set_passing("sql", false);
    fixture.set_passing("router", false);
    let (checks, events) = fixture.start_checks();
    assert_eq!(expect_failure(&events, "router").0, FailurePolicy::Wait);
    assert_eq!(checks.status()[0].ok, None);
    fixture.set_passing("router", true);
    assert_eq!(next_event(&events), check_passed_event("router"));
    assert_eq!(next_event(&events), CheckEvent::WaitCleared);
    checks.set_application_running(true);
    expect_failure(&events, "sql");
    checks.set_application_running(false);
    wait_for("the status reset", || checks.status()[0].ok.is_none());
}

#[test]
fn application_start_resets_check_counters() {
    let mut fixture = Fixture::new();
    fixture.add_file_check("sql", FailurePolicy::Failover);
    fixture.set_passing("sql", false);
    let (checks, events) = fixture.start_checks();
    for _ in 0..3 {
        checks.set_application_running(true);
        assert_eq!(expect_failure(&events, "sql").0, FailurePolicy::Failover);
    }
}

#[test]
fn failures_in_grace_period_are_not_reported() {
    let mut fixture = Fixture::new();
    fixture.add_file_check("slow", FailurePolicy::Restart).grace = LONG * 60;
    fixture.add_file_check("quick", FailurePolicy::Log);
    fixture.set_passing("slow", false);
    fixture.set_passing("quick", false);
    let (checks, events) = fixture.start_checks();
    checks.set_application_running(true);
    expect_failure(&events, "quick");
    wait_for("a probe result", || {
        checks.status()[0].output.contains("exited with status 1")
    });
    assert_eq!(checks.status()[0].ok, None);
    assert!(events.is_empty());
}

#[test]
fn hung_check_fails_without_delaying_others() {
    let mut fixture = Fixture::new();
    let pid = fixture.temp.path().join("pid");
    // Only the first run hangs. A later one would rewrite the file and outlive the test.
    let hang = format!(
        "[ -e {0} ] && exit 1; (sh -c 'echo $$ > {0}; sleep 1000') & sleep 1000",
        pid.display()
    );
    let timing = fixture.add_script_check("hang", &hang, FailurePolicy::Restart);
    (timing.timeout, timing.fall) = (Duration::from_secs(4), 1);
    fixture.add_file_check("sql", FailurePolicy::Restart);
    let (checks, events) = fixture.start_checks();
    checks.set_application_running(true);
    assert_eq!(next_event(&events), check_passed_event("sql"));
    let (_, reason) = expect_failure(&events, "hang");
    assert!(
        reason.contains("timed out after 4s and was killed"),
        "{reason}"
    );
    let grandchild = fs::read_to_string(pid).unwrap().trim().parse().unwrap();
    drop(checks);
    wait_for("the grandchild to exit", || {
        ProcessStat::read(grandchild).is_none_or(|stat| stat.has_exited())
    });
}

#[test]
fn disabling_checks_clears_failures() {
    let mut fixture = Fixture::new();
    fixture.add_file_check("router", FailurePolicy::Wait);
    fixture.set_passing("router", false);
    let (checks, events) = fixture.start_checks();
    expect_failure(&events, "router");
    checks.set_enabled(false);
    assert_eq!(next_event(&events), CheckEvent::WaitCleared);
    assert_eq!(checks.status()[0].ok, None);
    checks.set_enabled(true);
    expect_failure(&events, "router");
}

#[test]
fn module_and_unit_checks_report_status() {
    let mut fixture = Fixture::new();
    let timing = CheckTiming {
        interval: INTERVAL,
        timeout: LONG,
        rise: 1,
        fall: 1,
        grace: Duration::ZERO,
    };
    let check = |name: &str, kind| Check {
        name: name.into(),
        kind,
        timing,
        on_failure: FailurePolicy::Wait,
    };
    fixture.checks.push(check(
        "base",
        CheckKind::Module {
            module: "base".into(),
        },
    ));
    let (_checks, events) = fixture.start_checks();
    assert_eq!(next_event(&events), check_passed_event("base"));
    fixture.checks = vec![check(
        "other",
        CheckKind::Module {
            module: "other".into(),
        },
    )];
    let (_others, events) = fixture.start_checks();
    assert_eq!(
        expect_failure(&events, "other").1,
        "module other does not run on this node"
    );
    fixture.checks = vec![check(
        "unit",
        CheckKind::Unit {
            unit: "db.service".into(),
        },
    )];
    let (_units, events) = fixture.start_checks();
    assert!(
        expect_failure(&events, "unit")
            .1
            .contains("systemd is not running on this node")
    );
}

#[test]
fn module_without_checks_reports_no_events() {
    let (checks, events) = Fixture::new().start_checks();
    checks.set_application_running(true);
    checks.set_enabled(false);
    assert!(checks.status().is_empty() && events.is_empty());
}

/// Regression test: the status was read before the scheduler's thread had learned of the start.
#[test]
fn check_is_unconfirmed_as_soon_as_it_is_started_or_enabled() {
    let mut fixture = Fixture::new();
    fixture.add_file_check("sql", FailurePolicy::Restart).grace = LONG * 60;
    fixture.set_passing("sql", false);
    let (checks, _events) = fixture.start_checks();
    for set in [Checks::set_application_running, Checks::set_enabled] {
        for is_on in [false, true].repeat(20) {
            set(&checks, is_on);
            assert_eq!(checks.status()[0].is_unconfirmed(Instant::now()), is_on);
        }
    }
}
