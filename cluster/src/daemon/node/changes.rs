//! The state of configuration changes on this node, including the lock of `config apply`.
//!
//! The lock excludes other runs, and records what must be undone if its run disappears. It is kept
//! in the run directory, so that it survives a restart of the daemon but not a reboot.

use super::applied_config::AppliedConfig;
use super::arbiter_record::ArbiterRecord;
use cluster_config::Cluster;
use crossbeam::channel::{Receiver, Sender, bounded};
use fsrepl::durable;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use uuid::Uuid;

/// The time after the last request of a run at which its lock expires.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// The name of the lock in the run directory.
const LOCK_FILE: &str = "apply.lock.json";

/// The lock of one run of `config apply`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ApplyLock {
    pub id: Uuid,
    /// True if the arbiter is suspended for all mirrors.
    pub pins_lease: bool,
    /// The modules that the run has stopped, and that start again when the lock ends.
    pub held: BTreeSet<String>,
}

/// The reason why the lock was not changed.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("another `understudy config apply` is in progress")]
    Busy,
    #[error("the lock of this `understudy config apply` has expired, or the node has rebooted")]
    Lost,
    #[error("cannot write the lock to the run directory: {0}")]
    Io(#[from] io::Error),
}

/// The state of configuration changes on this node.
pub struct ConfigChangeState {
    pub applied: AppliedConfig,
    pub arbiter: ArbiterRecord,
    path: PathBuf,
    /// The lock, and the time at which it was last renewed.
    lock: Mutex<Option<(ApplyLock, Instant)>>,
    /// Held from the removal of a lock until its modules have resumed. A run that began in between
    /// would take them for stopped by the operator, and would not restart them. Taken before `lock`.
    releasing: Mutex<()>,
    wake_ups: (Sender<()>, Receiver<()>),
}

impl ConfigChangeState {
    /// Reads the state that earlier daemons have left.
    pub fn load(config: &Path, state: &Path, run: &Path, cluster: &Cluster) -> ConfigChangeState {
        let path = run.join(LOCK_FILE);
        let lock = (std::fs::read(&path).ok()).and_then(|text| serde_json::from_slice(&text).ok());
        ConfigChangeState {
            applied: AppliedConfig::load(state, config),
            arbiter: ArbiterRecord::load(state, cluster),
            path,
            lock: Mutex::new(lock.map(|lock| (lock, Instant::now()))),
            releasing: Mutex::default(),
            wake_ups: bounded(1),
        }
    }

    /// Returns the lock, if a run holds it.
    pub fn current_lock(&self) -> Option<ApplyLock> {
        self.lock.lock().as_ref().map(|(lock, _)| lock.clone())
    }

    /// Returns true if `module` must not use the quorum or the fence agent.
    pub fn is_arbiter_suspended(&self, module: &str) -> bool {
        self.arbiter.is_unconfirmed(module) || self.current_lock().is_some_and(|one| one.pins_lease)
    }

    /// Returns true if a run has stopped `module` temporarily.
    pub fn is_held(&self, module: &str) -> bool {
        (self.current_lock()).is_some_and(|lock| lock.held.contains(module))
    }

    /// Acquires the lock for run `id`, unless that run holds it already. Waits for a release that
    /// is in progress.
    pub fn acquire(&self, id: Uuid) -> Result<(), LockError> {
        let _releasing = self.releasing.lock();
        let mut slot = self.lock.lock();
        match &*slot {
            Some((lock, _)) if lock.id != id => return Err(LockError::Busy),
            Some(_) => {}
            None => {
                let lock = ApplyLock {
                    id,
                    ..ApplyLock::default()
                };
                self.write(&lock)?;
                *slot = Some((lock, Instant::now()));
            }
        }
        self.wake_reconciler();
        Ok(())
    }

    /// Renews the lock of run `id`, and applies `change` to it.
    pub fn update(&self, id: Uuid, change: impl FnOnce(&mut ApplyLock)) -> Result<(), LockError> {
        let mut slot = self.lock.lock();
        let held = slot.as_mut().filter(|(lock, _)| lock.id == id);
        let (lock, renewed_at) = held.ok_or(LockError::Lost)?;
        let mut changed = lock.clone();
        change(&mut changed);
        if changed != *lock {
            self.write(&changed)?;
        }
        (*lock, *renewed_at) = (changed, Instant::now());
        Ok(())
    }

    /// Removes the lock of run `id`, and passes it to `resume` before another run can acquire one.
    /// Returns false if that run does not hold the lock.
    pub fn release(&self, id: Uuid, resume: impl FnOnce(&ApplyLock)) -> bool {
        self.release_if(|lock, _| lock.id == id, resume)
    }

    /// Like [`ConfigChangeState::release`], for a lock that has expired.
    pub fn release_expired(&self, resume: impl FnOnce(&ApplyLock)) {
        self.release_if(|_, renewed_at| renewed_at.elapsed() >= LOCK_TIMEOUT, resume);
    }

    /// Makes [`ConfigChangeState::wait_for_wake_up`] return.
    pub fn wake_reconciler(&self) {
        // If the channel is full, a wake-up is already pending.
        let _ = self.wake_ups.0.try_send(());
    }

    /// Waits for a wake-up. Returns false on timeout.
    pub fn wait_for_wake_up(&self, timeout: Duration) -> bool {
        self.wake_ups.1.recv_timeout(timeout).is_ok()
    }

    fn release_if(
        &self,
        should_release: impl FnOnce(&ApplyLock, Instant) -> bool,
        resume: impl FnOnce(&ApplyLock),
    ) -> bool {
        let _releasing = self.releasing.lock();
        let mut slot = self.lock.lock();
        let Some((lock, _)) = slot.take_if(|(lock, renewed_at)| should_release(lock, *renewed_at))
        else {
            return false;
        };
        // A file that remains only makes the next daemon wait until the lock expires again.
        let _ = std::fs::remove_file(&self.path);
        // The modules read the slot while they resume.
        drop(slot);
        resume(&lock);
        true
    }

    fn write(&self, lock: &ApplyLock) -> io::Result<()> {
        durable::replace_without_flush(&self.path, &serde_json::to_vec(lock)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: the next run saw a module that was about to resume as stopped.
    #[test]
    fn next_run_waits_until_the_modules_have_resumed() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let text = "schema = 1\nname = 'lab'\nkey_file = 'cluster.key'\n\
                    [[node]]\nname = 'a'\naddresses = ['10.0.0.1']\n";
        std::fs::write(dir.join("cluster.toml"), text).unwrap();
        let cluster = cluster_config::load_cluster(dir).unwrap();
        let changes = ConfigChangeState::load(dir, dir, dir, &cluster);
        let (first, second) = (Uuid::new_v4(), Uuid::new_v4());
        changes.acquire(first).unwrap();
        let (sender, acquired) = bounded(1);
        std::thread::scope(|scope| {
            assert!(changes.release(first, |_| {
                scope.spawn(|| sender.send(changes.acquire(second)));
                assert!(acquired.recv_timeout(Duration::from_millis(200)).is_err());
            }));
        });
        acquired.recv().unwrap().unwrap();
    }
}
