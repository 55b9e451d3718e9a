//! Repeats `notify test` with the daemon's environment. A proxy, a certificate or a `PATH` of the
//! operator's shell would otherwise let a test succeed although the real notification fails.

use crate::args::Global;
use crate::{node, stream};
use cluster_api::{Pong, Request};
use std::convert::Infallible;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

/// The variable that is set once the environment has been replaced.
const MARKER_VARIABLE: &str = "UNDERSTUDY_HAS_DAEMON_ENVIRONMENT";
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// Replaces this process with `understudy SUBCOMMAND...` in the environment of the running daemon.
/// Returns if that has happened already, or after a warning if it is impossible.
pub(super) fn enter(global: &Global, subcommand: &[&str]) {
    if std::env::var_os(MARKER_VARIABLE).is_some() {
        return;
    }

    let Err(cause) = exec_with_daemon_environment(global, subcommand);
    stream::write_log_line(&format!(
        "understudy: using your environment, because the daemon's is unknown ({cause})"
    ));
    stream::flush_log();
}

fn exec_with_daemon_environment(
    global: &Global,
    subcommand: &[&str],
) -> Result<Infallible, String> {
    let daemon: Pong = node::call_daemon(global, &Request::Ping {}, PING_TIMEOUT)
        .map_err(|failure| failure.without_hint())?;
    let path = format!("/proc/{}/environ", daemon.pid);
    let environment = std::fs::read(&path).map_err(|err| format!("cannot read {path}: {err}"))?;

    let mut command = Command::new("/proc/self/exe");
    command.arg0("understudy").args(subcommand);
    command.arg("--config").arg(&global.config);
    if global.json {
        command.arg("--json");
    }

    command.env_clear().env(MARKER_VARIABLE, "1");
    for entry in environment.split(|byte| *byte == 0) {
        if let Some(index) = entry.iter().position(|byte| *byte == b'=') {
            let name = OsStr::from_bytes(&entry[..index]);
            command.env(name, OsStr::from_bytes(&entry[index + 1..]));
        }
    }
    Err(format!("cannot repeat the command: {}", command.exec()))
}
