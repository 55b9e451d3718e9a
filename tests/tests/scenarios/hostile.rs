//! Whatever the primary accepts from an unprivileged user, the secondary reproduces: live, in a
//! resync, and in a copy to an empty disk. A rollback undoes it.

use crate::LIMIT;
use crate::snapshot_restore::{interrupt_resync_at_end, restore_snapshot};
use rustix::fs::{
    CWD, IFlags, RenameFlags, XattrFlags, fsetxattr, ioctl_getflags, ioctl_setflags, renameat_with,
};
use rustix::io::Errno;
use std::fs::{self, File};
use std::path::Path;
use testbed::SlowSuite;
use tests::engine::OutputEvent;
use tests::hostile::{HostileUser, open_for_user, read_ioctl_state, run_unprivileged};
use tests::lab::run_scenario;
use tests::pair::Pair;
use tests::rng::choose_and_print_seed;
use tests::tree::{Ignore, list_tree_differences};

const MIXED: SlowSuite = SlowSuite {
    name: "hostile user on mixed file systems",
    files: &[],
};
const MANY_LINKS: SlowSuite = SlowSuite {
    name: "maximum number of hard links",
    files: &[],
};
const ACTIONS_PER_PHASE: u64 = 150;
/// Whether allocated but unwritten space is a hole depends on the page cache.
const IGNORE: Ignore = Ignore {
    mtime: false,
    holes: true,
};

fn assert_reproduced(pair: &Pair) {
    pair.assert_equal_ignoring(&IGNORE);
    let replica = read_ioctl_state(&pair.replica_path());
    for (path, state) in read_ioctl_state(&pair.mount_path()) {
        assert_eq!(Some(&state), replica.get(&path), "ioctl state of {path:?}");
    }
}

fn run_hostile_user(fs_types: [&'static str; 2]) {
    let name = format!("hostile-{}", fs_types.join("-"));
    let seed = choose_and_print_seed(&name);
    run_scenario(&name, 3 * LIMIT, move |lab| {
        let mut pair = Pair::create_on_small_disks(lab, fs_types, 1024);
        // A busy machine must not cause a disconnection, which would count as a failure.
        pair.start_with_mount_options(&["--peer-timeout", "15s"]);
        let mut user = HostileUser::new(&pair.mount_path(), seed);
        for _ in 0..testbed::scale_case_count_to_test_tier(3) {
            let mark = pair.primary().event_count();
            user.act(ACTIONS_PER_PHASE);
            let events = pair.primary().events_since(mark);
            assert!(
                !events.iter().any(|event| event.is_state("ALONE")),
                "{events:?}"
            );
            assert_reproduced(&pair);

            pair.kill_secondary_and_wait_degraded();
            user.act(2 * ACTIONS_PER_PHASE);
            pair.secondary = Some(pair.secondary_engine_command().spawn());
            pair.secondary().wait_ready();
            user.act(ACTIONS_PER_PHASE);
            pair.wait_in_sync();
            assert_reproduced(&pair);
        }
        eprintln!("accepted and rejected: {:?}", user.outcomes);
        assert!(user.outcomes.values().all(|[accepted, _]| *accepted > 0));

        pair.kill_secondary_and_wait_degraded();
        let first_replica = pair.replica_path();
        pair.dir_b.set_file_name("empty");
        fs::create_dir(pair.replica_path()).expect("mkdir");
        pair.restart_secondary();
        assert_reproduced(&pair);

        pair.kill_secondary_and_wait_degraded();
        user.act(2 * ACTIONS_PER_PHASE);
        drop(user);
        interrupt_resync_at_end(&mut pair);
        restore_snapshot(&pair);
        let differences = list_tree_differences(&first_replica, &pair.replica_path(), &IGNORE);
        assert_eq!(differences, [""; 0]);
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.wait_in_sync();
        pair.stop_and_compare_ignoring(&IGNORE);
    });
}

#[test]
fn random_actions_are_reproduced_on_ext4() {
    run_hostile_user(["ext4", "ext4"]);
}

#[test]
fn random_actions_are_reproduced_on_xfs() {
    run_hostile_user(["xfs", "xfs"]);
}

#[test]
fn random_actions_are_reproduced_on_btrfs() {
    run_hostile_user(["btrfs", "btrfs"]);
}

fn run_in_both_directions(first: &'static str, second: &'static str) {
    if MIXED.should_run() {
        run_hostile_user([first, second]);
        run_hostile_user([second, first]);
    }
}

#[test]
fn random_actions_are_reproduced_between_ext4_and_xfs() {
    run_in_both_directions("ext4", "xfs");
}

#[test]
fn random_actions_are_reproduced_between_ext4_and_btrfs() {
    run_in_both_directions("ext4", "btrfs");
}

#[test]
fn random_actions_are_reproduced_between_xfs_and_btrfs() {
    run_in_both_directions("xfs", "btrfs");
}

/// The control: without the mount, the same user sets storage options, and the checker sees them.
#[test]
fn checker_detects_storage_options_in_a_plain_directory() {
    run_scenario("hostile-control", LIMIT, |lab| {
        let host = lab.start_host("a");
        let root = host.path_from_test_process(&host.create_small_disk("disk", "xfs", 400));
        let has_project = || {
            read_ioctl_state(&root)
                .values()
                .any(|[.., project, _]| *project != 0)
        };
        assert!(!has_project());
        HostileUser::new(&root, 1).act(4 * ACTIONS_PER_PHASE);
        assert!(has_project());
    });
}

/// Regression test: copies shared their blocks on the primary only, and filled the secondary.
#[test]
fn copies_share_no_blocks() {
    for fs_type in ["xfs", "btrfs"] {
        run_scenario(&format!("hostile-copy-{fs_type}"), LIMIT, move |lab| {
            let mut pair = Pair::create_on_small_disks(lab, [fs_type; 2], 400);
            pair.start();
            let measure_used_bytes = || {
                pair.flush_both_nodes();
                let usage = rustix::fs::statvfs(pair.mount_path()).expect("statvfs");
                (usage.f_blocks - usage.f_bfree) * usage.f_frsize
            };
            let before = measure_used_bytes();
            fs::write(pair.mount_path().join("0"), vec![7; 4 << 20]).expect("write");
            for index in 1..=8 {
                let copy = pair.dir_a.join(index.to_string());
                pair.a.run([Path::new("cp"), &pair.dir_a.join("0"), &copy]);
            }
            let added = measure_used_bytes() - before;
            assert!(added >= 28 << 20, "36 MiB of files occupy {added} bytes");
            pair.stop_and_compare();
        });
    }
}

/// Regression test: a resync could neither list more than 64 KiB of names, nor set large values on
/// an immutable file.
#[test]
fn extended_attributes_are_limited_to_what_a_resync_can_send() {
    for fs_type in ["xfs", "btrfs"] {
        run_scenario(&format!("hostile-xattrs-{fs_type}"), LIMIT, move |lab| {
            let mut pair = Pair::create_on_small_disks(lab, [fs_type; 2], 400);
            pair.start();
            pair.kill_secondary_and_wait_degraded();
            for (name, width, length) in [("names", 245, 1), ("values", 1, 16_000)] {
                let path = pair.mount_path().join(name);
                File::create(&path).expect("create");
                let file = open_for_user(&path);
                let set = |index: u32| {
                    fsetxattr(
                        &file,
                        format!("user.{index:0width$}"),
                        &vec![1; length],
                        XattrFlags::empty(),
                    )
                };
                run_unprivileged(|| {
                    assert_eq!((0..250).try_for_each(set), Ok(()));
                    assert_eq!((250..270).try_for_each(set), Err(Errno::NOSPC));
                    assert_eq!(set(0), Ok(()), "replacing needs no additional space");
                });
                let flags = ioctl_getflags(&file).expect("read the flags");
                ioctl_setflags(&file, flags | IFlags::IMMUTABLE).expect("set the flags");
            }
            pair.restart_secondary();
            pair.stop_and_compare();
        });
    }
}

/// Regression test: a resync to ext4 added an empty attribute before it shrank another one, and
/// Btrfs refused to enlarge a value in a crowded tree node.
#[test]
fn attributes_are_resized_regardless_of_their_layout_on_the_secondary() {
    for (fs_type, large) in [("ext4", 3900), ("btrfs", 16_000)] {
        run_scenario(&format!("hostile-resize-{fs_type}"), LIMIT, move |lab| {
            let mut pair = Pair::create_on_small_disks(lab, ["xfs", fs_type], 600);
            pair.start_with_mount_options(&["--peer-timeout", "15s"]);
            let mark = pair.primary().event_count();
            let file = File::create(pair.mount_path().join("file")).expect("create");
            let set = |name: &str, length: usize| {
                fsetxattr(&file, name, &vec![1; length], XattrFlags::empty()).expect("setxattr");
            };
            set("user.a", 900);
            set("user.a", large);
            pair.assert_equal();
            let events = pair.primary().events_since(mark);
            assert!(
                !events.iter().any(|event| event.is_state("ALONE")),
                "{events:?}"
            );
            pair.kill_secondary_and_wait_degraded();
            rustix::fs::fremovexattr(&file, "user.a").expect("removexattr");
            set(&format!("user.{:0245}", 0), 0);
            set("user.a", 1);
            drop(file);
            pair.restart_secondary();
            pair.stop_and_compare();
        });
    }
}

/// Regression test: only XFS changes the mtime of exchanged directories,
/// and the copies then differed.
#[test]
fn directories_that_are_exchanged_keep_their_mtime_on_an_xfs_secondary() {
    run_scenario("hostile-exchange", LIMIT, |lab| {
        let mut pair = Pair::create_on_small_disks(lab, ["ext4", "xfs"], 1024);
        pair.start_with_mount_options(&[]);
        let [first, second] = ["a/x", "b/y"].map(|name| pair.mount_path().join(name));
        for dir in [&first, &second] {
            fs::create_dir_all(dir).expect("mkdir");
        }
        pair.flush_both_nodes();
        renameat_with(CWD, first, CWD, second, RenameFlags::EXCHANGE).expect("exchange");
        pair.assert_equal();
    });
}

/// Regression test: every resync failed to add the new name, and never removed the old one.
#[test]
fn file_with_the_maximum_number_of_links_is_renamed() {
    if !MANY_LINKS.should_run() {
        return;
    }
    // Each resync measures the tree, and the primary pauses between two measurements.
    let resync = |pair: &mut Pair| {
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        let is_in_sync = |event: &OutputEvent| match event {
            OutputEvent::State { reason_code, .. } => reason_code == "in_sync",
            _ => false,
        };
        pair.secondary()
            .wait_for_event_since(0, "the resync", LIMIT, is_in_sync);
        pair.wait_in_sync();
    };
    run_scenario("hostile-links", 3 * LIMIT, move |lab| {
        let mut pair = Pair::create_on_small_disks(lab, ["ext4"; 2], 96);
        let root = pair.mount_path();
        File::create(root.join("old")).expect("create");
        fs::create_dir(root.join("links")).expect("mkdir");
        fs::create_dir(root.join("gone")).expect("mkdir");
        fs::hard_link(root.join("old"), root.join("gone/link")).expect("link");
        for number in 2..65_000 {
            fs::hard_link(root.join("old"), root.join(format!("links/{number}"))).expect("link");
        }
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary()
            .wait_for_event_since(0, "the first copy", 2 * LIMIT, |event| {
                event.is_state("PRIM")
            });
        pair.flush_both_nodes();
        pair.kill_secondary_and_wait_degraded();
        fs::rename(root.join("old"), root.join("new")).expect("rename");
        resync(&mut pair);
        let replica = pair.replica_path();
        assert!(replica.join("new").exists() && !replica.join("old").exists());

        // The old name is now inside a directory that the resync sets aside as a whole.
        pair.kill_secondary_and_wait_degraded();
        fs::rename(root.join("gone/link"), root.join("moved")).expect("rename");
        fs::remove_dir(root.join("gone")).expect("rmdir");
        resync(&mut pair);
        assert!(replica.join("moved").exists() && !replica.join("gone").exists());
    });
}
