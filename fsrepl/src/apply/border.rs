//! Between what is excluded and what is replicated. A name decides: a file is replicated while one of its names is not
//! excluded, a directory with everything below it by its one name. So a rename or a link can bring something in, or take it
//! out, and is acknowledged like any other change: when the secondary has what came in, and not before.
//!
//! * A file comes with its content as operations: made without a name on the secondary, filled, and given its name (which
//!   may replace another file) in one step. Whoever reads there meets the old or the new one, never half of it.
//! * What would keep the directory locked for too long (a tree, a large file) is no operation. It is marked, the session is
//!   ended, and the rename is acknowledged as anything is without a secondary: when that is recorded as outdated. The next
//!   resync brings what is marked, while the application goes on.
//! * What goes out loses its name there.
//!
//! Marks come before the change, as always: a secondary that is lost in the middle gets the rest by its next resync.

use super::meta::{Found, bytes};
use super::read_directory;
use super::staging::staging_name;
use super::volume::{Done, Volume};
use crate::activity_log::{Aspect, MarkKey};
use crate::id::{ObjectId, Seq};
use crate::limits::CROSSING_BYTES;
use crate::objects::{Kind, OpenObject, credentials};
use crate::op::{Name, Op, Rename, kind};
use crate::sys::{Sys, cstr};
use rustix::fd::AsFd;
use rustix::fs::AtFlags;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;

/// A name on its way.
type MovingName<'a> = (ObjectId, &'a OsStr);

/// Told to the operator when a tree or a large file crosses.
const LET_GO: &str = "something large that was excluded got a name that is not, or the other way round: the secondary is brought up to date";

/// What a rename changes of what is excluded.
pub(super) struct Crossing {
    /// Whether the old and the new name are excluded.
    out: (bool, bool),
    /// It is left to a resync.
    resync: bool,
    /// What the secondary will not have as it is here, beside the names in both directories.
    pub(super) keys: Vec<MarkKey>,
    /// Directories below which more may be excluded from now on.
    trees: Vec<ObjectId>,
}

fn is_file((_, stat): &Found) -> bool {
    Kind::of(stat.st_mode) != Kind::Directory
}

impl Volume {
    /// Whether anything is excluded that would be replicated otherwise.
    pub(super) fn has_border(&self) -> bool {
        self.sink.is_some() && !self.exclude.is_empty()
    }

    /// `id` was met under an excluded name. A file that was replicated may have no other one left.
    pub(crate) fn met_outside(&self, (id, stat): &Found, (dir, name): MovingName<'_>) {
        let objects = &self.objects;
        if !is_file(&(*id, *stat)) {
            return objects.table.set_local(*id);
        }
        objects.outside.met(*id, dir, name);
        self.settle(*id);
    }

    /// Nothing of a file travels any more once all names that it has left are excluded.
    pub(super) fn settle(&self, id: ObjectId) {
        let objects = &self.objects;
        while !objects.table.is_local(id) {
            let crossed = objects.outside.crossed();
            if !self.is_only_outside(id) {
                return;
            }
            // It may be getting another name at this moment.
            objects
                .table
                .set_local_if(id, || objects.outside.crossed() == crossed);
        }
    }

    fn is_only_outside(&self, id: ObjectId) -> bool {
        credentials::as_root();
        let stat = self
            .objects
            .any_fd(id)
            .and_then(|fd| rustix::fs::statat(&*fd, c"", AtFlags::EMPTY_PATH));
        let Ok(stat) = stat else { return false };
        let excluded = |(dir, name): &(ObjectId, std::ffi::OsString)| {
            let Ok(live) = self.objects.live(*dir) else {
                return false;
            };
            let found = cstr(name)
                .and_then(|path| rustix::fs::statat(&*live, &*path, AtFlags::SYMLINK_NOFOLLOW));
            found.is_ok_and(|found| found.st_ino == stat.st_ino)
                && self.name_stays(*dir, live.as_fd(), name)
        };
        let known = self.objects.outside.of(id);
        stat.st_nlink > 0
            && known.len() as u64 >= stat.st_nlink
            && known.iter().filter(|name| excluded(name)).count() as u64 >= stat.st_nlink
    }

    /// The object has a name that is not excluded. The caller holds its lock, or that of the directory.
    pub(crate) fn now_inside(&self, id: ObjectId) {
        self.objects.outside.cross();
        self.objects.table.change(id, |entry| entry.local = false);
    }

    /// A resync found these with names that are not excluded. Marked before that is forgotten: the session may break off before
    /// the secondary has them, and what it has of them may be old.
    pub(crate) fn arrived(&self, found: &[(ObjectId, Kind)]) -> Sys<()> {
        let keys = found.iter().flat_map(|(id, kind)| {
            let inside = if *kind == Kind::Directory {
                Aspect::Entries
            } else {
                Aspect::Content
            };
            [
                MarkKey::object(inside, *id),
                MarkKey::object(Aspect::Attrs, *id),
            ]
        });
        let tracked = self.track();
        tracked.keys(&keys.collect::<Vec<_>>())?;
        tracked.finish(0);
        found.iter().for_each(|(id, _)| self.now_inside(*id));
        Ok(())
    }

    /// Whether a name is excluded.
    pub(super) fn is_outside(&self, (dir, name): MovingName<'_>) -> Sys<bool> {
        Ok(self.has_border() && self.name_stays(dir, self.objects.live(dir)?.as_fd(), name))
    }

    /// What travels with a file that comes in, as far as marks go; and whether it is too much to wait for.
    pub(super) fn weigh(&self, id: ObjectId) -> Sys<(Vec<MarkKey>, bool)> {
        let stat = self.objects.stat(id)?;
        let streams = self.ongoing.nameless.load(SeqCst);
        let keys = vec![
            MarkKey::object(Aspect::Content, id),
            MarkKey::object(Aspect::Attrs, id),
        ];
        Ok((
            keys,
            !streams
                || Kind::of(stat.st_mode) == Kind::File && stat.st_size as u64 > CROSSING_BYTES,
        ))
    }

    /// How a rename crosses the border; none if it does not. The caller holds the locks.
    pub(super) fn crossing(
        &self,
        from: MovingName<'_>,
        to: MovingName<'_>,
        moved: &Found,
        other: Option<&Found>,
    ) -> Sys<Option<Crossing>> {
        if !self.has_border() {
            return Ok(None);
        }
        // What lies in a directory that came in, and that no resync has reached since, is still taken for excluded.
        let hidden = |found: &Found| self.objects.table.is_local(found.0);
        let out = (
            self.is_outside(from)? || hidden(moved),
            self.is_outside(to)? || other.is_some_and(hidden),
        );
        let mut crossing = Crossing {
            out,
            resync: false,
            keys: Vec::new(),
            trees: Vec::new(),
        };
        let path = |(dir, name): MovingName<'_>| -> Sys<PathBuf> {
            Ok(self
                .exclude
                .path_of(self.objects.live(dir)?.as_fd())
                .join(name))
        };
        let (old, new) = (path(from)?, path(to)?);
        let both = [
            Some((moved, &old, &new, out)),
            other.map(|other| (other, &new, &old, (out.1, out.0))),
        ];
        for (found, was, is, out) in both.into_iter().flatten() {
            match out {
                (true, true) => {}
                (true, false) if is_file(found) => {
                    if self.objects.table.is_local(found.0) {
                        let (keys, heavy) = self.weigh(found.0)?;
                        crossing.keys.extend(keys);
                        crossing.resync |= heavy;
                    } else {
                        crossing.resync |= !self.ongoing.nameless.load(SeqCst);
                    }
                }
                (false, _) if is_file(found) => {}
                (false, false) if self.exclude.alike(was, is) => {}
                (false, false) => {
                    crossing.resync = true;
                    crossing.trees.push(found.0);
                    self.differing(found.0, was, is, &mut crossing.keys)?;
                }
                (true, false) => {
                    crossing.resync = true;
                    crossing
                        .keys
                        .push(MarkKey::object(Aspect::Entries, found.0));
                }
                (false, true) => {
                    crossing.resync = true;
                    crossing.trees.push(found.0);
                }
            }
        }
        Ok((crossing.resync || out != (false, false)).then_some(crossing))
    }

    /// Directories from `top` on in which a name will be excluded that was not, or the other way round.
    fn differing(&self, top: ObjectId, was: &Path, is: &Path, keys: &mut Vec<MarkKey>) -> Sys<()> {
        credentials::as_root();
        let mut left = vec![(top, was.to_owned(), is.to_owned())];
        while let Some((dir, was, is)) = left.pop() {
            let live = self.objects.for_reading(dir)?;
            let mut differs = false;
            for entry in read_directory(&live)? {
                let (was, is) = (was.join(&entry.name), is.join(&entry.name));
                let out = (
                    self.exclude.covers_path(&was),
                    self.exclude.covers_path(&is),
                );
                differs |= out.0 != out.1;
                if out != (false, false) || self.exclude.alike(&was, &is) {
                    continue;
                }
                let path = cstr(&entry.name)?;
                let Ok(stat) = rustix::fs::statat(&*live, &*path, AtFlags::SYMLINK_NOFOLLOW) else {
                    continue;
                };
                if Kind::of(stat.st_mode) == Kind::Directory {
                    left.push((self.identify(dir, &live, &entry.name, &path)?.0, was, is));
                }
            }
            if differs {
                keys.push(MarkKey::object(Aspect::Entries, dir));
            }
        }
        Ok(())
    }

    /// Sends a rename that crosses the border, with the directories that it is between. `replaced`: what had the new name;
    /// after an exchange it has the old one.
    pub(super) fn send_crossing(
        &self,
        (body, from, to): (&Rename, &OpenObject, &OpenObject),
        moved: &Found,
        replaced: Option<&Found>,
        crossing: &Crossing,
        ended: Done,
    ) -> Seq {
        let exchanged = replaced.filter(|_| body.flags & libc::RENAME_EXCHANGE != 0);
        let time = self
            .send_dir_time(crossing.out.0, from.id, from)
            .max(self.send_dir_time(crossing.out.1, to.id, to));
        let seq = if crossing.resync {
            let inside = [
                (!crossing.out.1).then_some(moved),
                exchanged.filter(|_| !crossing.out.0),
            ];
            inside
                .into_iter()
                .flatten()
                .for_each(|(id, _)| self.now_inside(*id));
            self.leave_to_resync(ended)
        } else {
            match (crossing.out, exchanged) {
                ((true, false), _) => self.arrive(moved, &body.to, ended),
                ((false, true), Some(other)) => self.arrive(other, &body.from, ended),
                ((false, true), None) => self.depart(moved, &body.from, ended),
                _ => self.send(true, ended, |_| None),
            }
        };
        let (old, new) = (
            OsStr::from_bytes(&body.from.name),
            OsStr::from_bytes(&body.to.name),
        );
        if crossing.out.0 {
            self.objects.outside.lost(moved.0, from.id, old);
            exchanged
                .into_iter()
                .for_each(|other| self.met_outside(other, (from.id, old)));
        }
        if crossing.out.1 {
            replaced
                .into_iter()
                .for_each(|(id, _)| self.objects.outside.lost(*id, to.id, new));
            self.met_outside(moved, (to.id, new));
        }
        seq.max(time)
    }

    /// Another name, not excluded, for a file that had none.
    pub(super) fn link_inside(&self, found: &Found, at: &Name, ended: Done) -> Seq {
        match self.weigh(found.0) {
            Ok((_, false)) => self.arrive(found, at, ended),
            _ => {
                self.now_inside(found.0);
                self.leave_to_resync(ended)
            }
        }
    }

    /// The secondary is let go: what waits now is acknowledged when that is recorded.
    pub(super) fn leave_to_resync(&self, ended: Done) -> Seq {
        if let Some(sink) = &self.sink {
            sink.part(LET_GO, "excluded_renamed");
        }
        self.send(false, ended, |_| None)
    }

    /// What is below a directory that crossed is excluded by other names now: known objects learn it. Holding no lock.
    pub(super) fn tell_trees(&self, crossing: &Crossing) {
        credentials::as_root();
        let mut left = crossing.trees.clone();
        while let Some(dir) = left.pop() {
            let Ok(live) = self.objects.live(dir) else {
                continue;
            };
            let entries = {
                // What is being made in it has its number, or will get it by the new name.
                let _held = self.objects.locks.one(dir);
                read_directory(&live).unwrap_or_default()
            };
            for entry in entries {
                // Whoever is not in memory is met under the new name first.
                let Some(id) = self.objects.table.met(entry.inode) else {
                    continue;
                };
                let Ok(stat) = self.objects.stat(id) else {
                    continue;
                };
                if self.name_stays(dir, live.as_fd(), &entry.name) {
                    self.met_outside(&(id, stat), (dir, &entry.name));
                }
                if Kind::of(stat.st_mode) == Kind::Directory {
                    left.push(id);
                }
            }
        }
    }

    /// Replicates the name `at`, which is not excluded, of a file that comes from an excluded name.
    /// Any file that had the name is replaced.
    pub(super) fn arrive(&self, found: &Found, at: &Name, ended: Done) -> Seq {
        let id = found.0;
        let is_new = self.objects.table.is_local(id);
        self.now_inside(id);
        if is_new {
            return self.send_new(id, at, ended);
        }
        self.send_if_in_sync(&|| Op::new(kind::LINK, id).body(&staging_name(id)));
        self.name_staged((id, &found.1), at, false, ended)
    }

    /// Sends an object that the secondary does not have and names it `at`. The caller holds the
    /// locks of the object and the directory.
    pub(super) fn send_new(&self, id: ObjectId, at: &Name, ended: Done) -> Seq {
        match self.stage(id).and_then(|()| self.objects.stat(id)) {
            Ok(stat) => self.name_staged((id, &stat), at, true, ended),
            Err(err) => {
                tracing::warn!(%id, %err, "failed to read a file for replication; a resync will send it");
                self.leave_to_resync(ended)
            }
        }
    }

    /// A file has lost a name that was not excluded, and has others.
    fn depart(&self, (id, _): &Found, at: &Name, ended: Done) -> Seq {
        let name = Name {
            parent: at.parent,
            name: bytes(OsStr::from_bytes(&at.name)),
            parent_mtime: at.parent_mtime,
        };
        self.send(false, ended, |sync| match sync {
            None => Some(Op::new(kind::UNLINK, *id).body(&name)),
            Some(epoch) => self
                .names_known(at.parent, epoch)
                .then(|| Op::new(kind::PARK, *id).body(&name)),
        })
    }
}
