//! The nodes have different file systems. The primary rejects what the secondary cannot store.

use crate::LIMIT;
use rustix::fs::{XattrFlags, setxattr};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::{MetadataExt, symlink};
use std::time::{Duration, SystemTime};
use tests::lab::run_scenario;
use tests::pair::Pair;

/// The latest time that ext4 can store, in the year 2446.
const EXT4_MAX_TIME: i64 = 15_032_385_535;

fn assert_symlink_is_too_long(pair: &Pair) {
    let err = symlink("x".repeat(1024), pair.mount_path().join("long")).expect_err("too long");
    assert_eq!(err.raw_os_error(), Some(libc::ENAMETOOLONG));
}

fn start_primary_alone(pair: &mut Pair) {
    pair.primary = Some(pair.primary_engine_command().args(["--alone"]).spawn());
    pair.primary().wait_ready();
}

/// Regression test: any user could make every resync from ext4 to XFS fail with a long symlink.
#[test]
fn limits_of_the_peer_apply_in_sync_alone_and_after_a_swap() {
    run_scenario("fs-limits", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        // A smaller ext4 would have blocks of 1 KiB, and the same symlink limit as XFS.
        let dir_a = a.create_small_disk("disk", "ext4", 600).join("data");
        let dir_b = b.create_small_disk("disk", "xfs", 320).join("data");
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start();
        symlink("x".repeat(1023), pair.mount_path().join("longest")).expect("create the symlink");
        assert_symlink_is_too_long(&pair);

        pair.kill_secondary_and_wait_degraded();
        assert_symlink_is_too_long(&pair);
        pair.primary.take().expect("the primary is running").stop();
        start_primary_alone(&mut pair);
        assert_symlink_is_too_long(&pair);
        pair.restart_secondary();

        // The node with XFS has never been primary, and does not reach the other node.
        pair.primary.take().expect("the primary is running").stop();
        pair.secondary
            .take()
            .expect("the secondary is running")
            .stop();
        pair.swap_primary_and_secondary_hosts();
        start_primary_alone(&mut pair);
        let path = pair.mount_path().join("file");
        let file = File::create(&path).expect("create");
        let err = file.set_len(17 << 40).expect_err("too large for ext4");
        assert_eq!(err.raw_os_error(), Some(libc::EFBIG));
        let set = |name: &str| setxattr(&path, name, &[1_u8; 3000], XattrFlags::empty());
        assert_eq!(set("user.first"), Ok(()));
        assert_eq!(set("user.second"), Err(Errno::NOSPC));
        let too_late = SystemTime::UNIX_EPOCH + Duration::from_secs(16_000_000_000);
        file.set_modified(too_late).expect("set the time");
        assert!(file.metadata().expect("stat").mtime() <= EXT4_MAX_TIME);
        drop(file);
        pair.restart_secondary();
        pair.stop_and_compare();
    });
}
