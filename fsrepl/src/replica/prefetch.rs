//! Prepares a batch of operations on the secondary, so that they do not wait for the disk one after
//! another.
//!
//! Inodes and old data are read concurrently. During a resync, the old state is also saved for the
//! whole batch, so that one flush covers it. Nothing here changes the replica. Errors are ignored,
//! because each operation repeats the steps that it needs, and reports their errors.

use crate::apply::remote::{Incoming, validate_name_in};
use crate::id::ObjectId;
use crate::io::page_cache;
use crate::objects::{Change, Objects, OpenObject, credentials};
use crate::op::{self, Create, Fallocate, Name, Rename, kind};
use crate::parallel::map_overlapped;
use rustix::fd::AsFd;
use std::cell::LazyCell;

/// Starts the reads that `ops` will need.
pub(crate) fn prefetch_batch(objects: &Objects, ops: &[Incoming<'_>]) {
    let first_new_id = LazyCell::new(|| objects.table.next_id());
    let mut unopened = Vec::new();
    for op in ops {
        match objects.get_if_open(op.object) {
            Some(file) => prefetch_old_data(objects, &file, op),
            None if op.object < *first_new_id => unopened.push(op),
            None => {}
        }
    }
    let by_object = group_by_object(&mut unopened);
    if by_object.is_empty() {
        return;
    }
    map_overlapped(&by_object, |ops| {
        if ops.iter().all(|op| op.kind != kind::WRITE) {
            drop(objects.open_for_metadata(ops[0].object));
        } else if let Ok(file) = objects.get_or_open(ops[0].object) {
            for op in *ops {
                prefetch_old_data(objects, &file, op);
            }
        }
    });
}

fn group_by_object<'a, 'b>(ops: &'a mut [&'b Incoming<'b>]) -> Vec<&'a [&'b Incoming<'b>]> {
    ops.sort_by_key(|op| op.object);
    ops.chunk_by(|a, b| a.object == b.object).collect()
}

fn prefetch_old_data(objects: &Objects, file: &OpenObject, op: &Incoming<'_>) {
    if op.kind != kind::WRITE {
        return;
    }
    let written = op.offset..op.offset + op.payload.len() as u64;
    if objects.may_save_content(file, written.start, written.end) {
        return page_cache::prefetch_data(file, written);
    }
    if op.flags & op::DIRECT != 0 && objects.select_direct_read(file, &written).is_some() {
        return;
    }
    for offset in page_cache::list_partial_pages(written) {
        page_cache::prefetch(file, offset..offset + 1);
    }
}

/// Saves the state that `ops` will change in the pre-resync snapshot and in conflict copies.
pub(crate) fn save_batch(objects: &Objects, ops: &[Incoming<'_>]) {
    credentials::switch_to_root();
    if objects.image_trackers.is_active() {
        let mut writes: Vec<_> = ops.iter().filter(|op| op.kind == kind::WRITE).collect();
        for ops in group_by_object(&mut writes) {
            if let Ok(file) = objects.get_or_open(ops[0].object) {
                let writes: Vec<_> = ops.iter().map(|op| (op.offset, op.payload)).collect();
                let _ = objects.save_image_blocks_in_advance(file.as_fd(), &writes);
            }
        }
    }
    let Some(snapshot) = objects.snapshot_writer() else {
        return;
    };
    let stage = |id: ObjectId, change: Change<'_>| {
        if let Ok(object) = objects.get_or_open(id) {
            snapshot.stage(object.as_fd(), change);
        }
    };
    let stage_entry = |parent: ObjectId, name: &[u8]| {
        if let Ok(name) = validate_name_in(parent, name) {
            stage(parent, Change::Entry(&name));
        }
    };
    let stage_op = |op: &Incoming<'_>| -> Result<(), op::DecodeError> {
        let content = |length| Change::Content(op.offset, op.offset.saturating_add(length));
        match op.kind {
            kind::WRITE => stage(op.object, content(op.payload.len() as u64)),
            kind::FALLOCATE if op.aux as i32 & libc::FALLOC_FL_PUNCH_HOLE != 0 => {
                stage(op.object, content(op::decode::<Fallocate>(op.body)?.length))
            }
            kind::FALLOCATE | kind::SETATTR | kind::SYNC_META => {
                stage(op.object, Change::Attributes)
            }
            kind::CREATE => {
                let create: Create = op::decode(op.body)?;
                stage_entry(create.parent, &create.name);
            }
            kind::LINK | kind::UNLINK => {
                let entry: Name = op::decode(op.body)?;
                stage_entry(entry.parent, &entry.name);
            }
            kind::RENAME => {
                let Rename { from, to, .. } = op::decode(op.body)?;
                stage_entry(from.parent, &from.name);
                stage_entry(to.parent, &to.name);
            }
            _ => {}
        }
        Ok(())
    };
    let _ = ops.iter().try_for_each(stage_op);
}
