//! The locks of operations on this node, and the operations that it coordinates.
//!
//! Both are kept in the run directory, so that they survive a restart of the daemon but
//! not a reboot.

use crate::module::process::Process;
use cluster_api::operation::{OperationKind, OperationStatus};
use cluster_ops::journal::locate_directory;
use cluster_ops::lock::{Lock, Locks};
use cluster_ops::worker::INTENT_EXTENSION;
use fsrepl::os::durable;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;
use uuid::Uuid;

/// The name of the locks in the run directory. It includes the version of the format.
const LOCK_FILE: &str = "operations.lock-1";

/// The operations that involve this node.
pub struct Operations {
    path: PathBuf,
    /// Module threads take this lock, so it is never held during I/O.
    locks: Mutex<Locks>,
    /// See [`Operations::begin_change`].
    changes: Mutex<()>,
    /// The unfinished operations that have an intent, each with its worker if that is a child of
    /// this daemon.
    pub workers: Mutex<BTreeMap<Uuid, Option<Process>>>,
    /// The operations that run in a thread of this daemon.
    pub threads: Mutex<BTreeSet<Uuid>>,
}

/// Exclusive permission to change the locks, and to start the modules that they keep stopped.
pub struct LockChange<'a> {
    operations: &'a Operations,
    _guard: MutexGuard<'a, ()>,
}

impl LockChange<'_> {
    /// Applies `change`. It takes effect even if the locks cannot be saved for the next daemon.
    pub fn update<T>(&self, change: impl FnOnce(&mut Locks) -> T) -> (T, io::Result<()>) {
        let mut locks = self.operations.locks.lock();
        let before = locks.clone();
        let result = change(&mut locks);
        let text = (*locks != before).then(|| serde_json::json!(*locks).to_string());
        drop(locks);
        let save =
            |text: String| durable::replace_without_flush(&self.operations.path, text.as_bytes());
        (result, text.map_or(Ok(()), save))
    }
}

impl Operations {
    /// Reads the state that earlier daemons have left.
    pub fn load(run: &Path) -> Operations {
        let path = run.join(LOCK_FILE);
        let locks = std::fs::read(&path)
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok());
        let read_id = |entry: std::fs::DirEntry| {
            let name = entry.file_name();
            let id = name
                .to_str()?
                .strip_suffix(INTENT_EXTENSION)?
                .strip_suffix('.')?;
            Some((id.parse().ok()?, None))
        };
        let entries = std::fs::read_dir(locate_directory(run))
            .into_iter()
            .flatten()
            .flatten();
        Operations {
            path,
            locks: Mutex::new(locks.unwrap_or_default()),
            changes: Mutex::default(),
            workers: Mutex::new(entries.filter_map(read_id).collect()),
            threads: Mutex::default(),
        }
    }

    /// Waits for any other change. Holding the result until a module has received its start orders
    /// that start before an operator's stop, and before the survey of the next operation.
    pub fn begin_change(&self) -> LockChange<'_> {
        LockChange {
            operations: self,
            _guard: self.changes.lock(),
        }
    }

    /// Returns a copy of the locks.
    pub fn locks(&self) -> Locks {
        self.locks.lock().clone()
    }

    pub fn any(&self, test: impl FnMut(&Lock) -> bool) -> bool {
        self.locks.lock().iter().any(test)
    }

    pub fn list(&self) -> Vec<OperationStatus> {
        self.locks
            .lock()
            .iter()
            .map(|lock| lock.operation.clone())
            .collect()
    }

    /// Renews the lock of operation `id`, and records its progress. Returns false if it has none.
    pub fn renew(&self, id: Uuid, progress: &str) -> bool {
        let renew = |lock: &mut Lock| {
            lock.renewed_at = Instant::now();
            progress.clone_into(&mut lock.operation.step);
        };
        self.locks.lock().get_mut(id).map(renew).is_some()
    }

    /// Returns true if this node coordinates operation `id`, and it has not ended.
    pub fn is_running(&self, id: Uuid) -> bool {
        let is_thread = self.threads.lock().contains(&id);
        is_thread || self.workers.lock().contains_key(&id)
    }

    /// Returns true while the configuration is being changed.
    pub fn is_applying(&self) -> bool {
        self.any(|lock| lock.operation.scope.kind == OperationKind::Apply)
    }

    /// Returns true if `module` must not start by itself, because of an operation.
    pub fn keeps_stopped(&self, module: &str) -> bool {
        self.any(|lock| lock.keeps_stopped(module))
    }
}
