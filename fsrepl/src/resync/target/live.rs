//! Operations of the application while a resync runs.
//!
//! The primary sends what concerns objects that it takes for known here. It may be wrong for a moment: an
//! object that had to be made anew is empty until the primary has heard of that. So an operation that does
//! not fit is no end of the session, as it is in a mirror: what it names is in doubt, durably, and is sent
//! again from the beginning. The primary ends the session when it hears of the same object again and again.

use super::{Target, look, nonsense, owner};
use crate::apply::remote::{ApplyError, Incoming, Touched, apply, name_in, told};
use crate::id::ObjectId;
use crate::objects::trees::open_plain;
use crate::objects::{Kind, Objects, flags};
use crate::op::{Create, Name, Rename, kind};
use rustix::fd::AsFd;
use rustix::fs::AtFlags;
use rustix::io::Errno;

/// Errors that say that this tree is not the one the operation was made for.
pub(crate) fn differs(error: &ApplyError) -> bool {
    let other_tree = |why: Errno| {
        matches!(
            why,
            Errno::NOENT
                | Errno::STALE
                | Errno::EXIST
                | Errno::NOTEMPTY
                | Errno::NOTDIR
                | Errno::ISDIR
                | Errno::INVAL
                | Errno::PERM
                | Errno::NODATA
        )
    };
    matches!(error, ApplyError::System { why, .. } if other_tree(*why))
}

impl Target {
    /// Applies one frame of an operation of the application, or of the content that the resync sends.
    pub fn live(&mut self, objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
        let concerned = match op.kind {
            kind::CREATE => vec![nonsense::<Create>(op.body)?.parent],
            kind::LINK | kind::UNLINK => vec![nonsense::<Name>(op.body)?.parent],
            kind::RENAME => {
                let rename: Rename = nonsense(op.body)?;
                vec![rename.from.parent, rename.to.parent]
            }
            _ => vec![op.object],
        };
        let mut touched = Touched::Nothing;
        self.while_room(objects, op, |target| {
            target.in_known(objects, &concerned, |target| {
                touched = target.attempt(objects, op)?;
                Ok(())
            })
        })?;
        Ok(touched)
    }

    /// Runs `act` on objects that the primary takes for known here.
    pub(super) fn in_known(
        &mut self,
        objects: &Objects,
        concerned: &[ObjectId],
        act: impl FnOnce(&mut Target) -> Result<(), ApplyError>,
    ) -> Result<(), ApplyError> {
        let Err(error) = act(self) else { return Ok(()) };
        if !differs(&error) {
            return Err(error);
        }
        self.mismatches += 1;
        #[cfg(test)]
        eprintln!("misfit: {concerned:?}: {error}");
        tracing::debug!(?concerned, %error, "an operation does not fit what is here: it will be compared");
        for id in concerned {
            let kind = objects.table.look(*id, |entry| entry.kind);
            let kinds = kind.map_or(vec![Kind::File, Kind::Directory, Kind::Symlink], |kind| {
                vec![kind]
            });
            self.remember(kinds.into_iter().map(|kind| (*id, kind)))?;
            self.owed.lock().doubt(*id);
        }
        Ok(())
    }

    fn attempt(&mut self, objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
        match op.kind {
            kind::WRITE | kind::FALLOCATE | kind::SETATTR => {
                let at_end = |size: u64| op.offset == size;
                let live = objects.live(op.object).ok();
                let appends = live.filter(|live| live.appends());
                // Such a file writes at its end, whatever the offset.
                if let Some(live) = appends
                    && !rustix::fs::fstat(&*live).is_ok_and(|stat| at_end(stat.st_size as u64))
                {
                    self.unlock(objects, op.object)?;
                }
                match apply(objects, op) {
                    Err(ApplyError::System {
                        why: Errno::PERM, ..
                    }) => {
                        self.unlock(objects, op.object)?;
                        apply(objects, op)
                    }
                    other => other,
                }
            }
            kind::UNLINK => {
                let outcome = self.unlink(objects, op)?;
                if objects.table.look(op.object, |_| ()).is_none() {
                    self.owed.lock().settle(op.object);
                }
                Ok(outcome)
            }
            kind::CREATE => match apply(objects, op) {
                Err(ApplyError::System {
                    why: Errno::PERM, ..
                }) => {
                    self.unlock(objects, nonsense::<Create>(op.body)?.parent)?;
                    apply(objects, op)
                }
                other => other,
            },
            kind::RENAME => self.rename(objects, op),
            kind::FLAGS => {
                let outcome = apply(objects, op)?;
                self.unlocked.lock().remove(&op.object.0);
                Ok(outcome)
            }
            _ => apply(objects, op),
        }
    }

    /// A directory may hold what the primary's does not: then it is put aside. And what goes may be immutable here
    /// whose attributes have not been sent: left in its place it would be in the way of what the application makes
    /// there next, and everything in that would be missing here.
    fn unlink(&mut self, objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
        let mut outcome = apply(objects, op);
        if matches!(
            outcome,
            Err(ApplyError::System {
                why: Errno::PERM,
                ..
            })
        ) {
            self.unlock_names(objects, &[&nonsense(op.body)?])?;
            outcome = apply(objects, op);
        }
        match outcome {
            Err(error) if is_full(&error) => {
                self.park_directory(objects, &nonsense(op.body)?)?;
                Ok(Touched::Nothing)
            }
            other => other,
        }
    }

    fn rename(&mut self, objects: &Objects, op: &Incoming<'_>) -> Result<Touched, ApplyError> {
        let Rename { from, to, .. } = nonsense(op.body)?;
        let doubted = [from.parent, to.parent]
            .iter()
            .any(|dir| self.owed.lock().doubts(*dir));
        if doubted {
            // Something else may have the name there: moved, it would pass for what the primary moved.
            return Err(ApplyError::System {
                what: "rename",
                why: Errno::STALE,
            });
        }
        let mut outcome = apply(objects, op);
        if matches!(
            outcome,
            Err(ApplyError::System {
                why: Errno::INVAL,
                ..
            })
        ) && op.offset != 0
        {
            self.park_loose(objects, ObjectId(op.offset))?;
            outcome = apply(objects, op);
        }
        match outcome {
            Err(error) if is_full(&error) => {
                let rename: Rename = nonsense(op.body)?;
                self.park_directory(objects, &rename.to)?;
                apply(objects, op)
            }
            Err(ApplyError::System {
                why: Errno::PERM, ..
            }) => {
                self.unlock_names(objects, &[&from, &to])?;
                apply(objects, op)
            }
            other => other,
        }
    }

    /// Something is immutable here that is not on the primary: its flags come with its attributes, or at the end.
    fn unlock_names(&mut self, objects: &Objects, names: &[&Name]) -> Result<(), ApplyError> {
        for name in names {
            self.unlock(objects, name.parent)?;
            let dir = told("unlock", objects.live(name.parent))?;
            let path = name_in(dir.id, &name.name)?;
            let Some(stat) = look(&*dir, &path)? else {
                continue;
            };
            if let Some(id) = owner(objects, dir.as_fd(), &path, stat.st_ino) {
                self.unlock(objects, id)?;
            } else if let Some(it) = told("unlock", open_plain(dir.as_fd(), &path))? {
                told("keep", objects.before_unlocking([it.as_fd()]))?;
                flags::change(
                    it.as_fd(),
                    flags::of(it.as_fd()).unwrap_or(0) & !flags::LOCKING,
                );
            }
        }
        Ok(())
    }

    /// Makes room for UNLINK or RENAME of a directory whose surplus has not been compared yet.
    fn park_directory(&mut self, objects: &Objects, name: &Name) -> Result<(), ApplyError> {
        let dir = told("park", objects.live(name.parent))?;
        let path = name_in(dir.id, &name.name)?;
        let stat = told(
            "park",
            rustix::fs::statat(&*dir, &*path, AtFlags::SYMLINK_NOFOLLOW),
        )?;
        self.park(objects, &dir, &path, stat.st_ino)?;
        objects.times.set(name.parent, name.parent_mtime);
        Ok(())
    }
}

fn is_full(error: &ApplyError) -> bool {
    matches!(
        error,
        ApplyError::System {
            why: Errno::NOTEMPTY | Errno::EXIST,
            ..
        }
    )
}
