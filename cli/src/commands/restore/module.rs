//! Stops and starts a module around a restore.

use crate::args::{Global, RestoreArgs};
use crate::model::{ModuleOnNode, ModuleStatus};
use crate::{engine, node, output};
use cluster::api::backup::{RestoreRequest, RestoreState, build_restore_lock_path};
use cluster::api::{CommandResponse, EngineRequest, EngineResponse, ModuleCommand, Request};
use cluster_config::{Module, Problem};
use cluster_core::failover::{Accept, ReasonCode, State};
use fsrepl::apply::Exclude;
use fsrepl::engine::control::api::FreeSpace;
use fsrepl::engine::options::EngineResult;
use fsrepl::restore::{Incoming, Obstacle, Target, find_obstacle};
use fsrepl_types::report::{Failure, FailureKind};
use serde_json::Value;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for a flush, which may follow a copy of many gigabytes.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3600);
/// The time for which the result waits for the secondary to be in sync.
const SYNC_WAIT: Duration = Duration::from_secs(30);

pub const RAW_VOLUME: &str = "a volume without a mount point cannot be restored from files";

/// The module that is being restored.
pub struct ModuleControl<'a> {
    pub args: &'a RestoreArgs,
    pub global: &'a Global,
    pub module: Module,
    /// The directories of the application. There is at least one.
    pub roots: Vec<PathBuf>,
    /// The state before this command.
    pub initial_state: RestoreState,
    /// Excludes other restores on this node, which would stop the module during this one.
    _lock: File,
}

fn find_local(status: &ModuleStatus) -> Option<&ModuleOnNode> {
    status.state_on_node(&status.node)
}

fn find_reachable_peer(status: &ModuleStatus) -> Option<&ModuleOnNode> {
    status
        .other_node(&status.node)
        .filter(|peer| peer.reachable)
}

impl<'a> ModuleControl<'a> {
    pub fn open(args: &'a RestoreArgs, global: &'a Global) -> Result<ModuleControl<'a>, Failure> {
        let (name, operation) = (&args.module, format!("cannot restore {}", args.module));
        let status = node::fetch_module_status(global, name)?;
        let invalid =
            |reason: &str, hint| Failure::new(FailureKind::Usage, &operation, reason, hint);
        if !status.is_mirror() || status.dataless {
            return Err(invalid(
                "it has no replicated data",
                "specify a mirror module that has a directory or a volume",
            ));
        }
        let mut module = cluster_config::load_cluster(&global.config)
            .and_then(|cluster| cluster_config::load_module(&global.config, name, &cluster))
            .map_err(|problems| {
                invalid(&Problem::summarize(&problems), "correct the configuration")
            })?;
        module.resolve_volume_directories(&global.state);
        if !module
            .replicate
            .iter()
            .map(|table| &table.directory)
            .eq(&status.directories)
        {
            return Err(invalid(
                "its directories differ from those in module.toml",
                "run `understudy config apply` first",
            ));
        }
        let roots = module.application_directories();
        if roots.is_empty() {
            return Err(invalid(
                RAW_VOLUME,
                "write to its device during `understudy maintenance on`",
            ));
        }
        let lock = File::create(build_restore_lock_path(&global.run, name))
            .map_err(|err| Failure::from_io(&operation, &err, ""))?;
        lock.try_lock().map_err(|_| {
            Failure::new(
                FailureKind::Refused,
                &operation,
                "another restore is running",
                "wait until it has finished",
            )
        })?;
        if let Some(peer) = find_reachable_peer(&status) {
            let request = Request::RestoreProbe {
                module: name.clone(),
                node: Some(peer.node.clone()),
            };
            node::call_daemon::<Value>(global, &request, node::REQUEST_TIMEOUT)?;
        }
        Ok(ModuleControl {
            args,
            global,
            module,
            roots,
            initial_state: status.restore_state(),
            _lock: lock,
        })
    }

    /// Returns the exclude patterns of the directory `root`.
    pub fn find_exclusions(&self, root: &Path) -> Exclude {
        let table = self
            .module
            .replicate
            .iter()
            .find(|table| table.directory == root);
        Exclude::new(table.map_or(&[], |table| &table.exclude))
            .expect("the configuration should have valid patterns")
    }

    /// Refuses to replace `target` with `incoming` if that could lose files. The check is repeated on
    /// the primary, so files that this node cannot read yet are no reason to refuse.
    pub fn refuse_obstacles(&self, target: &Target, incoming: Incoming<'_>) -> EngineResult {
        let obstacle = if self.roots.contains(&target.root) {
            let exclude = self.find_exclusions(&target.root);
            // An unmounted volume looks empty.
            (self.is_readable_here(&target.root))
                .then(|| find_obstacle(&target.root, target, &exclude, incoming).ok()?)
                .flatten()
        } else {
            Some(Obstacle::RemovedRoot(target.root.clone()))
        };
        obstacle.map_or(Ok(()), |one| Err(self.refuse(&one.to_string(), one.hint())))
    }

    pub fn operation(&self) -> String {
        match self.args.discard {
            true => format!("cannot delete the preserved files of {}", self.module.name),
            false => format!("cannot restore {}", self.module.name),
        }
    }

    pub fn refuse(&self, reason: &str, hint: &str) -> Failure {
        Failure::new(FailureKind::Refused, self.operation(), reason, hint)
    }

    pub fn fetch_status(&self) -> Result<ModuleStatus, Failure> {
        node::fetch_module_status(self.global, &self.module.name)
    }

    /// Returns the steps before the files are changed, or the reason why this node cannot take them.
    pub fn describe_preparation(&self, status: &ModuleStatus) -> Result<Vec<String>, Failure> {
        let (name, local) = (&self.module.name, &status.node);
        if status.local.node_maintenance {
            return Err(self.refuse(
                "this node is in maintenance",
                "run the command on the other node",
            ));
        }
        let mut steps = vec![format!("stop the application of {name}")];
        if status.is_mirror_before_first_sync() {
            steps.push(format!(
                "start {name} for the first time, with {local} as the primary"
            ));
        } else if !find_local(status).is_some_and(ModuleOnNode::is_primary) {
            steps.push(format!("make {local} the primary"));
        }
        Ok(steps)
    }

    /// Sends a module command to `node`, or to all nodes.
    fn send(
        &self,
        request: fn(ModuleCommand) -> Request,
        node: Option<&str>,
        accept: Option<Accept>,
    ) -> EngineResult {
        let command = ModuleCommand {
            module: self.module.name.clone(),
            node: node.map(str::to_owned),
            accept,
            ..ModuleCommand::default()
        };
        node::call_daemon::<CommandResponse>(self.global, &request(command), node::REQUEST_TIMEOUT)
            .map(drop)
    }

    fn send_state(&self, node: &str, state: RestoreState, requires_restore: bool) -> EngineResult {
        let request = RestoreRequest {
            module: self.module.name.clone(),
            node: Some(node.to_owned()),
            state,
            requires_restore,
        };
        node::call_daemon::<Value>(
            self.global,
            &Request::Restore(request),
            node::REQUEST_TIMEOUT,
        )
        .map(drop)
    }

    /// Stores `state` on all reachable nodes. The other one adopts it before it can take over.
    pub fn set_state(&self, state: RestoreState) -> EngineResult {
        self.wait_for("the nodes to record the restore", |status| {
            let mut pending: Vec<_> = status
                .nodes
                .iter()
                .filter(|one| one.reachable && one.restore != state)
                .collect();
            pending.sort_by_key(|one| !one.is_primary());
            pending
                .iter()
                .try_for_each(|one| self.send_state(&one.node, state, false))?;
            Ok(pending.is_empty())
        })
    }

    /// Like [`ModuleControl::set_state`], but fails if an operator has cancelled the restore, so that
    /// the application may be running.
    pub fn advance_state(&self, state: RestoreState) -> EngineResult {
        self.send_state(&self.fetch_status()?.node, state, true)?;
        self.set_state(state)
    }

    /// Polls the status until `is_done` returns true.
    fn wait_for(
        &self,
        goal: &str,
        mut is_done: impl FnMut(&ModuleStatus) -> Result<bool, Failure>,
    ) -> EngineResult {
        let deadline = Instant::now() + self.args.timeout;
        loop {
            let status = self.fetch_status()?;
            if is_done(&status)? {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let reason = format!("timed out waiting for {goal}: {}", status.local.reason);
                return Err(Failure::new(
                    FailureKind::TimedOut,
                    self.operation(),
                    reason,
                    "see `understudy status`",
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Stops the application, and makes this node the primary. `before` is the current status.
    pub fn mount_without_application(&self, before: &ModuleStatus) -> EngineResult {
        let state = match self.initial_state {
            RestoreState::Replacing => RestoreState::Replacing,
            _ => RestoreState::Preparing,
        };
        self.report("stopping the application");
        self.set_state(state)?;
        // A node in maintenance has stopped the module already, and must start it again afterwards.
        let is_peer_in_maintenance =
            find_reachable_peer(before).is_some_and(|peer| peer.node_maintenance);
        let node = is_peer_in_maintenance.then_some(before.node.as_str());
        self.send(Request::Stop, node, None)?;
        self.wait_for("the module to stop", |status| {
            Ok(status
                .nodes
                .iter()
                .all(|one| !one.reachable || one.state == State::Stop))
        })?;
        // A secondary may have adopted an outdated state just before it stopped.
        self.set_state(state)?;
        if before.is_mirror_before_first_sync() {
            self.send(Request::Promote, Some(&before.node), Some(Accept::First))?;
        } else {
            self.send(Request::Start, Some(&before.node), None)?;
        }
        self.wait_for("this node to become primary", |status| {
            self.approach_primary_role(status)
        })?;
        self.start_peer(&self.fetch_status()?)?;
        self.report("restoring the files");
        Ok(())
    }

    /// Takes the next step towards the primary role, and returns true once the files are mounted.
    fn approach_primary_role(&self, status: &ModuleStatus) -> Result<bool, Failure> {
        let Some(local) = find_local(status) else {
            return Ok(false);
        };
        match find_reachable_peer(status) {
            _ if local.is_serving() => return Ok(true),
            // The peer has newer data, which must be preserved too.
            _ if local.reason_code == ReasonCode::PeerUnwilling => self.start_peer(status)?,
            Some(peer) if peer.is_serving() && local.state == State::Second && local.is_ready() => {
                self.send(Request::Stop, Some(&peer.node), None)?
            }
            _ if matches!(
                local.reason_code.known(),
                Some(
                    ReasonCode::Split
                        | ReasonCode::Unrelated
                        | ReasonCode::Unusable
                        | ReasonCode::Outdated
                        | ReasonCode::Inconsistent
                )
            ) =>
            {
                return Err(self.refuse(
                    &format!("this node cannot become primary: {}", local.reason),
                    "see `understudy status`",
                ));
            }
            _ => {}
        }
        Ok(false)
    }

    fn start_peer(&self, status: &ModuleStatus) -> EngineResult {
        match find_reachable_peer(status)
            .filter(|peer| peer.state == State::Stop && !peer.node_maintenance)
        {
            Some(peer) => self
                .send(Request::Start, Some(&peer.node), None)
                .or_else(|failure| match failure.kind {
                    // It has started meanwhile, or is lost. The result states if it is not in sync.
                    FailureKind::Refused | FailureKind::Unreachable => Ok(()),
                    _ => Err(failure),
                }),
            None => Ok(()),
        }
    }

    /// Returns the module to its state `before` if no file was replaced, and adds the outcome to the
    /// failure's hint.
    pub fn recover_from_failure(&self, before: &ModuleStatus, failure: Failure) -> Failure {
        let name = &self.module.name;
        let recover = || -> Result<bool, Failure> {
            let status = self.fetch_status()?;
            match status.restore_state() {
                _ if self.initial_state.is_in_progress() => return Ok(false),
                RestoreState::Preparing => {}
                // An operator has cancelled the restore, which is possible only before the replacement.
                state => return Ok(!state.is_in_progress()),
            }
            let was_stopped = |one: &&ModuleOnNode| one.state == State::Stop;
            if before
                .nodes
                .iter()
                .filter(|one| one.reachable)
                .all(|one| was_stopped(&one))
                || before.is_mirror_before_first_sync()
            {
                self.send(Request::Stop, None, None)?;
            } else {
                let stopped = status
                    .nodes
                    .iter()
                    .filter(|one| one.reachable && !one.node_maintenance)
                    .filter(was_stopped);
                stopped
                    .into_iter()
                    .try_for_each(|one| self.send(Request::Start, Some(&one.node), None))?;
            }
            self.set_state(self.initial_state).map(|()| true)
        };
        let outcome = match recover() {
            Ok(true) => "no file was replaced".to_owned(),
            _ => format!(
                "the application stays stopped until you run `understudy restore {name}` with --resume or --undo"
            ),
        };
        let hint = if failure.hint.is_empty() {
            outcome
        } else {
            format!("{}; {outcome}", failure.hint)
        };
        Failure { hint, ..failure }
    }

    /// Waits for the application, and then briefly for the secondary. Returns true if that is in sync.
    pub fn wait_until_serving(&self) -> Result<bool, Failure> {
        self.report("starting the application");
        let name = &self.module.name;
        let mut serving_since = None;
        let mut is_in_sync = false;
        let operation =
            format!("the files of {name} are replaced, but its application does not start");
        self.wait_for("the application", |status| {
            if let Some(failed) = status.nodes.iter().find(|one| one.is_awaiting_retry() || one.is_stopped_after_failure()) {
                return Err(Failure::new(FailureKind::Failed, "", &failed.reason, ""));
            }
            let Some(primary) = status.nodes.iter().find(|one| one.is_serving()) else {
                return Ok(false);
            };
            is_in_sync = primary.state == State::Prim;
            let is_expected = status.other_node(&primary.node).is_some_and(|peer| peer.reachable && !peer.node_maintenance);
            Ok(is_in_sync || !is_expected || serving_since.get_or_insert_with(Instant::now).elapsed() > SYNC_WAIT)
        })
        .map_err(|failure| Failure {
            operation,
            hint: format!("see `understudy log {name}`; to return to the previous files, run `understudy restore {name} --undo`"),
            ..failure
        })?;
        Ok(is_in_sync)
    }

    fn report(&self, step: &str) {
        if !self.global.json {
            output::print_line(step);
        }
    }

    /// Flushes all writes on both nodes. It fails unless this node is the primary.
    pub fn flush(&self) -> EngineResult {
        let request = engine::Request::Sync {};
        fsrepl::engine::control::call_engine::<Value>(
            &self.global.run,
            &self.module.name,
            &request,
            FLUSH_TIMEOUT,
        )
        .map(drop)
    }

    /// Returns false if `root` is the mount point of a volume that is not mounted here.
    fn is_readable_here(&self, root: &Path) -> bool {
        (self.module.replicate.iter()).any(|table| table.directory == root)
            || (self.fetch_status())
                .is_ok_and(|status| find_local(&status).is_some_and(ModuleOnNode::is_primary))
    }

    /// Returns the size and the free space in bytes of the file system of `root`, or `None` for a volume
    /// that is not mounted here.
    pub fn measure_local_disk(&self, root: &Path) -> Option<(u64, u64)> {
        let usage = rustix::fs::statvfs(root)
            .ok()
            .filter(|_| self.is_readable_here(root))?;
        Some((
            usage.f_blocks.saturating_mul(usage.f_frsize),
            usage.f_bavail.saturating_mul(usage.f_frsize),
        ))
    }

    /// Returns the other node and its free space for the replicated directory `root`, if its engine
    /// is running.
    pub fn measure_peer_free_space(&self, root: &Path) -> Option<(String, u64)> {
        let table = self
            .module
            .replicate
            .iter()
            .find(|table| table.directory == root)?;
        let request = Request::Engine(EngineRequest {
            module: self.module.name.clone(),
            node: Some(
                find_reachable_peer(&self.fetch_status().ok()?)?
                    .node
                    .clone(),
            ),
            directory: Some(table.name.clone()),
            request: engine::Request::FreeSpace {},
        });
        let response: EngineResponse<FreeSpace> =
            node::call_daemon(self.global, &request, node::REQUEST_TIMEOUT).ok()?;
        Some((response.node, response.answer.bytes))
    }
}
