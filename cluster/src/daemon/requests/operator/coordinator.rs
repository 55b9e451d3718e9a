//! Runs the operations that this node coordinates, in a worker process or in the calling thread.

use super::{build_refusal_failure, dispatch_request, locks};
use crate::daemon::node::Node;
use crate::module::process::{CommandSpec, Process};
use cluster_api::Request;
use cluster_api::codes::FailureCode;
use cluster_api::operation::{Intent, OperationKind, Scope};
use cluster_ops::journal::{Event, Journal, locate_directory};
use cluster_ops::wait::{Progress, Wait};
use cluster_ops::worker::locate_intent;
use cluster_ops::{Daemon, Operation};
use fsrepl::faults::HOLD_VARIABLE;
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The maximum number of workers that run at the same time.
const MAX_WORKERS: usize = 16;
/// The maximum number of workers that one operation gets.
const MAX_ATTEMPTS: usize = 3;
/// The number of journals that are kept after their operations have ended.
const KEPT_JOURNALS: usize = 16;

/// The connection of an operation to the daemon in which it runs.
pub struct LocalDaemon<'a>(pub &'a Arc<Node>);

impl Daemon for LocalDaemon<'_> {
    fn call(&self, request: Request) -> Result<Value, Failure> {
        dispatch_request(self.0, request)
    }
}

/// Runs `body` in this thread, as an operation on all modules. `title` is the failed operation in
/// the errors, and `timeout` limits each wait.
pub(super) fn run_in_thread<T>(
    node: &Arc<Node>,
    kind: OperationKind,
    title: &str,
    timeout: Duration,
    body: impl FnOnce(&Operation<'_>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let daemon = LocalDaemon(node);
    let operation = Operation::new(&daemon, Scope::for_cluster(kind), title, timeout);
    node.operations.threads.lock().insert(operation.id());
    let result = operation.run(|| body(&operation));
    node.operations.threads.lock().remove(&operation.id());
    result
}

/// Records `intent`, and starts its worker. Returns the ID of the operation.
pub fn begin(node: &Node, intent: &Intent) -> Result<Uuid, Failure> {
    let (id, run) = (Uuid::new_v4(), &node.config.paths.run);
    let title = format!("cannot begin {}", intent.task.scope());
    let mut workers = node.operations.workers.lock();
    if workers.len() >= MAX_WORKERS {
        let reason = format!(
            "{MAX_WORKERS} operations are already running on {}",
            node.name()
        );
        return Err(
            build_refusal_failure(title, reason, "wait until one has finished")
                .with_code(FailureCode::Busy),
        );
    }
    let start = || {
        // An intent may contain secrets.
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(locate_directory(run))?;
        remove_old_journals(node)?;
        fs::write(locate_intent(run, id), json!(intent).to_string())?;
        let output = Journal::locate(run, id)
            .claim()?
            .ok_or(io::ErrorKind::WouldBlock)?;
        spawn_worker(node, id, &output)
    };
    let worker = start().map_err(|err| {
        let _ = fs::remove_file(locate_intent(run, id));
        Failure::from_io(title, &err, "check the run directory")
    })?;
    workers.insert(id, Some(worker));
    node.changes.wake_reconciler();
    Ok(id)
}

/// Like [`begin`], but waits until the operation ends, for at most the intent's timeout.
pub(super) fn run_to_completion(node: &Node, intent: &Intent) -> Result<(), Failure> {
    let journal = Journal::locate(&node.config.paths.run, begin(node, intent)?);
    let title = format!("cannot complete {}", intent.task.scope());
    let mut events = journal
        .follow()
        .map_err(|err| Failure::from_io(&title, &err, ""))?;
    Wait::new(&title, intent.timeout).poll(|| match events.find_map(Event::into_result) {
        Some(result) => result.map(|_| Progress::Done),
        None => Ok(Progress::Working("it continues in the background".into())),
    })?;
    Ok(())
}

fn spawn_worker(node: &Node, id: Uuid, output: &File) -> io::Result<Process> {
    let mut command = node.config.build_command_line("operation-worker");
    command.push(id.to_string().into());

    let mut spec = CommandSpec::new(command);
    let hold = fsrepl_net::faults::read_test_variable(HOLD_VARIABLE);
    spec.environment
        .extend(hold.map(|prefix| (HOLD_VARIABLE.into(), prefix)));
    spec.spawn(output)
}

fn remove_old_journals(node: &Node) -> io::Result<()> {
    let run = &node.config.paths.run;
    let select = |entry: fs::DirEntry| {
        let path = entry.path();
        let id = path.file_stem()?.to_str()?.parse().ok()?;
        let has_ended = !locate_intent(run, id).exists();
        has_ended.then_some((entry.metadata().ok()?.modified().ok()?, path))
    };
    let mut journals = Vec::from_iter(
        fs::read_dir(locate_directory(run))?
            .flatten()
            .filter_map(select),
    );
    journals.sort();
    journals
        .iter()
        .rev()
        .skip(KEPT_JOURNALS)
        .try_for_each(|(_, path)| fs::remove_file(path))
}

/// Replaces the workers that have died, and forgets the operations that have ended. Returns true if
/// any operation remains.
pub fn supervise_workers(node: &Node) -> bool {
    let (run, mut ended) = (&node.config.paths.run, Vec::new());
    let mut workers = node.operations.workers.lock();
    for (&id, worker) in workers.iter_mut() {
        worker.take_if(|process| process.wait(Some(Instant::now())).is_some());
        let journal = Journal::locate(run, id);
        let Some(output) = worker
            .is_none()
            .then(|| journal.claim().transpose())
            .flatten()
        else {
            continue;
        };
        match output.and_then(|output| resume(node, id, &journal, &output)) {
            Ok(Some(process)) => *worker = Some(process),
            Ok(None) => ended.push(id),
            Err(err) => {
                tracing::warn!(%id, %err, "failed to resume an operation");
                ended.push(id);
            }
        }
    }
    for id in &ended {
        workers.remove(id);
        // The next daemon would only find again that the operation has ended.
        let _ = fs::remove_file(locate_intent(run, *id));
    }
    let has_workers = !workers.is_empty();
    drop(workers);
    ended.into_iter().for_each(|id| locks::release(node, id));
    has_workers
}

/// Handles the exit of a worker. Returns its successor, or `None` if the operation has ended.
fn resume(node: &Node, id: Uuid, journal: &Journal, output: &File) -> io::Result<Option<Process>> {
    let events: Vec<Event> = journal.follow()?.collect();
    let attempts = events
        .iter()
        .filter(|event| matches!(event, Event::Started { .. }))
        .count();
    if let Some(result) = events.into_iter().find_map(Event::into_result) {
        if let Err(failure) = result {
            tracing::warn!(%id, "an operation has failed: {failure}");
        }
        return Ok(None);
    }
    // Without the lock, another operation may have changed what the operator had confirmed.
    if attempts < MAX_ATTEMPTS && node.operations.any(|lock| lock.operation.id == id) {
        tracing::warn!(%id, "the process of an operation has died; starting another");
        match spawn_worker(node, id, output) {
            Ok(process) => return Ok(Some(process)),
            Err(err) => tracing::warn!(%id, %err, "failed to start the process of an operation"),
        }
    }
    let result = Err(Failure::new(
        FailureKind::Failed,
        "cannot complete the operation",
        "its process has died",
        "see `understudy status`, and run the command again",
    ));
    journal.append(&Event::Finished { result }).map(|()| None)
}
