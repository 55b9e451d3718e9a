//! The secondary's disk has no space for the resync. The resync stops, both nodes report the
//! reason, the application continues, and the resync completes once there is space.

use crate::LIMIT;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent};
use tests::files::copy_tree;
use tests::lab::run_scenario;
use tests::pair::Pair;
use tests::tree::{Ignore, list_tree_differences};

fn reports_full_disk(reported: &OutputEvent) -> bool {
    matches!(
        reported,
        OutputEvent::State { reason, .. }
            if reason.contains("No space") || reason.contains("full") || reason.contains("space")
    )
}

/// Fills the secondary's disk to the last block.
pub fn fill_secondary_disk(pair: &Pair, disk: &Path) {
    // Fill twice, because the flush releases space that was only reserved.
    for _ in 0..2 {
        tests::cluster::node::fill_file_system(&pair.b.path_from_test_process(disk));
        pair.b.run([Path::new("sync"), "-f".as_ref(), disk]);
    }
}

#[test]
fn resync_resumes_when_space_is_freed() {
    run_scenario("resync-without-room", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let dir_a = a.dir.join("data");
        let dir_b = b.create_small_disk("disk", "ext4", 96).join("data");
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start();
        fs::write(pair.mount_path().join("kept"), "in sync").expect("write");
        pair.kill_secondary_and_wait_degraded();
        for n in 0..8 {
            fs::write(pair.mount_path().join(format!("big{n}")), vec![n; 16 << 20])
                .expect("the primary has enough space");
        }
        let mark = pair.primary().event_count();
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.primary().wait_for_event_since(
            mark,
            "a report of the full disk",
            DEFAULT_TIMEOUT,
            reports_full_disk,
        );
        pair.secondary().wait_for_event_since(
            0,
            "a report of the full disk",
            DEFAULT_TIMEOUT,
            reports_full_disk,
        );
        fs::write(
            pair.mount_path().join("meanwhile"),
            "the application goes on",
        )
        .expect("write");

        // The partly resynchronised replica must never be reported as up to date.
        let reported = pair.secondary().events_since(0);
        assert!(!reported.iter().any(
            |reported| matches!(reported, OutputEvent::State { data, .. } if data == "uptodate")
                && reported.is_state("SECOND")
        ));
        for n in 2..8 {
            fs::remove_file(pair.mount_path().join(format!("big{n}"))).expect("remove");
        }
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}

/// Regression test: files that existed only on the secondary filled its disk. The resync moved them
/// aside and deleted them only at the end, but moving them needed space too, so it never completed.
#[test]
fn resync_frees_space_by_purging_deleted_files() {
    run_scenario("resync-makes-room", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let (dir_a, disk) = (a.dir.join("data"), b.create_small_disk("disk", "ext4", 96));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, disk.join("data"));
        pair.start();
        let root = pair.mount_path();
        ["many", "moved/below", "later"]
            .iter()
            .for_each(|dir| fs::create_dir_all(root.join(dir)).expect("create"));
        let many = || (0..3000).map(|number| root.join(format!("many/{number}")));
        many().for_each(|file| fs::write(file, "").expect("write"));
        fs::write(
            root.join("moved/below/file"),
            "set aside, removed for room, and needed after all",
        )
        .expect("write");
        let mark = pair.primary().event_count();
        fs::write(root.join("big"), vec![7; 128 << 20]).expect("the primary has enough space");
        pair.primary().wait_for_event_since(
            mark,
            "a report of the full disk",
            DEFAULT_TIMEOUT,
            reports_full_disk,
        );
        pair.secondary
            .take()
            .expect("the secondary is running")
            .stop();
        many()
            .chain([root.join("big")])
            .for_each(|file| fs::remove_file(file).expect("remove"));
        fs::rename(root.join("moved"), root.join("later/moved")).expect("rename");
        fill_secondary_disk(&pair, &disk);
        pair.restart_secondary();
        pair.stop_and_compare();
    });
}

/// Regression test: every resync failed at the first directory that it had to create, and never got
/// as far as deleting the extra file that filled the secondary's disk.
#[test]
fn resync_deletes_extra_files_despite_failed_mkdir() {
    run_scenario("resync-room-later", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let (dir_a, disk) = (a.dir.join("data"), b.create_small_disk("disk", "ext4", 96));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, disk.join("data"));
        pair.start();
        let root = pair.mount_path();
        fs::create_dir_all(root.join("far/below")).expect("create");
        fs::write(
            root.join("far/moved"),
            "taken for surplus, and needed after all",
        )
        .expect("write");
        let mark = pair.primary().event_count();
        fs::write(root.join("far/below/big"), vec![7; 128 << 20])
            .expect("the primary has enough space");
        pair.primary().wait_for_event_since(
            mark,
            "a report of the full disk",
            DEFAULT_TIMEOUT,
            reports_full_disk,
        );
        pair.secondary
            .take()
            .expect("the secondary is running")
            .stop();
        fs::remove_file(root.join("far/below/big")).expect("remove");
        (0..600)
            .for_each(|number| fs::create_dir(root.join(format!("new{number}"))).expect("create"));
        fs::rename(root.join("far/moved"), root.join("new0/moved")).expect("rename");
        fill_secondary_disk(&pair, &disk);
        pair.restart_secondary();
        pair.stop_and_compare();
    });
}

/// Regression test: every resync filled the disk with a file that had grown, and never reached the
/// files that had been truncated or had holes punched.
#[test]
fn resync_releases_space_of_truncated_and_punched_files() {
    run_scenario("resync-trims", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let (dir_a, disk) = (a.dir.join("data"), b.create_small_disk("disk", "ext4", 96));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, disk.join("data"));
        pair.start();
        let root = pair.mount_path();
        // Both an incremental and a full resync reach this file first.
        fs::write(root.join("grown"), "").expect("write");
        fs::create_dir(root.join("later")).expect("create");
        let [truncated, punched] = ["later/truncated", "later/punched"].map(|name| root.join(name));
        for path in [&truncated, &punched] {
            fs::write(path, vec![7; 28 << 20]).expect("write");
        }
        pair.flush_both_nodes();
        pair.kill_secondary_and_wait_degraded();

        fs::write(&truncated, "short").expect("truncate");
        let file = fs::File::options()
            .write(true)
            .open(&punched)
            .expect("open");
        let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(file, mode, 4096, 27 << 20).expect("punch a hole");
        fs::write(root.join("grown"), vec![8; 56 << 20]).expect("write");
        pair.restart_secondary();
        pair.stop_and_compare();
    });
}

/// Lets a resync fill the disk after it has overwritten, truncated and removed files. It must be
/// rolled back, and must resume once the data fits, although only without the snapshot.
fn check_rollback_of_oversized_resync(name: &str, fs_type: &'static str, megabytes: u64) {
    run_scenario(name, LIMIT, move |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let (dir_a, disk) = (
            a.dir.join("data"),
            b.create_small_disk("disk", fs_type, megabytes),
        );
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, disk.join("data"));
        pair.start();
        let root = pair.mount_path();
        let write = |name: &str, byte: u8, mebibytes: usize| {
            let mut options = fs::File::options();
            let file = options
                .write(true)
                .create(true)
                .truncate(false)
                .open(root.join(name));
            file.expect("open")
                .write_all_at(&vec![byte; mebibytes << 20], 0)
                .expect("write");
        };
        for (name, mebibytes) in [("rewritten", 24), ("truncated", 6), ("removed", 2)] {
            write(name, 1, mebibytes);
        }
        pair.flush_both_nodes();
        let disk = pair.b.path_from_test_process(&disk);
        let usage = rustix::fs::statvfs(&disk).expect("statvfs");
        let ballast = fs::File::create(disk.join("ballast")).expect("create");
        let surplus = usage.f_bavail * usage.f_frsize - (32 << 20);
        fallocate(ballast, FallocateFlags::empty(), 0, surplus).expect("allocate");
        pair.kill_secondary_and_wait_degraded();
        let expected = lab.dir.join("expected");
        copy_tree(&pair.replica_path(), &expected);

        write("rewritten", 2, 1);
        fs::write(root.join("truncated"), "short").expect("truncate");
        fs::remove_file(root.join("removed")).expect("remove");
        write("log", 3, 64);
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        let is_held = |event: &OutputEvent| {
            matches!(event, OutputEvent::State { data, reason, .. }
                if data == "outdated" && reason.contains("more free space"))
        };
        pair.secondary()
            .wait_for_event_since(0, "a waiting resync", LIMIT, is_held);
        let differences =
            list_tree_differences(&expected, &pair.replica_path(), &Ignore::default());
        assert_eq!(differences, [""; 0]);

        write("rewritten", 4, 24);
        let log = fs::File::options().write(true).open(root.join("log"));
        let log = log.expect("open");
        log.set_len(30 << 20).expect("truncate");
        if fs_type == "btrfs" {
            // The old and the new content of the rewritten file do not fit beside this log. The
            // restart ensures that the next decision is based on the new size.
            pair.secondary.take().expect("a secondary").kill();
            pair.secondary = Some(pair.secondary_engine_command().spawn());
            pair.secondary()
                .wait_for_event_since(0, "a waiting resync", LIMIT, is_held);
            log.set_len(0).expect("truncate");
        }
        drop(log);
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}

#[test]
fn oversized_resync_is_rolled_back_on_ext4() {
    check_rollback_of_oversized_resync("resync-oversized", "ext4", 96);
}

#[test]
fn oversized_resync_is_rolled_back_on_xfs() {
    check_rollback_of_oversized_resync("resync-oversized-x", "xfs", 320);
}

#[test]
fn oversized_resync_is_rolled_back_on_btrfs() {
    check_rollback_of_oversized_resync("resync-oversized-b", "btrfs", 320);
}
