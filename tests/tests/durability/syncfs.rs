//! `syncfs` and `sync` flush both nodes. On a host without loop devices, changes become
//! durable without them. The rig disables checkpoints, which would hide the lack of either.

use crate::LIMIT;
use crate::promises::{assert_each_is_durable, describe_tree, run_script};
use crate::rig::{Ack, Rig, Storage, SyncfsRoute};
use rustix::io::Errno;
use rustix::process::Signal;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;
use testbed::SlowSuite;
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some};
use tests::hosts::send_signal;
use tests::lab::{Lab, run_scenario};
use tests::machines::{Kernel, run_volume_scenario_in_guest};
use tests::mapping::{
    MappedWriter, RECORDS, count_records_filled_with_byte, wait_for_writeback_helpers,
};

/// Returns true if this kernel passes `syncfs` to a `fuseblk` mount.
fn has_syncfs_request() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("read the release");
    let numbers = release.split(['.', '-']).take(2);
    let version: Vec<u32> = numbers.flat_map(str::parse).collect();
    version[..] >= [6, 18][..]
}

/// Like [`has_syncfs_request`], but skips the test on an older kernel.
fn require_syncfs_request() -> bool {
    if !has_syncfs_request() {
        testbed::skip("this test needs Linux 6.18 or later");
    }
    has_syncfs_request()
}

fn list_supported_routes() -> Vec<SyncfsRoute> {
    let mut routes = vec![SyncfsRoute::Doorbell];
    if has_syncfs_request() {
        routes.push(SyncfsRoute::Request);
    }
    routes
}

fn create_rig(lab: &Arc<Lab>, ack: Ack, syncfs_route: SyncfsRoute) -> Rig {
    Rig {
        syncfs_route,
        ..Rig::create(lab, ack, Storage::Directory)
    }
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
    for route in list_supported_routes() {
        run_scenario("syncfs", LIMIT, move |lab| {
            assert_syncfs_flushes_both_nodes(lab, route);
        });
    }
}

fn assert_syncfs_flushes_both_nodes(lab: &Arc<Lab>, route: SyncfsRoute) {
    let mut rig = create_rig(lab, Ack::Fsync, route).start();
    let scripts = [
        "echo old > f; sync -f f",
        "echo new > f; mkdir d; ln -s f l; sync -f .",
        "for name in $(seq 8); do (echo $name > d/$name; sync -f .) & done; wait",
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
}

#[test]
fn syncfs_waits_for_the_secondary_unless_replication_is_asynchronous() {
    for route in list_supported_routes() {
        for ack in [Ack::Fsync, Ack::Async] {
            run_scenario("syncfs-waits", LIMIT, move |lab| {
                let rig = create_rig(lab, ack, route);
                assert_flush_reaches_the_secondary(rig, sync_file_system);
            });
        }
    }
}

#[test]
fn sync_waits_for_the_secondary() {
    for route in list_supported_routes() {
        run_scenario("sync-waits", LIMIT, move |lab| {
            assert_flush_reaches_the_secondary(create_rig(lab, Ack::Fsync, route), sync_host);
        });
    }
}

fn sync_host(_dir: &Path) -> rustix::io::Result<()> {
    rustix::fs::sync();
    Ok(())
}

/// Holds the secondary's flush, and checks that `flush` waits for it unless `ack` is asynchronous.
fn assert_flush_reaches_the_secondary(rig: Rig, flush: fn(&Path) -> rustix::io::Result<()>) {
    let mut rig = rig.start();
    let has_file = |dir: &Path| fs::read(dir.join("f")).is_ok_and(|data| data == b"1");
    let mount = rig.pair.mount_path();
    // Otherwise the helper's first call could still be pending, and be held instead.
    wait_for_writeback_rounds(&rig, 2);
    let hold = rig.pair.b.dir.join("hold-syncfs");
    fs::write(&hold, "").expect("hold the secondary's flush");

    fs::write(mount.join("f"), "1").expect("write");
    let caller = std::thread::spawn(move || flush(&mount));
    let is_held = || fs::read(&hold).ok().filter(|text| !text.is_empty());
    poll_until_some(DEFAULT_TIMEOUT, is_held).expect("the flush reaches the secondary");
    let is_ready = || {
        let may_return = rig.ack == Ack::Async;
        (rig.inspect_disks(has_file)[0] && caller.is_finished() == may_return).then_some(())
    };
    poll_until_some(3 * DEFAULT_TIMEOUT, is_ready).expect("only `async` returns early");

    fs::remove_file(&hold).expect("release the flush");
    caller.join().expect("no panic").expect("flush");
    rig.pair.primary.take().expect("it runs").stop();
}

/// Waits until the periodic writeback helper has begun its pause between rounds `count` times.
fn wait_for_writeback_rounds(rig: &Rig, count: u32) {
    let helper = wait_for_writeback_helpers(&rig.pair.a, 1)[0];
    let mut previous = String::new();
    for _ in 0..count {
        let find_new_pause = || {
            let call = fs::read_to_string(format!("/proc/{helper}/syscall")).ok()?;
            let status = fs::read_to_string(format!("/proc/{helper}/status")).ok()?;
            let switches = status.lines().find(|line| line.starts_with("voluntary"))?;
            let is_pausing = call.starts_with(&format!("{} ", libc::SYS_clock_nanosleep));
            (is_pausing && switches != previous).then(|| switches.to_owned())
        };
        previous = poll_until_some(DEFAULT_TIMEOUT, find_new_pause).expect("the helper runs");
    }
}

fn find_doorbell_helper(rig: &Rig) -> i32 {
    let processes = rig.pair.a.processes();
    let helper = processes
        .iter()
        .find(|(_, line)| line.contains("understudy doorbell"));
    helper.expect("the helper runs").0
}

/// Returns the number of writes to the loop device of the primary's directory.
fn count_rings(rig: &Rig) -> u64 {
    let device = rustix::fs::stat(rig.pair.mount_path())
        .expect("stat")
        .st_dev;
    let major = rustix::fs::major(device);
    let minor = rustix::fs::minor(device);
    let counters = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat"));
    let counters = counters.expect("read the counters");
    let writes = counters.split_whitespace().nth(4).expect("find the writes");
    writes.parse().expect("a number")
}

fn assert_doorbell_is_quiet_without_mappings(rig: &Rig) {
    const ROUNDS: u32 = 6;
    wait_for_writeback_rounds(rig, 2);
    let before = count_rings(rig);
    fs::write(rig.pair.mount_path().join("unflushed"), "1").expect("write");
    wait_for_writeback_rounds(rig, ROUNDS);

    // The kernel may ring by itself.
    let rings = count_rings(rig) - before;
    assert!(rings < u64::from(ROUNDS) / 2, "{rings} rings");
}

#[test]
fn doorbell_is_quiet_without_mappings() {
    run_scenario("doorbell-quiet", LIMIT, |lab| {
        let rig = create_rig(lab, Ack::Fsync, SyncfsRoute::Doorbell).start();
        assert_doorbell_is_quiet_without_mappings(&rig);
    });
}

/// Without the helper, `syncfs` would succeed at once.
#[test]
fn doorbell_helper_survives_sigterm_and_takes_the_mount_along_if_killed() {
    run_scenario("doorbell-killed", LIMIT, |lab| {
        let mut rig = create_rig(lab, Ack::Fsync, SyncfsRoute::Doorbell).start();
        let helper = find_doorbell_helper(&rig);
        send_signal(helper, Signal::TERM);
        assert_each_is_durable(&mut rig, &["echo 1 > f; sync -f f"]);

        send_signal(helper, Signal::KILL);
        let mut primary = rig.pair.primary.take().expect("it runs");
        assert!(!primary.wait_exit(3 * DEFAULT_TIMEOUT).success());
    });
}

/// Prints `flushed` as soon as the call succeeds. `sync -f` would report a failed `close` too.
const CALL_SYNCFS: &str = "open my $dir, '<', $ARGV[0] or die; $| = 1; \
                           syscall(0 + $ARGV[1], fileno $dir) == 0 or exit 1; print 'flushed'";

/// Starts a process that calls `syncfs`, and returns when that call waits.
fn start_waiting_caller(rig: &Rig) -> Child {
    let number = libc::SYS_syncfs.to_string();
    let mut command = rig.pair.a.command("perl");
    command.args(["-e", CALL_SYNCFS]);
    command.arg(&rig.pair.dir_a).arg(&number);
    let count_waiting = || {
        let is_waiting = |(pid, line): &(i32, String)| {
            let call = fs::read_to_string(format!("/proc/{pid}/syscall")).unwrap_or_default();
            line.contains("perl") && call.starts_with(&format!("{number} "))
        };
        rig.pair
            .a
            .processes()
            .into_iter()
            .filter(is_waiting)
            .count()
    };

    let before = count_waiting();
    let caller = command.stdout(Stdio::piped()).spawn().expect("start perl");
    let has_begun = || (count_waiting() > before).then_some(());
    poll_until_some(DEFAULT_TIMEOUT, has_begun).expect("the call waits");
    caller
}

/// Regression test: only one of several callers received the error, and the others succeeded.
fn assert_no_caller_succeeds_if_the_engine_is_killed(rig: Rig, count: usize) {
    let mut rig = rig.start();
    let hold = rig.pair.b.dir.join("hold-syncfs");
    wait_for_writeback_rounds(&rig, 2);
    fs::write(&hold, "").expect("hold the secondary's flush");
    let callers = Vec::from_iter((0..count).map(|_| start_waiting_caller(&rig)));

    rig.pair.primary.take().expect("it runs").kill();
    for mut caller in callers {
        let has_exited = || caller.try_wait().expect("wait");
        let status = poll_until_some(DEFAULT_TIMEOUT, has_exited).expect("the call ends");
        assert_eq!(caller.wait_with_output().expect("read").stdout, b"");
        // A single caller is not killed.
        assert!(count > 1 || status.code() == Some(1), "{status}");
    }

    let has_no_helper = || {
        let mut processes = rig.pair.a.processes().into_iter();
        processes
            .all(|(_, line)| !line.contains("understudy doorbell"))
            .then_some(())
    };
    poll_until_some(DEFAULT_TIMEOUT, has_no_helper).expect("the helper exits");
    fs::remove_file(&hold).expect("release the flush");
}

#[test]
fn killed_engine_fails_every_call_of_syncfs() {
    for route in list_supported_routes() {
        for count in [1, 5] {
            run_scenario("syncfs-killed", LIMIT, move |lab| {
                let rig = create_rig(lab, Ack::Fsync, route);
                assert_no_caller_succeeds_if_the_engine_is_killed(rig, count);
            });
        }
    }
}

#[test]
fn writeback_helper_flushes_no_disk() {
    if !require_syncfs_request() {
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

const FROZEN_ENGINE: SlowSuite = SlowSuite {
    name: "frozen engine",
    files: &[],
};

/// Freezes the primary until a call of `syncfs` returns, and returns the call's result. `sync(2)`
/// takes the same route, but would also wait for the engines of other tests.
fn sync_with_frozen_engine(rig: &mut Rig) -> rustix::io::Result<()> {
    const BOUND: Duration = Duration::from_secs(120);
    let root = File::open(rig.pair.mount_path()).expect("open the directory");
    rig.pair.primary().freeze();
    let caller = std::thread::spawn(move || rustix::fs::syncfs(root));
    let has_returned = poll_until_some(BOUND, || caller.is_finished().then_some(()));
    rig.pair.primary().thaw();

    has_returned.expect("the call returns while the engine is frozen");
    caller.join().expect("no panic")
}

#[test]
fn frozen_engine_releases_the_caller_of_syncfs() {
    if !FROZEN_ENGINE.should_run() || !require_syncfs_request() {
        return;
    }
    run_scenario("syncfs-frozen", LIMIT, |lab| {
        let mut rig = Rig::create(lab, Ack::Fsync, Storage::Directory).start();
        assert!(sync_with_frozen_engine(&mut rig).is_err());

        let mut primary = rig.pair.primary.take().expect("it runs");
        assert!(!primary.wait_exit(3 * DEFAULT_TIMEOUT).success());
    });
}

fn assert_doorbell_outlasts_a_frozen_engine(rig: &mut Rig) {
    wait_for_writeback_rounds(rig, 2);
    assert_eq!(sync_with_frozen_engine(rig), Err(Errno::IO));

    // The engine makes the page dirty again when it continues.
    let before = count_rings(rig);
    let has_rung = || {
        sync_file_system(&rig.pair.mount_path()).expect("flush");
        (count_rings(rig) > before).then_some(())
    };
    poll_until_some(DEFAULT_TIMEOUT, has_rung).expect("the doorbell works again");
    assert_each_is_durable(rig, &["echo 1 > f; sync -f f"]);
}

#[test]
fn doorbell_outlasts_a_frozen_engine() {
    if !FROZEN_ENGINE.should_run() {
        return;
    }
    run_scenario("doorbell-frozen", LIMIT, |lab| {
        let mut rig = create_rig(lab, Ack::Fsync, SyncfsRoute::Doorbell).start();
        assert_doorbell_outlasts_a_frozen_engine(&mut rig);
    });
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
        let rig = create_rig(lab, Ack::Fsync, SyncfsRoute::Automatic);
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
    let create = || create_rig(lab, Ack::Fsync, SyncfsRoute::Automatic);
    assert_syncfs_flushes_both_nodes(lab, SyncfsRoute::Automatic);
    assert_flush_reaches_the_secondary(create(), sync_file_system);
    assert_flush_reaches_the_secondary(create(), sync_host);
    for count in [1, 5] {
        assert_no_caller_succeeds_if_the_engine_is_killed(create(), count);
    }

    let mut rig = create().start();
    assert_doorbell_is_quiet_without_mappings(&rig);
    assert_doorbell_outlasts_a_frozen_engine(&mut rig);
}

#[test]
fn syncfs_flushes_both_nodes_on_linux_6_1() {
    run_volume_scenario_in_guest(
        "syncfs-6.1",
        Kernel::Linux6_1,
        1536,
        3 * LIMIT,
        check_old_kernel,
    );
}

#[test]
fn syncfs_flushes_both_nodes_on_linux_6_12() {
    run_volume_scenario_in_guest(
        "syncfs-6.12",
        Kernel::Linux6_12,
        1536,
        3 * LIMIT,
        check_old_kernel,
    );
}
