//! Large files in the activity log: spans of extents, and the dirty bitmap.

use super::*;
use std::fs::File;
use std::path::Path;

const IMAGE: ObjectId = ObjectId(50);
const EXTENT: u64 = limits::ACTIVITY_LOG_EXTENT;
const BLOCK: u64 = limits::COMPARE_BLOCK as u64;

fn write(activity_log: &ActivityLog, offset: u64, length: u64) {
    let op = activity_log.begin_op();
    op.mark_write(IMAGE, offset..offset + length, 0).unwrap();
    op.finish(1);
}

fn list_blocks(activity_log: &ActivityLog) -> DirtyBlocks {
    let mut blocks = DirtyBlocks::default();
    for region in &activity_log.dirty_regions().ranges_by_file()[&IMAGE] {
        activity_log.list_dirty_blocks(IMAGE, *region, &mut blocks);
    }
    blocks
}

fn expect_blocks(unsent: &[(u64, u64)], uncertain: &[(u64, u64)]) -> DirtyBlocks {
    DirtyBlocks {
        unsent: unsent.to_vec(),
        uncertain: uncertain.to_vec(),
    }
}

/// Returns true if `blocks` contain every byte of `from..to`.
fn covers(blocks: &DirtyBlocks, (from, to): (u64, u64)) -> bool {
    let mut ranges = [&blocks.unsent[..], &blocks.uncertain].concat();
    ranges.sort_unstable();
    assert!(ranges.windows(2).all(|pair| pair[0].1 <= pair[1].0));
    let extend = |end: u64, range: &(u64, u64)| {
        if range.0 <= end {
            end.max(range.1)
        } else {
            end
        }
    };
    ranges.iter().fold(from, extend) >= to
}

fn sum_bytes(ranges: &[(u64, u64)]) -> u64 {
    ranges.iter().map(|(from, to)| to - from).sum()
}

#[test]
fn random_writes_over_32_gib_share_flushes() {
    let (activity_log, _) = create_recording_log(8192, 100);
    for n in 0..50_000u64 {
        write(
            &activity_log,
            (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 41) * 4096,
            4096,
        );
    }
    assert!(activity_log.counters().flushes <= 1024 + 32);
}

#[test]
fn scattered_writes_dirty_at_most_16_extents_each() {
    for (gib, writes) in [(128, 3000), (1024, 10_000), (8192, 10_000)] {
        let (activity_log, _) = create_recording_log(16_384, 100);
        for n in 0..writes {
            let extent = (u64::wrapping_mul(n, 0x9e37_79b9_7f4a_7c15) >> 32) % (gib * 256);
            write(&activity_log, extent * EXTENT, 4096);
        }
        let marks = activity_log.counters().flushes;
        let dirty = sum_bytes(&activity_log.dirty_regions().ranges_by_file()[&IMAGE]);
        assert!(marks <= 16 * gib + 16, "{marks} marks in {gib} GiB");
        assert!(dirty <= 16 * marks * EXTENT, "{dirty} bytes in {gib} GiB");
    }
}

#[test]
fn overflow_and_large_discards_do_not_dirty_the_whole_image() {
    let (activity_log, recorder) = create_recording_log(64, 100);
    (0..500).for_each(|n| write(&activity_log, n * 3 * EXTENT, 4096));
    write(&activity_log, 1 << 40, 8 << 30);
    let recovered = recorder.recover_log().dirty;
    assert!(!recovered.covers(RegionKey::for_object(Aspect::Content, IMAGE)));
    assert!(sum_bytes(&recovered.ranges_by_file()[&IMAGE]) <= 14 << 30);
    let blocks = list_blocks(&activity_log);
    assert_eq!(sum_bytes(&blocks.unsent), 500 * 4096);
    assert_eq!(sum_bytes(&blocks.uncertain), 8 << 30);
}

#[test]
fn regions_of_the_peer_are_not_narrowed() {
    let (activity_log, _) = create_recording_log(64, 100);
    write(&activity_log, 0, 1);
    write(&activity_log, EXTENT, 1);
    activity_log
        .merge_peer_regions([RegionKey::for_extent(IMAGE, 1)].into_iter())
        .unwrap();
    assert_eq!(
        list_blocks(&activity_log),
        expect_blocks(&[(0, 4096)], &[(EXTENT, 2 * EXTENT)])
    );
}

#[test]
fn page_is_unchanged_only_if_no_record_covers_it() {
    let (activity_log, _) = create_recording_log(64, 100);
    activity_log.set_connected(true);
    write(&activity_log, 4095, 2);
    let op = activity_log.begin_op();
    op.mark_extent_dirty(IMAGE, BLOCK, 1).unwrap();
    op.mark_regions_dirty([RegionKey::for_object(Aspect::Content, ObjectId(51))].into_iter())
        .unwrap();
    op.finish(2);

    let offsets = [0, 4096, 8192, BLOCK + 4096, 2 * BLOCK];
    let unchanged = offsets.map(|offset| activity_log.is_page_unchanged(IMAGE, offset));
    assert_eq!(unchanged, [false, false, true, false, true]);
    assert!(!activity_log.is_page_unchanged(ObjectId(51), 0));
    assert!(!activity_log.is_page_unchanged(ObjectId(101), 0));

    activity_log.begin_op().report_possibly_partial_write();
    assert!(!activity_log.is_page_unchanged(IMAGE, 8192));
}

#[test]
fn secondary_vouches_for_its_regions_only_during_their_session() {
    let (activity_log, _) = create_recording_log(64, 100);
    activity_log.set_connected(true);
    let dirty = DirtySet::new([RegionKey::for_extent(IMAGE, 0)], ObjectId(100));
    activity_log.merge_regions_of_secondary(&dirty).unwrap();
    let whole_extent = expect_blocks(&[], &[(0, EXTENT)]);
    assert_eq!(list_blocks(&activity_log), whole_extent);
    assert!(activity_log.is_page_unchanged(IMAGE, 0));

    activity_log.set_connected(false);
    assert_eq!(list_blocks(&activity_log), whole_extent);
    assert!(!activity_log.is_page_unchanged(IMAGE, 0));
}

#[test]
fn no_page_of_a_dirty_region_is_unchanged_after_a_crash() {
    let temp = tempfile::tempdir().unwrap();
    let activity_log = open_log(temp.path());
    activity_log.clear_all(ObjectId(100)).unwrap();
    write(&activity_log, 0, 1);
    drop(activity_log);

    let activity_log = open_log(temp.path());
    assert!(!activity_log.is_page_unchanged(IMAGE, EXTENT - 4096));
    assert!(activity_log.is_page_unchanged(IMAGE, EXTENT));
}

#[test]
fn regions_that_are_marked_ahead_have_no_dirty_blocks() {
    let (activity_log, _) = create_recording_log(64, 100);
    let op = activity_log.begin_op();
    op.mark_write(IMAGE, 0..4096, 3 * EXTENT).unwrap();
    assert_eq!(activity_log.dirty_regions().len(), 4);
    assert_eq!(list_blocks(&activity_log), expect_blocks(&[(0, 4096)], &[]));
}

#[test]
fn short_gaps_are_sent_unless_they_dominate() {
    let (activity_log, _) = create_recording_log(64, 100);
    for (block, count) in [(0, 1), (3, 2), (7, 1), (40, 100)] {
        write(&activity_log, block * 4096, count * 4096);
    }
    let expected = [(0, 5), (7, 8), (40, 140)].map(|(from, to)| (from * 4096, to * 4096));
    assert_eq!(list_blocks(&activity_log), expect_blocks(&expected, &[]));
}

#[test]
fn blocks_that_a_session_may_have_sent_are_compared() {
    let (activity_log, _) = create_recording_log(64, 100);
    write(&activity_log, 0, 1);
    activity_log.set_connected(true);
    write(&activity_log, 2 * BLOCK, 1);
    let sent = (2 * BLOCK, 3 * BLOCK);
    assert_eq!(
        list_blocks(&activity_log),
        expect_blocks(&[(0, 4096)], &[sent])
    );
    activity_log.set_connected(false);
    assert_eq!(
        list_blocks(&activity_log),
        expect_blocks(&[], &[(0, BLOCK), sent])
    );
}

#[test]
fn blocks_expire_only_after_checkpoints_in_sync() {
    let (activity_log, _) = create_recording_log(64, 100);
    activity_log.set_out_of_sync();
    write(&activity_log, 0, 1);
    (0..5).for_each(|_| activity_log.checkpoint(1, ObjectId(100)).unwrap());
    assert_eq!(list_blocks(&activity_log).unsent, [(0, 4096)]);
    activity_log.set_in_sync(1);
    // Regression test: the blocks of an extent that was written in every epoch never expired.
    for block in 1..=10 {
        activity_log.checkpoint(1, ObjectId(100)).unwrap();
        write(&activity_log, block * BLOCK, 1);
    }
    let oldest = list_blocks(&activity_log).unsent[0].0 / BLOCK;
    assert_eq!(oldest, 7, "two epochs that are not stable, and two more");
}

#[test]
fn failed_write_makes_whole_regions_uncertain() {
    let (activity_log, _) = create_recording_log(64, 100);
    write(&activity_log, 0, 1);
    activity_log.begin_op().report_possibly_partial_write();
    assert_eq!(
        list_blocks(&activity_log),
        expect_blocks(&[], &[(0, EXTENT)])
    );
}

/// Regression test: each block of such a change was visited, which stalled the resync.
#[test]
fn huge_change_is_listed_in_large_steps() {
    let (mut map, length) = (BlockMap::default(), 15 << 40);
    map.record_change(IMAGE, 0, length, 1);
    let (mut blocks, mut start, mut steps) = (DirtyBlocks::default(), 0, 0);
    while start < length {
        start = map.list_dirty_blocks(IMAGE, (start, length), &mut blocks);
        steps += 1;
    }
    assert_eq!(blocks, expect_blocks(&[], &[(0, length)]));
    assert!(steps <= 1 << 16, "{steps}");
}

fn open_log(dir: &Path) -> ActivityLog {
    let limits = Limits { slots: 64 };
    ActivityLog::open(File::open(dir).unwrap(), limits)
        .unwrap()
        .0
}

fn stop_cleanly(activity_log: ActivityLog, dir: &Path) -> Vec<u8> {
    activity_log.close_clean(0, ObjectId(100)).unwrap();
    activity_log
        .save_block_map(File::open(dir).unwrap())
        .unwrap();
    std::fs::read(dir.join(BLOCK_MAP_FILE)).unwrap()
}

#[test]
fn saved_bitmap_is_valid_only_for_the_next_start() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let whole_extent = expect_blocks(&[], &[(0, EXTENT)]);
    let start_afresh = || {
        let activity_log = open_log(dir);
        activity_log.clear_all(ObjectId(100)).unwrap();
        write(&activity_log, 0, 1);
        stop_cleanly(activity_log, dir)
    };
    let restart_with = |saved: &[u8]| {
        std::fs::write(dir.join(BLOCK_MAP_FILE), saved).unwrap();
        list_blocks(&open_log(dir))
    };

    for is_second_stop_clean in [false, true] {
        let first = start_afresh();
        let activity_log = open_log(dir);
        assert_eq!(list_blocks(&activity_log), expect_blocks(&[(0, 4096)], &[]));
        write(&activity_log, BLOCK, 1);
        if is_second_stop_clean {
            stop_cleanly(activity_log, dir);
        }
        // A power cut can undo the removal of the file.
        assert_eq!(restart_with(&first), whole_extent);
    }

    for position in [0, 10, 30, 50, 200] {
        let mut damaged = start_afresh();
        damaged[position] ^= 1;
        assert_eq!(restart_with(&damaged), whole_extent);
    }
    assert_eq!(restart_with(&start_afresh()[..20]), whole_extent);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn every_write_is_covered_on_disk_and_in_memory(
        writes in prop::collection::vec((0..1u64 << 37, 0..34u32, 0..9000u64), 1..60),
    ) {
        let (activity_log, recorder) = create_recording_log(32, 100);
        for (offset, bits, extra) in &writes {
            write(&activity_log, *offset, (1 << bits) + extra);
        }
        let recovered = recorder.recover_log().dirty;
        let blocks = list_blocks(&activity_log);
        for (offset, bits, extra) in writes {
            let end = offset + (1 << bits) + extra;
            prop_assert!(covers(&blocks, (offset, end)));
            for extent in offset / EXTENT..end.div_ceil(EXTENT) {
                prop_assert!(recovered.covers(RegionKey::for_extent(IMAGE, extent)));
            }
        }
    }

    #[test]
    fn full_bitmap_becomes_coarser_and_forgets_nothing(
        capacity in 4..40usize,
        writes in prop::collection::vec((1..12u64, 0..1u64 << 33, 1..200_000u64, 1..8u64), 1..200),
    ) {
        let mut map = BlockMap::with_capacity(capacity);
        for (index, (object, offset, length, epoch)) in writes.iter().enumerate() {
            map.set_connected(index % 50 > 40);
            map.record_write(ObjectId(*object), *offset, *length, *epoch);
            prop_assert!(map.count_pages() <= capacity);
        }
        map.expire(5);
        for (object, offset, length, _) in writes.into_iter().filter(|write| write.3 > 3) {
            let mut blocks = DirtyBlocks::default();
            for extent in offset / EXTENT..(offset + length).div_ceil(EXTENT) {
                let range = (extent * EXTENT, (extent + 1) * EXTENT);
                map.list_dirty_blocks(ObjectId(object), range, &mut blocks);
            }
            prop_assert!(covers(&blocks, (offset, offset + length)));
        }
        map.expire(9);
        prop_assert_eq!(map.count_pages(), 0);
    }
}

#[test]
fn resync_skips_only_what_the_secondary_has_confirmed_or_receives() {
    let (activity_log, _) = create_recording_log(64, 100);
    activity_log.set_connected(true);
    activity_log.set_in_sync(1);
    write(&activity_log, 0, 1);
    activity_log.end_epoch(ObjectId(100));
    write(&activity_log, 2 * BLOCK, 1);
    activity_log.clear_regions_durable_up_to_seq(7).unwrap();
    write(&activity_log, 4 * BLOCK, BLOCK);
    activity_log.set_connected(false);
    activity_log.set_out_of_sync();
    let of_peer = [RegionKey::for_extent(IMAGE, 1)];
    activity_log
        .merge_peer_regions(of_peer.into_iter())
        .unwrap();
    let [before, during, whole, live] = [0, 2, 4, 6].map(|n| (n * BLOCK, (n + 1) * BLOCK));
    let region = (EXTENT, 2 * EXTENT);

    activity_log.set_connected(true);
    activity_log.begin_resync(Some(7));
    write(&activity_log, live.0, 1);
    let exact = expect_blocks(&[(during.0, during.0 + 4096)], &[whole, region]);
    assert_eq!(list_blocks(&activity_log), exact);
    for flushed in [None, Some(6)] {
        activity_log.end_resync();
        activity_log.begin_resync(flushed);
        let all = expect_blocks(&[], &[before, during, whole, live, region]);
        assert_eq!(list_blocks(&activity_log), all);
    }
}

proptest! {
    #[test]
    fn unconfirmed_writes_are_listed_at_any_capacity(
        capacity in 4..200usize,
        steps in prop::collection::vec((0..8u8, 0..64 * EXTENT, 1..200_000u64), 1..100),
    ) {
        let (mut map, mut epoch) = (BlockMap::with_capacity(capacity), 1);
        let mut unconfirmed = Vec::new();
        for (step, offset, length) in steps {
            match step {
                0 => {
                    map.record_checkpoint(epoch, epoch);
                    map.expire(epoch);
                    unconfirmed.clear();
                    epoch += 1;
                }
                1 => map.begin_resync(Some(epoch)),
                2 => map.end_resync(),
                3 | 4 => map.set_connected(step == 3),
                _ => {}
            }
            map.record_write(IMAGE, offset, length, epoch);
            unconfirmed.push((offset, offset + length));
            prop_assert!(map.count_pages() <= capacity);
        }
        map.end_resync();
        map.begin_resync(Some(epoch));
        let (mut blocks, mut start) = (DirtyBlocks::default(), 0);
        while start < 65 * EXTENT {
            start = map.list_dirty_blocks(IMAGE, (start, 65 * EXTENT), &mut blocks);
        }
        prop_assert!(unconfirmed.iter().all(|write| covers(&blocks, *write)));
    }
}
