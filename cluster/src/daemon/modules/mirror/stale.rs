//! Prevents stale application instances, which were started before the replica was mounted, from
//! serving clients.
//!
//! Searches for such instances block the module's thread for at most the bounds in
//! `module::limits`. They run there only when the role changes, while this node serves no clients.
//! A secondary is inspected periodically, and its instances are killed, in the background.

use super::super::parts;
use crate::daemon::node::Node;
use crate::daemon::status_store::StatusStore;
use crate::module::hostname;
use crate::module::process::CommandError;
use crate::module::stale::{Findings, InspectionError, Inspector, KillPermit, StaleError};
use crate::module::unit_guard::{DropIns, uses_default_system_directories};
use cluster_config::Module;
use cluster_core::failover::ReasonCode;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// If application instances that predate the mount were killed less than this long ago, a promotion
/// skips the search for them before mounting. This only shortens failovers: the search after the
/// mount is never skipped.
const EVICTION_VALIDITY: Duration = Duration::from_secs(1);

/// The interval at which a secondary's application and drop-ins are inspected.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(60);

/// Kills instances of one module's application that were started before the mount, and maintains
/// the systemd drop-ins that prevent such starts.
pub(super) struct StaleGuard {
    module: Arc<Module>,
    status_store: Arc<StatusStore>,
    /// `None` if the module has no application.
    inspector: Option<Inspector>,
    /// `None` if this node must not change the machine's systemd units.
    drop_ins: Option<DropIns>,
    is_system_node: bool,
    /// Whether the systemd drop-ins should exist; `None` until that is first decided.
    guards_units: Option<bool>,
    /// Counts how often the systemd drop-ins were enabled or disabled. A thread that installs
    /// drop-ins holds the lock while it writes, and writes nothing if the count has changed since
    /// it was spawned.
    revision: Arc<Mutex<u64>>,
    evicted_at: Option<Instant>,
    /// True if an instance has survived the last kill for which the module's thread waited.
    has_survivor: bool,
    /// The start of the last background inspection.
    inspected_at: Instant,
    inspection: Arc<InspectionResult>,
    background_kill: Option<BackgroundKill>,

    /// True if every running application instance was started after the current mount.
    is_mount_verified: bool,
}

/// The permit of a thread that kills instances on the secondary. It must be dropped before the
/// application may run on this node, so that the thread cannot kill a legitimate instance.
struct BackgroundKill(Arc<KillPermit>);

impl Drop for BackgroundKill {
    fn drop(&mut self) {
        self.0.revoke();
    }
}

/// The outcome of the last background inspection.
#[derive(Default)]
struct InspectionResult {
    /// The application was running. This is only a hint, because the role may have changed since.
    found_running: AtomicBool,
    /// The inspection or the installation of the drop-ins failed, and that has been logged.
    failed: AtomicBool,
}

impl StaleGuard {
    pub(super) fn new(node: &Arc<Node>, module: &Arc<Module>) -> StaleGuard {
        let (config, paths) = (&node.config.dir, &node.config.paths);
        StaleGuard {
            module: module.clone(),
            status_store: node.status_store.clone(),
            inspector: parts::build_inspector(node, module),
            drop_ins: DropIns::for_system_wide_installation(config, &paths.state, &paths.run),
            is_system_node: uses_default_system_directories(config, &paths.state, &paths.run),
            guards_units: None,
            revision: Arc::default(),
            evicted_at: None,
            has_survivor: false,
            inspected_at: Instant::now(),
            inspection: Arc::default(),
            background_kill: None,
            is_mount_verified: false,
        }
    }

    /// Kills application instances that run on a node that is not the primary. Failures are only
    /// logged.
    ///
    /// If several nodes share the machine, an instance might be the primary's, so nothing is done.
    pub(super) fn kill_application_on_secondary(&mut self) {
        if std::mem::take(&mut self.has_survivor) {
            // Waiting again would only delay the replication, and leave the status outdated.
            self.kill_application_in_background();
        } else if self.is_system_node {
            let result = self.kill_instances_started_before_mount();
            self.has_survivor = matches!(result, Err(StaleError::Survived { .. }));
            self.evicted_at = result.is_ok().then(Instant::now);
            result.unwrap_or_else(|err| self.log_failure(&err));
        }
    }

    /// Periodically restores missing drop-ins on a secondary, and kills an application that was
    /// started there.
    pub(super) fn reconcile_secondary(&mut self) {
        if self.inspection.found_running.swap(false, Ordering::Relaxed) {
            self.kill_application_in_background();
        }
        if self.inspected_at.elapsed() >= INSPECTION_INTERVAL {
            self.inspect_application_and_update_drop_ins();
        }
    }

    /// Starts a thread that kills the instances on this secondary. The module's thread must not
    /// wait for them, because it has to respond to a switchover or a failure of the primary.
    fn kill_application_in_background(&mut self) {
        let Some(inspector) = self.inspector.clone() else {
            return;
        };
        let permit = Arc::new(KillPermit::default());
        self.background_kill = Some(BackgroundKill(permit.clone()));
        let status_store = self.status_store.clone();
        let kill = move || {
            if let Err(err) = kill_and_log_instances(&inspector, &permit, &status_store) {
                let module = &inspector.context.environment.module;
                status_store.log_notice(module, &err.to_string(), ReasonCode::StaleCheckFailed);
            }
        };
        let thread = std::thread::Builder::new().name("stale-kill".into());
        if let Err(err) = thread.spawn(kill) {
            tracing::warn!(
                module = self.module.name,
                %err,
                "failed to start the thread that kills the application on the secondary"
            );
        }
    }

    /// Kills application instances that are already running before a replica is mounted, because
    /// they would keep using outdated data. An error cancels the promotion.
    pub(super) fn kill_running_application_before_mount(&mut self) -> Result<(), StaleError> {
        self.is_mount_verified = false;
        self.background_kill = None;
        let evicted_at = self.evicted_at.take();
        if evicted_at.is_some_and(|at| at.elapsed() < EVICTION_VALIDITY) {
            return Ok(());
        }
        match self.kill_instances_started_before_mount() {
            Ok(()) => Ok(()),
            // A failed search for running application instances does not cancel the promotion: it
            // is repeated before the application starts, and a failure at that point fails the
            // start.
            Err(err @ StaleError::Inspection(_)) => {
                self.log_failure(&err);
                Ok(())
            }
            Err(err) => Err(err),
        }
    }

    /// Fails if the application is running before the first mount of directories that are not a
    /// replica yet.
    ///
    /// A running instance may hold the only copy of recent data in memory, so it is not killed.
    pub(super) fn fail_if_application_runs_before_first_mount(&mut self) -> Result<(), StaleError> {
        self.is_mount_verified = false;
        self.background_kill = None;
        let Some(inspector) = &self.inspector else {
            return Ok(());
        };
        let found = inspector.find_application_units_and_processes()?;
        if found.is_running() {
            return Err(StaleError::RunningBeforeFirstMount { found });
        }
        Ok(())
    }

    /// Kills any application instance that started while the directories were being mounted. An
    /// error fails the application's start.
    pub(super) fn kill_application_started_during_mount(&mut self) -> Result<(), StaleError> {
        if !self.is_mount_verified {
            self.kill_instances_started_before_mount()?;
            self.is_mount_verified = true;
        }
        Ok(())
    }

    /// Gives the application's services the module's host name, or takes a previous one from them.
    /// An error fails the start, because the application would not find its data.
    pub(super) fn apply_hostname_to_units(&self) -> Result<(), DropInError> {
        let (Some(inspector), name) = (&self.inspector, &self.module.name) else {
            return Ok(());
        };
        let hostname = inspector.context.environment.hostname.as_ref();
        match (
            hostname.filter(|hostname| !hostname.is_native()),
            &self.drop_ins,
        ) {
            (Some(hostname), Some(drop_ins)) => {
                let found = inspector.find_application_units_and_processes()?;
                let units = Vec::from_iter(found.units.iter().map(|unit| unit.name.as_str()));
                Ok(hostname::units::install(
                    drop_ins.systemd(),
                    name,
                    hostname,
                    &units,
                )?)
            }
            (Some(_), None) if !self.module.units().is_empty() => Err(DropInError::NotSystemWide),
            (None, Some(drop_ins)) => Ok(hostname::units::remove(drop_ins.systemd(), |module| {
                module == name
            })?),
            (_, None) => Ok(()),
        }
    }

    /// Returns true if no running instance can predate the current mount.
    pub(super) fn is_mount_verified(&self) -> bool {
        self.is_mount_verified
    }

    /// Records that a previous daemon started the application on the current mount.
    pub(super) fn mark_application_as_started_after_mount(&mut self) {
        self.is_mount_verified = true;
    }

    fn kill_instances_started_before_mount(&mut self) -> Result<(), StaleError> {
        self.background_kill = None;
        let Some(inspector) = &self.inspector else {
            return Ok(());
        };
        kill_and_log_instances(inspector, &KillPermit::default(), &self.status_store)
    }

    pub(super) fn log_failure(&self, err: &StaleError) {
        self.status_store.log_notice(
            &self.module.name,
            &err.to_string(),
            ReasonCode::StaleCheckFailed,
        );
    }

    /// Installs or removes the systemd drop-ins that keep the application from starting on the
    /// secondary, if `wanted` differs from the previous call.
    pub(super) fn set_systemd_drop_ins_enabled(&mut self, wanted: bool) {
        if !wanted {
            self.background_kill = None;
        }
        if self.guards_units.replace(wanted) != Some(wanted) {
            self.inspect_application_and_update_drop_ins();
        }
    }

    /// Starts a background inspection, which installs the drop-ins for the application's current
    /// units and reports a running instance to [`StaleGuard::reconcile_secondary`]. The set of
    /// units can change, for example when a package is installed.
    ///
    /// If the drop-ins are disabled, they are removed instead. In either case, the interval until
    /// the next inspection begins again.
    pub(super) fn inspect_application_and_update_drop_ins(&mut self) {
        self.inspected_at = Instant::now();
        let (Some(drop_ins), Some(wanted)) = (&self.drop_ins, self.guards_units) else {
            return;
        };
        let revision = {
            let mut current = self.revision.lock();
            *current += 1;
            *current
        };
        let result = match self.inspector.clone().filter(|_| wanted) {
            Some(inspector) => self.spawn_inspection(inspector, drop_ins.clone(), revision),
            None => drop_ins.remove(|module| module == self.module.name),
        };
        if let Err(err) = result {
            log_drop_in_failure(&self.status_store, &self.module.name, &err.into());
        }
    }

    /// Inspects the application and installs the systemd drop-ins in a background thread, because
    /// this also happens on a primary that serves clients.
    fn spawn_inspection(
        &self,
        inspector: Inspector,
        drop_ins: DropIns,
        revision: u64,
    ) -> std::io::Result<()> {
        let (current, status_store) = (self.revision.clone(), self.status_store.clone());
        let result = self.inspection.clone();
        let module = self.module.clone();
        let install =
            move || match install_drop_ins(&module, &inspector, &drop_ins, &current, revision) {
                Ok(found) => {
                    result.failed.store(false, Ordering::Relaxed);
                    result
                        .found_running
                        .store(found.is_running(), Ordering::Relaxed);
                }
                Err(err) => {
                    if !result.failed.swap(true, Ordering::Relaxed) {
                        log_drop_in_failure(
                            &status_store,
                            &inspector.context.environment.module,
                            &err,
                        );
                    }
                }
            };
        let thread = std::thread::Builder::new().name("unit-guard".into());
        thread.spawn(install).map(drop)
    }
}

impl Drop for StaleGuard {
    /// Cancels a pending installation of systemd drop-ins. Existing drop-ins stay, since they must
    /// outlive the daemon.
    fn drop(&mut self) {
        *self.revision.lock() += 1;
    }
}

fn kill_and_log_instances(
    inspector: &Inspector,
    permit: &KillPermit,
    status_store: &StatusStore,
) -> Result<(), StaleError> {
    inspector.kill_stale_instances(permit, |found| {
        let text = format!(
            "the application was started outside understudy ({found}) and may hold stale data: \
             killing it"
        );
        let module = &inspector.context.environment.module;
        status_store.log_notice(module, &text, ReasonCode::StaleInstance);
    })
}

/// The reason why the systemd drop-ins could not be installed or removed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DropInError {
    #[error("the daemon runs with a non-default --config, --state or --run")]
    NotSystemWide,
    #[error(transparent)]
    ListUnits(#[from] InspectionError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Reload(#[from] CommandError),
}

/// Installs the drop-ins for the application's current units, and returns those units and the
/// running instances.
fn install_drop_ins(
    module: &Module,
    inspector: &Inspector,
    drop_ins: &DropIns,
    current: &Mutex<u64>,
    revision: u64,
) -> Result<Findings, DropInError> {
    let found = inspector.find_application_units_and_processes()?;
    let units: Vec<&str> = found.units.iter().map(|unit| unit.name.as_str()).collect();
    let directories: Vec<_> = module
        .replicate
        .iter()
        .map(|table| table.directory.clone())
        .collect();
    let changed = {
        let current = current.lock();
        *current == revision && drop_ins.install(&module.name, &units, &directories)?
    };
    if changed {
        drop_ins.systemd().reload()?;
    }
    // This is repeated before each start, but then needs no reload of systemd.
    if let Some(hostname) = inspector
        .context
        .environment
        .hostname
        .as_ref()
        .filter(|hostname| !hostname.is_native())
    {
        let current = current.lock();
        if *current == revision {
            hostname::units::install(drop_ins.systemd(), &module.name, hostname, &units)?;
        }
    }
    Ok(found)
}

fn log_drop_in_failure(status_store: &StatusStore, module: &str, err: &DropInError) {
    let text = format!(
        "failed to update the systemd drop-ins that prevent the service from starting on the \
         secondary: {err}; correct this and restart the daemon"
    );
    status_store.log_notice(module, &text, ReasonCode::UnitGuardFailed);
}
