//! A range of allocated zeros on both nodes is replaced by a hole while the secondary is down.

use crate::LIMIT;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use tests::lab::run_scenario;
use tests::pair::Pair;

/// A hole and allocated zeros have different digests, so a hole of 64 KiB or more is replicated as
/// a hole. The file is resynchronised both as a new object and through its dirty extents only.
#[test]
fn resync_replaces_zeros_with_hole() {
    run_scenario("resync-holes", LIMIT, |lab| {
        let mut pair = Pair::start_in_sync(lab);
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .open(pair.mount_path().join("file"))
            .expect("create");
        file.write_all_at(&vec![0; 12 << 20], 0).expect("write");
        pair.assert_equal();
        // The second hole begins and ends inside blocks, and crosses an extent boundary.
        for (offset, length) in [
            (128 << 10, 256 << 10),
            ((4 << 20) - 100_000, 1 << 20),
            (9 << 20, 2 << 20),
        ] {
            pair.kill_secondary_and_wait_degraded();
            fallocate(
                &file,
                FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                offset,
                length,
            )
            .expect("punch");
            pair.restart_secondary();
            pair.assert_equal();
        }
        drop(file);
        pair.stop_and_compare();
    });
}
