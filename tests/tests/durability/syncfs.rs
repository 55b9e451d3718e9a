//! `syncfs` and `sync` flush both nodes. Where the kernel does not pass them on, changes become
//! durable without them. The rig disables checkpoints, which would hide the lack of either.

use crate::LIMIT;
use crate::promises::{assert_each_is_durable, describe_tree, run_script};
use crate::rig::{Ack, Rig, Storage};
use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use testbed::SlowSuite;
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some};
use tests::lab::{Lab, run_scenario};
use tests::machines::{Kernel, run_volume_scenario_in_guest};
use tests::mapping::{MappedWriter, RECORDS, count_records_filled_with_byte};

/// Returns true if this kernel passes `syncfs` to a `fuseblk` mount, and skips the test otherwise.
fn require_syncfs_support() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("read the release");
    let numbers = release.split(['.', '-']).take(2);
    let version: Vec<u32> = numbers.flat_map(str::parse).collect();
    let is_supported = version[..] >= [6, 18][..];
    if !is_supported {
        testbed::skip("this test needs Linux 6.18 or later");
    }
    is_supported
}

fn has_cron_guard_passed(rig: &Rig) -> bool {
    let guard = ["findmnt", "-t", "fuse.understudy", "-M"].map(Path::new);
    let command = guard.into_iter().chain([&*rig.pair.dir_a]);
    rig.pair.a.try_run(command).status.success()
}

fn sync_file_system(dir: &Path) -> rustix::io::Result<()> {
    rustix::fs::syncfs(File::open(dir).expect("open the directory"))
}

/// Regression test: the old content returned after a power cut.
#[test]
fn syncfs_flushes_both_nodes() {
    if !require_syncfs_support() {
        return;
    }
    run_scenario("syncfs", LIMIT, |lab| {
        let mut rig = Rig::create(lab, Ack::Fsync, Storage::Directory).start();
        let scripts = [
            "echo old > f; sync -f f",
            "echo new > f; mkdir d; ln -s f l; sync -f .",
        ];
        assert_each_is_durable(&mut rig, &scripts);

        let mut writer = MappedWriter::start(&rig.pair.a, &rig.pair.dir_a);
        writer.fill_mapped_records_with_byte(1);
        sync_file_system(&rig.pair.mount_path()).expect("flush");
        rig.pair.primary().freeze();
        let stored = rig.inspect_disks(|dir| count_records_filled_with_byte(dir, 1));
        rig.pair.primary().thaw();
        assert_eq!(stored, [RECORDS; 2]);
        writer.exit();

        // A remount flushes the file system while it holds the lock that `syncfs` takes.
        let remount = ["mount", "-i", "-o", "remount", "-t", "none", "none"].map(Path::new);
        rig.pair
            .a
            .run(remount.into_iter().chain([&*rig.pair.dir_a]));

        assert!(has_cron_guard_passed(&rig));
        rig.pair.primary.take().expect("it runs").stop();
        assert!(!has_cron_guard_passed(&rig));
    });
}

#[test]
fn syncfs_waits_for_the_secondary_unless_replication_is_asynchronous() {
    if !require_syncfs_support() {
        return;
    }
    for ack in [Ack::Fsync, Ack::Async] {
        assert_flush_reaches_the_secondary(ack, sync_file_system);
    }
}

#[test]
fn sync_waits_for_the_secondary() {
    if !require_syncfs_support() {
        return;
    }
    assert_flush_reaches_the_secondary(Ack::Fsync, |_| {
        rustix::fs::sync();
        Ok(())
    });
}

/// Holds the secondary's flush, and checks that `flush` waits for it unless `ack` is asynchronous.
fn assert_flush_reaches_the_secondary(ack: Ack, flush: fn(&Path) -> rustix::io::Result<()>) {
    run_scenario("syncfs-waits", LIMIT, move |lab| {
        let mut rig = Rig::create(lab, ack, Storage::Directory).start();
        let has_file = |dir: &Path| fs::read(dir.join("f")).is_ok_and(|data| data == b"1");
        let hold = rig.pair.b.dir.join("hold-syncfs");
        fs::write(&hold, "").expect("hold the secondary's flush");

        let mount = rig.pair.mount_path();
        fs::write(mount.join("f"), "1").expect("write");
        let caller = std::thread::spawn(move || flush(&mount));
        let is_held = || fs::read(&hold).ok().filter(|text| !text.is_empty());
        poll_until_some(DEFAULT_TIMEOUT, is_held).expect("the flush reaches the secondary");
        let is_ready = || {
            let may_return = ack == Ack::Async;
            (rig.inspect_disks(has_file)[0] && caller.is_finished() == may_return).then_some(())
        };
        poll_until_some(3 * DEFAULT_TIMEOUT, is_ready).expect("only `async` returns early");

        fs::remove_file(&hold).expect("release the flush");
        caller.join().expect("no panic").expect("flush");
    });
}

#[test]
fn writeback_helper_flushes_no_disk() {
    if !require_syncfs_support() {
        return;
    }
    run_scenario("syncfs-helper", LIMIT, |lab| {
        let rig = Rig::create(lab, Ack::Fsync, Storage::Directory).start();
        let mut writer = MappedWriter::start(&rig.pair.a, &rig.pair.dir_a);
        // A flush of the secondary's file system would block the helper after its first round.
        let hold = rig.pair.b.dir.join("hold-syncfs");
        fs::write(&hold, "").expect("hold the secondary's flush");
        for value in 1..=3 {
            writer.fill_mapped_records_with_byte(value);
            let count = || count_records_filled_with_byte(&rig.pair.replica_path(), value);
            let has_all = || (count() == RECORDS).then_some(());
            poll_until_some(DEFAULT_TIMEOUT, has_all).expect("the helper writes the pages back");
        }
        fs::remove_file(&hold).expect("release the flush");
        writer.exit();
    });
}

/// `sync(2)` sends the same request, but would also wait for the engines of other tests.
#[test]
fn frozen_engine_releases_the_caller_of_syncfs() {
    const BOUND: Duration = Duration::from_secs(120);
    const SUITE: SlowSuite = SlowSuite {
        name: "frozen engine",
        files: &[],
    };
    if !SUITE.should_run() || !require_syncfs_support() {
        return;
    }
    run_scenario("syncfs-frozen", LIMIT, |lab| {
        let mut rig = Rig::create(lab, Ack::Fsync, Storage::Directory).start();
        let root = File::open(rig.pair.mount_path()).expect("open the directory");
        rig.pair.primary().freeze();
        let caller = std::thread::spawn(move || rustix::fs::syncfs(root));
        let has_returned = poll_until_some(BOUND, || caller.is_finished().then_some(()));
        rig.pair.primary().thaw();
        has_returned.expect("the call returns while the engine is frozen");
        assert!(caller.join().expect("no panic").is_err());

        let mut primary = rig.pair.primary.take().expect("it runs");
        assert!(!primary.wait_exit(3 * DEFAULT_TIMEOUT).success());
    });
}

fn create_rig_with_periodic_flush(lab: &Arc<Lab>) -> Rig {
    Rig {
        has_periodic_flush: true,
        ..Rig::create(lab, Ack::Fsync, Storage::Directory)
    }
}

/// Checks that each kind of change reaches both disks although nothing requests a flush.
fn assert_changes_become_durable(rig: &mut Rig) {
    for script in [
        "echo 1 > f; mkdir d; echo 2 > d/g",
        "echo 3 >> f",
        "chmod 600 f",
        "mv d/g h; ln -s f l",
        "chown -h 7 l",
        "for name in $(seq 200); do echo $name > d/$name; done",
    ] {
        run_script(&rig.pair.mount_path(), script);
        let expected = describe_tree(&rig.pair.mount_path());
        let is_current = |dir: &Path| dir.join("f").exists() && describe_tree(dir) == expected;
        // The kernel itself would write the data only after 30 s.
        let is_durable = || (rig.inspect_disks(is_current) == [true; 2]).then_some(());
        poll_until_some(DEFAULT_TIMEOUT, is_durable).expect(script);
    }
    assert!(has_cron_guard_passed(rig));
}

#[test]
fn changes_become_durable_on_a_host_without_loop_devices() {
    run_scenario("syncfs-no-loop", LIMIT, |lab| {
        let rig = create_rig_with_periodic_flush(lab);
        rig.pair
            .a
            .run(["mount", "--bind", "/dev/null", "/dev/loop-control"]);
        let mut rig = rig.start();
        // The inspection of the disks needs loop devices.
        rig.pair.a.run(["umount", "/dev/loop-control"]);
        assert_changes_become_durable(&mut rig);
    });
}

fn check_old_kernel(lab: &Arc<Lab>) {
    let mut rig = create_rig_with_periodic_flush(lab).start();
    assert_changes_become_durable(&mut rig);

    // Neither call involves the engine. If a kernel ever waits here, it can do better.
    let root = File::open(rig.pair.mount_path()).expect("open the directory");
    rig.pair.primary().freeze();
    rustix::fs::syncfs(root).expect("flush");
    rustix::fs::sync();
    rig.pair.primary().thaw();
}

#[test]
fn changes_become_durable_on_linux_6_1() {
    run_volume_scenario_in_guest(
        "syncfs-6.1",
        Kernel::Linux6_1,
        1536,
        3 * LIMIT,
        check_old_kernel,
    );
}

#[test]
fn changes_become_durable_on_linux_6_12() {
    run_volume_scenario_in_guest(
        "syncfs-6.12",
        Kernel::Linux6_12,
        1536,
        3 * LIMIT,
        check_old_kernel,
    );
}
