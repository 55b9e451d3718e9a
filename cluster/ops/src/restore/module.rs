//! Stops and starts a module around a restore.

use crate::goal::{CommandKind, Goal};
use crate::operation::{Directories, Operation};
use crate::steps::Steps;
use crate::wait::Progress;
use cluster_api::backup::RestoreState;
use cluster_api::status::{ClusterStatus, ModuleOnNode, ModuleStatus};
use cluster_api::step::NodeStep;
use cluster_api::{CommandResponse, ModuleCommand, Request};
use cluster_config::{Module, Problem, ReplicateConfig};
use cluster_core::failover::{ReasonCode, State};
use cluster_core::hold::RestoreParticipant;
use fsrepl::apply::Exclude;
use fsrepl::engine::control::api::{self as engine, FreeSpace};
use fsrepl::engine::options::EngineResult;
use fsrepl_tools::restore::{Incoming, Journal, Obstacle, Target, find_obstacle};
use fsrepl_types::report::{Failure, FailureKind};
use fsrepl_types::volume::device_path;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::cell::Cell;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The name of the note which states that data may have been repaired or deleted.
pub const IRREVERSIBLE: &str = "irreversible";

/// Work on the device of a volume that is not mounted.
pub struct VolumeWork<'a> {
    /// The state of the module meanwhile.
    pub state: RestoreState,
    /// The last check, after the application has stopped and before anything is changed.
    pub check: &'a dyn Fn() -> EngineResult,
    pub run: &'a mut dyn FnMut() -> EngineResult,
}

/// The module that is being restored.
pub struct ModuleControl<'a> {
    pub operation: &'a Operation<'a>,
    pub run: &'a Path,
    pub module: Module,
    /// The directories of the application. There are none if the module has only raw volumes.
    pub roots: Vec<PathBuf>,
    /// The state before this operation.
    pub initial_state: RestoreState,
    /// True if the module was not started before this operation.
    was_stopped: bool,
    /// True once this operation may have deleted data.
    is_emptied: Cell<bool>,
}

/// The part of [`ModuleControl`] that a later worker cannot observe.
#[derive(Serialize, Deserialize)]
struct Baseline {
    state: RestoreState,
    was_stopped: bool,
}

impl Baseline {
    const NOTE: &str = "baseline";
}

fn fetch_status(operation: &Operation<'_>, name: &str) -> Result<ModuleStatus, Failure> {
    // A daemon that has just started shows its modules as stopped. This step waits for their state.
    operation.inspect_local_node()?;
    let module = Some(name.to_owned());
    let mut cluster: ClusterStatus = operation.call(Request::Status { module })?;
    let unknown = || {
        operation.fail(
            FailureKind::Usage,
            "there is no such module",
            "see `understudy status`",
        )
    };
    cluster.modules.pop().ok_or_else(unknown)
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
    pub fn open(
        operation: &'a Operation<'a>,
        directories: &'a Directories,
        name: &str,
    ) -> Result<ModuleControl<'a>, Failure> {
        let status = fetch_status(operation, name)?;
        let invalid = |reason: &str, hint| operation.fail(FailureKind::Usage, reason, hint);
        if !status.is_mirror() || status.dataless {
            return Err(invalid(
                "it has no replicated data",
                "specify a mirror module that has a directory or a volume",
            ));
        }
        let mut module = cluster_config::load_cluster(&directories.config)
            .and_then(|cluster| cluster_config::load_module(&directories.config, name, &cluster))
            .map_err(|problems| {
                invalid(&Problem::summarize(&problems), "correct the configuration")
            })?;
        module.resolve_volume_directories(&directories.state);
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
        let is_stopped = |node: &ModuleOnNode| !node.reachable || node.state == State::Stop;
        let baseline = operation
            .recall(Baseline::NOTE)
            .unwrap_or_else(|| Baseline {
                state: status.restore_state(),
                was_stopped: status.nodes.iter().all(is_stopped)
                    || status.is_mirror_before_first_sync(),
            });
        Ok(ModuleControl {
            operation,
            run: &directories.run,
            module,
            roots,
            initial_state: baseline.state,
            was_stopped: baseline.was_stopped,
            is_emptied: Cell::new(false),
        })
    }

    /// Locks the reachable nodes of the module `name`.
    pub fn lock_nodes(operation: &Operation<'_>, name: &str) -> EngineResult {
        let status = fetch_status(operation, name)?;
        let reachable = status.nodes.into_iter().filter(|node| node.reachable);
        operation
            .lock_reachable(&Vec::from_iter(reachable.map(|node| node.node)))
            .map(drop)
    }

    /// Returns true if an earlier worker may have changed the state of the module.
    pub fn has_begun(&self) -> bool {
        self.operation.recall::<Baseline>(Baseline::NOTE).is_some()
    }

    /// Returns the journal, unless no directory has a readable copy. Those in the volumes of
    /// another node are not readable, and the superseded data at their mount points is outdated.
    pub fn peek_journal(&self) -> Option<Journal> {
        let readable = self.roots.iter().filter(|root| self.is_readable_here(root));
        Journal::select_latest(readable.filter_map(|root| Journal::peek(root).ok()))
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

    /// Refuses to replace `target` with `incoming` if that could lose files. The check is repeated
    /// on the primary, so files that this node cannot read yet are no reason to refuse.
    pub fn refuse_obstacles(&self, target: &Target, incoming: Incoming<'_>) -> EngineResult {
        let obstacle = if self.roots.contains(&target.root) {
            let exclude = self.find_exclusions(&target.root);
            // An unmounted volume looks empty.
            self.is_readable_here(&target.root)
                .then(|| find_obstacle(&target.root, target, &exclude, incoming).ok()?)
                .flatten()
        } else {
            Some(Obstacle::RemovedRoot(target.root.clone()))
        };
        obstacle.map_or(Ok(()), |obstacle| {
            Err(self.refuse(&obstacle.to_string(), obstacle.hint()))
        })
    }

    pub fn refuse(&self, reason: &str, hint: &str) -> Failure {
        self.operation.fail(FailureKind::Refused, reason, hint)
    }

    pub fn fetch_status(&self) -> Result<ModuleStatus, Failure> {
        fetch_status(self.operation, &self.module.name)
    }

    /// Returns true if this node is the primary, and its directories are mounted.
    pub fn is_mounted_here(&self) -> bool {
        let is_serving =
            |status: ModuleStatus| find_local(&status).is_some_and(ModuleOnNode::is_serving);
        self.fetch_status().is_ok_and(is_serving) && self.are_volumes_mounted()
    }

    /// Returns the steps before the files are changed, or the reason why this node
    /// cannot take them.
    pub fn describe_preparation(&self, status: &ModuleStatus) -> Result<Vec<String>, Failure> {
        let (name, local) = (&self.module.name, &status.node);
        if status.local.node_maintenance {
            let reason = format!("{local} would become the primary, but is in maintenance");
            let hint = format!("run `understudy maintenance off --node {local}` first");
            return Err(self.refuse(&reason, &hint));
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

    /// Sends a step to `node`. The peer is locked again, because it may have rebooted.
    fn send_step(&self, status: &ModuleStatus, node: &str, step: NodeStep) -> EngineResult {
        if node != status.node {
            self.operation.lock(&[node.to_owned()], false)?;
        }
        self.operation.send_step(node, step).map(drop)
    }

    /// Polls the status until `assess` accepts it.
    fn wait_for(
        &self,
        mut assess: impl FnMut(&ModuleStatus) -> Result<Progress, Failure>,
    ) -> Result<Progress, Failure> {
        let assess = || match self.fetch_status().and_then(|status| assess(&status)) {
            // A daemon may be restarting, or the peer has just been lost.
            Err(failure) if failure.kind == FailureKind::Unreachable => {
                Ok(Progress::Settling(failure.without_hint()))
            }
            result => result,
        };
        self.operation.wait(self.operation.default_wait(), assess)
    }

    /// Stores `state` on the nodes that [`must_record`] it. The others adopt it from the primary.
    /// After a deletion, every unfinished state is `Emptied`, because there are no files
    /// to return to.
    pub fn set_state(&self, state: RestoreState) -> EngineResult {
        let state = match self.is_emptied.get() && state.is_in_progress() {
            true => RestoreState::Emptied,
            false => state,
        };
        self.wait_for(|status| {
            let mut pending = Vec::from_iter(
                status
                    .nodes
                    .iter()
                    .filter(|node| must_record(node, &status.node, state)),
            );
            pending.sort_by_key(|node| !node.is_primary());
            for node in &pending {
                let module = self.module.name.clone();
                self.send_step(
                    status,
                    &node.node,
                    NodeStep::RecordRestore { module, state },
                )?;
            }
            let describe = |node: &&ModuleOnNode| {
                Progress::Working(format!("{} has not recorded the restore", node.node))
            };
            Ok(pending.first().map_or(Progress::Done, describe))
        })
        .map(drop)
    }

    /// Passes the commit point: the application stays stopped until the files have been replaced,
    /// and the operation can no longer be cancelled.
    pub fn commit(&self) -> EngineResult {
        self.pass_commit_point()?;
        self.set_state(RestoreState::Replacing)
    }

    fn pass_commit_point(&self) -> EngineResult {
        self.wait_for(|status| {
            // Its engine would receive half of the renames, and its daemon would not know.
            let is_replicating =
                status.local.state == State::Prim && find_reachable_peer(status).is_none();
            Ok(match is_replicating {
                true => Progress::Working("the daemon of the secondary is unreachable".into()),
                false => Progress::Done,
            })
        })?;
        // The last renewal may have missed an interruption. An unreachable node has none to report.
        let _ = self.operation.inspect(&self.operation.list_locked_nodes());
        self.operation.check_interruption()?;
        self.operation.ignore_interruption();
        Ok(())
    }

    /// Like [`ModuleControl::commit`], before the current data is deleted. From then on, only a
    /// complete restore lets the application start.
    pub fn commit_to_deletion(&self) -> EngineResult {
        self.pass_commit_point()?;
        self.operation.remember(IRREVERSIBLE, &true)?;
        self.is_emptied.set(true);
        self.set_state(RestoreState::Emptied)
    }

    /// Stops the application, and makes this node the primary. `before` is the current status.
    /// `work` is done in between, and the stop is then the commit point.
    pub fn mount_without_application(
        &self,
        before: &ModuleStatus,
        work: Option<VolumeWork<'_>>,
    ) -> EngineResult {
        let operation = self.operation;
        let baseline = Baseline {
            state: self.initial_state,
            was_stopped: self.was_stopped,
        };
        operation.remember(Baseline::NOTE, &baseline)?;
        let mut state = match self.initial_state.may_be_incomplete() {
            true => self.initial_state,
            false => RestoreState::Preparing,
        };
        operation.begin_step("stopping the application", Value::Null);
        self.set_state(state)?;
        self.stop_everywhere()?;
        if let Some(work) = &work {
            (work.check)()?;
            operation.ignore_interruption();
            operation.remember(IRREVERSIBLE, &true)?;
            state = work.state;
        }
        // A secondary may have adopted an outdated state just before it stopped.
        self.set_state(state)?;
        self.start_as_primary(before)?;
        // This node may also have the state of an older operation, until it is the primary.
        let local = self.fetch_status()?.local.restore;
        if let Some(work) = work {
            if local != state {
                return Err(
                    self.refuse("this node is still catching up with an earlier restore", "")
                );
            }
            (work.run)().and_then(|()| self.flush())?;
        }
        self.is_emptied.set(state.is_emptied());
        if local.is_unmounted() {
            state = RestoreState::Replacing;
            self.set_state(state)?;
            operation.begin_step("mounting the volumes", Value::Null);
            // The engine decides at its start whether it mounts them.
            self.stop_everywhere()?;
            self.start_as_primary(&self.fetch_status()?)?;
        }
        if !self.are_volumes_mounted() {
            return Err(operation.fail(
                FailureKind::Failed,
                "a volume is not mounted on this node",
                "",
            ));
        }
        self.set_state(state)
    }

    /// Returns true if every mount point has the file system of its volume. Otherwise a restore
    /// would write below the mount point.
    fn are_volumes_mounted(&self) -> bool {
        self.module.replicate.iter().all(|table| {
            let Some(mount) = table
                .volume
                .as_ref()
                .and_then(|volume| volume.mount.as_ref())
            else {
                return true;
            };
            let device = device_path(&self.module.name, &table.name).metadata();
            device.is_ok_and(|device| {
                mount
                    .metadata()
                    .is_ok_and(|root| root.dev() == device.rdev())
            })
        })
    }

    fn stop_everywhere(&self) -> EngineResult {
        let steps = Steps {
            operation: self.operation,
            watched: self.operation.list_locked_nodes(),
        };
        steps.stop_module(&self.module.name, &steps.watched, true)
    }

    fn start_as_primary(&self, before: &ModuleStatus) -> EngineResult {
        let module = self.module.name.clone();
        // The damaged data may have caused so many failures that a node would decline the primary
        // role. If the reset fails, the wait below reports that.
        let command = ModuleCommand {
            module: module.clone(),
            ..ModuleCommand::default()
        };
        let _ = self
            .operation
            .call::<CommandResponse>(Request::Reset(command));
        let start = match before.is_mirror_before_first_sync() {
            true => NodeStep::StartFirst {
                module,
                replace: None,
            },
            false => NodeStep::Start { module },
        };
        self.send_step(before, &before.node, start)?;
        let has_volume = !self.module.volume_devices().is_empty();
        self.wait_for(|status| self.approach_primary_role(status))
            .map_err(|mut failure| {
                if has_volume && failure.kind == FailureKind::Refused {
                    failure.hint = "if the file system of a volume is damaged, \
                                    run `understudy volume check`, or restore with --reformat"
                        .into();
                }
                failure
            })?;
        self.start_peer(&self.fetch_status()?)?;
        // A secondary that is still catching up could not take over from an interrupted restore.
        let is_in_sync =
            |status: &ModuleStatus| assess_secondary(status, |_| status.local.state == State::Prim);
        self.wait_for(|status| Ok(is_in_sync(status))).map(drop)
    }

    /// Takes the next step towards the primary role. It is done when the files are mounted.
    fn approach_primary_role(&self, status: &ModuleStatus) -> Result<Progress, Failure> {
        let mut goal = Goal::for_step(CommandKind::Promote, &status.node);
        let progress = goal.evaluate_progress(status, &[], Duration::ZERO);
        let Some(local) = find_local(status).filter(|local| !local.is_serving()) else {
            return Ok(progress);
        };
        match find_reachable_peer(status) {
            // The peer has newer data, which must be preserved too.
            Some(peer)
                if local.reason_code == ReasonCode::PeerIneligible && !peer.node_maintenance =>
            {
                self.start_peer(status)?
            }
            Some(peer) if peer.is_serving() && local.state == State::Second && local.is_ready() => {
                let stop = NodeStep::Stop {
                    module: self.module.name.clone(),
                    is_everywhere: false,
                };
                self.send_step(status, &peer.node, stop)?
            }
            _ => return Ok(progress),
        }
        Ok(Progress::Working(local.reason.clone()))
    }

    fn start_peer(&self, status: &ModuleStatus) -> EngineResult {
        let stopped = find_reachable_peer(status)
            .filter(|peer| peer.state == State::Stop && !peer.node_maintenance);
        let Some(peer) = stopped else {
            return Ok(());
        };
        let module = self.module.name.clone();
        self.send_step(status, &peer.node, NodeStep::Start { module })
            .or_else(|failure| match failure.kind {
                // It has started meanwhile, or is lost. The result states if it is not in sync.
                FailureKind::Refused | FailureKind::Unreachable => Ok(()),
                _ => Err(failure),
            })
    }

    /// Returns the module to its earlier state if no file was replaced, and adds the outcome to the
    /// failure's hint. The end of the lock starts the nodes that this operation has stopped.
    pub fn recover_from_failure(&self, failure: Failure) -> Failure {
        let name = &self.module.name;
        self.operation.ignore_interruption();
        let recover = || -> Result<bool, Failure> {
            let status = self.fetch_status()?;
            match status.restore_state() {
                _ if self.initial_state.is_in_progress() => return Ok(false),
                RestoreState::Preparing => {}
                state => return Ok(!state.is_in_progress()),
            }
            if self.was_stopped {
                let command = ModuleCommand {
                    module: name.clone(),
                    ..ModuleCommand::default()
                };
                self.operation
                    .call::<CommandResponse>(Request::Stop(command))?;
            }
            // An incomplete copy that could not be deleted is reported like preserved files.
            let state = match self
                .peek_journal()
                .is_some_and(|journal| journal.pending.is_some())
            {
                true => RestoreState::Undoable,
                false => self.initial_state,
            };
            self.set_state(state).map(|()| true)
        };
        let outcome = match recover() {
            Ok(true) => "no file was replaced".to_owned(),
            _ if self
                .fetch_status()
                .is_ok_and(|status| status.restore_state().is_emptied()) =>
            {
                "the application stays stopped until you repeat the command, without --path"
                    .to_owned()
            }
            _ => format!(
                "the application stays stopped until you run `understudy restore {name}` with \
                 --resume or --undo"
            ),
        };
        let hint = if failure.hint.is_empty() {
            outcome
        } else {
            format!("{}; {outcome}", failure.hint)
        };
        Failure { hint, ..failure }
    }

    /// Waits for the application, and then briefly for the secondary.
    /// Returns true if that is in sync.
    pub fn wait_until_serving(&self) -> Result<bool, Failure> {
        let operation = self.operation;
        operation.begin_step("starting the application", Value::Null);
        let (mut is_in_sync, mut is_unmanaged) = (false, false);
        self.wait_for(|status| {
            if operation.is_interrupted() && status.local.state == State::Stop {
                return Ok(Progress::Done);
            }
            let has_failed =
                |node: &&ModuleOnNode| node.is_awaiting_retry() || node.is_stopped_after_failure();
            if let Some(failed) = status.nodes.iter().find(has_failed) {
                return Ok(Progress::Failed(failed.reason.clone()));
            }
            let Some(primary) = status.nodes.iter().find(|node| node.is_serving()) else {
                let mut goal = Goal::for_resumption(&status.node);
                return Ok(goal.evaluate_progress(status, &[], Duration::ZERO));
            };
            if primary.restore.is_in_progress() {
                return Ok(Progress::Blocked(format!(
                    "{} has taken over with an unfinished restore",
                    primary.node
                )));
            }
            (is_in_sync, is_unmanaged) = (primary.state == State::Prim, primary.maintenance);
            Ok(assess_secondary(status, |peer| {
                is_in_sync && !peer.restore.is_in_progress()
            }))
        })?;
        if is_unmanaged {
            let name = &self.module.name;
            operation.warn(format!(
                "the application starts only after `understudy maintenance off {name}`"
            ));
        }
        Ok(is_in_sync)
    }

    /// Flushes all writes on both nodes. It fails unless this node is the primary.
    pub fn flush(&self) -> EngineResult {
        self.operation.daemon.flush(self.run, &self.module.name)
    }

    /// Returns false if `root` is the mount point of a volume that is not mounted here.
    pub fn is_readable_here(&self, root: &Path) -> bool {
        self.module
            .replicate
            .iter()
            .any(|table| table.directory == root)
            || self.fetch_status().is_ok_and(|status| {
                find_local(&status)
                    .is_some_and(|local| local.is_primary() && !local.restore.is_unmounted())
            })
    }

    /// Returns the size and the free space in bytes of the file system of `root`, or `None` for a
    /// volume that is not mounted here.
    pub fn measure_local_disk(&self, root: &Path) -> Option<(u64, u64)> {
        let usage = rustix::fs::statvfs(root)
            .ok()
            .filter(|_| self.is_readable_here(root))?;
        Some((
            usage.f_blocks.saturating_mul(usage.f_frsize),
            usage.f_bavail.saturating_mul(usage.f_frsize),
        ))
    }

    /// Returns the space of the file system that holds `table` on `node`.
    pub fn query_free_space(
        &self,
        node: &str,
        table: &ReplicateConfig,
    ) -> Result<FreeSpace, Failure> {
        let request = engine::Request::FreeSpace {};
        let daemon = self.operation.daemon;
        daemon.call_engine(&self.module.name, node, Some(&table.name), request)
    }

    /// Returns the free space in bytes on each node on which a write to `root` allocates space that
    /// [`ModuleControl::measure_local_disk`] does not show. A node without an engine is omitted.
    pub fn measure_backing_space(&self, root: &Path) -> Vec<(String, u64)> {
        let is_backing = |table: &&ReplicateConfig| match &table.volume {
            Some(volume) => {
                volume.thin && volume.mount.as_ref().unwrap_or(&table.directory) == root
            }
            None => table.directory == root,
        };
        let (Some(table), Ok(status)) = (
            self.module.replicate.iter().find(is_backing),
            self.fetch_status(),
        ) else {
            return Vec::new();
        };
        let measure = |node: &ModuleOnNode| {
            let space = self.query_free_space(&node.node, table).ok()?;
            Some((node.node.clone(), space.bytes))
        };
        let is_hidden = |node: &&ModuleOnNode| {
            node.reachable && (node.node != status.node || table.volume.is_some())
        };
        status
            .nodes
            .iter()
            .filter(is_hidden)
            .filter_map(measure)
            .collect()
    }
}

/// Lets a wait continue briefly while the peer is expected to become `is_ready`.
fn assess_secondary(status: &ModuleStatus, is_ready: impl Fn(&ModuleOnNode) -> bool) -> Progress {
    match find_reachable_peer(status).filter(|peer| !peer.node_maintenance && !is_ready(peer)) {
        Some(peer) => Progress::Resyncing(peer.reason.clone()),
        None => Progress::Done,
    }
}

/// Returns true if `node` must be told that the restore on the node `local` has reached `state`.
fn must_record(node: &ModuleOnNode, local: &str, state: RestoreState) -> bool {
    let participant = RestoreParticipant {
        state: node.restore,
        is_restoring: node.node == local && node.is_primary(),
        is_stopped: node.state == State::Stop && node.reason_code != ReasonCode::NotReported,
    };
    node.reachable && participant.must_record(state)
}
