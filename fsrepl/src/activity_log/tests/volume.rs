//! The activity log of a volume: spans of extents, and the map of written blocks.

use super::*;

const IMAGE: ObjectId = ObjectId(50);
const EXTENT: u64 = limits::ACTIVITY_LOG_EXTENT;

fn create_volume_log(slots: usize) -> (ActivityLog, Recorder) {
    let (activity_log, recorder) = create_recording_log(slots, 100);
    activity_log.configure_for_volume();
    (activity_log, recorder)
}

fn write(activity_log: &ActivityLog, offset: u64, length: u64) {
    let op = activity_log.begin_op();
    op.mark_extent_dirty(IMAGE, offset, length).unwrap();
    op.finish(1);
}

fn list_narrowed_ranges(activity_log: &ActivityLog) -> Vec<(u64, u64)> {
    activity_log.narrow_dirty_ranges(
        IMAGE,
        &activity_log.dirty_regions().ranges_by_file()[&IMAGE],
    )
}

fn sum_bytes(ranges: &[(u64, u64)]) -> u64 {
    ranges.iter().map(|(from, to)| to - from).sum()
}

#[test]
fn random_writes_over_32_gib_share_flushes() {
    let (activity_log, _) = create_volume_log(8192);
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
        let (activity_log, _) = create_volume_log(16_384);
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
    let (activity_log, recorder) = create_volume_log(64);
    (0..500).for_each(|n| write(&activity_log, n * 3 * EXTENT, 4096));
    write(&activity_log, 1 << 40, 8 << 30);
    let recovered = recorder.recover_log().dirty;
    assert!(!recovered.covers(RegionKey::for_object(Aspect::Content, IMAGE)));
    assert!(sum_bytes(&recovered.ranges_by_file()[&IMAGE]) <= 14 << 30);
    assert_eq!(
        sum_bytes(&list_narrowed_ranges(&activity_log)),
        500 * 65_536 + (8 << 30)
    );
}

#[test]
fn regions_of_the_peer_and_of_an_earlier_run_are_not_narrowed() {
    let (activity_log, _) = create_recording_log(64, 100);
    write(&activity_log, 0, 1);
    activity_log.configure_for_volume();
    write(&activity_log, EXTENT, 1);
    activity_log
        .merge_peer_regions([RegionKey::for_extent(IMAGE, 1)].into_iter())
        .unwrap();
    assert_eq!(list_narrowed_ranges(&activity_log), [(0, 2 * EXTENT)]);
}

#[test]
fn blocks_expire_only_after_checkpoints_in_sync() {
    let (activity_log, _) = create_volume_log(64);
    let take_checkpoints =
        || (0..5).for_each(|_| activity_log.checkpoint(1, ObjectId(100)).unwrap());
    activity_log.set_out_of_sync();
    write(&activity_log, 0, 1);
    take_checkpoints();
    assert_eq!(list_narrowed_ranges(&activity_log), [(0, 65_536)]);
    activity_log.set_in_sync(1);
    take_checkpoints();
    write(&activity_log, 65_536, 1);
    assert_eq!(list_narrowed_ranges(&activity_log), [(65_536, 131_072)]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn every_write_is_covered_on_disk_and_in_memory(
        writes in prop::collection::vec((0..1u64 << 37, 0..34u32, 0..9000u64), 1..60),
    ) {
        let (activity_log, recorder) = create_volume_log(32);
        for (offset, bits, extra) in &writes {
            write(&activity_log, *offset, (1 << bits) + extra);
        }
        let recovered = recorder.recover_log().dirty;
        let narrowed = list_narrowed_ranges(&activity_log);
        for (offset, bits, extra) in writes {
            let end = offset + (1 << bits) + extra;
            prop_assert!(narrowed.iter().any(|(from, to)| *from <= offset && end <= *to));
            for extent in offset / EXTENT..end.div_ceil(EXTENT) {
                prop_assert!(recovered.covers(RegionKey::for_extent(IMAGE, extent)));
            }
        }
    }
}
