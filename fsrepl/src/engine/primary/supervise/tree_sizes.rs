//! Measures the replicated directories for a secondary that is short of space.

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
    /// The total of the last measurement, in bytes.
    last_total: u64,
    /// True if the current attempt follows a request, and the data has not shrunk noticeably.
    is_repetition: bool,
}

impl TreeSizeMeter {
    /// Returns true if a shortage is new or may just have ended. Resolving it takes several
    /// sessions, which should not each wait for the longest reconnection delay.
    pub fn should_reset_backoff(&self) -> bool {
        self.is_requested && !self.is_repetition
    }

    /// Returns the size of each directory, or nothing if no measurement is due or it fails. Results
    /// are never reused, because the secondary may abandon its snapshot on their basis.
    pub fn measure_if_due(&mut self, shared: &PrimaryShared) -> Vec<Space> {
        let started = Instant::now();
        self.is_repetition = self.is_requested;
        if !self.is_requested || self.not_before.is_some_and(|time| started < time) {
            return Vec::new();
        }
        let measure = |directory: &PrimaryDirectory| {
            let exclude = Exclude::new(&directory.options.exclude).map_err(io::Error::other)?;
            let root = directory.objects().root();
            measure_tree(root, &exclude, |_, _| false, &shared.stopping)
        };
        let sizes: io::Result<_> = shared.directories.iter().map(measure).collect();
        self.is_requested = false;
        self.not_before = Some(started + started.elapsed() * RESYNC_SPACE_BACKOFF);
        let sizes: Vec<Space> = sizes.unwrap_or_else(|err| {
            tracing::warn!(%err, "failed to measure the data for the resync; this is retried");
            Vec::new()
        });
        let total = sizes
            .iter()
            .map(|size| size.bytes)
            .fold(0, u64::saturating_add);
        self.is_repetition = total >= self.last_total - self.last_total / 16;
        self.last_total = total;
        sizes
    }
}
