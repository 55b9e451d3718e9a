//! Keeps a mirror's samples in the run directory, so that its history continues after a restart of
//! the daemon or a reload of the module.

use crate::daemon::node::Measurements;
use crate::daemon::socket_directory;
use cluster_api::history::SampleValues;
use fsrepl::wakeup::read_host_clock;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

const SCHEMA: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Content {
    schema: u32,
    /// The boot ID, because the run directory need not be on a tmpfs.
    boot: String,
    /// The monotonic clock in milliseconds, to which the ages refer.
    stored_at: u64,
    /// Each sample with its age in milliseconds, oldest first.
    samples: Vec<(u64, SampleValues)>,
}

/// The file with the samples of one mirror. Errors only cause the samples to be lost at a restart.
pub(crate) struct HistoryFile {
    path: PathBuf,
    boot: String,
}

impl HistoryFile {
    pub(crate) fn new(run: &Path, module: &str) -> HistoryFile {
        HistoryFile {
            path: socket_directory(run).join(format!("history/{module}.json")),
            boot: fsrepl::identity::boot_id().unwrap_or_default(),
        }
    }

    /// Adds the stored samples to `measurements`, unless the file is damaged, or is of another
    /// schema or boot.
    pub(crate) fn load_into(&self, measurements: &Measurements) {
        let content = fs::read(&self.path)
            .ok()
            .and_then(|text| serde_json::from_slice::<Content>(&text).ok())
            .filter(|content| content.schema == SCHEMA && content.boot == self.boot);
        let Some(content) = content else { return };
        let (now, clock) = (Instant::now(), read_host_clock());
        let file_age = clock.saturating_sub(Duration::from_millis(content.stored_at));
        for (age, values) in content.samples {
            if let Some(at) = now.checked_sub(file_age + Duration::from_millis(age)) {
                measurements.add_sample(at, values);
            }
        }
    }

    /// Replaces the file. It is not flushed, because it is not used after a reboot.
    pub(crate) fn store(&self, measurements: &Measurements) {
        let content = Content {
            schema: SCHEMA,
            boot: self.boot.clone(),
            stored_at: read_host_clock().as_millis() as u64,
            samples: measurements.list_samples(Instant::now()),
        };
        if let Err(err) = self.write(&content) {
            tracing::debug!(%err, "failed to write {}", self.path.display());
        }
    }

    fn write(&self, content: &Content) -> io::Result<()> {
        self.path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let temporary = self.path.with_extension("new");
        fs::write(&temporary, serde_json::to_vec(content)?)?;
        fs::rename(temporary, &self.path)
    }

    /// Removes the file, so that a later module of the same name starts without samples.
    pub(crate) fn remove(&self) {
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load_samples(file: &HistoryFile) -> Vec<(u64, SampleValues)> {
        let measurements = Measurements::default();
        file.load_into(&measurements);
        measurements.list_samples(Instant::now())
    }

    #[test]
    fn samples_are_restored_only_from_an_intact_file_of_this_boot() {
        let run = tempfile::tempdir().unwrap();
        let mut file = HistoryFile::new(run.path(), "db");
        assert_eq!(load_samples(&file), []);

        let values = SampleValues {
            throughput: Some(7),
            ..SampleValues::default()
        };
        let (measurements, age) = (Measurements::default(), Duration::from_secs(20));
        measurements.add_sample(Instant::now().checked_sub(age).unwrap(), values);
        file.store(&measurements);
        let restored = load_samples(&file);
        assert!(matches!(restored[..], [(20_000.., sample)] if sample == values));

        file.boot.push('x');
        assert_eq!(load_samples(&file), []);
        fs::write(&file.path, "{").unwrap();
        assert_eq!(load_samples(&file), []);
    }
}
