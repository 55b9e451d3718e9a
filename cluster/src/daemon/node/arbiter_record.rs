//! Records the arbiter on which the nodes of each mirror have last agreed. Two nodes cannot change
//! it at the same instant, and two arbiters could each grant the primary role.

use crate::state_file;
use cluster_config::{Cluster, Quorum};
use fsrepl::os::durable;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// The name of the record in the state directory.
const FILE: &str = "arbiters.json";
/// The version of its format.
const SCHEMA: u32 = 1;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Record {
    schema: u32,
    /// The fingerprint for each module, or `None` while a change is unconfirmed.
    modules: BTreeMap<String, Option<String>>,
}

/// The daemon's arbiter, and the mirrors whose peer may use another one.
pub struct ArbiterRecord {
    /// The fingerprint of the arbiter with which the daemon started.
    pub fingerprint: String,
    path: PathBuf,
    /// If false, a module without an entry may have used another arbiter.
    was_readable: bool,
    /// The content of the file. It is locked while the file is written.
    stored: Mutex<Record>,
    /// Never locked during I/O, because module threads read it.
    unconfirmed: Mutex<BTreeSet<String>>,
}

impl ArbiterRecord {
    /// Reads the record. A missing or invalid one counts as empty.
    pub fn load(state: &Path, cluster: &Cluster) -> ArbiterRecord {
        let path = state.join(FILE);
        let content = state_file::read(&path);
        let was_readable = content.is_ok();
        let record = content
            .unwrap_or_default()
            .and_then(|bytes| serde_json::from_slice::<Record>(&bytes).ok())
            .filter(|record| record.schema == SCHEMA);
        ArbiterRecord {
            fingerprint: compute_fingerprint(cluster),
            path,
            was_readable,
            stored: Mutex::new(record.unwrap_or_default()),
            unconfirmed: Mutex::default(),
        }
    }

    /// Compares the daemon's arbiter with the one that `module` last used. Call this before the
    /// module's thread starts.
    pub fn register(&self, module: &str) {
        let previous = self.stored.lock().modules.get(module).cloned();
        let is_unchanged = previous.map_or(self.was_readable, |known| {
            known.as_ref() == Some(&self.fingerprint)
        });
        if !is_unchanged {
            self.unconfirmed.lock().insert(module.to_owned());
        }
        if let Err(err) = self.store(module, is_unchanged) {
            tracing::warn!(module, %err, "failed to record the arbiter of the module");
        }
    }

    /// Durably records that the peer of `module` uses the same arbiter.
    pub fn confirm(&self, module: &str) -> io::Result<()> {
        self.store(module, true)?;
        self.unconfirmed.lock().remove(module);
        Ok(())
    }

    /// Returns true if the peer of `module` may use another arbiter.
    pub fn is_unconfirmed(&self, module: &str) -> bool {
        self.unconfirmed.lock().contains(module)
    }

    fn store(&self, module: &str, is_confirmed: bool) -> io::Result<()> {
        let mut stored = self.stored.lock();
        let mut modules = stored.modules.clone();
        let fingerprint = is_confirmed.then(|| self.fingerprint.clone());
        modules.insert(module.to_owned(), fingerprint);
        if modules != stored.modules {
            let record = Record {
                schema: SCHEMA,
                modules,
            };
            durable::replace_file(&self.path, json!(record).to_string().as_bytes())?;
            *stored = record;
        }
        Ok(())
    }
}

/// Returns a digest of the settings that decide which of two isolated nodes continues. Paths are
/// omitted, because they may differ between nodes. With a witness or etcd, that decision depends
/// neither on timings nor on fencing.
fn compute_fingerprint(cluster: &Cluster) -> String {
    let times = [cluster.profile.degrade, cluster.profile.promote];
    let settings = match &cluster.quorum {
        Some(Quorum::Witness { address, .. }) => json!(["witness", address]),
        Some(Quorum::Etcd(etcd)) => json!(["etcd", cluster.name, etcd.endpoints]),
        Some(Quorum::Tiebreaker { address }) => json!(["tiebreaker", address, times]),
        Some(Quorum::Disabled) | None => json!(["none", cluster.fence.is_some(), times]),
    };
    blake3::hash(settings.to_string().as_bytes()).to_hex()[..16].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_record_is_no_agreement() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let text = "schema = 1\nname = 'c'\nkey_file = 'k'\n\
                    [[node]]\nname = 'a'\naddresses = ['10.0.0.1']\n";
        std::fs::write(dir.join("cluster.toml"), text).unwrap();
        std::os::unix::fs::symlink(FILE, dir.join(FILE)).unwrap();
        let record = ArbiterRecord::load(dir, &cluster_config::load_cluster(dir).unwrap());
        record.register("db");
        assert!(record.is_unconfirmed("db"));
        record.confirm("db").unwrap();
        record.register("db");
        assert!(!record.is_unconfirmed("db"));
    }
}
