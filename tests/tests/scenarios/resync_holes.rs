//! A range of allocated zeros on both nodes is replaced by a hole while the secondary is down.

use crate::LIMIT;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt};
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

/// Regression test: the secondary kept reservations that the primary had released, and XFS
/// allocated the holes of a new file. Equal disks were then too small for the resync.
#[test]
fn resync_leaves_no_blocks_that_the_primary_lacks() {
    for fs_type in ["xfs", "ext4", "btrfs"] {
        run_scenario(&format!("resync-blocks-{fs_type}"), LIMIT, move |lab| {
            let mut pair = Pair::create_on_small_disks(lab, [fs_type; 2], 320);
            pair.start();
            let root = pair.mount_path();
            let create = |name| File::create(root.join(name)).expect("create");
            for name in ["same", "longer", "extended"] {
                let file = create(name);
                file.write_all_at(&[1; 4096], 0).expect("write");
                fallocate(file, FallocateFlags::KEEP_SIZE, 0, 16 << 20).expect("allocate");
            }
            pair.flush_both_nodes();
            pair.kill_secondary_and_wait_degraded();
            fs::write(root.join("same"), [2; 4096]).expect("write");
            fs::write(root.join("longer"), [1; 9000]).expect("write");
            create("extended").set_len(1 << 20).expect("truncate");
            let sparse = create("sparse");
            sparse.set_len(32 << 20).expect("truncate");
            for index in 0..200 {
                sparse.write_all_at(&[1; 4096], index << 16).expect("write");
            }
            drop(sparse);
            pair.restart_secondary();
            let sizes = ["same", "longer", "extended", "sparse"].map(|name| {
                let stat = fs::metadata(pair.replica_path().join(name)).expect("stat");
                stat.blocks() * 512
            });
            assert!(sizes.iter().all(|bytes| *bytes < 2 << 20), "{sizes:?}");
            pair.stop_and_compare();
        });
    }
}
