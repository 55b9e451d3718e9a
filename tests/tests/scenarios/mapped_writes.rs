//! Stores to shared mappings reach the secondary without `msync`: periodically, with `understudy
//! sync`, and when the engine stops. The kernel's writeback behaviour differs between versions, so
//! `kernels.rs` repeats these cases in guests.

use crate::LIMIT;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use rustix::process::Signal;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use tests::cluster::node::fill_file_system;
use tests::engine::{DEFAULT_TIMEOUT, poll_until_some, understudy_command};
use tests::fault_injection::loop_disk::LoopDisk;
use tests::hosts::send_signal;
use tests::lab::{Lab, run_scenario};
use tests::mapping::{
    MappedWriter, RECORDS, count_records_filled_with_byte, wait_for_writeback_helpers,
};
use tests::pair::Pair;

/// Starts a pair that acknowledges writes slowly, so that writeback takes long enough to expose
/// code that starts it but does not wait for it.
fn start_pair_with_slow_secondary_fsync(lab: &Arc<Lab>) -> Pair {
    let mut pair = Pair::create_without_starting(lab);
    let receive = pair
        .secondary_engine_command()
        .env("UNDERSTUDY_TEST_FSYNC_DELAY", "10ms");
    pair.secondary = Some(receive.spawn());
    pair.secondary().wait_ready();
    restart_primary(&mut pair);
    pair
}

fn restart_primary(pair: &mut Pair) {
    pair.primary = Some(
        pair.primary_engine_command()
            .args(["--ack", "disk"])
            .spawn(),
    );
    pair.primary().wait_ready();
    pair.wait_in_sync();
}

/// Stops the helper process that periodically writes back mapped pages, so that it cannot hide a
/// fault in another mechanism.
fn suspend_periodic_writeback(pair: &Pair) {
    let helper = wait_for_writeback_helpers(&pair.a, 1)[0];
    // Wait for the writeback helper to rename itself, which shows that its setup is complete.
    let name = || fs::read_to_string(format!("/proc/{helper}/comm")).ok();
    poll_until_some(DEFAULT_TIMEOUT, || {
        name().filter(|name| name == "understudy-wb\n")
    })
    .expect("the helper starts");
    send_signal(helper, Signal::STOP);
}

/// Waits until the secondary has all records with `value`. [`DEFAULT_TIMEOUT`] is shorter than the
/// 30 s after which the kernel writes pages back by itself.
fn wait_until_replicated(pair: &Pair, value: u8) {
    let complete =
        || (count_records_filled_with_byte(&pair.replica_path(), value) == RECORDS).then_some(());
    poll_until_some(DEFAULT_TIMEOUT, complete).expect("the records reach the secondary");
}

fn wait_for_primary_log_text(pair: &Pair, text: &str) {
    let found = || pair.primary().stderr().contains(text).then_some(());
    poll_until_some(DEFAULT_TIMEOUT, found)
        .unwrap_or_else(|| panic!("the engine did not report {text:?}"));
}

pub fn check_sync_replicates_mapped_writes(lab: &Arc<Lab>) {
    let mut pair = start_pair_with_slow_secondary_fsync(lab);
    suspend_periodic_writeback(&pair);
    let mut writer = MappedWriter::start_in_container(&pair.a, &pair.dir_a);
    writer.fill_mapped_records_with_byte(1);
    pair.flush_both_nodes();
    // Freeze the primary immediately. Otherwise, writeback that `sync` failed to wait for could
    // still complete and hide the fault.
    pair.primary().freeze();
    assert_eq!(
        count_records_filled_with_byte(&pair.replica_path(), 1),
        RECORDS
    );
    pair.primary().thaw();
    pair.wait_in_sync();

    writer.fill_mapped_records_with_byte(2);
    pair.flush_both_nodes();
    pair.a.power_off();
    assert_eq!(
        count_records_filled_with_byte(&pair.replica_path(), 2),
        RECORDS
    );
    writer.exit();
}

pub fn check_periodic_writeback(lab: &Arc<Lab>) {
    let mut pair = Pair::start_in_sync(lab);
    let mut writer = MappedWriter::start(&pair.a, &pair.dir_a);
    writer.fill_mapped_records_with_byte(1);
    wait_until_replicated(&pair, 1);

    // The writeback helper must not hold a descriptor of the FUSE device, or it would outlive a
    // killed engine while blocked.
    let helper = wait_for_writeback_helpers(&pair.a, 1)[0];
    for entry in fs::read_dir(format!("/proc/{helper}/fd")).expect("list the descriptors") {
        let target = fs::read_link(entry.expect("a descriptor").path()).expect("read the link");
        assert!(!target.ends_with("dev/fuse"));
    }

    send_signal(helper, Signal::KILL);
    wait_for_primary_log_text(&pair, "restarting its helper process");
    writer.fill_mapped_records_with_byte(2);
    wait_until_replicated(&pair, 2);

    suspend_periodic_writeback(&pair);
    pair.primary.take().expect("the primary is running").kill();
    wait_for_writeback_helpers(&pair.a, 0);
    writer.exit();
}

pub fn check_stop_with_dirty_pages(lab: &Arc<Lab>) {
    let mut pair = start_pair_with_slow_secondary_fsync(lab);
    // The application exits before the engine is stopped.
    let mut writer = MappedWriter::start(&pair.a, &pair.dir_a);
    writer.fill_mapped_records_with_byte(1);
    writer.exit();
    pair.primary.take().expect("the primary is running").stop();
    assert_eq!(
        count_records_filled_with_byte(&pair.replica_path(), 1),
        RECORDS
    );
    wait_for_writeback_helpers(&pair.a, 0);

    // The application is still running in a container when the engine is stopped, so the last mount
    // disappears only with the container's last process.
    restart_primary(&mut pair);
    let mut writer = MappedWriter::start_in_container(&pair.a, &pair.dir_a);
    send_signal(pair.primary().pid(), Signal::TERM);
    wait_for_primary_log_text(&pair, "still in use");
    writer.fill_mapped_records_with_byte(2);
    writer.exit();
    let mut primary = pair.primary.take().expect("the primary is running");
    assert!(primary.wait_exit(3 * DEFAULT_TIMEOUT).success());
    assert_eq!(
        count_records_filled_with_byte(&pair.replica_path(), 2),
        RECORDS
    );
}

pub fn check_forced_stop_with_dirty_pages(lab: &Arc<Lab>) {
    let mut pair = Pair::start_in_sync(lab);
    suspend_periodic_writeback(&pair);
    let mut writer = MappedWriter::start(&pair.a, &pair.dir_a);
    send_signal(pair.primary().pid(), Signal::TERM);
    wait_for_primary_log_text(&pair, "still in use");
    writer.fill_mapped_records_with_byte(1);
    send_signal(pair.primary().pid(), Signal::TERM);
    let mut primary = pair.primary.take().expect("the primary is running");
    assert_eq!(primary.wait_exit(DEFAULT_TIMEOUT).code(), Some(1));
    assert_eq!(
        count_records_filled_with_byte(&pair.replica_path(), 1),
        RECORDS
    );
    wait_for_writeback_helpers(&pair.a, 0);
    writer.exit();
}

#[test]
fn sync_replicates_mapped_writes() {
    run_scenario("mapped-sync", LIMIT, check_sync_replicates_mapped_writes);
}

#[test]
fn mapped_writes_are_written_back_periodically() {
    run_scenario("mapped-periodic", LIMIT, check_periodic_writeback);
}

#[test]
fn mapped_writes_survive_engine_stop() {
    run_scenario("mapped-stop", LIMIT, check_stop_with_dirty_pages);
}

#[test]
fn mapped_writes_survive_forced_engine_stop() {
    run_scenario("mapped-forced", LIMIT, check_forced_stop_with_dirty_pages);
}

pub fn check_sync_fails_on_full_disk(lab: &Arc<Lab>) {
    let (a, b) = (lab.start_host("a"), lab.start_host("b"));
    let disk = a.create_small_disk("disk", "ext4", 64);
    let (filler, dir_b) = (
        a.path_from_test_process(&disk.join("filler")),
        b.dir.join("data"),
    );
    let mut pair = Pair::create_on_hosts(lab, a, b, disk.join("data"), dir_b);
    pair.start();
    let mut writer = MappedWriter::start(&pair.a, &pair.dir_a);
    fill_file_system(&pair.a.path_from_test_process(&disk));
    writer.fill_mapped_records_with_byte(1);
    let sync = understudy_command(&pair.a).args(["sync", "pair"]).output();
    let sync = sync.expect("run understudy sync");
    let stderr = String::from_utf8_lossy(&sync.stderr);
    assert_eq!(sync.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("memory-mapped"), "{stderr}");

    // Follow the recovery procedure that the error message recommends: free some disk space,
    // write to the mapping again and run `sync`.
    fs::remove_file(&filler).expect("free the space");
    writer.fill_mapped_records_with_byte(2);
    pair.wait_in_sync();
    pair.flush_both_nodes();
    assert_eq!(
        count_records_filled_with_byte(&pair.replica_path(), 2),
        RECORDS
    );
    writer.exit();
    pair.stop_and_compare();
}

#[test]
fn sync_fails_if_mapped_writes_cannot_be_stored() {
    run_scenario("mapped-full", LIMIT, check_sync_fails_on_full_disk);
}

/// Regression test: these programs took stores that had not been written back for holes.
pub fn check_copies_of_mapped_sparse_files(lab: &Arc<Lab>) {
    const COPY_SCRIPTS: [&str; 4] = [
        "cp * $0",
        "cp --sparse=always * $0",
        "tar --sparse -c * | tar -C $0 -x",
        "tar --sparse --hole-detection=raw -c * | tar -C $0 -x",
    ];
    let pair = start_pair_with_slow_secondary_fsync(lab);
    suspend_periodic_writeback(&pair);
    for (number, script) in COPY_SCRIPTS.into_iter().enumerate() {
        for has_exited in [false, true] {
            let name = format!("{number}-{has_exited}");
            let source = pair.dir_a.join(&name);
            let target = pair.a.dir.join(&name);
            for dir in [&source, &target] {
                fs::create_dir(pair.a.path_from_test_process(dir)).expect("create a directory");
            }

            let mut writer = MappedWriter::start(&pair.a, &source);
            writer.fill_mapped_records_with_byte(1);
            let mut writer = Some(writer);
            // An old kernel then only queues the pages.
            if let Some(writer) = writer.take_if(|_| has_exited) {
                writer.exit();
            }

            let script = format!("cd $1; {script}");
            let shell = ["sh", "-ec", &script].map(Path::new);
            pair.a.run(shell.into_iter().chain([&*target, &*source]));
            let copied = count_records_filled_with_byte(&pair.a.path_from_test_process(&target), 1);
            assert_eq!(copied, RECORDS, "{script}, after the exit: {has_exited}");
            writer.into_iter().for_each(MappedWriter::exit);
        }
    }
    pair.stop_and_compare();
}

#[test]
fn copies_of_mapped_sparse_files_have_all_stores() {
    run_scenario("mapped-sparse", LIMIT, check_copies_of_mapped_sparse_files);
}

pub fn check_cached_holes(lab: &Arc<Lab>) {
    const MIB: u64 = 1 << 20;
    let pair = Pair::start_in_sync(lab);
    let path = pair.mount_path().join("sparse");
    let file = fs::File::create(&path).expect("create");
    file.set_len(8 * MIB).expect("extend");
    assert_eq!(file.metadata().expect("stat").blocks(), 0);
    file.write_all_at(&vec![1; MIB as usize], 2 * MIB)
        .expect("write");

    for (from, expected) in [
        (SeekFrom::Hole(0), Ok(0)),
        (SeekFrom::Data(0), Ok(2 * MIB)),
        (SeekFrom::Hole(2 * MIB), Ok(3 * MIB)),
        (SeekFrom::Data(3 * MIB), Err(Errno::NXIO)),
        (SeekFrom::Hole(8 * MIB), Err(Errno::NXIO)),
    ] {
        fs::read(&path).expect("fill the cache");
        assert_eq!(seek(&file, from), expected, "{from:?}");
    }
    drop(file);
    pair.stop_and_compare();
}

#[test]
fn holes_that_have_only_been_read_remain_holes() {
    run_scenario("cached-holes", LIMIT, check_cached_holes);
}

/// Regression test: one thread that waited in the kernel kept the connection open, so that every
/// user of the directory waited too. A frozen disk makes that certain.
#[test]
fn killed_engine_that_cannot_exit_releases_its_users() {
    run_scenario("killed-but-blocked", LIMIT, |lab| {
        let [a, b] = ["a", "b"].map(|name| lab.start_host(name));
        let disk = LoopDisk::create(a.dir.join("disk"), 64);
        disk.mount(&a);
        let dir_a = disk.mount_point().join("data");
        let dir_b = b.dir.join("data");
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start_with_mount_options(&[]);
        let engine = pair.primary().pid();
        let path = pair.mount_path().join("file");

        let freeze = disk.freeze(&pair.a, LIMIT);
        let writer = std::thread::spawn(move || fs::write(path, "1"));
        let find_blocked_thread = || {
            let threads = fs::read_dir(format!("/proc/{engine}/task")).ok()?;
            let mut states = threads.flat_map(|thread| fs::read(thread?.path().join("stat")));
            states.find(|stat| String::from_utf8_lossy(stat).contains(") D "))
        };
        poll_until_some(DEFAULT_TIMEOUT, find_blocked_thread).expect("the engine blocks");
        send_signal(engine, Signal::KILL);

        let has_returned = poll_until_some(DEFAULT_TIMEOUT, || writer.is_finished().then_some(()));
        drop(freeze);
        has_returned.expect("the write returns while the disk is frozen");
        assert!(writer.join().expect("no panic").is_err());
    });
}

/// Regression test: without a helper, the engine itself waited for the end of its file system. If
/// it died then, it could not exit, and kept its lock until the next reboot.
#[test]
fn engine_without_a_helper_exits_after_a_crash_in_the_unmount() {
    run_scenario("crash-in-unmount", LIMIT, |lab| {
        let mut pair = Pair::create_without_starting(lab);
        let command = pair.primary_engine_command().args(["--alone"]);
        pair.primary = Some(command.env("UNDERSTUDY_TEST_FAIL", "destroy:1").spawn());
        pair.primary().wait_ready();
        // The last delay outlasts the unmount.
        for delay in ["100ms", "200ms", "400ms", "800ms", "1.6s", "3.2s"] {
            send_signal(wait_for_writeback_helpers(&pair.a, 1)[0], Signal::KILL);
            wait_for_primary_log_text(&pair, &format!("helper process in {delay}"));
        }

        let mut primary = pair.primary.take().expect("the primary is running");
        send_signal(primary.pid(), Signal::TERM);
        assert!(!primary.wait_exit(DEFAULT_TIMEOUT).success());
        assert!(primary.stderr().contains("fault point triggered"));

        pair.start();
        pair.stop_and_compare();
    });
}
