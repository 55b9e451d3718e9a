//! The state that a daemon keeps between two assessments of the cluster's health.

use crate::io_queue::IoQueue;
use crate::state_file;
use cluster_api::health::acknowledgements::Acknowledgements;
use cluster_api::health::{Assessor, Condition};
use cluster_api::status::ClusterStatus;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::{Duration, SystemTime};

/// The time for which a command waits until the acknowledgements are on disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
const SCHEMA: u32 = 1;

/// The content of `acknowledgements.json` in the state directory.
#[derive(Serialize, Deserialize)]
struct AcknowledgementFile {
    schema: u32,
    #[serde(flatten)]
    acknowledgements: Acknowledgements,
}

pub struct HealthState {
    assessor: Mutex<Assessor>,
    writer: IoQueue<AcknowledgementFile>,
}

impl HealthState {
    /// Reads the acknowledgements. If their file is unreadable, the warnings merely return.
    pub fn load(state: &Path) -> HealthState {
        let path = state.join("acknowledgements.json");
        let file = state_file::read(&path)
            .unwrap_or_default()
            .and_then(|bytes| serde_json::from_slice::<AcknowledgementFile>(&bytes).ok())
            .filter(|file| file.schema == SCHEMA);
        let mut assessor = Assessor::default();
        assessor.acknowledgements = file.map(|file| file.acknowledgements).unwrap_or_default();
        let write = move |file: AcknowledgementFile, _| {
            let text = serde_json::json!(file).to_string();
            if let Err(err) =
                fsrepl::os::durable::replace_file_using_spare_file(&path, text.as_bytes())
            {
                tracing::error!(
                    %err,
                    "failed to save the acknowledgements; they end when the daemon restarts"
                );
            }
        };
        HealthState {
            assessor: Mutex::new(assessor),
            writer: IoQueue::new(1, write),
        }
    }

    /// Applies `change`, and queues a write of the file if it returns true.
    pub fn update_acknowledgements(&self, change: impl FnOnce(&mut Assessor) -> bool) {
        let mut assessor = self.assessor.lock();
        if change(&mut assessor) {
            self.writer.push(AcknowledgementFile {
                schema: SCHEMA,
                acknowledgements: assessor.acknowledgements.clone(),
            });
        }
    }

    /// Waits, for a limited time, until the acknowledgements are on disk.
    pub fn flush(&self) {
        self.writer.flush(SAVE_TIMEOUT);
    }

    /// See [`Assessor::assess`].
    pub fn assess(&self, status: &mut ClusterStatus, published: Vec<Condition>) {
        self.assessor
            .lock()
            .assess(status, published, SystemTime::now());
    }
}
