//! Power failure tests of the activity log. Unflushed writes may be lost, but a marked region must
//! never be.

#![allow(clippy::unwrap_used)] // tests may panic on failure

use super::record::{BLOCK, Block};
use super::ring::{Disk, parse_log};
use super::*;
use proptest::prelude::*;
use std::sync::Arc;

mod block_map;
mod crash;
mod disk;
mod file;
mod lifecycle;
mod resync_epoch;
mod sharing;

/// The writes sent to the device, in order, so that a test can simulate a power failure at any
/// point.
#[derive(Default)]
struct WriteHistory {
    base: Vec<Block>,
    writes: Vec<(u64, Vec<Block>)>,
    /// The index of the first write that fails. All later writes fail too.
    fails_from: Option<usize>,
    /// Delays every write to simulate a slow device.
    slow: bool,
}

#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<WriteHistory>>);

impl Disk for Recorder {
    fn write(&mut self, first: u64, blocks: &[Block]) -> io::Result<()> {
        let mut history = self.0.lock();
        if history.slow {
            MutexGuard::unlocked(&mut history, || {
                std::thread::sleep(std::time::Duration::from_millis(2))
            });
        }
        if history
            .fails_from
            .is_some_and(|n| history.writes.len() >= n)
        {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        history.writes.push((first, blocks.to_vec()));
        Ok(())
    }
}

impl Recorder {
    fn write_count(&self) -> usize {
        self.0.lock().writes.len()
    }

    /// Returns the number of blocks in the given write, or 0 past the last write.
    fn block_count_of_write(&self, write: usize) -> usize {
        self.0
            .lock()
            .writes
            .get(write)
            .map_or(0, |(_, blocks)| blocks.len())
    }

    /// Returns the device's content after `completed` writes, plus those sectors of the next write
    /// for which `persists` returns true.
    fn build_crash_image(
        &self,
        completed: usize,
        mut persists: impl FnMut() -> bool,
    ) -> Vec<Block> {
        let history = self.0.lock();
        let mut blocks = history.base.clone();
        for (i, (first, data)) in history.writes.iter().enumerate().take(completed + 1) {
            for (n, block) in data.iter().enumerate() {
                for sector in (0..BLOCK).step_by(512) {
                    if i < completed || persists() {
                        let to = &mut blocks[*first as usize + n].0[sector..sector + 512];
                        to.copy_from_slice(&block.0[sector..sector + 512]);
                    }
                }
            }
        }
        blocks
    }

    fn recover_log(&self) -> Recovered {
        Recovered::from_loaded(parse_log(
            &self.build_crash_image(self.write_count(), || true),
        ))
    }
}

/// Creates an activity log without dirty regions on a recording disk.
fn create_recording_log(slots: usize, high_water: u64) -> (ActivityLog, Recorder) {
    let none = DirtySet::new([], ObjectId(high_water));
    let (activity_log, mut log) = ActivityLog::build_in_memory(slots, &none, Vec::new());
    let recorder = Recorder::default();
    recorder.0.lock().base = log.build_initial_blocks();
    log.set_disk(Box::new(recorder.clone()));
    *activity_log.log.lock() = log;
    (activity_log, recorder)
}

fn mark_attrs_and_finish(activity_log: &ActivityLog, object: u64, seq: Seq) {
    let op = activity_log.begin_op();
    op.mark_attrs_dirty(ObjectId(object)).unwrap();
    op.finish(seq);
}

fn attrs_key(object: u64) -> RegionKey {
    RegionKey::for_object(Aspect::Attrs, ObjectId(object))
}

/// Regression test: a degraded primary took no checkpoints, because its sequence number is
/// constant.
#[test]
fn out_of_sync_change_flag_is_set_by_writes_and_cleared_when_read() {
    let (activity_log, _) = create_recording_log(64, 1000);
    activity_log.set_out_of_sync();
    assert!(!activity_log.take_changed_while_out_of_sync_flag());
    // A new region, an active region, and an object above the ID high-water mark.
    for object in [7, 7, 2000] {
        mark_attrs_and_finish(&activity_log, object, 1);
        assert!(activity_log.take_changed_while_out_of_sync_flag());
        assert!(!activity_log.take_changed_while_out_of_sync_flag());
    }
    activity_log.set_in_sync(1);
    mark_attrs_and_finish(&activity_log, 7, 2);
    assert!(!activity_log.take_changed_while_out_of_sync_flag());
}

/// Regression test: `EIO` was treated as "nothing changed", so the next checkpoint cleared the
/// region of a partly written file.
#[test]
fn disk_error_prevents_clearing_regions() {
    let (activity_log, _) = create_recording_log(64, 1000);
    activity_log.set_in_sync(1);
    let op = activity_log.begin_op();
    op.mark_attrs_dirty(ObjectId(7)).unwrap();
    op.report_possibly_partial_write();
    drop(op);
    for seq in 2..2 + 2 * limits::ACTIVITY_LOG_IDLE_CUTS {
        mark_attrs_and_finish(&activity_log, 9, seq);
        activity_log.checkpoint(seq, ObjectId(1000)).unwrap();
    }
    assert!(activity_log.dirty_regions().covers(attrs_key(7)));
}
