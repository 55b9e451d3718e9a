//! Releases the space that a file no longer occupies on the primary (SYNC_TRIM).

use super::{ResyncTarget, decode_body, is_tree_mismatch};
use crate::apply::remote::{ApplyError, Incoming, truncate, with_context, with_range_context};
use crate::id::Timestamp;
use crate::objects::{Kind, Objects};
use rustix::fd::AsFd;
use rustix::fs::fstat;
use rustix::io::Errno;

const SAVING: &str = "updating the pre-resync snapshot";

impl ResyncTarget {
    /// Handles SYNC_TRIM. A file that is missing or cannot be trimmed is skipped, because other
    /// files may still release space, and the content phase makes the same changes.
    pub(super) fn apply_trim(
        &mut self,
        objects: &Objects,
        op: &Incoming<'_>,
    ) -> Result<(), ApplyError> {
        match self.trim_file(objects, op) {
            Ok(())
            | Err(ApplyError::System {
                err: Errno::NOSPC | Errno::DQUOT | Errno::OPNOTSUPP,
                ..
            }) => Ok(()),
            Err(error) if is_tree_mismatch(&error) => Ok(()),
            Err(error) => {
                self.current_object = Some(op.object);
                Err(error)
            }
        }
    }

    fn trim_file(&self, objects: &Objects, op: &Incoming<'_>) -> Result<(), ApplyError> {
        let mut holes: Vec<(u64, u64)> = decode_body(op.body)?;
        let _guard = objects.locks.lock_one(op.object);
        if objects.table.with_entry(op.object, |entry| entry.kind) != Some(Kind::File) {
            return Ok(());
        }
        let file = with_context("opening a file", objects.open_for_reading(op.object))?;
        let stat = with_context("reading file attributes", fstat(&*file))?;
        let old_size = stat.st_size as u64;
        let size = old_size.min(op.offset);
        holes.retain(|(from, to)| *from < size.min(*to));
        let must_truncate = size < old_size || objects.has_blocks_beyond_end(file.as_fd(), &stat);
        if !must_truncate && holes.is_empty() {
            return Ok(());
        }
        self.clear_immutable_and_append_flags(objects, op.object)?;
        let file = with_context("opening a file", objects.get_or_open(op.object))?;
        with_context("opening a file", file.writable_fd())?;
        with_context(SAVING, objects.snapshot_before_attribute_change(&*file))?;
        // The sizes may now become equal although the content differs. A comparison by size and
        // modification time must not skip the file, so make sure that the times differ.
        let outdated = Timestamp {
            sec: op.mtime.sec.saturating_sub(1),
            nsec: 0,
        };
        objects.times.set_pending_mtime(op.object, outdated);
        if must_truncate {
            let saved = with_context(
                SAVING,
                objects.snapshot_before_resize(&file, old_size, size),
            )?;
            truncate(objects, saved, size)?;
        }
        for (from, to) in holes {
            let to = to.min(size);
            let saved = with_context(
                SAVING,
                objects.snapshot_before_content_change(&file, from, to),
            )?;
            let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
            let punched = saved.fallocate(mode, from, to - from);
            with_range_context("fallocate", (objects, &file, from..to), punched)?;
        }
        Ok(())
    }
}
