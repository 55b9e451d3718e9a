//! Stores the last configuration that was completely in effect, which a rollback restores, and the
//! history by which a node notices that it has missed a change.

use crate::state_file;
use cluster_api::apply::History;
use cluster_config::push::{FileImage, compute_revision, pack_config_dir};
use fsrepl::os::durable;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

/// The name of the record in the state directory.
const FILE: &str = "applied-config";
/// The version of its format.
const SCHEMA: u32 = 1;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    schema: u32,
    history: History,
    /// It is empty until a configuration has been in effect.
    files: Vec<FileImage>,
    /// The last revision that this node is known to have had in common with another one. Files
    /// with another revision contain local edits, even if they have been loaded.
    #[serde(default)]
    shared_revision: Option<String>,
}

/// The configurations that this node has loaded and applied.
pub struct AppliedConfig {
    path: PathBuf,
    /// The content of the file. It is locked while the file is written.
    stored: Mutex<Record>,
    /// The revision that was last loaded or received.
    accepted: Mutex<Option<String>>,
}

impl AppliedConfig {
    /// Reads the record, and accepts the files in `config`. An unusable record counts as empty.
    pub fn load(state: &Path, config: &Path) -> AppliedConfig {
        let path = state.join(FILE);
        let content = state_file::read(&path);
        // No files have this revision, so they are not replaced without confirmation.
        let unknown_revision = content.is_err().then(String::new);
        let record = content
            .unwrap_or_default()
            .and_then(|bytes| rmp_serde::from_slice::<Record>(&bytes).ok())
            .filter(|record| record.schema == SCHEMA);
        let applied = AppliedConfig {
            path,
            stored: Mutex::new(record.unwrap_or_default()),
            accepted: Mutex::default(),
        };
        applied.accept_files(config);
        // The files with which a node first starts come from the setup of the cluster.
        let first = unknown_revision.or_else(|| applied.accepted.lock().clone());
        let mut stored = applied.stored.lock();
        stored.shared_revision = stored.shared_revision.take().or(first);
        drop(stored);
        applied
    }

    /// Records that the files in `config` have been loaded or received.
    pub fn accept_files(&self, config: &Path) {
        let files = pack_config_dir(config).ok();
        *self.accepted.lock() = files.as_deref().map(compute_revision);
    }

    /// Returns true if `files` were the last to be loaded or received.
    pub fn is_accepted(&self, files: &[FileImage]) -> bool {
        *self.accepted.lock() == Some(compute_revision(files))
    }

    /// Durably records that another node has `revision` too. A failure is only logged, because it
    /// merely makes the next replacement of the files ask for confirmation.
    pub fn mark_shared(&self, revision: String) {
        if let Err(err) = self.update(|record| record.shared_revision = Some(revision)) {
            tracing::warn!(%err, "failed to record the revision of the configuration");
        }
    }

    /// Returns true if `files` contain changes that no other node is known to have.
    pub fn has_local_edits(&self, files: &[FileImage]) -> bool {
        self.stored.lock().shared_revision != Some(compute_revision(files))
    }

    /// Returns the last configuration that was completely in effect. It is empty if there is none.
    pub fn files(&self) -> Vec<FileImage> {
        self.stored.lock().files.clone()
    }

    /// Returns the runs of `config apply` in which this node took part.
    pub fn history(&self) -> History {
        self.stored.lock().history.clone()
    }

    /// Durably records that `files` are completely in effect.
    pub fn store_files(&self, files: Vec<FileImage>) -> io::Result<()> {
        self.update(|record| record.files = files)
    }

    /// Durably replaces the history.
    pub fn store_history(&self, history: History) -> io::Result<()> {
        self.update(|record| record.history = history)
    }

    fn update(&self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let mut stored = self.stored.lock();
        let mut record = Record {
            schema: SCHEMA,
            ..stored.clone()
        };
        change(&mut record);
        if record != *stored {
            let bytes = rmp_serde::to_vec_named(&record).map_err(io::Error::other)?;
            durable::replace_file(&self.path, &bytes)?;
            *stored = record;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_may_have_local_edits_if_the_record_is_unreadable() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        std::fs::write(dir.join("cluster.toml"), "").unwrap();
        let files = pack_config_dir(dir).unwrap();
        assert!(!AppliedConfig::load(dir, dir).has_local_edits(&files));
        std::fs::create_dir(dir.join(FILE)).unwrap();
        assert!(AppliedConfig::load(dir, dir).has_local_edits(&files));
    }
}
