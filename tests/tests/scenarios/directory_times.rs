//! Names are made and removed in a directory while others look at it. The kernel kept attributes that were asked for before a change
//! and came after it: the mount showed an older modification time than both disks, for a day.

use crate::LIMIT;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Barrier;
use tests::lab::scenario;
use tests::pair::Pair;

#[test]
fn a_directory_never_shows_what_it_was_before_a_change() {
    scenario("directory-times", LIMIT, |lab| {
        let mut pair = Pair::prepare(lab);
        // The sooner a change is answered, the more often it overtakes.
        pair.start_with(&["--ack", "fsync"]);
        let dir = pair.mounted().join("dir");
        fs::create_dir(&dir).expect("create");
        // Links come with the time, and unlike that they are different after each change.
        let links = |dir: &Path| fs::metadata(dir).expect("look").nlink();
        // 1 where the file system does not count them.
        let empty = links(&dir);
        let stale = (0..2000).filter(|round| {
            let (together, child) = (Barrier::new(2), dir.join("child"));
            std::thread::scope(|threads| {
                threads.spawn(|| {
                    together.wait();
                    // As any stat does after a listing.
                    statx(
                        CWD,
                        &dir,
                        AtFlags::STATX_FORCE_SYNC,
                        StatxFlags::BASIC_STATS,
                    )
                    .expect("look");
                });
                together.wait();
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
            "changes after which the directory looked as before"
        );
        pair.finish();
    });
}
