//! The primary's part in recovery points: it keeps those that it has valid, and makes periodic ones
//! only while it has no secondary to do that.

use super::supervise::{PrimaryDirectory, PrimaryShared};
use crate::engine::options::{DirectoryOptions, MountOptions, RuntimeDirs};
use crate::engine::points::{self, PointHost, Trees};
use crate::engine::status::StatusCell;
use crate::limits::POINT_INTERVAL;
use crate::preserve::points::{PointDirectory, PointStore};
use fsrepl_types::identity::Identity;
use fsrepl_types::report::State;
use rustix::fd::OwnedFd;
use std::io;
use std::sync::atomic::Ordering::SeqCst;

pub(super) fn open_store(
    options: &MountOptions,
    directories: &[PrimaryDirectory],
    identity: &Identity,
) -> io::Result<PointStore> {
    let mut described = Vec::new();
    for directory in directories {
        let objects = directory.objects();
        let description = PointDirectory {
            name: directory.options.name.clone(),
            root: objects.root().try_clone_to_owned()?,
            slot: objects.points.clone(),
            disk_errors: objects.disk_errors.clone(),
        };
        described.push((description, directory.meta_dir.try_clone()?));
    }
    let replica = (&*options.name, &options.dirs);
    points::open_store(described, Some(identity), options.points, replica)
}

impl PointHost for PrimaryShared {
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
        let directories = self.directories.iter();
        Vec::from_iter(directories.map(|it| (it.options.clone(), &it.meta_dir)))
    }

    fn makes_points(&self) -> bool {
        // Every switchover passes through this state, and must not make both nodes save for days.
        let (line, since) = self.status.get();
        line.state == State::Alone && since.elapsed().is_ok_and(|time| time >= POINT_INTERVAL)
    }

    fn run_on_consistent_data<T>(&self, action: impl FnOnce(Trees<'_>) -> T) -> Option<T> {
        if !self.mounted.load(SeqCst) || self.fenced.load(SeqCst) {
            return None;
        }
        let objects = Vec::from_iter(self.directories.iter().map(PrimaryDirectory::objects));
        let exclude = Vec::from_iter(self.directories.iter().map(|it| it.options.exclude.clone()));

        // Write most of the pending times before the application is paused.
        for objects in &objects {
            objects.write_pending_mtimes(0);
        }
        Some(action((&objects, exclude)))
    }
}
