//! Runs the product's binary on a test host and collects its output.

use crate::hosts::{Host, find_only_child_pid, send_signal};
use crate::lab::understudy_binary;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

/// The timeout for operations that should be prompt (start, connect, exit). It is generous because
/// the machine may be busy; scenarios that check timing use their own limits.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(20);

/// A line of standard output: `{"event":"ready"}` or a state change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutputEvent {
    /// The `ready` event.
    Ready,
    /// A state change.
    State {
        state: String,
        data: String,
        reason: String,
        reason_code: String,
    },
    /// Any other line.
    Other(String),
}

impl OutputEvent {
    /// Parses one line of output.
    pub(crate) fn parse(line: &str) -> OutputEvent {
        let Ok(value) = serde_json::from_str::<Value>(line) else {
            return OutputEvent::Other(line.to_owned());
        };
        let field = |key: &str| value[key].as_str().unwrap_or_default().to_owned();
        match field("event").as_str() {
            "ready" if value["schema"] == 1 => OutputEvent::Ready,
            "state" if value["schema"] == 1 => OutputEvent::State {
                state: field("state"),
                data: field("data"),
                reason: field("reason"),
                reason_code: field("reason_code"),
            },
            _ => OutputEvent::Other(line.to_owned()),
        }
    }

    /// Returns true if this is a change to the given state.
    pub fn is_state(&self, expected: &str) -> bool {
        matches!(self, OutputEvent::State { state, .. } if state == expected)
    }
}

#[derive(Default)]
struct CollectedOutput {
    lines: Vec<OutputEvent>,
    closed: bool,
}

/// A builder for starting an engine.
#[derive(Debug)]
pub struct EngineBuilder {
    /// The command, without its standard streams.
    pub command: Command,
    /// If set, standard error goes here instead of to the log file.
    stderr: Option<Stdio>,
    name: String,
    log: PathBuf,
}

/// A running engine.
pub struct Engine {
    child: Child,
    pid: i32,
    output: Arc<(Mutex<CollectedOutput>, Condvar)>,
    /// The file that receives its standard error.
    pub log: PathBuf,
    name: String,
}

/// Returns a log destination that behaves like a full disk.
pub fn open_dev_full() -> Stdio {
    File::options()
        .write(true)
        .open("/dev/full")
        .expect("open /dev/full")
        .into()
}

/// Returns a log destination whose reader has exited.
pub fn open_pipe_without_reader() -> Stdio {
    std::io::pipe().expect("create a pipe").1.into()
}

/// Returns a command that runs `understudy` on `host` with that host's state, run and configuration
/// directories.
pub fn understudy_command(host: &Host) -> Command {
    wrapped_understudy_command(host, &[])
}

/// Like [`understudy_command`], under a wrapper such as `prlimit --nofile=256`. The wrapper must
/// `exec` the program.
fn wrapped_understudy_command(host: &Host, wrapper: &[String]) -> Command {
    let mut argv = wrapper
        .iter()
        .map(OsString::from)
        .chain([understudy_binary().as_os_str().to_owned()]);
    let mut command = host.command(argv.next().expect("the command includes the binary"));
    command.args(argv).env("NO_COLOR", "1");
    for name in ["state", "run", "config"] {
        let dir = host.dir.join(name);
        fs::create_dir_all(&dir).expect("create the host's directories");
        command.arg(format!("--{name}")).arg(dir);
    }
    command
}

impl EngineBuilder {
    /// Prepares `understudy VERB DIR ... --json` on `host`.
    pub fn new(host: &Host, verb: &str, dir: &Path) -> EngineBuilder {
        EngineBuilder::with_wrapper(host, &[], verb, dir)
    }

    /// Prepares `understudy VERB ... --json` on `host`.
    pub fn for_subcommand_without_dir(host: &Host, verb: &str) -> EngineBuilder {
        let mut command = wrapped_understudy_command(host, &[]);
        command.arg(verb).arg("--json");
        let name = format!("{}-{verb}", host.name);
        let log = host.dir.with_file_name(format!("{name}.log"));
        EngineBuilder {
            command,
            stderr: None,
            name,
            log,
        }
    }

    /// Prepares an arbitrary program on `host`. `name` is the name of its log.
    pub fn for_program(host: &Host, program: &str, name: &str) -> EngineBuilder {
        let log = host.dir.with_file_name(format!("{name}.log"));
        EngineBuilder {
            command: host.command(program),
            stderr: None,
            name: name.to_owned(),
            log,
        }
    }

    /// Like [`EngineBuilder::new`], under a wrapper, for example one that sets resource limits.
    pub fn with_wrapper(host: &Host, wrapper: &[String], verb: &str, dir: &Path) -> EngineBuilder {
        host.keep_inode_cached(dir);
        let mut command = wrapped_understudy_command(host, wrapper);
        command.arg(verb).arg(dir).arg("--json");
        let name = format!("{}-{verb}", host.name);
        let log = host.dir.with_file_name(format!("{name}.log"));
        EngineBuilder {
            command,
            stderr: None,
            name,
            log,
        }
    }

    /// Appends arguments to the command line.
    pub fn args<S: AsRef<std::ffi::OsStr>>(
        mut self,
        arguments: impl IntoIterator<Item = S>,
    ) -> EngineBuilder {
        self.command.args(arguments);
        self
    }

    /// Sets an environment variable.
    pub fn env(mut self, key: &str, value: &str) -> EngineBuilder {
        self.command.env(key, value);
        self
    }

    /// Redirects standard error to `stderr` instead of the log file.
    pub fn redirect_stderr(mut self, stderr: Stdio) -> EngineBuilder {
        self.stderr = Some(stderr);
        self
    }

    /// Starts the process.
    pub fn spawn(mut self) -> Engine {
        let log = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .expect("open the log");
        let stderr = self.stderr.unwrap_or_else(|| log.into());
        let mut child = self
            .command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(stderr)
            .spawn()
            .expect("run nsenter");
        let output = Arc::new((Mutex::new(CollectedOutput::default()), Condvar::new()));
        let stdout = child.stdout.take().expect("stdout is piped");
        spawn_stdout_reader(
            stdout,
            output.clone(),
            format!("{}.said.log", self.log.display()),
        );
        let pid = poll_until_some(DEFAULT_TIMEOUT, || {
            find_only_child_pid(child.id()).or_else(|| placeholder_pid_if_exited(&mut child))
        });
        let pid = pid.expect("nsenter forks");
        Engine {
            child,
            pid,
            output,
            log: self.log,
            name: self.name,
        }
    }
}

/// Returns the placeholder PID 0 if the process has already exited, in which case it has no child
/// to find.
fn placeholder_pid_if_exited(child: &mut Child) -> Option<i32> {
    child.try_wait().expect("wait for a child").map(|_| 0)
}

fn spawn_stdout_reader(
    stdout: ChildStdout,
    output: Arc<(Mutex<CollectedOutput>, Condvar)>,
    copy: String,
) {
    let mut copy = File::options()
        .create(true)
        .append(true)
        .open(copy)
        .expect("open the copy of stdout");
    std::thread::spawn(move || {
        for line in BufReader::new(stdout).lines().map_while(Result::ok) {
            // The copy is only for debugging, so errors are ignored.
            let _ = std::io::Write::write_all(&mut copy, format!("{line}\n").as_bytes());
            output
                .0
                .lock()
                .expect("no panic under this lock")
                .lines
                .push(OutputEvent::parse(&line));
            output.1.notify_all();
        }
        output.0.lock().expect("no panic under this lock").closed = true;
        output.1.notify_all();
    });
}

impl Engine {
    /// Returns the number of output events so far, for use as the starting point of
    /// `wait_for_event_since`.
    pub fn event_count(&self) -> usize {
        self.output
            .0
            .lock()
            .expect("no panic under this lock")
            .lines
            .len()
    }

    /// Returns all events from index `mark` on.
    pub fn events_since(&self, mark: usize) -> Vec<OutputEvent> {
        self.output
            .0
            .lock()
            .expect("no panic under this lock")
            .lines[mark..]
            .to_vec()
    }

    /// Waits for an event after `mark` that satisfies `predicate`.
    pub fn wait_for_event_since(
        &self,
        mark: usize,
        description: &str,
        timeout: Duration,
        predicate: impl Fn(&OutputEvent) -> bool,
    ) -> OutputEvent {
        let (lock, changed) = &*self.output;
        let deadline = Instant::now() + timeout;
        let mut output = lock.lock().expect("no panic under this lock");
        loop {
            if let Some(event) = output.lines[mark..].iter().find(|event| predicate(event)) {
                return event.clone();
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if output.closed || remaining.is_zero() {
                let lines = output.lines[mark..].to_vec();
                let reason = if output.closed {
                    "the process exited".to_owned()
                } else {
                    format!("timed out after {timeout:?}")
                };
                drop(output);
                panic!(
                    "{}: no {description} ({reason}); events: {lines:?}; stderr: {}",
                    self.name,
                    self.stderr()
                );
            }
            output = changed
                .wait_timeout(output, remaining)
                .expect("no panic under this lock")
                .0;
        }
    }

    /// Waits for the `ready` event.
    pub fn wait_ready(&self) {
        self.wait_for_event_since(0, "`ready`", DEFAULT_TIMEOUT, |event| {
            *event == OutputEvent::Ready
        });
    }

    /// Waits until the latest state event reports `state` and `data`. Events before the `ready`
    /// event are ignored, because the engine then reports its state again.
    pub fn wait_state(&self, state: &str, data: &str) -> OutputEvent {
        let (lock, changed) = &*self.output;
        let deadline = Instant::now() + DEFAULT_TIMEOUT;
        let mut output = lock.lock().expect("no panic under this lock");
        loop {
            let since = output
                .lines
                .iter()
                .position(|event| *event == OutputEvent::Ready)
                .unwrap_or(0);
            let last = output.lines[since..]
                .iter()
                .rev()
                .find(|event| matches!(event, OutputEvent::State { .. }));
            match last {
                Some(
                    event @ OutputEvent::State {
                        state: s, data: d, ..
                    },
                ) if s == state && d == data => return event.clone(),
                _ => {}
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if output.closed || remaining.is_zero() {
                let lines = output.lines.clone();
                drop(output);
                panic!(
                    "{}: never reached {state} {data}; events: {lines:?}; stderr: {}",
                    self.name,
                    self.stderr()
                );
            }
            output = changed
                .wait_timeout(output, remaining)
                .expect("no panic under this lock")
                .0;
        }
    }

    /// Returns everything written to standard error so far.
    pub fn stderr(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns the engine's PID in the test process's PID namespace.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Sends SIGSTOP and waits until the process has stopped.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
        let stat = format!("/proc/{}/stat", self.pid);
        let stopped = || {
            fs::read_to_string(&stat).ok().filter(|text| {
                text.rsplit(')')
                    .next()
                    .is_some_and(|rest| rest.starts_with(" T"))
            })
        };
        assert!(
            poll_until_some(DEFAULT_TIMEOUT, stopped).is_some(),
            "{}: the process did not stop on SIGSTOP",
            self.name
        );
    }

    /// Sends a signal and panics if that fails. A lost signal would otherwise surface only as a
    /// timeout of the scenario.
    fn signal(&self, signal: Signal) {
        let pid =
            Pid::from_raw(self.pid).unwrap_or_else(|| panic!("{}: its PID is unknown", self.name));
        kill_process(pid, signal)
            .unwrap_or_else(|err| panic!("{}: failed to send {signal:?}: {err}", self.name));
    }

    /// Sends SIGCONT. `nsenter` stops itself along with its child and must be woken too.
    pub fn thaw(&self) {
        send_signal(self.pid, Signal::CONT);
        send_signal(self.child.id() as i32, Signal::CONT);
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        send_signal(self.pid, Signal::KILL);
        // `nsenter` may stop itself just after any single SIGCONT, so keep sending it.
        let status = poll_until_some(DEFAULT_TIMEOUT, || {
            send_signal(self.child.id() as i32, Signal::CONT);
            self.child.try_wait().ok().flatten()
        });
        if status.is_none() {
            eprintln!("{}: its nsenter process did not exit", self.name);
        }
        self.pid = 0;
    }

    /// Sends SIGTERM and asserts that the engine drains and exits with 0.
    pub fn stop(&mut self) {
        self.signal(Signal::TERM);
        let status = self.wait_exit(DEFAULT_TIMEOUT);
        assert!(
            status.success(),
            "{}: {status} after SIGTERM: {}",
            self.name,
            self.stderr()
        );
    }

    /// Waits for the process to exit on its own.
    pub fn wait_exit(&mut self, timeout: Duration) -> ExitStatus {
        let status = poll_until_some(timeout, || self.child.try_wait().expect("wait for a child"));
        let threads = if status.is_some() {
            String::new()
        } else {
            describe_threads(self.pid)
        };
        self.pid = if status.is_some() { 0 } else { self.pid };
        status.unwrap_or_else(|| {
            panic!(
                "{}: still running after {timeout:?}; its threads: {threads}; stderr: {}",
                self.name,
                self.stderr()
            )
        })
    }

    /// Returns true while the process is running.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("wait for a child").is_none()
    }

    /// Asserts that the engine refuses to start before it is ready: it exits with 3, and the last
    /// line of standard error contains all of `keywords`.
    pub fn assert_refuses_to_start(mut self, keywords: &[&str]) {
        let status = self.wait_exit(DEFAULT_TIMEOUT);
        let stderr = self.stderr();
        assert_eq!(
            status.code(),
            Some(3),
            "{}: {status}; stderr: {stderr}",
            self.name
        );
        assert!(
            !self.events_since(0).contains(&OutputEvent::Ready),
            "{}: reported ready before it refused",
            self.name
        );
        let last = stderr.lines().last().unwrap_or_default().to_lowercase();
        for keyword in keywords {
            assert!(
                last.contains(&keyword.to_lowercase()),
                "{}: `{keyword}` is missing from: {stderr}",
                self.name
            );
        }
    }

    /// Asserts that the engine does not replicate and reports the reason, in a state event or on
    /// standard error, with at least one of `keywords`. It may exit with 3 or keep waiting.
    pub fn assert_reports_reason_for_not_replicating(&mut self, keywords: &[&str]) {
        let has_keyword = |text: &str| {
            keywords
                .iter()
                .any(|keyword| text.to_lowercase().contains(&keyword.to_lowercase()))
        };
        let explained = poll_until_some(DEFAULT_TIMEOUT, || {
            let events = self.events_since(0);
            let reason = events.iter().any(
                |events| matches!(events, OutputEvent::State { reason, .. } if has_keyword(reason)),
            );
            (reason || has_keyword(&self.stderr())).then_some(())
        });
        let events = self.events_since(0);
        assert!(
            explained.is_some(),
            "{}: none of {keywords:?} in {events:?} {}",
            self.name,
            self.stderr()
        );
        assert!(
            !events
                .iter()
                .any(|s| s.is_state("PRIM") || s.is_state("SECOND")),
            "{}: is replicating unexpectedly: {events:?}",
            self.name
        );
        if let Some(status) = self.child.try_wait().expect("wait for a child") {
            assert_eq!(status.code(), Some(3), "{}: {status}", self.name);
        }
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if self.pid != 0 {
            self.kill();
        }
    }
}

/// Describes where each thread of a process is blocked in the kernel, to diagnose a process that
/// does not exit.
fn describe_threads(pid: i32) -> String {
    let tasks = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let describe_task = |task: fs::DirEntry| {
        let read = |file: &str| fs::read_to_string(task.path().join(file)).unwrap_or_default();
        let frames: Vec<String> = read("stack")
            .lines()
            .filter_map(|line| line.trim_start_matches("[<0>] ").split('+').next())
            .take_while(|function| !function.contains("sys_"))
            .take(6)
            .map(str::to_owned)
            .collect();
        format!(
            "\n  {} ({}): {}",
            read("comm").trim(),
            read("syscall").split(' ').next().unwrap_or_default().trim(),
            frames.join(" < ")
        )
    };
    tasks.map(describe_task).collect()
}

/// The duration of a wait after which its polls become less frequent. A longer wait is usually for
/// a timer of the product.
pub(crate) const FAST_POLL_PERIOD: Duration = Duration::from_secs(1);

/// Calls `poll` until it returns `Some`. Returns `None` on timeout.
pub fn poll_until_some<T>(timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let started_at = Instant::now();
    loop {
        let polled_at = Instant::now();
        if let Some(value) = poll() {
            return Some(value);
        }
        if started_at.elapsed() >= timeout {
            return None;
        }
        // A poll that starts a process would otherwise keep a core busy for the whole wait.
        let is_early = started_at.elapsed() < FAST_POLL_PERIOD;
        let pause = polled_at.elapsed() * if is_early { 3 } else { 10 };
        pause_between_polls(pause.clamp(Duration::from_millis(5), Duration::from_millis(125)));
    }
}

/// Sleeps for `interval`, or longer in a guest, where frequent polls would use most of
/// the CPU time.
pub fn pause_between_polls(interval: Duration) {
    let is_guest = std::env::var_os("UNDERSTUDY_IN_GUEST").is_some();
    let longer = (interval * 25).min(Duration::from_secs(1));
    std::thread::sleep(if is_guest { longer } else { interval });
}
