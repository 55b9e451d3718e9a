//! Tests of the activity log on a real file: reopening, corruption and performance.

use super::*;
use std::os::unix::fs::FileExt;
use std::{fs, path};

const SMALL: Limits = Limits { slots: 256 };

fn open_temp_directory() -> (tempfile::TempDir, fs::File) {
    let dir = tempfile::tempdir().unwrap();
    let handle = fs::File::open(dir.path()).unwrap();
    (dir, handle)
}

fn log_path(dir: &tempfile::TempDir) -> path::PathBuf {
    dir.path().join("dirty-log")
}

fn flip_bit(dir: &tempfile::TempDir, offset: u64) {
    let file = fs::File::options()
        .read(true)
        .write(true)
        .open(log_path(dir))
        .unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], offset).unwrap();
}

/// Creates a log that was closed cleanly with no dirty regions.
fn create_cleanly_closed_log() -> (tempfile::TempDir, fs::File) {
    let (dir, handle) = open_temp_directory();
    let activity_log = ActivityLog::create(&handle, SMALL).unwrap();
    activity_log.set_in_sync(0);
    activity_log.close_clean(0, ObjectId(1000)).unwrap();
    (dir, handle)
}

#[test]
fn new_log_reports_everything_dirty() {
    let (_dir, handle) = open_temp_directory();
    let (_, recovered) = ActivityLog::open(&handle, SMALL).unwrap();
    assert_eq!(recovered.full_compare_reason, Some(LogLoadError::Missing));
    assert!(recovered.dirty.is_everything() && !recovered.clean);
    let (_, reopened) = ActivityLog::open(&handle, SMALL).unwrap();
    assert_eq!(reopened.full_compare_reason, None);
    assert!(reopened.dirty.is_everything() && !reopened.clean);
}

#[test]
fn reopening_clears_clean_shutdown_flag() {
    let (_dir, handle) = create_cleanly_closed_log();
    let (activity_log, recovered) = ActivityLog::open(&handle, SMALL).unwrap();
    assert!(recovered.clean && recovered.dirty.is_empty());
    assert_eq!(recovered.id_high_water, ObjectId(1000));
    mark_attrs_and_finish(&activity_log, 5, 1);
    drop(activity_log);
    let (_, recovered) = ActivityLog::open(&handle, SMALL).unwrap();
    assert!(!recovered.clean);
    assert!(recovered.dirty.covers(attrs_key(5)) && !recovered.dirty.covers(attrs_key(6)));
}

#[test]
fn clean_close_while_degraded_keeps_dirty_regions() {
    let (_dir, handle) = create_cleanly_closed_log();
    let (activity_log, _) = ActivityLog::open(&handle, SMALL).unwrap();
    mark_attrs_and_finish(&activity_log, 5, 1);
    activity_log.close_clean(1, ObjectId(2000)).unwrap();
    let op = activity_log.begin_op();
    assert!(
        op.mark_attrs_dirty(ObjectId(5)).is_err(),
        "a closed activity log must reject new marks"
    );
    drop(op);
    let (_, recovered) = ActivityLog::open(&handle, SMALL).unwrap();
    assert!(recovered.clean && recovered.dirty.covers(attrs_key(5)));
    assert_eq!(recovered.id_high_water, ObjectId(1000));
}

#[test]
fn dirty_regions_survive_restarts_and_smaller_table() {
    let (_dir, handle) = create_cleanly_closed_log();
    for run in 0..5u64 {
        let (activity_log, recovered) = ActivityLog::open(&handle, SMALL).unwrap();
        assert!((0..run * 40).all(|n| recovered.dirty.covers(attrs_key(1 + n))));
        (0..40).for_each(|n| mark_attrs_and_finish(&activity_log, 1 + run * 40 + n, 1));
    }
    let (activity_log, _) = ActivityLog::open(&handle, Limits { slots: 16 }).unwrap();
    drop(activity_log);
    let (_, recovered) = ActivityLog::open(&handle, SMALL).unwrap();
    assert!((0..200).all(|n| recovered.dirty.covers(attrs_key(1 + n))));
    assert!(
        !recovered
            .dirty
            .covers(RegionKey::for_object(Aspect::Content, ObjectId(5)))
    );
}

#[test]
fn recovery_needs_one_valid_superblock() {
    let (dir, handle) = create_cleanly_closed_log();
    let end = fs::metadata(log_path(&dir)).unwrap().len();
    flip_bit(&dir, 30);
    assert_eq!(
        Recovered::from_loaded(ring::load_log(&ring::DiskDirectory(&handle))).full_compare_reason,
        None
    );
    flip_bit(&dir, end - BLOCK as u64 + 30);
    let (_, recovered) = ActivityLog::open(&handle, SMALL).unwrap();
    assert_eq!(
        recovered.full_compare_reason,
        Some(LogLoadError::Superblocks)
    );
    assert!(recovered.dirty.is_everything() && !recovered.clean);
}

#[test]
fn corruption_anywhere_in_ring_forces_full_compare() {
    let (dir, handle) = create_cleanly_closed_log();
    let end = fs::metadata(log_path(&dir)).unwrap().len();
    for offset in (BLOCK as u64..end - BLOCK as u64).step_by(509) {
        flip_bit(&dir, offset);
        let recovered = Recovered::from_loaded(ring::load_log(&ring::DiskDirectory(&handle)));
        assert_eq!(
            recovered.full_compare_reason,
            Some(LogLoadError::Records),
            "byte {offset}"
        );
        assert!(recovered.dirty.is_everything() && !recovered.clean);
        flip_bit(&dir, offset);
    }
    assert!(Recovered::from_loaded(ring::load_log(&ring::DiskDirectory(&handle))).clean);
}

#[test]
fn truncated_log_or_record_from_other_log_forces_full_compare() {
    let (dir, handle) = create_cleanly_closed_log();
    let file = fs::File::options()
        .write(true)
        .open(log_path(&dir))
        .unwrap();
    let end = file.metadata().unwrap().len();
    file.set_len(end - BLOCK as u64).unwrap();
    assert!(
        Recovered::from_loaded(ring::load_log(&ring::DiskDirectory(&handle)))
            .full_compare_reason
            .is_some()
    );
    file.set_len(100).unwrap();
    assert_eq!(
        Recovered::from_loaded(ring::load_log(&ring::DiskDirectory(&handle))).full_compare_reason,
        Some(LogLoadError::Size)
    );
    // A record from another log of the same size must not be accepted.
    let (other, other_handle) = create_cleanly_closed_log();
    let (local, local_handle) = create_cleanly_closed_log();
    let record = fs::read(log_path(&other)).unwrap()[3 * BLOCK..4 * BLOCK].to_vec();
    fs::File::options()
        .write(true)
        .open(log_path(&local))
        .unwrap()
        .write_all_at(&record, 3 * BLOCK as u64)
        .unwrap();
    assert!(Recovered::from_loaded(ring::load_log(&ring::DiskDirectory(&other_handle))).clean);
    assert_eq!(
        Recovered::from_loaded(ring::load_log(&ring::DiskDirectory(&local_handle)))
            .full_compare_reason,
        Some(LogLoadError::Records)
    );
}

#[test]
fn superblock_metadata_survives_reopening() {
    let (_dir, handle) = create_cleanly_closed_log();
    let (activity_log, recovered) = ActivityLog::open(&handle, SMALL).unwrap();
    assert!(recovered.note.is_empty());
    activity_log.set_superblock_note(b"in sync, open").unwrap();
    drop(activity_log);
    let (activity_log, recovered) = ActivityLog::open(&handle, SMALL).unwrap();
    assert_eq!(recovered.note, b"in sync, open");
    assert_eq!(activity_log.superblock_note(), b"in sync, open");
    assert!(
        activity_log
            .set_superblock_note(&[0; limits::ACTIVITY_LOG_NOTE_BYTES + 1])
            .is_err()
    );
}

#[test]
fn log_works_without_direct_io() {
    let Ok(dir) = tempfile::tempdir_in("/dev/shm") else {
        return testbed::skip("/dev/shm is not writable");
    };
    let handle = fs::File::open(dir.path()).unwrap();
    let activity_log = ActivityLog::create(&handle, SMALL).unwrap();
    activity_log.set_in_sync(0);
    activity_log.checkpoint(0, ObjectId(100)).unwrap();
    activity_log.clear_regions_durable_up_to_seq(0).unwrap();
    mark_attrs_and_finish(&activity_log, 5, 1);
    drop(activity_log);
    assert!(
        ActivityLog::open(&handle, SMALL)
            .unwrap()
            .1
            .dirty
            .covers(attrs_key(5))
    );
}

/// Measures the cost of marking regions dirty. Run it with `cargo test --release -p fsrepl
/// activity_log -- --ignored --nocapture benchmark_marking`.
#[test]
#[ignore = "benchmark"]
#[allow(clippy::print_stdout)]
fn benchmark_marking() {
    use std::time::Instant;
    let (_dir, handle) = open_temp_directory();
    let activity_log = ActivityLog::create(&handle, Limits::default()).unwrap();
    activity_log.set_in_sync(0);
    activity_log.checkpoint(0, ObjectId(1 << 40)).unwrap();
    activity_log.clear_regions_durable_up_to_seq(0).unwrap();
    let cold = |n: u64| {
        let start = Instant::now();
        (0..n).for_each(|i| {
            let op = activity_log.begin_op();
            op.mark_extent_dirty(ObjectId(16 + i), 0, 4096).unwrap();
            op.finish(1);
        });
        start.elapsed().as_secs_f64() * 1e6 / n as f64
    };
    println!("cold mark, one thread: {:.1} us", cold(1000));
    let hot = |threads: u64, above_high_water: bool| {
        let start = Instant::now();
        std::thread::scope(|scope| {
            for t in 0..threads {
                let activity_log = &activity_log;
                scope.spawn(move || {
                    for i in 0..2_000_000u64 {
                        let op = activity_log.begin_op();
                        let id = if above_high_water {
                            1 << 41
                        } else {
                            16 + (i + t * 100) % 1000
                        };
                        op.mark_extent_dirty(ObjectId(id), 0, 4096).unwrap();
                        op.finish(i);
                    }
                });
            }
        });
        start.elapsed().as_secs_f64() * 1e9 / 2e6
    };
    println!(
        "active region with begin and finish: {:.0} ns, two threads {:.0} ns",
        hot(1, false),
        hot(2, false)
    );
    println!(
        "object above the ID high-water mark, with begin and finish: {:.0} ns",
        hot(1, true)
    );
    let start = Instant::now();
    std::thread::scope(|scope| {
        for t in 0..8u64 {
            let activity_log = &activity_log;
            scope.spawn(move || {
                (0..500).for_each(|i| {
                    mark_attrs_and_finish(activity_log, 1_000_000 * (t + 1) + 300 * i, 1)
                })
            });
        }
    });
    println!(
        "cold mark, eight threads: {:.1} us each",
        start.elapsed().as_secs_f64() * 1e6 / 4000.0
    );
    println!("{:?}", activity_log.counters());
    let start = Instant::now();
    drop(ActivityLog::open(&handle, Limits::default()).unwrap());
    println!("open: {:.1} ms", start.elapsed().as_secs_f64() * 1e3);
}
