//! Names: directory after directory, each under its lock, so that later changes of it travel as operations.

use super::progress::Doing;
use super::source::{BulkChannel, ResyncError, Sync};
use crate::apply::{HIDDEN, describe, read_directory};
use crate::id::ObjectId;
use crate::limits::{RESYNC_DOUBTS, RESYNC_NAMES, RESYNC_NAMES_BYTES};
use crate::objects::{Kind, OpenObject, credentials, mtime};
use crate::op::{self, Create, Op, Question, Said, SyncNames, kind};
use crate::sys::{Sys, cstr};
use rustix::fd::AsFd;
use rustix::fs::AtFlags;
use rustix::io::Errno;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering::Relaxed;

impl Sync<'_> {
    /// Tells the secondary all names of one directory. Directories above it whose names it does not know are told
    /// first: then this one is in its place there, and nothing that moves into it can lie above it.
    pub(super) fn names(&mut self, id: ObjectId) -> Result<(), ResyncError> {
        let volume = self.volume;
        credentials::as_root();
        while !volume.stays(id) && !volume.names_known(id, self.epoch) {
            {
                let _still = volume.ongoing.still();
                // Where everything is compared, directories are found from the root down; but one in doubt may not be
                // there, because the one that holds it is in doubt as well.
                let highest = if self.scope.everything && !self.scope.doubted(id) {
                    id
                } else {
                    // Without a place it is told by itself: it may be gone, and left out it would stay different.
                    let chain = volume.chain(id).unwrap_or_default();
                    chain
                        .into_iter()
                        .rev()
                        .find(|above| !volume.names_known(*above, self.epoch))
                        .unwrap_or(id)
                };
                if !self.list(highest)? {
                    // And what was in it.
                    self.gone(highest)?;
                    return self.gone(id);
                }
            }
            self.progress.files.0.fetch_add(1, Relaxed);
            self.progress.files.1.fetch_add(1, Relaxed);
            self.progress.steps.fetch_add(1, Relaxed);
            self.pace()?;
        }
        if volume.stays(id) {
            self.gone(id)
        } else {
            Ok(())
        }
    }

    /// One directory, while nothing moves directories. False if it is gone.
    fn list(&mut self, id: ObjectId) -> Result<bool, ResyncError> {
        let volume = self.volume;
        *self.progress.doing.lock() = Doing::Names(id);
        let _held = volume.objects.locks.one(id);
        if volume.stays(id) {
            return Ok(false);
        }
        let Some(live) = Self::unless_gone(id, volume.objects.live(id))? else {
            return Ok(false);
        };
        self.send_names(id, &live)?;
        // Its attributes at once: what is created in it from now on inherits from them on both nodes.
        let mut stat = rustix::fs::fstat(&*live).map_err(|why| ResyncError::Local(id, why))?;
        volume.objects.overlay(id, &mut stat);
        self.meta(id, &live, &stat)?;
        volume.objects.table.change(id, |entry| {
            (entry.names_epoch, entry.content_epoch) = (self.epoch, self.epoch)
        });
        Ok(true)
    }

    fn send_names(&mut self, id: ObjectId, live: &OpenObject) -> Result<(), ResyncError> {
        let (volume, local) = (self.volume, |why| ResyncError::Local(id, why));
        let entries = read_directory(live).map_err(local)?;
        let stamp = mtime(&rustix::fs::fstat(live).map_err(local)?);
        let mut left = entries
            .into_iter()
            .filter(|entry| !(id == ObjectId::ROOT && entry.name == HIDDEN))
            .peekable();
        let mut first = op::FIRST;
        loop {
            let mut names = SyncNames {
                entries: Vec::new(),
            };
            let (mut bytes, mut arrived) = (0, Vec::new());
            while names.entries.len() < RESYNC_NAMES
                && bytes < RESYNC_NAMES_BYTES
                && let Some(entry) = left.next()
            {
                match self.name(id, live, &entry.name, &mut arrived) {
                    Ok(Some(named)) => {
                        bytes += named.1.name.len()
                            + named.1.target.as_ref().map_or(0, |target| target.len());
                        names.entries.push(named);
                    }
                    Ok(None) | Err(Errno::NOENT) => {}
                    Err(why) => return Err(local(why)),
                }
            }
            volume.arrived(&arrived).map_err(local)?;
            let more = if left.peek().is_some() { op::MORE } else { 0 };
            let op = Op {
                flags: first | more,
                ..Op::new(kind::SYNC_NAMES, id).mtime(stamp).body(&names)
            };
            self.push(&op, false)?;
            first = 0;
            if more == 0 {
                return Ok(());
            }
        }
    }

    /// One entry; none if it is excluded. Into `arrived` goes what was excluded until now.
    fn name(
        &mut self,
        parent: ObjectId,
        dir: &OpenObject,
        name: &OsStr,
        arrived: &mut Vec<(ObjectId, Kind)>,
    ) -> Sys<Option<(ObjectId, Create)>> {
        let volume = self.volume;
        let path = cstr(name)?;
        let stat = rustix::fs::statat(dir, &*path, AtFlags::SYMLINK_NOFOLLOW)?;
        let id = volume.objects.identify(dir.as_fd(), parent, &path, &stat)?;
        if volume.objects.table.is_local(parent) || volume.exclude.matches(dir.as_fd(), name) {
            volume.met_outside(&(id, stat), (parent, name));
            return Ok(None);
        }
        // It was excluded until what it lies in got another name: the secondary never heard of it.
        let arrives = volume.objects.table.is_local(id);
        if arrives {
            self.scope.doubt(id);
            arrived.push((id, Kind::of(stat.st_mode)));
        }
        let target = match Kind::of(stat.st_mode) {
            Kind::Symlink => Some(rustix::fs::readlinkat(dir, &*path, Vec::new())?.into_bytes()),
            Kind::Directory => {
                if !volume.names_known(id, self.epoch) {
                    self.directories.push_back(id);
                }
                None
            }
            _ => None,
        };
        // What was known when the resync began is on the list if the plan names it.
        let found = self.scope.everything || id >= self.born || arrives;
        if Kind::of(stat.st_mode) != Kind::Directory
            && found
            && !volume.content_known(id, self.epoch)
        {
            let size = if Kind::of(stat.st_mode) == Kind::File {
                stat.st_size as u64
            } else {
                0
            };
            self.list_content(id, size);
        }
        let create = describe(
            parent,
            name,
            &stat,
            (stat.st_mode, 0),
            target.as_deref().map(OsStr::from_bytes),
            mtime(&stat),
        );
        Ok(Some((id, create)))
    }
}

// What the secondary had to make anew, or cannot vouch for: it is sent from the beginning, whatever the plan says.

impl Sync<'_> {
    /// Asks until the secondary has told everything. True if there is more to do than was known.
    pub(super) fn ask_made(&mut self, ask: &mut dyn BulkChannel) -> Result<bool, ResyncError> {
        let mut news = false;
        *self.progress.doing.lock() = Doing::Made;
        loop {
            let number = self.ask(ask, Question::Made, self.stream.given())?;
            let Said::Made(runs) = self.answer(ask, number)? else {
                return Err(ResyncError::nonsense());
            };
            if runs.is_empty() {
                return Ok(news);
            }
            for run in runs {
                // As many as there are: the secondary cannot keep us counting.
                let end = run.last.0.min(self.volume.objects.table.birth_floor().0);
                for id in (run.first.0..=end).map(ObjectId) {
                    news |= self.made(id, run.empty)?;
                    self.pace()?;
                }
            }
        }
    }

    fn made(&mut self, id: ObjectId, empty: bool) -> Result<bool, ResyncError> {
        let volume = self.volume;
        let directory = volume.objects.table.look(id, |entry| entry.kind) == Some(Kind::Directory);
        let known = if directory {
            volume.names_known(id, self.epoch)
        } else {
            volume.data_known(id, self.epoch)
        };
        // Looked at last: what is there now was there when it was asked for.
        if self.is_gone(id) {
            self.gone(id)?;
            return Ok(false);
        }
        if !known {
            // It is on the list, and no operation on its data has travelled.
            if empty {
                self.empty.insert(id);
            }
            return Ok(false);
        }
        // Operations may have changed it there since it was made, so that it is not empty.
        self.empty.remove(id);
        let surprises = self.surprises.entry(id.0).or_default();
        *surprises += 1;
        if *surprises > RESYNC_DOUBTS {
            return Err(self.give_up(id));
        }
        self.forget(id);
        // It may not be there at all, or not under its id: only its directory's names bring it back.
        let parent = volume
            .objects
            .table
            .look(id, |entry| entry.parent)
            .filter(|parent| !empty && *parent != id);
        if let Some(parent) = parent {
            self.forget(parent);
            self.directories.push_back(parent);
        }
        if directory {
            self.directories.push_back(id);
        } else {
            self.add_content(id);
        }
        Ok(true)
    }

    /// From here on the secondary is taken to know nothing of the object.
    fn forget(&self, id: ObjectId) {
        // Not in the middle of an operation.
        let _held = self.volume.objects.locks.one(id);
        self.scope.doubt(id);
        self.volume.objects.table.change(id, |entry| {
            (entry.names_epoch, entry.content_epoch) = (0, 0)
        });
    }
}
