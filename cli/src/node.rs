//! The client of the local daemon. All communication with the daemon goes through this module.

use crate::args::Global;
use crate::model::{ClusterStatus, ModuleStatus};
use cluster_api::codes::FailureCode;
use cluster_api::{Pong, Request};
use cluster_config::Problem;
use fsrepl::engine::control;
use fsrepl::os::process::signal_pid;
use fsrepl_types::report::{Cause, Failure, FailureKind};
use rustix::process::Signal;
use serde::de::DeserializeOwned;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The timeout for requests that the daemon handles from memory or with one request to another
/// node.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);

const UNRESPONSIVE_DAEMON_HINT: &str = "run `understudy status` on another node, and restart this \
     daemon with `systemctl restart understudy` (applications keep running)";

/// Sends a request to this node's daemon and waits for the response.
pub fn call_daemon<A: DeserializeOwned>(
    global: &Global,
    request: &Request,
    timeout: Duration,
) -> Result<A, Failure> {
    let directory = cluster::daemon::socket_directory(&global.run);
    control::call_engine(&directory, cluster::daemon::SOCKET, request, timeout)
        .map_err(|failure| reword_connection_error_for_daemon(failure, global))
}

impl cluster_ops::Daemon for Global {
    fn call(&self, request: Request) -> Result<serde_json::Value, Failure> {
        call_daemon(self, &request, REQUEST_TIMEOUT)
    }
}

/// Rewords a connection error for the daemon, because the control socket's own messages refer to
/// engines.
fn reword_connection_error_for_daemon(failure: Failure, global: &Global) -> Failure {
    if failure.cause != Cause::Unreachable {
        return failure;
    }
    let operation = "cannot reach the daemon of this node";
    match failure.kind {
        FailureKind::Unreachable => {
            let hint = format!(
                "start it with `systemctl start understudy` or `understudy daemon`, or specify \
                 its run directory with --run (currently {})",
                global.run.display()
            );
            Failure {
                operation: operation.into(),
                hint,
                ..failure
            }
        }
        FailureKind::TimedOut => Failure {
            operation: operation.into(),
            hint: UNRESPONSIVE_DAEMON_HINT.into(),
            ..failure
        },
        _ => Failure {
            operation: operation.into(),
            ..failure
        },
    }
}

/// Returns true if the failure means that no daemon is running, so the caller may fall back to
/// working without one.
pub fn is_daemon_down(failure: &Failure) -> bool {
    failure.kind == FailureKind::Unreachable && failure.cause == Cause::Unreachable
}

/// Returns true if the failure means that the daemon is running, but has not responded in time.
pub fn is_daemon_unresponsive(failure: &Failure) -> bool {
    failure.kind == FailureKind::TimedOut && failure.cause == Cause::Unreachable
}

/// Returns the node's name, or `None` if its daemon is not running.
pub fn running_node_name(global: &Global) -> Result<Option<String>, Failure> {
    match call_daemon::<Pong>(global, &Request::Ping {}, REQUEST_TIMEOUT) {
        Ok(pong) => Ok(Some(pong.node)),
        Err(failure) if is_daemon_down(&failure) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// The result of starting the daemon with the current configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DaemonStart {
    /// The daemon was running, and was restarted if necessary. Engines and applications were not
    /// affected.
    Reloaded,
    /// systemd has started the daemon and will start it at every boot.
    Started,
    /// The daemon was not started, so the administrator must start it.
    Manual,
}

/// The polling interval while the daemon restarts.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Enables and starts one of understudy's systemd units. Returns false if systemd does not manage
/// that unit on this machine.
pub fn start_systemd_unit(global: &Global, unit: &str) -> Result<bool, Failure> {
    // The systemd units use the default directories, so they cannot be used if others were
    // specified.
    let known = || run_systemctl(&["cat", unit]).is_ok_and(|output| output.status.success());
    if !global.uses_default_dirs() || !Path::new("/run/systemd/system").is_dir() || !known() {
        return Ok(false);
    }
    let output = run_systemctl(&["enable", "--now", unit]).map(|output| {
        (
            output.status.success(),
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        )
    });
    match output {
        Ok((true, _)) => Ok(true),
        Ok((false, stderr)) => {
            // systemctl ends its message with a hint, which the failure replaces.
            let cause = stderr.split("See \"systemctl").next().unwrap_or_default();
            Err(unit_start_failure(
                unit,
                cause.trim_end().trim_end_matches('.').into(),
            ))
        }
        Err(cause) => Err(unit_start_failure(unit, cause.to_string())),
    }
}

/// Like [`start_systemd_unit`], but without systemd starts a child process with `argv`. The child
/// is ready when this returns.
pub fn start_systemd_unit_or_child(
    global: &Global,
    unit: &str,
    argv: &[&str],
) -> Result<Option<Child>, Failure> {
    if start_systemd_unit(global, unit)? {
        return Ok(None);
    }
    let start = || {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(argv)
            .arg("--config")
            .arg(&global.config)
            .arg("--state")
            .arg(&global.state)
            .arg("--run")
            .arg(&global.run);
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        // Wait for the child's first line of output, which signals that it is ready.
        let ready = child
            .stdout
            .as_mut()
            .and_then(|stdout| BufReader::new(stdout).lines().next());
        ready
            .ok_or_else(|| std::io::Error::other("it exited"))?
            .map(|_| Some(child))
    };
    start().map_err(|cause| {
        Failure::new(
            FailureKind::Failed,
            format!("cannot start the {}", argv[0]),
            cause.to_string(),
            "correct the error that it printed, then start it again",
        )
    })
}

fn unit_start_failure(unit: &str, cause: String) -> Failure {
    Failure::new(
        FailureKind::Failed,
        format!("{unit} failed to start"),
        cause,
        format!("see `systemctl status {unit}`, fix the cause, and start it"),
    )
}

/// Ensures that the daemon is running with the current `cluster.toml`.
pub fn ensure_daemon_running(global: &Global) -> Result<DaemonStart, Failure> {
    if running_node_name(global)?.is_none() {
        return Ok(if start_systemd_unit(global, "understudy.service")? {
            DaemonStart::Started
        } else {
            DaemonStart::Manual
        });
    }
    let failed = |cause: String| {
        let hint = "see `systemctl status understudy` and `understudy config check`";
        Failure::new(
            FailureKind::Failed,
            "the daemon is not running with the new configuration",
            cause,
            hint,
        )
    };
    let wanted = cluster_config::load_cluster(&global.config)
        .map_err(|problems| failed(Problem::summarize(&problems)))?;
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let mut signalled = false;
    loop {
        let daemon = call_daemon::<Pong>(global, &Request::Ping {}, REQUEST_TIMEOUT);
        if daemon
            .as_ref()
            .is_ok_and(|daemon| daemon.config_digest == wanted.digest)
        {
            return Ok(DaemonStart::Reloaded);
        }
        if Instant::now() >= deadline {
            return Err(failed(daemon.err().map_or_else(
                || "it still uses the previous configuration".to_owned(),
                |failure| failure.without_hint(),
            )));
        }
        if let (false, Ok(daemon)) = (signalled, daemon) {
            signal_pid(daemon.pid, Signal::HUP).map_err(|cause| failed(cause.to_string()))?;
            signalled = true;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn run_systemctl(argv: &[&str]) -> std::io::Result<Output> {
    Command::new("systemctl")
        .args(argv)
        .stdin(Stdio::null())
        .output()
}

/// Returns the status of one module, or of all modules.
pub fn fetch_cluster_status(
    global: &Global,
    module: Option<&str>,
) -> Result<ClusterStatus, Failure> {
    call_daemon(
        global,
        &Request::Status {
            module: module.map(str::to_owned),
        },
        REQUEST_TIMEOUT,
    )
}

/// The time after which a daemon that has not responded is pinged. It waits for other
/// processes for at most 1 s, unless it is starting.
const PING_DELAY: Duration = Duration::from_millis(1500);
/// The timeout for that ping, which the daemon handles without waiting for anything.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// Like [`fetch_cluster_status`], but fails early if the daemon is frozen. A daemon that is merely
/// busy or starting responds to a ping, and gets the full timeout.
pub fn fetch_cluster_status_unless_frozen(
    global: &Global,
    module: Option<&str>,
) -> Result<ClusterStatus, Failure> {
    let module = module.map(str::to_owned);
    call_daemon_unless_frozen(global, &Request::Status { module })
}

/// Like [`call_daemon`] with [`REQUEST_TIMEOUT`], but fails early if the daemon is frozen.
pub fn call_daemon_unless_frozen<A: DeserializeOwned + Send + 'static>(
    global: &Global,
    request: &Request,
) -> Result<A, Failure> {
    let (sender, receiver) = mpsc::channel();
    let (thread_global, thread_request) = (global.clone(), request.clone());
    let fetch = move || {
        let response = call_daemon::<A>(&thread_global, &thread_request, REQUEST_TIMEOUT);
        drop(sender.send(response));
    };
    if std::thread::Builder::new().spawn(fetch).is_err() {
        return call_daemon(global, request, REQUEST_TIMEOUT);
    }
    if let Ok(response) = receiver.recv_timeout(PING_DELAY) {
        return response;
    }
    let is_frozen = call_daemon::<Pong>(global, &Request::Ping {}, PING_TIMEOUT)
        .is_err_and(|failure| failure.kind == FailureKind::TimedOut);
    let timeout = if is_frozen {
        Duration::ZERO
    } else {
        REQUEST_TIMEOUT
    };
    receiver.recv_timeout(timeout).unwrap_or_else(|_| {
        Err(Failure::new(
            FailureKind::TimedOut,
            "cannot reach the daemon of this node",
            "it is running, but does not respond",
            UNRESPONSIVE_DAEMON_HINT,
        )
        .with_cause(Cause::Unreachable))
    })
}

/// Returns the status of the module `name`. If there is none, the failure lists the existing
/// modules.
pub fn fetch_module_status(global: &Global, name: &str) -> Result<ModuleStatus, Failure> {
    let cluster = fetch_cluster_status(global, Some(name))?;
    if let Some(module) = cluster
        .modules
        .into_iter()
        .find(|module| module.name == name)
    {
        return Ok(module);
    }
    let all = fetch_cluster_status(global, None)?;
    let known: Vec<String> = all.modules.into_iter().map(|module| module.name).collect();
    let hint = match known.is_empty() {
        true => "create one with `understudy protect` or `understudy module create`".to_owned(),
        false => format!(
            "specify one of: {}; for a module of other nodes, run the command there",
            known.join(", ")
        ),
    };
    Err(Failure::new(
        FailureKind::Usage,
        format!("cannot use module {name}"),
        format!("{} has no module of that name", all.node),
        hint,
    )
    .with_code(FailureCode::UnknownModule))
}
