//! A running operation: its locks, its progress and its cancellation.

use crate::journal::{Event, Journal};
use crate::wait::{Clock, Progress, SystemClock, Wait};
use cluster_api::codes::FailureCode;
use cluster_api::operation::Scope;
use cluster_api::step::{NodeReport, NodeStep, StepRequest};
use cluster_api::{EngineRequest, EngineResponse, Request};
use fsrepl::engine::control::{api as engine, call_engine, decode_response};
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The interval at which the locks are renewed while the operation does something else.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// The time in which an interrupted operation must reach a safe point.
const SAFE_POINT_TIMEOUT: Duration = Duration::from_secs(15);
/// The time for a flush, which may follow a copy of many gigabytes.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3600);

/// The connection to the local daemon, through which an operation reaches all nodes.
pub trait Daemon: Sync {
    /// Sends a request, and waits for a bounded time for its response.
    fn call(&self, request: Request) -> Result<Value, Failure>;

    /// Flushes all writes to `module` on both nodes. It fails unless this node is the primary. The
    /// request goes to the engine in the run directory `run`, because the daemon would not wait
    /// that long.
    fn flush(&self, run: &Path, module: &str) -> Result<(), Failure> {
        call_engine::<Value>(run, module, &engine::Request::Sync {}, FLUSH_TIMEOUT).map(drop)
    }

    fn clock(&self) -> &dyn Clock {
        &SystemClock
    }
}

impl dyn Daemon + '_ {
    /// Sends a request to the engine of `module` on `node`. `directory` selects one by name.
    pub fn call_engine<A: DeserializeOwned>(
        &self,
        module: &str,
        node: &str,
        directory: Option<&str>,
        request: engine::Request,
    ) -> Result<A, Failure> {
        let request = Request::Engine(EngineRequest {
            module: module.to_owned(),
            node: Some(node.to_owned()),
            directory: directory.map(str::to_owned),
            request,
        });
        let response: EngineResponse<A> = decode_response("the daemon", self.call(request)?)?;
        Ok(response.answer)
    }
}

/// The directories of the local daemon.
#[derive(Clone, Debug)]
pub struct Directories {
    pub config: PathBuf,
    pub state: PathBuf,
    pub run: PathBuf,
}

/// An operation that this node coordinates. Until it locks a node, it can only inspect, which is
/// how a command makes its plan.
pub struct Operation<'a> {
    pub(crate) daemon: &'a dyn Daemon,
    id: Uuid,
    scope: Mutex<Scope>,
    /// The failed operation in the errors, such as "cannot restore db".
    title: String,
    timeout: Duration,
    journal: Option<Journal>,
    /// The events of the workers that have died.
    earlier: Vec<Event>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The name of the local node, once it is known.
    coordinator: Option<String>,
    locked: BTreeSet<String>,
    step: String,
    percent: Option<u64>,
    interruption: Option<String>,
    ignores_interruption: bool,
}

impl<'a> Operation<'a> {
    /// Creates an operation without a journal. `title` is the failed operation in its errors, and
    /// `timeout` limits each wait for an application.
    pub fn new(
        daemon: &'a dyn Daemon,
        scope: Scope,
        title: &str,
        timeout: Duration,
    ) -> Operation<'a> {
        Operation {
            daemon,
            id: Uuid::new_v4(),
            scope: Mutex::new(scope),
            title: title.to_owned(),
            timeout,
            journal: None,
            earlier: Vec::new(),
            state: Mutex::default(),
        }
    }

    /// Makes this the operation `id`, which continues `journal`.
    pub(crate) fn with_journal(self, id: Uuid, journal: Journal) -> std::io::Result<Operation<'a>> {
        Ok(Operation {
            id,
            earlier: journal.follow()?.collect(),
            journal: Some(journal),
            ..self
        })
    }

    pub fn id(&self) -> Uuid {
        self.id
    }

    pub fn title(&self) -> &str {
        &self.title
    }

    /// Returns the terms of a wait for an application.
    pub fn default_wait(&self) -> Wait<'_> {
        Wait {
            clock: self.daemon.clock(),
            ..Wait::new(&self.title, self.timeout)
        }
    }

    pub fn fail(&self, kind: FailureKind, reason: impl Into<String>, hint: &str) -> Failure {
        Failure::new(kind, &self.title, reason, hint)
    }

    /// Runs `body` while the locks are being renewed, and releases them afterwards.
    pub fn run<T>(&self, body: impl FnOnce() -> Result<T, Failure>) -> Result<T, Failure> {
        let (alive, ended) = mpsc::channel::<()>();
        let renew = move || self.renew_locks(&ended);
        let result = std::thread::scope(|threads| {
            let _alive = alive;
            let thread = std::thread::Builder::new().name("renew-locks".into());
            thread
                .spawn_scoped(threads, renew)
                .map_err(|err| Failure::from_io(&self.title, &err, ""))?;
            body()
        });
        for node in self.list_locked_nodes() {
            if let (Err(failure), Ok(_)) = (self.send_step(&node, NodeStep::Unlock), &result) {
                self.warn(failure.without_hint());
            }
        }
        result
    }

    /// Renews the locks until `ended` is closed, or until the operation turns out to be stuck.
    fn renew_locks(&self, ended: &Receiver<()>) {
        let mut responsive_at = Instant::now();
        while ended.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            // The operation notices an unreachable node when it needs that node.
            let _ = self.inspect(&self.list_locked_nodes());
            if self.check_interruption().is_ok() {
                responsive_at = Instant::now();
            } else if responsive_at.elapsed() >= SAFE_POINT_TIMEOUT {
                // A source on a dead file server must not keep the service down. The daemon
                // replaces a worker, and otherwise the locks expire.
                if self.journal.is_some() {
                    std::process::exit(1);
                }
                return;
            }
        }
    }

    /// Fails if another operation would keep this one from locking the local node.
    pub fn check_admission(&self) -> Result<(), Failure> {
        let scope = self.scope.lock().clone();
        let result = self.request::<NodeReport>(None, NodeStep::Admit { scope });
        result
            .map(drop)
            .map_err(|failure| self.retitle_refusal(failure))
    }

    /// Locks `nodes`, or updates their locks. While `pins_lease` is true, they use no arbiter.
    pub fn lock(&self, nodes: &[String], pins_lease: bool) -> Result<(), Failure> {
        // Concurrent operations lock the nodes in the same order, so that one of them succeeds.
        let sorted = BTreeSet::from_iter(nodes);
        sorted
            .into_iter()
            .try_for_each(|node| self.lock_node(node, pins_lease).map(drop))
    }

    /// Exchanges the locks for those of `scope`, so that a long wait excludes fewer operations.
    pub fn narrow_scope(&self, scope: Scope) -> Result<(), Failure> {
        let nodes = self.list_locked_nodes();
        self.send_to_each(&nodes, &NodeStep::Unlock)?;
        *self.scope.lock() = scope;
        self.lock(&nodes, false)
    }

    /// Locks those of `nodes` that are reachable, and returns their reports.
    pub fn lock_reachable(&self, nodes: &[String]) -> Result<Vec<NodeReport>, Failure> {
        let is_absent = |result: &Result<NodeReport, Failure>| {
            result
                .as_ref()
                .is_err_and(|failure| failure.kind == FailureKind::Unreachable)
        };
        let results = BTreeSet::from_iter(nodes)
            .into_iter()
            .map(|node| self.lock_node(node, false));
        results.filter(|result| !is_absent(result)).collect()
    }

    fn lock_node(&self, node: &str, pins_lease: bool) -> Result<NodeReport, Failure> {
        let known = self.state.lock().coordinator.clone();
        let coordinator = match known {
            Some(name) => name,
            None => self.inspect_local_node()?.node,
        };
        let step = NodeStep::Lock {
            scope: self.scope.lock().clone(),
            coordinator,
            pins_lease,
        };
        let report = self
            .send_step(node, step)
            .map_err(|failure| self.retitle_refusal(failure))?;
        self.state.lock().locked.insert(node.to_owned());
        Ok(report)
    }

    fn retitle_refusal(&self, failure: Failure) -> Failure {
        match failure.has_code(FailureCode::Busy) {
            true => Failure {
                operation: self.title.clone(),
                ..failure
            },
            false => failure,
        }
    }

    pub fn list_locked_nodes(&self) -> Vec<String> {
        self.state.lock().locked.iter().cloned().collect()
    }

    /// Sends a request to the local daemon.
    pub fn call<A: DeserializeOwned>(&self, request: Request) -> Result<A, Failure> {
        decode_response("the daemon", self.daemon.call(request)?)
    }

    /// Sends a step to `node`, by default the local one.
    pub fn request<A: DeserializeOwned>(
        &self,
        node: Option<&str>,
        step: NodeStep,
    ) -> Result<A, Failure> {
        let progress = {
            let state = self.state.lock();
            state.percent.map_or_else(
                || state.step.clone(),
                |percent| format!("{}, {percent} %", state.step),
            )
        };
        let response = self.daemon.call(Request::Step(StepRequest {
            node: node.map(str::to_owned),
            id: self.id,
            step,
            progress,
            files: Vec::new(),
        }))?;
        decode_response(node.unwrap_or("the daemon"), response)
    }

    /// Sends a step to `node`, and learns from the response whether the operation must end.
    pub fn send_step(&self, node: &str, step: NodeStep) -> Result<NodeReport, Failure> {
        let report: NodeReport = self.request(Some(node), step)?;
        let own = report
            .operations
            .iter()
            .find(|operation| operation.id == self.id);
        if let Some(reason) = own.and_then(|own| own.interruption.clone()) {
            self.state.lock().interruption.get_or_insert(reason);
        }
        Ok(report)
    }

    pub fn send_to_each(
        &self,
        nodes: &[String],
        step: &NodeStep,
    ) -> Result<Vec<NodeReport>, Failure> {
        nodes
            .iter()
            .map(|node| self.send_step(node, step.clone()))
            .collect()
    }

    pub fn inspect_local_node(&self) -> Result<NodeReport, Failure> {
        let report: NodeReport = self.request(None, NodeStep::Inspect)?;
        self.state.lock().coordinator = Some(report.node.clone());
        Ok(report)
    }

    /// Returns the reports of `nodes`. Every node is queried even if one fails,
    /// which renews its lock.
    pub fn inspect(&self, nodes: &[String]) -> Result<Vec<NodeReport>, Failure> {
        let inspect = |node: &String| self.send_step(node, NodeStep::Inspect);
        Vec::from_iter(nodes.iter().map(inspect))
            .into_iter()
            .collect()
    }

    /// Like [`Wait::poll`], but fails when the operation is interrupted.
    pub fn wait(
        &self,
        wait: Wait<'_>,
        mut assess: impl FnMut() -> Result<Progress, Failure>,
    ) -> Result<Progress, Failure> {
        wait.poll(|| self.check_interruption().and_then(|()| assess()))
    }

    /// Marks a safe point: fails if an operator has cancelled or interrupted the operation.
    pub fn check_interruption(&self) -> Result<(), Failure> {
        let state = self.state.lock();
        match &state.interruption {
            Some(reason) if !state.ignores_interruption => Err(self
                .fail(FailureKind::Failed, reason, "")
                .with_code(FailureCode::Interrupted)),
            _ => Ok(()),
        }
    }

    /// Returns true if an operator has cancelled or interrupted the operation.
    pub fn is_interrupted(&self) -> bool {
        self.state.lock().interruption.is_some()
    }

    /// Lets the remaining steps complete regardless, as those of a rollback must.
    pub fn ignore_interruption(&self) {
        self.state.lock().ignores_interruption = true;
    }

    /// Ends the effect of [`Operation::ignore_interruption`].
    pub fn heed_interruption(&self) {
        self.state.lock().ignores_interruption = false;
    }

    /// Appends to the journal. An operation must not fail halfway because its progress
    /// cannot be shown.
    pub fn report(&self, event: &Event) {
        if let Some(journal) = &self.journal {
            let _ = journal.append(event);
        }
    }

    pub fn warn(&self, text: String) {
        self.report(&Event::Warning { text });
    }

    /// Reports that a step begins. Viewers of the status see `text`, so it must name no files.
    pub fn begin_step(&self, text: impl Into<String>, step: Value) {
        let (text, mut state) = (text.into(), self.state.lock());
        (state.step, state.percent) = (text.clone(), None);
        drop(state);
        self.report(&Event::Step { text, step });
    }

    /// Reports the progress of the current step, at most once for each percent.
    pub fn report_progress(&self, done: u64, total: u64) {
        let percent = done
            .saturating_mul(100)
            .checked_div(total)
            .map(|percent| percent.min(100));
        let previous = std::mem::replace(&mut self.state.lock().percent, percent);
        if previous != percent {
            self.report(&Event::Progress { done, total });
        }
    }

    /// Returns the events of the workers that have died.
    pub fn earlier_events(&self) -> &[Event] {
        &self.earlier
    }

    /// Returns true if an earlier worker has died.
    pub fn is_resumed(&self) -> bool {
        self.earlier
            .iter()
            .any(|event| matches!(event, Event::Started { .. }))
    }

    /// Records a fact for [`Operation::recall`]. Call this before the change that depends on it.
    pub fn remember(&self, name: &str, value: &impl Serialize) -> Result<(), Failure> {
        let note = Event::Note {
            name: name.to_owned(),
            value: json!(value),
        };
        let result = self
            .journal
            .iter()
            .try_for_each(|journal| journal.append(&note));
        result.map_err(|err| Failure::from_io(&self.title, &err, "check the run directory"))
    }

    /// Returns the last fact of this name that an earlier worker has recorded.
    pub fn recall<T: DeserializeOwned>(&self, wanted: &str) -> Option<T> {
        self.earlier.iter().rev().find_map(|event| match event {
            Event::Note { name, value } if name == wanted => T::deserialize(value).ok(),
            _ => None,
        })
    }
}
