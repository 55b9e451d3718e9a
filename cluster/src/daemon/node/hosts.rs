//! The daemon's knowledge of this host and of those that it is compared with.

use crate::hosts::limits;
use crate::hosts::scan::owners::OwnerSearch;
use crate::hosts::scan::{Scanner, Scope};
use crate::hosts::store::LedgerStore;
use crate::io_queue::IoQueue;
use cluster_api::hosts::{Inventory, Needs};
use cluster_config::Module;
use cluster_core::NodeId;
use fsrepl_types::report::{Failure, FailureKind};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// An inventory, and the ID by which other nodes know it.
#[derive(Clone)]
pub struct VersionedInventory {
    pub version: Uuid,
    pub inventory: Arc<Inventory>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The last scan is used until its pause has ended.
    Paced,
    Current,
}

#[derive(Default)]
struct LocalHost {
    scanner: Scanner,
    /// The last result, and the end of the pause that follows it.
    latest: Option<(VersionedInventory, Instant)>,
}

pub struct HostKnowledge {
    name: String,
    run: PathBuf,
    local: Mutex<LocalHost>,
    /// The `DRIFT_FILES` of each module in the last scan. It is never locked during one.
    declared_files: Mutex<BTreeMap<String, BTreeSet<PathBuf>>>,
    /// The last inventory of each other node.
    pub peers: Mutex<BTreeMap<NodeId, VersionedInventory>>,
    pub ledgers: LedgerStore,
    pub owners: OwnerSearch,
    /// Runs the comparisons, once the daemon has started.
    pub rounds: OnceLock<IoQueue<Freshness>>,
}

impl HostKnowledge {
    pub fn load(name: &str, state: &Path, run: &Path) -> HostKnowledge {
        HostKnowledge {
            name: name.to_owned(),
            run: run.to_owned(),
            local: Mutex::default(),
            declared_files: Mutex::default(),
            peers: Mutex::default(),
            ledgers: LedgerStore::load(state),
            owners: OwnerSearch::default(),
            rounds: OnceLock::new(),
        }
    }

    /// Returns the inventory of this host, whose running modules are `modules`.
    pub fn read_local(
        &self,
        modules: &[Arc<Module>],
        freshness: Freshness,
    ) -> Result<VersionedInventory, Failure> {
        let mut local = self.lock_local()?;
        if let Some((latest, pause_end)) = &local.latest
            && freshness == Freshness::Paced
            && Instant::now() < *pause_end
        {
            return Ok(latest.clone());
        }

        let began = Instant::now();
        let inventory = self.scan_with(&mut local.scanner, modules)?;
        let pause = began.elapsed() * limits::PAUSE_FACTOR;
        let pause = pause.clamp(limits::MIN_SCAN_PAUSE, limits::MAX_SCAN_PAUSE);

        let needs = inventory.needs.iter();
        let declared = needs.map(|(module, needs)| (module.clone(), needs.files.clone()));
        *self.declared_files.lock() = declared.collect();

        let previous = local.latest.take().map(|(latest, _)| latest);
        let unchanged = previous.filter(|previous| *previous.inventory == inventory);
        let latest = unchanged.unwrap_or_else(|| VersionedInventory {
            version: Uuid::new_v4(),
            inventory: Arc::new(inventory),
        });
        local.latest = Some((latest.clone(), Instant::now() + pause));
        Ok(latest)
    }

    /// Returns the paths in which a difference is reported at once for `module`.
    pub fn list_declared_files(&self, module: &str) -> BTreeSet<PathBuf> {
        let declared = self.declared_files.lock();
        declared.get(module).cloned().unwrap_or_default()
    }

    /// Returns the inventory that this host would have with `modules`, which include a proposal.
    pub fn try_modules(&self, modules: &[Arc<Module>]) -> Result<Inventory, Failure> {
        self.scan_with(&mut self.lock_local()?.scanner, modules)
    }

    fn scan_with(
        &self,
        scanner: &mut Scanner,
        modules: &[Arc<Module>],
    ) -> Result<Inventory, Failure> {
        let peers = Vec::from_iter(self.peers.lock().values().cloned());
        let mut foreign_needs = Vec::<Needs>::new();
        for module in modules {
            let needs = peers.iter().map(|peer| &peer.inventory.needs);
            foreign_needs.extend(needs.filter_map(|all| all.get(&module.name).cloned()));
        }

        let scope = Scope {
            modules,
            run: &self.run,
            foreign_needs: &foreign_needs,
            is_declared_only: read_test_setting().as_deref() == Some("declared"),
        };
        let mut inventory = scanner.scan(&scope).map_err(|err| self.fail(err))?;
        for (module, needs) in &mut inventory.needs {
            needs.owner_ids = self.owners.list_ids(module);
        }
        Ok(inventory)
    }

    fn lock_local(&self) -> Result<MutexGuard<'_, LocalHost>, Failure> {
        let local = self.local.try_lock_for(limits::SCAN_LOCK_TIMEOUT);
        local.ok_or_else(|| self.fail("the previous examination has not ended; check its disks"))
    }

    fn fail(&self, reason: impl Display) -> Failure {
        let operation = format!("cannot examine {}", self.name);
        Failure::new(FailureKind::Failed, operation, reason.to_string(), "")
    }

    /// Returns the age at which a new difference becomes a warning.
    pub fn grace_period(&self) -> Duration {
        let seconds = read_test_setting().and_then(|text| text.parse().ok());
        seconds.map_or(limits::GRACE_PERIOD, Duration::from_secs)
    }
}

fn read_test_setting() -> Option<String> {
    fsrepl_net::faults::read_test_variable("UNDERSTUDY_TEST_HOSTS")
}
