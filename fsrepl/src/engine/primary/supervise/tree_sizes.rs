//! Measures the replicated directories for a secondary that is short of space (ADR 109).

use super::{PrimaryDirectory, PrimaryShared};
use crate::apply::Exclude;
use crate::limits::RESYNC_SPACE_BACKOFF;
use crate::resync::space::{Space, measure_tree};
use std::io;
use std::time::Instant;

/// Limits the share of time spent walking the trees.
#[derive(Default)]
pub(super) struct TreeSizeMeter {
    /// True if the secondary needs a measurement.
    pub is_requested: bool,
    not_before: Option<Instant>,
}

impl TreeSizeMeter {
    /// Returns the size of each directory, or nothing if no measurement is due or it fails. Results
    /// are never reused, because the secondary may abandon its snapshot on their basis.
    pub fn measure_if_due(&mut self, shared: &PrimaryShared) -> Vec<Space> {
        let started = Instant::now();
        if !self.is_requested || self.not_before.is_some_and(|time| started < time) {
            return Vec::new();
        }
        let measure = |directory: &PrimaryDirectory| {
            let exclude = Exclude::new(&directory.options.exclude).map_err(io::Error::other)?;
            let root = directory.objects().root();
            measure_tree(root, &exclude, |_| false, &shared.stopping)
        };
        let sizes: io::Result<_> = shared.directories.iter().map(measure).collect();
        self.is_requested = false;
        self.not_before = Some(started + started.elapsed() * RESYNC_SPACE_BACKOFF);
        sizes.unwrap_or_else(|err| {
            tracing::warn!(%err, "failed to measure the data for the resync; this is retried");
            Vec::new()
        })
    }
}
