//! The state of this node's replicated directories, and the processes that still use them. The
//! state comes from the engine while it runs, and is read from disk otherwise.

use super::context::ModuleContext;
use super::deferred::{DeferredOutdate, apply_deferred_outdate};
use super::disk_worker::DiskWorker;
use super::hidden_replica::UsedDirectories;
use super::state_probe::StateProbe;
use super::volumes::{AttachedVolumes, VolumeLeftovers, create_default_directories};
use super::{
    AVAILABILITY_POLL_INTERVAL, FORCED_UNMOUNT_DELAY, HOLDER_KILL_DELAY, HOLDER_SCAN_INTERVAL,
};
use crate::daemon::node::LocalConfig;
use crate::daemon::status_store::StatusStore;
use crate::engine::{self, Engine};
use cluster_config::Module;
use cluster_core::controller::{Controller, Input, Session, Stored};
use cluster_core::failover::ReasonCode;
use cluster_core::replica::{Generation, Replica};
use fsrepl::engine::control::api::{ConflictCopyInfo, EngineView};
use fsrepl::engine::control::conflict_commands;
use fsrepl::engine::mount;
use fsrepl::engine::mount::guard::ReadOnlyCover;
use fsrepl::engine::mount::holders::{Holder, find_processes_using_device};
use fsrepl::engine::mount::mountinfo::{canonicalize_mount_point, fuse_device_mounted_on};
use fsrepl::engine::offline::OfflineReplica;
use fsrepl::engine::options::DirectoryOptions;
use fsrepl::engine::out_of_band::protect_replica;
use fsrepl::os::process::{ProcessIdentity, signal_process};
use fsrepl::os::resolved_dir::ResolvedDir;
use fsrepl::preserve::snapshot::RollbackReport;
use fsrepl_types::identity::{Identity, IdentityChange, LeaseHolder, MemberState};
use fsrepl_types::report::{DataState, Failure, FailureKind};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::path::{Path, PathBuf};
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
    /// True if the directories hold a replica whose state is unknown, or that cannot be recorded as
    /// outdated on any disk.
    is_unreadable: bool,
    /// True if a primary engine may have acknowledged writes in a generation that `identity` does
    /// not show yet.
    may_be_stale: bool,
    /// The directories of the last secondary, until they have been found again after its exit.
    used_directories: UsedDirectories,
    /// A killed engine that has not exited because it is blocked on a disk.
    blocked_engine: Option<Engine>,
    /// Performs all access to the directories.
    worker: DiskWorker,
    /// Writes the deferred record to the state directory, which may be on the hung disk too.
    state_worker: DiskWorker,
    state_probe: StateProbe,
}

/// The result of reading a replica while no engine is running.
struct OfflineState {
    conflict_copies: Vec<ConflictCopyInfo>,
    /// The metadata, or the reason why no directory could be read.
    identity: Result<Option<Identity>, Failure>,
    /// The reason why the replica cannot be used although its metadata was read.
    unavailable: Option<Failure>,
}

impl OfflineState {
    fn read(module: &str, directories: &[DirectoryOptions], state: &Path) -> OfflineState {
        create_default_directories(module, directories, state);
        let copies = conflict_commands::list_readable_copies_offline(directories).conflict_copies;
        let mut unavailable = None;
        let identity = open_offline_replica(module, directories, state).map(|mut offline| {
            let mut identity = offline.identity().cloned();
            let transferred = identity.as_mut().map_or(Ok(()), |found| {
                apply_deferred_outdate(state, &mut offline, found)
            });
            unavailable = offline.unavailable_reason().cloned().or(transferred.err());
            identity
        });
        OfflineState {
            conflict_copies: conflict_commands::summarize_newest_copies(copies),
            identity,
            unavailable,
        }
    }
}

/// Opens the replica, and removes what a dead engine has left behind. A directory that has not
/// become a replica is made writable again.
fn open_offline_replica(
    module: &str,
    directories: &[DirectoryOptions],
    state: &Path,
) -> Result<OfflineReplica, Failure> {
    let leftovers = VolumeLeftovers::find(module, directories);
    let replica = OfflineReplica::open(module, directories, state);
    for DirectoryOptions { path, .. } in directories {
        if let Err(failure) = mount::uncover_unless_replica(path) {
            tracing::debug!(module, %failure, "failed to uncover a directory without a replica");
        }
    }
    replica.inspect(|_| leftovers.remove())
}

impl LocalReplica {
    pub fn new(config: &LocalConfig, module: &Module) -> LocalReplica {
        let paths: Vec<_> = module
            .replicate
            .iter()
            .map(|replicate| replicate.directory.display().to_string())
            .collect();
        let disk_timeout = config.cluster.profile.disk_timeout;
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
            may_be_stale: false,
            used_directories: UsedDirectories::new(&config.paths.run, &module.name, &config.boot),
            blocked_engine: None,
            worker: DiskWorker::new(paths.join(", "), disk_timeout),
            state_worker: DiskWorker::new(config.paths.state.display().to_string(), disk_timeout),
            state_probe: StateProbe::default(),
        }
    }

    /// Returns true while an earlier operation on the replica is blocked on a disk. It may still
    /// change the replica, so nothing that is read now would be reliable.
    pub fn is_blocked(&self) -> bool {
        let is_running = |engine: &Engine| !engine.has_exited();
        self.blocked_engine.as_ref().is_some_and(is_running)
            || self.worker.is_blocked()
            || self.state_worker.is_blocked()
    }

    /// Runs `operation` on the directories and the state directory, with a time limit.
    fn access_disks<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&str, &[DirectoryOptions], &Path) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        if self.is_blocked() {
            return Err(self.worker.not_responding());
        }
        let (module, directories, state) = (
            self.module.clone(),
            self.directories.clone(),
            self.state.clone(),
        );
        let paths: Vec<PathBuf> = directories
            .iter()
            .map(|directory| directory.path.clone())
            .collect();
        // A record that is written to a scratch layer would be discarded with it.
        let run =
            move || mount::scratch::run_below(&paths, || operation(&module, &directories, &state));
        self.worker.run(run)?.map_err(|err| {
            let operation = "cannot access the replica below its scratch layer";
            Failure::from_io(operation, &err, "")
        })
    }

    /// Runs an operation that accesses the disks, with the same time limit as any other access.
    pub fn run_with_time_limit<T: Send + 'static>(
        &self,
        operation: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.worker.run(operation)
    }

    /// Starts to measure whether the state directory responds, without waiting.
    pub fn probe_state_directory(&mut self) {
        self.state_probe.start(&self.state);
    }

    /// Notes that the cached metadata may lag from now on.
    pub fn mark_primary_engine_running(&mut self) {
        self.may_be_stale = true;
    }

    /// Stores the metadata that a primary engine reported after its last acknowledgement.
    pub fn set_final_identity(&mut self, identity: Option<Identity>) {
        if identity.is_some() {
            (self.identity, self.may_be_stale) = (identity, false);
        }
    }

    /// Makes the replica unavailable until the killed `engine` has exited.
    pub fn wait_for_blocked_engine(&mut self, engine: Engine) {
        self.blocked_engine = Some(engine);
        self.is_unreadable |= self.identity.is_none();
        self.mark_disk_failed(self.worker.not_responding().to_string());
    }

    /// Makes the replica unavailable until it can be read again. No engine may be running.
    pub fn mark_disk_failed(&mut self, reason: String) {
        self.is_unreadable |= self.may_be_stale;
        // A failed disk may have lost its unflushed writes, and the peer has them all.
        if let Some(identity) = &mut self.identity {
            identity.state = identity.state.mark_page_cache_lost();
        }
        self.set_unavailable(Some(reason));
    }

    /// Returns the conflict copies in the directories. It is current only while no engine is
    /// running.
    pub fn conflict_copies(&self) -> &[ConflictCopyInfo] {
        &self.conflict_copies
    }

    /// Returns the state of the replica, on which decisions are based.
    pub fn replica_state(&self) -> Replica {
        match self.identity.as_ref().filter(|_| !self.is_unreadable) {
            Some(identity) => Replica::from_identity(identity, &self.boot, self.durable),
            None => Replica {
                is_unreadable: self.is_unreadable,
                ..Replica::default()
            },
        }
    }

    /// Returns the replica's state together with the other stored values that the controller needs.
    pub fn build_input(&self) -> Input {
        Input::Stored(Stored {
            replica: self.replica_state(),
            exists: self.is_replica(),
            session: self
                .identity
                .as_ref()
                .map(|identity| (identity.current, identity.session)),
            unavailable: self.unavailable.clone(),
        })
    }

    /// Returns the ID of the module's replica set, or `None` before the first start.
    pub fn replica_set_id(&self) -> Option<Uuid> {
        self.identity.as_ref().map(|identity| identity.set)
    }

    /// Returns true if at least one directory has been replicated.
    pub fn is_replica(&self) -> bool {
        self.identity.is_some()
    }

    /// Returns true if the disk of the directory `name` has not held its replica yet.
    pub fn has_new_disk(&self, name: &str) -> bool {
        self.identity.as_ref().is_none_or(|identity| {
            let mut members = identity.directories.iter();
            members.any(|member| member.name == name && member.state == MemberState::Replaced)
        })
    }

    /// Returns a clause for each directory that makes the replica inconsistent.
    pub fn describe_changed_disks(&self) -> Vec<String> {
        self.identity.as_ref().map_or_else(Vec::new, |identity| {
            super::changed_disks::describe_changed_disks(identity, &self.directories)
        })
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
        self.may_be_stale |= view.is_primary() && !view.is_retired;
        if !view.is_primary() && view.identity.is_some() && !self.used_directories.is_known() {
            let used = self.used_directories.clone();
            let remembered = self.access_disks(|_, directories, _| used.remember(directories));
            // After a failure, the next status repeats this.
            if let Ok(used) = remembered.flatten() {
                self.used_directories = used;
            }
        }

        let has_changed = view.identity.is_some() && self.identity != view.identity;
        if has_changed {
            self.identity.clone_from(&view.identity);
        }
        has_changed
    }

    /// Fails while a copy hides a directory that the last secondary has used. No engine may be
    /// running.
    fn ensure_replica_is_visible(&mut self) -> Result<(), Failure> {
        let used = self.used_directories.clone();
        self.access_disks(|module, directories, _| used.ensure_visible(module, directories))??;

        // A disk that is missing now may return with another device number.
        self.used_directories.forget();
        Ok(())
    }

    /// Lets the next read use whatever is at the paths. The peer must be the primary, so that a
    /// copy is resynchronised before it can be promoted.
    pub fn accept_visible_directories(&mut self) {
        self.used_directories.forget();
    }

    /// Reads the replica's metadata from disk. No engine may be running. If no directory can be
    /// read, the last known metadata is kept.
    pub fn read_from_disk(&mut self) {
        let read = self
            .ensure_replica_is_visible()
            .and_then(|()| self.access_disks(OfflineState::read));
        let failure = match read {
            Ok(found) => {
                self.conflict_copies = found.conflict_copies;
                match found.identity {
                    Ok(identity) => {
                        (self.identity, self.blocked_engine) = (identity, None);
                        (self.may_be_stale, self.is_unreadable) = (false, false);
                        found.unavailable
                    }
                    Err(failure) => Some(failure),
                }
            }
            // The original reason is more specific.
            Err(_) if self.unavailable.is_some() && self.is_replica() => return,
            Err(failure) => Some(failure),
        };
        self.is_unreadable |= self.may_be_stale && self.identity.is_some();
        self.is_unreadable |= self.identity.is_none()
            && failure.is_some()
            && self.access_disks(OfflineReplica::may_exist).unwrap_or(true);
        self.set_unavailable(failure.as_ref().map(Failure::to_string));
    }

    fn set_unavailable(&mut self, reason: Option<String>) {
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
        let Ok(failures) = self.access_disks(OfflineReplica::probe) else {
            return false;
        };
        let errors = failures.iter().map(Failure::to_string).collect();
        let previous = std::mem::replace(&mut self.last_poll_errors, errors);
        failures.is_empty() || self.last_poll_errors != previous
    }

    /// Restores the pre-resync snapshot. With `dry_run`, only checks that this is possible.
    pub fn restore_pre_resync_snapshot(
        &mut self,
        dry_run: bool,
    ) -> Result<Option<RollbackReport>, Failure> {
        // A rollback can take much longer than `disk_timeout`, so it has no time limit.
        if self.is_blocked() {
            return Err(self.worker.not_responding());
        }
        crate::watchdog::declare_wait(std::time::Duration::MAX);
        let mut offline = OfflineReplica::open(&self.module, &self.directories, &self.state)?;
        let result = offline.restore_snapshot(dry_run);
        self.identity = offline.identity().cloned();
        result
    }

    /// Makes the directories read-only while the module is not running, because changes would be
    /// missing on the peer. A directory that is not a replica yet is left writable, and so is
    /// the mount point of a missing disk.
    pub fn make_directories_read_only(&self) {
        for directory in &self.directories {
            // A scratch layer is mounted only over a read-only cover.
            if mount::scratch::is_mounted(&directory.path) {
                continue;
            }
            // Consult the mount table first, so that neither a protected disk nor the mount of an
            // unresponsive engine is accessed.
            let Ok(dir) = ResolvedDir::resolve(&directory.path) else {
                continue;
            };
            let path = dir.path();
            let protected = if mount::has_engine_mount(path) {
                Ok(())
            } else if mount::has_protective_read_only_mount(path) {
                ReadOnlyCover::attach_missing(&dir)
            } else if mount::has_identity_file(&dir) {
                let is_early = false;
                protect_replica(&dir, is_early)
            } else {
                continue;
            };
            if let Err(failure) = protected.and(mount::volume::protect_mount_point(directory)) {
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
        self.make_directories_writable_except(&[]);
    }

    /// Like [`LocalReplica::make_directories_writable`], for the paths that `conflicts`
    /// does not have.
    pub fn make_directories_writable_except(&self, kept: &[DirectoryOptions]) {
        fn list_paths(directory: &DirectoryOptions) -> impl Iterator<Item = &Path> {
            std::iter::once(&*directory.path).chain(directory.volume_mount_point())
        }
        let is_kept = |path: &Path| kept.iter().flat_map(list_paths).any(|other| other == path);
        for directory in &self.directories {
            let mut paths = list_paths(directory).filter(|path| !is_kept(path));
            if let Err(failure) =
                paths.try_for_each(|path| mount::remove_stale_mounts(path).map(drop))
            {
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
        controller: &Controller,
        next: Generation,
        engine_running: bool,
        app_running: bool,
    ) -> Result<(), Failure> {
        let identity = self.identity.as_ref().filter(|_| !self.is_unreadable);
        let from = match (identity, &self.unavailable) {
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
            &controller.build_consent_change(next, from),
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
            let timeout = self.worker.timeout();
            match engine::record_identity_change(&self.run, &self.module, change, timeout) {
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
        let Err(failure) = self.record_on_replica_disks(change, app_running) else {
            return Ok(());
        };
        let has_disk_failed = self.unavailable.is_some() || failure.kind != FailureKind::Refused;
        if change.ends_session() && has_disk_failed && !engine_running {
            // The next read must transfer the deferred record before an engine starts.
            self.set_unavailable(self.unavailable.clone().or(Some(failure.to_string())));
            let deferred = self.record_in_state_directory(change);
            // Without a record of the resignation, the peer may take over only through a witness.
            self.is_unreadable |= *change == IdentityChange::Resign && !deferred;
            return if deferred { Ok(()) } else { Err(failure) };
        }
        // This node may be promoted only after it has recorded that intent on disk. A write that
        // has timed out may still take effect. In both cases, the replica must be read again.
        if matches!(change, IdentityChange::RecordIntent(_)) && self.is_replica()
            || self.is_blocked()
        {
            self.set_unavailable(Some(failure.to_string()));
        }
        Err(failure)
    }

    fn record_on_replica_disks(
        &mut self,
        change: &IdentityChange,
        app_running: bool,
    ) -> Result<(), Failure> {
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
        self.ensure_replica_is_visible()?;

        let change = change.clone();
        let identity = self.access_disks(move |module, directories, state| {
            open_offline_replica(module, directories, state)
                .and_then(|mut offline| offline.record_identity_change(&change).cloned())
        })??;
        self.identity = Some(identity);
        (self.may_be_stale, self.is_unreadable) = (false, false);
        Ok(())
    }

    /// Records a change that makes the replica outdated in the state directory. Returns false if
    /// the write fails, or if the cached metadata may not show the replica's newest generation.
    fn record_in_state_directory(&mut self, change: &IdentityChange) -> bool {
        let Some(mut identity) = self
            .identity
            .clone()
            .filter(|identity| !self.may_be_stale && change.applies_to(identity))
        else {
            return false;
        };
        change.apply(&mut identity);
        // A node that has run alone does not resign.
        if identity.data_state() == DataState::Uptodate {
            return true;
        }
        let (state, recorded) = (self.state.clone(), identity.clone());
        let timeout = self
            .state_probe
            .remaining_timeout(self.state_worker.timeout());
        let stored = self
            .state_worker
            .run_with_timeout(timeout, move || DeferredOutdate::store(&state, &recorded));
        match stored.and_then(|result| result) {
            Ok(()) => {
                self.identity = Some(identity);
                true
            }
            Err(err) => {
                tracing::warn!(
                    module = self.module,
                    %err,
                    "failed to record in the state directory that the replica is outdated"
                );
                false
            }
        }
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
    volumes: AttachedVolumes,
    engine_pid: Arc<Mutex<Option<u32>>>,
    status_store: Arc<StatusStore>,
    module: String,
}

/// Requests that a primary's engine exit, and starts a thread that stops any process that
/// blocks the unmount. Returns immediately.
pub(super) fn begin_unmounting_directories(
    ctx: &ModuleContext,
    engine: &Engine,
    engine_pid: &Arc<Mutex<Option<u32>>>,
) {
    let directories = ctx
        .module
        .replicate
        .iter()
        .filter_map(|replicate| canonicalize_mount_point(&replicate.directory).ok());
    let mounted = directories
        .filter_map(|directory| {
            fuse_device_mounted_on(&directory).map(|device| (directory, device))
        })
        .collect();
    let volumes = AttachedVolumes::find(&ctx.module);
    engine.terminate();
    let worker = UnmountWorker {
        engine: engine.clone(),
        mounted,
        volumes,
        engine_pid: engine_pid.clone(),
        status_store: ctx.status_store.clone(),
        module: ctx.module.name.clone(),
    };
    if let Err(err) = std::thread::Builder::new()
        .name("release".into())
        .spawn(move || worker.run())
    {
        tracing::error!(
            module = ctx.module.name,
            %err,
            "failed to start the thread that finds processes blocking the unmount"
        );
    }
}

impl UnmountWorker {
    fn run(&self) {
        let mut started = Instant::now();
        let mut signalled: Vec<(ProcessIdentity, Instant)> = Vec::new();
        let mut interval = HOLDER_SCAN_INTERVAL.0;
        let mut remaining = (self.volumes.is_any_attached(), self.mounted.len());
        loop {
            std::thread::sleep(interval);
            interval = (interval * 2).min(HOLDER_SCAN_INTERVAL.1);
            if self.engine.has_exited() {
                return;
            }
            let users = self.find_blocking_processes();
            // The directories stay mounted for as long as a volume is being flushed. They are then
            // unmounted one after another, and each of these steps gets the whole delay.
            let is_attached = self.volumes.is_any_attached();
            let before = std::mem::replace(&mut remaining, (is_attached, self.count_mounted()));
            if users.is_empty() && (is_attached || remaining < before) {
                started = Instant::now();
            }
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
        let engine_pid = *self.engine_pid.lock();
        let all = self
            .mounted
            .iter()
            .flat_map(|(directory, device)| find_processes_using_device(device, directory));
        all.chain(self.volumes.find_users())
            .filter(|user| may_be_killed(user.pid, engine_pid))
            .collect()
    }

    fn count_mounted(&self) -> usize {
        self.mounted
            .iter()
            .filter(|(directory, device)| {
                fuse_device_mounted_on(directory).as_ref() == Some(device)
            })
            .count()
    }

    /// Forces the unmount. Does nothing if the directories are no longer in use, because the engine
    /// is then draining its last writes, which has no time limit.
    fn force_unmount(&self, users: &[Holder]) {
        if self.count_mounted() == 0 && users.is_empty() {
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

/// Returns true unless `pid` is init, this daemon or the engine.
fn may_be_killed(pid: u32, engine_pid: Option<u32>) -> bool {
    pid != 1 && pid != std::process::id() && Some(pid) != engine_pid
}
