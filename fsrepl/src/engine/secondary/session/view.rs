//! Starts and ends the view that a backup reads.
//!
//! A view belongs to one session in which the pair is in sync. It must end before anything else
//! changes the tree, because only the operations of that session update it.

use super::{Secondary, SecondaryDirectory};
use crate::engine::backup_lock::BackupLock;
use crate::engine::control::api::{FreezeResponse, SCHEMA};
use crate::engine::control::responses::format_rfc3339;
use crate::engine::options::DirectoryOptions;
use crate::limits::{
    VIEW_CHECK_INTERVAL, VIEW_MAX_RESERVE, VIEW_RESERVE_DIVISOR, VIEW_START_TIMEOUT,
};
use crate::objects::{Objects, SnapshotWriter, times_now};
use crate::os::free_space::count_free_bytes;
use crate::preserve::snapshot::{self, Snapshot};
use crate::replica::secondary::Session;
use fsrepl_types::report::{Failure, FailureKind, format_bytes};
use rustix::fs::{fstat, fstatvfs};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use uuid::Uuid;

const OPERATION: &str = "cannot freeze the replica for a backup";

/// The view of all directories.
pub(super) struct View {
    id: Uuid,
    parts: Vec<ViewPart>,
}

struct ViewPart {
    directory: Arc<SecondaryDirectory>,
    objects: Arc<Objects>,
    snapshot: Arc<Snapshot>,
}

impl View {
    fn cancel(&self, reason: &str) {
        self.parts
            .iter()
            .for_each(|part| part.snapshot.cancel(reason));
    }

    fn end(&self, reason: &str) {
        self.cancel(reason);
        for part in &self.parts {
            // Unlocking an open file cannot fail. If it did, the tree could not be changed safely.
            part.snapshot
                .end_view(reason)
                .expect("the lock of a view should be released");
        }
    }

    /// Makes the view show the current state. No operation may be applied during this call.
    fn activate(&self) {
        for part in &self.parts {
            part.objects.write_pending_mtimes(0);
            part.objects
                .set_snapshot_writer(Some(part.snapshot.clone()));
        }
        // A later change must get a later ctime, or an incremental backup would miss it.
        let tick = times_now();
        while times_now() == tick {
            std::thread::sleep(Duration::from_micros(250));
        }
    }

    /// Returns the reason why the view must end now, if there is one.
    fn find_reason_to_end(&self, secondary: &Secondary) -> Option<String> {
        let cancelled = self
            .parts
            .iter()
            .find_map(|part| part.snapshot.cancellation_reason());
        let options = &secondary.options;
        cancelled
            .map(str::to_owned)
            .or_else(|| {
                self.parts
                    .iter()
                    .find_map(|part| describe_low_space(&part.directory))
            })
            .or_else(|| {
                let is_needed = BackupLock::is_held(&options.dirs.run, &options.name);
                (!is_needed).then(|| "the backup has finished".into())
            })
    }

    /// Deletes the saved data. The view must have ended.
    fn delete(&self) {
        for part in &self.parts {
            if let Err(err) = snapshot::view::delete_view(&part.directory.meta_dir, self.id) {
                tracing::warn!(
                    %err,
                    "failed to delete the data of a backup's view; the next start retries"
                );
            }
            let writer: Arc<dyn SnapshotWriter> = part.snapshot.clone();
            part.objects.remove_snapshot_writer(&writer);
        }
    }
}

/// Describes the lack of space if a view must not use any more on the disk of `directory`.
fn describe_low_space(directory: &SecondaryDirectory) -> Option<String> {
    let usage = fstatvfs(&directory.meta_dir).ok()?;
    let size = usage.f_blocks.saturating_mul(usage.f_frsize);
    let reserve = (size / VIEW_RESERVE_DIVISOR).min(VIEW_MAX_RESERVE);
    (count_free_bytes(&usage) < reserve).then(|| {
        let (path, reserve) = (directory.options.path.display(), format_bytes(reserve));
        format!("the file system of {path} has less than {reserve} of free space")
    })
}

impl Secondary {
    /// Preserves the current state of all directories, and ends any previous view. The view may use
    /// `max_bytes` on each file system.
    pub fn start_view(self: &Arc<Self>, max_bytes: Option<u64>) -> Result<FreezeResponse, Failure> {
        let refuse =
            |reason: &str, hint: &str| Failure::new(FailureKind::Refused, OPERATION, reason, hint);
        let not_in_sync = || {
            refuse(
                "this node is not in sync with the primary",
                "wait until it is",
            )
        };
        let session = self
            .active_session()
            .filter(|session| session.has_been_in_sync())
            .ok_or_else(not_in_sync)?;
        self.end_view("another backup has started");
        if let Some(reason) = self
            .directories
            .iter()
            .find_map(|directory| describe_low_space(directory))
        {
            return Err(refuse(&reason, "free some space on this node"));
        }
        let view = self
            .create_view(&session, max_bytes)
            .map_err(|err| Failure::from_io(OPERATION, &err, ""))?;
        // Write most of the pending times before replication is paused.
        for part in &view.parts {
            part.objects.write_pending_mtimes(0);
        }
        let mut current = self.view.lock();
        let time = session.run_between_operations(Instant::now() + VIEW_START_TIMEOUT, || {
            view.activate();
            format_rfc3339(SystemTime::now())
        });
        let Some(time) = time else {
            view.cancel("the view did not start");
            return Err(not_in_sync());
        };
        if let Some(previous) = current.replace(view.clone()) {
            previous.end("another backup has started");
        }
        let directories = self
            .directories
            .iter()
            .zip(session.directories())
            .map(|(directory, in_session)| DirectoryOptions {
                path: directory.path.clone(),
                exclude: in_session.exclude.patterns().to_vec(),
                ..directory.options.clone()
            })
            .collect();
        Ok(FreezeResponse {
            schema: SCHEMA,
            id: view.id,
            time,
            directories,
        })
    }

    /// Creates an inactive view, and the thread that ends and deletes it.
    fn create_view(
        self: &Arc<Self>,
        session: &Session,
        max_bytes: Option<u64>,
    ) -> io::Result<Arc<View>> {
        let id = Uuid::new_v4();
        let devices = self
            .directories
            .iter()
            .map(|directory| Ok(fstat(&directory.meta_dir)?.st_dev))
            .collect::<io::Result<Vec<_>>>()?;
        let create_part = |directory: &Arc<SecondaryDirectory>| {
            let budget = max_bytes.map_or_else(
                || snapshot::choose_size_limit(&directory.meta_dir, None),
                Ok,
            )?;
            let sharing = devices
                .iter()
                .filter(|device| **device == devices[directory.index])
                .count();
            Ok(ViewPart {
                directory: directory.clone(),
                objects: session.directories()[directory.index].objects.clone(),
                snapshot: Snapshot::create_view(&directory.meta_dir, id, budget / sharing as u64)?,
            })
        };
        let created = (self
            .directories
            .iter()
            .map(create_part)
            .collect::<io::Result<_>>())
        .and_then(|parts| {
            let view = Arc::new(View { id, parts });
            let (secondary, monitored) = (self.clone(), view.clone());
            let thread = std::thread::Builder::new().name("view".into());
            thread.spawn(move || secondary.monitor_view(&monitored))?;
            Ok(view)
        });
        created.inspect_err(|_| {
            for directory in &self.directories {
                let _ = snapshot::view::delete_view(&directory.meta_dir, id);
            }
        })
    }

    fn monitor_view(&self, view: &Arc<View>) {
        let reason = loop {
            std::thread::sleep(VIEW_CHECK_INTERVAL);
            if let Some(reason) = view.find_reason_to_end(self) {
                break reason;
            }
        };
        view.end(&reason);
        // The lock also waits for a concurrent activation, which would install the writers again.
        self.view
            .lock()
            .take_if(|current| Arc::ptr_eq(current, view));
        let bytes: u64 = view
            .parts
            .iter()
            .map(|part| part.snapshot.used_bytes())
            .sum();
        tracing::info!(reason, bytes, "the view of a backup ended");
        view.delete();
    }

    /// Interrupts any work for the view, so that the session can be closed without delay.
    pub(super) fn cancel_view(&self, reason: &str) {
        // If a view is just starting, it has nothing to save yet, and it ends with the session.
        if let Some(view) = self.view.try_lock().and_then(|view| view.clone()) {
            view.cancel(reason);
        }
    }

    /// Ends the view, if there is one.
    pub(super) fn end_view(&self, reason: &str) {
        if let Some(view) = self.view.lock().take() {
            view.end(reason);
        }
    }
}
