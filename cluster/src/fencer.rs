//! Runs the fence agent on behalf of all processes of a node, so that they do not each run it.
//!
//! Engines can fence the peer without involving their daemon, so the processes of a node share the
//! fencing state through files in the run directory (docs/internals/formats.md).
//! [`cluster_core::quorum::fence`] makes the decisions.

use crate::module::launch_probe::find_start_problem;
use crate::module::process::{CommandError, CommandSpec};
use cluster_config::Fence;
use cluster_core::quorum::fence::{self, Attempt, AttemptState, FenceQuery, FenceStep};
use cluster_core::{Moment, NodeId};
use fsrepl::engine::offline::current_boot_id;
use fsrepl::wakeup::read_host_clock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The version of [`Record`].
const SCHEMA: u64 = 1;
/// The extension of the file that records the latest run of the fence agent.
const AGENT: &str = "json";
/// The extension of the file that holds the operator's confirmation that the peer is off. It is a
/// separate file so that a failing fence agent cannot overwrite it.
const CONFIRMED: &str = "confirmed";

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Record {
    schema: u64,
    /// The boot ID. The times in this record are on the monotonic clock of that boot.
    boot: String,
    attempt: Attempt,
    /// The error of the latest completed fencing attempt, if it failed.
    error: Option<String>,
}

impl Record {
    fn new(attempt: Attempt, error: Option<String>) -> Record {
        Record {
            schema: SCHEMA,
            boot: current_boot_id(),
            attempt,
            error,
        }
    }

    /// Returns `None` if the file is missing, damaged, or from another boot or version.
    fn read(path: &Path) -> Option<Record> {
        let record: Record = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        (record.schema == SCHEMA && record.boot == current_boot_id()).then_some(record)
    }

    /// Replaces the file atomically. It is not flushed, because it is void after a reboot.
    fn write(&self, path: &Path) -> io::Result<()> {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        fsrepl::os::durable::replace_without_flush(path, &serde_json::to_vec(self)?)
    }
}

/// The result of fencing since the last contact with the peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FenceStatus {
    /// The agent has succeeded, or the operator has confirmed that the peer is off.
    Fenced,
    /// The agent has failed with this error.
    Failed(String),
}

/// Fences the peer of one module.
#[derive(Debug)]
pub struct Fencer {
    config: Fence,
    run: PathBuf,
    module: String,
    local: NodeId,
    peer: NodeId,
    peer_name: String,
    /// The latest fencing attempt of this `Fencer`. It is kept in memory too, so that fencing works
    /// even if the run directory has no free space.
    latest: Mutex<Option<Record>>,
}

impl Fencer {
    /// Creates a fencer that shares its results with all others that use the directory `run`.
    pub fn new(
        config: Fence,
        run: &Path,
        module: &str,
        local: NodeId,
        (peer, peer_name): (NodeId, &str),
    ) -> Arc<Fencer> {
        Arc::new(Fencer {
            config,
            run: run.to_owned(),
            module: module.to_owned(),
            local,
            peer,
            peer_name: peer_name.to_owned(),
            latest: Mutex::default(),
        })
    }

    /// Returns how long this node waits before it runs the fence agent.
    pub fn delay_before_fencing(&self) -> Duration {
        fence::local_fence_delay(self.local, self.peer, self.config.delay)
    }

    /// Returns true if the peer is fenced. Otherwise starts the agent in the background if it is
    /// due. Never waits for the agent or for another process.
    pub fn check_fenced_or_start_fence_agent(self: &Arc<Self>, query: FenceQuery) -> bool {
        // Read the clock first: `query.since_contact` is relative to this moment, however long the
        // state files take to read.
        let now = read_host_clock();
        if self.is_power_off_confirmed(query.since_contact, now) {
            return true;
        }
        let lock = self.open_lock_file();
        // If locking fails for another reason, continue without the lock. The fence agent may then
        // run twice, which is better than not at all.
        if let Ok(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock) {
            return false;
        }
        let step = fence::decide_fence_step(
            self.read_latest_record().map(|record| record.attempt),
            query,
            now,
        );
        if step == FenceStep::Run {
            let (fencer, started) = (self.clone(), self.record_attempt_start());
            let spawned = std::thread::Builder::new()
                .name("fence".into())
                .spawn(move || drop(fencer.run_attempt(started)));
            if let Err(err) = spawned {
                self.record_attempt_result(
                    started,
                    Some(format!("failed to start a thread: {err}")),
                );
            }
        }
        // Unlock explicitly: a child that is being forked shares the descriptor, so closing it
        // would not release the lock.
        drop(lock.and_then(|lock| lock.unlock()));
        step == FenceStep::Fenced
    }

    /// Fences the peer for an `--accept` override and waits for the result. An earlier run of the
    /// agent does not count, because the peer may since have rebooted and started the module.
    pub fn fence_now(&self, since_contact: Duration) -> Result<(), CommandError> {
        if self.is_power_off_confirmed(since_contact, read_host_clock()) {
            return Ok(());
        }
        self.run_attempt(self.record_attempt_start())
    }

    /// Returns the result of fencing, if there is one since the last contact with the peer, which
    /// was `since_contact` ago.
    pub fn fence_status_since_last_contact(&self, since_contact: Duration) -> Option<FenceStatus> {
        let now = read_host_clock();
        if self.is_power_off_confirmed(since_contact, now) {
            return Some(FenceStatus::Fenced);
        }
        let record = self
            .read_latest_record()
            .filter(|record| now.saturating_sub(record.attempt.started) <= since_contact)?;
        match record.attempt.state {
            AttemptState::Succeeded => Some(FenceStatus::Fenced),
            _ => record.error.map(FenceStatus::Failed),
        }
    }

    fn is_power_off_confirmed(&self, since_contact: Duration, now: Moment) -> bool {
        let record = Record::read(&state_file_path(&self.run, self.peer, CONFIRMED));
        let query = FenceQuery {
            since_contact,
            may_run: false,
        };
        fence::decide_fence_step(record.map(|record| record.attempt), query, now)
            == FenceStep::Fenced
    }

    fn open_lock_file(&self) -> io::Result<File> {
        let path = state_file_path(&self.run, self.peer, "lock");
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        File::options().create(true).append(true).open(path)
    }

    fn read_latest_record(&self) -> Option<Record> {
        let shared = Record::read(&state_file_path(&self.run, self.peer, AGENT));
        // Take the newer of the record in the shared file and the one in memory. On a tie, the one
        // in memory is at least as current, so it is listed last, where `max_by_key` prefers it.
        [shared, self.latest.lock().clone()]
            .into_iter()
            .flatten()
            .max_by_key(|record| record.attempt.started)
    }

    fn store_record(&self, record: Record) {
        if let Err(err) = record.write(&state_file_path(&self.run, self.peer, AGENT)) {
            tracing::warn!(
                %err,
                "failed to record the fencing result for other processes; the fence agent may be \
                 run again"
            );
        }
        *self.latest.lock() = Some(record);
    }

    fn record_attempt_start(&self) -> Moment {
        let started = read_host_clock();
        let state = AttemptState::Running {
            deadline: started + self.config.timeout,
        };
        // The error of a failed attempt stays in the status while its retry runs.
        let error = self
            .read_latest_record()
            .and_then(|record| match record.attempt.state {
                AttemptState::Failed { ended } if started < ended + fence::RETRY_INTERVAL * 2 => {
                    record.error
                }
                _ => None,
            });
        self.store_record(Record::new(Attempt { started, state }, error));
        started
    }

    fn run_attempt(&self, started: Moment) -> Result<(), CommandError> {
        tracing::warn!(peer = self.peer_name, "fencing the peer");
        let (command, timeout) = (&self.config.command, self.config.timeout);
        let result = run_command(command, &self.module, &self.peer_name, timeout);
        self.record_attempt_result(started, result.as_ref().err().map(ToString::to_string));
        result
    }

    fn record_attempt_result(&self, started: Moment, error: Option<String>) {
        let state = if let Some(err) = &error {
            tracing::error!(peer = self.peer_name, err, "failed to fence the peer");
            AttemptState::Failed {
                ended: read_host_clock(),
            }
        } else {
            tracing::info!(peer = self.peer_name, "the peer is fenced");
            AttemptState::Succeeded
        };
        self.store_record(Record::new(Attempt { started, state }, error));
    }
}

/// Records the operator's statement that `peer` is powered off. It counts like a successful run
/// of the agent until the next contact with the peer.
pub fn record_manual_power_off_confirmation(run: &Path, peer: NodeId) -> io::Result<()> {
    let attempt = Attempt {
        started: read_host_clock(),
        state: AttemptState::Succeeded,
    };
    Record::new(attempt, None).write(&state_file_path(run, peer, CONFIRMED))
}

/// Returns the reason why fencing `node` would fail, if one is known. Never runs the agent.
pub fn find_fence_problem(
    config: &Fence,
    module: &str,
    node: &str,
    timeout: Duration,
) -> Option<String> {
    let program = config.command.first()?;
    if let Some(reason) = find_start_problem(&CommandSpec::new([program]), Path::new(program)) {
        return Some(format!("the fence agent {program} {reason}"));
    }
    let result = run_command(config.monitor.as_ref()?, module, node, timeout);
    result.err().map(|err| err.to_string())
}

fn run_command(
    command: &[String],
    module: &str,
    node: &str,
    timeout: Duration,
) -> Result<(), CommandError> {
    let plan = CommandSpec {
        command: command.iter().map(Into::into).collect(),
        environment: vec![
            ("UNDERSTUDY_NODE".to_owned(), node.to_owned()),
            ("UNDERSTUDY_MODULE".to_owned(), module.to_owned()),
        ],
        working_dir: "/".into(),
    };
    plan.run_and_require_success(&plan.program_name(), timeout)
}

fn state_file_path(run: &Path, peer: NodeId, extension: &str) -> PathBuf {
    run.join(format!("node/fence-{}.{extension}", peer.0))
}
