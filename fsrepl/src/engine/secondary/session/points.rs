//! The secondary's part in recovery points: it makes them while the pair is in sync.

use super::Secondary;
use crate::engine::options::{DirectoryOptions, RuntimeDirs};
use crate::engine::points::{PointHost, Trees};
use crate::engine::status::StatusCell;
use crate::limits::VIEW_START_TIMEOUT;
use crate::preserve::points::PointStore;
use crate::replica::secondary::Session;
use rustix::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

impl Secondary {
    fn session_in_sync(&self) -> Option<Arc<Session>> {
        self.active_session()
            .filter(|session| session.has_been_in_sync() && !session.has_ended())
    }

    /// Stores the points for the next engine, once no operation is applied any more.
    pub fn close_points(&self) {
        // If the session does not end in time, its next change discards the points.
        if self.points.is_enabled() && self.points.is_saving() {
            let _ = self.close_session_permanently();
        }
        self.points.close();
    }

    /// Discards the points, and returns true if there were any.
    pub(super) fn discard_points(&self, reason: &str) -> bool {
        let writer = self.directories.first().and_then(|it| it.points.get());
        writer.inspect(|writer| writer.give_up(reason)).is_some()
    }

    /// Like [`Self::discard_points`], after replication has lacked space.
    pub(super) fn discard_points_for_resync(&self) -> bool {
        self.discard_points("replication needed their space")
    }
}

impl PointHost for Secondary {
    fn points(&self) -> &PointStore {
        &self.points
    }

    fn status(&self) -> &StatusCell {
        &self.status
    }

    fn name_and_dirs(&self) -> (&str, &RuntimeDirs) {
        (&self.options.name, &self.options.dirs)
    }

    fn list_directories(&self) -> Vec<(DirectoryOptions, &OwnedFd)> {
        let mut listed = Vec::new();
        for directory in &self.directories {
            let options = DirectoryOptions {
                path: directory.path.clone(),
                ..directory.options.clone()
            };
            listed.push((options, &directory.meta_dir));
        }
        listed
    }

    fn makes_points(&self) -> bool {
        self.session_in_sync().is_some()
    }

    fn run_on_consistent_data<T>(&self, action: impl FnOnce(Trees<'_>) -> T) -> Option<T> {
        let session = self.session_in_sync()?;
        let directories = session.directories();
        let objects = Vec::from_iter(directories.iter().map(|it| &*it.objects));
        let exclude = Vec::from_iter(directories.iter().map(|it| it.exclude.patterns().to_vec()));

        // Write most of the pending times before replication is paused.
        for objects in &objects {
            objects.write_pending_mtimes(0);
        }
        let deadline = Instant::now() + VIEW_START_TIMEOUT;
        session.run_between_operations(deadline, || action((&objects, exclude)))
    }
}
