//! Caches the settings that each engine has reported.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The last report of each module's engine. The settings of an engine change only at the daemon's
/// request, so a report is valid until [`EngineCache::invalidate`] is called.
pub struct EngineCache<T> {
    /// Never held during a query.
    entries: Mutex<BTreeMap<String, Entry<T>>>,
}

struct Entry<T> {
    /// The number of invalidations so far.
    epoch: u64,
    /// The PID of the engine and its report.
    report: Option<(u32, Arc<T>)>,
}

impl<T> Default for EngineCache<T> {
    fn default() -> Self {
        EngineCache {
            entries: Mutex::default(),
        }
    }
}

impl<T> EngineCache<T> {
    /// Returns the cached report of the engine with this PID.
    pub fn get(&self, module: &str, pid: u32) -> Option<Arc<T>> {
        self.with_entry(module, |entry| {
            let (known, report) = entry.report.as_ref()?;
            (*known == pid).then(|| report.clone())
        })
    }

    /// Returns the cached report, or else the result of `query`. A result is not cached if the
    /// entry was invalidated meanwhile, because the engine may have responded before its reload.
    pub fn get_or_query(
        &self,
        module: &str,
        pid: u32,
        query: impl FnOnce() -> Option<T>,
    ) -> Option<Arc<T>> {
        if let Some(report) = self.get(module, pid) {
            return Some(report);
        }
        let epoch = self.with_entry(module, |entry| entry.epoch);
        let report = Arc::new(query()?);
        self.with_entry(module, |entry| {
            if entry.epoch == epoch {
                entry.report = Some((pid, report.clone()));
            }
        });
        Some(report)
    }

    /// Discards the report of `module`. Call it after the engine was sent a reload.
    pub fn invalidate(&self, module: &str) {
        self.with_entry(module, |entry| {
            entry.epoch += 1;
            entry.report = None;
        });
    }

    fn with_entry<R>(&self, module: &str, access: impl FnOnce(&mut Entry<T>) -> R) -> R {
        let mut entries = self.entries.lock();
        access(entries.entry(module.to_owned()).or_insert(Entry {
            epoch: 0,
            report: None,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_is_cached_for_one_process_until_it_is_invalidated() {
        let cache = EngineCache::default();
        let query = |pid, value| *cache.get_or_query("db", pid, || Some(value)).unwrap();
        assert_eq!((query(7, "first"), query(7, "second")), ("first", "first"));
        assert_eq!(query(8, "third"), "third");
        cache.invalidate("db");
        assert_eq!(query(8, "fourth"), "fourth");
    }

    /// Regression test: `config apply` waited in vain for a quorum that was already in effect.
    #[test]
    fn report_that_overlaps_a_reload_is_not_cached() {
        let cache = EngineCache::default();
        cache.get_or_query("db", 7, || {
            cache.invalidate("db");
            Some("before the reload")
        });
        assert_eq!(cache.get("db", 7), None);
    }
}
