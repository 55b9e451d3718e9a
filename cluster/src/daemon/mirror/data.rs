//! The state of this node's replicated directories, and the processes that still use them. The
//! state comes from the engines while they run, and is read from disk otherwise.

use super::super::node::Node;
use super::{FORCED_UNMOUNT_DELAY, HOLDER_KILL_DELAY, HOLDER_SCAN_INTERVAL, Mirror};
use crate::config::Module;
use crate::controller::{Session, Stored};
use crate::daemon::status_store::StatusStore;
use crate::engine::{self, EngineGroup};
use crate::module::process::{ProcessIdentity, signal_process};
use crate::replica::{Generation, Replica, merge_replicas};
use fsrepl::conflict_copy::snapshot::RollbackReport;
use fsrepl::node::api::{ConflictCopyInfo, EngineView};
use fsrepl::node::change::IdentityChange;
use fsrepl::node::holders::{Holder, find_processes_using_device};
use fsrepl::node::identity::{Identity, LeaseHolder};
use fsrepl::node::mount_guard::ReadOnlyCover;
use fsrepl::node::mounts::engine_device_on;
use fsrepl::node::offline::OfflineReplica;
use fsrepl::node::{conflict_commands, mount};
use fsrepl::report::{Failure, FailureKind};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;
use uuid::Uuid;

/// The local replica of one module.
#[derive(Debug)]
pub struct LocalReplica {
    /// Never empty. The replica set of the first directory identifies the module to the quorum.
    directories: Vec<Directory>,
    state: PathBuf,
    run: PathBuf,
    module: String,
    boot: String,
    durable: bool,
    /// The conflict copies in the directories, as last read while no engine was running.
    conflict_copies: Vec<ConflictCopyInfo>,
    /// The error from the last attempt to read the replica, if it failed.
    pub read_error: Option<String>,
}

/// One replicated directory.
#[derive(Debug)]
struct Directory {
    path: PathBuf,
    engine: String,
    /// The last known identity.
    identity: Option<Identity>,
}

impl LocalReplica {
    pub fn new(node: &Node, module: &Module) -> LocalReplica {
        let directory = |(path, engine): (&crate::config::ReplicateConfig, String)| Directory {
            path: path.directory.clone(),
            engine,
            identity: None,
        };
        LocalReplica {
            directories: module
                .replicate
                .iter()
                .zip(module.engine_names())
                .map(directory)
                .collect(),
            state: node.paths.state.clone(),
            run: node.paths.run.clone(),
            module: module.name.clone(),
            boot: node.boot.clone(),
            durable: module.ack == fsrepl::node::options::Ack::Disk,
            conflict_copies: Vec::new(),
            read_error: None,
        }
    }

    /// Returns the conflict copies in the directories. It is current only while no engine is
    /// running.
    pub fn conflict_copies(&self) -> &[ConflictCopyInfo] {
        &self.conflict_copies
    }

    /// Returns the merged state of all directories, on which decisions are based.
    pub fn merged_replica(&self) -> Replica {
        let all: Vec<Replica> = self
            .directories
            .iter()
            .map(|directory| self.replica_state_from_identity(directory.identity.as_ref()))
            .collect();
        merge_replicas(&all)
    }

    /// Returns the merged state together with the other stored values that the controller needs.
    pub fn build_persisted_controller_state(&self) -> Stored {
        Stored {
            replica: self.merged_replica(),
            exists: self.has_any_replica_directory(),
            session: self.generation_and_session_hash(),
        }
    }

    fn replica_state_from_identity(&self, identity: Option<&Identity>) -> Replica {
        identity.map_or_else(Replica::default, |identity| {
            Replica::from_identity(identity, &self.boot, self.durable)
        })
    }

    /// Returns the ID of the module's replica set. Returns `None` before the initial sync, or if
    /// one of several directories is unreadable.
    pub fn replica_set_id(&self) -> Option<Uuid> {
        let [first, others @ ..] = self.directories.as_slice() else {
            return None;
        };
        let is_readable = others.is_empty() || self.read_error.is_none();
        first
            .identity
            .as_ref()
            .filter(|_| is_readable)
            .map(|identity| identity.set)
    }

    /// Returns true if at least one directory is a replica.
    pub fn has_any_replica_directory(&self) -> bool {
        self.directories
            .iter()
            .any(|directory| directory.identity.is_some())
    }

    /// Returns true if the directory at `index` is not a copy of this module's data and may be
    /// replaced with the peer's.
    ///
    /// A directory without a replica identity qualifies only if none of the module's directories is
    /// a replica. Otherwise it was added to the module later, and must be empty unless the operator
    /// confirms.
    pub fn may_overwrite_directory(&self, index: usize) -> bool {
        match self
            .directories
            .get(index)
            .map(|directory| &directory.identity)
        {
            Some(Some(identity)) => identity.current.is_nil(),
            _ => !self.has_any_replica_directory(),
        }
    }

    /// Returns the generations that the directory at `index` has missed compared with the others.
    /// They must enter its history when all directories start a new generation.
    pub fn list_missed_generations(&self, index: usize) -> Vec<Generation> {
        let local = self.replica_state_from_identity(
            self.directories
                .get(index)
                .and_then(|directory| directory.identity.as_ref()),
        );
        if local.current.is_none() {
            return Vec::new();
        }
        self.merged_replica()
            .current_and_past_generations()
            .into_iter()
            .filter(|generation| !local.has_generation(*generation))
            .collect()
    }

    /// Updates the identities from the engines' status. Returns true if any has changed.
    pub fn update_from_engine_status(&mut self, view: &EngineView) -> bool {
        let mut changed = false;
        for (directory, identity) in self.directories.iter_mut().zip(&view.identities) {
            if identity.is_some() && directory.identity != *identity {
                directory.identity.clone_from(identity);
                changed = true;
            }
        }
        changed
    }

    /// Returns the current generation and one session number that combines those of all
    /// directories, or `None` unless every directory has a replica identity.
    pub fn generation_and_session_hash(&self) -> Option<Session> {
        let all: Option<Vec<&Identity>> = self
            .directories
            .iter()
            .map(|directory| directory.identity.as_ref())
            .collect();
        let all = all?;
        let first = all.first()?;
        Some((
            first.current,
            hash_session_numbers(all.iter().map(|identity| identity.session)),
        ))
    }

    /// Reads the replica from disk. No engine may be running.
    pub fn read_from_disk(&mut self) {
        let mut read_error = None;
        self.conflict_copies.clear();
        for directory in &mut self.directories {
            if let Ok(listing) = conflict_commands::list_copies_offline(&directory.path) {
                self.conflict_copies
                    .extend(conflict_commands::summarize_newest_copies(listing.kept));
            }
            match OfflineReplica::open(&directory.path, &self.state) {
                Ok(offline) => directory.identity = offline.identity().cloned(),
                Err(failure) => drop(read_error.get_or_insert(failure.to_string())),
            }
        }
        if let Some(reason) = read_error
            .as_ref()
            .filter(|_| self.read_error != read_error)
        {
            tracing::warn!(
                module = self.module,
                reason,
                "failed to read the replication metadata"
            );
        }
        self.read_error = read_error;
    }

    /// Restores the pre-resync snapshot. With `dry_run`, only checks that this is possible.
    pub fn restore_pre_resync_snapshot(
        &mut self,
        dry_run: bool,
    ) -> Result<Option<RollbackReport>, Failure> {
        let [directory] = self.directories.as_mut_slice() else {
            // One directory may have completed its resync and dropped its snapshot while another
            // has not.
            let (reason, hint) = (
                "such a snapshot is kept only for a module with a single replicated directory",
                "let the resync complete",
            );
            return Err(Failure::new(
                FailureKind::Refused,
                "cannot restore the pre-resync snapshot",
                reason,
                hint,
            ));
        };
        let mut offline = OfflineReplica::open(&directory.path, &self.state)?;
        let result = offline.restore_snapshot(dry_run);
        directory.identity = offline.identity().cloned();
        result
    }

    /// Makes the directories read-only while the module is not running, because changes would be
    /// missing on the peer. A directory that is not a replica yet is left writable.
    pub fn attach_read_only_guard(&self) {
        for directory in self
            .directories
            .iter()
            .filter(|directory| directory.identity.is_some())
        {
            if mount::has_write_guard(&directory.path) {
                continue;
            }
            if let Err(failure) = ReadOnlyCover::attach(&directory.path) {
                tracing::warn!(
                    module = self.module,
                    %failure,
                    "failed to make the replicated directory read-only; changes made to it now \
                     would not be replicated"
                );
            }
        }
    }

    /// Removes the read-only guard so that the operator can edit the directories. The next start
    /// detects the changes.
    pub fn remove_read_only_guard(&self) {
        for directory in &self.directories {
            if let Err(failure) = mount::remove_stale_mounts(&directory.path) {
                tracing::warn!(
                    module = self.module,
                    %failure,
                    "failed to make the replicated directory writable again"
                );
            }
        }
    }

    /// Records the holder of the failover lease. Fails unless the given session is the current one.
    pub fn record_lease_holder(
        &mut self,
        holder: LeaseHolder,
        (generation, session): Session,
        engine_running: bool,
        app_running: bool,
    ) -> Result<(), Failure> {
        if let [only] = self.directories.as_mut_slice() {
            let dirs = NodeDirs {
                run: &self.run,
                state: &self.state,
            };
            return only.record_identity_change(
                &dirs,
                &IdentityChange::MoveLease {
                    holder,
                    generation,
                    session,
                },
                engine_running,
                app_running,
            );
        }
        if self.generation_and_session_hash() != Some((generation, session)) {
            let reason = "the update is obsolete because the nodes have reconnected or changed \
                 roles since it was requested";
            return Err(Failure::new(
                FailureKind::Refused,
                "cannot update the replication metadata",
                reason,
                "",
            ));
        }
        self.record_identity_change_per_directory(engine_running, app_running, |identity| {
            identity.map(|identity| IdentityChange::MoveLease {
                holder,
                generation: identity.current,
                session: identity.session,
            })
        })
    }

    /// Records consent to the peer's generation `next`. Fails if a directory has started a
    /// generation that the daemon has not seen yet.
    pub fn record_consent_to_peer_generation(
        &mut self,
        next: Generation,
        engine_running: bool,
        app_running: bool,
    ) -> Result<(), Failure> {
        self.record_identity_change_per_directory(engine_running, app_running, |identity| {
            identity.map(|identity| IdentityChange::YieldTo {
                next,
                from: identity.current,
            })
        })
    }

    /// Durably records a change to the replica's identity, through the engines if they are running
    /// and directly on disk otherwise.
    ///
    /// It is never recorded directly while the application is running. That would remove the mount
    /// left by a dead engine, and the application would continue on the backing directory.
    pub fn record_identity_change(
        &mut self,
        change: &IdentityChange,
        engine_running: bool,
        app_running: bool,
    ) -> Result<(), Failure> {
        let several = self.directories.len() > 1;
        // Skip a directory that was added to the module and is not a replica yet.
        self.record_identity_change_per_directory(engine_running, app_running, |identity| {
            (identity.is_some() || !several).then(|| change.clone())
        })
    }

    /// Records an identity change in every directory, even if some fail. Returns the first failure.
    fn record_identity_change_per_directory(
        &mut self,
        engine_running: bool,
        app_running: bool,
        change: impl Fn(Option<&Identity>) -> Option<IdentityChange>,
    ) -> Result<(), Failure> {
        let dirs = NodeDirs {
            run: &self.run,
            state: &self.state,
        };
        let mut outcome = Ok(());
        for directory in &mut self.directories {
            if let Some(change) = change(directory.identity.as_ref()) {
                let recorded =
                    directory.record_identity_change(&dirs, &change, engine_running, app_running);
                outcome = outcome.and(recorded);
            }
        }
        outcome
    }
}

/// Combines the session numbers of all directories into one. A single number is returned unchanged.
fn hash_session_numbers(sessions: impl Iterator<Item = u64>) -> u64 {
    // This is an FNV hash. A collision between two lists of small counters is practically
    // impossible.
    sessions.fold(0, |sum, session| {
        sum.wrapping_mul(0x0000_0100_0000_01b3) ^ session
    })
}

struct NodeDirs<'a> {
    run: &'a Path,
    state: &'a Path,
}

impl Directory {
    fn record_identity_change(
        &mut self,
        dirs: &NodeDirs<'_>,
        change: &IdentityChange,
        engine_running: bool,
        app_running: bool,
    ) -> Result<(), Failure> {
        if engine_running {
            match engine::record_identity_change(dirs.run, &self.engine, change) {
                // Apply the change to the cached identity, which the engine's next status update
                // replaces.
                Ok(()) => {
                    if let Some(identity) = self
                        .identity
                        .as_mut()
                        .filter(|identity| change.applies_to(identity))
                    {
                        change.apply(identity);
                    }
                    return Ok(());
                }
                Err(failure) if failure.kind != FailureKind::Unreachable => return Err(failure),
                Err(_) => {}
            }
        }
        if app_running {
            let reason = "the application is still running on the directory of a replication \
                 engine that has exited";
            return Err(Failure::new(
                FailureKind::Refused,
                "cannot update the replication metadata",
                reason,
                "wait until the application has been stopped",
            ));
        }
        let mut offline = OfflineReplica::open(&self.path, dirs.state)?;
        self.identity = Some(offline.record_identity_change(change)?.clone());
        Ok(())
    }
}

// Stopping processes that still use the directories when the engine must unmount them, such as an
// administrator's shell, a backup or a container. By then the application has stopped and the peer
// is waiting.
//
// Each process is logged, receives the signals of a closing terminal, and is killed shortly
// afterwards. Users that no signal can remove are cut off: a process blocked on a disk, a nested
// mount, a loop device or an export. The engine then detaches the mount and aborts its FUSE
// connection, so that further writes fail instead of appearing to be acknowledged.

/// The state of the thread that releases the directories.
struct UnmountWorker {
    engine: EngineGroup,
    /// The mounted directories and their device numbers.
    mounted: Vec<(PathBuf, String)>,
    spared: Arc<Mutex<Vec<u32>>>,
    status_store: Arc<StatusStore>,
    module: String,
}

impl Mirror {
    /// Requests that a primary's engines exit, and starts a thread that stops any process that
    /// blocks the unmount. Returns immediately.
    pub(super) fn begin_unmounting_directories(&self, engine: &EngineGroup) {
        let directories = self
            .module
            .replicate
            .iter()
            .map(|replicate| replicate.directory.clone());
        let mounted = directories
            .filter_map(|directory| engine_device_on(&directory).map(|device| (directory, device)))
            .collect();
        engine.terminate();
        let worker = UnmountWorker {
            engine: engine.clone(),
            mounted,
            spared: self.engine_pids.clone(),
            status_store: self.status_store.clone(),
            module: self.module.name.clone(),
        };
        if let Err(err) = std::thread::Builder::new()
            .name("release".into())
            .spawn(move || worker.run())
        {
            tracing::error!(
                module = self.module.name,
                %err,
                "failed to start the thread that finds processes blocking the unmount"
            );
        }
    }
}

impl UnmountWorker {
    fn run(&self) {
        let started = Instant::now();
        let mut signalled: Vec<(ProcessIdentity, Instant)> = Vec::new();
        let mut interval = HOLDER_SCAN_INTERVAL.0;
        loop {
            std::thread::sleep(interval);
            interval = (interval * 2).min(HOLDER_SCAN_INTERVAL.1);
            if self.engine.has_exited() {
                return;
            }
            let users = self.find_blocking_processes();
            if started.elapsed() >= FORCED_UNMOUNT_DELAY {
                return self.force_unmount(&users);
            }
            for user in users {
                // The process may have exited in the meantime.
                let Some(process) = ProcessIdentity::from_pid(user.pid) else {
                    continue;
                };
                match signalled.iter().find(|(known, _)| *known == process) {
                    None => {
                        let text = format!(
                            "{user} is still using a replicated directory; terminating it, and \
                             killing it after {HOLDER_KILL_DELAY:?}"
                        );
                        self.status_store
                            .log_notice(&self.module, &text, "directory_in_use");
                        // An interactive shell ignores SIGTERM but not SIGHUP, and a stopped
                        // process handles neither until it receives SIGCONT.
                        [Signal::TERM, Signal::HUP, Signal::CONT]
                            .into_iter()
                            .for_each(|signal| signal_process(process, signal));
                        signalled.push((process, Instant::now()));
                    }
                    Some((_, since)) if since.elapsed() >= HOLDER_KILL_DELAY => {
                        signal_process(process, Signal::KILL)
                    }
                    Some(_) => {}
                }
            }
        }
    }

    fn find_blocking_processes(&self) -> Vec<Holder> {
        let spared = self.spared.lock().clone();
        let all = self
            .mounted
            .iter()
            .flat_map(|(directory, device)| find_processes_using_device(device, directory));
        all.filter(|user| may_be_killed(user.pid, &spared))
            .collect()
    }

    /// Forces the unmount. Does nothing if the directories are no longer in use, because the engine
    /// is then draining its last writes, which has no time limit.
    fn force_unmount(&self, users: &[Holder]) {
        let is_mounted = self
            .mounted
            .iter()
            .any(|(directory, device)| engine_device_on(directory).as_ref() == Some(device));
        if !is_mounted && users.is_empty() {
            return;
        }
        let description = if users.is_empty() {
            "a nested mount, a loop device or an export (there is no process to terminate)"
                .to_owned()
        } else {
            fsrepl::node::holders::describe_processes(users)
        };
        let text = format!(
            "a replicated directory is still in use by {description}; forcing the unmount, so \
             further I/O on it fails"
        );
        self.status_store
            .log_notice(&self.module, &text, "directory_cut_off");
        // A second SIGTERM makes an engine stop waiting for the users of its mount.
        self.engine.terminate();
    }
}

/// Returns true unless `pid` is init, this daemon or an engine.
fn may_be_killed(pid: u32, engines: &[u32]) -> bool {
    pid != 1 && pid != std::process::id() && !engines.contains(&pid)
}

#[cfg(test)]
mod tests {
    use super::hash_session_numbers;

    #[test]
    fn session_hash_depends_on_values_and_order() {
        assert_eq!(hash_session_numbers([7].into_iter()), 7);
        assert_ne!(
            hash_session_numbers([1, 2].into_iter()),
            hash_session_numbers([2, 1].into_iter())
        );
        assert_ne!(
            hash_session_numbers([1, 2].into_iter()),
            hash_session_numbers([1, 3].into_iter())
        );
    }
}
