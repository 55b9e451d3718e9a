//! Keeps the comparison of the files with the running configuration current.
//!
//! An idle node only reads the metadata of its files. They are parsed after they have changed, and
//! compared after they or the state of a module have changed, and for as long as they differ.
//! A change also makes the daemon protect the secrets in them.

use super::pending_changes::{Files, list_pending_changes, list_unreported_engines};
use crate::daemon::node::Node;
use crate::io_queue::IoQueue;
use cluster_api::status::{ConfigStatus, PendingChange};
use cluster_config::access::{restrict_environment_file, restrict_settings_file};
use cluster_config::changes::KeyChange;
use cluster_config::load::{CLUSTER_FILE, MODULE_FILE, MODULES_DIR, list_module_names};
use cluster_config::push::{FileImage, pack_config_dir};
use cluster_config::secrets::ENV_FILE;
use cluster_config::{Cluster, Module, Quorum, limits};
use parking_lot::Mutex;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, SystemTime};

/// The interval between comparisons, and thus the delay until other nodes report a difference.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The time for which a status request waits for a comparison.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(300);
/// The number of changes that the status lists for each node.
const MAX_LISTED_CHANGES: usize = 32;

/// Starts comparing for as long as the daemon runs.
pub fn spawn_monitor(node: &Arc<Node>) -> std::io::Result<()> {
    let (weak_node, cache) = (Arc::downgrade(node), Mutex::new(Cache::default()));
    let comparisons = IoQueue::new(1, move |(), _| {
        if let Some(node) = weak_node.upgrade() {
            cache.lock().update_status(&node);
        }
    });
    let _ = node.running.comparisons.set(comparisons);
    let node = Arc::downgrade(node);
    let poll_loop = move || {
        while let Some(node) = node.upgrade() {
            refresh(&node);
            drop(node);
            std::thread::sleep(POLL_INTERVAL);
        }
    };
    let thread = std::thread::Builder::new().name("config-watch".into());
    thread.spawn(poll_loop).map(drop)
}

/// Repeats the comparison, and waits briefly for it. A hung disk leaves the previous result.
pub fn refresh(node: &Node) {
    if let Some(comparisons) = node.running.comparisons.get() {
        comparisons.push(());
        comparisons.flush(REFRESH_TIMEOUT);
    }
}

/// Makes the files the base of the next rollback, if they are the ones that were last loaded. A
/// module or a `cluster.toml` with `pending` changes keeps its previous base. The others advance,
/// so that a rollback never undoes a change that was completed in the meantime.
pub fn save_applied_files(node: &Node, pending: &[(Option<String>, KeyChange)]) {
    let applied = &node.changes.applied;
    let Some(mut files) = pack_config_dir(&node.config.dir)
        .ok()
        .filter(|it| applied.is_accepted(it))
    else {
        return;
    };
    let unreported = list_unreported_engines(node);
    let is_pending = |file: &FileImage| {
        let module = file.module_name();
        pending.iter().any(|(name, _)| name.as_deref() == module)
            || unreported.iter().any(|name| Some(&**name) == module)
    };
    let previous = applied.files();
    // Without a previous base, a rollback to a part of the files would remove the rest.
    if previous.is_empty() && files.iter().any(is_pending) {
        return;
    }
    files.retain(|file| !is_pending(file));
    files.extend(previous.into_iter().filter(is_pending));
    files.sort_by(|a, b| a.path.cmp(&b.path));
    if let Err(err) = applied.store_files(files) {
        tracing::warn!(%err, "failed to save the configuration for a later rollback");
    }
}

#[derive(Default)]
struct Cache {
    /// The result of [`stamp_files`] before `files` was loaded.
    stamp: Option<u64>,
    files: Option<Files>,
    /// The version of the modules' state and the number of reloads at the last comparison.
    versions: (u64, u64),
    /// True if the last comparison included every engine and found no difference.
    is_final: bool,
}

impl Cache {
    fn update_status(&mut self, node: &Node) {
        let versions = (
            node.status_store.advertised_state_version(),
            node.running.reloads.load(SeqCst),
        );
        let cluster = self.files.as_ref().map(|files| &files.cluster);
        let stamp = stamp_files(&node.config.dir, cluster.unwrap_or(&node.config.cluster));
        // Invalid files may be repaired elsewhere, for example by creating a missing key file.
        if stamp.is_none() || stamp != self.stamp || self.files.is_none() {
            restrict_settings_files(&node.config.dir);
            crate::redaction::try_refresh_secrets();
            (self.stamp, self.files) = (stamp, Files::load(node));
            restrict_environment_files(node, self.files.as_ref());
        } else if versions == self.versions && self.is_final {
            return;
        }
        self.versions = versions;
        let files = self.files.as_ref();
        let changes = files.map_or_else(Vec::new, |files| list_pending_changes(node, files));
        self.is_final = changes.is_empty() && list_unreported_engines(node).is_empty();
        if files.is_some() && !node.operations.is_applying() {
            save_applied_files(node, &changes);
        }
        let omitted = changes.len().saturating_sub(MAX_LISTED_CHANGES);
        let listed = changes.into_iter().take(MAX_LISTED_CHANGES);
        let pending = listed.map(|(module, change)| PendingChange {
            module,
            key: change.key,
            change: change.kind.into(),
            activation: change.activation.into(),
        });
        let status = ConfigStatus {
            is_invalid: files.is_none(),
            pending: pending.collect(),
            omitted,
        };
        let previous = node.running.status.replace(status.clone());
        if previous != status {
            node.peers.outboxes.broadcast_module_digests();
        }
    }
}

/// Closes the `cluster.toml` and each `module.toml` in `dir` that all users can read. This includes
/// files without a secret, because an editor keeps the mode when one is added.
fn restrict_settings_files(dir: &Path) {
    let mut paths = vec![dir.join(CLUSTER_FILE)];
    // A failure is reported as an invalid configuration.
    for module in list_module_names(dir).unwrap_or_default() {
        paths.push(dir.join(MODULES_DIR).join(module).join(MODULE_FILE));
    }

    for path in paths {
        log_restriction(&path, restrict_settings_file(&path));
    }
}

/// Closes each `.env` that all users can read, including those that removed modules have left.
fn restrict_environment_files(node: &Node, files: Option<&Files>) {
    let restrict = |dir: &Path, module: Option<&Module>| {
        let path = dir.join(ENV_FILE);
        log_restriction(&path, restrict_environment_file(&path, module));
    };
    restrict(&node.config.dir, None);

    // A failure is reported as an invalid configuration.
    let entries = node.config.dir.join(MODULES_DIR).read_dir();
    for entry in entries.into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let running = node.modules.get(&name).map(|handle| handle.module);
        let edited = files.and_then(|files| files.find_module(&name));
        if entry.path().is_dir() {
            restrict(&entry.path(), edited.or(running.as_deref()));
        }
    }
}

fn log_restriction(path: &Path, result: std::io::Result<bool>) {
    let file = path.display();
    match result {
        Ok(false) => {}
        Ok(true) => tracing::info!("{file} was readable by all users, and is now private"),
        Err(err) => tracing::warn!(
            %err,
            "failed to restrict the access to {file}; give it mode 0600, or 0640 and the group \
             that must read it"
        ),
    }
}

/// Returns a value that changes with any configuration or key file. Returns `None` if a file has
/// changed so recently that another change could get the same timestamp.
fn stamp_files(dir: &Path, cluster: &Cluster) -> Option<u64> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let witness_key = match &cluster.quorum {
        Some(Quorum::Witness { key_file, .. }) => Some(key_file.clone()),
        _ => None,
    };
    let roots = [dir.join(CLUSTER_FILE), dir.join(MODULES_DIR)];
    let roots = roots.into_iter().chain([cluster.key_file.clone()]);
    let mut paths: Vec<_> = roots.chain(witness_key).map(|path| (path, 0)).collect();
    paths.extend(find_environment_file(dir).map(|path| (path, 0)));

    let mut hasher = DefaultHasher::new();
    while let Some((path, depth)) = paths.pop() {
        let Ok(found) = path.metadata() else { continue };
        if found.ctime().unsigned_abs().abs_diff(now.as_secs()) <= 1 {
            return None;
        }
        (found.ino(), found.ctime(), found.ctime_nsec()).hash(&mut hasher);
        // A module's directory may be a symbolic link, but nothing in it may be one.
        let is_followed = found.is_dir() && (depth <= 1 || !path.is_symlink());
        if is_followed && depth <= limits::MAX_DEPTH + 1 {
            let entries = path.read_dir().into_iter().flatten().flatten();
            let visible = entries.filter(|entry| entry.file_name().as_encoded_bytes()[0] != b'.');
            let bounded = visible.take(limits::MAX_MODULE_FILES);
            paths.extend(bounded.map(|entry| (entry.path(), depth + 1)));
            paths.extend(find_environment_file(&path).map(|path| (path, depth + 1)));
        }
    }
    Some(hasher.finish())
}

/// Returns the `.env` in `dir`, unless it is a link, which may lead into a suspended mount.
fn find_environment_file(dir: &Path) -> Option<PathBuf> {
    let path = dir.join(ENV_FILE);
    path.symlink_metadata().ok()?.is_file().then_some(path)
}
