//! A resync on a full disk.
//!
//! What fills it may be gone on the primary, from a directory whose names have not come yet: a session that ended where it found no
//! room would never get there. So it ends behind the names, with that error. Until then it applies nothing and only parks what is
//! surplus; the primary's marks stay, as after any resync that broke off.

use super::{Target, differs, nonsense};
use crate::apply::remote::{ApplyError, Incoming, told};
use crate::objects::{Objects, credentials};
use crate::op::{self, SyncNames, kind};
use rustix::io::Errno;

impl Target {
    /// Runs `act`, which applies `op`, unless something has found no room.
    pub(super) fn while_room(
        &mut self,
        objects: &Objects,
        op: &Incoming<'_>,
        act: impl FnOnce(&mut Target) -> Result<(), ApplyError>,
    ) -> Result<(), ApplyError> {
        if self.no_room.is_none() {
            match act(self) {
                Err(ApplyError::System {
                    what,
                    why: why @ (Errno::NOSPC | Errno::DQUOT),
                }) => self.no_room = Some((what, why)),
                other => return other,
            }
        }
        if self.named {
            return self.had_room();
        }
        if op.kind != kind::SYNC_NAMES {
            return Ok(());
        }
        match self.park_surplus(objects, op) {
            // The directory is not here, perhaps for want of room.
            Err(error) if differs(&error) => {
                self.unmentioned.clear();
                Ok(())
            }
            other => other,
        }
    }

    /// The error of what found no room, if anything did: nothing may be recorded as being here then.
    pub fn had_room(&self) -> Result<(), ApplyError> {
        self.no_room
            .map_or(Ok(()), |(what, why)| Err(ApplyError::System { what, why }))
    }

    /// One part of a directory, of which nothing is put in place.
    fn park_surplus(&mut self, objects: &Objects, op: &Incoming<'_>) -> Result<(), ApplyError> {
        credentials::as_root();
        let part: SyncNames = nonsense(op.body)?;
        let dir = told("resync", objects.live(op.object))?;
        if op.flags & op::FIRST != 0 {
            self.begin_directory(objects, op.object, &dir)?;
        }
        for (_, create) in &part.entries {
            self.unmentioned.remove(&create.name[..]);
        }
        if op.flags & op::MORE == 0 {
            self.park_unmentioned(objects, &dir)?;
            dir.changed();
        }
        Ok(())
    }

    /// The disk is full, perhaps of what is parked: that goes before its time, and the last consistent state with it. What turns out to
    /// belong somewhere is missing then, and is made and sent like anything else that is.
    pub fn make_room(&mut self, objects: &Objects) -> Result<(), ApplyError> {
        told(
            "keep",
            objects
                .keep()
                .map_or(Ok(()), |keep| keep.give_up_for_room()),
        )?;
        self.purge(objects)?;
        told("purge", std::mem::take(&mut self.purging).wait())
    }
}
