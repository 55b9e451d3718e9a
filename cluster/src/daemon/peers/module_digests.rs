//! Caches the digests of the module directories, which are sent to the other nodes.

use crate::io_queue::BoundedReader;
use crate::module::limits::DIGEST_READ_TIMEOUT;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long the digests are cached. They are sent with every state change, and a failover of many
/// modules must not reread all directories each time.
const DIGEST_CACHE_TTL: Duration = Duration::from_secs(5);

/// The digest of each module directory, by module name.
pub struct ModuleDigests {
    reader: BoundedReader<BTreeMap<String, String>>,
    cache: Mutex<Option<(Instant, BTreeMap<String, String>)>>,
}

impl ModuleDigests {
    /// Creates an empty cache for the configuration directory `config`.
    pub fn new(config: &Path) -> ModuleDigests {
        let config = config.to_owned();
        let reader: BoundedReader<BTreeMap<String, String>> = BoundedReader::new(move || {
            let names = cluster_config::load::list_module_names(&config).unwrap_or_default();
            let digest = |name: String| {
                let dir = config.join("modules").join(&name);
                let digest = cluster_config::load::compute_module_digest(&dir).ok()?;
                Some((name, digest))
            };
            names.into_iter().filter_map(digest).collect()
        });
        ModuleDigests {
            reader,
            cache: Mutex::default(),
        }
    }

    /// Returns the digests, and reads the directories if the cache has expired.
    pub fn get(&self) -> BTreeMap<String, String> {
        let mut cache = self.cache.lock();
        if let Some((at, digests)) = &*cache
            && at.elapsed() < DIGEST_CACHE_TTL
        {
            return digests.clone();
        }
        let digests = self.reader.read(DIGEST_READ_TIMEOUT);
        *cache = Some((Instant::now(), digests.clone()));
        digests
    }

    /// Makes the next [`ModuleDigests::get`] read the directories.
    pub fn invalidate(&self) {
        *self.cache.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// Regression test: the digests from before a reload were sent for several more seconds.
    #[test]
    fn changed_files_are_read_after_an_invalidation() {
        let config = tempfile::tempdir().unwrap();
        let dir = config.path().join("modules/web");
        fs::create_dir_all(&dir).unwrap();
        let digests = ModuleDigests::new(config.path());
        for text in ["schema = 1", "schema = 2"] {
            fs::write(dir.join("module.toml"), text).unwrap();
            let expected = cluster_config::load::compute_module_digest(&dir).unwrap();
            // A read can time out on a busy machine.
            let is_current = (0..10).any(|_| {
                digests.invalidate();
                digests.get().get("web") == Some(&expected)
            });
            assert!(is_current);
        }
    }
}
