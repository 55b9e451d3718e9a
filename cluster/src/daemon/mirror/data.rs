//! The state of this node's replicated directories, and the processes that still use them. The
//! state comes from the engine while it runs, and is read from disk otherwise.

use super::super::node::LocalConfig;
use super::{
    AVAILABILITY_POLL_INTERVAL, FORCED_UNMOUNT_DELAY, HOLDER_KILL_DELAY, HOLDER_SCAN_INTERVAL,
    Mirror,
};
use crate::daemon::status_store::StatusStore;
use crate::engine::{self, Engine};
use crate::module::process::{ProcessIdentity, signal_process};
use cluster_config::Module;
use cluster_core::controller::{Session, Stored};
use cluster_core::failover::ReasonCode;
use cluster_core::replica::{Generation, Replica};
use fsrepl::conflict_copy::snapshot::RollbackReport;
use fsrepl::engine::control::api::{ConflictCopies, ConflictCopyInfo, EngineView, MergeResponses};
use fsrepl::engine::control::conflict_commands;
use fsrepl::engine::mount;
use fsrepl::engine::mount::guard::ReadOnlyCover;
use fsrepl::engine::mount::holders::{Holder, find_processes_using_device};
use fsrepl::engine::mount::mountinfo::fuse_device_mounted_on;
use fsrepl::engine::offline::OfflineReplica;
use fsrepl::engine::options::DirectoryOptions;
use fsrepl::identity::META_DIR;
use fsrepl_types::identity::IdentityChange;
use fsrepl_types::identity::{Identity, LeaseHolder};
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;
use uuid::Uuid;

/// The local replica of one module.
#[derive(Debug)]
pub struct LocalReplica {
    directories: Vec<DirectoryOptions>,
    /// The replica's last known metadata (generation and sync state).
    identity: Option<Identity>,
    state: PathBuf,
    run: PathBuf,
    module: String,
    boot: String,
    durable: bool,
    /// The conflict copies in the directories, as last read while no engine was running.
    conflict_copies: Vec<ConflictCopyInfo>,
    /// The reason why the replica could not be read or written at the last attempt. No engine is
    /// started while it is set.
    pub unavailable: Option<String>,
    /// The earliest time for the next check whether the directories are available again.
    next_poll: Instant,
    /// The errors of the previous such check.
    last_poll_errors: Vec<String>,
    /// True if the directories hold a replica, but none of them could be read.
    is_unreadable: bool,
}

impl LocalReplica {
    pub fn new(config: &LocalConfig, module: &Module) -> LocalReplica {
        LocalReplica {
            directories: module.directory_options(),
            identity: None,
            state: config.paths.state.clone(),
            run: config.paths.run.clone(),
            module: module.name.clone(),
            boot: config.boot.clone(),
            durable: module.ack == fsrepl::engine::options::Ack::Disk,
            conflict_copies: Vec::new(),
            unavailable: None,
            next_poll: Instant::now(),
            last_poll_errors: Vec::new(),
            is_unreadable: false,
        }
    }

    /// Returns the conflict copies in the directories. It is current only while no engine is
    /// running.
    pub fn conflict_copies(&self) -> &[ConflictCopyInfo] {
        &self.conflict_copies
    }

    /// Returns the state of the replica, on which decisions are based.
    pub fn replica_state(&self) -> Replica {
        match &self.identity {
            Some(identity) => Replica::from_identity(identity, &self.boot, self.durable),
            None => Replica {
                is_unreadable: self.is_unreadable,
                ..Replica::default()
            },
        }
    }

    /// Returns the replica's state together with the other stored values that the controller needs.
    pub fn build_controller_input_from_disk_metadata(&self) -> Stored {
        Stored {
            replica: self.replica_state(),
            exists: self.is_replica(),
            session: self
                .identity
                .as_ref()
                .map(|identity| (identity.current, identity.session)),
            unavailable: self.unavailable.clone(),
        }
    }

    /// Returns the ID of the module's replica set, or `None` before the first start.
    pub fn replica_set_id(&self) -> Option<Uuid> {
        self.identity.as_ref().map(|identity| identity.set)
    }

    /// Returns true if at least one directory has been replicated.
    pub fn is_replica(&self) -> bool {
        self.identity.is_some()
    }

    /// Returns true if the directories have never held a complete copy of this module's data, so
    /// that they may be replaced with the peer's.
    pub fn is_awaiting_first_full_copy(&self) -> bool {
        self.identity
            .as_ref()
            .is_none_or(|identity| identity.current.is_nil())
    }

    /// Updates the cached replica metadata from the engine's status. Returns true if it has
    /// changed.
    pub fn update_from_engine_status(&mut self, view: &EngineView) -> bool {
        let has_changed = view.identity.is_some() && self.identity != view.identity;
        if has_changed {
            self.identity.clone_from(&view.identity);
        }
        has_changed
    }

    /// Reads the replica's metadata from disk. No engine may be running. If no directory can be
    /// read, the last known metadata is kept.
    pub fn read_from_disk(&mut self) {
        let listings = self.directories.iter().map(|directory| {
            let listing = conflict_commands::list_copies_offline(&directory.path);
            (directory.name.clone(), listing.unwrap_or_default())
        });
        let copies = ConflictCopies::merge_if_several(listings.collect()).kept;
        self.conflict_copies = conflict_commands::summarize_newest_copies(copies);
        let failure = match OfflineReplica::open(&self.directories, &self.state) {
            Ok(offline) => {
                self.identity = offline.identity().cloned();
                offline.unavailable_reason().cloned()
            }
            Err(failure) => Some(failure),
        };
        self.is_unreadable = self.identity.is_none()
            && failure.is_some()
            && OfflineReplica::may_exist(&self.directories, &self.state);
        self.set_unavailable(failure.as_ref());
    }

    fn set_unavailable(&mut self, failure: Option<&Failure>) {
        let reason = failure.map(Failure::to_string);
        if reason.is_some() && reason != self.unavailable {
            tracing::warn!(
                module = self.module,
                reason,
                "a replicated directory is unavailable"
            );
        }
        self.unavailable = reason;
        self.next_poll = Instant::now() + AVAILABILITY_POLL_INTERVAL;
    }

    /// Returns true if the replica was unavailable, and now seems to be available or to be
    /// unavailable for another reason. The disks are checked at most once per
    /// [`AVAILABILITY_POLL_INTERVAL`].
    pub fn has_availability_changed(&mut self) -> bool {
        if self.unavailable.is_none() || Instant::now() < self.next_poll {
            return false;
        }
        self.next_poll = Instant::now() + AVAILABILITY_POLL_INTERVAL;
        let failures = OfflineReplica::probe(&self.directories, &self.state);
        let errors = failures.iter().map(Failure::to_string).collect();
        let previous = std::mem::replace(&mut self.last_poll_errors, errors);
        failures.is_empty() || self.last_poll_errors != previous
    }

    /// Restores the pre-resync snapshot. With `dry_run`, only checks that this is possible.
    pub fn restore_pre_resync_snapshot(
        &mut self,
        dry_run: bool,
    ) -> Result<Option<RollbackReport>, Failure> {
        let mut offline = OfflineReplica::open(&self.directories, &self.state)?;
        let result = offline.restore_snapshot(dry_run);
        self.identity = offline.identity().cloned();
        result
    }

    /// Makes the directories read-only while the module is not running, because changes would be
    /// missing on the peer. A directory that is not a replica yet is left writable, and so is
    /// the mount point of a missing disk.
    pub fn make_directories_read_only(&self) {
        for directory in self
            .directories
            .iter()
            .filter(|directory| directory.path.join(META_DIR).join("identity").exists())
        {
            if mount::has_protective_read_only_mount(&directory.path) {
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

    /// Removes the protective read-only mount so that the operator can edit the directories. The
    /// next start detects the changes.
    pub fn make_directories_writable(&self) {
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

    /// Records the holder of the failover lease. Fails unless the given replication session is the
    /// current one.
    pub fn record_lease_holder(
        &mut self,
        holder: LeaseHolder,
        (generation, session): Session,
        engine_running: bool,
        app_running: bool,
    ) -> Result<(), Failure> {
        let change = IdentityChange::MoveLease {
            holder,
            generation,
            session,
        };
        self.record_identity_change(&change, engine_running, app_running)
    }

    /// Records that this node allows the peer to continue alone with data generation `next`. Fails
    /// if the local engine has started a generation that the daemon has not seen yet.
    pub fn record_consent_to_peer_generation(
        &mut self,
        next: Generation,
        engine_running: bool,
        app_running: bool,
    ) -> Result<(), Failure> {
        let from = match (&self.identity, &self.unavailable) {
            (Some(identity), _) => identity.current,
            // Do not consent: the unavailable disk may hold the newest data, and the consent cannot
            // be recorded on it.
            (None, Some(reason)) if self.is_unreadable => {
                let operation = "cannot update the replica metadata";
                return Err(Failure::new(FailureKind::Failed, operation, reason, ""));
            }
            // A directory that has never been a replica has no data that could become outdated.
            (None, _) => return Ok(()),
        };
        self.record_identity_change(
            &IdentityChange::YieldTo { next, from },
            engine_running,
            app_running,
        )
    }

    /// Durably records a change to the replica's metadata (generation and sync state), through the
    /// engine if it is running and directly on disk otherwise.
    ///
    /// The metadata is never written directly while the application is running. Doing so would
    /// remove the mounts left by a dead engine, and the application would continue on the backing
    /// directories.
    pub fn record_identity_change(
        &mut self,
        change: &IdentityChange,
        engine_running: bool,
        app_running: bool,
    ) -> Result<(), Failure> {
        if engine_running {
            match engine::record_identity_change(&self.run, &self.module, change) {
                // Also apply the change to the cached metadata, so that it is current until the
                // engine's next status update replaces it.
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
            let reason = "the replication engine has exited, but the application is still using \
                          the replicated directory";
            return Err(Failure::new(
                FailureKind::Refused,
                "cannot update the replica metadata",
                reason,
                "wait until the daemon has stopped the application",
            ));
        }
        let recorded = OfflineReplica::open(&self.directories, &self.state)
            .and_then(|mut offline| offline.record_identity_change(change).cloned());
        match recorded {
            Ok(identity) => self.identity = Some(identity),
            Err(failure) => {
                // This node may be promoted only after it has recorded that intent on disk, so
                // treat the replica as unavailable.
                if matches!(change, IdentityChange::RecordIntent(_)) && self.is_replica() {
                    self.set_unavailable(Some(&failure));
                }
                return Err(failure);
            }
        }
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
    engine: Engine,
    /// The mounted directories and their device numbers.
    mounted: Vec<(PathBuf, String)>,
    spared: Arc<Mutex<Vec<u32>>>,
    status_store: Arc<StatusStore>,
    module: String,
}

impl Mirror {
    /// Requests that a primary's engine exit, and starts a thread that stops any process that
    /// blocks the unmount. Returns immediately.
    pub(super) fn begin_unmounting_directories(&self, engine: &Engine) {
        let directories = self
            .module
            .replicate
            .iter()
            .map(|replicate| replicate.directory.clone());
        let mounted = directories
            .filter_map(|directory| {
                fuse_device_mounted_on(&directory).map(|device| (directory, device))
            })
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
                        self.status_store.log_notice(
                            &self.module,
                            &text,
                            ReasonCode::DirectoryInUse,
                        );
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
            .any(|(directory, device)| fuse_device_mounted_on(directory).as_ref() == Some(device));
        if !is_mounted && users.is_empty() {
            return;
        }
        let description = if users.is_empty() {
            "a nested mount, a loop device or an export (there is no process to terminate)"
                .to_owned()
        } else {
            fsrepl::engine::mount::holders::describe_processes(users)
        };
        let text = format!(
            "a replicated directory is still in use by {description}; forcing the unmount, so \
             further I/O on it fails"
        );
        self.status_store
            .log_notice(&self.module, &text, ReasonCode::DirectoryCutOff);
        // A second SIGTERM makes an engine stop waiting for the users of its mount.
        self.engine.terminate();
    }
}

/// Returns true unless `pid` is init, this daemon or an engine.
fn may_be_killed(pid: u32, engines: &[u32]) -> bool {
    pid != 1 && pid != std::process::id() && !engines.contains(&pid)
}
