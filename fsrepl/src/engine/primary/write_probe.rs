//! Measures whether the application can write and whether its writes are flushed on both nodes, at
//! the request of the cluster daemon.
//!
//! The responding thread takes no lock that is held during I/O, because the daemon kills an engine
//! that does not respond. Steps that may block run in the `write-probe` thread.

use super::supervise::PrimaryShared;
use crate::engine::control::api::{HealthResponse, WriteHealth};
use crate::engine::disk_probe::DiskProbes;
use crate::io::activity::REQUESTS;
use crate::limits::{
    DISK_PROBE_WAIT, NO_SPACE_ERROR_LIFETIME, RECENT_FLUSH, SECONDARY_PROBE_POLL_INTERVAL,
};
use crate::os::free_space::is_file_system_full;
use crate::wakeup::align_delay;
use parking_lot::Mutex;
use rustix::fs::fstatvfs;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// A job for the probe thread.
enum ProbeJob {
    /// Checks the free space, and probes the secondary unless it has flushed recently.
    Measure,
    /// Probes the secondary unconditionally.
    ProbeSecondary,
}

/// The probes of a primary. Its thread exits when this is dropped.
pub(crate) struct WriteProbe {
    disks: DiskProbes,
    trigger: SyncSender<ProbeJob>,
    is_disk_full: Arc<AtomicBool>,
    local_flush_at: Mutex<Instant>,
    /// The progress marker of the running resync, and the time at which it was first seen.
    resync_progress: Mutex<Option<(u64, Instant)>>,
}

impl WriteProbe {
    /// Starts the probe thread. The caller has just stored the replica's identity, which counts as
    /// the first local flush.
    pub fn start(shared: Arc<PrimaryShared>, disks: DiskProbes) -> io::Result<WriteProbe> {
        let (trigger, triggers) = sync_channel::<ProbeJob>(1);
        let is_disk_full = Arc::new(AtomicBool::new(false));
        let full_flag = is_disk_full.clone();
        let run = move || {
            for job in triggers {
                if matches!(job, ProbeJob::ProbeSecondary) {
                    shared.primary.send_probe();
                    continue;
                }
                let is_full = is_any_disk_full(&shared);
                if full_flag.swap(is_full, SeqCst) && !is_full {
                    REQUESTS.clear_no_space_error();
                }
                if !has_recent_secondary_flush(&shared) {
                    shared.primary.send_probe();
                }
            }
        };
        std::thread::Builder::new()
            .name("write-probe".into())
            .spawn(run)?;
        Ok(WriteProbe {
            disks,
            trigger,
            is_disk_full,
            local_flush_at: Mutex::new(Instant::now()),
            resync_progress: Mutex::new(None),
        })
    }

    /// Sleeps up to `delay`, and then probes the local disks and the secondary concurrently.
    /// Returns within [`DISK_PROBE_WAIT`] after the delay.
    pub fn measure_after(&self, shared: &PrimaryShared, delay: Duration) -> HealthResponse {
        std::thread::sleep(align_delay(delay));
        let deadline = Instant::now() + DISK_PROBE_WAIT;
        // The channel is full if the thread is still blocked on an earlier probe.
        let _ = self.trigger.try_send(ProbeJob::Measure);
        let response = self.disks.measure_after(Duration::ZERO);
        if response.problems.is_empty() {
            *self.local_flush_at.lock() = Instant::now();
        }
        let resync_idle = self.measure_resync_idle_time(shared);
        let is_mirroring = resync_idle.is_none() && shared.primary.is_connected();
        while is_mirroring
            && !has_recent_secondary_flush(shared)
            && let Some(remaining) = deadline.checked_duration_since(Instant::now())
        {
            shared.primary.wait_for_next_ack(remaining);
        }
        let remote_age = shared.primary.secondary_flush_age();
        let volumes: Vec<_> = shared.volumes().map(|volume| volume.health()).collect();
        let oldest_request = REQUESTS.measure_oldest_request(Instant::now());
        let blocked = volumes
            .iter()
            .map(|volume| volume.blocked)
            .fold(oldest_request, Ord::max);
        let writes = WriteHealth {
            local_flush_age_seconds: self.local_flush_at.lock().elapsed().as_secs_f64(),
            remote_flush_age_seconds: remote_age
                .filter(|_| is_mirroring)
                .map(|age| age.as_secs_f64()),
            blocked_seconds: blocked.as_secs_f64(),
            is_full: self.is_disk_full.load(SeqCst)
                || volumes.iter().any(|volume| volume.is_full)
                || REQUESTS.has_lacked_space_within(NO_SPACE_ERROR_LIFETIME),
            resync_idle_seconds: resync_idle.map(|idle| idle.as_secs_f64()),
        };
        HealthResponse {
            writes: Some(writes),
            ..response
        }
    }

    /// Probes the disks of the secondary. Returns true as soon as it completes a probe, or false
    /// after `timeout`.
    pub fn probe_secondary(&self, shared: &PrimaryShared, timeout: Duration) -> bool {
        let completed_before = shared.primary.count_completed_probes();
        let started_at = Instant::now();
        let mut send_at = started_at;
        while shared.primary.count_completed_probes() == completed_before {
            let now = Instant::now();
            if now.duration_since(started_at) >= timeout {
                return false;
            }
            // Either node drops the probe if its queue is full, so it is repeated.
            if now >= send_at && self.trigger.try_send(ProbeJob::ProbeSecondary).is_ok() {
                send_at = now + DISK_PROBE_WAIT;
            }
            std::thread::sleep(SECONDARY_PROBE_POLL_INTERVAL);
        }
        true
    }

    /// Returns the time since the resync last advanced, or `None` if none is running.
    fn measure_resync_idle_time(&self, shared: &PrimaryShared) -> Option<Duration> {
        let mut last_seen = self.resync_progress.lock();
        if let Some(progress) = shared.progress.try_lock() {
            let acknowledged = shared.primary.last_acked_seq();
            let marker = progress
                .as_ref()
                .map(|progress| progress.progress_marker(acknowledged));
            // A flush has no measurable progress, so its marker is constant.
            let marker = marker.or(shared.is_resyncing.load(SeqCst).then_some(u64::MAX));
            if marker != last_seen.map(|(marker, _)| marker) {
                *last_seen = marker.map(|marker| (marker, Instant::now()));
            }
        }
        last_seen.map(|(_, since)| since.elapsed())
    }
}

fn has_recent_secondary_flush(shared: &PrimaryShared) -> bool {
    shared
        .primary
        .secondary_flush_age()
        .is_some_and(|age| age <= RECENT_FLUSH)
}

fn is_any_disk_full(shared: &PrimaryShared) -> bool {
    shared.directories.iter().any(|directory| {
        fstatvfs(directory.objects().root()).is_ok_and(|mut usage| {
            // A thick volume needs free space only for the engine's metadata, which may use the
            // blocks that are reserved for root.
            if directory.objects().is_thick_volume() {
                usage.f_bavail = usage.f_bfree;
            }
            is_file_system_full(&usage)
        })
    })
}
