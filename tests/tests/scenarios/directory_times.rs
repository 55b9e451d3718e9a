//! Regression test: entries are created and removed in a directory while another thread calls stat
//! on it. The kernel cached attributes that were requested before a change and delivered after it,
//! so the mount showed a stale modification time for a day.

use crate::LIMIT;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Barrier;
use tests::lab::run_scenario;
use tests::pair::Pair;

#[test]
fn directory_attributes_are_never_stale_after_change() {
    run_scenario("directory-times", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        // Early acknowledgement makes it more likely that a change overtakes the stat reply.
        pair.start_with_mount_options(&["--ack", "fsync"]);
        let dir = pair.mount_path().join("dir");
        fs::create_dir(&dir).expect("create");
        // Check the link count instead of the modification time. The kernel caches both together,
        // but the count differs after every change.
        let links = |dir: &Path| fs::metadata(dir).expect("stat").nlink();
        // Measure the link count of an empty directory, because it is 1 on file systems that do not
        // count subdirectories.
        let empty = links(&dir);
        let stale = (0..2000).filter(|round| {
            let (barrier, child) = (Barrier::new(2), dir.join("child"));
            std::thread::scope(|threads| {
                threads.spawn(|| {
                    barrier.wait();
                    // Force a FUSE request for the attributes, as any stat does after a directory
                    // listing.
                    statx(
                        CWD,
                        &dir,
                        AtFlags::STATX_FORCE_SYNC,
                        StatxFlags::BASIC_STATS,
                    )
                    .expect("stat");
                });
                barrier.wait();
                if round % 2 == 0 {
                    fs::create_dir(child)
                } else {
                    fs::remove_dir(child)
                }
                .expect("change");
            });
            links(&dir) != empty + u64::from(round % 2 == 0 && empty > 1)
        });
        assert_eq!(
            stale.count(),
            0,
            "changes after which the directory's attributes were stale"
        );
        pair.stop_and_compare();
    });
}
