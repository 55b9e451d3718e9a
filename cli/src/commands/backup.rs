//! `understudy backup`: runs a command against a frozen view of the secondary.

use super::rewind::find_point;
use crate::args::{BackupArgs, Global};
use crate::backup_output::OutputClient;
use crate::render::format_local_time;
use crate::{node, stream};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use cluster::daemon::AttemptRecord;
use cluster::net::message::OutputChunk;
use cluster_api::Request;
use cluster_api::backup::{
    BackupJob, BackupLocation, BackupOutput, BackupRequest, BackupStep, OutputRequest,
};
use cluster_core::failover::State;
use cluster_ops::points::LocatedPoint;
use fsrepl::engine::backup_command;
use fsrepl::engine::backup_lock::BackupLock;
use fsrepl_tools::backup::{BackupOptions, run_backup};
use fsrepl_types::report::{Failure, FailureKind};
use serde::de::DeserializeOwned;
use serde_json::Value;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime};
use uuid::Uuid;

/// The interval between polls while the standard output is blocked.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// It leaves time for another route before the daemon cancels a backup that is not polled.
const DIRECT_POLL_TIMEOUT: Duration = Duration::from_secs(12);

/// The time for which the command waits until `status` shows its result.
const STATUS_DELAY: Duration = Duration::from_secs(3);

pub fn run_backup_command(args: &BackupArgs, global: &Global) -> Result<ExitCode, Failure> {
    if let Some(time) = args.at {
        return run_at_point(args, time, global);
    }
    if args.point.is_some() {
        return run_locally(args, global, "");
    }

    let client = Client { args, global };
    let has_command = args.here || !args.command.is_empty();
    let location = match client.send::<BackupLocation>(None, BackupStep::Locate) {
        // A secondary's engine needs no daemon.
        Err(failure) if node::is_daemon_down(&failure) && has_command && !args.record => {
            return run_locally(args, global, "").map_err(|local| {
                if local.kind == FailureKind::Unreachable {
                    failure
                } else {
                    local
                }
            });
        }
        location => location?,
    };
    if args.here || location.is_local && !args.command.is_empty() {
        run_locally(args, global, &location.secondary)
    } else {
        if !location.is_local && !global.json {
            stream::write_log_line(&format!(
                "understudy: the command runs on {}, the secondary",
                location.secondary
            ));
            stream::flush_log();
        }
        let read_last_attempt = || {
            node::fetch_module_status(global, &args.module)
                .ok()?
                .local
                .backup?
                .history
                .last_attempt
        };
        let before = read_last_attempt();
        let code = client.run_through_daemon(&location.secondary)?;
        // The daemons notice the result of the configured command only at their next poll.
        let deadline = Instant::now() + STATUS_DELAY;
        while args.command.is_empty() && read_last_attempt() == before && Instant::now() < deadline
        {
            std::thread::sleep(STATUS_DELAY / 30);
        }
        Ok(code)
    }
}

/// Runs the command on the node that has the last point up to `time`.
fn run_at_point(args: &BackupArgs, time: SystemTime, global: &Global) -> Result<ExitCode, Failure> {
    let module = node::fetch_module_status(global, &args.module)?;
    let operation = format!("cannot back up {} as of that time", module.name);
    let LocatedPoint { node, point } = find_point(&module, time, &operation, global)?;
    if let Some(member) = module.state_on_node(&node)
        && member.state == State::Stop
    {
        let reason = format!("the point is on {node}, where the module is stopped");
        let hint = match member.node_maintenance {
            true => format!("run `understudy maintenance off --node {node}`"),
            false => format!("run `understudy start {} --node {node}`", module.name),
        };
        return Err(Failure::new(FailureKind::Refused, operation, reason, hint));
    }
    if !global.json {
        stream::write_log_line(&format!(
            "understudy: the command runs on {node}, and sees the point {}",
            format_local_time(point.time())
        ));
        stream::flush_log();
    }

    let args = &BackupArgs {
        point: Some(point.id),
        ..args.clone()
    };
    if node == module.node {
        run_locally(args, global, &node)
    } else {
        Client { args, global }.run_through_daemon(&node)
    }
}

fn run_locally(args: &BackupArgs, global: &Global, node: &str) -> Result<ExitCode, Failure> {
    let name = &args.module;
    let fail = |err| {
        Failure::from_io(
            format!("cannot record the backup of {name}"),
            &err,
            "check the state directory",
        )
    };
    let lock = BackupLock::acquire(&global.run, name)?;
    let record = args
        .record
        .then(|| AttemptRecord::begin(&global.state, name, node))
        .transpose()
        .map_err(fail)?;
    let command = match args.command.is_empty() {
        true => backup_command::read_from_environment(),
        false => args.command.iter().map(Into::into).collect(),
    };
    let options = BackupOptions {
        name: name.clone(),
        dirs: global.runtime_dirs(),
        command,
        max_bytes: args.max_size,
        point: args.point,
        timeout: args.timeout,
    };
    let result = run_backup(&options, &lock);

    let error = match result.as_ref().map(|outcome| outcome.exit_code) {
        Ok(0) => None,
        Ok(code) => Some(format!("the command exited with status {code}")),
        Err(failure) => Some(failure.reason.clone()),
    };
    let omitted = match &result {
        // A command that was given by hand may be meant to save only a part.
        Ok(outcome) if args.record || outcome.is_omission_suspect => &outcome.omitted[..],
        _ => &[],
    };
    let omitted = Vec::from_iter(omitted.iter().map(|path| path.display().to_string()));
    for path in &omitted {
        stream::write_log_line(&format!(
            "understudy: the command has left out {path}; name that path in it"
        ));
    }

    record
        .map_or(Ok(()), |record| record.finish(error, omitted))
        .map_err(fail)?;
    result.map(|outcome| outcome.exit_code.into())
}

struct Client<'a> {
    args: &'a BackupArgs,
    global: &'a Global,
}

impl Client<'_> {
    fn send<A: DeserializeOwned>(
        &self,
        node: Option<&str>,
        step: BackupStep,
    ) -> Result<A, Failure> {
        let request = BackupRequest {
            module: self.args.module.clone(),
            node: node.map(str::to_owned),
            step,
        };
        node::call_daemon(
            self.global,
            &Request::Backup(request),
            node::REQUEST_TIMEOUT,
        )
    }

    /// Lets the daemon of `node` run the command, and passes its output on.
    fn run_through_daemon(&self, node: &str) -> Result<ExitCode, Failure> {
        let to_text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            name.into_string().ok().zip(value.into_string().ok())
        };
        let mut job = BackupJob {
            max_bytes: self.args.max_size,
            timeout: self.args.timeout,
            point: self.args.point,
            ..BackupJob::default()
        };
        if !self.args.command.is_empty() {
            job.command.clone_from(&self.args.command);
            job.environment = std::env::vars_os().filter_map(to_text).collect();
            job.working_dir = std::env::current_dir().unwrap_or_else(|_| "/".into());
        }
        let is_cancelled = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            // Without a handler, the daemon cancels the backup after a timeout.
            let _ = signal_hook::flag::register_conditional_default(signal, is_cancelled.clone());
            let _ = signal_hook::flag::register(signal, is_cancelled.clone());
        }
        let id = Uuid::new_v4();
        self.send::<Value>(Some(node), BackupStep::Start { id, job })?;
        self.relay_output(node, id, &is_cancelled)
            .map_err(|failure| {
                let _ = self.send::<Value>(Some(node), BackupStep::Cancel { id });
                let operation = format!("the backup of {} is incomplete", self.args.module);
                Failure::new(
                    FailureKind::Failed,
                    operation,
                    failure.without_hint(),
                    "discard what the command has written, and run the backup again",
                )
            })
    }

    fn relay_output(
        &self,
        node: &str,
        id: Uuid,
        is_cancelled: &AtomicBool,
    ) -> Result<ExitCode, Failure> {
        let fail = |err| Failure::from_io("cannot write the output", &err, "");
        // Another thread writes, because the daemon must be polled even while the
        // reader is stalled.
        let (chunks, queued) = mpsc::channel::<OutputChunk>();
        let (results, written) = mpsc::channel();
        let write_all = move || {
            queued
                .iter()
                .try_for_each(|output| results.send(write_output(&output)))
        };
        std::thread::Builder::new().spawn(write_all).map_err(fail)?;
        let (mut is_writing, mut is_cancel_sent) = (false, false);
        let mut direct = OutputClient::new(&self.global.config, node)
            .inspect_err(|reason| tracing::debug!(reason, "cannot connect to the secondary"))
            .ok();
        for sequence in 0.. {
            if is_cancelled.load(SeqCst) && !std::mem::replace(&mut is_cancel_sent, true) {
                self.send::<Value>(Some(node), BackupStep::Cancel { id })?;
            }
            if is_writing && let Ok(result) = written.recv_timeout(KEEPALIVE_INTERVAL) {
                result.map_err(fail)?;
                is_writing = false;
            }
            let request = OutputRequest {
                id,
                sequence,
                wants_output: !is_writing,
            };
            let output = self.fetch_output(node, &mut direct, request)?;
            if let Some(code) = output.exit_code {
                return Ok(code.into());
            }
            if !is_writing {
                chunks
                    .send(output)
                    .map_err(|err| fail(io::Error::other(err)))?;
                is_writing = true;
            }
        }
        unreachable!("the sequence is endless")
    }

    /// Fetches output from `node`, directly while that works. Otherwise it goes through the local
    /// daemon, which also reaches a node of version 0.1.0, and follows a rotation of the key. The
    /// sequence number reveals a chunk that was lost in the change.
    fn fetch_output(
        &self,
        node: &str,
        direct: &mut Option<OutputClient>,
        request: OutputRequest,
    ) -> Result<OutputChunk, Failure> {
        if let Some(client) = direct {
            match client.fetch(request, DIRECT_POLL_TIMEOUT) {
                Ok(chunk) => return Ok(chunk),
                Err(reason) => tracing::debug!(reason, "cannot poll the secondary directly"),
            }
            *direct = None;
        }

        let output: BackupOutput = self.send(Some(node), BackupStep::Poll(request))?;
        let decode = |text: &str| {
            let failed = |err| Failure::from_io("invalid output", &io::Error::other(err), "");
            BASE64.decode(text).map_err(failed)
        };
        Ok(OutputChunk {
            stdout: decode(&output.stdout)?,
            stderr: decode(&output.stderr)?,
            exit_code: output.exit_code,
        })
    }
}

fn write_output(output: &OutputChunk) -> io::Result<()> {
    io::stderr().write_all(&output.stderr)?;
    io::stdout().write_all(&output.stdout)?;
    io::stdout().flush()
}
