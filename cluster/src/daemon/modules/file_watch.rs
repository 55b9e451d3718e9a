//! Reports the files that a mirror's application has written outside its directories, and records
//! those that its start reads. A node reports its files in any role, while they exist.

use super::parts::{build_script_environment, list_application_processes};
use crate::daemon::node::Node;
use crate::module::{audit::sanitize, limits, membership::Membership};
use crate::protect::inspect::{is_data_file, list_open_files};
use crate::protect::plan::paths::{Zone, find_directory_to_name, locate};
use crate::trace::{ledger::Ledger, spawn_nonfatal, start, writes::WriteTrace, writes::is_local};
use cluster_api::health::{Condition, ConditionCode, store::Monitor};
use cluster_api::hosts::is_below_any;
use cluster_config::{Module, lookup::may_exist, lookup::none_if_missing};
use cluster_core::failover::State;
use fsrepl::engine::mount::mountinfo::list_mounts;
use fsrepl::os::durable::replace_file;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io, sync::Arc, thread};

/// The entries of `/var/lib` in which the tools that start an application keep a node's state.
const NODE_STATE: &str = "alternatives cni containerd containers docker dpkg kubelet nfs \
                          rancher/k3s/agent systemd";

/// The directories in which the `kvm` template maintains libvirt's state. Its audit covers them.
const LIBVIRT_STATE: &[&str] = &["/etc/libvirt/qemu", "/var/lib/libvirt"];

/// The watches whose application may be running. The tracer serves them all.
static TRACED: Mutex<BTreeMap<String, std::sync::Weak<FileWatch>>> = Mutex::new(BTreeMap::new());
/// The reason why the tracer may have missed recent writes.
static GAP: Mutex<Option<String>> = Mutex::new(None);

pub(super) struct FileWatch {
    node: Arc<Node>,
    module: Arc<Module>,
    members: Membership,
    ignored: Vec<PathBuf>,
    /// The time for which a file must exist.
    age: Duration,
    ledger: Mutex<Ledger>,
    /// The time of the last start, whose trace replaces any earlier one.
    started_at: Mutex<Instant>,
    /// The reason why the trace of that start is incomplete.
    start_gap: Mutex<Option<String>>,
}

impl FileWatch {
    /// Watches the application, if there is one, until the result is dropped.
    pub fn start(node: &Arc<Node>, module: &Arc<Module>) -> io::Result<Option<Arc<FileWatch>>> {
        let setting = fsrepl_net::faults::read_test_variable("UNDERSTUDY_TEST_TRACE");
        let seconds = setting.map_or(Ok(limits::WRITTEN_FILE_SECONDS), |text| text.parse());
        let (Ok(seconds), Some(_)) = (seconds, &module.application) else {
            return Ok(None);
        };
        // All its files are replicated, and their paths mean nothing on the node.
        if module.is_system() {
            return Ok(None);
        }

        let (paths, lib) = (&node.config.paths, Path::new("/var/lib"));
        let mut ignored = [module.application_directories(), module.local_paths.clone()].concat();
        ignored.extend([&paths.state, &paths.run].map(PathBuf::clone));
        ignored.extend(NODE_STATE.split(' ').map(|name| lib.join(name)));
        if module.template == Some("kvm") {
            ignored.extend(LIBVIRT_STATE.iter().map(PathBuf::from));
        }
        let watch = Arc::new(FileWatch {
            node: node.clone(),
            module: module.clone(),
            members: Membership::new(&build_script_environment(&node.config, module), None),
            ignored,
            age: Duration::from_secs(seconds),
            ledger: Mutex::default(),
            started_at: Mutex::new(Instant::now()),
            start_gap: Mutex::default(),
        });
        let shared = watch.clone();
        spawn_nonfatal("file-watch", move || shared.run())?;
        Ok(Some(watch))
    }

    /// Begins to trace a start, which may proceed when this returns.
    pub fn trace_start(self: &Arc<Self>) {
        let (ready, is_ready) = crossbeam::channel::bounded::<()>(0);
        let (watch, began, mut ready) = (self.clone(), Instant::now(), Some(ready));
        let describe = |err: io::Error| Some(format!("cannot trace its start: {err}"));
        *self.start_gap.lock() = None;
        *self.started_at.lock() = began;
        self.trace_writes();
        let work = move || {
            let mut waited_at = began;
            let proceed = || {
                drop(ready.take());
                if watch.is_serving() == Some(false) {
                    waited_at = Instant::now();
                }
                *watch.started_at.lock() == began && waited_at.elapsed() < limits::START_TRACE_TIME
            };
            let record = start::locate(&watch.node.config.paths.run, &watch.module.name);
            let result = start::record_reads(&record, &watch.members, &watch.ignored, proceed);
            result.unwrap_or_else(|err| *watch.start_gap.lock() = describe(err));
        };
        if let Err(err) = spawn_nonfatal("start-trace", work) {
            *self.start_gap.lock() = describe(err);
        }
        // The start must not depend on the trace.
        let result = is_ready.recv_timeout(limits::START_TRACE_TIMEOUT);
        if result.is_err_and(|err| err.is_timeout()) {
            *self.start_gap.lock() = Some("the trace of its start began late".into());
        }
    }

    fn is_ignored(&self, path: &Path) -> bool {
        self.ignored.iter().any(|dir| path.starts_with(dir))
    }

    fn record(&self, path: &Path, delay: Duration) {
        if !self.is_ignored(path) && may_exist(path) && is_data_file(path) {
            let due = SystemTime::now() + delay;
            self.ledger.lock().insert(path, due, may_exist);
        }
    }

    /// Returns `None` if the module is stopped or secondary.
    fn is_serving(&self) -> Option<bool> {
        let store = &self.node.status_store;
        let status = store.local_module_status(&self.module.name)?;
        (status.state != State::Second && status.state != State::Stop).then_some(status.serves)
    }

    /// Registers with the tracer, which runs while [`TRACED`] is not empty.
    fn trace_writes(self: &Arc<Self>) {
        let mut traced = TRACED.lock();
        let spawn = || spawn_nonfatal("tracer", run_tracer);
        match traced.is_empty().then(spawn) {
            Some(Err(err)) => *GAP.lock() = Some(err.to_string()),
            _ => drop(traced.insert(self.module.name.clone(), Arc::downgrade(self))),
        }
    }

    fn run(self: Arc<Self>) {
        let (node, name) = (&self.node, &self.module.name);
        let path = locate_ledger(node, name);
        let load = || rmp_serde::from_slice(&fs::read(&path)?).map_err(io::Error::other);
        // An unreadable record has its own condition.
        if let Ok(Some(ledger)) = crate::state_file::read_with(&path, load) {
            *self.ledger.lock() = ledger;
        }
        let (mut saved, mut served) = (self.ledger.lock().clone(), 0_u64);
        for second in (0_u64..).take_while(|_| Arc::strong_count(&self) > 1) {
            let is_serving = self.is_serving() == Some(true);
            served = if is_serving { served + 1 } else { 0 };
            let samples = served % 60 == 1;
            let is_due = samples || second.is_multiple_of(10);
            if is_due && let Err(err) = self.review(samples, &path, &mut saved) {
                tracing::warn!(module = name, %err, "failed to record the written files");
            }
            if samples {
                self.trace_writes();
            }
            thread::sleep(Duration::from_secs(1));
        }
    }

    /// Publishes the conditions, and stores the ledger at `path` unless it equals `saved`.
    fn review(&self, samples: bool, path: &Path, saved: &mut Ledger) -> io::Result<()> {
        let (name, node, mounts) = (&self.module.name, self.node.name(), list_mounts()?);
        // A file that stays open causes no event.
        let all = samples.then(|| list_application_processes(&self.node, &self.module));
        let open = BTreeSet::from_iter(all.iter().flatten().flat_map(|it| list_open_files(it.pid)));
        for file in open.iter().filter(|file| is_local(&mounts, file)) {
            let is_certain = !self.module.units().is_empty() && locate(file).0 != Zone::Temporary;
            self.record(file, if is_certain { Duration::ZERO } else { self.age });
        }
        // Such a file is reported if it differs, and a template may edit it on both nodes.
        let compared = self.node.hosts.list_declared_files(name);
        let is_compared = |at: &Path| is_below_any(at, &compared);
        let keep = |at: &Path| {
            !self.is_ignored(at) && !is_compared(at) && is_local(&mounts, at) && may_exist(at)
        };
        let mut files = self.ledger.lock().review(SystemTime::now(), keep);
        files.dedup_by(|left, right| left.parent() == right.parent());
        let paths = BTreeSet::from_iter(files.iter().map(|file| find_directory_to_name(file)));
        let paths = paths.iter().take(limits::MAX_REPORTED_PATHS);
        let paths = Vec::from_iter(paths.map(|path| sanitize(&path.to_string_lossy())));
        let gap = self.start_gap.lock().clone().or(GAP.lock().clone());
        let gap = gap.filter(|_| self.is_serving().is_some());
        let mut found = Vec::from_iter(gap.map(|gap| {
            let text = format!("{node} may overlook files of {name} ({}).", sanitize(&gap));
            Condition::new(ConditionCode::TraceIncomplete, name, node, text)
        }));
        if !paths.is_empty() {
            let list = paths.join(", ");
            let text = format!("{name} has written files in {list}, which only {node} has.");
            let warning = Condition::new(ConditionCode::UnreplicatedData, name, node, text);
            found.push(warning.with_item("written-files").with_paths(paths));
        }
        let (node, ledger) = (&self.node, self.ledger.lock().clone());
        node.publish_conditions(Monitor::Files, name, found, Some(limits::AUDIT_LIFETIME));
        if ledger != *saved {
            replace_file(path, &rmp_serde::to_vec(&ledger).map_err(io::Error::other)?)?;
            *saved = ledger;
        }
        Ok(())
    }
}

fn locate_ledger(node: &Node, module: &str) -> PathBuf {
    node.config.paths.state.join(format!("{module}.written-1"))
}

/// Removes the records of `module`, so that a later module of that name does not inherit them.
pub(super) fn remove_records(node: &Node, module: &str) {
    let reads = start::locate(&node.config.paths.run, module);
    for path in [locate_ledger(node, module), reads] {
        if let Err(err) = none_if_missing(fs::remove_file(&path)) {
            tracing::warn!(module, %err, "failed to remove {}", path.display());
        }
    }
}

fn run_tracer() {
    // A writer must still exist when its event is read, however busy the machine is.
    if !fsrepl::os::sys::request_realtime_priority() {
        tracing::info!("the tracer has no real-time priority, and may miss short-lived writers");
    }
    let mut open = None;
    loop {
        // An error closes the trace, so the kernel produces no events during the pause.
        let trace = open.take().map_or_else(WriteTrace::open, Ok);
        match trace.and_then(trace_one_period) {
            Ok(trace) => GAP.lock().clone_from(&open.insert(trace).gap),
            Err(err) => {
                *GAP.lock() = Some(err.to_string());
                thread::sleep(limits::TRACE_PERIOD);
            }
        }
        let mut traced = TRACED.lock();
        traced.retain(|_, watch| watch.upgrade().is_some_and(|it| it.is_serving().is_some()));
        if traced.is_empty() {
            return;
        }
    }
}

/// Passes each written file to the watch of its writer. Fails above 1 % of a core.
fn trace_one_period(mut trace: WriteTrace) -> io::Result<WriteTrace> {
    let read_cpu_time = || rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    let find = |&pid: &u32| {
        let all = Vec::from_iter(TRACED.lock().values().filter_map(|watch| watch.upgrade()));
        all.into_iter().find(|watch| watch.members.contains(pid))
    };
    let (began, cpu_time, mut writers) = (Instant::now(), read_cpu_time(), BTreeMap::new());
    while began.elapsed() < limits::TRACE_PERIOD {
        let select = |pid| writers.entry(pid).or_insert_with_key(find).clone();
        for (watch, path) in trace.read(select)? {
            watch.record(&path, watch.age);
        }
        let used = Duration::try_from(read_cpu_time() - cpu_time).map_err(io::Error::other)?;
        if used >= limits::TRACE_PERIOD / 100 {
            return Err(io::Error::other("the trace pauses above 1 % of a core"));
        } else if used >= limits::TRACE_PERIOD / 200 {
            // Batches are cheaper, but lose the writers that exit meanwhile.
            thread::sleep(limits::TRACE_BATCH_DELAY);
        }
    }
    Ok(trace)
}
