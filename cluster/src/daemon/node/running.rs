//! The parts of the running configuration that change while the daemon runs, and the result of
//! their last comparison with the files.

use super::engine_cache::EngineCache;
use crate::engine::RunningSettings;
use crate::io_queue::IoQueue;
use crate::shared_value::SharedValue;
use cluster_api::status::ConfigStatus;
use cluster_config::Notify;
use fsrepl::event_flag::EventFlag;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// What this node is known to run, in addition to the settings with which the daemon started.
#[derive(Default)]
pub struct RunningConfig {
    /// The notification channels in use.
    pub notify: SharedValue<Notify>,
    /// The number of reloads so far.
    pub reloads: AtomicU64,
    /// The result of the last comparison, which is also sent to the other nodes.
    pub status: SharedValue<ConfigStatus>,
    /// The settings that each module's engine has reported.
    pub engines: EngineCache<RunningSettings>,
    /// Wakes the thread that reopens outdated replication sessions.
    pub is_session_check_due: Arc<EventFlag>,
    /// The modules with an outdated replication session, and when each was first found.
    pub outdated_sessions: Mutex<BTreeMap<String, Instant>>,
    /// Held while the key files are reloaded or changed, and while a push relinks them.
    pub key_files: Mutex<()>,
    /// Runs a comparison for each item. It is set once the modules are loaded.
    pub comparisons: OnceLock<IoQueue<()>>,
}

impl RunningConfig {
    /// Returns the directories that the engine with this PID replicates, if it has been queried.
    pub fn directories_of_engine(&self, module: &str, pid: u32) -> Option<Vec<PathBuf>> {
        let settings = self.engines.get(module, pid)?;
        let directories = settings.spec.directories.iter();
        Some(
            directories
                .map(|directory| directory.path.clone())
                .collect(),
        )
    }
}
