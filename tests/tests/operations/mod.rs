//! Runs the product's operations against a model of the daemons in virtual time, with a fault, a
//! command or another operation at every step; see `docs/internals/testing.md`.

#![allow(clippy::unwrap_used)] // A panic is how a test fails.

mod cluster;
mod keys;

use cluster::{Change, Cluster, Defect, FILES, MODULE, NAMES, fail};
use cluster_api::Request;
use cluster_api::apply::{ApplyTask, Purpose, Source};
use cluster_api::backup::{BackupSelection, RestoreAction, RestoreTask};
use cluster_api::codes::FailureCode;
use cluster_api::keys::KeyKind;
use cluster_api::maintenance::NodeMaintenanceRequest;
use cluster_api::operation::{Intent, OperationKind, RepairTask, Scope, Task};
use cluster_api::step::NodeStep;
use cluster_config::topology::TopologyEdit;
use cluster_ops::journal::{Event, Journal, locate_directory};
use cluster_ops::wait::Clock;
use cluster_ops::{Daemon, Directories, Operation, key_rotation, maintenance, worker};
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::{Value, json};
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::thread::ThreadId;
use std::time::{Duration, Instant};
use tests::rng::{Rng, choose_and_print_seed};
use uuid::Uuid;

/// The `--timeout` of the operations.
const TIMEOUT: Duration = Duration::from_secs(12);
/// An outage that a lock survives, and one that it does not.
const OUTAGES: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(40)];
/// The virtual time within which every operation must end.
const LIMIT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Apply(Change),
    Restore,
    RestoreWithoutPreserving,
    Repair,
    RotateKey(KeyKind),
    /// Begins the maintenance of the node that runs the command.
    Maintenance,
}

const KINDS: [Kind; 11] = [
    Kind::Apply(Change::Live),
    Kind::Apply(Change::Arbiter),
    Kind::Apply(Change::Switchover),
    Kind::Apply(Change::Restart),
    Kind::Apply(Change::Storage),
    Kind::Restore,
    Kind::RestoreWithoutPreserving,
    Kind::Repair,
    Kind::RotateKey(KeyKind::Cluster),
    Kind::RotateKey(KeyKind::Witness),
    Kind::Maintenance,
];

/// An event that is injected immediately before a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disturbance {
    WorkerDies,
    /// The step is performed, but its response is lost.
    LostResponse,
    PowerOff(usize, Duration),
    Partition(Duration),
    Stop,
    Cancel,
    Operation(Kind, usize),
}

/// The payload with which a worker is unwound when its process dies.
struct Death;

/// The progress of the operation under test.
#[derive(Default)]
struct Script {
    /// The number of steps so far. Consecutive queries count as one.
    steps: usize,
    was_query: bool,
    /// The disturbance, and the number of the step that it precedes.
    pending: Option<(usize, Disturbance)>,
}

struct World {
    cluster: Mutex<Cluster>,
    script: Mutex<Script>,
    directories: Directories,
    backup: PathBuf,
    thread: ThreadId,
    deadline: Instant,
    _temporary: tempfile::TempDir,
}

/// The connection of an operation to the daemon of `node`.
struct Connection<'a> {
    world: &'a World,
    node: usize,
    is_under_test: bool,
}

impl Clock for Connection<'_> {
    fn now(&self) -> Instant {
        self.world.cluster().now
    }

    fn sleep(&self, duration: Duration) {
        // Longer steps than the product's keep the long waits cheap.
        self.world.cluster().advance(duration * 8);
        assert!(
            self.now() < self.world.deadline,
            "an operation does not end"
        );
    }
}

impl Connection<'_> {
    /// Counts a step and applies the disturbance that is due. Returns true if the response is lost.
    fn begin_step(&self, is_query: bool) -> bool {
        let mut script = self.world.script.lock().unwrap();
        if !self.is_under_test || std::mem::replace(&mut script.was_query, is_query) && is_query {
            return false;
        }
        let step = script.steps;
        script.steps += 1;
        let due = script.pending.take_if(|(at, _)| *at == step);
        drop(script);
        due.is_some_and(|(_, disturbance)| self.disturb(disturbance))
    }

    fn disturb(&self, disturbance: Disturbance) -> bool {
        let world = self.world;
        let is_locked = world
            .cluster()
            .nodes
            .iter()
            .any(|node| node.locks.iter().next().is_some());
        match disturbance {
            Disturbance::WorkerDies => resume_unwind(Box::new(Death)),
            Disturbance::LostResponse => return true,
            Disturbance::PowerOff(node, downtime) => {
                world.cluster().power_off(node, downtime);
                if node == self.node {
                    resume_unwind(Box::new(Death));
                }
            }
            Disturbance::Partition(duration) => {
                let mut cluster = world.cluster();
                cluster.partitioned_until = cluster.now + duration;
            }
            // A stop that precedes the operation is no part of it.
            Disturbance::Stop if !is_locked => {}
            Disturbance::Stop => {
                let mut cluster = world.cluster();
                cluster.stop_by_command(self.node);
                cluster.must_stay_stopped = true;
            }
            Disturbance::Cancel => {
                for node in &mut world.cluster().nodes {
                    let id = node.locks.iter().next().map(|lock| lock.operation.id);
                    id.and_then(|id| node.locks.get_mut(id))
                        .into_iter()
                        .for_each(|lock| lock.interrupt("it was cancelled"));
                }
            }
            Disturbance::Operation(kind, node) => {
                let result = world.perform(kind, node, false);
                world.cluster().check(
                    !is_locked || result.is_some_and(|result| result.is_err()),
                    "operations exclude each other",
                );
            }
        }
        false
    }
}

impl Daemon for Connection<'_> {
    fn call(&self, request: Request) -> Result<Value, Failure> {
        // The thread that renews the locks runs in real time. Every step renews them too.
        if std::thread::current().id() != self.world.thread {
            return fail(
                FailureKind::Unreachable,
                "only the operation's own thread is simulated",
            );
        }
        let is_query = match &request {
            Request::Step(request) => {
                matches!(
                    request.step,
                    NodeStep::Inspect | NodeStep::Preview { .. } | NodeStep::InspectKeys { .. }
                )
            }
            request => matches!(request, Request::Status { .. }),
        };
        let is_lost = self.begin_step(is_query);
        let (mut cluster, from) = (self.world.cluster(), self.node);
        let find = |name: &Option<String>| {
            name.as_ref()
                .and_then(|name| NAMES.iter().position(|known| known == name))
        };
        let to = match &request {
            Request::Step(request) => find(&request.node),
            Request::Engine(request) => find(&request.node),
            _ => None,
        };
        let to = to.unwrap_or(from);
        let response = match request {
            _ if !cluster.is_reachable(from, to) => {
                fail(FailureKind::Unreachable, "the node is unreachable")
            }
            Request::Step(request) => cluster.perform(from, to, &request),
            Request::Status { .. } => {
                // The thread that renews the locks would do this.
                let now = cluster.now;
                for index in (0..2)
                    .filter(|&index| cluster.is_reachable(from, index))
                    .collect::<Vec<_>>()
                {
                    let locks = &mut cluster.nodes[index].locks;
                    let id = locks
                        .iter()
                        .find(|lock| lock.operation.node == NAMES[from])
                        .map(|lock| lock.operation.id);
                    id.and_then(|id| locks.get_mut(id))
                        .into_iter()
                        .for_each(|lock| lock.renewed_at = now);
                }
                Ok(json!(cluster.status(from)))
            }
            Request::Stop(_) => {
                cluster.stop_by_command(from);
                Ok(json!({}))
            }
            // A comparison finds one difference. The free space is not reported.
            Request::Engine(_) if cluster.primary == Some(to) => Ok(json!({
                "schema": 1,
                "node": NAMES[to],
                "answer": { "phase": "done", "difference_count": 1 },
            })),
            _ => fail(FailureKind::Refused, "the node is not the primary"),
        };
        if is_lost {
            fail(FailureKind::Unreachable, "the response was lost")
        } else {
            response
        }
    }

    fn flush(&self, _: &Path, _: &str) -> Result<(), Failure> {
        if self.begin_step(false) || self.world.cluster().primary != Some(self.node) {
            return fail(FailureKind::Unreachable, "the engine is not running");
        }
        Ok(())
    }

    fn clock(&self) -> &dyn Clock {
        self
    }
}

impl World {
    fn new(change: Change, defect: Option<Defect>) -> World {
        // A restore flushes its whole file system.
        let temporary = tempfile::tempdir_in("/dev/shm").unwrap();
        let path = |name: &str| temporary.path().join(name);
        let (data, backup) = (path("data"), path("backup"));
        for (directory, content) in [
            (data.clone(), "old"),
            (backup.join(data.strip_prefix("/").unwrap()), "new"),
        ] {
            fs::create_dir_all(&directory).unwrap();
            FILES
                .iter()
                .for_each(|name| fs::write(directory.join(name), content).unwrap());
        }
        let directories = Directories {
            config: path("config"),
            state: path("state"),
            run: path("run"),
        };
        let module = directories.config.join("modules").join(MODULE);
        fs::create_dir_all(locate_directory(&directories.run))
            .and(fs::create_dir_all(&module))
            .unwrap();
        let nodes = "[[node]]\n\
                     name = 'a'\n\
                     addresses = ['10.0.0.1']\n\
                     [[node]]\n\
                     name = 'b'\n\
                     addresses = ['10.0.0.2']";
        fs::write(
            directories.config.join("cluster.toml"),
            format!("schema = 1\nname = 'test'\nkey_file = 'key'\n{nodes}"),
        )
        .unwrap();
        let text = format!(
            "schema = 1\nkind = 'mirror'\nnodes = ['a', 'b']\n[[replicate]]\ndirectory = {data:?}"
        );
        fs::write(module.join("module.toml"), text).unwrap();
        let cluster = Cluster::new(change, defect, data);
        World {
            deadline: cluster.now + 3 * LIMIT,
            cluster: Mutex::new(cluster),
            script: Mutex::default(),
            directories,
            backup,
            thread: std::thread::current().id(),
            _temporary: temporary,
        }
    }

    fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.lock().unwrap()
    }

    /// Plans like the command, and returns the task that the operator confirms.
    fn plan(&self, kind: Kind, node: usize) -> Result<Task, Failure> {
        let daemon = Connection {
            world: self,
            node,
            is_under_test: false,
        };
        Ok(match kind {
            Kind::Apply(_) => {
                let source = Source::Edited(TopologyEdit::RemoveNode {
                    node: String::new(),
                });
                let consent = Some(
                    cluster_ops::apply::plan(&daemon, source.clone(), Purpose::Change)?
                        .to_consent(),
                );
                Task::Apply(ApplyTask {
                    source,
                    purpose: Purpose::Change,
                    consent,
                })
            }
            Kind::Restore | Kind::RestoreWithoutPreserving => {
                let action = RestoreAction::From(BackupSelection {
                    source: self.backup.clone(),
                    paths: Vec::new(),
                    reformat: None,
                    no_preserve: kind == Kind::RestoreWithoutPreserving,
                });
                let confirmed =
                    cluster_ops::restore::plan(&daemon, &self.directories, MODULE, &action)?
                        .changes;
                Task::Restore(RestoreTask {
                    module: MODULE.into(),
                    action,
                    confirmed,
                })
            }
            Kind::Repair => {
                let primary = self.cluster().primary.unwrap_or_default();
                Task::Repair(RepairTask {
                    module: MODULE.into(),
                    directory: None,
                    damaged: NAMES[primary].into(),
                    source: NAMES[1 - primary].into(),
                    comparison: Default::default(),
                    repair: Default::default(),
                })
            }
            Kind::RotateKey(_) | Kind::Maintenance => panic!("{kind:?} has no worker"),
        })
    }

    /// Runs an operation on `node`. Returns its result, or `None` if its process has died for good.
    fn perform(
        &self,
        kind: Kind,
        node: usize,
        is_under_test: bool,
    ) -> Option<Result<Value, Failure>> {
        let daemon = Connection {
            world: self,
            node,
            is_under_test,
        };
        let task = match kind {
            Kind::RotateKey(key) => {
                return run_in_thread(&daemon, OperationKind::KeyRotation, |operation| {
                    key_rotation::rotate(operation, key, false).map(drop)
                });
            }
            Kind::Maintenance => {
                let request = NodeMaintenanceRequest {
                    on: Some(true),
                    ..NodeMaintenanceRequest::default()
                };
                return run_in_thread(&daemon, OperationKind::NodeMaintenance, |operation| {
                    maintenance::switch(operation, request, &[]).map(drop)
                });
            }
            _ => match self.plan(kind, node) {
                Ok(task) => task,
                Err(failure) => return Some(Err(failure)),
            },
        };
        let (id, run) = (Uuid::new_v4(), &self.directories.run);
        fs::write(
            worker::locate_intent(run, id),
            json!(Intent {
                task,
                timeout: TIMEOUT
            })
            .to_string(),
        )
        .unwrap();
        let journal = Journal::locate(run, id);
        drop(journal.claim().unwrap());
        // The daemon replaces a dead worker for as long as the lock lasts.
        while run_until_death(|| worker::run(&daemon, &self.directories, id).unwrap()).is_none() {
            self.cluster().nodes[node].locks.get_mut(id)?;
        }
        self.cluster().release(node, id);
        journal.follow().unwrap().find_map(Event::into_result)
    }

    /// Lets all outages end and all locks expire, and then ends any maintenance.
    fn settle(&self) {
        let mut cluster = self.cluster();
        (0..20).for_each(|_| cluster.advance(OUTAGES[1] / 10));
        (0..2).for_each(|node| cluster.end_maintenance(node));
        (0..2).for_each(|_| cluster.advance(OUTAGES[0]));
    }

    fn check_result(&self, kind: Kind, result: &Result<Value, Failure>) {
        let mut cluster = self.cluster();
        let has_files = cluster.nodes.each_ref().map(|node| node.has_new_files);
        match (kind, result) {
            (Kind::Apply(_), Ok(_)) => {
                let is_in_effect =
                    (0..2).all(|node| has_files[node] && cluster.is_change_in_effect(node));
                cluster.check(
                    is_in_effect,
                    "a successful change is in effect on both nodes",
                );
            }
            (Kind::Restore | Kind::RestoreWithoutPreserving, Ok(_)) => {
                let is_restored = fs::read(self.backup.with_file_name("data").join(FILES[0]))
                    .is_ok_and(|text| text == b"new");
                cluster.check(is_restored, "a successful restore has replaced the files");
            }
            (Kind::RotateKey(key), Ok(_)) => {
                let is_rotated = cluster.keys.is_rotated(key);
                cluster.check(is_rotated, "a successful rotation has retired the old keys");
            }
            (Kind::Maintenance, Ok(_)) => {
                let is_on = cluster.nodes.iter().any(|node| node.is_in_maintenance);
                cluster.check(is_on, "a successful command has begun the maintenance");
            }
            (_, Err(failure)) if failure.has_code(FailureCode::RolledBack) => {
                cluster.check(
                    has_files == [false; 2],
                    "a rollback has restored the files of both nodes",
                );
            }
            _ => {}
        }
    }
}

/// Runs an operation that ends with its daemon.
fn run_in_thread(
    daemon: &Connection<'_>,
    kind: OperationKind,
    body: impl FnOnce(&Operation<'_>) -> Result<(), Failure>,
) -> Option<Result<Value, Failure>> {
    let operation = Operation::new(daemon, Scope::for_cluster(kind), "", TIMEOUT);
    run_until_death(|| operation.run(|| body(&operation).map(|()| Value::Null)))
}

/// Returns `None` if the simulated process dies in `body`.
fn run_until_death<T>(body: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(body))
        .map_err(|panic| panic.is::<Death>() || resume_unwind(panic))
        .ok()
}

/// One run: the operation, its node, and the disturbance with the number of its step.
type Case = (Kind, usize, Option<(usize, Disturbance)>);

/// Returns the number of steps, or the violation.
fn run_case((kind, node, disturbance): Case, defect: Option<Defect>) -> Result<usize, String> {
    let other = disturbance.and_then(|(_, disturbance)| match disturbance {
        Disturbance::Operation(other, _) => Some(other),
        _ => None,
    });
    let change = [Some(kind), other]
        .into_iter()
        .find_map(|kind| match kind? {
            Kind::Apply(change) => Some(change),
            _ => None,
        });
    let world = World::new(change.unwrap_or(Change::Live), defect);
    world.script.lock().unwrap().pending = disturbance;
    let result = world.perform(kind, node, true);
    result
        .iter()
        .for_each(|result| world.check_result(kind, result));
    world.cluster().check(
        disturbance.is_some() || matches!(result, Some(Ok(_))),
        "an undisturbed operation succeeds",
    );
    world.settle();

    let mut cluster = world.cluster();
    let is_unlocked = cluster
        .nodes
        .iter()
        .all(|node| node.locks.iter().next().is_none());
    cluster.check(is_unlocked, "no lock remains");
    let is_held = cluster
        .primary
        .is_some_and(|primary| cluster.nodes[primary].restore.is_in_progress());
    let (is_stopped, is_serving) = (cluster.must_stay_stopped, cluster.is_serving);
    cluster.check(
        is_serving || is_stopped || is_held,
        "the service returns, unless a restore is unfinished",
    );
    drop(cluster);
    let repeated = (!is_stopped)
        .then(|| world.perform(kind, node, false))
        .flatten();
    if let Some(repeated) = &repeated {
        world.check_result(kind, repeated);
        world.settle();
        let mut cluster = world.cluster();
        let is_protected = repeated.is_ok() && cluster.is_serving && cluster.is_in_sync();
        cluster.check(is_protected, "repeating the command completes it");
    }
    let violation = world.cluster().violation.take();
    let steps = world.script.lock().unwrap().steps;
    violation.map_or(Ok(steps), |text| {
        Err(format!(
            "{text}\nresult: {result:?}\nrepeated: {repeated:?}"
        ))
    })
}

/// Runs each of `kinds` on each node, with each of `disturbances` at every step, unless
/// `is_selected` returns false for the case. Returns the violations.
fn list_violations(
    kinds: &[Kind],
    disturbances: &[Disturbance],
    defect: Option<Defect>,
    mut is_selected: impl FnMut() -> bool,
) -> Vec<String> {
    let (mut violations, mut count) = (Vec::new(), 0);
    let mut run = |case: Case| {
        count += 1;
        run_case(case, defect)
            .map_err(|text| violations.push(format!("{case:?}: {text}")))
            .unwrap_or(0)
    };
    for (&kind, node) in kinds.iter().flat_map(|kind| [(kind, 0), (kind, 1)]) {
        for step in 0..run((kind, node, None)) {
            for &disturbance in disturbances.iter().filter(|_| is_selected()) {
                run((kind, node, Some((step, disturbance))));
            }
        }
    }
    eprintln!("{count} runs");
    violations
}

fn assert_no_violation(disturbances: &[Disturbance]) {
    // The full tier runs every case, and the default tier one in nine.
    let mut rng = Rng::new(choose_and_print_seed("operations"));
    let share = testbed::scale_case_count_to_test_tier(30).pow(2);
    let violations = list_violations(&KINDS, disturbances, None, || rng.random_below(900) < share);
    assert!(
        violations.is_empty(),
        "{} violations:\n{}",
        violations.len(),
        violations.join("\n\n")
    );
}

#[test]
fn operations_survive_a_crash_at_every_step() {
    let power_cuts = OUTAGES
        .into_iter()
        .flat_map(|downtime| [0, 1].map(|node| Disturbance::PowerOff(node, downtime)));
    assert_no_violation(&Vec::from_iter(power_cuts.chain([Disturbance::WorkerDies])));
}

#[test]
fn operations_survive_a_partition_at_every_step() {
    assert_no_violation(
        &[
            &OUTAGES.map(Disturbance::Partition)[..],
            &[Disturbance::LostResponse],
        ]
        .concat(),
    );
}

#[test]
fn operations_yield_to_an_operator_at_every_step() {
    assert_no_violation(&[Disturbance::Stop, Disturbance::Cancel]);
}

#[test]
fn every_operation_may_begin_at_every_step_of_every_other() {
    let others = [
        Kind::Apply(Change::Restart),
        Kind::Restore,
        Kind::Repair,
        Kind::RotateKey(KeyKind::Cluster),
        Kind::Maintenance,
    ];
    assert_no_violation(&Vec::from_iter(
        others
            .into_iter()
            .flat_map(|kind| [0, 1].map(|node| Disturbance::Operation(kind, node))),
    ));
}

/// Regression test: a node whose response to the lock was lost counted as available.
#[test]
fn maintenance_is_refused_if_the_peer_may_be_entering_it() {
    for step in 0..run_case((Kind::Maintenance, 0, None), None).unwrap() {
        let world = World::new(Change::Live, None);
        assert!(matches!(
            world.perform(Kind::Maintenance, 1, false),
            Some(Ok(_))
        ));
        world.script.lock().unwrap().pending = Some((step, Disturbance::LostResponse));
        assert!(matches!(
            world.perform(Kind::Maintenance, 0, true),
            Some(Err(_))
        ));
        assert_eq!(world.cluster().violation, None);
    }
}

#[test]
fn checkers_of_operations_detect_defects() {
    for (defect, kind, disturbance, promise) in [
        (
            Defect::IgnoresStop,
            Kind::Apply(Change::Restart),
            Disturbance::Stop,
            "a stop is final",
        ),
        (
            Defect::IgnoresRestoreState,
            Kind::Restore,
            Disturbance::PowerOff(0, OUTAGES[0]),
            "complete files",
        ),
        (
            Defect::ForgetsHeldModules,
            Kind::Apply(Change::Restart),
            Disturbance::PowerOff(0, OUTAGES[1]),
            "repeating",
        ),
        (
            Defect::ReportsStorageAsUnused,
            Kind::Apply(Change::Storage),
            Disturbance::Cancel,
            "never dropped",
        ),
        (
            Defect::DropsKeyUpdates,
            Kind::RotateKey(KeyKind::Witness),
            Disturbance::Cancel,
            "every key in use is accepted",
        ),
        (
            Defect::TrustsAdvertisedState,
            Kind::Maintenance,
            Disturbance::Operation(Kind::Maintenance, 1),
            "at most one node",
        ),
    ] {
        let violations = list_violations(&[kind], &[disturbance], Some(defect), || true);
        assert!(
            violations.iter().any(|text| text.contains(promise)),
            "{defect:?} is not caught: {violations:?}"
        );
    }
}
