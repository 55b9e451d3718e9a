//! Measures for how long the state directory has been unresponsive.
//!
//! The probe starts when a replicated disk becomes suspect. If the state directory is on the same
//! disk, most of its `disk_timeout` has then passed when the handover needs it, so that the outage
//! does not last for two timeouts.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The least time that a write gets, because the disk may have just recovered.
const MIN_WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// The most recent test write to the state directory.
#[derive(Debug, Default)]
pub(super) struct StateProbe {
    /// The start time and the thread of the write.
    latest: Option<(Instant, JoinHandle<io::Result<()>>)>,
}

impl StateProbe {
    /// Starts a test write, unless one is pending. Only its duration matters, not its result.
    pub fn start(&mut self, state: &Path) {
        if self.pending_for().is_some() {
            return;
        }
        let path = state.join("probe");
        let write = move || -> io::Result<()> {
            let mut file = File::create(path)?;
            file.write_all(b"\n")?;
            file.sync_all()
        };
        // Without a probe, a write gets the full timeout.
        let spawned = std::thread::Builder::new().name("disk".into()).spawn(write);
        self.latest = spawned.ok().map(|thread| (Instant::now(), thread));
    }

    fn pending_for(&self) -> Option<Duration> {
        let (started, thread) = self.latest.as_ref()?;
        (!thread.is_finished()).then(|| started.elapsed())
    }

    /// Returns the part of `disk_timeout` that the pending test write has not used up.
    pub fn remaining_timeout(&self, disk_timeout: Duration) -> Duration {
        let used = self.pending_for().unwrap_or_default();
        disk_timeout.saturating_sub(used).max(MIN_WRITE_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pending_probe_shortens_the_timeout() {
        let timeout = Duration::from_secs(12);
        let (thaw, frozen) = crossbeam::channel::bounded::<()>(0);
        let thread = std::thread::spawn(move || frozen.recv().map_err(io::Error::other));
        let probe = StateProbe {
            latest: Some((Instant::now() - timeout, thread)),
        };
        assert_eq!(probe.remaining_timeout(timeout), MIN_WRITE_TIMEOUT);
        drop(thaw);
        while probe.pending_for().is_some() {
            std::thread::yield_now();
        }
        assert_eq!(probe.remaining_timeout(timeout), timeout);
    }
}
