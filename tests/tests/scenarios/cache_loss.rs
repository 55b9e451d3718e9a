//! A pair without a cluster: a file system loses unflushed writes without a reboot.

use crate::LIMIT;
use crate::first_checkpoint::wait_for_first_checkpoint;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent, poll_until_some, understudy_command};
use tests::fault_injection::loop_disk::LoopDisk;
use tests::files::patterned_bytes;
use tests::hosts::Host;
use tests::lab::{Lab, run_scenario};
use tests::pair::Pair;
use tests::survivors::list_conflict_copies;

const CRASH_AT: &str = "UNDERSTUDY_TEST_FAIL";
const CONTENT: &str = "acknowledged";

/// Returns a pair whose primary has yet to be started, and the primary's disk.
fn start_secondary_for_primary_on_loop_disk(lab: &Arc<Lab>) -> (Pair, LoopDisk) {
    let (a, b) = (lab.start_host("a"), lab.start_host("b"));
    let disk = LoopDisk::create(a.dir.join("disk"), 64);
    disk.mount(&a);
    let (dir_a, dir_b) = (disk.mount_point().join("data"), b.dir.join("data"));
    let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
    pair.secondary = Some(pair.secondary_engine_command().spawn());
    pair.secondary().wait_ready();
    (pair, disk)
}

/// Returns a pair that is in sync and has a file that neither node has flushed. `hook` is an
/// environment variable for the primary's engine.
fn start_pair_with_unflushed_file(
    lab: &Arc<Lab>,
    ack: &str,
    hook: Option<(&str, &str)>,
) -> (Pair, LoopDisk) {
    let (mut pair, disk) = start_secondary_for_primary_on_loop_disk(lab);
    let mount = pair.primary_engine_command().args(["--ack", ack]);
    let (variable, value) = hook.unwrap_or((CRASH_AT, ""));
    pair.primary = Some(mount.env(variable, value).spawn());
    pair.primary().wait_ready();
    pair.wait_in_sync();
    // A checkpoint follows every resync, and would flush the file.
    wait_for_first_checkpoint(&pair);
    write_unflushed_file(&pair);
    (pair, disk)
}

fn write_unflushed_file(pair: &Pair) {
    fs::write(pair.mount_path().join("unflushed"), CONTENT).expect("write a file");
    let is_replicated = || fs::read(pair.replica_path().join("unflushed")).ok()?.pop();
    poll_until_some(DEFAULT_TIMEOUT, is_replicated).expect("the secondary receives the file");
}

fn remount_primary_disk(pair: &Pair, disk: &LoopDisk) {
    let unmount = [Path::new("umount"), Path::new("--lazy"), disk.mount_point()];
    pair.a.run(unmount);
    disk.mount(&pair.a);
}

/// The primary's engine is killed, so nothing can have recorded the loss of its unflushed writes.
#[test]
fn a_remounted_primary_does_not_overwrite_the_secondary() {
    run_scenario("cache-loss", LIMIT, |lab| {
        let (mut pair, disk) = start_pair_with_unflushed_file(lab, "memory", None);
        disk.force_fs_shutdown(&pair.a);
        pair.primary.take().expect("the primary runs").kill();
        remount_primary_disk(&pair, &disk);
        pair.primary_engine_command()
            .spawn()
            .assert_refuses_to_start(&["only on the secondary"]);
        let content = fs::read_to_string(pair.replica_path().join("unflushed"));
        assert_eq!(content.expect("read the file"), CONTENT);
    });
}

/// The primary has the newer generation, but the secondary has the only durable copy of the file.
#[test]
fn a_cache_loss_just_after_degrading_causes_a_conflict_copy() {
    run_scenario("cache-loss-degraded", LIMIT, |lab| {
        let (mut pair, disk) = start_pair_with_unflushed_file(
            lab,
            "memory",
            Some((CRASH_AT, "alone-after-identity:1")),
        );
        // The checkpoint of a clean stop would flush the file.
        pair.secondary.take().expect("the secondary runs").kill();
        let mut primary = pair.primary.take().expect("the primary runs");
        primary.wait_exit(DEFAULT_TIMEOUT);
        disk.force_fs_shutdown(&pair.a);
        remount_primary_disk(&pair, &disk);
        pair.start();
        assert_unflushed_file_is_in_conflict_copy(&pair);
    });
}

/// Once a resync has made the secondary inconsistent, it no longer saves conflict copies. The
/// resync must therefore not begin until the degraded primary has flushed the writes that it
/// acknowledged while in sync.
#[test]
fn resync_waits_for_the_first_flush_of_a_degraded_primary() {
    run_scenario("cache-loss-slow-flush", LIMIT, |lab| {
        let delay = ("UNDERSTUDY_TEST_DEGRADED_FLUSH_DELAY", "4s");
        let (mut pair, disk) = start_pair_with_unflushed_file(lab, "memory", Some(delay));
        let mark = pair.primary().event_count();
        pair.secondary.take().expect("the secondary runs").kill();
        pair.wait_degraded_since(mark);
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_for_event_since(
            0,
            "the resync",
            DEFAULT_TIMEOUT,
            |event| matches!(event, OutputEvent::State { state, .. } if state == "SECOND"),
        );
        disk.force_fs_shutdown(&pair.a);
        pair.primary.take().expect("the primary runs").kill();
        remount_primary_disk(&pair, &disk);
        let content =
            fs::read_to_string(pair.a.path_from_test_process(&pair.dir_a).join("unflushed"));
        assert_eq!(content.expect("read the file"), CONTENT);
    });
}

fn assert_unflushed_file_is_in_conflict_copy(pair: &Pair) {
    // The primary's directory is also detected as emptied. That second reason must not cause a
    // second conflict copy.
    let copies = list_conflict_copies(&pair.dir_b);
    assert_eq!(copies.len(), 1, "{copies:?}");
    let content = fs::read_to_string(copies[0].join("unflushed"));
    assert_eq!(content.expect("read the file"), CONTENT);
}

/// With `async`, the file was never guaranteed to survive, but the secondary has its only copy and
/// must preserve it.
#[test]
fn page_cache_loss_on_async_primary_causes_conflict_copy() {
    run_scenario("cache-loss-async", LIMIT, |lab| {
        let (mut pair, disk) = start_pair_with_unflushed_file(lab, "async", None);
        disk.force_fs_shutdown(&pair.a);
        pair.primary.take().expect("the primary runs").kill();
        remount_primary_disk(&pair, &disk);
        pair.primary = Some(
            pair.primary_engine_command()
                .args(["--ack", "async", "--alone"])
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        assert_unflushed_file_is_in_conflict_copy(&pair);
    });
}

/// Regression test: a file that is created while a checkpoint begins stays above the ID high-water
/// mark, so writes to it are not logged, but its directory becomes clean. The conflict copy omitted
/// the file, and the resync overwrote it.
#[test]
fn conflict_copy_includes_a_file_that_the_last_checkpoint_just_missed() {
    run_scenario("cache-loss-missed", LIMIT, |lab| {
        let (mut pair, disk) = start_secondary_for_primary_on_loop_disk(lab);
        let prefix = pair.a.dir.join("hold").display().to_string();
        let [at_start, at_ids] =
            ["start", "ids-read"].map(|at| format!("{prefix}-checkpoint-{at}"));
        let wait_until_held = |hold: &str| {
            let is_held = || fs::read(hold).ok()?.pop();
            poll_until_some(DEFAULT_TIMEOUT, is_held).expect("a checkpoint begins");
        };
        fs::write(&at_ids, "").expect("hold the first checkpoint");
        let mount = pair
            .primary_engine_command()
            .args(["--ack", "memory"])
            .env("UNDERSTUDY_TEST_FLUSH_HOLD", &prefix)
            .env("UNDERSTUDY_TEST_CHECKPOINT", "100ms");
        pair.primary = Some(mount.spawn());
        pair.primary().wait_ready();
        wait_until_held(&at_ids);
        fs::write(pair.mount_path().join("unflushed"), "").expect("create the file");
        fs::write(&at_start, "").expect("hold the second checkpoint");
        fs::remove_file(&at_ids).expect("release the first checkpoint");
        wait_until_held(&at_start);
        write_unflushed_file(&pair);

        disk.force_fs_shutdown(&pair.a);
        pair.primary.take().expect("the primary runs").kill();
        remount_primary_disk(&pair, &disk);
        pair.primary = Some(pair.primary_engine_command().args(["--alone"]).spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        assert_unflushed_file_is_in_conflict_copy(&pair);
    });
}

/// Both nodes crash, and only the secondary's kernel had written the file back.
#[test]
fn a_cache_loss_on_both_nodes_causes_a_conflict_copy() {
    run_scenario("cache-loss-both", LIMIT, |lab| {
        let (mut pair, disk) = start_pair_with_unflushed_file(lab, "memory", None);
        disk.force_fs_shutdown(&pair.a);
        pair.primary.take().expect("the primary runs").kill();
        pair.secondary.take().expect("the secondary runs").kill();
        remount_primary_disk(&pair, &disk);
        let rebooted = pair
            .secondary_engine_command()
            .env("UNDERSTUDY_TEST_BOOT_ID", "next");
        pair.secondary = Some(rebooted.spawn());
        pair.secondary().wait_ready();
        pair.primary = Some(pair.primary_engine_command().spawn());
        pair.primary().wait_ready();
        pair.wait_in_sync();
        assert_unflushed_file_is_in_conflict_copy(&pair);
    });
}

/// Mounts an ext4 file system on `disk`. Its image is on the tmpfs `pool`, so it behaves like a
/// thin-provisioned disk that runs out of space when [`FILL_POOL`] runs.
const CREATE_THIN_DISK: &str = "
    mkdir pool disk; mount -t tmpfs -o size=66m pool pool; truncate -s 64M pool/image
    mkfs.ext4 -q -b 4096 -E nodiscard,lazy_itable_init=0,lazy_journal_init=0 pool/image
    fallocate -l 64M pool/image; mount -o loop pool/image disk";
/// Makes writes to unused blocks fail. The rejected pages stay in the cache and look clean.
const FILL_POOL: &str = "fstrim -m 1M disk; dd if=/dev/zero of=pool/filler bs=4k 2> /dev/null || :";

fn run_shell_script(host: &Host, script: &str) {
    host.run(["sh", "-ec", &format!("cd {}; {script}", host.dir.display())]);
}

/// A resync must not make the primary forget that its disk lacks pages that are in its cache.
#[test]
fn primary_remembers_writeback_error_after_resync() {
    run_scenario("cache-loss-primary", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        run_shell_script(&a, CREATE_THIN_DISK);
        let (dir_a, dir_b) = (a.dir.join("disk/data"), b.dir.join("data"));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start_with_mount_options(&["--ack", "memory"]);
        let content = patterned_bytes(4 << 20);
        fs::write(pair.mount_path().join("file"), "").expect("create the file");
        pair.flush_both_nodes();
        run_shell_script(&pair.a, FILL_POOL);
        fs::write(pair.mount_path().join("file"), &content).expect("write the file");
        let sync = understudy_command(&pair.a).args(["sync", "pair"]).output();
        assert!(!sync.expect("run sync").status.success());
        run_shell_script(&pair.a, "rm pool/filler");

        let mark = pair.primary().event_count();
        pair.secondary.take().expect("the secondary runs").stop();
        pair.wait_degraded_since(mark);
        pair.secondary = Some(pair.secondary_engine_command().spawn());
        pair.secondary().wait_ready();
        pair.wait_in_sync();
        pair.primary.take().expect("the primary runs").stop();
        pair.primary_engine_command()
            .spawn()
            .assert_refuses_to_start(&["only on the secondary"]);
        let replica = fs::read(pair.replica_path().join("file")).expect("read the file");
        assert!(replica == content, "the secondary's copy differs");
    });
}

/// The secondary's thin-provisioned storage runs out of space.
#[test]
fn a_resync_rewrites_what_the_secondary_failed_to_write_back() {
    run_scenario("cache-loss-secondary", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        run_shell_script(&b, CREATE_THIN_DISK);
        let (dir_a, dir_b) = (a.dir.join("data"), b.dir.join("disk/data"));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start_with_mount_options(&["--ack", "memory"]);
        let content = patterned_bytes(4 << 20);
        fs::write(pair.mount_path().join("file"), "").expect("create the file");
        pair.flush_both_nodes();
        let mark = pair.primary().event_count();
        // No resync may begin while the pool is full. It creates directories, and ext4 becomes
        // read-only if it cannot write their blocks.
        pair.b.drop_incoming(pair.link.second.0, "tcp flags == syn");
        run_shell_script(&pair.b, FILL_POOL);
        fs::write(pair.mount_path().join("file"), &content).expect("write the file");
        let _ = understudy_command(&pair.a).args(["sync", "pair"]).output();
        pair.wait_degraded_since(mark);
        run_shell_script(&pair.b, "rm pool/filler");
        pair.b.unblock_incoming(pair.link.second.0);
        pair.wait_in_sync();
        pair.flush_both_nodes();
        run_shell_script(
            &pair.b,
            "dd if=disk/data/file of=on-disk iflag=direct bs=1M",
        );
        let on_disk = fs::read(pair.b.dir.join("on-disk")).expect("read the copy");
        assert!(on_disk == content, "the secondary's disk differs");
    });
}
