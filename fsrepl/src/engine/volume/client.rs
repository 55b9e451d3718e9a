//! The engine's connection to one helper process.

use super::protocol::{COMMAND, HelperRequest, VolumeSpec};
use crate::engine::control::call_engine;
use crate::limits::{VOLUME_REQUEST_TIMEOUT, VOLUME_WAIT_INTERVAL};
use crate::os::helper_command::build_helper_command;
use crate::os::process::signal_group;
use crossbeam::channel::{RecvTimeoutError, bounded};
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::Mutex;
use rustix::process::Signal;
use serde::de::DeserializeOwned;
use std::io::{self, BufRead, BufReader, Write};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// A running helper. It releases its volume and exits when this is dropped, or the engine dies.
pub(super) struct HelperClient {
    pub spec: VolumeSpec,
    /// The process is never reaped, so its ID stays valid.
    process: Mutex<Child>,
}

impl HelperClient {
    /// Starts the helper and waits until it accepts requests.
    pub fn start(spec: VolumeSpec) -> Result<Arc<HelperClient>, Failure> {
        let process = spawn_helper(&spec).map_err(|err| {
            let operation = spec.describe_operation("start the helper process of");
            Failure::from_io(operation, &err, "")
        })?;
        Ok(Arc::new(HelperClient {
            spec,
            process: Mutex::new(process),
        }))
    }

    /// Sends `request` and waits up to `timeout` for the response.
    pub fn call<T: DeserializeOwned>(
        &self,
        request: &HelperRequest,
        timeout: Duration,
    ) -> Result<T, Failure> {
        let spec = &self.spec;
        call_engine(&spec.socket_directory, &spec.socket_name, request, timeout).map_err(
            |failure| match failure.kind {
                FailureKind::Unreachable => self.build_failure("its helper process has exited"),
                FailureKind::TimedOut => Failure {
                    kind: FailureKind::TimedOut,
                    ..self.build_failure(format!("it did not respond within {timeout:?}"))
                },
                _ => failure,
            },
        )
    }

    /// Sends a request whose duration depends on the amount of data. `keep_waiting` is called
    /// periodically, and its first error ends the wait.
    pub fn call_while<T: DeserializeOwned + Send + 'static>(
        self: &Arc<Self>,
        request: HelperRequest,
        mut keep_waiting: impl FnMut() -> Result<(), Failure>,
    ) -> Result<T, Failure> {
        let (client, (sender, response)) = (self.clone(), bounded(1));
        std::thread::Builder::new()
            .name("volume-call".into())
            .spawn(move || drop(sender.send(client.call(&request, VOLUME_REQUEST_TIMEOUT))))
            .map_err(|err| self.build_failure(err))?;
        loop {
            match response.recv_timeout(VOLUME_WAIT_INTERVAL) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) => keep_waiting()?,
                Err(err) => return Err(self.build_failure(err)),
            }
        }
    }

    /// Sends `signal` to the helper and to the tools that it runs.
    pub fn send_signal(&self, signal: Signal) {
        let _ = signal_group(self.process.lock().id(), signal);
    }

    pub fn build_failure(&self, reason: impl ToString) -> Failure {
        let operation = self.spec.describe_operation("use");
        Failure::new(FailureKind::Failed, operation, reason.to_string(), "")
    }
}

fn spawn_helper(spec: &VolumeSpec) -> io::Result<Child> {
    let mut child = build_helper_command(COMMAND)
        .arg(&spec.device)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let (Some(stdin), Some(stdout)) = (&mut child.stdin, child.stdout.take()) else {
        return Err(io::ErrorKind::BrokenPipe.into());
    };
    writeln!(stdin, "{}", serde_json::to_string(spec)?)?;
    let mut line = String::new();
    BufReader::new(stdout).read_line(&mut line)?;
    match line.as_str() {
        "\n" => Ok(child),
        "" => Err(io::Error::other("it exited during startup")),
        message => Err(io::Error::other(message.trim().to_owned())),
    }
}
