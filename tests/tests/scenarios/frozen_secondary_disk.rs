//! The secondary's file system is frozen, while its engine and the network keep working.

use crate::LIMIT;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;
use tests::engine::{DEFAULT_TIMEOUT, OutputEvent};
use tests::fault_injection::loop_disk::LoopDisk;
use tests::lab::run_scenario;
use tests::pair::Pair;

/// Twice the time after which a stalled secondary is disconnected.
const FREEZE: Duration = Duration::from_secs(10);

/// Regression test: keepalives and later writes that the secondary's kernel accepted counted as
/// progress, so writes were blocked until a checkpoint timed out, up to a minute later.
#[test]
fn frozen_secondary_is_dropped_and_later_resynced() {
    run_scenario("frozen-secondary-disk", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        let disk = LoopDisk::create(b.dir.join("disk"), 64);
        disk.mount(&b);
        let (dir_a, dir_b) = (a.dir.join("data"), disk.mount_point().join("data"));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.start_with_mount_options(&["--ack", "memory"]);
        let file = File::create(pair.mount_path().join("file")).expect("create");
        let mark = pair.primary().event_count();

        let stall = disk.stall(&pair.b, FREEZE);
        // The write returns when the secondary is disconnected, or else after the thaw. In the
        // second case, the primary never reports a stall.
        file.write_all_at(&[7; 8192], 0).expect("write");
        drop(file);
        let is_stall_report = |event: &OutputEvent| matches!(event, OutputEvent::State { reason_code, .. } if reason_code == "peer_stands_still");
        pair.primary().wait_for_event_since(
            mark,
            "a report of the stalled disk",
            DEFAULT_TIMEOUT,
            is_stall_report,
        );
        fs::write(pair.mount_path().join("meanwhile"), "degraded").expect("write while degraded");

        drop(stall);
        pair.wait_in_sync();
        pair.stop_and_compare();
    });
}

/// Regression test: if only flushes hung, the application's fsync was blocked for 30 s.
#[test]
fn flush_that_hangs_on_an_idle_device_ends_the_session() {
    run_scenario("hung-secondary-flush", LIMIT, |lab| {
        let (a, b) = (lab.start_host("a"), lab.start_host("b"));
        // A separate device, so that the writes of other tests do not count as progress.
        let disk = LoopDisk::create(b.dir.join("disk"), 64);
        disk.mount(&b);
        let (dir_a, dir_b) = (a.dir.join("data"), disk.mount_point().join("data"));
        let mut pair = Pair::create_on_hosts(lab, a, b, dir_a, dir_b);
        pair.secondary = Some(
            pair.secondary_engine_command()
                .env("UNDERSTUDY_TEST_HANG", "flush-objects:1")
                .spawn(),
        );
        pair.secondary().wait_ready();
        // No periodic checkpoint writes to the device either.
        pair.primary = Some(
            pair.primary_engine_command()
                .env("UNDERSTUDY_TEST_CHECKPOINT", "1h")
                .spawn(),
        );
        pair.primary().wait_ready();
        pair.wait_in_sync();
        let mark = pair.primary().event_count();

        let file = File::create(pair.mount_path().join("file")).expect("create");
        file.write_all_at(&[7; 8192], 0).expect("write");
        file.sync_all().expect("fsync");
        // The primary's own limit for a flush is reported with another reason.
        let is_stall_report = |event: &OutputEvent| matches!(event, OutputEvent::State { reason, .. } if reason.contains("has completed no write"));
        pair.primary().wait_for_event_since(
            mark,
            "the secondary's report of the hung flush",
            DEFAULT_TIMEOUT,
            is_stall_report,
        );
    });
}
