//! The primary's disk is full. The application gets `ENOSPC`, and both replicas stay equal.

use crate::LIMIT;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some};
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn full_primary_disk_returns_enospc_and_stays_in_sync() {
    run_scenario("disk-full-primary", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let dir_a = a.create_small_disk("disk", "ext4", 96).join("data");
        let dir_b = b.dir.join("data");
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start();
        let mark = pair.primary().event_count();

        let mut big = File::create(pair.mount_path().join("big")).expect("create");
        let error = loop {
            if let Err(error) = big.write_all(&[7; 65536]) {
                break error;
            }
        };
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        let small = (0..100_000)
            .map(|n| fs::write(pair.mount_path().join(format!("small{n}")), vec![1; 8192]));
        let error = small.take_while(|result| result.is_ok()).count();
        assert!(error < 100_000, "a full disk accepted 100,000 files");
        drop(big);
        pair.assert_equal();

        fs::remove_file(pair.mount_path().join("big")).expect("remove a file to free space");
        fs::write(pair.mount_path().join("after"), vec![3; 1 << 20])
            .expect("write after freeing space");
        let events = pair.primary().events_since(mark);
        assert!(
            !events.iter().any(|events| events.is_state("ALONE")),
            "an error on the primary disconnected the secondary: {events:?}"
        );
        pair.stop_and_compare();
    });
}

/// Calls that fail for lack of space can still modify the file or its cached pages. Regression
/// test: a failed `FALLOC_FL_ZERO_RANGE` zeroed the primary's copy only, while both nodes reported
/// `uptodate`.
#[test]
fn failed_syscalls_leave_mount_and_both_replicas_equal() {
    for (kind, megabytes) in [("ext4", 64), ("xfs", 320)] {
        run_scenario(&format!("disk-full-partial-{kind}"), LIMIT, move |lab| {
            let (a, b) = (lab.start_host("a"), lab.start_host("b"));
            let (dir_a, dir_b) = (
                a.create_small_disk("disk", kind, megabytes).join("data"),
                b.dir.join("data"),
            );
            let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
            pair.start();
            let mark = pair.primary().event_count();
            let create =
                |name: &str| File::create_new(pair.mount_path().join(name)).expect("create");
            let (zeroed, sparse, filler) = (create("zeroed"), create("sparse"), create("filler"));
            zeroed.write_all_at(&[7; 300_000], 0).expect("write");
            zeroed.sync_all().expect("fsync");
            sparse.set_len(8 << 20).expect("truncate");
            let mut filled = 0;
            for step in [1 << 20, 4096] {
                while rustix::fs::fallocate(&filler, FallocateFlags::empty(), filled, step).is_ok()
                {
                    filled += step;
                }
            }

            let written = sparse.write_at(&vec![9; 8 << 20], 0);
            assert!(!written.is_ok_and(|written| written == 8 << 20));
            let result = rustix::fs::fallocate(&zeroed, FallocateFlags::ZERO_RANGE, 100, 32 << 20);
            assert_eq!(result, Err(Errno::NOSPC));

            // The pages of a failed write are dropped just after the call returns.
            let read = |dir: &std::path::Path| fs::read(dir.join("sparse")).expect("read");
            poll_until_some(DEFAULT_TIMEOUT, || {
                (read(&pair.mount_path()) == read(&pair.replica_path())).then_some(())
            })
            .expect("the mount returns data that was not stored");
            drop((zeroed, sparse, filler));
            fs::remove_file(pair.mount_path().join("filler")).expect("remove");
            let events = pair.primary().events_since(mark);
            assert!(
                !events.iter().any(|event| event.is_state("ALONE")),
                "{events:?}"
            );
            pair.stop_and_compare();
        });
    }
}
