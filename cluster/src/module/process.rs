//! Starts, monitors and kills child processes.
//!
//! Each child starts with the settings of an independent service and does not inherit the daemon's,
//! such as its protection from the OOM killer. It leads its own session, is waited for without a
//! signal handler, and is killed together with its descendants.

mod inherited;
mod running;

pub use inherited::reap_inherited_children;
pub use running::{RUNNING_COMMANDS, RunningCommands};

use super::limits;
use crate::redaction::{mask, try_refresh_secrets};
use cluster_config::environment::build_login_environment;
use fsrepl::os::process::{ProcessIdentity, kill_process_tree, open_pidfd};
use fsrepl::os::sys::{detach_child_and_reset_inherited_state, gate_child_before_exec};
use fsrepl_types::report::to_single_line;
use running::Registration;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fd::OwnedFd;
use rustix::io::Errno;
use std::ffi::OsString;
use std::fmt;
use std::fs;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// The specification of a command to run.
#[derive(Clone, Debug, Default)]
pub struct CommandSpec {
    /// The program and its arguments.
    pub command: Vec<OsString>,
    /// The environment, in addition to the variables of a login.
    pub environment: Vec<(String, String)>,
    /// The working directory.
    pub working_dir: PathBuf,
}

impl CommandSpec {
    /// Returns a command that runs in the root directory, with only the variables of a login.
    pub fn new(command: impl IntoIterator<Item = impl Into<OsString>>) -> CommandSpec {
        CommandSpec {
            command: command.into_iter().map(Into::into).collect(),
            environment: Vec::new(),
            working_dir: "/".into(),
        }
    }

    /// Returns the name of the program, for messages.
    pub fn program_name(&self) -> String {
        self.command.first().map_or_else(String::new, |program| {
            program.to_string_lossy().into_owned()
        })
    }

    /// Returns the path of a script, which is the last word because it may follow an interpreter.
    pub fn script_name(&self) -> String {
        self.command
            .last()
            .map_or_else(String::new, |script| script.to_string_lossy().into_owned())
    }

    /// Returns the command, with no standard input.
    pub(crate) fn build_command(&self) -> io::Result<Command> {
        let (program, arguments) = self
            .command
            .split_first()
            .ok_or_else(|| io::Error::other("the command is empty"))?;
        let mut command = Command::new(program);
        command
            .args(arguments)
            .current_dir(&self.working_dir)
            .env_clear()
            .envs(build_login_environment())
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null());
        detach_child_and_reset_inherited_state(&mut command);
        Ok(command)
    }

    /// Starts the command with stdout and stderr redirected to `output`.
    pub fn spawn(&self, output: &fs::File) -> io::Result<Process> {
        self.spawn_recorded(output, |_| Ok(()))
    }

    /// Like [`CommandSpec::spawn`], but the program runs only after `record` has succeeded for its
    /// process, so the death of the daemon cannot leave an unrecorded one behind.
    pub fn spawn_recorded(
        &self,
        output: &fs::File,
        record: impl FnOnce(ProcessIdentity) -> io::Result<()>,
    ) -> io::Result<Process> {
        self.spawn_before_exit(&RUNNING_COMMANDS, output, record)
    }

    /// Makes the termination of `commands` wait for the start, but not kill the process. A child at
    /// the gate has the daemon's sockets and locks, and would not notice that the daemon has
    /// executed itself again.
    fn spawn_before_exit(
        &self,
        commands: &RunningCommands,
        output: &fs::File,
        record: impl FnOnce(ProcessIdentity) -> io::Result<()>,
    ) -> io::Result<Process> {
        commands.track(|_| self.spawn_through_gate(output, record))
    }

    fn spawn_through_gate(
        &self,
        output: &fs::File,
        record: impl FnOnce(ProcessIdentity) -> io::Result<()>,
    ) -> io::Result<Process> {
        // The program may print a secret that was added to `.env` a moment ago.
        try_refresh_secrets();

        let mut command = self.build_command()?;
        command
            .stdout(output.try_clone()?)
            .stderr(output.try_clone()?);
        let (mut gate, child_end) = UnixStream::pair()?;
        child_end.set_read_timeout(Some(limits::RECORD_TIMEOUT))?;
        gate_child_before_exec(&mut command, child_end);
        // `Command::spawn` returns only when the child has passed the gate.
        let spawner = std::thread::Builder::new()
            .name("spawn".to_owned())
            .spawn(move || command.spawn())?;
        let mut pid = [0; 4];
        let recorded = match gate.read_exact(&mut pid) {
            Ok(()) => ProcessIdentity::from_pid(u32::from_ne_bytes(pid))
                .ok_or_else(|| Errno::SRCH.into())
                .and_then(record)
                .and_then(|()| gate.write_all(&[1])),
            // The child has not reached the gate, and the spawner reports why.
            Err(_) => Ok(()),
        };
        // If this fails, a child that is still waiting times out.
        let _ = gate.shutdown(Shutdown::Write);
        let child = spawner.join().expect("`Command::spawn` should not panic");
        Process::from_child(recorded.and(child)?)
    }

    /// Runs the command and fails unless it succeeds within `timeout`. `label` names the command in
    /// the error, which includes all of the captured output.
    pub fn run_and_require_success(
        &self,
        label: &str,
        timeout: Duration,
    ) -> Result<(), CommandError> {
        self.run(None, timeout)?
            .into_result(label, timeout, limits::OUTPUT_TAIL_BYTES)
            .map(drop)
    }

    /// Runs the command to completion. After `timeout`, it is killed together with its descendants.
    /// `input` must fit in a pipe buffer. The command does not outlive a clean exit of the daemon.
    pub fn run(&self, input: Option<&[u8]>, timeout: Duration) -> Result<RunOutput, CommandError> {
        self.run_with_output_limit(input, timeout, limits::OUTPUT_TAIL_BYTES)
    }

    /// Like [`CommandSpec::run`], but returns the last `max_bytes` of the output.
    pub fn run_with_output_limit(
        &self,
        input: Option<&[u8]>,
        timeout: Duration,
        max_bytes: usize,
    ) -> Result<RunOutput, CommandError> {
        let command = self.build_command().map_err(|source| CommandError::Spawn {
            program: self.program_name(),
            source,
        })?;
        run_prepared_command(command, input, timeout, max_bytes)
    }
}

/// Like [`CommandSpec::run_with_output_limit`], for a `command` that the caller has set up.
pub(crate) fn run_prepared_command(
    command: Command,
    input: Option<&[u8]>,
    timeout: Duration,
    max_bytes: usize,
) -> Result<RunOutput, CommandError> {
    RUNNING_COMMANDS
        .track(|registration| run_registered(command, input, timeout, max_bytes, registration))
}

fn run_registered(
    mut command: Command,
    input: Option<&[u8]>,
    timeout: Duration,
    max_bytes: usize,
    registration: &Registration<'_>,
) -> Result<RunOutput, CommandError> {
    let program = command.get_program().to_string_lossy().into_owned();
    let fail = |source| CommandError::Spawn {
        program: program.clone(),
        source,
    };
    let (mut reader, output) = io::pipe().map_err(fail)?;
    command
        .stdout(output.try_clone().map_err(fail)?)
        .stderr(output);
    if input.is_some() {
        command.stdin(Stdio::piped());
    }
    let mut child = command.spawn().map_err(fail)?;
    // `command` holds the write ends of the pipe, which must be closed here.
    drop(command);
    if let (Some(input), Some(mut pipe)) = (input, child.stdin.take()) {
        // The child is not required to read its input.
        let _ = pipe.write_all(input);
    }
    let mut process = Process::from_child(child).map_err(fail)?;
    registration.set_process(process.identity);
    let (exit, output) = process.collect_output(&mut reader, Instant::now() + timeout, max_bytes);
    if exit.is_none() {
        kill_process_tree(process.identity);
        process.wait(None);
    }

    // The output of a failure is reported. It may have a secret that was added a moment ago.
    if !output.is_empty() && !exit.is_some_and(ProcessExit::success) {
        try_refresh_secrets();
    }
    Ok(RunOutput { exit, output })
}

/// The result of running a command to completion.
#[derive(Clone, Debug)]
pub struct RunOutput {
    /// How the process exited, or `None` if it timed out and was killed.
    pub exit: Option<ProcessExit>,
    /// The end of its combined stdout and stderr.
    pub output: String,
}

impl RunOutput {
    /// Returns the output if the command succeeded, and otherwise an error with a summary of the
    /// output. `label` names the command, and `timeout` is the limit with which it was run.
    pub fn require_success(self, label: &str, timeout: Duration) -> Result<String, CommandError> {
        self.into_result(label, timeout, limits::OUTPUT_SUMMARY_BYTES)
    }

    fn into_result(
        self,
        label: &str,
        timeout: Duration,
        max_output_bytes: usize,
    ) -> Result<String, CommandError> {
        if self.exit.is_some_and(ProcessExit::success) {
            return Ok(self.output);
        }
        let command = label.to_owned();
        let output = summarize_output(&self.output, max_output_bytes);
        Err(match self.exit {
            Some(exit) => CommandError::Failed {
                command,
                exit,
                output,
            },
            None => CommandError::TimedOut {
                command,
                timeout,
                output,
            },
        })
    }
}

/// The reason why a command did not succeed. `output` is the end of its output, as one line.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("failed to start {program}: {}", describe_spawn_error(.source))]
    Spawn { program: String, source: io::Error },
    #[error("{command} {exit}{}", format_command_output_for_error(.output))]
    Failed {
        command: String,
        exit: ProcessExit,
        output: String,
    },
    #[error(
        "{command} timed out after {} and was killed{}",
        humantime::format_duration(*.timeout),
        format_command_output_for_error(.output)
    )]
    TimedOut {
        command: String,
        timeout: Duration,
        output: String,
    },
}

fn format_command_output_for_error(output: &str) -> String {
    if output.is_empty() {
        String::new()
    } else {
        format!(": {output}")
    }
}

/// How a process exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessExit {
    /// The exit status of a child process.
    Status(ExitStatus),
    /// The status is unknown because the process is not our child.
    Unknown,
}

impl ProcessExit {
    /// Returns true if the process exited with status 0.
    pub fn success(self) -> bool {
        matches!(self, ProcessExit::Status(status) if status.success())
    }
}

impl fmt::Display for ProcessExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProcessExit::Status(status) = self else {
            return f.write_str("exited");
        };
        match (status.code(), status.signal()) {
            (Some(code), _) => write!(f, "exited with status {code}"),
            (_, Some(signal)) => write!(
                f,
                "was killed by signal {signal}{}",
                signal_name_suffix(signal)
            ),
            _ => f.write_str("exited"),
        }
    }
}

fn signal_name_suffix(signal: i32) -> &'static str {
    match signal {
        libc::SIGHUP => " (SIGHUP)",
        libc::SIGINT => " (SIGINT)",
        libc::SIGQUIT => " (SIGQUIT)",
        libc::SIGILL => " (SIGILL)",
        libc::SIGABRT => " (SIGABRT)",
        libc::SIGBUS => " (SIGBUS)",
        libc::SIGFPE => " (SIGFPE)",
        libc::SIGKILL => " (SIGKILL)",
        libc::SIGSEGV => " (SIGSEGV)",
        libc::SIGPIPE => " (SIGPIPE)",
        libc::SIGTERM => " (SIGTERM)",
        libc::SIGXFSZ => " (SIGXFSZ)",
        libc::SIGSYS => " (SIGSYS)",
        _ => "",
    }
}

/// Describes an error from starting a program, with a hint for the common causes.
pub fn describe_spawn_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => {
            "the program, or the interpreter in its first line, does not exist".to_owned()
        }
        io::ErrorKind::PermissionDenied => {
            "permission denied; make it executable (chmod +x)".to_owned()
        }
        _ => error.to_string(),
    }
}

/// A process that is monitored through a pidfd.
#[derive(Debug)]
pub struct Process {
    child: Option<Child>,
    fd: OwnedFd,
    /// The identity of the process.
    pub identity: ProcessIdentity,
}

impl Process {
    fn from_child(child: Child) -> io::Result<Process> {
        let pid = child.id();
        // The child has not been reaped yet, so its PID cannot have been reused.
        let fd = open_pidfd(pid)?;
        let identity = ProcessIdentity::from_pid(pid).ok_or(Errno::SRCH)?;
        Ok(Process {
            child: Some(child),
            fd,
            identity,
        })
    }

    /// Begins monitoring a process that is not our child. Returns `None` if it has exited.
    pub fn monitor_non_child_process(identity: ProcessIdentity) -> Option<Process> {
        let fd = open_pidfd(identity.pid).ok()?;
        identity.is_alive().then_some(Process {
            child: None,
            fd,
            identity,
        })
    }

    /// Waits until the process exits or `deadline` passes. Returns `None` if it is still running.
    pub fn wait(&mut self, deadline: Option<Instant>) -> Option<ProcessExit> {
        loop {
            let mut ready = [PollFd::new(&self.fd, PollFlags::IN)];
            if let Some(0) = poll_until(&mut ready, deadline) {
                return None;
            }
            if !ready[0].revents().is_empty() {
                return Some(self.reap());
            }
        }
    }

    fn reap(&mut self) -> ProcessExit {
        let Some(child) = &mut self.child else {
            return ProcessExit::Unknown;
        };
        child
            .wait()
            .map_or(ProcessExit::Unknown, ProcessExit::Status)
    }

    /// Collects the end of the output from `pipe` until the process exits. It does not wait for end
    /// of file, because descendants may still hold the write end.
    fn collect_output(
        &mut self,
        pipe: &mut io::PipeReader,
        deadline: Instant,
        max_bytes: usize,
    ) -> (Option<ProcessExit>, String) {
        let mut tail = OutputTail {
            bytes: Vec::new(),
            max_bytes,
        };
        let mut open = true;
        let exit = loop {
            let mut ready = [
                PollFd::new(&self.fd, PollFlags::IN),
                PollFd::new(&*pipe, PollFlags::IN),
            ];
            let watched = if open {
                &mut ready[..]
            } else {
                &mut ready[..1]
            };
            if let Some(0) = poll_until(watched, Some(deadline)) {
                break None;
            }
            let (exited, readable) = (
                !ready[0].revents().is_empty(),
                open && !ready[1].revents().is_empty(),
            );
            if readable {
                open = tail.read_from(pipe);
            }
            // Everything that the process wrote before exiting is in the pipe by now, so drain it
            // first.
            if exited && !(readable && open && Instant::now() < deadline) {
                break Some(self.reap());
            }
        };
        (exit, tail.text())
    }
}

/// Polls `fds` until `deadline`. Returns `Some(0)` on timeout, and `None` if the call was
/// interrupted or failed and should be repeated.
fn poll_until(fds: &mut [PollFd<'_>], deadline: Option<Instant>) -> Option<usize> {
    let remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
    let remaining =
        remaining.and_then(|remaining| rustix::event::Timespec::try_from(remaining).ok());
    poll(fds, remaining.as_ref()).ok()
}

/// Marks the place at which output was cut off.
const ELLIPSIS: &str = "…";

/// A buffer for the last bytes of a program's output.
#[derive(Debug)]
struct OutputTail {
    max_bytes: usize,
    bytes: Vec<u8>,
}

impl OutputTail {
    /// Reads the available data. Returns false at end of file.
    fn read_from(&mut self, pipe: &mut io::PipeReader) -> bool {
        let mut chunk = [0; 4096];
        let Ok(read @ 1..) = pipe.read(&mut chunk) else {
            return false;
        };
        self.bytes.extend_from_slice(&chunk[..read]);

        // The mark lets `mask` recognise the rest of a secret that is cut in two.
        if self.bytes.len() > self.max_bytes {
            let kept = self.max_bytes.saturating_sub(ELLIPSIS.len());
            let removed = self.bytes.len() - kept;
            self.bytes.splice(..removed, ELLIPSIS.bytes());
        }
        true
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes).trim().to_owned()
    }
}

/// Returns the end of `text` without secrets, as a single line of at most `max_bytes`, plus an
/// ellipsis if it was truncated.
pub fn summarize_output(text: &str, max_bytes: usize) -> String {
    let line = mask(text)
        .split(['\n', '\r'])
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect::<Vec<_>>()
        .join(" / ");
    let clean = to_single_line(&line);
    if clean.len() <= max_bytes {
        return clean;
    }
    let from = (clean.len() - max_bytes..=clean.len())
        .find(|&at| clean.is_char_boundary(at))
        .unwrap_or(clean.len());
    format!("{ELLIPSIS}{}", &clean[from..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use fsrepl::os::process::{ProcessStat, list_session_members, signal_process};
    use rustix::process::Signal;

    fn shell_command(script: &str) -> CommandSpec {
        CommandSpec {
            command: ["sh", "-c", script].map(OsString::from).into(),
            environment: Vec::new(),
            working_dir: "/".into(),
        }
    }

    const LONG: Duration = Duration::from_secs(60);

    /// Regression test: a child at the gate kept the ports of a restarted daemon for 30 s.
    #[test]
    fn exit_waits_for_a_child_at_the_gate_and_spares_it() {
        static COMMANDS: RunningCommands = RunningCommands::new();
        let (at_gate, arrivals) = std::sync::mpsc::channel();
        let (terminated, terminations) = std::sync::mpsc::channel();
        // The thread never ends, like that of an exiting daemon.
        std::thread::spawn(move || {
            let record = |child| {
                at_gate.send(child).unwrap();
                let limit = limits::COMMAND_EXIT_GRACE / 10;
                match terminations.recv_timeout(limit) {
                    Ok(()) => Err(io::Error::other("the daemon has not waited")),
                    Err(_) => Ok(()),
                }
            };
            let output = tempfile::tempfile().unwrap();
            CommandSpec::new(["sleep", "60"]).spawn_before_exit(&COMMANDS, &output, record)
        });

        let child: ProcessIdentity = arrivals.recv().unwrap();
        COMMANDS.terminate_all();
        let program = fs::read_link(format!("/proc/{}/exe", child.pid));
        let _ = terminated.send(());
        kill_process_tree(child);

        assert_ne!(program.unwrap(), std::env::current_exe().unwrap());
    }

    #[test]
    fn a_timeout_kills_descendants_in_other_sessions() {
        let temp = tempfile::tempdir().unwrap();
        let script = "setsid sh -c 'setsid sleep 600 & echo $! $$ > pids; wait' & wait";
        let spec = CommandSpec {
            working_dir: temp.path().into(),
            ..shell_command(script)
        };
        let pids = (1..10).find_map(|seconds| {
            assert!(
                spec.run(None, Duration::from_secs(seconds))
                    .unwrap()
                    .exit
                    .is_none()
            );
            fs::read_to_string(temp.path().join("pids"))
                .ok()
                .filter(|pids| !pids.is_empty())
        });
        for pid in pids.unwrap().split_whitespace() {
            wait_for(|| {
                ProcessStat::read(pid.parse().unwrap()).is_none_or(|stat| stat.has_exited())
            });
        }
    }

    #[test]
    fn exit_status_is_described() {
        let end = |script: &str| {
            shell_command(script)
                .run(None, LONG)
                .unwrap()
                .exit
                .unwrap()
                .to_string()
        };
        assert_eq!(end("exit 3"), "exited with status 3");
        assert_eq!(end("kill -9 $$"), "was killed by signal 9 (SIGKILL)");
        assert!(
            shell_command("true")
                .run(None, LONG)
                .unwrap()
                .exit
                .unwrap()
                .success()
        );
    }

    #[test]
    fn only_end_of_output_is_retained() {
        let result = shell_command(
            "i=0; while [ $i -lt 2000 ]; do echo line $i; i=$((i+1)); done; echo last >&2",
        )
        .run(None, LONG)
        .unwrap();
        assert!(
            result.output.ends_with("line 1999\nlast"),
            "{}",
            result.output
        );
        assert!(result.output.len() <= limits::OUTPUT_TAIL_BYTES);
    }

    #[test]
    fn child_receives_stdin_and_may_ignore_it() {
        assert_eq!(
            shell_command("cat")
                .run(Some(b"hello"), LONG)
                .unwrap()
                .output,
            "hello"
        );
        assert!(
            shell_command("exit 0")
                .run(Some(&[b'x'; 4096]), LONG)
                .unwrap()
                .exit
                .unwrap()
                .success()
        );
    }

    #[test]
    fn background_process_holding_pipe_does_not_block() {
        let result = shell_command("sleep 1000 & echo $!")
            .run(None, LONG)
            .unwrap();
        assert!(result.exit.unwrap().success());
        let pid = result.output.parse().unwrap();
        signal_process(ProcessIdentity::from_pid(pid).unwrap(), Signal::KILL);
    }

    #[test]
    fn timeout_kills_process_and_descendants() {
        let script = "sleep 1000 & (sleep 1000 & echo $!; wait) & sleep 1000";
        let result = shell_command(script)
            .run(None, Duration::from_secs(4))
            .unwrap();
        assert_eq!(result.exit, None);
        let grandchild: u32 = result.output.trim().parse().unwrap();
        wait_for(|| ProcessStat::read(grandchild).is_none_or(|stat| stat.has_exited()));
    }

    #[test]
    fn missing_program_is_an_error() {
        let spec = CommandSpec {
            command: vec!["/nowhere/at/all".into()],
            working_dir: "/".into(),
            ..CommandSpec::default()
        };
        assert!(
            spec.run(None, LONG)
                .unwrap_err()
                .to_string()
                .contains("failed to start /nowhere/at/all")
        );
    }

    #[test]
    fn command_error_is_one_line_with_the_output_if_there_is_any() {
        let message = |script: &str| {
            let result = shell_command(script).run_and_require_success("agent", LONG);
            result.unwrap_err().to_string()
        };
        assert_eq!(message("exit 3"), "agent exited with status 3");
        assert_eq!(
            message("echo one; echo two; exit 3"),
            "agent exited with status 3: one / two"
        );
        let killed = RunOutput {
            exit: None,
            output: "connecting".into(),
        };
        let err = killed
            .require_success("agent", Duration::from_secs(2))
            .unwrap_err();
        assert_eq!(
            err.to_string(),
            "agent timed out after 2s and was killed: connecting"
        );
    }

    #[test]
    fn daemon_environment_is_not_inherited() {
        let captured = shell_command("env").run(None, LONG).unwrap().output;
        assert!(
            captured.contains("PATH=") && !captured.contains("CARGO"),
            "{captured}"
        );
    }

    /// Regression test: the application inherited the daemon's OOM protection, so under memory
    /// pressure the kernel killed all other processes first. The test reruns itself in a subprocess
    /// that has the settings which a daemon's unit may set, and more.
    #[test]
    fn daemon_process_settings_are_not_inherited() {
        testbed::require_root();
        const INSIDE: &str = "UNDERSTUDY_TEST_ODD";
        let inspect_script = "cat /proc/self/limits /proc/self/status; ls -l /proc/self/fd; env; \
             echo oom $(cat /proc/self/oom_score_adj); echo umask $(umask); echo nice $(nice); \
             echo slack $(cat /proc/$$/timerslack_ns); echo io $(ionice -p $$)";
        if std::env::var_os(INSIDE).is_some() {
            fsrepl::os::sys::set_timer_slack(Duration::from_millis(5));
            let temp = tempfile::tempdir().unwrap();
            let captured = fs::File::create_new(temp.path().join("said")).unwrap();
            shell_command(inspect_script)
                .spawn(&captured)
                .unwrap()
                .wait(None);
            #[expect(
                clippy::print_stdout,
                reason = "the parent test process reads this output"
            )]
            return println!("{}", fs::read_to_string(temp.path().join("said")).unwrap());
        }
        let wrapper_script = "trap '' HUP INT USR1; umask 077; ulimit -c unlimited; ulimit -Sn \
             777; ulimit -Ss 4096; ulimit -l 64; echo 700 > /proc/self/oom_score_adj; exec 7< \
             /dev/zero; exec nice -n 5 ionice -c 3 \"$0\" --exact \
             module::process::tests::daemon_process_settings_are_not_inherited --nocapture";
        let test = std::env::current_exe().unwrap();
        let output = Command::new("sh")
            .args(["-c", wrapper_script])
            .arg(test)
            .env(INSIDE, "1")
            .env("NOTIFY_SOCKET", "/run/x")
            .output()
            .unwrap();
        let captured = String::from_utf8_lossy(&output.stdout).into_owned();
        let lines: Vec<Vec<&str>> = captured
            .lines()
            .map(|line| line.split_whitespace().collect())
            .collect();
        let has = |text: &str| {
            let fields: Vec<&str> = text.split(' ').collect();
            assert!(
                lines.iter().any(|line| line.starts_with(&fields)),
                "no {text:?} in {captured}"
            );
        };
        // Without CAP_SYS_RESOURCE, these values cannot be reset and stay inherited.
        let has_capability = rustix::thread::capabilities(None)
            .unwrap()
            .effective
            .contains(rustix::thread::CapabilitySet::SYS_RESOURCE);
        if has_capability {
            ["oom 0", "nice 0", "Max locked memory 8388608 8388608"]
                .into_iter()
                .for_each(has);
        }
        [
            "Max open files 1024",
            "Max core file size 0",
            "Max stack size 8388608",
            "umask 0022",
            "slack 50000",
        ]
        .into_iter()
        .for_each(has);
        ["SigIgn: 0000000000000000", "SigBlk: 0000000000000000"]
            .into_iter()
            .for_each(has);
        assert!(
            !captured.contains("/dev/zero")
                && !captured.contains("NOTIFY_SOCKET")
                && !captured.contains("idle"),
            "{captured}"
        );
    }

    #[test]
    fn reused_pid_is_not_mistaken_for_original_process() {
        let current = ProcessIdentity::from_pid(std::process::id()).unwrap();
        assert!(current.is_alive());
        let other = ProcessIdentity {
            start: current.start + 1,
            ..current
        };
        assert!(
            !other.is_alive()
                && list_session_members(other).is_empty()
                && Process::monitor_non_child_process(other).is_none()
        );
    }

    #[test]
    fn output_is_summarized_as_one_short_line() {
        assert_eq!(summarize_output("a\n\n b\t\n", 100), "a / b");
        assert_eq!(
            summarize_output(&"ä".repeat(100), 11),
            format!("…{}", "ä".repeat(5))
        );
    }

    fn wait_for(condition: impl Fn() -> bool) {
        let end = Instant::now() + LONG;
        while !condition() {
            assert!(Instant::now() < end, "timed out waiting for the condition");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}
