//! The locks that operations hold on one node. This module performs no I/O.
//!
//! A lock excludes other operations, and records what must be undone if its operation disappears.
//! Failover never looks at it.

use cluster_api::operation::{OperationKind, OperationStatus, Scope};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The time after the last request of an operation at which its lock expires.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// The time without a request after which an operation may have disappeared.
pub const SILENCE: Duration = Duration::from_secs(3);

/// Returns true if `wanted` may begin while `running` holds a lock.
pub fn may_overlap(running: &Scope, wanted: &Scope) -> bool {
    use OperationKind::{
        Apply, Backup, Command, KeyRotation, NodeMaintenance, Protect, Repair, Restore, Rewind,
        VolumeCheck,
    };
    if running
        .module
        .as_deref()
        .is_some_and(|module| !wanted.includes(module))
    {
        return true;
    }
    match wanted.kind {
        // A backup fails by itself if its view is lost, but would accept partly restored files.
        Backup => !running.rewrites_data(),
        Apply | KeyRotation | NodeMaintenance | Restore | Rewind | VolumeCheck | Repair
        | Protect | Command => false,
    }
}

/// The lock of one operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    pub operation: OperationStatus,
    /// True if the arbiter is suspended for all mirrors.
    pub pins_lease: bool,
    /// The modules that the operation has stopped, and that start again when the lock ends.
    pub held: BTreeSet<String>,
    /// The modules that an operator has stopped meanwhile. The operation must not start them.
    pub stopped: BTreeSet<String>,
    /// True after `shutdown`, whose effect ends with the daemon. The operation must therefore
    /// restart neither a module nor the daemon.
    #[serde(skip)]
    pub is_shutting_down: bool,
    /// The time of the operation's last request. After a restart of the daemon, it is the start.
    #[serde(skip, default = "Instant::now")]
    pub renewed_at: Instant,
}

impl Lock {
    /// Returns true if `module` must not start by itself.
    pub fn keeps_stopped(&self, module: &str) -> bool {
        self.held.contains(module) || self.forbids_start(module)
    }

    /// Returns true if the operation is a restore, a rewind or a volume check of `module`.
    pub fn rewrites(&self, module: &str) -> bool {
        self.operation.scope.rewrites_data() && self.operation.scope.includes(module)
    }

    /// Returns true if not even the operation may start `module`.
    pub fn forbids_start(&self, module: &str) -> bool {
        self.stopped.contains(module)
            || self.is_shutting_down && self.operation.scope.includes(module)
    }

    /// Returns the time since the operation's last request.
    pub fn silence(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.renewed_at)
    }

    /// Asks the operation to end. The first reason is kept.
    pub fn interrupt(&mut self, reason: &str) {
        self.operation
            .interruption
            .get_or_insert_with(|| reason.to_owned());
    }
}

/// The state in which an operator's command leaves a module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Override {
    Stopped,
    Started,
}

/// All locks of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Locks(Vec<Lock>);

impl Locks {
    pub fn iter(&self) -> impl Iterator<Item = &Lock> {
        self.0.iter()
    }

    pub fn get_mut(&mut self, id: Uuid) -> Option<&mut Lock> {
        self.0.iter_mut().find(|lock| lock.operation.id == id)
    }

    /// Returns an operation other than `id` that excludes `wanted`.
    pub fn find_conflict(&self, id: Uuid, wanted: &Scope) -> Option<&OperationStatus> {
        let mut others = self.iter().map(|lock| &lock.operation);
        others.find(|other| other.id != id && !may_overlap(&other.scope, wanted))
    }

    /// Returns the lock of `operation`, which is created if necessary.
    ///
    /// # Errors
    /// Returns the operation that excludes it.
    pub fn acquire(
        &mut self,
        operation: OperationStatus,
        now: Instant,
    ) -> Result<&mut Lock, Box<OperationStatus>> {
        if let Some(other) = self.find_conflict(operation.id, &operation.scope) {
            return Err(Box::new(other.clone()));
        }
        let known = self
            .iter()
            .position(|lock| lock.operation.id == operation.id);
        let index = known.unwrap_or_else(|| {
            self.0.push(Lock {
                operation,
                pins_lease: false,
                held: BTreeSet::new(),
                stopped: BTreeSet::new(),
                is_shutting_down: false,
                renewed_at: now,
            });
            self.0.len() - 1
        });
        Ok(&mut self.0[index])
    }

    pub fn remove(&mut self, id: Uuid) -> Option<Lock> {
        let index = self.iter().position(|lock| lock.operation.id == id)?;
        Some(self.0.remove(index))
    }

    /// Interrupts the operations on `module`, because an operator has taken control of it.
    pub fn override_module(&mut self, module: &str, state: Override, reason: &str) {
        for lock in self
            .0
            .iter_mut()
            .filter(|lock| lock.operation.scope.includes(module))
        {
            lock.interrupt(reason);
            lock.held.remove(module);
            match state {
                Override::Stopped => lock.stopped.insert(module.to_owned()),
                Override::Started => lock.stopped.remove(module),
            };
        }
    }

    /// Interrupts all operations, because the node stops all modules.
    pub fn shut_down(&mut self, reason: &str) {
        for lock in &mut self.0 {
            lock.interrupt(reason);
            lock.is_shutting_down = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use OperationKind::*;

    fn acquire(locks: &mut Locks, id: u128, scope: Scope) -> Option<&mut Lock> {
        let operation = OperationStatus {
            id: Uuid::from_u128(id),
            scope,
            node: "a".into(),
            since: None,
            step: String::new(),
            interruption: None,
        };
        locks.acquire(operation, Instant::now()).ok()
    }

    #[test]
    fn only_other_modules_and_backups_overlap() {
        let cluster = [Apply, KeyRotation, NodeMaintenance].map(Scope::for_cluster);
        let on = |module| [Restore, Repair, Command].map(|kind| Scope::for_module(kind, module));
        let backup = Scope::for_module(Backup, "db");
        for running in cluster.iter().chain(&on("db")) {
            for wanted in cluster.iter().chain(&on("db")) {
                assert!(!may_overlap(running, wanted), "{wanted} during {running}");
            }
            for wanted in &on("web") {
                assert_eq!(may_overlap(running, wanted), running.module.is_some());
            }
            assert_eq!(may_overlap(running, &backup), running.kind != Restore);
        }
    }

    #[test]
    fn stop_interrupts_only_the_operation_on_its_module_and_ends_the_hold() {
        let mut locks = Locks::default();
        for (id, module) in [(1, "db"), (2, "web")] {
            let lock = acquire(&mut locks, id, Scope::for_module(Restore, module)).unwrap();
            lock.held.insert(module.into());
        }
        assert!(acquire(&mut locks, 3, Scope::for_cluster(Apply)).is_none());
        locks.override_module("db", Override::Stopped, "first");
        locks.override_module("db", Override::Stopped, "second");

        // Acquiring a lock again must not forget the stop.
        let db = acquire(&mut locks, 1, Scope::for_module(Restore, "db")).unwrap();
        assert_eq!(db.operation.interruption.as_deref(), Some("first"));
        assert!(db.held.is_empty() && db.keeps_stopped("db"));
        let web = locks.remove(Uuid::from_u128(2)).unwrap();
        assert!(web.operation.interruption.is_none() && web.held.contains("web"));
    }

    #[test]
    fn shutdown_forbids_starts_only_until_the_next_daemon() {
        let mut locks = Locks::default();
        acquire(&mut locks, 1, Scope::for_cluster(Apply)).unwrap();
        locks.shut_down("reason");
        assert!(locks.iter().all(|lock| lock.forbids_start("db")));
        let loaded: Locks = serde_json::from_value(serde_json::json!(locks)).unwrap();
        assert!(
            loaded
                .iter()
                .all(|lock| !lock.keeps_stopped("db") && lock.operation.interruption.is_some())
        );
    }
}
