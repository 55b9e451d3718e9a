//! Stores to shared mappings reach the secondary without `msync`: periodically, with
//! `understudy sync`, and when the engine stops. The kernel's part differs between versions, so the
//! full tier repeats these cases on Linux 6.1.

use crate::LIMIT;
use rustix::process::Signal;
use std::fs;
use std::sync::Arc;
use std::time::Duration;
use tests::engine::{DEFAULT_TIMEOUT, command, wait_for};
use tests::hosts::kill;
use tests::lab::{Lab, scenario};
use tests::machines::scenario_in_guest;
use tests::mapping::{MappedWriter, RECORDS, count_records, wait_for_helpers};
use tests::pair::Pair;

/// Starts a pair that acknowledges writes slowly, so that writeback takes long enough to expose
/// code that starts it but does not wait for it.
fn start_slow_pair(lab: &Arc<Lab>) -> Pair {
    let mut pair = Pair::prepare(lab);
    let receive = pair.receive().env("UNDERSTUDY_TEST_FSYNC_DELAY", "10ms");
    pair.secondary = Some(receive.spawn());
    pair.secondary().wait_ready();
    restart_primary(&mut pair);
    pair
}

fn restart_primary(pair: &mut Pair) {
    pair.primary = Some(pair.mount().args(["--ack", "disk"]).spawn());
    pair.primary().wait_ready();
    pair.wait_in_sync();
}

/// Stops the periodic helper, so that it cannot hide a fault in another mechanism.
fn suspend_periodic_writeback(pair: &Pair) {
    let helper = wait_for_helpers(&pair.a, 1)[0];
    // The helper changes its name when it has completed the setup that ties it to the engine.
    let name = || fs::read_to_string(format!("/proc/{helper}/comm")).ok();
    wait_for(DEFAULT_TIMEOUT, || {
        name().filter(|name| name == "understudy-wb\n")
    })
    .expect("the helper starts");
    kill(helper, Signal::STOP);
}

/// [`DEFAULT_TIMEOUT`] is shorter than the 30 s after which the kernel writes pages back by itself.
fn wait_until_replicated(pair: &Pair, value: u8) {
    let complete = || (count_records(&pair.replica(), value) == RECORDS).then_some(());
    wait_for(DEFAULT_TIMEOUT, complete).expect("the records reach the secondary");
}

fn wait_for_notice(pair: &Pair, text: &str) {
    let found = || pair.primary().stderr().contains(text).then_some(());
    wait_for(DEFAULT_TIMEOUT, found)
        .unwrap_or_else(|| panic!("the engine did not report {text:?}"));
}

fn sync_then_lose_the_host(lab: &Arc<Lab>) {
    let mut pair = start_slow_pair(lab);
    suspend_periodic_writeback(&pair);
    let mut writer = MappedWriter::start_in_container(&pair.a, &pair.dir_a);
    writer.store(1);
    pair.sync();
    // At once, because writeback that is still running would otherwise complete.
    pair.primary().freeze();
    assert_eq!(count_records(&pair.replica(), 1), RECORDS);
    pair.primary().thaw();
    pair.wait_in_sync();

    writer.store(2);
    pair.sync();
    pair.a.power_off();
    assert_eq!(count_records(&pair.replica(), 2), RECORDS);
    writer.exit();
}

fn write_back_periodically(lab: &Arc<Lab>) {
    let mut pair = Pair::in_sync(lab);
    let mut writer = MappedWriter::start(&pair.a, &pair.dir_a);
    writer.store(1);
    wait_until_replicated(&pair, 1);

    // With a descriptor of the FUSE device, a blocked helper would outlive a killed engine.
    let helper = wait_for_helpers(&pair.a, 1)[0];
    for entry in fs::read_dir(format!("/proc/{helper}/fd")).expect("list the descriptors") {
        let target = fs::read_link(entry.expect("a descriptor").path()).expect("read the link");
        assert!(!target.ends_with("dev/fuse"));
    }

    kill(helper, Signal::KILL);
    wait_for_notice(&pair, "restarting its helper process");
    writer.store(2);
    wait_until_replicated(&pair, 2);

    suspend_periodic_writeback(&pair);
    pair.primary.take().expect("the primary is running").kill();
    wait_for_helpers(&pair.a, 0);
    writer.exit();
}

fn stop_with_dirty_pages(lab: &Arc<Lab>) {
    let mut pair = start_slow_pair(lab);
    // The application exits first.
    let mut writer = MappedWriter::start(&pair.a, &pair.dir_a);
    writer.store(1);
    writer.exit();
    pair.primary.take().expect("the primary is running").stop();
    assert_eq!(count_records(&pair.replica(), 1), RECORDS);
    wait_for_helpers(&pair.a, 0);

    // The last mount disappears with the container's last process.
    restart_primary(&mut pair);
    let mut writer = MappedWriter::start_in_container(&pair.a, &pair.dir_a);
    kill(pair.primary().pid(), Signal::TERM);
    wait_for_notice(&pair, "still in use");
    writer.store(2);
    writer.exit();
    let mut primary = pair.primary.take().expect("the primary is running");
    assert!(primary.wait_exit(3 * DEFAULT_TIMEOUT).success());
    assert_eq!(count_records(&pair.replica(), 2), RECORDS);
}

fn force_a_stop_with_dirty_pages(lab: &Arc<Lab>) {
    let mut pair = Pair::in_sync(lab);
    suspend_periodic_writeback(&pair);
    let mut writer = MappedWriter::start(&pair.a, &pair.dir_a);
    kill(pair.primary().pid(), Signal::TERM);
    wait_for_notice(&pair, "still in use");
    writer.store(1);
    kill(pair.primary().pid(), Signal::TERM);
    let mut primary = pair.primary.take().expect("the primary is running");
    assert_eq!(primary.wait_exit(DEFAULT_TIMEOUT).code(), Some(1));
    assert_eq!(count_records(&pair.replica(), 1), RECORDS);
    wait_for_helpers(&pair.a, 0);
    writer.exit();
}

#[test]
fn sync_covers_mapped_writes() {
    scenario("mapped-sync", LIMIT, sync_then_lose_the_host);
}

#[test]
fn mapped_writes_are_written_back_periodically() {
    scenario("mapped-periodic", LIMIT, write_back_periodically);
}

#[test]
fn a_stop_keeps_mapped_writes() {
    scenario("mapped-stop", LIMIT, stop_with_dirty_pages);
}

#[test]
fn a_forced_stop_keeps_mapped_writes() {
    scenario("mapped-forced", LIMIT, force_a_stop_with_dirty_pages);
}

#[test]
fn sync_fails_if_mapped_writes_cannot_be_stored() {
    scenario("mapped-full", LIMIT, |lab| {
        let (a, b) = (lab.host("a"), lab.host("b"));
        let disk = a.small_disk("disk", "ext4", 64);
        let (filler, dir_b) = (a.view(&disk.join("filler")), b.dir.join("data"));
        let mut pair = Pair::on_hosts(lab, a, b, disk.join("data"), dir_b);
        pair.start();
        let mut writer = MappedWriter::start(&pair.a, &pair.dir_a);
        fs::write(&filler, vec![1; 64 << 20]).expect_err("the disk becomes full");
        writer.store(1);
        let sync = command(&pair.a).args(["sync", "pair"]).output();
        let sync = sync.expect("run understudy sync");
        let stderr = String::from_utf8_lossy(&sync.stderr);
        assert_eq!(sync.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains("memory-mapped"), "{stderr}");

        // The procedure that the error message recommends.
        fs::remove_file(&filler).expect("free the space");
        writer.store(2);
        pair.wait_in_sync();
        pair.sync();
        assert_eq!(count_records(&pair.replica(), 2), RECORDS);
        writer.exit();
        pair.finish();
    });
}

const GUEST_LIMIT: Duration = Duration::from_secs(900);

#[test]
fn sync_covers_mapped_writes_on_linux_6_1() {
    scenario_in_guest("mapped-sync-6.1", GUEST_LIMIT, sync_then_lose_the_host);
}

#[test]
fn mapped_writes_are_written_back_periodically_on_linux_6_1() {
    scenario_in_guest("mapped-periodic-6.1", GUEST_LIMIT, write_back_periodically);
}

#[test]
fn a_stop_keeps_mapped_writes_on_linux_6_1() {
    scenario_in_guest("mapped-stop-6.1", GUEST_LIMIT, stop_with_dirty_pages);
}
