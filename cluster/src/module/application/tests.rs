//! Tests with real processes. Each test uses its own directory and kills its processes when it
//! ends.

use super::*;
use crate::module::CallContext;
use crate::module::output::OutputLine;
use crate::module::test_script::write_shell_script;
use cluster_config::Launch;
use crossbeam::channel::Receiver;
use fsrepl::os::process::{ProcessIdentity, ProcessStat, list_session_members, signal_process};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);

struct Fixture {
    temp: tempfile::TempDir,
    launch: Option<Launch>,
    systemd: Option<Systemd>,
    lines: Arc<Mutex<Vec<String>>>,
    spared: Arc<Mutex<Vec<u32>>>,
}

struct Running {
    app: ApplicationRunner,
    events: Receiver<AppEvent>,
}

impl Fixture {
    fn new() -> Fixture {
        let temp = tempfile::tempdir().unwrap();
        for dir in ["module", "run", "data"] {
            fs::create_dir(temp.path().join(dir)).unwrap();
        }
        Fixture {
            temp,
            launch: None,
            systemd: None,
            lines: Arc::default(),
            spared: Arc::default(),
        }
    }

    fn with_scripts(start: &str, stop: &str) -> Fixture {
        let mut fixture = Fixture::new();
        fixture.write_script("start", start);
        fixture.write_script("stop", stop);
        fixture.launch = Some(Launch::Scripts {
            units: Vec::new(),
            start: "start".into(),
            stop: "stop".into(),
        });
        fixture
    }

    fn with_command(script: &str) -> Fixture {
        let mut fixture = Fixture::new();
        fixture.launch = Some(Launch::Run(["sh", "-c", script].map(str::to_owned).into()));
        fixture
    }

    fn write_script(&self, name: &str, text: &str) -> PathBuf {
        let path = self.path("module").join(name);
        write_shell_script(&path, text);
        path
    }

    fn path(&self, name: &str) -> PathBuf {
        self.temp.path().canonicalize().unwrap().join(name)
    }

    fn create_runner(&self) -> Running {
        let (sender, events) = crossbeam::channel::unbounded();
        let lines = self.lines.clone();
        let spared = self.spared.clone();
        let spec = ApplicationSpec {
            ports: Arc::new(Vec::new),
            environment: Environment {
                volumes: Vec::new(),
                local_paths: Vec::new(),
                module: "db".into(),
                node: "node1".into(),
                peer: "node2".into(),
                directories: vec![self.path("data")],
                virtual_ips: vec!["10.0.0.100".parse().unwrap()],
                variables: [("PORT".to_owned(), "5432".to_owned())].into(),
                template_dir: None,
                hostname: None,
            },
            module_dir: self.path("module"),
            application: self
                .launch
                .clone()
                .map(|launch| cluster_config::Application {
                    launch,
                    probe: None,
                    start_timeout: TIMEOUT,
                    stop_timeout: TIMEOUT,
                    max_restarts: 3,
                    restart_window: TIMEOUT,
                }),
            run: self.path("run"),
            systemd: self.systemd.clone(),
            spared: Arc::new(move || spared.lock().clone()),
            log: Arc::new(move |line: OutputLine| lines.lock().push(line.text)),
        };
        let app = ApplicationRunner::new(
            spec,
            Arc::new(move |event| sender.send(event).unwrap_or(())),
        )
        .unwrap();
        Running { app, events }
    }

    fn has_logged(&self, text: &str) -> bool {
        self.lines.lock().iter().any(|line| line.contains(text))
    }

    fn wait_for_log(&self, text: &str) {
        wait_for(text, || self.has_logged(text));
    }

    fn read_pid(&self, file: &str) -> u32 {
        let path = self.path(file);
        wait_for(file, || {
            fs::read_to_string(&path).is_ok_and(|text| text.ends_with('\n'))
        });
        fs::read_to_string(&path).unwrap().trim().parse().unwrap()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // Clean up after a test that failed midway.
        if let Ok(Some(record)) = StartRecord::read(&self.path("run/db.app.json"))
            && let Some(leader) = record.leader
        {
            fsrepl::os::process::signal_session(leader, Signal::KILL);
        }
    }
}

impl Running {
    fn next_event(&self) -> AppEvent {
        self.events.recv_timeout(TIMEOUT).expect("an event")
    }

    fn start_and_expect_started(&self) {
        self.app.start(CallContext::new("ALONE", "ALONE", "start"));
        assert_eq!(self.next_event(), AppEvent::Started);
        assert!(self.app.is_running());
    }

    fn expect_stopped(&self) {
        assert_eq!(self.next_event(), AppEvent::Stopped);
        assert!(!self.app.is_running());
    }
}

fn script_context_for_stop() -> CallContext {
    CallContext::new("PRIM", "STOP", "stop")
}

fn wait_for(description: &str, condition: impl Fn() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < end, "timed out waiting for: {description}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn has_exited(pid: u32) -> bool {
    ProcessStat::read(pid).is_none_or(|stat| stat.has_exited())
}

#[test]
fn module_without_application_starts_and_stops_immediately() {
    let fixture = Fixture::new();
    let running = fixture.create_runner();
    running.start_and_expect_started();
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
}

#[test]
fn scripts_receive_the_documented_environment() {
    let fixture = Fixture::with_scripts(
        "pwd; env | grep -e UNDERSTUDY -e PORT | sort",
        "echo stops $UNDERSTUDY_STATE $UNDERSTUDY_NEXT $UNDERSTUDY_ACTION",
    );
    let running = fixture.create_runner();
    running.start_and_expect_started();
    for line in [
        "UNDERSTUDY_MODULE=db",
        "UNDERSTUDY_NODE=node1",
        "UNDERSTUDY_PEER=node2",
        "UNDERSTUDY_FORCE=0",
        "PORT=5432",
    ] {
        assert!(fixture.has_logged(line), "{line}");
    }
    assert!(fixture.has_logged(&format!(
        "UNDERSTUDY_DIRECTORIES={}",
        fixture.path("data").display()
    )));
    assert!(fixture.has_logged("UNDERSTUDY_VIRTUAL_IPS=10.0.0.100"));
    assert!(fixture.has_logged(fixture.path("module").to_str().unwrap()));
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
    assert!(fixture.has_logged("stops PRIM STOP stop"));
}

#[test]
fn failed_start_reports_status_and_output() {
    let fixture = Fixture::with_scripts("echo no such table >&2; exit 7", "true");
    let running = fixture.create_runner();
    running.app.start(CallContext::default());
    assert_eq!(
        running.next_event(),
        AppEvent::Failed("the start script exited with status 7".into())
    );
    assert!(fixture.has_logged("no such table") && running.app.is_running());
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
}

#[test]
fn non_executable_script_is_reported() {
    let fixture = Fixture::with_scripts("true", "true");
    fs::set_permissions(
        fixture.path("module/start"),
        fs::Permissions::from_mode(0o644),
    )
    .unwrap();
    let running = fixture.create_runner();
    running.app.start(CallContext::default());
    let AppEvent::Failed(reason) = running.next_event() else {
        panic!("the start should have failed")
    };
    assert!(
        reason.contains("permission denied; make it executable"),
        "{reason}"
    );
}

#[test]
fn unexpected_exit_of_a_program_is_reported() {
    let fixture = Fixture::with_command("echo here; echo $$ > ../data/pid; exec sleep 1000");
    let running = fixture.create_runner();
    running.start_and_expect_started();
    let pid = fixture.read_pid("data/pid");
    signal_process(ProcessIdentity::from_pid(pid).unwrap(), Signal::KILL);
    assert_eq!(
        running.next_event(),
        AppEvent::Failed("the application was killed by signal 9 (SIGKILL)".into())
    );
    assert!(fixture.has_logged("here"));
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
    running.start_and_expect_started();
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
}

#[test]
fn program_that_exits_immediately_fails() {
    let fixture = Fixture::with_command("exit 4");
    let running = fixture.create_runner();
    running.app.start(CallContext::default());
    // On a busy machine, even this process may run long enough to be reported as started before it
    // fails.
    let outcome = Some(running.next_event())
        .filter(|event| *event != AppEvent::Started)
        .unwrap_or_else(|| running.next_event());
    assert_eq!(
        outcome,
        AppEvent::Failed("the application exited with status 4".into())
    );
}

#[test]
fn children_are_terminated_after_the_main_process() {
    let fixture = Fixture::with_command(
        "sleep 1000 & echo $! > ../data/child; trap 'exit 0' TERM; while :; do sleep 0.05; done",
    );
    let running = fixture.create_runner();
    running.start_and_expect_started();
    let child = fixture.read_pid("data/child");
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
    assert!(has_exited(child));
}

#[test]
fn force_stop_kills_process_that_ignores_sigterm() {
    let fixture =
        Fixture::with_command("trap '' TERM; echo $$ > ../data/pid; while :; do sleep 1000; done");
    let running = fixture.create_runner();
    running.start_and_expect_started();
    let pid = fixture.read_pid("data/pid");
    running.app.stop(script_context_for_stop());
    wait_for("the wait for the process to be logged", || {
        let lines = fixture.lines.lock();
        lines
            .iter()
            .any(|line| line.contains("waiting for ") && line.contains(" to exit"))
    });
    assert!(!has_exited(pid) && running.events.is_empty());
    running.app.force_stop(script_context_for_stop());
    running.expect_stopped();
    assert!(has_exited(pid));
}

/// A process that was stopped with SIGSTOP. It is killed on drop.
struct SuspendedProcess(ProcessIdentity);

impl SuspendedProcess {
    fn suspend(pid: u32) -> SuspendedProcess {
        let process = SuspendedProcess(ProcessIdentity::from_pid(pid).unwrap());
        signal_process(process.0, Signal::STOP);
        wait_for("the process to be suspended", || process.is_suspended());
        process
    }

    fn is_suspended(&self) -> bool {
        ProcessStat::read(self.0.pid).is_some_and(|stat| stat.is_stopped())
    }
}

impl Drop for SuspendedProcess {
    fn drop(&mut self) {
        signal_process(self.0, Signal::KILL);
    }
}

/// Suspends the process named in `data/pid`, and expects a graceful stop to terminate it.
fn assert_suspended_application_stops(fixture: &Fixture) {
    let running = fixture.create_runner();
    running.start_and_expect_started();
    let process = SuspendedProcess::suspend(fixture.read_pid("data/pid"));
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
    wait_for("the application to exit", || !process.0.is_alive());
}

/// Regression test: SIGTERM stayed pending until the stop timeout had expired.
#[test]
fn suspended_program_is_resumed_for_its_stop() {
    let fixture = Fixture::with_command(
        "trap 'echo clean exit; exit' TERM; echo $$ > ../data/pid; while :; do sleep 0.05; done",
    );
    assert_suspended_application_stops(&fixture);
    assert!(fixture.has_logged("clean exit"));
}

#[test]
fn suspended_server_is_resumed_for_its_stop_script() {
    // The first server can be recognised only by its session, the second only by its environment.
    for wrapper in ["env -i", "setsid"] {
        assert_suspended_application_stops(&Fixture::with_scripts(
            &format!(
                "{wrapper} /bin/sh -c 'trap exit TERM; echo $$ > ../data/pid; while :; do sleep \
                 0.05; done' &"
            ),
            "kill $(cat ../data/pid)",
        ));
    }
}

#[test]
fn stop_resumes_the_unit_but_no_unrelated_process() {
    let mut fixture = Fixture::new();
    fixture.systemd = Some(create_fake_systemd(&fixture));
    fixture.launch = Some(Launch::Units(vec!["db.service".into()]));
    let running = fixture.create_runner();
    running.start_and_expect_started();
    let holder = ExternalHolder::new(&fixture, "unrelated");
    let unrelated = SuspendedProcess::suspend(holder.0.pid);
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
    wait_for("SIGCONT for the unit", || {
        fs::read_to_string(fixture.path("data/state.asked"))
            .is_ok_and(|calls| calls.contains("kill --signal=SIGCONT -- db.service"))
    });
    assert!(unrelated.is_suspended());
}

#[test]
fn stopped_is_reported_only_after_all_processes_exit() {
    // The stop script only sends a signal. The application exits when the test allows it.
    let fixture = Fixture::with_scripts(
        "sh -c 'trap \"while [ ! -e ../data/go ]; do sleep 0.05; done; exit\" TERM; echo $$ > \
         ../data/pid; while :; do sleep 0.05; done' &",
        "kill -TERM $(cat ../data/pid)",
    );
    let running = fixture.create_runner();
    running.start_and_expect_started();
    let pid = fixture.read_pid("data/pid");
    running.app.stop(script_context_for_stop());
    // The processes are listed by PID, so the child can precede the shell after a wraparound.
    fixture.wait_for_log(&format!("sh (pid {pid})"));
    assert!(!has_exited(pid) && running.events.is_empty());
    fs::write(fixture.path("data/go"), "").unwrap();
    running.expect_stopped();
    assert!(has_exited(pid));
}

#[test]
fn a_stop_script_that_hangs_is_called_again_with_force() {
    let fixture = Fixture::with_scripts(
        "sleep 1000 & echo $! > ../data/pid",
        "echo called with $UNDERSTUDY_FORCE\n\
         [ $UNDERSTUDY_FORCE = 1 ] || sleep 1000\n\
         kill $(cat ../data/pid)",
    );
    let running = fixture.create_runner();
    running.start_and_expect_started();
    running.app.stop(script_context_for_stop());
    fixture.wait_for_log("called with 0");
    running.app.force_stop(script_context_for_stop());
    running.expect_stopped();
    assert!(
        fixture.has_logged("called with 1")
            && fixture.has_logged("the stop script has not exited; killing it")
    );
}

#[test]
fn failing_stop_script_escalates_to_force_and_kill() {
    let fixture = Fixture::with_scripts(
        "sleep 1000 & echo $! > ../data/pid",
        "echo force $UNDERSTUDY_FORCE; exit 1",
    );
    let running = fixture.create_runner();
    running.start_and_expect_started();
    let pid = fixture.read_pid("data/pid");
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
    assert!(
        has_exited(pid)
            && fixture.has_logged("force 1")
            && fixture.has_logged("killing the remaining processes")
    );
}

#[test]
fn a_start_script_that_hangs_is_killed_with_its_grandchildren() {
    let fixture = Fixture::with_scripts(
        "trap '' TERM; (trap '' TERM; sh -c 'trap \"\" TERM; echo $$ > ../data/pid; while :; do \
         sleep 1000; done' & wait) & while :; do sleep 1000; done",
        "echo stop $UNDERSTUDY_FORCE",
    );
    let running = fixture.create_runner();
    running.app.start(CallContext::default());
    let grandchild = fixture.read_pid("data/pid");
    running.app.stop(script_context_for_stop());
    fixture.wait_for_log("the start script is still running; sending SIGTERM");
    fixture.wait_for_log("stop 0");
    running.app.kill(script_context_for_stop());
    running.expect_stopped();
    assert!(has_exited(grandchild) && fixture.has_logged("stop 1"));
}

/// A process in its own session whose working directory is the data directory. It is killed on
/// drop.
struct ExternalHolder(ProcessIdentity);

impl ExternalHolder {
    fn new(fixture: &Fixture, file: &str) -> ExternalHolder {
        // The shell must not exit with its child, which is killed first if the PIDs have wrapped.
        let script = format!(
            "trap '' TERM; while :; do sleep 1000 & echo $$ > {}; wait; done",
            fixture.path(file).display()
        );
        let mut command = std::process::Command::new("setsid");
        let mut child = command
            .args(["-f", "sh", "-c", &script])
            .current_dir(fixture.path("data"))
            .spawn()
            .unwrap();
        child.wait().unwrap();
        ExternalHolder(ProcessIdentity::from_pid(fixture.read_pid(file)).unwrap())
    }

    fn session_pids(&self) -> Vec<u32> {
        list_session_members(self.0)
            .iter()
            .map(|member| member.pid)
            .collect()
    }
}

impl Drop for ExternalHolder {
    fn drop(&mut self) {
        fsrepl::os::process::signal_session(self.0, Signal::KILL);
    }
}

#[test]
fn processes_using_directories_are_logged_and_killed_unless_exempt() {
    let fixture = Fixture::with_command("exec sleep 1000");
    let running = fixture.create_runner();
    running.start_and_expect_started();
    let (intruder, engine) = (
        ExternalHolder::new(&fixture, "intruder"),
        ExternalHolder::new(&fixture, "engine"),
    );
    assert_eq!(engine.session_pids().len(), 2);
    *fixture.spared.lock() = engine.session_pids();
    running.app.kill(script_context_for_stop());
    running.expect_stopped();
    assert!(!intruder.0.is_alive() && engine.session_pids().len() == 2);
    assert!(fixture.has_logged(&format!(
        "killing sh (pid {}: working directory {}",
        intruder.0.pid,
        fixture.path("data").display()
    )));
}

#[test]
fn kill_ends_directory_users_even_if_module_has_no_application() {
    let fixture = Fixture::new();
    let running = fixture.create_runner();
    let intruder = ExternalHolder::new(&fixture, "intruder");
    running.app.kill(script_context_for_stop());
    running.expect_stopped();
    assert!(!intruder.0.is_alive());
}

#[test]
fn restarted_daemon_adopts_application_and_output() {
    let fixture = Fixture::with_command(
        "echo $$ > ../data/pid; while [ ! -e ../data/go ]; do sleep 0.05; done; echo still here; \
         exec sleep 1000",
    );
    let first = fixture.create_runner();
    first.start_and_expect_started();
    let pid = fixture.read_pid("data/pid");
    drop(first.app);
    let second = fixture.create_runner();
    assert!(second.app.adopt_running_application() && second.app.is_running());
    fs::write(fixture.path("data/go"), "").unwrap();
    fixture.wait_for_log("still here");
    signal_process(ProcessIdentity::from_pid(pid).unwrap(), Signal::KILL);
    assert_eq!(
        second.next_event(),
        AppEvent::Failed("the application exited".into())
    );
    second.app.stop(script_context_for_stop());
    second.expect_stopped();
    assert!(!fixture.create_runner().app.adopt_running_application());
}

#[test]
fn exit_while_daemon_was_down_is_reported_after_restart() {
    let fixture = Fixture::with_command("echo $$ > ../data/pid; exec sleep 1000");
    let first = fixture.create_runner();
    first.start_and_expect_started();
    let pid = fixture.read_pid("data/pid");
    drop(first.app);
    signal_process(ProcessIdentity::from_pid(pid).unwrap(), Signal::KILL);
    wait_for("the application to exit", || has_exited(pid));
    let second = fixture.create_runner();
    assert!(second.app.adopt_running_application());
    assert!(matches!(
        second.next_event(),
        AppEvent::Failed(reason) if reason.contains("while the daemon was not running")
    ));
}

#[test]
fn application_started_by_scripts_is_adopted() {
    let fixture = Fixture::with_scripts(
        "sleep 1000 & echo $! > ../data/pid",
        "kill $(cat ../data/pid)",
    );
    let first = fixture.create_runner();
    first.start_and_expect_started();
    drop(first.app);
    let second = fixture.create_runner();
    assert!(second.app.adopt_running_application() && second.app.is_running());
    let pid = fixture.read_pid("data/pid");
    second.app.stop(script_context_for_stop());
    second.expect_stopped();
    assert!(has_exited(pid));
}

#[test]
fn unit_without_systemd_fails_with_a_reason() {
    let mut fixture = Fixture::new();
    fixture.launch = Some(Launch::Units(vec!["db.service".into()]));
    let running = fixture.create_runner();
    running.app.start(CallContext::default());
    assert!(
        matches!(running.next_event(), AppEvent::Failed(reason) if reason.contains("needs systemd"))
    );
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
}

/// The state of a unit is in the file `$state-UNIT`, and further properties in `$state-UNIT.show`.
/// The start of a unit waits while `$state-UNIT.slow` exists.
const SYSTEMCTL: &str = r#"
[ "$1" != is-system-running ] || exec cat $state.system
echo "$@" >> $state.asked
verb="$2 $3"
while [ "$1" != -- ]; do shift; done; shift
for unit; do
    file=$state-$unit
    [ ! -e $state.stuck ] || [ "${verb%% *}" = show ] || continue
    case $verb in
        start*) while [ -e $file.slow ]; do sleep 0.05; done; echo active > $file ;;
        stop*) echo inactive > $file ;;
        *SIGKILL) echo failed > $file ;;
        show*)
            printf 'Id=%s\nSubState=x\nResult=exit-code\n' $unit
            cat $file.show 2> /dev/null
            printf 'ActiveState=%s\n\n' $(cat $file 2> /dev/null || echo inactive) ;;
    esac
done"#;

/// Creates fake `systemctl`, `journalctl` and `systemd-run` programs.
fn create_fake_systemd(fixture: &Fixture) -> Systemd {
    let state = fixture.path("data/state");
    let systemctl = fixture.write_script(
        "systemctl",
        &format!("state={}\n{SYSTEMCTL}", state.display()),
    );
    fixture.write_script(
        "journalctl",
        "for unit; do :; done; echo \"journal of ${unit#*=}\"",
    );
    let systemd_run = fixture.write_script(
        "systemd-run",
        "echo \"scope: $@\"; while [ \"$1\" != -- ]; do shift; done; shift; exec \"$@\"",
    );
    Systemd {
        systemctl,
        systemd_run,
        busctl: "false".into(),
    }
}

#[test]
fn a_unit_is_started_watched_and_stopped() {
    let mut fixture = Fixture::new();
    fixture.systemd = Some(create_fake_systemd(&fixture));
    fixture.launch = Some(Launch::Units(vec!["db.service".into()]));
    let running = fixture.create_runner();
    running.start_and_expect_started();
    fs::write(fixture.path("data/state-db.service"), "failed\n").unwrap();
    assert_eq!(
        running.next_event(),
        AppEvent::Failed("unit db.service is failed (x, exit-code)".into())
    );
    assert!(fixture.has_logged("journal of db.service"));
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
    running.start_and_expect_started();
    running.app.kill(script_context_for_stop());
    running.expect_stopped();
    assert_eq!(list_calls(&fixture, "SIGKILL"), ["db.service"]);
    assert_eq!(
        fs::read_to_string(fixture.path("data/state-db.service")).unwrap(),
        "inactive\n"
    );
}

/// Returns the units of each call of `systemctl` that contains `word`.
fn list_calls(fixture: &Fixture, word: &str) -> Vec<String> {
    let calls = fs::read_to_string(fixture.path("data/state.asked")).unwrap_or_default();
    let calls = calls.lines().filter_map(|line| line.split_once(" -- "));
    calls
        .filter(|(verb, _)| verb.split([' ', '=']).any(|part| part == word))
        .map(|(_, units)| units.to_owned())
        .collect()
}

fn create_fixture_with_several_units() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.systemd = Some(create_fake_systemd(&fixture));
    fixture.launch = Some(Launch::Units(
        ["db.service", "web.target", "job.timer"]
            .map(String::from)
            .into(),
    ));
    fs::write(
        fixture.path("data/state-web.target.show"),
        "ConsistsOf=web.service\n",
    )
    .unwrap();
    fs::write(
        fixture.path("data/state-job.timer.show"),
        "Triggers=job.service\n",
    )
    .unwrap();
    fixture
}

#[test]
fn units_start_in_order_and_stop_in_reverse_with_their_members() {
    let fixture = create_fixture_with_several_units();
    let running = fixture.create_runner();
    running.start_and_expect_started();
    assert_eq!(
        list_calls(&fixture, "start"),
        ["db.service", "web.target", "job.timer"]
    );
    for member in ["web", "job"] {
        fs::write(
            fixture.path(&format!("data/state-{member}.service")),
            "active",
        )
        .unwrap();
    }
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
    assert_eq!(
        list_calls(&fixture, "stop"),
        [
            "job.timer job.service",
            "web.target web.service",
            "db.service"
        ]
    );
}

#[test]
fn start_of_units_is_ended_by_a_stop_or_by_a_restart_of_the_daemon() {
    let fixture = create_fixture_with_several_units();
    fs::write(fixture.path("data/state-web.target.slow"), "").unwrap();
    let running = fixture.create_runner();
    let start_until_call = |count| {
        running.app.start(CallContext::default());
        wait_for("the start of the target", || {
            list_calls(&fixture, "start").len() == count
        });
    };
    start_until_call(2);
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
    assert_eq!(list_calls(&fixture, "start").len(), 2);

    start_until_call(4);
    drop(running);
    let next = fixture.create_runner();
    assert!(next.app.adopt_running_application());
    assert!(matches!(next.next_event(), AppEvent::Failed(reason) if reason.contains("web.target")));
}

/// Regression test: at system shutdown, systemd stops all units together with the daemon, and the
/// application was restarted as if it had failed.
#[test]
fn unit_stopped_by_system_shutdown_is_not_a_failure() {
    let mut fixture = Fixture::new();
    fixture.systemd = Some(create_fake_systemd(&fixture));
    fixture.launch = Some(Launch::Units(vec!["db.service".into()]));
    let running = fixture.create_runner();
    running.start_and_expect_started();
    fs::write(fixture.path("data/state.system"), "stopping\n").unwrap();
    fs::write(fixture.path("data/state-db.service"), "inactive\n").unwrap();
    fixture.wait_for_log("unit db.service is stopping because the system is shutting down");
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
}

#[test]
fn under_systemd_the_application_has_a_scope_of_its_own() {
    let mut fixture = Fixture::with_command("echo $$ > ../data/pid; exec sleep 1000");
    fixture.systemd = Some(create_fake_systemd(&fixture));
    let running = fixture.create_runner();
    running.start_and_expect_started();
    fixture.wait_for_log("--unit=understudy-db.scope -- sh -c");
    // The default description would copy the arguments into the journal.
    fixture.wait_for_log("--description=understudy module db ");
    let pid = fixture.read_pid("data/pid");
    let record = StartRecord::read(&fixture.path("run/db.app.json"))
        .unwrap()
        .unwrap();
    assert_eq!((record.leader.unwrap().pid, record.started), (pid, true));
    running.app.stop(script_context_for_stop());
    running.expect_stopped();
    // Processes that left the process session are killed through the systemd scope.
    assert!(
        fs::read_to_string(fixture.path("data/state.asked"))
            .unwrap()
            .contains("kill --signal=SIGKILL -- understudy-db.scope")
    );
    assert!(!Path::new(&fixture.path("run/db.app.json")).exists());
}

#[test]
fn unkillable_unit_is_not_reported_as_stopped() {
    let mut fixture = Fixture::new();
    fixture.systemd = Some(create_fake_systemd(&fixture));
    fixture.launch = Some(Launch::Units(vec!["db.service".into()]));
    let running = fixture.create_runner();
    running.start_and_expect_started();
    fs::write(fixture.path("data/state.stuck"), "").unwrap();
    running.app.kill(script_context_for_stop());
    assert_eq!(
        running.next_event(),
        AppEvent::ProcessUnkillable("unit db.service is active (x, exit-code)".into())
    );
    assert!(running.app.is_running());
    fs::remove_file(fixture.path("data/state.stuck")).unwrap();
    running.app.kill(script_context_for_stop());
    running.expect_stopped();
}

#[test]
fn saved_application_pid_is_valid_only_in_the_same_boot() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db.app.json");
    assert_eq!(StartRecord::read(&path).unwrap(), None);
    let mut record = StartRecord::new("run", ProcessIdentity::from_pid(std::process::id()), true);
    record.write(&path).unwrap();
    assert_eq!(StartRecord::read(&path).unwrap(), Some(record.clone()));
    record.boot = "another".into();
    record.write(&path).unwrap();
    assert_eq!(StartRecord::read(&path).unwrap(), None);
    fs::write(&path, "{torn").unwrap();
    assert!(StartRecord::read(&path).is_err());
}
